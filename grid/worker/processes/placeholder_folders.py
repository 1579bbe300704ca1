"""Saves a job's processes the work of creating many placeholders for its unsent files.

A process creates those that its folder lacks (`grid.api.folders.placeholders`), and each takes the
kernel some 40 µs. In a large project, the peer therefore helps in two ways:

- Workers with overlays share one layer of placeholders.
- When a job ends, a few of its folders are kept as *spares*. The next large job of the same owner
  starts from those, so it pays only for what has changed in the project.

The peer works only in folders where no job can write at that time, and follows no links there.
"""

from __future__ import annotations

import os
import stat
from collections import deque
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

import trio

from grid.ipc import placeholder_layout, project_listing, wire
from grid.ipc.project_listing import Listing
from grid.platform import placeholders
from grid.storage import trees

COPIED_MAX: Final = 1500
"""Each process creates this many placeholders unaided, which is as fast as mounting an overlay."""
SPARES_MAX: Final = 4
"""The number of spares on a machine. Each may take an inode for every placeholder."""


class _Spare(NamedTuple):
    """A folder that has nothing but some of the placeholders of `listing`."""

    owner: bytes
    path: Path
    listing: Listing


class Spares:
    """A machine's spare folders. The methods block."""

    def __init__(self) -> None:
        self._spares: deque[_Spare] = deque()
        self._numbers = count()

    def keep(self, owner: bytes, folder: Path, listing: Listing, parent: Path) -> None:
        """Move a finished job's `folder` into `parent`, if it has most of its placeholders."""
        path = parent / f"placeholders-{next(self._numbers)}"
        with suppress(OSError, trees.TooDeepError):
            folder.rename(path)
            if _prune(path, listing) > listing.count // 2:
                self._spares.append(_Spare(owner, path, listing))
                path = self._spares.popleft().path if len(self._spares) > SPARES_MAX else folder
        trees.remove(path)

    def move(self, owner: bytes, listing: Listing, target: str) -> None:
        """Give a spare the unused path `target`, if the owner has one. Raises OSError."""
        for spare in [*reversed(self._spares)]:
            # Another thread may have taken it.
            with suppress(ValueError):
                if spare.owner == owner:
                    self._spares.remove(spare)
                    with trees.opened(spare.path, "") as top:
                        for name in sorted(listing.differences(spare.listing)):
                            _prune_folder(top, spare.path, name, listing)
                    spare.path.rename(target)
                    return


def _prune(path: Path, listing: Listing) -> int:
    """Remove all that isn't an unchanged placeholder, and return the number of the remaining."""
    with trees.opened(path.parent, path.name, stat.S_IRWXU) as top:
        names = sorted({*listing.holders, *listing.unsent_folders})
        return sum(_prune_folder(top, path, name, listing) for name in names)


def _prune_folder(top: int, path: Path, name: str, listing: Listing) -> int:
    """Do that for the entries of one folder, whose parents must have been pruned."""
    kept = 0
    missing = FileNotFoundError, NotADirectoryError
    with suppress(*missing), trees.opened(top, name, stat.S_IRWXU) as folder:
        os.fchmod(folder, 0o755)
        for base in os.listdir(folder):
            each = f"{name}/{base}".lstrip("/")
            if _is_intact(each, os.lstat(base, dir_fd=folder), listing):
                kept += 1
            else:
                trees.remove(path / each)
    return kept


def _is_intact(name: str, status: os.stat_result, listing: Listing) -> bool:
    entry = listing.unsent(name)
    if stat.S_ISDIR(status.st_mode):
        return name in listing.holders or bool(entry and entry.is_folder)
    if entry is None or status.st_blocks or not placeholders.is_stamped(name, status):
        return False
    found = status.st_mode, status.st_size, status.st_mtime_ns
    return status.st_nlink == 1 and found == (entry.mode | stat.S_IRUSR, entry.size, entry.time_ns)


class PlaceholderFolders:
    """The placeholders in one workspace. With `inherits`, the job has earlier steps' files."""

    def __init__(self, spares: Spares, owner: bytes, workspace: Path, *, inherits: bool) -> None:
        self._spares = spares
        self._owner = owner
        self._workspace = workspace
        self._inherits = inherits
        self._listing = Listing()
        """The job's listing, if it has many placeholders."""
        self._lock = trio.Lock()

    def _read(self, setup: wire.Setup) -> Listing:
        """Return the listing of the process with this setup, which is empty if it needs none."""
        if not placeholder_layout.are_wanted(setup):
            return Listing()
        listing = project_listing.read(setup.unsent)
        self._listing = listing if listing.count > COPIED_MAX else self._listing
        return listing

    def _start_from_spare(self, target: str) -> None:
        # An earlier step's files and removals take the place of placeholders.
        if self._listing.count and not self._inherits:
            self._spares.move(self._owner, self._listing, target)

    async def layers(self, setup: wire.Setup) -> list[str]:
        """Return the path of the shared layer in a list, if that pays. Raises OSError."""

        def provide() -> list[str]:
            if self._read(setup).count <= COPIED_MAX:
                return []
            if not os.path.lexists(folder := f"{self._workspace}/{placeholder_layout.SHARED}"):
                self._start_from_spare(partial := f"{folder}.partial")
                placeholder_layout.complete(partial, self._listing, setup.base_snapshot)
                os.rename(partial, folder)
            return [folder]

        async with self._lock:
            return await trio.to_thread.run_sync(provide)

    async def prepare(self, setup: wire.Setup, file_bytes_max: float, *, has_overlay: bool) -> None:
        """Begin the folder of a new process, which can create no file above `file_bytes_max`."""

        def prepare() -> None:
            listing = self._read(setup)
            partial = f"{setup.base_snapshot}.{os.path.basename(setup.code)}"
            if listing.count and not has_overlay:
                self._start_from_spare(partial)
            if listing.largest_bytes > file_bytes_max:
                large = (each for each in listing.unsent_below() if each[1].size > file_bytes_max)
                placeholder_layout.create(partial, large, setup.base_snapshot)
            if os.path.lexists(partial):
                os.makedirs(os.path.dirname(setup.code), exist_ok=True)
                os.rename(partial, setup.code)

        with suppress(OSError):
            await trio.to_thread.run_sync(prepare)

    def keep_spares(self) -> None:
        """Keep some of the folders of a job whose processes have ended. This blocks."""
        if not self._listing.count:
            return
        work = self._workspace / "work"
        copies = [*work.glob("driver-*"), *work.glob("worker-*[0-9]")]
        folders = [self._workspace / placeholder_layout.SHARED, *copies]
        for folder in [*filter(os.path.isdir, folders)][:SPARES_MAX]:
            self._spares.keep(self._owner, folder, self._listing, self._workspace.parent)
