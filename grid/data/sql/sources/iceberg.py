"""Turns one snapshot of an Iceberg table into a list of Parquet files for a SQL query.

The table is read from its folder, without a catalog. A task reads the metadata with PyIceberg.

Iceberg identifies columns by id, whereas our queries match them by name. If the column `town` is
renamed to `city`, for example, older files still call it `town`. There are three kinds of file:

- If matching by name gives the right rows, the file is queried as it is.
- If only the names of its columns differ, the file goes into one of the `Table.parts`. Each part
  has a schema with the stored names, so the file needs no rewriting.
- Any other file is first rewritten by a task, with PyIceberg. Such a file has deleted rows, leaves
  a column's value to the metadata, was imported without column ids, or is not Parquet.

PyIceberg rejects tables with equality deletes, which name rows by value instead of by position.
"""

from __future__ import annotations

import json
import os
import re
from collections import Counter
from pathlib import Path
from typing import Any

import grid
from grid.data.sql import formats
from grid.data.sql.arrow import pa, pq
from grid.data.sql.engine import local
from grid.data.sql.parquet import nested
from grid.data.sql.sources.databases import store
from grid.data.sql.sources.lakes import Files, file_of, reading
from grid.data.sql.sources.places import Place
from grid.data.sql.table import Table

_RENAMED = b"renamed"
"""A key in the metadata of the schema that `read_iceberg_metadata` returns. Its value is JSON.

For example, `{"2": ["id", "town"]}` says that `other_files[2]` needs no rewriting, and has the
table's columns under these names.
"""
STRAYS_MAX = 8
"""The number of metadata files outside the current one's history that are read to see whether
they belong to a later table.
"""


def snapshot(place: Place, files: Files) -> Table:
    """Return the table at the snapshot or time that `place` names, or else at its latest snapshot.

    This function runs in the script. Raises SqlError if the table can't be read.

    `place` is the table's parsed location. `files` has the files of all its snapshots, by their
    paths relative to the table's folder.
    """
    # The last argument has no effect, but stored results are found by a call's arguments.
    schema, ready_files, other_files = grid.submit(
        read_iceberg_metadata,
        place,
        files,
        True,  # noqa: FBT003
    ).result()
    stored_names = json.loads((schema.metadata or {}).get(_RENAMED, "{}"))
    schema = schema.remove_metadata()
    rewrites = []
    # Files that store the columns under the same names form one part.
    files_by_names: dict[tuple[str, ...], list[grid.File]] = {}
    for index, (input_files, work) in enumerate(other_files):
        if names := stored_names.get(str(index)):
            files_by_names.setdefault(tuple(names), []).extend(input_files.values())
        else:
            rewrites.append(grid.submit(rewrite_iceberg_file, place, input_files, work))
    parts = tuple(
        Table(group, pa.schema(map(pa.Field.with_name, schema, names)))
        for names, group in files_by_names.items()
    )
    ready_files += [future.result() for future in rewrites]
    # `store` writes batches of rows to a new Parquet file. If all files are in `parts`, the table
    # itself gets an empty one.
    return Table(ready_files or [grid.submit(store, schema, []).result()], schema, parts=parts)


