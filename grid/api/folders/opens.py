"""Records how the running task has opened the files that it wrote.

Each worker has its own copy of the job's folder, and the script merges the files that tasks leave
there. A file's contents alone don't say how to merge it. Suppose that two tasks each leave a new
`log.txt` with one line. If the tasks appended, the script must end up with both lines. If they
overwrote the file, it must end up with only the later line. inotify reports the same events in both
cases. Only the flags of the `open` call differ, so this module records them for `folder.py`.

Patches of `open` and `os.open` record the flags of Python's calls on every system. Where possible,
the kernel also reports appends by C code and by other processes (`grid.platform.open_filter`).
"""

from __future__ import annotations

import os
import stat
import time
from typing import Final

from grid.api import patches
from grid.api.folders import changes
from grid.ipc import wire
from grid.platform import open_filter

PATHS_MAX: Final = 1_000_000
"""The maximum number of paths that are recorded for one task. A job can't return more files than
this.
"""
WAS_EMPTY: Final = 1 << 40
"""A flag of our own that is combined with the `os.O_*` flags. It means that the file was absent or
empty when it was first opened for appending.
"""
_MODE_FLAGS: Final = {
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
    "+": os.O_RDWR,
}
_TELLING: Final = os.O_RDWR | os.O_TRUNC | os.O_APPEND | os.O_EXCL
"""The open flags that show how a file is changed. An open without any of them, as in `Path.touch`,
is ignored.
"""

opened: dict[str, tuple[int, int]] = {}
"""Maps each absolute path to a pair of flag sets. The first holds the flags of the path's first
open for writing. The second is the union of the flags of all its opens for writing.
"""
missing: set[str] = set()
"""The absolute paths where the task looked for a file and found none. If the task later creates
such a file, the content may depend on the file having been absent. The merge therefore treats the
file as if the task had read and modified it.
"""
read_first: set[str] = set()
"""The absolute paths that were opened for reading before any write. inotify normally reports this,
so the set is used only if inotify is unavailable.
"""
_log = ""


def watch(setup: wire.Setup) -> None:
    """Have the kernel report the opens that this process needs to know of. Raises OSError.

    Call this before the process opens any of the job's files.
    """
    global _log
    if setup.base_snapshot and setup.role == "worker":
        _log = os.path.join(setup.spool, f"appends-{os.getpid()}-{time.monotonic_ns()}")
    inputs = setup.inputs and os.path.realpath(setup.inputs)
    open_filter.start(setup.code, _log, inputs, os.path.realpath(os.path.dirname(setup.script)))
    if not setup.fills_placeholders:
        open_filter.disconnect()
    if setup.defers_inputs and not open_filter.widen(open_filter.AT_START):
        raise OSError("the kernel refuses the seccomp filter that fetches the job's input files")


def copy_inputs_on_write(setup: wire.Setup) -> None:
    """Replace a link to a shared input file with a copy before Python opens it for writing.

    The call would otherwise fail. Without a sandbox, root would even change the shared file.
    """

    def unshare(path: str, flags: int) -> None:
        is_link = flags & os.O_ACCMODE and path.startswith(setup.code) and os.path.islink(path)
        if is_link and (source := os.readlink(path)).startswith(f"{setup.inputs}/"):
            if flags & os.O_TRUNC and flags & os.O_CREAT:
                os.unlink(path)
            elif os.path.exists(source):
                changes.copy(source, path, linked=False)
                os.chmod(path, os.stat(path).st_mode | stat.S_IWUSR)

    def before_open(call: patches.Call) -> None:
        if isinstance(mode := call.argument(1, "mode", "r"), str) and mode.strip("rbt"):
            unshare(call.path("file"), _flags_of(mode))

    def before_os_open(call: patches.Call) -> None:
        if isinstance(flags := call.argument(1, "flags"), int):
            unshare(call.path(), flags)

    patches.observe("builtins.open", before=before_open)
    patches.observe("os.open", before=before_os_open)


def _flags_of(mode: str) -> int:
    return sum(flags for letter, flags in _MODE_FLAGS.items() if letter in mode)


def note_modes(root: str) -> None:
    """Start to record how files below `root` are opened, including attempts that fail."""

    def note(path: str, flags: int) -> None:
        if flags & os.O_APPEND and path and path not in opened:
            # Resolve links, because changes are detected under the file's real name.
            path = os.path.realpath(path)
            flags |= WAS_EMPTY * open_filter.is_absent_or_empty(path)
        if path.startswith(root) and (len(opened) < PATHS_MAX or path in opened):
            first, together = opened.get(path, (flags, 0))
            opened[path] = first, together | flags

    def before_open(call: patches.Call) -> None:
        mode = call.argument(1, "mode", "r")
        if isinstance(mode, str) and mode.strip("rbt"):
            note(call.path("file"), _flags_of(mode))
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
    """Extend `opened` with the appends that the kernel has reported.

    Entries that were recorded from Python's own calls are more precise, so they are not
    overwritten.
    """
    for path in open_filter.take(_log) if _log else ():
        opened.setdefault(path, (_MODE_FLAGS["a"] | WAS_EMPTY, _MODE_FLAGS["a"]))


def note_missing(path: str) -> None:
    """Record that the task looked for a file at this absolute path and found none."""
    if len(missing) < PATHS_MAX:
        missing.add(path)


def forget() -> None:
    """Clear all records at the end of a task."""
    opened.clear()
    missing.clear()
    read_first.clear()
