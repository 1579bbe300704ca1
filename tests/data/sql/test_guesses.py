"""Tests that a guess rests on the cells of its own file, and never merges values in silence."""

from __future__ import annotations

from datetime import date
from typing import Any

import pytest

import grid
from grid.data.sql import convert, readers
from grid.data.sql.reading import columns
from tests.data.sql.test_csv import read
from tests.data.sql.test_tables import rows, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]


def column(cells: str, delimiter: str = "\t") -> str:
    """Return a file whose column `v` has the `cells`, which are separated by spaces."""
    return f"k{delimiter}v\n" + "".join(f"x{delimiter}{cell}\n" for cell in cells.split())


@pytest.mark.parametrize("task_bytes", [1000, 1 << 20])
@pytest.mark.parametrize(
    ("files", "values", "warning"),
    [
        ("1.5 2.25|1.200 3,5", [1.5, 2.25, 1200, 3.5], ""),
        ("1.200 3,5|0.5 1.125|2,5 3.000", [1200, 3.5, 0.5, 1.125, 2.5, 3000], ""),
        ("19.5|45.000", [19.5, 45], "'45.000' (1.csv, row 1), were read as decimal points"),
        ("3,5|1.250", [3.5, 1250], "'1.250' (1.csv, row 1), were read as thousands"),
        ("3,5|1,250", [3.5, 1.25], "'1,250' (1.csv, row 1) may or may not"),
        ("1,234,567|1,250", [1234567, 1250], "'1,250' (1.csv, row 1) may or may not"),
        ("0.5 1.200 3,5", [0.5, 1.2, 3.5], "both points and commas"),
        ("0.125|1.250|7", [0.125, 1.25, 7], ""),
        ("0.5|1.125", [0.5, 1.125], ""),
        ("25.03.2024|03/04/2024", [date(2024, 3, 25), date(2024, 4, 3)], "'%m/%d/%Y'"),
        ("03/04/2024|25/03/2024", [date(2024, 4, 3), date(2024, 3, 25)], "(0.csv, row 1)"),
        ("03/25/2024|2024-03-04", [date(2024, 3, 25), date(2024, 3, 4)], ""),
        ("3/25/2024|3/4/2024 3/13/2024", [date(2024, 3, day) for day in (25, 4, 13)], ""),
        ("25/03/01", [date(2001, 3, 25)], "dateformat = '%y/%m/%d'"),
        ("25.03.01", [date(2001, 3, 25)], "dateformat = '%y.%m.%d'"),
        ("25/03/99|25/03/01", [date(1999, 3, 25), date(2001, 3, 25)], "'%y/%m/%d'"),
        ("25/03/01 25/03/99", [date(2001, 3, 25), date(1999, 3, 25)], ""),
        ("12/25/23", [date(2023, 12, 25)], ""),
        ("250.1 250.10", [250.1] * 2, "'250.1' and '250.10'"),
        ("11.2023 NA|10.2020", [11.2023, None, 10.202], "'10.2020' is read as the number 10.202"),
        ("9.1999 52.2001", [9.1999, 52.2001], "may hold months"),
        ("2020.09 2020.10", [2020.09, 2020.1], "'2020.10' is read as the number 2020.1"),
        ("10.2020 10.3517", [10.202, 10.3517], ""),
        ("250|250.0", [250] * 2, "'250' and '250.0'"),
        ("1e3 7|10E2", [1000, 7, 1000], "'1e3' and '10E2'"),
        ("2,5 2,50", [2.5] * 2, "'2,5' and '2,50'"),
        ("+5 5", [5] * 2, "'+5' and '5'"),
        ("0.10000000000000000001 0.1", [0.1] * 2, "the same number"),
        ("9007199254740993|0.5", [2**53, 0.5], "'9007199254740993' and '9007199254740992'"),
        ("9007199254740993 9007199254740992", [2**53 + 1, 2**53], ""),
        ("2.50 10.00 -0.00 0.00 NA|1e-05 0.3 2.50", [2.5, 10, 0, 0, None, 1e-5, 0.3, 2.5], ""),
    ],
)
def test_doubt_about_any_file_is_told(
    files: str, values: list[Any], warning: str, task_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(convert, "TASK_BYTES", task_bytes)
    found, said = read(*map(column, files.split("|")))
    assert [value for _, value in found] == values
    assert warning in said if warning else not said


def test_file_that_is_cut_into_chunks_has_one_evidence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(convert, "TASK_BYTES", 100)
    monkeypatch.setattr(readers, "BLOCK_BYTES", 50)
    found, said = read(column("0.5"), column("1.200 " * 30 + "3,5"))
    assert ([value for _, value in found], said) == ([0.5, *[1200] * 30, 3.5], "")


def test_only_columns_of_the_same_file_settle_its_order_of_day_and_month() -> None:
    settled = "a,b\n13/01/2024,01/02/2024\n"
    assert not read(settled, settled)[1]
    assert "(1.csv, row 1)" in read(settled, "b\n01/02/2024\n")[1]


@pytest.mark.parametrize(
    ("files", "options", "last"),
    [
        ("24/01/15", {"dateformat": "%y/%m/%d"}, date(2024, 1, 15)),
        ("24/01/15", {"dateformat": "%d/%m/%y"}, date(2015, 1, 24)),
        ("3/25/2024|3/4/2024", {"dateformat": "%m/%d/%Y"}, date(2024, 3, 4)),
        ("10.2020", {"types": {"v": "VARCHAR"}}, "10.2020"),
        ("09.2020 10.2020", {"dateformat": "%m.%Y"}, date(2020, 10, 1)),
        ("2020.10", {"dateformat": "%Y.%m"}, date(2020, 10, 1)),
        ("19.5|45.000", {"decimal_separator": "."}, 45),
        ("3,5|1.250", {"thousands": "."}, 1250),
        ("250.1 250.10", {"types": {"v": "VARCHAR"}}, "250.10"),
        ("250.1 250.10", {"types": {"v": "DOUBLE"}}, 250.1),
    ],
)
def test_option_that_a_warning_names_decides(files: str, options: Any, last: Any) -> None:
    found, said = read(*map(column, files.split("|")), **options)
    assert (found[-1][1], said) == (last, "")


def test_equal_numbers_are_found_beyond_the_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(columns, "RETURNED_CELLS_MAX", 2)
    monkeypatch.setattr(readers, "BLOCK_BYTES", 20)
    assert "'3.1' and '3.10'" in read(column("1.1 2.1 3.1 4.1 5.1 6.1 7.1 8.1 3.10"))[1]


def test_equal_numbers_are_no_matter_for_arithmetic(capsys: pytest.CaptureFixture[str]) -> None:
    write("a.csv", column("2.5 2.50", ","))
    assert rows("SELECT sum(v), max(v * 2), count(k) FROM 'a.csv' WHERE v > 1") == [(5, 5, 2)]
    assert not capsys.readouterr().err
    for query in ("count(DISTINCT v) FROM a", "DISTINCT * FROM a", "1 FROM a JOIN a b USING (v)"):
        grid.sql(f"SELECT {query}", a="a.csv")
        assert "'2.5' and '2.50'" in capsys.readouterr().err, query


@pytest.mark.parametrize(
    ("folders", "use", "warning"),
    [
        ("0.5 2.5 10.0", "max(p)", "try_cast(p AS DOUBLE)"),
        ("1e-3 0.01 auto", "min(p)", "such as p=0.01"),
        ("9%3A30 10%3A00", "max(p)", "try_cast(p AS TIME)"),
        ("2024-01-05T09%3A30", "max(p)", "try_cast(p AS TIMESTAMP)"),
        ("01 1 2", "count(DISTINCT p)", "p=01 and p=1"),
        ("0.5 10.0", "max(try_cast(p AS DOUBLE)), count(DISTINCT p)", ""),
        ("01234 12345", "max(p)", ""),
        ("2024-01 2024-02", "max(p)", ""),
        ("01 12 NULL", "max(p)", ""),
    ],
)
def test_folder_names_that_sort_or_count_otherwise_are_told(
    folders: str, use: str, warning: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for at, name in enumerate(folders.split()):
        write(f"d/p={name}/a.csv", column(str(at)))
    grid.sql(f"SELECT {use} FROM 'd'")
    said = capsys.readouterr().err
    assert warning in said if warning else not said
