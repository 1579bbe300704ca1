"""Tests reading any snapshot of Delta and Iceberg tables, and rejecting unsupported tables.

The tables are written by those formats' own libraries.
"""

from __future__ import annotations

import datetime
import json
import struct
import uuid
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import grid
from tests.data.sources.conftest import rows

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("here")]

DAY = datetime.date(2024, 2, 29)


def everything(place: str) -> list[tuple[Any, ...]]:
    return rows(f"SELECT * FROM '{place}' ORDER BY id")


def write_delta(columns: dict[str, Any], path: Any = "lake", **options: Any) -> None:
    import pyarrow as pa
    from deltalake import write_deltalake

    write_deltalake(path, pa.table(columns), mode="append", **options)


def commit(version: int, *actions: Any) -> None:
    Path(f"lake/_delta_log/{version:020}.json").write_text("\n".join(map(json.dumps, actions)))


def test_delta_partitions_new_columns_deletes_and_versions() -> None:
    from deltalake import DeltaTable

    write_delta(
        {"City": ["a b/%é", None, "007"], "day": [DAY] * 3, "id": [1, 2, 3]},
        partition_by=["City", "day"],
    )
    write_delta({"City": ["007"], "day": [DAY], "id": [4], "new": [0.5]}, schema_mode="merge")
    DeltaTable("lake").delete("id = 1")
    DeltaTable("lake").create_checkpoint()
    latest = rows("SELECT city, day, id, new FROM 'lake' ORDER BY id")
    assert latest == [(None, DAY, 2, None), ("007", DAY, 3, None), ("007", DAY, 4, 0.5)]
    assert everything("lake?version=0") == [("a b/%é", DAY, 1), (None, DAY, 2), ("007", DAY, 3)]
    DeltaTable("lake").delete()
    assert everything("lake/") == everything("lake?as_of=2999-01-01") == []
    for place in ("lake?version=9", "lake?as_of=2001-01-01"):
        with pytest.raises(grid.SqlError, match="no such version; the latest is 3"):
            everything(place)
    next(Path("lake/City=007").rglob("*.parquet")).unlink()
    with pytest.raises(grid.SqlError, match="was removed"):
        everything("lake?version=1")


def test_delta_columns_under_other_names() -> None:
    write_delta(
        {"id": [1], "open": [True], "a b": ["x"]},
        partition_by=["open"],
        configuration={"delta.columnMapping.mode": "name"},
    )
    assert everything("lake") == [(1, True, "x")]


def write_delta_with_deletion_vector() -> None:
    """Write the ids 0 to 4, and delete 0 and 2 in a second commit."""
    from pyroaring import BitMap64

    write_delta(
        {"id": range(5), "k": ["a b"] * 5},
        partition_by=["k"],
        configuration={"delta.enableDeletionVectors": "true"},
    )
    actions = map(json.loads, Path(f"lake/_delta_log/{0:020}.json").read_text().splitlines())
    added = next(action["add"] for action in actions if "add" in action)
    data = struct.pack("<I", 1681511377) + BitMap64([0, 2]).serialize()
    file = Path("lake/deletion_vector_00000000-0000-0000-0000-000000000000.bin")
    file.write_bytes(struct.pack(">BI", 1, len(data)) + data + struct.pack(">I", zlib.crc32(data)))
    vector = {
        "storageType": "u",
        "pathOrInlineDv": "0" * 20,
        "offset": 1,
        "sizeInBytes": len(data),
        "cardinality": 2,
    }
    when = {"commitInfo": {"timestamp": 32503680000000}}  # the year 3000
    commit(
        1,
        when,
        {"remove": {"path": added["path"], "dataChange": True}},
        {"add": added | {"deletionVector": vector}},
    )


def test_delta_deletion_vector_and_unknown_feature() -> None:
    write_delta_with_deletion_vector()
    assert [row[0] for row in everything("lake")] == [1, 3, 4]
    assert len(everything("lake?as_of=2999-01-01")) == 5
    commit(
        2,
        {
            "protocol": {
                "minReaderVersion": 3,
                "minWriterVersion": 7,
                "readerFeatures": ["odd"],
                "writerFeatures": ["odd"],
            }
        },
    )
    with pytest.raises(grid.SqlError, match="odd"):
        everything("lake")


@pytest.fixture
def iceberg(here: Path) -> Iterator[Any]:
    import pyarrow as pa
    from pyiceberg.catalog.sql import SqlCatalog

    catalog = SqlCatalog("test", uri="sqlite:///:memory:", warehouse=here.as_uri())
    catalog.create_namespace("db")
    yield catalog.create_table(
        "db.t", pa.schema({"id": pa.int64(), "city": pa.string(), "note": pa.string()})
    )
    catalog.close()


def append(table: Any, *values: tuple[Any, ...]) -> None:
    import pyarrow as pa

    table.append(
        pa.table(list(map(list, zip(*values, strict=True))), schema=table.schema().as_arrow())
    )


