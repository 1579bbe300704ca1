"""Makes a `Table` from each path, file, data frame or result that a user passes to `grid.sql`.

A `Table` is a list of Parquet files that every machine can read, so other formats are converted
first. This code runs in the user's script. `sources/gather.py` calls it for every table that is not
a database table, a Delta or Iceberg table, or a view.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from dataclasses import replace
from typing import Any

import grid
from grid.api.extension import StoredFile, current, is_session
from grid.data.sql import convert, formats
from grid.data.sql.arrow import pa, pq
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.files import drift, listing, partitions, signatures
from grid.data.sql.reading import copies, findings
from grid.data.sql.reading.options import TABLE_TYPES
from grid.data.sql.result import Result
from grid.data.sql.table import Reader, Remark, Table, plain_schema

FRAME_ROWS = 65536
"""The number of rows in each slice of a data frame that is written to Parquet.

Slicing gives a large frame several row groups, which different tasks can read.
"""
FLAGS = ("filename", "hive_partitioning", "union_by_name")
"""The options of `read_parquet`. The readers of other formats accept them too."""
HEADS_MAX = 200
"""The number of files whose first bytes one process examines. A larger table needs tasks for it."""
COPIES_KNOWN_MAX = 50_000
"""The number of uploaded files that are remembered, so that later queries don't upload them again.

A full cache takes a few megabytes.
"""


def resolve(name: str, source: Any, query: str = "", reader: Reader | None = None) -> Table:
    """Return the `Table` for `source`, which the user passed as the table `name`.

    If `query` is given, the table may omit columns and rows that the query doesn't need. `reader`
    overrides what would be guessed about files. Raises FileNotFoundError if a path matches nothing,
    TypeError for an unsupported kind of source, and SqlError if the data can't be read.
    """
    if isinstance(source, Table):
        return source
    if isinstance(source, Result):
        return Table(source.files())
    if hasattr(source, "__arrow_c_stream__") or isinstance(source, dict):
        return _table_of_frame(source)
    items = [source] if isinstance(source, str) or not hasattr(source, "__iter__") else list(source)
    # A list of dicts is a list of rows.
    if items and all(isinstance(item, dict) for item in items):
        keys = dict.fromkeys(key for row in items for key in row)
        return _table_of_frame({key: [row.get(key) for row in items] for key in keys})
    if not all(isinstance(item, str | os.PathLike) for item in items):
        raise TypeError(
            f"the table {name} is a {type(source).__name__}: give a path, files, "
            "a data frame or a query's result"
        )
    entries = [entry for item in items for entry in listing.find(item)]
    return of_files(name, entries, query, reader or Reader())


def shared(file: grid.File) -> grid.File:
    """Return `file` in a form that every machine can read.

    A submitted job's input files are already available everywhere. A program that uses
    `grid.connect` has no such inputs, so its local files are uploaded to the grid.
    """
    setup = current().setup
    if isinstance(file, StoredFile) or not is_session(setup):
        return file
    status = os.stat(file)
    return _upload(
        setup.job, os.path.abspath(file), (status.st_ino, status.st_size, status.st_ctime_ns)
    )


@functools.lru_cache(COPIES_KNOWN_MAX)
def _upload(job: str, path: str, version: tuple[int, ...]) -> grid.File:
    """Upload a file. `job` and `version` are unused here, but are part of the cache's key."""
    return grid.store(path)