def read_iceberg_metadata(
    place: Place, files: Files, _unused: bool
) -> tuple[Any, list[grid.File], list[tuple[Any, ...]]]:
    """Read the table's metadata. This function runs as a task.

    Return three things:

    - The table's Arrow schema, with `_RENAMED` in its metadata.
    - `ready_files`, which can be queried as they are.
    - `other_files`, which has the arguments `(files, work)` of `rewrite_iceberg_file` for each
      remaining data file.
    """
    with reading(place):
        from pyiceberg.table import DataScan

        # `place.table` is the path of a metadata file, if the user has named one.
        metadata = _metadata(files, place.table) if place.table else _current(files)
        scan = DataScan(
            metadata, _io(files, metadata.location), snapshot_id=_snapshot_id(place, metadata)
        )
        # `columns` is the snapshot's Iceberg schema, with ids. `schema` below is its Arrow form.
        columns = scan.projection()
        is_read_by_name = _is_read_by_name(metadata)
        # Each rewriting task gets a copy of the metadata, so leave out the history, which can be
        # large.
        trimmed_metadata = metadata.model_copy(
            update={"snapshots": [], "snapshot_log": [], "metadata_log": []}
        )
        # A file scan is PyIceberg's `FileScanTask`: a data file together with its delete files.
        file_scans = sorted(scan.plan_files(), key=lambda file_scan: file_scan.file.file_path)
        schema = _arrow(columns, marks_uuids=True)
        ready_files = []
        stored_names = {}
        other_files: list[Any] = []
        in_metadata = _kept_in_metadata(metadata, columns)

        def names_of(file: grid.File, file_scan: Any) -> list[str] | None:
            """Return the file's names for the table's columns, or None if it needs rewriting."""
            if file_scan.delete_files or file_scan.file.file_format.name != "PARQUET":
                return None
            # The table's history may prove that the names match, which saves opening the file.
            if is_read_by_name and not in_metadata:
                return list(schema.names)
            return _stored_names(file, columns, in_metadata)

        def find(file: Any) -> tuple[str, grid.File]:
            """Return the relative path and the `grid.File` of a file that the metadata lists."""
            return (path := _within(file.file_path, metadata.location)), file_of(files, path)

        # `call_each` calls `names_of` on each pair, in threads for the files outside the grid.
        files_and_scans = [(find(file_scan.file)[1], file_scan) for file_scan in file_scans]
        for (file, file_scan), names in zip(
            files_and_scans, local.call_each(names_of, files_and_scans), strict=True
        ):
            if names == schema.names:
                ready_files.append(file)
                continue
            if names:
                stored_names[len(other_files)] = names
            work = grid.put(
                (trimmed_metadata, columns, file_scan.file, list(file_scan.delete_files))
            )
            other_files.append((dict(map(find, (file_scan.file, *file_scan.delete_files))), work))
        # A table without rows gets one empty file.
        ready_files = ready_files if ready_files or other_files else [store(schema, [])]
        return schema.with_metadata({_RENAMED: json.dumps(stored_names)}), ready_files, other_files


def _kept_in_metadata(metadata: Any, columns: Any) -> set[int]:
    """Return the ids of the columns that have a value even if a data file leaves them out.

    The metadata supplies the value of a partition column, and of a column added with a default.
    """
    partitions = (field for spec in metadata.partition_specs for field in spec.fields)
    partition_ids = {field.source_id for field in partitions if str(field.transform) == "identity"}
    return partition_ids | {
        column.field_id for column in columns.fields if column.initial_default is not None
    }


def _stored_names(file: grid.File, columns: Any, in_metadata: set[int]) -> list[str] | None:
    """Return the names under which a data file has the table's columns, or None if the file must be
    rewritten. A column that the file lacks gets a name that the file doesn't use, so that it is
    read as null. `in_metadata` is the result of `_kept_in_metadata`.
    """
    from pyiceberg.io.pyarrow import schema_to_pyarrow

    with file.open("rb") as data:
        fields_by_id = {_id(field): field for field in pq.read_schema(data)}
    # The file was imported without column ids.
    if None in fields_by_id:
        return None
    names = []
    names_in_file = {field.name.lower() for field in fields_by_id.values()}
    for table_field in schema_to_pyarrow(columns):
        stored_field = fields_by_id.get(_id(table_field))
        if stored_field is not None and _members(stored_field.type) == _members(table_field.type):
            names.append(stored_field.name)
        elif stored_field is not None or _id(table_field) in in_metadata:
            # Renaming can't help: nested members have changed, or the value is in the metadata.
            return None
        else:
            # The column is absent, but the file may use its name for a dropped or renamed one.
            is_free = table_field.name.lower() not in names_in_file
            names.append(table_field.name if is_free else f"absent {_id(table_field)}")
    return names


def _id(field: Any) -> int | None:
    """Return the Iceberg column id of an Arrow field, or None if it has none."""
    number = (field.metadata or {}).get(b"PARQUET:field_id")
    return int(number) if number else None


