"""The job's archive: a snapshot of the user's folders as they will be on each peer.

Its root is the folder above the script's, the user's working folder and everything that is packed:
so relative paths and the folders' own names are the same on each peer as at home. Files keep their
modes and times, links are followed. The same files give the same archive, byte for byte.
"""

from __future__ import annotations

import os
import tarfile
from collections.abc import Iterable, Mapping
from pathlib import Path

from grid.ipc.errors import PackError
from grid.ipc.patterns import RECOVERY_KEY

BYTES_MAX = 64 << 20
"""What every peer unpacks before its first task. More is data, which travels as inputs."""


class FolderSnapshot:
    """The files and folders of a job."""

    def __init__(
        self,
        folders: Iterable[Path],
        files: Iterable[Path],
        empty: Iterable[Path],
        left: list[str],
        unsent: Iterable[str] = (),
    ) -> None:
        """folders: keep their places towards each other; the working folder comes first.

        empty: folders that are made, whatever is in them.
        """
        folders = [*folders]
        self._root = Path(os.path.commonpath(folders)).parent
        self.files = {*files}
        self.left = left
        """Folders that are left out though the script may read them, relative to the working
        folder.
        """
        self.unsent = [*unsent]
        """Absolute paths of what else lies in these folders."""
        self._folders = {folders[0], *empty}

    def name(self, path: Path) -> str:
        """Return the path in the archive of an absolute path."""
        return "" if path == self._root else path.relative_to(self._root).as_posix()

    def write(self, path: Path) -> None:
        """Write the archive. Raises PackError."""
        folders = [self.name(folder) for folder in sorted(self._folders - {self._root})]
        try:
            write(path, folders, {self.name(file): file for file in sorted(self.files)})
        except OSError as error:
            raise PackError(f"{error.filename or path} can't be packed: {error.strerror}") from None


def refuse_key(fd: int, path: str | Path) -> None:
    """Raise PackError if an open file is a recovery key: every member can read what a job
    brings.
    """
    if os.pread(fd, len(RECOVERY_KEY), 0) == RECOVERY_KEY.encode():
        message = f"{path} would be sent with the job, but it is a recovery key: whoever has it is an admin of the grid"
        raise PackError(message, "move it off this machine, or at least out of this folder")


def write(path: Path, folders: Iterable[str], files: Mapping[str, Path]) -> None:
    with tarfile.open(path, "w", format=tarfile.PAX_FORMAT) as archive:
        for name in folders:
            info = tarfile.TarInfo(name)
            info.type, info.mode = tarfile.DIRTYPE, 0o755
            archive.addfile(info)
        for name, source in files.items():
            with source.open("rb") as file:
                refuse_key(file.fileno(), source)
                status = os.fstat(file.fileno())
                info = tarfile.TarInfo(name)
                info.size = status.st_size
                info.mode = status.st_mode & 0o777
                info.mtime = status.st_mtime
                archive.addfile(info, file)


def fit(sizes: Mapping[str, int], room: int) -> tuple[list[str], int]:
    taken = []
    for name in sorted(sizes, key=lambda name: (sizes[name], name)):
        if sizes[name] > room:
            break
        taken.append(name)
        room -= sizes[name]
    return taken, room
