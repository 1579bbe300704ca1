"""Tests further inputs for the kinds of query that DataFusion alone answers wrongly."""

from __future__ import annotations

import json
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import grid
from grid.data.sql import is_datafusion_55
from tests.data.sql.test_tables import write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]
SCORES = {"k": [1, 2, 3, 4, 5], "v": [30, 50, 10, 40, 20], "s": ["a", None, "c", None, "e"]}


def rows(query: str, **tables: Any) -> list[tuple[Any, ...]]:
    return list(grid.sql(query, **tables))


def assert_as_duckdb(query: str, t: Any, zone: str = "UTC") -> None:
    with duckdb.connect() as duck:
        duck.sql(f"SET TimeZone = '{zone}'")
        duck.from_arrow(pa.table(t)).create("t")
        assert rows(query, t=pa.table(t)) == duck.sql(query).fetchall()


@pytest.mark.parametrize("long", ["a" * 5000, "z" * 5000])
@pytest.mark.parametrize("at", [0, 3, 5])
def test_row_group_without_statistics_is_read(long: str, at: int) -> None:
    texts = [long if index == at else "m" for index in range(6)]
    pq.write_table(pa.table({"s": texts}), "t.parquet", row_group_size=2)
    assert rows("SELECT min(s), max(s) FROM 't.parquet'") == [(min(texts), max(texts))]
    assert rows("SELECT count(*) FROM 't.parquet' WHERE s <> 'm'") == [(1,)]
    assert rows("SELECT count(*) FROM 't.parquet' GROUP BY s ORDER BY 1") == [(1,), (5,)]


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York"])
@pytest.mark.parametrize(
    "query",
    [
        "SELECT k FROM t WHERE ts >= DATE '2024-03-02' ORDER BY k",
        "SELECT k FROM t WHERE ts BETWEEN DATE '2024-03-01' AND DATE '2024-03-02' ORDER BY k",
        "SELECT k FROM t WHERE d <= ts ORDER BY k",
        "SELECT k FROM t WHERE NOT ts::DATE BETWEEN '2024-03-02' AND '2024-03-03' ORDER BY k",
        "SELECT k FROM t WHERE ts::DATE > '2024-03-01' AND ts::DATE <= DATE '2024-03-02' ORDER BY k",
        "SELECT k FROM t WHERE date_trunc('day', ts) = d ORDER BY k",
        "SELECT k FROM t WHERE ts::DATE = DATE '2024-03-02' ORDER BY ts DESC",
        "SELECT k, epoch(greatest(ts, d)) FROM t ORDER BY k",
        "SELECT date_diff('hour', d, ts), date_sub('day', DATE '2024-02-28', ts) FROM t ORDER BY k",
        "SELECT date_diff('minute', ts, TIMESTAMP '2024-03-02 00:00:00') FROM t ORDER BY k",
        "SELECT k FROM t WHERE d::TIMESTAMP <= (SELECT min(ts) + INTERVAL 2 HOUR FROM t) ORDER BY k",
        "SELECT k FROM t WHERE date_diff('day', d, ts) = 0 ORDER BY ts DESC",
        "SELECT k FROM t WHERE date(ts) = '2024-03-02' ORDER BY ts DESC",
        "SELECT k FROM t WHERE date_sub('day', DATE '2024-03-01', ts) = 1 ORDER BY ts DESC",
        "SELECT a.k, b.k FROM t a JOIN t b ON a.ts = b.d ORDER BY 1, 2",
        "SELECT ts::TIMESTAMP, ts = ts::TIMESTAMP, hour(ts::TIMESTAMP) FROM t ORDER BY k",
        "SELECT max(u)::TIMESTAMP FROM (SELECT ts AS u FROM t)",
        "SELECT k FROM t WHERE ts::TIMESTAMP::DATE = '2024-03-02' ORDER BY k",
    ],
)
def test_date_is_the_local_midnight_of_the_time_that_it_meets(query: str, zone: str) -> None:
    hours = [(1, 22), (1, 23), (2, 0), (2, 4), (2, 5), (2, 9), (4, 9)]
    times = [datetime(2024, 3, day, hour, tzinfo=UTC) for day, hour in hours]
    ts = pa.array(times, pa.timestamp("us", zone))
    t = {"k": range(7), "ts": ts, "d": [date(2024, 3, 2)] * 7}
    assert_as_duckdb(query, t, zone)
    # DuckDB itself takes the midnight in UTC here.
    midnight = 1 if zone == "Europe/Berlin" else 4
    assert rows("SELECT k FROM t WHERE ts IN (SELECT d FROM t)", t=pa.table(t)) == [(midnight,)]


