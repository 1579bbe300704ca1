"""Tests what a stranger on the local network can do with multicast DNS.

Zeroconf is given no network interface, so nothing is really sent.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Interface
from typing import Any, cast

import pytest
import trio

from dht.discovery import ADDRESSES_MAX, FOUND_MAX, SERVICE, Discovery
from tests.security.fuzz.inputs import mutated
from tests.worker.conftest import PATIENCE_S, poll

pytestmark = pytest.mark.slow


def announcement(label: str, hosts: Iterable[str] = ()) -> bytes:
    """Return a datagram that announces a peer. If `hosts` is empty, it has only the peer's name."""
    from zeroconf import DNSAddress, DNSOutgoing, DNSPointer, DNSService, DNSText

    name, server, message = f"{label}.{SERVICE}", f"{label}.local.", DNSOutgoing(0x8400)
    records: list[Any] = [DNSAddress(server, 1, 1, 120, socket.inet_aton(host)) for host in hosts]
    records += (
        [DNSService(name, 33, 1, 120, 0, 0, 4743, server), DNSText(name, 16, 1, 120, b"\0")]
        if records
        else []
    )
    for record in (DNSPointer(SERVICE, 12, 1, 4500, name), *records):
        message.add_answer_at_time(record, 0)
    return message.packets()[0]


def hostile(tag: str) -> Iterator[bytes]:
    rng = random.Random(1)
    yield announcement(f"{tag}-\x1b[2J", ["10.0.0.66"])
    for number in range(2 * FOUND_MAX):
        yield announcement(f"{tag}-silent{number}")
        yield (
            whole := announcement(
                f"{tag}-{number}", (f"10.0.1.{last}" for last in range(1, 2 * ADDRESSES_MAX))
            )
        )
        yield from (mutated(rng, whole) for _ in range(8))
    yield announcement(
        f"{tag}-victims",
        ["8.8.4.4", "127.0.0.1", "224.0.0.1", "255.255.255.255", "0.0.0.0", "169.254.169.254"],
    )


async def test_member_is_found_after_a_strangers_announcements() -> None:
    discovery = Discovery(b"g" * 32, ("0.0.0.0", 4743), cast(Any, None), cast(Any, None))
    discovery._own = [IPv4Interface("130.1.2.3/24")]
    zeroconf: Any = await discovery._announce([])
    if zeroconf is None:
        pytest.skip("the port of multicast DNS can't be opened")
    try:
        for data in (
            *hostile(discovery._tag),
            announcement(f"{discovery._tag}-member", ["130.1.2.4"]),
        ):
            zeroconf.loop.call_soon_threadsafe(
                zeroconf.engine.protocols[0].datagram_received, data, ("127.0.0.1", 5353)
            )
        with trio.fail_after(PATIENCE_S):
            await poll(lambda: [("130.1.2.4", 4743)] in discovery._found.values())
    finally:
        await trio.to_thread.run_sync(zeroconf.close)
    assert len(discovery._found) <= FOUND_MAX
    assert max(map(len, discovery._found.values())) == ADDRESSES_MAX
    assert not [name for name in discovery._found if "victims" in name]
