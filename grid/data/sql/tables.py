"""Makes a `Table` from each path, file, data frame or result that a user passes to `grid.sql`.

A `Table` is a list of Parquet files that every machine can read, so other formats are converted
first. This code runs in the user's script. `sources/gather.py` calls it for every table that is not
a database table, a Delta or Iceberg table, or a view.
"""

from __future__ import annotations

import functools
import glob
import os
import sys
from typing import Any

import grid
from grid.api.files import StoredFile, script_folder
from grid.api.folders.unsent_messages import is_session
from grid.api.session.current import current
from grid.data.sql import convert, formats, readers
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.result import Result
from grid.data.sql.table import Reader, Table, hive_partitions, merged, parts_of
from grid.ipc import patterns

FRAME_ROWS = 65536
"""The number of rows in each slice of a data frame that is written to Parquet.

Slicing gives a large frame several row groups, which different tasks can read.
"""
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
        return _of_frame(name, source)
    places = (
        [source] if isinstance(source, str) or not hasattr(source, "__iter__") else list(source)
    )
    if places and all(isinstance(place, dict) for place in places):
        keys = dict.fromkeys(key for row in places for key in row)
        return _of_frame(name, {key: [row.get(key) for row in places] for key in keys})
    if not all(isinstance(place, str | os.PathLike) for place in places):
        raise TypeError(
            f"the table {name} is a {type(source).__name__}: give a path, files, "
            "a data frame or a query's result"
        )
    return _of_files(name, [file for place in places for file in _files(place)], query)


def shared(file: grid.File) -> grid.File:
    """Return `file` in a form that every machine can read.

    A submitted job's input files are already available everywhere. A program that uses
    `grid.connect` has no such inputs, so its local files are uploaded to the grid.
    """
    setup = current().setup
    if isinstance(file, StoredFile) or not is_session(setup):
        return file
    status = os.stat(file)
    return _copy(
        setup.job, os.path.abspath(file), (status.st_ino, status.st_size, status.st_ctime_ns)
    )


@functools.lru_cache(COPIES_KNOWN_MAX)
def _copy(job: str, path: str, version: tuple[int, ...]) -> grid.File:
    """Upload a file. `job` and `version` are unused here, but are part of the cache's key."""
    return grid.store(path)


def _files(place: str | os.PathLike[str]) -> list[grid.File]:
    """Return the data files that a path, folder or pattern names.

    A relative path is looked up in the working directory first, and then in the script's folder.
    """
    if isinstance(place, grid.File):
        return [place]
    given = os.path.expanduser(place)
    is_relative = not os.path.isabs(given) and "://" not in given
    bases = (
        [os.path.relpath(given or os.devnull, script_folder()), given] if is_relative else [given]
    )
    # Try the text as a literal name before trying it as a pattern, since `a[1].csv` could be
    # either.
    for pattern in dict.fromkeys(each for base in bases for each in (glob.escape(base), base)):
        try:
            return _data_files(pattern, grid.files(pattern))
        except FileNotFoundError as error:
            missing = error
    raise missing


def _data_files(pattern: str, files: list[grid.File]) -> list[grid.File]:
    """Return `files` without those that are not data, such as `_SUCCESS`, `_temporary/` or a
    README.

    If that leaves nothing, return all files. Raises SqlError if the files include a Delta or
    Iceberg table. The data files of such a table also contain rows that were deleted or replaced.
    """
    if (
        any(
            "_delta_log" in parts_of(file) or file.name.endswith(".metadata.json") for file in files
        )
        and "json" not in pattern
    ):
        raise SqlError(
            f"{pattern} holds a Delta or Iceberg table, whose files include old rows: "
            "name the table's own folder"
        )
    named = {*os.path.abspath(patterns.split(pattern)[0]).split("/")}
    shown = [
        file
        for file in files
        if not any(
            part[0] == "_" and "=" not in part and part not in named for part in parts_of(file)
        )
    ]
    data = [
        file
        for file in shown
        if file.suffix not in (".md", ".crc") and file.stem.upper() not in ("README", "LICENSE")
    ]
    return data or files


def _of_files(name: str, files: list[grid.File], query: str) -> Table:
    files = [file for file in files if file.size]
    if not files:
        raise SqlError(f"{name} is empty: it doesn't even have columns")
    kinds = {_format(file): file for file in files}
    if len(kinds) > 1:
        examples = " and ".join(file.name for file in kinds.values())
        raise SqlError(
            f"{name} has files of several formats, such as {examples}. Choose with a pattern, "
            "such as *.parquet"
        )
    (kind,) = kinds
    partitions = hive_partitions(files)
    files = list(map(shared, files))
    return (
        Table(files, None, partitions)
        if kind == "parquet"
        else convert.to_table(name, kind, files, partitions, query)
    )


def _format(file: grid.File) -> str:
    """Return the format of `file`, judging by its suffix or else by its first bytes."""
    if kind := formats.of_path(file, ""):
        return kind
    with readers.opened(file) as data:
        head = data.read(6)
    if head[:4] in (b"PK\x03\x04", b"\xd0\xcf\x11\xe0"):
        raise SqlError(
            f"{file.name} is a spreadsheet or a ZIP archive. Save it as CSV, or unpack it"
        )
    if head[:4] == b"PAR1":
        return "parquet"
    if head == b"ARROW1":
        return "arrow"
    return "json" if head[:1] in b"[{" else "csv"


def _of_frame(name: str, frame: Any) -> Table:
    """Store a data frame, an Arrow table or a dict of columns as a table of one Parquet file."""
    import pyarrow as pa

    if "pandas" in sys.modules and isinstance(frame, sys.modules["pandas"].DataFrame):
        frame = pa.Table.from_pandas(frame, preserve_index=any(frame.index.names))
    rows = pa.table(frame)
    with local.scratch() as folder:
        formats.write_parquet(
            rows.cast(merged(name, [rows.schema])).to_reader(FRAME_ROWS), folder / "frame.parquet"
        )
        return Table([grid.store(folder / "frame.parquet", move=True)])
