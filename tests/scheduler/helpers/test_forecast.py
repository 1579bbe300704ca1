"""Tests the quotas of slow machines."""

from __future__ import annotations

import random

from grid.scheduler.helpers.forecast import STEP_S, Forecast, Speed, makespan_s


def measured(slots=lambda peer: 1, **durations):
    forecast = Forecast(slots, lambda peer: 1e6)
    for peer, samples in durations.items():
        for task_s in samples:
            forecast.record(peer, task_s, 0, 0.0)
    return forecast


def test_makespan_equals_that_of_a_schedule_built_task_by_task():
    rng = random.Random(1)
    for _ in range(50):
        speeds = [Speed(rng.randint(1, 4), rng.uniform(0.1, 9), 0) for _ in range(3)]
        tasks = rng.randint(1, 40)
        ends = [each.task_s * (1 + n // each.slots) for each in speeds for n in range(tasks)]
        assert 0 <= makespan_s(speeds, tasks) - sorted(ends)[tasks - 1] <= STEP_S


def test_quota_shrinks_with_the_open_tasks():
    forecast = measured(a=[1], b=[5])
    assert forecast.quotas(12, 0, 0.0) == {"b": 2}
    assert forecast.quotas(4, 0, 1.0) == {"b": 0}


def test_slots_do_not_make_up_for_a_slow_link():
    forecast = measured({"a": 1, "b": 64}.get, a=[1])
    forecast.record("b", 1, 5e6, 0.0)
    assert forecast.quotas(13, 0, 0.0) == {"b": 2}


def test_slots_make_up_for_a_slow_processor():
    assert measured({"a": 1, "b": 64}.get, a=[1], b=[10]).quotas(30, 0, 0.0) == {"b": 64}


def test_one_quick_task_shows_that_a_machine_is_not_slow():
    assert measured(a=[1, 1], b=[90, 1.2, 70]).quotas(1, 0, 0.0) == {}


def test_uneven_tasks_need_more_samples():
    assert measured(a=[0.2, 2], b=[5]).quotas(1, 0, 0.0) == {}
    assert measured(a=[0.2, 2], b=[5, 9, 30]).quotas(1, 0, 0.0) == {"b": 0}


def test_machine_without_slots_is_not_counted_on():
    assert measured({"a": 0, "b": 1}.get, a=[1], b=[5]).quotas(1, 0, 0.0) == {}


def test_quotas_end_when_the_others_are_overdue_and_return_with_new_tasks():
    forecast = measured(a=[1], b=[50])
    assert [forecast.quotas(2, 0, now_s) for now_s in (0, 4, 6)] == [{"b": 0}, {"b": 0}, {}]
    assert forecast.quotas(2, 1, 7.0) == {"b": 0}


def test_quota_that_idles_only_some_slots_ends_too_as_tasks_may_wait_for_each_other():
    forecast = measured(lambda peer: 4, a=[1], b=[5])
    assert [forecast.quotas(8, 0, now_s) for now_s in (6, 12)] == [{"b": 1}, {}]


def test_idle_machine_is_measured_again_sooner_the_less_is_known():
    forecast = measured(a=[1], b=[5], c=[5, 5])
    assert forecast.quotas(2, 0, 6.0) == {"b": 1, "c": 0}
    assert forecast.quotas(2, 1, 21.0) == {"b": 1, "c": 1}


def test_machine_whose_first_result_is_late_keeps_only_its_running_tasks():
    forecast = measured(lambda peer: 4, a=[1])
    forecast.held_by(["b"], 0.0)
    assert forecast.quotas(12, 0, 1.0) == {}
    assert forecast.quotas(12, 0, 6.0) == {"b": 4}
    forecast.record("b", 6, 0, 6.0)
    assert forecast.quotas(12, 0, 6.0) == {"b": 0}