def test_day_whose_midnight_is_skipped_begins_when_the_clocks_change() -> None:
    times = [datetime(2024, 9, 8, hour, tzinfo=UTC) for hour in (3, 4)]
    t = pa.table({"k": [3, 4], "ts": pa.array(times, pa.timestamp("us", "America/Santiago"))})
    assert rows("SELECT k FROM t WHERE ts >= DATE '2024-09-08'", t=t) == [(4,)]
    query = "SELECT k FROM t WHERE ts < TIMESTAMP '2024-09-08 00:30:00'"
    if is_datafusion_55():
        with pytest.raises(grid.SqlError, match="because the clocks change"):
            rows(query, t=t)
    else:
        # As in DuckDB, the skipped time means 01:30, which is 04:30 in UTC.
        assert rows(query, t=t) == [(3,), (4,)]


def test_rounding_and_percentiles_of_decimals_lose_no_digits() -> None:
    t = pa.table({"d": [Decimal("9.55"), Decimal("-1.51")]})
    query = "SELECT concat_ws(' ', floor(d), ceil(d), ceiling(d)) FROM t ORDER BY d"
    assert rows(query, t=t) == [("-2 -1 -1",), ("9 10 10",)]
    query = """SELECT percentile(d, 0.3), quantile_cont(d, 0.3),
        percentile_cont(0.3) WITHIN GROUP (ORDER BY d) FROM t"""
    assert rows(query, t=t) == [pytest.approx((1.808,) * 3)]


def test_filter_on_the_day_of_a_timestamp_skips_row_groups() -> None:
    write("t.parquet", {"ts": [datetime(2024, 3, day, 12) for day in (1, 2, 3)]}, row_group_size=1)
    query = "SELECT count(*) FROM 't.parquet' WHERE ts::DATE = '2024-03-02'"
    assert rows(query) == [(1,)]
    assert rows("FROM 't.parquet' WHERE '2024-03-03' = ts::DATE") == [(datetime(2024, 3, 3, 12),)]
    assert "ts_max@0 >= " in str(rows(f"EXPLAIN {query}"))


@pytest.mark.parametrize(
    "query",
    [
        "WITH r AS (FROM t ORDER BY v DESC OFFSET 2) SELECT k FROM r ORDER BY k",
        "SELECT k FROM (FROM t ORDER BY v LIMIT ALL OFFSET 1) ORDER BY s, k",
        "SELECT k FROM (FROM t ORDER BY v LIMIT 3 OFFSET 1) ORDER BY v, k",
        "SELECT k FROM t WHERE k IN (SELECT k FROM t ORDER BY v OFFSET 3) ORDER BY k",
        "(SELECT k FROM t ORDER BY v OFFSET 3) UNION ALL (SELECT k FROM t ORDER BY s, k OFFSET 4) ORDER BY k",
        "SELECT * FROM (SELECT k FROM t UNION SELECT v FROM t ORDER BY k DESC OFFSET 6) ORDER BY k",
        "SELECT * FROM ((SELECT k, [v] AS l FROM t ORDER BY v) OFFSET 2) u ORDER BY u.k",
        "SELECT sum(k) OVER (ORDER BY k) AS n FROM (FROM t ORDER BY v OFFSET 2) ORDER BY n",
        "SELECT (SELECT v FROM t ORDER BY v DESC LIMIT 1 OFFSET 1)",
        "SELECT k FROM t WHERE 30 BETWEEN v AND v + 10 AND v >= 30 ORDER BY k",
        "SELECT lead(s, 2 IGNORE NULLS) OVER (ORDER BY k), lag(s, 2 IGNORE NULLS) OVER (ORDER BY k), "
        "sum(v) OVER (ORDER BY k) FROM t ORDER BY k",
        "WITH top AS (FROM t ORDER BY v LIMIT 2) "
        "SELECT k FROM t WHERE EXISTS (SELECT 1 FROM top WHERE top.k = t.k) ORDER BY k",
    ],
)
def test_offsets_and_other_guarded_clauses(query: str) -> None:
    assert_as_duckdb(query, SCORES)


