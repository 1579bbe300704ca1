"""Tests which files a SQL table has, its partition columns, and the recognition of formats."""

from __future__ import annotations

import contextlib
import datetime
import gzip
import io
import lzma
import os
import pickle
import tarfile
import zipfile
from pathlib import Path
from typing import Any

import pytest

import grid
from cli.commands.sql_tables import Tables
from cli.errors import UsageError
from grid.data.sql import tables
from grid.data.sql.files import listing, partitions
from grid.data.sql.table import Reader
from tests.data.sql.test_tables import rows, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]


@pytest.mark.parametrize(
    ("place", "names", "warns"),
    [
        ("d/*.csv", "README.csv _a.csv b.csv license.csv out.csv/part.csv", False),
        ("d/**/*.csv", "README.csv _a.csv _old/c.csv b.csv license.csv out.csv/part.csv", False),
        ("d/*", "README.csv _a.csv b.csv license.csv out.csv/part.csv", True),
        ("d", "README.csv b.csv license.csv out.csv/part.csv", True),
        ("d/_old", "_old/c.csv", False),
        ("d/_a.csv", "_a.csv", False),
        ("d/out.csv", "out.csv/part.csv", False),
    ],
)
def test_data_is_never_left_out_silently(
    place: str, names: str, warns: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    data = "README.csv _a.csv _old/c.csv b.csv license.csv out.csv/part.csv"
    others = "_SUCCESS README.md LICENSE _schema.json _temporary/0/e.csv out.csv/_committed_1"
    for name in f"{data} {others}".split():
        write(f"d/{name}", "n\n1\n")
    assert [each.path for each in listing.find(place)] == [f"d/{name}" for name in names.split()]
    assert ("warning" in capsys.readouterr().err) == warns


@pytest.mark.parametrize(
    ("places", "keys"),
    [
        (["{}/t"], ["year", "day"]),
        (["{}/t/**/*.csv"], ["year", "day"]),
        (["{}/t/year=1"], ["day"]),
        (["{}/t/year=1/*/*.csv"], ["year", "day"]),
        (["{}/t/year=1", "{}/t/year=2"], ["year", "day"]),
        (["{}/t/year=1/day=1/a.csv"], []),
        (["{}/./*/*/*/a.csv"], ["year", "day"]),
        (["{}/./t/year=1/day=1/*.csv"], ["year", "day"]),
    ],
)
def test_only_folders_below_the_table_are_columns(
    here: Path, places: list[str], keys: list[str]
) -> None:
    for year in (1, 2):
        write(f"_a[1]/env=prod/t/year={year}/day=1/a.csv", "n\n1\n")
    root = f"{here}/_a[1]/env=prod"
    escaped = root.replace("[", "[[]")
    found = [
        each
        for place in places
        for each in listing.find(place.format(escaped if "*" in place else root))
    ]
    assert list(partitions.columns(partitions.spelled(found))) == keys


def test_values_are_dates_only_if_spelled_as_dates() -> None:
    write("t/week=2024-W05/n=20240105/day=2024-01-05/a.parquet", {"x": [1]})
    assert rows("FROM 't'") == [(1, "2024-W05", 20240105, datetime.date(2024, 1, 5))]


def test_options_of_read_parquet() -> None:
    def read(**options: Any) -> list[Any]:
        table = tables.resolve("t", "a=1/t", reader=Reader("parquet", options))
        return rows("FROM t", t=table)

    write("a=1/t/b=2/x.parquet", {"x": [0]})
    assert read(hive_partitioning=True) == [(0, 1, 2)]
    assert read(hive_partitioning=False, filename=True) == [(0, "a=1/t/b=2/x.parquet")]
    with pytest.raises(grid.SqlError, match=r"no option header\. Its options are filename"):
        read(header=True)
    with pytest.raises(grid.SqlError, match="Write filename = true"):
        read(filename="yes")


def archive(kind: str) -> bytes:
    out = io.BytesIO()
    if kind == "zip":
        with zipfile.ZipFile(out, "w") as packed:
            packed.writestr("a.csv", "n\n1\n")
    else:
        with tarfile.open(fileobj=out, mode="w:gz") as tar:
            tar.addfile(tarfile.TarInfo("a.csv"))
    return out.getvalue()


def test_unsupported_format_is_called_by_its_name() -> None:
    import duckdb
    import pandas as pd

    frame = pd.DataFrame({"n": range(3)})
    frame.to_orc("orc")
    frame.to_stata("stata")
    duckdb.connect("duck").close()
    for name, content, said in [
        ("orc", None, "an ORC file"),
        ("stata", None, "a Stata file"),
        ("duck", None, "a DuckDB database"),
        ("a.csv", archive("zip"), "a ZIP archive"),
        ("a.tar.gz", archive("tar"), "a tar archive"),
        ("a.bin", pickle.dumps(frame), "a Python pickle"),
        ("a.csv", "\n<!DOCTYPE html>\n<html>", "an HTML page"),
        ("a.xml", "<rows></rows>", "an XML file"),
        ("a", gzip.compress(b"X\n\0\0\0\3"), "an R data file"),
        ("a.csv", "version https://git-lfs.github.com/spec/v1\n", "a Git LFS pointer"),
    ]:
        if content:
            write(name, content)
        with pytest.raises(grid.SqlError, match=f"is {said}, which can't be read"):
            tables.resolve("t", name)


def test_compression_is_recognised_whatever_the_suffix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "HEADS_MAX", 2)
    text = b"ORCID,PAR1\n1,2\n"
    write("t/a", gzip.compress(text))
    write("t/b.csv", lzma.compress(text))
    write("t/c.csv.gz", text)
    assert rows("SELECT sum(orcid) FROM 't'") == [(3,)]
    write("pandas.parquet.gz", {"n": [1]})
    assert rows("FROM 'pandas.parquet.gz'") == [(1,)]


def test_command_ignores_the_name_of_the_working_folder(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("[a]/env=prod/a.csv", "env\ntest\n")
    monkeypatch.chdir("[a]/env=prod")
    for place in (".", "*.csv", "a.csv"):
        with contextlib.ExitStack() as stack:
            (text,) = Tables("FROM t", [f"t={place}"], stack).texts["t"]
        assert rows("FROM t", t=text) == [("test",)]


def test_pipes_are_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    write("a.parquet", {"n": [2]})
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(Path("a.parquet").read_bytes())))
    reading, writing = os.pipe()
    os.write(writing, gzip.compress(b"n\n3\n"))
    os.close(writing)
    query = f"SELECT * FROM a, '/dev/stdin', '/dev/fd/{reading}'"
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, reading)
        assert rows(query, **Tables(query, ["a=-"], stack).texts) == [(2, 2, 3)]
        with pytest.raises(UsageError, match="can't both come from stdin"):
            Tables(query, [], stack, has_stdin=False)
