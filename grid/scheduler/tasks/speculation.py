"""Second copies of late tasks, so that a slow, paused or half-dead peer holds nothing up.

Whoever has an idle slot when nothing else is left of a stage runs what has been late for longest.
Rules, after MapReduce's backup tasks:
- tasks are late when their peer should have finished them twice over: all it holds, if it finishes
  nothing at all; the last ones, which its slots all run at once, each by itself;
- tasks that are done, and whose results are on their way, are not late. But over a slow link that
  may take longer than running them once more: the leader's own idle slots do so with those that
  would come last;
- a task runs at two peers at most, and at the leader: two helpers may both still wait for the
  arguments, which the leader has. One that waits for tasks of its own is never copied, nor one of
  an impure stage;
- the first result counts. The other peer hears so at its next heartbeat.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from statistics import median
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.identity import PeerId
from grid.protocol import limits
from grid.protocol.ranges import RangeSet, TaskRange

if TYPE_CHECKING:
    from grid.scheduler.ledger import Ledger
    from grid.scheduler.tasks.claims import ClaimTable
    from grid.worker.runner import TaskRunner

SLOWNESS: Final = 2.0
"""Times the median before a task counts as late: tasks of one stage seldom differ by more."""
LATE_S: Final = 2 * limits.HEARTBEAT_S
"""Nothing is late before: a peer says once per heartbeat what it holds."""
SAMPLES_MAX: Final = 65
"""Latest reports of a stage whose median counts."""
SILENT_HEARTBEATS: Final = 2.5
"""A peer that missed two may be stopped; its claims stand until LEASE_S."""
ALL: Final = -1


class Arrival(NamedTuple):
    """Tasks whose results a peer is sending, and in how many seconds they will be here."""

    work: TaskRange
    peer: PeerId
    after_s: float


class Speculator:
    """One job's. slots_of: how many tasks a peer runs at a time."""

    def __init__(
        self,
        me: PeerId,
        ledger: Ledger,
        claims: ClaimTable,
        runner: TaskRunner,
        slots_of: Callable[[PeerId], int],
    ) -> None:
        self._me = me
        self._ledger = ledger
        self._claims = claims
        self._runner = runner
        self._slots_of = slots_of
        self._durations: dict[int, deque[float]] = {}  # seconds per task, by stage
        # Since when a task runs at a peer (by peer, stage and task), or a peer has finished nothing
        # of all that it holds (by peer, ALL, ALL).
        self._since_s: dict[tuple[PeerId, int, int], float] = {}
        self._late: list[tuple[float, PeerId, TaskRange]] = []
        self._slow: list[tuple[float, PeerId, TaskRange]] = []
        """For the leader alone: another helper's results would come over the same link, or two
        helpers have the task."""
        self._stalled: set[PeerId] = set()

    def finished(self, peer: PeerId, stage: int, tasks: int, elapsed_us: int) -> None:
        """A peer reported tasks done, new or not."""
        if stage not in self._durations:
            self._durations[stage] = deque(maxlen=SAMPLES_MAX)
        self._durations[stage].append(elapsed_us / 1e6 / tasks)
        self._since_s.pop((peer, ALL, ALL), None)

    def sweep(self, now_s: float, arrivals: Sequence[Arrival] = ()) -> bool:
        """Called once per heartbeat: look for late tasks. Return whether there are any."""
        stages = {stage.index: stage for stage in self._ledger.live if stage.options.pure}
        for index in [index for index in self._durations if index not in stages]:
            del self._durations[index]
        late_s = {
            index: max(LATE_S, SLOWNESS * self._duration_s(index)) for index in self._durations
        }
        holdings = [(peer, self._claims.table(peer)) for peer in self._claims.peers()]
        holdings.append((self._me, self._runner.held()))
        since_s: dict[tuple[PeerId, int, int], float] = {}
        late: list[tuple[float, PeerId, TaskRange]] = []
        self._stalled = set()
        for peer, held in holdings:
            for index, ranges in held.items():
                if index not in stages:
                    continue
                running = ranges.count <= self._slots_of(peer)
                for lo, hi in (
                    [(task, task + 1) for task in ranges.indexes()] if running else ranges
                ):
                    key = (peer, index, lo) if running else (peer, ALL, ALL)
                    since_s[key] = self._since_s.get(key, now_s)
                    if index in late_s and now_s - since_s[key] > late_s[index]:
                        late.append((since_s[key], peer, TaskRange(index, lo, hi)))
                        if not running:
                            self._stalled.add(peer)
        self._since_s = since_s
        late = [each for each in sorted(late) if not self._runner.queue.count(each[2].stage)]
        # a replay may not be so far yet
        late = [each for each in late if each[2].lo < stages[each[2].stage].declared]
        self._slow = self._slower_than_here(
            [each for each in arrivals if each.work.stage in late_s]
        )
        never = self._never([table for _, table in holdings]) if late else {}
        for index, lo, hi in (each.work for each in arrivals if late):
            never[index].add(lo, hi)
        self._late = [
            (since, peer, TaskRange(index, *rest))
            for since, peer, (index, lo, hi) in late
            for part in never[index].gaps(lo, min(hi, stages[index].declared))
            for rest in stages[index].settled.gaps(*part)
        ]
        if late:
            self._slow += self._held_twice(late, never, arrivals)
        return self.late

    @property
    def late(self) -> bool:
        """Whether there is anything to run a second time."""
        return bool(self._late or self._slow)

    def _slower_than_here(
        self, arrivals: Sequence[Arrival]
    ) -> list[tuple[float, PeerId, TaskRange]]:
        """Return results that take longer to get here than to make here, the last ones first."""
        # two peers may be sending the same
        first = {each.work: each for each in reversed(arrivals)}
        slow = [each for each in first.values() if each.after_s > self._duration_s(each.work.stage)]
        mine, nothing = self._runner.held() if slow else {}, RangeSet()
        return [
            (each.after_s, each.peer, TaskRange(index, *part))
            for each in sorted(slow, key=lambda each: -each.after_s)
            for index, lo, hi in [each.work]
            for part in mine.get(index, nothing).gaps(lo, hi)
        ]

    def _held_twice(
        self,
        late: Sequence[tuple[float, PeerId, TaskRange]],
        never: Mapping[int, RangeSet],
        arrivals: Sequence[Arrival],
    ) -> Iterator[tuple[float, PeerId, TaskRange]]:
        """Yield late tasks that are not to be copied only because two helpers have them."""
        barred = self._never([])  # those that wait for tasks of their own
        for index, ranges in self._runner.held().items():
            barred[index].update(ranges)
        for index, lo, hi in (each.work for each in arrivals):
            barred[index].add(lo, hi)
        for since, peer, (index, lo, hi) in late:
            stage = self._ledger.stage(index)
            barred[index].update(stage.settled.intersect(lo, hi))
            for part in never[index].intersect(lo, min(hi, stage.declared)):
                for rest in barred[index].add(*part):  # once, though both helpers are late with it
                    yield since, peer, TaskRange(index, *rest)

    def _never(self, tables: Iterable[Mapping[int, RangeSet]]) -> defaultdict[int, RangeSet]:
        """Return what is not to be copied: tasks that two peers have, or that wait for their
        own.
        """
        never: defaultdict[int, RangeSet] = defaultdict(RangeSet)
        seen: defaultdict[int, RangeSet] = defaultdict(RangeSet)
        for stage in self._ledger.live:
            if stage.parent is not None:
                never[stage.parent[0]].add(stage.parent[1], stage.parent[1] + 1)
        for table in tables:
            for index, ranges in table.items():
                for part in ranges:
                    never[index].update(seen[index].intersect(*part))
                    seen[index].add(*part)
        return never

    def copies(
        self, peer: PeerId, tags: frozenset[str], memory_bytes: int, slots: int
    ) -> list[TaskRange]:
        """Return late tasks for a peer with idle slots: one for each, or what it does in two
        heartbeats."""
        free = float(slots)
        found: list[TaskRange] = []
        for waiting in (self._slow, self._late) if peer == self._me else (self._late,):
            rest: list[tuple[float, PeerId, TaskRange]] = []
            for since_s, holder, (index, lo, hi) in waiting:
                cut = lo
                if (
                    free > 0
                    and holder != peer
                    and self._ledger.stage(index).options.fits(tags, memory_bytes)
                ):
                    per_slot = max(1.0, 2 * limits.HEARTBEAT_S / self._duration_s(index))
                    cut = min(hi, lo + max(1, int(free * per_slot)))
                    free -= (cut - lo) / per_slot
                    found.append(TaskRange(index, lo, cut))
                if cut < hi:
                    rest.append((since_s, holder, TaskRange(index, cut, hi)))
            waiting[:] = rest
        return found

    def suspect(self, peer: PeerId) -> bool:
        """Return whether the peer is silent or finishes nothing: it may not answer a request."""
        silent_s = self._claims.silent_s(peer, trio.current_time())
        return peer in self._stalled or silent_s > SILENT_HEARTBEATS * self._claims.interval_s

    def typical_s(self, stage: int) -> float:
        """Return how long a task of the stage takes, wherever it runs; 0 if that isn't known."""
        return self._duration_s(stage) if stage in self._durations else 0.0

    def _duration_s(self, stage: int) -> float:
        """Return the median of the stage's tasks."""
        return max(median(self._durations[stage]), 1e-6)
