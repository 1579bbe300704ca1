"""With the real DHT and the choice of relays, members find and reach each other by themselves."""

from __future__ import annotations

from itertools import combinations

import pytest
import trio
from trio.testing import MockClock

from dht.kademlia.rpc import WAITS_S
from grid.peer.network.relays import PROBES_MAX, RELAYS
from grid.transport import connections
from grid.transport.channel import Way
from grid.transport.errors import PeerUnreachable
from tests.transport.paths.internet import Daemon, internet, until

KEY = bytes(20)


def all_see_each_other(*daemons: Daemon) -> bool:
    return all(one.sees(*(each for each in daemons if each is not one)) for one in daemons)


async def answers(one: Daemon, other: Daemon, within_s: float) -> None:
    """Repeat a request until it is answered, as the parts of a daemon do."""
    with trio.fail_after(within_s):
        while True:
            try:
                assert await one.mesh.request(other.id, b"echo", within_s) == b"echo"
                return
            except PeerUnreachable:
                await trio.sleep(0.25)


@pytest.mark.slow
async def test_dht_works_without_any_udp(autojump_clock: MockClock) -> None:
    async with internet() as net:
        for name in ("vm", "a", "b", "c"):
            net.network.host(name).has_udp = False
        vm = await net.daemon("vm")
        a, b, c = [await net.daemon(name, vm) for name in (net.home("a"), net.home("b"), "c")]
        await until(lambda: all_see_each_other(vm, a, b, c), 5)

        assert await a.node.publish("test", KEY, b"value", 600) == 3
        assert [record.value for record in await b.node.lookup(KEY)] == [b"value"]
        infos = [await b.node.ask_info(contact) for contact in await b.node.crawl()]
        assert sorted(infos) == [b"a", b"c", b"vm"]
        assert b.node.is_tunnelled(a.id)

        await c.kill(silent=True)
        await until(lambda: not any(each.sees(c) for each in (vm, a, b)), 15)
        await a.stop()
        await until(lambda: not b.sees(a), 15)
        assert all_see_each_other(vm, b)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_ports", [True, False])
async def test_two_homes_find_each_other_and_need_no_circuit_for_the_dht(
    keeps_ports: bool, autojump_clock: MockClock
) -> None:
    async with internet() as net:
        vm = await net.daemon("vm")
        a, b = [await net.daemon(net.home(n, keeps_ports=keeps_ports), vm) for n in "ab"]
        await until(lambda: all_see_each_other(vm, a, b), 3)
        for _ in range(30):
            await trio.sleep(1)
            assert all_see_each_other(vm, a, b)
        assert a.chooser.chosen == b.chooser.chosen == [vm.id]
        assert a.mesh.connected() == b.mesh.connected() == [vm.id]

        await answers(a, b, 1)
        await trio.sleep(3)
        assert a.way_to(b) is (Way.PUNCHED if keeps_ports else Way.RELAYED)


@pytest.mark.slow
@pytest.mark.parametrize("has_udp", [True, False])
@pytest.mark.parametrize("silent", [True, False])
@pytest.mark.parametrize("restarted", ["home", "vm"])
async def test_either_side_restarts_although_only_one_can_dial(
    restarted: str, silent: bool, has_udp: bool, autojump_clock: MockClock
) -> None:
    async with internet() as net:
        net.network.host(net.home("home")).has_udp = has_udp
        vm = await net.daemon("vm")
        home = await net.daemon("home", vm)
        await trio.sleep(5)
        await (home if restarted == "home" else vm).kill(silent=silent)
        await trio.sleep(60)

        if restarted == "home":
            home = await net.daemon("home", vm)
        else:
            vm = await net.daemon("vm")
        await until(lambda: all_see_each_other(vm, home), 3 if restarted == "home" else 20)
        await answers(vm, home, 3)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_ports", [True, False])
async def test_laptop_that_changes_its_network_works_again_within_10_s(
    keeps_ports: bool, autojump_clock: MockClock
) -> None:
    async with internet() as net:
        vm = await net.daemon("vm")
        laptop, pc = [
            await net.daemon(net.home(name, keeps_ports=keeps_ports), vm)
            for name in ("laptop", "pc")
        ]
        await answers(pc, laptop, 5)
        net.network.add_site("cafe", keeps_ports=keeps_ports)
        for site in ("cafe", "pc-router", None, "laptop-router"):
            await trio.sleep(10)
            net.network.move("laptop", site)
            with trio.fail_after(10):
                for other in (vm, pc):
                    await answers(laptop, other, 10)
                    await answers(other, laptop, 10)
                await until(lambda: all_see_each_other(vm, laptop, pc))


