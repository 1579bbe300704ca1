"""Tests when a worker checks a reused object for changes, and which time counts as overhead.

The tests use a fake clock.
"""

from types import SimpleNamespace

import pytest

import grid
from grid.api import ref_cache
from grid.api.pickling import serialize

LOAD_S = 1.0


@pytest.fixture
def clock(monkeypatch):
    """A clock that advances by `LOAD_S` for each load, and otherwise only when a test says so."""
    clock, load = SimpleNamespace(now_s=0.0), serialize.load_results

    def slow_load(stored):
        clock.now_s += LOAD_S
        return load(stored)

    monkeypatch.setattr(ref_cache, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(serialize, "load_results", slow_load)
    return clock


def test_only_the_first_two_loads_are_overhead(peer, clock):
    cache, ref, overheads = ref_cache.RefCache(), grid.put([1]), []
    for task in range(3):
        cache.get(ref.name, ref.size, task)
        overheads.append(cache.overhead_s)
    assert overheads == [LOAD_S, 2 * LOAD_S, 2 * LOAD_S]


def test_only_a_task_that_follows_quickly_gets_an_object_unchecked(peer, clock):
    cache, ref = ref_cache.RefCache(), grid.put([1])
    cache.reuses = cache.checks_late = True
    for task in range(3):  # two loads, and one reuse after a comparison
        cache.get(ref.name, ref.size, task)
    assert not cache.needs_verifying
    cache.get(ref.name, ref.size, "quick")
    assert cache.needs_verifying
    assert cache.verify()
    assert not cache.needs_verifying
    clock.now_s += 2 * ref_cache.SHORT_TASK_S
    cache.get(ref.name, ref.size, "slow")
    assert not cache.needs_verifying
