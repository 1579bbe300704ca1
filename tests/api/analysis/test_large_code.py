"""Tests that the analyses do a bounded amount of work if the user's own code is a large package."""

from __future__ import annotations

import ast
import importlib.util
import random
import sys

import pytest

from grid.api.analysis import access_paths, guard, liveness, lost_updates, uses
from grid.api.analysis.access_paths import AccessPaths
from grid.api.analysis.ways import LENGTH, TEXT
from grid.api.pickling.module_origin import is_user_code


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that imports source code as one of the user's own modules."""
    monkeypatch.syspath_prepend(tmp_path)

    def load(name, source):
        path = tmp_path / f"{name}.py"
        path.write_text(source)
        spec = importlib.util.spec_from_file_location(name, path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, name, module)
        spec.loader.exec_module(module)
        is_user_code.cache_clear()
        return module

    yield load
    is_user_code.cache_clear()


def count_calls(monkeypatch, owner, name, most=100_000):
    """Return a list that gets the arguments of each call. The test fails after `most` calls."""
    calls = []
    original = getattr(owner, name)

    def counted(*args):
        calls.append(args)
        if len(calls) > most:
            pytest.fail(f"{name} was called more than {most} times")
        return original(*args)

    monkeypatch.setattr(owner, name, counted)
    return calls


def paths_of_last_argument(source):
    tree = ast.parse(source)
    return AccessPaths(tree).of(tree.body[-1].value.args[0])


def chain(length, last="0"):
    """Return the source of functions `f0`, `f1` and so on, of which each calls the next."""
    links = "".join(f"def f{i}(): return f{i + 1}()\n" for i in range(length))
    return f"{links}def f{length}(): return {last}\n"


def test_a_recursive_function_is_followed_in_linear_time(monkeypatch):
    count_calls(monkeypatch, AccessPaths, "of", most=100 * access_paths.STEPS_MAX)
    source = "def f(x):\n len(x)\n" + " f(x)\n" * 90 + "f(data)"
    assert (LENGTH,) in paths_of_last_argument(source)


def test_only_the_shortest_paths_through_a_variable_are_kept():
    calls = "".join(f" f(x.part{i})\n" for i in range(50))
    paths = paths_of_last_argument(f"def f(x):\n print(x)\n{calls}f(data)")
    assert len(paths) == access_paths.PATHS_MAX
    assert {(TEXT,), (".part49", TEXT)} <= paths


def test_methods_are_looked_up_only_in_classes_that_have_them(load, monkeypatch):
    classes = "".join(f"class C{i}:\n def m{i}(self): pass\n" for i in range(100))
    calls = "".join(f" C{i}().m{i}()\n" for i in range(100))
    module = load("classes", f"{classes}def task():\n{calls}")
    count_calls(monkeypatch, uses, "class_member", most=500)
    found = uses.uses_of(module.task)
    assert len(found.codes) == 101
    assert found.is_complete


def test_a_call_into_a_large_package_does_not_crowd_out_nearer_functions(load):
    load("large", chain(2 * uses.FUNCTIONS_MAX))
    source = (
        "from large import f0\nbefore, after = [], []\n"
        "def first(): before.append(1)\ndef last(): after.append(1)\n"
        "def task(): first(), f0(), last()\n"
    )
    found = uses.uses_of(load("near", source).task)
    assert len(found.codes) == uses.FUNCTIONS_MAX
    assert not found.is_complete
    assert {"before", "after"} <= found.variables.keys()


@pytest.mark.parametrize(
    ("length", "announced"), [(5, "inner, mine, which"), (uses.FUNCTIONS_MAX, "from mine, which")]
)
def test_generators_inside_a_large_package_are_reseeded_silently(
    load, monkeypatch, length, announced
):
    source = (
        f"from random import Random\ninner, mine = Random(), Random()\n{chain(length)}"
        "def helper(): return inner.random(), f0()\ndef task(): return mine.random(), helper()\n"
    )
    told = []
    monkeypatch.setattr(lost_updates, "tell", told.append)
    monkeypatch.setattr(lost_updates, "_notified", set())
    _, reseeded = lost_updates.watched(load("drawing", source).task)[lost_updates.NAME]
    assert {"inner", "mine"} <= set(reseeded)
    assert announced in told[0]


def test_a_worker_reseeds_only_generators(load):
    module = load("differing", "rng = [1]\ndef task(x): return rng\n")
    checker = guard.Guard(module.task, {lost_updates.NAME: ((), ("rng",))})
    assert checker.seeding(module.task, random.getrandbits)(0) == [1]


def test_only_files_and_functions_that_a_read_names_are_analysed(load, monkeypatch):
    named = load("named", f"def report(): print(rows)\n{chain(50)}")
    other = load("other", chain(50))
    parsed = count_calls(monkeypatch, liveness, "AccessPaths")
    analysed = count_calls(monkeypatch, liveness, "_Scope")
    tasks = [named.f0.__code__, other.f0.__code__]
    assert liveness.reads_through((("report", ("called",)),), tasks)["rows"] == {(TEXT,)}
    assert len(parsed) == len(analysed) == 1


def test_reads_are_looked_for_in_a_limited_amount_of_source(load):
    padding = "#" * (liveness.SOURCE_CHARS_MAX * 2 // 5)
    modules = [
        load(f"part{i}", f"def task(): pass\ndef report(): print(rows{i})\n{padding}")
        for i in range(4)
    ]
    tasks = [module.task.__code__ for module in modules]
    reads = liveness.reads_through((("report", ("called",)),), tasks)
    assert {name for name in reads if name.startswith("rows")} == {"rows0", "rows1"}
