"""Finds members of this grid on the local network, even after DHCP has changed their addresses.

A peer uses multicast DNS to announce itself and to look for other peers. Some networks block
multicast, so a peer that has lost all its contacts (the peers in its routing table) also scans its
own subnet.

- An announcement reveals only that a peer exists and on which port. The grid appears as a hash that
  cannot be computed without the grid's id, and the machine's name does not appear.
- Discovery yields only addresses. The DHT then checks that a member of the grid answers there, by
  UDP or else by TCP.
- Any machine can announce any address, so only addresses in private ranges or in this machine's own
  networks are contacted.
- The zeroconf library runs in its own thread with its own event loop, and this module never awaits
  its coroutines. IPv4 and IPv6 each get an instance of it, because not every system can receive
  both kinds of multicast on one socket. The two instances send the same announcement.
- A peer scans only if it has no contacts. It must also know an earlier address of another machine,
  because the scan uses the ports of such addresses. The peer tries one address at a time, and only
  by UDP in private IPv4 networks to which its machine belongs.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from ipaddress import IPv4Network, IPv6Network, ip_address
from typing import TYPE_CHECKING, Final

import trio

from dht.core.bounded import BoundedTable
from dht.interfaces import Interface, own_interfaces
from dht.network import Address

if TYPE_CHECKING:
    from zeroconf import Zeroconf

    from dht.node import Node

SERVICE: Final = "_peergrid._udp.local."
PRIVATE: Final = (
    IPv4Network("10.0.0.0/8"),
    IPv4Network("172.16.0.0/12"),
    IPv4Network("192.168.0.0/16"),
    IPv6Network("fc00::/7"),
)
LOOK_S: Final = 5.0
"""The interval between checks of this machine's own addresses, which change with its network."""
FOUND_MAX: Final = 256
"""The maximum number of announced peers that are remembered. The oldest are evicted, so a flood of
false announcements has no lasting effect.
"""
ADDRESSES_MAX: Final = 16
"""The limit on one announced peer's addresses. A machine with containers can have a dozen."""
MEET_S: Final = 30.0
"""The interval between attempts to contact announced peers that have not answered."""
STAGGER_S: Final = 0.25
"""The head start of one address of an announced peer over the next."""
ALONE_S: Final = 30.0
"""The wait before a scan, which gives multicast and the saved addresses time to find a peer."""
ASK_AGAIN_S: Final = 600.0
"""The pause between two scans. A scan of 254 addresses itself takes about three minutes."""
PREFIX_MIN: Final = 24
"""The shortest network prefix that is scanned. If this machine's network is larger than a /24, a
scan covers only the /24 that contains this machine's address.
"""
PORTS_MAX: Final = 2
"""The number of ports that a scan tries. It picks the most common ports of known peers."""
log = logging.getLogger(__name__)


