"""Tasks that leak memory, in real workers."""

from __future__ import annotations

import sys

import pytest

from tests.e2e.grids import Grid, runs

pytestmark = pytest.mark.slow


def test_allocation_that_is_refused_after_leaks_succeeds_in_a_fresh_worker(grid: Grid) -> None:
    script = """
import sys, grid
def leak(size):
    vars(sys).setdefault("leaked", []).append(bytearray(size << 20))
    return grid.context().attempt
limited = grid.options(memory="100M")
print(set(limited.map(leak, [30] * 12)))
print(type(limited.submit(leak, 300).exception()).__name__)
"""
    if sys.platform != "linux":
        pytest.skip("only Linux refuses allocations")
    home = grid.home()
    runs(
        home._command([sys.executable, home.script(script)], GRID_SLOTS="1").finish(),
        "{0}\nMemoryError\n",
    )


def test_task_that_the_watcher_kills_after_leaks_succeeds_in_a_fresh_worker(grid: Grid) -> None:
    script = """
import sys, threading, grid
def leak(size):
    leaked = vars(sys).setdefault("leaked", [])
    leaked.append(b"x" * (size << 20))
    if sum(map(len, leaked)) > 100 << 20:
        threading.Event().wait()  # for the watcher
    return grid.context().attempt
print(set(grid.map(leak, [40] * 7)))
print(type(grid.submit(leak, 150).exception()).__name__)
"""
    runs(grid.home().start("--memory", "100M").job(script), "{0}\nMemoryExceeded\n")
