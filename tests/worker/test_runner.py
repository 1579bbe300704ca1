"""Tests `TaskRunner`, which runs one job's tasks on one peer, with fake workers.

However a worker ends, no task may be lost or run twice. A bundle is a batch of tasks that is sent
to a worker, and a segment holds the arguments of consecutive tasks.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
import trio
import trio.testing

from grid.ipc import wire
from grid.ipc.attempts import COMMAND, Cause
from grid.ipc.ranges import TaskRange
from grid.ipc.wire import DIED, TIMEOUT
from grid.protocol import limits
from grid.protocol.signed import StageOptions
from grid.storage import payload as payloads
from grid.worker import recall
from grid.worker.processes.fork_server import WorkerStartError
from grid.worker.runner import TaskRunner
from grid.worker.segments import Segment
from grid.worker.slots import Slots
from tests.doubles.fakes import (
    DIGEST,
    FUNCTION,
    FakeChild,
    FakeScheduler,
    Place,
    result_bytes,
    segment_bytes,
    settle,
)

Make = Callable[..., Place]


@pytest.fixture
def scheduler() -> FakeScheduler:
    return FakeScheduler()


@pytest.fixture
async def make(tmp_path: Path, scheduler: FakeScheduler) -> AsyncIterator[Make]:
    places = 0

    async with trio.open_nursery() as nursery:

        def place(slots: int | Slots = 1, **options: object) -> Place:
            nonlocal places
            places += 1
            made = StageOptions(**options)  # type: ignore[arg-type]
            return Place(nursery, tmp_path / f"spool{places}", scheduler, slots, made)

        yield place
        nursery.cancel_scope.cancel()


def held(runner: TaskRunner, stage: int = 0) -> list[tuple[int, int]]:
    return list(runner.held().get(stage, ()))


def known_pace(place: Place, per_task_s: float, stage: int = 0) -> None:
    """Pretend that a bundle of 1000 tasks was measured at `per_task_s` seconds for each task."""
    place.runner.store.stages[stage].pace.record(1000, 1000 * per_task_s)


async def started(place: Place, tasks: int, segment: int = 0) -> FakeChild:
    """Queue `tasks` tasks, and return the first worker once it has received its first bundle."""
    segment = segment or tasks
    for first in range(0, tasks, segment):
        place.hold(first, min(segment, tasks - first))
    place.runner.push([TaskRange(0, 0, tasks)])
    await settle()
    return place.children[0]


# ---- bundles ----


@pytest.mark.parametrize("tasks", [2, 4, 9])
async def test_machine_reports_its_free_slots_while_workers_start(make: Make, tasks: int) -> None:
    """A leader stops referring a machine to others once its tasks fill its reported width."""
    place = make(4)
    place.processes.gate = trio.Event()
    place.hold(0, tasks)
    place.runner.push([TaskRange(0, 0, tasks)])
    await settle()
    assert place.runner.width == 4


async def test_worker_runs_everything_in_order(make: Make, scheduler: FakeScheduler) -> None:
    place = make()
    child = await started(place, 100, 30)
    done = 0
    while len(scheduler.results) < 60 and done < len(child.runs):
        while done < len(child.runs):
            child.finish(child.runs[done])
            done += 1
        await settle()
    ranges = [(lo, hi) for _, lo, hi, _ in scheduler.results]
    assert ranges[0] == (0, 1), "an unknown pace starts with one task"
    assert [lo for lo, _ in ranges] == [0, *[hi for _, hi in ranges[:-1]]]
    assert ranges[-1][1] == 100
    assert not place.runner.held()


async def test_function_is_sent_once_and_before_its_first_bundle(make: Make) -> None:
    place = make()
    child = await started(place, 10)
    child.finish(child.runs[0])
    await settle()
    kinds = [type(message) for message, _ in child.posted]
    assert kinds.count(wire.Function) == 1
    assert kinds[0] is wire.Function
    assert child.posted[0][1] == FUNCTION


async def test_tasks_wait_for_their_function(make: Make, scheduler: FakeScheduler) -> None:
    place = make()
    number = place.runner.store.add_function(b"other", None)
    place.runner.store.add_stage(1, StageOptions(), number)
    place.hold(0, 5, stage=1)
    place.runner.push([TaskRange(1, 0, 5)])
    await started(place, 3)
    assert [run.stage for child in place.children for run in child.runs] == [0]
    place.runner.store.add_function(b"other", b"code")
    place.children[0].finish(place.children[0].runs[0])
    await settle()
    assert {run.stage for child in place.children for run in child.runs} == {0, 1}


@pytest.mark.slow
async def test_second_bundle_ahead_only_while_tasks_are_short(make: Make) -> None:
    place = make()
    known_pace(place, 1e-5)
    child = await started(place, 40_000, 10_000)
    assert len(child.runs) >= limits.BUNDLES_AHEAD
    slow = make()
    known_pace(slow, 1.0)
    child = await started(slow, 100)
    assert len(child.runs) == 1


async def test_bundle_never_crosses_a_segment(make: Make) -> None:
    place = make()
    known_pace(place, 1e-5)
    child = await started(place, 100, 7)
    assert all(run.first == run.lo - run.lo % 7 and run.hi <= run.first + 7 for run in child.runs)


async def test_as_many_workers_as_tasks_and_slots_start_at_once(make: Make) -> None:
    place = make(slots=4)
    place.processes.gate = trio.Event()
    place.hold(0, 3)
    place.runner.push([TaskRange(0, 0, 3)])
    await settle()
    assert place.runner.supervisor.starting.total() == 3
    place.processes.gate.set()
    await settle()
    assert sorted(run.lo for child in place.children for run in child.runs) == [0, 1, 2]


async def test_wide_tasks_take_their_slots(make: Make) -> None:
    place = make(slots=4, cpus=2)
    await started(place, 100)
    assert place.runner.busy == 4
    assert sum(len(child.runs) for child in place.children) == 2


async def test_task_wider_than_the_machine_takes_all_of_it(make: Make) -> None:
    place = make(slots=2, cpus=64)
    await started(place, 3)
    assert place.slots.free == 0
    assert sum(len(child.runs) for child in place.children) == 1


async def test_tasks_run_beside_each_other_only_where_memory_is_for_them(make: Make) -> None:
    place = make(slots=4, memory_bytes=3 << 30)
    place.slots.memory_bytes = 8 << 30
    await started(place, 4)
    assert place.runner.busy == 2
    assert {child.memory_bytes_max for child in place.children if child.runs} == {3 << 30}
    busy = [child for child in place.children if child.runs]
    busy[0].finish(busy[0].runs[0])
    await settle()
    assert sum(len(child.runs) for child in place.children) == 3
    assert place.runner.busy == 2


async def test_task_that_needs_more_memory_than_the_peer_has_is_left_for_others(make: Make) -> None:
    place = make(slots=2, memory_bytes=9 << 30)
    place.slots.memory_bytes = 8 << 30
    place.hold(0, 4)
    place.runner.push([TaskRange(0, 0, 4)])
    await settle()
    assert place.children == []
    assert place.runner.queue.total == 4


async def test_retried_task_runs_alone_with_its_attempt(make: Make) -> None:
    place = make()
    known_pace(place, 1e-3)
    place.runner.store.stages[0].attempts[5] = 2
    child = await started(place, 20)
    assert [(run.lo, run.hi, run.attempt) for run in child.runs][:3] == [
        (0, 5, 0),
        (5, 6, 2),
        (6, 10, 0),
    ]


async def test_held_is_exact_while_bundles_progress(make: Make) -> None:
    place = make()
    known_pace(place, 0.01)
    child = await started(place, 30)
    run = child.runs[0]
    assert held(place.runner) == [(0, 30)]
    assert run.hi > 2
    child.finish(run, hi=2)
    await settle()
    assert held(place.runner) == [(2, 30)]
    child.finish(run, lo=2)
    await settle()
    assert held(place.runner) == [(run.hi, 30)]


# ---- workers that end ----


async def test_worker_that_dies_is_blamed_for_the_task_it_ran_only(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 0.001)
    child = await started(place, 100)
    run = child.runs[0]
    assert run.hi > 12
    child.finish(run, hi=5)
    child.cell = (10, 1)
    await settle()
    child.die(-11)
    await settle()
    ((stage, failure),) = scheduler.failures
    assert (stage, failure.index, failure.kind) == (0, 10, DIED)
    assert "signal 11" in failure.message
    assert held(place.runner) == [(5, 10), (11, 100)]
    second = place.children[1]
    assert second.runs[0].lo == 5, "what was lost runs first"


async def test_bundles_ahead_of_a_dead_worker_run_again_in_order(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 10_000, 100)
    assert len(child.runs) > 1
    child.cell = (0, 1)
    child.die(1)
    await settle()
    assert [failure.index for _, failure in scheduler.failures] == [0]
    assert "exit status 1" in scheduler.failures[0][1].message
    again = place.children[1].runs
    assert again[0].lo == 1
    assert [run.lo for run in again] == sorted(run.lo for run in again)
    assert held(place.runner) == [(1, 10_000)]


async def test_worker_that_dies_between_tasks_costs_nothing(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    child = await started(place, 10)
    child.die(0)
    await settle()
    assert scheduler.failures == []
    assert held(place.runner) == [(0, 10)]
    assert place.children[1].runs[0].lo == 0


async def test_task_that_can_not_even_begin_is_given_up(
    make: Make, scheduler: FakeScheduler
) -> None:
    """Loading the task's arguments crashes the worker, so the task never starts."""
    place = make()
    await started(place, 10)
    for _ in range(COMMAND[Cause.KILLED] - 1):
        place.children[-1].die(-11)
        await settle()
        assert scheduler.failures == []
    place.children[-1].die(-11)
    await settle()
    assert [failure.index for _, failure in scheduler.failures] == [0]
    assert held(place.runner) == [(1, 10)]


