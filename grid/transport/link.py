"""One connection at work: messages, requests and their answers, both ways.

What is written at once are a record with the frames' headers (kind and number) and one with the
payload of each. Rules this file keeps:

- everything of a link ends together: writer, reader, the answers under way. What is queued then is
  lost, unless the link was finished: both ends say all they have before they close;
- silence counts against the other end only while we wait for its bytes, never while our own handler
  is slow.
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
"""(kind, message) → the answer. Raises nothing but RemoteError."""


class _Question:
    """A request that waits for its answer."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.answer: Frame | None = None
        """None when it is done: the connection has ended."""


class Link:
    """Runs one SecureChannel. Any task of its thread may call `end` at any time."""

    def __init__(
        self, channel: SecureChannel, answer: Answer, at_once: int, first: bytes | None = None
    ) -> None:
        """at_once: requests answered at the same time. first: a record to send before all frames (a
        responder's verdict).
        """
        self.channel = channel
        self.outbox = FrameQueue()
        self.inbox = FrameQueue()
        """Messages; whoever does not take them stops us from reading."""
        self.known = trio.Event()
        """Set by the owner once its handler knows of this connection: it gets no request before."""
        self.began = trio.current_time()
        self.last_used = self.began
        """When a frame other than a ping went either way."""
        self.kept: Callable[[], bool] = lambda: False
        """Whether this end dials again when the connection breaks. Set by the owner."""
        self.kept_there = False
        """The same of the other end, as its last ping said."""
        self.finishing = False
        """A goodbye is queued or sent: what is asked now gets no answer on this link."""
        self.ended = trio.Event()
        self.why = ""
        """Why it ended, or is about to."""
        self.meter: Meter | None = None
        """Measures how fast the connection takes what is written to it. Set by the owner."""
        self._answer = answer
        self._places = trio.Semaphore(at_once)
        self._first = first
        self._numbers = count(1)
        self._asked: dict[int, _Question] = {}
        self._answering: dict[int, trio.CancelScope] = {}
        self._answering_bytes = 0
        self._scope = trio.CancelScope()
        self._nursery: trio.Nursery

    def end(self, why: str) -> None:
        """Stop at once."""
        self.why = self.why or why
        self._scope.cancel()

    def finish(self, why: str) -> None:
        """Send what is queued and a goodbye; read on until the other end closes, or CLOSE_S."""
        if not self.finishing:
            self.finishing = True
            self.why = self.why or why
            self.outbox.force(Frame(BYE, 0, why.encode(errors="backslashreplace")))

    @property
    def quiet(self) -> bool:
        """Nothing is queued, asked or answered, and neither end keeps the connection."""
        busy = self._asked or self._answering or self.outbox
        return not (busy or self.kept() or self.kept_there or self.finishing)

    async def run(self) -> None:
        """Serve until either end stops; then the connection is closed."""
        try:
            with self._scope:
                async with trio.open_nursery() as self._nursery:
                    self._nursery.start_soon(self._write)
                    await self._read()
        finally:
            self.end("this peer stops")
            self.outbox.close(PeerUnreachable(self.channel.peer, self.why))
            for question in self._asked.values():
                question.done.set()
            await self.channel.aclose()

    def let_go(self) -> None:
        """Wake those who wait for the end or the next message. For the owner, when it has forgotten
        this link.
        """
        self.inbox.close(PeerUnreachable(self.channel.peer, self.why))
        self.ended.set()

    def ping(self) -> None:
        """Give a sign of life, and say whether this end keeps the connection."""
        self.outbox.force(Frame(PING, int(self.kept()), b""))

    async def request(self, message: Buffer, kind: int = REQUEST) -> bytes:
        """Return the other end's answer. Raises PeerUnreachable, RemoteError."""
        number = next(self._numbers) & 0xFFFFFFFF
        question = self._asked[number] = _Question()
        try:
            await self.outbox.put(Frame(kind, number, message))
            await question.done.wait()
        finally:
            del self._asked[number]
            if not question.done.is_set():
                self.outbox.offer(Frame(CANCEL, number, b""))
        if question.answer is None:
            raise PeerUnreachable(self.channel.peer, self.why)
        if question.answer.kind == ERROR:
            raise _remote_error(question.answer.payload)
        return bytes(question.answer.payload)

    async def _write(self) -> None:
        try:
            if self._first is not None:
                await self.channel.send(self._first)
            frames: list[Frame] = []
            while not any(frame.kind == BYE for frame in frames):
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
            if number in self._asked:  # else whoever asked has given up
                self._asked[number].answer = frame
                self._asked[number].done.set()
        elif kind == CANCEL:
            if number in self._answering:
                self._answering[number].cancel()
        elif kind == BYE:
            if self.finishing:
                raise ChannelClosed("closed by both ends")
            self.finish(f"the other end closed it: {bytes(payload[:200]).decode(errors='replace')}")
        else:
            raise ChannelClosed("the other end broke the frame format")

    async def _reply(self, frame: Frame, scope: trio.CancelScope) -> None:
        try:
            with scope:
                if not self.known.is_set():
                    await self.known.wait()
                async with self._places:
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
