"""Tests SQL queries on common kinds of table, the formats of results, and the error messages."""

from __future__ import annotations

import bz2
import datetime
import gzip
import lzma
from pathlib import Path
from typing import Any

import pytest

import grid
from grid.data.sql import REQUIREMENTS, convert, readers, text
from grid.data.sql.engine import local
from grid.packing import implied
from grid.packing.packages.resolver import name_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]


def write(path: str, content: Any, **options: Any) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    Path(path).parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, dict):
        pq.write_table(pa.table(content), Path(path).absolute(), **options)
    else:
        Path(path).write_bytes(content.encode() if isinstance(content, str) else content)


def rows(query: str, **tables: Any) -> list[tuple[Any, ...]]:
    return list(grid.sql(query, **tables))


FILES = {
    "a.csv": b"\xef\xbb\xbfId;Name\r\n1;x\r\n2;\r\n",
    "excel.csv": b"sep=;\r\nId;Name\r\n1;x\r\n2;\r\n",
    "tie.csv": b"Id;Name;a,b,c\n1;x;1,5\n2;;\n",
    "a.tsv.gz": gzip.compress(b"Id\tName\n1\tx\n") + gzip.compress(b"2\t"),
    "a.csv.xz": lzma.compress(b'"Id","Name"\n1,"x"\n2,\n'),
    "a.jsonl.bz2": bz2.compress(b'{"Id":1,"Name":"x"}\n{"Id":2}\n'),
    "a.json": b'[\n{"Id":1,\n"Name":"x"},{"Id":2}]',
    "_it's [1] 100% #ü?.PARQUET": {"Id": [1, 2], "Name": ["x", None]},
    "no suffix": {"Id": [1, 2], "Name": ["x", None]},
}


@pytest.mark.parametrize("name", FILES)
def test_file_is_read_whatever_its_name_and_case(name: str) -> None:
    write(name, FILES[name])
    result = grid.sql(
        """SELECT ID, MAX(name) AS Last, Sum("Id") FROM '{}' GROUP BY id ORDER BY LAST""".format(
            name.replace("'", "''")
        )
    )
    assert (result.schema.names, list(result)) == (
        ["Id", "Last", "sum(Id)"],
        [(1, "x", 1), (2, None, 2)],
    )


@pytest.mark.parametrize("suffix", ["parquet", "csv"])
def test_folder_that_spark_wrote(suffix: str) -> None:
    places = [
        "Year=2023/city=S%C3%A3o%2FPaulo",
        "Year=2024/city=New York",
        "Year=__HIVE_DEFAULT_PARTITION__/city=x",
        "_temporary",
    ]
    for n, place in enumerate(places):
        write(f"t/{place}/part.{suffix}", {"n": [n]} if suffix == "parquet" else f"n\n{n}\n")
    write("t/_SUCCESS", "")
    assert rows("SELECT * FROM 't' ORDER BY n") == [
        (0, 2023, "São/Paulo"),
        (1, 2024, "New York"),
        (2, None, "x"),
    ]
    assert rows(
        "SELECT n FROM t WHERE year = 2024 OR city = 'São/Paulo' ORDER BY n", t=f"t/**/*.{suffix}"
    ) == [(0,), (1,)]
    assert rows("SELECT n FROM 't/' WHERE year = 1999") == []


def test_files_are_matched_by_column_names() -> None:
    for name, content in {
        "1.csv": "a,b\n1,2\n",
        "2.csv": "b,c,a\n3.5,x,4\n",
        "3.csv": "",
        "4.csv": "a,b\n",
    }.items():
        write(name, content)
    write("1.parquet", {"a": [1], "b": [2]})
    write("2.parquet", {"b": [3.5], "c": ["x"], "a": [4]})
    for kind in ("csv", "parquet"):
        table = f"read_{kind}('*.{kind}', union_by_name = true)"
        assert rows(f"SELECT * FROM {table} ORDER BY a") == [(1, 2.0, None), (4, 3.5, "x")]
    assert rows("SELECT count(*), max(a) FROM '4.csv'") == [(0, None)]


def test_types_follow_from_all_rows_of_a_file_that_is_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(convert, "TASK_BYTES", 700)
    monkeypatch.setattr(readers, "BLOCK_BYTES", 200)
    write(
        "a.csv",
        "n,zip,day,late\n" + "1,12345,2024-01-02,\n" * 99 + "0.5,01234,2024-01-03 04:00:00,true\n",
    )
    last = datetime.datetime(2024, 1, 3, 4)
    assert rows("SELECT sum(n), min(zip), max(day), bool_or(late) FROM 'a.csv'") == [
        (99.5, "01234", last, True)
    ]
    assert rows("SELECT count(*) * 2 FROM 'a.csv'") == [(200,)]
    for query in (
        "SELECT DISTINCT ON (n) * FROM 'a.csv'",
        "SELECT t.* FROM 'a.csv' t LIMIT 2",
        "FROM 'a.csv' LIMIT 2",
    ):
        assert list(map(len, rows(query))) == [4, 4]
    write("a.json", '{"n":1,"o":{"A":1},"e":{}}\n' * 99 + '{"n":0.5,"o":{"b":"x"}}\n')
    assert rows("SELECT sum(n), sum(o.a), max(o.b) FROM 'a.json'") == [(99.5, 99, "x")]
    write("quoted.csv", "n,note\n" + ('1,"' + "2,like a row\n" * 9 + '3,end"\n') * 20)
    assert rows("SELECT sum(n), count(DISTINCT note) FROM 'quoted.csv'") == [(20, 1)]


