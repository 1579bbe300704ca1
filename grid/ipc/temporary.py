"""Creates temporary folders for the grid's data when no peer's home is available to hold it.

This is the case under plain `python job.py`, for example. Arguments, results and stored objects
pass through such a folder, so it may need many gigabytes. TMPDIR is often a small file system in
memory, so another location is used if it has much more free space.

A process that is killed can't remove its folder. Each folder therefore holds a lock file, which the
kernel unlocks when the process ends. An unlocked lock file thus marks an abandoned folder.
Abandoned folders are removed before a new folder is created.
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

from grid.platform import host, mount_table

PREFIX: Final = "grid-"
AMPLE_BYTES: Final = 16 << 30
"""The amount of free space above which all locations count as equally good."""
FILE_BYTES: Final = 16 << 10
"""One free inode counts as this many free bytes. Inodes are counted because a file system may run
out of them before it runs out of space.
"""
ALTERNATIVES: Final = "/tmp", "/var/tmp"
"""The locations that are tried after TMPDIR. The user's cache folder comes last, because it may be
on a network drive.
"""


class TemporaryFolder:
    """A private folder that lasts until `remove` is called, or until the end of a `with` block.

    It lies in `place`, or else in a location with much room. The constructor raises OSError if that
    is not writable. No symbolic link lies on the way to it.
    """

    def __init__(self, place: str = "") -> None:
        remove_abandoned(*filter(None, [place]))
        place = place or _roomy_place()
        os.makedirs(place, mode=0o700, exist_ok=True)
        self.path = Path(tempfile.mkdtemp(prefix=PREFIX, dir=os.path.realpath(place)))
        # The lock file is created under a random name, and renamed to `_lock_name()` only after it
        # is locked. Otherwise another process could see it unlocked and remove the folder.
        fd, random_path = tempfile.mkstemp(dir=self.path)
        self._lock = open(fd, "rb")  # noqa: SIM115 - it is held until `remove`
        # If the file system has no locks, the file keeps its random name, and other processes leave
        # the folder alone.
        with contextlib.suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX)
            os.rename(random_path, self.path / _lock_name())

    def remove(self) -> None:
        """Remove the folder and its contents. A second call does nothing."""
        _remove(str(self.path))
        self._lock.close()

    def __enter__(self) -> Path:
        return self.path

    def __exit__(self, *exception: object) -> None:
        self.remove()


def local_disk(size: int) -> str:
    """Return the roomiest location on a disk of this machine, or "" if none has `size` bytes.

    The location has no space in its path.
    """
    mounts = mount_table.read()
    excluded_kinds = (*mount_table.REMOTE, "tmpfs")
    # In its other temporary folders, macOS deletes files that have been unused for three days.
    places = ["/var/tmp"] if host.is_macos() else _places()
    free_bytes = {
        place: _free_bytes(place)
        for place in map(os.path.realpath, places)
        if " " not in place and mount_table.holding(place, mounts).kind not in excluded_kinds
    }
    best = max(free_bytes, key=free_bytes.__getitem__, default="")
    return best if free_bytes.get(best, 0) >= size else ""


def remove_abandoned(*further_places: str) -> None:
    """Remove each of this user's temporary folders if the process that created it has ended."""
    for place in (*_places(), *further_places):
        for lock in glob.glob(
            os.path.join(glob.escape(place), f"{PREFIX}*", glob.escape(_lock_name()))
        ):
            folder = os.path.dirname(lock)
            # The usual error is BlockingIOError, which means that the folder is still in use.
            with contextlib.suppress(OSError):
                status = os.lstat(folder)
                if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid():
                    with open(lock, "r+b") as file:
                        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        _remove(folder)


def _lock_name() -> str:
    # The name includes the host, because machines that share a network drive may not see each
    # other's locks.
    return f".lock-{os.uname().nodename}"


def _places() -> list[str]:
    """Return the possible locations for a temporary folder, in order of preference."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    usual = []
    # `gettempdir` fails if all the folders that it tries are full or read-only.
    with contextlib.suppress(FileNotFoundError):
        usual = [tempfile.gettempdir()]
    return [
        place for place in dict.fromkeys([*usual, *ALTERNATIVES, cache]) if os.path.isabs(place)
    ]


def _roomy_place() -> str:
    """Return the first location that has at least half as much free space as the best one."""
    rooms = {place: min(_free_bytes(place), AMPLE_BYTES) for place in _places()}
    return next(place for place, room in rooms.items() if 2 * room >= max(rooms.values()))


def _free_bytes(place: str) -> int:
    """Return the number of bytes that this user can write in `place`, which need not exist yet."""
    existing = place if os.path.exists(place) or place in ALTERNATIVES else os.path.dirname(place)
    try:
        status = os.statvfs(existing)
    except OSError:
        return 0
    if not os.access(existing, os.W_OK | os.X_OK):
        return 0
    free = status.f_bavail * status.f_frsize
    # Some file systems, such as btrfs, report no number of inodes.
    return min(free, status.f_favail * FILE_BYTES) if status.f_files else free


def _remove(folder: str) -> None:
    """Remove a folder, including its read-only parts.

    The lock file is removed last. If this process is killed halfway, a later process can then still
    recognize the folder as abandoned and remove the rest.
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
