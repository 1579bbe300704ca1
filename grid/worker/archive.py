"""Lays out a job's archive, which may be hostile.

No name leads out of the folder, no link or device is made, and the files hold no more bytes than
the archive.
"""

from __future__ import annotations

import io
import os
import shutil
import tarfile
from pathlib import Path
from typing import Final

from grid.protocol.errors import RefusedError

READ_BYTES_MAX: Final = 16 << 10
"""At once: enough for the header of any path. tarfile reads as much as a header says it is long,
and before Python 3.11.10 takes quadratic time to parse that.
"""


class _BoundedReader(io.BufferedReader):
    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or not 0 <= size <= READ_BYTES_MAX:
            raise ValueError("a header is too long")
        return super().read(size)


def unpack(archive: Path, folder: Path) -> None:
    """Lay the archive out, with modes and times. Raises RefusedError, OSError."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    try:
        with (
            _BoundedReader(io.FileIO(archive)) as source,
            tarfile.open(fileobj=source, mode="r:") as tar,
        ):
            for member in tar:
                # Like compression, each of these would make much of few bytes.
                if (
                    member.issparse()
                    or tar.pax_headers
                    or not 0 <= member.size <= tar.offset - member.offset_data
                ):
                    raise RefusedError(
                        f"the job's archive has a file that is not stored plainly: {member.name!r}"
                    )
                _extract(source, member, below(folder, member.name))
    except (tarfile.TarError, ValueError, OverflowError, IndexError, RecursionError) as error:
        raise RefusedError(f"the job's archive is damaged: {error!s:.200}") from None


def below(folder: Path, name: str) -> Path:
    """Return the path of a name from another machine. Raises RefusedError if it leads outside."""
    if name.startswith("/") or ".." in name.split("/"):
        raise RefusedError(f"the job's archive has a path that leads out of it: {name!r}")
    return folder / name


def _extract(source: _BoundedReader, member: tarfile.TarInfo, path: Path) -> None:
    if member.isdir():
        path.mkdir(parents=True, exist_ok=True)
    elif member.isreg():
        path.parent.mkdir(parents=True, exist_ok=True)
        source.seek(member.offset_data)
        with path.open("xb") as target:
            while left := member.size - target.tell():
                if not target.write(source.read(min(left, READ_BYTES_MAX))):
                    raise ValueError(f"it ends within {member.name!r}")
        path.chmod(member.mode & 0o777)
        os.utime(path, (member.mtime, member.mtime))
