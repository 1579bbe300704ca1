"""Holds back the calls that have futures among their arguments, until those futures are done.

In `b = grid.submit(g, a)`, where `a` is a future, `b` is a *dependent call* and `a` is its
*dependency*. A dependent call's stage reserves a task number for it at submission, and gets its
arguments from this module when all values are there. docs/design/dependent-calls.md has the design.

- A future is *settled* once it is done. `future.settled` is then its position in the order of
  completion, and -1 before. `future.kept` is its result or error, still pickled.
- A call is *decided* once it is known to be ready, or to end with a dependency's failure or
  cancellation.
- A call also *inherits files*: it sees those that its dependencies' tasks have written. They travel
  as *layers*, each of which is a blob with one task's file changes (see `inherited_files.py`).

The call `b` takes these steps:

1. `Dependents.add` passes it to `advance`. If `a` is not done, `b` is put on `a`'s list of
   dependents, and settling `a` passes it to `advance` again.
2. `_decide` finds that `a` has succeeded, so `b` is queued for this module's thread (`_serve`). If
   `a` has failed, `b` gets the same error, and is queued to have its reserved number cancelled.
3. `_fill_arguments` puts `a`'s pickled result into `b`'s pickled arguments, and the stage sends
   them.

Three rules hold:

- A call waits for one dependency at a time, in the order of its arguments. It therefore fails with
  the error of the first failed argument, whichever failed first in time.
- Futures must complete in the same order when a new leader replays the script. A replay repeats the
  order in which results arrive, so nothing else, such as the timing of threads, may matter. The
  thread that settles a dependency therefore passes its failure or cancellation on at once, in the
  order of the calls. If `b` is submitted only after `a` has failed, it gets the same place in the
  order of completion as if it had been waiting (see `OrderedFuture.rank`).
- Everything else happens in a thread of this module. Storing a large value means waiting for the
  peer, which the thread that receives results must never do. As a shortcut, the receiving thread
  does send a call itself if it is the only one to become ready and its values are small. A chain
  would otherwise pay for a switch of threads at each link.
"""

from __future__ import annotations

import contextlib
import heapq
import queue
import threading
import weakref
from collections.abc import Iterator
from typing import Any

from grid.api.errors import GridError
from grid.api.folders import folder
from grid.api.pickling import placeholders
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.values import OUT_OF_BAND_BYTES, Pickled, pickle_value
from grid.api.refs import Ref
from grid.api.session.session import Session
from grid.api.stages import inherited_files
from grid.api.stages.futures import OrderedFuture
from grid.api.stages.outcomes import CANCELLED, Outcome, PickledSegment, Refs
from grid.ipc import wire

FUTURES = "futures"
"""The trait of a job with dependent calls (see `grid.protocol.traits`)."""
BATCH_CALLS_MAX = 256
"""The most calls that are filled in before they are sent. It bounds the delay of the first."""
HINTS_MAX = 64
"""The most blobs that a call names to the scheduler, which places the call near them. A call may
need thousands, and those would not fit into a message to a helper.
"""
_starting = threading.Lock()


class _DependentCall:
    """A dependent call. The first `succeeded` of its dependencies are known to have succeeded."""

    __slots__ = ("dependencies", "future", "item", "owner", "succeeded", "unread")

    def __init__(
        self, owner: Dependents, future: Any, item: Pickled, dependencies: list[OrderedFuture]
    ) -> None:
        self.owner = owner
        self.future = future
        self.item = item
        """The pickled arguments, with a placeholder for each future."""
        self.dependencies = dependencies
        self.succeeded = 0
        self.unread = [
            dependency
            for dependency in dependencies
            if folder.current is None or not dependency.was_read()
        ]
        """The dependencies whose files the call inherits.

        Reading a future's result puts its files into the caller's folder, which is sent with each
        call. The caller may have changed them since, so they must not be inherited as well. Under
        `grid.connect`, no folder is sent (`folder.current` is None), so all dependencies count.
        """

    def can_send_inline(self) -> bool:
        """Return True if the call can be sent without running the user's code or waiting for the
        peer.
        """
        # A call that has already failed has nothing to send. A session has a `judge`, which decides
        # whether an earlier job's result still applies, only under `--reuse`.
        if self.future.settled >= 0 or self.owner.session.judge is not None:
            return False
        size = self.item.size
        for dependency in self.dependencies:
            # Only a plain pickled result without files can be passed on by copying its bytes.
            # `has_files` means that the task has changed files which are not in `layers` yet.
            if (
                type(dependency.kept) is not PickledSegment
                or dependency.has_files
                or dependency.layers
            ):
                return False
            size += dependency.kept.size
        return size < OUT_OF_BAND_BYTES

    def __lt__(self, other: _DependentCall) -> bool:
        # `future.call` numbers the calls in the order of submission.
        return bool(self.future.call < other.future.call)


