"""Tests that tasks can use the names that their script defines."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import grid
from tests import PATIENCE_S

pytestmark = pytest.mark.slow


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


def test_what_scripts_define_does_in_tasks_what_it_does_at_home(tmp_path: Path) -> None:
    done = run(tmp_path, str(SCRIPT))
    assert (done.stdout, done.stderr) == ("done\n", "")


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


def test_module_run_by_its_name(tmp_path: Path) -> None:
    (tmp_path / "package").mkdir()
    (tmp_path / "package/tools.py").write_text(PACKAGE)
    (tmp_path / "package/job.py").write_text(MODULE)
    done = run(tmp_path, "-m", "package.job")
    assert (done.stdout, done.stderr) == ("True False 6 <class '__main__.Own'>\n", "")


def test_what_is_typed_at_a_prompt(tmp_path: Path) -> None:
    done = run(tmp_path, "-i", "-q", typed=PROMPT)
    assert done.stdout == "[(True, 2)]\n4 True\n", done.stderr
