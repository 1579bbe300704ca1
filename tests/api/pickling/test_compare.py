"""Tests which values count as equal although their pickles differ, and which values don't."""

from __future__ import annotations

import collections
import dataclasses
import datetime
import enum
import functools
import sys
import types
from collections.abc import Callable, Iterator
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any

import pytest

from grid.api.pickling import compare, serialize
from grid.api.pickling.classes import set_namespace
from grid.api.pickling.functions import dump_function
from grid.api.refs import Ref
from grid.api.session import process_state
from grid.ipc import segment_format, wire

pytestmark = pytest.mark.slow


@dataclasses.dataclass
class Loose:
    """An object that claims to equal every other object."""

    value: int

    def __eq__(self, other: object) -> bool:
        return True


class Colour(enum.Enum):
    RED = 1
    BLUE = 2


class Slotted:
    __slots__ = ("a", "b")

    def __init__(self, a: Any) -> None:
        self.a = a


class Refuses:
    def __init__(self, at: str) -> None:
        self.at = at

    def __setstate__(self, state: Any) -> None:
        vars(self).update(state)
        if self.at == "load":
            raise ValueError(self.at)

    def __reduce_ex__(self, protocol: Any) -> Any:
        if vars(self).pop("now", None):
            raise ValueError(self.at)
        return super().__reduce_ex__(protocol)


def segment(items: list[Any], kind: int = segment_format.ONE) -> bytes:
    return b"".join(bytes(part) for part in serialize.dump_segment(items, kind)[0])


def same(
    old: list[Any], new: list[Any], first: int = 0, kind: int = segment_format.ONE
) -> tuple[tuple[int, int], ...]:
    one, other = segment(old, kind), segment(new, kind)
    return compare.same_items(wire.Compare(1, 0, first, len(new), len(one)), one + other)


SHARED: list[Any] = ["shared"]
LOOP: list[Any] = [1]
LOOP.append(LOOP)
LOOP_TWO: list[Any] = [1, [1]]
LOOP_TWO[1].append(LOOP_TWO)

ALIKE: list[tuple[Any, Any]] = [
    ({"a", "b", "c"}, {"c", "b", "a"}),
    ({None, int, len}, {len, None, int}),
    (("ab" * 3, "ab" * 3), ("ab" * 3, "".join(["ab"] * 3))),
    (float("nan"), float("nan")),
    ([1, {"k": (2.5, b"x")}], [1, {"k": (2.5, b"x")}]),
    (LOOP, LOOP),
    (Slotted([1]), Slotted([1])),
    (Loose(1), Loose(1)),
    (Colour.RED, Colour.RED),
    (datetime.date(2020, 1, 2), datetime.date(2020, 1, 2)),
    (collections.OrderedDict(a=1), collections.OrderedDict(a=1)),
    (collections.Counter("ab"), collections.Counter("ab")),
    (PurePosixPath("a/b"), PurePosixPath("a/b")),
    (Decimal("1.0"), Decimal("1.0")),
    (functools.partial(pow, 2), functools.partial(pow, 2)),
    (Ref("aa", 3), Ref("aa", 3)),
    (bytearray(b"x"), bytearray(b"x")),
    ("x".upper, "x".upper),
]
DIFFERENT: list[tuple[Any, Any]] = [
    (1, 2),
    (1, True),
    (1, 1.0),
    (0.0, -0.0),
    ([1], (1,)),
    ([1], [True]),
    ({1}, {True}),
    ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
    ([SHARED, SHARED], [SHARED, ["shared"]]),
    ([SHARED, ["shared"]], [SHARED, SHARED]),
    (LOOP, LOOP_TWO),
    (Slotted([1]), Slotted([2])),
    (Loose(1), Loose(2)),
    (Colour.RED, Colour.BLUE),
    (datetime.date(2020, 1, 2), datetime.date(2020, 1, 3)),
    (collections.OrderedDict(a=1), {"a": 1}),
    (collections.Counter("ab"), collections.Counter("aab")),
    (Decimal("1.0"), Decimal("1.00")),
    (functools.partial(pow, 2), functools.partial(pow, 3)),
    (Ref("aa", 3), Ref("ab", 3)),
    (bytearray(b"x"), b"x"),
]


@pytest.mark.parametrize(("old", "new"), ALIKE)
def test_alike(old: Any, new: Any) -> None:
    assert same([old], [new]) == ((0, 1),)


