"""Tests the queries on which engines disagree, and the results that must lose nothing."""

import sqlite3
from contextlib import closing
from datetime import date
from decimal import Decimal
from pathlib import Path

import datafusion
import duckdb
import pyarrow as pa
import pytest

import grid
from grid.data.sql.language import rules, translate  # noqa: F401
from grid.data.sql.language.dialect import DIALECT, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]

ROWS = pa.table(
    {
        "i": [7, -3],
        "f": [1.7, 2.6],
        "p": pa.array([Decimal("138.39"), Decimal("1.00")], pa.decimal128(10, 2)),
        "s": ["ab12", "é7"],
        "d": [date(2024, 1, 31)] * 2,
        "l": [[1, 2], [3]],
        "gaps": [[None, 2, 2], [3]],
        "street": ["\xa0Straße", "Via Appia"],
        "stamp": ["2024-01-31T23:30:00-05:00", "2024-01-31 01:00:00+02"],
    }
)


def ours(items: str) -> list:
    return sorted(grid.sql(f"SELECT {items} FROM t", t=ROWS), key=repr)


def duckdbs(items: str) -> list:
    with duckdb.connect() as duck:
        duck.sql("SET TimeZone = 'UTC'")
        return sorted(duck.register("t", ROWS).sql(f"SELECT {items} FROM t").fetchall(), key=repr)