@pytest.mark.parametrize(
    "shared",
    [
        "SELECT k FROM t WHERE random() < 0.5",
        "SELECT k FROM t ORDER BY random() LIMIT 100",
        "SELECT k FROM t ORDER BY k % 2 LIMIT 100",
        "SELECT k FROM t QUALIFY row_number() OVER (PARTITION BY k % 7 ORDER BY random()) = 1",
    ],
)
def test_uses_of_a_with_query_agree(shared: str, capsys: Any) -> None:
    query = f"""WITH few AS (FROM t WHERE k > 5), x AS ({shared.replace("FROM t", "FROM few")}),
        y AS (FROM x) SELECT count(*) > 0, count(*) = count(x.k + y.k) FROM x FULL JOIN y ON x.k = y.k"""
    assert rows(query, t={"k": list(range(2000))}) == [(True, True)]
    assert capsys.readouterr().err == ""


def test_mistake_in_a_shared_query_is_shown_in_the_text_that_the_user_wrote() -> None:
    with pytest.raises(grid.SqlError, match=r"line 2: WITH x AS .SELECT nope"):
        rows("\nWITH x AS (SELECT nope FROM t LIMIT 1) FROM x, x y", t=SCORES)


@pytest.mark.parametrize("kind", [pa.string(), pa.large_string(), "pandas"])
def test_partition_that_the_files_declare_as_text_keeps_its_zeros(kind: Any) -> None:
    codes = ["01", "06", "36"]
    if kind == "pandas":
        pd.DataFrame({"state": codes, "n": [1, 2, 3]}).to_parquet("t", partition_cols=["state"])
    for n, code in enumerate(codes if kind != "pandas" else (), 1):
        Path(f"t/state={code}").mkdir(parents=True)
        part = pa.table({"state": pa.array([code], kind), "n": [n]})
        pq.write_table(part, f"t/state={code}/0.parquet")
    assert rows("SELECT state, n FROM 't' WHERE state = '06'") == [("06", 2)]
    assert rows("SELECT n FROM 't' JOIN u USING (state)", u={"state": ["01"]}) == [(1,)]


