"""Returns what tasks on other machines write to the script's temporary files, or fails the job.

Each machine has its own folder for temporary files, so this script would silently lose data:

    _, path = tempfile.mkstemp()         # /tmp/tmpab12cd34, on the script's machine
    grid.submit(write_to, path).result()
    print(open(path).read())             # empty, if the task ran elsewhere

On another machine, the task creates a *copy*: a file of the same name on another disk.

The module has a half for each side. In the script, `watch_script` remembers the names that
`tempfile` hands out. Workers don't know those names, so their `Entries` reports everything that may
be a copy. The script passes the reports to `receive`, which ignores the names that are not its own.
A report is a `Temporary`, and there are two kinds:

- With contents (`Entries.take`), for a file that a task's Python code has opened. The script takes
  the contents if the task has overwritten the file, or has started from the script's contents.
  Otherwise the job fails.
- Without contents (`Entries.new`), for any other new entry, such as a folder or a program's output.
  It may belong to a task that is still running, or to another program, so it is not read. If the
  name is one of the script's, the job fails.

The workers of a machine share the folder. Worker B therefore sees worker A's copy as a new entry,
and reporting it would fail the job although A returns the data. To prevent that, each copy of the
first kind has a *marker* file, whose mtime says up to when the copy's changes are accounted for:

1. Before A's task opens the copy, A sets the marker to the far future.
2. After the task, A reads the copy for the result, and sets the marker to the copy's ctime.
3. A worker reports the entry only if its ctime is later than the marker. Something else, such as
   a subprocess, has then changed it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from io import FileIO
from os import listdir, lstat  # These are the functions without the grid's patches.
from typing import Final

from grid.api.folders import observer, outside_writes, real_paths
from grid.api.folders.changes import open_inodes
from grid.api.folders.effects import TaskEffects, Temporary
from grid.api.module_lookup import frame_module
from grid.api.patches import exists
from grid.ipc import wire

NAMES_MAX: Final = 10_000
"""The number of temporary files and folders that a script's process remembers."""
BYTES_MAX: Final = 256 << 20
"""The size of the largest copy that is returned. It travels inside a result."""
_FOREVER_NS: Final = (2**31 - 1) * 10**9
"""A marker's mtime while a task uses the copy. It is far ahead, but fits every file system."""
_OVERWRITTEN: Final = "overwritten"

opened: dict[str, str] = {}
"""The copies that the running task has opened, by path.

Each value is the hash of the contents before the first open, or `_OVERWRITTEN` if that open
truncated the file.
"""
_script_files: dict[str, tuple[str, str]] = {}
"""The path and the `_identity` of each of the script's temporary files, by its name's hash."""


def _hash(data: str | bytes) -> str:
    return hashlib.sha256(os.fsencode(data)).hexdigest()[:16]


def _read(path: str) -> bytes:
    """Return up to `BYTES_MAX` + 1 bytes of a file, or b"" if it is absent.

    `FileIO` is used because the grid's wrapper around `open` would count the read as the job's.
    """
    with contextlib.suppress(FileNotFoundError), FileIO(path) as file:
        return file.read(BYTES_MAX + 1)
    return b""


def _identity(status: os.stat_result) -> str:
    """Return a text that is equal for two processes only if they see the very same file."""
    return f"{status.st_dev}:{status.st_ino}:{os.uname().nodename}"


# ---- in the script ----


def watch_script() -> None:
    """Start to remember the files and folders that `tempfile` creates in this process."""

    def note(event: observer.Event) -> None:
        call = event.call
        path = event.path
        # `observer` reports this process's file operations. Keep those that `tempfile` makes.
        is_temporary = call.frame is not None and frame_module(call.frame) == "tempfile"
        if is_temporary and call.error is None and path:
            if len(_script_files) >= NAMES_MAX:
                del _script_files[next(iter(_script_files))]
            _script_files[_hash(os.path.basename(path))] = path, _identity(lstat(path))

    observer.subscribe(observer.Action.MAKE_FOLDER, after=note)
    observer.subscribe(observer.Action.OPEN_DESCRIPTOR, after=note)


def receive(effects: TaskEffects) -> None:
    """Fill the script's temporary files from a task's copies. Raises GridError if data is lost."""
    for report, initial_hash, data in effects.temporaries:
        # `report` is "NAME_HASH IDENTITY", or only the hash if the file could not be created.
        # `initial_hash` is a value of `opened`, or "" in a report without contents. `data` is None
        # unless the report brings changed contents.
        name_hash, _, identity = report.partition(" ")
        # For an unknown name, the default makes the identities equal, so the report is skipped.
        path, own_identity = _script_files.get(name_hash, ("", identity))
        # Nothing is lost if the name is not the script's, the task used the very same file, or the
        # script has removed the file.
        if identity == own_identity or not exists(path):
            continue
        # Either the copy can't be returned, or the task started from other contents than ours.
        if not initial_hash or (
            initial_hash != _OVERWRITTEN and initial_hash != _hash(_read(path))
        ):
            outside_writes.current.fail(
                f"tasks on another machine used their own copy of the temporary {path}, "
                "so the script can't see their data: create it in the job's folder, "
                'as with TemporaryDirectory(dir=".") or mkstemp(dir=".")'
            )
        if data is not None:
            # The file is written in place, because the script may still have it open.
            with open(path, "wb") as file:
                file.write(data)
        # Files that a task leaves in /tmp are normally delivered to the folder `grid-outside/` (see
        # `leftovers.py`). The script already has this one.
        effects.leftovers = [
            each for each in effects.leftovers if real_paths.real(f"/{each.name}") != path
        ]


