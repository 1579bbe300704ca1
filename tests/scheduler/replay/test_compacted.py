"""Tests that compacted history leaves the state, but a replay and `--reuse` still find it."""

from __future__ import annotations

import pytest

from grid.ipc import segment_hints
from grid.ipc.ranges import RangeSet
from grid.protocol.job import Stored
from grid.replication.state.events import (
    Checkpointed,
    Discarded,
    RangeDone,
    Redo,
    StageClosed,
)
from grid.replication.state.history import FAILURES_KEPT_MAX, MERGED_VOLUMES
from grid.replication.state.snapshot import decode_state, encode_state
from grid.scheduler.history import fragments
from grid.scheduler.replay import matching
from grid.scheduler.replay.matching import RecordMatcher
from grid.scheduler.replay.restorer import Restorer
from grid.scheduler.reuse import earlier
from grid.scheduler.summary import logged_progress
from tests.scheduler.replay.compaction import compact, read
from tests.scheduler.replay.test_replay import (
    P,
    cut,
    declare,
    done,
    failed,
    fold,
    open_,
    opened,
    segment,
    taken,
)


def one_map(stage, argument, result=b"r", **kind):
    """Return the events of a finished map with one task."""
    events = opened(stage, **{"ordered": True, **kind}), cut(stage, 0, 1, segment(argument))
    return *events, StageClosed(stage, 1), done(stage, 0, 1, result)


def add(state, *events):
    for event in events:
        state.apply(event)


def replay_of(state, volumes):
    state = decode_state(encode_state(state))
    return RecordMatcher(state, read(state, volumes))


def result_of(replay, argument):
    """Replay a map with one task, and return its recorded result or None."""
    stage = open_(replay, segment(argument), ordered=True)
    reuse = declare(replay, stage, 0, 1, segment(argument)).reuse if stage is not None else []
    return reuse[0].result.result if reuse else None


def totals(state):
    stages = logged_progress(state).stages
    return sum(each.done for each in stages), sum(each.total for each in stages)


def test_snapshot_stays_small_and_every_result_is_replayed_from_merged_volumes():
    state, volumes = fold(), {}
    for stage in range(200):
        add(state, *one_map(stage, stage, b"%d" % stage))
        if stage % 2:
            compact(state, volumes)
    assert (state.stages, state.inline_bytes, totals(state)) == ({}, 0, (200, 200))
    assert len(state.compacted_history.volumes) == 100 // (MERGED_VOLUMES + 1) + 1
    assert len(encode_state(state)) < 500
    replay = replay_of(state, volumes)
    assert [result_of(replay, n) for n in range(200)] == [b"%d" % n for n in range(200)]
    assert replay.unused() == 0


def test_equal_maps_get_their_results_in_order_wherever_they_are_kept():
    state, volumes = fold(*(e for n in range(3) for e in one_map(n, "same", b"%d" % n))), {}
    compact(state, volumes, {1: RangeSet()})
    assert list(state.stages) == [1]
    replay = replay_of(state, volumes)
    assert [result_of(replay, "same") for _ in range(4)] == [b"0", b"1", b"2", None]


def test_results_that_the_script_skips_are_counted_after_their_stages_are_forgotten():
    state, volumes = fold(*(e for n in range(3) for e in one_map(n, n))), {}
    compact(state, volumes)
    replay = replay_of(state, volumes)
    assert result_of(replay, 2) == b"r"
    replay.forget(2, is_cancelled=False)
    assert replay.unused() == 2


@pytest.mark.slow
def test_open_stage_is_compacted_piece_by_piece_around_its_unsettled_tasks():
    state, volumes = fold(opened(0)), {}
    for task in range(2000):
        add(state, cut(0, task, 1, segment(task)), *([done(0, task, task + 1)] * (task != 7)))
    compact(state, volumes, {0: RangeSet([(0, 7), (8, 2000)])})
    assert list(state.stages[0].declared) == [(7, 8)]
    add(state, done(0, 7, 8))
    assert totals(state) == (2000, 2000)
    replay, order = replay_of(state, volumes), []
    assert open_(replay, segment(0)) == 0
    for task in range(2000):
        assert declare(replay, 0, task, 1, segment(task)).same
        order += [offer.lo for offer in replay.order.offer(0, task, task + 1, None)]
    assert order == [*range(7), *range(8, 2000), 7]


def test_moved_calls_are_found_although_only_some_are_indexed_at_a_time(monkeypatch):
    monkeypatch.setattr(matching, "POOL_CALLS_MAX", 8)
    state, volumes = fold(opened(0)), {}
    for task in range(100):
        add(state, cut(0, task, 1, segment(task)), done(0, task, task + 1))
    compact(state, volumes)
    replay = replay_of(state, volumes)
    open_(replay, segment(1))
    for task in range(100):
        reuse = declare(replay, 0, task, 1, segment(task ^ 1)).reuse
        assert taken(reuse) == [(task, task + 1, 0, task ^ 1)]