def test_numbers_among_spaces_and_words_for_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "BLOCK_BYTES", 100)
    write("a.csv", "n,region,phone\n" + " 9,NA,+4917612345\nNA,NA,\n" * 9 + "10.5,NA,\n")
    assert rows("SELECT max(n), count(n), max(region), max(phone) FROM 'a.csv'") == [
        (10.5, 10, "NA", "+4917612345")
    ]


def test_nan_beside_one_other_value_stays_nan() -> None:
    write("a.parquet", {"x": [1.0, float("nan")]})
    assert str(rows("SELECT x FROM 'a.parquet' ORDER BY x")) == "[(1.0,), (nan,)]"


def test_sum_of_a_column_goes_beyond_64_bits() -> None:
    for name in "ab":
        write(f"{name}.parquet", {"Ns": [1 << 62, 1], "n": [1, 2]})
    result = grid.sql("SELECT sum(t.ns), sum(n) / 4 FROM '*.parquet' t")
    assert list(result) == [((1 << 63) + 2, 1)]


@pytest.mark.parametrize(
    ("contents", "said"),
    [
        (['a,b\n1,"x\n2,y\n'], 'never closed: "x'),
        ([b"PK\x03\x04"], "is a ZIP archive"),
    ],
)
def test_files_that_would_be_misread_are_refused(contents: list[Any], said: str) -> None:
    for number, content in enumerate(contents):
        write(f"t/{number}", content)
    with pytest.raises(grid.SqlError, match=said):
        grid.sql("FROM 't'")


@pytest.mark.parametrize("later_rows", [5, 2000])
def test_open_quote_in_an_unread_column_of_a_large_file_is_refused(
    monkeypatch: pytest.MonkeyPatch, later_rows: int
) -> None:
    monkeypatch.setattr("grid.data.sql.convert.TASK_BYTES", 2000)
    monkeypatch.setattr("grid.data.sql.readers.BLOCK_BYTES", 1000)
    write("t.csv", "a,b\n" + "1,x\n" * 900 + '2,"y\n' + "3,z\n" * later_rows)
    with pytest.raises(grid.SqlError, match="never closed"):
        grid.sql("SELECT sum(a) FROM 't.csv'")


def test_of_a_distant_file_only_what_is_read_is_fetched(
    monkeypatch: pytest.MonkeyPatch, here: Path
) -> None:
    for name, value in {
        "WHOLE_BYTES_MAX": 99,
        "GAP_BYTES_MAX": 0,
        "is_at_hand": lambda extent: False,
    }.items():
        monkeypatch.setattr(local, name, value)
    columns = {
        "n": range(900),
        "unread": [f"secret{n % 3}" for n in range(900)],
        "o": [{"x": n} for n in range(900)],
    }
    options = {
        "write_page_index": True,
        "compression": "none",
        "bloom_filter_options": {"n": {"ndv": 100}},
    }
    write("a.parquet", columns, row_group_size=100, **options)
    assert rows("SELECT sum(o.x) FROM 'a.parquet' WHERE n IN (5, 450, 899)") == [(1354,)]
    (file,) = grid.files(here / "a.parquet")
    assert b"secret1" in file.read_bytes()
    assert (
        b"secret1"
        not in Path(local.parquet(file, here, (0, file.size), "projection=[n]")).read_bytes()
    )


def test_field_of_a_struct_is_read_beside_text_and_partition_columns() -> None:
    write("t/k=1/a.parquet", {"n": [1, 2], "o": [{"x": 3}, {"x": 4}]})
    write("b.parquet", {"n": [1, 2], "s": ["a", "b"]})
    assert rows("SELECT o.x, k FROM 't' WHERE n > 1") == [(4, 1)]
    pairs = "SELECT {'a': n, 'b': s} r, n, s FROM 'b.parquet'"
    assert rows(f"SELECT r.a, s FROM ({pairs}) WHERE n > 1 AND r.b > 'a'") == [(2, "b")]


