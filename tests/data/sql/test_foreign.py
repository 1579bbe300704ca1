"""Tests the warnings about rows, columns and files that don't seem to belong to their table."""

from __future__ import annotations

import random

import pytest
from pyarrow import csv

import grid
from grid.data.sql import convert, tables
from grid.data.sql.arrow import pa, pq
from tests.data.sql.test_csv import read
from tests.data.sql.test_excel import save
from tests.data.sql.test_tables import rows, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]
AMOUNTS = random.Random(1).choices(range(1, 900), k=3000)
LONG = "".join(f"shop {at},{amount}\n" for at, amount in enumerate(AMOUNTS))


def lines(text: str) -> str:
    return text.replace("/", "\n") + "\n"


def said_of(path: str) -> str:
    return "\n".join(r.text for r in tables.resolve("t", path).remarks if r.when != "described")


@pytest.mark.parametrize(
    ("content", "row"),
    [
        ("k,n/Yhteensä,30/East,10/West,20", "Yhteensä, 30"),
        ("k,n/a,10/b,20/c,30/合計,60", "合計, 60"),
        ("k,n/a,17/Итого,63/b,41/c,5", "Итого, 63"),
        ("k;n/Bonn;10/Jena;20/Gesamtergebnis;30", "Gesamtergebnis, 30"),
        ("k;n/Kraków;10/Warszawa;25/Razem;35", "Razem, 35"),
        ("k,n/Kobe,100/Nara,300/合計,400", "合計, 400"),
        ("k,n/a,1/b,2/,3", ", 3"),
        ("k,n/Total,3/a,1/b,2", "Total, 3"),
        ("id,n/1,10/2,20/Razem,30", "Razem, 30"),
        ("k;n/a;1.200,50/b;99,95/c;7/Insgesamt;1.307,45", "Insgesamt, 1.307,45"),
        ('k,n/a,"$1,200.10"/b,($50.20)/c,$7.00/All,"$1,156.90"', "All, $1,156.90"),
        ("k,n,price,sum/a,3,2.5,7.5/b,14,1.5,21/c,2,4,8/Toplam,19,2.67,36.5", "Toplam"),
        ("k,n/a,12/b,30/Nord,42/c,7/d,11/Süd,18", "Nord, 42"),
        ("k,n/a,12/b,30/Nord,42/e,5/Ost,5/c,7/d,11/Süd,18/Alle,65", "Nord, 42"),
        ("k,n/Nord,42/a,12/b,30/Süd,18/c,7/d,11", "Süd, 18"),
        pytest.param(f"k,n/{LONG}Celkem,{sum(AMOUNTS)}", "Celkem", id="long, last"),
        pytest.param(f"k,n/Celkem,{sum(AMOUNTS)}/{LONG}", "Celkem", id="long, first"),
    ],
)
def test_total_is_named_in_any_place_and_language(content: str, row: str) -> None:
    assert f"may hold totals, but was read as data: '{row}" in read(lines(content))[1]


@pytest.mark.parametrize(
    ("content", "row"),
    [
        ("Progress,Q1/Progress,How old are you?/{a},{b}/100,9/100,34", "Progress, How old"),
        ("city,temp/,°C/Oslo,3.5/Rome,17", ", °C"),
        ("k,n,m/a,1,7/b,5,2/Schlüssel,Zahl,Menge/c,9,4/d,2,2", "Schlüssel"),
        ("name,city/Ann,Oslo/NAME,CITY/Bob,Rome", "NAME, CITY"),
        ('k,n/a,1/"k","n"/b,5', "k, n"),
        ("n/1/5/n/7", "n"),
    ],
)
def test_further_header_is_named(content: str, row: str) -> None:
    assert f"may be a further header, but was read as data: '{row}" in read(lines(content))[1]


@pytest.mark.parametrize(
    "content",
    [
        "k,n/a,1/b,2/c,3",
        "k,n/a,3/b,1/c,2",
        "k,n/a,1/b,2/c,3/d,6",
        "k,n,m/a,1,10/b,2,20/c,3,30",
        "k,n,m/a,10,100/b,20,200/c,30,300",
        "k,n/pear,10/apple,20/cherry,30",
        "k,age/Ann,25/Bob,30/Cy,55",
        "id,n/1,17/2,63/3,41/4,5",
        "k,n/a,50/b,50/c,0",
        "k,n/a,100/b,-100/c,40/d,-40",
        "n/1/2/3/5/8/13/21/34/55",
        "k,n/a,30/b,-25/c,12/d,28/e,-21",
        "k,n,m/a,NA,NaN/b,1,4/c,7,2",
        pytest.param(f"k,n/{LONG}", id="long"),
        pytest.param("k,n/" + "/".join(f"w{n},{10**7 // n**2}" for n in range(1, 2000)), id="Zipf"),
    ],
)
def test_clean_file_gets_no_warning(content: str) -> None:
    assert read(lines(content))[1] == ""


