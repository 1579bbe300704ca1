"""Writes a job's output files to this machine's disk, and refuses files that would be unsafe.

`cli.download` calls this module. The names and contents come from other machines, which may be
malicious, so these rules apply:

- A file must stay within an allowed folder, which is called its bounds. A name that leaves the
  bounds, directly or through a symbolic link, is refused.
- A startup file is one that a shell, git, an editor or Python would run or load automatically, such
  as `.bashrc`. Startup files are refused unless the destination is a new folder.
- A project file, such as `pyproject.toml`, is never written where a later submission would obey it.
  See `cli.project_files`.
- A file is written under a temporary name and then renamed, so it never appears half written.
- A new file or folder is created with the mode that the script asked for. The kernel then applies
  the user's umask, or the folder's default ACL and group. See `grid.ipc.umask`.

A job may write a million files. For speed, paths are plain strings and the checks of each folder
are cached.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import re
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

from grid.ipc import umask
from grid.packing import databases
from grid.packing.versions import chunks_of
from grid.platform.files import drop_acl

STARTUP_NAMES = re.compile(
    r"\.(git|hg|svn|jj|github|husky|ssh|gnupg|config|local|venv|tox|vscode|idea|ipython|jupyter"
    r"|gitconfig|pre-commit-config\.yaml"
    r"|env|z?login|z?logout|zshenv|[rxz]?profile|bash_\w+|gdbinit|\w+rc)"
    r"|site-packages|__pycache__|(site|user)customize\.py|uv\.toml",
    re.IGNORECASE,
)
"""Matches the names of startup files and of folders that contain them. `bin` and all hidden names
count too, if they lie directly in the user's home folder.
"""
STARTUP_MARKS = "pyvenv.cfg", "conda-meta", "control.sock"
"""Entries that identify a folder as a Python environment or as a peer's data folder. Everything in
such a folder counts as a startup file.
"""
STAGING_PREFIX: Final = ".grid-download-"
"""The start of the name of a staging folder (see `cli.staging`). A job must not write into one,
because its files are trusted to be what their names say.
"""
PARTIAL_PREFIX: Final = f"{STAGING_PREFIX}partial-"
"""The start of a temporary name. No job's file has it, so a later download may delete the file."""
LINK_BYTES_MAX = 4096
TIME_STEP_NS_MAX: Final = 2 * 10**9
"""The coarsest step to which a file system rounds times."""
FOLDERS_CACHED: Final = 1024
"""The number of folders whose checks are cached. Files arrive sorted by name, so only recent
folders are needed again.
"""

Bounds = Callable[[str], str]
"""Takes a file's name, and returns the folder that the file must not leave."""


def lies_within(path: str, folder: str) -> bool:
    """Return whether a normalized absolute path is this folder or lies below it."""
    return path == folder or path.startswith(folder.rstrip("/") + "/")


def home_folder() -> str:
    """Return the real path of the user's home folder."""
    return os.path.realpath(os.path.expanduser("~"))


def is_as_old(status: os.stat_result, time_ns: int) -> bool:
    """Return whether a file has this time, apart from rounding. A `time_ns` of 0 is unknown."""
    # The file system's resolution is unknown, so infer it from how round the stored time is.
    step_ns = math.gcd(status.st_mtime_ns, TIME_STEP_NS_MAX)
    return not time_ns or abs(status.st_mtime_ns - time_ns) < step_ns


def temporary_name() -> str:
    return PARTIAL_PREFIX + os.urandom(6).hex()


