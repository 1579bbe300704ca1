"""Tests that exceptions of all kinds survive pickling unchanged."""

from __future__ import annotations

import asyncio
import dataclasses
import io
import json
import subprocess
import sys
import threading
import traceback
import urllib.error
from collections.abc import Callable
from typing import Any

import pytest

from grid.api.pickling import exceptions, serialize

pytestmark = pytest.mark.slow


class Coded(Exception):
    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code


class Slotted(Exception):
    __slots__ = ("place",)

    def __init__(self, *, place: str) -> None:
        self.place = place


class MissingConfig(FileNotFoundError):
    def __init__(self, name: str) -> None:
        super().__init__(2, "no such config", name)


class Reduced(Exception):
    def __init__(self, a: int, b: int) -> None:
        super().__init__(f"{a}-{b}")
        self.a, self.b = a, b

    def __reduce__(self) -> Any:
        return Reduced, (self.a, self.b)


class Misreduced(Exception):
    def __reduce__(self) -> Any:
        return Coded, ()


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    reason: str


class Several(ExceptionGroup[Exception]):
    def derive(self, excs: Any) -> Several:
        return Several(self.message, excs)


def raised(make: Callable[[], Any]) -> BaseException:
    try:
        raise make()
    except BaseException as error:
        return error


def called(function: Callable[..., object], *args: Any) -> BaseException:
    try:
        function(*args)
    except BaseException as error:
        return error
    raise AssertionError


def text(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))


ERRORS: list[Callable[[], BaseException]] = [
    lambda: raised(lambda: Coded(4, "four")),
    lambda: raised(lambda: Slotted(place="here")),
    lambda: raised(lambda: MissingConfig("x.toml")),
    lambda: raised(lambda: Reduced(1, 2)),
    lambda: raised(lambda: Frozen("cold")),
    lambda: raised(lambda: Several("some", [Coded(1, "one"), ValueError("two")])),
    lambda: raised(lambda: subprocess.CalledProcessError(3, ["x"], b"out")),
    lambda: raised(lambda: asyncio.IncompleteReadError(b"ab", 3)),
    lambda: raised(lambda: KeyboardInterrupt()),
    lambda: raised(lambda: SystemExit(3)),
    lambda: raised(lambda: StopIteration(5)),
    lambda: called(open, "/no/such/file"),
    lambda: called(json.loads, "{"),
    lambda: called(b"\xff".decode),
    lambda: called(compile, "a b", "<cell>", "exec"),
    lambda: called(int, "x"),
    lambda: called(__import__, "no_such_module"),
]


@pytest.mark.parametrize("make", ERRORS)
def test_exception_is_the_same_as_a_value_and_raised(make: Callable[[], BaseException]) -> None:
    error = make()
    if not isinstance(error, Frozen):
        error.add_note("noted")
    data = serialize.dump_exception(error)
    copies = [
        serialize.load_exception(data),
        serialize.load_results(b"".join(serialize.dump_results([[error]])))[0][0],
    ]
    for copy in copies:
        assert type(copy) is type(error)
        assert text(copy) == text(error)
        assert repr(copy) == repr(error)
        assert {name: repr(value) for name, value in vars(copy).items()} == {
            name: repr(value) for name, value in vars(error).items()
        }
        for name in ("errno", "filename", "place", "value", "code", "start", "lineno", "name"):
            assert getattr(copy, name, None) == getattr(error, name, None)


def test_what_led_to_it_comes_along() -> None:
    def fail(cause: bool) -> None:
        try:
            {}["a"]
        except KeyError as error:
            raise Coded(1, "x") from (error if cause else None)

    for cause in (True, False):
        error = called(fail, cause)
        copy = serialize.load_exception(serialize.dump_exception(error))
        assert copy is not None
        assert text(copy) == text(error)
        assert type(copy.__cause__) is (KeyError if cause else type(None))
        assert type(copy.__context__) is KeyError
        assert copy.__suppress_context__


def test_what_cannot_be_sent_is_left_behind_and_the_rest_arrives() -> None:
    lock = threading.Event()
    error = raised(lambda: Coded(4, "four"))
    error.lock, error.args = lock, ("four", lock)  # type: ignore[attr-defined]
    for copy in (
        serialize.load_exception(serialize.dump_exception(error)),
        serialize.load_results(b"".join(serialize.dump_results([error])))[0],
    ):
        assert isinstance(copy, Coded)
        assert copy.code == 4
        assert str(copy) == str(error)
        assert repr(copy.lock) == repr(lock)  # type: ignore[attr-defined]


# From Python 3.14 on, each copy of a response warns if nobody closes it.
@pytest.mark.filterwarnings("ignore:Implicitly cleaning up:ResourceWarning")
def test_http_error_with_an_open_response() -> None:
    error = urllib.error.HTTPError("http://x", 404, "gone", {}, io.BytesIO(b"body"))  # type: ignore[arg-type]
    copy = serialize.load_exception(serialize.dump_exception(error))
    assert isinstance(copy, urllib.error.HTTPError)
    assert (copy.code, str(copy)) == (404, str(error))
    error.close()
    copy.close()


def test_exception_with_a_long_part_keeps_the_others() -> None:
    error = raised(lambda: Coded(4, "four"))
    error.table = list(range(10**6))  # type: ignore[attr-defined]
    copy = serialize.load_exception(serialize.dump_exception(error))
    assert isinstance(copy, Coded)
    assert copy.code == 4
    assert isinstance(copy.table, exceptions.LeftBehind)  # type: ignore[attr-defined]
    assert serialize.load_results(b"".join(serialize.dump_results([error])))[0].table == error.table  # type: ignore[attr-defined]


def test_misspelt_names_are_hinted_at_as_before() -> None:
    def misspell() -> None:
        number = 1
        print(numbre, number)  # type: ignore[name-defined]  # noqa: F821

    for error in (called(misspell), called(lambda: [].appendd)):  # type: ignore[attr-defined]
        copy = serialize.load_exception(serialize.dump_exception(error))
        assert copy is not None
        told = []
        for one in (error, copy):
            stream, sys.stderr = sys.stderr, io.StringIO()
            try:
                sys.__excepthook__(type(one), one, one.__traceback__)
                told.append(sys.stderr.getvalue())
            finally:
                sys.stderr = stream
        assert told[0] == told[1]
        assert "Did you mean" in told[0]


def test_deep_recursion_has_a_traceback() -> None:
    def down(n: int) -> int:
        return down(n + 1)

    error = called(down, 0)
    copy = serialize.load_exception(serialize.dump_exception(error))
    assert isinstance(copy, RecursionError)
    assert "Previous line repeated" in text(copy)


def test_thrown_exception_has_what_was_handled_as_its_context() -> None:
    error = called(int, "x")

    def handle() -> None:
        try:
            {}["a"]
        except KeyError:
            exceptions.throw(exceptions.adopt(error))

    assert called(handle) is error
    assert isinstance(error.__context__, KeyError)


def test_exception_that_says_wrongly_how_it_is_pickled_arrives() -> None:
    copy = serialize.load_exception(serialize.dump_exception(Misreduced("x")))
    assert (type(copy), str(copy)) == (Misreduced, "x")
