"""Tells how a placeholder was written, by what is left of its zeros. The functions raise OSError.

inotify reports the same events for an overwrite, an append and an edit in place. Only the first
leaves none of the zeros, and only the second leaves all of them.
"""

from __future__ import annotations

import enum
import os
from typing import BinaryIO, Final

from grid.platform import files

BLOCK_BYTES: Final = 4 << 10
"""A write fills a whole block, so the zeros in a written block can't be told from written ones."""
ZERO_RUN_BYTES: Final = 64
"""A small file that begins or ends with this many zeros, or is half zeros there, was edited."""
COPY_BYTES: Final = 1 << 20


class Write(enum.Enum):
    """The ways in which a file may have been written."""

    OVERWRITE = enum.auto()
    APPEND = enum.auto()
    EDIT = enum.auto()
    """Some of the zeros may remain, and the file can't be completed from the user's."""


def classify(file: BinaryIO, old_bytes: int) -> tuple[Write, bytes]:
    """Return how a placeholder of `old_bytes` was written, and the data of the only read."""
    size = os.fstat(file.fileno()).st_size
    kept_bytes = min(size, old_bytes)
    if not kept_bytes:
        return Write.OVERWRITE, b""
    # An append has written only the block in which the placeholder ends.
    last_block = (kept_bytes - 1) // BLOCK_BYTES * BLOCK_BYTES
    end = os.pread(file.fileno(), kept_bytes - last_block, last_block)
    is_blank = not any(end) and (not last_block or files.is_hole(file, last_block))
    if is_blank and size > old_bytes:
        return Write.APPEND, end
    zero_run = len(end) - min(len(end.lstrip(b"\0")), len(end.rstrip(b"\0")))
    is_small = not last_block and size >= old_bytes and not is_blank
    seems_edited = is_small and zero_run >= min(ZERO_RUN_BYTES, old_bytes / 2)
    is_edited = seems_edited or files.has_hole(file, kept_bytes)
    return Write.EDIT if is_edited else Write.OVERWRITE, end


def cut_off_zeros(path: str, old_bytes: int) -> None:
    """Leave only what was appended to a placeholder. Open descriptors stay valid."""
    status = os.lstat(path)
    with open(path, "r+b", buffering=0) as file:
        moved_bytes = 0
        while data := os.pread(file.fileno(), COPY_BYTES, old_bytes + moved_bytes):
            moved_bytes += os.pwrite(file.fileno(), data, moved_bytes)
        file.truncate(moved_bytes)
    os.utime(path, ns=(status.st_mtime_ns, status.st_mtime_ns))
