"""Sends the calls that one process makes to actors, and completes their futures.

An actor is an object that lives in a worker process, as in Ray or Dask. Every call of its methods
goes through the job's leader. The caller is the script or a task.

A call's *position* is its number among all of the caller's calls, whichever actor they go to. Calls
are sent in that order, and the leader recognises a repeated call by its position. An isolated call
is sent at once. Calls in quick succession to one actor share a message, the *batch*.

A caller ends only when all its calls are answered, even if it fails. A call can't be cancelled,
because it may already have taken effect.

After a failure, the script is *replayed*: it runs again and repeats its calls. A round trip for
each repeated call would be slow, so the leader sends the recorded answers *ahead* of the calls.
Each comes with its call's *digest*, a short hash of the actor, the method and the arguments.
Suppose that the first run made `counter.add(5)` at position 0, and got 5:

1. The leader sends "position 0: digest of `counter.add(5)`, answer 5" to the restarted script.
2. The script calls `counter.add(5)`. The digests match, so the future is done at once.
3. A later batch reports the call to the leader, with its digest but without its arguments.

Two threads meet here. The calling thread runs `call`, and the *reader* thread, which receives the
peer's messages, runs `on_actor`.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
import weakref
from typing import Final

from grid.api.actors import parcels
from grid.api.call_types import Args
from grid.api.channel import open_stages
from grid.api.channel.flusher import FLUSH_S
from grid.api.errors import GridError, tell
from grid.api.folders.effects import TaskEffects
from grid.api.folders.merging import siblings
from grid.api.session import task_output
from grid.api.session.session import Session
from grid.api.stages.outcomes import Loaded, Outcome
from grid.api.stages.submit_stage import GridFuture
from grid.ipc import wire

UNANSWERED_BYTES_MAX: Final = 1 << 20
"""A further call blocks while the caller's unanswered calls take more than this in messages."""
STORED_DIVISOR: Final = 64
"""Arguments in blobs count against `UNANSWERED_BYTES_MAX` with their size divided by this."""
BATCH_CALLS_MAX: Final = 128
"""The most calls in one message. A larger batch would leave the actor idle while it fills."""
UNREAD_ERRORS_MAX: Final = 3
"""Each process reports only this many errors that nobody has read, because a loop may make many."""
_NO_RECORD: Final = None, wire.ANSWERED_AHEAD
"""The (digest, answer) of a position without a recorded answer. It matches no call's digest."""
_unread_errors = itertools.count()


