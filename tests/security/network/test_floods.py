"""Floods and bombs at the DHT and the transport, in virtual time. All are finite."""

from __future__ import annotations

import tracemalloc
import zlib
from typing import Any

import pytest
import trio

from dht.core.datagram import ANYBODY, NO_TOKEN, Kind, Packet, seal
from dht.core.rates import BUCKETS_MAX, Buckets, source_of
from dht.kademlia import throttle
from grid.ipc import frames
from grid.ipc.control_client import Request
from grid.peer.control import _Client
from grid.peer.policy import refusals
from grid.protocol import codec
from grid.scheduler.summary import unpack_outcome, unpack_shown
from grid.transport import compression, limits
from grid.transport.channel import initiate
from grid.transport.errors import RemoteError, WrongGrid
from grid.transport.frames import REQUEST, TWIN, Frame
from grid.transport.hello import BLOBS, PEER, HelloInfo
from grid.transport.pacing import Pacing
from tests.dht.world import ROOT, identity, memory_grid
from tests.security.fuzz.strangers import Counted
from tests.security.network.test_eclipse import forgeries
from tests.transport.support import Grid, World
from tests.transport.test_mesh import hang, peers

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("key", [66, 1], ids=["a stranger's key", "a member's key"])
async def test_a_flood_of_datagrams_is_dropped_unchecked_and_members_at_its_address_are_heard(
    autojump_clock: Any, monkeypatch: pytest.MonkeyPatch, key: int
) -> None:
    monkeypatch.setattr(throttle, "SOURCE", (0.01, 30))
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        await grid.complete()
        node, probe = (
            grid.nodes[0],
            seal(ROOT.public, identity(key), Packet(Kind.PROBE, bytes(8), ANYBODY, NO_TOKEN, b"")),
        )
        for host in (1, 2):
            for port in range(1, 201):
                await (await grid.network(host).open_datagram((f"h{host}", port))).send_to(
                    probe, node.address
                )
            await trio.sleep(0.01)
        assert node.counters["throttled"] >= 400 - 2 * 30 - throttle.NEWCOMER[1] - 1
        assert await grid.nodes[1].ask_info(grid.nodes[1].contacts()[0]) == b"node 0"
        grid.stop(1)
        node.expect(grid.membership(2).chain)
        await grid.start(2)
        await grid.complete()
        assert "flooded" in refusals.check(refusals.refusals(datagrams=node.counters)).text
        nursery.cancel_scope.cancel()


def test_spoofed_addresses_share_one_limit_and_a_bounded_table() -> None:
    shares, buckets = throttle.Throttle(), Buckets(1, 1)
    passed = sum(
        shares.allows_stranger((f"h{number}", 1), has_token=False, now_s=0)
        for number in range(3_000)
    )
    assert passed == pytest.approx(throttle.STRANGERS[1], abs=1)
    assert shares.allows_stranger(("proven", 1), has_token=True, now_s=0)
    for number in range(BUCKETS_MAX + 1):
        buckets.take(number, 0)
    assert len(buckets) == BUCKETS_MAX
    assert source_of("2001:db8::1") == source_of("2001:db8::2%eth0") != source_of("2001:db8:1::1")
    assert source_of("::ffff:10.0.0.1") == "10.0.0.1"


async def test_forged_replayed_and_far_future_records_are_not_stored(autojump_clock: Any) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        await grid.complete()
        holder, liar, key = grid.nodes[0], grid.nodes[1], b"k" * 20
        await holder.publish("test", key, b"old", 600)
        (old,) = await liar.lookup(key)
        await holder.publish("test", key, b"new", 600)
        for record in (old, *forgeries(liar, old)):
            await liar._protocol.call_store(liar.contacts()[0], record)
        assert [record.value for record in holder._storage.records(key)] == [b"new"]
        assert holder.counters["refused_record"] == 4
        nursery.cancel_scope.cancel()


