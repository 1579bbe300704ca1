"""Tests the previews with which a restarted script passes through compacted small maps."""

import base64

import pytest
import trio

from grid.ipc import wire
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.job import Stored
from grid.replication.state.events import RangeDone, StageClosed
from grid.scheduler.producer import Producer
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.replay.matching import RecordMatcher
from grid.scheduler.replay.reading import Recorded
from grid.scheduler.replay.replayer import Replayer
from grid.storage.stored_blobs import StoredBlobs
from tests.scheduler.replay.compaction import compact, read
from tests.scheduler.replay.test_compacted import one_map
from tests.scheduler.replay.test_replay import F, P, cut, done, failed, fold, opened, segment
from tests.scheduler.replay.test_replayer import Copies, Log
from tests.scheduler.test_scheduler import ME, World

BLOB = Stored(b"b" * 32, 9, 0, 9, (P,))


def compacted(*events):
    state, volumes = fold(*events), {}
    compact(state, volumes)
    return state, read(state, volumes)


@pytest.mark.parametrize(
    "rest",
    [
        [failed(1, 0)],
        [done(1, 0, 1, None)],
        [done(1, 0, 1, BLOB)],
        [RangeDone(1, 0, 1, 0, b"r", P, 7, blobs=((0, (BLOB,)),))],
        [done(1, 0, 1), cut(1, 1, 1, segment([5])), done(1, 1, 2)],
    ],
)
def test_preview_ends_before_a_map_that_the_leader_must_handle(rest):
    total = 2 if len(rest) > 1 else 1
    middle = opened(1, ordered=True), cut(1, 0, 1, segment([1])), *rest, StageClosed(1, total)
    matcher = RecordMatcher(*compacted(*one_map(0, [0]), *middle, *one_map(2, [2])))
    assert [each.opened.stage for each in matcher.upcoming(F, 9)] == [0]


async def test_repeated_maps_are_counted_and_never_used_again(tmp_path):
    events = [event for stage in range(3) for event in one_map(stage, [7], b"r%d" % stage)]
    async with trio.open_nursery() as nursery:
        world = World(nursery, tmp_path)
        scheduler = world.scheduler
        scheduler.ledger.next_stage = 3
        state, record = compacted(*events)
        recorder = EventRecorder(scheduler.job, ME, Log(state), None, world.spool)
        scheduler.recorder = recorder
        replayer = Replayer(
            Recorded(state, record),
            scheduler,
            recorder,
            Copies(),
            nursery,
            StoredBlobs(),
            lambda: None,
        )
        scheduler.start_replay(replayer)
        before = scheduler.ledger.dropped.done
        producer = Producer(scheduler, world.driver.post, nested=False, replayer=replayer)
        producer.handle(wire.Define(0, "f", F), b"function")
        for number in range(3):
            producer.handle(wire.Stage(number, 0, "f", ordered=True), b"")
        producer.handle(wire.Preview(1, 0, 2), b"")
        text = world.driver.of(wire.Reply)[0].text
        assert codec.decode(base64.b64decode(text), list[wire.Previewed]) == [
            wire.Previewed(stage, segment([7]), [(0, 1, 0, b"r%d" % stage)]) for stage in (0, 1)
        ]
        producer.handle(wire.Repeated(0, 0, 0), b"")
        producer.handle(wire.Consumed(0, 100), b"")
        assert scheduler.is_dropped(0)
        assert not scheduler.is_dropped(1)
        producer.handle(wire.Page(1, 0, (1,), (len(segment([7])),), final=True), segment([7]))
        assert world.driver.got[-1] == (wire.Result(1, 0, 1, "", 0), b"r1")
        with pytest.raises(RefusedError, match="stage 1 is not the next"):
            producer.handle(wire.Repeated(2, 0, 1), b"")
        producer.handle(wire.Repeated(2, 0, 2), b"")
        assert replayer._replay.unused() == 0
        assert (scheduler.ledger.dropped.done, scheduler.tallies[P].done) == (
            before + 2,
            before + 3,
        )
        nursery.cancel_scope.cancel()
