"""Tests the detection of changes to the objects that a function uses (its captures)."""

from __future__ import annotations

import gc
import threading
import types
import weakref
from collections.abc import Callable
from typing import Any

import pytest

from grid.api.analysis.captures import Captures

pytestmark = pytest.mark.slow


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> types.ModuleType:
    """Provide a module that stands in for a script's `__main__`."""
    import sys

    module = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", module)
    source = """
import threading, numpy
class Base:
    size = 1
class Model(Base):
    options = {"a": 1}
    def run(self): return helper()
array = numpy.zeros(1000)
lock = threading.Lock()
nested = {"list": [1, {2: [3]}], "lock": lock}
def helper(): return limit
limit = 1
def work(x, start=[0]): return Model().run(), array, nested, x
"""
    exec(source, module.__dict__)
    return module


CHANGES: list[Callable[[Any], object]] = [
    lambda m: setattr(m, "limit", 2),
    lambda m: setattr(m.Base, "size", 2),
    lambda m: setattr(m.Base, "new", 2),
    lambda m: m.Model.options.update(a=2),
    lambda m: setattr(m.Model, "run", lambda self: 0),
    lambda m: setattr(m.helper, "__code__", (lambda: 5).__code__),
    lambda m: setattr(m.work, "__defaults__", (5,)),
    lambda m: m.work.__defaults__[0].append(1),
    lambda m: setattr(m.work, "note", 1),
    lambda m: m.array.__setitem__(999, 1.0),
    lambda m: m.nested["list"][1][2].append(4),
    lambda m: delattr(m, "limit"),
]


@pytest.mark.parametrize("change", CHANGES)
def test_change_is_seen(script: Any, change: Callable[[Any], object]) -> None:
    seen = Captures(script.work)
    script.work(1)
    script.Model().run()
    assert not seen.changed(script.work)
    change(script)
    assert seen.changed(script.work)
    assert not Captures(script.work).changed(script.work)


def test_method_and_partial_see_their_objects() -> None:
    import functools

    class Counter:
        count = 0

        def next(self) -> int:
            return self.count

    counter = Counter()
    partial = functools.partial(max, [1])
    for thing, change in (
        (counter.next, lambda: vars(counter).update(count=1)),
        (partial, lambda: partial.args[0].append(2)),
    ):
        seen = Captures(thing)
        assert not seen.changed(thing)
        change()
        assert seen.changed(thing)


def test_function_that_nobody_else_has_is_not_kept() -> None:
    state = {"a": threading.Lock()}
    function = lambda: state  # noqa: E731
    seen, gone = Captures(function), weakref.ref(function)
    assert not seen.changed(function)
    del function
    gc.collect()
    assert gone() is None
