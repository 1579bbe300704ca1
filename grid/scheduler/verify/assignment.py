"""Hands out the tasks of a job with `--verify`, and reports when no machine can check them.

Helpers are the peers that run a job's tasks for its leader. In an ordinary job, helpers take tasks
from each other. With verification, the leader must control which machine runs which task. It
therefore hands out all tasks itself, in small batches called grants. A helper asks for a grant with
a `Steal` message, which states its slots and the resources that it offers.

A check is a second run of a task. The `Validator` (see `validator.py`) decides which results are
checked, and by which peer. A peer gets its checks before any new tasks, because finished results
are waiting for those checks.

A task has an open *ballot* from its first result until one of its results is accepted. The state is
in three places:

- `Validator.due` has a queue of checks for each peer.
- The leader's queue has all new tasks. The leader's own checks are moved there too, because its
  workers read no other queue.
- `Validator.open` has the tasks with an open ballot, as a set of ranges for each stage. It tells
  the two kinds in the leader's queue apart, so that no helper gets a check as a new task.

For example, the leader's queue has tasks [4, 10), of which 4 is open, and `due` has task 2 for the
helper B. B's grant then has its check 2, followed by new tasks from 5 on. Task 4 stays for the
leader. In the code, `open[stage].intersect` finds the checks in a range, and `gaps` the new tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc.ranges import Range, RangeSet, TaskRange
from grid.protocol import limits
from grid.scheduler.verify.validator import PATIENCE_S
from grid.worker.task_queue import STEAL_RANGES_MAX, TaskQueue

if TYPE_CHECKING:
    from grid.protocol.messages import Give, Steal
    from grid.scheduler.tasks.result_gate import GateContext
    from grid.scheduler.verify.verifier import Verifier
    from grid.worker.stealing.grants import Granter

GRANT_S: Final = 0.5
"""One grant contains about this many seconds of work for each of the helper's slots. A slot
normally runs one task at a time.
"""
AHEAD_TASKS_MAX: Final = 2048
"""The maximum number of tasks that a helper may hold. The leader compares results by their hashes,
and a helper can produce tiny results faster than the leader can hash them. Without a limit, the
helper's heartbeats would be delayed behind a long queue of results.
"""
UNANSWERED_MAX: Final = 3
"""The user is notified when more than this many requests for one check are unanswered."""


class Assignment:
    """Chooses the tasks for each peer of one job, including the leader itself.

    A helper's request goes to `give`, and the leader's workers reach `_choose_for_leader` through
    their queue. `verifier` knows who owns each peer, and which peers are *quarantined* (barred for
    a false result). The job fails if it waits more than `wait_s` seconds for a suitable machine.
    """

    def __init__(self, context: GateContext, verifier: Verifier, wait_s: float) -> None:
        self.verifier = verifier
        self._shortage_since_s = trio.current_time()
        self._scheduler = context.scheduler
        self._speculator = context.speculator
        self._validator = verifier.validator
        self._wake_peer = context.wake_peer
        self._wait_s = max(wait_s, 2 * PATIENCE_S)
        self._idle_helpers: dict[PeerId, Steal] = {}
        """The helpers that asked for tasks and got none, each with its request."""
        # The rules about which machine may run a task also apply to the leader's own workers. No
        # task has been queued yet, so we can replace their queue with one that enforces those
        # rules.
        self._leader_queue = context.scheduler.runner.queue = _LeaderQueue(self._choose_for_leader)

    def _new_task_quota(self, peer: PeerId, stage: int, slots: int) -> int:
        """Return how many new tasks of the stage the peer may start."""
        # A peer's results don't count if its owner is unknown, or if it is quarantined.
        if not self.verifier.counts(peer):
            return 0
        # Tasks that can't be checked run only on the leader and on the machines of the job's owner.
        # `why_own` gives the reason, such as "must not run twice", or "" for all other stages.
        if self.verifier.why_own(self._scheduler.ledger.stage(stage)):
            return limits.TASKS_MAX if self.verifier.is_own(peer) else 0
        return self._validator.room(peer, stage, slots)

    def _choose_for_leader(self, stage: int, count: int) -> Range | None:
        """Choose up to `count` queued tasks of a stage for the leader's workers, checks first."""
        queued = self._leader_queue.of(stage)
        for checks in self._validator.open[stage]:
            for lo, hi in queued.intersect(*checks):
                return lo, min(hi, lo + count)
        # No check is queued, so take new tasks from the front, within the leader's own quota.
        lo, hi = next(iter(queued))
        count = min(
            count,
            self._new_task_quota(self._scheduler.me, stage, self._scheduler.runner.slots.total),
        )
        return (lo, min(hi, lo + count)) if count else None

    async def give(
        self, granter: Granter, peer: PeerId, steal: Steal
    ) -> tuple[Give, list[TaskRange]] | None:
        """Return a grant for a helper and the tasks in it, or None if there are no tasks for it.

        `granter` builds the message, and may leave out some of the chosen tasks.
        """
        ranges = self._take_for_helper(peer, steal)
        grant = await granter.give(peer, steal, ranges)
        # `grant` is the pair of the message and the ranges of tasks in it.
        for granted_range in grant[1] if grant else ():
            ranges = [part for work in ranges for part in work.without(*granted_range)]
        # These tasks did not fit into the grant.
        self.put_back(ranges)
        return grant

    def _take_for_helper(self, peer: PeerId, steal: Steal) -> list[TaskRange]:
        """Remove a helper's next tasks from the queues, and return them.

        The helper's checks come first, and then new tasks. If there are neither, the helper gets
        copies of tasks that are overdue on other peers. Those peers keep running the tasks too.
        """
        speculator = self._speculator
        due_checks = self._validator.due[peer]
        ranges: list[TaskRange] = []
        free_slots = float(max(1, steal.slots))
        # Each candidate comes with its queue, from which it is removed if the helper gets it.
        candidates = [
            *((due_checks, check_range) for check_range in due_checks.ranges()),
            *self._new_tasks_for(peer, steal),
        ]
        for queue, (stage, lo, hi) in candidates[:STEAL_RANGES_MAX]:
            # Fill each slot for `GRANT_S`, or with one task while the duration is unknown. With
            # tasks of 0.1 s, a slot takes 5, and a range of 2 tasks uses up 0.4 of `free_slots`.
            tasks_per_slot = max(1.0, GRANT_S / (speculator.typical_s(stage) or GRANT_S))
            if free_slots > 0:
                ranges.append(
                    TaskRange(stage, lo, min(hi, lo + max(1, int(free_slots * tasks_per_slot))))
                )
                queue.remove(*ranges[-1])
                free_slots -= ranges[-1].size / tasks_per_slot
        if not ranges:
            # The speculator finds the overdue tasks. Those with an open ballot are left out,
            # because the validator picks their peers.
            overdue_ranges = speculator.copies(peer, steal.offer)
            overdue_ranges = [
                work
                for work in overdue_ranges
                if self._new_task_quota(peer, work.stage, steal.slots)
            ]
            ranges = [
                TaskRange(stage, *part)
                for stage, lo, hi in overdue_ranges
                for part in self._validator.open[stage].gaps(lo, hi)
            ]
        self._idle_helpers.pop(peer, None)
        if not ranges and len(self._idle_helpers) < limits.SEEKING_MAX:
            self._idle_helpers[peer] = steal
        return ranges

    def put_back(self, works: list[TaskRange]) -> None:
        """Requeue tasks that a helper did not get after all. A check goes back into the queue of
        the peer that was chosen for it.
        """
        for stage, lo, hi in works:
            if stage in self._scheduler.ledger:
                # The checks, one by one, because each may have a different checker.
                for task in RangeSet(self._validator.open[stage].intersect(lo, hi)).indexes():
                    self._leader_queue.remove(stage, task, task + 1)
                    if checker := self._validator.ballots[stage][task].checker:
                        self._validator.due[checker].push(TaskRange(stage, task, task + 1))
                # The other tasks are new, and return to the leader's queue.
                for part in self._validator.open[stage].gaps(lo, hi):
                    self._scheduler.run_again(TaskRange(stage, *part))

    def _new_tasks_for(self, peer: PeerId, steal: Steal) -> Iterator[tuple[TaskQueue, TaskRange]]:
        """Yield the ranges of new tasks that the peer may start, each with its queue."""
        for stage in self._leader_queue.stages():
            if steal.offer.covers(self._scheduler.ledger.stage(stage).options.needs):
                # `claims.total` counts the tasks that the helper holds already. It gets at most
                # half of the stage's queue, so that others get some too.
                spare_capacity = AHEAD_TASKS_MAX - self._scheduler.claims.total(peer)
                count = min(
                    self._new_task_quota(peer, stage, steal.slots),
                    spare_capacity,
                    (self._leader_queue.count(stage) + 1) // 2,
                )
                # A queued task with an open ballot is one of the leader's checks, and not new.
                new_ranges = (
                    part
                    for queued_range in self._leader_queue.of(stage)
                    for part in self._validator.open[stage].gaps(*queued_range)
                )
                for lo, hi in new_ranges:
                    if count <= 0:
                        break
                    yield self._leader_queue, TaskRange(stage, lo, min(hi, lo + count))
                    count -= hi - lo

    def hand_out(self) -> None:
        """Queue the leader's own checks, and notify each idle helper for which there is work."""
        runner = self._scheduler.runner
        due_checks = self._validator.due
        # A task whose results differ is disputed. The leader's workers must run it as a *probe*,
        # which watches whether it reads the clock, random numbers and the like (see `decision.py`).
        for stage, tasks in self._validator.disputed.items():
            if stage in runner.store.stages:
                runner.store.stages[stage].probed = tasks
        runner.push(due_checks.pop(self._scheduler.me, TaskQueue()).ranges(), head=True)
        for peer, steal in list(self._idle_helpers.items()):
            if due_checks[peer] or any(self._new_tasks_for(peer, steal)):
                del self._idle_helpers[peer]
                self._wake_peer(peer)

    def sweep(self, now_s: float, installing: bool) -> str:
        """Return a sentence about the machines that the job lacks, or "" if it lacks none.

        Call this once per heartbeat. A lasting shortage of machines is reported to the user, and
        finally fails the job. While `installing` is True, the duration of the shortage is reset to
        zero. It is True while a helper installs the job's packages, or a helper or the leader is
        resting, as after `grid pause`.
        """
        self.verifier.sweep()
        shortage = next(self._shortages(), "")
        if not shortage or installing:
            self._shortage_since_s = now_s
        elif now_s - self._shortage_since_s > self._wait_s:
            self.verifier.findings.fail(
                f"{shortage}. Add such a machine, or submit with --verify none"
            )
        elif now_s - self._shortage_since_s > PATIENCE_S:
            self.verifier.findings.tell(
                shortage,
                f"{shortage}; waiting up to {self._wait_s:g} s for one. "
                "Add such a machine, or submit with --verify none",
            )
        return shortage

    def _shortages(self) -> Iterator[str]:
        """Yield a sentence for each stage without a suitable machine. Report overdue checks."""
        for stage in list(self._scheduler.ledger.live):
            ballots = self._validator.ballots.setdefault(stage.index, {}).values()
            # `able` maps each peer that can run the stage's tasks to its owner. `capable_peers` is
            # thus None if no task is queued, and {} if no peer can run the queued ones.
            capable_peers = (
                self.verifier.conditions(stage).able
                if self._leader_queue.count(stage.index)
                else None
            )
            if why := self.verifier.why_own(stage):
                # Only the leader or a machine of the job's owner will do, and none of them can.
                if capable_peers is not None and not any(map(self.verifier.is_own, capable_peers)):
                    yield (
                        f"tasks of {stage.name} {why}, "
                        "so --verify needs a machine of yours that can run them"
                    )
            elif any(ballot.checker is None and not ballot.decision for ballot in ballots):
                # A result needs a check, but the validator has found no peer to make it.
                yield (
                    f"too few owners: results of {stage.name} can't be verified "
                    "without a machine of another owner"
                )
            elif capable_peers == {} and self.verifier.findings.trust.quarantined:
                yield f"tasks of {stage.name} need a machine that isn't quarantined"
            elif any(len(ballot.asked) > UNANSWERED_MAX for ballot in ballots):
                self.verifier.findings.tell(
                    f"late {stage.name}",
                    f"some results of {stage.name} are still waiting for a check, "
                    "because the machines that were asked have not answered. The job goes on "
                    "waiting. To check those machines, type: grid status",
                )


class _LeaderQueue(TaskQueue):
    """The leader's task queue, in which `choose` decides which tasks the local workers get."""

    def __init__(self, choose: Callable[[int, int], Range | None]) -> None:
        super().__init__()
        self._choose = choose

    def take_head(self, count_of: Callable[[int], int]) -> TaskRange | None:
        for stage in self.stages():
            if (count := count_of(stage)) > 0 and (chosen := self._choose(stage, count)):
                self.remove(stage, *chosen)
                return TaskRange(stage, *chosen)
        return None
