"""The stage that sends the calls of `grid.submit` to the peer, and the futures of those calls.

A script may call `grid.submit` once, or a million times in a loop. One message for each call would
make the loop slow, and always batching would delay the single call. A `SubmitStage`, which holds
the calls of one function, therefore sends an isolated call at once and batches the others:

    call       gets the next number in its stage, and its arguments are pickled
    segment    the pickled arguments of consecutive calls, which a worker loads as a whole
    page       one message to the peer, with one or more segments

The *session* is this process's connection to the grid. Its *reader* thread receives the results and
*settles* the futures, which means that it marks them as done. Its *flusher* thread sends a page
that has waited for `FLUSH_S`, or for longer behind many unfinished calls (see `LONG_QUEUE_CALLS`).

- While the stage is `held`, the peer has asked for a pause, and calls are only buffered.
- The arguments are copied before `submit` returns, so the caller may change them afterwards.
- A *dependent* call has futures among its arguments, and at first only reserves its number.
  `dependents.py` supplies its arguments later, and they are sent in a page of their own, even if
  the stage is closed by then.
- The stage's lock is never held while the user's code runs or futures are settled. The reader can
  therefore take the lock without risking a deadlock.
- A future is removed from its stage only after it was passed to `session.callbacks`, which runs its
  callbacks. An exiting script waits for both, so it can't miss a future.
- A worker (a process that runs tasks) can also submit calls, but may have no reader thread. A
  thread that waits for a future then reads the peer's messages itself, whether it waits in
  `result`, `concurrent.futures.wait` or `as_completed`.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import heapq
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from grid.api import awaiting
from grid.api.analysis.captures import Captures
from grid.api.call_types import Args, Body, Function, Kwargs
from grid.api.channel.flusher import FLUSH_S
from grid.api.errors import GridError
from grid.api.folders import effects, folder
from grid.api.folders.merging import siblings
from grid.api.pickling import placeholders, serialize
from grid.api.pickling.values import Pickled, pickle_call
from grid.api.session import refusals, task_output
from grid.api.session.session import Session
from grid.api.stages.dependents import Dependents
from grid.api.stages.futures import OrderedFuture, next_settled
from grid.api.stages.outcomes import CANCELLED, Failure, Outcome, PickledSegment, Values, can_map
from grid.api.stages.stage import SEGMENT_BYTES, Stage
from grid.api.stages.stored_results import StoredResult
from grid.ipc import segment_format, wire
from grid.ipc.ranges import RangeSet

PENDING_BYTES_MAX = 64 << 20
"""While the peer has asked for a pause, calls are buffered up to this many bytes. Beyond this,
`submit` blocks.
"""
OWN_SEGMENT_BYTES = 4 << 10
"""In a job with a log, a call of at least this size gets a segment of its own. After a failure, the
script runs again (a *replay*), and its calls are matched with those in the log. Such a call is
recognized by its segment's hash, so the job need not keep a copy of its arguments, for which it has
only limited room.
"""
LONG_QUEUE_CALLS = 256
BUFFERED_SHARE = 0.25
LONG_FLUSH_S = 0.15
"""A program such as joblib makes one new call whenever an old one ends. Each call would get a page,
a bundle and an entry in the log to itself. If a stage's latest result has left `LONG_QUEUE_CALLS`
calls unfinished, up to `BUFFERED_SHARE` of them therefore stay buffered for up to `LONG_FLUSH_S`.
The workers are probably busy with the others. A burst of calls on an idle grid doesn't wait.
"""


class SubmitStage(Stage):
    """The calls of one function that were submitted one by one.

    The base class `Stage` defines the state of sending:

        sent         the next call's number, so it counts the buffered calls too
        flushed      the number at which the next page starts; the calls in [flushed, sent) are
                     buffered
        _writer      the open segment, which `_cut` ends and moves to `_segments`
        _segments    the ended segments, of `_segment_bytes` in all; `_send_page` cuts the open
                     segment and sends them all
        _flushed_at  the time at which the last page was sent
        total        the final number of calls, or None until the stage is closed
        over         True once the stage has finished, failed or been cancelled

    Suppose that call 1 of three has a future as an argument:

    1. `_reserve` sends call 0, and moves `flushed` past 1. Call 2 is then sent as usual.
    2. `_announce` sends an empty page, so that the peer learns of the gap even if no call follows.
    3. When the future is done, `release` gets the arguments, and `_send_released` fills the gap.
    """

    def __init__(
        self,
        session: Session,
        function: Function,
        args: Args,
        name: str,
        options: wire.Options,
    ) -> None:
        """Open a stage for `function`.

        `args` holds all argument values of the first call. `Stage` wants one iterable for each, and
        uses them only to detect that a task changes its copy of the data.
        """
        self._futures: dict[int, GridFuture] = {}
        """The futures of the unfinished calls, by number."""
        self._has_long_queue = False
        self._released: list[tuple[int, Pickled]] = []
        """A heap of the reserved calls that are ready to be sent, as (number, arguments)."""
        self._announced_until = 0
        """The peer has been told of the reserved calls below this number."""
        self._reserved_until = 0
        """The number after that of the last reserved call."""
        self.seen_until = 0 if folder.current is None else next_settled()
        """The stage's tasks get the job's folder with the file changes of the futures that were
        settled before this point in the order of completion. A dependent call must bring the
        changes of later ones with it (see `inherited_files.py`).
        """
        super().__init__(
            session,
            function,
            tuple([arg] for arg in args),
            name,
            ordered=False,
            options=options,
            kind=segment_format.CALL,
            capture=Captures,
        )
        self._segment_began_at = 0.0
        """The time at which the current segment (batch of arguments) got its first call."""
        session.flusher.start()

    @property
    def idle(self) -> bool:
        """True if all calls so far are done."""
        return not self._futures

    def submit(self, future: GridFuture, args: Args, kwargs: Kwargs) -> bool:
        """Copy the arguments, and send or buffer the call that belongs to `future`.

        Return False if the stage is closed. Raises GridError if the session has failed.
        """
        # After `grid.connect`, the tasks' output is shown in the context that made the call.
        if self.session.callers is not None:
            self.session.callers.note(self.number)
        # 1. Pickle the arguments. The result is plain bytes, or a `Pickled`, which may share memory
        # with the arguments until `freeze` copies it.
        item = pickle_call(args, kwargs, self.classes)
        is_large = False
        if type(item) is not bytes:
            assert isinstance(item, Pickled)
            # A future is pickled as an out-of-band buffer, so a call without `buffers` has none.
            if item.buffers and (dependencies := placeholders.futures_in(item)):
                return self._reserve(future, item, dependencies)
            is_large = item.size > wire.INLINE_BYTES_MAX
            if not is_large:
                item.freeze()
        size = len(item) if isinstance(item, bytes) else item.size
        # `identities` is None unless the job has a log (see `OWN_SEGMENT_BYTES`).
        gets_own_segment = is_large or (
            size >= OWN_SEGMENT_BYTES and self.session.functions.identities is not None
        )
        # Find the input files that the arguments name, as hints for placing the task. This may wait
        # for the peer, so it runs without the lock. The 0 is replaced by the task's number below.
        reads = self._inputs.of(0, (args, kwargs)) if self._inputs is not None else ()
        if self.held and self._segment_bytes > PENDING_BYTES_MAX:
            self._wait_while_held()
        with self._lock:
            if self.session.error is not None:
                raise self.session.error
            if self.over or self.total is not None:
                return False
            # 2. Number the call and add it. If it needs its own segment, end the current one first.
            if gets_own_segment and self.held:
                self._cut()
            elif gets_own_segment:
                self._send_page()
            future.index = index = self.sent
            # `future.call` counts the calls of all stages. Tasks' files are merged in that order.
            future.stage, future.call = self, next(siblings.calls)
            self.sent = index + 1
            self._futures[index] = future
            if reads:
                self._input_reads += [(index, *read[1:]) for read in reads]
            writer = self._writer
            writer.add_pickled(item)
            # A large call is normally sent before `submit` returns, and so needs no copy. During a
            # pause it stays in the buffer, where the caller's later changes must not reach it.
            if is_large and self.held:
                assert isinstance(item, Pickled)
                item.freeze()
            # 3. Decide when to send. A segment's first call goes at once if no other call is
            # unfinished, or nothing was sent lately. Otherwise calls collect until the segment is
            # full or `FLUSH_S` old. The flusher's thread sends them if no further call comes.
            now = time.monotonic()
            if writer.count == 1:
                self._segment_began_at = now
                is_isolated = len(self._futures) == 1 or now - self._flushed_at > FLUSH_S
                is_due = is_isolated and not future.more_follow
            else:
                is_due = now - self._segment_began_at > FLUSH_S
            if (
                gets_own_segment
                or writer.size >= SEGMENT_BYTES
                or (is_due and not self._may_wait())
            ):
                if self.held:
                    self._cut()
                else:
                    self._send_page()
                return True
            needs_flusher = writer.count == 1 and not future.more_follow
        if needs_flusher:
            self.session.flusher.soon(self)
        return True

    def _may_wait(self) -> bool:
        """Return True if the buffered calls may wait for more (see `LONG_QUEUE_CALLS`)."""
        return (
            self._has_long_queue
            and 0 < self._writer.count < len(self._futures) * BUFFERED_SHARE
            and time.monotonic() - self._segment_began_at < LONG_FLUSH_S
            and self.session.dependents is None
        )

    def flush_if_due(self) -> None:
        if self._may_wait():
            self.session.flusher.soon(self)
        else:
            self.flush()

    # ---- dependent calls ----

    def _reserve(self, future: GridFuture, item: Pickled, dependencies: list[Any]) -> bool:
        """Do the work of `submit` for a call that has futures among its arguments."""
        session = self.session
        for dependency in dependencies:
            if getattr(dependency, "_session", session) is not session:
                raise TypeError(
                    "this future belongs to an earlier connection to the grid: pass future.result()"
                )
        dependents = Dependents.of(session)
        item.freeze()
        # Buffered calls must be sent before their stage can skip a number.
        if self.held and (self._writer.count or self._segments):
            self._wait_while_held()
        with self._lock:
            if session.error is not None:
                raise session.error
            if self.over or self.total is not None:
                return False
            self._send_page()
            future.index = index = self.sent
            future.stage, future.call = self, next(siblings.calls)
            self.sent = self.flushed = self._reserved_until = index + 1
            self._futures[index] = future
            # The first call is announced at once, because in a replay the peer numbers the stages
            # in the order in which their first pages arrive.
            if not index:
                self._announce()
        session.flusher.soon(self)
        dependents.add(future, item, dependencies)
        return True

    def _announce(self) -> None:
        """Tell the peer of the reserved calls, with an empty page that skips them."""
        if self._announced_until < self._reserved_until and self.total is None and not self.over:
            self._announced_until = self.flushed
            self.session.send(wire.Page(self.number, self.flushed, (), ()))

    def release(self, index: int, item: Pickled) -> None:
        """Take the arguments of a reserved call. The next `flush` sends them."""
        with self._lock:
            heapq.heappush(self._released, (index, item))

    def has_unsent(self) -> bool:
        """Return whether any call is still buffered, other than a dependent call."""
        return self.sent > self.flushed

    def flush(self) -> None:
        super().flush()
        if self._released or self._announced_until < self._reserved_until:
            with self._lock:
                self._announce()
                while self._released and not self.held and not self.over:
                    self._send_released()

    def _send_released(self) -> None:
        """Send a segment with the first released call and those that directly follow it.

        A worker loads all arguments of a segment, so a call that reads blobs (`item.refs`) gets a
        segment of its own.
        """
        self._send_page()
        released = self._released
        writer = self._writer
        first_index, item = heapq.heappop(released)
        # The call may have been cancelled since it was released.
        if first_index not in self._futures:
            return
        # A dependency's value may be or contain a `grid.Ref`, a handle to a stored object. The flag
        # makes the worker resolve those.
        writer.flags = segment_format.HAS_REFS
        writer.add_pickled(item)
        while released and writer.size < SEGMENT_BYTES and not item.refs:
            index, item = released[0]
            if index != first_index + writer.count or index not in self._futures or item.refs:
                break
            writer.add_pickled(heapq.heappop(released)[1])
        # A page's tasks are numbered from `flushed`, so rewind it to the reserved number. No other
        # call is buffered, because this method began by sending them all.
        self.flushed = first_index
        try:
            self._send_page()
        finally:
            self.flushed = self.sent

    # ---- what arrives ----

    def on_result(self, lo: int, hi: int, body: Body, path: str, skip: int = 0) -> None:
        """Settle the futures of the tasks [lo, hi).

        Their results are a segment, in the file `path` if there is one and otherwise in `body`. The
        segment's first `skip` values belong to other tasks.
        """
        data = serialize.map_file(path) if path else body
        # The byte after the magic is the segment's kind. `IN_BLOB` means that we got only the name
        # of a large result, which has stayed on its machine (see `stored_results.py`).
        is_stored = data[len(segment_format.MAGIC)] == segment_format.IN_BLOB
        # The value of task `index` is at position `index + skip - lo` in the segment.
        segment = (StoredResult if is_stored else PickledSegment)(
            self.session, body, path, skip - lo
        )
        # Flow control: let the peer send as many bytes of further results.
        self._give_credit(segment.size)
        failure = self._arrive_files(lo, hi, data, skip)
        # A file of results is normally opened now, so that it can be read even after the session
        # has ended. Once too many files are mapped (`can_map` is false), opening means reading into
        # memory. A script with dependent calls reads few of its results, so it then puts off
        # opening until the first use.
        dependents = self.session.dependents
        opens_now = path and not is_stored and (dependents is None or can_map())
        outcome = failure or Values(segment, segment.open() if opens_now else None, lo, hi)
        # A result may make a dependent call ready. `sending_inline` sends that call from this
        # thread, which saves a switch of threads. If there are several results, or the next message
        # has arrived (`channel.ready`), we leave their dependent calls to the background thread,
        # which sends them in batches.
        if dependents is None or hi - lo > 1 or self.session.channel.ready():
            self._complete(range(lo, hi), outcome)
        else:
            with dependents.sending_inline():
                self._complete((lo,), outcome)

    def on_failure(self, failure: wire.Failure, body: Body) -> None:
        index = failure.index
        self._complete(
            (index,), self._arrive_files(index, index + 1, body, 0) or Failure(failure, body)
        )

    def on_cancelled(self, lo: int, hi: int) -> None:
        self._complete(range(lo, hi), CANCELLED)

    def _arrive_files(self, lo: int, hi: int, data: wire.Buffer, skip: int) -> Outcome | None:
        """Apply the file changes that arrived with the results of the tasks [lo, hi).

        Return None on success. On failure, return the error that those tasks' futures should get.
        """
        try:
            for position, task_effects in effects.in_segment(data).items():
                # `position` counts the segment's values, as `skip` does (see `on_result`).
                index = lo + position - skip
                if lo <= index < hi and (future := self._futures.get(index)) is not None:
                    # Write the task's files, and keep its printed text. The key that orders them is
                    # (call, task within the call), and a submitted call has only one task.
                    task_output.arrive(task_effects, (future.call, 0))
                    future.has_files = bool(task_effects.files)
        except GridError as error:
            # Have the error printed at the end, in case the script never reads the future.
            refusals.note(self.name, str(error))
            return Outcome(error=error)
        return None

    def _complete(self, indexes: Sequence[int], outcome: Outcome) -> None:
        """Settle the futures of these calls with `outcome`, and then remove them from the stage."""
        futures = self._futures
        self.session.callbacks.complete(
            [future for future in map(futures.get, indexes) if future is not None], outcome
        )
        for index in indexes:
            futures.pop(index, None)
        self._has_long_queue = len(futures) >= LONG_QUEUE_CALLS
        if not futures:
            self._notify_idle()

    def _notify_idle(self) -> None:
        """Wake the threads that wait for the stage, and end it if it is closed and has no calls."""
        with self.changed:
            # `total`, the final number of calls, is set only after the last call was added. Read it
            # before `_futures`, or a call that is added between the two reads could be missed.
            if self.total is not None and not self._futures and not self.over:
                self.over = True
                self.session.stages.remove(self)
            self.changed.notify_all()

    def cancel_some(self, indexes: Iterable[int]) -> None:
        """Ask the peer to cancel the tasks with these indexes, except those that are done."""
        ranges = RangeSet(
            (index, index + 1) for index in indexes if self._futures.pop(index, None) is not None
        )
        if not ranges or self.session.error is not None:
            return
        # Under the lock, a call's arguments are sent either before its cancellation or never.
        with contextlib.suppress(GridError), self._lock:
            self.flush()
            for lo, hi in ranges:
                self.session.send(wire.Cancel(self.number, lo, hi, "cancelled by the script"))
        self._notify_idle()

    def fail(self, error: GridError) -> None:
        self._end(Outcome(error=error))

    def cancel(self, reason: str) -> None:
        if not self.over:
            self._end(CANCELLED)
            self.session.stages.remove(self)
            self._send_cancel(reason)

    def _end(self, outcome: Outcome) -> None:
        with self._lock:
            self.over = True
        self._complete(list(self._futures), outcome)

    def close(self) -> None:
        """Accept no more calls. Calls that were already submitted still run."""
        with self._lock:
            if self.total is None and not self.over:
                self._send_page(final=True)
                self._notify_idle()

    def finish(self) -> None:
        # A future's callback may submit more calls, so repeat the wait until none does.
        self.session.until_quiet(self._wait_for_calls)
        self.close()

    def _wait_while_held(self) -> None:
        self.session.wait(self.changed, lambda: not self.held or self.over)

    def _wait_for_calls(self) -> None:
        self.flush()
        # `flush` sends nothing while the peer has asked for a pause, so repeat it until the buffers
        # are empty.
        while (self._writer.count or self._segments) and not self.over:
            self._wait_while_held()
            self.flush()
        self.session.wait(self.changed, lambda: not self._futures)


class GridFuture(OrderedFuture):
    """The future of one submitted call.

    It never enters the state "running", because this process is not notified when a task starts.
    The inherited `settled` is -1 until the future is done, and then its place in the order of
    completion.
    """

    stage: SubmitStage | None = None
    """The stage of the call, or None until the call has been added to one."""
    more_follow = False
    """True if the caller is about to make further calls and will flush them all itself."""
    keeps_slot = False
    """True if a task keeps its slot while it waits for this future."""
    waits_in_session = False
    """True if threads must wait for this future through `Session.wait`.

    A thread that simply slept might never be woken in these two cases:

    - The process might not have a reader thread.
    - A callback created the future and waits for it. The callback thread also settles futures, so
      it would wait for itself.
    """

    def __init__(self, session: Session) -> None:
        super().__init__()
        self._session = session
        if session.worker or session.reading.thread is None or session.callbacks.is_current:
            self.waits_in_session = True
            self._waiters = _Waiters(session)

    def __hash__(self) -> int:
        # The hash is the same in a replay, so a set of futures is iterated in the same order.
        assert self.stage is not None
        return hash((self.stage.number, self.index))

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Send the call if it is buffered, wait for it, and return its exception or None."""
        if self.settled < 0:
            if self._session.dependents is not None:
                # The call may depend on buffered calls of any stage.
                flush_all(self._session)
            elif self.stage is not None and self.stage.has_unsent():
                # If sending fails, the session sets the error on this future too.
                with contextlib.suppress(GridError):
                    self.stage.flush()
            self._session.wait(self._condition, self.is_settled, timeout, self.keeps_slot)
        return super().exception(0)

    def done(self) -> bool:
        """Return whether the call has finished or was cancelled."""
        return self.settled >= 0 or (self.waits_in_session and self._session.poll(self.is_settled))

    def add_done_callback(self, fn: Callable[[concurrent.futures.Future[Any]], object]) -> None:
        """Have `fn` called when this future is done. This starts the callback thread if needed."""
        fn = awaiting.in_own_thread(fn)
        if self.waits_in_session and self.settled < 0:
            self._session.start_threads()
        super().add_done_callback(fn)

    def cancel(self) -> bool:
        """Cancel the call, even if it is running. Return False if it has already finished."""
        self.settle(CANCELLED)
        if not self.cancelled():
            return False
        if self.stage is not None:
            self.stage.cancel_some([self.index])
        self.run_callbacks()
        return True

    def fail(self, error: Exception) -> bool:
        """End the call with `error`, even if it is running. Return False if it has ended."""
        outcome = Outcome(error=error)
        self.settle(outcome)
        if self.kept is not outcome:
            return False
        if self.stage is not None:
            self.stage.cancel_some([self.index])
        self.run_callbacks()
        return True


