"""The long-running task that holds an actor's object and runs its methods, one call at a time.

An actor survives the loss of its worker by being *rebuilt* in another one from its recorded calls.
To keep that short, this task now and then sends the leader a *snapshot*: a pickle of the object and
of the random generators' states.

The leader first sends the newest snapshot, if there is one, and then all calls since. A call that
was answered before comes with that answer. If the method now gives another, the object is not the
one that its callers have seen, and the job fails.

An exception in a method is that call's answer. An exception anywhere else, such as in the
constructor, fails the task, and the leader decides whether it runs again.

For flow control, the leader gives *credit*: the number of bytes of answers that the actor may send.
The actor runs no further call while it has exceeded its credit.

A *parcel* is a pickled argument list, answer or snapshot, with the blobs that it refers to. A small
one is sent *inline* and takes room in the job's log. A large one is stored in a blob.

For example, a counter has answered calls 0 to 9, and its last snapshot was made after call 7. In a
new worker, `build` unpickles that snapshot. `run` repeats calls 8 and 9, checks that their answers
are the recorded ones, and goes on with call 10.
"""

from __future__ import annotations

import contextlib
import reprlib
import threading
import time
import traceback
import types
from collections import deque
from typing import Any, Final, NoReturn

from grid.api.actors import parcels
from grid.api.actors.own_files import OwnFiles
from grid.api.call_types import Function, Kwargs
from grid.api.channel import open_stages
from grid.api.channel.reading import Ready
from grid.api.errors import GridError, UnpicklableResult
from grid.api.folders import folder
from grid.api.pickling import compare, serialize
from grid.api.pickling.unsendable import unpicklable
from grid.api.session import interruptions, task_output
from grid.api.session.attempts import TASK_GENERATORS, generator_states, restore_generators
from grid.api.session.current import current
from grid.api.session.session import Session
from grid.ipc import wire
from grid.ipc.masking import masked
from grid.ipc.phrases import first_few

SAVE_AFTER_S: Final = 1.0
"""A snapshot is due once a rebuild would spend this long repeating calls."""
SAVE_AFTER_BYTES: Final = 1 << 20
"""A snapshot is also due once the calls since the last one take this much of the job's log, and
more than that snapshot did.
"""
SAVE_AFTER_STORED_BYTES: Final = 8 << 20
"""A snapshot is also due once it would free this many bytes of blobs, and more than it takes."""
ANSWER_SHARE: Final = 0.25
"""An answer's blob counts only in part, because its caller keeps it for some time anyway."""
SAVE_SHARE: Final = 0.1
"""Snapshots that are due to time take at most this share of the time that the methods take."""
BATCH_ANSWERS_MAX: Final = 128
TRACEBACK_CHARS_MAX: Final = 4 << 10
_REPLAYED: Final = wire.Parcel(b"")
"""The answer that is sent for a call whose answer the leader already has."""


def serve(
    factory: Function,
    data: bytes,
    blobs: tuple[tuple[bytes, int], ...],
    stateless: bool,
    keeps_slot: bool,
) -> NoReturn:
    """Run an actor. `data` and `blobs` are the parcel with its constructor's arguments.

    A `stateless` actor gets no snapshots. Unless `keeps_slot` is set, the worker gives up its slot
    while it serves, so that other tasks can run.

    Stored pickles refer to this function by name, so it must not be renamed or moved.
    """
    session = current()
    assert session.slot is not None, "an actor runs outside a worker"
    server = session.actor_server = _Server(session, stateless)
    try:
        # `keeps_memory` marks this task as an actor, which the peer doesn't count as a task when
        # memory is short. `slot.free` reports that too, but isn't called with `keeps_slot`.
        session.send(wire.Waiting(blocked=False, keeps_memory=True))
        start = server.begin()
        with contextlib.nullcontext() if keeps_slot else session.slot.free(keeps_memory=True):
            server.build(start, factory, wire.Parcel(data, blobs))
            server.run()
    finally:
        session.actor_server = None


def finished(value: Any) -> Any:
    """Return a method's result. Raises TypeError for the coroutine of an `async def` method."""
    if isinstance(value, types.CoroutineType):
        value.close()
        raise TypeError(
            f"{value.__qualname__} is an `async def` method, which an actor doesn't run: "
            "call it with asyncio.run from an ordinary method"
        )
    return value


