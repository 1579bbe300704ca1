"""Tables whose files differ only in ways that hide no value are read, and others are refused."""

import codecs

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import grid
from grid.data.sql.errors import SqlError
from grid.ipc.decoding import decoded

pytestmark = pytest.mark.slow


def write(folder, texts):
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.mark.parametrize(
    "text", ["#id,n\nAl,none\nBo,5\nCy,6\n", "#1,Al,5\n#2,Bo,6\nX,Cy,n/a\nY,Di,7\n"]
)
def test_a_first_line_behind_a_hash_is_not_dropped_if_it_could_be_data(here, text):
    write(here, {"t.csv": text})
    with pytest.raises(SqlError, match="comment"):
        grid.sql("FROM 't.csv'")


@pytest.mark.parametrize("kind", ["csv", "parquet"])
def test_a_file_outside_the_partition_folders_supplies_its_own_values(here, kind):
    if kind == "csv":
        write(here, {"t/year=2024/a.csv": "n\n1\n", "t/b.csv": "n,year\n2,2023\n"})
    else:
        (here / "t/year=2024").mkdir(parents=True)
        pq.write_table(pa.table({"n": [1]}), here / "t/year=2024/a.parquet")
        pq.write_table(pa.table({"n": [2], "year": [2023]}), here / "t/b.parquet")
    rows = grid.sql(f"SELECT n, year FROM read_{kind}('t/', union_by_name = true) ORDER BY n")
    assert list(rows) == [(1, 2024), (2, 2023)]


def test_a_file_without_rows_lacks_no_value_and_hides_no_gap(here):
    write(here, {"t/0.csv": "id,cost\n1,5\n", "t/1.csv": "id\n"})
    assert list(grid.sql("SELECT sum(cost) FROM 't/'")) == [(5,)]
    write(here, {"t/2.csv": "id,price\n2,6\n"})
    with pytest.raises(SqlError, match="lacks the column cost"):
        grid.sql("SELECT sum(cost) FROM 't/'")


def test_a_column_without_a_name_may_be_empty_in_some_files(here):
    write(here, {"t/0.csv": "id,cost,\n1,5,check\n", "t/1.csv": "id,cost,\n3,7,\n"})
    assert list(grid.sql("FROM 't/' ORDER BY id")) == [(1, 5, "check"), (3, 7, None)]


def test_a_parquet_file_without_rows_has_no_nulls_to_sort(here):
    (here / "t").mkdir()
    rows = pa.table({"n": [2, 1]})
    pq.write_table(rows, here / "t/0.parquet")
    pq.write_table(rows.slice(0, 0), here / "t/1.parquet")
    assert list(grid.sql("SELECT `n` FROM 't/' ORDER BY n")) == [(1,), (2,)]


@pytest.mark.parametrize("mark", [codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE])
def test_a_byte_order_mark_alone_is_empty_text(mark):
    assert decoded(mark)[0] == ""
