"""A link, which multiplexes messages, requests and answers over one encrypted connection.

`grid.transport.mesh` creates and owns a `Link` for each connection. Both sides send frames
(`grid.transport.frames`) in batches. A batch starts with one encrypted record that lists the kind
and id of every frame. Each frame's payload follows in a record of its own.

- A link's reader, writer and running request handlers all stop together.
- Queued frames are lost when a link breaks or `end` is called. With `finish`, both sides first send
  what they have queued.
- The timeout for a silent peer runs only while this side is waiting to read. A slow local handler
  therefore never makes the other peer look dead.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Final, TypeAlias

import trio

from grid.protocol import codec
from grid.transport.channel import SecureChannel
from grid.transport.errors import ChannelClosed, PeerUnreachable, RemoteError
from grid.transport.frames import (
    BYE,
    CANCEL,
    DIAL_ME,
    ERROR,
    MESSAGE,
    PING,
    REPLY,
    REQUEST,
    TWIN,
    Frame,
    FrameQueue,
)
from grid.transport.limits import (
    CLOSE_S,
    DEAD_S,
    KEEPALIVE_S,
    REQUESTS_BYTES_MAX,
    REQUESTS_WAITING_MAX,
)
from grid.transport.meter import METERED_BYTES_MIN, Meter
from grid.transport.noise import Buffer

_HEADER: Final = struct.Struct(">BI")
Answer: TypeAlias = Callable[[int, bytes], Awaitable[Buffer]]
"""A function that takes a request's kind and payload and returns the answer. It may raise only
RemoteError.
"""


class _PendingRequest:
    """An outgoing request that is waiting for its answer."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.answer: Frame | None = None
        """The answer. If it is still None after `done` is set, the connection has ended."""


