"""Tests that a script can't hide a call that the grid itself has failed."""

from __future__ import annotations

import pytest

from tests.e2e.grids import PROGRAM

pytestmark = pytest.mark.slow

HEAD = """
import concurrent.futures, queue
import grid
seen, inbox = [], queue.Queue()
def note(x):
    seen.append(x)
def post(x):
    inbox.put(x)
def make_queue(x):
    return queue.Queue()
def invert(x):
    return 1 / x
"""
SWALLOWED = """
concurrent.futures.wait([grid.submit(note, x) for x in range(3)])
print(seen)
list(grid.map(make_queue, range(3), return_exceptions=True))
with grid.Pool() as pool:
    for x in range(3):
        pool.apply_async(post, [x]).wait()
grid.submit(invert, 0).exception()
grid.submit(lambda: (x for x in ())).exception()
"""


def test_swallowed_refusals_reach_stderr_once(run):
    done = run(HEAD + SWALLOWED)
    assert (done.status, done.out) == (0, "[]\n"), done.err
    for text in "changes 'seen'", "of make_queue failed", "post can't be", "returned a generator":
        assert done.err.count(text) == 1, done.err
    assert "invert" not in done.err


def test_an_uncaught_refusal_is_shown_only_as_the_exception(run):
    done = run(HEAD + "list(grid.map(note, range(3)))\nprint(seen)")
    assert done.status == 1
    assert "GridError: note changes 'seen'" in done.err
    assert "the script went on" not in done.err


def test_a_refusal_that_a_task_swallows_is_shown(run):
    outer = "def outer():\n    grid.submit(make_queue, 1).exception()\ngrid.submit(outer).result()"
    assert run(HEAD + outer).err.count("a call of make_queue failed") == 1


def test_the_closing_line_counts_failed_tasks(one):
    done = one.job(HEAD + "list(grid.map(invert, [0, 0, 1], return_exceptions=True))")
    assert "; 2 tasks failed" in done.err


def test_an_exception_that_a_pools_caller_catches_is_no_failure(one):
    script = """
import concurrent.futures, operator
if __name__ == "__main__":
    with concurrent.futures.ProcessPoolExecutor(2) as pool:
        print(pool.submit(operator.truediv, 1, 2).result())
        print(type(pool.submit(operator.truediv, 1, 0).exception()).__name__)
"""
    done = one("submit", "--as-is", one.script(script))
    assert (done.status, done.out) == (0, "0.5\nZeroDivisionError\n"), done.err
    assert done.err.endswith(": 2 tasks on 1 machine\n")
    assert "failed" not in one("status", "last").out.partition("\n\n")[0]


def test_the_setting_reaches_a_submitted_job(one):
    script = one.script(HEAD + "list(grid.map(note, range(3)))\nprint(seen)")
    done = one._command([*PROGRAM, "submit", script], GRID_CHECK_CHANGES="0").finish()
    assert (done.status, done.out) == (0, "[]\n"), done.err
    assert "changes" not in done.err
