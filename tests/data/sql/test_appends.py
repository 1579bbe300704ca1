"""An append goes by the table's own columns, whichever program has written the table."""

import datetime
import errno
import json
import math
import os
import random
import re
import uuid
from collections import Counter
from decimal import Decimal

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import grid
from grid.data.sql import command
from grid.data.sql.errors import SqlError
from grid.data.sql.writing import lossless, targets

pytestmark = pytest.mark.slow

DAY = datetime.date(2024, 1, 5)
MIDNIGHT = datetime.datetime(2024, 1, 5)
FIRST = pa.table(
    {
        "k": [1, 2],
        "n": pa.array([1, 2], pa.int16()),
        "amount": [3.5, 4.25],
        "price": pa.array([Decimal("1.50"), Decimal(2)], pa.decimal128(9, 2)),
        "shop": ["Oslo", "Rome"],
        "seen": [MIDNIGHT, MIDNIGHT],
    }
)
FITS = {
    "k": [(1, 1), (3, 3), (4.0, 4)],
    "n": [(7, 7), (8.0, 8), (Decimal("9.00"), 9), (None, None), (-32768, -32768)],
    "amount": [(7, 7.0), (0.1, 0.1), (Decimal("0.30"), 0.3), (None, None)],
    "price": [(7, Decimal(7)), (19.99, Decimal("19.99")), (None, None)],
    "shop": [("Bern", "Bern"), (12, "12"), (None, None)],
    "seen": [(DAY, MIDNIGHT), (MIDNIGHT, MIDNIGHT), (None, None)],
}
"""Pairs of a value that is appended, and the value that the table then has."""
MISFITS = {
    "k": ["x", 1.5],
    "n": [32768, 1.5, math.nan, "07", True],
    "amount": [2**53 + 1, "much"],
    "price": [0.125, 10**7, math.inf],
    "shop": [1.1, [1]],
    "seen": [5, "soon"],
}


def append(rows, keys=()):
    result = grid.sql(rows) if isinstance(rows, str) else grid.sql("FROM t", t=rows)
    result.write("out/", partition_by=keys, if_exists="append")


