"""Finds out how many of a job's rows an interrupted download has added to a file.

The user may have added rows since, so the file is expected to have three parts:

    the content from before | the beginning of the job's rows | the user's rows

The border between the last two is the *tear*. The user's first row may begin like the job's next
one, so the first byte that differs can lie behind the tear. But the kernel ends a write only at the
border of a page, and a user who tidies up leaves whole lines. The tear is therefore the last such
border before that byte. A file that doesn't fit this picture is left in doubt.
"""

from __future__ import annotations

import operator
import os
from collections.abc import Iterator
from functools import partial
from itertools import chain, takewhile
from typing import Final, NamedTuple

from cli.job_files import READ_BYTES, read_range
from grid.packing.versions import Version

PAGE_BYTES: Final = 4096
"""Every system's page is a multiple of this."""


class Rows(NamedTuple):
    """The new rows of a file, which lie at `offset` in the file `path`."""

    path: str
    offset: int
    size: int

    def chunks(self, start: int = 0, position: int = 0) -> Iterator[bytes]:
        """Yield the rows from `start` on, in chunks that end at pages if put at `position`."""
        first_bytes = min(READ_BYTES - position % PAGE_BYTES, self.size - start)
        yield from read_range(self.path, self.offset + start, first_bytes)
        start += first_bytes
        yield from read_range(self.path, self.offset + start, self.size - start)


def file_begins_with(path: str, version: Version) -> bool:
    is_long_enough = 0 <= version.size <= os.path.getsize(path)
    return is_long_enough and Version.of(read_range(path, 0, version.size)) == version


def arrived_bytes(path: str, before: Version, rows: Rows) -> int | None:
    """Return how much of `rows` the file has after its content `before`, or None if in doubt."""
    if not os.path.isfile(rows.path) or os.path.getsize(rows.path) < rows.offset + rows.size:
        return None
    if not file_begins_with(path, before):
        return None if _has_any_line(path, 0, rows, 0) else 0
    equal_bytes, line_bytes = _compare(path, before.size, rows)
    if before.size + equal_bytes == os.path.getsize(path):
        return equal_bytes
    page_bytes = equal_bytes - (before.size + equal_bytes) % PAGE_BYTES
    # Without a whole row, the equal bytes may all be the user's, and cross a page by chance.
    if not line_bytes and 0 < page_bytes < equal_bytes:
        return None
    count = max(line_bytes, page_bytes)
    return None if _has_any_line(path, before.size + count, rows, count) else count


def mended(path: str, tear: int, rows: Rows, start: int) -> Iterator[bytes]:
    """Return the file's content, with the rows from `start` on inserted at the tear."""
    users_rows = read_range(path, tear, os.path.getsize(path) - tear)
    return chain(read_range(path, 0, tear), rows.chunks(start), users_rows)


def _compare(path: str, position: int, rows: Rows) -> tuple[int, int]:
    """Return how many bytes at `position` equal the rows, and how many of them are whole lines."""
    equal_bytes = line_bytes = 0
    with open(path, "rb") as file:
        file.seek(position)
        for chunk in rows.chunks():
            present = file.read(len(chunk))
            count = len(chunk)
            if present != chunk:
                count = sum(takewhile(bool, map(operator.eq, chunk, present)))
            if line_end := chunk.rfind(b"\n", 0, count) + 1:
                line_bytes = equal_bytes + line_end
            equal_bytes += count
            if count < len(chunk):
                break
    return equal_bytes, line_bytes


def _has_any_line(path: str, position: int, rows: Rows, start: int) -> bool:
    """Return whether the file, from `position` on, has one of the first rows from `start` on."""
    lines = {*next(rows.chunks(start), b"").splitlines()} - {b""}
    with open(path, "rb") as file:
        file.seek(position)
        present = iter(partial(file.readline, READ_BYTES), b"")
        return any(line.rstrip(b"\r\n") in lines for line in present)
