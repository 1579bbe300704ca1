"""Records which files are stubs, whose content has not been fetched yet.

A stub is a sparse file with the size, mode and modification time of the real file, so it can be
listed, renamed and removed like that file, and takes no space. Reading it would return zeros. One
may therefore exist only where every process that can open it is watched by
`grid.platform.open_filter`, which pauses the call until the peer has filled the file
(`grid.storage.filling`).

Nothing in a file says that it is a stub, because programs copy whatever they can see. `cp -a` and
`shutil.copystat` copy extended attributes, for example, and a new file often gets the inode number
of one that was just removed. A stub is instead identified by its file handle (see
name_to_handle_at(2)). The kernel chooses the handle. It follows the file through renames and hard
links, and no later file gets the same one.

All processes of a job on one machine share a `Table` of these handles. The table is a folder beside
the job's files, with one symbolic link for each stub. The link's name is the handle, and its target
is the stub's `Content` as text. Each change of the table is thus atomic, and no process has to keep
the table in memory.

A worker may see the job's files through an overlayfs mount, with a lower layer that all workers
share, and an upper layer of its own. The table has the handles of the files in those layers, and
not those of the mount. A file that is seen through the mount is recognized by its other device
number. `overlays.py` finds the layer's file for it.
"""

from __future__ import annotations

import contextlib
import os
import stat
import struct
import zlib
from collections.abc import Iterator
from os import lstat  # This is the function without the grid's patches.
from typing import Final, NamedTuple

from grid.platform.features import c_function
from grid.platform.files import path_of
from grid.platform.overlays import Overlays

_CONTENT: Final = struct.Struct("=32sQQI")
"""The fields of a `Content`. In hex, they are the target of a link in the table."""
_HANDLE_BYTES_MAX: Final = 100
_HANDLE: Final = struct.Struct(f"=Ii{_HANDLE_BYTES_MAX}s")
"""The kernel's `struct file_handle`: the handle's size, its type and its bytes."""
_AT_FDCWD, _AT_EMPTY_PATH = -100, 0x1000
_FILE_SYSTEMS: Final = {
    0xEF53: "ext4",
    0x58465342: "XFS",
    0x9123683E: "Btrfs",
    0x2FC12FC1: "ZFS",
    0xF2F52010: "F2FS",
    0x01021994: "tmpfs",
    0x6969: "NFS",
}
"""The file systems whose handles are lasting and unique, by the type that statfs(2) reports. Others
have no handles, or may give a file a new one, as FUSE and FAT do.
"""


class Content(NamedTuple):
    """The place of a file's content: it begins at `offset` in a blob of `blob_size` bytes."""

    blob: bytes
    blob_size: int
    offset: int = 0
    origin: int = 0
    """For an input file, the checksum of its first name (`origin_of`), which reveals a rename."""


def origin_of(name: str) -> int:
    """Return a checksum of an input file's name."""
    return zlib.crc32(os.fsencode(name))


def can_exist_in(folder: os.PathLike[str]) -> bool:
    """Return True if the files in this folder have handles that can identify stubs."""
    import ctypes

    statfs = c_function("statfs")
    # This buffer is larger than `struct statfs`, whose first field is the file system's type.
    statfs_result = (ctypes.c_long * 32)()
    if (
        statfs is None
        or statfs(os.fsencode(folder), statfs_result)
        or statfs_result[0] not in _FILE_SYSTEMS
    ):
        return False
    try:
        return bool(_handle(os.fspath(folder)))
    except OSError:
        return False


def _real_path(file: int | str) -> str:
    return path_of(file) if isinstance(file, int) else os.path.realpath(file)


def _handle(file: int | str) -> str:
    """Return the handle of an open file or a path, in hex. No link is followed. Raises OSError."""
    import ctypes

    buffer = ctypes.create_string_buffer(_HANDLE.pack(_HANDLE_BYTES_MAX, 0, b""))
    if isinstance(file, int):
        folder = file
        name = b""
        flags = _AT_EMPTY_PATH
    else:
        folder = _AT_FDCWD
        name = os.fsencode(file)
        flags = 0
    mount = ctypes.byref(ctypes.c_int())
    if c_function("name_to_handle_at")(folder, name, buffer, mount, flags):
        raise OSError(error := ctypes.get_errno(), os.strerror(error), file)
    size, _, handle = _HANDLE.unpack_from(buffer)
    return str(handle[:size].hex())


class Table:
    """The stubs of one job on this machine. All methods raise OSError.

    `folder` must be on the same file system as the stubs, and no job may be able to replace it. The
    job can write into it, so the peer must check a `Content` before relying on it.
    """

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self._device = os.stat(folder).st_dev
        self.overlays = Overlays(os.path.realpath(os.path.dirname(folder)), self._mark_copy)

    def content_of(self, file: int | str) -> Content | None:
        """Return the content for which an open file or a path stands, or None for another file."""
        try:
            return Content(*_CONTENT.unpack(bytes.fromhex(os.readlink(self._entry(file)))))
        except (FileNotFoundError, NotADirectoryError, ValueError, struct.error):
            return None

    def mark(self, file: int, content: Content, size: int) -> None:
        """Turn an empty file, which is open for writing, into a stub."""
        os.symlink(_CONTENT.pack(*content).hex(), self._entry(file))
        os.ftruncate(file, size)

    def unmark(self, file: int | str) -> None:
        """Turn a stub into an ordinary file. Do nothing for any other file."""
        with contextlib.suppress(FileNotFoundError):
            self.adopt(file)
            os.unlink(self._entry(file))

    def adopt(self, file: int | str) -> None:
        """Give a stub in an overlay an entry of its own, by copying it into the upper layer.

        Until then it uses the entry of the lower stub. Removing that entry would make the stub's
        zeros look like content to all other workers. Files outside overlays are left alone.
        """
        if os.stat(file).st_dev != self._device:
            self.overlays.adopt(_real_path(file))

    def _mark_copy(self, source: str, copy: str) -> None:
        """Make `copy` a stub too if `source` is one. `Overlays` calls this for its copies."""
        with contextlib.suppress(FileNotFoundError):
            os.link(self._entry(source), self._entry(copy), follow_symlinks=False)

    def create(
        self, path: str, content: Content, size: int, mode: int, time_ns: int | None = None
    ) -> None:
        """Create a stub with these permissions and time at an unused path."""
        with _creating(path, mode, time_ns) as file:
            self.mark(file, content, size)

    def copy(self, source: str, path: str) -> None:
        """Create a second stub for the content of the stub `source`."""
        status = os.lstat(source)
        with _creating(path, stat.S_IMODE(status.st_mode), status.st_mtime_ns) as file:
            # The two entries share an inode, so that a worker's copies cost the table no space.
            os.link(self._entry(source), self._entry(file), follow_symlinks=False)
            os.ftruncate(file, status.st_size)

    def _entry(self, file: int | str) -> str:
        """Return the path of the link in the table that the file has if it is a stub.

        Raises FileNotFoundError unless the file is a regular one.
        """
        status = os.fstat(file) if isinstance(file, int) else lstat(file)
        if not stat.S_ISREG(status.st_mode):
            raise FileNotFoundError(file)
        if status.st_dev != self._device:
            file = self.overlays.underlying(_real_path(file))
        return f"{self.folder}/{_handle(file)}"


@contextlib.contextmanager
def _creating(path: str, mode: int, time_ns: int | None) -> Iterator[int]:
    """Yield the descriptor of a new file, which then gets this mode and time."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        yield file
        os.fchmod(file, mode)
        if time_ns is not None:
            os.utime(file, ns=(time_ns, time_ns))
    finally:
        os.close(file)
