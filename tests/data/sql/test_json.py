"""Tests that JSON, however it was saved and however it is divided, gives the same rows."""

from __future__ import annotations

import datetime
import json
import re
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import grid
from grid.data.sql import convert, readers
from grid.data.sql.reading import csv_text
from tests.data.sql.test_tables import rows, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]
ROWS = [{"id": 1, "name": "Zoë", "o": {"l": [1]}}, {"id": 2, "name": "a,\n}", "o": None}]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
SAVED = {
    "bom and crlf": LINES.replace("}\n", "}\r\n").encode("utf-8-sig"),
    "cr": LINES.replace("}\n", "}\r"),
    "blank lines": "\n \n" + LINES.replace("}\n", "}\n\n"),
    "utf-16": LINES.encode("utf-16"),
    "utf-16 without bom": LINES.encode("utf-16-be"),
    "windows-1252": LINES.encode("cp1252"),
    "array": json.dumps(ROWS),
    "indented array": json.dumps(ROWS, indent=2),
    "indented, with a last line end": "".join(json.dumps(row, indent=2) + "\n" for row in ROWS),
    "one line, then indented": json.dumps(ROWS[0]) + "\n" + json.dumps(ROWS[1], indent=2),
}


def divide_finely(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "BLOCK_BYTES", 16)
    monkeypatch.setattr(csv_text, "ROW_BYTES_MAX", 16)


