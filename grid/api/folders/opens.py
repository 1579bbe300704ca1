"""Records how the running task has opened the files that it wrote, and what it failed to find.

Each worker has its own copy of the job's folder, and the script merges the files that tasks leave
there. A file's contents alone don't say how to merge it. Suppose that two tasks each leave a new
`log.txt` with one line. If the tasks appended, the script must end up with both lines. If they
overwrote the file, it must end up with only the later line. inotify reports the same events in both
cases. Only the flags of the `open` call differ, so this module records them for `merging/`.

The facts come from `observer.py`. Python's own calls are seen on every system. In a worker, the
kernel usually also reports how C code and other programs open files for writing.

The kernel's reports arrive in a log file, of which each process has one. `grid.platform.open_log`
defines its kinds of entry. A worker collects its Python calls in memory, adds the log to them after
a task (`complete`), and then clears everything (`forget`).

For example, a task runs `echo x >> log.txt` in a shell, and the file doesn't exist yet. The log
gets an entry of the kind `APPENDED`, whose number is the file's size, here `ABSENT`. `complete`
copies that to `seen[APPENDED, path]`, and adds `O_APPEND`, `WAS_EMPTY` and `NOT_BY_PYTHON` to
`opened[path]`. From these two tables, `merging/kinds.py` concludes that the task has appended.

Two cases differ from that cycle:

- The script's process writes its Python calls to its log (`_script_log`), and keeps it. The peer
  learns from that log which output files may build on a file that was not uploaded.
- The kernel's reports need a seccomp filter, which pauses each open for writing (see `watch`). A
  signal during the pause can make the open fail, which is called an *interruption*. The worker then
  exits, and its task runs again in a worker without the filter. The first worker saves the appends
  that it has seen for that second one (`pass_on_appends`, `recall_appends`).
"""

from __future__ import annotations

import functools
import os
import stat
from collections.abc import Callable, Iterable
from io import FileIO
from typing import Final, TypeAlias

from grid.api.folders import large_files, observer, placeholders
from grid.api.folders.observer import Action, Event
from grid.api.patches import exists
from grid.ipc import wire
from grid.platform import open_filter, open_log
from grid.platform.open_log import ABSENT, Entry
from grid.platform.stubs import Table

PATHS_MAX: Final = 1_000_000
"""The maximum number of paths of each kind that are recorded for one task. A job can't return more
files than this.
"""
APPENDS_MAX: Final = 10_000
"""The number of recent files whose appends a worker can pass on after an interruption."""
WAS_EMPTY: Final = 1 << 40
"""A flag of our own that is combined with the `os.O_*` flags. It means that the file was absent or
empty when it was first opened for appending.
"""
NOT_BY_PYTHON: Final = 1 << 41
"""Another such flag, which means that only the kernel has reported the call."""
APPENDED_AGAIN: Final = "again"
"""The kind of a key in `seen` for a file that was opened for appending more than once."""
_WRITE_MODE_FLAGS: Final = os.O_RDWR | os.O_TRUNC | os.O_APPEND | os.O_EXCL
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
"""Maps the kind and absolute path of each of the task's log entries to the first entry's number.

| Kind | The path was | Number |
| --- | --- | --- |
| `APPENDED` | opened for appending | its size before the first append |
| `KEPT` | opened for writing in another way that keeps its contents | its size |
| `SOUGHT` | looked for, and not found | 1 if a library looked, or else 0 |
| `UNREAD` | opened for reading, and not found | 0 |
| `REMOVED` | to be removed, and not found | 0 |

`open_log` defines these and a few more kinds.
"""
sees_programs = False
"""True if the kernel reports how C code and other programs open files for writing."""
has_run_programs = False
"""True if the task had run another program by the last `complete`."""
on_reread: Callable[[str], None] = lambda path: None  # noqa: E731
"""A function that is called when Python reads a file that the task has read and appended to. The
worker uses it to warn that tasks can't see each other's appends.
"""
_root = ""
"""The path of this process's copy of the job's folder, or "" if it has none."""
_log = ""
"""The path of this process's log file."""
_script_log: _ScriptLog | None = None
"""The writer of the log in the script's process. It is None in a worker."""
_Appends: TypeAlias = dict[str, list[Entry]]
"""The log's entries about appends, by the file's name."""

_appends: _Appends = {}
"""The appends to each name in the latest task that had any. `pass_on_appends` needs them."""


