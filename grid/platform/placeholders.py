"""The format of placeholders, which are files whose content has not been fetched yet.

A placeholder is a sparse file with the size, mode and modification time of the real file, so it can
be listed, renamed and removed like that file, and takes no space. An extended attribute says where
in which blob its content lies. The attribute follows the file through renames and hard links.

Reading a placeholder would return zeros. One may therefore exist only where every process that can
open it is watched by `grid.platform.open_filter`, which pauses the call until the peer has filled
the file (`grid.storage.filling`).
"""

from __future__ import annotations

import os
import struct
import zlib
from typing import Final, NamedTuple

ATTRIBUTE: Final = "user.peergrid"
_VALUE: Final = struct.Struct("=32sQQIQ")
"""The fields of `Content`, and then the file's inode. Programs such as `shutil.copystat` copy
extended attributes, and the inode keeps them from turning another file into a placeholder.
"""


class Content(NamedTuple):
    """The place of a file's content: it begins at `offset` in a blob of `blob_size` bytes."""

    blob: bytes
    blob_size: int
    offset: int = 0
    origin: int = 0
    """The `origin_of` an input file, which shows whether the file still has its own name."""


def origin_of(name: str) -> int:
    """Return a checksum of an input file's name. The name itself would not fit into the inode."""
    return zlib.crc32(os.fsencode(name))


def mark(file: int, content: Content, size: int) -> None:
    """Turn an empty file, which is open for writing, into a placeholder. Raises OSError."""
    os.setxattr(file, ATTRIBUTE, _VALUE.pack(*content, os.fstat(file).st_ino))
    os.ftruncate(file, size)


def unmark(file: int | str) -> None:
    """Turn a placeholder into an ordinary file, once it has its content. Raises OSError."""
    os.removexattr(file, ATTRIBUTE)


def create(path: str, content: Content, size: int, mode: int, time_ns: int | None = None) -> None:
    """Create a placeholder with these permissions and time at an unused path. Raises OSError."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        mark(file, content, size)
        os.fchmod(file, mode)
        if time_ns is not None:
            os.utime(file, ns=(time_ns, time_ns))
    finally:
        os.close(file)


def can_exist_in(folder: os.PathLike[str]) -> bool:
    """Return True if a folder's file system has extended attributes."""
    try:
        os.setxattr(folder, ATTRIBUTE, bytes(_VALUE.size))
    except (OSError, AttributeError):
        return False
    return True


def content_of(file: int | str) -> Content | None:
    """Return the content for which an open file or a path stands, or None for any other file."""
    try:
        *content, inode = _VALUE.unpack(os.getxattr(file, ATTRIBUTE))
        return Content(*content) if inode == os.stat(file).st_ino else None
    # Python has no `getxattr` on macOS, where placeholders are never made.
    except (OSError, AttributeError, struct.error):
        return None
