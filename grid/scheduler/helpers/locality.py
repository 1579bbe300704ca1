"""Chooses tasks for a peer so that tasks run where their large inputs already are.

The job's leader uses this module, through `placement.py`, for tasks that read large blobs. The
method is delay scheduling (Zaharia et al., 2010): a peer may be left idle for a short time if
another peer has the data.

- A peer first gets the tasks for which no other peer has significantly more of the input. Next, it
  gets the tasks that read little data.
- A peer gets any other task in only two cases. In the first, moving the data is faster than waiting
  for a peer that has it. In the second, the peer has already been idle for as long as the move
  would take. The second case ensures that no task waits forever.
- No data is moved for a peer that could run other tasks instead, for up to `DELAY_S_MAX`.
- Small input files are bundled into blobs called *packs*. A task that reads such a file prefers the
  peers that hold its pack, because another peer would fetch the whole pack. It never makes a peer
  wait.
- This module places a task (chooses a peer for it) only once. If the task returns to the queue
  because it was lost or late, any peer may run it.

For example, all queued tasks read 500 MB each that only peer A has, and moving that takes 5 s. Peer
B asks for work. If the last task would wait 20 s for A, B gets it at once. If it would wait only
2 s, B gets nothing. Should tasks still be queued after B has been idle for 5 s, B gets one then.

This module does no I/O, and takes the time as an argument.
"""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from dht.core.identity import PeerId
from grid.ipc.ranges import Range, RangeSet
from grid.protocol.codec import SizedBlob

MOVE_BYTES_MIN: Final = 1 << 20
"""Inputs smaller than this do not affect where a task runs, because moving them is as fast as
handing the task to another peer.
"""
DELAY_S_MAX: Final = 10.0
"""A peer waits for at most this long before it gets a task whose data is elsewhere. The limit is
needed because the network may be faster than it was measured to be, or the peer with the data may
be stuck.
"""
RECHECK_S: Final = 0.2
"""A peer that is refused because it could run other tasks may not get those either. It is therefore
offered tasks again after this time.
"""
SHARERS_MAX: Final = 64
"""If more tasks read the whole of one blob of input files, every peer may as well fetch it."""
COMPARED_MAX: Final = 32
"""If data has to be moved, this many tasks from the queue's end are compared to find the cheapest.
"""
READS_MAX: Final = 1 << 18
"""The maximum number of `Read` records that are remembered for one job. They take about 50 MB.
Further tasks run on any free peer, wherever their data is.
"""
Holders = Callable[[bytes], Sequence[PeerId]]


class Read(NamedTuple):
    """A task's intention to read `size` bytes of a blob."""

    task: int
    blob: bytes
    size: int
    whole: bool
    """True if the peer fetches the whole blob, and keeps it for its later tasks."""
    is_input: bool = False
    """True if the blob is a pack of input files that only a few peers have."""


class Choice(NamedTuple):
    """The chosen tasks [lo, hi)."""

    lo: int
    hi: int
    move_s: float = 0.0
    """The time needed to move the first task's data from the chosen peer to another peer."""


class _Task(NamedTuple):
    reads: list[SizedBlob]
    """Each blob that the task reads, with the bytes that the task is charged for it."""
    declared_s: float
    """The time at which `declare` learned of the task."""


@dataclass(slots=True)
class _Stage:
    """A stage's tasks that prefer some peers. Any task that is not recorded may run anywhere."""

    tasks: dict[int, _Task] = field(default_factory=dict)
    """The tasks that read large blobs and are not placed yet, by number."""
    unplaced: RangeSet = field(default_factory=RangeSet)
    """The keys of `tasks`, as ranges."""
    best_on: dict[PeerId, RangeSet] = field(default_factory=dict)
    """Maps each peer to the tasks for which no other peer has significantly more of the input."""
    idle_since_s: dict[PeerId, float] = field(default_factory=dict)
    """The time since which each peer has asked for tasks without getting any."""


