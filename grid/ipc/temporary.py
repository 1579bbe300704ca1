"""Temporary folders for the grid's own data, where there is no peer's home to keep it in.

Arguments, results and stored objects pass through such a folder, so it may need many gigabytes.
TMPDIR is often a small memory file system. If it has little room, another place is used.

A process that is killed can't remove its folder. Each folder therefore holds a lock file, which the
kernel releases with the process, and making a new folder first removes those that are unlocked.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import shutil
import stat
import tempfile
from pathlib import Path
from typing import Final

PREFIX: Final = "grid-"
AMPLE_BYTES: Final = 16 << 30
"""All places with this much free space count as equally good."""
FILE_BYTES: Final = 16 << 10
"""The room that one free inode stands for. A file system may run out of those first."""
ALTERNATIVES: Final = "/tmp", "/var/tmp"
"""These are tried after TMPDIR and before the user's cache folder, which may be on a network."""


class TemporaryFolder:
    """A private folder that lasts until `remove`, or until the end of a `with` block.

    Raises OSError if no place can be written to.
    """

    def __init__(self) -> None:
        remove_abandoned()
        place = _roomy_place()
        os.makedirs(place, mode=0o700, exist_ok=True)
        self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=place))
        # The lock file gets its name only when it is locked, or another process could remove it
        # all.
        fd, unnamed = tempfile.mkstemp(dir=self.path)
        self._lock = open(fd, "rb")  # noqa: SIM115 - it is held until `remove`
        # a file system without locks: nobody else will remove it
        with contextlib.suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX)
            os.rename(unnamed, self.path / _lock_name())

    def remove(self) -> None:
        """Remove the folder with all that is in it. A second call does nothing."""
        _remove(str(self.path))
        self._lock.close()

    def __enter__(self) -> Path:
        return self.path

    def __exit__(self, *exception: object) -> None:
        self.remove()


def remove_abandoned() -> None:
    """Remove this user's temporary folders whose processes have ended."""
    for place in _places():
        for lock in glob.glob(
            os.path.join(glob.escape(place), f"{PREFIX}*", glob.escape(_lock_name()))
        ):
            folder = os.path.dirname(lock)
            with contextlib.suppress(OSError):  # above all BlockingIOError: it is in use
                status = os.lstat(folder)
                if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid():
                    with open(lock, "r+b") as file:
                        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        _remove(folder)


def _lock_name() -> str:
    # Machines that share a home folder may not see each other's locks.
    return f".lock-{os.uname().nodename}"


def _places() -> list[str]:
    """Return the folders in which a temporary folder may lie, in order of preference."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    usual = []
    with contextlib.suppress(FileNotFoundError):  # all that it tries are full or read-only
        usual = [tempfile.gettempdir()]
    return [
        place for place in dict.fromkeys([*usual, *ALTERNATIVES, cache]) if os.path.isabs(place)
    ]


def _roomy_place() -> str:
    """Return the first place that has at least half as much room as the best one."""
    rooms = {place: min(_free_bytes(place), AMPLE_BYTES) for place in _places()}
    return next(place for place, room in rooms.items() if 2 * room >= max(rooms.values()))


def _free_bytes(place: str) -> int:
    """Return how much this user can write there. The place itself need not exist yet."""
    existing = place if os.path.exists(place) or place in ALTERNATIVES else os.path.dirname(place)
    try:
        status = os.statvfs(existing)
    except OSError:
        return 0
    if not os.access(existing, os.W_OK | os.X_OK):
        return 0
    free = status.f_bavail * status.f_frsize
    # btrfs counts no inodes
    return min(free, status.f_favail * FILE_BYTES) if status.f_files else free


def _remove(folder: str) -> None:
    """Remove a folder, also its read-only parts. The lock goes last, so that a kill leaves no
    orphan.
    """
    with contextlib.suppress(OSError, RecursionError):
        for parent, folders, _ in os.walk(folder):
            for path in (os.path.join(parent, name) for name in folders):
                if not os.path.islink(path) and not os.access(path, os.R_OK | os.W_OK | os.X_OK):
                    os.chmod(path, 0o700)
        for path in (
            os.path.join(folder, name) for name in os.listdir(folder) if name != _lock_name()
        ):
            if stat.S_ISDIR(os.lstat(path).st_mode):
                shutil.rmtree(path, ignore_errors=True)
            else:
                os.unlink(path)
    with contextlib.suppress(RecursionError):
        shutil.rmtree(folder, ignore_errors=True)