async def test_worker_that_closes_its_channel_and_lives_on_is_ended(
    make: Make, scheduler: FakeScheduler, autojump_clock: trio.testing.MockClock
) -> None:
    place = make()
    child = await started(place, 10)
    child.cell = (0, 1)
    child.close_channel()
    await settle()
    assert held(place.runner) == [(0, 10)], "held as long as it may run"
    assert len(place.children) == 1, "and its slot with it"
    await trio.sleep(limits.WORKER_EXIT_S * 1.1)
    assert child.exited.is_set()
    assert [failure.index for _, failure in scheduler.failures] == [0]
    assert place.children[1].runs[0].lo == 1


@pytest.mark.parametrize(
    "frame", ["unknown bundle", "gap", "beyond", "empty", "failure out of turn", "no file"]
)
async def test_worker_that_breaks_the_protocol_is_ended_and_its_work_runs_again(
    make: Make, scheduler: FakeScheduler, frame: str, tmp_path: Path
) -> None:
    place = make()
    known_pace(place, 0.001)
    child = await started(place, 100)
    run = child.runs[0]
    child.say(
        {
            "unknown bundle": wire.Done(99, run.lo, run.hi, 1, final=True),
            "gap": wire.Done(run.bundle, run.lo + 1, run.hi, 1, final=True),
            "beyond": wire.Done(run.bundle, run.lo, run.hi + 1, 1, final=True),
            "empty": wire.Done(run.bundle, run.lo, run.lo, 1, final=False),
            "failure out of turn": wire.Failed(
                run.bundle, run.lo + 1, "raised", "", "", "", 1, final=False
            ),
            "no file": wire.Done(
                run.bundle, run.lo, run.hi, 1, final=True, path=str(tmp_path / "nowhere")
            ),
        }[frame]
    )
    await settle()
    assert child.why == "broke the protocol"
    assert scheduler.results == []
    assert held(place.runner) == [(0, 100)]
    assert place.children[1].runs[0].lo == 0


