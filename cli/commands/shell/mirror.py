"""Decides which of the edits in the user's folder a shell lacks, and sends them.

A file is sent if a new shell would get it, and it differs from its shared version (see
`cli.history`). `uploader.py` then keeps an edit that was made in the shell. Two more rules protect
the shell's files:

- A file is removed only if it was shared and is gone here. If all shared files are gone, the folder
  has vanished or been emptied, and only those are removed that have reappeared under another name.
- A file that the shell has made itself is never replaced or removed. One of that name here is
  likely a copy, as from rsync, and may be older than the log or checkpoint that is being written.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Callable, Collection, Iterable
from itertools import filterfalse, islice
from pathlib import Path
from typing import Final

from cli.commands.shell.uploader import Uploader
from cli.display.text import short
from cli.history import ABSENT, History, Kind
from grid.ipc import patterns
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import command, first_few
from grid.packing import dotfiles, inputs, project_settings, tarball, without
from grid.packing.auto_files import FILES_MAX, LOOKED_AT_MAX
from grid.packing.credentials import Gate
from grid.packing.named_folders import NamedFolders
from grid.packing.terms import Sizes
from grid.packing.versions import Version, chunks_of, is_at
from grid.packing.whole_project import Project

CLOCK_SLACK_S: Final = 2.0
"""Some disks round a file's times by this much."""
WRITEBACK_S: Final = 60.0
"""Until a page has been written back, further edits through a memory map change no file's time."""
SMALL_BYTES: Final = 1 << 20
"""A project that is at the limit on bytes still gets edits that add no more than this to a file."""
CHANGES_MAX: Final = 200
"""After more changes at once, all files are compared, since the system may have dropped events."""
UNREADABLE: Final = FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError


