"""Turns one version of a Delta Lake table into a list of Parquet files for a SQL query.

A task reads the table's transaction log with the package `deltalake`. Most data files can then be
queried as they are. In two cases, a task must rewrite a file first: some of its rows have been
deleted, or the table uses column mapping. With column mapping, the files and the table have
different column names.

A table is rejected if it requires a reader feature outside `FEATURES`. We might return wrong rows
for such a table.
"""

from __future__ import annotations

import os
import urllib.parse
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import grid
from grid.data.sql.arrow import pa, pq
from grid.data.sql.engine import local
from grid.data.sql.sources.databases import store
from grid.data.sql.sources.lakes import Files, file_of, reading
from grid.data.sql.sources.places import Place
from grid.data.sql.table import Table

FEATURES = frozenset(
    {
        "columnMapping",
        "deletionVectors",
        "timestampNtz",
        "v2Checkpoint",
        "vacuumProtocolCheck",
        "variantType",
    }
)
_PHYSICAL = b"delta.columnMapping.physicalName"
"""The key in a column's metadata whose value is the column's name in the data files."""


def snapshot(place: Place, files: Files) -> Table:
    """Return the table at the version or time that `place` names, or else at its latest version.

    This function runs in the script. Raises SqlError if the table can't be read.
    """
    table, column_names, row_masks = grid.submit(read_delta_log, place, files).result()
    rewrites = {
        index: grid.submit(rewrite_delta_file, place, table.files[index], column_names, row_mask)
        for index, row_mask in enumerate(row_masks)
        if column_names or row_mask is not None
    }
    return replace(
        table,
        files=[
            rewrites[index].result() if index in rewrites else file
            for index, file in enumerate(table.files)
        ],
    )


def read_delta_log(place: Place, files: Files) -> tuple[Table, dict[str, str], list[Any]]:
    """Read the table's transaction log. This function runs as a task.

    Return the table, a dict and a list. The dict maps each column's name in the files to its name
    in the table, and is empty if the table uses no column mapping. For each file, the list has a
    boolean mask of the rows to keep, or None to keep all rows.
    """
    with reading(place) as folder:

        def copy(file: grid.File, path: str) -> None:
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_bytes(file.read_bytes())

        # `deltalake` needs a local folder with the log and the deletion vectors (bitmaps of deleted
        # rows). It does not need the data files.
        local.call_each(
            copy,
            [
                (file, path)
                for path, file in files.items()
                if path.startswith("_delta_log/") or file.name.startswith("deletion_vector_")
            ],
        )
        log = _open(place, str(folder))
        fields = pa.schema(log.schema().to_arrow())
        schema = pa.schema((field.name, field.type) for field in fields)
        column_names = _names(log, fields)
        # A table without data files gets one empty Parquet file with its columns.
        if not log.file_uris():
            return Table([store(schema, [])], schema), {}, []
        # An "add action" is the log's entry for one data file, with its path and partition values.
        add_actions = pa.table(log.get_add_actions(flatten=False))
        paths = list(map(urllib.parse.unquote, add_actions["path"].to_pylist()))
        partition_columns = log.metadata().partition_columns
        if any(pa.types.is_binary(schema.field(key).type) for key in partition_columns):
            raise ValueError(
                "the table is partitioned by a binary column. "
                "Export its rows to Parquet with the program that wrote it, and query those files"
            )
        partition_values = add_actions["partition"].to_pylist() if partition_columns else []
        row_masks = {}
        if "deletionVectors" in (log.protocol().reader_features or ()):
            for url, mask in zip(*pa.table(log.deletion_vectors()).columns, strict=True):
                path = urllib.parse.unquote(urllib.parse.urlsplit(url.as_py()).path)
                row_masks[os.path.relpath(path, folder.resolve())] = pa.concat_arrays([mask.values])
        if row_masks.keys() - paths:
            raise ValueError(
                "the table marks rows as deleted in files that can't be found. "
                "Export its rows to Parquet with the program that wrote it, and query those files"
            )
        table = Table(
            [file_of(files, path) for path in paths],
            schema,
            {key: [row[key] for row in partition_values] for key in partition_columns},
        )
        return table, column_names, list(map(row_masks.get, paths))


def _open(place: Place, folder: str) -> Any:
    """Open the copy of the log in `folder` at the requested version, and check its features."""
    from deltalake import DeltaTable

    log = DeltaTable(folder)
    version = place.number
    # Use the times recorded in the commits. The library would use the log files' modification
    # times, which only say when we copied the files.
    if place.as_of_ms is not None:
        times = {
            commit["version"]: commit.get("inCommitTimestamp") or commit["timestamp"]
            for commit in log.history()
        }
        version = max(
            (number for number, time in times.items() if time <= place.as_of_ms), default=-1
        )
    if version is not None:
        if not 0 <= version <= log.version():
            raise ValueError(
                f"the table has no such version; the latest is {log.version()}. "
                "Correct ?version= or ?as_of=, or leave it out"
            )
        log = DeltaTable(folder, version=version)
    if unknown := set(log.protocol().reader_features or ()) - FEATURES:
        raise ValueError(
            f"the table uses {', '.join(sorted(unknown))}, which is not supported. "
            "Export its rows to Parquet with the program that wrote it, and query those files"
        )
    return log


def _names(log: Any, fields: Any) -> dict[str, str]:
    """Map each column's name in the files to its name in the table, or return {} if unmapped."""
    mode = log.metadata().configuration.get("delta.columnMapping.mode", "none")
    if mode == "none":
        return {}
    if mode != "name" or any("struct<" in str(each.type) for each in fields):
        raise ValueError(
            "the table maps columns by id or within structs, which is not supported. "
            "Export its rows to Parquet with the program that wrote it, and query those files"
        )
    return {each.metadata[_PHYSICAL].decode(): each.name for each in fields}


def rewrite_delta_file(
    place: Place, file: grid.File, names: dict[str, str], kept: Any
) -> grid.File:
    """Store a copy of `file` with its columns renamed by `names` and its deleted rows removed.

    `kept` is a boolean mask of the rows to keep, or None to keep all. This function runs as a task.
    """
    with reading(place):
        source = pq.ParquetFile(os.fspath(file), coerce_int96_timestamp_unit="us")
        stored_schema = source.schema_arrow
        schema = (
            pa.schema(
                (names.get(field.name, f"(dropped {field.name})"), field.type)
                for field in stored_schema
            )
            if names
            else stored_schema
        )
        # `kept` may end at the last deleted row, before the end of the file, so it is padded with
        # True.
        masks = [] if kept is None else [kept]
        mask = pa.concat_arrays([*masks, pa.repeat(value=True, size=source.metadata.num_rows)])

        def batches() -> Iterator[Any]:
            start = 0
            for batch in source.iter_batches():
                yield pa.record_batch(batch.columns, schema=schema).filter(
                    mask[start : start + len(batch)]
                )
                start += len(batch)

        return store(schema, batches())