def of_files(name: str, found: list[listing.Found], query: str, reader: Reader) -> Table:
    """Return the table that consists of the files in `found`. The rest is as for `resolve`.

    For example, `sales/year=2024/a.csv` is converted to Parquet, and its rows get the column
    `year`. The table's `remarks` are warnings about guesses, which are printed if a query depends
    on them.
    """
    options = dict(reader.options)
    flags = {key: _flag(key, options.pop(key)) for key in FLAGS if key in options}
    found = [entry for entry in found if entry.file.size]
    if not found:
        raise SqlError(
            f"{name} is empty: it doesn't even have columns. Check the path, and that its files "
            "have been written"
        )
    # In Hive partitioning, a folder such as `year=2024` defines a column that is constant within
    # each file. The type is guessed from the text, and remarks tell the user about such guesses.
    # Without the flag, only folders below the table's own count. If it is true, all folders do.
    hive = flags.get("hive_partitioning")
    partition_texts = {} if hive is False else partitions.spelled(found, everywhere=bool(hive))
    constant_columns = partitions.columns(partition_texts)
    remarks = tuple(findings.of_folders(constant_columns, partition_texts))
    if flags.get("filename"):
        constant_columns["filename"] = [entry.path for entry in found]
        partition_texts.pop("filename", None)
    # Make the files readable everywhere, and find their common format, such as "csv".
    file_format, files = _identified(name, [shared(entry.file) for entry in found], reader.format)
    paths = [entry.path for entry in found]
    union_by_name = flags.get("union_by_name", False)
    if remarks and file_format == "parquet":
        remarks = _without_declared_partitions(remarks, files[0])
    if not union_by_name:
        remarks += tuple(drift.of_folders(file_format, found, partition_texts))
    # Warn if one file seems to be a backup of another.
    remarks += copies.remarks(file_format, files, paths, constant_columns)
    if file_format != "parquet":
        table = convert.to_table(
            name,
            file_format,
            files,
            constant_columns,
            query,
            options,
            reader.as_text,
            union_by_name,
        )
        remarks += (
            table.remarks if file_format == "json" else (*map(drift.as_refusal, table.remarks),)
        )
        return replace(table, remarks=remarks, is_guessed=True)
    options.pop(TABLE_TYPES, None)
    if options:
        raise SqlError(
            f"read_parquet has no option {next(iter(options))}. Its options are {', '.join(FLAGS)}"
        )
    # The schema is None, so it is derived from the files. With `mixes`, a column becomes text if
    # the files have no common type for it. `spelled` keeps the texts whose types were guessed.
    return Table(
        files,
        None,
        constant_columns,
        paths=paths,
        mixes=union_by_name,
        remarks=remarks,
        spelled=partition_texts,
    )


def _without_declared_partitions(
    remarks: tuple[Remark, ...], file: grid.File
) -> tuple[Remark, ...]:
    """Drop the remarks on partition columns that the metadata of `file` declares exactly, or as
    floats or times. The declared type replaces the guess that the remark warns of.
    """
    with contextlib.suppress(OSError, pa.ArrowException), file.open("rb") as data:
        footer = pq.read_metadata(data)
        typed = partitions.own_types(footer).keys() | {
            name
            for name, kind in partitions.hinted_types(footer).items()
            if pa.types.is_floating(kind) or pa.types.is_temporal(kind)
        }
        return tuple(each for each in remarks if each.column.lower() not in typed)
    return remarks


def _flag(key: str, value: Any) -> bool:
    if value not in (True, False):
        raise SqlError(f"the option {key} is {value!r}. Write {key} = true or {key} = false")
    return bool(value)


def _identified(
    name: str, files: list[grid.File], requested_format: str
) -> tuple[str, list[grid.File]]:
    """Return the common format of `files`, as their first bytes show it, and the files again.

    Each returned file has a name whose suffix tells its compression. `requested_format` is the
    format that the query names, as `read_csv` does, or "". Raises SqlError if the formats differ.
    """
    # The planner checks each Parquet file anyway, when it reads the footer.
    if all(formats.of_path(file) == "parquet" and not formats.codec_of(file) for file in files):
        return "parquet", files
    chunks = [files[start : start + HEADS_MAX] for start in range(0, len(files), HEADS_MAX)]
    answers = (grid.map if len(chunks) > 1 else map)(identify, chunks)
    pairs = [pair for answer in answers for pair in answer]
    # Only the formats of text are guesses, which the query may overrule.
    guessed_formats = ("csv", "tsv", "json") if requested_format else ()
    # Keep one file of each format, to name in the error. The requested format replaces a guessed
    # one, except that `read_csv` also reads tab-separated files, and so leaves "tsv" alone.
    example_by_format = {
        requested_format
        if kind in guessed_formats and (requested_format, kind) != ("csv", "tsv")
        else kind: file
        for kind, file in pairs
    }
    if len(example_by_format) > 1:
        examples = " and ".join(file.name for file in example_by_format.values())
        raise SqlError(
            f"{name} has files of several formats, such as {examples}. Choose with a pattern, "
            "such as *.parquet"
        )
    return next(iter(example_by_format)), [file for _, file in pairs]


def identify(files: list[grid.File]) -> list[tuple[str, grid.File]]:
    """Return the format of each file, together with the file. This function may run as a task."""
    return list(map(signatures.identified, files))


def _table_of_frame(frame: Any) -> Table:
    """Store a data frame, an Arrow table or a dict of columns as a table of one Parquet file."""
    if "pandas" in sys.modules and isinstance(frame, sys.modules["pandas"].DataFrame):
        frame = pa.Table.from_pandas(frame, preserve_index=any(frame.index.names))
    rows = pa.table(frame)
    schema = plain_schema(rows.schema)
    with local.scratch() as folder:
        formats.write_parquet(rows.cast(schema).to_reader(FRAME_ROWS), folder / "frame.parquet")
        return Table([grid.store(folder / "frame.parquet", move=True)])
