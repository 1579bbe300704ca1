"""A result that is written as a table reads back exactly, here and in other programs."""

import datetime
import decimal
import importlib
import json
import os
import random
import unicodedata
from collections import Counter
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.dataset as ds
import pytest

import grid
from grid.data.sql.errors import SqlError
from grid.data.sql.writing import hive, tables, targets
from tests.cli.test_local_names import disk  # noqa: F401 - a fixture
from tests.data.sql.spark.process import run_with_pyspark

pytestmark = pytest.mark.slow

MOMENT = datetime.datetime(2024, 1, 5, 1, 2, 3, 4)
KEYS = {
    "text": pa.array([None, "", "a/b", "007", "NULL", "null", "a=b %41", "é ", "..", "2024-01-05"]),
    "digits": pa.array(["1", "20", "300"]),
    "small": pa.array([-1, 0, None, 7], pa.int16()),
    "day": pa.array([datetime.date(2024, 1, 5), None]),
    "moment": pa.array([MOMENT, None]),
    "zoned": pa.array([MOMENT], pa.timestamp("us", "Europe/Rome")),
    "flag": pa.array([True, False, None]),
    "price": pa.array([decimal.Decimal("1.50"), decimal.Decimal("-20.00")], pa.decimal128(9, 2)),
    "share": pa.array([1.0, 0.1, 1e300]),
}


def rows_of(table, names):
    return Counter(tuple(row[name] for name in names) for row in table.to_pylist())


def read(place):
    return sorted(grid.sql(f"SELECT n FROM '{place}'"))


def numbers(*values):
    return grid.sql("FROM t", t={"n": values, "k": [value % 2 for value in values]})


@pytest.mark.parametrize("seed", range(6))
def test_random_tables_read_back_exactly(here, monkeypatch, capfd, seed):
    monkeypatch.setattr(hive, "CHUNK_BYTES", 2_000)
    monkeypatch.setattr(tables, "SHARE_BYTES", 1)
    rng = random.Random(seed)
    keys = [[*KEYS][seed], [*KEYS][-1 - seed % 3]]
    columns = {key: KEYS[key].take(rng.choices(range(len(KEYS[key])), k=200)) for key in keys}
    source = pa.table({"n": range(200), "note": ["x", None] * 100, **columns})
    result = grid.sql("SELECT * FROM t", t=source)
    result.write("out/", partition_by=keys)
    back = grid.sql("SELECT * FROM 'out'").to_arrow()
    assert back.select(source.column_names).schema.types == result.schema.types
    assert rows_of(back, source.column_names) == rows_of(source, source.column_names)
    assert "warning" not in capfd.readouterr().err


@pytest.mark.parametrize("key", ["text", "digits", "small", "day", "moment", "flag"])
def test_other_programs_read_the_same_rows(here, key):
    source = pa.table({"n": range(len(KEYS[key])), key: KEYS[key]})
    grid.sql("FROM t", t=source).write("out/", partition_by=key)
    expected = rows_of(source, ["n", key])
    layout = ds.partitioning(pa.schema([source.schema.field(key)]), flavor="hive")
    assert rows_of(ds.dataset("out", partitioning=layout).to_table(), ["n", key]) == expected
    (kind,) = duckdb.from_arrow(source.select([key])).types
    options = f"hive_partitioning = true, hive_types = {{'{key}': '{kind}'}}"
    found = duckdb.sql(f"SELECT n, {key} FROM read_parquet('out/*/*.parquet', {options})")
    assert Counter(found.fetchall()) == expected


def test_a_filter_on_a_partition_uses_its_declared_type(here):
    source = {"n": [1, 2, 3], "zip": ["07", "7", "8"]}
    grid.sql("FROM t", t=source).write("out/", partition_by="ZIP")
    assert list(grid.sql("SELECT n FROM 'out' WHERE zip = '7'")) == [(2,)]


def test_an_existing_table_changes_only_as_asked(here):
    numbers(1, 2).write("out/", partition_by="k")
    with pytest.raises(SqlError, match="exists already"):
        numbers(3).write("out/", partition_by="k")
    with pytest.raises(SqlError, match="is partitioned by k"):
        numbers(3).write("out/", if_exists="append")
    for other in "'x' AS n, 1 AS k", "1 AS m, 1 AS k", "1 AS n, '01' AS k":
        with pytest.raises(SqlError, match=r"can't append.* column [nmk]"):
            grid.sql(f"SELECT {other}").write("out/", partition_by="k", if_exists="append")
    numbers(3).write("out", partition_by="k", if_exists="append")
    assert read("out") == [(1,), (2,), (3,)]
    grid.sql("SELECT n * 10 AS n FROM 'out' WHERE k = 1").write("out", if_exists="replace")
    assert read("out") == [(10,), (30,)]
    grid.sql("FROM 'out' WHERE n < 0").write("out", if_exists="replace")
    assert read("out") == []
    assert [path.name for path in here.iterdir()] == ["out"]


