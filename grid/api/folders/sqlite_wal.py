"""Keeps SQLite databases in write-ahead log (WAL) mode usable when their files are synchronized.

Each process of a job has its own copy of the job's folder, and changed files are copied between
processes (`folder.py`). A database in WAL mode has two extra files: the log, NAME-wal, and the
log's index, NAME-shm (https://sqlite.org/walformat.html). Even a task that only reads the database
changes these files, which would look like a conflicting write. The rules are:

- The index and an empty log hold no data, so they are never sent.
- When a database or its log is overwritten, the index is marked invalid. Open connections then
  rebuild the index.
- When the last connection closes, SQLite moves the log into the database file. Even a task that
  only reads could thus change that file. To prevent this, a worker holds a lock that imitates one
  more connection. It takes this lock if it has received the database's log from the process that
  submitted the task.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from typing import Final

from grid.api.patches import exists
from grid.platform.files import shared_lock

LOG, INDEX = "-wal", "-shm"
LOG_STARTS: Final = b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83"
"""The two magic numbers with which a write-ahead log can begin."""
_INDEX_BLOCK_BYTES: Final = 32 << 10
_INDEX_HEADER_BYTES: Final = 96
_LOCKED_RANGE: Final = (1 << 30) + 2, 510
"""The offset and length of the bytes in a database file that each connection locks."""


def holds_no_data(path: str, size: int) -> bool:
    """Return True if the file at `path`, of this size, is a database's index or its empty log."""
    # Decide by name and size only. Opening and closing the file would release this process's POSIX
    # locks on it.
    if path.endswith(INDEX):
        return size > 0 and size % _INDEX_BLOCK_BYTES == 0 and exists(path.removesuffix(INDEX))
    return size == 0 and path.endswith(LOG) and bool(_index_of(path))


def _index_of(path: str) -> str:
    """Return the path of the index for the database or log at `path`, or "" if it has none."""
    index = path.removesuffix(LOG) + INDEX
    is_writable = exists(index, mode=os.W_OK)
    return index if is_writable and holds_no_data(index, os.lstat(index).st_size) else ""


def arrived(path: str) -> None:
    """Invalidate a database's index, if there is one. Call this after writing the database or its
    log to `path`.

    Raises OSError.
    """
    if index := _index_of(path):
        with open(index, "r+b") as file:
            file.write(bytes(_INDEX_HEADER_BYTES))


def empty(path: str) -> bool:
    """Truncate the file at `path` if it is a log that a connection may have open.

    Call this before removing a file. If it returns True, the truncation takes the place of the
    removal, and the caller must leave the file there. Raises OSError.
    """
    if not (path.endswith(LOG) and os.access(path, os.W_OK) and _index_of(path)):
        return False
    os.truncate(path, 0)
    arrived(path)
    return True


def lock(logs: Iterable[str], held: contextlib.ExitStack) -> None:
    """Lock the database of each log in `logs` as a connection would, until `held` is closed."""
    for log in logs:
        with contextlib.suppress(OSError):
            held.enter_context(shared_lock(log.removesuffix(LOG), *_LOCKED_RANGE))
