"""Tests that events enter a job's log in order, even if their data must be stored first."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from dht.core.identity import PeerId
from grid.protocol.errors import NotLeadingError
from grid.protocol.job import JobId, Stored
from grid.protocol.signed import StageOptions
from grid.replication.state.events import DIGEST_BYTES, Ended, Output, RangeDone, SegmentsCut
from grid.scheduler import recorder
from grid.scheduler.ledger import StageState
from grid.scheduler.recorder import (
    ALONE_BYTES,
    CHEAP_BYTES_MAX,
    COPY_S,
    INLINE_JOB_BYTES,
    INLINE_RANGE_BYTES,
    SAVED_S_MAX,
    SHARED_BLOB_BYTES,
    EventRecorder,
)
from grid.storage import payload as payloads
from grid.storage.blobs.blob import StoreFull, blob_id
from grid.storage.blobs.store import BlobStore
from grid.worker.segment_store import HeldSegment
from grid.worker.segments import Segment
from tests import PATIENCE_S

ME = PeerId(b"m" * 20)
JOB = JobId(b"j" * 32)
SLOW_US = 10_000_000
"""A run time so long that a result of any size is cheaper to copy than to compute again."""


class FakeReplica:
    """A log that commits at once."""

    def __init__(self) -> None:
        self.job_state = SimpleNamespace(
            output_length={1: 0, 2: 0},
            is_mid_line=False,
            inline_bytes=0,
            provisional=None,
            blobs=tuple,
        )
        self.events: list[Any] = []
        self.told = trio.lowlevel.ParkingLot()
        self.leading = True

    def propose(self, events: Sequence[Any], patient: bool = False) -> int:
        if not self.leading:
            raise NotLeadingError("not here")
        self.events += events
        self.told.unpark_all()
        return len(self.events)

    async def room(self) -> None:
        await trio.lowlevel.checkpoint()

    async def committed(self, sequence: int, patient: bool = False) -> None:
        assert sequence == len(self.events)
        await trio.lowlevel.checkpoint()


class World:
    """A recorder with its log and its store."""

    def __init__(self, folder: Path) -> None:
        self.replica = FakeReplica()
        self.store = BlobStore(folder / "blobs", 1 << 30)
        self.spool = payloads.Spool(folder / "spool")
        self.kept: list[tuple[bytes, int, float, list[PeerId]]] = []
        self.recorder = EventRecorder(
            JOB,
            ME,
            self.replica,
            self.store,
            self.spool,
            lambda *kept: self.kept.append(kept),  # type: ignore[arg-type]
        )

    def done(self, lo: int, data: bytes, elapsed_us: int = SLOW_US, pure: bool = True) -> None:
        stage = StageState(
            0,
            "f",
            ordered=True,
            options=StageOptions(pure=pure),
            function=bytes(32),
            function_size=10,
        )
        self.recorder.done(stage, lo, lo + 1, lo, data, ME, elapsed_us)

    async def stored(self, result: Any) -> bytes:
        assert isinstance(result, Stored)
        return await self.store.read(result.blob, result.offset, result.size)  # type: ignore[arg-type]


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


async def settled(world: World, count: int) -> None:
    with trio.fail_after(PATIENCE_S):
        while len(world.replica.events) < count:
            await world.replica.told.park()


async def test_small_results_go_into_the_log_at_once(world: World) -> None:
    world.done(0, b"x" * INLINE_RANGE_BYTES)
    assert [event.result for event in world.replica.events] == [b"x" * INLINE_RANGE_BYTES]


async def test_blobs_that_tasks_stored_are_named_with_their_results(world: World) -> None:
    other = PeerId(b"o" * 20)
    world.recorder.stored(ME, (0, 1), b"a" * 32, 5)
    world.recorder.stored(other, (0, 1), b"b" * 32, 6)
    world.recorder.stored(other, (0, 2), b"c" * 32, 7)
    # The copy manager learns about other peers' blobs from those peers, not from the recorder.
    assert world.kept == [(b"a" * 32, 5, math.inf, [])]
    for task in range(3):
        world.done(task, b"x")
    a, b, c = (
        Stored(b"a" * 32, 5, 0, 5, (ME,)),
        Stored(b"b" * 32, 6, 0, 6, (other,)),
        Stored(b"c" * 32, 7, 0, 7, (other,)),
    )
    assert [event.blobs for event in world.replica.events] == [(), ((0, (a, b)),), ((0, (c,)),)]


async def test_output_waits_for_the_results_that_the_driver_had_seen(
    world: World, nursery: trio.Nursery
) -> None:
    large = bytes(range(256)) * 64
    world.done(0, large)
    await world.recorder.output(1, b"seen\n")
    world.done(1, b"small")
    assert world.replica.events == []
    nursery.start_soon(world.recorder.run)
    await settled(world, 3)
    first, second, third = world.replica.events
    assert await world.stored(first.result) == large
    assert second == Output(1, 0, b"seen\n")
    assert third.result == b"small"


async def test_several_results_share_a_blob(world: World, nursery: trio.Nursery) -> None:
    results = [bytes([number]) * (INLINE_RANGE_BYTES + number) for number in range(1, 9)]
    for number, data in enumerate(results):
        world.done(number, data)
    nursery.start_soon(world.recorder.run)
    await settled(world, len(results))
    assert [await world.stored(event.result) for event in world.replica.events] == results
    assert len({event.result.blob for event in world.replica.events}) == 1
    assert world.kept == [
        (world.replica.events[0].result.blob, sum(map(len, results)), pytest.approx(80.0), [])
    ]


async def test_results_that_come_one_by_one_share_a_blob_until_output_stands_behind_them(
    world: World, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "GATHER_S", math.inf)
    nursery.start_soon(world.recorder.run)
    for number in range(3):
        world.done(number, bytes([number]) * (INLINE_RANGE_BYTES + 1))
        await trio.testing.wait_all_tasks_blocked()
    assert world.replica.events == []
    await world.recorder.output(1, b"seen\n")
    await settled(world, 4)
    *events, output = world.replica.events
    assert len({event.result.blob for event in events}) == 1
    assert output == Output(1, 0, b"seen\n")


async def test_enough_results_for_a_blob_wait_for_no_more(
    world: World, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "GATHER_S", math.inf)
    nursery.start_soon(world.recorder.run)
    count = SHARED_BLOB_BYTES // (ALONE_BYTES - 1) + 1
    for number in range(count):
        world.done(number, bytes([number]) * (ALONE_BYTES - 1))
        await trio.testing.wait_all_tasks_blocked()
    await settled(world, count - 1)


async def test_a_large_result_is_a_blob_of_its_own(world: World, nursery: trio.Nursery) -> None:
    small, large = b"s" * (INLINE_RANGE_BYTES + 1), b"l" * ALONE_BYTES
    for number, data in enumerate((small, large, small)):
        world.done(number, data)
    nursery.start_soon(world.recorder.run)
    await settled(world, 3)
    events = world.replica.events
    assert [await world.stored(event.result) for event in events] == [small, large, small]
    assert events[1].result.blob_size == ALONE_BYTES


async def test_results_in_files_are_kept_though_their_owner_releases_them(
    world: World, nursery: trio.Nursery
) -> None:
    data = b"f" * ALONE_BYTES
    file = world.spool.write("result", data)
    body = payloads.FileSlice(file, 0, len(data))
    file.owners = 1
    stage = StageState(
        0, "f", ordered=True, options=StageOptions(), function=bytes(32), function_size=10
    )
    world.recorder.done(stage, 0, 1, 0, body, ME, SLOW_US)
    payloads.release(body)
    nursery.start_soon(world.recorder.run)
    await settled(world, 1)
    assert await world.stored(world.replica.events[0].result) == data


async def test_what_is_cheaper_to_make_than_to_copy_is_not_kept(world: World) -> None:
    data = b"c" * SHARED_BLOB_BYTES
    world.done(0, data, elapsed_us=100)
    assert world.replica.events[0].result is None


async def test_small_results_quicker_made_than_kept_are_not_kept(
    world: World, nursery: trio.Nursery
) -> None:
    """This applies to results that fit neither into the log itself nor into the budget for cheap
    results. Results that took longer to compute than to store are kept.
    """
    data = b"c" * (INLINE_RANGE_BYTES + 1)
    quick_us = int(COPY_S * 1e6)
    world.done(0, bytes(CHEAP_BYTES_MAX), elapsed_us=quick_us)
    world.done(1, data, elapsed_us=quick_us)
    world.done(2, data, elapsed_us=2 * quick_us)
    nursery.start_soon(world.recorder.run)
    await settled(world, 3)
    assert await world.stored(world.replica.events[0].result) == bytes(CHEAP_BYTES_MAX)
    assert world.replica.events[1].result is None
    assert await world.stored(world.replica.events[2].result) == data


async def test_one_delayed_task_among_quick_ones_is_not_kept_but_a_slow_one_is(
    world: World, nursery: trio.Nursery
) -> None:
    data = bytes(CHEAP_BYTES_MAX + 1)
    for number, elapsed_s in enumerate([*[0] * 50, SAVED_S_MAX, 2 * SAVED_S_MAX]):
        world.done(number, data, elapsed_us=int(elapsed_s * 1e6))
    nursery.start_soon(world.recorder.run)
    await settled(world, 52)
    assert [event.result is None for event in world.replica.events] == [True] * 51 + [False]


async def test_impure_results_are_kept_however_cheap(world: World, nursery: trio.Nursery) -> None:
    data = b"c" * SHARED_BLOB_BYTES
    world.done(0, data, elapsed_us=100, pure=False)
    nursery.start_soon(world.recorder.run)
    await settled(world, 1)
    assert await world.stored(world.replica.events[0].result) == data


async def test_the_log_itself_holds_so_much_and_no_more(
    world: World, nursery: trio.Nursery
) -> None:
    nursery.start_soon(world.recorder.run)
    count = INLINE_JOB_BYTES // INLINE_RANGE_BYTES + 3
    for number in range(count):
        world.done(number, b"x" * INLINE_RANGE_BYTES)
    await settled(world, count)
    inline = [event for event in world.replica.events if isinstance(event.result, bytes)]
    assert len(inline) == INLINE_JOB_BYTES // INLINE_RANGE_BYTES


async def test_full_disk_is_a_result_without_bytes(
    world: World, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def full(*buffers: bytes, durable: bool = False, owner: str = "") -> bytes:
        raise StoreFull(10, 10, "no room")

    monkeypatch.setattr(world.store, "put", full)
    world.done(0, b"x" * (INLINE_RANGE_BYTES + 1))
    await world.recorder.output(2, b"after")
    nursery.start_soon(world.recorder.run)
    await settled(world, 2)
    assert world.replica.events == [
        RangeDone(0, 0, 1, 0, None, ME, SLOW_US),
        Output(2, 0, b"after"),
    ]


async def test_outcome_comes_last_even_when_the_storing_task_is_gone(world: World) -> None:
    world.done(0, b"x" * (INLINE_RANGE_BYTES + 1))
    await world.recorder.end(b"outcome")
    assert [type(event) for event in world.replica.events] == [RangeDone, Ended]


async def test_lost_leadership_ends_with_an_error_and_says_nothing_more(world: World) -> None:
    world.replica.leading = False
    world.done(0, b"x")
    with pytest.raises(NotLeadingError):
        await world.recorder.end(b"outcome")
    assert world.replica.events == []


async def test_arguments_are_kept_only_where_asked(world: World) -> None:
    world.recorder.segments(0, 0, [(2, 3, b"d" * 32)], b"abc")
    world.recorder.segments(0, 2, [(1, 3, b"e" * 32)], None)
    kept, dropped = world.replica.events
    assert kept == SegmentsCut(0, 0, ((2, 3, b"d" * 16),), b"abc")
    assert dropped.arguments is None


async def test_a_large_segment_is_named_before_its_result_is_told(
    world: World, nursery: trio.Nursery
) -> None:
    data = b"argument" * ALONE_BYTES
    file = world.spool.write("page", data)
    file.owners = 1
    body = payloads.FileSlice(file, 0, len(data))
    held = HeldSegment(Segment(5, 1, len(data), ()), body)
    world.recorder.large_segment(0, held)
    world.done(5, b"small")
    payloads.release(body)
    assert world.replica.events == []
    nursery.start_soon(world.recorder.run)
    await settled(world, 2)
    cut, done = world.replica.events
    assert held.digest == bytes(blob_id(data))
    assert cut == SegmentsCut(0, 5, ((1, len(data), held.digest[:DIGEST_BYTES]),))
    assert done.result == b"small"
    assert file.owners == 0


async def test_the_outcome_waits_for_a_large_segment(world: World) -> None:
    file = world.spool.write("page", b"argument")
    file.owners = 1
    world.recorder.large_segment(
        0, HeldSegment(Segment(0, 1, 8, ()), payloads.FileSlice(file, 0, 8))
    )
    await world.recorder.end(b"outcome")
    assert [type(event) for event in world.replica.events] == [SegmentsCut, Ended]
