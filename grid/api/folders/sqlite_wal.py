"""SQLite databases with a write-ahead log (https://sqlite.org/walformat.html), whose files even a
reader changes.

Rules:
- the log's index (NAME-shm) and an empty log (NAME-wal) hold no data, and never travel;
- when a database or its log arrives, connections that are open build the index anew;
- while its caller has a log, a task's connection is never the last one, which would move the log
  into the database.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from typing import Final

from grid.platform.files import shared_lock

LOG, INDEX = "-wal", "-shm"
LOG_STARTS: Final = b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83"
_INDEX_BLOCK_BYTES: Final = 32 << 10
_INDEX_HEADER_BYTES: Final = 96
_LOCKED_RANGE: Final = (1 << 30) + 2, 510
"""The start and length of the bytes that each connection locks."""


def holds_no_data(path: str, size: int) -> bool:
    """Return whether a file of this size is a database's index or its empty log."""
    # told by names and sizes: to open and close a file would drop this process's locks on it
    if path.endswith(INDEX):
        return (
            size > 0
            and size % _INDEX_BLOCK_BYTES == 0
            and os.access(path.removesuffix(INDEX), os.F_OK)
        )
    return size == 0 and path.endswith(LOG) and bool(_index_of(path))


def _index_of(path: str) -> str:
    """Return the index that belongs to a database or log, or ""."""
    index = path.removesuffix(LOG) + INDEX
    return (
        index if os.access(index, os.W_OK) and holds_no_data(index, os.lstat(index).st_size) else ""
    )


def arrived(path: str) -> None:
    """This file was written: if it has an index, mark that as invalid. Raises OSError."""
    if index := _index_of(path):
        with open(index, "r+b") as file:
            file.write(bytes(_INDEX_HEADER_BYTES))


def empty(path: str) -> bool:
    """Empty a log that a connection may have open, and return whether this is one. Raises
    OSError.
    """
    if not (path.endswith(LOG) and os.access(path, os.W_OK) and _index_of(path)):
        return False
    os.truncate(path, 0)
    arrived(path)
    return True


def lock(logs: Iterable[str], held: contextlib.ExitStack) -> None:
    """Lock the databases of these logs as another process's connection does, until `held` is
    closed.
    """
    for log in logs:
        with contextlib.suppress(OSError):
            held.enter_context(shared_lock(log.removesuffix(LOG), *_LOCKED_RANGE))