async def test_request_of_the_dht_uses_a_route_that_appears_during_its_last_wait(
    autojump_clock: MockClock,
) -> None:
    async with internet(latency_s=0.001) as net:
        vm = await net.daemon("vm")
        a, b = [await net.daemon(net.home(name)) for name in "ab"]
        await b.keep(vm)

        async def connect_late() -> None:
            await trio.sleep(sum(WAITS_S[:-1]))
            await a.keep(vm)

        net.nursery.start_soon(connect_late)
        assert await a.node.add(b.at, b.membership.identity.public) is not None


@pytest.mark.slow
async def test_lost_relay_is_replaced(autojump_clock: MockClock) -> None:
    async with internet() as net:
        first = await net.daemon("vm0")
        vms = [first, *[await net.daemon(f"vm{number}", first) for number in (1, 2, 3)]]
        a, b = [await net.daemon(net.home(name), first) for name in "ab"]
        await trio.sleep(10)
        for _ in range(3):
            lost = next(vm for vm in vms if vm.id in a.chooser.chosen)
            vms.remove(lost)
            await lost.kill(silent=True)
            await trio.sleep(15)
            for home in (a, b):
                connected = [peer for peer in home.chooser.chosen if home.mesh.path(peer)]
                assert len(connected) == min(RELAYS, len(vms))
            await answers(a, b, 2)


@pytest.mark.slow
async def test_idle_relayed_links_close_and_free_the_relay_despite_the_pings_of_the_dht(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "IDLE_S", 15.0)
    async with internet() as net:
        vm = await net.daemon("vm")
        a, b = [await net.daemon(net.home(name), vm) for name in "ab"]
        await answers(a, b, 5)
        b.handler.blobs[KEY] = b"blob"
        assert await a.mesh.read_blob(b.id, KEY, 0, 4) == b"blob"
        assert len(vm.mesh.paths.relay) >= 2

        await until(lambda: len(vm.mesh.paths.relay) == 0, 60)
        await trio.sleep(10)
        assert a.mesh.connected() == b.mesh.connected() == [vm.id]
        assert len(vm.host.streams) == 2
        assert all_see_each_other(vm, a, b)
        await answers(b, a, 2)


@pytest.mark.slow
async def test_peer_finds_the_relay_of_a_stranger_in_the_dht(autojump_clock: MockClock) -> None:
    async with internet() as net:
        hub = await net.daemon("hub", relays=False)
        relay = await net.daemon("relay", hub)
        home = await net.daemon(net.home("home"), hub)
        await trio.sleep(10)
        assert home.chooser.chosen == [relay.id]

        # A machine in the subnet of the relay has no reason of its own to connect to it.
        caller = await net.daemon("caller", hub)
        await caller.node.ready.wait()
        assert caller.mesh.connected() == []
        assert await caller.mesh.request(home.id, b"echo", 3) == b"echo"
        assert caller.relay_to(home) == relay.id


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, pytest.param(20, marks=pytest.mark.full)])
async def test_everybody_reaches_everybody_in_a_grid_of_a_lab_and_homes(
    size: int, autojump_clock: MockClock
) -> None:
    async with internet(jitter_s=0.005) as net:
        first = await net.daemon("vm0")
        vms = [first, await net.daemon("vm1", first)]
        lab = [f"lab{number}" for number in range(size)]
        net.network.add_site("university", lab)
        homes = [net.home(f"home{number}", keeps_ports=number % 2 == 0) for number in range(size)]
        daemons = list(vms)
        for name in (*lab, *homes):
            daemons.append(await net.daemon(name, net.rng.choice(vms)))
            await trio.sleep(0.1)
        await until(lambda: all_see_each_other(*daemons), 10)
        await trio.sleep(len(daemons) / PROBES_MAX + 2)

        def total(counter: str) -> int:
            return sum(daemon.mesh.counters[counter] for daemon in daemons)

        # An idle grid needs nothing but each machine's connections to its relays.
        for daemon in daemons[len(vms) :]:
            assert sorted(daemon.chooser.chosen) == sorted(vm.id for vm in vms)
        assert [vm.mesh.paths.relay.relayed_bytes for vm in vms] == [0, 0]
        assert total("dials") <= RELAYS * len(daemons)

        pairs = list(combinations(daemons, 2))
        async with trio.open_nursery() as nursery:
            for pair in pairs:
                one, other = net.rng.sample(pair, 2)
                nursery.start_soon(one.mesh.request, other.id, b"echo", 5)
        await trio.sleep(3)
        assert total("connections") == 2 * len(pairs)
        is_hard = set(homes[1::2])
        for one, other in pairs:
            needs_relay = one not in vms and bool(is_hard & {one.name, other.name})
            assert (one.way_to(other) is Way.RELAYED) == needs_relay, (one.name, other.name)
        relayed = sum(one.way_to(other) is Way.RELAYED for one, other in pairs)
        assert sum(len(vm.mesh.paths.relay) for vm in vms) == relayed