class ActorCalls(open_stages.Stage):
    """The unanswered calls of one process.

    The session is this process's connection to the grid. It treats this object like one of its
    stages, so it flushes it, fails it and waits for it at the end.

    Each call enters two places. It stays in `_batch` until it is sent, and in `_futures` until it
    is answered. In a replay, the answer may come first.
    """

    number = wire.ACTOR_CALLS

    def __init__(self, session: Session) -> None:
        self._session = session
        self._lock = threading.RLock()
        """Guards the numbering and sending of calls. The reader thread never takes it."""
        self._changed = threading.Condition()
        """Callers wait here for answers."""
        # The futures of the unanswered calls, by position.
        self._futures: dict[int, ActorFuture] = {}
        self._recorded_answers: dict[int, tuple[bytes, wire.Parcel]] = {}
        """The digests and recorded answers of calls that have yet to be made, by position."""
        self._answer_lock = threading.RLock()
        """Keeps the reader thread and a calling thread from completing futures out of order."""
        self._unread_answers: weakref.WeakValueDictionary[int, _Answer] = (
            weakref.WeakValueDictionary()
        )
        """The answers that have blobs, and whose futures may still be read."""
        self._droppable_until = 0
        """The last end of `_droppable_range`, from which its next search continues."""
        # Running totals of the calls' sizes. Their difference is the size of the unanswered calls.
        self._sent_bytes = self._answered_bytes = 0
        self._is_stalled = False
        """True if the leader has asked this waiting task to give up its slot (see `idle`)."""
        self._batch_actor, self._batch_start = b"", 0
        """The actor that all calls in `_batch` go to, and the position of the first of them."""
        self._batch: list[tuple[bytes, wire.Parcel]] = []
        """The (digest, arguments) of the unsent calls, which have consecutive positions."""
        self._batch_bytes = 0
        self._flushed_at = 0.0

    @property
    def idle(self) -> bool:
        """True if this process has no wait for an actor that should free its slot.

        A task that waits for other tasks gives up its slot. A task that waits for an actor keeps
        it, and so counts as idle here, until the leader sends `ActorStalled`. That message says
        that an actor may need the slot.
        """
        return not self._futures or (self._session.worker and not self._is_stalled)

    def call(self, actor: bytes, digest: bytes, arguments: wire.Parcel) -> ActorFuture:
        """Send or buffer a call, and return its future. Raises GridError if the session failed.

        Arguments and answers are *parcels*: a pickle (`data`) with the `blobs` that it needs. An
        answer may also have an `error`, and the text that the method has `printed`.
        """
        session = self._session
        future = ActorFuture(session, self)
        # 1. Apply flow control. If the unanswered calls exceed `UNANSWERED_BYTES_MAX`, wait until
        # they have fallen to half of that.
        future.size = len(arguments.data) + wire.ACTOR_ITEM_BYTES * (1 + len(arguments.blobs))
        future.size += parcels.stored_bytes(arguments) // STORED_DIVISOR
        if self._sent_bytes - self._answered_bytes > UNANSWERED_BYTES_MAX:
            self.flush()
            session.wait(self._changed, self._has_room, keeps_slot=True)
        with self._lock:
            # Enter the session's table of stages, at the first call or after `finish` has left it.
            if self.number not in session.stages.by_number:
                session.enlist(self)
            # 2. Number the call. `session.caller.calls` is the next position. A batch has
            # consecutive positions for one actor, so a call that doesn't continue it starts a new
            # one. Creating an actor also uses up a position.
            if actor != self._batch_actor or session.caller.calls != self._batch_start + len(
                self._batch
            ):
                self.flush()
                self._batch_actor, self._batch_start = actor, session.caller.calls
            # `future.call` is a second number, which also counts calls that start tasks. It puts
            # the text that the method prints in order with theirs.
            future.index, future.call = session.caller.next_call(), next(siblings.calls)
            future.digest = digest
            self._sent_bytes += future.size
            with self._answer_lock:
                # 3. In a replay, the answer may be here already.
                self._futures[future.index] = future
                was_ahead = bool(self._recorded_answers) and self._answer_ahead(future.index)
            # A call that was answered ahead is reported with the empty parcel `ANSWERED_AHEAD` as
            # its arguments. Arguments in blobs are the exception, because the leader must see them
            # to delete those blobs.
            if was_ahead and not arguments.blobs:
                arguments = wire.ANSWERED_AHEAD
            self._batch.append((digest, arguments))
            self._batch_bytes += (
                wire.ACTOR_ITEM_BYTES if arguments is wire.ANSWERED_AHEAD else future.size
            )
            # 4. Decide when to send. Holding the batch back must not delay a caller that is about
            # to wait for the leader. In a replay, it will wait if the next recorded answer has not
            # arrived. Otherwise it probably will if this is its only unanswered call.
            may_wait_next = (
                future.index + 1 not in self._recorded_answers
                if was_ahead
                else len(self._futures) == 1
            )
            if (
                may_wait_next
                or len(self._batch) >= BATCH_CALLS_MAX
                or self._batch_bytes >= wire.ACTOR_FRAME_BYTES
                or time.monotonic() - self._flushed_at > FLUSH_S
            ):
                self.flush()
            elif len(self._batch) == 1:
                # The flusher is a thread that sends the batch if no further call does.
                session.flusher.soon(self)
        if session.error is not None:
            self.fail(session.error)
        return future

    def repeat(self, actor: bytes, args: Args) -> ActorFuture | None:
        """Return the finished future of a call whose answer has come ahead, or None.

        This is a shortcut for the commonest case of `call`, on which the speed of a replay depends.
        It leaves starting and sending a batch to `call`. `args` ends with the method's name.
        """
        if not self._recorded_answers or actor != self._batch_actor:
            return None
        # This is b"", which matches no recorded digest, unless all arguments are scalars.
        digest = parcels.scalar_digest(actor, args)
        session = self._session
        with self._lock:
            position = session.caller.calls
            batch = self._batch
            recorded_digest, answer = self._recorded_answers.get(position, _NO_RECORD)
            # In any of these cases, the caller has to use `call`.
            if (
                # The call differs from the recorded one.
                recorded_digest != digest
                # There is no open batch that the call continues.
                or not (batch and position == self._batch_start + len(batch))
                # The next call may have to wait for the leader, so the batch must be sent.
                or position + 1 not in self._recorded_answers
                # The answer is more than a plain value.
                or (answer.blobs or answer.error or answer.printed)
                # The future would be done before earlier ones, or before their callbacks.
                or (self._futures or not session.callbacks.idle)
            ):
                return None
            del self._recorded_answers[position]
            batch.append((digest, wire.ANSWERED_AHEAD))
            future = ActorFuture(session, self)
            future.index, future.call = session.caller.next_call(), next(siblings.calls)
            future.settle(_Answer(answer))
        return future

    def _has_room(self) -> bool:
        return (
            not self._futures or self._sent_bytes - self._answered_bytes < UNANSWERED_BYTES_MAX / 2
        )

    def has_unsent(self) -> bool:
        """Return whether any call is still buffered. A future asks this before it waits."""
        return bool(self._batch)

    def flush(self) -> None:
        if not self._batch:
            return
        with self._lock:
            batch = tuple(self._batch)
            self._batch = []
            self._batch_bytes = 0
            first = self._batch_start
            self._batch_start += len(batch)
            self._flushed_at = time.monotonic()
            # If sending fails, the session sets the error on the futures.
            with contextlib.suppress(GridError):
                if batch:
                    # `caller` tells the leader which script, task or actor's method is calling.
                    caller = self._session.begin_call()
                    droppable_range = self._droppable_range(first)
                    self._session.send(
                        wire.ActorCalls(caller, self._batch_actor, first, batch, droppable_range)
                    )

    def _droppable_range(self, first: int) -> tuple[int, int]:
        """Return the range of positions whose recorded answers the peer may drop if it must.

        The range begins at the caller's last `grid.resume`, where its checkpointed loop starts. It
        ends at `first`, the start of the batch that is being sent. It ends earlier at a call that
        is unanswered, or whose answer has blobs that may still be read.
        """
        position = min(self._droppable_until, first)
        # The reader thread adds an answer to `_unread_answers` before it removes the future, so a
        # needed answer is always in one of the two tables.
        while position < first and position not in self._futures:
            if (answer := self._unread_answers.get(position)) is not None and not answer.was_read:
                break
            position += 1
        self._droppable_until = position
        return self._session.caller.loop_start, position

    def on_actor(self, message: wire.ActorAnswers | wire.ActorAhead | wire.ActorStalled) -> None:
        """Handle answers, recorded answers that come ahead, or a request to give up the slot."""
        if isinstance(message, wire.ActorStalled):
            self._is_stalled = bool(self._futures)
            return
        self._is_stalled = False
        with self._answer_lock:
            if isinstance(message, wire.ActorAnswers):
                for position, answer in message.answers:
                    self._answer(position, answer)
            else:
                self._recorded_answers.update(enumerate(message.calls, message.first))
                for position in range(message.first, message.first + len(message.calls)):
                    if position in self._futures:
                        self._answer_ahead(position)
        self._notify()

    def _answer_ahead(self, position: int) -> bool:
        """Complete a call with its recorded answer. Return False if the leader has to answer it."""
        digest, answer = self._recorded_answers.pop(position, _NO_RECORD)
        if digest != self._futures[position].digest:
            # The leader fails the job if the call differs, and no later call may succeed meanwhile.
            self._recorded_answers.clear()
            return False
        self._answer(position, answer)
        return True

    def _answer(self, position: int, answer: wire.Parcel) -> None:
        """Complete one call, and keep the text that its method has printed.

        If the caller has dropped the future of a failed call, `_Error.__del__` reports the error
        when this method returns. That is before `on_actor` wakes the caller.
        """
        if (future := self._futures.get(position)) is None:
            return
        if answer.printed:
            # The text is kept under the key (call, task within the call), as a task's text is.
            task_output.arrive(TaskEffects(printed=[_text_of(answer)]), (future.call, 0))
        outcome = _Error(answer) if answer.error else _Answer(answer)
        # The peer must keep these blobs while the answer may be read (see `_droppable_range`).
        if answer.blobs:
            self._unread_answers[position] = outcome
        self._complete(position, outcome)

    def _complete(self, position: int, outcome: Outcome) -> None:
        if (future := self._futures.get(position)) is not None:
            self._answered_bytes += future.size
            self._session.callbacks.complete((future,), outcome)
            self._futures.pop(position, None)

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def fail(self, error: GridError) -> None:
        for position in list(self._futures):
            self._complete(position, Outcome(error=error))
        self._notify()

    def finish(self) -> None:
        self.flush()
        self._session.wait(self._changed, lambda: not self._futures, keeps_slot=True)
        with self._lock:
            if not self._futures:
                self._session.stages.remove(self)