class Link:
    """The traffic on one `SecureChannel`.

    Any Trio task in the thread that runs the link is allowed to call `end` at any time.
    """

    def __init__(
        self, channel: SecureChannel, answer: Answer, at_once: int, first: bytes | None = None
    ) -> None:
        """Create a link that answers up to `at_once` requests concurrently by calling `answer`.

        `first` is a record to send before any frame. The accepting side uses it for the last
        message of the handshake.
        """
        self.channel = channel
        self.outbox = FrameQueue()
        self.inbox = FrameQueue()
        """The received messages. The link stops reading while this queue is full."""
        self.known = trio.Event()
        """The link's owner (the mesh) first reports the new connection to the request handlers, and
        then sets this event. Incoming requests wait until then.
        """
        self.began = trio.current_time()
        self.last_used = self.began
        """The time at which a frame other than a ping was last sent or received."""
        self.kept: Callable[[], bool] = lambda: False
        """A function that returns whether this side wants a permanent connection. The link's owner
        sets it.
        """
        self.kept_there = False
        """True if the other side's last ping said that it wants a permanent connection."""
        self.finishing = False
        """True once a `BYE` frame has been queued. New requests on this link will not be
        answered.
        """
        self.ended = trio.Event()
        self.why = ""
        """The reason for which the link has ended or is ending."""
        self.meter: Meter | None = None
        """An optional meter, set by the owner, that measures the speed of this link's writes."""
        self._answer = answer
        self._handler_slots = trio.Semaphore(at_once)
        self._first = first
        self._numbers = count(1)
        self._asked: dict[int, _PendingRequest] = {}
        self._answering: dict[int, trio.CancelScope] = {}
        self._answering_bytes = 0
        self._scope = trio.CancelScope()
        self._nursery: trio.Nursery

    def end(self, why: str) -> None:
        """Stop the link immediately and discard the frames that have not been sent."""
        self.why = self.why or why
        self._scope.cancel()

    def finish(self, why: str) -> None:
        """Start closing gracefully: send the queued frames and a `BYE` frame.

        The link keeps reading until the other side closes too, or for `CLOSE_S` after the `BYE`.
        """
        if not self.finishing:
            self.finishing = True
            self.why = self.why or why
            self.outbox.force(Frame(BYE, 0, why.encode(errors="backslashreplace")))

    @property
    def quiet(self) -> bool:
        """True if the link has no work in progress and neither side wants it to be permanent."""
        busy = self._asked or self._answering or self.outbox
        return not (busy or self.kept() or self.kept_there or self.finishing)

    async def run(self) -> None:
        """Send and receive until either side stops, and then close the connection."""
        try:
            with self._scope:
                async with trio.open_nursery() as self._nursery:
                    self._nursery.start_soon(self._write)
                    await self._read()
        finally:
            self.end("this peer is stopping")
            self.outbox.close(PeerUnreachable(self.channel.peer, self.why))
            for pending in self._asked.values():
                pending.done.set()
            await self.channel.aclose()

    def wake_waiters(self) -> None:
        """Wake the tasks that wait for a message or for the link's end.

        The owner must first remove the link from its own tables. Otherwise the woken tasks could
        choose this dead link again.
        """
        self.inbox.close(PeerUnreachable(self.channel.peer, self.why))
        self.ended.set()

    def ping(self) -> None:
        """Queue a ping, which also says whether this side wants a permanent connection."""
        self.outbox.force(Frame(PING, int(self.kept()), b""))

    async def request(self, message: Buffer, kind: int = REQUEST) -> bytes:
        """Send a request and return its answer. Raises PeerUnreachable or RemoteError.

        If the call is cancelled, the other side is asked to cancel its handler.
        """
        number = next(self._numbers) & 0xFFFFFFFF
        pending = self._asked[number] = _PendingRequest()
        try:
            await self.outbox.put(Frame(kind, number, message))
            await pending.done.wait()
        finally:
            del self._asked[number]
            if not pending.done.is_set():
                self.outbox.offer(Frame(CANCEL, number, b""))
        if pending.answer is None:
            raise PeerUnreachable(self.channel.peer, self.why)
        if pending.answer.kind == ERROR:
            raise _remote_error(pending.answer.payload)
        return bytes(pending.answer.payload)

    async def _write(self) -> None:
        try:
            if self._first is not None:
                await self.channel.send(self._first)
            frames: list[Frame] = []
            while not any(frame.kind == BYE for frame in frames):
                # This ping is sent if no frame is queued within `KEEPALIVE_S`.
                frames = [Frame(PING, int(self.kept()), b"")]
                with trio.move_on_after(KEEPALIVE_S):
                    frames = await self.outbox.take()
                headers = b"".join(_HEADER.pack(frame.kind, frame.id) for frame in frames)
                size = sum(len(frame.payload) for frame in frames) if self.meter is not None else 0
                meter = self.meter if size >= METERED_BYTES_MIN else None
                if meter is not None:
                    meter.begin()
                await self.channel.send(headers, *(frame.payload for frame in frames))
                if meter is not None:
                    meter.end(size)
                if any(frame.kind != PING for frame in frames):
                    self.last_used = trio.current_time()
            await trio.sleep(CLOSE_S)
            self.end("")
        except ChannelClosed as error:
            self.end(str(error))

    async def _read(self) -> None:
        try:
            while True:
                for kind, number in _HEADER.iter_unpack(await self.channel.receive(DEAD_S)):
                    await self._take(Frame(kind, number, await self.channel.receive(DEAD_S)))
        except struct.error:
            self.end("the other end broke the frame format")
        except ChannelClosed as error:
            self.end(str(error))

    async def _take(self, frame: Frame) -> None:
        kind, number, payload = frame
        if kind == PING:
            self.kept_there = bool(number)
            return
        self.last_used = trio.current_time()
        if kind == MESSAGE:
            await self.inbox.put(frame)
        elif kind in (REQUEST, DIAL_ME, TWIN):
            if number in self._answering:
                raise ChannelClosed("the other end broke the frame format")
            if (
                len(self._answering) < REQUESTS_WAITING_MAX
                and self._answering_bytes < REQUESTS_BYTES_MAX
            ):
                self._answering_bytes += len(payload)
                scope = self._answering[number] = trio.CancelScope()
                self._nursery.start_soon(self._reply, frame, scope)
            else:
                self.outbox.offer(
                    _error(number, "busy", "the peer has too many requests: try again later")
                )
        elif kind in (REPLY, ERROR):
            if number in self._asked:  # Otherwise the request has been cancelled.
                self._asked[number].answer = frame
                self._asked[number].done.set()
        elif kind == CANCEL:
            if number in self._answering:
                self._answering[number].cancel()
        elif kind == BYE:
            if self.finishing:
                raise ChannelClosed("the connection was closed by both ends")
            reason = bytes(payload[:200]).decode(errors="replace")
            self.finish(f"the other end closed the connection: {reason}")
        else:
            raise ChannelClosed("the other end broke the frame format")

    async def _reply(self, frame: Frame, scope: trio.CancelScope) -> None:
        try:
            with scope:
                if not self.known.is_set():
                    await self.known.wait()
                async with self._handler_slots:
                    try:
                        reply = Frame(
                            REPLY, frame.id, await self._answer(frame.kind, bytes(frame.payload))
                        )
                    except RemoteError as error:
                        reply = _error(frame.id, error.code, error.text)
                    await self.outbox.put(reply)
        finally:
            del self._answering[frame.id]
            self._answering_bytes -= len(frame.payload)


def _error(number: int, code: str, text: str) -> Frame:
    return Frame(ERROR, number, codec.encode((code, text[:1000])))


def _remote_error(payload: Buffer) -> RemoteError:
    try:
        code, text = codec.decode(payload, tuple[str, str])
    except codec.CodecError:
        code, text = "garbled", "the peer's error can't be read"
    return RemoteError(code[:100], text[:1000])
