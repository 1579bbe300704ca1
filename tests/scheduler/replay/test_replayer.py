"""A later leader: the driver makes its calls anew, what is recorded is delivered, the rest runs."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from grid.ipc import wire
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.job import Stored
from grid.protocol.signed import segment_name
from grid.replication.state.events import (
    RangeDone,
    SegmentsCut,
    StageClosed,
    StageOpened,
    TaskFailed,
    Told,
)
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import decode_state, encode_state
from grid.scheduler.producer import Producer
from grid.scheduler.recorder import CHEAP_BYTES_MAX, EventRecorder
from grid.scheduler.replay.reading import Recorded
from grid.scheduler.replay.replayer import (
    CLAIM_DELAY_S,
    COMPARE_S,
    GRACE_MAX_S,
    GRACE_S,
    QUIET_SWEEPS_MAX,
    Replayer,
)
from grid.scheduler.tasks.claims import ClaimTable
from grid.storage import payload as payloads
from grid.storage.stored_blobs import StoredBlobs
from tests.doubles.fakes import FUNCTION, result_bytes, segment_bytes
from tests.scheduler.test_scheduler import ME, THIEF, World, values


class Log:
    """A replica that commits at once."""

    def __init__(self, job_state: JobState) -> None:
        self.job_state = job_state
        self.events: list[Any] = []

    def propose(self, events: Sequence[Any], patient: bool = False) -> int:
        for event in events:
            self.job_state.apply(event)
        self.events += events
        return len(self.events)


class Copies:
    """Blobs that somebody has."""

    def __init__(self, *held: bytes) -> None:
        self.held = held

    async def has(self, stored: Stored) -> bool:
        await trio.lowlevel.checkpoint()
        return stored.blob in self.held

    async def fetch(self, stored: Stored) -> None:
        await trio.lowlevel.checkpoint()


class Led(World):
    """A leadership that records, and replays what is recorded."""

    def __init__(
        self, nursery: trio.Nursery, folder: Path, job_state: JobState, copies: Any = None
    ) -> None:
        super().__init__(nursery, folder)
        self.log = Log(job_state)
        scheduler = self.scheduler
        scheduler.ledger.next_stage = job_state.next_stage
        recorder = EventRecorder(scheduler.job, ME, self.log, None, self.spool)  # type: ignore[arg-type]
        scheduler.recorder = recorder
        if job_state.stages:
            scheduler.start_replay(
                Replayer(
                    Recorded(job_state),
                    scheduler,
                    recorder,
                    copies or Copies(),
                    nursery,
                    StoredBlobs(),
                    lambda: None,
                )
            )
        self.producer = Producer(
            scheduler, self.driver.post, nested=False, replayer=scheduler.replayer
        )

    def job_stage(self, stage: int) -> int:
        known = self.producer._stages.get(stage)
        return known.index if known is not None else -1

    def page(
        self,
        *sizes: int,
        stage: int = 0,
        final: bool = False,
        filler: int = 0,
        first: int = -1,
        shift: int = 0,
    ) -> None:
        """shift: added to the tasks' arguments, so that their bytes differ."""
        job_stage = self.job_stage(stage)
        lo = (
            first
            if first >= 0
            else self.scheduler.ledger.stage(job_stage).declared
            if job_stage >= 0
            else 0
        )
        first = lo
        pieces = []
        for size in sizes:
            pieces.append(segment_bytes(lo + shift, lo + size + shift) + b" " * filler)
            lo += size
        lengths = tuple(map(len, pieces))
        self.producer.handle(wire.Page(stage, first, sizes, lengths, final=final), b"".join(pieces))

    @property
    def queued(self) -> int:
        return self.scheduler.runner.queue.total

    def kinds(self) -> list[type[Any]]:
        return [type(event) for event in self.log.events]


