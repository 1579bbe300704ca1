"""`grid.Executor`, which offers the grid as a `concurrent.futures.Executor`.

It lets existing code and libraries use the grid in place of a process pool, and follows the
standard documentation of executors. `grid.Pool` and the pools of `--as-is` are built on it, and use
its private methods `_prepare`, `_start`, `_abort` and `_wait_for_room`.

By default, it passes each call straight to `grid.api.calls`, and only remembers the futures for
`shutdown`. Two parameters account for the rest of this file.

**`max_workers`.** At most that many calls run at a time. The others wait in a *backlog*, where they
can still be cancelled:

    submit -> _start -> _send_or_queue -> [backlog -> _send_backlog] -> _send_counted -> _ended

When a call ends, some thread must send the next one. The thread that receives all results can't,
because pickling the arguments runs the user's code. Nor can the thread that runs callbacks, because
a callback may be waiting for the next call. A backlog therefore has a thread of its own for as long
as it is not empty.

For trivial calls, waiting for a round trip after every `max_workers` calls would be nearly all of
the cost. During a long run of quick calls of one function, up to `AHEAD_MAX` more calls are
therefore *sent ahead*. The job's leader then enforces the limit (see
`grid.scheduler.tasks.call_limits`).

**`initializer`.** The grid's workers are shared and may start at any time, so an initializer can't
be run up front. Each function is instead wrapped in `_Prepared`, which runs the initializer on its
first call in each worker.
"""

from __future__ import annotations

import concurrent.futures
import contextvars
import itertools
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import BrokenExecutor, Future
from functools import partial
from typing import Any, NamedTuple, ParamSpec, TypeAlias, TypeVar

import msgspec

from grid.api import pool_hints
from grid.api.analysis.uses import uses_of
from grid.api.call_types import Args, Deadline, Function, Iterables, Kwargs, deadline_after
from grid.api.calls import DEFAULT, Options, identity_of, slots
from grid.api.pickling.main_module import INITIALIZED
from grid.api.session import initializers, refusals, task_output
from grid.api.session.current import current
from grid.api.session.function_table import function_name
from grid.api.session.session import Session
from grid.api.settings import attributes
from grid.api.stages.dependent_map import DependentMap
from grid.api.stages.futures import OnDone
from grid.api.stages.map_stage import MapStage
from grid.api.stages.outcomes import CANCELLED, Outcome
from grid.api.stages.submit_stage import GridFuture, flush_all

P = ParamSpec("P")
T = TypeVar("T")

PREPARED_MAX = 64
"""The number of `_Prepared` wrappers that an executor caches. Reusing a function's wrapper avoids
sending the function to the workers again.
"""
QUICK_S = 0.2
"""A call is quick if it ends within this time of being sent. This says how long a user may have to
wait for calls that can't be cancelled, and is far above a round trip even on a slow machine.
"""
STREAK_MIN = 32
AHEAD_MAX = 12
"""After `STREAK_MIN` quick calls in a row, each further one lets one more call be sent ahead, up to
this many. These calls can't be cancelled, so the number is small in case they turn out to be slow.
"""
_call_numbers = itertools.count()
_executor_numbers = itertools.count()
_claimed_limit_numbers: dict[int, object] = {}
"""The numbers by which the leader knows the executors with `max_workers`. `shutdown` frees its
executor's number, so that the leader's table stays small.
"""
_InitializerKey: TypeAlias = tuple[int, ...]
"""Identifies an executor's initializer, and is the same in every run of the script."""


class LimitedFuture(GridFuture):
    """A future of an executor with `max_workers`. It counts as running once its call has been
    sent.
    """

    begun = False
    """True once the call has left the backlog. It then counts against the limit."""
    begun_s = 0.0

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.number = next(_call_numbers)
        """The order of submission. It is also the hash, since a queued call has no stage yet."""

    def __hash__(self) -> int:
        return self.number

    def begin(self) -> bool:
        """Mark the future as running. Return False if it is done already."""
        with self._condition:
            self.begun = not self.is_settled() and self.set_running_or_notify_cancel()
            self.begun_s = time.monotonic()
            return self.begun

    def cancel(self) -> bool:
        """Cancel the call if it is still in the backlog, and return whether it is cancelled."""
        with self._condition:
            if not self.begun:
                self.settle(CANCELLED)
        return self.cancelled() and super().cancel()


class _Call(NamedTuple):
    future: Any
    function: Function
    args: Args
    kwargs: Kwargs


