"""Decides which kind of change a task has made to a file, and thereby how the file is merged.

The problem. Parallel tasks work in separate copies of the job's folder, but the merged files should
look as if the tasks had run one after another in a plain loop. If two tasks each leave a `log.txt`,
the contents don't show whether to keep both versions or only the later one. That depends on how the
tasks opened the file. The result is a *kind* (see `grid.api.folders.changes`):

    open(path, "w")     WHOLE       the file replaces any earlier version
    open(path, "a")     APPENDED    the new bytes are added to the earlier version
    open(path, "r+")    EDIT        the file builds on its old contents, so tasks can conflict

A change also has a *basis*, which says what the task might have done differently if it had seen an
earlier task's file. With `HEADER`, for example, it wrote a header only because there was no file,
so the merge keeps one header. With `UNSURE` we can't tell, so the merge saves the version that it
replaces.

The approach. After a task, the worker calls `classify` for each changed file. It then restores the
old contents, and calls `compared` for each `EDIT`, which may prove to be an append or an overwrite.
Both use what `opens.py` has recorded during the task:

- `opens.opened[path]` has the flags of the first open for writing, and the union of the flags of
  all such opens. Without flags, the kind is inferred from the inode, the contents and the format.
- `opens.seen[event, path]` exists if the event has happened. For `APPENDED` (an open to append) and
  `KEPT` (another open for writing that doesn't truncate), it is the file's size at the first such
  open, or `ABSENT`. `SOUGHT`, `UNREAD` and `REMOVED` mean that the task tried to test, read or
  remove the file, and found it missing.

A task has *looked* for a file if its own code found it missing, as with `os.path.exists`, or failed
to read it. A *program* is a subprocess or C code. We can't see whether a program looks, so we
assume that it does. `opens.sees_programs` is true if the kernel at least reports its opens.
"""

from __future__ import annotations

import os
import pickle
import re
from collections.abc import Container
from typing import Any, Final

from grid.api.folders import changes, opens, sqlite_wal
from grid.api.folders.changes import APPENDED, EDIT, WHOLE, Basis, FileChange, State
from grid.platform import open_log

COMPARED_BYTES: Final = 1 << 20
"""The size of the pieces in which two versions of a file are compared."""
LINE_BYTES_MAX: Final = 64 << 10
"""The length of the longest line that is recognized as a table's header."""
TABLE_SUFFIXES: Final = ".csv", ".tsv"
_NUMBER_FIELD: Final = rb'(^|[,;\t])[-+." ]*\d[-+\d.:/eET" ]*([,;\t\r]|$)'
"""Matches a field of a table that is a number, a date or a time."""
_SQLITE: Final = b"SQLite format 3\0", *sqlite_wal.LOG_STARTS
_DATABASES: Final = *_SQLITE, b"\x89HDF\r\n\x1a\n", b"\xce\x9a\x57\x13", b"\xcf\x9a\x57\x13"
"""The first bytes of files that change in place: SQLite, its write-ahead log, HDF5 and GDBM."""


def classify(
    change: FileChange, path: str, state: State, old: State | None, is_read: bool, is_moved: bool
) -> FileChange:
    """Return a copy of `change` with the kind and basis of a task's change to the file at `path`.

    `change` arrives as `WHOLE`, so returning it as it is means an overwrite. `state` and `old` are
    the file's metadata after and before the task, and `old` is None for a new file. `is_read` means
    that the task read the file before writing it, so the new contents may depend on the old
    contents. `is_moved` means that a file was renamed to this path.
    """
    if old is None:
        # If we couldn't observe the open, fill the tables with what earlier workers saw for this
        # name.
        opens.recall_appends(path)
        # The task tried to remove the file first, so it would not have built on another version.
        if (open_log.REMOVED, path) in opens.seen:
            return change
    # A file that was absent or empty may consist of a header and appended rows.
    if old is None or not old.size:
        basis, size = _header(path, state, old)
        if basis is not Basis.NONE:
            return change._replace(kind=APPENDED, basis=basis, header_bytes=size)
    # `opens.missing` has the paths that the job's own code has tested and found missing. What the
    # task then wrote may depend on that, as after a read. `_has_looked` is wider: it also counts a
    # failed read and an open with the mode "x".
    if old is None and path in opens.missing:
        return change._replace(kind=EDIT)
    kind = _kind_from_open_flags(path, state, old, is_read)
    if kind != WHOLE or old is not None:
        return change._replace(kind=kind)
    # The file is new and seems to be written whole. In a plain loop, the task might have found an
    # earlier task's file there. The basis says whether it might then have kept those contents.
    if _is_unsure(path, is_moved):
        return change._replace(basis=Basis.UNSURE)
    may_have_looked = _has_looked(path) or opens.is_by_program(path)
    return change._replace(basis=Basis.LOOKED) if may_have_looked else change


