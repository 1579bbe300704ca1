"""`Session`, the object through which one process makes calls on the grid.

A driver (the process that runs a job's script) has one session. So does each worker, because tasks
may make calls too. The socket to the peer is called the channel. The session passes each incoming
message to the request or stage that it belongs to. `grid.api.channel.reading` explains which thread
does what.

A page is a batch of a stage's pickled arguments. A slot is a running task's share of its machine.
A task that waits for calls of its own gives up its slot, so that those calls can run.

A map goes through the session's parts in this order:

1. `functions` sends the pickled function, and `open_stage` enters the map's stage into `stages`.
2. The stage sends its pages with `send`, and its consumer blocks in `wait`.
3. `reading` receives each result, and `_take` passes it to the stage. `callbacks` runs the
   callbacks of futures, in a thread of its own.
4. When the script or the task ends, `finish` waits for the stages that are still open.

`requests` handles the messages that have a single reply, such as storing a blob.

If the channel is lost, or one of the session's threads has an internal error, the session fails.
All pending and later calls then raise the same GridError, so that the script ends with a message
and doesn't hang.

A worker sets `session.task` before each task. If `session.nested` is true after a task, the worker
must call `finish_task` before it reports the task's result.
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
from grid.api.session import refusals, task_output
from grid.api.session.call_counts import Caller
from grid.api.session.function_table import Functions
from grid.api.session.setups import SETUPS
from grid.api.settings.modules import MODULES
from grid.api.settings.process import PROCESS
from grid.api.settings.prototypes import PROTOTYPES
from grid.ipc import frames, wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.segment_hints import RecordedHints
from grid.ipc.shared_memory import SharedMemory

if TYPE_CHECKING:
    from grid.api.session.callers import Callers

_STAGE_MESSAGES = frozenset({wire.Result, wire.Failure, wire.Cancelled, wire.Throttle})
JOIN_S_MAX = 2.0
"""The longest wait for a thread of a closed session. A thread ends within milliseconds, unless it
is running one of the script's callbacks.
"""
THREADS = tuple(
    f"grid-{name}"
    for name in ("reader", "callbacks", "flusher", "shared", "comparer", "dependents")
)
"""The names of the threads that end when their session is closed. We don't wait for the grid's
other threads, because they may be blocked in one of the script's iterators for ever.
"""


class Session:
    """The connection of one driver or worker to its job.

    `setup` is the peer's first message, which describes the job and this process's role. Messages
    that the session doesn't handle itself, such as a worker's tasks, are passed to `on_other`.
    """

    in_process: Any = None
    """The session itself if it runs tasks in this process (see `in_process.py`), or None."""
    open_functions: Any = None
    """The stages to which `submit` can still add calls (`grid.api.calls.OpenFunctions`)."""
    dependents: Any = None
    """The calls that wait for futures (`grid.api.stages.dependents.Dependents`), if any."""
    attempt: Callable[[], Any] | None = None
    """In a process that runs tasks, a function that returns the running task's checkpoints
    (`grid.api.session.attempts.Attempt`), or None outside a task.
    """
    seed_stage = -1
    """In a worker, the stage number from which the running task's random seed is derived."""
    actor_calls: Any = None
    """This process's calls to actors (`grid.api.actors.calls.ActorCalls`)."""
    actor_server: Any = None
    """The actor that this worker is running (see `grid.api.actors.serving`)."""
    judge: Any = None
    """The `grid.api.reuse.judge.Judge` of a script that was submitted with `--reuse`."""
    loop: Any = None
    """The script's most recent loop with checkpoints (`grid.api.checkpoints.Loop`)."""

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
        """The stage, index and attempt of the running task. The stage is -1 outside a task."""
        self.nested = False
        """True if the running task has made calls of its own."""
        self.stop_order: wire.Stop | None = None
        """The peer's order to stop a batch job's commands, once it has come."""
        self.exits_at_stop = False
        """True while such an order ends the worker at once, because there is nothing to save."""
        self.caller = Caller()
        """Counts the stages and actor calls of the running code, so a rerun's can be recognized."""
        self.trace_failure: Callable[[str], None] = lambda error: None
        """A function that makes the job's trace list the running task as failed, although the task
        returns a result. A shell command with an exit status is such a task.
        """
        self.error: GridError | None = None
        self.closing = False
        # True if the session failed during a call, or failed because of an internal error.
        self._lost_work = False
        self.callers: Callers | None = None
        """The object that displays the output of tasks. It exists only after `grid.connect`."""
        self._on_other = on_other
        # If the script is running again after a takeover, `setup.replay` names a file with the page
        # sizes of the earlier run. Maps use the same sizes again.
        self.stages = OpenStages(RecordedHints("" if self.worker else setup.replay))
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
            # Start the threads early, because Python 3.12 refuses to start a thread once the
            # script's last line has run, and calls may still be pending then.
            self.start_threads()

    # ---- threads ----

    def need(self, feature: str) -> None:
        """Call `Requests.need`, unless the job's tasks run in this process."""
        if self.in_process is None:
            self.requests.need(feature)

    def start_threads(self) -> None:
        """Start the reader thread and the callback thread, unless they run already."""
        self.callbacks.start()
        self.reading.start()

    def start_thread(self, name: str, work: Callable[[], None]) -> threading.Thread | None:
        """Run `work` in a daemon thread. Return the thread, or None if Python refuses to start it.

        Other threads depend on `work`, so the whole session fails if it raises an exception.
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
        self,
        condition: threading.Condition,
        ready: Ready,
        timeout_s: float | None = None,
        keeps_slot: bool = False,
    ) -> bool:
        """Block until `ready()` is true or `timeout_s` has passed, and return whether `ready()` is
        true.

        Use this to wait for the results of calls. Unlike `Reading.wait`, it is safe in a future's
        callback. Waiting there blocks the callback thread, so this method lets futures complete
        without that thread. A task gives up its slot meanwhile, unless `keeps_slot` is true.
        """
        if self.callbacks.is_current:
            with self.callbacks.stalled():
                return self.reading.wait(condition, ready, timeout_s, keeps_slot)
        is_ready = self.reading.wait(condition, ready, timeout_s, keeps_slot)
        self.callbacks.run_without_thread()
        return is_ready

    def poll(self, done: Ready) -> bool:
        """Handle the messages that have already arrived, and then return the result of `done()`."""
        with self.callbacks.stalled() if self.callbacks.is_current else contextlib.nullcontext():
            return self.reading.poll(done)

    def wait_for_callbacks(self) -> None:
        """Wait until the callbacks of all finished futures have run.

        Inside a callback this returns at once, because the callback would wait for itself.
        """
        callbacks = self.callbacks
        callbacks.run_without_thread()
        if not callbacks.is_current:
            # The reader thread marks a future as done and queues its callbacks under this lock, so
            # the count includes every future that is done.
            with callbacks.changed:
                queued = callbacks.queued
            self.wait(callbacks.changed, lambda: callbacks.ended >= queued)

    def until_quiet(self, step: Callable[[], object]) -> None:
        """Repeat `step` until nothing can make more calls. `step` must wait for the pending calls.

        A future's callback can make more calls. An executor (see `grid.api.executor`) may also have
        a *backlog* of calls that it has not sent yet. `step` may ask for another round by returning
        true.
        """
        callbacks = self.callbacks
        while True:
            old_counts = callbacks.ended, callbacks.backlogs_ended
            wants_repeat = step()
            callbacks.run_without_thread()
            if not callbacks.is_current:
                self.wait(callbacks.changed, lambda: callbacks.idle)
            # A callback or an executor's backlog that ended in this round may have made new calls.
            if self.error is not None or not (
                wants_repeat or old_counts != (callbacks.ended, callbacks.backlogs_ended)
            ):
                return

    # ---- what arrives ----

    def _take(self, message: Any, body: Any) -> None:
        """Pass one message from the peer to its recipient. This runs in the reading thread."""
        message_type = type(message)
        stage = (
            self.stages.by_number.get(message.stage) if message_type in _STAGE_MESSAGES else None
        )
        if message_type is wire.Result or message_type is wire.Failure:
            self.stages.ended += 1
        if stage is not None:
            if message_type is wire.Result:
                # These are the results of the tasks [lo, hi). They are in `body`, or else in the
                # file `path`, after `skip` values that belong to other tasks.
                stage.on_result(message.lo, message.hi, body, message.path, message.skip)
            elif message_type is wire.Failure:
                # If the grid itself has refused the call, `finish` reports that even if the script
                # ignores the error.
                refusals.note_failure(getattr(stage, "name", ""), message)
                stage.on_failure(message, body)
            elif message_type is wire.Cancelled:
                stage.on_cancelled(message.lo, message.hi)
            else:
                # The peer tells the stage to pause sending pages (`hold`), or to resume.
                stage.on_throttle(message.hold)
        elif message_type in (wire.ActorAnswers, wire.ActorAhead, wire.ActorStalled):
            if self.actor_calls is not None:
                self.actor_calls.on_actor(message)
        elif message_type is wire.ActorWork or message_type is wire.ActorStart:
            if self.actor_server is not None:
                self.actor_server.take(message)
        elif message_type is wire.Released:
            # The peer has finished with shared memory that this process passed to it.
            self.shared_memory.released(message.path, message.reusable)
        elif message_type is wire.Broken:
            self._fail(message.reason)
        elif message_type is wire.Reply:
            self.requests.answer(message)
        elif message_type is wire.Printed and self.callers is not None:
            self.callers.show(message, body)
        elif message_type is wire.Result and message.path:
            # The stage is closed, so nobody will read the result's file.
            self.requests.unlink(message.path)
        elif message_type not in _STAGE_MESSAGES and self._on_other is not None:
            self._on_other(message, body)

    def lose(self, cause: BaseException) -> None:
        """Fail the session, because `cause` has closed the channel or stopped a thread of ours."""
        if isinstance(cause, frames.FrameError):
            text = (
                f"the peer speaks another version of the local protocol ({cause}): "
                "restart it with grid set --restart"
            )
        elif self.closing:
            text = "the grid's session is closed: make calls and read their results before it ends"
        elif isinstance(cause, ChannelClosed):
            text = (
                "the grid went away in the middle of this job: its peer stopped or was killed. "
                "Check this machine with grid doctor, and run the job again unless it has resumed"
            )
        else:
            text = (
                f"this process can't go on using the grid, because of an internal error: {cause!r}"
                ". Unless memory ran out, this is a bug of peergrid: please report it"
            )
            self._lost_work = True
            with contextlib.suppress(Exception):  # Memory may be short, or stderr closed.
                traceback.print_exception(cause)
        self._fail(text)

    def _fail(self, text: str) -> None:
        with self.stages.lock:
            if self.error is not None:
                return
            self.error = error = GridError(text)
        stages = self.stages.all()
        self._lost_work |= any(not stage.idle for stage in stages)
        self.requests.fail(error)
        for stage in stages:
            stage.fail(error)
        self.flusher.stop()

    # ---- sending ----

    def send(self, message: wire.Message, *buffers: wire.Buffer) -> None:
        """Send a message with `buffers` as its body. Raises GridError if the session has failed."""
        if self.error is not None:
            raise self.error
        try:
            self.channel.send(message, *buffers)
        except ChannelClosed as error:
            self.lose(error)
            assert self.error is not None
            raise self.error from None

    # ---- stages ----

    def open_stage(
        self,
        stage: Stage,
        fn: int,
        name: str,
        ordered: bool,
        options: wire.Options,
        kind: int = 0,
        key: bytes = b"",
        files: tuple[wire.OwnFile, ...] = (),
    ) -> int:
        """Return the number of a new stage, which is announced together with its first page.

        `fn` is the number that `Functions.define` gave to the stage's function. `kind` is a
        constant of `segment_format` that says how the arguments are packed. `key` lets a later job
        with `--reuse` recognize the stage. If the script is running again after a takeover, `files`
        lists the files that it has written so far. Raises GridError if the session has failed.
        """
        with self.stages.lock:
            stage.number = number = self.stages.count
            self.enlist(stage)
            self.stages.count += 1
            # `place` tells the leader which stage this repeats if the task runs again. It is (the
            # number of the actor call being served or -1, the number of this caller's earlier
            # stages).
            place = (self.caller.call, self.caller.stages) if self.worker else None
            self.caller.stages += 1
        parent = self.begin_call()[:2]  # The stage and index of the task that opens this stage.
        self.channel.defer(
            wire.Stage(number, fn, name, ordered, options, *parent, kind, place, key, files)
        )
        return number

    def enlist(self, calls: Stage) -> None:
        """Add a stage, or the calls to actors, to the table. Raises GridError after a failure."""
        with self.stages.lock:
            if self.error is not None:
                raise self.error
            self.stages.by_number[calls.number] = calls
        # In a worker, any call is made by the running task.
        self.nested = self.worker

    def begin_call(self) -> wire.Caller:
        """Return the (stage, task index, actor call) that is about to make calls of its own.

        An actor first sends its buffered answers. The leader would otherwise think that their
        callers still wait, and might take the new calls for a cycle.
        """
        if self.actor_server is not None:
            self.actor_server.flush()
        stage, index, _ = self.task
        return stage, index, self.caller.call

    # ---- the end ----

    def finish(self) -> None:
        """Wait for all stages, as at the end of a script, and drop the results that are unread.

        Unread errors are reported on stderr. Any task output that has not been shown yet is written
        to stdout. Raises GridError if the session failed before the stages ended, unless the script
        has already seen that error.
        """
        try:
            self.until_quiet(self.stages.finish_some)
            # An error that has a traceback was already raised once, so the script has seen it.
            if self._lost_work and self.error is not None and self.error.__traceback__ is None:
                raise self.error
        finally:
            task_output.show_all()
            refusals.report()

    def cancel_all(self, reason: str) -> None:
        """Cancel all stages, because the script or the task has failed or was interrupted."""
        self.stages.cancel(reason)
        # The peer can't see the exit status of a connected process, and a cancelled stage doesn't
        # show a failure, since any map that raises is cancelled. The stage -1 therefore reports it.
        if not self.worker and self.error is None:
            with contextlib.suppress(GridError):
                self.send(wire.Cancel(-1, reason=reason))

    def finish_task(self, error: BaseException | None) -> None:
        """Wait for any calls that a finished task has left running.

        If the task has raised `error`, its calls are cancelled instead. This method resets
        `nested` for the next task.
        """
        if error is not None:
            # The task's failure will show this error, so `finish` must not report it as well.
            refusals.shown(error)
            self.cancel_all("the task that made the call failed")
        self.finish()
        self.nested = False
        self.caller.begin(-1)  # Count from zero again. The -1 means outside any actor call.
        assert self.slot is not None
        self.slot.resume()

    def close(self) -> None:
        """Close the channel, and tell the session's threads to end."""
        self.closing = True
        self.channel.close()
        for stop in self.on_close:
            stop()

    def release(self) -> None:
        """Drop the grid's references to the script's objects. Call this at exit, after `close`.

        Python never frees an object while a daemon thread or one of the grid's hooks refers to it.
        Without this step, files in the script's globals would not be flushed and closed, and
        finalizers would not run.
        """
        for thread in threading.enumerate():
            if thread.name in THREADS:
                # `join` raises RuntimeError for a thread that is still starting.
                with contextlib.suppress(RuntimeError):
                    thread.join(JOIN_S_MAX)
        # These tables hold the script's functions, modules and settings, to send them to workers.
        for table in (DEFINITIONS, MODULES, PROTOTYPES, PROCESS, SETUPS):
            table.release()