@pytest.mark.parametrize("partitions", ["1", "3"])
@pytest.mark.parametrize(
    "condition",
    ["y <> 2", "y < 5", "s <> 'a'", "NOT s = 'a' AND y IS NULL", "y = 1 OR s < 'z'", "s IS NULL"],
)
def test_filter_that_is_null_for_a_partition_drops_it(
    condition: str, partitions: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRID_SQL_PARTITIONS", partitions)
    t = pa.table({"n": range(5), "y": [1, 2, None, 1, None], "s": ["a", "b", "b", None, None]})
    pq.write_to_dataset(t, "t", ["y", "s"])
    query = f"SELECT n, y, s FROM {{}} WHERE {condition} ORDER BY n"
    with duckdb.connect() as duck:
        duck.from_arrow(t).create("t")
        assert rows(query.format("'t'")) == duck.sql(query.format("t")).fetchall()


def test_partition_is_an_integer_if_no_file_says_otherwise() -> None:
    Path("t/month=01").mkdir(parents=True)
    pq.write_table(pa.table({"n": [1]}), "t/month=01/0.parquet")
    assert rows("SELECT month FROM 't'") == [(1,)]


def test_local_time_is_converted_to_utc_by_a_cast_even_in_an_outer_query() -> None:
    placed = "SELECT t.at AT TIME ZONE 'Europe/Berlin' AS placed FROM t"
    t = {"at": [datetime(2024, 1, 5, 12)]}
    found = rows(f"SELECT placed::TIMESTAMP FROM ({placed})", t=t)
    assert found == [(datetime(2024, 1, 5, 11),)]


@pytest.mark.parametrize(
    "query",
    [
        "SELECT g, bit_xor(DISTINCT k) FROM t GROUP BY g ORDER BY g",
        "SELECT bit_xor(DISTINCT k), count(DISTINCT k), max(v), sum(v) FROM t GROUP BY g ORDER BY g",
        "SELECT v FROM t WHERE EXISTS (SELECT 1 FROM t i WHERE i.k = t.k + 1 "
        "GROUP BY GROUPING SETS ((i.k), (i.v))) ORDER BY v",
        "SELECT v FROM t WHERE g IN (SELECT count(*) FROM t i WHERE i.k = t.k "
        "GROUP BY i.g, ROLLUP (i.v)) ORDER BY v",
        "SELECT v FROM t WHERE NOT EXISTS (SELECT 1 FROM t i WHERE i.k = t.k + 1 "
        "GROUP BY GROUPING SETS ((i.k), ())) ORDER BY v",
        "SELECT v FROM t WHERE (SELECT count(*) FROM t) NOT IN (3, NULL)",
        "SELECT count(*) FROM t a JOIN t b ON a.k = b.k HAVING count(a.v) NOT IN (1, NULL)",
        "SELECT k, (SELECT count(*) FROM t i WHERE i.k = t.k) FROM t GROUP BY ROLLUP (k) ORDER BY k",
        "SELECT (k + v) * 2, grouping(g), sum(k + v) FROM t GROUP BY CUBE (k + v, g) ORDER BY ALL",
        "SELECT coalesce(floor(random()) + k, -1) FROM t ORDER BY v",
        "SELECT k * random() BETWEEN 0 AND 9, random() NOT BETWEEN 1 AND k FROM t ORDER BY v",
        "SELECT lead(k, 2 IGNORE NULLS) OVER W, sum(v) OVER w FROM t "
        "WINDOW w AS (ORDER BY v) ORDER BY v",
        "SELECT lead(k, 2 IGNORE NULLS) OVER (w ORDER BY v) FROM t "
        "WINDOW w AS (PARTITION BY g) ORDER BY v",
    ],
)
@pytest.mark.parametrize("partitions", ["1", "3"])
def test_query_that_resembles_a_bug_of_the_engine_is_answered(
    query: str, partitions: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRID_SQL_PARTITIONS", partitions)
    t = {"g": [1, 1, 1, 1, 1, 2], "k": [1, 1, None, None, 2, 5], "v": range(6)}
    assert_as_duckdb(query, t)


@pytest.mark.parametrize(
    "condition", ["n NOT IN (1, NULL)", "n >= 0 AND n <> nullif(1, 1)", "n >= 0 AND random() > 2"]
)
@pytest.mark.parametrize(
    "query",
    [
        "SELECT count(*) AS n FROM t HAVING {}",
        "SELECT count(*) AS n FROM t GROUP BY ROLLUP (k) HAVING {}",
        "FROM (SELECT count(*) AS n FROM t GROUP BY ROLLUP (k)) WHERE {}",
        "SELECT count(*) AS n FROM t QUALIFY rank() OVER (ORDER BY n) = 1 AND {}",
    ],
)
def test_condition_that_is_never_true_drops_the_grand_total(query: str, condition: str) -> None:
    assert rows(query.format(condition), t=SCORES) == []


def test_quotient_of_an_unsigned_integer_beside_a_subquery_is_whole() -> None:
    t = pa.table({"u": pa.array([4, 0], pa.uint64())})
    query = "SELECT 59 / CASE WHEN u > 0 THEN u ELSE (SELECT count(*) FROM t) END FROM t"
    assert rows(query, t=t) == [(14,), (29,)]


def test_partition_that_pandas_wrote_from_categories_keeps_its_zeros() -> None:
    frame = pd.DataFrame({"state": pd.Categorical(["06"]), "k": pd.Categorical([7]), "n": [1]})
    frame.to_parquet("t", partition_cols=["state", "k"])
    assert rows("SELECT state, k FROM 't'") == [("06", 7)]


def test_option_for_the_file_name_replaces_a_partition_of_that_name() -> None:
    pd.DataFrame({"filename": [1.0], "n": [1]}).to_parquet("t", partition_cols=["filename"])
    [(path,)] = rows("SELECT filename FROM read_parquet('t', filename = true)")
    assert path.startswith("t/filename=1/")


def test_partition_in_an_unknown_zone_is_refused() -> None:
    day = {"name": "day", "pandas_type": "datetimetz", "metadata": {"timezone": "Mars/Base"}}
    part = pa.table({"n": [1]}, metadata={"pandas": json.dumps({"columns": [day]})})
    Path("t/day=2024-01-04 23:00:00Z").mkdir(parents=True)
    pq.write_table(part, "t/day=2024-01-04 23:00:00Z/0.parquet")
    with pytest.raises(grid.SqlError, match="the zone Mars/Base"):
        rows("FROM 't'")
    assert rows("FROM read_parquet('t', hive_partitioning = false)") == [(1,)]


@pytest.mark.parametrize("prices", [[1.0, 3.0], [1.0, 10.5]])
def test_partition_that_pandas_wrote_from_floats_has_floats(prices: list[float]) -> None:
    pd.DataFrame({"price": prices, "n": [1, 2]}).to_parquet("t", partition_cols=["price"])
    assert rows("SELECT price / 2 FROM 't' ORDER BY price") == [(each / 2,) for each in prices]


@pytest.mark.parametrize("zone", [None, "UTC", "Europe/Berlin", "-05:00"])
def test_days_of_pandas_are_timestamps(zone: str | None) -> None:
    days = pd.to_datetime(["2024-01-05", "2024-01-06"]).tz_localize(zone)
    pd.DataFrame({"day": days, "n": [1, 2]}).to_parquet("t", partition_cols=["day"])
    assert rows("SELECT n FROM 't' WHERE day = '2024-01-06'") == [(2,)]
    assert rows("SELECT n FROM 't' JOIN u USING (day)", u={"day": [date(2024, 1, 5)]}) == [(1,)]


@pytest.mark.parametrize(
    ("name", "text", "warning"),
    [
        ("t.tsv", "a,b\n1,2\n3,4\n", "delim = ','"),
        ("t.tsv", "a;b\n1,5;2\n3;4\n", "delim = ';'"),
        ("t.tsv", "name\nAda\nSmith, John\nBob\n", ""),
        ("t.csv", "a,b,c,d\n,,kg,\n" + "x,1,2,3\n" * 9, "further header"),
        ("t.csv", "a,b,c,d\n,%,,\n" + "x,1,2,3\n" * 9, "further header"),
        ("t.csv", "a,b,c,d\nx,,2,\n" + "x,1,2,3\n" * 9, ""),
    ],
)
def test_doubtful_layout_gets_a_warning(name: str, text: str, warning: str, capsys: Any) -> None:
    write(name, text)
    rows(f"SELECT count(*) FROM '{name}'")
    said = capsys.readouterr().err
    assert warning in said if warning else said == ""


def test_empty_parts_are_no_backups(capsys: Any) -> None:
    Path("t").mkdir()
    for at, values in enumerate([[1], [], []]):
        pq.write_table(pa.table({"n": pa.array(values, pa.int64())}), f"t/part-{at}.parquet")
    assert rows("SELECT sum(n) FROM 't'") == [(1,)]
    assert capsys.readouterr().err == ""


def test_part_without_rows_has_no_say_in_the_type() -> None:
    write("t/0.parquet", {"n": [(1 << 53) + 1]})
    write("t/1.parquet", {"n": pa.array([], pa.float64())})
    assert rows("SELECT n FROM 't'") == [((1 << 53) + 1,)]


def test_partition_that_the_files_store_as_floats_gets_no_warning(capsys: Any) -> None:
    for rate in (0.5, 10.5, 9.5):
        write(f"t/rate={rate}/0.parquet", {"rate": [rate], "n": [1]})
    assert rows("SELECT max(rate) FROM 't'") == [(10.5,)]
    assert capsys.readouterr().err == ""


def frame(text: bytes, window_log: int) -> bytes:
    """Return a zstd frame that declares this window, and holds `text` as one raw block."""
    header = b"\x28\xb5\x2f\xfd\x00" + bytes([(window_log - 10) << 3])
    return header + (len(text) << 3 | 1).to_bytes(3, "little") + text


@pytest.mark.parametrize("window_log", [20, 28])
def test_zstd_with_skippable_frames_or_a_long_window(window_log: int) -> None:
    skippable = b"\x50\x2a\x4d\x18\x04\x00\x00\x00size"
    parts = [skippable + frame(text, window_log) for text in (b"n\n1\n", b"2\n")]
    Path("t.csv.zst").write_bytes(b"".join(parts))
    assert rows("SELECT sum(n) FROM 't.csv.zst'") == [(3,)]
    Path("cut.csv.zst").write_bytes(b"".join(parts)[:-1])
    with pytest.raises(grid.SqlError, match=r"cut\.csv\.zst"):
        rows("SELECT sum(n) FROM 'cut.csv.zst'")
