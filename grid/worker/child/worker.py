"""The main loop of a worker, the process that runs a job's tasks.

The peer on this machine sends tasks in batches called bundles. The worker runs the tasks one at a
time in its main thread, and reports each task exactly once. It exits when the peer disconnects.

Bundles that arrive while a task is running are queued. While it runs a task, the main thread reads
the socket only if the task waits for a call of its own, such as a nested `grid.map`. A background
thread, the clock thread, therefore wakes up regularly to read messages and to send any results and
output that are due.
"""

from __future__ import annotations

import contextlib
import faulthandler
import mmap
import os
import socket
import threading
import time
from queue import Empty, SimpleQueue
from typing import Any, Final, NoReturn

from grid.api.folders import folder
from grid.api.session import interruptions
from grid.ipc import frames, wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.platform import signals
from grid.platform.processes import limit_allocations
from grid.worker.child import stacks
from grid.worker.child.start import start_child
from grid.worker.child.tasks import TaskLoop

TICK_S: Final = 0.1
"""The clock thread's interval. It limits how long a running task can delay earlier results, printed
output, or the answer to a `wire.Revoke` (the peer's request to return a queued bundle).
"""
TICK_SHARE: Final = 0.05
TICK_S_MAX: Final = 0.5
"""While one bundle keeps running, each interval is longer by this share, up to this limit. The
interval is also at least the time that the bundle should take, up to the same limit. On busy cores,
each turn of the clock thread with the GIL can hold the task up for milliseconds.
"""
NESTED_TICK_S: Final = 0.02
"""The clock thread's interval once a task has started subtasks. A task that waits for its subtasks
must give up its core, because the subtasks may need that core in order to run. The shorter interval
lets the clock thread notice the wait, and free the core, sooner.
"""
NO_BUNDLE: Final = -1
"""Queuing this number only wakes the main thread."""
IDLE_S: Final = 1.0
"""The interval at which an idle worker checks whether the peer is still connected."""


def main(sock: socket.socket, progress_fd: int) -> NoReturn:
    """Run tasks until the peer disconnects.

    `progress_fd` is shared memory in which the worker writes the index of the running task, so that
    the peer can read it.
    """
    # A process that a task forks is not a worker, and must not keep the socket open. If it
    # forks in turn, this runs again, and must not close a file that has got the same descriptor.
    os.register_at_fork(after_in_child=sock.close)
    try:
        channel, setup = start_child(sock)
        faulthandler.enable(2)
        progress = mmap.mmap(progress_fd, 0)
        os.close(progress_fd)
        with memoryview(progress).cast("q") as view:
            Worker(channel, setup, view).serve()
    except (ChannelClosed, frames.FrameError):
        # The peer is gone, so the error can't be reported.
        os._exit(1)


