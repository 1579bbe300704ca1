"""A stand-in for a shell's folder, which tells whether tasks have used more than its names."""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import tarfile
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from grid.api.channel import requests
from grid.api.folders import changes
from grid.ipc import wire
from grid.ipc.temporary import TemporaryFolder
from grid.platform import notifications
from grid.platform.notifications import ATTRIB, CREATE, DELETE, IS_FOLDER, MODIFY, MOVED, OPEN
from grid.worker.child.shell.calls.orders import Entry, Listing, Process, Scan, StaysError

CHANGES: Final = MODIFY | ATTRIB | MOVED | CREATE | DELETE | notifications.OVERFLOW


class Mirror:
    """The folders of one inner worker, in a new folder below `place`. Methods raise OSError."""

    def __init__(self, place: str, process: Process, scan: Scan) -> None:
        self._folder = TemporaryFolder(place)
        self.top = self._folder.path
        self.root, self.home, self.temporary = (self.top / name for name in ("job", "home", "tmp"))
        for folder in self.root, self.home, self.temporary:
            folder.mkdir()
        # Packages may be large, so all workers of this machine share one copy.
        self.site = Path(place, f"packages-{scan.packages.ref}", "site-packages")
        self.site.mkdir(parents=True, exist_ok=True)
        with self.site.with_name("unpacked").open("ab") as marker:
            fcntl.flock(marker, fcntl.LOCK_EX)
            if not os.fstat(marker.fileno()).st_size:
                _unpack(scan.packages, self.site)
                marker.write(b"yes")
        # Libraries keep what they have downloaded or compiled there, which no result depends on.
        self.cache = Path.home() / ".cache"
        with contextlib.suppress(OSError):
            self.cache.mkdir(exist_ok=True)
        (self.home / ".cache").symlink_to(self.cache)
        self._process = process
        self._modules = _unpack(scan.modules, self.root)
        self._listing: Listing = {}
        self._notifications = notifications.Notifications()
        self._watched: dict[int, str] = {}
        """The name of the folder that each watch stands for."""
        self._watch("")
        self.update(scan.listing)

    def translated(self, text: str) -> str:
        """Replace the shell's folders in a path or a variable with their stand-ins."""
        text = text.replace(self._process.site, str(self.site))
        return text.replace(self._process.root, str(self.root))

    def update(self, listing: Listing) -> None:
        """Make the mirror match a new listing, which must have the same modules as before."""
        if listing is self._listing:
            return
        for name, old in reversed(self._listing.items()):
            new = listing.get(name)
            is_same_folder = new and stat.S_ISDIR(new.mode) and stat.S_ISDIR(old.mode)
            if new != old and not is_same_folder:
                changes.remove(str(self.root / name))
        for name, entry in listing.items():
            if entry != self._listing.get(name) and name not in self._modules:
                self._create(name, entry)
        self._listing = listing
        list(self._notifications.take())

    def _create(self, name: str, entry: Entry) -> None:
        path = self.root / name
        if stat.S_ISDIR(entry.mode):
            path.mkdir(exist_ok=True)
            self._watch(name)
        elif entry.target:
            path.symlink_to(self.translated(entry.target))
        else:
            # A file that can't be opened would cause no event.
            path.touch(stat.S_IMODE(entry.mode) | stat.S_IRUSR | stat.S_IWUSR)
            os.truncate(path, entry.size)
            os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))

    def _watch(self, name: str) -> None:
        number = self._notifications.watch(str(self.root / name), CHANGES | OPEN)
        if number is None:
            raise OSError("this machine can't watch the tasks' files with inotify")
        self._watched[number] = name

    def check(self) -> None:
        """Raise StaysError if tasks have opened or changed a file, or have left one outside."""
        for number, mask, name in self._notifications.take():
            path = os.path.join(self._watched.get(number, ""), name)
            is_opened = mask & OPEN and not mask & IS_FOLDER and path not in self._modules
            if is_opened or mask & CHANGES:
                start = os.path.relpath(self._process.setup.workdir, self._process.root)
                raise StaysError(f"use {os.path.relpath(path or start, start)}")
        for folder, label in (self.home, "~"), (self.temporary, "$TMPDIR"):
            for parent, _, names in os.walk(folder):
                if names:
                    path = os.path.relpath(os.path.join(parent, names[0]), folder)
                    raise StaysError(f"write {label}/{path}")

    def close(self) -> None:
        """Remove all folders."""
        self._notifications.close()
        self._folder.remove()


def _unpack(archive: wire.Fetch, folder: Path) -> set[str]:
    """Extract a tar file into a folder, and return the names of its files."""
    reply = requests.current().ask(lambda number: replace(archive, id=number))
    with tarfile.open(reply.path) as tar:
        # The job's own process has made the archive, and could write anywhere that we can.
        tar.extraction_filter = lambda member, _: member
        tar.extractall(folder)
        return set(tar.getnames())