class _ScriptLog:
    """Writes the entries of the script's own process to its log, each of them once."""

    def __init__(self) -> None:
        self._file = FileIO(_log, "a")
        self.pid = os.getpid()
        self._file.truncate(0)
        self._written: set[Entry] = set()

    def add(self, entry: Entry) -> None:
        if entry.key in self._written:
            return
        if len(self._written) >= PATHS_MAX:
            self._written.clear()
        self._written.add(entry.key)
        if os.getpid() == self.pid:
            self._file.write(entry.encode())
        else:
            # A forked process may have closed the descriptor, and reused its number.
            open_log.add(_log, entry)


def watch(setup: wire.Setup) -> int:
    """Install this process's seccomp filter if it needs one, and configure `large_files`.

    The filter reports how C code and subprocesses open files, and lets the peer download a large
    file when it is first opened (see `grid.platform.open_filter`). A worker may have to do without
    it after an interruption (see `grid.api.session.interruptions`).

    Call this before the process opens any of the job's files. Return the number of bytes of input
    files that the process may copy into its own folder. Raises OSError.
    """
    global sees_programs, _root, _log
    # 1. Decide how many bytes of input this process may copy. The rest is hard-linked, or left as
    # stubs (see step 3). For a worker, `share_bytes` is its part of `COPY_BYTES_MAX`, the limit for
    # all of the machine's workers together.
    copy_bytes_max = large_files.share_bytes = setup.script_copy_bytes
    if setup.role == "worker":
        copy_bytes_max = min(setup.worker_copy_bytes, large_files.COPY_BYTES_MAX)
        large_files.share_bytes = large_files.COPY_BYTES_MAX // setup.slots
    # If `base_snapshot` names the folder of submitted files, this process works in a copy of that
    # folder, at `setup.code`.
    if setup.base_snapshot:
        _root, _log = setup.code, open_log.path_for(setup.code)
    # 2. Install the filter that reports opens for writing. A worker skips it if an earlier worker
    # was interrupted, as the file from `pass_on_appends` shows, unless its folder is an overlay
    # mount.
    is_overlay = os.path.ismount(_root)
    may_skip_filter = bool(_root) and setup.role == "worker" and not is_overlay
    # A shell needs none, since it is the job's only task. Ctrl-C and Ctrl-Z would interrupt calls.
    skips_filter = may_skip_filter and (setup.is_shell or exists(open_log.interrupted_path(_root)))
    # A job with `--in-place` has no files in its copy, so it needs no filter.
    if setup.base_snapshot and not setup.in_place and not skips_filter:
        watched = open_filter.Watched(
            pid=os.getpid(),
            root=os.path.realpath(setup.code),
            script_folder=os.path.realpath(os.path.dirname(setup.script)),
            inputs=setup.inputs and os.path.realpath(setup.inputs),
            stubs=setup.placeholders,
            copy_bytes_max=copy_bytes_max,
            is_worker=setup.role == "worker",
            share_bytes=min(large_files.share_bytes, copy_bytes_max),
            is_overlay=is_overlay,
        )
        sees_programs = open_filter.start(watched)
    # 3. Set up stubs, or placeholders, which stand in for large files until they are first opened.
    # `setup.placeholders` locates their table, and `defers_inputs` means that inputs are stubs.
    if setup.placeholders:
        large_files.table = Table(setup.placeholders)
        large_files.overlays = large_files.table.overlays if is_overlay else None
        # Without the filter, no open is paused to fill a stub, so a stub would read as zeros.
        large_files.is_unpaused = skips_filter and setup.defers_inputs
    # A read must fill a stub too, so `widen` extends the filter to opens for reading. It needs a
    # connection to the fork server, which is closed if it will never be used. `AT_START` tells that
    # server that the user's code has not run, so no program can lack the wider filter.
    # A strict process needs that filter as well, in order to fail the opens of placeholders.
    if placeholders.root and setup.is_strict and not skips_filter:
        open_filter.widen(open_filter.AT_START)
    if skips_filter or not setup.placeholders:
        open_filter.disconnect()
    elif setup.defers_inputs and not open_filter.widen(open_filter.AT_START):
        raise OSError(
            "the kernel refuses the seccomp filter that fetches the job's input files: "
            "restart the peer with grid set --restart. If that doesn't help, report it as a bug"
        )
    return copy_bytes_max