def test_total_is_found_in_a_later_file_and_in_the_last_chunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    content = f"k,n\n{LONG}Σ,{sum(AMOUNTS)}\n"
    assert "1.csv has a row that may hold totals" in read("k,n\nx,1\n", content)[1]
    monkeypatch.setattr(convert, "TASK_BYTES", len(content) // 2 + 100)
    assert "'Σ, " in read(content)[1]


def test_workbook_with_units_and_subtotals() -> None:
    body = [["a", 1.1], ["b", 12.2], ["北", 13.3], ["c", 7], ["d", 11], ["南", 18]]
    save("a.xlsx", S=[["k", "n"], [None, "kg"], *body])
    assert "header, but was read as data: ', kg'" in said_of("a.xlsx")
    assert "'北, 13.3'" in said_of("a.xlsx")


@pytest.mark.parametrize("name", ["a.csv~", "a.csv.1", "a (1).csv", "Kopie von a.csv", "old/a.csv"])
def test_backup_is_named_and_still_read(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    write("d/a.csv", "n,m\n1,2\n3,4\n")
    write(f"d/{name}", "n,m\n1,2\n")
    assert rows("SELECT count(*) FROM 'd'") == [(3,)]
    assert f"d/{name} repeats rows of d/a.csv" in capsys.readouterr().err


def test_copies_under_other_names_and_in_other_formats() -> None:
    write("d/march.csv", f"k,n\n{LONG}")
    write("d/tmp8271.csv", f"k,n\n{LONG}")
    save("x/a.xlsx", S=[["k", "n"], ["a", 1], ["b", 5]])
    save("x/a_v2.xlsx", S=[["k", "n"], ["a", 1], ["b", 6]])
    write("p/_SUCCESS", "")
    pq.write_table(pa.table({"n": [1, 5, 7]}), "p/a.parquet")
    pq.write_table(pa.table({"n": [1, 5]}), "p/a.parquet.orig")
    assert ["may be a backup" in said_of(folder) for folder in "dxp"] == [True] * 3


def test_similar_files_are_no_backups() -> None:
    write("d/a.csv", "n,m\n1,2\n")
    write("d/a_2.csv", "n,m\n3,4\n")
    write("d/b.csv", "n,m\n1,2\n")
    for year in (2023, 2024):
        write(f"h/year={year}/a.csv", f"k,n\n{LONG}")
    assert said_of("d") == said_of("h") == ""


@pytest.mark.parametrize("task_bytes", [1, convert.TASK_BYTES])
def test_renamed_column_is_refused_if_the_query_uses_it(
    task_bytes: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(convert, "TASK_BYTES", task_bytes)
    write("d/1.csv", "id,unit price\n1,10\n")
    write("d/2.csv", "ID,Unit_Price\n3,30\n")
    assert rows("SELECT sum(id) FROM 'd'") == [(4,)]
    assert rows("""SELECT sum("unit price") FROM read_csv('d', union_by_name = true)""") == [(10,)]
    assert capsys.readouterr().err == ""
    with pytest.raises(grid.SqlError, match=r"2\.csv lacks the column unit price of 1\.csv"):
        rows("""SELECT sum("unit price") FROM 'd'""")


def test_key_of_json_may_be_optional_but_not_renamed() -> None:
    write("d/1.json", '{"id": 1, "cost": 2}')
    write("d/2.json", '{"id": 2}')
    assert said_of("d") == ""
    write("d/3.json", '{"id": 3, "price": 2}')
    assert "3.json lacks the column cost" in said_of("d")


def write_table(path: str, **columns: list[int]) -> None:
    write(path, "")
    (csv.write_csv if path.endswith(".csv") else pq.write_table)(pa.table(columns), path)


USES = [
    "SELECT sum(COST) FROM {t}",
    "SELECT * FROM {t}",
    "SELECT * FROM {t} LIMIT 1",
    "SELECT count(*) FROM {t} WHERE cost = 5",
    "SELECT count(*) FROM {t} WHERE cost IS NULL",
    "SELECT id FROM {t} ORDER BY cost",
    "SELECT count(*) FROM {t} JOIN (SELECT 5 AS cost) USING (cost)",
    "SELECT count(*) FROM {t} NATURAL JOIN (SELECT 5 AS cost)",
    "SELECT count(*) FROM (SELECT DISTINCT * FROM {t})",
    "SELECT (SELECT max(cost) FROM {t})",
    "WITH w AS (SELECT * FROM {t} LIMIT 1) SELECT a.id, b.id FROM w a, w b",
]
OTHER_QUERIES = [
    "SELECT sum(id) AS cost FROM {t}",
    "SELECT sum(id) FROM (SELECT * FROM {t})",
    "SELECT * EXCLUDE (cost) FROM {t} ORDER BY id DESC LIMIT 1",
    "SELECT sum(id * o.cost) FROM {t}, (SELECT 1 AS cost) o",
]


@pytest.mark.parametrize("kind", ["csv", "parquet"])
@pytest.mark.parametrize("place", ["first", "last", "folder"])
@pytest.mark.parametrize("task_bytes", [1, convert.TASK_BYTES])
def test_column_of_some_files_is_refused_only_if_it_is_used(
    kind: str,
    place: str,
    task_bytes: int,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(convert, "TASK_BYTES", task_bytes)
    write_table(f"d/b.{kind}", ID=[3])
    if place == "folder":
        write_table(f"d/cost=5/a.{kind}", id=[0])
    else:
        write_table(f"d/{'a' if place == 'first' else 'c'}.{kind}", id=[0], cost=[5])
    for query in USES:
        with pytest.raises(grid.SqlError, match=rf"b\.{kind} .*lacks .*cost.*read_{kind}"):
            rows(query.format(t="'d'"))
    for query in OTHER_QUERIES:
        assert rows(query.format(t="'d'")) == [(3,)]
    assert rows(f"SELECT sum(cost) FROM read_{kind}('d', union_by_name = true)") == [(5,)]
    assert capsys.readouterr().err == ""
    assert "cost" in str(rows("DESCRIBE SELECT * FROM 'd'"))


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_null_partition_and_stored_partition_are_not_missing(kind: str) -> None:
    write_table(f"d/year=2024/a.{kind}", n=[1], year=[2024])
    write_table(f"d/year=__HIVE_DEFAULT_PARTITION__/a.{kind}", n=[2])
    assert rows("SELECT sum(n), sum(year) FROM 'd'") == [(3, 2024)]


def test_parquet_file_without_rows_may_lack_a_column() -> None:
    write_table("d/a.parquet", id=[1], cost=[5])
    write_table("d/b.parquet", id=[])
    assert rows("SELECT sum(cost) FROM 'd'") == [(5,)]


def test_space_makes_another_column_in_parquet() -> None:
    write_table("d/a.parquet", cost=[5])
    write_table("d/b.parquet", **{"cost ": [7]})
    with pytest.raises(grid.SqlError, match="lacks the column cost"):
        rows("SELECT sum(cost) FROM 'd'")


def write_items(*items: object, kinds: tuple[object, ...] = (None, None)) -> None:
    write("d/_SUCCESS", "")
    for name, item, kind in zip("ab", items, kinds, strict=True):
        pq.write_table(pa.table({"id": [1], "item": pa.array([item], kind)}), f"d/{name}.parquet")


OLD, NEW = {"n": 1, "price": 2}, {"n": 1, "cost": 10}
MAPS = tuple(pa.map_(pa.string(), pa.scalar(each).type) for each in (OLD, NEW))


@pytest.mark.parametrize(
    ("items", "kinds", "value", "path"),
    [
        ((OLD, NEW), (None, None), "item.price", "item"),
        ((OLD, NEW), (None, None), "item['price']", "item"),
        (([OLD], [NEW]), (None, None), "item[1].price", "item"),
        (({"part": [OLD]}, {"part": [NEW]}), (None, None), "item.part[1].price", "item.part"),
        (([("k", OLD)], [("k", NEW)]), MAPS, "item['k'].price", "item"),
    ],
)
def test_nested_field_of_some_parquet_files_is_refused(
    items: tuple[object, ...],
    kinds: tuple[object, ...],
    value: str,
    path: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    write_items(*items, kinds=kinds)
    error = f"d/b.parquet lacks the column {path}.price of d/a.parquet"
    for item in (f"sum({value})", "item", "*"):
        with pytest.raises(grid.SqlError, match=error):
            rows(f"SELECT {item} FROM 'd'")
    rows(f"SELECT sum({value.replace('price', 'n')}), sum(id) FROM 'd'")
    assert rows(f"SELECT sum({value}) FROM read_parquet('d', union_by_name = true)") == [(2,)]
    assert capsys.readouterr().err == ""


def test_nested_fields_agree_in_any_order_and_case(capsys: pytest.CaptureFixture[str]) -> None:
    write_items(OLD, {"Price": 10, "n": 1})
    assert rows("SELECT sum(item.price) FROM 'd'") == [(12,)]
    assert capsys.readouterr().err == ""
