"""Tests the DISTINCT aggregates of a query that is retried for lack of memory, against DuckDB."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from random import Random

import duckdb
import pytest

from grid.data.sql import query
from grid.data.sql.arrow import pa, pq
from grid.data.sql.engine import refit
from grid.data.sql.table import Table
from tests.data.sql.differential import cases
from tests.e2e.grids import Grid, runs
from tests.examples.harness import INSTALL_S

pytestmark = pytest.mark.slow
KEYS = ("k", "s", "a_p", "a_d", "a_c", "a_f", "k + 1", "(k + 1) * 2", "upper(s)")
NUMBERS = ("k", "a_v", "id", "a_f", "k + 1")
VALUES = (*NUMBERS, "s", "a_t", "a_m", "a_d", "a_z", "a_p", "a_c", "a_w", "CAST(k AS TEXT)")
CONDITIONS = ("a_p", "k > 1", "s IS NULL", "id % 2 = 0", "id < 0")
OTHERS = ("count(*)", "count(s)", "sum(a_v)", "avg(k)", "min(a_t)", "max(a_d)", "bool_or(a_p)")
TABLES = ("a", "a", "a", "a LEFT JOIN (SELECT id, b_v FROM b) AS b USING (id)")


def random_query(random: Random) -> str:
    def filtered(call: str) -> str:
        condition = random.choice(CONDITIONS)
        return f"{call} FILTER (WHERE {condition})" if random.random() < 0.3 else call

    def distinct() -> str:
        name = random.choice(("count", "count", "sum", "avg"))
        value = random.choice(VALUES if name == "count" else NUMBERS)
        return filtered(f"{name}(DISTINCT {value})")

    keys = random.sample(KEYS, random.randrange(3))
    items = [*keys, *(distinct() for _ in range(random.randint(1, 3)))]
    items += map(filtered, random.sample(OTHERS, random.randrange(3)))
    text = f"SELECT {', '.join(items)} FROM {random.choice(TABLES)}"
    if random.random() < 0.3:
        text += f" WHERE {random.choice(CONDITIONS)}"
    if keys:
        form = random.choice(("{}", "{}", "ALL", "ROLLUP ({})", "CUBE ({})"))
        text += " GROUP BY " + form.format(", ".join(keys))
    if random.random() < 0.3:
        text += f" HAVING {distinct()} > 1"
    return text


def assert_right(texts: Iterable[str], data_set: int, folder: Path) -> None:
    with duckdb.connect() as duck:
        paths = cases.load(data_set, "UTC", folder, duck)
        for text in texts:
            wanted = duck.execute(text).fetchall()
            found = cases.compare(
                text, "ORDER BY" in text, "stages with little memory", paths, wanted
            )
            assert found[0] == cases.EQUAL, (text, found)


@pytest.mark.parametrize("seed", range(4))
def test_random_queries_are_exact(here: Path, seed: int) -> None:
    random = Random(seed)
    assert_right([random_query(random) for _ in range(15)], seed, here / "tables")


SPREAD = (
    "SELECT count(DISTINCT s), count(*) FROM a",
    "SELECT count(DISTINCT s), sum(DISTINCT k), count(*) FROM a WHERE id < 0",
    "SELECT k, count(DISTINCT s), avg(DISTINCT a_v), max(id) FROM a GROUP BY 1 ORDER BY 2, k",
    "SELECT k + 1 AS n, count(DISTINCT s) FILTER (WHERE a_p) FROM a GROUP BY n HAVING count(*) > 1",
    "SELECT k, grouping(k), count(DISTINCT s), count(DISTINCT a_v) FROM a GROUP BY ROLLUP (k)",
    "SELECT k, sum(count(DISTINCT s)) OVER (), count(*) OVER (), count(*) FROM a GROUP BY k",
    "SELECT k, count(DISTINCT k), sum(DISTINCT a_v), avg(DISTINCT a_v) FROM a GROUP BY k",
    "SELECT id FROM b WHERE id < (SELECT count(DISTINCT s) + count(DISTINCT k) FROM a)",
    "WITH w AS (FROM a) SELECT count(DISTINCT (s, k)), count(DISTINCT a_v) FROM w",
    "SELECT count(DISTINCT s), count(DISTINCT k), (SELECT count(*) FROM b) FROM a",
)
OTHER_SHAPES = (
    "SELECT k, count(DISTINCT s), count(*) FROM a GROUP BY GROUPING SETS ((k), (k), ())",
    "SELECT k, count(DISTINCT s), count(*) FROM a GROUP BY k, ROLLUP (k)",
    "SELECT k, count(DISTINCT k), count(DISTINCT 1), count(DISTINCT s) FROM a GROUP BY k",
    "SELECT 1 AS one, count(DISTINCT s), count(*) FROM a WHERE id < 0 GROUP BY one",
    f"SELECT {', '.join(f'count(DISTINCT id % {n})' for n in range(1, 66))} FROM a",
)


def test_shapes_are_exact(here: Path) -> None:
    assert_right(SPREAD + OTHER_SHAPES, 1, here / "tables")


def test_no_task_holds_the_values_of_a_group(here: Path) -> None:
    with duckdb.connect() as duck:
        paths = cases.load(1, "UTC", here / "tables", duck)
    for text in (*SPREAD, "FROM v"):
        tables = query._tables("FROM a, b", paths)
        tables["v"] = Table((), view=(SPREAD[0], {"a": "a"}))
        planning = partial(query._plan, text, tables, frugal=True, explain=True)
        plan = refit.retried(planning, tables)
        assert plan.stages, plan.text
        assert not re.search(r"aggr=.*DISTINCT", plan.text), text


def test_millions_of_values_fit_into_400_megabytes(tmp_path: Path) -> None:
    numbers = range(1_600_000)
    columns = {
        "country": [(None, 1)[each % 2] for each in numbers],
        "session": [f"{each:064}" for each in numbers],
        "person": [each % 1000 for each in numbers],
    }
    pq.write_table(pa.table(columns), tmp_path / "t.parquet", row_group_size=100_000)
    text = (
        "SELECT count(DISTINCT session) AS a, sum(DISTINCT person) AS b, count(*) AS c "
        f"FROM '{tmp_path}/t.parquet' GROUP BY country ORDER BY country"
    )
    with Grid(tmp_path) as grid:
        done = grid.home()("sql", text, "--memory", "400M", "--format", "csv", within_s=INSTALL_S)
    runs(done, "a,b,c\n800000,250000,800000\n800000,249500,800000\n")
