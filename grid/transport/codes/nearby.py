"""Announces a code's number on the local network by multicast DNS, and finds the machine by it.

A user who joins with a short code such as "4821-apple-tiger-wagon" types no address. The inviting
peer therefore announces the public number 4821, and the joining machine searches for it.

- An announcement holds the number, the peer's addresses and its port. Nothing in it depends on the
  code's words, on the grid or on the machine's name. It is withdrawn when the code ends.
- Any machine can announce any address. As in `dht.discovery`, only addresses in private ranges or
  in this machine's own networks are contacted.
- The zeroconf library runs in its own thread, and its blocking calls run in trio's threads.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

import trio

from dht import interfaces
from dht.address import Address
from dht.discovery import PRIVATE, start_zeroconf, stop_zeroconf

if TYPE_CHECKING:
    from zeroconf import Zeroconf

SERVICE: Final = "_peergrid-code._tcp.local."
SEARCH_S: Final = 8.0
"""The length of a search. It covers three queries, because Wi-Fi often loses multicast packets."""
CANDIDATES_MAX: Final = 64
"""The maximum number of addresses that one search yields."""


@asynccontextmanager
async def announced(number: int, hosts: Sequence[str], port: int) -> AsyncIterator[bool]:
    """Announce that code `number` is at these addresses. Yield False if that is not possible."""

    def register(zeroconf: Zeroconf) -> None:
        from zeroconf import ServiceInfo

        name = f"{number}-{secrets.token_hex(6)}"
        info = ServiceInfo(
            SERVICE, f"{name}.{SERVICE}", port, server=f"{name}.local.", parsed_addresses=[*hosts]
        )
        # The name is random, so the search for another machine with that name can be skipped.
        zeroconf.register_service(info, cooperating_responders=True)

    async with _running_zeroconf(hosts, register) as started:
        yield started


@asynccontextmanager
async def search(number: int) -> AsyncIterator[trio.MemoryReceiveChannel[Address]]:
    """Yield a channel of the addresses that announce code `number`. It ends after `SEARCH_S`."""
    token = trio.lowlevel.current_trio_token()
    send, receive = trio.open_memory_channel[Address](CANDIDATES_MAX)
    seen: set[Address] = set()

    def note(address: Address) -> None:
        with suppress(trio.ClosedResourceError):
            send.send_nowait(address)

    def changed(zeroconf: Zeroconf, service_type: str, name: str, state_change: object) -> None:
        """Pass an announcement on to trio. This runs in zeroconf's thread, and must not block."""
        from zeroconf import Error, ServiceInfo

        if name.startswith(f"{number}-"):
            with suppress(Error):  # zeroconf raises this for an invalid name.
                info = ServiceInfo(service_type, name)
                info.load_from_cache(zeroconf)
                for host in filter(is_on_local_network, info.parsed_addresses()):
                    if info.port and (host, info.port) not in seen and len(seen) < CANDIDATES_MAX:
                        seen.add((host, info.port))
                        token.run_sync_soon(note, (host, info.port))

    def browse(zeroconf: Zeroconf) -> None:
        from zeroconf import DNSQuestionType, ServiceBrowser

        # Ask for multicast answers. A firewall, or another program on port 5353, would swallow a
        # unicast one.
        ServiceBrowser(zeroconf, SERVICE, handlers=[changed], question_type=DNSQuestionType.QM)

    async def end_after(seconds: float) -> None:
        with send:
            await trio.sleep(seconds)

    async with (
        _running_zeroconf(interfaces.own_hosts(), browse) as started,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(end_after, SEARCH_S if started else 0)
        yield receive
        nursery.cancel_scope.cancel()


def is_on_local_network(host: str) -> bool:
    """Return whether an announced IP address may be contacted."""
    address = ip_address(host)
    if address.is_loopback or address.is_link_local:
        return False
    return interfaces.is_near(host) or any(address in network for network in PRIVATE)


@asynccontextmanager
async def _running_zeroconf(
    hosts: Sequence[str], begin: Callable[[Zeroconf], None]
) -> AsyncIterator[bool]:
    """Run zeroconf on the interfaces of `hosts`, and call `begin`. Yield False if that fails."""
    zeroconf = await trio.to_thread.run_sync(start_zeroconf, hosts, begin) if hosts else None
    try:
        yield zeroconf is not None
    finally:
        await stop_zeroconf(zeroconf)