def test_a_folder_that_is_no_table_is_never_replaced(here):
    (here / "work").mkdir()
    (here / "work/notes.txt").write_text("mine")
    for place in "work/", "./", "work/notes.txt/", "new.csv":
        with pytest.raises(SqlError, match=r"no table|can't become a table"):
            numbers(1).write(place, if_exists="replace")
    assert (here / "work/notes.txt").read_text() == "mine"


@pytest.mark.parametrize(
    "name",
    [
        "customers.parquet",
        "k=1/part-0.parquet",
        "part-00000-3f2a9c1e-7b4d-4e8a-9c1f-2a6b8d0e4f13-c000.snappy.parquet",
        f"part-00000-00000-{'a' * 32}-{'b' * 8} copy.parquet",
        f"other/part-00000-00000-{'a' * 32}-{'b' * 8}.parquet",
        "_metadata",
        ".notes.crc",
    ],
)
def test_a_file_of_another_origin_is_named_and_kept(here, name):
    numbers(1).write("out/", partition_by="k")
    (here / "out" / name).parent.mkdir(exist_ok=True)
    (here / "out" / name).write_text("mine")
    before = sorted(here.rglob("*"))
    for mode in "fail", "replace":
        with pytest.raises(SqlError) as caught:
            numbers(2).write("out/", if_exists=mode)
        assert name in str(caught.value)
        assert "--replace" not in str(caught.value)
    assert sorted(here.rglob("*")) == before


def test_a_link_to_a_folder_is_kept(here):
    numbers(1).write("out/", partition_by="k")
    (here / "out/latest").symlink_to("k=1")
    with pytest.raises(SqlError, match="it has latest"):
        numbers(2).write("out/", if_exists="replace")
    numbers(2).write("out/", partition_by="k", if_exists="append")
    assert (here / "out/latest").is_symlink()


def test_another_programs_table_takes_an_append(here):
    numbers(1).write("one.parquet")
    (here / "out").mkdir()
    (here / "one.parquet").rename("out/part-0.parquet")
    numbers(2).write("out/", if_exists="append")
    assert read("out") == [(1,), (2,)]


def test_a_stored_table_that_the_finder_has_shown_is_replaced(here):
    (here / "out/k=1").mkdir(parents=True)
    stored = "k=1/part-00000-00001-5d0c1f6e8a7b4c2d9e3f0a1b2c3d4e5f-0a1b2c3d.parquet"
    for name in stored, "_SUCCESS", ".DS_Store":
        (here / "out" / name).touch()
    numbers(2).write("out/", if_exists="replace")
    assert read("out") == [(2,)]


@pytest.mark.parametrize("mode", [0o700, 0o2770])
def test_the_folder_keeps_its_mode_and_group(here, mode):
    folder = here / "out"
    folder.mkdir()
    group = max([os.getgid(), *os.getgroups()]) if os.getuid() else 4321
    os.chown(folder, -1, group)
    folder.chmod(mode)
    for if_exists in targets.MODES:
        numbers(1).write("out/", if_exists=if_exists)
        assert (folder.stat().st_mode & 0o7777, folder.stat().st_gid) == (mode, group)


@pytest.mark.parametrize("name", ["../x.parquet", "k=1/../../x.parquet", "notes.txt"])
def test_a_file_with_a_strange_name_is_not_written(tmp_path, name):
    with pytest.raises(SqlError, match="no file of a table"):
        targets.publish_locally(f"{tmp_path}/out/", [], "fail", [(name, [b""])])
    assert not list(tmp_path.iterdir())


def genes(*names):
    count = len(names)
    return grid.sql("FROM t", t={"n": range(count), "Lab": ["a/b"] * count, "gene": names})


def genes_in(place):
    return sorted(name for (name,) in grid.sql(f"SELECT gene FROM '{place}'"))


@pytest.fixture
def mac_disk(monkeypatch):
    """Imitate APFS, which keeps a folder's first spelling, and finds it by any other."""

    def folded(name):
        return unicodedata.normalize("NFD", name).casefold()

    def found(path):
        real = Path("/")
        for part in Path(path).absolute().parts[1:]:
            entries = os.listdir(real) if "=" in part and real.is_dir() else []
            real /= next((each for each in entries if folded(each) == folded(part)), part)
        return real

    link, open_path = os.link, Path.open
    makedirs, copystat = os.makedirs, targets.shutil.copystat
    monkeypatch.setattr(Path, "mkdir", lambda path, **_: makedirs(found(path), exist_ok=True))
    monkeypatch.setattr(Path, "open", lambda path, *a, **k: open_path(found(path), *a, **k))
    monkeypatch.setattr(os, "makedirs", lambda path, *a, **k: makedirs(found(path), *a, **k))
    monkeypatch.setattr(os, "link", lambda old, new: link(old, found(new)))
    monkeypatch.setattr(targets.shutil, "copystat", lambda old, new: copystat(old, found(new)))