class Discovery:
    """Local discovery for one peer. Run `run` concurrently with `Node.run`."""

    def __init__(
        self,
        grid: bytes,
        listening: Address,
        node: Node,
        unknown: Callable[[Address], Awaitable[object]],
    ) -> None:
        """Prepare discovery for a peer that listens at `listening`.

        An address may be announced for this grid although no other member answers there. `unknown`
        is called with each such address. The caller can then check whether a clone of this machine
        runs there. A clone has the same key as this machine.
        """
        self._on_no_member = unknown
        self._host, self._port = listening
        self._node = node
        self._tag = hashlib.blake2b(SERVICE.encode(), key=grid, digest_size=10).hexdigest()
        """The hash of the grid's id, with which the names of its announcements begin."""
        self._name = f"{self._tag}-{secrets.token_hex(6)}"
        self._own: list[Interface] = []
        """The latest result of `_own_addresses`."""
        self._found = BoundedTable[str, list[Address]](FOUND_MAX)
        """The addresses of each announced peer, by the name of its announcement, oldest first."""
        self._new_announcement = trio.Event()

    async def run(self) -> None:
        """Announce this peer and look for others, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._meet)
            nursery.start_soon(self._scan)
            for version in (4, 6):
                nursery.start_soon(self._keep_announcing, version)

    def _own_addresses(self) -> list[Interface]:
        """Return the addresses (with netmasks) on which this peer listens, best first.

        A peer that listens on "::" has all addresses, and one on "0.0.0.0" all those of IPv4.
        Link-local IPv6 addresses are left out, because an announcement can't name their interface.
        """
        return [
            each
            for each in own_interfaces()
            if not (each.ip.is_loopback or (each.version == 6 and each.ip.is_link_local))
            and self._host in ("::", str(each.ip), "0.0.0.0" if each.version == 4 else "::")
        ]

    # ---- multicast DNS ----

    async def _keep_announcing(self, version: int) -> None:
        """Run multicast DNS over one IP version, and restart it when an address changes."""
        while True:
            interfaces = self._own = self._own_addresses()
            hosts = [str(each.ip) for each in interfaces if each.version == version]
            zeroconf = await self._announce(hosts) if hosts else None
            try:
                # No event reports a change of the network interfaces, so they are polled.
                while set(self._own_addresses()) == set(interfaces):  # noqa: ASYNC110
                    await trio.sleep(LOOK_S)
            finally:
                await stop_zeroconf(zeroconf)

    async def _announce(self, interfaces: list[str]) -> Zeroconf | None:
        """Start announcing this peer and browsing for others, on the interfaces that have these
        addresses. Close the returned object to stop.

        Return None if multicast DNS cannot be started.
        """
        from zeroconf import Error, ServiceBrowser, ServiceInfo, ServiceStateChange

        token = trio.lowlevel.current_trio_token()
        own_name = self._name
        addresses = [str(each.ip) for each in self._own]

        def changed(zeroconf: Zeroconf, service_type: str, name: str, state_change: object) -> None:
            """Pass a changed announcement on to trio.

            This function runs in zeroconf's thread. An exception would end that thread and a
            network query would block it, so the function reads only from zeroconf's cache.
            """
            if name.startswith(self._tag) and not name.startswith(own_name):
                with suppress(Error):  # zeroconf raises this for an invalid name.
                    info = ServiceInfo(service_type, name)
                    if state_change is not ServiceStateChange.Removed:
                        info.load_from_cache(zeroconf)
                    hosts = [*filter(self._is_near, info.parsed_addresses())][:ADDRESSES_MAX]
                    token.run_sync_soon(
                        self._record_announcement,
                        name,
                        [(host, info.port) for host in hosts if info.port],
                    )

        def begin(zeroconf: Zeroconf) -> None:
            ServiceBrowser(zeroconf, SERVICE, handlers=[changed])
            name = f"{own_name}.{SERVICE}"
            server = f"{own_name}.local."
            zeroconf.register_service(
                ServiceInfo(SERVICE, name, self._port, server=server, parsed_addresses=addresses)
            )

        return await trio.to_thread.run_sync(start_zeroconf, interfaces, begin)

    def _is_near(self, host: str) -> bool:
        address = ip_address(host)
        return any(
            address in network for network in (*PRIVATE, *(own.network for own in self._own))
        )

    def _record_announcement(self, name: str, addresses: list[Address]) -> None:
        """Record the addresses of an announced peer. An empty list means that the peer has left."""
        self._found.pop(name, None)
        if addresses:
            self._found[name] = addresses
            self._new_announcement.set()

    async def _meet(self) -> None:
        """Contact the announced peers that are not in the routing table yet, until cancelled."""
        while True:
            self._new_announcement = trio.Event()
            asked: set[str] = set()
            # Trying the address in a false announcement wastes some seconds. Always take the
            # newest announcement next, so that a backlog of false ones does not delay a real peer.
            while name := next((name for name in reversed(self._found) if name not in asked), ""):
                asked = asked.intersection(self._found) | {name}
                known = {contact.address for contact in self._node.contacts()}
                if known.isdisjoint(self._found[name]):
                    await self._race(self._found[name])
            with trio.move_on_after(MEET_S):
                await self._new_announcement.wait()

    async def _race(self, addresses: list[Address]) -> None:
        """Try the addresses of one announced peer side by side, until a member answers at one."""

        async def attempt(address: Address) -> None:
            # `add` pings the address, and returns None unless a member answers.
            if await self._node.add(address, or_tcp=True) is None:
                await self._on_no_member(address)
            else:
                nursery.cancel_scope.cancel()

        # Another machine may have one of our own addresses, such as that of Docker's bridge.
        own_addresses = {(str(each.ip), self._port) for each in self._own}
        async with trio.open_nursery() as nursery:
            for address in addresses:
                if address not in own_addresses:
                    nursery.start_soon(attempt, address)
                    await trio.sleep(STAGGER_S)

    # ---- scanning the subnet ----

    async def _scan(self) -> None:
        """Probe the subnet whenever this peer has no contacts, until cancelled."""
        # `node.known` has the addresses that the peer had at its start. A grid's first peer had
        # none, so the latest contacts count too.
        last_contacts: list[Address] = []
        while True:
            await trio.sleep(ALONE_S)
            last_contacts = [contact.address for contact in self._node.contacts()] or last_contacts
            known_ports = [
                port
                for host, port in self._node.known + last_contacts
                if not host.startswith("127.")
            ]
            commonest = sorted(set(known_ports), key=lambda port: (-known_ports.count(port), port))
            ports = commonest[:PORTS_MAX]
            if not ports:
                continue
            for address in self._neighbourhood(ports):
                if self._node.contacts():
                    break
                await self._node.add(address)
            else:
                await trio.sleep(ASK_AGAIN_S)

    def _neighbourhood(self, ports: list[int]) -> Iterator[Address]:
        for interface in self._own_addresses():
            if interface.version == 4 and interface.is_private and not interface.is_link_local:
                network = IPv4Network(
                    (interface.ip, max(interface.network.prefixlen, PREFIX_MIN)), strict=False
                )
                yield from (
                    (str(host), port)
                    for port in ports
                    for host in network.hosts()
                    if host != interface.ip
                )


def start_zeroconf(hosts: Sequence[str], begin: Callable[[Zeroconf], None]) -> Zeroconf | None:
    """Start zeroconf on the interfaces of `hosts`, and call `begin`. Return None if that fails.

    This blocks for up to about a second, so call it in a thread.
    """
    from zeroconf import Error, Zeroconf

    # The library would log a traceback if a firewall refuses its datagrams.
    logging.getLogger("zeroconf").setLevel(logging.ERROR)
    try:
        with ExitStack() as on_failure:
            zeroconf = on_failure.enter_context(Zeroconf(interfaces=list(hosts)))
            begin(zeroconf)
            on_failure.pop_all()
    # zeroconf raises RuntimeError for an address that the machine has just lost.
    except (OSError, RuntimeError, Error) as error:
        log.debug("multicast DNS can't be started: %s", error)
        return None
    return zeroconf


async def stop_zeroconf(zeroconf: Zeroconf | None) -> None:
    """Close what `start_zeroconf` has returned, even if the caller is cancelled."""
    if zeroconf is not None:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(zeroconf.close)