class Locality:
    """Tracks those tasks of one job that run faster on some peers than on others.

    `stage in locality` is True if the stage has such tasks. `holders` returns the peers that have a
    blob or are going to keep it, and `bytes_per_s` returns the speed at which blobs move.
    """

    def __init__(self, holders: Holders, bytes_per_s: Callable[[], float]) -> None:
        self.retry_s = math.inf
        """A peer that was refused a task gets it after waiting long enough. This is the earliest
        time at which such a wait ends. The caller resets this to infinity after it has offered the
        tasks again.
        """
        self._holders = holders
        self._bytes_per_s = bytes_per_s
        self._stages: dict[int, _Stage] = {}
        self._read_count = 0
        """The total length of the `reads` of all recorded tasks, which `READS_MAX` limits."""

    def __contains__(self, stage: int) -> bool:
        return stage in self._stages

    def stages(self) -> list[int]:
        """Return the stages that have unplaced tasks with large inputs."""
        return list(self._stages)

    def declare(self, index: int, reads: Sequence[Read], now_s: float) -> None:
        """Note which blobs the new tasks of stage `index` will read.

        If several tasks read the whole of one blob, the blob is moved only once, so each task is
        charged an equal share of its size.
        """
        readers = Counter(read.blob for read in reads if read.whole)
        reads_by_task: dict[int, list[SizedBlob]] = {}
        for task, blob, size, whole, _ in reads:
            reads_by_task.setdefault(task, []).append(
                (blob, size // readers[blob] if whole else size)
            )
        # These tasks prefer the holders of their packs, however little they read.
        input_file_tasks = {
            read.task for read in reads if read.is_input and readers[read.blob] <= SHARERS_MAX
        }
        holders = functools.cache(self._holders)
        for task, task_reads in reads_by_task.items():
            is_small = (
                sum(size for _, size in task_reads) < MOVE_BYTES_MIN
                and task not in input_file_tasks
            )
            if is_small or self._read_count + len(task_reads) > READS_MAX:
                continue
            self._read_count += len(task_reads)
            stage = self._stages.setdefault(index, _Stage())
            stage.tasks[task] = _Task(task_reads, now_s)
            stage.unplaced.add(task, task + 1)
            # The task is best on each peer that has about as much of its input as any other.
            bytes_by_peer = self._held_bytes(stage.tasks[task], holders)
            most_bytes = max(bytes_by_peer.values(), default=0)
            for peer, size in bytes_by_peer.items():
                if most_bytes - size < MOVE_BYTES_MIN:
                    stage.best_on.setdefault(peer, RangeSet()).add(task, task + 1)

    def wants(self, peer: PeerId) -> bool:
        """Return True if this peer is among the best places for some task."""
        return any(stage.best_on.get(peer) for stage in self._stages.values())

    def choose(
        self,
        peer: PeerId,
        index: int,
        queued: RangeSet,
        count: int,
        able: Container[PeerId],
        wait_s: float,
        now_s: float,
        has_other_work: bool = False,
    ) -> Choice | None:
        """Return up to `count` of a stage's queued tasks for a peer, or None if the peer should
        wait.

        `able` holds the peers that can run the stage. `wait_s` estimates how long the last queued
        task would wait before it starts, if only the other peers took tasks. `has_other_work` says
        that the peer could steal tasks of another stage, which need no data.
        """
        stage = self._stages[index]
        # In order of preference: tasks whose data is on this peer, tasks that may run anywhere, and
        # one task whose data must be moved.
        local_ranges = (
            part for tasks in stage.best_on.get(peer, ()) for part in queued.intersect(*tasks)
        )
        # `gaps` yields the queued tasks that are not in `unplaced`, and so prefer no peer.
        anywhere_ranges = (part for tasks in queued for part in stage.unplaced.gaps(*tasks))
        chosen_range = (
            next(local_ranges, None)
            or next(anywhere_ranges, None)
            or self._task_worth_moving(peer, stage, queued, able, wait_s, now_s, has_other_work)
        )
        if chosen_range is None:
            return None
        lo = chosen_range[0]
        hi = min(chosen_range[1], chosen_range[0] + count)
        move_s = self._move_s(self._held_bytes(stage.tasks[lo])[peer]) if lo in stage.tasks else 0.0
        stage.idle_since_s.pop(peer, None)
        self.forget(index, lo, hi)
        return Choice(lo, hi, move_s)

    def _task_worth_moving(
        self,
        peer: PeerId,
        stage: _Stage,
        queued: RangeSet,
        able: Container[PeerId],
        wait_s: float,
        now_s: float,
        has_other_work: bool,
    ) -> Range | None:
        """Return one task whose data is worth moving to this peer, or None.

        `choose` calls this only if every queued task prefers other peers. Two tasks are considered:

        1. Among the last `COMPARED_MAX` in the queue, the one that needs the least data moved. It
           would otherwise wait for about `wait_s`. It may need none, if this peer has got a copy of
           its data since the task was declared.
        2. The first in the queue, which has waited longest, but is about to start elsewhere.

        If both are refused, `retry_s` is lowered to the time at which the answer may change.
        """

        def lacking_bytes(number: int) -> int:
            """Return how much more of a task's input the best able peer has than this one."""
            bytes_by_peer = self._held_bytes(stage.tasks[number])
            return (
                max((size for holder, size in bytes_by_peer.items() if holder in able), default=0)
                - bytes_by_peer[peer]
            )

        from_queue_end = (
            number for lo, hi in reversed(queued) for number in reversed(range(lo, hi))
        )
        cheapest_task = min(islice(from_queue_end, COMPARED_MAX), key=lacking_bytes)
        # `queue_wait_s` is the time for which the candidate would otherwise stay in the queue.
        for number, queue_wait_s in (cheapest_task, wait_s), (next(iter(queued))[0], 0.0):
            task = stage.tasks[number]
            move_bytes = lacking_bytes(number)
            # Move no data for a peer that has something else to do, unless the task is overdue.
            if (
                move_bytes >= MOVE_BYTES_MIN
                and has_other_work
                and now_s < task.declared_s + DELAY_S_MAX
            ):
                self.retry_s = min(self.retry_s, now_s + RECHECK_S)
                continue
            # At `due_s`, the peer will have been idle for as long as the move takes.
            due_s = max(stage.idle_since_s.setdefault(peer, now_s), task.declared_s) + self._move_s(
                move_bytes
            )
            # Move the data if it is small, if that beats waiting in the queue, or if it is due.
            if (
                move_bytes < MOVE_BYTES_MIN
                or self._move_s(move_bytes) <= queue_wait_s
                or due_s <= now_s
            ):
                return number, number + 1
            self.retry_s = min(self.retry_s, due_s)
        return None

    def forget(self, index: int, lo: int, hi: int) -> None:
        """Forget tasks [lo, hi), which have been placed, finished or cancelled."""
        stage = self._stages.get(index)
        if stage is None:
            return
        for part in stage.unplaced.remove(lo, hi):
            self._read_count -= sum(len(stage.tasks.pop(task).reads) for task in range(*part))
            for ranges in stage.best_on.values():
                ranges.remove(*part)
        if not stage.tasks:
            del self._stages[index]

    def _held_bytes(self, task: _Task, holders: Holders | None = None) -> Counter[PeerId]:
        """Return how many bytes of a task's input each peer has."""
        held: Counter[PeerId] = Counter()
        for blob, size in task.reads:
            for peer in (holders or self._holders)(blob):
                held[peer] += size
        return held

    def _move_s(self, size: int) -> float:
        """Return the estimated time to move `size` bytes, but no more than `DELAY_S_MAX`."""
        return min(DELAY_S_MAX, size / self._bytes_per_s())
