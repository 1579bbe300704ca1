"""Carries streams of bytes, with flow control, over a connection for blobs.

Terminals and forwarded ports need such a stream. They use the connection for blobs, so they get its
relays and its traversal of NATs, and no heartbeat or entry of a log ever waits behind them.

A stream has a number, which is the id of its frames. It is odd if the side that dialled the
connection has opened the stream, and even otherwise. For example:

    A: OPEN 1, with a request      B checks the request, and could refuse with CLOSE and an error.
    B: CREDIT 1, 64 KiB            The first credit accepts the stream. A answers with its own.
    A: DATA 1                      Each side sends only as many bytes as it has credit for.
    A: DATA 1, empty               A has finished sending, and still receives.
    B: CLOSE 1                     B is done with the stream. A still reads what has arrived.

A side gives credit only as its reader takes bytes. A stalled reader therefore costs at most
`WINDOW_BYTES_MAX`, and holds up no other stream. A stream ends with its connection.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Final

import trio

from grid.protocol import codec
from grid.transport.errors import ChannelClosed, PeerUnreachable, RemoteError
from grid.transport.frames import CLOSE, CREDIT, DATA, OPEN, Frame
from grid.transport.link import Link, remote_error

STREAMS_MAX: Final = 512
"""The number of open streams on one connection."""
WINDOW_BYTES_MIN: Final = 64 << 10
WINDOW_BYTES_MAX: Final = 2 << 20
"""A stream's window is the data that may be unread. It grows with what has been read, so that many
quiet streams reserve little memory. The maximum allows 40 MB/s at a round trip of 50 ms.
"""
CHUNK_BYTES: Final = 512 << 10
"""The largest frame. A keystroke on another stream waits for the one that is being written."""
URGENT_BYTES_MAX: Final = 16 << 10
"""A frame up to this size overtakes the queued blobs, and the data of other streams."""


class Stream:
    """One end of a stream. Its methods are those of `trio.abc.HalfCloseableStream`.

    One trio task may send while another receives. Both raise `trio.BrokenResourceError` once the
    stream is gone, but a reader first gets all bytes that have arrived, and an orderly end.
    """

    def __init__(self, streams: Streams, number: int) -> None:
        self.hello = streams.link.channel.hello
        """The other peer's proof of its identity."""
        self._streams = streams
        self._number = number
        self._changed = trio.lowlevel.ParkingLot()
        self._credit = 0
        """The number of bytes that this side may still send."""
        self._allowed = 0
        """The same number for the other side."""
        self._window = WINDOW_BYTES_MIN
        self._unread = bytearray()
        self._has_eof = False
        self._error: Exception | None = None
        """The reason why the stream is gone, or None while it is open."""
        self._last_frame: Frame | None = None
        """The latest frame that later ones must not overtake."""

    def accept(self) -> None:
        """Let the other side send."""
        self._give_credit()

    async def await_acceptance(self) -> None:
        """Wait for the other side's answer to `OPEN`. Raises RemoteError or PeerUnreachable."""
        while not self._credit:
            if self._error is not None:
                raise self._error
            await self._changed.park()

    def _give_credit(self) -> None:
        room = self._window - self._allowed - len(self._unread)
        # Each credit costs a frame, so small ones are saved up.
        if room >= self._window // 4 and self._error is None:
            self._allowed += room
            self._streams.hurry(Frame(CREDIT, self._number, room.to_bytes(4)))

    async def receive_some(self, max_bytes: int | None = None) -> bytearray:
        """Return all bytes that have arrived, however many, or none at the end of the stream."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while not (self._unread or self._has_eof):
            self._check_open()
            await self._changed.park()
        data, self._unread = self._unread, bytearray()
        self._window = min(self._window + len(data), WINDOW_BYTES_MAX)
        self._give_credit()
        return data

    async def send_all(self, data: bytes | bytearray) -> None:
        """Queue `data`, which the caller must not change afterwards, as credit allows."""
        rest = memoryview(data)
        while rest:
            self._check_open()
            if size := min(len(rest), self._credit, CHUNK_BYTES):
                self._credit -= size
                await self._send(Frame(DATA, self._number, rest[:size]))
                rest = rest[size:]
            else:
                await self._changed.park()

    async def send_eof(self) -> None:
        """Tell the other side that no more bytes follow."""
        self._check_open()
        await self._send(Frame(DATA, self._number, b""))

    async def _send(self, frame: Frame) -> None:
        if len(frame.payload) <= URGENT_BYTES_MAX and self._may_overtake():
            self._streams.hurry(frame)
        else:
            try:
                await self._streams.link.outbox.put(frame)
            except PeerUnreachable as error:
                raise trio.BrokenResourceError from error
        self._last_frame = frame

    def _may_overtake(self) -> bool:
        return not self._streams.link.outbox.holds(self._last_frame)

    def _check_open(self) -> None:
        if self._error is not None:
            raise trio.BrokenResourceError from self._error

    def close(self, refusal: RemoteError | None = None) -> None:
        """End the stream behind the bytes that were sent. A second call does nothing."""
        if self._error is None:
            reason = codec.encode((refusal.code, refusal.text)) if refusal else b""
            queue = self._streams.hurry if self._may_overtake() else self._streams.link.outbox.force
            queue(Frame(CLOSE, self._number, reason))
            self.lose(RemoteError("closed", "the stream was closed"))

    def lose(self, error: Exception) -> None:
        """Record that the stream is gone, and wake its users."""
        self._error = error
        del self._streams.by_number[self._number]
        self._changed.unpark_all()

    def take(self, frame: Frame) -> None:
        """Handle a frame of this stream. Raises ChannelClosed if it exceeds its credit."""
        if frame.kind == CLOSE:
            self.lose(remote_error(frame.payload))
        elif frame.kind == CREDIT:
            self._credit += int.from_bytes(frame.payload[:4])
        elif len(frame.payload) > self._allowed:
            raise ChannelClosed("the other end sent more than a stream's window")
        else:
            self._allowed -= len(frame.payload)
            self._unread += frame.payload
            self._has_eof |= not frame.payload
        self._changed.unpark_all()


class Streams:
    """The streams of one link. `serve` gets each stream that the other side opens, and its request.

    It must not block, and must see to it that the stream is closed.
    """

    def __init__(self, link: Link, serve: Callable[[Stream, bytes], None]) -> None:
        self.link = link
        self.by_number: dict[int, Stream] = {}
        self._serve = serve
        self._parity = int(link.channel.initiator)
        self._numbers = count(2 + self._parity, 2)
        link.on_stream = self._take
        link.kept = lambda: bool(self.by_number)

    def open(self, request: bytes) -> Stream:
        """Send a request, and return its stream. The caller awaits its acceptance and closes it."""
        number = next(self._numbers)
        stream = self.by_number[number] = Stream(self, number)
        self.hurry(Frame(OPEN, number, request))
        return stream

    def hurry(self, frame: Frame) -> None:
        """Queue a small frame ahead of the bulk data. End the link if too many of those wait."""
        if not self.link.outbox.offer_urgent(frame):
            self.link.end("the other end doesn't read its streams")

    def _take(self, frame: Frame) -> None:
        if frame.kind != OPEN:
            # The other side may not know yet that this side has closed the stream.
            if stream := self.by_number.get(frame.id):
                stream.take(frame)
            return
        if frame.id in self.by_number or frame.id % 2 == self._parity:
            raise ChannelClosed("the other end broke the frame format")
        stream = self.by_number[frame.id] = Stream(self, frame.id)
        if len(self.by_number) > STREAMS_MAX:
            stream.close(RemoteError("busy", f"the peer carries {STREAMS_MAX} streams already"))
        else:
            self._serve(stream, bytes(frame.payload))

    def lose_all(self) -> None:
        """End all streams, because the link has ended."""
        for stream in list(self.by_number.values()):
            stream.lose(PeerUnreachable(self.link.channel.peer, self.link.why))