class _Waiters(list[Any]):
    """A future's list of waiters, which makes each waiter block through the session.

    `concurrent.futures.wait` and `as_completed` append a waiter to this list and then sleep on the
    waiter's event. We replace that event with a `_SessionEvent`.
    """

    def __init__(self, session: Session) -> None:
        super().__init__()
        self._session = session

    def append(self, waiter: Any) -> None:
        super().append(waiter)
        if type(getattr(waiter, "event", None)) is threading.Event and not waiter.event.is_set():
            waiter.event = _SessionEvent(self._session)


class _SessionEvent(threading.Event):
    """An event whose `wait` first sends all buffered calls, and then blocks in `Session.wait`."""

    def __init__(self, session: Session) -> None:
        super().__init__()
        self._session = session

    def wait(self, timeout: float | None = None) -> bool:
        flush_all(self._session)
        return self._session.wait(self._cond, self.is_set, timeout)  # type: ignore[attr-defined]


def flush_all(session: Session) -> None:
    """Send the buffered calls of all of the session's `SubmitStage` objects, and to actors."""
    for stage in session.stages.all():
        if isinstance(stage, SubmitStage) or stage is session.actor_calls:
            # If sending fails, the session sets the error on the futures.
            with contextlib.suppress(GridError):
                stage.flush()
