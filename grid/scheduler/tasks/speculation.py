"""Finds late tasks to start a second time, so that a slow or paused peer does not hold up a job.

This is speculative execution, like MapReduce's backup tasks, and it runs on the job's leader. A
*slot* is a peer's capacity for one task. A peer *holds* the tasks that it has been given and has
not finished, whether they are running or waiting in its queue. Once the leader has no queued tasks
of a stage left, peers with idle slots run copies of the stage's late tasks. The first result
counts, and a peer that still has the task is asked to drop it at its next heartbeat.

For example, tasks take 10 s, and a peer with one slot holds tasks 7, 8 and 9 but is stuck on 7.
After 20 s, all three are late. Idle slots get copies of 8 and 9 first, and then one of 7. Task 7
comes last and gets a slot to itself, because it may be slow on any machine.

A task is late after twice the median duration of its stage. The timer depends on its holder:

- If a peer holds no more tasks than it has slots, all are running, and each has its own timer.
- If it holds more, they share one timer, which restarts whenever the peer finishes a task.

At each heartbeat, `sweep` rebuilds two lists of candidates, from which `copies` serves idle peers:

- `_late` has the late tasks that only one peer holds. Any other peer may copy them.
- `_leader_only` has the tasks that only the leader may copy, which are of two kinds. One is a
  finished task whose result takes longer to download than to compute again. The other is a late
  task that two other peers hold. Both may be waiting for arguments that the leader already has.

A task thus runs on at most two peers besides the leader. A task with side effects (`pure=False`) is
never copied, and neither is a task that waits for other tasks that it has started.

Tasks are handled as ranges: `TaskRange(index, lo, hi)` is the tasks [lo, hi) of the stage `index`.
In a `RangeSet`, `intersect(lo, hi)` gives the parts of a range in the set, and `gaps` the others.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from statistics import median
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet, StageTasks, TaskRange
from grid.protocol import limits
from grid.protocol.resources import Resources
from grid.scheduler.tasks.reruns import Run
from grid.worker.task_queue import by_stage

if TYPE_CHECKING:
    from grid.scheduler.ledger import Ledger
    from grid.scheduler.tasks.claims import ClaimTable
    from grid.worker.runner import TaskRunner

SLOWNESS: Final = 2.0
"""A task is late after this multiple of its stage's median duration. The durations within a stage
seldom differ by a larger factor.
"""
LATE_S: Final = 2 * limits.HEARTBEAT_S
"""No task is late sooner than this, because peers report their tasks only once per heartbeat."""
SAMPLES_MAX: Final = 65
"""A stage's median duration is computed from this many of the latest reported durations."""
SILENT_HEARTBEATS: Final = 2.5
"""A peer that is silent for this many heartbeat intervals has missed two heartbeats. It may be
paused, even though the leader has not yet reassigned its tasks.
"""
ALL: Final = -1
"""The sentinel for the stage and the task in a key of `Speculator._since_s`. Such a key times a
whole peer instead of a single task.
"""


Timed = Callable[[PeerId, int, float, float], None]
"""Takes a peer, a stage, the seconds for one task there, and the bytes to download for it."""


class Late(NamedTuple):
    """Tasks that are candidates for copying, and the peer that holds them."""

    since_s: float
    """The time at which their timer started. For a slow download, it is `Arrival.after_s`."""
    holder: PeerId
    work: TaskRange


class Arrival(NamedTuple):
    """Tasks whose results `peer` is sending, and the estimated seconds until they have arrived."""

    work: TaskRange
    peer: PeerId
    after_s: float


