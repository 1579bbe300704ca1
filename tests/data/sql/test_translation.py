"""Tests how queries are read: their names, their integer arithmetic and their floats."""

from __future__ import annotations

import math
import re
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import grid
from grid.data.sql import text
from tests.data.sql.differential import cases

pytestmark = pytest.mark.slow


ORDERS = {"id": [1, 2, 3], "Price": [10, 20, 30]}
PAID = {"ID": [1, 3], "day": ["mon", "tue"]}
BIGINT_MAX = (1 << 63) - 1


@pytest.fixture(autouse=True)
def _one_task_for_each_stage(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRID_SQL_PARTITIONS", "1")


def rows(query: str, **tables: Any) -> list[tuple[Any, ...]]:
    return list(grid.sql(query, **(tables or {"orders": ORDERS, "paid": PAID})))


@pytest.mark.parametrize(
    "first", [40, *(pytest.param(each, marks=pytest.mark.slow) for each in range(60, 340, 20))]
)
def test_random_queries_are_answered_as_by_duckdb(here: Path, first: int) -> None:
    found = list(cases.outcomes(range(first, first + cases.SEEDS_PER_DATA_SET), here))
    assert [each.report for each in found if each.verdict in (cases.DIFFERENT, cases.FAILED)] == []
    refused = [each for each in found if each.verdict != cases.EQUAL]
    is_clear = re.compile(
        r"(?i)overflow|the query is valid, but|the query has Spark|^DISTINCT and"
    ).search
    assert [each.report for each in refused if not is_clear(each.reason)] == []


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT id FROM orders o WHERE NOT EXISTS (SELECT 1 FROM paid WHERE id = o.id)", [(2,)]),
        ("SELECT price, DAY FROM orders NATURAL JOIN paid ORDER BY 1", [(10, "mon"), (30, "tue")]),
        ("SELECT day FROM Orders a JOIN PAID b ON A.id = B.id WHERE price > 10", [("tue",)]),
        ("SELECT id FROM orders FULL JOIN paid USING (Id) WHERE iD > 2", [(3,)]),
        ("SELECT count(ID) FROM (FROM orders UNION ALL BY NAME FROM paid)", [(5,)]),
        ('WITH Big AS (SELECT "PRICE" FROM orders) SELECT max(big.price) FROM BIG', [(30,)]),
        ("SELECT price * 2 AS a, A + 1 AS b FROM orders WHERE B > 60", [(60, 61)]),
        ("SELECT id % 2 AS odd, sum(price) s FROM orders GROUP BY Odd HAVING S > 20", [(1, 40)]),
        ("SELECT -id AS id FROM orders WHERE id > 1 ORDER BY id", [(-3,), (-2,)]),
        ("SELECT -id AS id FROM orders WHERE id > 1 ORDER BY id + 0", [(-3,), (-2,)]),
    ],
)
def test_names_match_in_any_case_and_aliases_are_reused(query: str, expected: Any) -> None:
    assert rows(query) == expected


@pytest.mark.parametrize("value", [datetime(2024, 1, 1), {"id": 0}], ids=["timestamp", "struct"])
@pytest.mark.parametrize(
    "subquery",
    [
        "EXISTS (SELECT 1 FROM t u WHERE u.id = t.id + 1)",
        "EXISTS (SELECT 1 FROM t u JOIN t v USING (id, t) WHERE u.id = t.id + 1)",
        "EXISTS (SELECT 1 FROM (SELECT id, 1 AS t FROM t) u WHERE u.id = t.id + 1)",
        "EXISTS (SELECT 1 FROM (SELECT id AS k, t FROM t) u WHERE k = id + 1)",
        "(SELECT max(u.id) FROM t u WHERE u.id > t.id) = 2",
    ],
)
def test_column_with_the_name_of_an_outer_table(subquery: str, value: Any) -> None:
    import duckdb

    table = pa.table({"id": [1, 2], "t": [value, value]})
    query = f"SELECT id FROM t WHERE {subquery} ORDER BY id"
    with duckdb.connect() as reference:
        reference.register("t", table)
        assert rows(query, t=table) == reference.sql(query).fetchall()


def test_exact_spelling_decides_between_columns() -> None:
    both = {"id": [1], "ID": [2]}
    assert rows("SELECT ID, id FROM t", t=both) == [(2, 1)]
    with pytest.raises(grid.SqlError, match="Id is ambiguous"):
        rows("SELECT Id FROM t", t=both)


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("SELECT day FROM orders o, orders p, paid WHERE price > 1", "ambiguous.* as in o.price"),
        ("SELECT prise FROM orders", "Did you mean Price"),
        ("SELECT random() r FROM orders WHERE r < 1", "r is random"),
        (
            "SELECT (SELECT day FROM paid p WHERE p.id >= o.id) FROM orders o",
            "^a sub.* one row. Use",
        ),
    ],
)
def test_query_without_one_meaning_is_refused(query: str, message: str) -> None:
    with pytest.raises(grid.SqlError, match=message):
        rows(query)


def test_query_that_begins_with_from_reads_all_columns(here: Path) -> None:
    (here / "a.csv").write_text("count,other\n1,1\n1,2\n")
    assert list(grid.sql("SELECT count(*) FROM (FROM 'a.csv' UNION FROM 'a.csv')")) == [(2,)]


