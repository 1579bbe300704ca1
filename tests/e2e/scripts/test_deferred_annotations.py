"""Tests the annotations and types that Python 3.14 and later evaluate only on demand."""

from __future__ import annotations

import sys

import pytest

from tests.e2e.cases import case
from tests.e2e.grids import Done, runs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.version_info < (3, 14), reason="it needs Python 3.14"),
]

HEAD = """
import annotationlib, dataclasses, functools, typing, grid
from annotationlib import Format, get_annotations
from typing import TYPE_CHECKING, NamedTuple, TypedDict, get_type_hints

class Private:
    def __reduce__(self):
        raise AssertionError("a global was pickled that nothing uses")
private = data = Private()
Row = list[float]
if TYPE_CHECKING:
    from absent import Table
    import absent

def same(look, *things):
    # Each thing reaches a task as an argument, in a closure, and by way of a nested call.
    for thing in things:
        expected = look(thing)
        assert grid.submit(look, thing).result() == expected, (thing, expected)
        assert grid.submit(lambda: look(thing)).result() == expected, (thing, expected)
        nested = grid.submit(lambda x: grid.submit(look, x).result(), thing)
        assert nested.result() == expected, (thing, expected)

def hints(thing):
    try:
        return repr(get_type_hints(thing))
    except Exception as error:
        return type(error).__name__
"""
RECORDS = """
import attrs, pydantic

@dataclasses.dataclass
class Node:
    value: int
    left: Node | None = None
    owner: list[Owner] = ()
    def child(self) -> Node: return self.left
@dataclasses.dataclass(frozen=True, slots=True)
class Owner:
    class Kind: pass
    root: Node
    boss: dict[Kind, Owner] = None
    row: Row | Owner = None
class Pair(NamedTuple):
    rest: Pair | None
class Entry(TypedDict):
    children: list[Entry]
@attrs.define
class Link:
    next: Link | None
class Model(pydantic.BaseModel):
    next: Model | None = None
    later: Later | None = None
class Later(pydantic.BaseModel):
    model: Model
def make():
    @dataclasses.dataclass
    class Local:
        next: Local | None
        only: Local
    return Local

same(hints, Node, Owner, Pair, Entry, Link, Model, Later, make(), Node.child, Node.__init__)
same(repr, Node(1, Node(2)), Owner(Node(1)), Pair(Pair(None)), Link(Link(None)), Model(next={}))
same(lambda kind: repr([field.type for field in dataclasses.fields(kind)]), Node)
same(lambda kind: repr(dataclasses.fields(kind)[1].type.evaluate()), Node, make())
same(lambda kind: repr(dataclasses.fields(kind)[2].type.evaluate()), Owner)
same(lambda kind: repr(kind(model={"later": {"model": {}}})), Later)
print(grid.submit(Node, 1, Node(2)).result() == Node(1, Node(2)))
"""


@case(HEAD + RECORDS, ways=["python"])
def test_records_may_name_themselves_and_each_other(done: Done) -> None:
    runs(done, "True\n")


UNDEFINED = """
import queue, typing_extensions

def load(table: Table, row: Row, n: int = 1) -> absent.data: return n
def invalid(a: len[int], b: queue.NoSuchQueue): pass
@functools.cache
def cached(table: Table): pass
@dataclasses.dataclass
class Job:
    Unit = int
    table: Table
    size: Unit
    rows: list[absent.data] = ()
    @functools.cache
    def run(self, table: Table, size: Unit): pass
class Pair(NamedTuple):
    table: Table
    row: Row
class Entry(TypedDict):
    table: Table
    row: Row
class Wider(Entry):
    size: int
class Extended(typing_extensions.TypedDict):
    table: Table

def formats(thing):
    values = get_annotations(thing, format=Format.FORWARDREF)
    shown = {name: getattr(each, "__forward_arg__", None) or repr(each) for name, each in values.items()}
    return hints(thing), shown, get_annotations(thing, format=Format.STRING)

same(formats, load, invalid, cached, Job, Job.run, Job.__init__, Pair, Entry, Wider, Extended)
same(repr, Job(1, 2), Pair(1, 2))
print(*grid.map(load, [0], [0]), grid.submit(lambda: eval("formats(load)")).result() == formats(load))
"""


@case(HEAD + UNDEFINED, ways=["python"])
def test_annotations_that_fail_stay_deferred(done: Done) -> None:
    runs(done, "1 True\n")


GENERICS = """
type Json = dict[str, Json] | list[Json] | Row
type Tree[**P, T: Leaf = Leaf] = T | list[Tree[P, T]]
type Even = tuple[Odd] | None
type Odd = tuple[Even]
type Frame = Table | None
type Plain[T] = list[T]
class Leaf: pass
@dataclasses.dataclass
class Box[T: Box, U: (int, Box)]:
    type Chain = list[Chain] | T
    item: T
    rest: Box[T, U] | None = None
    extra: Json = None
def first[T: Table](rows: list[T], frame: Frame = None) -> T: return rows[0]

def value(alias):
    return repr(alias.__value__), repr(alias.__type_params__), alias.__module__

same(value, Json, Tree, Even, Odd, Plain)
same(lambda alias: alias.__value__.__args__[0].__args__[0] is alias, Box.Chain)
same(hints, Box, first)
same(repr, Box(Box(None)))
same(lambda alias: alias.__value__.__args__[1].__args__[0] is alias, Json)
same(lambda alias: alias.__type_params__[1].__default__.__name__, Tree)
same(lambda kind: kind.__type_params__[0].__bound__ is kind, Box)
same(lambda alias: annotationlib.call_evaluate_function(alias.evaluate_value, Format.STRING), Frame)
print(*grid.map(first, [[7]]), grid.submit(lambda: Json).result() is Json)
"""


@case(HEAD + GENERICS)
def test_aliases_and_bounds_may_be_recursive_or_undefined(done: Done) -> None:
    runs(done, "7 True\n")