class Speculator:
    """Finds the late tasks of one job.

    `ledger` has the state of the job's stages. `claims` has the tasks that each other peer holds,
    as of its last heartbeat, and `runner` has the leader's own. `slots_of` returns how many tasks a
    peer runs at a time.
    """

    def __init__(
        self,
        me: PeerId,
        ledger: Ledger,
        claims: ClaimTable,
        runner: TaskRunner,
        slots_of: Callable[[PeerId], int],
        on_timed: Timed = lambda peer, stage, task_s, size: None,
    ) -> None:
        """`on_timed` feeds the forecast of each machine's speed. It is called for the leader's own
        results, and for running tasks that get a copy.
        """
        self._on_timed = on_timed
        self._me = me
        self._ledger = ledger
        self._claims = claims
        self._runner = runner
        self._slots_of = slots_of
        self._durations: dict[int, deque[float]] = {}
        """The most recently reported seconds per task, by stage."""
        self._since_s: dict[tuple[PeerId, int, int], float] = {}
        """The time at which a task was first seen running, keyed by (peer, stage, task). For a peer
        with queued tasks, the key `(peer, ALL, ALL)` holds the time since which the peer has
        finished no task.
        """
        self._late: list[Late] = []
        """The late tasks that any peer may copy, oldest first."""
        self._leader_only: list[Late] = []
        """The tasks that only the leader may copy. Slow downloads come first, in task order, so
        that the script reads the results as early as on one machine. A copy on another peer might
        not help there, because its result would have to cross the network too.
        """
        self._running_by_peer: dict[PeerId, Sequence[Run]] = {}
        """The (stage, task, attempt) in each busy worker, as its peer has last reported them."""
        self._running_by_stage: StageTasks = {}
        """The same tasks by stage, as of the last sweep that found late tasks."""
        self._peers_being_copied: set[PeerId] = set()
        """The peers whose waiting tasks are being copied. Stealing those too would waste a slot."""

    def heard(self, peer: PeerId, running: Sequence[Run]) -> None:
        """Note the tasks that a peer's workers are running."""
        self._running_by_peer[peer] = running

    def running_on(self, peer: PeerId) -> Sequence[Run]:
        """Return the tasks that a peer's workers were running at its last heartbeat."""
        return self._running_by_peer.get(peer, ())

    def finished(self, peer: PeerId, stage: int, tasks: int, elapsed_us: int) -> None:
        """Note that a peer has run `tasks` tasks in `elapsed_us`, even if they were duplicates."""
        if stage not in self._durations:
            self._durations[stage] = deque(maxlen=SAMPLES_MAX)
        task_s = elapsed_us / 1e6 / tasks
        self._durations[stage].append(task_s)
        if peer == self._me:
            self._on_timed(peer, stage, task_s, 0)
        self._since_s.pop((peer, ALL, ALL), None)
        self._peers_being_copied.discard(peer)

    def sweep(self, now_s: float, arrivals: Sequence[Arrival] = ()) -> bool:
        """Look for late tasks, and return True if there are any. Call this once per heartbeat.

        `arrivals` has the finished tasks whose results the leader is still downloading.
        """
        # 1. Find each stage's time limit. Until a task has finished, a stage has no late tasks.
        # `stages` has the unfinished (`live`) stages whose tasks may run twice (`pure`), by index.
        stages = {stage.index: stage for stage in self._ledger.live if stage.options.pure}
        for index in [index for index in self._durations if index not in stages]:
            del self._durations[index]
        late_after_s = {
            index: max(LATE_S, SLOWNESS * self._duration_s(index)) for index in self._durations
        }
        # 2. List who holds what, as (peer, tasks by stage).
        holdings = [(peer, self._claims.table(peer)) for peer in self._claims.holders()]
        # A peer with no slots for this job is busy with other jobs. Its tasks are merely queued, so
        # idle peers are told to steal them instead of copying them.
        holdings = [(peer, held) for peer, held in holdings if self._slots_of(peer)]
        self._running_by_peer = {peer: self._running_by_peer.get(peer, ()) for peer, _ in holdings}
        # A peer in `_peers_being_copied` is passed over for stealing (see `suspect`). Remove it
        # from the set if it holds impure tasks, because stealing is the only way to move those.
        self._peers_being_copied &= {
            peer for peer, held in holdings if held.keys() <= stages.keys()
        }
        holdings.append((self._me, self._runner.held()))
        since_s: dict[tuple[PeerId, int, int], float] = {}
        late: list[Late] = []
        # 3. Time each task if the peer's tasks of that stage fit into its slots, and otherwise the
        # whole peer. `_since_s` is rebuilt, which drops the timers of tasks that have left a peer.
        for peer, held in holdings:
            for index, ranges in held.items():
                if index not in stages:
                    continue
                are_all_running = ranges.count <= self._slots_of(peer)
                timed_ranges = (
                    [(task, task + 1) for task in ranges.indexes()] if are_all_running else ranges
                )
                for lo, hi in timed_ranges:
                    key = (peer, index, lo) if are_all_running else (peer, ALL, ALL)
                    since_s[key] = self._since_s.get(key, now_s)
                    if index in late_after_s and now_s - since_s[key] > late_after_s[index]:
                        late.append(Late(since_s[key], peer, TaskRange(index, lo, hi)))
        self._since_s = since_s
        # 4. Remove the tasks that must not be copied. A stage with queued tasks needs no copies.
        late = [each for each in sorted(late) if not self._runner.queue.count(each.work.stage)]
        # After a change of leader, a peer may hold tasks that the restarted script has not created
        # again yet. Those can't be copied. `declared` is the number of tasks created so far.
        late = [each for each in late if each.work.lo < stages[each.work.stage].declared]
        self._leader_only = self._slower_than_here(
            [each for each in arrivals if each.work.stage in late_after_s]
        )
        # A task is uncopyable if it has a copy already, waits for its own calls, or has finished
        # and its result is on the way.
        uncopyable = self._not_to_copy([held for _, held in holdings]) if late else {}
        for index, lo, hi in (each.work for each in arrivals if late):
            uncopyable[index].add(lo, hi)
        # Cut each late range down to its copyable tasks that have arguments and no outcome yet.
        self._late = [
            Late(since, peer, TaskRange(index, *rest))
            for since, peer, (index, lo, hi) in late
            for part in uncopyable[index].gaps(lo, min(hi, stages[index].declared))
            for rest in stages[index].runnable(*part)
        ]
        # 5. Move the running tasks to the end, and offer the leader those that two others hold.
        if late:
            self._running_by_peer[self._me] = self._runner.running()
            runs = (run for running in self._running_by_peer.values() for run in running)
            self._running_by_stage = by_stage(
                ((stage, task, task + 1) for stage, task, _ in runs), {}
            )
            self._late = self._running_last(self._late)
            self._leader_only += self._running_last(self._held_twice(late, uncopyable, arrivals))
        return self.late

    def _running_last(self, late: Iterable[Late]) -> list[Late]:
        """Split off the tasks that workers are running, and move them to the end one by one."""
        waiting: list[Late] = []
        begun: list[Late] = []
        for since_s, peer, (index, lo, hi) in late:
            running_in_stage = self._running_by_stage.get(index, RangeSet())
            waiting += [
                Late(since_s, peer, TaskRange(index, *part))
                for part in running_in_stage.gaps(lo, hi)
            ]
            running = RangeSet(running_in_stage.intersect(lo, hi)).indexes()
            begun += [Late(since_s, peer, TaskRange(index, task, task + 1)) for task in running]
        return waiting + begun

    @property
    def late(self) -> bool:
        """True if some task should be started a second time."""
        return bool(self._late or self._leader_only)

    def _slower_than_here(self, arrivals: Sequence[Arrival]) -> list[Late]:
        """Return the tasks that the leader could rerun before their results arrive, in order."""
        # If two peers are sending the same results, only the earlier arrival matters. It is sorted
        # last, so that it overwrites the other.
        earliest_arrivals = {
            each.work: each for each in sorted(arrivals, key=lambda each: -each.after_s)
        }
        slow = [
            each
            for each in earliest_arrivals.values()
            if each.after_s > self._duration_s(each.work.stage)
        ]
        leader_tasks = self._runner.held() if slow else {}
        nothing = RangeSet()
        # Leave out the tasks that the leader is already running again.
        return [
            Late(each.after_s, each.peer, TaskRange(index, *part))
            for each in sorted(slow)
            for index, lo, hi in [each.work]
            for part in leader_tasks.get(index, nothing).gaps(lo, hi)
        ]

    def _held_twice(
        self,
        late: Sequence[Late],
        uncopyable: Mapping[int, RangeSet],
        arrivals: Sequence[Arrival],
    ) -> Iterator[Late]:
        """Yield the late tasks that two other peers already hold, and that the leader may copy."""
        # A task is in `uncopyable` for several reasons, of which we want only "held by two peers".
        # `excluded` collects the tasks with any other reason: they wait for their own calls (which
        # is all that `_not_to_copy([])` returns), the leader holds them, or their result is on the
        # way. It also gets those that have an outcome (`settled`) or lack arguments (`reserved`).
        excluded = self._not_to_copy([])
        for index, ranges in self._runner.held().items():
            excluded[index].update(ranges)
        for index, lo, hi in (each.work for each in arrivals):
            excluded[index].add(lo, hi)
        for since, peer, (index, lo, hi) in late:
            stage = self._ledger.stage(index)
            excluded[index].update(stage.settled.intersect(lo, hi))
            excluded[index].update(stage.reserved.intersect(lo, hi))
            for part in uncopyable[index].intersect(lo, min(hi, stage.declared)):
                # `add` returns only new parts, so a task is yielded only once even if it is late on
                # both peers.
                for rest in excluded[index].add(*part):
                    yield Late(since, peer, TaskRange(index, *rest))

    def _not_to_copy(
        self, held_per_peer: Iterable[Mapping[int, RangeSet]]
    ) -> defaultdict[int, RangeSet]:
        """Return the tasks that must not be copied, by stage.

        `held_per_peer` has each peer's tasks, by stage. A task must not be copied if two peers
        hold it, or if it is waiting for other tasks that it has started.
        """
        uncopyable: defaultdict[int, RangeSet] = defaultdict(RangeSet)
        seen: defaultdict[int, RangeSet] = defaultdict(RangeSet)
        # A stage's `parent` is the (stage, task) that opened it and is waiting for it.
        for stage in self._ledger.live:
            if stage.parent is not None:
                uncopyable[stage.parent[0]].add(stage.parent[1], stage.parent[1] + 1)
        for held in held_per_peer:
            for index, ranges in held.items():
                for part in ranges:
                    uncopyable[index].update(seen[index].intersect(*part))
                    seen[index].add(*part)
        return uncopyable

    def copies(self, peer: PeerId, offer: Resources) -> list[TaskRange]:
        """Remove and return late tasks for an idle peer to copy.

        The peer has `offer.cpus` idle slots, and only gets tasks whose needs its offer covers.
        Each slot gets one task, or as many short tasks as it can run in two heartbeats.
        """
        free_slots = float(offer.cpus)
        # The offer doesn't prove that a slot is idle, because a helper also offers its busy slots
        # shortly before its queue runs dry. So compare the tasks that it holds with its slots.
        is_idle = self._claims.total(peer) < max(1, self._slots_of(peer))
        copies: list[TaskRange] = []
        for candidates in (self._leader_only, self._late) if peer == self._me else (self._late,):
            remaining_candidates: list[Late] = []
            for since_s, holder, (index, lo, hi) in candidates:
                # The peer gets the tasks [lo, copy_end), and the rest remains a candidate.
                copy_end = lo
                has_room = free_slots > 0
                # Short tasks share a slot: it gets as many as it can run in two heartbeats.
                per_slot = max(1.0, 2 * limits.HEARTBEAT_S / self._duration_s(index))
                # A running task may be slow anywhere, so its copy needs a whole idle slot.
                if is_running := lo in self._running_by_stage.get(index, ()):
                    has_room = free_slots >= 1 and is_idle
                    per_slot = 1.0
                if (
                    has_room
                    and holder != peer
                    and offer.covers(self._ledger.stage(index).options.needs)
                ):
                    copy_end = min(hi, lo + max(1, int(free_slots * per_slot)))
                    free_slots -= (copy_end - lo) / per_slot
                    copies.append(TaskRange(index, lo, copy_end))
                    # Only a copy from `_late` shows that the holder itself is slow.
                    if candidates is self._late and not is_running:
                        self._peers_being_copied.add(holder)
                    elif candidates is self._late:
                        # If the copy wins, the holder drops the task and never reports a duration.
                        # Report the time that it will have spent by then, as a lower bound.
                        least_s = trio.current_time() - since_s + self._duration_s(index)
                        self._on_timed(holder, index, least_s, 0)
                if copy_end < hi:
                    rest = TaskRange(index, copy_end, hi)
                    remaining_candidates.append(Late(since_s, holder, rest))
            candidates[:] = remaining_candidates
        return copies

    def suspect(self, peer: PeerId) -> bool:
        """Return True if idle peers should not be sent to steal from this peer.

        That is so if it is silent, or if its waiting tasks are being copied.
        """
        silent_s = self._claims.silent_s(peer, trio.current_time())
        return (
            peer in self._peers_being_copied
            or silent_s > SILENT_HEARTBEATS * self._claims.interval_s
        )

    def typical_s(self, stage: int) -> float:
        """Return the median duration of the stage's tasks, or 0 if no task has finished."""
        return self._duration_s(stage) if stage in self._durations else 0.0

    def _duration_s(self, stage: int) -> float:
        """Return the median duration of the stage's tasks, which is never 0."""
        return max(median(self._durations[stage]), 1e-6)
