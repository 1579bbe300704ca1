"""The one folder through which files pass between a job's processes and their peer.

The job can do anything in there, at any moment. So the peer works in a folder of its own, and files
cross by being renamed, which follows no link and opens nothing. Rules:
- of a path that a process names only the last part counts;
- a file is looked at after it has crossed, and must be a regular one;
- its writer may still have it open: it is never mapped, and what enters the blob store is a copy.
"""

from __future__ import annotations

import errno
import itertools
import os
import stat
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Final

from grid.storage import trees

REMOVED_MAX: Final = 1024
"""Of the files in one folder that are removed while the peer waits. The rest goes with the job."""


class Exchange:
    """folder: the processes'. private: the peer's, on the same disk. hostile: they are in a
    sandbox.
    """

    def __init__(self, folder: Path, private: Path, *, hostile: bool = False) -> None:
        self.folder = folder
        self.hostile = hostile
        self._private = private
        self._numbers = itertools.count()

    def take(self, path: str) -> Path:
        """Move a process's file to where only the peer can replace it. Raises OSError."""
        with self._opened() as folder:
            return self.take_from(folder, name_of(path))

    def take_from(self, folder: int, name: str) -> Path:
        """The same for a file in any open folder."""
        taken = self.private_path()
        os.rename(name, taken, src_dir_fd=folder)
        if not stat.S_ISREG(os.lstat(taken).st_mode):
            os.rename(taken, name, dst_dir_fd=folder)
            raise OSError(errno.EINVAL, "not a regular file", name)
        return taken

    @contextmanager
    def taking(self, path: str) -> Iterator[Path]:
        """Take a file for the block, and give it back if it is still there then. Raises OSError."""
        taken = self.take(path)
        try:
            yield taken
        finally:
            with suppress(OSError):
                self.give(taken, path)

    def private_path(self) -> Path:
        """Return a new path in the peer's folder."""
        return self._private / f"file-{next(self._numbers)}"

    def give(self, file: Path, path: str) -> Path:
        """Hand over a file that has no other name, or remove it. Return where it is. Raises
        OSError.
        """
        try:
            with self._opened() as folder:
                os.rename(file, name_of(path), dst_dir_fd=folder)
        except OSError:
            file.unlink(missing_ok=True)
            raise
        return self.folder / name_of(path)

    def open(self, path: str) -> FileIO:
        """Open a process's file for reading, where it lies. Raises OSError."""
        with self._opened() as folder:
            return trees.open_file(folder, name_of(path))

    def names(self) -> list[str]:
        """Return what is in the folder."""
        with suppress(OSError), self._opened() as folder:
            return sorted(os.listdir(folder))
        return []

    def remove_folder(self, name: str) -> None:
        """Remove a folder of files, if there is one."""
        with (
            suppress(OSError),
            self._opened() as folder,
            trees.opened(folder, name) as inner,
            os.scandir(inner) as entries,
        ):
            for entry in itertools.islice(entries, REMOVED_MAX):
                with suppress(OSError):
                    os.unlink(entry.name, dir_fd=inner)
            os.rmdir(name, dir_fd=folder)

    def _opened(self) -> AbstractContextManager[int]:
        return trees.opened(self.folder.parent, self.folder.name)


def name_of(path: str) -> str:
    """Return the last part of a path. Raises OSError if no file can have that name."""
    name = os.path.basename(path)
    if name in ("", ".", "..") or not (name.isascii() and name.isprintable()):
        raise OSError(errno.EINVAL, "not a file of the job", ascii(path[:200]))
    return name
