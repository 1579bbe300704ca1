"""Safely unpacks the tarball that holds a job's code.

The peer unpacks the tarball outside any sandbox, and the tarball may be malicious. This module
therefore guarantees three things. Nothing is written outside the target folder. `unpack` creates
only regular files and folders. The files together are no larger than the tarball.

Symbolic links are a separate step, `add_links`. It must be the peer's last write to the folder,
because a later one could be led outside.
"""

from __future__ import annotations

import io
import os
import shutil
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from grid.protocol.errors import RefusedError
from grid.storage import trees

READ_BYTES_MAX: Final = 16 << 10
"""The largest single read from the tarball, which is enough for the header of any path.

Without this limit, a forged header could stall the peer. `tarfile` reads as many bytes as a
header claims to have, and before Python 3.11.10 it takes quadratic time to parse them.
"""


class _BoundedReader(io.BufferedReader):
    """A file that raises ValueError for any read of more than `READ_BYTES_MAX` bytes."""

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or not 0 <= size <= READ_BYTES_MAX:
            # `unpack` puts "the job's archive is damaged: " before this.
            raise ValueError("a header is too long")
        return super().read(size)


def unpack(tarball: Path, folder: Path) -> bool:
    """Replace `folder` with the tarball's contents, keeping the files' modes and times.

    Return True if it has links. Raises RefusedError if the tarball is damaged or unsafe, and
    OSError if writing fails.
    """
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    has_links = False
    with _damage_refused():
        for source, member in members(tarball):
            _extract(source, member, below(folder, member.name))
            has_links |= member.issym()
    return has_links


def add_links(tarball: Path, folder: Path) -> None:
    """Create the tarball's symbolic links whose names are free. Raises as `unpack` does."""
    for _, member in members(tarball):
        if member.issym():
            name = below(folder, member.name).relative_to(folder)
            # A dependency's file may have taken the place of the link or of its folder.
            with (
                suppress(FileExistsError, FileNotFoundError, NotADirectoryError),
                _damage_refused(),
                trees.opened(folder, str(name.parent)) as parent,
            ):
                os.symlink(member.linkname, name.name, dir_fd=parent)


@contextmanager
def _damage_refused() -> Iterator[None]:
    try:
        yield
    except (tarfile.TarError, ValueError, OverflowError, IndexError, RecursionError) as error:
        raise RefusedError(
            f"the job's archive is damaged: {error!s:.200}. Submit the job again"
        ) from None


def members(tarball: Path) -> Iterator[tuple[_BoundedReader, tarfile.TarInfo]]:
    """Yield each entry of the tarball, after the open tarball. Raises as `unpack` does."""
    with (
        _damage_refused(),
        _BoundedReader(io.FileIO(tarball)) as source,
        tarfile.open(fileobj=source, mode="r:") as tar,
    ):
        for member in tar:
            # Sparse files, global pax headers and false sizes could each expand a small tarball
            # into a large amount of data.
            if (
                member.issparse()
                or tar.pax_headers
                or not 0 <= member.size <= tar.offset - member.offset_data
            ):
                raise RefusedError(
                    f"the job's archive has a sparse or malformed entry: {member.name!r}. "
                    "Submit the job again, and report a bug of peergrid if this recurs"
                )
            yield source, member


def below(folder: Path, name: str) -> Path:
    """Return `folder / name` for an untrusted name. Raises RefusedError if it leaves `folder`."""
    if name.startswith("/") or ".." in name.split("/"):
        raise RefusedError(
            f"the job's archive has a path that leads out of its folder: {name!r}. "
            "If peergrid packed this job, report that as a bug"
        )
    return folder / name


def _extract(source: _BoundedReader, member: tarfile.TarInfo, path: Path) -> None:
    if member.isdir():
        path.mkdir(parents=True, exist_ok=True)
    elif member.issym():
        path.parent.mkdir(parents=True, exist_ok=True)
    elif member.isreg():
        path.parent.mkdir(parents=True, exist_ok=True)
        source.seek(member.offset_data)
        with path.open("xb") as target:
            while left := member.size - target.tell():
                if not target.write(source.read(min(left, READ_BYTES_MAX))):
                    raise ValueError(f"the data ends in the middle of {member.name!r}")
        path.chmod(member.mode & 0o777)
        os.utime(path, (member.mtime, member.mtime))
