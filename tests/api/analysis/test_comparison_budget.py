"""Tests which lost updates a worker still finds when comparisons seem to take long."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from grid.api.analysis import lost_updates
from grid.api.errors import GridError


def run_bundle(results):
    """Run three tasks, of which only the last changes the script's list `results`."""

    def rare(x):
        if x == 3:
            results.append(x)

    call = lost_updates.Guard(rare, {lost_updates.NAME: (("results",), ())}).around(rare, 3)
    for x in (1, 2, 3):
        call(x)


@pytest.fixture(autouse=True)
def busy_machine(monkeypatch):
    """Let a millisecond pass between any two readings of the clock."""
    clock = SimpleNamespace(perf_counter_ns=itertools.count(step=1_000_000).__next__)
    monkeypatch.setattr(lost_updates, "time", clock)


def test_small_variable_is_compared_after_the_last_task():
    with pytest.raises(GridError, match="rare changes 'results'"):
        run_bundle([])


def test_large_variable_keeps_to_its_budget():
    results = list(range(10_000))
    run_bundle(results)
    assert results[-1] == 3