TWINS = [("TP53", "Tp53"), ("É", "é"), ("é", "e\u0301")]


@pytest.mark.parametrize("keys", [["gene"], ["Lab", "gene"], ["gene", "Lab"]])
@pytest.mark.parametrize(("first", "second"), TWINS)
def test_values_that_the_disk_would_merge_are_refused(here, mac_disk, keys, first, second):
    with pytest.raises(SqlError, match="differ only in case"):
        genes(first, second).write("out/", partition_by=keys)
    assert not list(here.iterdir())
    for _ in range(2):
        genes(first).write("out/", partition_by=keys, if_exists="append")
    with pytest.raises(SqlError, match="differ only in case"):
        genes(second).write("out/", partition_by=keys, if_exists="append")
    assert genes_in("out") == [first, first]
    genes(second).write("out/", partition_by=keys, if_exists="replace")
    assert genes_in("out") == [second]


def test_a_disk_that_lists_in_lower_case_changes_no_value(here, disk):  # noqa: F811
    options = {"partition_by": ["Lab", "gene"], "if_exists": "append"}
    for _ in range(2):
        genes("tp53").write(disk / "out", **options)
    for names in ["TP53", "Tp53"], ["TP53"], ["BRCA1"]:
        with pytest.raises(SqlError, match="differ only in case"):
            genes(*names).write(disk / "out", **options)
    assert genes_in(disk / "out") == ["tp53", "tp53"]


def test_a_disk_that_tells_values_apart_takes_them_all(here):
    (here / "probe").touch()
    if (here / "PROBE").exists():
        pytest.skip("this disk ignores case")
    for names in zip(*TWINS, strict=True):
        genes(*names).write("out/", partition_by="gene", if_exists="append")
    assert genes_in("out") == sorted(name for pair in TWINS for name in pair)


def test_the_commands_script_keeps_values_apart_on_any_disk(here, mac_disk):
    genes("TP53", "Tp53")._write_table("result", ["gene"], targets.DEFERRED)
    names = json.loads((here / "result").read_text())
    assert sorted(map(os.path.dirname, names)) == ["gene=TP53", "gene=Tp53"]
    assert sorted(os.listdir(here)) == ["result", "result.0", "result.1"]


def test_a_failed_write_leaves_the_table_as_it_was(here):
    numbers(1).write("out/")
    reserved = grid.sql("SELECT 1 AS n, '__HIVE_DEFAULT_PARTITION__' AS k")
    for keys in "k", "missing", ["k", "n"], ["k", "K"]:
        with pytest.raises(SqlError):
            reserved.write("out/", partition_by=keys, if_exists="replace")
    assert read("out") == [(1,)]
    assert [path.name for path in here.iterdir()] == ["out"]


SPARK_READS = """
import json, sys
from pyspark.sql import SparkSession
builder = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false")
spark = builder.config("spark.driver.bindAddress", "127.0.0.1").config("spark.driver.host", "127.0.0.1").getOrCreate()
rows = spark.read.schema("n BIGINT, text STRING, small SMALLINT, day DATE").parquet("out").collect()
json.dump(sorted([row.n, row.text, row.small, str(row.day)] for row in rows), open("rows.json", "w"))
"""


@pytest.mark.full
@pytest.mark.filterwarnings("ignore:The inplace keyword")  # Dask uses it, and pandas warns.
@pytest.mark.parametrize("reader", ["dask.dataframe", "pyspark"])
def test_dask_and_spark_read_the_same_rows(here, reader):
    # Spark refuses a folder with an empty value, also in DuckDB's own output.
    texts = [text for text in KEYS["text"].to_pylist() if text != ""]
    count = len(texts)
    others = {
        key: KEYS[key].take([n % len(KEYS[key]) for n in range(count)]) for key in ("small", "day")
    }
    source = pa.table({"n": range(count), "text": texts, **others})
    keys = source.column_names[1:]
    grid.sql("FROM t", t=source).write("out/", partition_by=keys)
    if reader == "pyspark":
        run_with_pyspark("-c", SPARK_READS)
        expected = [[*row.values()] for row in source.to_pylist()]
        assert json.loads((here / "rows.json").read_text()) == [
            [*row[:3], str(row[3])] for row in expected
        ]
        return
    module = importlib.import_module(reader)
    layout = {"flavor": "hive", "schema": source.select(keys).schema}
    frame = module.read_parquet("out", dataset={"partitioning": layout}).compute(scheduler="sync")
    found = pa.Table.from_pandas(frame, preserve_index=False).select(source.column_names)
    assert rows_of(found.cast(source.schema), ["n", *keys]) == rows_of(source, ["n", *keys])