@contextlib.contextmanager
def written_whole(path: str | Path) -> Iterator[BinaryIO]:
    """Yield a file that replaces `path` if the block succeeds. Raises OSError.

    A device or a pipe is written to directly. Unlike `dht.atomic.replacing`, this creates the file
    as a user's program would, so the umask or the folder's default ACL decides who may read it.
    """
    if os.path.exists(path) and not os.path.isfile(path):
        with open(path, "wb") as file:
            yield file
        return
    temporary = os.path.join(os.path.dirname(path), temporary_name())
    try:
        with open(temporary, "wb") as file:
            yield file
        os.replace(temporary, path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise


class Destination:
    """Writes files whose names are relative to the folder `into`."""

    def __init__(self, into: str, bounds: Bounds) -> None:
        self._into = into
        self._bounds = bounds
        self._home = home_folder()
        self._umask = umask.current()
        self.temporary = temporary_name()
        """The name under which each file is written, in its own folder."""
        self.generation = 0
        """This number grows whenever earlier answers about paths may have become wrong."""
        # These are `_resolve` (the real path) and `_is_startup` with caches, for use on folders.
        self._real = functools.lru_cache(FOLDERS_CACHED)(self._resolve)
        self._is_startup_folder = functools.lru_cache(FOLDERS_CACHED)(self._is_startup)

    def path_of(self, name: str, mode: int) -> str | None:
        """Return the absolute path for the file `name`, or None if the file is refused.

        A file is refused if it would leave its bounds, replace a folder or lie in a staging folder.
        """
        if not name or name.startswith("/") or "\0" in name:
            return None
        path = os.path.normpath(os.path.join(self._into, name))
        bounds = self._bounds(name)
        if path in (self._into, bounds) or not lies_within(path, bounds):
            return None
        if not lies_within(self._real(os.path.dirname(path)), self._real(bounds)):
            return None
        if STAGING_PREFIX in self.real_path(path).lower():
            return None
        return (
            None
            if not stat.S_ISDIR(mode) and os.path.isdir(path) and not os.path.islink(path)
            else path
        )

    def real_path(self, path: str) -> str:
        """Return the path at which `place` would put a file, with the links above it resolved."""
        folder, name = os.path.split(path)
        return os.path.join(self._real(folder), name)

    def is_run_automatically(self, path: str, base: str = "") -> bool:
        """Return whether `path` is a startup file or lies in a folder of startup files.

        The folder `base` and its ancestors are not checked, because the user chose that location.
        `base` defaults to the destination folder.
        """
        base = base or self._into
        # A link may hide a startup folder, so check the path both as written and as resolved.
        spellings = {(path, base), (self.real_path(path), self._real(base))}
        return any(self._is_startup(*path_and_base) for path_and_base in spellings)

    def place(
        self, path: str, mode: int, time_ns: int, bodies: Iterable[bytes], staged: str | None = None
    ) -> bool:
        """Create a file, symbolic link or folder at `path`, depending on the type in `mode`.

        `time_ns` is the file's modification time, or 0 if that is unknown. `bodies` yields the
        file's content or the link's target. `staged` is an already downloaded file with the same
        content, which is moved to `path` if possible. Return False for a link whose target is
        outside the bounds or is a startup file. Raises OSError.
        """
        if not os.path.isdir(folder := os.path.dirname(path)):
            os.makedirs(folder, exist_ok=True)
        # Creating or replacing a link, or creating one of `STARTUP_MARKS`, invalidates the cached
        # checks of folders.
        outdates_cache = (
            stat.S_ISLNK(mode)
            or os.path.islink(path)
            or any(mark in path.lower() for mark in STARTUP_MARKS)
        )
        if stat.S_ISDIR(mode):
            if not os.path.isdir(path):
                # The owner gets full permissions, so that files can be written into the folder.
                os.mkdir(path, mode & 0o777 | stat.S_IRWXU)
        elif stat.S_ISLNK(mode):
            if not self._link(path, bodies):
                return False
        else:
            self._write(path, mode & 0o777, time_ns, bodies, staged)
        if outdates_cache:
            self.generation += 1
            self._real.cache_clear()
            self._is_startup_folder.cache_clear()
        return True

    def extend(self, path: str, mode: int, time_ns: int, rows: Iterable[bytes]) -> None:
        """Add `rows` to a file. The other arguments are those of `place`. Raises OSError.

        The file grows in place, since a logger or TensorBoard may have it open, and would never see
        a replacement. But a file with a second name is replaced, as that may be the user's backup.
        """
        old = os.lstat(path)
        if not stat.S_ISREG(old.st_mode) or old.st_nlink > 1 or not os.access(path, os.W_OK):
            self.place(path, mode, time_ns, itertools.chain(chunks_of(path), rows))
            return
        try:
            with open(path, "ab") as file:
                for chunk in rows:
                    file.write(chunk)
                    file.flush()
        except BaseException:
            os.truncate(path, old.st_size)
            os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
            raise
        if time_ns:
            os.utime(path, ns=(time_ns, time_ns))

    def _resolve(self, path: str) -> str:
        """Return `os.path.realpath(path)`, using the cached real path of the parent folder."""
        folder, name = os.path.split(path)
        if not name:
            return path
        path = os.path.join(self._real(folder), name)
        return os.path.realpath(path) if os.path.islink(path) else path

    def _is_startup(self, path: str, base: str) -> bool:
        """Return whether `path` or one of its ancestors is a startup file or a folder of them.

        The search goes upwards, and ends before it would check `base` or an ancestor of `base`.
        """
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
        # Continue with the parent folder.
        return self._is_startup_folder(folder, base)

    def _link(self, path: str, bodies: Iterable[bytes]) -> bool:
        """Create a symbolic link, or return False if its target is not allowed."""
        # The target is normalized to remove any ".." in its middle. Otherwise a target such as
        # "a/../b" could pass the check, and lead somewhere else once "a" becomes a link.
        link_text = os.path.normpath(
            os.fsdecode(b"".join(body[:LINK_BYTES_MAX] for body in bodies))
        )
        folder = os.path.dirname(path)
        target = os.path.realpath(os.path.join(folder, link_text))
        # The target must lie within the bounds that a file with the target's name would have. The
        # link's own bounds may be too wide. For example, a job may have permission to write one
        # path outside the destination, such as `../out`. A link at that path must not give access
        # to the neighbouring files.
        bounds = self._bounds(os.path.relpath(target, self._real(self._into)))
        if not lies_within(target, self._real(bounds)) or self.is_run_automatically(target, folder):
            return False
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        os.symlink(link_text, path)
        return True

    def _write(
        self, path: str, mode: int, time_ns: int, bodies: Iterable[bytes], staged: str | None
    ) -> None:
        """Write a regular file under a temporary name, and rename it to `path`."""
        # If `path` is a SQLite database, empty its write-ahead log first. SQLite would otherwise
        # apply the user's old log to the job's new file.
        databases.merge_log(path)
        replaces = os.path.isfile(path) and not os.path.islink(path)
        temporary = os.path.join(os.path.dirname(path), self.temporary)
        # A replacement stays private until `_inherit` has given it the old file's permissions.
        descriptor = os.open(
            temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if replaces else mode
        )
        try:
            with open(descriptor, "wb") as file:
                if replaces:
                    self._inherit(path, temporary, mode)
                # If the staged file can be moved, the empty `temporary` only supplies its
                # permissions.
                if staged and _move(staged, path, temporary, time_ns):
                    os.unlink(temporary)
                    return
                file.writelines(bodies)
            if time_ns:
                os.utime(temporary, ns=(time_ns, time_ns))
            os.replace(temporary, path)
        except BaseException:
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            raise

    def _inherit(self, path: str, temporary: str, mode: int) -> None:
        """Give `temporary` the group, ACL and mode of the file at `path`, which it will replace.

        This imitates overwriting the file in place. If the script chose a `mode` other than the
        default (0o666), `mode` is used instead of the old file's mode. The umask then applies to
        `mode`, but it removes no bit that the old file had.
        """
        old = os.stat(path)
        with contextlib.suppress(OSError):  # The user may not be in that group.
            os.chown(temporary, -1, old.st_gid)
        # `copystat` copies the ACL, which is an extended attribute. Errors are ignored, because not
        # every file system supports such attributes.
        with contextlib.suppress(OSError):
            shutil.copystat(path, temporary)
        # `copystat` has also copied the old file's times, so reset them to the present.
        os.utime(temporary)
        os.chmod(temporary, self._replacing_mode(mode, old.st_mode))

    def update_mode(self, path: str, mode: int) -> None:
        """Give a file that already has the right content the mode that `place` would."""
        old = os.stat(path).st_mode
        if (new := self._replacing_mode(mode & 0o777, old)) != old & 0o777:
            os.chmod(path, new)

    def _replacing_mode(self, mode: int, old_mode: int) -> int:
        """Return the mode of a file that replaces one with `old_mode`, as `_inherit` explains."""
        return old_mode & 0o777 if mode == 0o666 else mode & (~self._umask | old_mode)


def _move(staged: str, path: str, model: str, time_ns: int) -> bool:
    """Rename `staged` to `path`, with the group, mode and ACL of the file `model`.

    `model` was created beside `path`, so the kernel has applied that folder's rules to it. Return
    False if the file has to be copied instead, for example to another file system.
    """
    try:
        os.chown(staged, -1, os.stat(model).st_gid)
        drop_acl(staged)
        shutil.copystat(model, staged)
        if time_ns:
            os.utime(staged, ns=(time_ns, time_ns))
        os.replace(staged, path)
    except OSError:
        # The new mode may not allow reading.
        with contextlib.suppress(OSError):
            os.chmod(staged, 0o600)
        return False
    return True
