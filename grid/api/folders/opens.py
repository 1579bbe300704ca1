"""Records how the running task has opened the files that it wrote, and what it failed to find.

Each worker has its own copy of the job's folder, and the script merges the files that tasks leave
there. A file's contents alone don't say how to merge it. Suppose that two tasks each leave a new
`log.txt` with one line. If the tasks appended, the script must end up with both lines. If they
overwrote the file, it must end up with only the later line. inotify reports the same events in both
cases. Only the flags of the `open` call differ, so this module records them for `merging/`.

Patches of `open` and `os.open` record Python's calls on every system. Where possible, the kernel
also reports those of C code and of other programs, in the process's log (`grid.platform.open_log`).

The script's process writes its own calls to that log too. The peer learns from it which output
files may build on a file that stayed on the user's machine.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from io import FileIO
from typing import Final

from grid.api import patches
from grid.api.folders import large_files
from grid.ipc import wire
from grid.platform import open_filter, open_log
from grid.platform.open_log import Entry
from grid.platform.placeholders import Table

PATHS_MAX: Final = 1_000_000
"""The maximum number of paths of each kind that are recorded for one task. A job can't return more
files than this.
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
is left out of `opened`.
"""

opened: dict[str, tuple[int, int]] = {}
"""Maps each absolute path to a pair of flag sets. The first holds the flags of the path's first
open for writing. The second is the union of the flags of all its opens for writing.
"""
missing: set[str] = set()
"""The absolute paths where the job's own Python code looked for a file and found none. If the task
later creates such a file, the content may depend on the file having been absent. The merge
therefore treats the file as if the task had read and modified it.
"""
read_first: set[str] = set()
"""The absolute paths that Python opened for reading before any write."""
seen: dict[tuple[str, str], int] = {}
"""The task's log entries, by kind and absolute path. Each has the number that it had first."""
sees_programs = False
"""True if the kernel reports how C code writes files, and what other programs write and seek."""
on_reread: Callable[[str], None] = lambda path: None  # noqa: E731
"""A function that is called when Python reads a file that the task has read and appended to."""
_root = ""
_log = ""
_script_log: _ScriptLog | None = None


class _ScriptLog:
    """Writes the entries of the script's own process to its log, each of them once."""

    def __init__(self) -> None:
        self._file, self._pid = FileIO(_log, "a"), os.getpid()
        self._file.truncate(0)
        self._written: set[Entry] = set()

    def add(self, entry: Entry) -> None:
        if (key := entry._replace(number=bool(entry.number))) in self._written:
            return
        if len(self._written) >= PATHS_MAX:
            self._written.clear()
        self._written.add(key)
        if os.getpid() == self._pid:
            self._file.write(entry.encode())
        else:
            # A forked process may have closed the descriptor, and reused its number.
            open_log.add(_log, entry)


def watch(setup: wire.Setup) -> int:
    """Have the kernel report the calls that this process needs to know of. Raises OSError.

    Call this before the process opens any of the job's files. Return the size of the input files of
    which the process may have copies of its own.
    """
    global sees_programs, _root, _log
    copy_bytes_max = setup.script_copy_bytes
    if setup.role == "worker":
        copy_bytes_max = min(setup.worker_copy_bytes, large_files.COPY_BYTES_MAX)
    if setup.defers_inputs and not setup.placeholders:
        raise OSError("the peer runs an earlier release than is installed: restart the peer")
    if setup.base_snapshot:
        _root, _log = setup.code, open_log.path_for(setup.code)
    # A job that works in place has no files in its copy, so its programs are never paused.
    if setup.base_snapshot and not setup.in_place:
        watched = open_filter.Watched(
            pid=os.getpid(),
            root=os.path.realpath(setup.code),
            script_folder=os.path.realpath(os.path.dirname(setup.script)),
            inputs=setup.inputs and os.path.realpath(setup.inputs),
            stubs=setup.placeholders,
            copy_bytes_max=copy_bytes_max,
        )
        sees_programs = open_filter.start(watched)
    if setup.placeholders:
        large_files.table = Table(setup.placeholders)
    else:
        open_filter.disconnect()
    if setup.defers_inputs and not open_filter.widen(open_filter.AT_START):
        raise OSError("the kernel refuses the seccomp filter that fetches the job's input files")
    return copy_bytes_max


def begin_script(began_ns: int) -> None:
    """Start the log of the script's process, whose copy of the folder was complete at this time."""
    global _script_log
    _script_log = _ScriptLog()
    _script_log.add(Entry(open_log.BEGAN, number=began_ns))
    if not sees_programs:
        _script_log.add(Entry(open_log.BLIND))


def record(kind: str, path: str, number: int = 0) -> None:
    """Add an entry about an absolute path to the log, if the path is in the job's folder."""
    if not _root or not f"{path}/".startswith(f"{_root}/"):
        return
    if _script_log is not None:
        _script_log.add(Entry(kind, path[len(_root) + 1 :], number))
    else:
        _see(kind, path, number)