async def test_worker_that_can_not_start_is_tried_again_a_few_times(
    make: Make, scheduler: FakeScheduler, autojump_clock: trio.testing.MockClock
) -> None:
    place = make()
    place.processes.errors = [WorkerStartError("no memory")] * (COMMAND[Cause.KILLED] - 1)
    place.hold(0, 3)
    place.runner.push([TaskRange(0, 0, 3)])
    await trio.sleep(limits.WORKER_RESTART_S * COMMAND[Cause.KILLED])
    assert place.children[0].runs[0].lo == 0


async def test_job_whose_workers_never_start_fails(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    with pytest.RaisesGroup(WorkerStartError):
        async with trio.open_nursery() as nursery:
            place = Place(nursery, tmp_path, FakeScheduler(), options=StageOptions())
            place.processes.errors = [WorkerStartError("no such library")] * 99
            place.hold(0, 3)
            place.runner.push([TaskRange(0, 0, 3)])
            await trio.sleep(60)
            nursery.cancel_scope.cancel()


async def test_task_over_its_time_limit(make: Make, scheduler: FakeScheduler) -> None:
    place = make(task_timeout_s=5.0)
    child = await started(place, 3)
    assert place.slots.timed.is_set()
    child.cell = (0, time.monotonic_ns() - 4_000_000_000)
    assert place.runner.check_timeouts()
    assert not child.exited.is_set()
    child.cell = (0, time.monotonic_ns() - 6_000_000_000)
    place.runner.check_timeouts()
    await settle()
    assert [(failure.index, failure.kind) for _, failure in scheduler.failures] == [(0, TIMEOUT)]
    assert held(place.runner) == [(1, 3)]


async def test_task_that_ignores_the_signal_at_its_time_limit_is_killed(
    make: Make, scheduler: FakeScheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grid.worker.worker_handle.ABORT_S", -1.0)
    place = make(task_timeout_s=5.0)
    child = await started(place, 3)
    monkeypatch.setattr(child, "abort", lambda: None)
    child.cell = (0, time.monotonic_ns() - 6_000_000_000)
    place.runner.check_timeouts()
    assert not child.exited.is_set()
    place.runner.check_timeouts()
    await settle()
    assert [(failure.index, failure.kind) for _, failure in scheduler.failures] == [(0, TIMEOUT)]


# ---- cancel, drop ----


async def test_dropped_tasks_do_not_run(make: Make, scheduler: FakeScheduler) -> None:
    place = make()
    known_pace(place, 0.01)
    child = await started(place, 100)
    begun = child.runs[-1].hi
    place.runner.drop(0, 50, 60)
    assert held(place.runner) == [(0, 50), (60, 100)]
    place.runner.drop(0, begun, 100)
    for run in list(child.runs):
        child.finish(run)
    await settle()
    assert not place.runner.held()
    assert sum(hi - lo for _, lo, hi, _ in scheduler.results) == begun


async def test_long_task_that_is_dropped_is_ended_and_nobody_blamed(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 10.0)
    child = await started(place, 3)
    child.cell = (0, 1)
    place.runner.drop(0, 0, 1)
    await settle()
    assert child.why == "dropped"
    assert scheduler.failures == []
    assert held(place.runner) == [(1, 3)]


async def test_drop_in_pieces_ends_a_long_bundle_too(make: Make) -> None:
    place = make()
    known_pace(place, 0.04)
    child = await started(place, 12)
    run = child.runs[0]
    assert run.hi == 2
    place.runner.store.stages[0].pace.record(10, 1000.0)
    place.runner.drop(0, 0, 1)
    assert not child.exited.is_set(), "task 1 is wanted"
    place.runner.drop(0, 1, 2)
    assert child.exited.is_set()


async def test_short_tasks_that_are_dropped_just_run_out(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 0.001)
    child = await started(place, 1000)
    place.runner.drop(0, 0, 1000)
    assert not child.exited.is_set()


async def test_dropped_part_of_a_bundle_does_not_come_back_with_its_dead_worker(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 0.001)
    child = await started(place, 40)
    run = child.runs[0]
    assert run.hi > 12
    place.runner.drop(0, 2, 4)
    place.runner.drop(0, 6, 8)
    child.cell = (0, 1)
    child.die(-9)
    await settle()
    assert held(place.runner) == [(1, 2), (4, 6), (8, 40)]
    assert place.children[1].runs[0].lo == 1


async def test_drop_of_a_bundle_ahead_asks_it_back_and_spares_what_runs(
    make: Make, scheduler: FakeScheduler
) -> None:
    """The running bundle belongs to another stage, whose results are still wanted."""
    place = make()
    known_pace(place, 1e-5)
    place.runner.store.add_stage(
        1, StageOptions(), place.runner.store.add_function(DIGEST, FUNCTION)
    )
    known_pace(place, 1e-5, stage=1)
    place.hold(0, 1)
    place.hold(0, 10, stage=1)
    place.runner.push([TaskRange(0, 0, 1), TaskRange(1, 0, 10)])
    await settle()
    child = place.children[0]
    first, ahead = child.runs
    assert (first.stage, ahead.stage) == (0, 1)
    place.runner.store.stages[1].pace.record(1000, 1e6)
    place.runner.drop(1, 0, 10)
    assert not child.exited.is_set()
    assert (wire.Revoke(ahead.bundle), b"") in child.posted
    child.say(wire.Returned(ahead.bundle))
    await settle()
    assert 1 not in place.runner.held()


async def test_rest_of_a_bundle_that_takes_too_long_is_given_back(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 10_000)
    run = child.runs[0]
    child.finish(run, hi=run.lo + 10)
    child.say(wire.Returned(run.bundle, run.lo + 12))
    await settle()
    assert held(place.runner) == [(run.lo + 10, 10_000)]
    child.say(
        wire.Done(run.bundle, run.lo + 10, run.lo + 12, 1, final=True),
        result_bytes(run.lo + 10, run.lo + 12),
    )
    await settle()
    assert held(place.runner) == [(run.lo + 12, 10_000)]
    assert child.why == ""
    later = child.runs[-1]
    assert later.bundle != run.bundle


async def test_tasks_behind_a_slow_one_are_taken_from_a_worker_that_never_answers(
    autojump_clock: object, make: Make, nursery: trio.Nursery
) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 4_000)
    run, ahead = child.runs
    child.begun, child.cell = run.bundle, (run.lo + 40, 0)
    nursery.start_soon(place.runner.slots.watch)
    await trio.sleep(4 * recall.INTERVAL_S)
    assert child.recalled == (run.bundle, ahead.bundle)
    assert place.runner.queue.ranges() == [TaskRange(0, run.lo + 41, 4_000)]
    assert child.runs == [run, ahead], "the worker gets nothing more while it is stuck"
    assert place.runner.stuck == 1

    child.finish(run, hi=run.lo + 41)
    child.say(wire.Returned(run.bundle, run.lo + 41))
    child.say(wire.Returned(ahead.bundle))
    await settle()
    assert held(place.runner) == [(run.lo + 41, 4_000)]
    assert (child.runs[2].lo, child.why) == (run.lo + 41, "")


async def test_bundle_sent_after_a_recall_is_recalled_too(
    autojump_clock: object, make: Make, nursery: trio.Nursery
) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 4_000)
    first, second = child.runs
    # The worker has moved on to a slow task, but its report arrives only after the recall.
    child.begun, child.cell = second.bundle, (second.lo, 0)
    nursery.start_soon(place.runner.slots.watch)
    while child.recalled == (0, 0):  # noqa: ASYNC110
        await trio.sleep(recall.INTERVAL_S / 10)
    child.finish(first)
    await trio.sleep(5 * recall.INTERVAL_S)
    assert len(child.runs) == 3
    assert place.runner.queue.ranges() == [TaskRange(0, second.lo + 1, 4_000)]


