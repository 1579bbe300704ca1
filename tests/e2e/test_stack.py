"""Tests `grid stack` and the stack of a `TaskTimeout` on real peers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Peer, Run, until

pytestmark = pytest.mark.slow

HANGING = """
import os, threading, time, grid
def guard(done):
    done.wait()
def work(number):
    done = threading.Event()
    threading.Thread(target=guard, args=(done,), name="guard").start()
    gate()
    done.set()
    return number
print(sum(grid.map(work, range(3))))
"""


def test_stack_shows_the_script_and_the_tasks_of_all_machines(three: list[Peer], tmp_path: Path):
    gate = Gate(tmp_path / "gate")
    job = three[0].detached(GATE + HANGING, *gate.options)

    # `grid stack` gives up on a process or a machine that answers slowly, and says so in a note.
    def as_json() -> Any:
        found = three[2]("stack", "--json", job).json
        return not found["notes"] and found

    def as_text() -> str:
        text = three[1]("stack", job).out
        wanted = ["waiting for", *(f"Task 0:{index} work" for index in range(3))]
        return text if all(words in text for words in wanted) else ""

    try:
        until(lambda: gate.seen(*(peer.id for peer in three)), "each machine runs a task")
        found = until(as_json, "all processes answer")
        shown = until(as_text, "the script and all tasks are shown")
    finally:
        gate.open()
    assert found["script"]["peer"] == three[0].id
    assert {task["peer"] for task in found["tasks"]} == {peer.id for peer in three}
    assert sorted(task["index"] for task in found["tasks"]) == [0, 1, 2]
    for task in found["tasks"]:
        main, guard = task["threads"]
        line = (GATE + HANGING).splitlines().index("    gate()") + 1
        assert main["frames"][0] == {
            "file": "job.py",
            "line": line,
            "function": "work",
            "source": "gate()",
        }
        assert (guard["name"], guard["frames"][0]["function"]) == ("guard", "guard")
    assert "range(3))))\n  waiting for the results of grid.map\n" in shown
    assert three[0]("wait", job).status == 0
    assert three[0]("logs", job).out == "3\n"
    assert "has ended (finished)" in three[0]("stack", job).err


def test_a_timeout_has_the_stack_of_a_task_that_holds_the_gil(run: Run):
    done = run("""
import itertools, grid
def work():
    return sum(itertools.count())
for limit in (0.2, 2, 20):
    error = grid.options(task_timeout=limit).submit(work).exception()
    # On a very slow machine, the time may be up before the task has reached its first line.
    if "in work" in str(error.__cause__):
        break
print(error)
raise error
""")
    assert done.out == "the task ran longer than its time limit\n"
    assert 'job.py", line 4, in work\n    return sum(itertools.count())\n' in done.err