class Mirror:
    """The user's files that a shell follows. `history` must have the shell's receipts."""

    def __init__(self, history: History, warn: Callable[[str], None]) -> None:
        self._history = history
        self._warn = warn
        originals = history.originals
        self.folder = Path(originals.folder)
        self._roots = {
            spec: os.path.normpath(self.folder / os.path.expanduser(patterns.split(spec)[0]))
            for spec in originals.specs
        }
        """The file or folder at which each `--file` option starts."""
        # The shell has the folders above its own only as far as it was sent files from there.
        self._top = os.path.join([self.folder, *self.folder.parents][originals.levels], "")
        self.sizes = self._shared_sizes()
        """The sizes of the files that both sides have had, by their absolute paths."""
        self._needed = {*originals.needed}
        packages = {Path(path).parent for path in self._needed if path.endswith("/__init__.py")}
        self._packages = [
            str(each)
            for each in packages
            if each.parent not in packages and not each.is_relative_to(self.folder)
        ]
        """The Python packages that were sent from outside the folder, such as ../src/lab."""
        self._modes: dict[str, int] = {}
        self._compared: dict[str, tuple[int, int]] = {}
        """The inode and time of change with which a file was found to have its shared version."""
        self._links: dict[str, None] = {}
        """The links among the files and their folders. Their targets change without an event."""

    def folders(self) -> set[str]:
        """Return the folders in which a change may concern the shell."""
        found = {*map(os.path.dirname, self.sizes)}
        for root in str(self.folder), *self._packages, *self._roots.values():
            if f"{root}/".startswith(self._top):
                found.update(map(str, islice(Project(Path(root)).folders(), LOOKED_AT_MAX)))
        # A folder that is watched under two names would report its changes under only one.
        aliases = {
            path for path in found if (real := os.path.realpath(path)) != path and real in found
        }
        return {*filter(os.path.isdir, found - aliases)}

    def update(self, uploader: Uploader, changed: Collection[str]) -> None:
        """Bring the shell up to date at and below the absolute paths `changed`, where "" is all.

        Raises ChannelClosed, PackError or OSError.
        """
        if not self.folder.is_dir():
            return
        has_new_rules = any(path.endswith("/.gitignore") for path in changed)
        is_all = "" in changed or has_new_rules or len(changed) > CHANGES_MAX
        with uploader.transferring(str(self.folder)) as has_settled:
            if has_settled:
                self.sizes = self._shared_sizes()
                self._compared.clear()
            is_wanted = bool if is_all or has_settled else _around([*changed, *self._links])
            # A folder's time of change shows whether it was moved into its place.
            is_old = functools.cache(self._is_old)
            is_edited = functools.cache(lambda path: self._is_edited(path, is_old))

            def is_candidate(path: str) -> bool:
                # Most files are unchanged, which is quicker to tell than whether they may be sent.
                return is_wanted(path) and (
                    path not in self.sizes or is_edited(path) or os.path.islink(path)
                )

            named, project = self._select(is_candidate)
            edited = [*filter(is_edited, named | project)]
            # Removals come first, because a new file may take a folder's name, or the reverse.
            self._remove(uploader, [*filter(_is_gone, filter(is_wanted, self.sizes))], edited)
            gate = Gate([(spec, self.folder) for spec in self._roots], self.folder)
            admitted = filter(gate.admits, self._fit(edited, project, named))
            due = [path for path in admitted if not self._is_shells_own(uploader, path)]
            for path in uploader.announced(due):
                try:
                    self._send(uploader, path)
                except UNREADABLE:
                    # The file has just changed again, which brings another event.
                    continue
                except ControlError as error:
                    self._warn(error.message)
            if withheld := [path for path in gate.withheld if not is_old(path)]:
                self._warn(dotfiles.as_secrets(withheld))

    def _shared_sizes(self) -> Sizes:
        history = self._history
        transfers = history.latest(Kind.DOWNLOAD) | history.latest(Kind.UPLOAD)
        versions = history.originals.sent | {path: each.version for path, each in transfers.items()}
        return {
            path: version.size
            for path, version in versions.items()
            if version != ABSENT and path.startswith(self._top)
        }

    def _select(self, is_wanted: Callable[[str], bool]) -> tuple[Sizes, Sizes]:
        """Return the sizes of the wanted files that the shell has asked for, and the project's."""
        options = project_settings.read(self.folder)
        named = sorted(filter(is_wanted, self._needed))
        walk = NamedFolders(options).walk
        for spec, root in self._roots.items():
            if is_wanted(root) and os.path.exists(root):
                named += filter(is_wanted, inputs.expand(spec, self.folder, [], walk))
        project = Project(self.folder, is_wanted)
        paths = [*islice(project.paths(), LOOKED_AT_MAX)]
        for package in filter(is_wanted, self._packages):
            # Only a build could tell which other files belong to a package.
            found = islice(Project(Path(package), is_wanted).paths(), LOOKED_AT_MAX)
            paths += (p for p in found if p.startswith(f"{package}/") and p.endswith(".py"))
        paths += dotfiles.choose(project.dotfiles(()), tarball.BYTES_MAX)[0]
        self._links |= dict.fromkeys(filter(os.path.islink, paths))
        is_unwanted = without.Without(options).covers
        return self._sizes_of(named), self._sizes_of(filterfalse(is_unwanted, paths))

    def _sizes_of(self, paths: Iterable[str]) -> Sizes:
        sizes = {}
        for path in paths:
            with contextlib.suppress(OSError):
                if path.startswith(self._top) and os.path.isfile(path):
                    sizes[path] = os.path.getsize(path)
        return sizes

    def _is_old(self, path: str) -> bool:
        """Return whether a file or folder has surely not changed or moved since the submission."""
        with contextlib.suppress(OSError):
            changed_s = max(os.stat(path).st_ctime, os.lstat(path).st_ctime)
            return changed_s < self._history.originals.taken_s - CLOCK_SLACK_S
        return False

    def _is_edited(self, path: str, is_old: Callable[[str], bool]) -> bool:
        """Return whether a file differs from its shared version, or has got another mode."""
        with contextlib.suppress(OSError):
            status = os.stat(path)
            stamp = status.st_ino, status.st_ctime_ns
            if self._compared.get(path) == stamp:
                return False
            is_settled = status.st_ctime < time.time() - WRITEBACK_S
            # `grid shell JOB -- cat a > a` has emptied the file before it reads the shell's.
            if any(os.path.samestat(status, os.fstat(fd)) for fd in (1, 2)):
                return False
            former_mode, self._modes[path] = self._modes.get(path), status.st_mode
            shared = self._history.shared(path)
            if shared is None or former_mode not in (None, status.st_mode):
                return True
            # This spares reading a large data set at each return.
            way = (each for each in patterns.upwards(path) if each.startswith(self._top))
            if shared.kind == Kind.SUBMISSION and all(map(is_old, way)):
                return False
            if not is_at(shared.version, path):
                return True
            if is_settled:
                self._compared[path] = stamp
            # Another command may have sent the file.
            if shared.kind == Kind.UPLOAD:
                self.sizes[path] = shared.size
        return False

    def _fit(self, edited: list[str], project: Sizes, named: Sizes) -> list[str]:
        """Return the edited files that stay within a new shell's limits, and name the others."""
        sizes = {path: size for path, size in self.sizes.items() if path not in self._needed}
        room = tarball.BYTES_MAX - sum(sizes.values())
        fitting, excess = [], []
        for path in sorted(filterfalse(named.__contains__, edited), key=project.__getitem__):
            growth = project[path] - sizes.get(path, 0)
            is_old = self._is_old(path)
            # A project that is at the limit on files must still get those that are written today.
            has_place = path in sizes or len(sizes) < (FILES_MAX if is_old else 2 * FILES_MAX)
            if has_place and growth <= max(room, 0 if is_old else SMALL_BYTES):
                fitting.append(path)
                room -= growth
                sizes[path] = project[path]
            elif not is_old:
                excess.append(os.path.relpath(path))
        if excess:
            self._warn(
                f"not sent because of the size limits: {first_few(excess, 5)}. "
                f"To send one, type: {self._command(excess[0])}"
            )
        return fitting + [path for path in edited if path in named]

    def _is_shells_own(self, uploader: Uploader, path: str) -> bool:
        """Return whether the shell has made a file of this name itself, and warn if it differs."""
        if self._history.shared(path) is not None:
            return False
        name = os.path.relpath(path, self.folder)
        try:
            is_same = uploader.inspect(name, Version.of(chunks_of(path)))
        except UNREADABLE:
            return True
        if is_same is False:
            self._warn(
                f"the shell has made a {name} of its own, so yours was not sent. "
                f"To send it, type: {self._command(os.path.relpath(path))}"
            )
        return is_same is not None

    def _send(self, uploader: Uploader, path: str) -> None:
        size = os.path.getsize(path)
        self._compared.pop(path, None)
        uploader.send(os.path.relpath(path, self.folder), path)
        self.sizes[path] = size

    def _remove(self, uploader: Uploader, gone: list[str], edited: list[str]) -> None:
        if not gone:
            return
        # `rm -r *` leaves the dotfiles.
        prefix = f"{self.folder}/"
        visible = [p for p in self.sizes if p.startswith(prefix) and p[len(prefix)] != "."]
        # A shell may have been started in an empty folder of the project.
        is_emptied = all(
            map(_is_gone, visible or (p for p in self.sizes if not p.startswith(prefix)))
        )
        readable = [path for path in edited if is_emptied and os.access(path, os.R_OK)]
        moved = {Version.of(chunks_of(path)) for path in readable}
        due = []
        for path in gone:
            shared = self._history.shared(path)
            # An early copy is a preview of the shell's own work, and another command may be ahead.
            if shared and shared.kind != Kind.EARLY_COPY and shared.version != ABSENT:
                if not is_emptied or shared.version in moved:
                    due.append(path)
                else:
                    self._warn("your folder has been emptied, but the shell keeps its files")
        for path in uploader.announced(due, are_gone=True):
            uploader.remove(os.path.relpath(path, self.folder), path)
        # This comes last, so that a removal is repeated if the connection breaks.
        for path in gone:
            del self.sizes[path]
            self._compared.pop(path, None)

    def _command(self, name: str) -> str:
        return command("grid", "shell", short(self._history.attempts[0]), "--file", name)


def _around(changed: Collection[str]) -> Callable[[str], bool]:
    """Return a test for whether a path is one of `changed`, or lies above or below one."""
    above = {each for path in changed for each in patterns.upwards(path)}
    prefixes = tuple(f"{path}/" for path in changed)
    return lambda path: path in above or path.startswith(prefixes)


def _is_gone(path: str) -> bool:
    """Return whether there is surely no file at a path. An unreadable folder proves nothing."""
    try:
        os.lstat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return os.path.isdir(path)