async def test_callers_in_loops_are_slowed_down_and_others_get_their_turn(
    autojump_clock: Any,
) -> None:
    pacing, turns = Pacing({"handshakes_delayed": 0}), []
    per_s, burst = limits.HANDSHAKES_OF_SOURCE

    async def loop() -> None:
        for _ in range(50):
            await pacing.turn("lab")
            turns.append(trio.current_time())

    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(loop)
        await trio.sleep(1)
        assert len(turns) <= burst + per_s + 1
        with trio.fail_after(1 / per_s):
            await pacing.turn("elsewhere")
        with trio.fail_after(21 / per_s):
            await pacing.turn("lab")
        nursery.cancel_scope.cancel()


async def test_a_caller_gets_no_more_than_it_sent_and_without_the_grids_id_nothing(
    autojump_clock: Any,
) -> None:
    world, grid = World(memory=True), Grid()
    async with peers(world, grid, 1, describe=lambda: HelloInfo(info=bytes(20_000))) as (one,):
        stream = Counted(await world.network("caller").open_stream(one.address))
        with pytest.raises(WrongGrid):
            await initiate(stream, Grid(root=2_000).credentials(5), PEER)
        assert stream.received == 12
        stream = Counted(await world.network("caller").open_stream(one.address))
        await initiate(stream, grid.credentials(5), PEER)
        assert stream.sent > stream.received > 20_000


async def test_a_members_requests_and_connections_are_bounded(
    autojump_clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grid.transport.link.REQUESTS_BYTES_MAX", 1_000)
    async with peers(World(memory=True), Grid(), 2) as (one, two):
        two.handler.answer = hang
        link = await one.mesh._reach(two.id, b"")
        link.outbox.force(Frame(REQUEST, 99, bytes(1_000)))
        with pytest.raises(RemoteError, match="too many"):
            await one.mesh.request(two.id, b"", 1)
        link.outbox.force(Frame(REQUEST, 99, b""))  # under one number they would count as one
        await two.handler.until(two.handler.got("down", 1))
        held = [await one.mesh._dialler.open(two.address, BLOBS) for _ in range(10)]
        await trio.sleep(1)
        assert len(two.mesh._connections.links) == limits.BLOB_LINKS_MAX < len(held)


async def test_a_member_can_not_stop_a_peer_by_saying_that_it_is_a_copy(
    autojump_clock: Any,
) -> None:
    async with peers(World(memory=True), Grid(), 2) as (liar, victim):
        link = await liar.mesh._reach(victim.id, b"")
        for displaced in (True, False):
            for signature in (link.channel.hello.signature, bytes(64)):
                victim.mesh.duplicates.check_refusal(
                    await link.request(codec.encode((displaced, "", signature)), TWIN)
                )
        assert not victim.mesh.duplicates.displaced.is_set()


def test_bombs_unpack_no_further_than_their_bounds() -> None:
    packer = zlib.compressobj(1)
    zeros = b"".join(packer.compress(bytes(1 << 20)) for _ in range(80)) + packer.flush()
    lists = zlib.compress(b'{"more":[' + b"[]," * 2_000_000 + b"[]]}", 1)
    tracemalloc.start()
    try:
        assert len(compression.decompress(zeros, 1_000)) == 1_000
        assert unpack_shown(zeros) is unpack_shown(lists) is None
        with pytest.raises(codec.CodecError):
            unpack_outcome(zeros)
        assert tracemalloc.get_traced_memory()[1] < 50 << 20
    finally:
        tracemalloc.stop()


async def test_a_request_with_garbage_behind_it_is_no_fault_of_the_peer() -> None:
    """The answer to the request and the complaint about the garbage may be sent in either order."""
    for _ in range(30):
        ours, theirs = trio.socket.socketpair()
        with ours:
            await ours.send(frames.encode(Request(1, "unknown")) + b"\xff" * 8)
            ours.shutdown(trio.socket.SHUT_WR)
            await _Client(trio.SocketStream(theirs), {}).serve()