def files(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def foreign(folder, rows, **options):
    (folder / "out").mkdir()
    pq.write_table(rows, folder / "out/z.parquet", **options)


def counted(rows):
    return Counter(tuple(row[name] for name in FITS) for row in rows.to_pylist())


@pytest.mark.parametrize("keys", [[], ["k"]])
@pytest.mark.parametrize("writer", ["grid", "pandas", "duckdb"])
def test_all_readers_see_exactly_the_accepted_rows(here, writer, keys):
    rng = random.Random(f"{writer} {keys}")
    if writer == "grid":
        append(FIRST, keys)
    elif writer == "pandas":
        frame = FIRST.to_pandas().astype({"shop": "category", "seen": "datetime64[ns]"})
        frame = frame.astype({"price": pd.ArrowDtype(FIRST["price"].type)}).set_axis([9, 4])
        (here / "out").mkdir()
        frame.to_parquet("out" if keys else "out/z.parquet", partition_cols=keys or None)
    else:
        layout = "PARTITION_BY (k)" if keys else "PER_THREAD_OUTPUT"
        duckdb.sql(f"COPY (FROM FIRST) TO 'out' (FORMAT parquet, {layout})")
    expected = counted(FIRST)
    for _ in range(12):
        drawn = {name: rng.choice(pairs) for name, pairs in FITS.items()}
        values = {name: given for name, (given, _) in drawn.items()}
        if misfit := rng.choice([*MISFITS, *[None] * 8]):
            values[misfit] = rng.choice(MISFITS[misfit])
        count = rng.randint(1 if misfit else 0, 3)
        names = rng.sample([*values], len(values))
        batch = pa.table({rng.choice([n, n.upper()]): [values[n]] * 3 for n in names})[:count]
        before = files(here)
        if misfit:
            with pytest.raises(SqlError, match=f"column {misfit} is"):
                append(batch, keys)
        else:
            append(batch, keys)
            expected += Counter([tuple(stored for _, stored in drawn.values())] * count)
        assert (files(here) == before) == bool(misfit or not count)
    assert counted(grid.sql("FROM 'out'").to_arrow()) == expected
    assert counted(pa.table(duckdb.sql("FROM 'out/**/*.parquet'"))) == expected
    assert counted(pa.Table.from_pandas(pd.read_parquet("out"))) == expected


POINT = pa.struct([pa.field("x", pa.int8(), nullable=False), ("y", pa.float64())])
KEY = uuid.UUID(int=5)


@pytest.mark.parametrize(
    ("values", "kind", "expected"),
    [
        ([0.5, math.inf, None], pa.float32(), [0.5, math.inf, None]),
        ([[1, None], None, []], pa.large_list(pa.float64()), [[1.0, None], None, []]),
        ([None, {"Y": 1, "x": 2}, None], POINT, [None, {"x": 2, "y": 1.0}, None]),
        ([[{"x": 2, "y": 1}]], pa.list_(POINT), [[{"x": 2, "y": 1.0}]]),
        ([str(KEY), None], pa.uuid(), [KEY, None]),
        (["{}"], pa.json_(), ["{}"]),
        ([DAY], pa.string(), ["2024-01-05"]),
        ([MIDNIGHT], pa.date32(), [DAY]),
        ([0, 1e-8], pa.decimal128(18, 8), [0, Decimal("1e-8")]),
    ],
)
def test_values_that_fit_are_stored_in_the_tables_type(here, values, kind, expected):
    foreign(
        here,
        pa.schema({"v": kind}).empty_table()
        if kind != pa.uuid()
        else pa.table({"v": pa.nulls(0, kind)}),
    )
    append({"v": values})
    (new,) = here.glob("out/part-*")
    assert pq.read_schema(new) == pq.read_schema("out/z.parquet")
    assert pq.read_table(new)["v"].to_pylist() == expected


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ([0.1], pa.float32()),
        ([-1], pa.uint8()),
        ([[1.5]], pa.list_(pa.int64())),
        ([{"x": 1}], POINT),
        ([{"x": 1, "y": 1, "z": 1}], POINT),
        ([{"x": None, "y": 1}], POINT),
        (["no key"], pa.uuid()),
        (["{"], pa.json_()),
        ([MIDNIGHT.replace(hour=1)], pa.date32()),
        ([MIDNIGHT.replace(microsecond=1)], pa.timestamp("ms")),
        ([MIDNIGHT.replace(year=9999)], pa.timestamp("ns")),
        ([MIDNIGHT], pa.timestamp("us", "Europe/Oslo")),
        ([1], pa.bool_()),
        (["x"], pa.null()),
    ],
)
def test_values_that_would_change_are_refused(values, kind):
    with pytest.raises((ValueError, pa.ArrowException)):
        lossless.converted(pa.array(values), pa.field("v", kind))


def refusal(rows):
    with pytest.raises(SqlError, match="Nothing was changed") as caught:
        append(rows)
    return str(caught.value)


@pytest.mark.parametrize(
    "query",
    [
        "FROM 'day.csv'",
        "SELECT n, x AS note FROM (SELECT n, coalesce(Note, NULL) AS x FROM 'day.csv')",
        "SELECT n, note FROM 'day.csv' WHERE n < 3 UNION ALL FROM 'day.csv' WHERE n > 2",
    ],
)
@pytest.mark.parametrize("cell", ["1,234,567", "1.50", "TRUE", "2:30 PM", "25.12.2024", "+7"])
def test_file_is_read_with_the_types_of_the_table(here, query, cell):
    append("SELECT 1 AS n, 'x' AS note")
    (here / "day.csv").write_text(f'n,note\n2,"{cell}"\n3,n/a\n')
    append(query)
    assert sorted(grid.sql("FROM 'out'")) == [(1, "x"), (2, cell), (3, "n/a")]


def test_appended_file_keeps_all_digits_of_a_decimal(here):
    append("SELECT 1::DECIMAL(20, 2) AS price")
    (here / "day.csv").write_text("price\n12345678901234567.89\n")
    append("FROM 'day.csv'")
    assert list(grid.sql("SELECT max(price) FROM 'out'")) == [(Decimal("12345678901234567.89"),)]


def test_computed_column_of_an_append_keeps_its_meaning(here):
    append("SELECT 'x' AS code")
    (here / "day.csv").write_text("code\n9\n10\n")
    append("SELECT max(code) AS code FROM 'day.csv'")
    append("SELECT code * 2 AS code FROM 'day.csv'")
    assert sorted(grid.sql("FROM 'out'")) == [("10",), ("18",), ("20",), ("x",)]


