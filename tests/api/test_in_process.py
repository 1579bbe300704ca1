"""Tests `GRID_IN_PROCESS=1 python job.py`, which runs tasks in the script's own process.

Tasks must behave there as they do on the grid.
"""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.api.test_embedded import ROOT

pytestmark = pytest.mark.slow


def run(
    folder: Path, text: str, stdin: str = "", *, in_process: bool = True
) -> subprocess.CompletedProcess[str]:
    script = folder / "job.py"
    script.write_text(textwrap.dedent(text))
    return subprocess.run(
        [sys.executable, str(script)],
        cwd=folder,
        env={
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "GRID_SLOTS": "2",
            "GRID_IN_PROCESS": str(int(in_process)),
        },
        input=stdin,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )


EVERYTHING = """
# /// script
# [tool.grid]
# seed = 7
# ///
import asyncio, atexit, concurrent.futures, os, random, sqlite3
import grid

class Point:
    def __init__(self, x):
        self.x = x

def move(point):
    point.x += 1
    return point

def draw(_):
    return random.random()

def nested(n):
    return sum(grid.map(abs, range(-n, 0))) + grid.submit(pow, n, 2).result()

def where(_):
    context = grid.context()
    return context.stage, context.task, context.attempt, context.job_name

def fail(x):
    raise ValueError(x)

def flaky(x):
    if grid.context().attempt < 2:
        raise ValueError("flaky")
    return x

def leave(x):
    (grid.output("left") / str(x)).mkdir(parents=True)

def told(call):
    try:
        print(call())
    except BaseException as error:
        print(type(error).__name__, error)

point = Point(1)
told(lambda: (grid.submit(move, point).result().x, point.x, [moved.x for moved in grid.map(move, [point, point])]))
told(lambda: (list(grid.map(draw, range(2))), sorted(grid.map_unordered(nested, [3, 4]))))
told(lambda: (list(grid.map(where, range(2))), grid.submit(where, 1).result()))
told(lambda: grid.submit(fail, 3).result())
told(lambda: list(grid.map(fail, [4])))
told(lambda: [repr(error) for error in grid.map(fail, [1, 2], return_exceptions=True)])
told(lambda: (list(grid.options(retries=2).map(flaky, [1])), grid.context().task))
told(lambda: (grid.submit(sum, grid.put([1, 2, 3])).result(), grid.put("stored").get()))
with grid.Executor() as pool:
    told(lambda: (list(pool.map(pow, [2, 3], [3, 2])), pool.submit(pow, 2, 5).result()))
with grid.Executor(2, initializer=os.getpid) as pool:
    told(lambda: [future.result() for future in concurrent.futures.as_completed([pool.submit(pow, 2, 5)])])
told(lambda: grid.submit(lambda: (x for x in ())).result())
told(lambda: grid.submit(lambda: sqlite3.connect(":memory:")).result())
told(lambda: grid.submit(os.sys.exit, 3).result())

async def main():
    return await asyncio.wrap_future(grid.submit(pow, 2, 3))

told(lambda: asyncio.run(main()))
grid.map(leave, range(3))
grid.map(fail, range(3))
atexit.register(lambda: told(lambda: list(grid.map(abs, [-1]))))
"""


def test_a_script_does_the_same_as_on_the_grid(tmp_path: Path) -> None:
    outcomes = []
    for in_process in (True, False):
        folder = tmp_path / str(in_process)
        folder.mkdir()
        done = run(folder, EVERYTHING, in_process=in_process)
        left = sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))
        outcomes.append((done.returncode, done.stdout.splitlines(), done.stderr, left))
    assert outcomes[0][1] == outcomes[1][1]
    assert outcomes[0] == outcomes[1]
    assert outcomes[0][0] == 0
    assert "output/left/2" in outcomes[0][3]


def test_debugger_and_traceback_see_the_task_itself(tmp_path: Path) -> None:
    done = run(
        tmp_path,
        """
        import grid
        def inner(x):
            y = 2 * x
            breakpoint()
            return 1 / (y - 10)
        def outer(x):
            return grid.submit(inner, x).result()
        print(list(grid.map(outer, [5])))
        """,
        stdin="p y, x\nc\n",
    )
    assert "(10, 5)" in done.stdout
    assert done.returncode == 1
    assert [line.strip() for line in done.stderr.splitlines() if "job.py" in line][-1].endswith(
        "in inner"
    )
    assert done.stderr.rstrip().endswith("ZeroDivisionError: division by zero")


def test_patches_hold_in_tasks(tmp_path: Path) -> None:
    (tmp_path / "weather.py").write_text("def ask():\n    raise OSError('no network')\n")
    done = run(
        tmp_path,
        """
        import grid, weather
        from unittest import mock
        def report(day):
            return f"{day}: {weather.ask()}"
        with mock.patch("weather.ask", return_value="sun") as ask:
            print(*grid.map(report, ["today"]), ask.call_count)
        """,
    )
    assert (done.stdout, done.stderr) == ("today: sun 1\n", "")
