"""Tests when a peer without contacts scans its local network, and which addresses it tries."""

from __future__ import annotations

from ipaddress import IPv4Interface
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock

from dht.discovery import ASK_AGAIN_S, Discovery
from dht.network import Address


class Lonely:
    """A fake DHT node whose requests are never answered."""

    def __init__(self, known: list[Address]) -> None:
        self.known = known
        self.asked: list[Address] = []
        self.met: list[Any] = []

    def contacts(self) -> list[Any]:
        return self.met

    async def add(self, address: Address) -> None:
        await trio.sleep(0.7)
        self.asked.append(address)


async def asked(
    monkeypatch: pytest.MonkeyPatch, node: Lonely, *own: str, time_s: float = ASK_AGAIN_S
) -> list[Address]:
    """Run discovery on a machine with the given addresses, and return the addresses that it
    tried.
    """
    discovery = Discovery(b"g" * 32, ("0.0.0.0", 4743), cast(Any, node), cast(Any, None))
    monkeypatch.setattr(discovery, "_own_addresses", lambda: [IPv4Interface(each) for each in own])
    with trio.move_on_after(time_s):
        await discovery._scan()
    return node.asked


async def test_neighbours_are_asked_at_known_ports(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Lonely(
        [("192.168.1.7", 4743), ("192.168.1.8", 4743), ("192.168.1.8", 5000), ("127.0.0.1", 6000)]
    )
    found = await asked(monkeypatch, node, "192.168.3.4/16")
    assert len(found) == 2 * 253
    assert found[:2] == [("192.168.3.1", 4743), ("192.168.3.2", 4743)]
    assert found[-1] == ("192.168.3.254", 5000)


async def test_strangers_networks_are_left_alone(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (
        await asked(monkeypatch, Lonely([("10.0.0.1", 4743)]), "8.8.4.4/24", "169.254.1.1/16") == []
    )


@pytest.mark.parametrize("known", [[], [("127.0.0.1", 4743)]])
async def test_who_never_knew_others_asks_nobody(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, known: list[Address]
) -> None:
    assert await asked(monkeypatch, Lonely(known), "10.0.0.2/24") == []


async def test_who_is_not_alone_asks_nobody(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Lonely([("10.0.0.1", 4743)])
    node.met.append(SimpleNamespace(address=("10.0.0.1", 4743)))
    assert await asked(monkeypatch, node, "10.0.0.2/24") == []


async def test_dead_addresses_of_an_announced_peer_do_not_delay_a_live_one(
    autojump_clock: MockClock,
) -> None:
    tried: list[str] = []

    async def add(address: Address, *, or_tcp: bool) -> object:
        tried.append(address[0])
        if address[0] != "fd00::8":
            await trio.sleep_forever()
        return "a contact"

    node = cast(Any, SimpleNamespace(add=add))
    discovery = Discovery(b"g" * 32, ("::", 4743), node, cast(Any, None))
    discovery._own = [IPv4Interface("172.17.0.1/16")]
    with trio.fail_after(1):
        await discovery._race([(h, 4743) for h in ("172.17.0.1", "10.8.0.8", "fd00::8", "fd00::9")])
    assert tried == ["10.8.0.8", "fd00::8"]


async def test_founder_scans_at_the_port_of_a_contact_that_it_has_lost(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Lonely([])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(asked, monkeypatch, node, "10.0.0.2/24")
        await trio.sleep(100)
        node.met.append(SimpleNamespace(address=("10.0.0.1", 5000)))
        await trio.sleep(100)
        assert node.asked == []
        node.met.clear()
    assert node.asked == [(f"10.0.0.{n}", 5000) for n in range(1, 255) if n != 2]
