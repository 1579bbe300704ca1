"""The peer's end of the connection to a child process.

The child is either a worker, which runs a job's tasks, or a driver, which runs a job's script.

The connection has up to three parts. A Unix socket carries frames in both directions. A frame is a
message with a body. A worker also has a pipe for its stderr, and a progress cell. The cell is a few
bytes of shared memory in which the worker notes the task that it is running. The peer can read
the cell even after the worker has crashed.

- Only one trio task may iterate over `frames`. The socket is read only on demand, so a child blocks
  if its frames are not consumed.
- A child that sends a malformed frame is killed.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
from collections import deque
from collections.abc import Callable
from typing import Any

import trio

from grid.ipc import frames, wire
from grid.ipc.masking import MaskedStream
from grid.platform.memory import anonymous_file

RECEIVE_BYTES = 256 << 10
"""The maximum number of bytes that one read takes from the socket."""
_INPUT = memoryview(bytearray(RECEIVE_BYTES))
"""The read buffer that all channels share. Allocating a buffer for each read would cost more than
handling a small frame.
"""
TURN_FRAMES = 256
"""The number of frames after which the reader yields to other trio tasks. The smallest frames have
about a dozen bytes, so one read can return 20,000 of them. Handling them all without yielding would
stall the peer.
"""
PRINT_BYTES = 16 << 10
"""The maximum number of bytes that one read takes from the stderr pipe."""
PIPE_READS = 4
"""This many reads empty a full pipe. A subprocess may go on writing to it for ever."""
LINGER_S = 0.2
"""The maximum time to wait for a dead child's last output. The limit is needed because a subprocess
of the child may keep the stderr pipe open.
"""


class ChildGone(Exception):
    """A frame can't be sent, because the child has exited or closed its socket."""


