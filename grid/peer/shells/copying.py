"""Copies bytes between two connections, in both directions, as fast as each receiver takes them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

import trio

from grid.transport.streams import CHUNK_BYTES, Stream

End: TypeAlias = trio.SocketStream | Stream
BROKEN: Final = trio.BrokenResourceError, trio.ClosedResourceError


async def copy_both_ways(
    user: End, job: End, count: Callable[[int, bool], None] = lambda size, is_input: None
) -> bool:
    """Copy until both sides have finished sending, and return False if one broke off instead.

    The end of one direction is passed on, and the other goes on. `count` gets the size of each
    piece, and whether it comes from the user.
    """

    async def copy(source: End, target: End) -> None:
        while True:
            try:
                data = await source.receive_some(CHUNK_BYTES)
            except BROKEN:
                nursery.cancel_scope.cancel()
                return
            count(len(data), source is user)
            try:
                await (target.send_all(data) if data else target.send_eof())
            except BROKEN:
                # The target's last words, such as an exit status, may have yet to be copied.
                return
            if not data:
                return

    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy, user, job)
        nursery.start_soon(copy, job, user)
    return not nursery.cancel_scope.cancel_called
