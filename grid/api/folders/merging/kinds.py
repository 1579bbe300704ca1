"""Decides which kind of change a task has made to a file, and thereby how the file is merged.

The flags with which the task opened the file settle that (see `opens.py`). Without them, the kind
is inferred from the inode, the old contents and the file's format. Where that would be a guess on
which other tasks' data depends, the change is marked as `UNSURE`, and no version is dropped.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Container
from typing import Any, Final, NamedTuple

from grid.api.folders import changes, opens, sqlite_wal
from grid.api.folders.changes import APPENDED, EDIT, LOOKED, UNSURE, WHOLE, Change, State
from grid.platform import open_log

COMPARED_BYTES: Final = 1 << 20
LINE_BYTES_MAX: Final = 64 << 10
"""The length of the longest line that is recognized as a table's header."""
_SQLITE: Final = b"SQLite format 3\0", *sqlite_wal.LOG_STARTS
_DATABASES: Final = *_SQLITE, b"\x89HDF\r\n\x1a\n", b"\xce\x9a\x57\x13", b"\xcf\x9a\x57\x13"
"""The first bytes of files that change in place: SQLite, its write-ahead log, HDF5 and GDBM."""


class Kind(NamedTuple):
    """The kind of a change, and the value for `Change.before`."""

    kind: int
    before: bytes = b""


def classify(path: str, state: State, old: State | None, is_read: bool, is_moved: bool) -> Kind:
    """Return the kind of change that a task made to a closed file.

    `state` and `old` are the file's states after and before the task. `is_read` means that the task
    read the file before writing it, so the new contents may depend on the old contents. `is_moved`
    means that a file was renamed to this path.
    """
    if old is None and (open_log.REMOVED, path) in opens.seen:
        return Kind(WHOLE)
    if (old is None or not old.size) and (mark := _header_mark(path, state, old)):
        return Kind(APPENDED, before=mark)
    if old is None and path in opens.missing:
        return Kind(EDIT)
    found = _by_flags(path, state, old, is_read)
    if found.kind != WHOLE or old is not None:
        return found
    if _is_unsure(path, is_moved):
        return Kind(WHOLE, before=UNSURE)
    return Kind(WHOLE, before=LOOKED) if _has_looked(path) else found


def _has_looked(path: str) -> bool:
    """Return True if what the task did may depend on a file having been absent."""
    return opens.seen.get((open_log.SOUGHT, path)) == 0 or (open_log.UNREAD, path) in opens.seen


def _by_flags(path: str, state: State, old: State | None, is_read: bool) -> Kind:
    first, together = opens.opened.get(path, (0, 0))
    if first & os.O_APPEND and old is not None:
        is_emptied = bool(first & opens.WAS_EMPTY and old.size)
        if is_emptied or old.inode != state.inode:
            # The task has emptied or replaced the file before appending to it.
            together |= os.O_TRUNC
    if not first:
        is_in_place = old is not None and (is_read or old.inode == state.inode)
        return Kind(EDIT if is_in_place or is_database(changes.read(path)) else WHOLE)
    if together & os.O_TRUNC and (old is not None or first & os.O_CREAT):
        return Kind(EDIT if is_read and old is not None else WHOLE)
    if first & os.O_APPEND and old is None:
        return Kind(APPENDED)
    # An append to an existing file is confirmed by `compared`, since the task may have done more.
    return Kind(WHOLE if first & os.O_EXCL else EDIT)


def _header_mark(path: str, state: State, old: State | None) -> bytes:
    """Return the mark for the bytes that a task has written only because it found no file.

    That is what the file held when the task first appended to it, as after

        [ -f all.csv ] || echo "id,value" > all.csv
        echo "7,ok" >> all.csv

    If the task has appended all of the file, it is the first of several lines. Programs look at
    their output for many reasons, so their line must also have the columns of a table.
    """
    size = opens.seen.get((open_log.APPENDED, path))
    if size is None or size > state.size:
        return b""
    # Nothing shows whether the task has tested an existing file for being empty.
    may_have_tested = old is not None or (open_log.KEPT, path) in opens.seen
    if size:
        is_conditional = may_have_tested or _has_looked(path)
        return changes.header_mark(changes.HEADER, size) if is_conditional else b""
    if old is not None or not _has_looked(path) or opens.opened.get(path, (0, 0))[1] & os.O_TRUNC:
        return b""
    line = first_line(changes.read(path))
    if line and (path in opens.missing or has_columns(line)):
        return changes.header_mark(changes.FIRST_LINE, len(line))
    return b""


def first_line(data: Any) -> bytes:
    """Return the first line of these contents with its end, or b"" unless more follows it."""
    line, end, rest = bytes(memoryview(data)[:LINE_BYTES_MAX]).partition(b"\n")
    return line + end if rest else b""


def has_columns(line: bytes) -> bool:
    return any(separator in line for separator in (b",", b";", b"\t"))


def _is_unsure(path: str, is_moved: bool) -> bool:
    """Return True if a new file might have kept the contents of an existing one."""
    if path in opens.opened:
        return bool(opens.opened[path][0] & opens.WAS_EMPTY)
    return (open_log.KEPT, path) in opens.seen or not (opens.sees_programs or is_moved)


def compared(change: Change, path: str, is_sure: bool) -> Change:
    """Refine an EDIT by comparing its data with the contents from before the task, at `path`.

    `is_sure` means that the task is known to have changed the file in place. Otherwise the change
    may turn out to be an append or a complete rewrite. A change that remains an EDIT gets the
    digest of the old contents, by which the receiver detects conflicts.
    """
    if not os.path.isfile(path):
        return change
    before, data = memoryview(changes.read(path)), memoryview(change.data)
    is_appended = bool(opens.opened.get(path, (0, 0))[0] & os.O_APPEND)
    # Every file begins with the contents of an empty one, so that alone proves no append.
    may_be_appended = not is_sure and (before.nbytes or not opens.sees_programs)
    has_grown = data.nbytes > before.nbytes
    if (is_appended or (has_grown and may_be_appended)) and _begins_with(data, before):
        return change._replace(kind=APPENDED, data=pickle.PickleBuffer(data[before.nbytes :]))
    if is_sure or is_database(data):
        return change._replace(before=changes.digest(path))
    return change._replace(kind=WHOLE, before=b"" if before.nbytes else UNSURE)


def _begins_with(data: memoryview, start: memoryview) -> bool:
    # Comparing views takes a step for each byte, whereas bytes are compared in bulk.
    for at in range(0, len(start), COMPARED_BYTES):
        piece = bytes(start[at : at + COMPARED_BYTES])
        if piece != bytes(data[at : at + len(piece)]):
            return False
    return True


def is_database(data: Any) -> bool:
    """Return True if these contents have the format of a file that programs change in place."""
    return bytes(memoryview(data)[:16]).startswith(_DATABASES)


def is_sqlite(path: str) -> bool:
    """Return True for an SQLite database or its write-ahead log."""
    return bytes(memoryview(changes.read(path))[:16]).startswith(_SQLITE)


def is_dumb_database(name: str, changed: Container[str]) -> bool:
    """Return True if a file belongs to a database of `dbm.dumb`, which `shelve` may use."""
    stem, ending = os.path.splitext(name)
    return (
        ending in (".dat", ".dir", ".bak") and f"{stem}.dat" in changed and f"{stem}.dir" in changed
    )