class ChildChannel:
    """The connection to one child process."""

    def __init__(self, channel: socket.socket, cell: mmap.mmap | None) -> None:
        channel.setblocking(False)  # noqa: FBT003
        self.exited = trio.Event()
        self.received_bytes = 0
        self._socket = channel
        self._reader = frames.FrameReader(wire.from_child_decoder)
        self._frames: deque[tuple[Any, bytes]] = deque()
        self._drained = False
        """True if the last read emptied the socket."""
        self._ended = False
        """True once no more can be read. The frames in `_frames` are still delivered."""
        self._stderr_closed = trio.Event()
        """An event that is set when the stderr pipe has ended, or at once if there is none."""
        if cell is None:
            self._stderr_closed.set()
        self.printed: Callable[[wire.Print, bytes], None] = lambda message, data: None
        """A callback for the output that C code and subprocesses write to the child's stderr.

        `JobProcesses` assigns one for the handshake, and `WorkerSupervisor` then replaces it.
        """
        self.masked_stderr = MaskedStream(())
        """Masks the pipe's output. `JobProcesses` assigns one that knows the job's secrets."""
        self._stderr: trio.lowlevel.FdStream | None = None
        self._out: deque[memoryview] = deque()
        """The bytes for which the socket has had no room yet."""
        self._out_waiting = trio.Event()
        self._cell: mmap.mmap | bytearray | None = cell
        self._stages: dict[int, int] = {}
        """Maps the number of each unfinished bundle to its stage. A bundle is a batch of tasks that
        was sent to the child.
        """
        self._finished = (-1, -1)
        """The (number, stage) of the last finished bundle, whose output may be in the pipe."""

    def kill(self, reason: str = "killed") -> None:
        """Kill the child. The subclass `Child` implements this method."""
        raise NotImplementedError

    def post(self, message: wire.ToChild, *bodies: wire.Buffer) -> None:
        """Send a frame without waiting. Raises ChildGone if the child can't receive it.

        The send buffer has no limit, so the caller must limit how much it sends.
        """
        body = b"".join(bodies)
        frame = frames.encode(message, len(body)) + body
        sent = 0
        if type(message) is wire.Run:
            self._stages[message.bundle] = message.stage
        if self.exited.is_set() or self._socket.fileno() < 0:
            raise ChildGone
        if not self._out:
            try:
                sent = self._socket.send(frame)
            except BlockingIOError:
                pass
            except OSError:
                raise ChildGone from None
        if sent < len(frame):
            self._out.append(memoryview(frame)[sent:])
            self._out_waiting.set()

    async def write(self) -> None:
        """Send buffered data whenever the socket has room. Run this as a background task."""
        while not self.closed:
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
            # After an error, discard the rest. `frames` and `exited` will report the child's end.
            self._out.clear()
            if not self.closed:
                self._out_waiting = trio.Event()

    @property
    def frames(self) -> ChildChannel:
        """An async iterator of (message, body), which ends when the child closes its socket."""
        return self

    def __aiter__(self) -> ChildChannel:
        return self

    async def __anext__(self) -> tuple[Any, bytes]:
        if len(self._frames) % TURN_FRAMES == TURN_FRAMES - 1:
            await trio.lowlevel.checkpoint()
        while not self._frames:
            if self._ended:
                with trio.move_on_after(LINGER_S):
                    await self._stderr_closed.wait()
                self.close()
                raise StopAsyncIteration
            # Each read yields to trio once. It waits for data if the last one emptied the socket.
            try:
                if self._drained and not self.closed:
                    await trio.lowlevel.wait_readable(self._socket)
                else:
                    await trio.lowlevel.checkpoint()
            except trio.ClosedResourceError:
                self._ended = True
            else:
                self._receive()
        message, body = self._frames.popleft()
        # Forget the stage of a bundle that has ended, or that the worker has handed back whole.
        # `lo` is the first task that is handed back, or -1 for the whole bundle.
        if type(message) in _ENDS and message.final:
            self._finished = message.bundle, self._stages.pop(message.bundle, -1)
            if self._stderr and self.masked_stderr.forms and not self._stages:
                self._release_stderr(self._stderr)
        elif type(message) is wire.Returned and message.lo < 0:
            self._stages.pop(message.bundle, None)
        return message, body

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
            self._frames.extend(self._reader.feed(_INPUT[:size]))
        except frames.FrameError:
            self.kill("protocol")
            self._ended = True

    async def drain(self, pipe: int) -> None:
        """Pass the stderr pipe's output to `printed`. Run this as a background task."""
        try:
            async with trio.lowlevel.FdStream(pipe) as self._stderr:
                with contextlib.suppress(OSError, trio.BrokenResourceError):
                    while data := await self._stderr.receive_some(PRINT_BYTES):
                        self._print(data)
                self._release_stderr(self._stderr)
        finally:
            self._stderr_closed.set()

    def _release_stderr(self, stream: trio.lowlevel.FdStream) -> None:
        """Pass on all that has been written, even if its end may be the beginning of a secret."""
        # Reading raises if the pipe is empty or closed.
        with contextlib.suppress(OSError):
            for _ in range(PIPE_READS):
                self._print(os.read(stream.fileno(), PRINT_BYTES))
        self._print(b"", releases=True)

    def _print(self, data: bytes, releases: bool = False) -> None:
        if data := self.masked_stderr.feed(data, releases):
            # The output is attributed to the current or last task. 2 means stderr.
            self.printed(wire.Print(*self.running(), 2), data)

    # ---- the task that the child is running ----

    def progress(self) -> tuple[int, int]:
        """Return the running task's index (-1 if none) and start time (CLOCK_MONOTONIC, in ns)."""
        if self._cell is None:
            return -1, 0
        index, started_ns, _, _ = wire.PROGRESS.unpack_from(self._cell)
        return index, started_ns

    def running(self) -> tuple[int, int]:
        """Return the (stage, index) of the current or last task, or (-1, -1) before the first."""
        if self._cell is None:
            return -1, -1
        # `index` is -1 between tasks, and `last` then names the task that ran last.
        index, _, bundle, last = wire.PROGRESS.unpack_from(self._cell)
        finished_bundle, finished_stage = self._finished
        stage = finished_stage if bundle == finished_bundle else self._stages.get(bundle, -1)
        return stage, index if index >= 0 else last

    def position(self) -> tuple[int, int]:
        """Return the last bundle that a worker has begun, and its running task or -1."""
        assert self._cell is not None, "a driver runs no bundles"
        index, _, bundle, _ = wire.PROGRESS.unpack_from(self._cell)
        return bundle, index

    def recall(self, kept: int, last: int) -> None:
        """Forbid a worker to begin tasks of the bundles from `kept` to `last` (see `wire.RECALL`).

        The first task of bundle `kept` runs all the same, so that the worker makes progress.
        """
        assert self._cell is not None, "a driver runs no bundles"
        # `pack_into` would clear the memory first, and so lift an earlier recall for a moment.
        with memoryview(self._cell)[wire.PROGRESS.size :].cast("q") as numbers:
            numbers[0] = kept
            numbers[1] = last

    def _release_cell(self) -> None:
        """Replace a dead worker's progress cell with a copy, since a mapping holds a descriptor."""
        if isinstance(self._cell, mmap.mmap):
            with self._cell as mapping:
                self._cell = bytearray(mapping)

    @property
    def closed(self) -> bool:
        """True once `close` has been called or `frames` has ended."""
        return self._socket.fileno() < 0

    def close(self) -> None:
        """Close the socket, which ends any iteration over `frames`."""
        if not self.closed:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
        self._out_waiting.set()


_ENDS = frozenset({wire.Done, wire.Failed})
"""The reports that end their bundle if they are marked `final`."""


def shared_cell() -> tuple[int, mmap.mmap]:
    """Create a progress cell that shows no running task, and return its descriptor and mapping."""
    size = wire.PROGRESS.size + wire.RECALL.size
    fd = anonymous_file("progress", fixed_size=size)
    cell = mmap.mmap(fd, size)
    wire.PROGRESS.pack_into(cell, 0, -1, 0, -1, -1)
    return fd, cell
