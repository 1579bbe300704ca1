"""Checks dates, timestamps and intervals against DuckDB, or against values that are known.

Each test puts many expressions into one query, because planning a query is what takes time.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import grid

pytestmark = pytest.mark.slow


ROWS = """
SELECT id, a::date AS d, a::timestamp AS a, b::timestamp AS b, a::timestamptz AS utc,
    a[:10] AS text, n::int AS n, n / 4 AS x
FROM (VALUES
    (1, '2024-01-31 23:30:05.25', '2024-02-29 00:15:00', 3),
    (2, '2024-02-29 08:15:30', '2023-02-28 09:00:00.5', -14),
    (3, '2024-12-30 00:00:00', '2025-01-05 23:59:59', 0),
    (4, '2021-01-03 12:00:00', '2020-12-03 12:00:01', 1),
    (5, '1969-12-31 23:59:58.5', '1970-01-01 00:00:01', 25),
    (6, '9999-12-31 00:00:00', '2024-03-31 01:30:00', -1),
    (7, '0001-01-01 00:00:00', '9999-12-31 23:59:59', 2),
    (8, NULL, NULL, NULL)
) v(id, a, b, n)
"""
UNITS = ("year", "quarter", "month", "week", "day", "hour", "minute", "second", "millisecond")
FIELDS = (
    "year quarter month week weekofyear day dayofmonth dayofweek isodow dayofyear isoyear yearweek "
    "hour minute second millisecond microsecond decade century epoch epoch_ms epoch_us dayname "
    "monthname last_day date"
)
LIKE_DUCKDB = {
    "fields": [
        *(f"{name}(a)" for name in FIELDS.split()),
        *("year(d)", "dayname(d)", "epoch_ms(d)", "last_day(utc)", "extract(dayofweek FROM d)"),
        *(f"extract({unit} FROM b - a)" for unit in ("year", *UNITS[4:], "microsecond", "epoch")),
        *("date_part('hours', a - b)", "minute(b - a)", "epoch_ms(n::bigint * 1001)"),
        *("make_timestamp(year(a), 2, 28, 23, id, 1.25)", "make_timestamp(n::bigint)"),
    ],
    "differences": [
        *(f"{name}('{unit}', a, b)" for name in ("date_diff", "date_sub") for unit in UNITS),
        *("datediff('days', d, DATE '2024-01-01')", "date_diff('month', d, b)"),
        *("date_diff('hour', d, utc)", "date_add(d, -id % 7)", "date_add(d, INTERVAL 36 HOUR)"),
    ],
    "rounding": [
        *(f"date_trunc('{unit}', a)" for unit in (*UNITS[:6], "months")),
        *("date_trunc('month', d)", "date_trunc('quarter', utc)", "date_trunc('hour', utc)"),
        *(f"time_bucket(INTERVAL '{width}', a)" for width in ("7 minutes", "1 week", "3 months")),
        *("time_bucket(INTERVAL 1 WEEK, d)", "time_bucket(INTERVAL 5 HOUR, utc)"),
        "time_bucket(INTERVAL 2 DAY, a, TIMESTAMP '2024-01-01 06:00')",
    ],
    "intervals": [
        *(f"b - INTERVAL (id) {unit}" for unit in UNITS),
        *("a + n * INTERVAL '1 day'", "a + INTERVAL '2 hours' * x", "a + x * INTERVAL 1 DAY"),
        *("a + INTERVAL '1 month 2 days 3 hours' * n", "a + INTERVAL 1 DAY / 3", "a + (b - a) / 2"),
        *("b - a > INTERVAL 1 DAY", "b - a BETWEEN INTERVAL 6 DAY AND INTERVAL 1 MONTH"),
        *("b - a = INTERVAL '2.5 seconds'", "a - b >= '30 days'", "a + INTERVAL 1 QUARTER"),
        "INTERVAL (n) HOUR > INTERVAL 1 DAY",
    ],
    "far dates": [
        *("d > now()", "a < current_timestamp - INTERVAL 1 DAY", "utc > now()", "d < b", "d = utc"),
        *("a = '9999-12-31'", "a < DATE '9999-12-31'", "d >= TIMESTAMP '2024-01-31 12:00'"),
        *("a BETWEEN '0001-01-01' AND '2024-02-01'", "a IN ('9999-12-31', '2024-12-30')"),
        *("a IS DISTINCT FROM TIMESTAMP '9999-12-31'", "d::timestamp", "text::timestamp"),
        *("try_cast(text AS datetime)", "coalesce(a, '9999-12-31')", "coalesce(d, b)"),
        *("coalesce(a, TIMESTAMP '2000-01-01')", "least(d, b)", "nullif(a, DATE '9999-12-31')"),
        *("CASE WHEN n > 0 THEN d ELSE TIMESTAMP '2000-01-01' END", "epoch(b - d)"),
        *("epoch(a - TIMESTAMP '2000-01-01')", "a AT TIME ZONE 'UTC'"),
        "to_timestamp(n) < '9999-12-31'",
    ],
    "constants": [
        *("try_cast('9999/12/31' AS TIMESTAMP)", "try_cast(make_date(9999, 1, 1) AS TIMESTAMP)"),
        *("TIMESTAMP '2024-01-31' + INTERVAL 500 YEAR", "TIMESTAMP '2024-01-31 10:00:00'::DATE"),
        "TIMESTAMP '2024-01-01' + (TIMESTAMP '2024-01-01 00:00:01' - TIMESTAMP '2024-01-01') / 3",
        *("DATE '2024-01-31'::TIMESTAMP", "DATE '2024-01-31'::TEXT", "DOUBLE '1.25'::INT"),
    ],
    "text": [
        "strftime(a, '%Y-%m-%d %H:%M:%S.%f|%g|%-d %b %B %a %A %y %j %I %p %u %w %V %G %U %%')",
        *("strftime('%x %X %c', a)", "strftime(d, '%d.%m.%Y %H')", "strftime(utc, '%H:%M%z')"),
        *("strptime(text, '%Y-%m-%d')", "strptime(left(text, 7), '%Y-%m')"),
        "strptime(strftime(a, '%d %B %Y %I:%M:%S.%g %p'), '%d %B %Y %I:%M:%S.%g %p')",
        "strptime(strftime(b, '%a, %-d/%b/%y %H'), '%a, %d/%b/%y %H')",
        *("try_strptime(text, '%Y-%d-%m')", "try_strptime('2023-02-' || (id + 25), '%Y-%m-%d')"),
        "strptime(text, ['%d/%m/%Y', '%Y-%d-%m', '%Y-%m-%d'])",
    ],
}
TIME = "TIMESTAMP '2024-03-05 14:07:09.25'"
OSLO = "(TIMESTAMP '2024-10-26 22:30:00' AT TIME ZONE 'UTC' AT TIME ZONE 'Europe/Oslo')"
KNOWN = {
    "patterns": {
        f"to_char({TIME}, 'YYYY-MM-DD HH24:MI:SS.MS')": "2024-03-05 14:07:09.250",
        f"to_char({TIME}, 'yyyy-mm-dd hh:mi am')": "2024-03-05 02:07 pm",
        f"to_char({TIME}, 'Dy DD MON, Month|FMMonth FMDD')": "Tue 05 MAR, March    |March 5",
        f"""to_char({TIME}, 'YYYY"Q"Q IW WW D')""": "2024Q1 10 10 3",
        f"to_char({TIME}, 'yyyy-MM-dd HH:mm')": "2024-03-05 14:07",
        f"to_char({TIME}, '%d.%m. %f')": "05.03. 250000000",
        f"to_char({TIME}, CASE WHEN n = 3 THEN '%Y' END)": "2024",
        f"date_format({TIME}, 'EEE, d MMMM yy ''at'' h:mm a')": "Tue, 5 March 24 at 2:07 PM",
        "date_format('9999-12-31', 'YYYY-MM')": "9999-12",
        "from_unixtime(86400, 'yyyy/MM/dd')": "1970/01/02",
        "from_unixtime(0, 'Asia/Tokyo')": "1970-01-01 09:00:00+09:00",
        "unix_timestamp('02.01.1970 00:01', 'dd.MM.yyyy HH:mm')": "86460",
        "to_date('25/12/9999', 'DD/MM/YYYY')": "9999-12-25",
        "to_date('5-jan-2024', 'dd-MMM-yyyy')": "2024-01-05",
        "to_date('2024-02-29 23:00', 'yyyy-MM-dd')": "2024-02-29",
        "to_date('2024-02', '%Y-%m')": "2024-02-01",
        "try_to_date('2023-02-29', 'yyyy-MM-dd')": "None",
        "to_timestamp('2024-01-31 10', '%Y-%m-%d %H')": "2024-01-31 10:00:00",
        "to_timestamp('20240131 12:05 AM', 'YYYYMMDD HH12:MI AM')": "2024-01-31 00:05:00",
        "strptime('2024-01-01 00:30 +0100', '%Y-%m-%d %H:%M %z')": "2023-12-31 23:30:00",
    },
    "numbers": {
        "to_date(20240128 + n, '%Y%m%d')": "2024-01-31",
        "to_date(20240131.0, 'YYYYMMDD')": "2024-01-31",
        "(20240128 + n)::date": "2024-01-31",
        "to_date(n)": "1970-01-04",
        "to_char(x, '999.9')": "    .8",
        "to_char(-1234.567, '99,990.00')": " -1,234.57",
        "to_char(1234567.5, 'FM9G999G999D099')": "1,234,567.5",
        "to_char(n, '000')": " 003",
        "to_char(n - 3, 'FM99')": "0",
        "to_char(1000, '99.9')": " ##.#",
        "to_char(nullif(n, 3), '99')": "None",
    },
    "arithmetic": {
        "datediff('2024-03-01', d)": "30",
        "date_diff('month', d, b)": "1",
        "timestampdiff(MINUTE, a, b)": "40364",
        "add_months(d, 1)": "2024-02-29",
        "date_sub('2024-03-01', n)": "2024-02-27",
        "dateadd(year, -n, d::TIMESTAMP)": "2021-01-31 00:00:00",
        "dateadd('hour', n, d::TIMESTAMP)": "2024-01-31 03:00:00",
        "d + INTERVAL 36 HOUR": "2024-02-01 12:00:00",
        "d LIKE '2024-01%' AND a LIKE '%31 23:%'": "True",
        "(a - d)::bigint / 1e9": "84605.25",
        "date_trunc('month', d)::bigint": "1704067200000000000",
        "year(text)": "2024",
        "a::varchar": "2024-01-31 23:30:05.25",
        "date_bin(INTERVAL '1 hour', TIMESTAMP '9999-12-31 23:30:00')": "9999-12-31 23:00:00",
        "TIMESTAMP '2024-01-01 00:00:00.000000001' > TIMESTAMP '2024-01-01'": "True",
    },
    "zones": {
        f"date({OSLO})": "2024-10-27",
        f"{OSLO}::timestamp": "2024-10-27 00:30:00",
        f"strftime({OSLO}, '%d %H:%M %z')": "27 00:30 +02",
        f"date_diff('hour', {OSLO}, {OSLO} + INTERVAL 1 DAY)": "25",
        f"{OSLO} = TIMESTAMPTZ '2024-10-26 23:30:00+01'": "True",
        "date_trunc('month', utc AT TIME ZONE 'Europe/Oslo')": "2024-02-01 00:00:00+01:00",
        "time_bucket(INTERVAL 1 HOUR, utc AT TIME ZONE 'Asia/Tokyo')": "2024-02-01 08:00:00",
        "(hour(now() AT TIME ZONE 'Asia/Tokyo') - hour(now()) + 24) % 24": "9",
        "from_utc_timestamp(a, 'America/New_York')": "2024-01-31 18:30:05.250000",
        "to_utc_timestamp(d, 'Asia/Tokyo')": "2024-01-30 15:00:00",
    },
}


@pytest.fixture(scope="module")
def duck() -> Iterator[Any]:
    import duckdb

    with duckdb.connect() as connection:
        connection.sql(f"SET TimeZone = 'UTC'; CREATE TABLE t AS {ROWS}")
        yield connection


@pytest.fixture(scope="module")
def table(duck: Any, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("dates") / "t.parquet"
    duck.table("t").write_parquet(str(path))
    return path


def columns(result: Any, names: Any) -> dict[str, list[Any]]:
    """Return each column's values. Timestamps become text, as Python's end in the year 9999."""
    import pyarrow as pa

    def plain(column: Any) -> Any:
        is_time = pa.types.is_timestamp(column.type)
        return column.cast(pa.timestamp("us")).cast(pa.string()) if is_time else column

    values = (plain(each).to_pylist() for each in pa.table(result).columns)
    return dict(zip(names, values, strict=True))


def items(expressions: Any) -> str:
    return ", ".join(f"{each} AS c{at}" for at, each in enumerate(expressions))


@pytest.mark.parametrize("topic", LIKE_DUCKDB)
def test_values_are_those_of_duckdb(here: Path, duck: Any, table: Path, topic: str) -> None:
    expressions = LIKE_DUCKDB[topic]
    query = f"SELECT {items(expressions)} FROM t ORDER BY id"
    ours = columns(grid.sql(query, t=table).to_arrow(), expressions)
    assert ours == columns(duck.sql(query), expressions)


@pytest.mark.parametrize("topic", KNOWN)
def test_values_that_duckdb_cannot_confirm(here: Path, table: Path, topic: str) -> None:
    known = KNOWN[topic]
    # Each runs alone, because a spelling of Spark's would get the others refused.
    rows = (grid.sql(f"SELECT {each} FROM t WHERE id = 1", t=table) for each in known)
    assert {each: str(value) for each, [(value,)] in zip(known, rows, strict=True)} == known


def test_translations_are_keys_of_groups(here: Path, duck: Any, table: Path) -> None:
    keys = "strftime(d, '%Y'), date_trunc('year', d), date_diff('year', d, b) > 0, d > now()"
    query = f"""
        WITH today AS (SELECT now() AS at_start),
        ends AS (SELECT d, b FROM t UNION ALL SELECT TIMESTAMP '2024-05-01', NULL)
        SELECT {keys}, count(*), count(*) FILTER (WHERE d > at_start) FROM ends, today
        GROUP BY {keys} ORDER BY 1, 3"""
    rows = list(grid.sql(query, t=table))
    assert rows == duck.sql(query).fetchall()
    assert rows[-2][1] == dt.datetime(9999, 1, 1)


def test_constants_have_microseconds(here: Path) -> None:
    import pyarrow as pa

    result = grid.sql(f"SELECT {TIME} AS a, '2024-01-31'::DATETIME AS b, NULL::TIMESTAMP AS c")
    assert result.to_arrow().schema.types == [pa.timestamp("us")] * 3


def test_nanoseconds_of_a_table_are_kept(here: Path) -> None:
    import pyarrow as pa

    table = pa.table({"t": pa.array([1], pa.timestamp("ns"))})
    query = """SELECT t::timestamp AS a, coalesce(t, now()) AS b,
        t > '1970-01-01' AND t > TIMESTAMP '1970-01-01' AS later,
        t < '9999-12-31' AS earlier FROM n"""
    result = grid.sql(query, n=table).to_arrow()
    assert result["a"] == result["b"] == table["t"]
    assert result["later"].to_pylist() == result["earlier"].to_pylist() == [True]


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("to_char(d, 'YYYY-MM-DD HH24:MM')", "can't use 'MM' in the pattern"),
        ("date_format(d, 'month of yyyy, roughly')", "can't use 'o"),
        ("to_char(d, text)", "has no % directive"),
        ("strftime(d, text)", "must be a constant"),
        ("strptime(text, '%d.%m.%Y')", "does not match the pattern %d.%m.%Y"),
        ("to_date(2024111, '%Y%m%d')", "2024111 does not match"),
        ("year(n)", "not a number"),
        ("d > 2024-01-01", "Put a date in quotes"),
    ],
)
def test_mistakes_are_explained(here: Path, table: Path, expression: str, message: str) -> None:
    with pytest.raises(grid.SqlError, match=message):
        grid.sql(f"SELECT {expression} FROM t", t=table)