@pytest.mark.parametrize(
    ("first", "cell", "stored", "clause"),
    [("'x'", "1.50", "1.50", "WHERE random() < 2"), ("0.5::DOUBLE", '"1,50"', 1.5, "")],
)
def test_the_advised_reader_stores_what_the_file_means(here, first, cell, stored, clause):
    append(f"""SELECT 1 AS n, {first} AS "Bo's note" """)
    (here / "day.csv").write_text(f"n,bo's note\n2,{cell}\n")
    message = refusal(f"FROM 'day.csv' {clause}")
    assert not re.search("(?i)cast|wider|replace", message)
    append("FROM " + message[message.index("read_csv") :].replace("FILE", "day.csv"))
    assert list(grid.sql("FROM 'out' WHERE n = 2")) == [(2, stored)]


@pytest.mark.parametrize(
    ("kind", "values", "name", "misfit"),
    [
        (pa.float64(), ["10.50", None, "twelve", "4", "five"], "DOUBLE", "twelve"),
        (pa.date32(), ["2027-01-08", "09/01/2027"], "DATE", "09/01/2027"),
        (pa.int64(), ["7", "07"], "BIGINT", "07"),
        (pa.int64(), [7, 7.5], "BIGINT", "7.5"),
        (pa.list_(pa.int8()), [[1], [2, 300]], "TINYINT[]", "300"),
    ],
)
def test_a_refusal_names_the_sql_type_and_the_value(here, kind, values, name, misfit):
    foreign(here, pa.schema({"v": kind}).empty_table())
    message = refusal({"v": values})
    assert f"column v is {name}, and the value '{misfit}' doesn't fit" in message
    assert ("--replace" in message) != isinstance(values[0], str)


def test_a_missing_or_an_extra_column_changes_nothing(here):
    append("SELECT 1 AS n, 2 AS m")
    assert "lack the column m" in refusal("SELECT 1 AS n")
    assert "no column k" in refusal("SELECT 1 AS n, 2 AS m, 3 AS k")


def test_nan_fits_a_narrower_float():
    assert math.isnan(lossless.converted(pa.array([math.nan]), pa.field("v", "float"))[0].as_py())


def test_sparks_table_keeps_its_encoding_and_its_required_columns(here):
    schema = pa.schema([pa.field("n", pa.int32(), nullable=False), ("t", pa.timestamp("us"))])
    foreign(
        here,
        pa.table([[1], [MIDNIGHT]], schema),
        use_deprecated_int96_timestamps=True,
        store_schema=False,
    )
    (here / "out/_SUCCESS").touch()
    append("SELECT 2 AS n, now() AS t")
    with pytest.raises(SqlError, match=r"column n .*no NULL"):
        append("SELECT NULL AS n, now() AS t")
    first, second = (pq.read_metadata(path).schema for path in here.glob("out/*.parquet"))
    assert first.equals(second)


def test_our_own_table_takes_nulls_where_its_first_rows_had_none(here):
    append("SELECT 1 AS n, INTERVAL '1 day' AS i")
    append("SELECT NULL AS n, INTERVAL '2 days' AS i")
    assert list(grid.sql("SELECT count(n), count(DISTINCT i) FROM 'out'")) == [(1, 2)]


def test_partition_columns_stay_in_the_files_if_the_table_has_them_there(here):
    options = "FORMAT parquet, PARTITION_BY (k), WRITE_PARTITION_COLUMNS"
    duckdb.sql(f"COPY (SELECT 2 AS k, 1 AS n) TO 'out' ({options})")
    append("SELECT 5 AS n, 1 AS k", "k")
    rows = duckdb.sql("FROM read_parquet('out/*/*', hive_partitioning = false)").fetchall()
    assert rows == [(1, 5), (2, 1)]


def test_pandas_keeps_its_index_when_a_new_file_comes_first(here):
    foreign(here, pa.Table.from_pandas(pd.DataFrame({"id": [5], "n": [1]}).set_index("id")))
    append("SELECT 2 AS n, 6 AS id")
    assert pd.read_parquet("out").n.to_dict() == {5: 1, 6: 2}


