"""The grid as a standard executor, for libraries that take one.

What the documentation of `concurrent.futures` says of executors holds for this one. With
`max_workers`, no more calls than that are on the grid at a time. The others wait in a backlog,
where they can still be cancelled. Sending a call pickles its arguments, which the reader must not
do, and a callback may be waiting for it. So a backlog has a thread of its own for as long as it
lasts.
"""

from __future__ import annotations

import concurrent.futures
import contextvars
import itertools
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import BrokenExecutor, Future
from functools import partial
from typing import Any, NamedTuple, ParamSpec, TypedDict, TypeVar, Unpack

from grid.api.calls import DEFAULT, Options, slots
from grid.api.session import task_output
from grid.api.session.current import current
from grid.api.session.function_table import function_name
from grid.api.session.session import Session
from grid.api.stages.map_stage import MapStage
from grid.api.stages.outcomes import CANCELLED, Outcome
from grid.api.stages.submit_stage import GridFuture, flush_all

P = ParamSpec("P")
T = TypeVar("T")

PREPARED_MAX = 64
"""How many functions an executor with an initializer remembers, so that each travels once."""
_calls = itertools.count()


class LimitedFuture(GridFuture):
    """The future of a call of an executor with a limit. It is running once its call is sent."""

    begun = False

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._number = next(_calls)

    def __hash__(self) -> int:
        return self._number

    def begin(self) -> bool:
        """Become running. Return False if it is done already."""
        with self._condition:
            self.begun = not self.is_settled() and self.set_running_or_notify_cancel()
            return self.begun

    def cancel(self) -> bool:
        """As concurrent.futures.Future.cancel."""
        with self._condition:
            if not self.begun:
                self.settle(CANCELLED)
        return self.cancelled() and super().cancel()


class _Call(NamedTuple):
    future: LimitedFuture
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class _EarlierNames(TypedDict, total=False):
    """Keywords of `Executor` that programs written for the first release may pass.

    That release's only parameter was `call_options`. The first position belongs to `max_workers`,
    so `Executor` accepts options both in that position and under this keyword.
    """

    call_options: Options | None


