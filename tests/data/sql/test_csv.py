"""Tests that CSV files as people save them give the right rows, or a message with the remedy."""

from __future__ import annotations

import csv
import io
import random
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import grid
from grid.data.sql import convert, formats, readers, tables
from grid.data.sql.reading import csv_text
from grid.data.sql.sources import views
from grid.data.sql.table import Reader
from tests.data.sql.test_tables import rows, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]
CLEAN = [(1, "Zoë, B", 2.5), (2, 'a "b"', 10.0)]
TEXT = 'id,name,n\n1,"Zoë, B",2.5\n2,"a ""b""",10\n'


def read(*contents: str | bytes, **options: Any) -> tuple[list[tuple[Any, ...]], str]:
    """Return the rows of a table with these files, and all its warnings, without a query."""
    import pyarrow.parquet as pq

    paths = [f"{at}.csv" for at in range(len(contents))]
    for path, content in zip(paths, contents, strict=True):
        write(path, content)
    table = tables.resolve("t", paths, reader=Reader("csv", options))
    found = [row for file in table.files for row in pq.read_table(Path(file)).to_pylist()]
    said = "\n".join(each.text for each in table.remarks if each.when != "described")
    return [tuple(row.values()) for row in found], said


@pytest.mark.parametrize(
    ("content", "warning"),
    [
        (TEXT.replace("\n", "\r"), ""),
        (TEXT.encode("utf-16"), ""),
        (TEXT.encode("utf-16-be"), ""),
        (TEXT.encode("cp1252"), "encoding = 'windows-1252'"),
        (TEXT.replace('""b""', r"\"b\""), ""),
        (TEXT.replace('""b""', '"b"'), "stray quote"),
        (TEXT.replace("\n", ",\n"), ""),
        (TEXT.replace("5\n", "5,\n").replace("10\n", "10,\n"), ""),
        ("\n\n" + TEXT.replace("\n", "\n  \n\n"), ""),
        (TEXT + ",,\n,,\n", "keep_empty_rows"),
        (TEXT.replace("\n2", "\nid,name,n\n2"), "repeats its header"),
        ("Sales, all shops\n\n" + TEXT, "skip = 2"),
        ("Sales,,\n" + TEXT, "skip = 1"),
        ("Sales, all shops, 2024\n\n" + TEXT, "skip = 2"),
        (TEXT.partition("\n")[2], "read as data"),
        ('id, name, n\n1, "Zoë, B", 2.5\n2, a "b", 10\n', ""),
        ('Umsatz\nid;name;n\n1;Zoë, B;2,5\n2;a "b";10\n', "skip = 1"),
        ('1;Zoë, B;2,5\n2;a "b";10,0\n', "header = true"),
    ],
)
def test_file_saved_in_another_way_has_the_same_rows(content: str | bytes, warning: str) -> None:
    found, said = read(content)
    assert found == CLEAN
    assert warning in said if warning else not said


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        ("12/25/2023|3/4/2024", [date(2023, 12, 25), date(2024, 3, 4)]),
        ("03.04.24|25.12.99", [date(2024, 4, 3), date(1999, 12, 25)]),
        (
            "2023/12/25|25-Dec-2023|Dec 25, 2023|Monday, December 25th 2023",
            [date(2023, 12, 25)] * 4,
        ),
        ("1/13/24 12:05 AM|2024-01-02", [datetime(2024, 1, 13, 0, 5), datetime(2024, 1, 2)]),
        ("13/1/2024 1:02:03.5 pm", [datetime(2024, 1, 13, 13, 2, 3, 500000)]),
        (
            "Tue, 2 Jan 2024 10:00:00 +0100|2024-01-02 09:00 UTC|1/2/2024 4:00 EST|1/13/2024 0:00Z",
            [*[datetime(2024, 1, 2, 9, tzinfo=UTC)] * 3, datetime(2024, 1, 13, tzinfo=UTC)],
        ),
        ("9:05 PM|10:00:01", [time(21, 5), time(10, 0, 1)]),
        ("1,500|2,5|NA", [1.5, 2.5, None]),
        ("1,500|1,234,567", [1500, 1234567]),
        ("1.500|\u22121.234,5", [1500.0, -1234.5]),
        ("1\u00a0500|12", [1500, 12]),
        ("1.25|2,5", [1.25, 2.5]),
        *(
            (cells, cells.split("|"))
            for cells in (
                *("1,500|12", "01234|12", "1,5|01,5", "192.168.100.200", "1.2.10|1.13.10"),
                *("1/2/2024|3/4/2024", "13/1/2024|1/13/2024", "30/02/2024", "555 123 456"),
                *("2024-01-02 10:00|2024-01-02 10:00Z", "0.5|1234567890123456789", "1|true"),
            )
        ),
    ],
)
def test_column_has_one_type_however_its_rows_are_divided(
    cells: str, values: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = [f"x\t{cell}\n" for cell in cells.split("|")]
    expected = [("x", value) for value in values]
    assert read("k\tv\n" + "".join(lines))[0] == expected
    files = ["k\tv\n" + line for line in lines]
    assert read(*files[::-1])[0] == expected[::-1]
    monkeypatch.setattr(convert, "TASK_BYTES", 1000)
    assert read(*files)[0] == expected


@pytest.mark.parametrize("task_bytes", [1000, 1 << 20])
def test_files_differ_in_their_dialects_and_headers(
    monkeypatch: pytest.MonkeyPatch, task_bytes: int
) -> None:
    monkeypatch.setattr(convert, "TASK_BYTES", task_bytes)
    found, _ = read("Order ID,v\n1,NA\n", " V;orderid\n9,5;2\n".encode("utf-16"), "3,10.5\n")
    assert found == [(1, None), (2, 9.5), (3, 10.5)]


def test_files_of_text_whose_first_rows_all_differ_get_a_warning() -> None:
    assert "header = false" in read("Al,Oslo\nBo,Rome\n", "Cy,Bern\nDi,Riga\n")[1]


def test_other_dates_of_the_table_settle_the_order_of_day_and_month() -> None:
    assert read("a,b\n13/01/2024,01/02/2024\n") == ([(date(2024, 1, 13), date(2024, 2, 1))], "")


@pytest.mark.parametrize(
    ("content", "expected", "warning"),
    [
        (
            'a\tb\n1\t"Untitled\n2\tx\n3\t12" single\n',
            [(1, '"Untitled'), (2, "x"), (3, '12" single')],
            "stray quote",
        ),
        ('a\tb\n1\t"x\n2\ty\n', [(1, '"x'), (2, "y")], "stray quote"),
        ('a,b,c\n1,",5\n2,",6\n', [(1, ",5\n2,", 6)], "quote = ''"),
        ("land,2023,2024\nx,1,2\n", [("x", 1, 2)], "read as the header"),
        ("name,type\nname,text\n", [("name", "text")], "read as the header"),
        ("x,y\nx,z\nw,y\n", [("x", "y"), ("x", "z"), ("w", "y")], "read as data"),
        ("a,,\n1,2,3\n4,5,6\n", [(1, 2, 3), (4, 5, 6)], ""),
        ("tags\na|b\nc|d\n", [("a|b",), ("c|d",)], ""),
        ("k,n\nx,1\nTotal,1\n", [("x", 1), ("Total", 1)], "totals"),
        ("k;n\nx;1.500\n", [("x", 1.5)], "thousands = '.'"),
        ("n;price\n1.200;2,50\n950;3\n", [(1200, 2.5), (950, 3.0)], "as thousands separators"),
        ("n;price;x\n1.200;2,50;0.5\n", [(1.2, 2.5, 0.5)], "as decimal points"),
        ("id,tags\n1,a|b|c\n2,d|e|f\n", [(1, "a|b|c"), (2, "d|e|f")], ""),
        ("land,2020,2022,2025\nx,1,2,3\n", [("x", 1, 2, 3)], "read as the header"),
        ("size,10 kg\nS,1\n", [("S", 1)], "read as the header"),
        ("1,-\n2,3\n", [(1, "-"), (2, "3")], "read as data"),
        ("1,none\n2,3\n", [(2, 3)], "read as the header"),
        ("d,id\n12/25/2023,10-11-12\n", [(date(2023, 12, 25), "10-11-12")], "told apart"),
        ("version\n10.13.10\n", [(date(2010, 10, 13),)], "was read as dates"),
        ("a,b\ng1,x,1.5\ng2,y,2\n", [("g1", "x", 1.5), ("g2", "y", 2.0)], "the row's name"),
        ("born\n12/25/65\n", [(date(2065, 12, 25),)], "two-digit years"),
    ],
)
def test_doubtful_file_gets_a_warning(content: str, expected: list[Any], warning: str) -> None:
    found, said = read(content)
    assert found == expected
    assert warning in said if warning else not said


@pytest.mark.parametrize(
    ("content", "options", "expected"),
    [
        ("1,2\n3,4\n", {"header": True}, [(3, 4)]),
        ("x\ny\na||b\n", {"skip": 2, "sep": "||", "header": False}, [("a", "b")]),
        ("a,b\n007,1\n", {"types": {"A": "int", "b": "text"}}, [(7, "1")]),
        ("a;b\n1,5;1\n", {"types": ["DECIMAL(4,2)", "BOOLEAN"]}, [(Decimal("1.50"), True)]),
        ("1,x\n", {"columns": {"a": "DOUBLE", "b": "TEXT"}, "auto_detect": False}, [(1.0, "x")]),
        ("a\n1/2/2024 3:04\n", {"dateformat": "%d/%m/%Y"}, [(datetime(2024, 2, 1, 3, 4),)]),
        ("a\n1/13/2024\n", {"dateformat": "%d/%m/%Y"}, [("1/13/2024",)]),
        ("a,b\n20240102,5\n", {"dateformat": "%Y%m%d"}, [(date(2024, 1, 2), 5)]),
        ("a\n2024.02.01 03h\n", {"timestampformat": "%Y.%d.%m %Hh"}, [(datetime(2024, 1, 2, 3),)]),
        ("a;b\n1.500;1,500\n", {"decimal_separator": ","}, [(1500, 1.5)]),
        ("a;b\n1,500;1,5\n", {"thousands": ","}, [(1500, "1,5")]),
        ("a,b\n-,NA\n1,2\n", {"nullstr": ["-"]}, [(None, "NA"), (1, "2")]),
        ("a,b\n1,\n", {"all_varchar": True}, [("1", None)]),
        ("a\nЩи\n".encode("cp1251"), {"encoding": "cp1251"}, [("Щи",)]),
        ("a,b\n'x,~'y',\"\n", {"quote": "'", "escape": "~"}, [("x,'y", '"')]),
        ('a,b\n"x,y"\n', {"quote": ""}, [('"x', 'y"')]),
        ("a,b\n1\n,\n", {"null_padding": True, "keep_empty_rows": True}, [(1, None), (None, None)]),
        ("a,b\n1,2\n(1 row)\n", {"ignore_errors": True}, [(1, 2)]),
    ],
)
def test_option_overrides_a_guess(content: str, options: Any, expected: list[Any]) -> None:
    assert read(content, **options)[0] == expected


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("heder = true", "no option heder. Did you mean header"),
        ("skip = -1", "skip of read_csv is -1"),
        ("encoding = 'rot13'", "Give an encoding"),
        ("encoding = 'ascii'", "it is not ascii near"),
        ("dateformat = 'DD/MM/YYYY'", "such as '%d/%m/%Y'"),
        ("types = {'nme': 'INT'}", "names the column nme"),
        ("types = {'n': 'BLOB'}", "can't be read as BLOB"),
        ("types = {'n': 'BIGINT'}", r"n can't be BIGINT, because it has '2.5' \(a.csv, row 1\)"),
        ("names = ['a', 'b', 'c', 'd']", "4 columns are named"),
    ],
)
def test_wrong_option_is_refused(options: str, said: str) -> None:
    write("a.csv", TEXT)
    with pytest.raises(grid.SqlError, match=said):
        grid.sql(f"FROM read_csv('a.csv', {options})")


