"""Members that can't dial each other work together through a third one."""

from __future__ import annotations

import random

import pytest
import trio
from trio.testing import MockClock

from grid.transport.dialling import RELAY_AFTER_BUSY_S, RELAY_AFTER_S
from grid.transport.errors import PeerUnreachable, RemoteError
from grid.transport.limits import DEAD_S
from simulations.doubles.streams import MemoryStream
from tests.transport.paths.internet import LATENCY_S, Machine, internet, until

BLOB = bytes(32)
CONTENT = random.Random(0).randbytes(256 << 10)
"""The content of `BLOB`. It can't be compressed, so all of its bytes pass the relay."""


async def exchange(a: Machine, b: Machine) -> None:
    """Check that a message, a request and a blob get through in both directions."""
    for one, other in ((a, b), (b, a)):
        other.handler.blobs[BLOB] = CONTENT
        await one.mesh.send(other.id, b"message")
        assert await one.mesh.request(other.id, b"request", 5) == b"request"
        assert await one.mesh.read_blob(other.id, BLOB, 0, len(CONTENT)) == CONTENT
        assert other.handler.messages(one.id)[-1] == b"message"


async def download(reader: Machine, source: Machine, done: list[int], size: int) -> None:
    """Read `size` bytes again and again, and add each finished read to `done`."""
    source.handler.blobs[BLOB] = CONTENT
    while True:
        done.append(len(await reader.mesh.read_blob(source.id, BLOB, 0, size)))


async def test_two_homes_exchange_everything_and_the_relay_sees_only_ciphertext(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, receive = bytearray(), MemoryStream.receive_some

    async def tapped(stream: MemoryStream, max_bytes: int | None = None) -> bytes:
        data = await receive(stream, max_bytes)
        if stream.address[0] == "vm":
            seen.extend(data)
        return data

    monkeypatch.setattr(MemoryStream, "receive_some", tapped)
    async with internet() as net:
        vm = await net.machine("vm")
        a, b = await net.homes("ab", vm)
        await exchange(a, b)

        assert a.relay_to(b) == b.relay_to(a) == vm.id
        assert len(seen) > vm.mesh.paths.relay.relayed_bytes > 2 * len(CONTENT)
        for plain in (b"message", b"request", CONTENT[:16], CONTENT[-16:]):
            assert plain not in seen
        assert vm.handler.messages() == []


@pytest.mark.slow
@pytest.mark.parametrize("dialled_by_relay", ["a", "b", "ab"])
async def test_leg_is_dialled_in_the_direction_that_is_known_to_work(
    dialled_by_relay: str, autojump_clock: MockClock
) -> None:
    async with internet() as net:
        relay, a, b = [await net.machine(name) for name in ("relay", "a", "b")]
        net.network.partition("a", "b")
        if dialled_by_relay == "ab":
            relay.host.firewalled = True
        for end in (a, b):
            if end.name in dialled_by_relay:
                await relay.keep(end)
            else:
                end.host.firewalled = True
                await end.keep(relay)
        await exchange(a, b)
        assert a.relay_to(b) == b.relay_to(a) == relay.id


@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, True])
async def test_traffic_moves_to_the_other_relay_when_one_is_lost(
    silent: bool, autojump_clock: MockClock
) -> None:
    async with internet() as net:
        relays = [await net.machine(name) for name in ("vm1", "vm2")]
        a, b = await net.homes("ab", *relays)
        await a.keep(b)
        await exchange(a, b)
        lost, spare = sorted(relays, key=lambda relay: relay.id != a.relay_to(b))

        await lost.kill(silent=silent)
        await until(lambda: a.relay_to(b) == b.relay_to(a) == spare.id, 2 + silent * DEAD_S)
        await exchange(a, b)
        assert b.handler.kinds(a.id).count("down") == 1


async def test_relay_that_has_lost_the_target_is_passed_over(autojump_clock: MockClock) -> None:
    async with internet() as net:
        relays = {each.id: each for each in [await net.machine(n) for n in ("vm1", "vm2")]}
        a, b = await net.homes("ab", *relays.values())
        first, second = a.mesh.paths.relays_to(b.id)
        net.network.partition(relays[first].name, "b")
        with trio.fail_after(RELAY_AFTER_S + RELAY_AFTER_BUSY_S + 0.5):
            await a.mesh.connect(b.id)
        assert a.relay_to(b) == second


@pytest.mark.slow
async def test_blobs_under_a_rate_limit_do_not_hold_up_heartbeats(
    autojump_clock: MockClock,
) -> None:
    rate = 50_000
    async with internet() as net:
        vm = await net.machine("vm", relay_bytes_per_s=rate)
        a, b = await net.homes("ab", vm)
        await a.keep(b)
        began_s, done = trio.current_time(), []
        for reader, source in [(a, b), (b, a)] * 2:
            net.nursery.start_soon(download, reader, source, done, 32 << 10)
        for _ in range(16):
            await trio.sleep(0.5)
            await a.mesh.request(b.id, b"heartbeat", timeout_s=4 * LATENCY_S + 0.1)

        allowed = rate * (trio.current_time() - began_s)
        assert 0.9 * allowed < vm.mesh.paths.relay.relayed_bytes < 1.02 * allowed
        assert done
        assert a.handler.count("down") == b.handler.count("down") == 0


@pytest.mark.slow
async def test_member_with_many_circuits_gets_no_more_of_a_rate_limit(
    autojump_clock: MockClock,
) -> None:
    async with internet() as net:
        vm = await net.machine("vm", relay_bytes_per_s=1_000_000)
        greedy, modest, *readers = await net.homes("gmxyz", vm)
        of_greedy: list[int] = []
        of_modest: list[int] = []
        for _ in range(4):
            net.nursery.start_soon(download, readers[0], modest, of_modest, 32 << 10)
            for reader in readers:
                net.nursery.start_soon(download, reader, greedy, of_greedy, 32 << 10)
        await trio.sleep(2)
        of_greedy.clear()
        of_modest.clear()
        await trio.sleep(4)
        assert sum(of_greedy) == pytest.approx(2_000_000, rel=0.1)
        assert sum(of_modest) == pytest.approx(2_000_000, rel=0.1)


async def test_machine_that_does_not_relay_is_not_asked_and_refuses(
    autojump_clock: MockClock,
) -> None:
    async with internet() as net:
        vm = await net.machine("vm", relays=False)
        a, b = await net.homes("ab", vm)
        assert a.mesh.paths.relays_to(b.id) == []
        with pytest.raises(PeerUnreachable):
            await a.mesh.connect(b.id)
        with pytest.raises(RemoteError, match="does not relay"):
            await a.mesh.paths.open_through(vm.id, b.id)
        assert vm.mesh.paths.relay.relayed_bytes == 0
        await exchange(a, vm)