@pytest.mark.parametrize(("old", "new"), DIFFERENT)
def test_different(old: Any, new: Any) -> None:
    assert same([old], [new]) == ()


def test_arrays() -> None:
    numpy = pytest.importorskip("numpy")
    for make in (
        lambda n: numpy.arange(n),
        lambda n: numpy.arange(2 * n)[::2],
        lambda n: numpy.float64(n),
    ):
        assert same([make(50), make(50)], [make(50), make(51)]) == ((0, 1),)
    array = numpy.arange(5)
    assert same([array], [array.astype("int32")]) == ()
    own_dtype = array.astype(numpy.dtype(array.dtype, copy=True))
    assert same([(array, array.copy())], [(array, own_dtype)]) == ((0, 1),)


def test_ranges_of_the_same_items_count_from_the_first() -> None:
    old = [(0,), (1,), (2,), (3,), (4,)]
    new = [(0,), (9,), (2,), (3,), (9,)]
    assert same(old, new, first=100) == ((100, 101), (102, 103), (103, 104))
    calls = [((n,), None) for n in range(3)]
    assert same(calls, calls, kind=segment_format.CALL) == ((0, 1), (1, 2), (2, 3))


def test_what_raises_or_is_too_long_is_different(monkeypatch: pytest.MonkeyPatch) -> None:
    assert same([Refuses("load"), 1], [Refuses("load"), 1]) == ()
    late = Refuses("reduce")
    assert same([[late]], [[late]]) == ((0, 1),)
    vars(late)["now"] = True
    comparison = compare._alike([late], [Refuses("reduce")], {}, {})
    assert not comparison
    good = segment([1])
    message = wire.Compare(1, 0, 0, 1, len(good))
    assert compare.same_items(message, good + b"garbage") == ()
    assert compare.same_items(wire.Compare(1, 0, 0, 2, len(good)), good + good) == ()
    assert compare.same_items(message, good + segment([1], segment_format.MANY)) == ()
    deep: Any = ()
    for _ in range(400):
        deep = [deep]
    # An earlier test in this process may have raised the limit.
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(1000)
    try:
        assert same([deep], [deep]) == ()
    finally:
        sys.setrecursionlimit(limit)
    monkeypatch.setattr(compare, "BYTES_MAX", 2 * len(good) - 1)
    assert compare.same_items(message, good + good) == ()


@pytest.fixture
def script(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], types.ModuleType]]:
    """Provide a function that runs a script as a fresh `__main__` module."""

    def run(source: str) -> types.ModuleType:
        module = types.ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", module)
        exec(source, module.__dict__)
        return module

    set_namespace("job")
    yield run
    set_namespace("")


FUNCTION = """
import math
WORDS = {"a", "b", None}
class Kind:
    limit = 3
def helper(x): return x + 1
def f(x, y=(1, 2), *, z=None):
    def inner(): return helper(x), WORDS, math.pi
    return inner, Kind.limit
def outer(n):
    return lambda x: x + n
"""


def test_state_of_a_class_counts(script: Callable[[str], types.ModuleType]) -> None:
    """The class's state is compared as the pickles record it. The live class is not changed."""
    module = script(FUNCTION)
    kind = module.Kind
    before = segment([kind()])
    kind.limit = 4
    after = segment([kind()])
    kind.limit = 5
    message = wire.Compare(1, 0, 0, 1, len(before))
    assert compare.same_items(message, before + after) == ()
    assert compare.same_items(message, before + before) == ((0, 1),)
    assert kind.limit == 5


def test_what_only_other_functions_use_may_tell_the_time(
    script: Callable[[str], types.ModuleType],
) -> None:
    """A restarted script has a later start time. Calls that can't read that time still match."""
    text = "f = lambda x: x\ndef looks(x):\n    return eval('started')\ndef elapsed():\n    return started\nstarted = {}\n"

    def name(started: int, function: str, more: str = "") -> bytes:
        module = script(text.format(started) + more)
        states = process_state.capture()
        data = dump_function(getattr(module, function), states)
        return process_state.identify(data, states) or data

    assert name(1, "f") == name(2, "f") != name(1, "f", "def another(): pass\n")
    assert name(1, "looks") == name(1, "looks") != name(2, "looks")
