"""Finds members of this grid on the local network, wherever a router has put them: by multicast DNS
and, where that is blocked, by asking around.

Rules this file keeps:

- strangers learn that a peer is here and its port, not whose it is: the grid is named by a hash
  that takes the grid's id to compute, the machine not at all;
- what is found is an address, no more: the DHT asks who is there, and believes members only;
- anybody can announce anything, so only addresses in private networks, or the machine's own, are
  asked;
- zeroconf runs in a thread of its own, with its own event loop; nothing here awaits anything of it;
- only a peer that is alone, and once was not, asks around: one address at a time, in private
  networks that its machine is in.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import TYPE_CHECKING, Final

import trio

from dht.network import Address

if TYPE_CHECKING:
    from zeroconf import Zeroconf

    from dht.node import Node

SERVICE: Final = "_peergrid._udp.local."
PRIVATE: Final = (
    IPv4Network("10.0.0.0/8"),
    IPv4Network("172.16.0.0/12"),
    IPv4Network("192.168.0.0/16"),
)
LOOK_S: Final = 5.0
"""Between two looks at this machine's own addresses: they change with the network it is in."""
FOUND_MAX: Final = 256
"""Announced peers that are remembered: the newest, so that a stranger's flood has no lasting
effect.
"""
ADDRESSES_MAX: Final = 16
"""Of one announced peer. A machine with containers has a dozen."""
MEET_S: Final = 30.0
"""Between two tries to meet announced peers that did not answer."""
ALONE_S: Final = 30.0
"""For others to be found by multicast, or where they were, before a peer asks around."""
ASK_AGAIN_S: Final = 600.0
"""Between two rounds of asking around. A round of 254 addresses takes three minutes."""
PREFIX_MIN: Final = 24
"""Of a larger network only the part around the own address is asked."""
PORTS_MAX: Final = 2
"""Ports asked for: those at which most known peers served."""
log = logging.getLogger(__name__)


class Discovery:
    """One peer's. `run` it beside its node."""

    def __init__(
        self,
        grid: bytes,
        listening: Address,
        node: Node,
        unknown: Callable[[Address], Awaitable[object]],
    ) -> None:
        """unknown: called with an address at which a peer of this grid was announced, and no other
        member answers: it may be a copy of this machine.
        """
        self._unknown = unknown
        self._host, self._port = listening
        self._node = node
        self._tag = hashlib.blake2b(SERVICE.encode(), key=grid, digest_size=10).hexdigest()
        self._own: list[IPv4Interface] = []
        self._found: dict[str, list[Address]] = {}
        self._news = trio.Event()

    async def run(self) -> None:
        """Announce this peer and look for others, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._meet)
            nursery.start_soon(self._ask_around)
            while True:
                own = self._own = self._own_addresses()
                zeroconf = await self._announce([str(each.ip) for each in own]) if own else None
                try:
                    while self._own_addresses() == own:  # noqa: ASYNC110 - nobody tells: it is a look at interfaces
                        await trio.sleep(LOOK_S)
                finally:
                    if zeroconf is not None:
                        with trio.CancelScope(shield=True):
                            await trio.to_thread.run_sync(zeroconf.close)

    def _own_addresses(self) -> list[IPv4Interface]:
        """Return where this peer serves, each address with its network."""
        import ifaddr

        ips = [ip for adapter in ifaddr.get_adapters() for ip in adapter.ips if ip.is_IPv4]
        found = [IPv4Interface(f"{ip.ip}/{ip.network_prefix}") for ip in ips]
        return [
            each
            for each in found
            if not each.is_loopback and self._host in ("0.0.0.0", str(each.ip))
        ]

    # ---- multicast DNS ----

    async def _announce(self, addresses: list[str]) -> Zeroconf | None:
        """Announce this peer and note others, until what is returned is closed."""
        from zeroconf import (
            Error,
            IPVersion,
            ServiceBrowser,
            ServiceInfo,
            ServiceStateChange,
            Zeroconf,
        )

        token, own = trio.lowlevel.current_trio_token(), f"{self._tag}-{secrets.token_hex(6)}"

        def changed(zeroconf: Zeroconf, service_type: str, name: str, state_change: object) -> None:
            """Called in zeroconf's thread, which an error would end and a question to the network
            hold up.
            """
            if name.startswith(self._tag) and not name.startswith(own):
                with suppress(Error):  # an illegal name
                    info = ServiceInfo(service_type, name)
                    if state_change is not ServiceStateChange.Removed:
                        info.load_from_cache(zeroconf)
                    hosts = [*filter(self._is_near, info.parsed_addresses(IPVersion.V4Only))][
                        :ADDRESSES_MAX
                    ]
                    token.run_sync_soon(
                        self._note, name, [(host, info.port) for host in hosts if info.port]
                    )

        def start() -> Zeroconf:
            """Takes a second."""
            zeroconf = Zeroconf(interfaces=addresses)
            try:
                ServiceBrowser(zeroconf, SERVICE, handlers=[changed])
                name, server = f"{own}.{SERVICE}", f"{own}.local."
                zeroconf.register_service(
                    ServiceInfo(
                        SERVICE, name, self._port, server=server, parsed_addresses=addresses
                    )
                )
            except BaseException:
                zeroconf.close()
                raise
            return zeroconf

        try:
            return await trio.to_thread.run_sync(start)
        except (OSError, Error) as error:
            log.debug("this peer can't be announced in its network: %s", error)
            return None

    def _is_near(self, host: str) -> bool:
        address = IPv4Address(host)
        return any(
            address in network for network in (*PRIVATE, *(own.network for own in self._own))
        )

    def _note(self, name: str, addresses: list[Address]) -> None:
        """Take in where an announced peer is; no addresses: it has gone."""
        self._found.pop(name, None)
        if addresses:
            if len(self._found) == FOUND_MAX:
                del self._found[next(iter(self._found))]
            self._found[name] = addresses
            self._news.set()

    async def _meet(self) -> None:
        """Ask announced peers that aren't known here who they are."""
        while True:
            self._news = trio.Event()
            asked: set[str] = set()
            # The newest first, also if it comes meanwhile: a stranger's false ones take a second
            # each.
            while name := next((name for name in reversed(self._found) if name not in asked), ""):
                asked = asked.intersection(self._found) | {name}
                for address in (addresses := self._found[name]):
                    known = {contact.address for contact in self._node.contacts()}
                    if not known.intersection(addresses) and await self._node.add(address) is None:
                        await self._unknown(address)
            with trio.move_on_after(MEET_S):
                await self._news.wait()

    # ---- asking around ----

    async def _ask_around(self) -> None:
        known = [port for host, port in self._node.known if not host.startswith("127.")]
        ports = sorted(set(known), key=lambda port: (-known.count(port), port))[:PORTS_MAX]
        while ports:
            await trio.sleep(ALONE_S)
            for address in self._neighbourhood(ports):
                if self._node.contacts():
                    break
                await self._node.add(address)
            else:
                await trio.sleep(ASK_AGAIN_S)

    def _neighbourhood(self, ports: list[int]) -> Iterator[Address]:
        for own in self._own_addresses():
            if own.is_private and not own.is_link_local:
                network = IPv4Network(
                    (own.ip, max(own.network.prefixlen, PREFIX_MIN)), strict=False
                )
                yield from (
                    (str(host), port)
                    for port in ports
                    for host in network.hosts()
                    if host != own.ip
                )
