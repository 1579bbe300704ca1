"""Tests which lost updates a worker still finds when comparisons take long."""

from __future__ import annotations

import itertools

import pytest

from grid.api.analysis import budget, guard, lost_updates
from grid.api.analysis.ways import LENGTH, TEXT
from grid.api.errors import GridError


def run_bundle(monkeypatch, cost_s, path=(LENGTH,)):
    """Run three tasks, of which only the last changes the script's list `results`."""
    results = []

    def rare(x):
        if x == 3:
            results.append(x)

    monkeypatch.setattr(budget, "_processor_s", itertools.count(step=cost_s).__next__)
    guard._budget_of.cache_clear()
    paths = {"results": [path]}
    states = {lost_updates.NAME: (("results",), ()), lost_updates.PATHS: (paths, paths, {}, ())}
    call = guard.Guard(rare, states).around(rare, 3)
    for x in (1, 2, 3):
        call(x)
    return results


@pytest.mark.parametrize("path", [(LENGTH,), (TEXT,)])
def test_a_cheap_comparison_is_made_after_the_last_task(monkeypatch, path):
    with pytest.raises(GridError, match=r"rare changes 'results'.*GRID_CHECK_CHANGES=0"):
        run_bundle(monkeypatch, budget.CHEAP_S / 2, path)


def test_a_costly_comparison_keeps_to_its_budget(monkeypatch):
    assert run_bundle(monkeypatch, 3600) == [3]
