"""Runs forty correct programs for `multiprocessing.Pool` with only their import changed.

Their tasks change their arguments, their object or a cache, and they print the same in one process
as in a pool. Each runs with `grid.Pool`, and with a stand-in that calls `grid.map` and
`grid.submit`, whose checks may refuse a program.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.cases import Case, run_job

pytestmark = pytest.mark.slow

PROGRAMS = sorted(Path(__file__).with_name("programs").glob("*.py"))
IMPORT = "from multiprocessing import Pool"
WARNED_MAX = 2

DIRECT = """
import grid, types
from grid.api.executor import Executor

class Pool:
    def __init__(self, processes=None, initializer=None, initargs=()):
        self.prepare = Executor(None, initializer, initargs)._prepare
        self.pending = []
    def __enter__(self):
        return self
    def close(self, *_):
        pass
    __exit__ = terminate = close
    def map(self, function, items, chunksize=None):
        return list(grid.map(self.prepare(function), items))
    def imap(self, function, items, chunksize=None):
        return grid.map(self.prepare(function), items)
    imap_unordered = imap
    def starmap(self, function, rows, chunksize=None):
        return list(grid.map(self.prepare(function), *zip(*rows)))
    def apply(self, function, args=(), kwds={}):
        return grid.submit(self.prepare(function), *args, **kwds).result()
    def done(self, value, callback=None, error_callback=None):
        if callback:
            callback(value)
        return types.SimpleNamespace(get=lambda timeout=None: value, wait=self.close)
    def apply_async(self, function, args=(), kwds={}, callback=None, error_callback=None):
        future = grid.submit(self.prepare(function), *args, **kwds)
        # A refusal is no error of the program.
        if error_callback and type(future.exception()) is ValueError:
            return error_callback(future.exception())
        return self.done(future.result(), callback)
    def map_async(self, function, items, chunksize=None, callback=None, error_callback=None):
        return self.done(self.map(function, items), callback)
    def starmap_async(self, function, rows, chunksize=None, callback=None, error_callback=None):
        return self.done(self.starmap(function, rows), callback)
    join = close
"""
# The stand-in must not count as the script, or its own reads would be analysed.
WAYS = {
    "grid.Pool": "from grid import Pool",
    "grid.map": f"exec({DIRECT!r}, direct := {{'__name__': 'json'}}); Pool = direct['Pool']",
}


@pytest.fixture(scope="module")
def expected():
    """What each program prints with the standard pool."""

    def output(path):
        command = [sys.executable, path]
        return subprocess.check_output(command, text=True, timeout=PATIENCE_S)

    return {path.name: output(path) for path in PROGRAMS}


@pytest.mark.parametrize("way", WAYS)
def test_no_correct_program_is_refused(way, expected, tmp_path):
    assert len(PROGRAMS) == 40
    left = [
        Case(path.name, path.read_text().replace(IMPORT, WAYS[way]), "python", 3)
        for path in PROGRAMS
    ]
    done = {}
    while left:
        done |= run_job(left, tmp_path / str(len(left)), None)
        left = [each for each in left if each not in done]
    assert {case.file: each.err for case, each in done.items() if each.status} == {}
    warned = {case.file: each.err for case, each in done.items() if each.err}
    assert len(warned) <= WARNED_MAX, warned
    for case, each in done.items():
        # `grid.submit` reseeds the generator in a method's object, and says so.
        if way == "grid.Pool" or "which is reseeded" not in each.err:
            assert each.out == expected[case.file], case.file