async def test_long_bundle_has_none_behind_it_and_is_recalled_only_when_overdue(
    autojump_clock: object, make: Make, nursery: trio.Nursery
) -> None:
    place = make()
    known_pace(place, 0.04)
    child = await started(place, 100)
    (run,) = child.runs
    child.begun, child.cell = run.bundle, (3, 0)
    nursery.start_soon(place.runner.slots.watch)
    await trio.sleep(1.4 * run.expected_us / 1e6)
    assert (run.hi, child.recalled) == (10, (0, 0))
    await trio.sleep(3 * recall.INTERVAL_S)
    assert place.runner.queue.ranges() == [TaskRange(0, 4, 100)]


async def test_worker_that_has_begun_nothing_keeps_its_first_task(
    autojump_clock: object, make: Make, nursery: trio.Nursery
) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 10_000)
    child.begun = -1
    nursery.start_soon(place.runner.slots.watch)
    await trio.sleep(10 * recall.INTERVAL_S)
    assert place.runner.queue.ranges() == [TaskRange(0, 1, 10_000)]


async def test_bundle_given_back_behind_its_last_result_is_over(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 10_000)
    run = child.runs[0]
    child.finish(run, hi=run.lo + 10)
    child.say(wire.Returned(run.bundle, run.lo + 10))
    # A message about a bundle that has already ended must be ignored.
    child.say(wire.Returned(run.bundle, run.lo + 10))
    await settle()
    assert held(place.runner) == [(run.lo + 10, 10_000)]
    assert run.bundle not in place.runner.workers[0].bundles
    assert child.why == ""


