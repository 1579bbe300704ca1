"""Tests reading workbooks as people lay them out."""

from __future__ import annotations

import datetime
import re
import zipfile
from pathlib import Path
from typing import Any

import pytest

import grid
from tests.data.sql.test_tables import rows, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]
DAY = datetime.date(2024, 2, 29)
TABLE = [["id", "day", "price"], [1, DAY, 1.5], [2, None, 3]]
ROWS = [(1, DAY, 1.5), (2, None, 3.0)]


def save(path: str, **sheets: list[list[Any]]) -> None:
    """Write a workbook. A tuple is a formula and its stored result."""
    import xlsxwriter

    Path(path).parent.mkdir(exist_ok=True)
    with xlsxwriter.Workbook(path, {"default_date_format": "dd/mm/yy hh:mm"}) as book:
        for name, cells in sheets.items():
            sheet = book.add_worksheet(name)
            sheet.add_write_handler(
                tuple,
                lambda sheet, y, x, cell, *_: sheet.write_formula(y, x, cell[0], None, cell[1]),
            )
            for at, row in enumerate(cells):
                sheet.write_row(at, 0, row)


@pytest.mark.parametrize(
    ("cells", "said"),
    [
        (TABLE, ""),
        ([[], *([None, *row] for row in TABLE[:2]), [], [None, *TABLE[2]]], ""),
        ([TABLE[0], ["1", "2024-02-29", "1,5"], [2, "n/a", 3]], ""),
        ([["Sales"], *TABLE], "skip = 1"),
        ([["Sales"], ["Exported", DAY], [], *TABLE], "skip = 3"),
        (TABLE[1:], "header = false"),
        ([*TABLE[:2], TABLE[0], TABLE[2]], "repeats its header"),
        ([*TABLE[:2], [2, ("=1/0", "#DIV/0!"), ("=1+2", 3)]], "#DIV/0! in cell B3"),
        ([*TABLE[:2], [2, ("=A1", ""), 3]], "never computed, such as in cell B3"),
    ],
)
def test_layouts_give_the_same_rows(
    cells: list[list[Any]], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    save("a.xlsx", Sales=cells, Empty=[])
    assert rows("FROM 'a.xlsx'") == ROWS
    warnings = capsys.readouterr().err.splitlines()
    assert [said in line for line in warnings] == [True] * bool(said)


def test_types_come_from_all_rows_of_all_files() -> None:
    noon = datetime.datetime(2024, 3, 1, 12)
    save("d/a.xlsx", S=[["code", "at", "n", "zip"], *[[7, DAY, 1, "01234"]] * 1500])
    save("d/b.xlsx", S=[["Code", "AT", "N", "Zip"], [2.5, noon, 0.5, 99999], ["x", DAY, "2"]])
    write("d/~$a.xlsx", "Excel keeps this file while the workbook is open.")
    midnight = datetime.datetime(2024, 2, 29)
    for path in ("d", "d/*.xlsx"):
        assert rows(f"SELECT DISTINCT * FROM '{path}' ORDER BY code") == [
            ("2.5", noon, 0.5, "99999"),
            ("7", midnight, 1.0, "01234"),
            ("x", midnight, 2.0, None),
        ]


def test_written_workbook_is_read_back() -> None:
    times = {"time": [datetime.time(8, 30)], "span": [datetime.timedelta(hours=36)]}
    result = grid.sql("SELECT '=1' s, 9007199254740993 n, 0.1 + 0.2 f, true b, * FROM t", t=times)
    result.write("r.xlsx")
    assert rows("FROM 'r.xlsx'") == list(result)


def test_sheets_and_options(capsys: pytest.CaptureFixture[str]) -> None:
    save(
        "a.xlsx", Empty=[], Notes=[["note"], ["x"]], Sales=[["Title"], *TABLE, ["Total", None, 4.5]]
    )
    assert rows("FROM 'a.xlsx'") == [("x",)]
    assert "only 'Notes' was read. To choose one, write read_xlsx(…, sheet = 'Sales')" in (
        capsys.readouterr().err
    )
    sales = "FROM read_excel('a.xlsx', sheet = 'sales'"
    assert rows(f"{sales}, range = 'A2:C4')") == ROWS
    assert rows(f"{sales}, range = 'C3:C', header = false, types = {{'column0': 'FLOAT'}})") == [
        (1.5,),
        (3.0,),
        (4.5,),
    ]
    assert capsys.readouterr().err == ""
    assert rows(f"{sales}, skip = 1, all_varchar = true)")[0] == ("1", "2024-02-29", "1.5")
    assert "may hold totals" in capsys.readouterr().err
    grid.sql("DESCRIBE 'a.xlsx'")
    assert "read_xlsx('a.xlsx', sheet = 'Notes', skip = 0, header = true" in capsys.readouterr().err


def test_date_before_1900_is_not_lost_silently(capsys: pytest.CaptureFixture[str]) -> None:
    save("a.xlsx", S=[["born"], [DAY], [datetime.date(1850, 1, 1)]])
    rows("FROM 'a.xlsx'")
    assert "dates before 1900" in capsys.readouterr().err


def test_text_under_the_name_of_a_workbook() -> None:
    write("a.xls", "id\tname\n1\tx\n")
    assert rows("FROM 'a.xls'") == [(1, "x")]


def test_open_document_spreadsheet() -> None:
    cells = [
        '<table:table-cell office:value-type="string"><text:p>n</text:p></table:table-cell>',
        '<table:table-cell office:value-type="float" office:value="7"/>',
    ]
    table = "".join(f"<table:table-row>{cell}</table:table-row>" for cell in cells)
    with zipfile.ZipFile("a.ods", "w") as book:
        book.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        book.writestr("META-INF/manifest.xml", "<manifest/>")
        book.writestr("content.xml", f'<table:table table:name="S">{table}</table:table>')
    assert rows("SELECT n FROM 'a.ods'") == [(7,)]


@pytest.mark.parametrize(
    ("table", "said"),
    [
        ("read_xlsx('a.xlsx', sheet = 'Costs')", "it has no sheet 'Costs', only 'Sales'"),
        ("read_xlsx('a.xlsx', range = 'A0')", "Give cells such as"),
        ("read_xlsx('a.xlsx', types = {'price': 'DATE'})", "the column price can't be DATE"),
        ("'cut.xlsx'", "can't read cut.xlsx: it is damaged"),
        ("'empty.xlsx'", "is empty"),
    ],
)
def test_errors_name_the_cause(table: str, said: str) -> None:
    save("a.xlsx", Sales=TABLE)
    save("empty.xlsx", Sales=[])
    write("cut.xlsx", Path("a.xlsx").read_bytes()[:500])
    with pytest.raises(grid.SqlError, match=re.escape(said)):
        rows(f"FROM {table}")
