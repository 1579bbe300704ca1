"""Tests the guards against DataFusion's wrong results, and tells when a guard can be removed.

Each case has the number of its report in apache/datafusion, or 0 if there is none. Search the
source for that number to find the guard.
"""

from __future__ import annotations

import re
from collections import Counter
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from datafusion import SessionConfig, SessionContext

import grid
from grid.data.sql import is_datafusion_55
from grid.data.sql.engine.session import frame_of, open_session, register_views
from grid.data.sql.language import PARSER_SETTINGS
from grid.data.sql.table import Table

pytestmark = pytest.mark.slow


LONG = "z" * 5000


class Bug(NamedTuple):
    report: int
    columns: dict[str, Any]
    """The table `t`."""
    query: str
    rows: list[Any]
    """The right rows, with a lone value for a row of one column."""
    is_refused: bool = False
    group_rows: int | None = None
    """The number of rows in each row group of the table's file."""


def refused(*arguments: Any) -> Bug:
    return Bug(*arguments, is_refused=True)


KEYS, SEVENS, MANY = {"k": [1, 1, 3]}, {"k": [7, 7, 7]}, {"k": list(range(600))}
GAPS = {"k": [1, 2, 3, 4, 5, 6, 7], "v": [10, 20, 30, 40, None, None, 70]}
NULLS = {"i": [None, 1], "s": [None, "a"]}
LATE = pa.array([datetime(2024, 3, 1, 23, 30, tzinfo=UTC)], pa.timestamp("us", "Europe/Berlin"))
MATCHING = "SELECT 1 FROM t i WHERE i.k = t.k"
THREE = {"k": [1, 2, 3], "s": ["a"] * 3}
REGROUPED = "SELECT i.k, s.k AS d FROM (SELECT k FROM t GROUP BY k) i, t s GROUP BY i.k, s.k"
COUNTED = "LATERAL (SELECT count(*) AS c FROM t b WHERE b.k = a.k HAVING count(*) > {}) s"
IS_SORTED = (
    "SELECT bool_and(y >= p), count(x) FROM (SELECT *, lag(y) OVER (ORDER BY y) AS p FROM {})"
)
PRICES = {"p": [Decimal("69.99"), Decimal("12.50")], "f": [69.99, 1.0]}
PATHS = {"s": ["D:\\raw", "drawn"]}
RAIN = {"day": [1, 2, 3, 4, 5], "rain": [4, 6, 0, 0, 3]}
MOVING = "SELECT {} OVER (ORDER BY day ROWS 1 PRECEDING) AS n FROM t ORDER BY n"
LATER = "SELECT a.day, x.rain FROM t a, LATERAL (SELECT {} FROM t b WHERE b.day > a.day {}) x"
LATER_RAIN = [(1, 6), (1, 0), (1, 3), (2, 0), (2, 3), (3, 0), (3, 3), (4, 3)]
BUGS = [
    *(
        Bug(28511, PRICES, f"SELECT count(*) FROM t WHERE {condition}", [1])
        for condition in (
            *("p = 69.99", "p = f", "p BETWEEN 20 AND 69.99", "p IN (1.5, 69.99)"),
            *("nullif(p, 69.99) IS NULL", "CASE p WHEN 69.99 THEN true END"),
            "p IN (SELECT f FROM t)",
        )
    ),
    Bug(28511, PRICES, "SELECT count(*) FROM (SELECT p FROM t UNION SELECT 69.99)", [2]),
    Bug(0, PRICES, "SELECT count(*) FROM t WHERE p + 0.000000000000000001 IN (SELECT 69.99)", [0]),
    Bug(0, KEYS, "SELECT 69.99::DECIMAL(38, 18)", [Decimal("69.99")]),
    Bug(26927, PATHS, r"SELECT s FROM t WHERE regexp_like(s, '\\raw')", ["D:\\raw"]),
    Bug(26927, PATHS, r"SELECT s FROM t WHERE s ~* ('\x5c' || 'RAW')", ["D:\\raw"]),
    Bug(27439, RAIN, MOVING.format("count(*) FILTER (WHERE rain > 0)"), [0, 1, 1, 1, 2]),
    refused(0, RAIN, LATER.format("DISTINCT rain", ""), LATER_RAIN),
    refused(0, RAIN, LATER.format("rain", "GROUP BY rain"), LATER_RAIN),
    Bug(27214, KEYS, "SELECT extract(epoch FROM INTERVAL '1 year') / 86400", [365.25]),
    Bug(0, {"at": LATE}, "SELECT t.at >= DATE '2024-03-02' FROM t", [True]),
    Bug(
        8777,
        MANY,
        "WITH x AS (SELECT k, random() AS r FROM t) SELECT count(*) FROM x JOIN x y USING (k, r)",
        [600],
    ),
    Bug(
        25052,
        {"k": [1, 1], "x": [10, 20], "v": [7, 7]},
        "SELECT r.v, l.x FROM (SELECT k, x FROM t ORDER BY x LIMIT 9) l "
        "JOIN (SELECT k, v FROM t ORDER BY v LIMIT 9) r ON l.k = r.k ORDER BY r.v, l.x",
        [(7, 10), (7, 10), (7, 20), (7, 20)],
    ),
    Bug(
        25095,
        {"ts": [datetime(2024, 11, 1)]},
        "SELECT count(*) FROM t "
        "WHERE ts AT TIME ZONE 'Asia/Singapore' < TIMESTAMPTZ '2024-10-31 20:00:00+00'",
        [1],
    ),
    Bug(25457, MANY, "SELECT count(*) = 0 FROM t WHERE random() BETWEEN 0.6 AND 0.5", [True]),
    Bug(
        27066,
        THREE,
        "SELECT count(*) FROM t a CROSS JOIN t b JOIN t c ON c.s = a.s AND c.k = a.k + b.k",
        [3],
    ),
    Bug(
        27066,
        THREE,
        "SELECT count(*) FROM (SELECT a.s AS x, c.s AS y FROM t a, t b, t c "
        "WHERE c.k = a.k + b.k) WHERE x = y",
        [3],
    ),
    Bug(
        27646, MANY, IS_SORTED.format("(SELECT random() AS x, random() AS y FROM t)"), [(True, 600)]
    ),
    Bug(27646, MANY, IS_SORTED.format("(SELECT uuid() AS x, uuid() AS y FROM t)"), [(True, 600)]),
    Bug(27113, THREE, f"SELECT sum(o.k) FROM t o JOIN ({REGROUPED}) f ON o.k = f.k", [18]),
    Bug(27113, THREE, f"SELECT DISTINCT k FROM ({REGROUPED})", [1, 2, 3]),
    Bug(
        27113,
        THREE,
        "SELECT DISTINCT k FROM (SELECT i.k, b.k AS d FROM t a, t b, "
        "LATERAL (SELECT k FROM t WHERE t.s = a.s GROUP BY k) i GROUP BY i.k, b.k)",
        [1, 2, 3],
    ),
    Bug(
        27113,
        THREE,
        "SELECT count(*) FROM t a, LATERAL (SELECT b.k AS d "
        "FROM (SELECT DISTINCT k FROM t) i, t b WHERE i.k = a.k GROUP BY b.k) s",
        [9],
    ),
    Bug(26874, KEYS, f"SELECT a.k, c FROM t a, {COUNTED.format(1)}", [(1, 2), (1, 2)]),
    Bug(
        26874,
        KEYS,
        f"SELECT a.k, c FROM t a LEFT JOIN {COUNTED.format('a.k')} ON true",
        [(1, 2), (1, 2), (3, None)],
    ),
]
BUGS_OF_55 = [
    Bug(
        0,
        {"k": [1]},
        "SELECT c, e FROM t a, LATERAL (SELECT count(*) AS c, 7 AS e FROM t b WHERE b.k = a.k + 1) s",
        [(0, 7)],
    ),
    Bug(25226, {"s": ["a", "a", LONG, "a"]}, "SELECT length(max(s)) FROM t", [5000], group_rows=2),
    Bug(
        23534,
        {"k": [1, 2, 3], "v": [5, 9, 7]},
        "SELECT k FROM (SELECT * FROM t ORDER BY v DESC OFFSET 1) ORDER BY k",
        [1, 3],
    ),
    Bug(24958, SEVENS, "SELECT k FROM (SELECT k FROM t LIMIT 2 OFFSET 1) ORDER BY k", [7, 7]),
    refused(25283, KEYS, f"SELECT k FROM t WHERE EXISTS ({MATCHING} OFFSET 1)", [1, 1]),
    Bug(
        25284,
        KEYS,
        "SELECT k FROM t WHERE EXISTS (SELECT 1 FROM (SELECT * FROM t i WHERE i.k = t.k) a "
        "JOIN (SELECT k FROM t j ORDER BY k LIMIT 1) b ON a.k = b.k)",
        [1, 1],
    ),
    Bug(
        25519,
        KEYS,
        "SELECT k FROM t WHERE EXISTS (SELECT 1 FROM t i WHERE i.k = t.k + 2 GROUP BY ROLLUP (i.k))",
        [1, 1, 3],
    ),
    Bug(
        25471,
        GAPS,
        "SELECT lead(v, 2) IGNORE NULLS OVER (ORDER BY k) AS n FROM t ORDER BY k",
        [30, 40, 70, None, None, None, None],
    ),
    Bug(
        25472,
        GAPS,
        "SELECT lag(k, -1) OVER (ORDER BY k ROWS UNBOUNDED PRECEDING) FROM t ORDER BY k LIMIT 1",
        [2],
    ),
    refused(
        24989,
        {"g": [1, 1, 1], "k": [1, 1, 2]},
        "SELECT bit_xor(DISTINCT k), count(k) FROM t GROUP BY g",
        [(3, 3)],
    ),
    Bug(
        0,
        KEYS,
        "SELECT count(*) FROM (SELECT k, 7 AS c FROM (SELECT k FROM t UNION ALL SELECT k FROM t)) "
        "GROUP BY ROLLUP (c, k)",
        [6, 6, 4, 2],
    ),
    Bug(25221, {"s": ["1", "100", "2"]}, "SELECT min(s::INT), max(s::INT) FROM t", [(1, 100)]),
    Bug(
        25523,
        {"ts": [datetime(2024, 1, 1, 1), datetime(2024, 1, 1, 2), datetime(2024, 1, 3)]},
        "SELECT ts FROM t WHERE ts::DATE = DATE '2024-01-01' ORDER BY ts DESC",
        [datetime(2024, 1, 1, 2), datetime(2024, 1, 1, 1)],
    ),
    Bug(24702, {"k": [5, 1 << 40]}, "SELECT k FROM t WHERE try_cast(k AS INT) > 1", [5]),
    Bug(23095, {"d": [Decimal("1.25")]}, "SELECT count(*) FROM t WHERE CAST(d AS INT) = 1", [1]),
    Bug(
        25523,
        {"x": [0.1, 0.25, -5.0, 5.0]},
        "SELECT x FROM t WHERE CAST(x AS INT) = 0 ORDER BY x DESC",
        [0.25, 0.1],
    ),
    Bug(25232, {"k": [2, 3, 0, 9]}, "SELECT k FROM t WHERE k / 2 = 1 ORDER BY k DESC", [3, 2]),
    Bug(
        24763,
        {"d": [date(2024, 1, 1), date(2024, 1, 2)]},
        "SELECT d FROM t WHERE d >= DATE '2024-01-01' AND DATE '2024-01-01' < d",
        [date(2024, 1, 2)],
    ),
    Bug(24246, NULLS, "SELECT array_has([i, 1], 2) FROM t", [False, False]),
    Bug(24379, NULLS, "SELECT s ~ '.*' FROM t", [None, True]),
    Bug(
        25414,
        {"k": [1], "s": [{"b": "x"}]},
        "SELECT k, s['b'] FROM (SELECT -k AS k, s FROM t WHERE k > 0)",
        [(-1, "x")],
    ),
    Bug(
        24678,
        MANY,
        "SELECT bool_and(s['r'] > 0.5) FROM "
        "(SELECT s FROM (SELECT named_struct('r', random()) AS s FROM t) WHERE s['r'] > 0.5)",
        [True],
    ),
    Bug(
        25415,
        MANY,
        "SELECT r FROM (SELECT random() < 0.5 AS r, count(*) AS n FROM t GROUP BY 1) WHERE r",
        [True],
    ),
    Bug(
        25477, MANY, "SELECT count(coalesce(CASE WHEN random() < 0.5 THEN 1 END, k)) FROM t", [600]
    ),
]
"""DataFusion 56 answers or refuses these. Their guards stay for as long as jobs may use 55."""
IS_55 = is_datafusion_55()