class Job:
    """A job that has several leaders in succession."""

    def __init__(self, nursery: trio.Nursery, folder: Path) -> None:
        self.job_state = JobState()
        self._nursery = nursery
        self._folder = folder
        self._count = 0

    def lead(self, copies: Any = None) -> Led:
        self._count += 1
        folder = self._folder / str(self._count)
        folder.mkdir()
        job_state = (
            decode_state(encode_state(self.job_state)) if self._count > 1 else self.job_state
        )
        return Led(self._nursery, folder, job_state, copies)

    def next(self, led: Led, copies: Any = None) -> Led:
        """Replace the leader `led` with a new leader that has the same log."""
        self.job_state = led.log.job_state
        return self.lead(copies)


@pytest.fixture
async def job(tmp_path: Path) -> AsyncIterator[Job]:
    async with trio.open_nursery() as nursery:
        yield Job(nursery, tmp_path)
        nursery.cancel_scope.cancel()


async def test_finished_tasks_do_not_run_again(job: Job, autojump_clock: Any) -> None:
    first = job.lead()
    first.open()
    first.page(10, 10, final=True)
    first.done(0, 7)
    first.done(12, 20)
    assert first.kinds() == [StageOpened, SegmentsCut, StageClosed, RangeDone, RangeDone]
    second = job.next(first)
    second.open()
    second.page(10, 10, final=True)
    assert second.driver.values() == values(0, 7)
    await trio.sleep(GRACE_S * 1.5)
    assert second.queued == 5
    assert second.log.events == []  # everything is recorded already
    second.done(7, 12)
    assert second.driver.values() == values(0, 20)


async def test_third_leader_has_what_the_second_did(job: Job, autojump_clock: Any) -> None:
    led = job.lead()
    for done in ((0, 4), (4, 8), (8, 12)):
        led.open()
        led.page(12, final=True)
        await trio.sleep(GRACE_S * 1.5)
        led.done(*done)
        led = job.next(led)
    led.open()
    led.page(12, final=True)
    assert led.driver.values() == values(0, 12)
    assert led.scheduler.unsettled == 0


async def test_failure_for_good_is_told_again_not_run_again(job: Job, autojump_clock: Any) -> None:
    first = job.lead()
    first.open()
    first.page(3, final=True)
    first.fails(1)
    assert TaskFailed in first.kinds()
    second = job.next(first)
    second.open()
    second.page(3, final=True)
    second.done(0, 1)
    second.done(2, 3)
    (failure,) = second.driver.of(wire.Failure)
    assert (failure.index, failure.kind, failure.message, failure.traceback) == (
        1,
        "raised",
        "no",
        "trace\ngrid: in task 0:1, f\n",
    )


async def test_other_arguments_run(job: Job, autojump_clock: Any) -> None:
    first = job.lead()
    first.open()
    first.page(5, 5, final=True)
    first.done(0, 10)
    second = job.next(first)
    second.open()
    second.page(5, first=0)
    second.page(5, shift=100, final=True)
    await trio.sleep(GRACE_S * 1.5)
    assert second.queued == 0
    second.producer.handle(wire.Same(1, ()), b"")
    assert second.driver.values() == values(0, 5)
    assert second.queued == 5
    assert [type(event) for event in second.log.events] == [SegmentsCut]


async def test_results_of_an_unordered_stage_come_in_the_recorded_order(
    job: Job, autojump_clock: Any
) -> None:
    first = job.lead()
    first.open(ordered=False)
    first.page(2, 2, 2, final=True)
    for lo in (4, 0, 2):
        first.done(lo, lo + 2)
    assert first.driver.results() == [(4, 6), (0, 2), (2, 4)]
    second = job.next(first)
    second.open(ordered=False)
    second.page(2)
    assert second.driver.results() == []
    second.page(2, 2, final=True)
    assert second.driver.results() == [(4, 6), (0, 2), (2, 4)]


async def test_recorded_order_that_the_driver_does_not_follow_is_given_up(
    job: Job, autojump_clock: Any
) -> None:
    first = job.lead()
    first.open(ordered=False)
    first.page(2, 2)
    first.done(2, 4)
    first.done(0, 2)
    second = job.next(first)
    second.open(ordered=False)
    second.page(2)  # and waits for these before it goes on
    await trio.sleep(GRACE_S * 1.5)
    for _ in range(1 + QUIET_SWEEPS_MAX):  # the first sweep has nothing to compare with
        assert second.driver.results() == []
        second.scheduler.sweep(trio.current_time())
    assert second.driver.results() == [(0, 2)]