def _has_looked(path: str) -> bool:
    """Return True if what the task did may depend on a file having been absent."""
    # The value of `SOUGHT` is 0 if the job's own code looked. A library's look doesn't count,
    # because libraries routinely test a path before they write to it.
    return opens.seen.get((open_log.SOUGHT, path)) == 0 or (open_log.UNREAD, path) in opens.seen


def _was_created_by_touch(path: str) -> bool:
    """Return True if the file was created by a call that would have kept an existing one."""
    return opens.seen.get((open_log.KEPT, path)) == open_log.ABSENT


def _kind_from_open_flags(path: str, state: State, old: State | None, is_read: bool) -> int:
    """Return the kind of change that the flags of the task's `open` calls imply.

    The arguments are those of `classify`.
    """
    first_flags, all_flags = opens.opened.get(path, (0, 0))
    if not first_flags:
        # No flags were recorded. A file that was read first or has kept its inode was probably
        # changed in place, and so was a database.
        is_in_place = old is not None and (is_read or old.inode == state.inode)
        return EDIT if is_in_place or is_database(changes.read(path)) else WHOLE
    if first_flags & os.O_APPEND:
        # An unrecorded call may have emptied or replaced the file before the append, as in
        # `: > log; echo x >> log`. That counts as O_TRUNC. There are three signs of it:
        # - The file is new, but the append found it empty instead of absent, and nothing like
        #   `touch` had created it.
        # - The file had contents before the task, but the append found none (`WAS_EMPTY`).
        # - The file has another inode than before the task.
        if old is None:
            is_emptied = opens.seen.get(
                (open_log.APPENDED, path)
            ) == 0 and not _was_created_by_touch(path)
        else:
            is_emptied = (
                bool(first_flags & opens.WAS_EMPTY and old.size) or old.inode != state.inode
            )
        all_flags |= os.O_TRUNC if is_emptied else 0
    # Truncating is an overwrite, unless the task read the old contents first (read-modify-write).
    if all_flags & os.O_TRUNC and (old is not None or first_flags & os.O_CREAT):
        return EDIT if is_read and old is not None else WHOLE
    if first_flags & os.O_APPEND and old is None:
        return APPENDED
    # O_EXCL never builds on old contents. All else is an `EDIT` for now, even an append to an
    # existing file. `compared` makes that `APPENDED` if the old contents prove to be intact.
    return WHOLE if first_flags & os.O_EXCL else EDIT


def _header(path: str, state: State, old: State | None) -> tuple[Basis, int]:
    """Return the basis and the size of the header in a file that was absent or empty before.

    A header is what the task wrote only because it found no earlier contents. The result is
    `(Basis.NONE, 0)` if there is none. A basis is `ASSUMED_...` if a program wrote the file.

    A header is recognized by how it was written. It is what the file held when the task first
    appended to it, as after

        [ -f all.csv ] || echo "id,value" > all.csv
        echo "7,ok" >> all.csv

    If the task created the file by appending, the possible header is the file's first line. For
    another program, this holds only if it opened the file once, as libraries for tables do. Lines
    that are appended one by one are a log, in which every task may well begin with the same line.
    The returned size is then 0, so that no line is dropped.
    """
    size = opens.seen.get((open_log.APPENDED, path))
    # The task never appended, or the file has shrunk since it did.
    if size is None or size > state.size:
        return Basis.NONE, 0
    if size > 0:
        # The task wrote `size` bytes before its first append. They are a header if it might have
        # skipped them for a file with contents. We can't see whether a task tests an existing file
        # for being empty, so we assume that it does.
        if old is not None or _was_created_by_touch(path) or _has_looked(path):
            return Basis.HEADER, size
        return (Basis.ASSUMED_HEADER, size) if opens.is_by_program(path) else (Basis.NONE, 0)
    # The first append found no contents, so only the first line of a new file can be a header.
    if old is not None or _kind_from_open_flags(path, state, old, is_read=False) != APPENDED:
        return Basis.NONE, 0
    size = len(first_line(changes.read(path)))
    if _has_looked(path) and size:
        return Basis.FIRST_LINE, size
    if not opens.is_by_program(path):
        return Basis.NONE, 0
    # A program that appended more than once was writing a log, so no line may be dropped.
    return Basis.ASSUMED_FIRST_LINE, 0 if (opens.APPENDED_AGAIN, path) in opens.seen else size


