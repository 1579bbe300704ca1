"""Turns one snapshot of an Iceberg table into a list of Parquet files for a SQL query.

The table is read from its folder, without a catalog. A task reads the metadata with PyIceberg.

Iceberg identifies columns by id, whereas our queries match them by name. A data file is queried as
it is only if matching by name gives the right rows. Otherwise a task first rewrites the file with
PyIceberg. That is necessary after columns were renamed or rows were deleted, and for files that
were imported into the table. PyIceberg rejects tables with equality deletes.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import grid
from grid.data.sql import formats
from grid.data.sql.arrow import pa, pq
from grid.data.sql.sources.databases import store
from grid.data.sql.sources.lakes import Files, file_of, reading
from grid.data.sql.sources.places import Place
from grid.data.sql.table import Table


def snapshot(place: Place, files: Files) -> Table:
    """Return the table at the snapshot or time that `place` names, or else at its latest snapshot.

    This function runs in the script. Raises SqlError if the table can't be read.
    """
    schema, direct, others = grid.submit(read_iceberg_metadata, place, files, True).result()
    rewritten = [grid.submit(rewrite_iceberg_file, place, *arguments) for arguments in others]
    return Table([*direct, *(future.result() for future in rewritten)], schema)


def read_iceberg_metadata(
    place: Place, files: Files, marks_uuids: bool = False
) -> tuple[Any, list[grid.File], list[tuple[Any, ...]]]:
    """Read the table's metadata. This function runs as a task.

    Return the table's Arrow schema, the files that can be queried as they are, and the arguments of
    `rewrite_iceberg_file` for each remaining file. The schema tells UUIDs from other bytes only
    with `marks_uuids`, which the scripts of earlier releases don't pass.
    """
    with reading(place):
        from pyiceberg.serializers import FromInputFile
        from pyiceberg.table import DataScan

        metadata = FromInputFile.table_metadata(
            _io(files, "").new_input(place.table or _current(files))
        )
        scan = DataScan(
            metadata, _io(files, metadata.location), snapshot_id=_snapshot_id(place, metadata)
        )
        columns, by_name = scan.projection(), _is_read_by_name(metadata)
        # Each rewriting task gets a copy of the metadata, so leave out the history, which can be
        # large.
        short = metadata.model_copy(
            update={"snapshots": [], "snapshot_log": [], "metadata_log": []}
        )
        direct, others = [], []
        for task in sorted(scan.plan_files(), key=lambda task: task.file.file_path):
            paths = [
                _within(each.file_path, metadata.location)
                for each in (task.file, *task.delete_files)
            ]
            needed = {path: file_of(files, path) for path in paths}
            if by_name and not task.delete_files and task.file.file_format.name == "PARQUET":
                direct.append(needed[paths[0]])
            else:
                others.append(
                    (needed, grid.put((short, columns, task.file, list(task.delete_files))))
                )
        schema = _arrow(columns, marks_uuids)
        return schema, direct if direct or others else [store(schema, [])], others


def rewrite_iceberg_file(
    place: Place, files: Files, work: tuple[Any, Any, Any, list[Any]]
) -> grid.File:
    """Store a copy of one data file with the table's columns and without deleted rows.

    This function runs as a task. `work` has the table's metadata, its columns, the data file and
    the delete files that apply to it.
    """
    with reading(place) as folder:
        from pyiceberg.expressions import AlwaysTrue
        from pyiceberg.io.pyarrow import ArrowScan
        from pyiceberg.table import FileScanTask

        metadata, columns, data, deletes = work
        if data.file_format.name == "PARQUET":
            path = _within(data.file_path, metadata.location)
            files = {**files, path: _without_int96(files[path], folder)}
        scan = ArrowScan(metadata, _io(files, metadata.location), columns, AlwaysTrue())
        schema = _arrow(columns)
        return store(
            schema,
            (
                batch.cast(schema)
                for batch in scan.to_record_batches([FileScanTask(data, set(deletes))])
            ),
        )


def _without_int96(file: grid.File, folder: Path) -> grid.File:
    """Return `file`, or a copy in `folder` in which Spark's INT96 timestamps are ordinary ones.

    PyIceberg would read them as nanoseconds, which wrap around in the year 2262.
    """
    source = pq.ParquetFile(os.fspath(file), coerce_int96_timestamp_unit="us")
    if all(column.physical_type != "INT96" for column in source.schema):
        return file
    copy = folder / "data.parquet"
    formats.write_parquet(
        pa.RecordBatchReader.from_batches(source.schema_arrow, source.iter_batches()), copy
    )
    return grid.File(str(copy), copy.stat().st_size)


def _current(files: Files) -> str:
    """Return the path of the current metadata file, which is the one with the highest number.

    Raises ValueError if the numbers don't identify one file.
    """
    numbers = {
        path: int(found[1])
        for path in files
        if (found := re.fullmatch(r"metadata/v?(\d+)\b.*\.metadata\.json", path))
    }
    last = max(numbers.values(), default=0)
    latest = [path for path, number in numbers.items() if number == last]
    # Two metadata files can have the same number if two commits raced, or if the table was created
    # again.
    if len(latest) != 1 or list(numbers.values()).count(0) > 1:
        raise ValueError(
            "only its catalog knows which metadata file is current. Name that file: "
            "TABLE/metadata/NAME.metadata.json"
        )
    return latest[0]


def _snapshot_id(place: Place, metadata: Any) -> int | None:
    """Return the id of the snapshot that `place` asks for, or None for the latest."""
    wanted = place.number
    if place.as_of_ms is not None:
        wanted = [
            -1,
            *(
                each.snapshot_id
                for each in metadata.snapshot_log
                if each.timestamp_ms <= place.as_of_ms
            ),
        ][-1]
    if wanted is not None and metadata.snapshot_by_id(wanted) is None:
        latest = ", ".join(str(each.snapshot_id) for each in metadata.snapshots[-3:])
        raise ValueError(f"the table has no such snapshot (latest snapshots: {latest or 'none'})")
    return wanted


def _is_read_by_name(metadata: Any) -> bool:
    """Return whether the data files can safely be read by their column names.

    Each name must always have belonged to the same column, with the same type. No column may have a
    default value, because our queries read a missing column as null. The table must also have no
    name mapping, which lets imported files use other names for its columns.
    """
    fields = [field for schema in metadata.schemas for field in schema.fields]
    forms = {(field.field_id, field.name, str(field.field_type)) for field in fields}
    return (
        len(forms)
        == len({field.field_id for field in fields})
        == len({field.name for field in fields})
        # A gap in the schema ids means that an old schema has expired, so we can't check its
        # columns.
        and sorted(schema.schema_id for schema in metadata.schemas)
        == list(range(len(metadata.schemas)))
        and all(field.initial_default is None for field in fields)
        and metadata.name_mapping() is None
        # A name that is not an ASCII identifier is escaped in the data files, so it wouldn't match.
        and all(
            re.fullmatch(r"[A-Za-z_]\w*", schema.find_field(number).name, re.ASCII)
            for schema in metadata.schemas
            for number in schema.field_ids
        )
    )


def _arrow(columns: Any, marks_uuids: bool = False) -> Any:
    """Convert an Iceberg schema to an Arrow schema with the ordinary string and binary types."""
    from pyiceberg.io.pyarrow import schema_to_pyarrow

    usual = {
        pa.large_string(): pa.string(),
        pa.large_binary(): pa.binary(),
        pa.uuid(): pa.uuid() if marks_uuids else pa.binary(16),
    }
    return pa.schema(
        (each.name, usual.get(each.type, each.type))
        for each in schema_to_pyarrow(columns, include_field_ids=False)
    )


def _within(location: str, root: str) -> str:
    """Return `location` relative to `root`, the table's original location.

    The metadata records absolute URLs from when the table was written, but the folder may have been
    moved since.
    """
    location, root = (re.sub(r"^(\w+:)?/+", "/", each) for each in (location, root))
    return location.removeprefix(root.rstrip("/") + "/")


def _io(files: Files, root: str) -> Any:
    """Return a PyIceberg `FileIO` that opens the URLs in the metadata by looking in `files`."""
    from pyarrow.fs import LocalFileSystem
    from pyiceberg.io.pyarrow import PyArrowFile, PyArrowFileIO

    class GridIO(PyArrowFileIO):  # type: ignore[misc]
        def new_input(self, location: str) -> Any:
            return PyArrowFile(
                location,
                os.path.abspath(file_of(files, _within(location, root))),
                LocalFileSystem(),
            )

    return GridIO()
