"""Provides the local files that a SQL task needs: a scratch folder, and its Parquet input.

DataFusion reads local paths, but a table's file may be on another machine, and a task often needs
only a few of its columns and row groups. The task therefore makes a sparse copy that contains only
the footer and those parts. The gaps contain zeros, which are not a valid Parquet page. Reading a
gap by mistake therefore raises an error instead of returning wrong rows.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import grid
from grid.api.extension import External, is_at_hand
from grid.data.sql.arrow import pa, pq
from grid.data.sql.engine.footers import row_groups
from grid.data.sql.engine.resources import prepare_worker
from grid.data.sql.errors import SqlError

T = TypeVar("T")

WHOLE_BYTES_MAX = 4 << 20
"""The size up to which a file is downloaded whole. It then stays available for later queries."""
EXTERNAL_WHOLE_BYTES_MAX = 256 << 10
"""The same for a file outside the grid, which is not kept. One request for this much takes less
time than several for parts of it.
"""
DOWNLOADS_MAX = 8
"""The number of files outside the grid that one task downloads at once, to hide the latency."""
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


def is_external(file: grid.File) -> bool:
    """Return whether `file` is outside the grid, in S3 or on a web server."""
    return any(isinstance(extent.source, External) for extent in file.extents)


def tags_of(files: Iterable[object]) -> tuple[str, ...]:
    """Return the tags that a peer needs in order to read all of the `grid.File`s in `files`."""
    sources = (
        extent.source for file in files if isinstance(file, grid.File) for extent in file.extents
    )
    return tuple(
        sorted({tag for each in sources if isinstance(each, External) for tag in each.tags})
    )


def call_each(download: Callable[..., T], calls: Sequence[tuple[Any, ...]]) -> list[T]:
    """Return `download(file, ...)` for each tuple of arguments in `calls`.

    The calls for files outside the grid run in threads.
    """
    threads = ThreadPoolExecutor(DOWNLOADS_MAX)
    try:
        futures = {
            index: threads.submit(download, *args)
            for index, args in enumerate(calls)
            if is_external(args[0])
        }
        return [
            futures[index].result() if index in futures else download(*args)
            for index, args in enumerate(calls)
        ]
    finally:
        threads.shutdown(cancel_futures=True)


def footers(files: Sequence[grid.File], folder: Path) -> list[str]:
    """Return the paths of local Parquet files that have at least the footers of `files`."""
    return call_each(parquet, [(file, folder) for file in files])


def parquet(file: grid.File, folder: Path, span: tuple[int, int] = (0, 0), scan: str = "") -> str:
    """Return the local path of `file`, or of a sparse copy in `folder` that has the needed parts.

    The needed parts are the footer and the row groups that start within the byte range `span`.
    Within those, a column is needed if its name occurs in `scan`, which is DataFusion's description
    of the scan, and a limit there may leave out the later row groups. With the default arguments,
    only the footer is needed. Raises SqlError if the footer of a remote file is invalid.
    """
    whole_bytes_max = EXTERNAL_WHOLE_BYTES_MAX if is_external(file) else WHOLE_BYTES_MAX
    if file.size <= whole_bytes_max or all(map(is_at_hand, file.extents)):
        return os.path.abspath(file)
    try:
        with file.open("rb") as data:
            footer = pq.read_metadata(data)
    except pa.ArrowInvalid:
        raise SqlError(
            f"{file.name} is not a Parquet file, or it is damaged. "
            "Write the file again, or leave it out of the table"
        ) from None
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
    # A short name could occur in the files' paths, or within a longer name.
    scan = re.sub(r"file_groups=\{.*?\]\}", "", scan)

    @functools.cache
    def is_named(path: str) -> bool:
        return bool(re.search(rf"(?<!\w){re.escape(path.partition('.')[0])}(?!\w)", scan))

    # A lone scan with a limit and no filter stops reading when it has enough rows.
    limit = None if "predicate=" in scan else re.fullmatch(r".*\], limit=(\d+), .*\s*", scan)
    data_end = 0
    rows_left = int(limit[1]) if limit else footer.num_rows
    for group in row_groups(footer):
        chunks = list(map(group.column, range(group.num_columns)))
        starts = [chunk.dictionary_page_offset or chunk.data_page_offset for chunk in chunks]
        is_read = span[0] <= starts[0] < span[1] and rows_left > 0
        if is_read:
            rows_left -= group.num_rows
        for chunk, start in zip(chunks, starts, strict=True):
            end = start + chunk.total_compressed_size
            data_end = max(data_end, end)
            if is_read and is_named(chunk.path_in_schema):
                yield start, end
    # The rest of the file holds the page indexes and the footer.
    yield data_end, size