class Executor(concurrent.futures.Executor):
    """The grid as a `concurrent.futures.Executor`.

    max_workers: how many of its calls run at a time; None: as many as the grid has slots.
    initializer: called with `initargs` in each worker process before the first of these calls that
    runs there; if it fails, calls raise BrokenExecutor. options: what `grid.options` returned;
    `call_options` is another name for it.
    Raises ValueError or TypeError if an argument is wrong.
    """

    def __init__(
        self,
        max_workers: int | Options | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        *,
        options: Options | None = None,
        **earlier: Unpack[_EarlierNames],
    ) -> None:
        call_options = earlier.pop("call_options", None)
        if earlier:
            raise TypeError(
                f"grid.Executor takes no {next(iter(earlier))}: its workers are processes that the grid starts"
            )
        if options is not None and call_options is not None:
            raise TypeError(
                "grid.Executor got both options and call_options, which mean the same: pass only options"
            )
        if isinstance(max_workers, Options):
            max_workers, options = None, max_workers
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        self._limit = max_workers
        self._calls = options or call_options or DEFAULT
        self._initializer = initializer
        self._initargs = initargs
        self._number: tuple[int, ...] = ()  # names the initializer in workers
        self._prepared: dict[Any, _Prepared] = {}
        self._lock = threading.RLock()
        """Guards all that follows. The reader takes it, so nothing that may wait is done under
        it.
        """
        self._room = threading.Condition(self._lock)
        self._idle = threading.Condition(self._lock)
        self._session: Session | None = None
        self._closed = False
        self._broken = ""
        self._futures: dict[int, GridFuture] = {}  # not done, by id, in the order of their calls
        self._printed: list[int] = []
        """Calls that are done and whose prints were not shown yet."""
        self._stages: weakref.WeakSet[MapStage] = weakref.WeakSet()
        self._backlog: deque[_Call] = deque()
        self._feeding = False
        self._running = 0  # with a limit: calls that are on the grid

    @property
    def _max_workers(self) -> int:
        """Libraries read it to see how much to submit at a time."""
        return self._limit or slots()

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """As concurrent.futures.Executor.submit."""
        self._check()
        session, function = current(), self._prepare(fn)
        future: Future[Any]
        if session.in_process is not None:
            future = self._calls.submit(function, *args, **kwargs)
        elif self._limit is None:
            future = self._submit_now(session, function, args, kwargs)
        else:
            future = self._submit_in_turn(
                session, _Call(LimitedFuture(session), function, args, kwargs)
            )
        if self._initializer is not None:
            future.add_done_callback(self._break_if_initializer_failed)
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
        """As concurrent.futures.Executor.map."""
        if chunksize < 1:
            raise ValueError("chunksize must be >= 1.")
        if buffersize is not None and buffersize < 1:
            raise ValueError("buffersize must be None or > 0")
        deadline = None if timeout is None else time.monotonic() + timeout
        self._check()
        if not iterables:
            return iter(())
        if self._limit is not None:
            return self._map_some(
                fn, zip(*iterables, strict=False), deadline, chunksize, buffersize
            )
        if buffersize is None:
            rows = list(zip(*iterables, strict=False))
            iterables = tuple(list(column) for column in zip(*rows, strict=True)) or ((),)
        stage = self._calls.start(self._prepare(fn), iterables, True, False)
        self._stages.add(stage)
        return stage.results(deadline)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """As concurrent.futures.Executor.shutdown."""
        with self._lock:
            self._closed = True
            futures = list(self._futures.values())
            stages = list(self._stages)
        if cancel_futures:
            # Without a limit nobody here knows which calls run: the oldest ones do.
            for future in (
                futures if self._limit is not None else futures[slots() :] if futures else ()
            ):
                future.cancel()
            for stage in stages:
                stage.cancel("the executor was shut down")
        if wait:
            if (session := self._session) is not None:
                flush_all(session)
                session.wait(self._idle, lambda: not self._futures)
                session.wait_for_callbacks()
            for call in sorted(self._printed):
                task_output.show((call, 0))
            for stage in stages:
                stage.absorb()

    def _check(self) -> None:
        if self._broken:
            raise BrokenExecutor(self._broken)
        if self._closed:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def _adopt(self, session: Session, future: GridFuture) -> None:
        """Have `shutdown` wait for the future. Raises if that was called already."""
        with self._lock:
            self._check()
            self._session = session
            self._futures[id(future)] = future
            future.on_settled = self._ended

    def _submit_now(
        self,
        session: Session,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> GridFuture:
        future = GridFuture(session)
        self._adopt(session, future)
        try:
            self._calls.send(session, future, function, args, kwargs)
        except BaseException:
            future.cancel()
            raise
        return future

    def _ended(self, future: GridFuture) -> None:
        with self._lock:
            del self._futures[id(future)]
            if task_output.holds((future.call, 0)):
                self._printed.append(future.call)
            if isinstance(future, LimitedFuture) and future.begun:
                self._running -= 1
                self._room.notify()
            if not self._futures:
                self._idle.notify_all()

    # ---- with a limit ----

    def _submit_in_turn(self, session: Session, call: _Call) -> GridFuture:
        """Send the call if there is room and no other is before it, else add it to the backlog."""
        assert self._limit is not None
        with self._lock:
            self._adopt(session, call.future)
            has_room = not self._feeding and self._running < self._limit
            starts_feeding = not has_room and not self._feeding
            if has_room:
                self._running += 1
            else:
                self._backlog.append(call)
                self._feeding = True
        if has_room:
            self._send(session, call)
        elif starts_feeding:
            session.start_threads()
            session.callbacks.begin_backlog()
            feed = partial(contextvars.copy_context().run, partial(self._feed, session))
            if session.start_thread("grid-executor", feed) is None:
                feed()
        return call.future

    def _feed(self, session: Session) -> None:
        """Send the calls of the backlog as there is room for them, until it is empty."""
        limit = self._limit
        assert limit is not None
        try:
            while True:
                if self._running >= limit:
                    flush_all(session)
                    session.wait(self._room, lambda: self._running < limit)
                with self._lock:
                    if not self._backlog:
                        self._feeding = False
                        break
                    call = self._backlog.popleft()
                    self._running += 1
                call.future.more_follow = True
                self._send(session, call)
                del call
            flush_all(session)
        finally:
            session.callbacks.end_backlog()

    def _send(self, session: Session, call: _Call) -> None:
        """Send a call that is counted as running. An error of pickling becomes the call's own."""
        if not call.future.begin():
            with self._lock:
                self._running -= 1
                self._room.notify()
            return
        try:
            self._calls.send(session, *call)
        except BaseException as error:
            session.callbacks.complete([call.future], Outcome(error=error))
            if isinstance(error, KeyboardInterrupt):
                raise

    def _map_some(
        self,
        fn: Callable[..., T],
        rows: Iterator[tuple[Any, ...]],
        deadline: float | None,
        size: int,
        buffersize: int | None,
    ) -> Iterator[T]:
        """`map` by calls of `size` items each, at most `buffersize` ahead of the reader."""
        chunks = iter(lambda: list(itertools.islice(rows, size)), [])
        function = partial(_each, fn)
        calls = deque(
            self.submit(function, chunk) for chunk in itertools.islice(chunks, buffersize)
        )

        def results() -> Iterator[T]:
            try:
                while calls:
                    for chunk in itertools.islice(chunks, 0 if buffersize is None else 1):
                        calls.append(self.submit(function, chunk))
                    values = calls.popleft().result(
                        None if deadline is None else deadline - time.monotonic()
                    )
                    values.reverse()
                    while values:  # nothing here keeps alive what was yielded
                        yield values.pop()
            finally:
                for call in calls:
                    call.cancel()

        return results()

    # ---- with an initializer ----

    def _prepare(self, function: Callable[..., T]) -> Callable[..., T]:
        if self._initializer is None or not callable(function):
            return function
        key = getattr(function, "__self__", None), getattr(function, "__func__", function)
        with self._lock:
            known = self._prepared.get(key)
            if known is None:
                if len(self._prepared) >= PREPARED_MAX:
                    self._prepared.clear()
                if not self._number:
                    self._number = _number_initializer()
                known = self._prepared[key] = _Prepared(
                    function, self._number, self._initializer, self._initargs
                )
        return known

    def _break_if_initializer_failed(self, future: Future[Any]) -> None:
        if self._broken or future.cancelled():
            return
        error = future.load() if isinstance(future, GridFuture) else future.exception()
        if not isinstance(error, BrokenExecutor):
            return
        import logging

        # As the standard executors do: the log says why before the executor is broken.
        logging.getLogger("concurrent.futures").critical(
            "Exception in initializer: %s", error, exc_info=error
        )
        with self._lock:
            self._broken = str(error)
            waiting = [call.future for call in self._backlog]
            self._backlog.clear()
        if self._session is not None:
            self._session.callbacks.complete(waiting, Outcome(error=BrokenExecutor(self._broken)))


def _each(function: Callable[..., T], rows: list[tuple[Any, ...]]) -> list[T]:
    return [function(*row) for row in rows]


class _Prepared:
    """A function to be called in processes where an executor's initializer has run."""

    def __init__(
        self,
        function: Callable[..., Any],
        number: tuple[int, ...],
        initializer: Callable[..., object],
        initargs: tuple[Any, ...],
    ) -> None:
        self.func = function
        self._number = number
        self._initializer = initializer
        self._initargs = initargs
        self.__qualname__ = function_name(function)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        # Functions may travel with globals of their own, and the initializer sets some of them.
        key = self._number, id(getattr(self._initializer, "__globals__", None))
        if key not in _initialized:
            try:
                self._initializer(*self._initargs)
            except Exception as error:
                _initialized[key] = (
                    f"the initializer failed in a worker: {type(error).__name__}: {error}"
                )
                raise BrokenExecutor(_initialized[key]) from error
            _initialized[key] = ""
        if _initialized[key]:
            raise BrokenExecutor(_initialized[key])
        return self.func(*args, **kwargs)


_numbering = threading.Lock()
_numbered: tuple[int, ...] = (-1, -1, 0, -1)


def _number_initializer() -> tuple[int, ...]:
    """Name an executor with an initializer, in each run of the script alike."""
    global _numbered
    task = current().task
    with _numbering:
        _numbered = *task, _numbered[-1] + 1 if _numbered[:-1] == task else 0
        return _numbered


_initialized: dict[Any, str] = {}
"""In a worker: executors whose initializer has run here, and how it failed ("": it did not)."""