def replay_without_results(job: Job) -> Led:
    """Return the second leader of a job whose ten tasks are all unfinished."""
    first = job.lead()
    first.open()
    first.page(10, final=True)
    second = job.next(first)
    second.open()
    second.page(10, final=True)
    return second


async def test_what_helpers_hold_does_not_run_here_too(job: Job, autojump_clock: Any) -> None:
    second = replay_without_results(job)
    assert second.queued == 0
    second.scheduler.claims.claim(THIEF, {0: [(3, 8)]}, trio.current_time())
    await trio.sleep(GRACE_S * 1.5)
    assert [(work.lo, work.hi) for work in second.scheduler.runner.queue.ranges()] == [
        (0, 3),
        (8, 10),
    ]


async def test_grace_waits_a_limited_time_for_a_helper_that_has_begun_to_report(
    job: Job, autojump_clock: Any
) -> None:
    second = replay_without_results(job)
    began_s = trio.current_time()
    while not second.queued and trio.current_time() < began_s + 2 * GRACE_MAX_S:
        second.scheduler.replayer.expect_claim()
        await trio.sleep(CLAIM_DELAY_S / 2)
    assert second.queued == 10
    assert GRACE_MAX_S <= trio.current_time() - began_s < GRACE_MAX_S + CLAIM_DELAY_S


async def test_sweeps_in_the_grace_do_not_requeue(job: Job, autojump_clock: Any) -> None:
    second = replay_without_results(job)
    assert isinstance(second.scheduler.claims, ClaimTable)
    for _ in range(4):
        assert second.scheduler.sweep(trio.current_time()) == []
    assert second.queued == 0


async def test_results_without_bytes_run_again(job: Job, autojump_clock: Any) -> None:
    first = job.lead()
    first.open()
    first.page(4, final=True)
    # This result is cheap to compute again, so the log does not keep it.
    large = json.dumps([index * 10 for index in range(4)]).encode() + b" " * CHEAP_BYTES_MAX
    first.done(0, 4, body=large)
    assert first.log.events[-1].result is None
    second = job.next(first)
    second.open()
    second.page(4, final=True)
    await trio.sleep(GRACE_S * 1.5)
    assert second.driver.values() == {}
    assert second.queued == 4
    second.done(0, 4)
    third = job.next(second)
    third.open()
    third.page(4, final=True)
    assert third.driver.values() == values(0, 4)


async def test_tasks_whose_blobs_are_lost_run_again(job: Job, autojump_clock: Any) -> None:
    first = job.lead()
    first.open()
    first.page(4, final=True)
    for task, blob in enumerate((b"kept", b"lost", b"kept")):
        first.scheduler.recorder.stored(THIEF, (0, task), blob, 9)
    for task in range(4):
        first.done(task, task + 1)
    second = job.next(first, Copies(b"kept"))
    second.open()
    second.page(4, final=True)
    await trio.sleep(GRACE_S * 1.5)
    assert [(work.lo, work.hi) for work in second.scheduler.runner.queue.ranges()] == [(1, 2)]
    second.scheduler.recorder.stored(THIEF, (0, 1), b"made again", 9)
    second.done(1, 2)
    assert second.driver.values() == values(0, 4)
    third = job.next(second, Copies(b"kept", b"made again"))
    third.open()
    third.page(4, final=True)
    await trio.sleep(GRACE_S * 1.5)
    assert third.driver.values() == values(0, 4)


async def test_completion_for_other_arguments_is_refused(job: Job, autojump_clock: Any) -> None:
    first = job.lead()
    first.open()
    first.page(4, final=True)
    held = first.scheduler.runner.store.stages[0].held[0]
    second = job.next(first)
    second.open()
    second.page(4, shift=7, final=True)
    with pytest.raises(RefusedError, match="other arguments"):
        second.scheduler.check_segment(0, 0, segment_name(0, held.digest))
    digest = second.scheduler.runner.store.stages[0].held[0].digest
    second.scheduler.check_segment(0, 0, segment_name(0, digest))
    with pytest.raises(RefusedError, match="other arguments"):
        # the same bytes, declared one task further on
        second.scheduler.check_segment(0, 1, segment_name(1, digest))


