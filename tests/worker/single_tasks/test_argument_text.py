"""The short text of a task's arguments is useful, bounded, harmless, and free of secrets."""

from __future__ import annotations

import argparse
import dataclasses
import datetime
import enum
import json
import tracemalloc
from collections import Counter, deque
from decimal import Decimal
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pytest

from grid.api.commands import plan, task
from grid.api.refs import Ref
from grid.ipc.segment_format import CALL, MANY, ONE
from grid.worker.child import argument_text
from grid.worker.child.argument_text import CHARS_MAX, SCANNED_CHARS, ArgumentText

pytestmark = pytest.mark.slow


SECRET = "QZ'\"\\\n//é" + "XYZW" * 8


class Color(enum.IntEnum):
    RED = 1


class Point(NamedTuple):
    x: int
    y: Any


@dataclasses.dataclass(slots=True)
class Config:
    rate: Any
    password: str = dataclasses.field(default="hidden", repr=False)


def text_of(value: Any, *secrets: str) -> str:
    return ArgumentText(secrets).of_task(print, ONE, value)


def test_each_form_of_call_reads_like_the_call() -> None:
    of_task = ArgumentText().of_task
    assert of_task(print, CALL, ((3, "a.csv"), {"n": 5})) == "(3, 'a.csv', n=5)"
    assert of_task(print, CALL, ((), None)) == "()"
    assert of_task(print, MANY, (1, 2)) == "(1, 2)"
    assert of_task(partial(print, 1, sep=""), ONE, 2) == "(1, 2, sep='')"


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ([None, True, 1.5, 2j, b"\xff", "\n\udcff"], r"[None, True, 1.5, 2j, b'\xff', '\n\udcff']"),
        ({"a": (1,), 2: {3}}, "{'a': (1,), 2: {3}}"),
        ([Counter("aa"), deque([1]), range(9)], "[{'a': 2}, [1], range(0, 9)]"),
        (Path("in/a.csv"), "Path('in/a.csv')"),
        ([Color.RED, Point(1, 2), Config(0.1)], "[Color.RED, Point(x=1, y=2), Config(rate=0.1)]"),
        (argparse.Namespace(n=1), "Namespace(n=1)"),
        (
            [datetime.date(2020, 1, 2), Decimal("1.5"), Fraction(1, 3)],
            "[2020-01-02, Decimal('1.5'), 1/3]",
        ),
        ([np.zeros((2, 3)), np.float32(0.1), np.int64(7)], "[<ndarray (2, 3) float64>, 0.1, 7]"),
        (pa.table({"a": [1, 2]}), "<Table (2, 1)>"),
        (Ref("ab" * 32, 9), "<grid.Ref abababababab, 9 bytes>"),
        ([len, Point, object()], "[len, Point, <object>]"),
    ],
)
def test_common_values_are_recognizable(value: Any, text: str) -> None:
    assert text_of(value) == f"({text})"


def test_a_long_argument_keeps_its_end_and_leaves_room_for_the_others() -> None:
    text = ArgumentText().of_task(
        print, MANY, ("x" * 999 + ".csv", bytes(99), [[*range(99)]] * 99, 42)
    )
    assert "x.csv'" in text
    assert text.endswith(", 42)")


def test_a_path_in_the_workers_copy_of_the_folder_is_relative() -> None:
    paths = Path("/work/7/a.csv"), "/work/70/a.csv"
    text = ArgumentText((), "/work/7").of_task(print, MANY, paths)
    assert text == "(Path('a.csv'), '/work/70/a.csv')"