class _ThreadState(threading.local):
    """Lets a nested call of `advance` find the lists of an outer method in the same thread.

    Each list is None while its method is not running in this thread.
    """

    calls: list[_DependentCall] | None = None
    """A heap of the calls that this thread has yet to look at, inside `Dependents.advance`."""
    decided: list[_DependentCall] | None = None
    """The calls that this thread has decided so far, inside `Dependents.sending_inline`."""


class Dependents:
    """The dependent calls of one session. Its queues have at most one entry for each future."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self._thread_state = _ThreadState()
        self._decided: queue.SimpleQueue[_DependentCall | wire.Discard | None] = queue.SimpleQueue()
        """The calls that can be sent, or that have ended without being sent. Values are discarded
        through the same queue, so that this can't overlap with storing an equal value.
        """
        session.start_threads()
        if session.start_thread("grid-dependents", self._serve) is None:
            raise GridError(
                "a future can't be an argument while Python is shutting down: pass future.result()"
            )
        session.on_close.append(lambda: self._decided.put(None))

    @staticmethod
    def of(session: Session) -> Dependents:
        """Return the session's instance. Raises GridError if the job can't have dependent calls."""
        if session.dependents is None:
            session.requests.need(FUTURES)
            with _starting:
                session.dependents = session.dependents or Dependents(session)
        return session.dependents  # type: ignore[no-any-return]

    def add(self, future: Any, item: Pickled, dependencies: list[OrderedFuture]) -> None:
        """Take a call whose number is reserved. `item` holds its pickled arguments."""
        self.advance([_DependentCall(self, future, item, dependencies)])

    def discard_later(self, value: Ref[Any]) -> None:
        """Have a stored value deleted once neither its future nor a dependent call needs it.

        This applies only to a script without a job folder, as under `grid.connect`, and not in a
        worker. A submitted job keeps these values, because its log refers to the same blobs. It
        frees only the large results that workers have stored (see `stored_results.py`).
        """
        if not self.session.worker and folder.current is None:
            weakref.finalize(value, self._decided.put, wire.Discard((value.name,))).atexit = False

    def advance(self, calls: list[_DependentCall]) -> None:
        """Check calls that are new or whose awaited dependency is done, and queue the decided ones.

        Failing a call settles its future, which calls this method again for that future's
        dependents. The inner call only adds them to the outer call's heap, because recursion would
        overflow the stack on a long chain.
        """
        thread_state = self._thread_state
        if thread_state.calls is not None:
            for call in calls:
                heapq.heappush(thread_state.calls, call)
            return
        heapq.heapify(calls)
        thread_state.calls = calls
        decided: list[_DependentCall] = []
        try:
            while calls:
                if self._decide(call := heapq.heappop(calls)):
                    decided.append(call)
        finally:
            thread_state.calls = None
            # The calls are queued only now. If `_serve` got them one by one, it would cancel a long
            # chain call by call. Inside `sending_inline`, that method takes them instead.
            if thread_state.decided is not None:
                thread_state.decided += decided
            else:
                for call in decided:
                    self._decided.put(call)

    @contextlib.contextmanager
    def sending_inline(self) -> Iterator[None]:
        """Collect the calls that the block decides, and then queue them for `_serve`.

        If there is just one, and it `can_send_inline`, send it in this thread instead.
        """
        decided: list[_DependentCall] = []
        self._thread_state.decided = decided
        try:
            yield
        finally:
            self._thread_state.decided = None
            if len(decided) == 1 and decided[0].can_send_inline():
                self._release(decided[0])
                with contextlib.suppress(GridError):
                    decided[0].future.stage.flush()
            else:
                for call in decided:
                    self._decided.put(call)

    def _decide(self, call: _DependentCall) -> bool:
        """Return True if the call is ready or has failed, and False if it waits or is cancelled."""
        future = call.future
        dependencies = call.dependencies
        while future.settled < 0 and call.succeeded < len(dependencies):
            dependency = dependencies[call.succeeded]
            # `notify_later` returns True if the dependency is not done. It has then registered the
            # call, and passes it to `advance` again once it is done.
            if dependency.notify_later(call):
                return False
            outcome = dependency.kept
            if outcome is CANCELLED or outcome.failed:
                # `follow` has the dependencies' printed text shown before this call's own. The
                # failure was certain once the last of the checked futures had completed, so the
                # call ranks directly after that one in the order of completion. `settled_with`
                # holds that future's position, which is the first item of its `rank()`.
                checked_futures = dependencies[: call.succeeded + 1]
                future.follow(checked_futures)
                future.settled_with = max(each.rank()[0] for each in checked_futures)
                self._end(call, outcome)
                return True
            call.succeeded += 1
        if future.settled >= 0:
            return False
        future.follow(dependencies)
        return True

    def _end(self, call: _DependentCall, outcome: Outcome) -> None:
        """End an unsent call with an error or a cancellation, and have its callbacks run."""
        call.future.settle(outcome)
        self.session.callbacks.complete([call.future], outcome)

    def _serve(self) -> None:
        """Run this module's thread, which sends ready calls and cancels failed ones in batches."""
        # These are the stages of the current batch, each with the task numbers of its calls that
        # have ended unsent. A stage with an empty list has nothing to cancel, but must be flushed.
        unsent_by_stage: dict[Any, list[int]] = {}
        batch_size = 0
        while (entry := self._decided.get()) is not None:
            if isinstance(entry, wire.Discard):
                with contextlib.suppress(GridError):
                    self.session.send(entry)
            elif entry.future.settled >= 0:
                unsent_by_stage.setdefault(entry.future.stage, []).append(entry.future.index)
            else:
                unsent_by_stage.setdefault(entry.future.stage, [])
                self._release(entry)
            # Don't keep the call's futures and values alive while waiting for the next entry.
            del entry
            batch_size += 1
            if batch_size >= BATCH_CALLS_MAX or self._decided.empty():
                batch_size = 0
                while unsent_by_stage:
                    stage, indexes = unsent_by_stage.popitem()
                    stage.cancel_some(indexes)
                    # If sending fails, the session sets the error on all futures.
                    with contextlib.suppress(GridError):
                        stage.flush()

    def _release(self, call: _DependentCall) -> None:
        """Give a ready call's arguments to its stage, which sends them by its next `flush`.

        If that fails, the call ends, and is queued again to have its reserved number cancelled.
        """
        future = call.future
        try:
            future.stage.release(future.index, _fill_arguments(call))
        # The disk may be too full for a large value, or an actor's answer may not load.
        except Exception as error:
            self._end(call, Outcome(error=error))
            self._decided.put(call)