@pytest.mark.parametrize("encoding", ["utf-16-be", "utf-16-le", "utf-32-be", "utf-32-le"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_wide_encoding_is_read_in_either_byte_order(encoding: str, mark: str) -> None:
    content = (mark + TEXT).encode(encoding)
    for options in ({}, {"encoding": encoding}, {"encoding": encoding[:6]}):
        assert read(content, **options) == (CLEAN, "")


@pytest.mark.parametrize("word", ["é", "½", "°C", "ñandú", "straße", "“x”", "€", "São"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
def test_short_file_keeps_its_letters(word: str, encoding: str) -> None:
    found, said = read(f"a\n{word}".encode(encoding))
    assert found == [(word,)]
    assert ("Windows-1252" in said) == (encoding == "cp1252")


def test_late_accents_of_joined_files_keep_their_letters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "BLOCK_BYTES", 1000)
    found, said = read(b"a,n\n" + b"x,1\n" * 5000 + "Zoë,2\n".encode() + b"K\xf6ln,3\n")
    assert found[-2:] == [("Zoë", 2), ("Köln", 3)]
    assert "Windows-1252: 'Köln,3'" in said


@pytest.mark.parametrize(
    ("text", "encoding"), [("a,b\n東京、大阪,1\n", "shift-jis"), ("Щи,b\nЩи,1\n", "utf-16-le")]
)
def test_file_that_fits_no_encoding_needs_it_named(text: str, encoding: str) -> None:
    with pytest.raises(grid.SqlError, match="name its encoding with an option"):
        read(text.encode(encoding))
    assert read(text.encode(encoding), encoding=encoding)[0] == [(text.split()[1][:-2], 1)]


@pytest.mark.parametrize("delim", [" ", "\t", ",", ";"])
@pytest.mark.parametrize("width", [1, 2, 3])
@pytest.mark.parametrize("first", [7, None])
def test_row_names_from_r_are_the_first_column(delim: str, width: int, first: int | None) -> None:
    lines = [
        ['"a"', '"b"', '"c"'][:width],
        ['"g 1"', *[str(first or "NA")] * width],
        ['"g2"', *["5"] * width],
    ]
    write("a.csv", "".join(delim.join(line) + "\n" for line in lines))
    table = grid.sql("FROM 'a.csv'").to_arrow()
    assert table.column_names == ["column0", *"abc"[:width]]
    assert (table["column0"].to_pylist(), table["a"].to_pylist()) == (["g 1", "g2"], [first, 5])


def test_decimal_commas_without_quotes_are_not_taken_for_row_names() -> None:
    content = "name,price\napple,1,50\npear,2,25\n"
    with pytest.raises(grid.SqlError, match="skip = 1, header = false, names"):
        read(content)
    assert read(content.replace(",", "\t")) == ([("apple", 1, 50), ("pear", 2, 25)], "")


def test_title_above_text_is_not_taken_for_a_short_header() -> None:
    with pytest.raises(grid.SqlError, match="skip = N to leave out a title"):
        read("Staff\nname,city\nAl,Oslo\n")


@pytest.mark.parametrize("header", [",0", ",0,1", ",0,1,2"])
def test_header_of_an_unnamed_frame_is_no_row(header: str) -> None:
    width = header.count(",")
    found = read(f"{header}\n0{',5' * width}\n1{',6' * width}\n")
    assert found == ([(0, *[5] * width), (1, *[6] * width)], "")


@pytest.mark.parametrize(
    "content",
    [
        "# sweep\n\n# of May\n" + TEXT,
        "# by Al, Bo, Cy\n" + TEXT,
        "# note\n" * 300 + TEXT,
        TEXT.replace("\n2", '\n# rerun,"soon" or later,or not,at all\n# 12" wide\n2') + "# end",
    ],
)
@pytest.mark.parametrize("options", [{}, {"comment": "#"}])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_comment_lines_are_left_out(content: str, options: Any, end: str) -> None:
    assert read(content.replace("\n", end), **options) == (CLEAN, "")


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("#,name\n1,Al\n", [(1, "Al")]),
        ("## v4\n#CHROM\tPOS\nchr1\t5\n", [("chr1", 5)]),
        ("colour,n\n#f00,1\n#0f0,2\n", [("#f00", 1), ("#0f0", 2)]),
        ('k,n\n"#a",1\n#N/A,2\n"b\n#c,3\n# d",4\n', [("#a", 1), ("#N/A", 2), ("b\n#c,3\n# d", 4)]),
    ],
)
def test_hash_that_begins_no_comment_is_kept(content: str, expected: list[Any]) -> None:
    assert read(content)[0] == expected


@pytest.mark.parametrize("task_bytes", [500, 1 << 20])
def test_line_that_may_be_data_or_a_comment_is_refused(
    monkeypatch: pytest.MonkeyPatch, task_bytes: int
) -> None:
    monkeypatch.setattr(convert, "TASK_BYTES", task_bytes)
    content = "run,loss\n" + "a,1\n" * 300 + "#b,9\nc #2,2\n"
    with pytest.raises(grid.SqlError, match=r"'#b,9' may be a comment .* comment = '#'"):
        read(content)
    assert read(content, comment="#")[0][299:] == [("a", 1), ("c #2", 2)]
    assert read(content, comment="")[0][300:] == [("#b", 9), ("c #2", 2)]
    assert read(content.replace("#b", "%b"), comment="%")[0][300:] == [("c #2", 2)]


def test_text_that_we_write_is_not_taken_for_a_comment() -> None:
    table = grid.sql("FROM (VALUES ('a', '#1'), ('#b', '#2'))").to_arrow()
    formats.write_csv(table.to_reader(), out := io.BytesIO())
    assert read(out.getvalue())[0] == [("a", "#1"), ("#b", "#2")]


def test_quoted_comma_stays_as_spelled_unless_the_query_computes_with_it() -> None:
    write("a.csv", 'id,v\n1,"1,5"\n2,"3,10"\n')
    assert rows("FROM 'a.csv' ORDER BY id") == [(1, "1,5"), (2, "3,10")]
    assert rows("SELECT v, sum(id) FROM 'a.csv' WHERE id = 2 GROUP BY v") == [("3,10", 2)]
    assert rows("SELECT sum(p) FROM (SELECT v AS p FROM 'a.csv')") == [(4.6,)]
    assert rows("SELECT v::TEXT FROM 'a.csv' WHERE id = 2") == [("3,10",)]
    assert rows("SELECT id FROM 'a.csv' WHERE v > 2") == [(2,)]
    with pytest.raises(grid.SqlError, match=r"how to sort.*the column v"):
        grid.sql("FROM 'a.csv' ORDER BY v")
    numbers = "SELECT v FROM read_csv('a.csv', decimal_separator = ',') ORDER BY v"
    assert rows(numbers) == [(1.5,), (3.1,)]


def test_warning_is_printed_only_if_the_query_depends_on_the_guess(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write("a.csv", "k,day,n,zip\nx,1/2/2024,9,01234\ny,3/4/2024,10,12345\nz,,?,12345\n")
    for query, said in {
        "SELECT count(*), count(n), max(k), max(zip) FROM 'a.csv' WHERE n <> '?'": "",
        "SELECT count(day) FROM 'a.csv'": "'1/2/2024' (a.csv, row 1). Write read_csv(…, dateformat",
        "SELECT max(N) FROM 'a.csv'": "warning: the column n is text, because it has '?' (a.csv, row 3)",
        "SELECT n AS m FROM 'a.csv' ORDER BY 1": "nullstr = '?'",
    }.items():
        grid.sql(query)
        printed = capsys.readouterr().err
        assert said in printed if said else not printed
    for query in (
        "SELECT max(k), sum(n) FROM 'a.csv'",
        "SELECT count(k), max(n::INT) FROM 'a.csv'",
    ):
        with pytest.raises(
            grid.SqlError, match=r"column n is text.*'\?' \(a.csv, row 3\)"
        ) as error:
            grid.sql(query)
        assert "column k" not in str(error.value)


@pytest.mark.parametrize("cell", [" Köln", "Ko\u0308ln", "Bad\u00a0Ems"])
def test_text_with_invisible_differences_gets_a_warning_where_it_is_matched(
    cell: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write("a.csv", f"k,city\n1,Köln\n2,{cell}\n")
    assert rows("SELECT city FROM 'a.csv' WHERE k = 2") == [(cell,)]
    assert not capsys.readouterr().err
    grid.sql("SELECT city, count(*) FROM 'a.csv' GROUP BY 1")
    assert "(a.csv, row 2), so texts that look equal may differ" in capsys.readouterr().err


SPELLED = "d;t;n;m\n12/25/2023;25.12.2023 14:30;1.234,56;1,234,567\n"


@pytest.mark.parametrize(
    ("query", "expected", "is_warned"),
    [
        (
            "SELECT to_date(d, '%m/%d/%Y'), hour::INT, replace(replace(n, '.', ''), ',', '.')::DOUBLE,"
            " m + 1 FROM (SELECT *, date_part('hour', to_timestamp(t, '%d.%m.%Y %H:%M')) AS hour"
            " FROM a)",
            (date(2023, 12, 25), 14, 1234.56, 1234568),
            False,
        ),
        ("SELECT substr(D, 7), n FROM a WHERE t LIKE '25.%' AND d <> ''", ("2023", 1234.56), True),
        ("SELECT n FROM a WHERE d = '12/25/2023' AND t > '2023-12-01'", (1234.56,), True),
        (
            "WITH b(v) AS (SELECT coalesce(n, m) FROM a) SELECT left(max(v)::TEXT, 3) FROM b",
            ("1.2",),
            True,
        ),
        ("SELECT round(sum(n)) || '!' FROM a WHERE d <> ''", ("1235.0!",), False),
    ],
)
def test_column_stays_text_for_a_query_that_treats_it_as_text(
    query: str, expected: tuple[Any, ...], is_warned: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    write("a.csv", SPELLED)
    assert rows(query, a="a.csv") == [expected]
    assert ("is kept as text" in capsys.readouterr().err) == is_warned


def test_column_of_a_view_stays_text_for_the_query_that_uses_the_view(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write("a.csv", SPELLED)
    view = views.View("SELECT n AS price, d FROM a", {"a": ["a.csv"]})
    monkeypatch.setattr(views.Views, "get", lambda self, name: view)
    assert rows("SELECT replace(price, '.', ''), d FROM v") == [("1234,56", date(2023, 12, 25))]


def test_cell_is_found_among_small_files_that_are_typed_together() -> None:
    found, said = read(*(f"k,n\nx,1\nx,{cell}\n" for cell in ("2", "3", "?", "4")))
    assert [n for _, n in found] == [*"12131?14"]
    assert "'?' (2.csv, row 2)" in said


def test_describe_prints_a_call_that_reads_the_same_rows(
    capsys: pytest.CaptureFixture[str],
) -> None:
    write("a.csv", "Köln\n\nday;at;n\n25.12.23;1/13/2024 1:00 PM;1.234,5\n".encode("cp1252"))
    assert [len(row) for row in rows("DESCRIBE 'a.csv'")] == [3] * 3
    call = capsys.readouterr().err.partition("was read as: ")[2].strip()
    assert "dateformat = {'day': '%d.%m.%y', 'at': '%m/%d/%Y'}" in call
    assert rows(f"FROM {call}") == [(date(2023, 12, 25), datetime(2024, 1, 13, 13), 1234.5)]
    assert not capsys.readouterr().err


def test_empty_column_can_be_summed_and_compared() -> None:
    write("a.csv", "id,v\n1,\n")
    assert rows("SELECT sum(v), avg(v), max(v > 1), max(v = 'x') FROM 'a.csv'") == [(None,) * 4]


@pytest.mark.parametrize("seed", range(8))
def test_values_survive_any_division_into_blocks_and_tasks(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    chance = random.Random(seed)
    monkeypatch.setattr(readers, "BLOCK_BYTES", chance.randrange(5, 200))
    monkeypatch.setattr(convert, "TASK_BYTES", chance.choice([500, 1 << 20]))
    marks = ["a", "é", ",", '"', " ", *chance.choice([[], ["\n", "\r\n", "\\"]])]
    expected = [
        (n, *("".join(chance.choices(marks, k=6)) + "z" for _ in range(2))) for n in range(60)
    ]
    out = io.StringIO()
    end = chance.choice(["\n", "\r\n"])
    csv.writer(out, lineterminator=end).writerows([("n", "a", "b"), *expected])
    assert read(out.getvalue().encode(chance.choice(["utf-8", "utf-16"])))[0] == expected


@pytest.mark.parametrize("before", [0, 9, 30])
@pytest.mark.parametrize("filler", ["x", "\n"])
def test_limit_of_a_row_holds_wherever_the_row_is(
    monkeypatch: pytest.MonkeyPatch, before: int, filler: str
) -> None:
    monkeypatch.setattr(readers, "BLOCK_BYTES", 50)
    monkeypatch.setattr(csv_text, "ROW_BYTES_MAX", 200)
    start = "a,b\n" + "1,y\n" * before
    assert len(read(f'{start}2,"{filler * 195}"\n3,z\n')[0]) == before + 2
    with pytest.raises(grid.SqlError, match="longer than the limit"):
        read(f'{start}2,"{filler * 196}"\n3,z\n')