def each_of(bugs: list[Bug]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("bug", bugs, ids=lambda bug: str(bug.report))


def stored(bug: Bug, folder: Path) -> Path:
    path = folder / "t.parquet"
    pq.write_table(pa.table(bug.columns), path, row_group_size=bug.group_rows)
    return path


def is_right(bug: Bug, table: Any) -> bool:
    rows = zip(*(column.to_pylist() for column in table.columns), strict=True)
    found = [row if len(row) > 1 else row[0] for row in rows]
    if re.search(r"ORDER BY [^()]*$", bug.query):
        return found == bug.rows
    return Counter(found) == Counter(bug.rows)


@each_of(BUGS + BUGS_OF_55)
@pytest.mark.parametrize("partitions", ["1", "3"])
def test_we_answer_correctly_or_refuse(
    here: Path, monkeypatch: pytest.MonkeyPatch, bug: Bug, partitions: str
) -> None:
    monkeypatch.setenv("GRID_SQL_PARTITIONS", partitions)
    if bug.is_refused:
        with pytest.raises(grid.SqlError, match=r"not supported|twice"):
            grid.sql(bug.query, t=stored(bug, here))
    else:
        assert is_right(bug, grid.sql(bug.query, t=stored(bug, here)).to_arrow())


@each_of(BUGS + BUGS_OF_55 if IS_55 else BUGS)
def test_datafusion_still_needs_the_guard(tmp_path: Path, bug: Bug) -> None:
    settings = PARSER_SETTINGS | {"execution.target_partitions": 1}
    config = {f"datafusion.{key}": str(value).lower() for key, value in settings.items()}
    session = SessionContext(SessionConfig(config))
    session.register_parquet("t", stored(bug, tmp_path))
    answer = session.sql(bug.query).to_arrow_table()
    assert not is_right(bug, answer), (
        "DataFusion is right now, so only older versions need the guard"
    )


def test_guards_see_into_views(here: Path) -> None:
    def answer(view: str, query: str) -> list[Any]:
        tables = {"t": Table(()), "v": Table((), view=(view, {"t": "t"}))}
        session = open_session(here)
        session.from_pydict(THREE, "t")
        register_views(session, tables)
        return sorted(frame_of(session, query, tables).to_pydict()["k"])

    regrouped = "SELECT DISTINCT k FROM (SELECT v.k, t.k AS d FROM v, t GROUP BY v.k, t.k)"
    assert answer("SELECT k FROM t GROUP BY k", regrouped) == [1, 2, 3]
    joined = "SELECT c.k FROM t a CROSS JOIN t b JOIN t c ON c.s = a.s AND c.k = a.k + b.k"
    assert answer(joined, "SELECT k FROM v") == [2, 3, 3]


def test_only_datafusion_55_takes_a_null_filter_on_a_partition_for_true(tmp_path: Path) -> None:
    pq.write_to_dataset(pa.table({"n": [1], "s": ["null"]}), tmp_path, ["s"])
    session = SessionContext()
    session.register_parquet("t", f"{tmp_path}/", table_partition_cols=[("s", pa.string())])
    found = session.sql("SELECT n FROM t WHERE nullif(s, 'null') <> 'a'").count()
    # Without DataFusion 55, `catalog._scan` would need only one scan.
    assert found == (1 if IS_55 else 0)


@pytest.mark.parametrize("is_allowed", [False, True])
def test_min_and_max_filter_no_scan(tmp_path: Path, is_allowed: bool) -> None:
    """Report 25147 needs a race between threads, so only its cause can be tested."""
    allowed = {"optimizer.enable_aggregate_dynamic_filter_pushdown": True} if is_allowed else {}
    settings = {"execution.target_partitions": 2, "execution.collect_statistics": False}
    session = open_session(tmp_path, settings | allowed)
    for name in "ab":
        pq.write_table(pa.table({"k": [None, 1]}), tmp_path / f"{name}.parquet")
    session.register_parquet("t", f"{tmp_path}/")
    plan = session.sql("SELECT min(k), max(k) FROM t").execution_plan().display_indent()
    assert ("DynamicFilter" in plan) == is_allowed
