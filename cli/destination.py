"""Writes a job's output files to this machine's disk, and decides where they may not go.

- Names come from other machines: one that leads out of the folders that the job may write to, or
  through a symbolic link out of them, is refused.
- So is what shells, git and editors would run by themselves, unless it goes into a new folder.
- A file appears whole: it is written under a temporary name and moved.
- A new file or folder is created with the mode that the script asked for, so the kernel applies the
  user's umask, or the default ACL and the group of the folder. See `grid.ipc.umask`.

A job may leave a million files, so paths are plain strings, and the checks of a folder are cached.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shutil
import stat
from collections.abc import Callable, Iterable
from typing import Final

from grid.ipc import umask

STARTUP_NAMES = re.compile(
    r"\.(git|hg|svn|jj|github|husky|ssh|gnupg|config|local|venv|tox|vscode|idea|ipython|jupyter|gitconfig|pre-commit-config\.yaml"
    r"|env|z?login|z?logout|zshenv|[rxz]?profile|bash_\w+|gdbinit|\w+rc)|site-packages|__pycache__|(site|user)customize\.py"
    r"|uv\.toml",
    re.IGNORECASE,
)
"""Files and folders whose content other programs run unasked. In the home folder, all hidden ones
count.
"""
STARTUP_MARKS = "pyvenv.cfg", "conda-meta", "control.sock"
"""A folder with one of these entries is a Python environment or a peer's home."""
LINK_BYTES_MAX = 4096
FOLDERS_CACHED: Final = 1024
"""Files arrive sorted by name, so only the folders above the current one are needed again."""


def lies_within(path: str, folder: str) -> bool:
    """Return whether a normalized absolute path is this folder or lies below it."""
    return path == folder or path.startswith(folder.rstrip("/") + "/")


def home_folder() -> str:
    """Return the real path of the user's home folder."""
    return os.path.realpath(os.path.expanduser("~"))


class Destination:
    """The folder `into`, to which files' names are relative.

    `bounds` returns, for a name, the folder that the file must not leave.
    """

    def __init__(self, into: str, bounds: Callable[[str], str]) -> None:
        self._into = into
        self._bounds = bounds
        self._home = home_folder()
        self._umask = umask.current()
        self._temporary = f".grid-{os.urandom(6).hex()}"
        self._real = functools.lru_cache(FOLDERS_CACHED)(self._resolve)
        self._is_startup_folder = functools.lru_cache(FOLDERS_CACHED)(self._is_startup)

    def path_of(self, name: str, mode: int) -> str | None:
        """Return where a file goes, or None if it would leave its bounds or a folder is in the
        way.
        """
        if not name or name.startswith("/") or "\0" in name:
            return None
        path, bounds = os.path.normpath(os.path.join(self._into, name)), self._bounds(name)
        if path in (self._into, bounds) or not lies_within(path, bounds):
            return None
        if not lies_within(self._real(os.path.dirname(path)), self._real(bounds)):
            return None
        return (
            None
            if not stat.S_ISDIR(mode) and os.path.isdir(path) and not os.path.islink(path)
            else path
        )

    def runs_unasked(self, path: str, base: str = "") -> bool:
        """Return whether a file is or lies in one of STARTUP_NAMES or a folder with STARTUP_MARKS.

        The folders that `base` lies in don't count. By default that is the destination itself.
        """
        folder, name = os.path.split(path)
        base = base or self._into
        ways = {(path, base), (os.path.join(self._real(folder), name), self._real(base))}
        return any(self._is_startup(*way) for way in ways)

    def place(self, path: str, mode: int, time_ns: int, bodies: Iterable[bytes]) -> bool:
        """Make a file, link or folder. Return False if the link leads out of the bounds. Raises
        OSError.
        """
        if not os.path.isdir(folder := os.path.dirname(path)):
            os.makedirs(folder, exist_ok=True)
        # A new link, a replaced link or a new mark changes what is true of the folders.
        outdates_cache = (
            stat.S_ISLNK(mode)
            or os.path.islink(path)
            or any(mark in path.lower() for mark in STARTUP_MARKS)
        )
        if stat.S_ISDIR(mode):
            if not os.path.isdir(path):
                # Its owner must be able to put the files there.
                os.mkdir(path, mode & 0o777 | stat.S_IRWXU)
        elif stat.S_ISLNK(mode):
            if not self._link(path, bodies):
                return False
        else:
            self._write(path, mode & 0o777, time_ns, bodies)
        if outdates_cache:
            self._real.cache_clear()
            self._is_startup_folder.cache_clear()
        return True

    def _resolve(self, path: str) -> str:
        """Do what `os.path.realpath` does, with the parent's answer from the cache."""
        folder, name = os.path.split(path)
        if not name:
            return path
        path = os.path.join(self._real(folder), name)
        return os.path.realpath(path) if os.path.islink(path) else path

    def _is_startup(self, path: str, base: str) -> bool:
        if lies_within(base, path):
            return False
        folder, name = os.path.split(path)
        if STARTUP_NAMES.fullmatch(name) or (
            folder == self._home and (name.startswith(".") or name == "bin")
        ):
            return True
        if os.path.isdir(path) and any(
            os.path.lexists(os.path.join(path, mark)) for mark in STARTUP_MARKS
        ):
            return True
        return self._is_startup_folder(folder, base)

    def _link(self, path: str, bodies: Iterable[bytes]) -> bool:
        # With ".." in its middle, a later link could make it lead elsewhere.
        leads = os.path.normpath(os.fsdecode(b"".join(body[:LINK_BYTES_MAX] for body in bodies)))
        folder = os.path.dirname(path)
        target = os.path.realpath(os.path.join(folder, leads))
        # The bounds are the target's own: a link at a `../` path that the script names must not
        # open up its neighbours.
        bounds = self._bounds(os.path.relpath(target, self._real(self._into)))
        if not lies_within(target, self._real(bounds)) or self.runs_unasked(target, folder):
            return False
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        os.symlink(leads, path)
        return True

    def _write(self, path: str, mode: int, time_ns: int, bodies: Iterable[bytes]) -> None:
        replaces = os.path.isfile(path) and not os.path.islink(path)
        temporary = os.path.join(os.path.dirname(path), self._temporary)
        descriptor = os.open(
            temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if replaces else mode
        )
        try:
            with open(descriptor, "wb") as file:
                file.writelines(bodies)
            if replaces:
                self._inherit(path, temporary, mode)
            if time_ns:
                os.utime(temporary, ns=(time_ns, time_ns))
            os.replace(temporary, path)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            raise

    def _inherit(self, path: str, temporary: str, mode: int) -> None:
        """Give a file the group, ACL and mode of the one that it replaces, as writing in place
        would.

        A mode that the script has chosen counts, but grants only what the umask or the old mode
        does.
        """
        old = os.stat(path)
        with contextlib.suppress(OSError):  # The user may not be in that group.
            os.chown(temporary, -1, old.st_gid)
        # The ACL is an extended attribute, which not every disk has.
        with contextlib.suppress(OSError):
            shutil.copystat(path, temporary)
        os.utime(temporary)
        os.chmod(
            temporary, old.st_mode & 0o777 if mode == 0o666 else mode & (~self._umask | old.st_mode)
        )
