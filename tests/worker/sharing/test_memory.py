"""Tests the rules for tasks that don't fit into memory together, without any processes."""

import random

from grid.worker.sharing import memory
from grid.worker.sharing.memory import Task


def stopped(tasks, excess):
    return [task.began_s for task in memory.to_stop(tasks, excess)]


def test_youngest_stop_first_and_those_with_effects_last():
    tasks = [Task("a", "f", age, 10, has_effects=age == 3, used_bytes=100) for age in range(4)]
    assert [stopped(tasks, size) for size in (0, 100, 101, 999)] == [[], [2], [2, 1], [2, 1, 3]]


def test_oldest_task_and_modest_jobs_are_always_safe():
    rng = random.Random(1)
    for _ in range(100):
        tasks = [Task("greedy", "f", rng.random(), 50, used_bytes=rng.randint(51, 200))]
        for job, most in rng.choices([("greedy", 200), ("modest", 50)], k=8):
            tasks.append(Task(job, "f", rng.random(), 50, used_bytes=rng.randint(0, most)))
        ages = sorted(task.began_s for task in tasks if task.job == "greedy")
        assert stopped(tasks, 9999) == ages[:0:-1]


def test_leak_is_no_peak():
    leaking, large = (Task("a", "f", 0, 10, inherited_bytes=size) for size in (90, 10))
    for task in (leaking, large):
        task.measured(100, known_peak=20)
    assert (leaking.peak_bytes, large.peak_bytes) == (20, 100)


def test_one_huge_task_is_forgotten():
    peaks = memory.Peaks()
    peaks.add("f", 900)
    for _ in range(memory.PEAKS_MAX):
        assert (peaks.of("f"), peaks.of("g")) == (900, 0)
        peaks.add("f", 10)
    assert peaks.of("f") == 10


def test_budget_follows_the_offer_and_other_programs():
    assert memory.budget(offer=300, used=350, total=1000, available=600) == (300, 50)
    assert memory.budget(offer=1000, used=350, total=1000, available=100) == (330, -650)
    assert memory.budget(offer=1000, used=350, total=1000, available=20) == (250, 100)