# ---- in a worker ----


class Entries:
    """The entries of a worker's folder for temporary files that were made after `since_ns`."""

    def __init__(self, setup: wire.Setup, since_ns: int) -> None:
        self._setup = setup
        self._folder = real_paths.real(os.path.abspath(os.environ.get("TMPDIR") or "/tmp"))
        # The script may have created its file in the machine's folder, as with `dir="/tmp"`.
        outer = [real_paths.real(setup.machine_tmpdir)] if setup.machine_tmpdir else []
        self._folders = {self._folder, *outer}
        self._since_ns = since_ns
        self._stamps: list[tuple[int, int]] = []
        """Each folder's mtime and link count when `new` last listed it."""
        self._handled_paths: set[str] = set()
        """The paths that `new` has dealt with, and need not examine again."""
        self.has_seen_any = False
        """True once `$TMPDIR` has had an entry that may be the job's."""
        self._pid = os.getpid()
        # A name from `tempfile` has a prefix and eight random characters. Normally only the default
        # prefix "tmp" counts. With `--as-is`, which runs an unedited program, any prefix does,
        # although some of the tasks' own files are then sent needlessly.
        self._pattern = r".*[a-z0-9_]{8}" if wire.AS_IS in setup.env else r"tmp[a-z0-9_]{8}"
        for action in observer.Action.OPEN, observer.Action.OPEN_DESCRIPTOR:
            observer.subscribe(action, self._before_open, self._after_open)

    def _marker(self, name: str) -> str:
        """Return the path of a copy's marker, in a folder that this machine's workers share."""
        return f"{self._setup.spool}/copy-{_hash(name)}"

    def _mark(self, name: str, until_ns: int) -> None:
        """Record that the copy's changes up to the time `until_ns` are accounted for."""
        FileIO(self._marker(name), "a").close()
        os.utime(self._marker(name), ns=(until_ns, until_ns))

    def _before_open(self, event: observer.Event) -> None:
        """Start to track a file that may be a copy, when a task first opens it.

        The file must have a name like those of `tempfile`, and must be new or already have a
        marker.
        """
        path = event.path
        folder, _, name = path.rpartition("/")
        is_temporary = folder in self._folders or folder == real_paths.real("/tmp")
        if not is_temporary or not re.match(self._pattern, name):
            return
        # `tempfile` creates the task's own files with O_EXCL, and a forked child sends no result.
        if path in opened or event.flags & os.O_EXCL or os.getpid() != self._pid:
            return
        is_new = event.flags & os.O_CREAT and not exists(path)
        if is_new or exists(self._marker(name)):
            with contextlib.suppress(OSError):
                opened[path] = _OVERWRITTEN if event.flags & os.O_TRUNC else _hash(_read(path))
                self._mark(name, _FOREVER_NS)

    def _after_open(self, event: observer.Event) -> None:
        """Report a write that failed because its folder is missing.

        The folder may be a `TemporaryDirectory` of the script. The report then fails the job, even
        if the script never reads the task's exception.
        """
        path = event.path
        # `O_ACCMODE` selects the access mode, which is 0 for reading only.
        if event.is_missing and event.flags & os.O_ACCMODE:
            # Any missing part of the path may be the script's folder, so report each one.
            while path and not exists(path):
                path, _, name = path.rpartition("/")
                # `unsent()` has the effects that this worker sends with its next result.
                outside_writes.current.unsent().temporaries.append(Temporary(_hash(name)))

    def take(self) -> list[Temporary]:
        """Return the copies that the finished task has opened."""
        copies = []
        while opened:
            path, initial_hash = opened.popitem()
            folder, name = os.path.split(path)
            with contextlib.suppress(OSError):
                status = lstat(path)
                data = _read(path)
                report = f"{_hash(name)} {_identity(status)}"
                if len(data) > BYTES_MAX or status.st_ino in open_inodes(os.path.realpath(folder)):
                    # The copy is too large, or is still open and may be incomplete. A report
                    # without `initial_hash` fails the job if the file is the script's.
                    copies.append(Temporary(report))
                else:
                    changed_data = None if _hash(data) == initial_hash else data
                    copies.append(Temporary(report, initial_hash, changed_data))
                self._mark(name, status.st_ctime_ns)
        return copies

    def new(self) -> list[Temporary]:
        """Return a report on each new entry, except for the copies that `take` accounts for."""
        try:
            # "/." follows a folder that is a symbolic link. Unchanged folders are not listed.
            statuses = [lstat(f"{folder}/.") for folder in self._folders]
            stamps = [(status.st_mtime_ns, status.st_nlink) for status in statuses]
            if stamps == self._stamps:
                return []
            self._stamps = stamps
            paths = {f"{folder}/{name}" for folder in self._folders for name in listdir(folder)}
        except OSError:
            return []
        new_paths = sorted(paths - self._handled_paths)
        self._handled_paths = paths
        reports = []
        for path in new_paths:
            folder, _, name = path.rpartition("/")
            with contextlib.suppress(OSError):
                entry = lstat(path)
                self.has_seen_any |= folder == self._folder and entry.st_ctime_ns >= self._since_ns
                marker = self._marker(name)
                if exists(marker) and lstat(marker).st_mtime_ns >= entry.st_ctime_ns:
                    # The marker covers this copy (step 3 above). A program may yet change it, so
                    # the next call must list the folder and look at it again.
                    self._handled_paths.remove(path)
                    self._stamps = []
                elif entry.st_uid == os.geteuid() and entry.st_ctime_ns >= self._since_ns:
                    reports.append(Temporary(f"{_hash(name)} {_identity(entry)}"))
        return reports
