"""Gets the blobs that an actor's calls refer to onto the job's replicas.

A lost result can be computed again, but a call that an actor has received can't be made again. An
event about an actor therefore enters the log only when its blobs would outlive the leader. The
recorder holds back all later events meanwhile. The actor and its callers don't wait.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from grid.protocol.job import Stored
from grid.storage import payload as payloads
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager

COPY_S: Final = 60.0
COPY_BYTES_PER_S: Final = 1e6
"""Copying may take `COPY_S` + size / `COPY_BYTES_PER_S`. The rate is that of poor Wi-Fi."""
AGAIN_S: Final = 1.0
"""The interval at which the current replicas are looked up while a copy is awaited."""


async def keep(copies: CopyManager, replica: Replica, blobs: dict[bytes, int]) -> bool:
    """Copy `blobs` here, and to a majority of the replicas. Return False if one of them is lost.

    If the replicas can't take the blobs in time, the job goes on with the copies that exist.
    """
    for blob, size in blobs.items():
        try:
            body = await copies.fetch(Stored(blob, size, 0, min(size, 1), ()))
        except (OSError, StoreFull):
            return False
        if body is None:
            return False
        payloads.release(body)
        copies.add(blob, size, vital=True)
    with trio.move_on_after(COPY_S + sum(blobs.values()) / COPY_BYTES_PER_S):
        while not await copies.durable(blobs, replica.voters, AGAIN_S):
            pass
    return True
