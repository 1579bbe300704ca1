"""Puts a job's input files into its input folder, as copies, links or stubs.

A pack is a stored file that holds the contents of one or more input files, one after the other.
A stub is a sparse placeholder of the right size, which `fill` gives its content when a process
opens it (see `grid.platform.stubs`). Every function here blocks.

- The job may be able to write to the folder. No symbolic link is followed on the way to a file, so
  the job cannot redirect a write to another place.
- While a process may look for a file, it gets its final name only once it is complete.
- On file systems that support it, a copy shares disk blocks with the pack until it is changed.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

from grid.ipc import patterns
from grid.platform import stubs
from grid.platform.files import copy_range
from grid.storage.blobs.disk import CREATE_FLAGS, FILE_MODE
from grid.storage.blobs.manifest import InputFile
from grid.storage.trees import FOLDER_FLAGS

_numbers = count(1)


class Extractor:
    """Writes input files below `folder`, which must exist.

    An instance may be used by only one thread, and must be closed after use.
    """

    def __init__(self, folder: Path) -> None:
        self._root = os.open(folder, FOLDER_FLAGS)
        # The folder of the latest file stays open, because the next file is often in it too.
        self._parent_name = ""
        self._parent = os.dup(self._root)

    def close(self) -> None:
        """Close the file descriptors of the open folders."""
        os.close(self._parent)
        os.close(self._root)

    def extract(self, source: Path, *files: InputFile, is_watched: bool = True) -> None:
        """Copy input files out of the pack at `source`. Raises OSError.

        `is_watched` is false if no process looks for them yet. They then need no temporary names,
        which halves the time.
        """
        with source.open("rb", buffering=0) as pack:
            for file in files:
                write = partial(copy_range, pack.fileno(), offset=file.offset, length=file.size)
                if is_watched:
                    with self._replacing(file) as temp:
                        _create(self._root, temp, file, write)
                else:
                    name = self.remove(file)
                    _create(self._parent, name, file, write)

    def defer(self, file: InputFile, pack_size: int, table: stubs.Table) -> None:
        """Make an input file a stub. Raises OSError."""
        content = stubs.Content(file.pack, pack_size, file.offset, stubs.origin_of(file.name))
        with self._replacing(file) as temp:
            _create(self._root, temp, file, lambda target: table.mark(target, content, file.size))

    def remove(self, file: InputFile) -> str:
        """Delete an input file if it exists, and return its base name. Raises OSError."""
        name = self._open_parent(file.name)
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=self._parent)
        return name

    def link(self, source: Path, file: InputFile) -> None:
        """Make an input file a hard link to the pack at `source`. Raises OSError."""
        with self._replacing(file) as temp:
            os.link(source, temp, dst_dir_fd=self._root)

    @contextmanager
    def _replacing(self, file: InputFile) -> Iterator[str]:
        """Yield a temporary name in the root folder, which then gets the file's name."""
        name = self._open_parent(file.name)
        temp = f".grid-{next(_numbers)}.tmp"
        try:
            yield temp
            os.replace(temp, name, src_dir_fd=self._root, dst_dir_fd=self._parent)
        except BaseException:
            with suppress(OSError):
                os.unlink(temp, dir_fd=self._root)
            raise

    def _open_parent(self, name: str) -> str:
        """Create and open the parent folder of the file `name`, and return the file's base name."""
        folder, _, base_name = name.rpartition("/")
        if folder != self._parent_name:
            folder_fd = os.dup(self._root)
            try:
                for part in folder.split("/") if folder else ():
                    folder_fd = _open_subfolder(folder_fd, part)
            except BaseException:
                os.close(folder_fd)
                raise
            os.close(self._parent)
            self._parent = folder_fd
            self._parent_name = folder
        return base_name


def _create(folder: int, name: str, file: InputFile, write: Callable[[int], None]) -> None:
    """Create a file in an open folder, `write` to it, and give it the mode and time of `file`."""
    target = os.open(name, CREATE_FLAGS | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600, dir_fd=folder)
    try:
        write(target)
        os.fchmod(target, mode_of(file))
        os.utime(target, ns=(time_of(file),) * 2)
    except OSError:
        os.unlink(name, dir_fd=folder)
        raise
    finally:
        os.close(target)


def mode_of(file: InputFile) -> int:
    """Return the permissions of an extracted file.

    A file in the job's folder shows the user's permissions, because the job's processes may share
    it, or move it there. Other names that begin with "@/" or `STDLIB` have no place in that folder,
    as with an input that was given by an absolute path. Such a file is read-only, since a change to
    it would be lost.
    """
    has_place = file.name.startswith(patterns.COMMAND_FILES)
    if file.name.startswith(("@/", patterns.STDLIB)) and not has_place:
        return FILE_MODE | file.mode & 0o111
    return file.mode | stat.S_IRUSR | stat.S_IWUSR


def time_of(file: InputFile) -> int:
    """Return the modification time of an extracted file in nanoseconds."""
    seconds, part = divmod(file.changed_s, 1)
    return int(seconds) * 10**9 + int(part * 1e9)


def fill(path: Path, source: Path, table: stubs.Table) -> None:
    """Give a stub its content from the blob at `source`, and keep its inode, mode and time.

    Do nothing if the file is not a stub. No job may be able to replace `path`. Raises OSError.
    """
    status = path.stat()
    with ExitStack() as undo:
        if not status.st_mode & stat.S_IWUSR:
            path.chmod(status.st_mode | stat.S_IWUSR)
            undo.callback(path.chmod, status.st_mode)
        undo.callback(os.close, target := os.open(path, os.O_WRONLY | os.O_CLOEXEC))
        if (content := table.content_of(target)) is not None:
            try:
                with source.open("rb", buffering=0) as blob:
                    copy_range(blob.fileno(), target, content.offset, status.st_size)
            finally:
                os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
            table.unmark(target)


def _open_subfolder(folder: int, part: str) -> int:
    """Open the subfolder `part` of an open folder, and create it first if it is missing.

    On success, the descriptor `folder` is closed and the subfolder's descriptor is returned.
    """
    with suppress(FileExistsError):
        os.mkdir(part, 0o755, dir_fd=folder)
    inner = os.open(part, FOLDER_FLAGS, dir_fd=folder)
    os.close(folder)
    return inner
