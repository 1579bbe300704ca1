"""Tests the estimate of a stage's time left against seeded schedules, in virtual time."""

from __future__ import annotations

import heapq
import random
from bisect import bisect_right

import pytest

from grid.scheduler.tasks.estimate import Estimate


def check(shown: dict[float, float | None], end_s: float) -> None:
    """Check the estimates, by their times, that were shown before the last tenth of a job."""
    early = {at_s: left_s for at_s, left_s in shown.items() if at_s < 0.9 * end_s}
    ratios = [left_s / (end_s - at_s) for at_s, left_s in early.items() if left_s]
    assert len(ratios) > len(early) / 5
    assert 0.5 <= min(ratios) <= max(ratios) <= 2


CASES = {
    "one task more than slots": {"waves": 1.01, "task_s": 60},
    "two waves": {"waves": 2, "task_s": 30},
    "many waves": {"waves": 60, "task_s": 1},
    "tiny tasks": {"waves": 500, "task_s": 0.03},
    "long tasks": {"waves": 2.5, "task_s": 600},
    "staggered starts": {"waves": 4, "task_s": 20, "first_s": (0, 20)},
    "workers start slowly": {"waves": 60, "task_s": 0.5, "first_s": (0, 6)},
    "quick failures": {"waves": 30, "task_s": 5, "failing": 0.2},
    "every other task fails": {"waves": 100, "task_s": 5, "failing": 0.5},
    "time in the queue": {"waves": 5, "task_s": 10, "first_s": (60, 61)},
    "begun under an earlier leader": {"waves": 4, "task_s": 30, "first_s": (-27, -20)},
}


def schedule(rng, slots, waves, task_s, first_s=(0, 0.5), failing=0.0):
    """Yield the start and the end of each task."""
    free_s = sorted(rng.uniform(*first_s) for _ in range(slots))
    for _ in range(max(slots + 1, int(slots * waves))):
        took_s = 0 if rng.random() < failing else task_s * rng.uniform(0.95, 1.05)
        start_s = heapq.heapreplace(free_s, free_s[0] + took_s)
        yield start_s, start_s + took_s


@pytest.mark.slow
@pytest.mark.parametrize("slots", [4, 96])
@pytest.mark.parametrize("case", CASES)
def test_estimates_are_within_a_factor_of_two(case, slots):
    for seed in range(20):
        tasks = list(schedule(random.Random(seed), slots, **CASES[case]))
        starts_s, ends_s = map(sorted, zip(*tasks, strict=True))
        failures_s = [end_s for start_s, end_s in tasks if start_s == end_s]
        estimate, shown = Estimate(), {}
        for now_s in (tick / 2 for tick in range(int(2 * ends_s[-1]))):
            ended = bisect_right(ends_s, now_s)
            running = bisect_right(starts_s, now_s) - ended
            failed, unsettled = bisect_right(failures_s, now_s), len(tasks) - ended
            estimate.sample(now_s, ended - failed, running, unsettled, CASES[case]["task_s"])
            shown[now_s] = estimate.left_s(now_s, len(tasks), failed)
        check(shown, ends_s[-1])


def test_nothing_is_shown_before_a_whole_wave_has_ended_or_while_tasks_hang():
    estimate = Estimate()
    estimate.sample(0, 0, 96, 960, 0)
    estimate.sample(10, 1, 96, 959, 10)
    assert estimate.left_s(10, 960) is None
    estimate.sample(10, 96, 96, 864, 10)
    assert [estimate.left_s(now_s, 960) for now_s in (10, 15, 25, 40)] == [90, 85, 80, None]
