"""Tests which functions `Captures` considers closed.

A function is not closed if it may open files, or look up globals that its code doesn't name. Its
tasks then need the script's globals and files as they are at each call.
"""

from __future__ import annotations

import sys
import types
from typing import Any

import pytest

from grid.api.analysis.captures import Captures

SCRIPT = """
import importlib, itertools, math, operator, pickle, random, sys
import numpy as np
from random import randint

LIMIT = 3
TABLE = {"a": 1}

def add(x): return x + LIMIT
def uses_modules(x): return math.sqrt(sum(itertools.repeat(random.random() + randint(0, x), add(x))))
def has_parts(x): return [str(part) for part in sorted(range(x), key=lambda part: -part) if isinstance(part, int)]
def uses_numpy(x): return np.sqrt(np.arange(x)).sum()
def calls_itself(x): return x and calls_itself(x - 1)

def evaluates(x): return eval("LIMIT") + x
def calls_what_evaluates(x): return add(evaluates(x))
def imports(x):
    from json import tool
    return tool
def unpickles(x): return pickle.loads(x)
def asks_python(x): return getattr(sys.modules["__main__"], x)
def follows_attributes(x): return add.__globals__[x]
def follows_a_format(x): return "{0.__globals__[LIMIT]}".format(add)
def follows_a_frame(x): return (part for part in x).gi_frame.f_globals[x]
def has_data(x): return TABLE[x]
def has_a_default(x, call=evaluates): return call(x)
def has_a_getter(x): return operator.attrgetter(x)(add)
def opens(x): return open(x)
def reads_by_numpy(x): return np.fromfile(x)
def writes_by_numpy(x): return np.savetxt("a.txt", x)
def maps_a_file(x): return np.memmap(x)
def imports_by_name(x): return importlib.import_module(x)
class Called:
    def __call__(self, x): return evaluates(x)
an_object = Called()
unpickler = pickle.loads
"""


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Any:
    module = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    exec(SCRIPT, module.__dict__)
    return module


@pytest.mark.parametrize("name", ["add", "has_parts", "calls_itself"])
def test_looks_nothing_up(script: Any, name: str) -> None:
    assert Captures(getattr(script, name)).closed


@pytest.mark.parametrize(
    "name",
    [
        "uses_modules",
        "uses_numpy",
        "evaluates",
        "calls_what_evaluates",
        "imports",
        "unpickles",
        "asks_python",
        "follows_attributes",
        "follows_a_format",
        "follows_a_frame",
        "has_data",
        "has_a_default",
        "has_a_getter",
        "imports_by_name",
        "opens",
        "reads_by_numpy",
        "writes_by_numpy",
        "maps_a_file",
        "an_object",
        "unpickler",
    ],
)
def test_may_look_something_up(script: Any, name: str) -> None:
    assert not Captures(getattr(script, name)).closed
