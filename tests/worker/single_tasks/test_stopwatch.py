"""The stopwatch finds slow tasks without timing each task. The tests play both of its threads."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from grid.ipc import wire
from grid.worker.child import stopwatch
from grid.worker.child.stopwatch import Stopwatch


class Bench:
    """A stopwatch on a virtual clock, in a worker that computes all the time."""

    def __init__(self) -> None:
        self.now_ns = 10**12
        self.cell = memoryview(bytearray(wire.PROGRESS.size)).cast("q")
        self.sent: list[wire.Slow] = []

    def open(self, attempt: int = 0) -> None:
        self.watch.open(wire.Run(1, 0, 0, 0, 0, 9999, attempt), "({})".format)

    def run(self, index: int, ms: int) -> None:
        self.cell[0] = index
        self.now_ns += ms * 10**6

    def sample(self, index: int, ms: int) -> None:
        self.run(index, ms)
        self.watch._sample()

    def alone(self, index: int, ms: int) -> None:
        self.watch.start(index, 1)
        self.run(index, ms)
        self.watch.ended(index + 1)

    def ended(self) -> list[tuple[int, int, int]]:
        """Return the index, the time and the CPU time of each ended task, in milliseconds."""
        found = [each for each in self.sent if each.has_ended]
        assert all(each.arguments == f"({each.index})" for each in self.sent)
        return [(each.index, each.elapsed_us // 1000, each.cpu_us // 1000) for each in found]


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Bench:
    made = Bench()
    monkeypatch.setattr(stopwatch, "time", SimpleNamespace(monotonic_ns=lambda: made.now_ns))
    monkeypatch.setattr(stopwatch, "own_cpu_us", lambda: made.now_ns // 1000)
    made.watch = Stopwatch(made.cell, made.sent.append)
    made.open()
    return made


def test_only_slow_and_failed_tasks_are_reported_as_ended(bench: Bench) -> None:
    for index, ms in enumerate([1, 20, 19, 500]):
        bench.alone(index, ms)
    bench.watch.start(4, 1000)
    bench.run(700, 2)
    bench.watch.failed(700)
    bench.watch.ended(1004)
    assert bench.ended() == [(1, 20, 20), (3, 500, 500), (700, 2, 2)]


def test_slow_tasks_within_one_group_each_get_their_own_time(bench: Bench) -> None:
    bench.watch.start(0, 1000)
    for index in [300] * 10 + [301] * 4 + [500]:
        bench.sample(index, 10)
    assert [each.index for each in bench.sent if not each.has_ended] == [300, 301]
    # The clock thread gets no turn while this task holds the GIL.
    bench.sample(900, 2000)
    assert bench.now_ns - bench.cell[1] == 1995 * 10**6
    bench.watch.ended(1000)
    assert bench.ended() == [(300, 105, 100), (301, 40, 40), (900, 1995, 2000)]


def test_announcements_are_limited_except_for_retries_and_after_slow_tasks(bench: Bench) -> None:
    for index in range(2000):
        bench.alone(index, 1)
    assert [each.index for each in bench.sent[:20]] == [*range(20)]
    assert len(bench.sent) == 20 + 2000 // 200
    for index in range(2000, 2005):
        bench.alone(index, 20)
    assert {2001, 2002, 2003, 2004} <= {each.index for each in bench.sent if not each.has_ended}
    bench.alone(2005, 0)
    bench.open(attempt=1)
    bench.alone(7, 0)
    bench.alone(8, 0)
    assert [each.index for each in bench.sent[-2:]] == [7, 8]


def test_tasks_that_a_full_trace_would_drop_cost_no_message(bench: Bench) -> None:
    bench.watch.open(wire.Run(1, 0, 0, 0, 0, 9999, slow_us=150_000), "({})".format)
    for index, ms in enumerate([100] * 50 + [150]):
        bench.alone(index, ms)
    assert [(each.index, each.has_ended) for each in bench.sent] == [(0, False), (50, True)]
