"""Writes a job's tarball, which every machine unpacks before it runs the job's code.

A script's tarball is a snapshot of part of the user's disk. We find the deepest folder that
contains the script, the working folder and all packed files. That folder's parent is the tarball's
root. Relative paths and folder names are therefore the same on every machine as on the user's
machine.

Files keep their modes and modification times. Symbolic links are followed, except those of
`shared_links.py`. The same files always give the same tarball, byte for byte.
"""

from __future__ import annotations

import io
import os
import re
import shutil
import tarfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from grid.ipc.errors import PackError
from grid.ipc.patterns import RECOVERY_KEY
from grid.packing.terms import NamedFiles, Sizes
from grid.packing.versions import Version, Versions

BYTES_MAX = 64 << 20
"""The maximum total size of the files in a tarball. The limit exists because every machine must
unpack the tarball before its first task. Most data goes into packs instead (see `inputs.bulky`).
"""
_HEADER = re.compile(r"# /// script\r?\n(#.*\n)*?# ///\r?(?=\n|\Z)")
_URL = re.compile(r"""(?<=://)[^\s"']+""")


class FolderSnapshot:
    """The files and folders that go into a script's tarball."""

    def __init__(
        self,
        folders: Iterable[Path],
        files: Iterable[Path],
        empty: Iterable[Path],
        has_dependencies: bool = False,
    ) -> None:
        """Describe a tarball that contains `files`. All paths are absolute.

        The tarball's root lies above all the paths in `folders`. The first of those paths must be
        the working folder. The working folder and the folders in `empty` are created even if no
        packed file lies in them. If the job `has_dependencies`, the root is that of the whole disk,
        since the files that it will inherit may lie anywhere.
        """
        folders = [*folders]
        self.top = Path(os.path.commonpath(folders)).parent
        """The folder below which the job's own files lie."""
        self.root = Path("/") if has_dependencies else self.top
        self.files = {*files}
        self.substitutes: NamedFiles = {}
        """Maps names in the tarball to files that are packed under them, in place of any others."""
        self.folders = {folders[0], *empty}
        """The folders that have entries of their own in the tarball."""
        self.links: dict[str, str] = {}
        """The targets of the symbolic links that are packed as links, by the links' paths."""

    def name(self, path: Path) -> str:
        """Return the name that the absolute `path` has in the tarball."""
        return "" if path == self.root else path.relative_to(self.root).as_posix()

    def hide_header_urls(self, script: Path, staging: Path) -> None:
        """Pack the script without the URLs in its header, which may contain passwords.

        Only the submitter needs them, whereas every member can read the tarball.
        """
        # Latin-1 keeps every byte as it is.
        text = script.read_bytes().decode("latin-1") if script in self.files else ""
        header = _HEADER.search(text)
        if header and _URL.search(header[0]):
            copy = self.substitutes[self.name(script)] = staging / "script"
            hidden = text[: header.start()] + _URL.sub("...", header[0]) + text[header.end() :]
            copy.write_bytes(hidden.encode("latin-1"))
            shutil.copystat(script, copy)

    def write(self, path: Path) -> Versions:
        """Write the tarball to `path`, and return its files' versions. Raises PackError."""
        folders = [self.name(folder) for folder in sorted(self.folders - {self.root})]
        files = {self.name(file): file for file in sorted(self.files)}
        links = sorted((self.name(Path(link)), target) for link, target in self.links.items())
        try:
            return write(path, folders, files | self.substitutes, links)
        except OSError as error:
            raise PackError(
                f"{error.filename or path} can't be packed: {error.strerror}",
                "check that the file is readable, and that the disk has free space",
            ) from None


def first_bytes(path: str | Path, size: int) -> bytes:
    """Return the first bytes of a regular file, or b"" if there is none that can be read."""
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            return file.read(size)
    return b""


def refuse_key(fd: int, path: str | Path) -> None:
    """Raise PackError if the open file `fd` is a recovery key.

    A recovery key makes its holder an admin of the grid, and every member can read a job's files.
    """
    if os.pread(fd, len(RECOVERY_KEY), 0) == RECOVERY_KEY.encode():
        message = (
            f"{path} would be sent with the job, but it is a recovery key: "
            "anyone who has the key is an admin of the grid"
        )
        raise PackError(message, "move it off this machine, or at least out of this folder")


def write(
    path: Path, folders: Iterable[str], files: NamedFiles, links: Iterable[tuple[str, str]] = ()
) -> Versions:
    """Write a tar file at `path` with these empty folders, links and files, in the given order.

    `files` maps each name in the tarball to the file to read. Return the versions that were read.
    Raises OSError, or PackError if one of the files is a recovery key.
    """
    versions = {}
    with tarfile.open(path, "w", format=tarfile.PAX_FORMAT) as tarball:
        for name in folders:
            info = tarfile.TarInfo(name)
            info.type = tarfile.DIRTYPE
            info.mode = 0o755
            tarball.addfile(info)
        for name, target in links:
            info = tarfile.TarInfo(name)
            info.type = tarfile.SYMTYPE
            info.linkname = target
            tarball.addfile(info)
        for name, source in files.items():
            with source.open("rb") as file:
                refuse_key(file.fileno(), source)
                status = os.fstat(file.fileno())
                info = tarfile.TarInfo(name)
                data = file.read(status.st_size)
                versions[str(source)] = Version.of([data])
                info.size = len(data)
                info.mode = status.st_mode & 0o777
                info.mtime = status.st_mtime
                tarball.addfile(info, io.BytesIO(data))
    return versions


def fit(sizes: Sizes, room: int) -> tuple[list[str], int]:
    """Choose as many files as fit into `room` bytes, smallest first.

    `sizes` maps names to sizes. Return the chosen names and the number of bytes that remain.
    """
    taken = []
    for name in sorted(sizes, key=lambda name: (sizes[name], name)):
        if sizes[name] > room:
            break
        taken.append(name)
        room -= sizes[name]
    return taken, room


def sizes_of(paths: Iterable[str | Path]) -> Sizes:
    """Return the size of each file, by its path."""
    return {str(path): os.path.getsize(path) for path in paths}
