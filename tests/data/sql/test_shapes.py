"""Compares results with DuckDB's for queries that are easy to split into tasks wrongly.

Each query runs with each join strategy.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import grid
from benchmarks.data.tpch import same
from grid.data.sql import plan, planner, query, runtime_filters, shuffle, stages, tasks

pytestmark = pytest.mark.slow


SHAPES = Path(__file__).with_name("shapes.sql").read_text().splitlines()
ROWS = """SELECT i id, nullif(i * 7 % 11 + {shift}, 6) k, i * 5 % 9 v, 's' || nullif(i % 4, 3) s,
DATE '2024-01-01' + i::int AS day FROM range({count}) t(i) ORDER BY i * 37 % 101, i"""


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Any, dict[str, Path]]]:
    """Provide a large, a small and an empty table, with nulls and with keys that have no match."""
    import duckdb
    import pyarrow as pa
    import pyarrow.parquet as pq

    paths = {name: tmp_path_factory.mktemp("shapes") / f"{name}.parquet" for name in "abe"}
    with duckdb.connect() as duck:
        for name, count, shift in (("a", 120, 0), ("b", 24, 4), ("e", 0, 0)):
            duck.sql(f"CREATE TABLE {name} AS {ROWS.format(count=count, shift=shift)}")
            pq.write_table(pa.table(duck.table(name)), paths[name], row_group_size=1 + count // 6)
        yield duck, paths


@pytest.mark.parametrize("text", SHAPES)
@pytest.mark.parametrize(
    "joins", ["broadcast", "shuffled", pytest.param("frugal", marks=pytest.mark.full)]
)
def test_rows_are_those_of_duckdb(
    here: Path, data: Any, monkeypatch: pytest.MonkeyPatch, capsys: Any, joins: str, text: str
) -> None:
    duck, paths = data
    if joins == "shuffled":
        monkeypatch.setattr(planner, "BROADCAST_BYTES_MAX", 0)
        monkeypatch.setattr(stages, "MERGED_MAX", 2)
        # Compress the pieces, as on a grid.
        monkeypatch.setattr(shuffle, "current", Mock(**{"return_value.setup.logged": True}))
    if joins == "frugal":
        monkeypatch.setenv("GRID_SQL_PARTITIONS", "1")
    ours, theirs = (
        list(query._run(text, query._tables(text, paths), joins == "frugal")),
        duck.sql(text).fetchall(),
    )
    if not re.search(r"ORDER BY [^)]*$", text):
        ours, theirs = sorted(ours, key=repr), sorted(theirs, key=repr)
    assert same(ours, theirs), (ours, theirs)
    # After a shuffle, the plan has lost the fact that k is constant, so that query may warn.
    told = re.sub(r".*SQL engines disagree.*\n(  .*\n)+", "", capsys.readouterr().err)
    assert told == "" or "WHERE k = 3" in text


@pytest.mark.parametrize("kind", ["INNER", "LEFT", "RIGHT", "FULL", "SEMI", "ANTI"])
@pytest.mark.parametrize("is_staged", [True, False])
def test_sort_merge_join_applies_its_inequality_to_the_right_columns(
    here: Path, data: Any, monkeypatch: pytest.MonkeyPatch, kind: str, is_staged: bool
) -> None:
    duck, paths = data
    monkeypatch.setenv("GRID_SQL_PARTITIONS", "1")
    # The first list leaves out the columns of the inequality, which triggers DataFusion's bug.
    for items in ("a.k", "a.id") if kind in ("SEMI", "ANTI") else ("a.k, a.v, b.k, b.v", "a.id"):
        text = f"SELECT {items} FROM a {kind} JOIN b ON a.k = b.k AND a.id > b.id"
        tables = query._tables(text, paths)
        ours = (query._run if is_staged else query._run_whole)(text, tables, frugal=True)
        assert sorted(ours, key=repr) == sorted(duck.sql(text).fetchall(), key=repr)
    assert "SortMergeJoin" in query._plan(text, tables, frugal=True, explain=True).text


def test_subquery_with_several_rows_is_no_value(here: Path, data: Any) -> None:
    with pytest.raises(grid.SqlError, match="more than one row"):
        grid.sql("SELECT id FROM a WHERE v = (SELECT v FROM b)", **data[1])


def test_rows_that_a_join_would_drop_are_not_shuffled(
    here: Path, data: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "SELECT b.id, n FROM b JOIN (SELECT id, count(*) n FROM a GROUP BY id) g ON b.id = g.id WHERE b.v = 1"
    output, rows = query._output, []

    def counting(*arguments: Any) -> Any:
        partitions = output(*arguments)
        rows.append(sum(piece.rows for pieces in partitions for piece in pieces))
        return partitions

    monkeypatch.setattr(query, "_output", counting)
    for bytes_max, moved in ((1 << 20, 3), (0, 120)):
        monkeypatch.setattr(runtime_filters, "BYTES_MAX", bytes_max)
        assert sorted(grid.sql(text, **data[1])) == [(2, 1), (11, 1), (20, 1)]
        assert max(rows) == moved


def test_unknown_operator_runs_unsplit(
    here: Path, data: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = "SELECT count(DISTINCT v) FROM a"
    assert query.explain(text, **data[1]).startswith("Stage 1: scan, up to 4 tasks")
    monkeypatch.delitem(plan._INPUTS, plan.Kind.AGGREGATE)
    assert query.explain(text, **data[1]).startswith(
        "One task runs this query: AggregateExec can't be split"
    )
    assert list(grid.sql(text, **data[1])) == [(9,)]


def test_stage_that_datafusion_refuses_runs_unsplit(
    here: Path, data: Any, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(tasks, "_with_paths", lambda root, folder: b"")
    assert list(grid.sql("SELECT count(DISTINCT v) FROM a", **data[1])) == [(9,)]
    assert "one task runs the query" in capsys.readouterr().err