@pytest.mark.parametrize(
    ("items", "names"),
    [
        ("sum(price), count(*), max(T.ID)", ["sum(Price)", "count(*)", "max(id)"]),
        ("price * 2, -id, 1", ["Price * Int64(2)", "(- id)", "Int64(1)"]),
        ('id AS Total, id Cost, id AS "A b", id AS PRICE', ["Total", "cost", "A b", "Price"]),
        ("(SELECT max(id) FROM t), id IS NULL", ["max(id)", "id IS NULL"]),
        ("ifnull(max(id), 0), min(price)", ["ifnull(max(id),Int64(0))", "min(Price)"]),
        ("* FROM t a JOIN t b ON a.id = b.id --", ["id", "Price", "id_1", "Price_1"]),
    ],
)
def test_columns_have_the_names_of_earlier_releases(items: str, names: list[str]) -> None:
    assert grid.sql(f"SELECT {items} FROM t", t={"id": [1], "Price": [1.5]}).schema.names == names


def test_query_that_sqlglot_cannot_parse_goes_to_datafusion() -> None:
    query = "SELECT substr('abc' FROM 2 FOR 1) FROM orders WHERE id > 2"
    assert not text.is_parsed(query)
    assert rows(query) == [("b",)]


@pytest.mark.parametrize("kind", ["int8", "int16", "int32", "uint8", "uint16"])
def test_narrow_integers_are_widened(kind: str) -> None:
    bits = pa.type_for_alias(kind).bit_width
    x = (1 << bits) - 1 if kind.startswith("u") else -(1 << bits - 1)
    table = pa.table({"x": pa.array([x], kind), "y": pa.array([1], kind)})
    query = "SELECT x + x, y - x, x * x, -x, sum(x * x) OVER () FROM t"
    assert rows(query, t=table) == [(x + x, 1 - x, x * x, -x, x * x)]


@pytest.mark.parametrize(
    ("kind", "value", "item"),
    [
        ("uint32", (1 << 32) - 1, "x * x * x"),
        ("int64", BIGINT_MAX, "x + 1"),
        ("int64", BIGINT_MAX, "-2 - x"),
        ("int64", 1 << 32, "x * x"),
        ("int64", -BIGINT_MAX - 1, "-x"),
        ("int64", -BIGINT_MAX - 1, "abs(x)"),
        ("int64", -BIGINT_MAX - 1, "x / -1"),
        ("int64", BIGINT_MAX, "sum(x - 1)"),
        ("uint64", (1 << 64) - 1, "x + x"),
        ("uint64", 1, "x - (x + x)"),
        ("int64", 1, "x << 63"),
        ("int64", 64, "1 << x"),
        ("int64", 1 << 62, "1 | x << 2"),
        ("int64", 1 << 62, "x << 2 & 3"),
        ("int64", BIGINT_MAX, "sum(CAST(x AS DECIMAL(38)) * x)"),
    ],
)
def test_overflow_is_an_error(kind: str, value: int, item: str) -> None:
    with pytest.raises(grid.SqlError, match=r"(?i)overflow"):
        rows(f"SELECT {item} FROM t", t=pa.table({"x": pa.array([value] * 2, kind)}))


def test_bit_operators_keep_their_values_and_their_precedence() -> None:
    query = "SELECT x << 2, -x << 61, x << 8 | 1, 1 | x << 1, (x << 2) & 4 FROM t"
    assert rows(query, t={"x": [3]}) == [(12, -3 << 61, 769, 7, 4)]
    query = "SELECT 1 | 2 & x << 2, 1 | 8 >> 1 << x, 1 | x << 3 & 2 FROM t"
    assert rows(query, t={"x": [3]}) == [(1 | ((2 & 3) << 2), 1 | (4 << 3), 1 | ((3 << 3) & 2))]


def test_integers_that_are_held_in_decimals_divide_as_integers() -> None:
    table = pa.table({"x": [BIGINT_MAX] * 3, "u": pa.array([7] * 3, "uint64")})
    query = "SELECT sum(x) / 2, max(u) / -2, CAST(max(u) AS DECIMAL(20)) / 2 FROM t"
    assert rows(query, t=table) == [(BIGINT_MAX * 3 // 2, -3, Decimal("3.5"))]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT id FROM t WHERE f > 5 ORDER BY id", [1, 3, 6]),
        ("SELECT id FROM t WHERE f <> 1 AND id < 2", [1]),
        ("SELECT id FROM t WHERE f IN (0, 7, 8, 9) ORDER BY id", [4, 5]),
        ("SELECT id FROM t WHERE f IN (SELECT f FROM t WHERE id = 1) ORDER BY id", [1, 3]),
        ("SELECT id FROM t ORDER BY f, id", [4, 5, 0, 2, 6, 1, 3]),
        ("SELECT count(*) FROM t GROUP BY f ORDER BY f", [2, 1, 1, 1, 2]),
        ("SELECT count(DISTINCT f) FROM t", [5]),
        ("SELECT count(*) FROM (SELECT f FROM t UNION SELECT -f FROM t)", [8]),
        ("SELECT count(*) OVER (PARTITION BY f) FROM t ORDER BY id", [1, 2, 1, 2, 2, 2, 1]),
        (
            "SELECT nanvl(sum(f) OVER (ORDER BY id ROWS 1 PRECEDING), -1) FROM t ORDER BY id",
            [1, -1, -1, -1, -1, 0, math.inf],
        ),
        ("SELECT min(f) FROM t GROUP BY id / 2 ORDER BY 1", [0, 1, 2, math.inf]),
        ("SELECT isnan(max(f)) FROM t WHERE id IN (1, 2) GROUP BY id / 9", [True]),
    ],
)
def test_nan_is_the_greatest_float_and_zeros_are_equal(query: str, expected: list[Any]) -> None:
    values = [1.0, math.nan, 2.0, -math.nan, 0.0, -0.0, math.inf]
    pq.write_table(pa.table({"id": range(7), "f": values}), "t.parquet", row_group_size=2)
    assert [value for (value,) in rows(query, t="t.parquet")] == expected