def test_huge_values_take_little_memory_and_few_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    nested: Any = 0
    for _ in range(2000):
        nested = dict.fromkeys([(key,) * 20 for key in range(20)], nested)
    cycle: list[Any] = []
    cycle += [cycle] * 100_000
    values = [
        nested,
        cycle,
        1 << 8_000_000,
        "é" * 4_000_000,
        bytearray(4_000_000),
        np.zeros(1 << 27),
    ]
    values += [Decimal("1" * 1_000_000), set(range(100_000)), Fraction(1, 1 << 8_000_000)]
    steps = []
    describe = ArgumentText._value
    monkeypatch.setattr(ArgumentText, "_value", lambda *args: steps.append(0) or describe(*args))
    tracemalloc.start()
    texts = [text_of(value, SECRET) for value in values]
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert all(0 < len(text) <= CHARS_MAX for text in texts)
    assert peak_bytes < 200_000
    assert len(steps) < 1_000
    assert texts[2] == "(<int of 8000001 bits>)"


def test_no_method_of_an_argument_is_called() -> None:
    calls: list[str] = []

    def spy(name: str) -> Any:
        return lambda *_: calls.append(name)

    names = ["repr", "str", "format", "iter", "len", "getitem", "getattr", "eq", "bool"]
    methods = {f"__{name}__": spy(name) for name in names}
    methods |= {"shape": property(spy("shape")), "items": spy("items")}
    bases = [(object,), (list, [1]), (dict, {1: 2}), (str, "a"), (int, 3), (float, 0.5)]
    values = [type("Spy", (base,), methods)(*args) for base, *args in bases]
    generator = (number for number in range(3))
    assert text_of([*values, generator]) == "([<Spy>, [1], {1: 2}, 'a', 3, 0.5, <generator>])"
    assert not calls
    assert next(generator) == 0


def test_a_value_that_changes_while_it_is_read_spoils_only_itself(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def changing(items: Any, count: int) -> Any:
        for item in items:
            yield item
            table[len(table)] = 0

    table = {0: 0}
    monkeypatch.setattr(argument_text, "islice", changing)
    assert text_of([table, 5]) == "([<dict>, 5])"


@pytest.mark.parametrize(
    "value",
    [
        SECRET,
        SECRET.encode(),
        bytearray(SECRET.encode()),
        Path("/data", SECRET),
        {SECRET: [Point(1, Config(f"Bearer {SECRET}"))]},
        json.dumps({"key": SECRET}),
        repr(SECRET),
    ],
)
def test_a_secret_is_masked_in_every_form(value: Any) -> None:
    text = text_of(value, SECRET)
    assert "***" in text
    assert not set("QZXYW") & set(text)


def test_no_cut_leaves_a_part_of_a_secret() -> None:
    # The secrets shrink to one mask, which brings the edge of the scanned part into view.
    for count in (1, 3, SCANNED_CHARS // len(SECRET), 500):
        for padding in range(0, 120, 7):
            value = "." * padding + SECRET * count + "-" * 9000 + SECRET * count + "." * padding
            assert not set("QZXYW") & set(text_of(value, SECRET) + text_of([value] * 9, SECRET))


def test_overlapping_numeric_and_short_secrets() -> None:
    assert text_of("<abcdefgh>", "abcdef", "cdefgh") == "('<***>')"
    assert text_of([4711, "1", "a1", 1, ""], "4711", "1", "") == "([***, '***', 'a1', 1, ''])"


def test_a_shell_command_is_shown_as_typed() -> None:
    run = partial(task.run, plan.Settings(has_items=True, has_stdin=False, retries=0, timeout_s=0))
    line = json.dumps(plan.Call("a b", ["gzip", "a b", f"-k{SECRET}"], {}, []))
    assert ArgumentText([SECRET]).of_task(run, ONE, line) == "(gzip 'a b' '-k***')"


def test_a_run_of_a_slurm_array_is_shown_with_its_index() -> None:
    run = partial(task.run, plan.Settings(has_items=True, has_stdin=False, retries=0, timeout_s=0))
    line = plan.line_of(plan.Call("7", ["sh", "a"], {}, [], [{"SLURM_ARRAY_TASK_COUNT": "9"}]))
    assert ArgumentText().of_task(run, ONE, line) == "(SLURM_ARRAY_TASK_ID=7 sh a)"
