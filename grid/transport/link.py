"""A link, which multiplexes messages, requests and answers over one encrypted connection.

`grid.transport.mesh` creates and owns a `Link` for each connection. Both sides send frames
(`grid.transport.frames`) in batches. A batch starts with one encrypted record that lists the kind
and id of every frame. Each frame's payload follows in a record of its own.

A request's id is repeated in its answer or cancellation. Two kinds use the id as a flag instead. In
a `MESSAGE`, 1 means urgent. In a `PING`, 1 means that the sender wants a permanent connection.

- A link's reader, writer and running request handlers all stop together.
- Queued frames are lost when a link breaks or `end` is called. With `finish`, both sides first send
  what they have queued.
- The timeout for a silent peer runs only while this side is waiting to read. A slow local handler
  therefore never makes the other peer look dead.
- An urgent message overtakes the frames in both sides' queues. It waits only for the batch that is
  being written, because trio lets the kernel hold just 16 KiB of unsent data for each socket.
- A link can move from a relayed connection to a direct one without losing or reordering a frame.
  Each side ends its use of the old connection with a `MOVE` frame, and the other side reads the
  old connection up to that frame before it reads the new one.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from itertools import count
from typing import Final, TypeAlias

import trio

from grid.protocol import codec
from grid.transport.channel import SecureChannel
from grid.transport.errors import ChannelClosed, PeerUnreachable, RemoteError
from grid.transport.frames import (
    BYE,
    CANCEL,
    CLOSE,
    CREDIT,
    DATA,
    DIAL_ME,
    ERROR,
    MESSAGE,
    MOVE,
    OPEN,
    PATH_NOTE,
    PATH_REQUEST,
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
from grid.transport.meter import METERED_BYTES_MIN, Meter, Traffic
from grid.transport.noise import Buffer

_HEADER: Final = struct.Struct(">BI")
"""A frame's (kind, id)."""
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

    kept_there = False
    """True if the other side's last ping said that it wants a permanent connection."""
    finishing = False
    """True once a `BYE` frame has been queued. New requests on this link will not be
    answered.
    """
    why = ""
    """The reason for which the link has ended or is ending."""
    meter: Meter | None = None
    """An optional meter, set by the owner, that measures the speed of this link's writes."""
    tolerated_until_s = -math.inf
    """A read that starts now doesn't give up before this time, even if `DEAD_S` has passed."""

    def __init__(
        self,
        channel: SecureChannel,
        answer: Answer,
        at_once: int,
        first: bytes | None = None,
        kept: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create a link that answers up to `at_once` requests concurrently by calling `answer`.

        `first` is a record to send before any frame. The accepting side uses it for the last
        message of the handshake. `kept` returns whether this side wants a permanent connection.
        """
        self.channel = channel
        """The current connection. It changes when the link moves."""
        self.outbox = FrameQueue()
        """The frames to send. If the queue is full, `put` waits, `offer` drops the frame, and
        `force` adds it anyway.
        """
        self.inbox = FrameQueue()
        """The received messages. The link stops reading while this queue is full."""
        self.known = trio.Event()
        """The link's owner (the mesh) first reports the new connection to the request handlers, and
        then sets this event. Incoming requests wait until then.
        """
        self.began = trio.current_time()
        self.last_used = self.began
        """The time at which a frame other than a ping or a `PATH_NOTE` was last sent or
        received.
        """
        self.kept = kept
        self.ended = trio.Event()
        self.traffic = Traffic()
        """The totals to which this link adds. The owner may share one object between links."""
        self.on_path: Callable[[bytes], Awaitable[bytes]] | None = None
        self.on_note: Callable[[bytes], None] | None = None
        """The handlers of `PATH_REQUEST` and `PATH_NOTE` frames, which are about relays and direct
        routes. The owner sets them if both sides have the feature "paths". Otherwise such a frame
        is an error.
        """
        self.on_urgent: Callable[[bytes], Awaitable[None]] | None = None
        """The handler of urgent messages, which must not block. Until the owner sets it, they are
        queued like other messages.
        """
        self.on_stream: Callable[[Frame], None] | None = None
        """The handler of the frames of streams, which only a connection for blobs carries."""
        self._original = channel
        """The connection on which the link started."""
        self._replies_in_transit = 0
        """The number of directions in which an answer is being written or read at this moment. With
        `_replied_s`, it tells `request` whether a long wait is a stall or just a busy link.
        """
        self._replied_s = -math.inf
        """The time at which an answer was last written or read completely."""
        self._moving = trio.Event()
        """Set when `move` has supplied the new connection."""
        self._moved_directions = 0
        """How many of the reader and the writer have left `_original`."""
        self._answer = answer
        self._handler_slots = trio.Semaphore(at_once)
        self._first = first
        self._numbers = count(1)
        self._asked: dict[int, _PendingRequest] = {}
        """This side's unanswered requests, by frame id."""
        self._answering: dict[int, trio.CancelScope] = {}
        """The other side's running and waiting requests, by frame id."""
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

    async def move(self, channel: SecureChannel) -> None:
        """Continue this link on `channel`, which leads to the same process. The other side must do
        the same. A link moves at most once, and `channel` is closed if it comes too late.
        """
        if self._moving.is_set() or self._scope.cancel_called:
            await channel.aclose()
            return
        self.channel = channel
        self._moving.set()
        self.outbox.force(Frame(MOVE, 0, b""))

    async def _leave_original(self) -> SecureChannel:
        """Return the connection on which the reader or the writer continues after a `MOVE`.

        The original connection is closed once both have left it. Raises ChannelClosed.
        """
        with trio.move_on_after(DEAD_S):
            await self._moving.wait()
        if not self._moving.is_set():
            raise ChannelClosed("the other end moved to a connection that never arrived here")
        self._moved_directions += 1
        if self._moved_directions == 2:
            await self._original.aclose()
        return self.channel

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
            with trio.CancelScope(shield=True):
                await self._original.aclose()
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

    async def request(
        self, message: Buffer, kind: int = REQUEST, stalled_s: float = math.inf
    ) -> bytes:
        """Send a request and return its answer. Raises PeerUnreachable or RemoteError.

        Raises trio.TooSlowError once the request has waited for `stalled_s`, and no answer has
        travelled in either direction for that long.

        If the call is cancelled, the other side is asked to cancel its handler.
        """
        frame_id = next(self._numbers) & 0xFFFFFFFF
        pending = self._asked[frame_id] = _PendingRequest()
        try:
            await self.outbox.put(Frame(kind, frame_id, message))
            until_s = trio.current_time() + stalled_s
            while not pending.done.is_set():
                if (now_s := trio.current_time()) >= until_s:
                    # Our answer may be queued behind others, so their progress extends the wait.
                    until_s = (now_s if self._replies_in_transit else self._replied_s) + stalled_s
                    if until_s <= now_s:
                        raise trio.TooSlowError
                with trio.move_on_at(until_s):
                    await pending.done.wait()
        finally:
            del self._asked[frame_id]
            if not pending.done.is_set():
                self.outbox.offer(Frame(CANCEL, frame_id, b""))
        if pending.answer is None:
            raise PeerUnreachable(self.channel.peer, self.why)
        if pending.answer.kind == ERROR:
            raise remote_error(pending.answer.payload)
        return bytes(pending.answer.payload)

    async def _write(self) -> None:
        """Send batches from the outbox until a `BYE` has been sent or the connection breaks."""
        channel = self._original
        try:
            if self._first is not None:
                await channel.send(self._first)
            frames: list[Frame] = []
            while not any(frame.kind == BYE for frame in frames):
                # This ping is sent if no frame is queued within `KEEPALIVE_S`.
                frames = [Frame(PING, int(self.kept()), b"")]
                with trio.move_on_after(KEEPALIVE_S):
                    frames = await self.outbox.take()
                headers = b"".join(_HEADER.pack(frame.kind, frame.id) for frame in frames)
                size = sum(len(frame.payload) for frame in frames)
                meter = self.meter if size >= METERED_BYTES_MIN else None
                if meter is not None:
                    meter.begin()
                kinds = {frame.kind for frame in frames}
                self._replies_in_transit += REPLY in kinds
                await channel.send(headers, *(frame.payload for frame in frames))
                self.traffic.sent_bytes += size
                if REPLY in kinds:
                    self._reply_transferred()
                if meter is not None:
                    meter.end(size)
                if kinds - {PING, PATH_NOTE}:
                    self.last_used = trio.current_time()
                if MOVE in kinds:
                    channel = await self._leave_original()
            await trio.sleep(CLOSE_S)
            # `finish` has already set the reason.
            self.end("")
        except ChannelClosed as error:
            self.end(str(error))

    async def _read(self) -> None:
        channel = self._original
        try:
            while True:
                batch_has_move = False
                for kind, frame_id in _HEADER.iter_unpack(await self._receive(channel)):
                    self._replies_in_transit += kind == REPLY
                    frame = Frame(kind, frame_id, await self._receive(channel))
                    self.traffic.received_bytes += len(frame.payload)
                    if kind == REPLY:
                        self._reply_transferred()
                    if kind == MOVE and channel is self._original:
                        batch_has_move = True
                    else:
                        await self._take(frame)
                if batch_has_move:
                    channel = await self._leave_original()
        except struct.error:
            self.end("the other end broke the frame format")
        except ChannelClosed as error:
            self.end(str(error))

    async def _receive(self, channel: SecureChannel) -> bytes:
        return await channel.receive(max(DEAD_S, self.tolerated_until_s - trio.current_time()))

    def _reply_transferred(self) -> None:
        """Record that an answer has been written or read."""
        self._replies_in_transit -= 1
        self._replied_s = trio.current_time()

    async def _take(self, frame: Frame) -> None:
        """Handle one received frame. Raises ChannelClosed if the link must end."""
        kind, frame_id, payload = frame
        if kind == PING:
            self.kept_there = bool(frame_id)
            return
        if kind == PATH_NOTE and self.on_note is not None:
            self.on_note(bytes(payload))
            return
        self.last_used = trio.current_time()
        # In a message, the frame's id is a flag that means urgent.
        if kind == MESSAGE and frame_id and self.on_urgent is not None:
            await self.on_urgent(bytes(payload))
        elif kind == MESSAGE:
            await self.inbox.put(frame)
        # `DIAL_ME` and `TWIN` are the transport's own requests: to connect back to the sender, and
        # to warn that another process uses the receiver's key.
        elif kind in (REQUEST, DIAL_ME, TWIN) or (kind == PATH_REQUEST and self.on_path):
            if frame_id in self._answering:
                raise ChannelClosed("the other end broke the frame format")
            if (
                len(self._answering) < REQUESTS_WAITING_MAX
                and self._answering_bytes < REQUESTS_BYTES_MAX
            ):
                self._answering_bytes += len(payload)
                scope = self._answering[frame_id] = trio.CancelScope()
                self._nursery.start_soon(self._reply, frame, scope)
            else:
                self.outbox.offer(
                    _error(frame_id, "busy", "the peer has too many requests: try again later")
                )
        elif kind in (REPLY, ERROR):
            if frame_id in self._asked:  # Otherwise the request has been cancelled.
                self._asked[frame_id].answer = frame
                self._asked[frame_id].done.set()
        elif kind in (OPEN, DATA, CREDIT, CLOSE) and self.on_stream is not None:
            self.on_stream(frame)
        elif kind == CANCEL:
            if frame_id in self._answering:
                self._answering[frame_id].cancel()
        elif kind == BYE:
            if self.finishing:
                raise ChannelClosed("the connection was closed by both ends")
            reason = bytes(payload[:200]).decode(errors="replace")
            self.finish(f"the other end closed the connection: {reason}")
        else:
            raise ChannelClosed("the other end broke the frame format")

    async def _reply(self, frame: Frame, scope: trio.CancelScope) -> None:
        """Run the handler of one incoming request, and queue its answer or error."""
        try:
            with scope:
                # A request about paths concerns only the transport, so it doesn't wait behind the
                # other requests, for `known` or for a handler's slot.
                on_path = self.on_path if frame.kind == PATH_REQUEST else None
                if on_path is None and not self.known.is_set():
                    await self.known.wait()
                async with nullcontext() if on_path else self._handler_slots:
                    try:
                        payload = bytes(frame.payload)
                        answer = on_path(payload) if on_path else self._answer(frame.kind, payload)
                        reply = Frame(REPLY, frame.id, await answer)
                    except RemoteError as error:
                        reply = _error(frame.id, error.code, error.text)
                    await self.outbox.put(reply)
        finally:
            del self._answering[frame.id]
            self._answering_bytes -= len(frame.payload)


def _error(frame_id: int, code: str, text: str) -> Frame:
    return Frame(ERROR, frame_id, codec.encode((code, text[:1000])))


def remote_error(payload: Buffer) -> RemoteError:
    """Return the error that a frame's payload describes."""
    try:
        code, text = codec.decode(payload, tuple[str, str])
    except codec.CodecError:
        code = "garbled"
        text = "the peer's error can't be read"
    return RemoteError(code[:100], text[:1000])