async def test_stage_of_a_known_function_begins_with_more_than_one_task(make: Make) -> None:
    place = make()
    known_pace(place, 1e-4)
    place.runner.store.add_stage(
        1, StageOptions(), place.runner.store.add_function(DIGEST, FUNCTION)
    )
    place.hold(0, 1000, stage=1)
    place.runner.push([TaskRange(1, 0, 1000)])
    await settle()
    assert [(run.stage, run.lo, run.hi) for run in place.children[0].runs] == [(1, 0, 50)]


async def test_small_map_of_known_code_with_new_values_is_one_bundle(make: Make) -> None:
    place = make()
    store = place.runner.store
    for index in (1, 2):
        function = store.add_function(bytes([index]) * 32, FUNCTION)
        stage = store.add_stage(index, StageOptions(), function, code=7)
        if index == 1:
            stage.pace.record(1, 3e-4)
    place.hold(0, 4, stage=2)
    place.runner.push([TaskRange(2, 0, 4)])
    await settle()
    assert [(run.stage, run.lo, run.hi) for run in place.children[0].runs] == [(2, 0, 4)]


# ---- nested calls ----


async def test_user_is_told_once_of_too_many_waiting_tasks(
    make: Make, scheduler: FakeScheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WORKERS_BLOCKED_MAX", 2)
    place = make()
    child = await started(place, 10, 1)
    child.say(wire.Waiting(blocked=True))
    await settle()
    assert not scheduler.prints
    for blocked in (True, False, True):
        place.children[1].say(wire.Waiting(blocked))
        await settle()
    (notice,) = scheduler.prints
    assert b"starts no more workers" in notice


async def test_blocked_worker_frees_its_slot_and_gives_its_bundles_back(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 10_000, 500)
    ahead = child.runs[1:]
    assert ahead
    child.say(wire.Waiting(blocked=True))
    await settle()
    assert [message.bundle for message, _ in child.posted if isinstance(message, wire.Revoke)] == [
        r.bundle for r in ahead
    ]
    assert place.runner.blocked == 1
    assert len(place.children) == 2, "another worker has the slot"
    for run in ahead:
        child.say(wire.Returned(run.bundle))
    await settle()
    first = child.runs[0]
    assert held(place.runner) == [(0, 10_000)]
    child.say(wire.Waiting(blocked=False))
    child.finish(first)
    await settle()
    assert held(place.runner) == [(first.hi, 10_000)]


async def test_bundle_that_was_begun_before_it_was_asked_back(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 10_000, 500)
    first, second = child.runs[:2]
    child.say(wire.Waiting(blocked=True))
    child.say(wire.Waiting(blocked=False))
    child.finish(first)
    child.finish(second)
    child.say(wire.Returned(second.bundle))
    await settle()
    assert [(lo, hi) for _, lo, hi, _ in scheduler.results] == [
        (first.lo, first.hi),
        (second.lo, second.hi),
    ]
    assert child.why == ""


async def test_worker_with_stages_of_its_own_gets_no_bundle_ahead(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    child = await started(place, 1000)
    child.say(wire.Define(0, "g"), b"code")
    await settle()
    known_pace(place, 1e-5)
    child.finish(child.runs[0])
    await settle()
    assert len(child.runs) == 2
    assert [type(message) for message in scheduler.relayed] == [wire.Define]


async def test_death_of_a_worker_with_stages_is_told(make: Make, scheduler: FakeScheduler) -> None:
    place = make()
    child = await started(place, 10)
    child.say(wire.Define(0, "g"), b"code")
    child.say(wire.Waiting(blocked=True))
    await settle()
    child.cell = (0, 1)
    child.die(-9)
    await settle()
    assert [id(worker.child) for worker in scheduler.closed] == [id(child)]
    assert place.runner.blocked == 0
    assert [failure.index for _, failure in scheduler.failures] == [0]


async def test_tasks_that_are_given_back_neither_fail_nor_run_here_again(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    child = await started(place, 10)
    (run,) = child.runs
    child.cell = (run.lo, 1)
    place.runner.workers[0].end("given back")
    await settle()
    assert scheduler.failures == []
    assert held(place.runner) == [(run.hi, 10)]


async def test_prints_reach_the_uplink(make: Make, scheduler: FakeScheduler) -> None:
    place = make()
    child = await started(place, 1)
    child.say(wire.Print(0, 0, 1), b"hello")
    await settle()
    assert scheduler.prints == [b"hello"]


# ---- segments that must be fetched ----


async def test_segment_is_fetched_and_its_tasks_run_first(make: Make) -> None:
    place = make()
    place.fetches.gate = trio.Event()
    place.hold(0, 5, here=False)
    place.hold(5, 5)
    place.runner.push([TaskRange(0, 0, 10)])
    await settle()
    assert place.fetches.began == [0]
    child = place.children[0]
    assert child.runs[0].lo == 5, "what is here need not wait"
    assert held(place.runner) == [(0, 10)]
    place.fetches.gate.set()
    await settle()
    child.finish(child.runs[0])
    await settle()
    assert child.runs[1].lo == 0


async def test_segment_that_is_not_to_be_had_is_claimed_no_more(make: Make) -> None:
    place = make()
    place.fetches.fails = True
    place.hold(0, 5, here=False)
    place.runner.push([TaskRange(0, 0, 5)])
    await settle()
    assert not place.runner.held()


async def test_segment_that_could_not_be_fetched_is_asked_of_its_new_holder(make: Make) -> None:
    place = make()
    place.fetches.fails = True
    place.hold(0, 5, here=False)
    place.runner.push([TaskRange(0, 0, 5)])
    await settle()
    place.fetches.fails = False
    place.hold(0, 5, here=True)
    place.runner.push([TaskRange(0, 0, 5)])
    await settle()
    assert place.children[0].runs[0].lo == 0


async def test_cancel_during_fetch(make: Make) -> None:
    place = make()
    place.fetches.gate = trio.Event()
    place.hold(0, 5, here=False)
    place.runner.push([TaskRange(0, 0, 5)])
    await settle()
    place.runner.drop(0, 0, 5)
    place.runner.store.forget(0, 0, 5)
    assert not place.runner.held()
    place.fetches.gate.set()
    await settle()
    assert not place.runner.held()
    assert all(not child.runs for child in place.children)


async def test_part_of_a_segment_is_cancelled_while_it_is_fetched(make: Make) -> None:
    place = make()
    place.fetches.gate = trio.Event()
    place.hold(0, 5, here=False)
    place.runner.push([TaskRange(0, 0, 2)])
    await settle()
    place.runner.drop(0, 0, 2)
    place.runner.push([TaskRange(0, 2, 5)])
    await settle()
    assert place.fetches.began == [0, 0], "nobody waited for the first one any more"
    assert held(place.runner) == [(2, 5)]
    place.fetches.gate.set()
    await settle()
    assert place.children[0].runs[0].lo == 2
    assert held(place.runner) == [(2, 5)]


async def test_tasks_without_a_segment_are_claimed_no_more_and_the_others_run(
    make: Make, scheduler: FakeScheduler
) -> None:
    place = make()
    known_pace(place, 1e-5)
    place.hold(2, 3)
    place.hold(7, 3)
    place.runner.push([TaskRange(0, 0, 12)])
    await settle()
    while (runs := place.children[0].runs) and len(scheduler.results) < len(runs):
        place.children[0].finish(runs[len(scheduler.results)])
        await settle()
    assert not place.runner.held()
    assert sorted(i for _, lo, hi, _ in scheduler.results for i in range(lo, hi)) == [
        2,
        3,
        4,
        7,
        8,
        9,
    ]


async def test_large_slice_of_a_page_is_copied_once_and_let_go(make: Make, tmp_path: Path) -> None:
    place = make()
    filler = b" " * (wire.INLINE_BYTES_MAX + 1)
    data = segment_bytes(0, 4) + filler
    page = place.spool.write("page", data + segment_bytes(4, 8))
    page.owners = 2
    place.runner.store.hold(0, Segment(0, 4, len(data)), payloads.FileSlice(page, 0, len(data)))
    rest = payloads.FileSlice(page, len(data), len(segment_bytes(4, 8)))
    place.runner.store.hold(0, Segment(4, 4, rest.length), rest)
    place.runner.push([TaskRange(0, 0, 8)])
    await settle()
    child = place.children[0]
    for at in range(8):
        child.finish(child.runs[at])
        await settle()
        if at + 1 == len(child.runs):
            break
    paths = {run.path for run in child.runs if run.first == 0}
    assert len(paths) == 1
    assert await trio.Path(paths.pop()).read_bytes() == data
    assert len(list(place.spool.folder.iterdir())) == 2
    place.runner.store.forget(0, 0, 8)
    assert list(place.spool.folder.iterdir()) == []


async def test_forget_keeps_segments_that_are_only_touched(make: Make) -> None:
    place = make()
    place.hold(0, 5)
    place.hold(5, 5)
    place.runner.store.forget(0, 1, 10)
    assert list(place.runner.store.stages[0].held) == [0]


# ---- several jobs ----


@pytest.mark.slow
async def test_jobs_share_one_slot_in_turns(make: Make, scheduler: FakeScheduler) -> None:
    slots = Slots(None, 1)  # type: ignore[arg-type]
    places = [make(slots=slots) for _ in range(2)]
    for place in places:
        known_pace(place, 1e-4)
        place.hold(0, 100_000)
        place.runner.push([TaskRange(0, 0, 100_000)])
    finished = {id(place): 0 for place in places}
    for _ in range(40):
        await settle()
        for place in places:
            for child in place.children:
                while finished[id(place)] < len(child.runs):
                    child.finish(child.runs[finished[id(place)]])
                    finished[id(place)] += 1
                    await settle()
    one, two = finished.values()
    assert one > 5
    assert two > 5


@pytest.mark.slow
async def test_slots_of_a_busy_job_come_free_for_another(make: Make) -> None:
    slots = Slots(None, 2)  # type: ignore[arg-type]
    first, second = make(slots=slots), make(slots=slots)
    known_pace(first, 1e-4)
    known_pace(second, 1e-4)
    await started(first, 100_000)
    assert first.runner.busy == 2
    second.hold(0, 100_000)
    second.runner.push([TaskRange(0, 0, 100_000)])
    await settle()
    finished = dict.fromkeys(first.children, 0)
    for _ in range(3):  # the second job's worker must start first
        for child in first.children:
            for run in child.runs[finished[child] :]:
                child.finish(run)
                finished[child] += 1
        await settle()
    assert second.runner.busy == 1


async def test_peer_that_leaves_begins_nothing_new(make: Make) -> None:
    place = make()
    known_pace(place, 1e-4)
    child = await started(place, 100_000)
    place.slots.draining = True
    given = len(child.runs)
    for run in list(child.runs):
        child.finish(run)
    await settle()
    assert len(child.runs) == given


async def test_closed_site_starts_nothing(make: Make, scheduler: FakeScheduler) -> None:
    place = make()
    child = await started(place, 10)
    place.runner.closed = True
    child.cell = (0, 1)
    child.die(-9)
    await settle()
    assert scheduler.failures == []
    assert len(place.children) == 1


async def test_machine_keeps_to_the_size_of_a_pool_and_starts_no_further_workers(make) -> None:
    place = make(8, per_machine=(0, 3))
    child = await started(place, 100)
    assert (len(place.children), place.runner.busy, place.runner.openings) == (3, 3, 0)
    child.finish(child.runs[0])
    await settle()
    assert (len(place.children), place.runner.busy, len(child.runs)) == (3, 3, 2)


@pytest.mark.parametrize("pure", [True, False])
async def test_worker_that_still_imports_survives_the_drop_of_a_pure_task(make, pure) -> None:
    place = make(pure=pure)
    child = await started(place, 1)
    child.begun, child.cell = child.runs[0].bundle, (-1, 0)
    place.runner.drop(0, 0, 1, lets_load=True)
    assert child.exited.is_set() != pure