def first_line(data: Any) -> bytes:
    """Return the first line of these contents with its newline, if it could be a header.

    Return b"" if the line is empty, is the only one, or is repeated by the second line.
    """
    text, end, rest = bytes(memoryview(data)[:LINE_BYTES_MAX]).partition(b"\n")
    line = text + end
    return line if text and rest and not rest.startswith(line) else b""


def has_number(line: bytes) -> bool:
    """Return True if a table's line has a number in a field, which suggests a row of data."""
    return bool(re.search(_NUMBER_FIELD, line))


def _is_unsure(path: str, is_moved: bool) -> bool:
    """Return True if a new file might have kept the contents of an existing one.

    That is so if it was first opened for appending, or was created as `touch` does. It is also so
    if we couldn't observe the open, unless the file was renamed into place, which always replaces.
    """
    if path in opens.opened:
        first_flags, _ = opens.opened[path]
        # `WAS_EMPTY` is set if an append found the file absent or empty. The file is new, so the
        # flag just means that the first open was an append.
        return bool(first_flags & opens.WAS_EMPTY)
    return _was_created_by_touch(path) or not (opens.sees_programs or is_moved)


def compared(change: FileChange, path: str, is_sure: bool) -> FileChange:
    """Refine an EDIT by comparing its data with the contents from before the task, at `path`.

    `is_sure` means that the task is known to have changed the file in place. Otherwise the change
    may turn out to be an append or a complete rewrite. A change that remains an EDIT gets the
    digest of the old contents, by which the receiver detects conflicts.
    """
    if not os.path.isfile(path):
        return change
    old_data = memoryview(changes.read(path))
    data = memoryview(change.data)
    first_flags, _ = opens.opened.get(path, (0, 0))
    was_opened_to_append = bool(first_flags & os.O_APPEND)
    # A program's append counts only if the file still had its old size when it was opened.
    was_opened_to_append |= opens.seen.get((open_log.APPENDED, path)) == old_data.nbytes
    # A program can also append without O_APPEND, by seeking to the end. We assume so if it may have
    # opened the file intact, and the file has grown and still begins with its old contents. An
    # empty old file proves nothing, because every file begins with those contents.
    was_opened_intact = 0 < old_data.nbytes == opens.seen.get((open_log.KEPT, path))
    may_be_appended = not is_sure and (was_opened_intact or not opens.sees_programs)
    has_grown = data.nbytes > old_data.nbytes
    if (was_opened_to_append or (has_grown and may_be_appended)) and _begins_with(data, old_data):
        return change._replace(kind=APPENDED, data=pickle.PickleBuffer(data[old_data.nbytes :]))
    # It is no append. Without evidence of a change in place, treat it as an overwrite. If the old
    # file was empty, an append would look the same, so the basis is `UNSURE`.
    if is_sure or is_database(data):
        return change._replace(digest=changes.digest(path))
    return change._replace(kind=WHOLE, basis=Basis.NONE if old_data.nbytes else Basis.UNSURE)


def _begins_with(data: memoryview, start: memoryview) -> bool:
    # Comparing views takes a step for each byte, whereas bytes are compared in bulk.
    for offset in range(0, len(start), COMPARED_BYTES):
        piece = bytes(start[offset : offset + COMPARED_BYTES])
        if piece != bytes(data[offset : offset + len(piece)]):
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
