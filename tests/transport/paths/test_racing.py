"""A dial races all of a peer's addresses, most of which lead nowhere."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from grid.transport.dialling import STAGGER_S
from grid.transport.errors import PeerUnreachable
from tests.transport.paths.internet import LATENCY_S, PORT, internet

DIAL_S = 8 * LATENCY_S
"""The time of a dial to a live address: TCP's round trip, and those of the handshake."""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["silent", "refusing", "mute", "foreign"])
async def test_useless_addresses_delay_a_live_one_by_a_stagger_each(
    kind: str, autojump_clock: MockClock
) -> None:
    async with internet() as net:
        a, b = await net.machine("a"), await net.machine("b")
        useless = [(f"useless{number}", PORT) for number in range(3)]
        for address in useless:
            host = net.network.host(address[0])
            host.firewalled = kind == "silent"
            if kind == "mute":
                await host.listen_stream(address)
            elif kind == "foreign":
                await net.machine(host.name)

        with trio.fail_after(len(useless) * STAGGER_S + DIAL_S):
            await a.mesh.connect(b.id, [*useless, b.at])

        assert await a.mesh.request(b.id, b"hello", 1) == b"hello"
        await trio.sleep(10)
        assert a.mesh.connected() == [b.id]
        assert len(a.host.streams) == 1


async def test_peer_with_several_live_addresses_sees_one_connection(
    autojump_clock: MockClock,
) -> None:
    async with internet(latency_s=2 * STAGGER_S) as net:
        site = net.network.add_site("cloud", ["b"])
        site.forwarded.update(dict.fromkeys((1, 2, 3), ("b", PORT)))
        a, b = await net.machine("a"), await net.machine("b")
        await a.mesh.connect(b.id, [("cloud", port) for port in site.forwarded])
        await trio.sleep(10)
        assert b.mesh.counters["accepted"] == 3
        assert b.handler.kinds(a.id) == ["up"]
        assert len(a.host.streams) == len(b.host.streams) == 1


@pytest.mark.slow
async def test_same_private_address_in_two_homes_does_no_harm(autojump_clock: MockClock) -> None:
    async with internet() as net:
        net.network.add_site("here", ["a"], keeps_ports=False)
        net.network.add_site("there", keeps_ports=False)
        net.network.move("namesake", "here", "192.168.1.7")
        net.network.move("b", "there", "192.168.1.7")
        vm, a, b, namesake = [await net.machine(name) for name in ("vm", "a", "b", "namesake")]
        await a.keep(vm)
        await b.keep(vm)

        await a.mesh.connect(b.id, [b.at])
        await a.mesh.send(b.id, b"for b")
        await trio.sleep(30)
        assert b.handler.messages(a.id) == [b"for b"]
        assert namesake.mesh.counters["accepted"] > 0
        assert namesake.handler.events == []


async def test_failed_dial_names_each_address(autojump_clock: MockClock) -> None:
    async with internet() as net:
        a, b = await net.machine("a"), await net.machine(net.home("b"))
        net.network.host("closed")
        with pytest.raises(PeerUnreachable) as failure:
            await a.mesh.connect(b.id, [("b-router", PORT), ("closed", PORT)])
        assert f"b-router:{PORT}: no answer" in failure.value.why
        assert f"closed:{PORT}: connection refused" in failure.value.why
