"""The format of the log that says how a process and its programs have used the job's files.

A file's final content doesn't show how to merge it with other versions. For example, a line that a
task has appended to log.txt must be added to the other tasks' lines, whereas an overwritten log.txt
replaces them. The log records such differences.

Each process of a job has one such log, in a file beside its copy of the job's folder. The process
logs what its own Python code does. What only the kernel can report, such as a subprocess's opens,
is added by the process that supervises it (see `grid.platform.open_monitor`). A worker reads and
deletes its log after each task, so a new log file means a new task. The log of the script's process
lasts as long as the script, and the peer reads it when it collects the output files.

An entry is stored as "KIND NUMBER NAME", followed by a NUL. The constants below are the kinds. The
number's meaning depends on the kind: it is a size for `APPENDED` and `KEPT`, a time for `BEGAN`,
and a flag for `SOUGHT`. For example, "a 120 log.txt" says that log.txt was opened for appending
when it had 120 bytes.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from os import access  # This is the function without the grid's patches.
from typing import Final, NamedTuple

from grid.platform.signals import open_raw

ABSENT: Final = -1
"""The size of a file that doesn't exist."""
BY_LIBRARY: Final = 1
"""The number of a `SOUGHT` entry if a library looked for the path, and not the job's own code.

Libraries routinely test whether a path exists before they write to it, so the job's result doesn't
depend on the answer.
"""
BY_PYTHON: Final = 1
"""The number of a `LISTED` entry for a listing by Python, which has included the unsent names."""

# The kinds of entry follow. An *earlier version* of a file is one of the same name that the process
# doesn't have in its folder, such as the log.txt of an earlier run, which was not submitted.

APPENDED: Final = "a"
"""The file was opened for appending. The number is the size that it had."""
KEPT: Final = "k"
"""The file was opened for writing in another way that keeps an existing file's content, as with the
mode "r+". The number is the size that it had. It is 0 if the entry only says that the file may
build on an earlier version, as after merging a task's change that may have done so.
"""
READ_BACK: Final = "e"
"""The file was empty or absent when it was opened for both appending and reading. Nothing shows
whether an empty file is read, so we assume that it was.
"""
REPLACED: Final = "w"
"""The file was overwritten. Only the script's process logs this, when its Python code opens a file
with a mode such as "w", or renames a file into place (see `grid.api.folders`).
"""
REMOVED: Final = "d"
"""The file or folder was missing when the job tried to remove it, so no earlier version counts."""
READ: Final = "r"
"""The file was opened for reading, in a process that has stubs, which are placeholders for files
that are downloaded on first use (see `stubs.py`).
"""
STALE: Final = "s"
"""The file was opened for writing while a reader still had the version open that all processes on
the machine share. That reader won't see the writes.
"""
SOUGHT: Final = "m"
"""Python looked for the path, and found nothing. The number is `BY_LIBRARY` or 0."""
UNREAD: Final = "u"
"""Python tried to read the file, and found nothing."""
LISTED: Final = "l"
"""The folder was listed."""
MATCHED: Final = "g"
"""Python listed the files that match the name, which is a pattern."""
CONTINUED: Final = "c"
"""The file's content belongs after that of an earlier version, although it was written whole.

For example, a task appends so much to log.txt that the bytes arrive as a blob. The script's process
has no log.txt, and creates it from the blob without an open for appending. It logs this instead.
"""
SENT: Final = "i"
"""The file is an input that was sent only to some tasks, and one of them has changed it.

For example, one command of a batch job edits its item in/a.txt. The script's process never had that
file. It logs this when it merges the edit, so that the file isn't taken for a new one.
"""
BEGAN: Final = "b"
"""The script's process has copied the job's folder. The number is the time of that, in ns."""
FAILED: Final = "f"
"""The grid has made the script fail, so its files are unfinished (see `grid.ipc.blame`)."""


class Entry(NamedTuple):
    """One entry of a log. `name` is a path relative to the process's copy of the job's folder."""

    kind: str
    name: str = ""
    number: int = 0

    @property
    def key(self) -> Entry:
        """A value that is equal for entries of which only the first needs to be logged.

        All positive sizes count as one, because only the first append to a file's content matters.
        """
        return self._replace(number=min(self.number, 1))

    def encode(self) -> bytes:
        return os.fsencode(f"{self.kind} {self.number} {self.name}\0")


def kinds_of_open(flags: int, size: int) -> list[str]:
    """Return the kinds of entry for an `open` with these flags, of a file with this size."""
    # There is nothing to merge if the call starts the file afresh, or only reads it. The script's
    # process logs `REPLACED` for the former by itself.
    if flags & (os.O_TRUNC | os.O_EXCL) or not flags & (os.O_ACCMODE | os.O_CREAT):
        return []
    if not flags & os.O_APPEND:
        return [KEPT] if size != ABSENT or flags & os.O_CREAT else []
    return [APPENDED, READ_BACK] if flags & os.O_RDWR and size <= 0 else [APPENDED]


