"""Counts the runs that tasks lose with their machine, for `grid.context().attempt`.

A machine that is lost may hold a million tasks, of which it had started only a few. Helpers (the
peers that run tasks for the leader) don't say which ones, since a message for each start would slow
short tasks down. But workers take tasks from the head of the queue, so the leader assumes that a
helper has started as many of each stage's first tasks as it runs at once.

The count must survive the leader too, so the long tasks that are running are noted in the job's
log, at most once per heartbeat. A lost run is no failure, and uses up none of the task's retries.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from dht.core.identity import PeerId
from grid.ipc.ranges import TaskRange
from grid.protocol import codec, limits

if TYPE_CHECKING:
    from grid.scheduler.ledger import Ledger
    from grid.scheduler.recorder import Recorder
    from grid.scheduler.tasks.claims import ClaimTable
    from grid.worker.runner import TaskRunner

NOTE: Final = "running"
NOTED_MAX: Final = 1_024
"""The number of running tasks that the log lists. This keeps a note below 32 KB."""

Task = tuple[int, int]
Run = tuple[bytes, int, int, int]
"""A run in the log: its machine, its stage, its task, and its attempt."""


class _Dispatcher(Protocol):
    me: PeerId
    ledger: Ledger
    claims: ClaimTable
    recorder: Recorder
    runner: TaskRunner


class Reruns:
    """Knows which machine has started which tasks of one job."""

    def __init__(self, scheduler: _Dispatcher) -> None:
        self.width_of: Callable[[PeerId], int] = lambda peer: 1
        """A function that returns the number of tasks that a helper runs at once."""
        self._scheduler = scheduler
        self._started: dict[bytes, dict[Task, int]] = {}
        """The attempt of each task that a machine has started. A lost machine stays in this table
        until its tasks are queued again.
        """
        self._inherited: dict[int, dict[int, int]] = {}
        """The attempts of the runs that an earlier leader has noted, by stage and task."""
        self._noted: list[Run] = []

    def inherit(self, notes: Mapping[str, bytes]) -> None:
        """Take over the runs in the log's notes. Any further run of these tasks is a rerun."""
        with contextlib.suppress(codec.CodecError):
            self._noted = codec.decode(notes[NOTE], list[Run]) if NOTE in notes else []
        for peer, stage, task, attempt in self._noted:
            attempts = self._inherited.setdefault(stage, {})
            attempts[task] = max(attempt, attempts.get(task, 0))
            if peer != self._scheduler.me:
                self._started.setdefault(peer, {})[stage, task] = attempt

    def opened(self, stage: int) -> None:
        """Count the inherited runs of a stage that the replayed script has opened again."""
        for task, attempt in self._inherited.pop(stage, {}).items():
            self._count(stage, task, attempt)

    def look(self, peer: PeerId) -> None:
        """Note which tasks a machine is running. Call this before its claims are dropped."""
        scheduler = self._scheduler
        if not scheduler.runner.counts_reruns:
            return
        if peer == scheduler.me:
            running = (worker.running for worker in scheduler.runner.workers)
            tasks = [(bundle.stage, bundle.at) for bundle in running if bundle is not None]
        else:
            tasks = [
                (stage, task)
                for stage, ranges in scheduler.claims.table(peer).items()
                for task in itertools.islice(ranges.indexes(), self.width_of(peer))
            ]
        stages = scheduler.runner.store.stages
        # A task that has left a helper's claims stays listed, because it may have been given back.
        kept = {} if peer == scheduler.me else self._started.get(peer, {})
        self._started[peer] = kept | {
            task: kept.get(task, stages[task[0]].attempts.get(task[1], 0))
            for task in tasks
            if task[0] in stages
        }

    def lost(self, works: Iterable[TaskRange]) -> None:
        """Count a run for each started task in `works`, which are about to be queued again."""
        for work in works:
            for started in self._started.values():
                for task in [
                    t for t in started if t[0] == work.stage and work.lo <= t[1] < work.hi
                ]:
                    self._count(*task, started.pop(task))

    def failed(self, peer: PeerId, task: Task) -> None:
        """Forget a run that has failed, since the ledger counts it."""
        self._started.get(peer, {}).pop(task, None)

    def granted(self, peer: PeerId, works: Sequence[TaskRange]) -> None:
        """Forget a helper's earlier runs of the tasks that it is given again."""
        for stage, task in list(self._started.get(peer, ())):
            if any(work.stage == stage and work.lo <= task < work.hi for work in works):
                del self._started[peer][stage, task]

    def _count(self, index: int, task: int, attempt: int) -> None:
        """Make sure that the task's next run has a higher number than `attempt`."""
        ledger = self._scheduler.ledger
        stage, missing = ledger.stage(index), attempt + 1 - ledger.attempt(index, task)
        if missing > 0 and task not in stage.settled:
            stage.reruns[task] = stage.reruns.get(task, 0) + missing
            self._scheduler.runner.store.stages[index].attempts[task] = attempt + 1

    def sweep(self) -> None:
        """Look at all machines, and note the long tasks in the log if they have changed."""
        scheduler = self._scheduler
        for peer in (scheduler.me, *scheduler.claims.peers()):
            self.look(peer)
        self._started = {
            peer: unsettled
            for peer, started in self._started.items()
            if (unsettled := {task: n for task, n in started.items() if self._is_open(*task)})
        }
        if not scheduler.recorder.keeps:
            return
        runs = [
            (peer, *task, attempt)
            for peer, started in self._started.items()
            for task, attempt in started.items()
            if self._is_long(task[0])
        ][:NOTED_MAX]
        # A finished task may stay in the note, because a replay doesn't run it again.
        if not set(runs) <= set(self._noted):
            self._noted = runs
            scheduler.recorder.note(NOTE, codec.encode(runs))

    def _is_open(self, stage: int, task: int) -> bool:
        ledger = self._scheduler.ledger
        return (
            task not in ledger.stage(stage).settled if stage in ledger else stage in self._inherited
        )

    def _is_long(self, stage: int) -> bool:
        known = self._scheduler.runner.store.stages.get(stage)
        return known is None or (known.pace.per_task_s or limits.HEARTBEAT_S) >= limits.HEARTBEAT_S
