"""A task's files on this machine: its scratch folder, and as much of a Parquet file as it reads.

DataFusion reads paths. Of a file on another peer it gets a sparse copy, with the footer and the
column chunks that the task needs. Zeros are no valid page, so reading a hole is an error.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grid
from grid.api.remote_files.extents import is_at_hand
from grid.data.sql.engine.resources import prepare_worker
from grid.data.sql.errors import SqlError

WHOLE_BYTES_MAX = 4 << 20
"""A smaller file is fetched whole, and stays here for later queries."""
GAP_BYTES_MAX = 64 << 10
"""Fetching so much costs less than another request."""


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    """Begin a task: yield an empty folder on the peer's disk, and remove it afterwards."""
    prepare_worker()
    folder = grid.scratch().parent
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def parquet(file: grid.File, folder: Path, span: tuple[int, int] = (0, 0), scan: str = "") -> str:
    """Return a path with the row groups that begin within `span`, and of them the columns that the
    text `scan` names.
    """
    if file.size <= WHOLE_BYTES_MAX or all(map(is_at_hand, file.extents)):
        return os.path.abspath(file)
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        with file.open("rb") as data:
            footer = pq.read_metadata(data)
    except pa.ArrowInvalid:
        raise SqlError(f"{file.name} is not a Parquet file, or it is damaged") from None
    ranges: list[list[int]] = []
    for start, end in sorted(_needed(footer, file.size, span, scan)):
        if ranges and start <= ranges[-1][1] + GAP_BYTES_MAX:
            ranges[-1][1] = max(end, ranges[-1][1])
        else:
            ranges.append([start, end])
    with tempfile.NamedTemporaryFile(dir=folder, delete=False) as copy:
        for start, end in ranges:
            copy.seek(start)
            with file.part(start, end - start).open("rb") as data:
                shutil.copyfileobj(data, copy, WHOLE_BYTES_MAX)
    return copy.name


def _needed(footer: Any, size: int, span: tuple[int, int], scan: str) -> Iterator[tuple[int, int]]:
    tail = 0
    for group in map(footer.row_group, range(footer.num_row_groups)):
        chunks = list(map(group.column, range(group.num_columns)))
        starts = [chunk.dictionary_page_offset or chunk.data_page_offset for chunk in chunks]
        for chunk, start in zip(chunks, starts, strict=True):
            end = start + chunk.total_compressed_size
            tail = max(tail, end)
            if span[0] <= starts[0] < span[1] and chunk.path_in_schema.partition(".")[0] in scan:
                yield start, end
    yield tail, size  # page indexes and the footer
