"""A task sees the script's state as it was at the call, regardless of earlier or later changes."""

from __future__ import annotations

import pytest

from tests.e2e.cases import case
from tests.e2e.grids import Done

pytestmark = pytest.mark.slow

CHANGES = """
import dataclasses, functools
import grid

class Settings:
    factor = 1
    table = {"rate": 0}
    def apply(self, x):
        return x * self.factor

@dataclasses.dataclass
class Point:
    x: int
    scale = 1
    def norm(self):
        return self.x * self.scale

large = [0] * 50_000
count = 0
options = {"deep": {"list": []}}
one = Settings()
power = functools.partial(pow, 2)

def helper(x):
    return x + 1

@functools.singledispatch
def kind(x):
    return "thing"

def make():
    state = {"n": 0}
    return state, lambda x: x + state["n"]

state, closure = make()

def defaults(x, seen=[], *, more=()):
    return len(seen), more

def uses(x):
    deep = len(options["deep"]["list"])
    return Settings.factor, Settings.table["rate"], sum(large), count, deep, helper(x), one.apply(x), kind(x)

def norm(point):
    return point.norm()

class Later:
    def __init__(self, value):
        self.value = value
    def result(self):
        return self.value

def at_home(function, *args):
    return Later(function(*args))

ways = at_home, grid.submit
results = [[], []]
for step in range(6):
    count += 1
    Settings.factor = Point.scale = large[step] = Settings.table["rate"] = state["n"] = step
    options["deep"]["list"].append(step)
    defaults.__defaults__[0].append(step)
    if step == 2:
        Settings.apply = lambda self, x: -x
        defaults.__kwdefaults__["more"] = "more"
    if step == 3:
        one.factor = 70
        Settings.apply = lambda self, x: x * self.factor
        def helper(x):
            return x + 100
    if step == 4:
        power.keywords["mod"] = 5
        kind.register(int, lambda x: "int")
    for way, found in zip(ways, results):
        found += [way(uses, 10), way(closure, 1), way(defaults, 1), way(norm, Point(3)), way(one.apply, 2), way(power, 3)]
        found += [way(lambda x: (x, count), 0), way(Settings().apply, 3), way(lambda x: uses(x), 1)]
        found += map(Later, (grid.map if way is grid.submit else map)(uses, [step]))
home, away = [[future.result() for future in found] for found in results]
print([(index, *pair) for index, pair in enumerate(zip(home, away)) if pair[0] != pair[1]], len(away))
"""


@case(CHANGES, ways=["python"])
def test_calls_see_things_as_they_are_when_made(done: Done) -> None:
    """All calls run in one worker, where stale copies from earlier calls would show."""
    assert done.out == "[] 60\n", done.err


CALLS = """
import sqlite3
import grid

rate = 1
database = sqlite3.connect(":memory:")
numbers = list(range(100_000))


class Price:
    def __init__(self, net):
        self.net = net

    def gross(self):
        return self.net * rate


def query():
    return database


def count():
    return len(numbers)


def gross(price):
    return price.gross()


def by_name(name):
    module = __import__("__main__")
    return getattr(module, name)()


def first():
    return by_name("later")


def later():
    return rate


before = grid.submit(gross, Price(10)), grid.submit(first)
rate = 2
after = grid.submit(gross, Price(10)), grid.submit(first)
print([future.result() for future in (*before, *after, grid.submit(gross, Price(10)), *before)])
for name in ("query", "count", "nothing"):
    try:
        print(grid.submit(by_name, name).result())
    except Exception as error:
        # The last note names the task.
        print(type(error).__name__, error, *error.__notes__[:-1])
"""


@case(CALLS, ways=["python"])
def test_each_call_finds_the_script_as_it_was_then(done: Done) -> None:
    assert done.out.splitlines()[0] == "[10, 1, 20, 2, 20, 10, 1]", done.err
    assert done.out.splitlines()[1:] == [
        "NameError name 'database' is not defined database was not sent with the task's function: "
        "cannot pickle 'sqlite3.Connection' object. "
        "Pass it as an argument, or create it in the task",
        "NameError name 'numbers' is not defined numbers was not sent with the task's function: "
        "it is too large to be sent automatically. "
        "Pass it as an argument, or create it in the task",
        "AttributeError module '__main__' has no attribute 'nothing' in this task",
    ]