async def test_completion_for_a_segment_that_is_being_hashed(
    job: Job, tmp_path: Path, autojump_clock: Any
) -> None:
    """The tasks of a large segment (batch of arguments) may start before its hash is known.

    A peer's report of their results is accepted only if it names the segment's real hash.
    """
    led = job.lead()
    led.open()
    data = segment_bytes(0, 1) + b" " * limits.SEGMENT_INLINE_BYTES
    page = tmp_path / "page"
    page.write_bytes(data)
    led.producer.handle(
        wire.Page(0, 0, (1,), (len(data),), final=True), payloads.whole_file(str(page))
    )
    assert led.queued == 1
    held = led.scheduler.runner.store.stages[0].held[0]
    assert not held.digest
    assert SegmentsCut not in led.kinds()
    with pytest.raises(RefusedError, match="other arguments"):
        led.scheduler.check_segment(0, 0, segment_name(0, bytes(32)))
    led.scheduler.check_segment(0, 0, segment_name(0, payloads.hash_of(data)))


async def test_two_stages_alike_go_on_as_they_began(job: Job, autojump_clock: Any) -> None:
    first = job.lead()
    for stage in (0, 1):
        first.open(stage)
        first.page(3, stage=stage, final=True, shift=stage * 50)
    first.scheduler.complete(
        THIEF, 1, first.scheduler.ledger.stage(1).function, 0, 3, 0, result_bytes(0, 3)
    )
    second = job.next(first)
    for stage in (1, 0):  # opened in another order
        second.producer.handle(wire.Define(stage, "f"), FUNCTION)
        second.producer.handle(wire.Stage(stage, stage, "f", ordered=True), b"")
        second.page(3, stage=stage, final=True, shift=stage * 50)
    assert second.job_stage(1) == 1
    assert second.job_stage(0) == 0
    assert second.driver.values(1) == values(0, 3)
    assert second.driver.values(0) == {}


async def test_items_that_differ_in_their_bytes_only_are_compared_by_the_driver(
    job: Job, autojump_clock: Any
) -> None:
    first = job.lead()
    first.open()
    first.page(10, final=True)
    first.done(0, 8)
    second = job.next(first)
    second.open()
    second.page(10, filler=3, final=True)
    await trio.sleep(GRACE_S * 1.5)
    assert second.queued == 0  # nothing runs before the driver has answered
    ((question, body),) = [
        (m, data) for m, data in second.driver.got if isinstance(m, wire.Compare)
    ]
    assert (question.stage, question.first, question.count) == (0, 0, 10)
    assert body[: question.old_bytes] == segment_bytes(0, 10)
    assert body[question.old_bytes :] == segment_bytes(0, 10) + b"   "
    second.producer.handle(wire.Same(question.id, ((0, 3), (4, 9))), b"")
    assert second.driver.results() == [(0, 3)]  # task 3 comes first
    assert [(work.lo, work.hi) for work in second.scheduler.runner.queue.ranges()] == [
        (3, 4),
        (8, 10),
    ]
    second.done(3, 4)
    assert second.driver.values() == values(0, 8)
    second.scheduler.replayer.end()
    told = [event.key for event in second.log.events if isinstance(event, Told)]
    assert told == ["calls"], "the recorded result of task 3 was of no use"
    third = job.next(second)
    third.open()
    third.page(10, filler=3, final=True)
    assert third.driver.values() == values(0, 8)


async def test_driver_that_does_not_answer_has_its_tasks_run(job: Job, autojump_clock: Any) -> None:
    first = job.lead()
    first.open()
    first.page(10, final=True)
    first.done(0, 10)
    second = job.next(first)
    second.open()
    second.page(10, filler=3, final=True)
    await trio.sleep(COMPARE_S * 1.5)
    assert second.queued == 10
    second.producer.handle(wire.Same(1, ((0, 10),)), b"")  # too late
    assert second.driver.values() == {}