class Executor(concurrent.futures.Executor):
    """A `concurrent.futures.Executor` that runs its calls on the grid.

    Use it in place of a `ProcessPoolExecutor`, or pass it to a library that accepts an executor.

        with grid.Executor() as executor:
            squares = list(executor.map(pow, range(10), [2] * 10))

    - `max_workers` is the largest number of this executor's calls that run at a time. With None,
      only the grid's capacity (see `grid.slots`) limits them.
    - `initializer(*initargs)` runs in each worker before this executor's first call there, and may
      run again. If it fails, the calls raise `concurrent.futures.BrokenExecutor`.
    - `options` is the result of `grid.options`, and applies to all calls. It may also be passed as
      the first argument.

    Raises `ValueError` if `max_workers` is not positive. Raises `TypeError` if `initializer` is not
    callable, or for any other keyword, such as `mp_context`.
    """

    def __init__(
        self,
        max_workers: int | Options | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        options: Options | None = None,
    ) -> None:
        if isinstance(max_workers, Options):
            max_workers, options = None, max_workers
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        self._limit = max_workers
        self._limit_number = -1
        """This executor's key in `_claimed_limit_numbers`, or -1 if it has none."""
        limit = None
        if max_workers is not None:
            # Claim the lowest unused number. `setdefault` is atomic, so this needs no lock.
            claim = object()
            free_numbers = (
                number
                for number in itertools.count()
                if _claimed_limit_numbers.setdefault(number, claim) is claim
            )
            self._limit_number = next(free_numbers)
            limit = self._limit_number, int(min(max_workers, 1 << 30))
        base_options = (options or DEFAULT)._options
        key = os.getpid(), next(_executor_numbers)
        # `limit` tells the leader (executor's number, most calls at once). `pool` stays in this
        # process, where it keeps the calls of different executors in separate stages.
        self._call_options = Options(msgspec.structs.replace(base_options, limit=limit, pool=key))
        self._initializer = initializer
        self._initargs = initargs
        # The initializer's key, by which workers remember that they have run it. It is empty until
        # `_prepare` first needs it, and is unrelated to `_limit_number`.
        self._number: _InitializerKey = ()
        self._prepared: dict[Any, _Prepared] = {}
        """The wrapper of each recently submitted function, by `identity_of` the function."""
        self._lock = threading.RLock()
        """The lock that guards the attributes below. The thread that receives all results takes
        this lock, so no code may block while holding it.
        """
        self._room_changed = threading.Condition(self._lock)
        """Notified when `_running` falls, and when the backlog has been sent."""
        self._idle = threading.Condition(self._lock)
        """Notified when `_futures` becomes empty."""
        self._session: Session | None = None
        self._closed = False
        self._broken = ""
        """The initializer's error message, once it has failed."""
        # These are the unfinished futures, by `id()`, in the order of their calls.
        self._futures: dict[int, GridFuture] = {}
        self._calls_with_output: list[int] = []
        """The `GridFuture.call` of each ended call whose printed output has not been shown. Output
        normally appears when the result is read, so `shutdown` shows what is left.
        """
        self._stages: weakref.WeakSet[MapStage | DependentMap] = weakref.WeakSet()
        """The maps of an executor without `max_workers`. Their calls have no futures."""
        self._backlog: deque[_Call] = deque()
        """The calls that wait for the limit. Each is in `_futures` too, but not in `_running`."""
        self._is_sending_backlog = False
        """True while a thread sends the backlog (see `_send_backlog`)."""
        # With `max_workers`, this counts the calls that have been sent and have not ended.
        self._running = 0
        self._quick_streak = 0
        """The number of the backlog's latest calls that have all taken less than `QUICK_S`."""

    @property
    def _max_workers(self) -> int:
        """The number of calls that can run at once. Libraries read this attribute of standard
        pools.
        """
        return self._limit or slots()

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Call `fn(*args, **kwargs)` on the grid, and return its future.

        Raises `RuntimeError` after `shutdown`, and `BrokenExecutor` once the initializer has
        failed. An error from pickling the call is raised too, or with `max_workers` set on the
        future.
        """
        return self._start(self._prepare(fn), args, kwargs, may_raise=True)

    def _start(
        self,
        function: Function,
        args: Args,
        kwargs: Kwargs,
        on_done: OnDone | None = None,
        on_settled: OnDone | None = None,
        may_raise: bool = False,
    ) -> Future[Any]:
        """Submit a function that `_prepare` has returned.

        `on_done` becomes the future's callback before the call is sent. `on_settled` is a cheaper
        callback, which may run in the thread that receives all results and so must not block.
        Unless `may_raise` is true, an error from sending the call is set on the future.
        """
        self._check_usable()
        session = current()
        future: Future[Any]
        # With GRID_IN_PROCESS=1, the call runs in this process, and its future is no `GridFuture`.
        if session.in_process is not None:
            future = self._call_options.submit(function, *args, **kwargs)
        else:
            future = GridFuture(session) if self._limit is None else LimitedFuture(session)
        if self._initializer is not None:
            future.add_done_callback(self._break_if_initializer_failed)
        if on_done is not None:
            future.add_done_callback(on_done)
        if isinstance(future, GridFuture):
            self._register(session, future, on_settled)
            call = _Call(future, function, args, kwargs)
            if self._limit is None:
                self._send_now(session, call, may_raise)
            else:
                self._send_or_queue(session, call)
        elif on_settled is not None:
            on_settled(future)
        return future

    def map(
        self,
        fn: Callable[..., T],
        /,
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Call `fn` for each item of `iterables`, and return an iterator of the results in order.

        - `timeout` is a number of seconds, counted from this call. The iterator raises
          `TimeoutError` if it is still waiting for a result after that time.
        - `chunksize` is the number of items in each task if the executor has `max_workers`.
          Otherwise the grid batches the items itself.
        - With `buffersize=None`, the iterables are read completely before this returns. With a
          number, they are read gradually. If the executor has `max_workers`, that number is how
          many tasks are submitted ahead of the results that you have read.

        The iterator raises the exception of a failed call, or `BrokenExecutor` if the initializer
        fails. Raises `ValueError` if `chunksize` or `buffersize` is less than 1, and `RuntimeError`
        after `shutdown`.
        """
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        deadline = deadline_after(timeout)
        self._check_usable()
        if not iterables:
            return iter(())
        if self._limit is not None:
            return self._map_limited(
                fn, zip(*iterables, strict=False), deadline, chunksize, buffersize
            )
        if buffersize is None:
            # Read the iterables now, up to the end of the shortest, and turn them back into lists.
            rows = list(zip(*iterables, strict=False))
            iterables = tuple(list(column) for column in zip(*rows, strict=True)) or ((),)
        return self._start_map(self._prepare(fn), iterables).results(deadline)

    def _start_map(self, function: Function, iterables: Iterables) -> MapStage | DependentMap:
        """Start an unlimited map of a function from `_prepare`, and return its stage."""
        stage = self._call_options.start(function, iterables, ordered=True, return_exceptions=False)
        if isinstance(stage, MapStage):
            # As in the standard executors, a task's StopIteration becomes a RuntimeError.
            stage.may_stop_early = False
        self._stages.add(stage)
        return stage

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no further calls, and wait for the unfinished ones if `wait` is true.

        `cancel_futures=True` cancels the calls that have not started. Without `max_workers`, the
        executor can't see which calls have started. In that case, it keeps as many of the oldest
        submitted calls as `grid.slots()` returns. It cancels the other calls and all unfinished
        maps.
        """
        with self._lock:
            self._closed = True
            futures = list(self._futures.values())
            stages = list(self._stages)
        if cancel_futures:
            # Without `max_workers` we don't know which calls are running. The grid can run
            # `slots()` calls at once, so we assume that this many of the oldest calls are running.
            running = slots() if self._limit is None and futures else 0
            for future in futures[running:]:
                future.cancel()
            for stage in stages:
                stage.cancel("the executor was shut down")
        if wait:
            if (session := self._session) is not None:
                # Calls are sent in batches, so some may still be in a buffer.
                flush_all(session)
                session.wait(self._idle, lambda: not self._futures)
                session.wait_for_callbacks()
            for call_number in sorted(self._calls_with_output):
                task_output.show((call_number, 0))
            # Wait for the maps, and keep their results for later reading.
            for stage in stages:
                stage.absorb()
            with self._lock:
                _claimed_limit_numbers.pop(self._limit_number, None)
                self._limit_number = -1

    def terminate_workers(self) -> None:
        """End this executor's calls at once, even the running ones, and shut it down.

        Calls that wait for `max_workers` are cancelled. The others, and unfinished maps, raise
        `BrokenProcessPool`. The grid's workers are shared, so other calls are not affected.
        """
        from concurrent.futures.process import BrokenProcessPool

        error = BrokenProcessPool("the executor's workers were ended before the call finished")
        with self._lock:
            self._closed = True
            waiting = [call.future for call in self._backlog]
            stages = list(self._stages)
        for future in waiting:
            future.cancel()
        for stage in stages:
            stage.abort(error)
        self._abort(wait=False, error=error)

    def kill_workers(self) -> None:
        """Do the same as `terminate_workers`."""
        self.terminate_workers()

    def _abort(self, wait: bool = True, error: Exception | None = None) -> int:
        """Shut down, and end the running calls too. Return the number of ended calls.

        Their futures fail with `error`, or are cancelled if there is none.
        """
        with self._lock:
            self._closed = True
            futures = list(self._futures.values())
        # Cancel the newest first, so that no call of the backlog takes a freed place.
        # `GridFuture.cancel` also stops a running call, which `LimitedFuture.cancel` refuses.
        end = GridFuture.cancel if error is None else partial(GridFuture.fail, error=error)
        count = sum(map(end, reversed(futures)))
        self.shutdown(wait, cancel_futures=wait)
        return count

    def _check_usable(self) -> None:
        if self._broken:
            raise BrokenExecutor(self._broken)
        if self._closed:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _register(self, session: Session, future: GridFuture, on_settled: Any) -> None:
        """Register a future for `shutdown` to wait for. Raises if the executor is closed or
        broken.
        """
        with self._lock:
            self._check_usable()
            self._session = session
            self._futures[id(future)] = future
            future.on_settled = partial(self._ended, then=on_settled) if on_settled else self._ended

    def _send_now(self, session: Session, call: _Call, may_raise: bool = False) -> None:
        """Send a call. If that fails, raise the error or else set it on the future."""
        try:
            self._call_options.send(session, *call)
        except BaseException as error:
            if may_raise or isinstance(error, KeyboardInterrupt):
                GridFuture.cancel(call.future)
                raise
            # Report the error even if the script never reads the future. A failure of the whole
            # session is no fault of this call.
            if error is not session.error:
                refusals.note(function_name(call.function), str(error))
            session.callbacks.complete([call.future], Outcome(error=error))
        # If `_abort` cancelled the future while we were sending it, the call has gone out anyway.
        # Cancelling it again stops it on the grid.
        if self._closed and call.future.cancelled():
            GridFuture.cancel(call.future)

    def _ended(self, future: GridFuture, then: Any = None) -> None:
        """Update the counts when a future is done, after calling `then` with it.

        This may run in the thread that receives all results, so it must not block.
        """
        if then is not None:
            then(future)
        with self._lock:
            del self._futures[id(future)]
            # `future.call` numbers the call among all `map` and `submit` calls of this process.
            # Output is kept by (call, task), and a submitted call has only task 0.
            if task_output.holds((future.call, 0)):
                self._calls_with_output.append(future.call)
            if isinstance(future, LimitedFuture) and future.begun:
                self._running -= 1
                is_quick = time.monotonic() - future.begun_s < QUICK_S
                self._quick_streak = self._quick_streak + 1 if is_quick else 0
                self._room_changed.notify_all()
            if not self._futures:
                self._idle.notify_all()

    # ---- with a limit ----

    def _send_or_queue(self, session: Session, call: _Call) -> None:
        """Send the call if the limit allows it and the backlog is empty. Otherwise queue it."""
        assert self._limit is not None
        with self._lock:
            has_room = not self._is_sending_backlog and self._running < self._limit
            starts_backlog = not has_room and not self._is_sending_backlog
            if has_room:
                self._running += 1
            else:
                self._backlog.append(call)
                self._is_sending_backlog = True
        if has_room:
            self._send_counted(session, call)
        elif starts_backlog:
            # Tell the user that the limit is holding calls back.
            pool_hints.calls_wait(self._limit)
            session.start_threads()
            # The script must not exit before `_send_backlog` has called `end_backlog`.
            session.callbacks.begin_backlog()
            feed = partial(contextvars.copy_context().run, partial(self._send_backlog, session))
            # Python may refuse new threads while it shuts down.
            if session.start_thread("grid-executor", feed) is None:
                feed()

    def _wait_for_room(self) -> None:
        """Wait until all calls so far are pickled, and the next one could be sent at once."""
        if (limit := self._limit) is not None and (session := self._session) is not None:
            flush_all(session)
            session.wait(
                self._room_changed, lambda: not self._is_sending_backlog and self._running < limit
            )

    def _send_backlog(self, session: Session) -> None:
        """Send the calls of the backlog as the limit allows, until the backlog is empty.

        After a streak of quick calls, `ahead()` calls beyond the limit may be sent too. For
        example, 35 quick calls in a row are 3 more than `STREAK_MIN`, so with `max_workers=4`, up
        to 7 calls are in flight. The leader runs 4 of them and holds back the rest.

        Three locals track whether the streak says anything about the calls in flight:

        - `function` is the function of the calls that are being sent.
        - `first_call` is the number of the first call in this run of calls of `function`.
        - `is_uniform` is True once all earlier calls have ended. Only then are calls sent ahead.
        """
        limit = self._limit
        setup = session.setup
        function = None
        assert limit is not None
        # Sending ahead needs a leader that enforces the limit (`limits_calls`). It is off for
        # `max_workers=1`, which promises the order of the calls even if one is retried. It is also
        # off inside a task, and in a restarted script (a replay), whose quick answers come from the
        # job's log and say nothing about the next calls.
        may_send_ahead = setup.limits_calls and limit > 1 and not (session.worker or setup.replay)
        is_uniform = False
        first_call = 0

        def ahead() -> int:
            # The leader knows the order of the unfinished calls only if they have one function, and
            # none of them waits for futures. `session.dependents` is None until some call of this
            # session has had to wait for a future among its arguments.
            if may_send_ahead and is_uniform and session.dependents is None:
                return min(AHEAD_MAX, max(0, self._quick_streak - STREAK_MIN))
            return 0

        def has_room() -> bool:
            return self._running < limit + ahead()

        try:
            while True:
                if not has_room():
                    flush_all(session)
                    # When sending ahead, wait until only `limit` calls remain. No worker is idle by
                    # then, and the next calls can be sent together.
                    session.wait(self._room_changed, lambda: self._running < limit + bool(ahead()))
                with self._lock:
                    if not self._backlog:
                        self._is_sending_backlog = False
                        self._room_changed.notify_all()
                        break
                    # Another function may be slow, so it must earn a streak of its own.
                    if self._backlog[0].function is not function:
                        function = self._backlog[0].function
                        is_uniform = False
                        self._quick_streak = 0
                        first_call = self._backlog[0].future.number
                    # The earlier functions are done once the oldest unfinished call has this one.
                    if not is_uniform and self._quick_streak >= STREAK_MIN:
                        oldest: Any = next(iter(self._futures.values()))
                        is_uniform = oldest.number >= first_call
                    if not has_room():
                        continue
                    call = self._backlog.popleft()
                    self._running += 1
                # Let the call be buffered. `flush_all` sends the batch before we wait or return.
                call.future.more_follow = True
                self._send_counted(session, call)
                # Don't keep the arguments alive during the next wait.
                del call
            flush_all(session)
        finally:
            session.callbacks.end_backlog()

    def _send_counted(self, session: Session, call: _Call) -> None:
        """Send a call that `_running` already counts. If sending fails, set the error on the
        future.
        """
        if not call.future.begin():
            with self._lock:
                self._running -= 1
                self._room_changed.notify_all()
            return
        self._send_now(session, call)

    def _map_limited(
        self,
        fn: Callable[..., T],
        rows: Iterator[Args],
        deadline: Deadline,
        size: int,
        buffersize: int | None,
    ) -> Iterator[T]:
        """Implement `map` for an executor with `max_workers`, by submitting chunks of `size` items.

        At most `buffersize` chunks are submitted ahead of the results that the caller has read.
        """
        chunks = iter(lambda: list(itertools.islice(rows, size)), [])
        function = partial(_each, fn)
        futures = deque(
            self.submit(function, chunk) for chunk in itertools.islice(chunks, buffersize)
        )

        def results() -> Iterator[T]:
            try:
                while futures:
                    # Submit one more chunk for the one that is read, unless all are submitted.
                    for chunk in itertools.islice(chunks, 0 if buffersize is None else 1):
                        futures.append(self.submit(function, chunk))
                    values = futures.popleft().result(
                        None if deadline is None else deadline - time.monotonic()
                    )
                    values.reverse()
                    # Popping each value leaves no reference to it in this generator.
                    while values:
                        yield values.pop()
            finally:
                for future in futures:
                    future.cancel()

        return results()

    # ---- with an initializer ----

    def _prepare(self, function: Callable[..., T]) -> Callable[..., T]:
        """Return `function` in the form that runs the initializer first, if there is one."""
        if self._initializer is None or not callable(function):
            return function
        key = identity_of(function)
        with self._lock:
            wrapper = self._prepared.get(key)
            if wrapper is None:
                if len(self._prepared) >= PREPARED_MAX:
                    self._prepared.clear()
                if not self._number:
                    self._number = _number_initializer()
                    # Workers run the initializer's code too, so they make its assignments to
                    # attributes themselves.
                    attributes.note_run_by_workers(uses_of(self._initializer).codes)
                wrapper = self._prepared[key] = _Prepared(
                    function, self._number, self._initializer, self._initargs
                )
        return wrapper

    def _break_if_initializer_failed(self, future: Future[Any]) -> None:
        if self._broken or future.cancelled():
            return
        # `load` unpickles the call's outcome, and returns its exception or None.
        error = future.load() if isinstance(future, GridFuture) else future.exception()
        if not isinstance(error, BrokenExecutor):
            return
        import logging

        # Like the standard executors, log the reason before marking the executor as broken.
        logging.getLogger("concurrent.futures").critical(
            "Exception in initializer: %s", error, exc_info=error
        )
        with self._lock:
            self._broken = str(error)
            waiting = [call.future for call in self._backlog]
            self._backlog.clear()
        if self._session is not None:
            self._session.callbacks.complete(waiting, Outcome(error=BrokenExecutor(self._broken)))


def _each(function: Callable[..., T], rows: list[Args]) -> list[T]:
    return [function(*row) for row in rows]


class _Prepared:
    """Wraps a function so that an executor's initializer runs before its first call in a
    process.

    Workers run other tasks in between, so each call is in one of three cases:

    - The initializer has not run for this executor, or has since run for another one, perhaps with
      other arguments. It runs now.
    - It has failed here before. The call raises that error again.
    - It has succeeded. Only its changes to the process's settings are made again.
    """

    _done: dict[_InitializerKey, str | Callable[[], None]] | None = None
    """In a worker, the initializers that have run with the same globals. Each has its error
    message, or a function that repeats its changes to the settings.
    """

    def __init__(
        self,
        function: Function,
        number: _InitializerKey,
        initializer: Callable[..., object],
        initargs: Args,
    ) -> None:
        self.func = function
        self._number = number
        self._initializer = initializer
        self._initargs = initargs
        self.__qualname__ = function_name(function)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._done is None:
            initializer = self._initializer
            while isinstance(initializer, partial):
                initializer = initializer.func
            # A pickled function may come with its own copy of the globals. The initializer usually
            # sets globals, so it must run once for each copy.
            namespace = getattr(initializer, "__globals__", globals())
            self._done = namespace.setdefault(INITIALIZED, {})
            # From now on, loading a task's arguments must not reset the functions and classes that
            # an initializer may have changed (`main_module.after_initializer`).
            initializers.has_begun = True
            self._name = function_name(initializer)
        outcome = self._done.get(self._number)
        # Two executors may pass different arguments to an initializer that sets up a module.
        if outcome is None or _last_key_by_initializer.get(self._name) != self._number:
            _last_key_by_initializer[self._name] = self._number
            try:
                self._done[self._number] = initializers.run(self._initializer, self._initargs)
            except Exception as error:
                reason = f"the initializer failed in a worker: {type(error).__name__}: {error}"
                self._done[self._number] = reason
                raise BrokenExecutor(reason) from error
        elif isinstance(outcome, str):
            raise BrokenExecutor(outcome)
        else:
            # The third case: `outcome` repeats the initializer's changes to the settings.
            outcome()
        return self.func(*args, **kwargs)


_last_key_by_initializer: dict[str, _InitializerKey] = {}
"""The key of the executor for which each initializer has last run in this worker, by its name."""
_numbering = threading.Lock()
_last_key: _InitializerKey = (-1, -1, 0, -1)
"""The latest key: the caller's stage, task and attempt, and a counter within that attempt."""


def _number_initializer() -> _InitializerKey:
    """Return a new key for an executor's initializer. Every run of the script produces the same
    sequence of keys.
    """
    global _last_key
    task = current().task
    with _numbering:
        # The counter starts from 0 again in each task or attempt.
        _last_key = *task, _last_key[-1] + 1 if _last_key[:-1] == task else 0
        return _last_key
