"""Tests that a function's pickle is reused in a loop, but never after the function has changed."""

import sys
import types

import pytest

from grid.api.pickling import repeated
from grid.api.pickling.definitions import Definitions
from grid.api.pickling.pickler import cloud_dumps

pytestmark = pytest.mark.slow


SCRIPT = """
import math
from math import sqrt
rate, shape, table = 1, (2, (3, 4)), {}
lookup = table.get
class Model: size = 1
def helper(x, by=1, *, more=2): return helper(x - 1) if x else rate * by
def make(offset):
    def f(x: "Kind", y: int = 0): return helper(x) + sqrt(math.pi) + offset + shape[0]
    return f
f = make(5)
def with_data(x): return table[x]
def with_method(x): return lookup(x)
def with_class(x): return Model.size
"""


@pytest.fixture
def script(monkeypatch):
    module = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    exec(SCRIPT, vars(module))
    return vars(module)


def test_unchanged_function_is_pickled_once(script):
    assert repeated.dumps(script["f"]) is repeated.dumps(script["make"](5))


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("f", "rate = 1.0"),
        ("f", "rate = True"),
        ("f", "del rate"),
        ("f", "shape = (2, (3,), 4)"),
        ("f", "sqrt = math.sin"),
        ("f", "import cmath as math"),
        ("f", "Kind = int"),
        ("f", "f = make(6)"),
        ("f", "f.__closure__[0].cell_contents = 6"),
        ("f", "f.__annotations__['y'] = float"),
        ("f", "f.__doc__ = 'text'"),
        ("f", "helper.count = 1"),
        ("f", "helper.__defaults__ = (2,)"),
        ("f", "helper.__kwdefaults__['more'] = 3"),
        ("f", "helper.__code__ = with_class.__code__"),
        ("with_data", "table[1] = 2"),
        ("with_method", "table[1] = 2"),
        ("with_class", "Model.size = 2"),
    ],
)
def test_changed_function_is_pickled_again(script, name, change):
    before = repeated.dumps(script[name])
    exec(change, script)
    assert repeated.dumps(script[name]) == cloud_dumps(script[name]) != before


@pytest.mark.parametrize("change", ["table[1] = helper", "table[2].append(1)", "rate = 2"])
def test_data_that_changes_in_a_loop_of_calls_is_captured_again(script, change):
    exec("table.update({1: with_data, 2: [], 3: lambda: rate})", script)
    capture = Definitions().capture
    before = capture()
    assert [capture(), capture()] == [before, before]
    exec(change, script)
    assert capture().rest != before.rest
