"""A relayed link moves to a direct path where there is one, and loses nothing on the way."""

from __future__ import annotations

import random
from itertools import count

import pytest
import trio
from trio.testing import MockClock

from grid.transport.channel import Way
from tests.transport.paths.internet import Machine, internet, until

pytestmark = pytest.mark.slow


BLOB = bytes(32)
CONTENT = random.Random(0).randbytes(1 << 20)
PIECE = 20_000


def are_direct(a: Machine, b: Machine) -> bool:
    return not {a.way_to(b), b.way_to(a)} & {None, Way.RELAYED}


@pytest.mark.parametrize("public_leads", [True, False])
async def test_public_machine_reaches_a_home_by_a_reverse_dial(
    public_leads: bool, autojump_clock: MockClock
) -> None:
    async with internet() as net:
        vm = await net.machine("vm")
        pair = [await net.machine(name) for name in "ab"]
        public, private = sorted(pair, key=lambda each: each.id, reverse=not public_leads)
        net.home(private.name)
        for machine in pair:
            await machine.keep(vm)

        await public.mesh.connect(private.id)
        assert public.way_to(private) is Way.RELAYED
        await until(lambda: are_direct(public, private), 1)
        assert (private.way_to(public), public.way_to(private)) == (Way.DIALLED, Way.ACCEPTED)
        await until(lambda: len(vm.mesh.paths.relay) == 0, 1)
        await until(lambda: vm.mesh.paths.relays_to(private.id) == [public.id], 1)


@pytest.mark.parametrize("obstacle", ["routers", "firewalls"])
async def test_simultaneous_open_frees_two_machines_from_their_relay(
    obstacle: str, autojump_clock: MockClock
) -> None:
    async with internet() as net:
        vm = await net.machine("vm")
        if obstacle == "routers":
            a, b = await net.homes("ab", vm, keeps_ports=True)
        else:
            net.network.add_site("office", "ab", keeps_ports=False)
            a, b = [await net.machine(name) for name in "ab"]
            for machine in (a, b):
                machine.host.firewalled = True
                await machine.keep(vm)

        await a.mesh.connect(b.id)
        await until(lambda: a.way_to(b) is b.way_to(a) is Way.PUNCHED, 3)
        await vm.kill(silent=True)
        await trio.sleep(20)
        assert await b.mesh.request(a.id, b"still there", 1) == b"still there"
        assert a.handler.kinds(b.id) == ["up"]


async def test_link_stays_relayed_behind_a_router_that_picks_new_ports(
    autojump_clock: MockClock,
) -> None:
    async with internet() as net:
        vm = await net.machine("vm")
        (a,), (b,) = await net.homes("a", vm, keeps_ports=True), await net.homes("b", vm)
        await a.keep(b)
        accepted = vm.mesh.counters["accepted"]
        await trio.sleep(200)
        assert a.way_to(b) is Way.RELAYED
        assert a.handler.kinds(b.id) == ["up"]
        # In each attempt, both sides ask the relay for their port. Attempts get rarer.
        assert 2 <= vm.mesh.counters["accepted"] - accepted <= 8


async def test_later_attempt_finds_a_path_that_has_opened(autojump_clock: MockClock) -> None:
    async with internet() as net:
        vm = await net.machine("vm")
        a, b = await net.homes("ab", vm, keeps_ports=True)
        net.network.partition("a", "b")
        await a.keep(b)
        await trio.sleep(20)
        assert a.way_to(b) is Way.RELAYED
        net.network.heal()
        await until(lambda: are_direct(a, b))
        assert a.handler.kinds(b.id) == ["up"]


@pytest.mark.parametrize("seed", range(4))
async def test_messages_and_blobs_stay_complete_and_in_order_across_a_move(
    seed: int, autojump_clock: MockClock
) -> None:
    """The relay is slow, so that frames on the new path would overtake those on the old one."""
    sent: dict[Machine, int] = {}
    moved = trio.Event()

    async def talk(one: Machine, other: Machine) -> None:
        for number in count():
            await one.mesh.send(other.id, b"%d" % number)
            sent[one] = number + 1
            await trio.sleep(0.02)
            if moved.is_set():
                return

    async def read(one: Machine, other: Machine) -> None:
        other.handler.blobs[BLOB] = CONTENT
        while not moved.is_set():
            at = net.rng.randrange(len(CONTENT) - PIECE)
            assert await one.mesh.read_blob(other.id, BLOB, at, PIECE) == CONTENT[at : at + PIECE]
            await trio.sleep(0.1)

    async with internet(seed, jitter_s=0.02) as net:
        vm = await net.machine("vm")
        a, b = await net.homes("ab", vm, keeps_ports=seed % 2 == 0)
        if seed % 2:
            net.network.sites["b-router"].forwarded[b.at[1]] = b.at
            net.network.partition("a", "b")
        for name in "ab":
            net.network.set_link(name, "vm", latency_s=0.06)
        await a.mesh.connect(b.id)
        async with trio.open_nursery() as nursery:
            for pair in ((a, b), (b, a)):
                for work in (talk, read, read):
                    nursery.start_soon(work, *pair)
            await until(lambda: len(vm.mesh.paths.relay) >= 2)
            await trio.sleep(1)
            net.network.heal()
            await until(lambda: are_direct(a, b) and len(vm.mesh.paths.relay) == 0)
            await trio.sleep(0.5)
            moved.set()
        await trio.sleep(1)

        for one, other in ((a, b), (b, a)):
            assert other.handler.messages(one.id) == [b"%d" % n for n in range(sent[one])]
            assert other.handler.count("down") == 0
        assert vm.mesh.paths.relay.relayed_bytes > 2 * PIECE