def test_frames_and_results_are_tables() -> None:
    import pandas as pd
    import polars as pl

    left = pd.DataFrame({"k": pd.Categorical(["a", "b", "a"]), "n": [1, 2, 3]})[::-1]
    first = grid.sql(
        "SELECT * FROM l JOIN r USING (k)", l=left, r=pl.DataFrame({"k": ["a"], "m": [10]})
    )
    for table in (
        first,
        first.files(),
        first.to_arrow(),
        first.to_pandas(),
        first.to_polars(),
        first.to_arrow().to_pylist(),
    ):
        assert rows("SELECT * FROM t ORDER BY n", t=table) == [("a", 1, 10), ("a", 3, 10)]
    assert grid.sql("SELECT * FROM t", t=grid.sql("SELECT 1 x WHERE false")).to_polars().shape == (
        0,
        1,
    )


def test_formats_keep_values() -> None:
    result = grid.sql(
        """SELECT 'a,"b"' s, '' e, NULL n, 2.0 f, 1.5::decimal(3, 2) d, [1] l, TIMESTAMP '2024-01-02 03:04:05' t"""
    )
    for name in ("r.csv", "r.json.gz", "r.parquet"):
        result.write(name)
    assert (
        Path("r.csv").read_text()
        == 's,e,n,f,d,l,t\n"a,""b""","",,2.0,1.50,[1],2024-01-02 03:04:05\n'
    )
    line = b'{"s":"a,\\"b\\"","e":"","n":null,"f":2.0,"d":1.50,"l":[1],"t":"2024-01-02 03:04:05"}\n'
    assert gzip.decompress(Path("r.json.gz").read_bytes()) == line
    assert rows("FROM 'r.parquet'") == list(result)
    assert rows("DESCRIBE 'r.parquet'")[0][:2] == ("s", "Utf8")
    assert (
        "12345678901.0  0.00000000\n"
        in grid.sql("SELECT 12345678901.0 f, 0::decimal(9, 8) d").preview()
    )
    shown = grid.sql("SELECT * FROM (VALUES ('日本', 1), (chr(27), 20), ('', 0)) t(s, n)").preview(
        2
    )
    assert shown == "s      n\n────  ──\n日本   1\n\\x1b  20\n(the first 2 of 3 rows)"


@pytest.mark.parametrize(
    ("query", "word", "said"),
    [
        ("SELECT 1,\n  prise FROM 'a.csv'", "prise", "Did you mean Price?"),
        ("SELECT 1 FROM 'a.csv' GROUP price", "price", "syntax error"),
        ("SELECT summ(price) FROM 'a.csv'", "summ", "Did you mean sum?"),
        ("SELECT item, sum(price) FROM 'a.csv'", "item", "GROUP BY"),
        ("SELECT 1 FROM sales", "sales", "--table sales=PATH"),
        ("SELECT 1 FROM a.csv", "a", "FROM 'a.csv'"),
        ("SHOW TABLES", "", "grid view"),
        ("SELECT 1 FROM 'b*.csv'", "'b*.csv'", "no file matches 'b*.csv'"),
        ("SELECT sum(item) FROM 'a.csv'", "sum", "can't take text"),
        ("SELECT 1 EXCEPT ALL SELECT 1", "EXCEPT ALL", "not supported"),
        ("SELECT 1 / (price - 1) FROM 'a.csv'", "", "Divide by zero"),
        ("SELECT * FROM 'ragged.csv'", "", "can't read ragged.csv"),
        ("SELECT * FROM 'bad.parquet'", "", "is not a Parquet file"),
        ("COPY (SELECT 1) TO 'x.csv'", "", "-o FILE"),
        ("CREATE TABLE x AS SELECT 1", "", "-o FILE"),
        ("FROM 'a.csv' WHERE price = 1 1 AND true", "1", "syntax error"),
    ],
)
def test_error_points_at_the_word(query: str, word: str, said: str) -> None:
    for name, content in {
        "a.csv": "item,Price\nx,1\n",
        "ragged.csv": "a,b\n1\n",
        "bad.parquet": "nothing",
    }.items():
        write(name, content)
    with pytest.raises(grid.SqlError) as caught:
        grid.sql(query)
    message, line, marks = [*str(caught.value).splitlines(), "", ""][:3]
    assert said in message
    assert line[marks.find("^") : len(marks)] == word


def test_only_strings_in_place_of_tables_are_paths() -> None:
    query = """SELECT extract(year FROM 'no'), 'no' -- FROM 'no'
        FROM 'a' x, (SELECT 1, 'no' FROM "b.csv") JOIN ('c' JOIN t ON v IN ('no', 'no'))
        ON v IS DISTINCT FROM 'no', 'd' ORDER BY 1, 'no'"""
    assert text.paths(query) == ["a", "b.csv", "c", "d"]


@pytest.mark.parametrize(
    ("code", "packages"),
    [
        ("import grid as g\ng.sql(q).to_polars()", [*map(name_of, REQUIREMENTS), "polars"]),
        ("from grid import map, sql", [*map(name_of, REQUIREMENTS)]),
        ("import grid, duckdb\nduckdb.sql(q).to_pandas()", []),
    ],
)
def test_script_that_uses_sql_gets_its_packages(code: str, packages: list[str]) -> None:
    write("job.py", code)
    assert [*map(name_of, implied.requirements([Path("job.py")]))] == packages
