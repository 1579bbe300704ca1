"""Records how the running task has opened the files that it wrote.

Each worker has its own copy of the job's folder, so a file's content alone doesn't say how to merge
it. If two tasks each leave a new `log.txt` with one line, the script must end up with both lines if
they appended, and with the later one if they overwrote. inotify reports the same events for both.
Only the flags of the `open` call tell, and `folder.py` reads them from here.

Patches of `open` and `os.open` record the flags of Python's calls on every system. Where the kernel
can do so, it also reports appends by C code and other processes (`grid.platform.appends`).
"""

from __future__ import annotations

import os
import time
from typing import Final

from grid.api import patches
from grid.platform import appends

PATHS_MAX: Final = 1_000_000
"""A task's record holds this many paths, which is as many files as a job can bring home."""
WAS_EMPTY: Final = 1 << 40
"""Set among the flags of a first open for appending if the file had no content at that moment."""
_MODE_FLAGS: Final = {
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
    "+": os.O_RDWR,
}
_TELLING: Final = os.O_RDWR | os.O_TRUNC | os.O_APPEND | os.O_EXCL
"""Without one of these flags, an open says nothing about the content: `Path.touch` is an
example.
"""

opened: dict[str, tuple[int, int]] = {}
"""Maps each absolute path to the flags of its first open for writing, and of all opens combined."""
missing: set[str] = set()
"""Absolute paths where the task found no file. What it writes there may depend on that."""
read_first: set[str] = set()
"""Absolute paths that were opened for reading before any write. This stands in for inotify's
events.
"""
_log = ""


def note_modes(root: str, spool: str) -> None:
    """Fill `opened` from now on, for files below `root`. Failed attempts count, too."""
    global _log
    _log = os.path.join(spool, f"appends-{os.getpid()}-{time.monotonic_ns()}")
    appends.start(root, _log)

    def note(path: str, flags: int) -> None:
        if flags & os.O_APPEND and path and path not in opened:
            # changes are found under the file's own name, not a link's
            path = os.path.realpath(path)
            flags |= WAS_EMPTY * appends.is_absent_or_empty(path)
        if path.startswith(root) and (len(opened) < PATHS_MAX or path in opened):
            first, together = opened.get(path, (flags, 0))
            opened[path] = first, together | flags

    def before_open(call: patches.Call) -> None:
        mode = call.argument(1, "mode", "r")
        if isinstance(mode, str) and mode.strip("rbt"):
            note(
                call.path("file"),
                sum(flags for letter, flags in _MODE_FLAGS.items() if letter in mode),
            )
        elif (
            len(read_first) < PATHS_MAX
            and (path := call.path("file")).startswith(root)
            and path not in opened
        ):
            read_first.add(path)

    def before_os_open(call: patches.Call) -> None:
        if isinstance(flags := call.argument(1, "flags"), int) and flags & _TELLING:
            note(call.path(), flags)

    patches.observe("builtins.open", before=before_open)
    patches.observe("os.open", before=before_os_open)


def complete() -> None:
    """Add what the kernel has reported. Python's own record says more, so it takes precedence."""
    for path in appends.take(_log) if _log else ():
        opened.setdefault(path, (_MODE_FLAGS["a"] | WAS_EMPTY, _MODE_FLAGS["a"]))


def note_missing(path: str) -> None:
    """Record that the task has asked for the file at this absolute path, and that there was
    none.
    """
    if len(missing) < PATHS_MAX:
        missing.add(path)


def forget() -> None:
    """Clear the record, because its task has ended."""
    opened.clear()
    missing.clear()
    read_first.clear()
