"""The worlds that measure the scalability envelope work at small sizes."""

from __future__ import annotations

import pytest

from simulations.experiments import envelope

pytestmark = pytest.mark.slow


def test_every_slot_runs_a_task_at_the_same_time():
    report = envelope.busy(4, 3, seed=1)
    assert report.violations == []
    assert (report.counters["machines"], report.counters["running"]) == (4, 12)


def test_a_broadcast_is_faster_than_one_copy_after_another():
    report = envelope.broadcast(4, 256 << 20, seed=1)
    assert report.violations == []
    assert report.counters["machines"] == 4
    assert report.counters["after_s"] < 3 * report.counters["one_copy_s"]