def test_an_index_of_the_files_is_not_left_stale(here):
    append("SELECT 1 AS n")
    (here / "out/_metadata").touch()
    with pytest.raises(SqlError, match="Remove that index"):
        append("SELECT 2 AS n")


def test_a_table_that_began_empty_is_readable_once_it_has_rows(here):
    append("SELECT 1 AS k, 1.5 AS n WHERE false", "k")
    append("SELECT 1 AS k, 2 AS n", "k")
    assert os.listdir("out") == ["k=1"]
    assert pd.read_parquet("out").n.tolist() == [2]


def test_other_columns_are_refused_before_the_query_runs(here, capsys):
    append("SELECT 1 AS n")
    query = "SELECT 1 // value AS m FROM range(3)"
    model = tuple(targets.model_of("out"))
    assert command.main(query, {}, "parquet", "result", ([], targets.DEFERRED), model) == 1
    assert "no column m" in capsys.readouterr().err


def test_an_append_notices_a_table_that_appeared_while_it_ran(here):
    grid.sql("SELECT 'x' AS n")._write_table("result", [], targets.DEFERRED)
    (name,) = json.loads((here / "result").read_text())
    append("SELECT 1 AS n")
    before = files(here)
    with pytest.raises(SqlError, match="while the query ran"):
        targets.publish_locally("out", [], "append", [(name, [b""])])
    assert files(here) == before


@pytest.mark.parametrize("obstacle", ["no links", "a colleague", "a mount point"])
def test_an_append_works_where_the_folder_cannot_be_swapped(here, monkeypatch, obstacle):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    append("SELECT 1 AS k, 1 AS n", "k")
    folder = (here / "out").stat().st_ino
    if obstacle == "no links":
        monkeypatch.setattr(os, "link", refuse)
    elif obstacle == "a colleague":
        monkeypatch.setattr(os, "getuid", lambda: os.geteuid() + 1)
    else:
        monkeypatch.setattr(os.path, "ismount", lambda path: path == here / "out")
    append({"k": [1, 2], "n": [2, 3]}, "k")
    assert sorted(grid.sql("FROM 'out'")) == [(1, 1), (2, 1), (3, 2)]
    assert (here / "out").stat().st_ino == folder
    assert sorted(os.listdir("out")) == ["k=1", "k=2"]
    before = files(here)
    rename = os.rename
    monkeypatch.setattr(os, "rename", lambda a, b: (refuse if "k=2" in str(b) else rename)(a, b))
    with pytest.raises(SqlError, match="k=2: Operation not permitted"):
        append({"k": [1, 3, 2], "n": [4, 5, 6]}, "k")
    assert files(here) == before


@pytest.mark.parametrize("kind", ["DECIMAL(18, 8)", "DECIMAL(38, 20)"])
def test_small_decimals_read_back_as_partitions(here, kind):
    texts = ["0", "0.00000001", "0.25"]
    grid.sql(f"SELECT 1 AS n, k::{kind} AS k FROM t", t={"k": texts}).write(
        "out/", partition_by="k"
    )
    assert not any("E" in name for name in os.listdir("out"))
    assert sorted(grid.sql("SELECT k FROM 'out'")) == [(Decimal(text),) for text in texts]


def test_a_stored_partition_with_an_exponent_reads_back(here):
    append("SELECT 1 AS n, 0::DECIMAL(18, 8) AS k", "k")
    (here / "out/k=0.00000000").rename("out/k=0E-8")
    assert list(grid.sql("SELECT k FROM 'out'")) == [(0,)]


def test_the_present_time_has_microseconds(here):
    forms = "now(), current_timestamp, now()::TIMESTAMP AS t, now() - INTERVAL '1 day' AS u"
    assert {kind.unit for kind in grid.sql(f"SELECT {forms}").schema.types} == {"us"}
    assert list(grid.sql("SELECT now()::BIGINT > 1e18")) == [(True,)]


def test_a_day_with_only_a_header_changes_nothing(here):
    (here / "first.csv").write_text("day,amount\n2024-01-01,1.5\n")
    (here / "none.csv").write_text("day,amount\n")
    for name in "first.csv", "none.csv":
        grid.sql(f"FROM '{name}'").write("t/", partition_by="day", if_exists="append")
    assert [row[0] for row in grid.sql("SELECT amount FROM 't/'")] == [1.5]
