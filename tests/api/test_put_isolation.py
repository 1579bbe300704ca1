"""Tests that a task's changes to a `grid.put` object are invisible to other tasks.

This isolation must not make large objects expensive to use.
"""

from __future__ import annotations

import functools
import pickle
import random
from pathlib import Path

import numpy
import pandas
import pytest

from grid.api.pickling import serialize
from grid.api.pickling.fingerprint import fingerprint
from tests.api.test_embedded import run
from tests.e2e.cases import case, outcome  # noqa: F401 - the fixture `done`
from tests.e2e.grids import Done

pytestmark = pytest.mark.slow


SMALL_OBJECTS = """
    import grid

    class Model:
        def __init__(self):
            self.layers = [{"seen": []}]

    def counter():
        count = 0
        def step():
            nonlocal count
            count += 1
            return count
        return step

    def change(model, listed, named, deep):
        lists = model.layers[0]["seen"], listed[0], named["list"], deep[0][0].get(), captured.get()
        before = sum(map(len, lists))
        for each in lists:
            each.append(1)
        assert captured.get() is lists[-1]
        return before, step.get()()

    captured, step = grid.put([]), grid.put(counter())
    model, ref = grid.put(Model()), grid.put([])
    print(set(grid.map(change, [model] * 300, [[ref]] * 300, [{"list": ref}] * 300, [[[ref]]] * 300)), ref.get())
"""

# Loading takes long enough for workers to reuse the object, whatever the machine's speed.
SLOW_OBJECT = """
    import os, time, grid

    class Table:
        def __init__(self):
            self.rows = {"a": [0]}
        def __setstate__(self, state):
            time.sleep(0.002)
            vars(self).update(state, load=os.urandom(8))

    def look(table, index, changes):
        seen = table.rows["a"][0]
        if changes:
            table.rows["a"][0] = index
        return seen, table.load

    def mapped(calls, changing):
        return list(calls.map(look, [ref] * 600, range(600), [index in changing for index in range(600)]))

    ref = grid.put(Table())
"""


on_two_workers = functools.partial(case, ways=["python"], python_slots=2)


@on_two_workers(SMALL_OBJECTS)
def test_small_objects_are_as_stored_in_every_task(done: Done) -> None:
    assert done.out == "{(0, 1)} []\n", done.err


def test_small_objects_are_as_stored_in_tasks_of_the_scripts_own_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRID_IN_PROCESS", "1")
    done = run(tmp_path, SMALL_OBJECTS)
    assert done.stdout == "{(0, 1)} []\n", done.stderr


REUSED = """
    print(len({load for _, load in mapped(grid, ())}) <= 4)  # twice in each of two workers
    print({seen for seen, _ in mapped(grid, (300, 301, 450))})
    print({seen for seen, _ in mapped(grid, range(0, 600, 50))})
"""


@on_two_workers(SLOW_OBJECT + REUSED)
def test_slow_object_is_reused_until_a_task_changes_it(done: Done) -> None:
    assert done.out == "True\n{0}\n{0}\n", done.err


IMPURE = """
    def look(table, index, changes, look=look):
        os.mkdir(f"ran-{index}")
        return look(table, index, changes)
    print({seen for seen, _ in mapped(grid.options(pure=False), (300, 450))})
"""


@on_two_workers(SLOW_OBJECT + IMPURE)
def test_impure_tasks_run_once_although_one_changes_a_slow_object(done: Done) -> None:
    assert done.out == "{0}\n", done.err


def _load(value):
    stored = memoryview(b"".join(serialize.dump_results([value])))
    return serialize.load_results(stored)[0], stored


def _cycle():
    nodes = [[]]
    nodes[0].append(nodes)
    return nodes


def _shared_parts():
    node = []
    for _ in range(45):
        node = [node, node]
    return node


def _frame():
    return pandas.DataFrame(
        {"a": numpy.zeros(20_000), "b": numpy.ones(20_000, int), "name": ["x"] * 20_000}
    )


CHANGES = {
    "equal number of another type": (
        lambda: {"a": [1]},
        lambda value: value["a"].__setitem__(0, 1.0),
    ),
    "cycle": (_cycle, lambda value: value[0].append(1)),
    "exponentially shared parts": (_shared_parts, lambda value: value[0][1].append(1)),
    "state of an extension type": (lambda: [random.Random(1)], lambda value: value[0].random()),
    "small array": (lambda: [numpy.zeros(4)], lambda value: value[0].fill(1)),
    "array of objects": (lambda: numpy.array([{}, {}]), lambda value: value[0].update(a=1)),
    "mapped arrays swapped": (lambda: [numpy.zeros(20_000), numpy.ones(20_000)], list.reverse),
    "column replaced": (_frame, lambda value: value.__setitem__("a", value["a"] + 1)),
}


@pytest.mark.parametrize("name", CHANGES)
def test_fingerprint_differs_only_after_a_change(name: str) -> None:
    make, change = CHANGES[name]
    value, stored = _load(make())
    before = fingerprint(value, stored)
    assert before is not None
    pickle.dumps(value)
    assert fingerprint(value, stored) == before
    change(value)
    assert fingerprint(value, stored) != before
