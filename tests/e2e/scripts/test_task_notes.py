"""A task's error names the task and its arguments, and so does the job's trace."""

from __future__ import annotations

import pytest

from tests.e2e.grids import Peer

pytestmark = pytest.mark.slow

SHOW = """
import os, re, sys, time
import grid
def show(error):
    print(repr(error), *error.__notes__, sep=" | ")
"""


def test_errors_name_their_task_and_keep_their_text(three: list[Peer]) -> None:
    done = three[0].job(f"""{SHOW}
def load(number, name="", n=0):
    if number == 3:
        raise ValueError("no such row")
once = grid.options(pure=False)  # A second copy would open stages of its own.
def descend(depth):
    return once.submit(descend, depth - 1).result() if depth else 1 / 0
def crash(number):
    if number == 700:
        os._exit(9)
def spin(text):
    re.match("(a*)*b", text)
show(grid.submit(load, 3, "a.csv", n=5).exception())
show(list(grid.map(crash, range(999), return_exceptions=True))[700])
show(grid.options(task_timeout=0.2).submit(spin, "a" * 50).exception())
try:
    list(grid.Executor(max_workers=1).map(load, [2, 3], "ab"))
except ValueError as error:
    show(error)
show(once.submit(descend, 2).exception())
""")
    died = "the worker process died while it ran the task (exit status 9)"
    assert done.out.splitlines() == [
        "ValueError('no such row') | grid: in task 0:0, load(3, 'a.csv', n=5)",
        f"WorkerDied('{died}') | grid: in task 1:700, crash(700)",
        "TaskTimeout('the task ran longer than its time limit') | "
        f"grid: in task 2:0, spin('{'a' * 50}')",
        "ValueError('no such row') | grid: in task 3:1, load(3, 'b')",
        "ZeroDivisionError('division by zero') | grid: in task 6:0, descend(0) | "
        "grid: in task 4:0, descend(2)",
    ], done.err


def test_the_trace_and_the_stored_traceback_have_masked_arguments(one: Peer) -> None:
    script = f"""{SHOW}
def work(number, key=None):
    if number == 2500:
        time.sleep(0.3)
    assert not key
list(grid.map(work, range(5000)))
grid.submit(work, 1, key=os.environ["KEY"].encode()).result()
"""
    done = one.job(script, "--env", "KEY=swordfish")
    note = "grid: in task 1:0, work(1, key=b'***')"
    assert done.err.count(note) == 1
    assert "swordfish" not in done.err
    job = one("jobs", "--json").json["jobs"][0]["id"]
    assert f"AssertionError\n{note}" in one("logs", job, "--task", "1:0").err
    rows = {(row["stage"], row["index"]): row for row in one("tasks", job, "--json").json["tasks"]}
    assert rows[0, 2500]["arguments"] == "(2500)"
    assert rows[0, 2500]["seconds"] > 0.25
    assert rows[1, 0]["arguments"] == "(1, key=b'***')"