@pytest.mark.parametrize(
    ("doubtful", "as_ours", "as_duckdbs"),
    [
        ("i / 2", "i // 2", "i::DOUBLE / 2"),
        ("i | 8 & 1", "i | (8 & 1)", "(i | 8) & 1"),
        ("f::INT", "trunc(f)::INT", "round(f)::INT"),
        ("round(i * 0.35, 1)", "round(i * 0.35e0, 1)", "round(i * 0.35::DECIMAL(3, 2), 1)"),
        ("(f / 3)::NUMERIC", "(f / 3)::DECIMAL(38, 10)", "(f / 3)::DECIMAL(18, 3)"),
        (r"s ~ '^\w+$'", r"s ~ '^[\pL\pN_]+$'", "s ~ '^[a-zA-Z0-9_]+$'"),
        (r"s LIKE '\a%'", r"s LIKE '\a%' ESCAPE '\'", r"s LIKE '\\a%' ESCAPE '\'"),
        (
            "regexp_replace(s, '(a)(b)', '$2_$1')",
            r"regexp_replace(s, '(a)(b)', '\2_\1')",
            "regexp_replace(s, '(a)(b)', '$$2_$$1')",
        ),
        (
            "regexp_replace(s, '(?P<n>a)', '$n')",
            r"regexp_replace(s, '(?P<n>a)', '\1')",
            "regexp_replace(s, '(?P<n>a)', '$$n')",
        ),
        (r"chr(1635) ~ '\d'", r"chr(1635) ~ '\p{Nd}'", "chr(1635) ~ '[0-9]'"),
        (r"chr(160) ~ '\s'", r"chr(160) ~ '\p{space}'", r"chr(160) ~ '[ \t\n\f\r]'"),
        (
            "coalesce(try_cast(f::TEXT AS INT), 0)",
            "coalesce(try_cast((regexp_extract(f::TEXT, '^[-+]?[0-9]+$')) AS INT), 0)",
            "round(try_cast(f::TEXT AS DOUBLE))::INT",
        ),
        (
            "(d + INTERVAL 1 DAY)::TEXT",
            "(d + INTERVAL 1 DAY)::DATE::TEXT",
            "strftime(d + INTERVAL 1 DAY, '%Y-%m-%d %H:%M:%S')",
        ),
        (
            "d + INTERVAL (i) MONTH AS due, 'on ' || due",
            "d + INTERVAL (i) MONTH AS due, 'on ' || due::DATE",
            "(d + INTERVAL (i) MONTH)::TIMESTAMP AS due, 'on ' || strftime(due, '%Y-%m-%d %H:%M:%S')",
        ),
        ("i * 0.1 = 0.7", "i * 0.1e0 = 0.7e0", "i * 0.1::DECIMAL(2, 1) = 0.7"),
        ("CAST(round(f) + f AS INT)", "trunc(round(f) + f)::INT", "round(round(f) + f)::INT"),
        (
            "trim(street)",
            "trim(street, ' ')",
            r"regexp_replace(street, '^\p{Zs}+|\p{Zs}+$', '', 'g')",
        ),
        ("upper(street)", "upper(replace(street, 'ß', 'SS'))", "upper(replace(street, 'ß', 'ẞ'))"),
        (
            "stamp::DATE",
            "stamp::TIMESTAMPTZ::DATE",
            "regexp_extract(stamp, '^.{10}[ T0-9:.]*')::DATE",
        ),
        (
            "stamp::TIMESTAMP",
            "stamp::TIMESTAMPTZ",
            "regexp_extract(stamp, '^.{10}[ T0-9:.]*')::TIMESTAMP",
        ),
        (
            "upper(s || ' ' || street)",
            "upper(replace(s || ' ' || street, 'ß', 'SS'))",
            "upper(replace(s || ' ' || street, 'ß', 'ẞ'))",
        ),
        ("round(1.005, 2)", "round(1.005e0, 2)", "round(1.005::DECIMAL(4, 3), 2)"),
        ("list_distinct(gaps)", "list_union(gaps, gaps)", "list_distinct(list_compact(gaps))"),
        (
            "list_sort(gaps)",
            "list_sort(gaps, 'ASC', 'NULLS FIRST')",
            "list_sort(gaps, 'ASC', 'NULLS LAST')",
        ),
        (
            r"regexp_replace(s, '(a)', '\\1')",
            r"regexp_replace(s, '(a)', '\1')",
            r"regexp_replace(s, '(a)', '\\${}1')",
        ),
        (
            "try_cast('20240105' AS DATE)",
            "arrow_try_cast('20240105', 'Date32')",
            "try_strptime('20240105', '%Y-%m-%d')",
        ),
        (
            "try_cast('1_000' AS DECIMAL(9, 2))",
            "arrow_try_cast('1_000', 'Decimal128(9, 2)')",
            "try_cast(replace('1_000', '_', '') AS DOUBLE)",
        ),
        (
            "(d + INTERVAL '0.6 seconds')::TIMESTAMP(0)",
            "date_trunc('second', d + INTERVAL '0.6 seconds')",
            "date_trunc('second', d + INTERVAL '0.6 seconds' + INTERVAL '0.5 seconds')",
        ),
        (
            "(d + INTERVAL '0.0016 seconds')::TIMESTAMP(3)",
            "date_trunc('millisecond', d + INTERVAL '0.0016 seconds')",
            "date_trunc('millisecond', d + INTERVAL '0.0016 seconds' + INTERVAL '0.0005 seconds')",
        ),
        (
            "try_cast('2024-01-05 09:30' AS TIME)",
            "arrow_try_cast('2024-01-05 09:30', 'Time64(ns)')",
            "try_strptime('2024-01-05 09:30', '%Y-%m-%d %H:%M')::TIME",
        ),
        ("sha256(s)", "digest(s, 'sha256')", "encode(sha256(s), 'hex')"),
        (
            "CASE WHEN i > 0 THEN i ELSE '0' END",
            "CASE WHEN i > 0 THEN i::TEXT ELSE '0' END",
            "CASE WHEN i > 0 THEN i ELSE 0 END",
        ),
    ],
)
def test_both_spellings_of_a_warning_are_right(capsys, doubtful, as_ours, as_duckdbs) -> None:
    rows = ours(doubtful)
    assert capsys.readouterr().err.count("warning") == 1
    assert rows == ours(as_ours) != ours(as_duckdbs) == duckdbs(doubtful)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    "query",
    [
        "SELECT round(x, 1) FROM (SELECT i * 0.35 AS x FROM t)",
        "SELECT (i * 0.35)::DECIMAL(10, 1) FROM t",
        "SELECT '$' || i * 1.10 FROM t",
        "SELECT sum(i) FILTER (WHERE s IS NOT NULL) / 3 FROM t",
        "SELECT ucase(street) FROM t",
        "SELECT lcase('İ')",
        "SELECT upper(x) FROM (SELECT concat(street, i + 1) AS x FROM t)",
    ],
)
def test_other_use_of_a_doubtful_value_is_warned_of(capsys, query) -> None:
    list(grid.sql(query, t=ROWS))
    assert capsys.readouterr().err.count("warning") == 1


@pytest.mark.parametrize(
    ("kind", "texts"),
    [
        ("DATE", ["2024-1-5", "2024-01-05 24:00:00", "20240105", "24-01-05", "1/5/2024", "inf"]),
        ("TIMESTAMP", ["2024-01-05 9:30", "2024-01-05 24:00:00", "2024-1-5T9:30:00", "info"]),
        ("TIMESTAMP", ["2024-01-05 09:30 PM", "2024/1/5 9:30:10 am", "1/5/2024 9:30 PM", "9 PM"]),
        ("TIME", ["9:30", "2:30 PM", "930", "2024-01-05 09:30:00", "noon"]),
        ("DECIMAL(9, 2)", [" 1.5 ", "1E-2", "1_000", "1,000", "n/a"]),
        ("DOUBLE", ["1e3", "1_000", "a_1"]),
        ("BOOLEAN", ["yes", "on", " true", "maybe"]),
    ],
)
def test_try_cast_warns_exactly_where_duckdb_differs(capsys, kind, texts) -> None:
    for text in texts:
        item = f"try_cast('{text}' AS {kind})"
        differs = ours(item) != duckdbs(item)
        assert capsys.readouterr().err.count("warning") == differs, text