def test_iceberg_partitions_renames_deletes_and_snapshots(iceberg: Any) -> None:
    from pyiceberg.types import StringType

    assert everything("db/t") == []
    iceberg.update_spec().add_identity("city").commit()
    first = [(1, "a b/é", "x"), (2, None, "y"), (3, "a b/é", "z")]
    append(iceberg, *first)
    snapshot, metadata = (
        iceberg.current_snapshot().snapshot_id,
        Path(iceberg.metadata_location).name,
    )
    iceberg.delete("id = 1")
    assert everything("db/t") == first[1:]
    iceberg.update_schema().rename_column("note", "old").commit()
    iceberg.update_schema().add_column("note", StringType()).commit()
    append(iceberg, (4, "c", "o", "n"))
    Path("db/t").rename("moved")
    assert (
        everything("moved")
        == everything("moved?as_of=2999-01-01")
        == [(*first[1], None), (*first[2], None), (4, "c", "o", "n")]
    )
    assert (
        everything(f"moved?snapshot={snapshot}")
        == everything(f"moved/metadata/{metadata}")
        == first
    )
    for place in ("moved?snapshot=0", "moved?as_of=2001-01-01"):
        with pytest.raises(grid.SqlError, match="no such snapshot"):
            everything(place)


def test_iceberg_file_without_its_partition_column_takes_it_from_the_metadata(iceberg: Any) -> None:
    import pyarrow.parquet as pq

    iceberg.update_spec().add_identity("city").commit()
    append(iceberg, (1, "north", "x"), (2, "south", "y"))
    (path,) = Path("db/t/data/city=south").glob("*.parquet")
    pq.write_table(pq.ParquetFile(path).read(["id", "note"]), path)
    assert everything("db/t") == [(1, "north", "x"), (2, "south", "y")]
    assert rows("SELECT id FROM 'db/t' WHERE city = 'south'") == [(2,)]


def test_iceberg_table_that_was_dropped_and_made_again_is_not_the_old_one(iceberg: Any) -> None:
    for number in range(3):
        append(iceberg, (number, "old", "x"))
    # A catalog may have deleted the oldest metadata files.
    next(Path("db/t/metadata").glob("00000-*")).unlink()
    iceberg.catalog.drop_table("db.t")
    again = iceberg.catalog.create_table("db.t", iceberg.schema())
    append(again, (7, "new", "y"))
    with pytest.raises(grid.SqlError, match="only its catalog knows"):
        everything("db/t")
    assert everything(again.metadata_location.removeprefix("file://")) == [(7, "new", "y")]


def test_iceberg_files_are_not_rewritten_after_columns_swap_their_names(
    iceberg: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("grid.data.sql.sources.iceberg.rewrite_iceberg_file")
    iceberg.update_spec().add_identity("id").commit()
    append(iceberg, (1, "a", "x"), (2, "b", "y"))
    for old, new in ("city", "spare"), ("note", "city"), ("spare", "note"):
        iceberg.update_schema().rename_column(old, new).commit()
    append(iceberg, (3, "c", "z"))
    assert rows("SELECT id, note, city FROM 'db/t' ORDER BY id") == [
        (1, "a", "x"),
        (2, "b", "y"),
        (3, "c", "z"),
    ]
    assert rows("SELECT id FROM 'db/t' WHERE city = 'y'") == [(2,)]


def test_spark_timestamps_and_uuids_in_lake_tables(iceberg: Any, here: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq
    from pyiceberg.types import TimestampType, UUIDType

    far, key = datetime.datetime(9999, 12, 31), uuid.UUID(int=255)

    def as_spark_writes(folder: str) -> None:
        (path,) = Path(folder).glob("*.parquet")
        options = {"use_deprecated_int96_timestamps": True, "store_schema": False}
        pq.write_table(pq.read_table(path), path, **options)

    write_delta({"id": [1], "t": pa.array([far], pa.timestamp("us", "UTC"))})
    as_spark_writes("lake")
    assert everything("lake") == [(1, far.replace(tzinfo=datetime.UTC))]
    iceberg.update_schema().add_column("t", TimestampType()).add_column("u", UUIDType()).commit()
    append(iceberg, (1, "a", "x", far, key.bytes))
    as_spark_writes("db/t/data")
    assert everything("db/t") == [(1, "a", "x", far, str(key))]
    iceberg.update_schema().rename_column("t", "until").commit()
    assert everything("db/t") == [(1, "a", "x", far, str(key))]


def test_iceberg_position_deletes_count_and_equality_deletes_are_refused(
    iceberg: Any, here: Path
) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq
    from pyiceberg.manifest import DataFile, DataFileContent, FileFormat
    from pyiceberg.typedef import Record

    def delete(content: Any, columns: dict[str, Any]) -> None:
        path = here / f"db/t/data/{content.name}.parquet"
        pq.write_table(pa.table(columns), path)
        about = {
            "file_format": FileFormat.PARQUET,
            "partition": Record(),
            "record_count": 1,
            "file_size_in_bytes": 1,
        }
        file = DataFile.from_args(content=content, file_path=path.as_uri(), **about)
        file.spec_id = 0
        with (
            iceberg.transaction() as transaction,
            transaction.update_snapshot().fast_append() as snapshot,
        ):
            snapshot.append_data_file(file)

    append(iceberg, (1, "a", "x"), (2, "b", "y"))
    (task,) = iceberg.scan().plan_files()
    delete(DataFileContent.POSITION_DELETES, {"file_path": [task.file.file_path], "pos": [0]})
    assert everything("db/t") == [(2, "b", "y")]
    delete(DataFileContent.EQUALITY_DELETES, {"id": [2]})
    with pytest.raises(grid.SqlError, match="equality deletes"):
        everything("db/t")
