"""Copies a job's input files out of a pack into the job's input folder.

A pack is a stored file that holds the contents of one or more input files, one after the other.
`inputs.py` calls this module from a thread, because every function here blocks.

- The job may be able to write to the folder. No symbolic link is followed on the way to a file, so
  the job cannot redirect a write to another place.
- A file gets its final name only once it is complete and read-only.
- A task that runs as root can write even to a read-only file. If an input file were a hard link to
  the pack, such a task could corrupt the pack. Each file is therefore a copy. On file systems that
  support it, the copy shares disk blocks with the pack until the copy is changed.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from itertools import count
from pathlib import Path

from grid.platform.files import copy_some
from grid.storage.blobs.disk import FILE_MODE
from grid.storage.blobs.manifest import InputFile

_numbers = count(1)


class Extractor:
    """Writes input files below `folder`, which must exist.

    An instance may be used by only one thread, and must be closed after use.
    """

    def __init__(self, folder: Path) -> None:
        self._root = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._parent_name = ""
        self._parent = os.dup(self._root)

    def close(self) -> None:
        """Close the file descriptors of the open folders."""
        os.close(self._parent)
        os.close(self._root)

    def extract(self, source: int, file: InputFile) -> None:
        """Copy one input file out of a pack. `source` is the pack's open file descriptor.

        Raises OSError.
        """
        name = self._enter(file.name)
        temp = f".grid-{next(_numbers)}.tmp"
        try:
            self._copy(source, file, temp)
            os.replace(temp, name, src_dir_fd=self._root, dst_dir_fd=self._parent)
        except BaseException:
            with suppress(OSError):
                os.unlink(temp, dir_fd=self._root)
            raise

    def _enter(self, name: str) -> str:
        """Create and open the parent folder of the file `name`, and return the file's base name."""
        folder, _, last = name.rpartition("/")
        if folder != self._parent_name:
            opened = os.dup(self._root)
            try:
                for part in folder.split("/") if folder else ():
                    opened = _step(opened, part)
            except BaseException:
                os.close(opened)
                raise
            os.close(self._parent)
            self._parent, self._parent_name = opened, folder
        return last

    def _copy(self, source: int, file: InputFile, temp: str) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
        target = os.open(temp, flags, FILE_MODE | file.mode & 0o111, dir_fd=self._root)
        try:
            at, end = file.offset, file.offset + file.size
            while at < end:
                copied = copy_some(source, target, at, end - at)
                if not copied:
                    raise OSError(errno.EIO, f"the pack ends before input file {file.name}")
                at += copied
            if file.changed_s:
                os.utime(target, (file.changed_s, file.changed_s))
        finally:
            os.close(target)


def _step(folder: int, part: str) -> int:
    """Open the subfolder `part` of an open folder, and create it first if it is missing.

    On success, the descriptor `folder` is closed and the subfolder's descriptor is returned.
    """
    with suppress(FileExistsError):
        os.mkdir(part, 0o755, dir_fd=folder)
    inner = os.open(
        part, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder
    )
    os.close(folder)
    return inner
