"""Which queued task a peer gets when tasks read large blobs: delay scheduling (Zaharia et al.,
2010).

Rules:
- a peer gets first the tasks of whose data it has as much as anybody, then those that read little;
- it gets any other task only if moving the data takes less time than the task would wait for the
  peers that have it, or than this peer has been idle already. So no task waits for ever;
- a task is placed once. If it comes back, because it was lost or late, anybody may run it.
No I/O; the time is an argument.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dht.core.identity import PeerId
from grid.protocol.ranges import Range, RangeSet

MOVE_BYTES_MIN: Final = 1 << 20
"""Less is moved in the time that it takes to hand a task to another peer."""
DELAY_S_MAX: Final = 10.0
"""A slot is left idle no longer: the link may be faster than it seemed, or the holder stuck."""
READS_MAX: Final = 1 << 18
"""Remembered for one job, about 50 MB. Further tasks run wherever a slot is free."""


class Read(NamedTuple):
    """A task will read `size` bytes of a blob. whole: the peer keeps them for its later tasks."""

    task: int
    blob: bytes
    size: int
    whole: bool


class Choice(NamedTuple):
    """Tasks [lo, hi), and how long it would take to move one's data away from the chosen peer."""

    lo: int
    hi: int
    move_s: float = 0.0


class _Task(NamedTuple):
    reads: list[tuple[bytes, int]]
    declared_s: float


@dataclass(slots=True)
class _Stage:
    tasks: dict[int, _Task] = field(default_factory=dict)
    bound: RangeSet = field(default_factory=RangeSet)
    """The keys of `tasks`."""
    near: dict[PeerId, RangeSet] = field(default_factory=dict)
    refused_s: dict[PeerId, float] = field(default_factory=dict)
    """Since when a peer has got nothing."""


class Locality:
    """One job's tasks that are better run on some peers than on others. `in`: a stage has some."""

    def __init__(
        self, holders: Callable[[bytes], Iterable[PeerId]], bytes_per_s: Callable[[], float]
    ) -> None:
        self.retry_s = math.inf
        """When a peer that was refused will have waited long enough. Its reader resets it."""
        self._holders = holders
        self._bytes_per_s = bytes_per_s
        self._stages: dict[int, _Stage] = {}
        self._reads = 0

    def __contains__(self, stage: int) -> bool:
        return stage in self._stages

    def stages(self) -> list[int]:
        """Return the stages that have such tasks."""
        return list(self._stages)

    def declare(self, index: int, reads: Sequence[Read], now_s: float) -> None:
        """Tasks of a stage will read this. What several read whole is moved once for all of
        them.
        """
        readers = Counter(read.blob for read in reads if read.whole)
        by_task: dict[int, list[tuple[bytes, int]]] = {}
        for task, blob, size, whole in reads:
            by_task.setdefault(task, []).append((blob, size // readers[blob] if whole else size))
        for task, own in by_task.items():
            if sum(size for _, size in own) < MOVE_BYTES_MIN or self._reads + len(own) > READS_MAX:
                continue
            self._reads += len(own)
            stage = self._stages.setdefault(index, _Stage())
            stage.tasks[task] = _Task(own, now_s)
            stage.bound.add(task, task + 1)
            held = self._held(stage.tasks[task])
            most = max(held.values(), default=0)
            for peer, size in held.items():
                if most - size < MOVE_BYTES_MIN:
                    stage.near.setdefault(peer, RangeSet()).add(task, task + 1)

    def wants(self, peer: PeerId) -> bool:
        """Return whether some task had best run on this peer."""
        return any(stage.near.get(peer) for stage in self._stages.values())

    def choose(
        self,
        peer: PeerId,
        index: int,
        queued: RangeSet,
        count: int,
        able: Container[PeerId],
        wait_s: float,
        now_s: float,
    ) -> Choice | None:
        """Return up to `count` of a stage's queued tasks for a peer, or None if it had better wait.

        able: the peers that can run them. wait_s: until the others would come to the last one.
        """
        stage = self._stages[index]
        near = (part for each in stage.near.get(peer, ()) for part in queued.intersect(*each))
        free = (part for each in queued for part in stage.bound.gaps(*each))
        found = (
            next(near, None)
            or next(free, None)
            or self._far(peer, stage, queued, able, wait_s, now_s)
        )
        if found is None:
            return None
        lo, hi = found[0], min(found[1], found[0] + count)
        move_s = self._move_s(self._held(stage.tasks[lo])[peer]) if lo in stage.tasks else 0.0
        stage.refused_s.pop(peer, None)
        self.forget(index, lo, hi)
        return Choice(lo, hi, move_s)

    def _far(
        self,
        peer: PeerId,
        stage: _Stage,
        queued: RangeSet,
        able: Container[PeerId],
        wait_s: float,
        now_s: float,
    ) -> Range | None:
        """Return the last task, which would wait longest, or else the first, which has, if it is
        worth moving its data.
        """
        for number, ahead_s in (
            (next(reversed(queued))[1] - 1, wait_s),
            (next(iter(queued))[0], 0.0),
        ):
            task = stage.tasks[number]
            held = self._held(task)
            lacking = (
                max((size for holder, size in held.items() if holder in able), default=0)
                - held[peer]
            )
            due_s = max(stage.refused_s.setdefault(peer, now_s), task.declared_s) + self._move_s(
                lacking
            )
            if lacking < MOVE_BYTES_MIN or self._move_s(lacking) <= ahead_s or due_s <= now_s:
                return number, number + 1
            self.retry_s = min(self.retry_s, due_s)
        return None

    def forget(self, index: int, lo: int, hi: int) -> None:
        """Tasks [lo, hi) are placed, or settled."""
        stage = self._stages.get(index)
        if stage is None:
            return
        for part in stage.bound.remove(lo, hi):
            self._reads -= sum(len(stage.tasks.pop(task).reads) for task in range(*part))
            for ranges in stage.near.values():
                ranges.remove(*part)
        if not stage.tasks:
            del self._stages[index]

    def _held(self, task: _Task) -> Counter[PeerId]:
        """Return how many of a task's bytes each peer has."""
        held: Counter[PeerId] = Counter()
        for blob, size in task.reads:
            for peer in self._holders(blob):
                held[peer] += size
        return held

    def _move_s(self, size: int) -> float:
        return min(DELAY_S_MAX, size / self._bytes_per_s())
