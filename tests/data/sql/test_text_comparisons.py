"""Text that is compared with a date or a number gives the right rows, a warning or an error."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import grid

pytestmark = pytest.mark.slow


TABLE = {
    "month": ["Nov-23", "Dec-23", "Jan-24"],
    "named": ["March", "April", "May"],
    "loose": ["2024-1-5", "2024-10-05", "2024-2-1"],
    "clock": ["9:30 AM", "10:15 AM", "1:00 PM"],
    "price": ["$5", "$12", "$1,200"],
    "size": ["1", "10", "9"],
    "iso": ["2023-12-31", "2024-01-05", ""],
    "period": ["2023-12", "2024-01", "total"],
    "zip": ["01234", "20095", "99999"],
    "name": ["Ann", "Room 5", None],
}
WARNED = {
    "month >= '2024-01-01'": "Nov-23",
    "'2024-01' > MONTH": "Nov-23",
    "month = '2024-01-01'": "Nov-23",
    "month NOT IN ('2024-01-01', '2024-02-01')": "Nov-23",
    "month IS DISTINCT FROM '2024-01-01'": "Nov-23",
    "month IN (SELECT '2024-01-01' UNION ALL SELECT '2024-02-01')": "Nov-23",
    "month > (SELECT '2024-01-01')": "Nov-23",
    "CASE month WHEN '2024-01-01' THEN true END": "Nov-23",
    "upper(trim(month)) < '2024-01-01 10:00'": "NOV-23",
    "EXISTS (FROM (SELECT month m FROM t) a JOIN (SELECT '2024-01-01' d) b ON m >= d)": "Nov-23",
    "EXISTS (SELECT 1 FROM t HAVING max(month) > '2024-01-01')": "Nov-23",
    "named BETWEEN '2024-03-01' AND '2024-04-30'": "March",
    "loose < '2024-02-01'": "2024-1-5",
    "period >= '2024-01-01'": "2023-12",
    "iso >= '20240101'": "2023-12-31",
    "clock < '12:00'": "9:30 AM",
    "price > '10'": "$5",
    "price = '5'": "$5",
    "size > '5'": "10",
}
SILENT = {
    "iso >= '2024-01-01'": 1,
    "iso BETWEEN '2024-01' AND '2024-12-31 23:59:59'": 1,
    "iso >= '2024' AND substr(iso, 1, 4) = '2024'": 1,
    "period = '2024-01'": 1,
    "zip >= '10000' AND zip <> '123'": 2,
    "size IN ('10', '5')": 1,
    "size > 5": 2,
    "size > '5'::TEXT": 1,
    "name > '9' AND name < 'M'": 1,
    "month = 'Nov-23' OR right(month, 2) >= '24'": 2,
    "to_date('01-' || month, '%d-%b-%y') >= '2024-01-01'": 1,
    "to_timestamp('01-' || month, '%d-%b-%y') >= '2024-01-01'": 1,
}


@pytest.fixture(autouse=True)
def _one_task_for_each_stage(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRID_SQL_PARTITIONS", "1")


@pytest.mark.parametrize("condition", WARNED)
def test_text_of_another_spelling_gets_one_warning(condition: str, capsys: Any) -> None:
    grid.sql(f"SELECT count(*) FROM t WHERE {condition}", t=TABLE)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("grid: warning: the column")
    assert f"such as '{WARNED[condition]}'" in line


@pytest.mark.parametrize("condition", SILENT)
def test_text_that_compares_correctly_gets_no_warning(condition: str, capsys: Any) -> None:
    rows = list(grid.sql(f"SELECT count(*) FROM t WHERE {condition}", t=TABLE))
    assert (rows, capsys.readouterr().err) == ([(SILENT[condition],)], "")


@pytest.mark.parametrize("other", ["DATE '2024-01-01'", "now()", "2024", "(SELECT current_date)"])
def test_unreadable_text_beside_a_typed_value_is_an_error(other: str) -> None:
    with pytest.raises(grid.SqlError, match="Nov-23"):
        grid.sql(f"SELECT count(*) FROM t WHERE month >= {other}", t=TABLE)


@pytest.mark.parametrize("sign", ["<", ">"])
def test_rows_that_a_database_filters_out_are_sampled(here: Path, capsys: Any, sign: str) -> None:
    with closing(sqlite3.connect(here / "a.db")) as database:
        database.executescript("CREATE TABLE t (month TEXT); INSERT INTO t VALUES ('Nov-23')")
    grid.sql(f"SELECT count(*) FROM 'a.db/t' WHERE month {sign} '2024-01-01'")
    assert capsys.readouterr().err.count("such as 'Nov-23'") == 1


def test_files_folders_and_late_rows_are_sampled(here: Path, capsys: Any) -> None:
    (here / "a.csv").write_text("month,n\nNov-23,1\nJan-24,4\n")
    grid.sql("SELECT sum(n) FROM 'a.csv' WHERE month >= '2024-01-01'")
    assert "such as 'Nov-23'" in capsys.readouterr().err
    rows = {"day": ["2024-01-05"] * 2000 + ["unknown"], "quarter": ["Q1-24"] * 2001}
    pq.write_to_dataset(pa.table(rows), here / "parts", ["quarter"])
    grid.sql("SELECT count(*) FROM 'parts' WHERE day > '2024-01-01' AND quarter > '2024-01'")
    said = capsys.readouterr().err
    assert "such as 'unknown'" in said
    assert "such as 'Q1-24'" in said
