"""Tests that tasks can use the names that their script defines."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import grid
from tests import PATIENCE_S

SCRIPT = Path(__file__).with_name("names_script.py")


def run(folder: Path, *arguments: str, typed: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        input=typed,
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(Path(grid.__file__).parents[1]), "GRID_SLOTS": "1"},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )


@pytest.mark.real
def test_what_scripts_define_does_in_tasks_what_it_does_at_home(tmp_path: Path) -> None:
    done = run(tmp_path, str(SCRIPT))
    assert (done.stdout, done.stderr) == ("done\n", "")


CALLS = """
import sqlite3
import grid

rate = 1
database = sqlite3.connect(":memory:")
numbers = list(range(100_000))


class Price:
    def __init__(self, net):
        self.net = net

    def gross(self):
        return self.net * rate


def query():
    return database


def count():
    return len(numbers)


def gross(price):
    return price.gross()


def by_name(name):
    module = __import__("__main__")
    return getattr(module, name)()


def first():
    return by_name("later")


def later():
    return rate


before = grid.submit(gross, Price(10)), grid.submit(first)
rate = 2
after = grid.submit(gross, Price(10)), grid.submit(first)
print([future.result() for future in (*before, *after, grid.submit(gross, Price(10)), *before)])
for name in ("query", "count", "nothing"):
    try:
        print(grid.submit(by_name, name).result())
    except Exception as error:
        # The last note names the task.
        print(type(error).__name__, error, *error.__notes__[:-1])
"""


@pytest.mark.real
def test_each_call_finds_the_script_as_it_was_then(tmp_path: Path) -> None:
    script = tmp_path / "job.py"
    script.write_text(CALLS)
    done = run(tmp_path, str(script))
    assert done.stdout.splitlines()[0] == "[10, 1, 20, 2, 20, 10, 1]", done.stderr
    assert done.stdout.splitlines()[1:] == [
        "NameError name 'database' is not defined database was not sent with the task's function: "
        "cannot pickle 'sqlite3.Connection' object",
        "NameError name 'numbers' is not defined numbers was not sent with the task's function: "
        "it is too large to be sent automatically",
        "AttributeError module '__main__' has no attribute 'nothing' in this task",
    ]


PACKAGE = """
import functools


MISSING = object()


@functools.cache
def triple(x):
    return 3 * x


def is_missing(x):
    return x is MISSING
"""
MODULE = '''
"""Run by its name."""
import pickle

import grid

from .tools import MISSING, is_missing, triple


class Own:
    def __eq__(self, other):
        return type(other) is Own


def task(x):
    return triple(x), pickle.loads(pickle.dumps(Own())) == Own(), is_missing(MISSING), __spec__.name, __package__, __doc__


if __name__ == "__main__":
    assert list(grid.map(task, [1])) == list(map(task, [1])), list(grid.map(task, [1]))
    print(*grid.map(is_missing, [MISSING, 1]), *grid.map(triple, [2]), *grid.map(type, [Own()]))
'''
PROMPT = """
import grid, pickle
class Own:
    pass

def task(x): return type(pickle.loads(pickle.dumps(Own()))) is Own, eval("factor") * x

factor = 2
print(list(grid.map(task, [1])))
factor = 3
def task(x): return factor + x

print(grid.submit(task, 1).result(), type(grid.submit(Own).result()) is Own)
"""


@pytest.mark.real
def test_module_run_by_its_name(tmp_path: Path) -> None:
    (tmp_path / "package").mkdir()
    (tmp_path / "package/tools.py").write_text(PACKAGE)
    (tmp_path / "package/job.py").write_text(MODULE)
    done = run(tmp_path, "-m", "package.job")
    assert (done.stdout, done.stderr) == ("True False 6 <class '__main__.Own'>\n", "")


@pytest.mark.real
def test_what_is_typed_at_a_prompt(tmp_path: Path) -> None:
    done = run(tmp_path, "-i", "-q", typed=PROMPT)
    assert done.stdout == "[(True, 2)]\n4 True\n", done.stderr
