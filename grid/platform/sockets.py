"""Provides two helpers for Unix sockets, which connect the grid's processes on one machine.

`short_address` works around the length limit of addresses. `peer_uid` finds the user at the other
end of a connection.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections.abc import Iterator
from typing import Final, Protocol, TypeAlias

from grid.platform.features import HAS_PROC, optional

ADDRESS_BYTES_MAX: Final = 100
"""The longest path that is used directly as an address. The system's limit is 108 bytes on Linux
and 104 on macOS, including the final zero.
"""
_CREDENTIALS: Final = struct.Struct("iII")

StrPath: TypeAlias = str | os.PathLike[str]


class Connected(Protocol):
    """A connected socket of the standard library or of trio."""

    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...


@contextlib.contextmanager
def short_address(folder: StrPath, name: str) -> Iterator[str]:
    """Yield an address for the socket `name` in `folder`.

    The address fits the system's length limit, however long the folder's path is. It can be used to
    bind or connect, and is valid only inside the `with` block. Raises OSError.
    """
    path = os.path.join(folder, name)
    if len(os.fsencode(path)) <= ADDRESS_BYTES_MAX:
        yield path
    elif HAS_PROC:
        fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{fd}/{name}"
        finally:
            os.close(fd)
    else:
        import tempfile

        # We use /tmp because the path in TMPDIR may be too long as well.
        with tempfile.TemporaryDirectory(prefix="grid-", dir="/tmp") as short:
            os.symlink(os.path.abspath(folder), f"{short}/link")
            yield f"{short}/link/{name}"


def peer_uid(connection: Connected) -> int | None:
    """Return the user id of the process at the other end, or None if the system doesn't tell."""
    option = optional(socket, "SO_PEERCRED")
    if option is None:
        return None
    _pid, uid, _gid = _CREDENTIALS.unpack(
        connection.getsockopt(socket.SOL_SOCKET, option, _CREDENTIALS.size)
    )
    return int(uid)