def test_lost_result_is_recorded_again_and_counted_once():
    state, volumes = fold(*one_map(0, 0, b"lost")), {}
    compact(state, volumes)
    Restorer(RecordMatcher(state, read(state, volumes)), state.apply).restore(0, 0, 1)
    add(state, Redo(0, 0, 1))
    assert result_of(replay_of(state, volumes), 0) is None
    add(state, done(0, 0, 1, b"new"))
    compact(state, volumes)
    assert (result_of(replay_of(state, volumes), 0), state.tallies) == (b"new", {P: 1})
    assert read(state, volumes).compacted_counts.done == state.dropped.done == 1


def test_checkpoint_drops_the_compacted_work_of_its_loop_but_not_what_came_before():
    state, volumes = fold(*one_map(0, 0), *one_map(1, "child", parent=(0, 0)), *one_map(2, 2)), {}
    compact(state, volumes)
    add(state, *one_map(3, 3))
    compact(state, volumes)
    add(state, Checkpointed(0, ((0, 1),), (0, 0), b""))
    record = read(state, volumes)
    assert len(state.compacted_history.volumes) == 1
    assert [record.knows(stage) for stage in range(4)] == [True, True, False, False]


def test_stages_of_a_replayed_task_are_compacted_with_it_and_unreached_stages_stay():
    state = fold(*one_map(0, 0), *one_map(1, "child", parent=(0, 0)), *one_map(2, 2))
    compact(state, {}, opened=RangeSet([(0, 1)]))
    assert list(state.stages) == [2]


def test_blob_of_a_compacted_subtask_can_be_discarded_and_belongs_to_its_parent():
    blob = Stored(b"b" * 32, 9, 0, 9, (P,))
    child = *one_map(1, "child", parent=(0, 0))[:-1], RangeDone(1, 0, 1, 0, b"r", P, 0, -1)
    state, volumes = fold(*one_map(0, 0), *child), {}
    state.stages[1].blobs[0] = (blob,)
    compact(state, volumes)
    assert blob in list(state.blobs())
    add(state, Discarded(((1, 0, blob.blob),)))
    ((_, (inherited,)),) = replay_of(state, volumes).outcomes(0, 0, 1)[0].blobs
    assert (inherited.blob, inherited.size) == (blob.blob, 0)


def test_first_failures_stay_in_memory_and_all_are_replayed():
    count = FAILURES_KEPT_MAX + 5
    state, volumes = fold(opened(0, ordered=True), cut(0, 0, count, b"many")), {}
    add(state, *(failed(0, task) for task in range(count)))
    compact(state, volumes)
    assert [each.index for each in state.failures()] == list(range(FAILURES_KEPT_MAX))
    assert len(declare(replay_of(state, volumes), 0, 0, count, b"many").reuse) == count


def test_large_state_takes_several_volumes(monkeypatch):
    monkeypatch.setattr(fragments, "VOLUME_ROWS", 10)
    state, volumes = fold(*(e for n in range(20) for e in one_map(n, n, b"%d" % n))), {}
    while compact(state, volumes).is_full:
        pass
    replay = replay_of(state, volumes)
    assert not state.stages
    assert len(volumes) > 4
    assert [result_of(replay, n) for n in range(20)] == [b"%d" % n for n in range(20)]


def test_hints_cover_compacted_and_open_parts_of_each_map(tmp_path, monkeypatch):
    monkeypatch.setattr(segment_hints, "BATCH_ENTRIES", 1)
    state, volumes = fold(opened(0, ordered=True), cut(0, 0, 2, b"a"), cut(0, 2, 3, b"b")), {}
    add(state, *one_map(1, 1))
    compact(state, volumes, {0: RangeSet([(2, 5)])})
    segment_hints.write(tmp_path / "cuts", read(state, volumes).cuts())
    hints = segment_hints.RecordedHints(str(tmp_path / "cuts"))
    assert [list(hints.take("count", ordered=True)) for _ in range(3)] == [[2, 3], [1], []]


def test_later_job_can_reuse_compacted_work():
    events = [e for n in range(4) for e in one_map(n, n, b"%d" % n)]
    state, volumes = fold(*events), {}
    compact(state, volumes, {2: RangeSet()})
    earlier.restore_history(
        state, [(each, volumes[each.blob]) for each in state.compacted_history.volumes]
    )
    assert earlier.extract(b"j", state, [1]) == earlier.extract(b"j", fold(*events), [1])


@pytest.mark.parametrize("data", [b"", b"\x91\xc4\x03abc"])
def test_damaged_volume_is_refused(data):
    state, volumes = fold(*one_map(0, 0)), {}
    compact(state, volumes)
    with pytest.raises(ValueError, match=r"is damaged|truncated"):
        read(state, dict.fromkeys(volumes, data))