@pytest.mark.parametrize("way", SAVED)
def test_ways_of_saving(
    way: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write("a.json", SAVED[way])
    assert grid.sql("FROM 'a.json'").to_arrow().to_pylist() == ROWS
    assert ("Windows-1252" in capsys.readouterr().err) == (way == "windows-1252")
    divide_finely(monkeypatch)
    assert grid.sql("FROM 'a.json'").to_arrow().to_pylist() == ROWS


def utc(text: str) -> datetime.datetime:
    return datetime.datetime.fromisoformat(text + "Z")


VALUES: list[tuple[list[str], list[Any]]] = [
    (["18446744073709551615", "1"], [Decimal(2**64 - 1), 1]),
    (["9" * 40, "1"], ["9" * 40, "1"]),
    (["1", "2.5", "-Infinity", "1e20"], [1.0, 2.5, float("-inf"), 1e20]),
    (['"1"', '"2"'], ["1", "2"]),
    (["1", '"2"', '"n/a"'], [1, 2, None]),
    (["1.234", '"1,5"'], [1.234, 1.5]),
    (["1.50", '"x"', "true"], ["1.50", "x", "true"]),
    (["1", '{"c":[7,"é"]}', "null"], ["1", '{"c":[7,"é"]}', None]),
    (['{"c":1}', '""'], ['{"c":1}', ""]),
    (['{"c":1}', '{"c":[2]}', "{}"], [{"c": "1"}, {"c": "[2]"}, {"c": None}]),
    (['{"Key":1}', '{"key":2}'], [{"Key": 1}, {"Key": 2}]),
    (['{"a":1}', '{"a":2,"A":3}'], [{"a": 1, "A": None}, {"a": 2, "A": 3}]),
    (["[]", "[1]", '["x",null]', "null"], [[], ["1"], ["x", None], None]),
    (['[{"n":18446744073709551615}]', "[{}]"], [[{"n": 2**64 - 1}], [{"n": None}]]),
    (["[null,null]", '[null,{"a":null}]'], [[None, None], [None, {"a": None}]]),
    (['{"a":' * 50 + "1" + "}" * 50], [json.loads('{"a":' * 50 + "1" + "}" * 50)]),
    (['"\\ud83d!"'], ["\ufffd!"]),
    (
        ['"2024-03-01T23:30:00.123-05:00"', '"2024-03-02T01:00:00Z"'],
        [utc("2024-03-02T04:30:00.123"), utc("2024-03-02T01:00")],
    ),
    (['"2024-03-01T23:30:00+01:00"', '"soon"'], ["2024-03-01T23:30:00+01:00", "soon"]),
    (
        ['{"t":"2024-03-02T02:00:00.5+01:00"}', '{"t":null}'],
        [{"t": utc("2024-03-02T01:00:00.5")}, {"t": None}],
    ),
    (['["2024-03-01T00:00:00"]', '["soon"]'], [["2024-03-01T00:00:00"], ["soon"]]),
    (['"12/25/2023"', '"1/2/2024"'], [datetime.date(2023, 12, 25), datetime.date(2024, 1, 2)]),
]


@pytest.mark.parametrize(
    ("texts", "values"), VALUES, ids=[" ".join(each)[:50] for each, _ in VALUES]
)
def test_values_are_the_same_in_one_block_or_many(
    texts: list[str], values: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = [f'{{"n":{n},"v":{text}}}\n' for n, text in enumerate(texts)]
    write("a.jsonl", "".join(lines))
    for n, line in enumerate(lines):
        write(f"d/{n}.jsonl", line)
    whole = grid.sql("FROM 'a.jsonl' ORDER BY n").to_arrow()
    assert whole["v"].to_pylist() == values
    assert grid.sql("FROM 'd' ORDER BY n").to_arrow() == whole
    monkeypatch.setattr(convert, "TASK_BYTES", 1)
    assert grid.sql("FROM 'a.jsonl' ORDER BY n").to_arrow() == whole


def test_keys_that_differ_in_case_are_one_column() -> None:
    write("d/a.jsonl", '{"ID":1}\n{"Id":2}\n{}\n')
    write("d/b.jsonl", '{"id":4.5}\n')
    write("d/c.jsonl", "{}\n")
    assert rows("SELECT sum(id), count(*) FROM 'd'") == [(7.5, 5)]


@pytest.mark.parametrize(
    ("texts", "value", "said"),
    [
        (['{"v":1,"v":2}'], 2, "the key 'v' twice"),
        (['{"v":9007199254740993}', '{"v":0.5}'], 2.0**53, "9007199254740993 among fractions"),
    ],
)
def test_loss_is_told(
    texts: list[str], value: float, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for n, text in enumerate(texts):
        write(f"d/{n}.json", text)
    assert rows("SELECT max(v) FROM 'd'") == [(value,)]
    (line,) = capsys.readouterr().err.splitlines()
    assert "warning: 0.json" in line
    assert said in line


@pytest.mark.parametrize(
    ("end", "said"),
    [
        ('{"a":"x', 'line 31 begins a row that is cut off by the end of the file: {"a":"x'),
        ('{"a":1\n{"a":2}\n', "line 32, in the row that begins in line 31, is not valid JSON"),
        ("{'a': 1}\n", "line 31 is not valid JSON"),
        ("7\n", "line 31 has a row that is not an object"),
        ('{"a":1,"b":' + "[" * 51 + "]" * 51 + "}", "b is nested more than 50 levels deep"),
        ('[{"a":1},', "its array is never closed"),
    ],
)
def test_invalid_json_is_named_with_its_line(
    end: str, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(convert, "TASK_BYTES", 100)
    monkeypatch.setattr(readers, "BLOCK_BYTES", 50)
    write("a.jsonl", '{"a":1}\n' * 30 + end)
    with pytest.raises(grid.SqlError, match=re.escape(f"can't read a.jsonl: {said}")):
        rows("FROM 'a.jsonl'")


def test_options_replace_guesses() -> None:
    text = '{"n":"7","p":0.12345678901234567890,"d":"01/02/2024","s":"ж"}\n{"n":'
    write("a.txt", text.encode("cp1251"))
    given = "'a.txt', encoding = 'cp1251', ignore_errors = true, format = 'newline_delimited'"
    types = "types = {'N': 'INTEGER', 'p': 'DECIMAL(21,20)'}, dateformat = '%d/%m/%Y'"
    assert rows(f"FROM read_json({given}, {types})") == [
        (7, Decimal("0.12345678901234567890"), datetime.date(2024, 2, 1), "ж")
    ]
    columns = "columns = {'d': 'VARCHAR', 'absent': 'DATE'}"
    assert rows(f"FROM read_json({given}, {columns})") == [("01/02/2024", None)]
    with pytest.raises(grid.SqlError, match="the column s can't be BIGINT, because it has 'ж'"):
        rows(f"FROM read_json({given}, types = {{'s': 'BIGINT'}})")
    with pytest.raises(grid.SqlError, match="read_json has no option delim"):
        rows("FROM read_json('a.txt', delim = ';')")


def test_describe_shows_a_call_that_gives_the_same_rows(capsys: pytest.CaptureFixture[str]) -> None:
    Path("a.json").write_text('[{"d":"25.12.2023","n":1,"s":"7"}]', "utf-16")
    grid.sql("DESCRIBE 'a.json'")
    call = capsys.readouterr().err.partition("read as: ")[2]
    assert "format = 'array', encoding = 'utf-16', dateformat = {'d': '%d.%m.%Y'}" in call
    assert rows(f"FROM {call}") == rows("FROM 'a.json'") == [(datetime.date(2023, 12, 25), 1, "7")]


def test_length_of_a_list() -> None:
    write("a.json", '{"tags": ["a", "b"]}\n{"tags": []}\n')
    assert rows("SELECT len(tags) FROM 'a.json'") == [(2,), (0,)]


def test_object_inside_an_ignored_row_does_not_become_a_row() -> None:
    query = "SELECT id FROM read_json('a.json', ignore_errors = true)"
    write("a.json", ' {"id": 1}\n {"id": oops}\n {"id": 2}\n   {"id": 3}\n')
    assert rows(query) == [(1,), (2,), (3,)]
    write("a.json", '{"id": 1}\n{"id": oops,\n "items": [\n  {"id": 77}\n ]}\n{"id": 2}\n')
    with pytest.raises(grid.SqlError, match="line 4 is indented below an invalid row"):
        rows(query)
