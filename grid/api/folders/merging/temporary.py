"""Warns if tasks on another machine write into a temporary folder that the script has made.

The folder for temporary files is not part of the job's folder, and each machine has its own. A
script may create a `TemporaryDirectory` and pass its path to tasks. Those on the script's machine
then write into it, but the others create a folder of the same name on their own disks.

Each worker therefore reports the new entries of its machine's temporary folder. The script's
process knows the random names that `tempfile` has given it, and compares them. Without a sandbox,
other programs use that folder too, so only hashes of the names leave the machine.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from os import listdir, lstat  # These are the functions without the grid's patches.
from typing import Final

from grid.api.errors import tell
from grid.api.folders import observer

NAMES_MAX: Final = 10_000
"""The number of temporary files and folders that a script's process remembers."""

_own: dict[str, tuple[str, str]] = {}
"""The path and the `_identity` of each of the script's temporary files, by its name's hash."""


def _hash(name: str) -> str:
    return hashlib.sha256(os.fsencode(name)).hexdigest()[:16]


def _identity(status: os.stat_result) -> str:
    """Return a text that is equal for two processes only if they see the very same file."""
    return f"{status.st_dev}:{status.st_ino}:{os.uname().nodename}"


def watch_script() -> None:
    """Start to remember the files and folders that `tempfile` creates in this process."""

    def note(event: observer.Event) -> None:
        call, path = event.call, event.path
        is_temporary = call.frame is not None and call.frame.f_globals.get("__name__") == "tempfile"
        if is_temporary and call.error is None and path:
            if len(_own) >= NAMES_MAX:
                del _own[next(iter(_own))]
            _own[_hash(os.path.basename(path))] = path, _identity(lstat(path))

    observer.subscribe(observer.Action.MAKE_FOLDER, after=note)
    observer.subscribe(observer.Action.OPEN_DESCRIPTOR, after=note)


def check(report: str) -> None:
    """Warn if a report from `Entries.new` names a copy of one of the script's temporary files."""
    name, _, identity = report.partition(" ")
    if name in _own and _own[name][1] != identity:
        path, _ = _own.pop(name)
        tell(
            f"tasks on another machine wrote to their own copy of the temporary {path}, "
            "so the script can't see that data: create it in the job's folder, "
            'as with TemporaryDirectory(dir=".")'
        )


class Entries:
    """The entries of a worker's folder for temporary files that were made after `since_ns`."""

    def __init__(self, since_ns: int) -> None:
        self._folder = os.environ.get("TMPDIR") or "/tmp"
        self._since_ns = since_ns
        self._version: tuple[int, int] | None = None
        self._known: set[str] = set()

    def new(self) -> list[str]:
        """Return a report on each entry that has appeared since the last call."""
        try:
            status = lstat(f"{self._folder}/.")
            if self._version == (version := (status.st_mtime_ns, status.st_nlink)):
                return []
            self._version, names = version, listdir(self._folder)
        except OSError:
            return []
        known, self._known = self._known, {*names}
        reports = []
        for name in sorted(self._known - known):
            with contextlib.suppress(OSError):
                entry = lstat(f"{self._folder}/{name}")
                if entry.st_uid == os.geteuid() and entry.st_ctime_ns >= self._since_ns:
                    reports.append(f"{_hash(name)} {_identity(entry)}")
        return reports