class _Server(open_stages.Stage):
    """One run of an actor's task.

    The leader's messages wait in `_inbox`, and answers wait in `_answers` to be sent in batches.
    This class is a `Stage` only so that the session's background thread, the flusher, can send a
    waiting batch while a slow method runs.
    """

    def __init__(self, session: Session, stateless: bool) -> None:
        self._session = session
        self._object: Any = None
        self._own_files = folder.current and OwnFiles(folder.current)
        self._number = 0
        """The number of the next call."""
        self._inbox: deque[wire.ActorStart | wire.ActorWork] = deque()
        self._arrived = threading.Condition()
        self._answers: list[wire.Parcel] = []
        self._buffered_bytes = 0
        self._sending = threading.RLock()
        self._can_save = not stateless
        self._was_restored = False
        """True once a snapshot of the object has been unpickled, which proves that it can be."""
        self._rebuild_s, self._unsaved_log_bytes, self._snapshot_s = 0.0, 0, 0.0
        """The time that a rebuild would spend in the calls since the last snapshot, the bytes that
        they take in the log, and the time that making that snapshot took.
        """
        self._stored_bytes = self._snapshot_bytes = 0
        """The bytes in blobs of the calls since the last snapshot, and of that snapshot."""
        self._credit_bytes = self._sent_bytes = 0
        """The totals of the leader's credit, and of the answers that count against it."""

    def take(self, message: wire.ActorStart | wire.ActorWork) -> None:
        """Queue a message from the leader. Any thread may call this."""
        with self._arrived:
            self._inbox.append(message)
            self._credit_bytes += message.credit
            self._arrived.notify()

    def _next(self) -> Any:
        self._wait(lambda: self._inbox)
        return self._inbox.popleft()

    def _wait(self, is_ready: Ready) -> None:
        """Wait until the leader's messages make `is_ready` true. Raises the session's error."""
        session = self._session
        if not is_ready():
            self.flush()
            # Here `keeps_slot` only means that the wait leaves the slot alone. `serve` has already
            # freed it, if it is to be freed.
            session.wait(self._arrived, lambda: is_ready() or session.error, keeps_slot=True)
        if session.error is not None:
            raise session.error

    def begin(self) -> wire.ActorStart:
        """Announce this worker to the leader, and return the state to start from."""
        # `nested` means that the running task exchanges calls with the leader.
        self._session.nested = True
        # `begin_call` returns this task's identity as a caller, including its stage and index.
        self._session.send(wire.ActorServe(self._session.begin_call()))
        # Work may still arrive for an earlier attempt in this process.
        while not isinstance(start := self._next(), wire.ActorStart):
            pass
        return start

    def build(self, start: wire.ActorStart, factory: Function, arguments: wire.Parcel) -> None:
        """Make the object from its snapshot, or else with its constructor."""
        self._number = start.first
        if start.snapshot is None:
            _, args, kwargs = parcels.unpack_call(arguments)()
            began_s = time.monotonic()
            self._object = self._as_caller(-1, factory, args, kwargs)
            self._refuse_files("its constructor")
            self._rebuild_s = time.monotonic() - began_s
            return
        self._object, generators = parcels.load(parcels.fetch(start.snapshot))
        self._was_restored = True
        restore_generators(generators)

    def run(self) -> NoReturn:
        """Answer calls until the worker is ended."""
        while True:
            work: wire.ActorWork = self._next()
            for arguments, recorded in work.calls:
                if self._credit_bytes < self._sent_bytes:
                    self._wait(lambda: self._sent_bytes <= self._credit_bytes)
                began_s = time.monotonic()
                answer = self._answer(arguments, recorded)
                self._number += 1
                self._add(answer, is_last=not self._inbox and len(work.calls) == 1)
                self._rebuild_s += time.monotonic() - began_s
                self._unsaved_log_bytes += (
                    wire.ACTOR_ITEM_BYTES + len(arguments.data) + len(answer.data)
                )
                self._stored_bytes += parcels.stored_bytes(arguments)
                self._stored_bytes += int(ANSWER_SHARE * parcels.stored_bytes(answer))
                if self._can_save and (
                    # A rebuild would take long, also compared with the time for a snapshot.
                    self._rebuild_s > max(SAVE_AFTER_S, self._snapshot_s / SAVE_SHARE)
                    # The calls take too much of the job's log.
                    or self._unsaved_log_bytes > max(SAVE_AFTER_BYTES, self._snapshot_bytes)
                    # The calls' blobs take more room than a snapshot would.
                    or self._stored_bytes > max(SAVE_AFTER_STORED_BYTES, self._snapshot_bytes)
                ):
                    self._save()
            # The leader has asked for a snapshot.
            if work.save:
                self._save()

    def _as_caller(self, number: int, function: Function, args: list[Any], kwargs: Kwargs) -> Any:
        """Run the method of call `number`, or the constructor for -1, and return its result.

        The method may itself start tasks or call other actors. Those calls are attributed to
        `number`, and are finished before this returns.
        """
        session = self._session
        session.caller.begin(number)
        try:
            value = finished(function(*args, **kwargs))
        except BaseException:
            session.cancel_all("the method that made the call failed")
            raise
        finally:
            # If the method has called actors or started tasks, wait for them. Then forget the
            # stages that `submit` was adding to, so that the next method opens its own.
            if session.caller.calls or session.caller.stages:
                session.finish()
                session.open_functions = None
        return value

    def _answer(self, arguments: wire.Parcel, recorded: wire.Parcel | None) -> wire.Parcel:
        """Run one call, and return its packed result or exception.

        During a rebuild, `recorded` is the call's earlier answer. If the new one agrees, return
        `_REPLAYED`. Otherwise tell the leader, which fails the job, and never return.
        """
        unpickle = parcels.unpack_call(arguments)
        method = "a method"
        value = None
        error = None
        try:
            method, args, kwargs = unpickle()
            value = self._as_caller(self._number, getattr(self._object, method), args, kwargs)
        except BaseException as raised:
            # A failure of the session is no answer of the method, and ends the task.
            if self._session.error is not None:
                raise
            error = raised
        self._refuse_files(method)
        answer = _pack_error(error) if error is not None else _pack_value(value)
        # The method's printed text travels with its answer. That of a repeated call is dropped.
        printed = task_output.take_own()
        if recorded is None:
            return _with_text(answer, printed) if printed else answer
        if not _is_alike(answer, recorded):
            self._fail_job(
                f"the actor {type(self._object).__name__} was rebuilt in a new worker, "
                f"and {method} (its call number {self._number + 1}) answered {_shown(answer)} "
                f"instead of {_shown(recorded)}. An actor's methods must be deterministic: keep "
                "clocks and unseeded randomness out of them, or use grid.options(stateless=True)"
            )
        return _REPLAYED

    def _refuse_files(self, method: str) -> None:
        """Fail the job if `method` has changed files of the job's folder (see `own_files.py`)."""
        if self._own_files and (paths := self._own_files.changed()):
            self._fail_job(
                f"the actor {type(self._object).__name__} changed "
                f"{first_few(paths, folder.SHOWN_MAX)} in {method}, but an actor's files would be "
                "lost with its worker. Return the data and write it in the script, or write a file "
                "that only the actor needs to the path grid.scratch('NAME')"
            )

    def _fail_job(self, why: str) -> NoReturn:
        """Have the leader fail the job, and wait for this worker's end."""
        self._session.send(wire.ActorFailed(why))
        while True:
            self._next()

    def _add(self, answer: wire.Parcel, is_last: bool) -> None:
        """Buffer an answer. Send the buffer if it is full, or if no call is waiting (`is_last`)."""
        with self._sending:
            self._answers.append(answer)
            self._sent_bytes += len(answer.data) + len(answer.printed)
            self._buffered_bytes += len(answer.data) + wire.ACTOR_ITEM_BYTES * (
                1 + len(answer.blobs)
            )
            self._buffered_bytes += sum(map(len, answer.error)) + len(answer.printed)
            if (
                is_last
                or len(self._answers) >= BATCH_ANSWERS_MAX
                or self._buffered_bytes >= wire.ACTOR_FRAME_BYTES
            ):
                self.flush()
            elif len(self._answers) == 1:
                # The next method may take long.
                self._session.flusher.soon(self)

    def flush(self) -> None:
        """Send the answers that are buffered."""
        with self._sending:
            if self._answers:
                interruptions.exit_if_interrupted(self._session)
                answers = tuple(self._answers)
                self._answers = []
                self._buffered_bytes = 0
                self._session.send(wire.ActorDone(answers))

    def _save(self) -> None:
        """Send the leader a snapshot, or None if the actor is stateless or can't be saved.

        The first snapshot is unpickled as a test. After one failure, no further snapshot is tried.
        """
        self.flush()
        began_s = time.monotonic()
        snapshot = None
        try:
            if self._can_save:
                snapshot = parcels.pack(
                    (self._object, generator_states(TASK_GENERATORS)), parcels.ARGUMENT_BYTES_MAX
                )
                if not self._was_restored:
                    parcels.load(parcels.fetch(snapshot))
                    self._was_restored = True
        except Exception:
            snapshot = None
            self._can_save = False
        self._session.send(wire.ActorSnapshot(snapshot))
        self._stored_bytes = 0
        self._snapshot_bytes = parcels.stored_bytes(snapshot) if snapshot is not None else 0
        self._rebuild_s, self._unsaved_log_bytes, self._snapshot_s = (
            0.0,
            0,
            time.monotonic() - began_s,
        )


