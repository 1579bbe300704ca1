"""Compares TaskQueue with a plain model: no task may be lost, duplicated or reordered."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from grid.ipc.ranges import TaskRange
from grid.worker.task_queue import STEAL_RANGES_MAX, TaskQueue

Task = tuple[int, int]
stages = st.integers(0, 2)
works = st.builds(
    lambda s, a, b: TaskRange(s, min(a, b), max(a, b)),
    stages,
    st.integers(0, 30),
    st.integers(0, 30),
)
SECONDS = {0: 1.0, 1: 0.25, 2: 5.0}
SEGMENT = 4


def tasks(parts: list[TaskRange]) -> list[Task]:
    return [(w.stage, i) for w in parts for i in range(w.lo, w.hi)]


def to_segment(stage: int, index: int) -> int:
    return round(index / SEGMENT) * SEGMENT


def anywhere(stage: int, index: int) -> int:
    return index


class ListTwin(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.real = TaskQueue()
        self.row: list[int] = []
        self.held: set[Task] = set()

    @property
    def twin(self) -> list[Task]:
        """All tasks in their order."""
        return sorted(self.held, key=lambda task: (self.row.index(task[0]), task[1]))

    def forget(self, gone: list[Task]) -> None:
        self.held -= set(gone)
        self.row = [stage for stage in self.row if any(task[0] == stage for task in self.held)]

    @rule(work=works, first=st.booleans())
    def push(self, work: TaskRange, first: bool) -> None:
        self.real.push(work, first)
        self.held |= set(tasks([work]))
        if any(task[0] == work.stage for task in self.held) and not (
            first and work.stage in self.row
        ):
            rest = [stage for stage in self.row if stage != work.stage]
            self.row = [work.stage, *rest] if first else [*rest, work.stage]

    @rule(
        counts=st.fixed_dictionaries(
            {0: st.integers(0, 9), 1: st.integers(0, 9), 2: st.integers(0, 9)}
        )
    )
    def take_head(self, counts: dict[int, int]) -> None:
        work = self.real.take_head(counts.__getitem__)
        first = next((t for t in self.twin if counts[t[0]]), None)
        if work is None:
            assert first is None
            return
        got = tasks([work])
        assert got[0] == first
        assert 1 <= len(got) <= counts[work.stage]
        at = self.twin.index(got[0])
        assert self.twin[at : at + len(got)] == got, "a range must not jump over others"
        self.forget(got)

    @rule(
        share=st.floats(0.05, 1.0),
        rounded=st.booleans(),
        avoid=st.none() | stages,
        from_head=st.booleans(),
    )
    def steal(self, share: float, rounded: bool, avoid: int | None, from_head: bool) -> None:
        candidates = [t for t in self.twin if t[0] != avoid]
        total_s = sum(SECONDS[s] for s, _ in candidates)
        got = self.real.steal(
            share,
            lambda stage: None if stage == avoid else SECONDS[stage],
            to_segment if rounded else anywhere,
            from_head,
        )
        stolen = tasks(got)
        assert bool(stolen) == bool(candidates)
        first = 0 if from_head else len(candidates) - len(stolen)
        assert stolen == candidates[first : first + len(stolen)], "only from one end, in order"
        slack_s = max(SECONDS.values()) * (1 + (SEGMENT if rounded else 0))
        assert abs(sum(SECONDS[s] for s, _ in stolen) - share * total_s) <= slack_s
        self.forget(stolen)

    @rule(work=works)
    def remove(self, work: TaskRange) -> None:
        self.real.remove(*work)
        self.forget(tasks([work]))

    @invariant()
    def same(self) -> None:
        assert self.real.total == len(self.held)
        assert bool(self.real) == bool(self.held)
        assert list(self.real.stages()) == self.row
        for stage in SECONDS:
            assert self.real.count(stage) == sum(1 for s, _ in self.held if s == stage)
        claimed = self.real.ranges()
        assert tasks(claimed) == sorted(self.held)
        assert all(a.stage != b.stage or a.hi < b.lo for a, b in pairwise(claimed))


TestListTwin = pytest.mark.slow(ListTwin.TestCase)
TestListTwin.settings = settings(deadline=None)


def loaded(*parts: TaskRange) -> TaskQueue:
    held = TaskQueue()
    for part in parts:
        held.push(part)
    return held


def test_steal_is_half_of_the_time_not_of_the_count() -> None:
    held = loaded(TaskRange(0, 0, 100), TaskRange(1, 0, 100))
    got = held.steal(0.5, lambda stage: 9.0 if stage else 1.0, anywhere)
    # Half of the total of 1000 s is 500 s, which is the time of 55.6 of the 9-second tasks.
    assert got == [TaskRange(1, 44, 100)]


def test_steal_goes_on_into_the_next_range() -> None:
    held = loaded(TaskRange(0, 0, 100), TaskRange(1, 0, 100))
    got = held.steal(0.5, lambda stage: 1.0 if stage else 9.0, anywhere)
    assert got == [TaskRange(0, 56, 100), TaskRange(1, 0, 100)]
    assert held.ranges() == [TaskRange(0, 0, 56)]


def test_steal_splits_on_segments() -> None:
    held = loaded(TaskRange(0, 0, 100))
    assert held.steal(0.5, lambda _: 1.0, lambda stage, index: 64) == [TaskRange(0, 64, 100)]


def test_steal_inside_one_segment_splits_it() -> None:
    held = loaded(TaskRange(0, 10, 20))
    assert held.steal(0.5, lambda _: 1.0, lambda stage, index: 0) == [TaskRange(0, 15, 20)]


def test_steal_the_only_task() -> None:
    held = loaded(TaskRange(0, 7, 8))
    assert held.steal(0.5, lambda _: 0.0, anywhere) == [TaskRange(0, 7, 8)]
    assert held.steal(0.5, lambda _: 0.0, anywhere) == []


def test_steal_with_no_estimate_is_half_of_the_count() -> None:
    assert loaded(TaskRange(0, 0, 100)).steal(0.5, lambda _: 0.0, anywhere) == [
        TaskRange(0, 50, 100)
    ]


def test_steal_is_bounded_in_ranges() -> None:
    held = loaded(*(TaskRange(0, 2 * i, 2 * i + 1) for i in range(200)))
    assert len(held.steal(0.5, lambda _: 1.0, anywhere)) == STEAL_RANGES_MAX
    assert held.total == 200 - STEAL_RANGES_MAX


def test_child_stage_first() -> None:
    held = loaded(TaskRange(0, 0, 10))
    held.push(TaskRange(1, 0, 2), first=True)
    assert [held.take_head(lambda _: 5) for _ in range(3)] == [
        TaskRange(1, 0, 2),
        TaskRange(0, 0, 5),
        TaskRange(0, 5, 10),
    ]


def test_stage_without_end_lets_others_run() -> None:
    held = loaded(TaskRange(0, 0, 10), TaskRange(1, 0, 2))
    held.push(TaskRange(0, 10, 20))
    assert held.take_head(lambda _: 5) == TaskRange(1, 0, 2)


def test_reversed_work_is_an_error() -> None:
    with pytest.raises(ValueError, match="reversed"):
        TaskQueue().push(TaskRange(0, 3, 2))


def test_queue_is_true_only_while_it_has_tasks() -> None:
    queue = TaskQueue()
    assert not queue
    queue.push(TaskRange(0, 0, 1))
    assert queue
