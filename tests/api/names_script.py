"""A script with every kind of definition, which `test_names.py` runs.

It checks that functions behave the same in tasks as in the script's own process. Each function in
`CHECKS` is called by the built-in `map` and by `grid.map`. The script prints the names of the
functions whose results differ.
"""

import abc
import collections
import contextlib
import contextvars
import copyreg
import ctypes
import dataclasses
import enum
import functools
import multiprocessing
import operator
import os
import pickle
import re
import signal
import sqlite3
import subprocess
import sys
import threading
import typing
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any, Generic, NamedTuple, NewType, ParamSpec, Protocol, TypeVar
from unittest import mock

import grid

CHECKS: list[Callable[[Any], Any]] = []


def check(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    CHECKS.append(function)
    return function


@functools.lru_cache(maxsize=3, typed=True)
def fibonacci(n: int) -> int:
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)


@check
def caches(_: Any) -> Any:
    return fibonacci(30), fibonacci.cache_parameters()


@functools.singledispatch
def show(_: Any) -> str:
    return "something"


@show.register
def _(value: int) -> str:
    return "a number"


@show.register(list)
def _(value: list[Any]) -> str:
    return " and ".join(map(show, value))


@check
def dispatchers(_: Any) -> Any:
    return show([1, "x"]), len(show.registry)


class Shape:
    def __init__(self, side: int) -> None:
        self.side = side

    @functools.cached_property
    def area(self) -> int:
        return self.side**2

    @functools.lru_cache  # noqa: B019
    def scaled(self, by: int) -> int:
        return self.side * by

    double = functools.partialmethod(scaled, 2)

    @functools.singledispatchmethod
    def kind(self, _: Any) -> str:
        return "something"

    @kind.register
    def _(self, value: int) -> str:
        return "a number"

    @staticmethod
    def unit() -> "Shape":
        return Shape(1)

    @classmethod
    def of(cls, side: int) -> "Shape":
        return cls(side)

    class Inner:
        value = 7


@check
def methods(_: Any) -> Any:
    shape = Shape.of(3)
    return (
        shape.area,
        shape.scaled(2),
        shape.double(),
        shape.kind(1),
        Shape.unit().side,
        Shape.Inner.value,
    )


UserId = NewType("UserId", int)
T = TypeVar("T")
P = ParamSpec("P")


class Box(Generic[T]):
    pass


@typing.runtime_checkable
class HasSide(Protocol):
    side: int


@check
def typing_names(_: Any) -> Any:
    return (
        UserId(5),
        str(UserId),
        Box[int] is not None,
        Box.__parameters__ == (T,),
        isinstance(Shape(1), HasSide),
        P.__name__,
    )


class Planet(enum.Enum):
    EARTH = (5.97e24, 6.37e6)

    def __init__(self, mass: float, radius: float) -> None:
        self.mass = mass
        self.radius = radius


class Access(enum.Flag):
    READ = enum.auto()
    WRITE = enum.auto()
    BOTH = READ | WRITE


class Word(enum.StrEnum):
    ONE = enum.auto()


Size = enum.Enum("Size", "S M L")


@check
def enums(_: Any) -> Any:
    return (
        Planet.EARTH.mass,
        Access.BOTH is Access.READ | Access.WRITE,
        Word.ONE == "one",
        Size["M"].value,
        Size(1) is Size.S,
    )


Point = collections.namedtuple("Point", "x y", defaults=[0])


class Row(NamedTuple):
    a: int
    b: str = "b"

    def twice(self) -> int:
        return self.a * 2


@dataclasses.dataclass(slots=True)
class Slots:
    a: int
    __private: int = 2


@dataclasses.dataclass
class Keywords:
    a: int
    _: dataclasses.KW_ONLY
    b: int = 3


@check
def records(_: Any) -> Any:
    @dataclasses.dataclass
    class More(Keywords):
        c: int = 4

    made = More(1, 2)
    return (
        Point(1),
        Row(1).twice(),
        Row(1)._replace(a=2),
        Slots(1),
        hasattr(Slots(1), "__dict__"),
        (made.a, made.b, made.c),
    )


class Loud(type):
    def __len__(cls) -> int:
        return 3


class Meta(metaclass=Loud):
    pass


class Base(abc.ABC):
    registry: dict[str, type] = {}

    def __init_subclass__(cls) -> None:
        Base.registry[cls.__name__] = cls

    @abc.abstractmethod
    def name(self) -> str: ...


class Plugin(Base):
    def name(self) -> str:
        return "plugin"


@check
def classes(_: Any) -> Any:
    return len(Meta), Plugin().name(), Base.registry["Plugin"] is Plugin


@contextlib.contextmanager
def opened(value: int) -> Iterator[int]:
    yield value + 1


def decorated(function: Callable[[int], int]) -> Callable[[int], int]:
    @functools.wraps(function)
    def call(value: int) -> int:
        return function(value) + 1

    return call


@decorated
def plain(value: int) -> int:
    return value


def even(n: int) -> bool:
    return n == 0 or odd(n - 1)


def odd(n: int) -> bool:
    return n > 0 and even(n - 1)


@check
def functions(_: Any) -> Any:
    with opened(1) as value:
        return value, plain(1), plain.__name__, even(10)


LOCK = threading.Lock()
LOCAL = threading.local()
LOCAL.name = "main"
LEVEL = contextvars.ContextVar("LEVEL", default=1)
LEVEL.set(2)


@check
def what_belongs_to_a_process(_: Any) -> Any:
    with LOCK:
        return LOCAL.name, LEVEL.get()


# ---- by name in `__main__` ----


MISSING = object()


