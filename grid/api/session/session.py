"""The grid as one process sees it: its channel, its stages, its requests. In a driver and, for
nested calls, in a worker.

Rules this file keeps:

- `channel/reading.py` describes which thread does what; frames that are not for a session go to
  `on_other`;
- a lost channel, or an internal error in one of the session's threads, fails everything that waits,
  once, so that the script ends with a message.

A worker sets `session.task` before each task. If `session.nested` is true after a task, it calls
`finish_task(failed)` before it reports the task's result.
"""

from __future__ import annotations

import contextlib
import threading
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from grid.api.channel.callbacks import Callbacks
from grid.api.channel.flusher import Flusher
from grid.api.channel.open_stages import OpenStages, Stage
from grid.api.channel.reading import Reading, Ready
from grid.api.channel.requests import Requests
from grid.api.channel.task_slot import TaskSlot
from grid.api.errors import GridError
from grid.api.pickling.definitions import DEFINITIONS
from grid.api.session import task_output
from grid.api.session.function_table import Functions
from grid.api.settings.modules import MODULES
from grid.api.settings.process import PROCESS
from grid.ipc import frames, wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.segment_hints import Record
from grid.ipc.shared_memory import SharedMemory

if TYPE_CHECKING:
    from grid.api.session.callers import Callers

_OF_STAGES = frozenset({wire.Result, wire.Failure, wire.Cancelled, wire.Throttle})
JOIN_S_MAX = 2.0
"""A thread of a closed session ends in milliseconds, unless it is in a callback of the script's."""
THREADS = "grid-reader", "grid-callbacks", "grid-flusher", "grid-shared", "grid-comparer"
"""Those that end with their session. Others may wait for the script's iterators for ever."""