def test_adding_months_is_no_field_of_a_time() -> None:
    with pytest.raises(grid.SqlError, match="keep the time of day") as error:
        ours("add_months(d::TIMESTAMP AT TIME ZONE 'Asia/Tokyo', 1)")
    assert "AT TIME ZONE" not in str(error.value)


def test_query_of_a_database_gets_one_warning(capsys) -> None:
    with closing(sqlite3.connect("shop.db")) as database:
        database.executescript("CREATE TABLE t (i INTEGER); INSERT INTO t VALUES (7)")
    assert list(grid.sql("SELECT i / 2 FROM t", t="shop.db")) == [(3,)]
    assert capsys.readouterr().err.count("warning") == 1


def test_rare_value_in_a_database_is_warned_of(capsys) -> None:
    with closing(sqlite3.connect("shop.db")) as database:
        database.executescript("CREATE TABLE t (s TEXT); INSERT INTO t VALUES ('Straße')")
    assert list(grid.sql("SELECT upper(s) FROM t", t="shop.db")) == [("STRASSE",)]
    assert capsys.readouterr().err.count("warning") == 1


def test_length_needs_no_known_type() -> None:
    tree = DIALECT.parse("SELECT len(l), len(s), len(nullif(l, l)) FROM t")[0]
    query = write(rules.applied(tree, rules.Context("", ())))
    session = datafusion.SessionContext()
    session.from_arrow(ROWS, "t")
    assert [*session.sql(query).to_pydict().values()] == [[2, 1], [4, 2], [None, None]]


def test_spellings_for_the_caret_work() -> None:
    assert ours("i ** 2, (i | 6) - (i & 6), '^'") == duckdbs("i ^ 2, xor(i, 6), '^'")


def test_query_gets_one_warning_for_all_its_findings(capsys) -> None:
    ours("sum(i) / count(*), sum(f::INT) / 3, avg(p), first(i)")
    head, *findings = capsys.readouterr().err.splitlines()
    assert ("warning" in head, len(findings)) == (True, 4)