class Unset:
    def __reduce__(self) -> str:
        return "UNSET"


UNSET = Unset()


@check
def pickled(_: Any) -> Any:
    things = Shape, Shape.Inner, fibonacci, show, plain, UserId, T, P, Planet.EARTH, UNSET, even
    return [pickle.loads(pickle.dumps(thing)) is thing for thing in things], pickle.loads(
        pickle.dumps((Row(1), Slots(1)))
    )


class Doubled:
    def __init__(self, value: int) -> None:
        self.value = value


copyreg.pickle(Doubled, lambda doubled: (Doubled, (2 * doubled.value,)))


@check
def pickled_as_registered(_: Any) -> Any:
    return pickle.loads(pickle.dumps(Doubled(1))).value


@check
def other_processes(_: Any) -> Any:
    results = []
    for way in "fork", "spawn", "forkserver":
        with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context(way)) as pool:
            results.append((list(pool.map(even, [1, 2])), pool.submit(Row, 1).result()))
    return results


@dataclasses.dataclass
class Tree:
    children: "list[Tree]"
    owner: "Person | None" = None


def hinted(tree: "Tree", person: "Person") -> "int": ...


@check
def hints(_: Any) -> Any:
    return str(typing.get_type_hints(Tree)), str(typing.get_type_hints(hinted))


class Person:
    def greet(self) -> str:
        return greeting("you")


def greeting(name: str) -> str:
    return f"{GREETING}, {name}"


GREETING = "Hello"


@check
def looked_up(_: Any) -> Any:
    module = sys.modules["__main__"]
    return module.Person().greet(), __name__, os.path.basename(__file__), module.UNSET is UNSET


@check
def looked_up_in_globals(_: Any) -> Any:
    return globals()["greeting"]("me"), eval("Person().greet()")


@check
def patched(_: Any) -> Any:
    with mock.patch("__main__.greeting", lambda name: name):
        return Person().greet()


class TooLong(Exception):
    pass


def give_up(*_: Any) -> None:
    raise TooLong


signal.signal(signal.SIGUSR1, give_up)


@check
def handler_of_a_signal(_: Any) -> str:
    try:
        signal.raise_signal(signal.SIGUSR1)
    except TooLong:
        return "given up"
    return "not called"


class Checked:
    """A class that keeps one of its own methods among its attributes, as pydantic's models do."""

    @classmethod
    def check(cls, value: int) -> str:
        return f"{cls.__name__} {value}"


Checked.validators = {"check": Checked.check}


@check
def class_with_its_own_methods(value: Any) -> Any:
    return Checked.validators["check"](value)


class Pair(ctypes.Structure):
    _fields_ = (("x", ctypes.c_int), ("y", ctypes.c_double))


library = ctypes.CDLL(None)
library.atof.restype = ctypes.c_double


@check
def things_of_ctypes(value: int) -> Any:
    pair = Pair(value, library.atof(b"0.5"))
    return pair.x, pair.y, ctypes.sizeof(Pair)


@check
def options_for_other_interpreters(_: Any) -> Any:
    options = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return {"-S", "-s", "-P"} & {*options}


def is_itself(thing: Any) -> list[bool]:
    return [
        thing is known
        for known in (MISSING, UNSET, fibonacci, even, plain, UserId, Shape, dataclasses.MISSING)
    ]


CALLABLES = {
    "cache": fibonacci,
    "dispatcher": show,
    "new type": UserId,
    "partial": functools.partial(operator.add, 2),
    "method": Shape(2).scaled,
    "class method": Shape(2).of(3).scaled,
    "named tuple": Row,
    "decorated": plain,
    "format": "{}!".format,
}


def outcome(way: Any, function: Any, item: Any) -> str:
    try:
        return repr(list(way(function, [item])))
    except Exception as error:
        return f"{type(error).__name__}: {error}"


def groups(found: Any) -> Any:
    return found[0], found.span(), found.groups()


def entry(found: Any) -> Any:
    return type(found).__name__, found.name, found.path, found.is_dir(), found.is_file()


if __name__ == "__main__":
    base = sqlite3.connect(":memory:")
    base.row_factory = sqlite3.Row
    for take, things in (
        (groups, [*re.finditer("(a)|b", "abba"), re.fullmatch("a|ab", "ab")]),
        (entry, [*os.scandir(os.path.dirname(__file__))][:3]),
        (dict, base.execute("select 1 as one, 'x' as \"a b\"").fetchall()),
    ):
        home, away = ([*way(take, things)] for way in (map, grid.map))
        back = [*map(take, grid.map(lambda thing: thing, things))]
        if not home == away == back:
            print(f"{things}: at home {home}, in a task {away}, back {back}")
    for function in CHECKS:
        CALLABLES[function.__name__] = function
    for name, function in CALLABLES.items():
        home, away = (outcome(way, function, 3) for way in (map, grid.map))
        if home != away:
            print(f"{name}: at home {home}, in a task {away}")
    for value in (MISSING, UNSET, fibonacci, even, plain, UserId, Shape, dataclasses.MISSING):
        home, away = (next(iter(way(is_itself, [value]))) for way in (map, grid.map))
        back = next(iter(grid.map(lambda value: value, [value])))
        if home != away or back is not value:
            print(f"{value} is another one: {home}, {away}, {back}")
    for value in (
        Planet.EARTH,
        Access.BOTH,
        UserId,
        T,
        P,
        Shape,
        Row(1),
        Slots(1),
        Keywords(1),
        Box[int],
        dict[str, Shape],
    ):
        (away,) = grid.map(lambda value: value, [value])
        if type(away) is not type(value) or away != value:
            print(f"{value} came back as {away}")
    print("done")
