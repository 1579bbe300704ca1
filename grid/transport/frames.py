"""What connections carry, and the bounded queues in which it waits: to be sent, or to be
handled.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

import trio

from grid.transport.errors import PeerUnreachable
from grid.transport.limits import QUEUE_BYTES_MAX, WRITE_BYTES_TARGET
from grid.transport.noise import Buffer

MESSAGE: Final = 1
REQUEST: Final = 2
REPLY: Final = 3
ERROR: Final = 4
CANCEL: Final = 5
"""The answer to the request with this id is no longer wanted."""
PING: Final = 6
"""Its id is 1 where the sender keeps the connection: it dials again when the connection breaks."""
BYE: Final = 7
"""The sender has said all. The other end says the rest, and then the same."""
DIAL_ME: Final = 8
"""A request: open a connection for blobs to me, as I can't open one to you."""
TWIN: Final = 9
"""A request: another process has your identity, and one of you must go. See
`grid.transport.twins`.
"""

FRAME_OVERHEAD_BYTES: Final = 64
"""What a queued frame costs besides its payload, so that empty messages count too."""


class Frame(NamedTuple):
    kind: int
    id: int
    payload: Buffer


class FrameQueue:
    """Many tasks put, one takes."""

    def __init__(self) -> None:
        self._frames: deque[Frame] = deque()
        self._bytes = 0
        self._room = trio.lowlevel.ParkingLot()
        self._work = trio.lowlevel.ParkingLot()
        self._closed: PeerUnreachable | None = None

    def __len__(self) -> int:
        return len(self._frames)

    def force(self, frame: Frame) -> None:
        """Queue regardless of the bound: for what the transport itself says."""
        self._frames.append(frame)
        self._bytes += len(frame.payload) + FRAME_OVERHEAD_BYTES
        self._work.unpark()

    def offer(self, frame: Frame) -> bool:
        """Queue unless full; never waits."""
        if self._bytes >= QUEUE_BYTES_MAX:
            return False
        self.force(frame)
        return True

    async def put(self, frame: Frame) -> None:
        """Queue a frame, waiting for room. Raises PeerUnreachable if the connection has ended."""
        while self._closed is None and not self.offer(frame):
            await self._room.park()
        if self._closed is not None:
            raise self._closed

    async def take(self) -> list[Frame]:
        """Return the next frames, as many as one write should carry; none if the queue is
        closed.
        """
        while not self._frames and self._closed is None:
            await self._work.park()
        taken: list[Frame] = []
        size = 0
        while self._frames and size < WRITE_BYTES_TARGET:
            taken.append(self._frames.popleft())
            size += len(taken[-1].payload) + FRAME_OVERHEAD_BYTES
        self._bytes -= size
        self._room.unpark_all()
        return taken

    def close(self, why: PeerUnreachable) -> None:
        """The connection has ended: whoever waits for room gets `why`."""
        self._closed = why
        self._work.unpark_all()
        self._room.unpark_all()
