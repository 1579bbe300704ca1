"""Provides the local files that a SQL task needs: a scratch folder, and its Parquet input.

DataFusion reads local paths, but a table's file may be on another machine, and a task often needs
only a few of its columns and row groups. The task therefore makes a sparse copy that contains only
the footer and those parts. The gaps contain zeros, which are not a valid Parquet page. Reading a
gap by mistake therefore raises an error instead of returning wrong rows.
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
"""The size up to which a file is downloaded whole. It then stays available for later queries."""
GAP_BYTES_MAX = 64 << 10
"""Two needed ranges are downloaded together if the gap between them is at most this size.
Downloading such a gap is cheaper than a second request.
"""


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    """Prepare this worker for DataFusion, and yield an empty folder that is removed afterwards."""
    prepare_worker()
    folder = grid.scratch().parent
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def parquet(file: grid.File, folder: Path, span: tuple[int, int] = (0, 0), scan: str = "") -> str:
    """Return the local path of `file`, or of a sparse copy in `folder` that has the needed parts.

    The needed parts are the footer and the row groups that start within the byte range `span`.
    Within those, a column is needed if its name occurs in `scan`, which is DataFusion's description
    of the scan. With the default arguments, only the footer is needed. Raises SqlError if the
    footer of a remote file is invalid.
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
    """Yield the byte ranges that `parquet` must copy, as (start, end)."""
    tail = 0
    for group in map(footer.row_group, range(footer.num_row_groups)):
        chunks = list(map(group.column, range(group.num_columns)))
        starts = [chunk.dictionary_page_offset or chunk.data_page_offset for chunk in chunks]
        for chunk, start in zip(chunks, starts, strict=True):
            end = start + chunk.total_compressed_size
            tail = max(tail, end)
            if span[0] <= starts[0] < span[1] and chunk.path_in_schema.partition(".")[0] in scan:
                yield start, end
    # The rest of the file holds the page indexes and the footer.
    yield tail, size