def _fill_arguments(call: _DependentCall) -> Pickled:
    """Return the call's arguments with the values and files of its dependencies. Raises
    GridError.
    """
    future = call.future
    # Each value becomes a small *segment* (a framed pickle), which replaces its future's
    # placeholder in the arguments. For a large value, the segment only names a blob, and
    # `argument_segment` adds that blob to `refs`.
    refs: Refs = []
    segments = [
        dependency.kept.argument_segment(dependency.index, refs) for dependency in call.dependencies
    ]
    # `seen_until` is a position in the order of completion. The stage's tasks already get the files
    # of the futures that settled before it, as part of the caller's folder. The other layers travel
    # as a wrapper around the first value.
    if layers := inherited_files.inherit(call.unread, future.stage.seen_until):
        future.layers = layers
        segments[0] = placeholders.segment_of(inherited_files.WithLayers(layers, segments[0]))
        refs += [layer.stored for layer in layers[-HINTS_MAX:]]
    if not refs:
        return placeholders.filled(call.item, segments)
    # Pickling the Refs yields their names together with the hints for placing the call.
    pickled_refs = pickle_value(refs[:HINTS_MAX], ClassTable())
    assert isinstance(pickled_refs, Pickled)
    # Holding the Refs keeps their blobs from being discarded before the call has ended.
    future.inputs = refs
    return placeholders.filled(call.item, segments, pickled_refs.refs)
