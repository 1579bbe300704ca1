"""Frames, the units that a connection between peers carries, and a bounded queue for them.

Each connection (`grid.transport.link`) has one queue of frames to send and one queue of received
messages. The constants below are the kinds of frame.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

import trio

from grid.transport.errors import PeerUnreachable
from grid.transport.limits import QUEUE_BYTES_MAX, URGENT_FRAMES_MAX, WRITE_BYTES_TARGET
from grid.transport.noise import Buffer

MESSAGE: Final = 1
"""A one-way message. Its id is 1 if it is urgent, and otherwise 0."""
REQUEST: Final = 2
REPLY: Final = 3
ERROR: Final = 4
CANCEL: Final = 5
"""The sender has stopped waiting for the answer to the request that has this frame's id."""
PING: Final = 6
"""A keepalive. Its id is 1 if the sender wants a permanent connection and will reconnect if the
connection breaks.
"""
BYE: Final = 7
"""The sender has finished sending. The receiver sends its queued frames and then its own `BYE`."""
DIAL_ME: Final = 8
"""Asks the receiver to open a connection for file transfers, because the sender can't connect to
the receiver.
"""
TWIN: Final = 9
"""A request that carries a warning: another process is using the same key as the receiver (see
`grid.transport.duplicates`).
"""
PATH_REQUEST: Final = 10
PATH_NOTE: Final = 11
"""A request and a one-way message about relays and direct paths (see
`grid.transport.paths.messages`). They are sent only to peers that have the feature "paths".
"""
MOVE: Final = 12
"""The sender's next batch of frames comes over another connection (see `Link.move`)."""
OPEN: Final = 13
DATA: Final = 14
CREDIT: Final = 15
CLOSE: Final = 16
"""These four belong to streams (see `grid.transport.streams`), which are opened only to peers that
have the feature "shells".
"""

FRAME_OVERHEAD_BYTES: Final = 64
"""The number of bytes that are added to each payload's size when the queue's size is computed.
Without it, the queue could hold any number of empty frames.
"""


class Frame(NamedTuple):
    kind: int
    id: int
    payload: Buffer


class FrameQueue:
    """A queue of frames that is bounded in bytes. It has many producers and one consumer."""

    def __init__(self) -> None:
        self._frames: deque[Frame] = deque()
        self._bytes = 0
        self._urgent = 0
        """The number of urgent frames, all of which are at the front of `_frames`."""
        self._room = trio.lowlevel.ParkingLot()
        """Producers wait here while the queue is full."""
        self._work = trio.lowlevel.ParkingLot()
        """The consumer waits here while the queue is empty."""
        self._closed: PeerUnreachable | None = None

    def __len__(self) -> int:
        return len(self._frames)

    @property
    def has_room(self) -> bool:
        """True if `put` would neither wait nor fail."""
        return self._closed is None and self._bytes < QUEUE_BYTES_MAX

    def holds(self, frame: Frame | None) -> bool:
        """Return whether this very frame is still queued."""
        return any(queued is frame for queued in self._frames)

    def force(self, frame: Frame) -> None:
        """Add a frame even if the queue is full. The transport uses this for its control frames."""
        self._frames.append(frame)
        self._bytes += len(frame.payload) + FRAME_OVERHEAD_BYTES
        self._work.unpark()

    def offer(self, frame: Frame) -> bool:
        """Add a frame and return True, or return False if the queue is full."""
        if self._bytes >= QUEUE_BYTES_MAX:
            return False
        self.force(frame)
        return True

    def offer_urgent(self, frame: Frame) -> bool:
        """Add a frame behind only the other urgent ones, or return False if those are too many."""
        if self._urgent >= URGENT_FRAMES_MAX:
            return False
        self.force(frame)
        self._frames.insert(self._urgent, self._frames.pop())
        self._urgent += 1
        return True

    async def put(self, frame: Frame) -> None:
        """Add a frame, waiting while the queue is full. Raises PeerUnreachable if the queue is
        closed.
        """
        while self._closed is None and not self.offer(frame):
            await self._room.park()
        if self._closed is not None:
            raise self._closed

    async def take(self) -> list[Frame]:
        """Wait for frames, and return a batch of about `WRITE_BYTES_TARGET` bytes at most.

        Return an empty list once the queue is closed and empty.
        """
        while not self._frames and self._closed is None:
            await self._work.park()
        batch: list[Frame] = []
        size = 0
        while self._frames and size < WRITE_BYTES_TARGET:
            batch.append(self._frames.popleft())
            size += len(batch[-1].payload) + FRAME_OVERHEAD_BYTES
        self._bytes -= size
        self._urgent = max(0, self._urgent - len(batch))
        self._room.unpark_all()
        return batch

    def close(self, why: PeerUnreachable) -> None:
        """Close the queue. Waiting and future calls of `put` raise `why`."""
        self._closed = why
        self._work.unpark_all()
        self._room.unpark_all()
