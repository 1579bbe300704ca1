"""Tests how results are written as workbooks, and what is said about spreadsheets' limits."""

from __future__ import annotations

import datetime
import sys
import warnings
import zipfile
from pathlib import Path
from typing import Any

import pytest

import grid
from grid.data.sql import workbook

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]


def cells(path: str) -> list[list[Any]]:
    import python_calamine

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The default load_merged_cells", DeprecationWarning)
        return python_calamine.load_workbook(path).get_sheet_by_index(0).to_python()


def test_workbook_keeps_types_and_has_no_formulas(capsys: pytest.CaptureFixture[str]) -> None:
    row = {
        "=name": "=1+1",
        "array": "{=SUM(A1)}",
        "markup": "<r><t>a & b</t></r>",
        "zip": "01234",
        "n": 999_999_999_999_999,
        "f": 0.1 + 0.2,
        "b": False,
        "null": None,
        "day": datetime.date(2024, 2, 29),
        "at": datetime.datetime(2024, 2, 29, 23, 59, 59, 125000),
        "time": datetime.time(8, 30),
        "span": datetime.timedelta(hours=36),
    }
    grid.sql(
        "SELECT *, 1.5::decimal(3, 2) d, [1, 2] l, '2024-01-01T23:30:00-05:00'::timestamptz z FROM t",
        t=[row],
    ).write("r.XLSX")
    more = {"null": "", "d": 1.5, "l": "[1,2]", "z": datetime.datetime(2024, 1, 2, 4, 30)}
    assert dict(zip(*cells("r.XLSX"), strict=True)) == row | more
    with zipfile.ZipFile("r.XLSX") as book:
        assert b"</f>" not in book.read("xl/worksheets/sheet1.xml")
    assert capsys.readouterr().err == ""


def test_values_that_excel_would_change_become_text(capsys: pytest.CaptureFixture[str]) -> None:
    grid.sql(
        "SELECT 9007199254740993 id, DATE '1899-12-31' born, 'NaN'::double f, "
        "'12345678901234.56'::decimal(20, 2) d"
    ).write("r.xlsx")
    assert cells("r.xlsx")[1] == ["9007199254740993", "1899-12-31", "nan", "12345678901234.56"]
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("warning: ")
    assert "id (9007199254740993), born (1899-12-31)" in line


@pytest.mark.parametrize(
    ("query", "said"),
    [
        ("SELECT * FROM range(4)", "has 4 rows, and an Excel sheet holds 3"),
        ("SELECT 1 a, 2 b, 3 c", "has 3 columns"),
        ("SELECT repeat('😀', 16384) note", "note has 32,768 characters in row 1"),
    ],
)
def test_result_beyond_excels_limits_leaves_the_old_file(
    query: str, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workbook, "ROWS_MAX", 3)
    monkeypatch.setattr(workbook, "COLUMNS_MAX", 2)
    Path("r.xlsx").write_text("old")
    with pytest.raises(grid.SqlError, match=said):
        grid.sql(query).write("r.xlsx")
    assert Path("r.xlsx").read_text() == "old"


def test_csv_stays_verbatim_and_warns_once(capsys: pytest.CaptureFixture[str]) -> None:
    grid.sql("FROM t", t={"a": ["-5", "+49 30 1", "@ann", "a=b"]}).write("r.csv")
    result = grid.sql("FROM t", t={"a": ["x", "=1+1", "=2"], "b": ["=A1", "y", "z"]})
    result.write("r.json")
    assert capsys.readouterr().err == ""
    result.write("r.csv")
    assert Path("r.csv").read_text() == "a,b\nx,=A1\n=1+1,y\n=2,z\n"
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("warning: the column a has the text '=1+1'")
    assert ".xlsx" in line


@pytest.mark.parametrize(("name", "said"), [("r.xls", "Excel 97"), ("r.orc.gz", "ORC")])
def test_format_that_cannot_be_written_is_refused_by_name(name: str, said: str) -> None:
    with pytest.raises(ValueError, match=said):
        grid.sql("SELECT 1").write(name)
    assert not Path(name).exists()


def test_missing_package_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "xlsxwriter", None)
    with pytest.raises(grid.SqlError, match="pip install xlsxwriter"):
        grid.sql("SELECT 1").write("r.xlsx")