class Worker:
    """The queue of bundles in this process, and its clock thread."""

    def __init__(self, channel: Channel, setup: wire.Setup, progress: memoryview) -> None:
        self._channel = channel
        self._bundles: dict[int, tuple[wire.Run, Any]] = {}
        """The bundles that have not started, by number, as (message, body). The main thread and a
        `wire.Revoke` may both want one. Whichever pops it first has it, so no lock is needed.
        """
        self._order: SimpleQueue[int] = SimpleQueue()
        """The bundles' numbers in the order of arrival, including those of revoked bundles."""
        self._running: int | None = None
        """The number of the bundle that is running."""
        self._expected_s = 0.0
        """The time that the running bundle should take, according to the peer."""
        self._early_order: wire.ImportEarly | None = None
        self._tasks = TaskLoop(channel, setup, progress, self._handle_message)
        self._session = self._tasks.session
        self._dump_stack = stacks.dump
        if setup.kind is wire.JobKind.COMMANDS:
            from grid.api.commands import task
            from grid.worker.child.program.host import Host

            host = task.guards = Host(setup)
            self._dump_stack = host.answer

    def serve(self) -> NoReturn:
        """Run bundles as they arrive. Raises ChannelClosed when the peer disconnects."""
        # Give the clock thread a small stack, because stacks count against the memory limit.
        previous_stack_size = threading.stack_size(256 << 10)
        threading.Thread(target=self._clock, name="grid-clock", daemon=True).start()
        threading.stack_size(previous_stack_size)
        # Large input files are normally downloaded when a task opens them. If this worker can't
        # intercept opens, `fetch_first` downloads them all now.
        if folder.current is not None:
            folder.current.fetch_first()
        # `reading.pump(condition, deadline)` handles incoming messages until the condition holds.
        reading = self._session.reading
        order = self._order
        while True:
            if self._bundles:
                # Read pending messages first, because one of them may revoke the next bundle.
                reading.pump(_never, 0.0)
            if not reading.pump(order.qsize) and self._session.error is not None:
                raise ChannelClosed(str(self._session.error))
            if self._early_order is not None:
                self._tasks.import_early(self._early_order)
                self._early_order = None
            # This waits only if a task has started a reader thread, which then queues the bundles.
            try:
                number = order.get(timeout=IDLE_S)
            except Empty:
                continue
            self._run(number)

    def _run(self, number: int) -> None:
        if (queued := self._bundles.pop(number, None)) is None:
            return
        # The peer may also take a bundle back through shared memory, which `claim` checks.
        if not self._tasks.claim(number):
            self._channel.send(wire.Returned(number))
            return
        run, body = queued
        loader = self._tasks.loader
        # The loader notes if a task forks, because the child may keep the arguments mapped.
        loader.forked = False
        self._running = number
        self._expected_s = run.expected_us / 1e6
        self._tasks.run(run, body)
        self._running = None
        self._expected_s = 0.0
        # The arguments were in shared memory, which the peer may reuse once this process has let
        # go. `unmap` returns False if a task or a forked child may still be using it.
        if run.shared:
            self._channel.send(wire.Unmapped(number, loader.unmap()))

    def _handle_message(self, message: Any, body: Any) -> None:
        """Handle a message that is meant for the worker itself. Any thread may call this method."""
        kind = type(message)
        if kind is wire.Run:
            self._bundles[message.bundle] = message, body
            self._order.put(message.bundle)
        elif kind is wire.Revoke and self._bundles.pop(message.bundle, None) is not None:
            self._channel.send(wire.Returned(message.bundle))
        elif kind is wire.Function:
            self._tasks.loader.pickled[message.fn] = body
        elif kind is wire.LimitMemory:
            limit_allocations(message.size)
        elif kind is wire.DumpStack:
            self._dump_stack()
        elif kind is wire.Stop:
            self._session.stop_order = message
            if self._session.exits_at_stop:
                os._exit(0)
        elif kind is wire.ImportEarly:
            self._early_order = message
            self._order.put(NO_BUNDLE)
        elif kind is wire.Forget:
            self._tasks.loader.forget(message.fn)

    def _clock(self) -> None:
        """Run the clock thread, which does the periodic work that a long task would otherwise
        delay.
        """
        # Block all signals in this thread, so that it gets none that the main thread has delayed.
        signals.refuse()
        # `slot` stands for the core that the running task holds. `session.nested`, below, is true
        # if that task has started subtasks.
        slot = self._session.slot
        reporter = self._tasks.reporter
        reading = self._session.reading
        assert slot is not None, "a worker's session has no slot"
        checked_s = time.monotonic()
        tick_s = TICK_S
        with contextlib.suppress(ChannelClosed):
            while True:
                previous_bundle = self._running
                # This is the thread's sleep, during which it samples the running tasks' durations.
                self._tasks.stopwatch.watch(NESTED_TICK_S if self._session.nested else tick_s)
                self._tasks.prints.tick()
                is_same_bundle = previous_bundle is not None and previous_bundle == self._running
                tick_s = tick_s * (1 + TICK_SHARE) if is_same_bundle else TICK_S
                tick_s = min(max(tick_s, self._expected_s), TICK_S_MAX)
                if self._running is None:
                    continue
                if time.monotonic() > checked_s + interruptions.CHECK_S:
                    interruptions.exit_if_interrupted(self._session)
                    checked_s = time.monotonic()
                reporter.flush_stale()
                # This does nothing while the main thread is reading the socket.
                reading.pump(_never, 0.0)
                if self._session.nested:
                    # Give up the task's core if it is only waiting for its subtasks.
                    slot.look()


def _never() -> bool:
    return False