class Session:
    """One process's end of a job."""

    in_process: Any = None
    """This session, if it runs the calls itself, without a grid (`grid.api.session.in_process`)."""
    open_functions: Any = None
    """Those that have a stage open for submitted calls (`grid.api.calls.OpenFunctions`)."""
    loop: Any = None
    """The latest that makes checkpoints (`grid.api.checkpoints.Loop`)."""

    def __init__(
        self,
        channel: Channel,
        setup: wire.Setup,
        on_other: Callable[[Any, Any], None] | None = None,
    ) -> None:
        self.channel = channel
        self.setup = setup
        self.worker = setup.role == "worker"
        self.task = (-1, -1, 0)
        """(stage, index, attempt) of the running task, as given in its Run."""
        self.nested = False
        """Whether the running task made stages."""
        self.error: GridError | None = None
        self.closing = False
        self._lost = False  # the channel went while calls were under way
        self.callers: Callers | None = None
        """In a driver that shows itself what its tasks print."""
        self._on_other = on_other
        self.stages = OpenStages(Record("" if self.worker else setup.replay))
        self.slot = TaskSlot(self.send, self.stages) if self.worker else None
        self.reading = Reading(self, channel, self._take, self.slot)
        self.callbacks = Callbacks(self.start_thread)
        self.requests = Requests(setup, self.send, self.reading.wait)
        self.functions = Functions(self.send, self.requests)
        self.flusher = Flusher(self.start_thread)
        self.shared_memory = SharedMemory(setup.shared_bytes)
        self.on_close: list[Callable[[], None]] = [
            self.flusher.stop,
            self.callbacks.stop,
            self.shared_memory.closed.set,
        ]
        if not self.worker:
            # Later, after the script's last line, Python 3.12 would start none.
            self.start_threads()

    # ---- threads ---------------------------------------------------------------------------------

    def start_threads(self) -> None:
        """Start the reader and the callback thread, unless they run already."""
        self.callbacks.start()
        self.reading.start()

    def start_thread(self, name: str, work: Callable[[], None]) -> threading.Thread | None:
        """Run `work` in a daemon thread. If it raises, the session fails, for others depend on it.

        Returns None if Python starts no more threads.
        """

        def guarded() -> None:
            try:
                work()
            except BaseException as error:
                self.lose(error)

        thread = threading.Thread(target=guarded, name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:
            return None
        return thread

    def wait(
        self, condition: threading.Condition, ready: Ready, timeout_s: float | None = None
    ) -> bool:
        """Wait for calls, as `Reading.wait` does. A callback may do so, too."""
        if self.callbacks.is_current:
            with self.callbacks.stalled():
                return self.reading.wait(condition, ready, timeout_s)
        found = self.reading.wait(condition, ready, timeout_s)
        self.callbacks.run_without_thread()
        return found

    def poll(self, done: Ready) -> bool:
        """Return whether calls are `done()`, after giving them the chance to be."""
        with self.callbacks.stalled() if self.callbacks.is_current else contextlib.nullcontext():
            return self.reading.poll(done)

    def wait_for_callbacks(self) -> None:
        """Wait until the callbacks of the futures that are done have run. A callback doesn't
        wait.
        """
        callbacks = self.callbacks
        callbacks.run_without_thread()
        if not callbacks.is_current:
            with callbacks.changed:  # The reader holds it from settling a future to queueing it.
                queued = callbacks.queued
            self.wait(callbacks.changed, lambda: callbacks.ended >= queued)

    def until_quiet(self, step: Callable[[], object]) -> None:
        """Repeat `step`, which waits for calls, until nothing is left that could make more.

        Callbacks and the backlogs of executors can. `step` returns true if it wants another round.
        """
        callbacks = self.callbacks
        while True:
            before = callbacks.ended, callbacks.backlogs_ended
            again = step()
            callbacks.run_without_thread()
            if not callbacks.is_current:
                self.wait(callbacks.changed, lambda: callbacks.idle)
            if self.error is not None or not (
                again or before != (callbacks.ended, callbacks.backlogs_ended)
            ):
                return

    # ---- what arrives ----------------------------------------------------------------------------

    def _take(self, message: Any, body: Any) -> None:
        kind = type(message)
        stage = self.stages.by_number.get(message.stage) if kind in _OF_STAGES else None
        if kind is wire.Result or kind is wire.Failure:
            self.stages.ended += 1
        if stage is not None:
            if kind is wire.Result:
                stage.on_result(message.lo, message.hi, body, message.path, message.skip)
            elif kind is wire.Failure:
                stage.on_failure(message, body)
            elif kind is wire.Cancelled:
                stage.on_cancelled(message.lo, message.hi)
            else:
                stage.on_throttle(message.hold)
        elif kind is wire.Released:
            self.shared_memory.released(message.path, message.reusable)
        elif kind is wire.Broken:
            self._fail(message.reason)
        elif kind is wire.Reply:
            self.requests.answer(message)
        elif kind is wire.Printed and self.callers is not None:
            self.callers.show(message, body)
        elif kind is wire.Result and message.path:
            self.requests.unlink(message.path)
        elif kind not in _OF_STAGES and self._on_other is not None:
            self._on_other(message, body)

    def lose(self, cause: BaseException) -> None:
        """Fail everything that waits for the channel, because it is gone or can't be served."""
        if isinstance(cause, frames.FrameError):
            text = f"the peer speaks another version of the local protocol: {cause}"
        elif self.closing:
            text = "the grid's session is closed"
        elif isinstance(cause, ChannelClosed):
            text = "the grid went away in the middle of this job: its peer stopped or was killed"
        else:
            text = (
                f"this process can't go on using the grid, because of an internal error: {cause!r}"
            )
            self._lost = True
            with contextlib.suppress(Exception):  # Memory may be short, or stderr closed.
                traceback.print_exception(cause)
        self._fail(text)

    def _fail(self, text: str) -> None:
        with self.stages.lock:
            if self.error is not None:
                return
            self.error = error = GridError(text)
        stages = self.stages.all()
        self._lost |= any(not stage.idle for stage in stages)
        self.requests.fail(error)
        for stage in stages:
            stage.fail(error)
        self.flusher.stop()

    # ---- sending ---------------------------------------------------------------------

    def send(self, message: wire.Message, *buffers: wire.Buffer) -> None:
        """Send a frame. Raises GridError when the peer is gone."""
        if self.error is not None:
            raise self.error
        try:
            self.channel.send(message, *buffers)
        except ChannelClosed as error:
            self.lose(error)
            assert self.error is not None
            raise self.error from None

    # ---- stages ----------------------------------------------------------------------------------

    def open_stage(
        self, stage: Stage, fn: int, name: str, ordered: bool, options: wire.Options, kind: int = 0
    ) -> int:
        """Declare a new stage; return its number. Raises GridError when the peer is gone."""
        with self.stages.lock:
            if self.error is not None:
                raise self.error
            number = self.stages.add(stage)
        self.nested = self.worker
        parent_stage, parent_index, _ = self.task
        self.send(wire.Stage(number, fn, name, ordered, options, parent_stage, parent_index, kind))
        return number

    # ---- the end ---------------------------------------------------------------------------------

    def finish(self) -> None:
        """Wait for all stages, as at a script's end; results that nobody reads are dropped.

        Errors that nobody saw are reported on stderr, and what tasks printed is written to stdout
        if nobody asked for it before. Raises GridError if the grid is gone before the stages are
        over.
        """
        try:
            self.until_quiet(self.stages.finish_some)
            # An error with a traceback was raised before.
            if self._lost and self.error is not None and self.error.__traceback__ is None:
                raise self.error
        finally:
            task_output.show_all()

    def cancel_all(self, reason: str) -> None:
        """Give up all stages, as when the script failed."""
        self.stages.cancel(reason)

    def finish_task(self, failed: bool) -> None:
        """The task has ended: wait for the stages it left, or cancel them. Resets `nested`."""
        if failed:
            self.cancel_all("the task that made it failed")
        self.finish()
        self.nested = False
        assert self.slot is not None
        self.slot.resume()

    def close(self) -> None:
        """Close the channel, and have the threads end."""
        self.closing = True
        self.channel.close()
        for stop in self.on_close:
            stop()

    def release(self) -> None:
        """After `close`, at exit: let Python close the files, and run the finalizers, in the
        script's globals.

        It never frees what daemon threads hold, nor what the grid's hooks lead to.
        """
        for thread in threading.enumerate():
            if thread.name in THREADS:
                with contextlib.suppress(RuntimeError):  # it is only just being started
                    thread.join(JOIN_S_MAX)
        for holder in (DEFINITIONS, MODULES, PROCESS):
            holder.release()