def _pack_value(value: Any) -> wire.Parcel:
    """Pack a method's result. If it can't be pickled, pack an error for the caller instead."""
    try:
        return parcels.pack(value, parcels.ANSWER_BYTES_MAX)
    except GridError as error:
        # This machine can't store the answer. Fail the task, because another machine may succeed.
        error.args = (
            f"an answer can't be stored: {error}. Answers are kept for reruns until the script "
            "calls grid.checkpoint, so call that in the script's loop",
        )
        raise
    except Exception as error:
        return _pack_error(UnpicklableResult(unpicklable(value, error)))


def _pack_error(error: BaseException) -> wire.Parcel:
    """Pack a method's exception, without this module's frames at the start of its traceback."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals is globals():
        trace = trace.tb_next
    BaseException.with_traceback(error, trace)
    lines = [*map(masked, traceback.format_exception(error))]
    text = "".join(lines)[-TRACEBACK_CHARS_MAX:]
    # As in `wire.Failure`: the kind, the name of the type, the message and the traceback.
    error_fields = (
        "raised",
        type(error).__qualname__,
        lines[-1].partition(": ")[2][:1000].strip(),
        text,
    )
    data = serialize.dump_exception(error)
    if len(data) <= parcels.ANSWER_BYTES_MAX:
        return wire.Parcel(data, (), error_fields)
    parcel = parcels.stored([data], len(data), {})
    return wire.Parcel(parcel.data, parcel.blobs, error_fields)


def _with_text(answer: wire.Parcel, printed: bytes) -> wire.Parcel:
    """Attach a method's printed text to its answer, in a blob if the text is large."""
    blobs = answer.blobs
    # `STORED` is the marker for "in a blob", so a text that happens to equal it is stored too.
    if len(printed) > parcels.ANSWER_BYTES_MAX or printed == parcels.STORED:
        blob = bytes.fromhex(current().requests.put([printed], len(printed)))
        blobs = (*blobs, (blob, len(printed)))
        printed = parcels.STORED
    return wire.Parcel(answer.data, blobs, answer.error, printed)


def _is_alike(answer: wire.Parcel, recorded: wire.Parcel) -> bool:
    """Return whether two answers mean the same, even if their bytes differ.

    Only the types of exceptions are compared, since their texts may hold paths and addresses.
    """
    # Equal bytes settle it, unless they are only the marker for a value that is in a blob.
    if answer.data == recorded.data != parcels.STORED:
        return True
    # `error` is empty, or starts with the kind and the name of the type (see `_pack_error`).
    if answer.error or recorded.error:
        return answer.error[:2] == recorded.error[:2]
    return compare.same_values(parcels.fetch(recorded), parcels.fetch(answer), parcels.load)


def _shown(answer: wire.Parcel) -> str:
    return answer.error[1] if answer.error else reprlib.repr(parcels.load(parcels.fetch(answer)))