def begin_script(began_ns: int) -> None:
    """Start the log of the script's process, whose copy of the folder was complete at this time."""
    global _script_log
    _script_log = _ScriptLog()
    _script_log.add(Entry(open_log.BEGAN, number=began_ns))


def note_failure() -> None:
    """Tell the peer that the grid has made the script fail, if this process runs one."""
    # The script may well survive the failure of a process that it has forked.
    if _script_log is not None and _script_log.pid == os.getpid():
        _script_log.add(Entry(open_log.FAILED))


def begin_program(root: str) -> None:
    """Collect in `seen` the lookups of a guarded program, whose job's folder is `root`."""
    global _root
    _root = root


def record(kind: str, path: str, number: int = 0) -> None:
    """Add an entry about an absolute path to the log, if the path is in the job's folder."""
    if not _root or not f"{path}/".startswith(f"{_root}/"):
        return
    if _script_log is not None:
        _script_log.add(Entry(kind, path[len(_root) + 1 :], number))
    else:
        _add_to_seen(kind, path, number)


def _add_to_seen(kind: str, path: str, number: int) -> None:
    # A lookup by the job's own code (number 0) overrides one by a library, whichever came first.
    if kind == open_log.SOUGHT and not number:
        seen.pop((kind, path), None)
    if len(seen) < PATHS_MAX:
        seen.setdefault((kind, path), number)


def note_modes() -> None:
    """Start to record how Python opens the job's files, including attempts that fail."""
    observer.subscribe(Action.OPEN, before=_before_open, after=_after_open)
    observer.subscribe(Action.OPEN_DESCRIPTOR, before=_before_open)
    observer.subscribe(Action.REMOVE, after=_after_removal)


def _after_removal(event: Event) -> None:
    """Record an attempt to remove a missing file, unless this package's own code has made it."""
    # The grid's own code removes files that may be missing before it writes them.
    frame = event.call.frame
    if event.is_missing and (frame is None or frame.f_globals.get("__package__") != __package__):
        record(open_log.REMOVED, event.path)


def _before_open(event: Event) -> None:
    """Record an open for writing or, in a worker, a read of one of the job's files."""
    path = event.path
    if path and event.flags & (os.O_ACCMODE | os.O_CREAT):
        _before_write(path, event.flags)
    elif path.startswith(_root) and _script_log is None:
        # This is a read in a worker. It is either the task's first use of the file, or follows a
        # write. `on_reread` hears of the sequence read, append, read.
        if path not in opened and len(read_first) < PATHS_MAX:
            read_first.add(path)
        elif path in read_first:
            first_flags, _ = opened.get(path, (0, 0))
            if first_flags & os.O_APPEND:
                on_reread(path)


def _after_open(event: Event) -> None:
    if event.is_missing:
        record(open_log.UNREAD, event.path)
    elif event.flags & os.O_EXCL and event.call.error is None:
        # The mode "x" would have refused an existing file. It therefore counts as looking for the
        # file, and as an open that would not have overwritten it.
        record(open_log.SOUGHT, event.path)
        record(open_log.KEPT, event.path)


def _before_write(path: str, flags: int) -> None:
    """Record that Python is about to open a file for writing, and copy it if it is shared."""
    is_replaced = bool(flags & (os.O_TRUNC | os.O_EXCL))
    if not flags & os.O_EXCL:
        large_files.make_private(path, _root, keeps_content=not is_replaced)
    if flags & os.O_APPEND and not is_replaced:
        # Resolve links, because changes are detected under the file's real name.
        path = os.path.realpath(path)
    size = ABSENT
    if path.startswith(_root) and exists(path):
        status = os.stat(path)
        size = status.st_size
        # inotify would report the write under only one of the file's hard links.
        if stat.S_ISREG(status.st_mode) and status.st_nlink > 1:
            open_log.ask_for_scan(_root)
    # If the kernel reports opens, it reports this one too, in order with those of other programs.
    # `seen` keeps only the first entry, so recording it here could hide a program's earlier append.
    for kind in () if sees_programs else open_log.kinds_of_open(flags, size):
        record(kind, path, size)
    # The script only logs that it overwrote the file. A worker keeps the flags for the merge.
    if is_replaced and _script_log is not None:
        record(open_log.REPLACED, path)
    elif flags & _WRITE_MODE_FLAGS and _script_log is None:
        _add_flags(path, flags | WAS_EMPTY if flags & os.O_APPEND and size <= 0 else flags)


