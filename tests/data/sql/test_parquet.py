"""Tests Parquet files as other programs write them, and tables whose files disagree."""

from __future__ import annotations

import datetime
import json
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import grid
from grid.data.sql import formats, tables
from grid.data.sql.engine import refit
from grid.data.sql.table import Reader
from tests.data.sql.test_tables import rows, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]

FAR = datetime.datetime(9999, 12, 31)
NEAR = datetime.datetime(2020, 1, 1)
SPARK = {"flavor": "spark", "store_schema": False}
ID = "0b1e2c3d-1111-4222-8333-444455556666"


def duck(path: str, query: str) -> None:
    import duckdb

    Path(path).parent.mkdir(parents=True, exist_ok=True)
    duckdb.connect().sql(f"COPY ({query}) TO '{path}' (FORMAT parquet, ROW_GROUP_SIZE 2048)")


def test_spark_timestamps_reach_the_year_9999() -> None:
    write("a.parquet", {"t": [FAR, NEAR], "s": [{"l": [FAR]}, None]}, **SPARK)
    assert rows("SELECT * FROM 'a.parquet' WHERE t > now()") == [(FAR, {"l": [FAR]})]


def test_uuids_are_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refit, "TASK_BYTES", 30_000)
    duck(
        "t/k=1/a.parquet",
        f"""SELECT *, [{{'u': u}}, NULL] l
        FROM (SELECT if(n = 5000, '{ID}', uuid()) u, n FROM range(6000) r(n))""",
    )
    write("t/k=2/b.parquet", {"u": [ID, None], "n": [-1, -2]})
    write("b.csv", f"u,name\n{ID},x\n")
    table = "read_parquet('t', union_by_name = true)"
    assert rows(f"SELECT n, l, k, name FROM {table} JOIN 'b.csv' USING (u) ORDER BY n") == [
        (-1, None, 2, "x"),
        (5000, [{"u": ID}, None], 1, "x"),
    ]
    assert rows(f"SELECT count(DISTINCT u), count(*) FROM 't' WHERE u <> '{ID}'") == [(5999, 5999)]
    assert rows(f"SELECT n FROM 't/k=1' WHERE u = '{ID.upper()}'::UUID") == [(5000,)]


def test_intervals_keep_their_months_in_every_format() -> None:
    columns = "INTERVAL '14 months 3 days 5.25 seconds' i, MAP {'k': i} m, 'infinity'::DATE t"
    duck("a.parquet", f"SELECT {columns}")
    assert rows(
        "SELECT TIMESTAMP '2020-01-01' + i FROM 'a.parquet' WHERE i > INTERVAL '1 day'"
    ) == [(datetime.datetime(2021, 3, 4, 0, 0, 5, 250000),)]
    result = grid.sql(
        """SELECT i, m, [INTERVAL '-1 nanosecond'] l, now() - now() d, X'ff' b,
        {'b': X'ff', 't': t} s FROM 'a.parquet'"""
    )
    for name in formats.WRITERS:
        result.write(f"r.{name}", name)
    row = json.loads(Path("r.json").read_text())
    assert (row["i"], row["l"], row["s"]["t"]) == (
        "14 months 3 days 5.25 seconds",
        ["0 months 0 days -0.000000001 seconds"],
        "infinity",
    )
    for table in ("r.parquet", "r.arrow", result, result.to_arrow()):
        assert rows("SELECT i, m, l FROM t", t=table) == result_rows(result, "i", "m", "l")


def result_rows(result: Any, *names: str) -> list[tuple[Any, ...]]:
    return [tuple(row.values()) for row in result.to_arrow().select(names).to_pylist()]


def test_rare_types_act_as_the_usual_ones() -> None:
    columns = {
        "h": pa.array([1.5, 2048]).cast(pa.float16()),
        "j": pa.array(["{}", "[]"], pa.json_()),
        "u": pa.array([(1 << 64) - 1, 1], pa.uint64()),
        "n": [None, None],
    }
    write("a.parquet", columns)
    assert rows("SELECT sum(h), max(upper(j)), max(u), count(n) FROM 'a.parquet' WHERE u > -1") == [
        (2049.5, "{}", (1 << 64) - 1, 0)
    ]
    assert rows("SELECT DISTINCT sum(n), avg(n) FROM 'a.parquet' GROUP BY j") == [(None, None)]
    # pyarrow can't write the logical type ENUM, so change the tags of a string in the footer.
    write("e.parquet", {"e": ["x"]}, store_schema=False)
    data = Path("e.parquet").read_bytes()
    assert data.count(b"\x01e\x25\x00\x4c\x1c") == 1
    write("e.parquet", data.replace(b"\x01e\x25\x00\x4c\x1c", b"\x01e\x25\x08\x4c\x4c"))
    assert rows("FROM 'e.parquet'") == [("x",)]


