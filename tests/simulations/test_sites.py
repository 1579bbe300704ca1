"""The NATs and firewalls of the simulated network behave like real ones."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from dht.network import Address, local_address
from simulations.doubles.network import MemoryHost, MemoryNetwork
from simulations.doubles.sites import FLOW_S

PORT = 4743


async def connects(host: MemoryHost, address: Address, port: int = 0) -> bool:
    with trio.move_on_after(10):
        await host.open_stream_from(port, address)
        return True
    return False


async def test_site_can_be_dialled_only_from_inside_or_at_a_forwarded_port(
    autojump_clock: MockClock,
) -> None:
    world = MemoryNetwork()
    home = world.add_site("home", ["a", "b"])
    a, b, vm = map(world.host, ("a", "b", "vm"))
    await a.listen_stream(("::", PORT))
    public = await vm.listen_stream(("::", PORT))

    _, port = local_address(await a.open_stream(("vm", PORT)))
    assert (await public.accept())[1] == ("home", port)
    assert await connects(b, ("a", PORT))
    assert not await connects(vm, ("a", PORT))
    assert not await connects(vm, ("home", PORT))
    assert (a.is_near("b"), a.is_near("vm"), vm.is_near("a")) == (True, False, False)

    home.forwarded[PORT] = ("a", PORT)
    assert await connects(vm, ("home", PORT))
    a.firewalled = True
    assert not await connects(b, ("a", PORT))


@pytest.mark.parametrize("keeps_ports", [True, False])
async def test_simultaneous_open_needs_routers_that_keep_ports(
    keeps_ports: bool, autojump_clock: MockClock
) -> None:
    world = MemoryNetwork()
    world.add_site("home-a", ["a"])
    world.add_site("home-b", ["b"], keeps_ports=keeps_ports)
    heard = []

    async def punch(name: str, other: str) -> None:
        with trio.move_on_after(10):
            stream = await world.host(name).open_stream_from(5000, (f"home-{other}", 5000))
            await stream.send_all(name.encode())
            heard.append(await stream.receive_some())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(punch, "a", "b")
        nursery.start_soon(punch, "b", "a")
    assert sorted(heard) == ([b"a", b"b"] if keeps_ports else [])


async def test_router_lets_in_only_recent_answers_to_datagrams(autojump_clock: MockClock) -> None:
    world = MemoryNetwork()
    world.add_site("home", ["a"])
    a, vm, other = [await world.host(n).open_datagram(("::", PORT)) for n in ("a", "vm", "other")]
    await a.send_to(b"question", ("vm", PORT))
    _, seen = await vm.receive_from()
    await other.send_to(b"unasked", seen)
    await trio.sleep(1)
    await vm.send_to(b"answer", seen)
    assert await a.receive_from() == (b"answer", ("vm", PORT))

    world.host("a").has_udp = False
    await vm.send_to(b"blocked", seen)
    world.host("a").has_udp = True
    await trio.sleep(FLOW_S)
    await vm.send_to(b"late", seen)
    with pytest.raises(trio.TooSlowError), trio.fail_after(10):
        await a.receive_from()


async def test_host_that_moves_gets_a_new_address_and_its_streams_go_silent(
    autojump_clock: MockClock,
) -> None:
    world = MemoryNetwork()
    world.add_site("cafe")
    a, listener = world.host("a"), await world.host("vm").listen_stream(("::", PORT))
    near = await a.open_stream(("vm", PORT))
    far, _ = await listener.accept()

    world.move("a", "cafe")
    await near.send_all(b"lost")
    await near.aclose()
    with pytest.raises(trio.TooSlowError), trio.fail_after(60):
        await far.receive_some()
    assert a.own_hosts() == ["a.cafe"]
    assert local_address(await a.open_stream(("vm", PORT)))[0] == "a.cafe"