def _see(kind: str, path: str, number: int) -> None:
    # A lookup whose purpose is unknown says less than a test, whichever came first.
    if kind == open_log.SOUGHT and not number:
        seen.pop((kind, path), None)
    if len(seen) < PATHS_MAX:
        seen.setdefault((kind, path), number)


def note_modes() -> None:
    """Start to record how Python opens the job's files, including attempts that fail."""
    patches.observe("builtins.open", before=_before_open, after=_after_open)
    patches.observe("os.open", before=_before_os_open)
    patches.observe("os.remove", after=_after_removal)
    patches.observe("os.unlink", after=_after_removal)


def _after_removal(call: patches.Call) -> None:
    # The grid's own code removes files that may be missing before it writes them.
    is_ours = call.frame is not None and call.frame.f_globals.get("__package__") == __package__
    if isinstance(call.error, FileNotFoundError) and not is_ours:
        record(open_log.REMOVED, call.path())


def _before_open(call: patches.Call) -> None:
    mode, path = call.argument(1, "mode", "r"), call.path("file")
    if not isinstance(mode, str) or not path:
        return
    if mode.strip("rbt"):
        if "x" in mode and not os.access(path, os.F_OK):
            record(open_log.SOUGHT, path)
        _before_write(path, sum(flags for letter, flags in _MODE_FLAGS.items() if letter in mode))
    elif path.startswith(_root) and _script_log is None:
        if path not in opened and len(read_first) < PATHS_MAX:
            read_first.add(path)
        elif path in read_first and opened.get(path, (0, 0))[0] & os.O_APPEND:
            on_reread(path)


def _after_open(call: patches.Call) -> None:
    if isinstance(call.error, FileNotFoundError):
        record(open_log.UNREAD, call.path("file"))


def _before_os_open(call: patches.Call) -> None:
    flags = call.argument(1, "flags")
    if isinstance(flags, int) and flags & (os.O_ACCMODE | os.O_CREAT) and (path := call.path()):
        _before_write(path, flags)


def _before_write(path: str, flags: int) -> None:
    """Record that Python is about to open a file for writing, and copy it if it is shared."""
    is_replaced = bool(flags & (os.O_TRUNC | os.O_EXCL))
    if not flags & os.O_EXCL:
        large_files.make_private(path, _root, keeps_content=not is_replaced)
        if path.startswith(_root) and os.access(path, os.F_OK):
            open_log.note_write(_root, os.stat(path))
    if flags & os.O_APPEND and not is_replaced:
        # Resolve links, because changes are detected under the file's real name.
        path = os.path.realpath(path)
        size = os.path.getsize(path) if os.access(path, os.F_OK) else 0
        flags |= 0 if size else WAS_EMPTY
        # The kernel's reports are in order with those of other programs' appends.
        if not sees_programs:
            record(open_log.APPENDED, path, size)
    elif is_replaced and _script_log is not None:
        record(open_log.REPLACED, path)
    elif flags & os.O_CREAT and not is_replaced and not os.access(path, os.F_OK):
        record(open_log.KEPT, path)
    if flags & _TELLING and _script_log is None:
        _add_flags(path, flags)


def _add_flags(path: str, flags: int) -> None:
    if path.startswith(_root) and (len(opened) < PATHS_MAX or path in opened):
        first, together = opened.get(path, (flags, 0))
        opened[path] = first, together | flags


def note_missing(path: str) -> None:
    """Record that the job's own code looked for a file at this absolute path and found none."""
    if len(missing) < PATHS_MAX and _script_log is None:
        missing.add(path)
    record(open_log.SOUGHT, path)


def has_news() -> bool:
    """Return True if a lookup may have been recorded since the last `forget`."""
    return bool(seen) or (sees_programs and os.access(_log, os.F_OK))


def complete() -> None:
    """Extend `seen` and `opened` with the entries of the log. A worker then deletes its log."""
    if not _root:
        return
    for kind, name, number in open_log.read(_log, _script_log is None):
        path = f"{_root}/{name}".removesuffix("/.")
        _see(kind, path, number)
        if kind == open_log.APPENDED and not number:
            _add_flags(path, _MODE_FLAGS["a"] | WAS_EMPTY)
        elif kind == open_log.REPLACED:
            _add_flags(path, _MODE_FLAGS["w"])


def origins() -> dict[str, str]:
    """Return `open_log.origins` for the script's process, by name."""
    return open_log.origins(open_log.read(_log, remove=False))


def forget() -> None:
    """Clear all records at the end of a task."""
    if _root and _script_log is None and os.access(_log, os.F_OK):
        os.unlink(_log)
    for records in (opened, missing, read_first, seen):
        records.clear()