def entry(value: Any) -> Any:
    return pa.MapArray.from_arrays([0, 1], ["k"], [value])


@pytest.mark.parametrize(
    ("one", "other", "values"),
    [
        (pa.array([-1], pa.int8()), pa.array([1 << 63], pa.uint64()), [-1, 1 << 63]),
        ([(1 << 63) - 1], [Decimal("0.5")], [(1 << 63) - 1, Decimal("0.5")]),
        (
            pa.array([(1 << 24) + 1], pa.int32()),
            pa.array([0.5], pa.float32()),
            [(1 << 24) + 1, 0.5],
        ),
        ([FAR], pa.array([NEAR], pa.timestamp("ns")), [FAR, NEAR]),
        ([FAR.date()], [NEAR], [FAR, NEAR]),
        (pa.nulls(1, pa.float64()), [["x"]], [None, ["x"]]),
        ([None], [{"a": 1}], [None, {"a": 1}]),
        ([[{"a": 1}]], [[{"a": 0.5, "b": 2}]], [[{"a": 1, "b": None}], [{"a": 0.5, "b": 2}]]),
        ([{"a": 1}], [{"b": 2}], [{"a": 1, "b": None}, {"a": None, "b": 2}]),
        (entry(1), entry(0.5), [[("k", 1)], [("k", 0.5)]]),
        (
            entry({"a": 1}),
            entry({"b": 2}),
            [[("k", {"a": 1, "b": None})], [("k", {"a": None, "b": 2})]],
        ),
        ([{"Id": 1}], [{"ID": 2}], [{"Id": 1}, {"Id": 2}]),
    ],
)
def test_types_that_differ_widen_without_loss(one: Any, other: Any, values: list[Any]) -> None:
    write("t/a.parquet", {"n": [1], "x": one})
    write("t/b.parquet", {"n": [2], "x": other})
    # Structs whose fields differ need the option.
    is_struct = "struct" in str(pa.table({"x": one}).schema)
    table = f"read_parquet('t', union_by_name = {is_struct})"
    assert [x for (x,) in rows(f"SELECT x FROM {table} ORDER BY n")] == values


@pytest.mark.parametrize(("one", "other"), [([1], ["x"]), ([(1 << 53) + 1], [0.5]), ([1], [[1]])])
def test_types_that_clash_matter_only_if_the_column_is_used(one: Any, other: Any) -> None:
    write("t/a/part.parquet", {"n": [1], "x": one})
    write("t/b/part.parquet", {"n": [2], "x": other})
    assert rows("SELECT sum(n) AS x FROM (SELECT * FROM 't')") == [(3,)]
    said = "the column x is int64 in t/a/part.parquet, but .* in t/b/part.parquet"
    with pytest.raises(grid.SqlError, match=said):
        grid.sql("SELECT sum(x) FROM 't'")


@pytest.mark.parametrize(("one", "other"), [([(1 << 60) + 1], [1.5]), ([[1]], [1])])
@pytest.mark.parametrize("names", ["ab", "ba"])
def test_types_that_clash_in_arrow_files_are_named(one: Any, other: Any, names: str) -> None:
    for name, values in zip(names, (one, other), strict=True):
        table = pa.table({"v": values})
        with pa.ipc.new_file(f"{name}.arrow", table.schema) as writer:
            writer.write_table(table)
    said = f"the column v is .*int64.* in {names[0]}.arrow, but has another type .* UNION ALL"
    with pytest.raises(grid.SqlError, match=said):
        grid.sql("FROM '*.arrow'")


def test_union_by_name_reads_clashing_types_as_text() -> None:
    write("t/a.parquet", {"x": [1]})
    write("t/b.parquet", {"x": ["y"]})
    table = tables.resolve("t", "t", reader=Reader("parquet", {"union_by_name": True}))
    assert rows("FROM t ORDER BY x", t=table) == [("1",), ("y",)]


def test_names_that_differ_in_case_are_one_column() -> None:
    write("t/Year=1/a.parquet", {"id": [1], "YEAR": [1]})
    write("t/year=2/b.parquet", {"ID": [2]})
    assert rows("FROM 't' ORDER BY id") == [(1, 1), (2, 2)]
    write("both.parquet", {"id": [1], "ID": [2]})
    assert rows("FROM 'both.parquet'") == [(1, 2)]


def test_file_name_may_be_longer_than_a_folder_name() -> None:
    path = "/".join(["ü" * 40] * 4) + "/a.parquet"
    write(path, {"n": [1]})
    table = tables.resolve("t", path, reader=Reader("parquet", {"filename": True}))
    assert rows("FROM t", t=table) == [(1, path)]


def test_pointer_in_place_of_parquet_is_named() -> None:
    write("a.parquet", "version https://git-lfs.github.com/spec/v1\n")
    with pytest.raises(grid.SqlError, match="git lfs pull"):
        grid.sql("FROM 'a.parquet'")