def _members(kind: Any) -> list[Any]:
    """Return the ids within a nested type, with the names of the members of its structs."""
    fields = nested.members(kind)
    is_struct = pa.types.is_struct(kind)
    return [(_id(each), is_struct and each.name, _members(each.type)) for each in fields]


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

        metadata, columns, data_file, delete_files = work
        if data_file.file_format.name == "PARQUET":
            path = _within(data_file.file_path, metadata.location)
            files = {**files, path: _without_int96(files[path], folder)}
        scan = ArrowScan(metadata, _io(files, metadata.location), columns, AlwaysTrue())
        schema = _arrow(columns)
        return store(
            schema,
            (
                batch.cast(schema)
                for batch in scan.to_record_batches([FileScanTask(data_file, set(delete_files))])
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


def _metadata(files: Files, path: str) -> Any:
    from pyiceberg.serializers import FromInputFile

    return FromInputFile.table_metadata(_io(files, "").new_input(path))


def _current(files: Files) -> Any:
    """Return the current metadata, which is in the file with the highest number.

    Each commit writes a file such as `metadata/00007-UUID.metadata.json` with the next number.
    Raises ValueError in two cases where the highest number can't be trusted:

    - Two commits raced, so two files have that number.
    - The table was dropped and created again in the same folder. If the old table left the files
      0 to 7 and the new one has written 0 to 2, then file 7 belongs to the dropped table.
    """
    numbers = {
        path: int(match[1])
        for path in files
        if (match := re.fullmatch(r"metadata/v?(\d+)\b.*\.metadata\.json", path))
    }
    highest_number = max(numbers.values(), default=0)
    latest_paths = [path for path, number in numbers.items() if number == highest_number]
    # Two files with the number 0 show that a table was created twice.
    if len(latest_paths) == 1 and list(numbers.values()).count(0) <= 1:
        current = _metadata(files, latest_paths[0])
        # Old metadata files get deleted, so a single file 0 proves nothing. Look for a newer table
        # too. Its files would be outside the history of `current`, with another table UUID and a
        # later time.
        names_in_history = {os.path.basename(each.metadata_file) for each in current.metadata_log}
        paths_outside_history = [
            path for path in numbers if os.path.basename(path) not in names_in_history
        ]
        counts = Counter(numbers.values())
        # First try the files whose number occurs twice, because a new table reuses numbers.
        paths_outside_history.sort(key=lambda path: (counts[numbers[path]] == 1, numbers[path]))
        other_metadata = (
            _metadata(files, path)
            for path in paths_outside_history[:STRAYS_MAX]
            if path != latest_paths[0]
        )
        if all(
            each.table_uuid == current.table_uuid or each.last_updated_ms < current.last_updated_ms
            for each in other_metadata
        ):
            return current
    raise ValueError(
        "only its catalog knows which metadata file is current, perhaps because the table was "
        "dropped and made again. Name that file: "
        "TABLE/metadata/NAME.metadata.json"
    )


def _snapshot_id(place: Place, metadata: Any) -> int | None:
    """Return the id of the snapshot that `place` asks for, or None for the latest."""
    # `number` comes from `?snapshot=`, and `as_of_ms` from `?as_of=`.
    snapshot_id = place.number
    if place.as_of_ms is not None:
        earlier = [each for each in metadata.snapshot_log if each.timestamp_ms <= place.as_of_ms]
        # No snapshot has the id -1, so a time before the first snapshot raises the error below.
        snapshot_id = earlier[-1].snapshot_id if earlier else -1
    if snapshot_id is not None and metadata.snapshot_by_id(snapshot_id) is None:
        latest = ", ".join(str(each.snapshot_id) for each in metadata.snapshots[-3:])
        raise ValueError(
            f"the table has no such snapshot (latest snapshots: {latest or 'none'}). "
            "Correct ?snapshot= or ?as_of=, or leave it out"
        )
    return snapshot_id


def _is_read_by_name(metadata: Any) -> bool:
    """Return whether the data files can safely be read by their column names.

    Each name must always have belonged to the same column, with the same type. The table must also
    have no name mapping, which lets imported files use other names for its columns.
    """
    fields = [field for schema in metadata.schemas for field in schema.fields]
    forms = {(field.field_id, field.name, str(field.field_type)) for field in fields}
    return (
        # The counts are equal only if each id and each name occurs in exactly one form.
        len(forms)
        == len({field.field_id for field in fields})
        == len({field.name for field in fields})
        # A gap in the schema ids means that an old schema has expired, so we can't check its
        # columns.
        and sorted(schema.schema_id for schema in metadata.schemas)
        == list(range(len(metadata.schemas)))
        and metadata.name_mapping() is None
        # A name that is not an ASCII identifier is escaped in the data files, so it wouldn't match.
        and all(
            re.fullmatch(r"[A-Za-z_]\w*", schema.find_field(field_id).name, re.ASCII)
            for schema in metadata.schemas
            for field_id in schema.field_ids
        )
    )


def _arrow(columns: Any, marks_uuids: bool = False) -> Any:
    """Convert an Iceberg schema to an Arrow schema with the ordinary string and binary types."""
    from pyiceberg.io.pyarrow import schema_to_pyarrow

    ordinary_types = {
        pa.large_string(): pa.string(),
        pa.large_binary(): pa.binary(),
        pa.uuid(): pa.uuid() if marks_uuids else pa.binary(16),
    }
    return pa.schema(
        (each.name, ordinary_types.get(each.type, each.type))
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