class ActorFuture(GridFuture):
    """The future of one call to an actor. `index` is its position among its caller's calls."""

    size = 0
    digest = b""
    keeps_slot = True

    def __init__(self, session: Session, calls: ActorCalls) -> None:
        super().__init__(session)
        self.stage = calls  # type: ignore[assignment]

    def cancel(self) -> bool:
        """Return False, because the call may already have taken effect."""
        return False


class _Answer(Outcome):
    """An actor's answer, which is unpickled on first use."""

    def __init__(self, parcel: wire.Parcel) -> None:
        super().__init__()
        self.failed = bool(parcel.error)
        self.was_read = False
        self._parcel = parcel

    def load(self, index: int) -> Loaded:
        try:
            if self.failed:
                return None, parcels.error_of(self._parcel)
            return parcels.load(parcels.fetch(self._parcel)), None
        except Exception as error:
            return None, error
        finally:
            self.was_read = True


class _Error(_Answer):
    """The answer of a call that has failed. It is reported if it is dropped unread.

    Callers often ignore the future of a method that only changes the actor. Without the report,
    they would never learn that the change is missing.
    """

    def __del__(self) -> None:
        if not self.was_read and next(_unread_errors) < UNREAD_ERRORS_MAX:
            _, kind, message, traceback = self._parcel.error
            text = traceback.rstrip() or f"{kind}: {message}".removeprefix(": ")
            tell(
                f"a call to an actor failed and nobody read its error:\n{text}\n"
                "grid: to get such an error in your code, call .result() on the call's future"
            )


def _text_of(answer: wire.Parcel) -> bytes | tuple[str, int]:
    """Return the text that a call has printed, or the name and size of the blob that holds it."""
    # The marker `STORED` means that the text is in the answer's last blob.
    if answer.printed == parcels.STORED:
        blob, size = answer.blobs[-1]
        return blob.hex(), size
    return answer.printed


_creation_lock = threading.Lock()


def calls_of(session: Session) -> ActorCalls:
    """Return the session's `ActorCalls`."""
    if session.actor_calls is None:
        with _creation_lock:
            session.actor_calls = session.actor_calls or ActorCalls(session)
    calls: ActorCalls = session.actor_calls
    return calls
