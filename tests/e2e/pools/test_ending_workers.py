"""Tests `terminate_workers` and `kill_workers` of `grid.Executor`."""

from concurrent.futures import ProcessPoolExecutor

import pytest

import grid
from tests.e2e.cases import case
from tests.e2e.grids import Done, runs

pytestmark = pytest.mark.slow


def test_executor_has_the_methods_of_the_standard_one() -> None:
    public = {name for name in dir(ProcessPoolExecutor) if not name.startswith("_")}
    assert public <= {*dir(grid.Executor)}


@case("""
    import time, grid
    def outcome(call):
        try:
            return call()
        except BaseException as error:
            return type(error).__name__
    for limit, end in (None, "terminate_workers"), (1, "kill_workers"):
        with grid.Executor(limit) as pool:
            done = pool.submit(abs, -1)
            done.result()
            first, second = pool.submit(time.sleep, 1e6), pool.submit(time.sleep, 1e6)
            results = pool.map(time.sleep, [1e6] * 3)
            dependent = pool.map(abs, [first])
            getattr(pool, end)()
            calls = done.result, first.result, second.result, results.__next__, dependent.__next__
            print(*map(outcome, calls), outcome(lambda: pool.submit(abs, 1)))
    print(*grid.map(abs, [-2]))
""")
def test_ending_the_workers_ends_all_calls_and_frees_their_slots(done: Done) -> None:
    broken, cancelled = "BrokenProcessPool " * 3, "CancelledError " * 3
    ends = (f"1 BrokenProcessPool {later}RuntimeError\n" for later in (broken, cancelled))
    runs(done, f"{''.join(ends)}2\n")