def _add_flags(path: str, flags: int) -> None:
    """Merge the flags of one open for writing into `opened`."""
    if path.startswith(_root) and (len(opened) < PATHS_MAX or path in opened):
        first_flags, all_flags = opened.get(path, (flags, 0))
        opened[path] = first_flags, all_flags | flags


def note_overwritten(path: str) -> None:
    """Record that the task began by writing the whole file at this absolute path, unobserved."""
    _add_flags(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)


def note_first_append(path: str) -> None:
    """Record that the task has created the file at this absolute path by appending to it."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | WAS_EMPTY
    opened[path] = flags, flags
    seen[open_log.APPENDED, path] = ABSENT
    seen.pop((open_log.KEPT, path), None)


def note_missing(path: str) -> None:
    """Record that the job's own code looked for a file at this absolute path and found none."""
    if len(missing) < PATHS_MAX and _script_log is None:
        missing.add(path)
    record(open_log.SOUGHT, path)


def has_reports() -> bool:
    """Return True if the kernel has reported calls that `complete` has yet to add."""
    return sees_programs and exists(_log)


def complete() -> None:
    """Extend `seen` and `opened` with the observer's reports. A worker then deletes its log."""
    global has_run_programs
    has_run_programs = observer.has_run_programs()
    if _root:
        for entry in observer.reports(_log, remove=_script_log is None):
            _add_report(entry)


def repeat(entries: Iterable[Entry]) -> None:
    """Add what the kernel has reported during an earlier attempt of the running task."""
    for entry in entries:
        _add_report(entry)


def _add_report(entry: Entry) -> None:
    """Add one of the observer's reports to `seen`, and an append to the other tables too."""
    kind, name, number = entry
    path = f"{_root}/{name}".removesuffix("/.")
    if kind == open_log.APPENDED and _script_log is None:
        # Keep the task's appends to each file in `_appends`, in case of an interruption.
        if (kind, path) in seen:
            seen[APPENDED_AGAIN, path] = 0
            _appends.get(name, []).append(entry)
        else:
            if len(_appends) >= APPENDS_MAX:
                _appends.clear()
            _appends[name] = [entry]
        # `number` is the file's size before the append, so the file was empty or absent.
        if number <= 0:
            _add_flags(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | WAS_EMPTY | NOT_BY_PYTHON)
    _add_to_seen(kind, path, number)


def is_by_program(path: str) -> bool:
    """Return True if another program may have written a file that Python did not open first."""
    if not has_run_programs:
        return False
    # A path that is not in `opened` has no recorded open by Python, hence the default.
    first_flags, _ = opened.get(path, (NOT_BY_PYTHON, 0))
    return bool(first_flags & NOT_BY_PYTHON)


def pass_on_appends() -> None:
    """Save the appends that this worker has seen, before it exits because of an interruption.

    The workers that replace it have no seccomp filter, and so can't see that a subprocess appends
    (see `grid.api.session.interruptions`). They use `recall_appends` instead. Raises OSError.
    """
    complete()
    with FileIO(open_log.interrupted_path(_root), "a") as file:
        file.write(b"".join(entry.encode() for entries in _appends.values() for entry in entries))


def recall_appends(path: str) -> None:
    """If we couldn't see how a new file was opened, use what `pass_on_appends` saved for it."""
    if not sees_programs and path not in opened:
        for entry in _saved_appends().get(path[len(_root) + 1 :], ()):
            _add_report(entry)


@functools.cache
def _saved_appends() -> _Appends:
    """Return the appends that interrupted workers have saved with `pass_on_appends`."""
    appends: _Appends = {}
    for entry in open_log.read(open_log.interrupted_path(_root), remove=False):
        # An append to an empty or absent file (size <= 0) is the first of its task. The list begins
        # anew there, so that the latest task's appends win.
        if entry.number <= 0 or entry.name not in appends:
            appends[entry.name] = []
        appends[entry.name].append(entry)
    return appends


def origins() -> dict[str, str]:
    """Return, by name, whether the script has extended, built on or replaced each of its files."""
    return open_log.origins(open_log.read(_log, remove=False))


def forget() -> None:
    """Clear all records at the end of a task."""
    if _root and _script_log is None and exists(_log):
        os.unlink(_log)
    for records in (opened, missing, read_first, seen):
        records.clear()
    _saved_appends.cache_clear()
    observer.forget()
