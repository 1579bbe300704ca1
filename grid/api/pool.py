"""`grid.Pool`, which offers the grid with the interface of `multiprocessing.Pool`.

A pool makes its calls through an `Executor`, which keeps to the number of processes and runs the
initializer. This module adds chunks, callbacks and the pool's life cycle. `pool_results.py` has the
objects that the methods return. For example, `Pool(2).map(f, range(80))` makes 8 chunks of 10
items. Each chunk is one call of `_call_each` on the grid, and two of them run at a time.

Scripts for the standard pool rely on two of its habits, which this one must imitate.

First, scripts for a forking pool often keep large data in globals, which costs them nothing for
each call. `grid.submit` would compare such data at each call, in order to send it again after a
change. A pool's script doesn't need that, because forked processes never see later changes. A pool
therefore wraps its functions in `Fixed`, which turns the comparison off.

Second, the standard pool pickles the object of a method, and the values in a partial, anew for each
chunk. Tasks may therefore change them, and each chunk starts from the script's values. A worker of
the grid would keep one copy of a function for all calls, so `_split` turns those values into
arguments: `model.predict` is sent as `Model.predict`, with `model` as an argument of each chunk.
"""

from __future__ import annotations

import atexit
import contextvars
import math
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Self

from grid.api.analysis.uses import is_own, uses_of
from grid.api.call_types import DICTS, Args, Function, Kwargs, Reduced
from grid.api.calls import Options, slots, submit
from grid.api.errors import tell, warn
from grid.api.executor import PREPARED_MAX, Executor
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.lazy_imports import LazyImport
from grid.api.pool_results import AsyncResult, Callback, IMapIterator, as_in_a_pool
from grid.api.session.current import current, is_embedded, is_forked
from grid.api.session.function_table import Fixed, function_name
from grid.api.stages.futures import OnDone

CHUNKS_PER_PROCESS: Final = 4
"""Without a `chunksize`, a map makes this many chunks for each process, like a standard pool."""
CHUNKS_MAX: Final = 1000
"""The number of chunks of a pool without `processes`. It must not depend on the size of the grid,
because a script that is restarted after a failure must make the same calls.
"""
AHEAD_MAX: Final = 10_000
"""The number of unfinished calls at which `imap` stops reading its input, without `processes`."""
AHEAD_PER_PROCESS: Final = 128
"""The same number for each of a pool's `processes`. These items wait in the script's memory."""
_COLLECTIONS: Final = frozenset({list, tuple, range, set, *DICTS, str})
"""The types whose iteration runs none of the user's code."""

_executors: weakref.WeakSet[Executor] = weakref.WeakSet()
"""The executors of all pools. Each stays alive for as long as it has unfinished calls."""