@pytest.mark.parametrize(
    "items",
    [
        "d + INTERVAL 36 HOUR, d - i * INTERVAL '1 minute', d + INTERVAL '1 day' / 2",
        "round(p * 0.5, 2), 1.0 - p, p * (1 + 0.05)",
        "100.0 * p / 3, round(100.0 * i / 3, 1), 6 / 2",
        "regexp_replace(s, '[a-z]+', 'US$x')",
        r"regexp_replace(s, '([0-9]+)', '$\1'), regexp_replace(s, '[a-z]', 'x\\y')",
        "coalesce(nullif(d, '2024-01-31'), '2000-01-01'), greatest(d, '2024-02-01')",
        "try_cast('2024/01/31' AS DATE), try_cast(' ' || d || ' ' AS DATE), try_cast(s AS DATE)",
        "len([CASE WHEN i IS NOT NULL THEN i END, 0]), len(CASE WHEN i NOT IN (1, 2) THEN l END)",
        r"regexp_replace(s, '(a)', '\\\\x'), regexp_replace(s, '(a)', '\\\1\10\\')",
        "trim(s), upper(s), lower(street), trim(stamp), d::TEXT::DATE",
        "try_cast('2024/1/5 9:30' AS TIMESTAMP), try_cast(' ' || d || ' 9:30:00.5' AS TIMESTAMP)",
        "try_cast(d || 'T09:30Z' AS TIMESTAMP), try_cast(d || ' 09:30' AS DATE)",
        "try_cast('2024/1/5 9:30:00 PM' AS DATE), try_cast(d || 'T09:30Z' AS DATE)",
        "(CASE WHEN d < now() - INTERVAL 1 DAY THEN d END)::TEXT",
        "(CASE WHEN floor(p) > 1 THEN p END)::TEXT",
        "(max(d) FILTER (WHERE d < d + INTERVAL 1 DAY))::TEXT",
        "coalesce(p, 0)::TEXT, round(coalesce(p, 0.0), 2)::TEXT, (p * 0.5)::TEXT",
        "d::TIMESTAMP + (i || ' days')::INTERVAL, d::TIMESTAMP + (i::TEXT || ' hours')::INTERVAL",
        "try_cast(d || ' 99:99' AS DATE), try_cast(d || ' 09:30.5' AS TIMESTAMP)",
        "5 = ANY(gaps), 2 = ANY(gaps)",
        "i >> 1 & 1, i & 6 >> 1",
        "floor(p)::TEXT, (ceiling(p) + 1)::TEXT, trunc(p, 1)::TEXT, coalesce(p, 0.0)::TEXT",
        "d::TIMESTAMP::TEXT, 'at ' || (d + INTERVAL '0.5 seconds'), concat(d::TIMESTAMP, '!')",
        "string_agg(d::TIMESTAMP, ',' ORDER BY i)",
        "d::TIMESTAMP + '90'::INTERVAL, try_cast('0930' AS TIME), epoch(INTERVAL 14 MONTH)",
        "(d::TIMESTAMP AT TIME ZONE 'Asia/Tokyo') AS x, hour(x), x::DATE, x::TEXT, isodow(x)",
        "hour(d::TIMESTAMP AT TIME ZONE 'Asia/Tokyo' + INTERVAL 1 HOUR)",
        "hour(to_timestamp(i) AT TIME ZONE 'Asia/Tokyo')",
        "hour(to_timestamp(i)::TIMESTAMP AT TIME ZONE 'Asia/Tokyo')",
        "hour((d::TIMESTAMPTZ + INTERVAL 1 HOUR) AT TIME ZONE 'Asia/Tokyo')",
        "hour((d + (to_timestamp(i) - to_timestamp(0))) AT TIME ZONE 'Asia/Tokyo')",
        "time_bucket(INTERVAL 1 DAY, to_timestamp(i) AT TIME ZONE 'Asia/Tokyo')",
        "hour(if(i > 0, (d::TIMESTAMPTZ AT TIME ZONE 'Asia/Tokyo')::TIMESTAMP, d::TIMESTAMP))",
        "i > 0.1, f * 0.1 > 1, p * 0.1 > 1, i * 0.5 = 3.5",
        "(d + 1)::TEXT, try_cast('12' AS INT), try_cast('x' AS INT) IS NULL",
    ],
)
def test_nothing_is_lost_or_warned_of(capsys, items) -> None:
    assert ours(items) == duckdbs(items)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    "span", ["INTERVAL 1 DAY", "INTERVAL (i) MONTH", "i * INTERVAL '1 week'", "INTERVAL 1 QUARTER"]
)
def test_date_plus_whole_days_stays_a_date(span) -> None:
    assert {type(day) for (day,) in ours(f"d + {span}")} == {date}


@pytest.mark.parametrize(
    ("items", "advice"),
    [
        ("list_filter(l, x -> x > 1)", "unnest"),
        ("list_transform(l, lambda x: x + 1)", "unnest"),
        ("s[2:]", "substr"),
        ("(INTERVAL 90 MINUTE)::TEXT", "epoch"),
        ("to_timestamp(d || ' 10:00:00') AT TIME ZONE 'Asia/Tokyo'", "::TIMESTAMP AT TIME ZONE"),
        ("if(i > 0, now() AT TIME ZONE 'Asia/Tokyo', now() AT TIME ZONE 'UTC')", "one time zone"),
        ("substr(s FROM 2 FOR 1), i * i", r"substr\(s, 2, 1\)"),
        ("substr(s FROM 2 FOR 1), sum(i) OVER ()", "not supported"),
        ("substr(s FROM 2 FOR 1), p = 138.39", "not supported"),
        ("l[2:]", "both bounds"),
        ("quantile_cont(i, [0.25, 0.5])", "percentile"),
        ("date_diff('minute', TIME '09:00', TIME '10:00')", "epoch"),
        ("string_agg(s, ',' ORDER BY i) OVER ()", "UNBOUNDED FOLLOWING"),
        ("f ^ 2", "a power"),
        ("i ^ 2", "a power"),
        ("sum(2^3)", "exclusive or"),
    ],
)
def test_refusal_shows_the_form_that_works(items, advice) -> None:
    with pytest.raises(grid.SqlError, match=advice):
        ours(items)


@pytest.mark.parametrize("name", ["SHA256SUMS", "md5sum.txt", "1.csv.sha256", "checksums"])
def test_list_of_checksums_is_no_data(here: Path, name: str) -> None:
    (here / "sales").mkdir()
    (here / "sales/1.csv").write_text("day,amount\n1,10\n")
    (here / "sales" / name).write_text(f"{'a' * 64}  1.csv\n{'b' * 64}  2.csv\n")
    assert list(grid.sql("FROM 'sales'")) == [(1, 10)]
