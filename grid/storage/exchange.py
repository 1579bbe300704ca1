"""Passes files safely between a job's processes and the peer on the same machine.

Large data is passed as files in one shared folder. The job is not trusted, and can change anything
in that folder at any moment. It could, for example, replace a file with a symbolic link just after
the peer has checked the file. The peer therefore works in a private folder, and files move between
the two folders by `rename`, which neither follows a link nor opens the file.

- When a process names a file by its path, only the last part of the path is used.
- A file is checked after it has moved to the private folder, and must be a regular file.
- The process that wrote a file may still have it open, and may truncate or change it. The peer must
  therefore never map such a file into memory: reading a mapping beyond the file's new end would
  kill the peer with SIGBUS. To store a file from a sandboxed job, the peer must store a copy, which
  the job can't change. A file lease can't prove that no descriptor is left, because it misses those
  opened with `O_PATH`.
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
"""The maximum number of files that one call of `remove_folder` deletes. The limit exists because
the call blocks the peer. Any remaining files are deleted when the job's folder is removed.
"""


class Exchange:
    """The pair of folders through which one job passes files.

    `folder` is shared with the job's processes. `private` belongs to the peer and must be on the
    same file system. `hostile` is true if the processes run in a sandbox and must be assumed to be
    malicious.
    """

    def __init__(self, folder: Path, private: Path, *, hostile: bool = False) -> None:
        self.folder = folder
        self.hostile = hostile
        self._private = private
        self._numbers = itertools.count()

    def take(self, path: str) -> Path:
        """Move a process's file into the private folder, and return its new path.

        Raises OSError.
        """
        with self._opened() as folder:
            return self.take_from(folder, name_of(path))

    def take_from(self, folder: int, name: str) -> Path:
        """Move the file `name` from the open folder `folder` into the private folder, and return
        its new path.

        Raises OSError. If the file is not a regular file, it is moved back first.
        """
        private_path = self.private_path()
        os.rename(name, private_path, src_dir_fd=folder)
        if not stat.S_ISREG(os.lstat(private_path).st_mode):
            os.rename(private_path, name, dst_dir_fd=folder)
            raise OSError(errno.EINVAL, "not a regular file", name)
        return private_path

    @contextmanager
    def taking(self, path: str) -> Iterator[Path]:
        """Move a process's file into the private folder for the duration of a `with` block.

        If the file still exists when the block ends, it is moved back. Raises OSError.
        """
        private_path = self.take(path)
        try:
            yield private_path
        finally:
            with suppress(OSError):
                self.give(private_path, path)

    def link(self, path: str) -> Path:
        """Return a new hard link to a file in the private folder, which a process may read but not
        change. Raises OSError.
        """
        link = self.private_path()
        os.link(self._private / name_of(path), link, follow_symlinks=False)
        return link

    def private_path(self) -> Path:
        """Return an unused path in the private folder."""
        return self._private / f"file-{next(self._numbers)}"

    def give(self, file: Path, path: str) -> Path:
        """Move `file` into the shared folder, and return its new path. The last part of `path`
        becomes its name.

        The job can then change the file, so the file must have no other hard links. If the move
        fails, the file is deleted and OSError is raised.
        """
        try:
            with self._opened() as folder:
                os.rename(file, name_of(path), dst_dir_fd=folder)
        except OSError:
            file.unlink(missing_ok=True)
            raise
        return self.folder / name_of(path)

    def open(self, path: str) -> FileIO:
        """Open a file in the shared folder for reading, without moving it. Raises OSError."""
        with self._opened() as folder:
            return trees.open_file(folder, name_of(path))

    def names(self) -> list[str]:
        """Return the sorted names in the shared folder, or an empty list if it cannot be read."""
        with suppress(OSError), self._opened() as folder:
            return sorted(os.listdir(folder))
        return []

    def remove_folder(self, name: str) -> None:
        """Remove a subfolder of the shared folder and the files directly in it, ignoring errors."""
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
    """Return the last part of a path. Raises OSError unless it is a printable ASCII file name."""
    name = os.path.basename(path)
    if name in ("", ".", "..") or not (name.isascii() and name.isprintable()):
        raise OSError(
            errno.EINVAL, "the path does not end in a printable ASCII file name", ascii(path[:200])
        )
    return name
