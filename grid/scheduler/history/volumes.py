"""Reads a job's volumes, which are the blobs that hold its compacted history.

A volume comes from this machine's store, or else from another peer.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING

from grid.protocol.errors import in_one_line
from grid.protocol.job import Stored
from grid.replication.state.history import Volume
from grid.storage import payload as payloads
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.storage.copies import CopyManager


async def read_volume(copies: CopyManager, volume: Volume) -> bytes | None:
    """Return a volume's bytes, or None if no machine offers it. Raises OSError."""
    try:
        body = await copies.fetch(Stored(volume.blob, volume.size, 0, volume.size))
    except StoreFull as error:
        raise OSError(errno.ENOSPC, in_one_line(error)) from error
    return None if body is None else payloads.read(body)
