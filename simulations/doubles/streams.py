"""The streams of the simulated network, which behave like TCP connections but live in memory.

- Bytes arrive in order, after the link's latency. A full buffer makes the sender wait.
- Closing a stream normally gives the other end an EOF. If there is unread input, or the process
  dies, the other end gets a reset (`trio.BrokenResourceError`) instead. As on Linux, data that
  arrived before a reset can still be read.
- A cut link causes no error. Data that is sent over it arrives once the link is restored.
- The streams of a host that moves to another network are severed, which is a cut that never ends.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from typing import Protocol

import trio
from trio.abc import HalfCloseableStream

from dht.network import Address, local_address
from simulations.doubles.timers import Alarm

STREAM_BUFFER_BYTES = 256 << 10
"""The most bytes in transit in one direction of a stream. Beyond that, the sender waits."""
RECEIVE_BYTES = 65_536
"""The most bytes that one receive returns if the caller gives no limit."""


_numbers = itertools.count()


class World(Protocol):
    """The part of the simulated network that streams use."""

    changed: trio.Event

    def is_cut(self, a: str, b: str) -> bool: ...

    def delay_s(self, a: str, b: str) -> float: ...

    def send_s(self, a: str, b: str, stream: int, size: int) -> float: ...


class Host(Protocol):
    """The part of a simulated machine that its streams use."""

    name: str
    address: str
    streams: dict[int, MemoryStream]

    @property
    def world(self) -> World: ...


class Pipe:
    """One direction of a stream: chunks with their arrival times, then perhaps an end."""

    def __init__(self, world: World, source: str, target: str) -> None:
        self.world, self.source, self.target = world, source, target
        self.number = next(_numbers)
        self.chunks: deque[tuple[float, bytes]] = deque()
        self.waiting_bytes = 0
        self.last_arrival_s = 0.0
        self.eof_at_s: float | None = None
        self.reset_at_s: float | None = None
        self.dead = False  # the receiving end was shut: nothing is read any more
        self.severed = False
        self.changed = trio.Event()
        self.reader = Alarm()  # the receiver's sleep until the next arrival

    def wake(self) -> None:
        self.reader.wake()
        self.changed.set()
        self.changed = trio.Event()

    def is_cut(self) -> bool:
        return self.severed or self.world.is_cut(self.source, self.target)

    async def wait_while_cut(self) -> None:
        """Wait until the link may have been restored, or the state of this pipe changes."""
        async with trio.open_nursery() as nursery:
            for event in (self.world.changed, self.changed):
                nursery.start_soon(_first_of, event, nursery.cancel_scope)

    def arrival_s(self, size: int = 0) -> float:
        sent_s = self.world.send_s(self.source, self.target, self.number, size)
        at_s = trio.current_time() + sent_s + self.world.delay_s(self.source, self.target)
        self.last_arrival_s = max(self.last_arrival_s, at_s)
        return self.last_arrival_s

    def is_reset(self) -> bool:
        if self.reset_at_s is None or self.reset_at_s > trio.current_time():
            return False
        return not self.is_cut()

    def next_event_s(self) -> float:
        """Return when the receiver should check again, or infinity if the link is cut."""
        at_s = self.chunks[0][0] if self.chunks else math.inf
        if self.eof_at_s is not None and self.eof_at_s < at_s:
            at_s = self.eof_at_s
        if self.reset_at_s is not None and self.reset_at_s < at_s:
            at_s = self.reset_at_s
        return at_s


def stream_pair(
    near: Host, far: Host, near_port: int, far_port: int
) -> tuple[MemoryStream, MemoryStream]:
    world = near.world
    out, back = Pipe(world, near.name, far.name), Pipe(world, far.name, near.name)
    return MemoryStream(near, near_port, back, out), MemoryStream(far, far_port, out, back)


class MemoryStream(HalfCloseableStream):
    """One end of a stream in memory."""

    def __init__(self, host: Host, port: int, inbound: Pipe, outbound: Pipe) -> None:
        self.address: Address = (host.address, port)
        self._host = host
        self._in = inbound
        self._out = outbound
        self._closed = False
        self._broken = False
        self._sending = False
        self._receiving = False
        host.streams[id(self)] = self

    def _check_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError
        if self._broken or self._in.is_reset():
            raise trio.BrokenResourceError("connection reset")

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        if self._sending:
            raise trio.BusyResourceError("another task is sending")
        self._sending = True
        try:
            await trio.lowlevel.checkpoint()
            self._check_open()
            if self._out.eof_at_s is not None:
                raise trio.ClosedResourceError("send_eof was called")
            rest = memoryview(bytes(data))
            while rest:
                room = STREAM_BUFFER_BYTES - self._out.waiting_bytes
                if room > 0:
                    self._push(bytes(rest[:room]))
                    rest = rest[room:]
                else:
                    await self._wait_for_room()
                self._check_open()
        finally:
            self._sending = False

    def _push(self, data: bytes) -> None:
        if self._out.dead and self._out.is_cut():
            # The data is never acknowledged, so it stays in the buffer.
            self._out.waiting_bytes += len(data)
        # The other end is closed, so it answers the data with a reset.
        elif self._out.dead:
            if self._in.reset_at_s is None:
                self._in.reset_at_s = self._out.arrival_s() + self._out.world.delay_s(
                    self._in.source, self._in.target
                )
                self._in.wake()
        else:
            at_s = self._out.arrival_s(len(data))
            self._out.chunks.append((at_s, data))
            self._out.waiting_bytes += len(data)
            # Move the receiver's deadline, so that it doesn't wake before the data arrives.
            self._out.reader.advance(at_s)

    async def _wait_for_room(self) -> None:
        """Wait until the buffer may have room, or a reset may have arrived."""
        reset_at_s = self._in.reset_at_s
        if reset_at_s is not None and self._in.is_cut():
            await self._out.wait_while_cut()
            return
        with trio.move_on_at(math.inf if reset_at_s is None else reset_at_s):
            await self._out.changed.wait()

    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()
        self._check_open()
        while self._out.waiting_bytes >= STREAM_BUFFER_BYTES:
            await self._wait_for_room()
            self._check_open()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        if self._receiving:
            raise trio.BusyResourceError("another task is receiving")
        if max_bytes is not None and max_bytes < 1:
            raise ValueError("max_bytes must be at least 1")
        self._receiving = True
        try:
            if self._in.next_event_s() <= trio.current_time():
                await trio.lowlevel.checkpoint()
            while True:
                if self._closed:
                    raise trio.ClosedResourceError
                data = self._pull(max_bytes or RECEIVE_BYTES)
                if not data:  # what came before a reset can still be read, as on Linux
                    self._check_open()
                if data is not None:
                    return data
                await self._wait_input()  # a checkpoint
        finally:
            self._receiving = False

    def _pull(self, max_bytes: int) -> bytes | None:
        """Return the bytes that have arrived, None if there are none yet, or b"" at EOF."""
        pipe, now_s = self._in, trio.current_time()
        if pipe.is_cut():
            return None
        if not pipe.chunks or pipe.chunks[0][0] > now_s:
            return (
                b""
                if not pipe.chunks and pipe.eof_at_s is not None and pipe.eof_at_s <= now_s
                else None
            )
        got = bytearray()
        while pipe.chunks and pipe.chunks[0][0] <= now_s and len(got) < max_bytes:
            at_s, chunk = pipe.chunks.popleft()
            take = max_bytes - len(got)
            if len(chunk) > take:
                pipe.chunks.appendleft((at_s, chunk[take:]))
            got += chunk[:take]
        pipe.waiting_bytes -= len(got)
        pipe.wake()
        return bytes(got)

    async def _wait_input(self) -> None:
        pipe = self._in
        if pipe.is_cut():
            await pipe.wait_while_cut()
            return
        await pipe.reader.sleep_until(pipe.next_event_s())

    async def send_eof(self) -> None:
        await trio.lowlevel.checkpoint()
        if self._sending:
            raise trio.BusyResourceError("another task is sending")
        self._check_open()
        if self._out.eof_at_s is None:
            self._out.eof_at_s = self._out.arrival_s()
            self._out.wake()

    async def aclose(self) -> None:
        self.shut(reset=bool(self._in.chunks) and self._in.chunks[0][0] <= trio.current_time())
        await trio.lowlevel.checkpoint()

    def shut(self, *, reset: bool, silent: bool = False) -> None:
        if self._closed:
            return
        self._closed = True
        self._host.streams.pop(id(self), None)
        self._in.dead = True
        # Data that is still in transit will arrive after the close, and cause a reset then.
        late = bool(self._in.chunks) and not reset
        self._in.chunks.clear()
        if not (silent or self._out.severed):
            if not reset and self._out.eof_at_s is None:
                self._out.eof_at_s = self._out.arrival_s()
            if reset or late:
                self._out.reset_at_s = self._out.arrival_s()
        self._in.wake()
        self._out.wake()

    def sever(self) -> None:
        """Let nothing more pass in either direction, without telling either end."""
        for pipe in (self._in, self._out):
            pipe.severed, pipe.reset_at_s = True, None
            pipe.wake()


@local_address.register
def _local_address(stream: MemoryStream) -> Address:
    return stream.address


async def _first_of(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()
