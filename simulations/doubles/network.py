"""An in-memory replacement for `dht.network.RealNetwork`, for tests and simulations.

- The network has no background task. Data in transit waits in the receiver's queue, marked with its
  time of arrival. Nothing runs until a receiver reads, so trio's MockClock can skip ahead.
- Loss, duplication, reordering and jitter are drawn from one seeded generator, in the order of
  sending. The same seed therefore repeats the same run.
- Streams behave like TCP connections (see `simulations.doubles.streams`).
- Every queue is bounded.

All hosts start on one flat network, which stands for the internet once there are sites. A host's
name identifies it in every method here, and is also its address until it moves.

    world.add_site("home", ["a", "b"])               # a and b are behind the NAT "home".
    world.add_site("hotel", keeps_ports=False)       # A simultaneous open fails here.
    world.add_site("cloud", ["vm"]).forwarded[4743] = ("vm", 4743)
    world.host("c").firewalled = True                # c lets nothing in, even from its own LAN.
    world.host("d").has_udp = False
    world.move("a", "hotel")                         # a's address becomes "a.hotel".
"""

from __future__ import annotations

import errno
import heapq
import math
import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any

import trio
from trio.abc import HalfCloseableStream

from dht.core.datagram import DATAGRAM_BYTES_MAX
from dht.network import Address, Network
from simulations.doubles.sites import Flow, FlowTable, Ports, Site
from simulations.doubles.streams import MemoryStream, stream_pair

DATAGRAMS_QUEUED_MAX = 4_096
"""The most datagrams in transit to one socket. Further ones are lost, as in a full kernel
buffer.
"""
ACCEPT_BACKLOG = 256
CONNECT_TIMEOUT_S = 127.0
"""The time for which Linux tries to connect to a host that doesn't answer."""
REORDER_DELAY_FACTOR = 10.0
"""A reordered datagram is delayed by up to this multiple of the link's latency."""
SYN_AGAIN_S = 1.0
"""The pause before a dropped request for a connection is repeated. It doubles each time."""
EVERY_ADDRESS = "::"
"""A socket that is bound to this host reports it as its address, as a real one does. A socket with
any other host reports its host's current address.
"""


@dataclass(frozen=True)
class Link:
    """The properties of the path from one host to another.

    The probabilities apply to each datagram. Streams are only delayed, and all streams of a sender
    share its bandwidth.
    """

    latency_s: float = 0.001
    bytes_per_s: float = math.inf
    jitter_s: float = 0.0
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0


