"""Tests how a helper, a peer that runs a job's tasks, switches to the job's new leader.

Running tasks continue, and finished results are offered to the new leader. Tasks that the restarted
script declares differently are dropped. The tests also call the helper a thief, because it gets its
tasks by work stealing.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing
from blake3 import blake3

from grid.ipc import wire
from grid.ipc.ranges import TaskRange
from grid.protocol import limits
from grid.protocol.errors import FencedError, RefusedError
from grid.protocol.messages import (
    Accepted,
    Claims,
    Completed,
    Give,
    GrantChain,
    GrantTaken,
    Have,
    Nothing,
    RelayClosed,
    Steal,
)
from grid.protocol.signed import COMPLETION_DOMAIN, Completion, open_signed, segment_name
from grid.worker.runner import TaskRunner
from grid.worker.stealing.completions import UNACKNOWLEDGED_MAX
from grid.worker.stealing.intake import RegroupedError
from grid.worker.worker_handle import WorkerHandle
from tests.doubles.fakes import DIGEST, JOB, FakeChild, result_bytes, segment_bytes, settle
from tests.doubles.material import LEADER, OTHER
from tests.doubles.team import Helper, Team

OTHER_FUNCTION = b"another function"


class Handover:
    """A helper, its first leader, and the second leader that takes over."""

    def __init__(self, nursery: trio.Nursery, folder: Path) -> None:
        self.first = Team(nursery, folder / "1", thieves=2)
        self.second = Team(nursery, folder / "2", thieves=0, identity=OTHER, epoch=2)
        self.second.blobs = self.second.data.blobs = self.first.blobs
        self.second.scheduler.granted.leaders = [(self.first.id, 1)]
        self.second.scheduler.granted.recorded_stages = 1
        self.thief, self.third = self.first.thieves
        for team in (self.first, self.second):
            team.open()

    async def page(self, *sizes: int) -> None:
        """Have the first leader declare batches of these sizes. The helper takes about half."""
        self.first.page(*sizes)
        await self.first.steal(self.thief)
        await self.first.deliver()

    def over(self, helper: Helper | None = None) -> None:
        """Notify the helper of the second leader."""
        (helper or self.thief).remote.follow(OTHER.id, b"", 2)

    def report(self, lo: int, hi: int) -> None:
        """Report the tasks [lo, hi) as if a worker had finished them."""
        self.thief.runner.queue.remove(0, lo, hi)
        self.thief.remote.result(0, lo, hi, result_bytes(lo, hi), 10)

    async def send(self) -> Completed:
        batch, ranges = await self.thief.remote.completions.next()
        self.thief.remote._release_segments(ranges)
        self.thief.outgoing.post(self.thief.remote.leader, batch)
        return batch

    async def deliver(self) -> None:
        """Deliver the pending messages between the helper and the second leader."""
        while self.thief.outgoing.sent or self.second.outgoing.sent:
            sent, self.thief.outgoing.sent = self.thief.outgoing.sent, []
            for to, message in sent:
                if to == OTHER.id:
                    self.second.helpers.handle(self.thief.id, message)
            sent, self.second.outgoing.sent = self.second.outgoing.sent, []
            for _, message in sent:
                self.thief.remote.handle(OTHER.id, message)

    def queued(self) -> list[TaskRange]:
        return list(self.thief.runner.queue.ranges())


@pytest.fixture
async def job(tmp_path: Path) -> AsyncIterator[Handover]:
    for number in ("1", "2"):
        (tmp_path / number).mkdir()
    async with trio.open_nursery() as nursery:
        yield Handover(nursery, tmp_path)
        nursery.cancel_scope.cancel()


def opened(message: Completed) -> Completion:
    return open_signed(message.signed, COMPLETION_DOMAIN, Completion)[1]


# ---- what is finished ----


async def test_reports_name_the_arguments_they_were_made_from(job: Handover) -> None:
    await job.page(5, 5)
    job.report(5, 7)
    job.thief.remote.failure(
        0, wire.Failed(0, 8, "raised", "ValueError", "no", "trace", 1, final=False), b""
    )
    completion = opened(await job.send())
    digest = blake3(segment_bytes(5, 10)).digest()
    assert [result.segment for result in completion.results] == [segment_name(5, digest)]
    assert [failure.segment for failure in completion.failures] == [segment_name(5, digest)]


async def test_what_no_leader_acknowledged_is_offered_to_the_next(job: Handover) -> None:
    await job.page(5, 5)
    job.report(5, 7)
    lost = opened(await job.send())
    job.report(7, 9)
    job.over()
    assert list(job.thief.remote.held()[0]) == [(5, 10)]
    again, fresh = opened(await job.send()), opened(await job.send())
    assert (again.results, again.epoch, again.number) == (lost.results, 2, 1)
    assert (fresh.epoch, fresh.number, fresh.session) == (2, 2, again.session)
    assert again.session != lost.session
    job.second.page(5, 5)
    await job.deliver()
    assert job.second.driver.values() == {}  # tasks 0 to 4 come first
    assert job.second.scheduler.ledger.stage(0).settled.covers(5, 9)
    assert list(job.thief.remote.held()[0]) == [(9, 10)]


async def test_batches_that_went_to_nobody_reach_the_next_leader_as_one(job: Handover) -> None:
    """Otherwise results from the leaderless period arrive slowly, and are lost if the helper
    dies.
    """
    await job.page(100, 100)
    for at in range(100, 180, 2):
        job.report(at, at + 2)
        await job.send()
    job.report(180, 182)
    job.over()
    again, fresh = opened(await job.send()), opened(await job.send())
    assert [(result.lo, result.hi) for result in again.results] == [
        (at, at + 2) for at in range(100, 180, 2)
    ]
    assert [(result.lo, result.hi) for result in fresh.results] == [(180, 182)]
    assert not job.thief.remote.completions.ready
    assert sorted(job.thief.remote.completions.offered()) == [
        (0, at, at + 2) for at in range(100, 180, 2)
    ]
    job.second.page(100, 100)
    await job.deliver()
    assert job.second.scheduler.ledger.stage(0).settled.covers(100, 182)
    assert list(job.thief.remote.held()[0]) == [(182, 200)]


async def test_batches_too_large_for_one_message_go_on_in_several(
    job: Handover, monkeypatch: pytest.MonkeyPatch
) -> None:
    await job.page(100, 100)
    for at in range(100, 200, 5):
        job.report(at, at + 5)
        await job.send()
    one = len(job.thief.remote.completions.unacknowledged()[0].signed.payload)
    monkeypatch.setattr(limits, "COMPLETION_BYTES_MAX", 3 * one + one // 2)
    job.over()
    job.thief.outgoing.sent.clear()
    found = []
    while job.thief.remote.completions.ready:
        found.append([(result.lo, result.hi) for result in opened(await job.send()).results])
    assert [len(each) for each in found] == [3] * 6 + [2]
    assert [part for each in found for part in each] == [(at, at + 5) for at in range(100, 200, 5)]


async def test_word_of_the_earlier_leader_says_nothing_of_what_the_next_has(job: Handover) -> None:
    await job.page(5, 5)
    job.report(5, 10)
    session = opened(await job.send()).session
    job.over()
    with pytest.raises(RefusedError):
        job.thief.remote.handle(LEADER.id, Accepted(JOB, 1, session))
    await job.send()
    job.thief.remote.handle(OTHER.id, Accepted(JOB, 1, session))
    assert list(job.thief.remote.held()[0]) == [(5, 10)]


async def test_what_an_earlier_leader_acknowledged_is_not_sent_again(job: Handover) -> None:
    await job.page(5, 5)
    job.report(5, 10)
    await job.send()
    await job.first.deliver()
    job.over()
    assert not job.thief.remote.completions.ready
    assert not job.thief.remote.held()


async def test_full_window_of_unacknowledged_batches_opens_for_the_next_leader(
    job: Handover,
) -> None:
    await job.page(400, 400)
    for index in range(UNACKNOWLEDGED_MAX):
        job.report(400 + index, 401 + index)
        await job.send()
    job.report(700, 701)
    assert not job.thief.remote.completions.ready
    job.over()
    assert job.thief.remote.completions.ready
    sessions = {opened(await job.send()).session for _ in range(UNACKNOWLEDGED_MAX)}
    assert len(sessions) == 1
    assert not job.thief.remote.completions.ready


# ---- what the restarted script has not declared yet ----


def pretend_replay(job: Handover) -> None:
    """Make the second leader keep early results and compare arguments, as in a job with a log."""
    job.second.scheduler.replayer = SimpleNamespace(
        expect_claim=lambda: None,
        has_same_call=lambda *call: False,
        knows=lambda _: True,
        files=SimpleNamespace(excuses=lambda *_: False),
    )
    job.second.scheduler.recorder.keeps = True


async def offer_early(job: Handover) -> None:
    """Let the helper offer task 799 to a second leader whose script has declared 0 to 399."""
    await job.page(400, 399, 1)
    pretend_replay(job)
    job.second.nursery.start_soon(job.second.helpers._completions.run)
    job.second.page(400)
    job.report(799, 800)
    job.over()
    await job.send()
    await beat(job)


async def beat(job: Handover) -> None:
    """Let the helper send a heartbeat, and the second leader look for what it waits for."""
    job.thief.remote._claim()
    await job.deliver()
    job.second.helpers._completions.sweep()
    await settle()
    await job.deliver()


async def test_early_result_stays_with_its_helper_until_it_is_declared(job: Handover) -> None:
    await offer_early(job)
    assert list(job.thief.remote.completions.ranges()) == [(0, 799, 800)]
    job.second.page(399, 1)
    job.second.scheduler.hooks.redeclared(0)
    await beat(job)
    assert 799 in job.second.scheduler.ledger.stage(0).settled
    assert job.thief.remote.completions.settled


async def test_early_result_does_not_keep_an_outdated_one_claimed(job: Handover) -> None:
    await offer_early(job)
    job.report(400, 799)
    await job.send()
    job.second.page(200)
    job.second.scheduler.hooks.redeclared(0)
    await beat(job)
    assert not job.thief.remote.held()
    job.second.page(199, 1)
    job.second.scheduler.hooks.redeclared(0)
    assert job.second.scheduler.ledger.missing(0) == [(0, 799)]


@pytest.mark.parametrize("arrives_early", [False, True])
async def test_outdated_result_is_refused_after_its_first_tasks_have_run_again(
    job: Handover, arrives_early: bool
) -> None:
    leader = job.second.scheduler
    pretend_replay(job)
    await job.page(10, 10)
    job.second.page(10, 5, filler=1)
    job.report(10, 20)
    job.over()
    await job.send()
    if arrives_early:
        await beat(job)
    leader.result(0, 10, 15, result_bytes(10, 15), 1)
    job.second.page(5, filler=1)
    leader.hooks.redeclared(0)
    await job.deliver()
    assert leader.ledger.missing(0) == [(0, 10), (15, 20)]


async def test_early_result_does_not_keep_an_early_failure_claimed(job: Handover) -> None:
    await offer_early(job)
    job.thief.runner.queue.remove(0, 400, 799)
    failed = wire.Failed(0, 400, "raised", "ValueError", "no", "trace", 1, final=False)
    job.thief.remote.failure(0, failed, b"")
    await job.send()
    await beat(job)
    job.second.page(399)
    await beat(job)
    assert not job.thief.remote.held()


async def test_early_result_does_not_hold_back_results_behind_a_full_window(job: Handover) -> None:
    await offer_early(job)
    job.second.page(399)
    for index in range(400, 399 + UNACKNOWLEDGED_MAX):
        job.report(index, index + 1)
        await job.send()
    job.report(399 + UNACKNOWLEDGED_MAX, 799)
    assert not job.thief.remote.completions.ready
    await beat(job)
    assert job.thief.remote.completions.ready


# ---- what is held ----


async def test_claims_go_to_the_new_leader_at_once(job: Handover) -> None:
    await job.page(5, 5)
    job.over()
    claims = [
        message
        for to, message in job.thief.outgoing.sent
        if to == OTHER.id and isinstance(message, Claims)
    ]
    assert claims[0].epoch == 2
    assert claims[0].held == ((0, ((5, 10),)),)
    await job.deliver()
    assert job.second.scheduler.claims.total(job.thief.id) == 5


async def test_queue_and_running_bundles_go_on(job: Handover) -> None:
    await job.page(20, 20)
    job.thief.place.slots.total = 1
    job.thief.place.slots.fill()
    await settle()
    job.thief.place.slots.fill()
    await settle()
    (child,) = job.thief.place.children
    run = child.runs[0]
    job.over()
    child.finish(run)
    await settle()
    assert list(job.thief.remote.held()[0]) == [(20, 40)]
    assert child.runs[1:], "it got the next bundle"
    assert not child.exited.is_set()


async def test_worker_whose_task_waits_for_children_ends(job: Handover) -> None:
    child = FakeChild()
    worker = WorkerHandle(cast(Any, child), 1)
    worker.has_nested_calls = True
    job.thief.runner.workers.append(worker)
    job.over()
    assert child.why == "dropped"


async def test_same_leadership_heard_again_changes_nothing(job: Handover) -> None:
    await job.page(5, 5)
    job.report(5, 10)
    await job.send()
    job.thief.outgoing.sent.clear()
    job.thief.remote.follow(LEADER.id, b"", 1)
    assert job.thief.outgoing.sent == []
    assert not job.thief.remote.completions.ready


async def test_branch_is_another_leadership_though_peer_and_epoch_are_the_same(
    job: Handover,
) -> None:
    job.thief.remote.follow(LEADER.id, b"branch", 1)
    assert job.thief.outgoing.take(Claims)


async def test_blobs_that_tasks_stored_are_told_before_anything_names_them(job: Handover) -> None:
    for number in range(limits.HAVE_MAX + 1):
        job.thief.remote._stored((0, number), b"%032d" % number, 9, is_file=False)
    await job.page(5, 5)
    job.thief.outgoing.sent.clear()
    job.over()
    kinds = [type(message) for to, message in job.thief.outgoing.sent if to == OTHER.id]
    assert kinds[:4] == [GrantChain, Have, Have, Claims]
    told = job.thief.outgoing.take(Have)
    assert [task for message in told for task in message.tasks] == [
        (0, number) for number in range(limits.HAVE_MAX + 1)
    ]
    assert (
        [len(message.blobs) for message in told]
        == [len(message.sizes) for message in told]
        == [limits.HAVE_MAX, 1]
    )


async def test_range_that_is_here_already_is_not_queued_twice(job: Handover) -> None:
    await job.page(5, 5)
    job.report(5, 7)
    job.over()
    job.second.page(5, 5)
    # The second leader doesn't know yet which tasks the helper holds.
    answer = await job.second.helpers.steal(job.thief.id, job.thief.remote.ask(1))
    assert isinstance(answer, Give)
    assert await job.thief.remote.take(OTHER.id, answer) == 5
    assert job.queued() == [TaskRange(0, 7, 10)]


async def test_what_was_offered_and_refused_is_run_when_it_is_granted(job: Handover) -> None:
    await job.page(5, 5)
    job.report(5, 10)
    await job.send()
    job.over()
    await job.send()
    await job.deliver()  # the second leader knows no such stage yet: refused, and acknowledged
    job.thief.remote._claim()  # a heartbeat later it is claimed no more
    await job.deliver()
    job.second.page(5, 5)
    await job.second.steal(job.thief)
    assert job.queued() == [TaskRange(0, 5, 10)]


# ---- what others get ----


async def test_stage_not_declared_anew_is_given_only_to_who_knows_it(job: Handover) -> None:
    await job.page(5, 5)
    job.over()
    job.over(job.third)
    unknowing = await job.thief.remote.steal(job.third.id, job.third.remote.ask(1))
    assert isinstance(unknowing, Nothing)
    leader = Steal(JOB, 2, 1, (), ((0, 1),), bare=True)
    assert isinstance(await job.thief.remote.steal(OTHER.id, leader), Give)


async def test_grants_are_of_the_new_epoch(job: Handover) -> None:
    await job.page(5, 5)
    job.over()
    old = await job.thief.remote.steal(job.third.id, job.third.remote.ask(1))
    assert isinstance(old, Nothing)
    assert old.fence == 2
    job.second.page(5, 5)
    await job.second.steal(job.thief)
    job.over(job.third)
    answer = await job.thief.remote.steal(job.third.id, job.third.remote.ask(1))
    assert isinstance(answer, Give)
    await job.third.remote.take(job.thief.id, answer)
    assert job.third.runner.queue.total


async def test_grant_of_the_earlier_leader_comes_too_late(job: Handover) -> None:
    job.first.page(5, 5)
    answer = await job.first.helpers.steal(job.thief.id, job.thief.remote.ask(1))
    job.over()
    assert isinstance(answer, Give)
    with pytest.raises(FencedError):
        await job.thief.remote.take(LEADER.id, answer)
    assert not job.thief.remote.held()


# ---- what is declared in another way ----


async def running(job: Handover) -> FakeChild:
    """Return a worker process of the helper that has been given a batch of tasks."""
    job.thief.place.slots.total = 1
    for _ in range(2):
        job.thief.place.slots.fill()
        await settle()
    (child,) = job.thief.place.children
    assert child.runs
    return child


@pytest.fixture
def short_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TaskRunner, "may_last", lambda runner, worker: False)


async def test_segment_cut_otherwise_kills_no_long_task(job: Handover) -> None:
    await job.page(5, 5)
    child = await running(job)
    job.over()
    job.second.page(10)
    with pytest.raises(RegroupedError):
        await job.second.steal(job.thief)
    assert not child.why


@pytest.mark.usefixtures("short_tasks")
async def test_segment_cut_otherwise_replaces_what_is_here_of_it(job: Handover) -> None:
    await job.page(5, 5, 5, 5)
    assert job.queued() == [TaskRange(0, 10, 20)]
    child = await running(job)
    lo = child.runs[0].lo
    job.over()
    job.thief.place.slots.total = 0
    job.second.page(20)
    await job.second.steal(job.thief)
    assert child.why == "dropped"
    held = job.thief.runner.store.stages[0].held
    assert [(each.segment.first, each.segment.count) for each in held.values()] == [(0, 20)]
    assert job.thief.runner.queue.total == 10
    assert lo >= 10


@pytest.mark.usefixtures("short_tasks")
async def test_result_of_arguments_that_were_replaced_names_those(job: Handover) -> None:
    await job.page(5, 5)
    child = await running(job)
    child.finish(child.runs[0], 6, 5)  # said before it is ended
    job.over()
    job.thief.place.slots.total = 0
    job.second.open(1, OTHER_FUNCTION)
    job.second.producer.handle(
        wire.Page(0, 0, (10,), (len(segment_bytes(0, 10)),)), segment_bytes(0, 10)
    )
    await job.second.steal(job.thief)
    (result,) = opened(await job.send()).results
    assert result.segment == segment_name(5, blake3(segment_bytes(5, 10)).digest())


async def test_stage_of_another_function_replaces_the_stage(job: Handover, tmp_path: Path) -> None:
    await job.page(5, 5)
    child = await running(job)
    job.report(9, 10)
    (tmp_path / "3").mkdir()
    other = Team(job.first.nursery, tmp_path / "3", thieves=0, identity=OTHER, epoch=2)
    other.open(function=OTHER_FUNCTION)
    other.page(5, 5)
    job.over()
    job.thief.place.slots.total = 0
    await other.steal(job.thief)
    assert child.exited.is_set()
    assert job.thief.runner.store.stages[0].function.digest == blake3(OTHER_FUNCTION).digest()
    # task 9 is on offer: of the old function, as the report says
    assert job.queued() == [TaskRange(0, 5, 9)]
    (result,) = opened(await job.send()).results
    assert result.function == DIGEST


async def test_segment_cut_otherwise_in_the_same_epoch_is_refused(job: Handover) -> None:
    await job.page(5, 5)
    job.thief.runner.queue.remove(0, 5, 10)
    other = Team(job.first.nursery, job.first.folder / "more", thieves=0)
    other.open()
    other.page(10)
    answer = await other.helpers.steal(job.thief.id, job.thief.remote.ask(1))
    assert isinstance(answer, Give)
    with pytest.raises(RefusedError, match="overlaps another"):
        await job.thief.remote.take(LEADER.id, answer)
    assert not job.thief.outgoing.take(GrantTaken)


@pytest.mark.usefixtures("short_tasks")
async def test_worker_that_does_not_end_refuses_the_grant_for_now(
    autojump_clock: trio.testing.MockClock, job: Handover, monkeypatch: pytest.MonkeyPatch
) -> None:
    await job.page(5, 5)
    child = await running(job)
    monkeypatch.setattr(child, "kill", lambda why: None)
    job.over()
    job.thief.place.slots.total = 0
    job.second.page(10)
    answer = await job.second.helpers.steal(job.thief.id, job.thief.remote.ask(1))
    assert isinstance(answer, Give)
    with pytest.raises(RefusedError, match="conflicting declaration"):
        await job.thief.remote.take(OTHER.id, answer)


async def test_child_that_the_new_leader_forgot_is_no_concern_of_the_old(job: Handover) -> None:
    job.over()
    with pytest.raises(RefusedError):
        job.thief.remote.handle(LEADER.id, RelayClosed(JOB, 1))
