"""A worker process: it takes bundles of tasks from its peer, runs them in its main thread, and
reports each of them once.

What arrives while a task runs is queued: the task's own calls read the channel, or the clock thread
does when the task takes long. When the peer is gone, so is the worker.
"""

from __future__ import annotations

import contextlib
import faulthandler
import mmap
import os
import socket
import threading
import time
from collections import deque
from typing import Any, Final, NoReturn

from grid.ipc import frames, wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.platform.processes import limit_allocations
from grid.worker.child.start import start_child
from grid.worker.child.tasks import TaskLoop

TICK_S: Final = 0.1
"""Of the clock thread: how long a result, a print or a Revoke may wait behind a long task."""
NESTED_TICK_S: Final = 0.02
"""The same while a task waits for calls of its own: other work may wait for its slot."""
IDLE_S: Final = 1.0
"""Between two looks of an idle worker at whether its peer is still there."""


def main(sock: socket.socket, progress_fd: int) -> NoReturn:
    """Serve until the peer is gone."""
    channel = Channel(sock, wire.to_child_decoder)
    # what a task forks is no worker
    os.register_at_fork(after_in_child=lambda: os.close(channel.fileno()))
    try:
        setup = start_child(channel)
        faulthandler.enable(2)
        cell = mmap.mmap(progress_fd, wire.PROGRESS.size)
        os.close(progress_fd)
        with memoryview(cell).cast("q") as view:
            Worker(channel, setup, view).serve()
    except (ChannelClosed, frames.FrameError):
        os._exit(1)  # nobody is left to hear of it


class Worker:
    """The bundles that wait in this process, and the clock that looks after long tasks."""

    def __init__(self, channel: Channel, setup: wire.Setup, cell: memoryview) -> None:
        self._channel = channel
        self._queue: deque[tuple[wire.Run, Any]] = deque()
        self._lock = threading.RLock()
        self._arrived = threading.Condition(self._lock)
        self._busy = False
        self._tasks = TaskLoop(channel, setup, cell, self._take)
        self._session = self._tasks.session

    def serve(self) -> NoReturn:
        """Run what arrives. Raises ChannelClosed."""
        before = threading.stack_size(256 << 10)  # it counts against the memory limit
        threading.Thread(target=self._clock, name="grid-clock", daemon=True).start()
        threading.stack_size(before)
        while True:
            item = self._next()
            self._busy = True
            try:
                self._run(*item)
            finally:
                self._busy = False

    def _run(self, run: wire.Run, body: Any) -> None:
        loader = self._tasks.loader
        loader.forked = False
        try:
            self._tasks.run(run, body)
        finally:
            if run.shared:
                self._channel.send(wire.Unmapped(run.bundle, loader.unmap()))

    def _take(self, message: Any, body: Any) -> None:
        """Take a frame that is none of the session's, in whichever thread read it."""
        kind = type(message)
        if kind is wire.Function:
            self._tasks.loader.pickled[message.fn] = body
            return
        if kind is wire.LimitMemory:
            limit_allocations(message.size)
            return
        if kind is wire.Forget:
            self._tasks.loader.forget(message.fn)
            return
        with self._lock:
            if kind is wire.Run:
                self._queue.append((message, body))
            elif kind is wire.Revoke:
                for item in self._queue:
                    if item[0].bundle == message.bundle:
                        self._queue.remove(item)
                        self._channel.send(wire.Returned(message.bundle))
                        break
            self._arrived.notify()

    def _next(self) -> tuple[wire.Run, Any]:
        """Wait for the next bundle. Raises ChannelClosed."""
        reading = self._session.reading
        if self._queue:
            reading.pump(_never, 0.0)  # a Revoke may stand behind the Run that it revokes
        while True:
            with self._lock:
                if self._queue:
                    return self._queue.popleft()
            if reading.pump(self._queue.__len__):
                continue
            with self._arrived:  # the session's reader has taken over
                while not self._queue and self._session.error is None:
                    self._arrived.wait(IDLE_S)
            if not self._queue and self._session.error is not None:
                raise ChannelClosed(str(self._session.error))

    def _clock(self) -> None:
        """Thread: see to what a long task would hold up, every TICK_S."""
        slot, reporter, reading = self._session.slot, self._tasks.reporter, self._session.reading
        assert slot is not None
        with contextlib.suppress(ChannelClosed):
            while True:
                time.sleep(NESTED_TICK_S if self._session.nested else TICK_S)
                self._tasks.prints.tick()
                if not self._busy:
                    continue
                reporter.flush_stale()
                reporter.give_back()
                # This does nothing while the task reads the channel itself.
                reading.pump(_never, 0.0)
                if self._session.nested:
                    slot.look()


def _never() -> bool:
    return False
