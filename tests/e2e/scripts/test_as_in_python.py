"""Tests that warnings, frozen exceptions and class hierarchies behave in tasks as in the script."""

from __future__ import annotations

import pytest

from tests.e2e.cases import case
from tests.e2e.grids import Done

pytestmark = pytest.mark.slow


def succeeds(done: Done) -> None:
    assert (done.status, done.out) == (0, "ok\n"), done.err


@case("""
    import logging, threading, warnings, grid

    class Slow(UserWarning):
        pass

    def fit(n):
        warnings.warn(Slow(f"model {n}"))
        for _ in range(2):
            warnings.warn("the same", FutureWarning)

    def own_filter(n):
        with warnings.catch_warnings(action="always"):
            warnings.warn("forced")
        with warnings.catch_warnings(record=True, action="always"):
            warnings.warn("private")

    def fails(n):
        warning = Slow("last words")
        warning.lock = threading.Lock()
        warnings.warn(warning)
        raise KeyError(n)

    def nested(n):
        return list(grid.map(fit, range(2)))

    def record(mapper, function, action):
        with warnings.catch_warnings(record=True, action=action) as seen:
            try:
                list(mapper(function, range(3)))
            except KeyError:
                pass
        return [(each.category, str(each.message), each.filename, each.lineno) for each in seen]

    for is_captured in True, False:
        logging.captureWarnings(is_captured)
        for function, action in [
            (fit, "always"), (fit, "default"), (fit, "default"), (fit, "ignore"),
            (own_filter, "error"), (fails, "always"), (nested, "always"),
        ]:
            got, wanted = record(grid.map, function, action), record(map, function, action)
            assert got == wanted and (got or action == "ignore"), (function, action, got, wanted)
    shown = []
    with warnings.catch_warnings():
        warnings.showwarning = lambda message, *_: shown.append(str(message))
        grid.submit(fit, 7).result()
    assert shown == ["model 7", "the same"], shown
    with warnings.catch_warnings(action="error", category=Slow):
        assert type(grid.submit(fit, 7).exception()) is Slow
    print("ok")
""")
def test_warnings_reach_the_scripts_hooks(done: Done) -> None:
    succeeds(done)


@case("""
    import dataclasses, grid
    from grid.api.settings import threads

    @dataclasses.dataclass(frozen=True)
    class BadRow(Exception):
        line: int

    def parse(n):
        raise BadRow(n)

    def nested(n):
        return grid.submit(parse, n).result()

    def limited(n):
        with threads.overridden(1):
            parse(n)

    class Parser:
        def parse(self, n):
            raise BadRow(n)

    for call in (
        lambda: grid.submit(parse, 7).result(),
        lambda: list(grid.map(parse, [7])),
        lambda: grid.submit(nested, 7).result(),
        lambda: grid.submit(limited, 7).result(),
        lambda: grid.submit(abs, grid.submit(parse, 7)).result(),
        lambda: list(grid.Executor(1).map(parse, [7])),
        lambda: grid.actor(Parser).parse(7).result(),
    ):
        try:
            print("returned", call())
        except BadRow as error:
            assert error.line == 7
    print("ok")
""")
def test_frozen_exception_arrives_as_itself(done: Done) -> None:
    succeeds(done)


@case(
    """
    import dataclasses, joblib

    @dataclasses.dataclass(frozen=True)
    class BadRow(Exception):
        line: int

    def parse(n):
        raise BadRow(n)

    try:
        joblib.Parallel(2, backend="grid")([joblib.delayed(parse)(7)])
    except BadRow:
        print("ok")
    """,
    ways=["python"],
)
def test_frozen_exception_passes_through_joblib(done: Done) -> None:
    succeeds(done)


@case("""
    import typing, grid

    T = typing.TypeVar("T")
    NAMES = []

    class Box(typing.Generic[T]): pass
    class IntBox(Box[int]): pass

    class Plugin:
        def __init_subclass__(cls, *, tag):
            cls.tag = tag
            NAMES.append(cls.name)

    class Csv(Plugin, tag=1):
        name = "csv"

    class Keyed(type):
        def __init__(cls, name, bases, values):
            cls.upper = values["key"].upper()

    class Row(metaclass=Keyed):
        key = "id"

    class Rule: pass
    class Short(Rule): pass
    class Loud(Rule): pass
    made = [type(f"Made{n}", (Rule,), {}) for n in range(2)]

    def below(base):
        return [each.__name__ for each in base.__subclasses__()]

    for function in (
        lambda: (IntBox.__orig_bases__, Box.__parameters__, Box[int]().__orig_class__),
        lambda: (Csv.tag, NAMES),
        lambda: Row.upper,
        lambda: (Loud, below(Rule)),
    ):
        assert (got := grid.submit(function).result()) == function(), got
    assert grid.submit(below, Rule).result() == ["Short", "Loud", "Made0", "Made1"]
    print("ok")
""")
def test_subclasses_and_generic_classes_are_as_in_the_script(done: Done) -> None:
    succeeds(done)