class Pool:
    """A replacement for `multiprocessing.Pool` that runs its calls on the grid.

    Only the import changes:

        from grid import Pool

        with Pool() as pool:
            squares = pool.starmap(pow, [(2, 2), (3, 2)])

    - `processes` is the largest number of this pool's calls that run at a time. With None, the pool
      uses the whole grid.
    - `initializer(*initargs)` runs in each worker before this pool's first call there, and may run
      again. If it fails, the calls raise `concurrent.futures.BrokenExecutor`.
    - `maxtasksperchild` is ignored, with a warning.
    - `context` is ignored.
    - `options` is the result of `grid.options`, and applies to all calls.

    Raises `ValueError` if `processes` or `maxtasksperchild` is not positive, and `TypeError` if
    `initializer` is not callable. After `close` or `terminate`, all calls raise `ValueError`.
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[Any] = (),
        maxtasksperchild: int | None = None,
        context: object = None,
        *,
        options: Options | None = None,
    ) -> None:
        if processes is not None and processes < 1:
            raise ValueError("Number of processes must be at least 1")
        if maxtasksperchild is not None:
            if not isinstance(maxtasksperchild, int) or maxtasksperchild <= 0:
                raise ValueError("maxtasksperchild must be a positive int or None")
            warn(
                "grid.Pool ignores maxtasksperchild, so a task may find the globals and the memory "
                "that earlier tasks have left: have each task reset what it needs"
            )
        enforced_limit = processes
        if not current().worker and is_embedded():
            # The script was started with `python job.py`, so the grid is only this machine. As in
            # the standard pool, the default size is then what the machine can run at once, its
            # `slots()`. Enforcing a limit costs each call a round trip, so we skip that if the
            # number of slots already imposes the limit.
            processes = processes or slots()
            enforced_limit = processes if processes == 1 or processes < slots() else None
        self._limit = processes
        """The pool's size, or None for the whole grid. It sets the number of chunks, even if the
        executor's `enforced_limit` is None.
        """
        self._initializer = initializer
        self._executor = Executor(enforced_limit, initializer, tuple(initargs), options=options)
        self._is_running = True
        self._wrappers: dict[tuple[Any, bool], Fixed] = {}
        """The results of `_wrap` for global functions, by (function, for_chunks)."""
        self._globals_read: dict[Any, list[str]] = {}
        """The names of the script's globals that each function reads."""
        self._iterators: weakref.WeakSet[IMapIterator] = weakref.WeakSet()
        self._initial_global_ids = {
            name: id(value)
            for name, value in vars(sys.modules["__main__"]).items()
            if type(value) is not LazyImport
        }
        """The `id` of each of the script's globals at the moment when a standard pool would have
        forked. `_warn_of_new_globals` uses these to notice later assignments.
        """
        _executors.add(self._executor)

    @property
    def _processes(self) -> int:
        """The number of calls that can run at once. Libraries read this attribute of a pool."""
        return self._limit or slots()

    @property
    def _pool(self) -> list[None]:
        """A list of that length, which stands in for the standard pool's list of processes."""
        return [None] * self._processes

    def apply(
        self, func: Callable[..., Any], args: Iterable[Any] = (), kwds: Mapping[str, Any] = {}
    ) -> Any:
        """Call `func(*args, **kwds)` on the grid, and return its result."""
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Callable[..., Any],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] = {},
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start `func(*args, **kwds)`, and return an object with `get`, `wait`, `ready` and
        `successful`.

        `callback` gets the result, or `error_callback` the exception. Callbacks run one at a time,
        in a thread of the script.
        """
        self._check_running()
        func, bound_args, keywords = _split(func)
        function = self._wrap(func)
        start = partial(self._executor._start, function, (*bound_args, *args), {**keywords, **kwds})
        return AsyncResult([start], is_map=False, callback=callback, error_callback=error_callback)

    def map(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int | None = None
    ) -> list[Any]:
        """Call `func` for each item, and return the list of the results.

        If a call fails, the rest of its chunk may be skipped, and its exception is raised after all
        chunks have ended. A pool that uses a whole grid sizes the chunks of a plain function by the
        duration of its calls.
        """
        if self._limit is not None or _has_objects(func):
            return self.map_async(func, iterable, chunksize).get()  # type: ignore[no-any-return]
        self._check_running()
        # With no limit and no bound objects, this is a plain `grid.map`. `absorb` waits for all its
        # calls, and `as_in_a_pool` gives an error the form that multiprocessing would give it.
        stage = self._executor._start_map(self._wrap(func), (_as_sequence(iterable),))
        stage.absorb()
        with as_in_a_pool():
            return list(stage.results())

    def starmap(
        self, func: Callable[..., Any], iterable: Iterable[Any], chunksize: int | None = None
    ) -> list[Any]:
        """Do the same as `map`, but unpack each item into the arguments of `func`."""
        return self.starmap_async(func, iterable, chunksize).get()  # type: ignore[no-any-return]

    def map_async(
        self,
        func: Callable[[Any], Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start a `map`, with a result and callbacks like those of `apply_async`."""
        return self._in_chunks(func, zip, iterable, chunksize, callback, error_callback)

    def starmap_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start a `starmap`, with a result and callbacks like those of `apply_async`."""
        return self._in_chunks(func, list, iterable, chunksize, callback, error_callback)

    def imap(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1
    ) -> IMapIterator:
        """Return an iterator of the results in order, which also has `next(timeout)`.

        The items are read gradually, so `iterable` may be endless. The iterator raises the
        exception of a failed call in place of its whole chunk, and can go on afterwards.
        """
        return self._iterate(func, iterable, chunksize, is_ordered=True)

    def imap_unordered(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunksize: int = 1
    ) -> IMapIterator:
        """Do the same as `imap`, but yield each result as soon as it is ready."""
        return self._iterate(func, iterable, chunksize, is_ordered=False)

    def close(self) -> None:
        """Accept no further calls. Those that have been made still run."""
        self._is_running = False

    def terminate(self) -> None:
        """Cancel all unfinished calls, also running ones. The end of a `with` block does this."""
        self._is_running = False
        self._executor._abort()
        for iterator in list(self._iterators):
            iterator.stop()

    def join(self) -> None:
        """Wait for all calls and callbacks. Raises `ValueError` before `close` or `terminate`."""
        if self._is_running:
            raise ValueError("Pool is still running")
        for iterator in list(self._iterators):
            iterator.wait_for_input()
        self._executor.shutdown()

    def __enter__(self) -> Self:
        self._check_running()
        return self

    def __exit__(self, *_: object) -> None:
        self.terminate()

    def __reduce__(self) -> Reduced:
        # A global may hold the pool beside things that tasks need. They get a closed pool, which
        # workers of every release can load.
        return object.__new__, (Pool,), {"_is_running": False, "_limit": self._limit}

    def _check_running(self) -> None:
        if not self._is_running:
            raise ValueError("Pool not running")

    def _wrap(self, func: Function, for_chunks: bool = False) -> Fixed:
        """Return `func` as a `Fixed` that runs the pool's initializer first, if there is one.

        With `for_chunks`, the wrapper takes a whole chunk, as `_call_each` does. All calls of a
        global function share one wrapper.
        """
        wrapper = self._wrappers.get((func, for_chunks)) if _is_global(func) else None
        self._warn_of_new_globals(func)
        if wrapper is None:
            prepared = self._executor._prepare(func)
            wrapper = Fixed(_call_each, prepared) if for_chunks else Fixed(prepared)
            vars(wrapper).update(dict.fromkeys(("__name__", "__qualname__"), function_name(func)))
            # This key identifies the pool's initializer. In a worker, the functions with the same
            # key share one `__main__`, and so see the globals that the initializer has set.
            wrapper.pool = self._executor._number
            if _is_global(func) and len(self._wrappers) < PREPARED_MAX:
                self._wrappers[func, for_chunks] = wrapper
        return wrapper

    def _warn_of_new_globals(self, func: Function) -> None:
        """Warn if `func` reads a global that the script has reassigned since it made the pool.

        A standard pool's processes would still see the old value, but ours may see either.
        """
        script_globals = vars(sys.modules["__main__"])
        names = self._globals_read.get(func) if _is_global(func) else None
        if names is None:
            # Find the script's globals that `func` reads and that existed when the pool was made.
            # `uses.values` has a getter for each variable that it uses, and `uses.bound` the names
            # that it assigns. Tasks get their own value for a name that they or the initializer
            # assign, so such names are left out. The test with `is` leaves out a closure's or
            # another module's variable of the same name.
            uses = uses_of(func)
            assigned_in_workers = uses.bound | uses_of(self._initializer).bound
            inherited_names = uses.values.keys() & (
                self._initial_global_ids.keys() - assigned_in_workers
            )
            names = [
                name
                for name in sorted(inherited_names)
                if uses.values[name]() is script_globals.get(name)
            ]
            if _is_global(func) and len(self._globals_read) < PREPARED_MAX:
                self._globals_read[func] = names
        for name in names:
            if id(script_globals.get(name)) != self._initial_global_ids[name]:
                warn(
                    f"{function_name(func)} uses {name!r}, which the script has assigned after it "
                    "made the pool. Tasks may get either value: pass it as an argument instead",
                    about=f"global {name} of a pool",
                )

    def _in_chunks(
        self,
        func: Function,
        as_rows: Callable[[Sequence[Any]], Iterable[Any]],
        iterable: Iterable[Any],
        chunk_size: int | None,
        callback: Callback = None,
        error_callback: Callback = None,
    ) -> AsyncResult:
        """Start a map. `as_rows` turns a chunk into an iterable of argument tuples.

        It is `zip` for `map`, which wraps each item in a tuple, and `list` for `starmap`.
        """
        self._check_running()
        items = _as_sequence(iterable)
        chunk_count = CHUNKS_MAX
        if self._limit is not None or _has_objects(func):
            # A restarted script must make the same chunks, even if the grid has grown. `slots` is
            # therefore called in a task, whose result is recorded and returned again.
            chunk_count = CHUNKS_PER_PROCESS * (self._limit or submit(slots).result())
        chunk_size = max(1, chunk_size or math.ceil(len(items) / chunk_count))
        func, bound_args, keywords = _split(func)
        function = self._wrap(func, for_chunks=True)
        chunks = (
            as_rows(items[offset : offset + chunk_size])
            for offset in range(0, len(items), chunk_size)
        )
        starts = [
            partial(self._executor._start, function, (rows, bound_args, keywords), {})
            for rows in chunks
        ]
        return AsyncResult(starts, is_map=True, callback=callback, error_callback=error_callback)

    def _iterate(
        self, func: Callable[[Any], Any], iterable: Iterable[Any], chunk_size: int, is_ordered: bool
    ) -> IMapIterator:
        self._check_running()
        if chunk_size < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunk_size}")
        func, bound_args, keywords = _split(func)
        function = self._wrap(func, for_chunks=chunk_size > 1)

        def start(chunk: list[Any], on_settled: OnDone) -> Future[Any]:
            """Submit one chunk. `on_settled` tells the iterator that the call has ended."""
            if chunk_size > 1:
                args = zip(chunk), bound_args, keywords
                return self._executor._start(function, args, {}, None, on_settled)
            return self._executor._start(
                function, (*bound_args, *chunk), keywords, None, on_settled
            )

        unfinished_max = AHEAD_PER_PROCESS * self._limit if self._limit else AHEAD_MAX
        iterator = IMapIterator(
            start, self._paced(iterable, chunk_size), chunk_size, is_ordered, unfinished_max
        )
        self._iterators.add(iterator)
        # The first call pickles the function, which must happen before the script can change its
        # globals. We make that call here only for a collection, because other input may block.
        if isinstance(iterable, Sized):
            iterator.feed_one()
        run_in_context = contextvars.copy_context().run
        threading.Thread(
            target=run_in_context, args=(iterator.feed,), name="grid-pool", daemon=True
        ).start()
        return iterator

    def _paced(self, iterable: Iterable[Any], chunk_size: int) -> Iterable[Any]:
        """Return `iterable` in a form that yields no chunk before the previous one is pickled.

        A generator may change an object that it has yielded, for example by refilling one list.
        Calls beyond the pool's size wait in the executor without being pickled, so they would see
        that change. After a chunk with a mutable item, we therefore wait before we read on.
        """

        def paced(items: Iterator[Any]) -> Iterator[Any]:
            may_change = False
            for count, item in enumerate(items, 1):
                may_change |= not _is_immutable(item)
                yield item
                if may_change and count % chunk_size == 0:
                    self._executor._wait_for_room()
                    may_change = False

        return iterable if type(iterable) in _COLLECTIONS else paced(iter(iterable))


def _is_immutable(item: Any) -> bool:
    return type(item) in SCALARS or (type(item) is tuple and all(map(_is_immutable, item)))


_call_each: Any = lambda function, rows, bound, keywords: (  # noqa: E731
    [function(*bound, *row, **keywords) for row in rows]
    if bound or keywords
    else [function(*row) for row in rows]
)
"""Runs a chunk. As a named function it would have another pickle, and miss stored results."""


def _split(func: Any) -> tuple[Function, Args, Kwargs]:
    """Return the plain function behind a callable, and the arguments and keywords bound to it."""
    if type(func) is partial:
        function, bound_args, keywords = _split(func.func)
        return function, (*bound_args, *func.args), keywords | func.keywords
    if type(func) is types.MethodType and not isinstance(func.__self__, type):
        return func.__func__, (func.__self__,), {}
    # An instance of one of the user's own classes is split like its bound `__call__` method.
    if callable(func) and is_own(type(func)) and not isinstance(func, type):
        return _split(func.__call__)
    return func, (), {}


def _has_objects(func: Function) -> bool:
    """Return True if something is bound to a callable that a task could change."""
    _, bound_args, keywords = _split(func)
    return any(type(value) not in SCALARS for value in (*bound_args, *keywords.values()))


def _as_sequence(iterable: Iterable[Any]) -> Sequence[Any]:
    """Return a copy of a map's input. A range is not expanded, because its slices are tiny."""
    return iterable if type(iterable) is range else list(iterable)


def _is_global(func: object) -> bool:
    """Return True for a function that the standard pool would send by its name."""
    if isinstance(func, types.BuiltinFunctionType):
        return isinstance(getattr(func, "__self__", None), types.ModuleType)
    # Lambdas and nested definitions have `<lambda>` or `<locals>` in their names.
    return isinstance(func, types.FunctionType | type) and "<" not in func.__qualname__


@atexit.register
def _terminate_all() -> None:
    """End the pools with the script, as the standard ones do. Their calls might never end."""
    if is_forked():
        return
    if count := sum(executor._abort() for executor in list(_executors)):
        tell(
            f"the script has ended, so {count} of its pool's calls were cancelled: "
            "to wait for them, call pool.close() and pool.join()"
        )
