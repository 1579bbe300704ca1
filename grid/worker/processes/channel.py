"""The channel between a peer and one of its child processes: frames both ways, what the child
prints, which task it runs.

- At most one task iterates `frames`. Nothing is read that was not asked for, so a child that nobody
  listens to blocks.
- A child that breaks the frame format is killed.
"""

from __future__ import annotations

import contextlib
import mmap
import socket
from collections import deque
from collections.abc import Callable
from typing import Any

import trio

from grid.ipc import frames, wire
from grid.platform.memory import anonymous_file

RECEIVE_BYTES = 256 << 10
"""One read of a channel."""
_INPUT = bytearray(RECEIVE_BYTES)
"""All reads go here, one after the other: a new buffer for each costs more than a small frame."""
TURN_FRAMES = 256
"""Handled before others have a turn: one read can hold twenty thousand."""
LINGER_S = 0.2
"""For the last prints after a child's end: a process that it left behind may hold the pipe open."""


class ChildGone(Exception):
    """The child does not take frames any more: it ended or closed its channel."""


class ChildChannel:
    """What a child says and is told. `frames` ends when the child does."""

    def __init__(self, channel: socket.socket, cell: mmap.mmap | None) -> None:
        channel.setblocking(False)
        self.exited = trio.Event()
        self.received_bytes = 0
        self._socket = channel
        self._reader = frames.FrameReader(wire.from_child_decoder)
        self._frames: deque[tuple[Any, bytes]] = deque()
        self._drained = False
        """The last read took all there was."""
        self._ended = False
        self._silent = trio.Event()
        """Set when nothing more can come through the pipe of its stderr, which only workers
        have.
        """
        if cell is None:
            self._silent.set()
        self.printed: Callable[[wire.Print, bytes], None] = lambda message, data: None
        """Told what C code and subprocesses write to its stderr."""
        self._out: deque[memoryview] = deque()
        self._out_waiting = trio.Event()
        self._cell = cell
        self._stages: dict[int, int] = {}
        """The stage of each bundle that was sent and is not finished."""
        self._finished = (-1, -1)
        """The bundle finished last and its stage: what it printed may come later."""

    def kill(self, reason: str = "killed") -> None:
        """End the child."""
        raise NotImplementedError

    def post(self, message: wire.ToChild, *bodies: wire.Buffer) -> None:
        """Send a frame without waiting; the caller bounds what is under way. Raises ChildGone."""
        head = frames.encode(message, frames.size_of(bodies))
        if type(message) is wire.Run:
            self._stages[message.bundle] = message.stage
        if self.exited.is_set() or self._socket.fileno() < 0:
            raise ChildGone
        rest = memoryview(b"".join((head, *bodies)))
        if not self._out:
            try:
                rest = rest[self._socket.send(rest) :]
            except BlockingIOError:
                pass
            except OSError:
                raise ChildGone from None
        if rest:
            self._out.append(rest)
            self._out_waiting.set()

    async def write(self) -> None:
        """Background task: send what the socket would not take at once."""
        while self._socket.fileno() >= 0:
            await self._out_waiting.wait()
            while self._out:
                try:
                    sent = self._socket.send(self._out[0])
                except BlockingIOError:
                    try:
                        await trio.lowlevel.wait_writable(self._socket)
                    except trio.ClosedResourceError:
                        break
                    continue
                except OSError:
                    break
                if sent == len(self._out[0]):
                    self._out.popleft()
                else:
                    self._out[0] = self._out[0][sent:]
            # if it is broken: the end of the child is told by `frames` and `exited`
            self._out.clear()
            if self._socket.fileno() >= 0:
                self._out_waiting = trio.Event()

    @property
    def frames(self) -> ChildChannel:
        """An async iterator of (message, body). It ends with the child."""
        return self

    def __aiter__(self) -> ChildChannel:
        return self

    async def __anext__(self) -> tuple[Any, bytes]:
        if len(self._frames) % TURN_FRAMES == TURN_FRAMES - 1:
            await trio.lowlevel.checkpoint()
        while not self._frames:
            if self._ended:
                with trio.move_on_after(LINGER_S):
                    await self._silent.wait()
                self.close()
                raise StopAsyncIteration
            await self._read()
        message, body = self._frames.popleft()
        if type(message) in _ENDS and message.final:
            self._finished = message.bundle, self._stages.pop(message.bundle, -1)
        return message, body

    async def _read(self) -> None:
        """Take in what the socket has, waiting for it if it was empty. One checkpoint, always."""
        try:
            if self._drained:
                await trio.lowlevel.wait_readable(self._socket)
            else:
                await trio.lowlevel.checkpoint()
        except trio.ClosedResourceError:
            self._ended = True
        else:
            self._receive()

    def _receive(self) -> None:
        try:
            size = self._socket.recv_into(_INPUT)
        except BlockingIOError:
            self._drained = True
            return
        except OSError:
            size = 0
        self.received_bytes += size
        self._drained = 0 < size < RECEIVE_BYTES
        if not size:
            self._ended = True
            return
        try:
            self._frames.extend(self._reader.feed(memoryview(_INPUT)[:size]))
        except frames.FrameError:
            self.kill("protocol")
            self._ended = True

    async def drain(self, pipe: int) -> None:
        """Background task: pass on what comes through the pipe of its stderr."""
        try:
            async with trio.lowlevel.FdStream(pipe) as stream:
                with contextlib.suppress(OSError, trio.BrokenResourceError):
                    while data := await stream.receive_some(16 << 10):
                        self.printed(wire.Print(*self.running(), 2), bytes(data))
        finally:
            self._silent.set()

    # ---- which task it runs ------------------------------------------------------------------

    def progress(self) -> tuple[int, int]:
        """Index of the running task, or -1, and its start in CLOCK_MONOTONIC nanoseconds."""
        if self._cell is None:
            return -1, 0
        index, started_ns, _, _ = wire.PROGRESS.unpack_from(self._cell)
        return index, started_ns

    def running(self) -> tuple[int, int]:
        """(stage, index) of the task that runs or ran last; (-1, -1) before the first."""
        if self._cell is None:
            return -1, -1
        index, _, bundle, last = wire.PROGRESS.unpack_from(self._cell)
        stage = self._finished[1] if bundle == self._finished[0] else self._stages.get(bundle, -1)
        return stage, index if index >= 0 else last

    @property
    def closed(self) -> bool:
        """Whether the channel was given up: by `close`, or because `frames` has ended."""
        return self._socket.fileno() < 0

    def close(self) -> None:
        """Give the channel up; a waiting iterator ends."""
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
        self._out_waiting.set()


_ENDS = frozenset({wire.Done, wire.Failed})


def shared_cell() -> tuple[int, mmap.mmap]:
    """Return a progress cell that says that nothing runs: its descriptor, and our view."""
    fd = anonymous_file("progress", fixed_size=wire.PROGRESS.size)
    cell = mmap.mmap(fd, wire.PROGRESS.size)
    wire.PROGRESS.pack_into(cell, 0, -1, 0, -1, -1)
    return fd, cell