class MemoryNetwork:
    """A network of hosts. Its arguments define the default `Link`, which `set_link` overrides."""

    def __init__(
        self, rng: random.Random | None = None, link: Link | None = None, **options: float
    ) -> None:
        self._rng = rng if rng is not None else random.Random(0)
        self._link = replace(link or Link(), **options)
        self._links: dict[tuple[str, str], Link] = {}
        self._cut: dict[tuple[str, str], None] = {}
        self._hosts: dict[str, MemoryHost] = {}
        self._residents: dict[str, dict[Site | None, MemoryHost]] = {}
        """The host with each address in each site. An address stays here after its host leaves."""
        self.sites: dict[str, Site] = {}
        self.changed = trio.Event()

    def host(self, name: str) -> MemoryHost:
        """Return the host with this name, and create it on first use. The name is also its
        address.
        """
        if name not in self._hosts:
            self._hosts[name] = MemoryHost(self, name)
            self._residents.setdefault(name, {})[None] = self._hosts[name]
        return self._hosts[name]

    def add_site(self, name: str, hosts: Iterable[str] = (), *, keeps_ports: bool = True) -> Site:
        """Create a private network behind a NAT, and put `hosts` there with their addresses."""
        self.sites[name] = Site(name, keeps_ports)
        for host in hosts:
            self.move(host, name, self.host(host).address)
        return self.sites[name]

    def move(self, name: str, site: str | None, address: str = "") -> None:
        """Move a host to a site, or out of all sites. Its open streams go silent at both ends.

        The new address defaults to "NAME.SITE". Hosts in different sites may share an address.
        """
        host = self.host(name)
        del self._residents[host.address][host.site]
        host.site = None if site is None else self.sites[site]
        host.address = address or (name if site is None else f"{name}.{site}")
        self._residents.setdefault(host.address, {})[host.site] = host
        for stream in host.streams.values():
            stream.sever()
        self._wake()

    def resident(self, site: Site | None, address: str) -> MemoryHost | None:
        """Return the host that has `address` within `site`, or outside all sites for None."""
        return self._residents.get(address, {}).get(site)

    def _depart(self, sender: MemoryHost, flow: Flow) -> Address:
        """Take a packet out through its firewall and router, and return its source address."""
        if sender.firewalled:
            sender._solicited.put(flow, value=True)
        if sender.site is None or sender.is_near(flow.remote[0]):
            return sender.address, flow.port
        return sender.site.leave(sender.name, flow)

    def _destination(
        self, sender: MemoryHost, flow: Flow, source: Address
    ) -> tuple[MemoryHost, int] | None:
        """Return the host and port that a departed packet reaches, or None if it is dropped."""
        address, port = flow.remote
        receiver = self.resident(sender.site, address) or self.resident(None, address)
        site = self.sites.get(address)
        if site is not None and site is not sender.site:
            if (inside := site.enter(Flow(flow.protocol, port, source))) is None:
                return None
            receiver, port = self._hosts[inside[0]], inside[1]
            if receiver.site is not site:
                return None
        if receiver is None or not receiver._lets_in(Flow(flow.protocol, port, source), sender):
            return None
        return receiver, port

    def set_link(self, a: str, b: str, *, one_way: bool = False, **options: float) -> None:
        """Set fields of the `Link` from `a` to `b`, and of the reverse link unless `one_way`."""
        for pair in [(a, b)] if one_way else [(a, b), (b, a)]:
            self._links[pair] = replace(self.link(*pair), **options)

    def link(self, a: str, b: str) -> Link:
        return self._links.get((a, b), self._link)

    def partition(
        self, a: str | Iterable[str], b: str | Iterable[str], one_way: bool = False
    ) -> None:
        """Cut every link from a host in `a` to one in `b`, and back unless `one_way`."""
        for x in _names(a):
            for y in _names(b):
                self._cut[x, y] = None
                if not one_way:
                    self._cut[y, x] = None
        self._wake()

    def heal(
        self, a: str | Iterable[str] | None = None, b: str | Iterable[str] | None = None
    ) -> None:
        """Restore the links between `a` and `b` in both directions, or all links by default."""
        if a is None or b is None:
            self._cut.clear()
        else:
            for x in _names(a):
                for y in _names(b):
                    self._cut.pop((x, y), None)
                    self._cut.pop((y, x), None)
        self._wake()

    def isolate(self, name: str, is_isolated: bool) -> None:
        """Cut a host off from all others, or end that. `heal` doesn't affect this."""
        self.host(name).is_isolated = is_isolated
        self._wake()

    def kill(self, name: str, *, silent: bool = False) -> None:
        """Simulate the death of the host's process: close its sockets and reset its streams.

        With `silent`, simulate a power cut instead, of which other hosts receive no notice. The
        host can open sockets again after `revive`.
        """
        self.host(name)._die(silent)
        self._wake()

    def revive(self, name: str) -> None:
        """The host can be used again; its old sockets stay dead."""
        host = self.host(name)
        host.dead = host.silent = False
        self._wake()

    def _wake(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def has_cut(self, name: str) -> bool:
        """Return True if a partition has cut any link from or to this host."""
        return any(name in link for link in self._cut)

    def is_cut(self, a: str, b: str) -> bool:
        """Return whether traffic from `a` to `b` is currently blocked."""
        one, other = self.host(a), self.host(b)
        is_isolated = a != b and (one.is_isolated or other.is_isolated)
        return (a, b) in self._cut or one.silent or other.silent or is_isolated

    async def _until_open(self, a: str, b: str) -> None:
        while self.is_cut(a, b):
            await self.changed.wait()

    def send_s(self, a: str, b: str, stream: int, size: int) -> float:
        """Return the time until `size` more bytes of a stream have left the host `a`.

        These bytes wait behind the stream's earlier bytes. All active streams get about the same
        share of the bandwidth.
        """
        rate, now_s = self.link(a, b).bytes_per_s, trio.current_time()
        if rate == math.inf:
            return 0.0
        host = self._hosts[a]
        host.busy_until_s = max(host.busy_until_s, now_s) + size / rate
        sending = host.sending
        for ended in [each for each, until_s in sending.items() if until_s <= now_s]:
            del sending[ended]
        shared_s = sending.get(stream, now_s) + size * len({stream, *sending}) / rate
        # The other streams may finish first, which frees their share.
        sending[stream] = min(shared_s, host.busy_until_s)
        return sending[stream] - now_s

    def delay_s(self, a: str, b: str) -> float:
        link = self.link(a, b)
        return link.latency_s + (self._rng.random() * link.jitter_s if link.jitter_s else 0.0)

    def _send_datagram(self, source: Address, data: bytes, target: Address) -> None:
        """Send a datagram. `source` has the name of its host, and not the address."""
        sender, flow = self._hosts[source[0]], Flow("udp", source[1], target)
        source = self._depart(sender, flow)
        if (found := self._destination(sender, flow, source)) is None:
            return
        far, port = found
        a, b = sender.name, far.name
        if self.is_cut(a, b) or not (sender.has_udp and far.has_udp):
            return
        link = self.link(a, b)
        copies = 1
        if link.loss and self._rng.random() < link.loss:
            copies = 0
        elif link.duplicate and self._rng.random() < link.duplicate:
            copies = 2
        for _ in range(copies):
            delay_s = self.delay_s(a, b)
            if link.reorder and self._rng.random() < link.reorder:
                delay_s += self._rng.random() * REORDER_DELAY_FACTOR * link.latency_s
            receiver = far._datagram_sockets.get(port)
            if receiver is not None:
                receiver._arrive(trio.current_time() + delay_s, data, source)


def _names(hosts: str | Iterable[str]) -> list[str]:
    return [hosts] if isinstance(hosts, str) else list(hosts)


@dataclass
class _Connecting:
    """A socket that is trying to connect. A simultaneous open can complete it from outside."""

    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    stream: MemoryStream | None = None


class MemoryHost(Network):
    """The `Network` that the processes of one host use."""

    def __init__(self, world: MemoryNetwork, name: str) -> None:
        self.world = world
        self.name = name
        self.dead = False
        self.silent = False
        self.address = name
        self.site: Site | None = None
        self.firewalled = False
        """True if the host drops every packet that is not an answer to one of its own."""
        self.is_isolated = False
        self.has_udp = True
        self._solicited: FlowTable[Flow, bool] = FlowTable()
        self._connecting: dict[Flow, _Connecting] = {}
        self._ports = Ports()
        self._datagram_sockets: dict[int, MemoryDatagramSocket] = {}
        self._listeners: dict[int, MemoryListener] = {}
        self.streams: dict[int, MemoryStream] = {}
        self.busy_until_s = 0.0
        self.sending: dict[int, float] = {}
        """The time at which each stream's pending bytes will have left this host."""

    def _port(self, port: int, taken: dict[int, Any]) -> int:
        if self.dead:
            raise OSError(errno.ENETDOWN, f"{self.name} is down")
        if port in taken:
            raise OSError(errno.EADDRINUSE, f"port {port} of {self.name} is taken")
        return port or self._free_port()

    def _free_port(self) -> int:
        return (self.site.ports if self.site else self._ports).take()

    def _bound(self, host: str, port: int) -> Address:
        return host if host == EVERY_ADDRESS else self.address, port

    def _lets_in(self, flow: Flow, sender: MemoryHost) -> bool:
        return not self.firewalled or sender is self or bool(self._solicited.get(flow))

    def own_hosts(self) -> list[str]:
        return [self.address]

    def is_near(self, host: str) -> bool:
        return self.world.resident(self.site, host) is not None

    async def open_datagram(self, address: Address) -> MemoryDatagramSocket:
        await trio.lowlevel.checkpoint()
        port = self._port(address[1], self._datagram_sockets)
        self._datagram_sockets[port] = MemoryDatagramSocket(self, self._bound(address[0], port))
        return self._datagram_sockets[port]

    async def listen_stream(self, address: Address) -> MemoryListener:
        await trio.lowlevel.checkpoint()
        port = self._port(address[1], self._listeners)
        self._listeners[port] = MemoryListener(self, self._bound(address[0], port))
        return self._listeners[port]

    async def open_stream(self, address: Address) -> HalfCloseableStream:
        return await self.open_stream_from(0, address)

    async def open_stream_from(self, port: int, address: Address) -> HalfCloseableStream:
        if self.dead:
            raise OSError(errno.ENETDOWN, f"{self.name} is down")
        if address[0] not in self.world._residents and address[0] not in self.world.sites:
            raise OSError(errno.EHOSTUNREACH, f"no host {address[0]}")
        flow = Flow("tcp", port or self._free_port(), address)
        if flow in self._connecting:
            raise OSError(errno.EADDRNOTAVAIL, f"port {port} is already connecting to {address}")
        socket = self._connecting[flow] = _Connecting()
        socket.scope.deadline = trio.current_time() + CONNECT_TIMEOUT_S
        try:
            with socket.scope:
                await self._connect(flow, socket)
        except BaseException:
            if socket.stream is not None:
                socket.stream.shut(reset=True)
            raise
        finally:
            del self._connecting[flow]
        if socket.stream is None:
            raise TimeoutError(errno.ETIMEDOUT, f"{address[0]}:{address[1]} does not answer")
        return socket.stream

    async def _connect(self, flow: Flow, socket: _Connecting) -> None:
        """Run TCP's handshake, and set `socket.stream`. Raises ConnectionRefusedError."""
        world = self.world
        source, far, port = await self._send_syn(flow)
        listener = far._listeners.get(port)
        opposite = far._connecting.get(Flow("tcp", port, source))
        if socket.stream is not None:  # The other side's packet has arrived in the same instant.
            return
        if opposite is not None and opposite.stream is None:
            socket.stream, opposite.stream = stream_pair(self, far, flow.port, port)
            opposite.scope.cancel()
        elif listener is not None and not listener._is_full():
            socket.stream, far_end = stream_pair(self, far, flow.port, port)
            listener._arrive(far_end, source)
        await trio.sleep(world.delay_s(far.name, self.name))
        if socket.stream is None:
            raise ConnectionRefusedError(
                errno.ECONNREFUSED, f"nothing listens at {flow.remote[0]}:{flow.remote[1]}"
            )

    async def _send_syn(self, flow: Flow) -> tuple[Address, MemoryHost, int]:
        """Ask for a connection until the request gets through. Return the address from which it
        seems to come, and the host and port that it has reached.
        """
        world, pause_s = self.world, SYN_AGAIN_S
        while True:
            source = world._depart(self, flow)
            if (found := world._destination(self, flow, source)) is not None:
                far, port = found
                await world._until_open(self.name, far.name)
                await trio.sleep(world.delay_s(self.name, far.name))
                await world._until_open(far.name, self.name)
                # Either host may have moved in the meantime.
                source = world._depart(self, flow)
                if world._destination(self, flow, source) == found:
                    return source, far, port
            await trio.sleep(pause_s)
            pause_s *= 2

    def _die(self, silent: bool) -> None:
        self.dead, self.silent = True, silent
        for sock in list(self._datagram_sockets.values()):
            sock.close()
        for listener in list(self._listeners.values()):
            listener._close()
        for stream in list(self.streams.values()):
            stream.shut(reset=True, silent=silent)


class MemoryDatagramSocket:
    """A datagram socket in memory."""

    def __init__(self, host: MemoryHost, address: Address) -> None:
        self.address = address
        self._host = host
        self._queue: list[tuple[float, int, bytes, Address]] = []
        self._count = 0
        self._arrived = trio.Event()
        self._closed = False

    async def send_to(self, data: bytes, address: Address) -> None:
        await trio.lowlevel.checkpoint()
        if self._closed:
            raise trio.ClosedResourceError
        if len(data) > DATAGRAM_BYTES_MAX:
            raise AssertionError(
                f"a datagram of {len(data)} B exceeds the limit of {DATAGRAM_BYTES_MAX} B"
            )
        self._host.world._send_datagram((self._host.name, self.address[1]), data, address)

    def _arrive(self, at_s: float, data: bytes, source: Address) -> None:
        if len(self._queue) < DATAGRAMS_QUEUED_MAX:
            self._count += 1
            heapq.heappush(self._queue, (at_s, self._count, data, source))
            self._arrived.set()

    async def receive_from(self) -> tuple[bytes, Address]:
        await trio.lowlevel.checkpoint()
        while not self._closed:
            if self._queue and self._queue[0][0] <= trio.current_time():
                _, _, data, source = heapq.heappop(self._queue)
                return data, source
            self._arrived = trio.Event()
            with trio.move_on_at(self._queue[0][0] if self._queue else float("inf")):
                await self._arrived.wait()
        raise trio.ClosedResourceError

    def close(self) -> None:
        self._closed = True
        self._queue.clear()
        if self._host._datagram_sockets.get(self.address[1]) is self:
            del self._host._datagram_sockets[self.address[1]]
        self._arrived.set()


class MemoryListener:
    """A listening socket in memory."""

    def __init__(self, host: MemoryHost, address: Address) -> None:
        self.address = address
        self._host = host
        self._queue: deque[tuple[MemoryStream, Address]] = deque()
        self._arrived = trio.Event()
        self._closed = False

    def _is_full(self) -> bool:
        return len(self._queue) >= ACCEPT_BACKLOG

    def _arrive(self, stream: MemoryStream, peer: Address) -> None:
        self._queue.append((stream, peer))
        self._arrived.set()

    async def accept(self) -> tuple[HalfCloseableStream, Address]:
        await trio.lowlevel.checkpoint()
        while not self._closed:
            if self._queue:
                return self._queue.popleft()
            self._arrived = trio.Event()
            await self._arrived.wait()
        raise trio.ClosedResourceError

    def _close(self) -> None:
        self._closed = True
        if self._host._listeners.get(self.address[1]) is self:
            del self._host._listeners[self.address[1]]
        for stream, _ in self._queue:
            stream.shut(reset=True)
        self._queue.clear()
        self._arrived.set()

    async def aclose(self) -> None:
        self._close()
        await trio.lowlevel.checkpoint()