def path_for(root: str) -> str:
    """Return the path of the log of the process whose copy of the job's folder is `root`."""
    folder, name = os.path.split(root)
    return f"{folder}/.opens-{name}"


def interrupted_path(root: str) -> str:
    """Return the path of the log that marks a job as unsafe to monitor on this machine.

    The kernel pauses a worker's system calls to report them. If a signal interrupts such a call,
    the worker saves the appends that it has seen in this log. Later workers find the log, run
    unmonitored, and use those entries instead (see `grid.api.session.interruptions`).
    """
    return f"{os.path.dirname(root)}/.interrupted"


def add(log: str, entry: Entry) -> None:
    """Append an entry to a log, and create the log if necessary. Raises OSError."""
    with open_raw(log, "a") as file:
        file.write(entry.encode())


def ask_for_scan(root: str) -> None:
    """Have a process examine its whole folder `root`, as it must if a file has several names.

    inotify reports a write only under the name that was opened, which may be gone by the time that
    the process looks. A change of the root's own attributes tells it to look at everything.
    """
    os.chmod(root, os.stat(root).st_mode)


def parse(data: bytes) -> Iterator[Entry]:
    """Yield the entries in a log's bytes. A job can write to its logs, so garbage is skipped."""
    for text in os.fsdecode(data).split("\0")[:-1]:
        with contextlib.suppress(ValueError):
            kind, number, name = text.split(" ", 2)
            yield Entry(kind, name, int(number))


def read(log: str, remove: bool) -> Iterator[Entry]:
    """Return the entries of a log, which may be absent, and optionally remove the log."""
    if not access(log, os.F_OK):
        return iter(())
    with open_raw(log) as file:
        if remove:
            os.unlink(log)
        return parse(file.readall())


def origins(entries: Iterable[Entry]) -> dict[str, str]:
    """Return, by name, what the script would have done to an earlier version of each file.

    `entries` are the log of the script's process. The answer for a file is called its *origin*.
    Origins reuse four of the constants above, but an entry describes one event, whereas an origin
    sums up all of a file's entries:

    - `CONTINUED`: the script would have extended the earlier version.
    - `KEPT`: the file's content might have depended on that version in another way.
    - `REPLACED`: that version doesn't matter, because the script overwrote or removed it unseen.
    - `SENT`: the file is an input, so a task has seen the user's version. This origin is final.

    For example:

        the script                                entries             origin
        appends to a missing file                 APPENDED            CONTINUED
        opens a missing SQLite database           KEPT                KEPT
        fails to read a file, and then writes it  UNREAD, REPLACED    KEPT
        just writes a file                        REPLACED            REPLACED

    A file is left out if its entries decide nothing, as when C code or a program overwrote it.
    """
    origin_by_name: dict[str, str] = {}
    seen_missing: set[str] = set()  # The script has seen that these files don't exist.
    removed: set[str] = set()  # No earlier version counts for anything at or below these paths.
    for kind, name, number in entries:
        origin_so_far = origin_by_name.get(name)
        if origin_so_far == SENT:
            continue
        if kind == REMOVED:
            removed.add(name)
        elif removed and _lies_in(name, removed):
            origin_by_name[name] = REPLACED
        # The entries SENT and CONTINUED state the origin outright. So does KEPT if the file was
        # absent or empty, or no size was logged (0), but it doesn't override the more precise
        # CONTINUED. A file that had content was submitted or written before, and keeps its origin.
        elif kind in (SENT, CONTINUED) or (
            kind == KEPT and number <= 0 and origin_so_far != CONTINUED
        ):
            origin_by_name[name] = kind
        # A lookup by a library (the number `BY_LIBRARY`) doesn't influence the script.
        elif kind == UNREAD or (kind == SOUGHT and not number):
            seen_missing.add(name)
        # The script appends to a file that it found missing, and so would extend an earlier
        # version, unless it has overwritten that. Unlike for KEPT, the size 0 doesn't count here:
        # it always means that the file existed, because it was submitted or created before.
        elif kind == APPENDED and (
            name in seen_missing or (number == ABSENT and origin_so_far != REPLACED)
        ):
            origin_by_name[name] = CONTINUED
        elif kind == REPLACED:
            # The new content may have been computed from the file, or depend on its absence.
            is_derived = origin_so_far in (CONTINUED, KEPT) or name in seen_missing
            origin_by_name[name] = KEPT if is_derived else REPLACED
    return origin_by_name


def appends(entries: Iterable[Entry]) -> dict[str, int]:
    """Return the files that were appended to, with the size that each had before.

    A file that was also written in another way gets the size `ABSENT`.
    """
    sizes: dict[str, int] = {}
    rewritten = set()
    for kind, name, number in entries:
        if kind == APPENDED:
            sizes.setdefault(name, number)
        elif kind in (REPLACED, KEPT, SENT):
            rewritten.add(name)
    return sizes | dict.fromkeys(rewritten & sizes.keys(), ABSENT)


def _lies_in(name: str, places: set[str]) -> bool:
    """Return whether `name` or one of the folders above it is in `places`."""
    while name and name not in places:
        name = name.rpartition("/")[0]
    return bool(name)
