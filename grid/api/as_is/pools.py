"""Connects the pools of `multiprocessing`, `multiprocess` and `concurrent.futures` to a `Router`.

This is how `grid submit --as-is` intercepts the calls of an unedited program. Each pool's router
decides whether a call runs on the grid or in the pool's own processes.

The program keeps its real pool, and we patch the one place through which all of its calls pass. For
a `ProcessPoolExecutor`, that is `submit`. A `Pool` has many methods, so we go below them, and rely
on these private parts of it:

- Each `apply` or `map` is a *job*. Its result object waits in the pool's `_cache`, under the job's
  number. `_set(index, (success, value))` gives that object the outcome of one chunk.
- One thread passes each chunk to `_quick_put`, as (job, index, function, args, kwargs). That
  normally writes it to the pool's processes, and we replace it with `_Sender.put`.

For example, `pool.map(f, items)` makes its chunks as usual. `_Sender.put` gives each to the router.
If the router sends it to the grid, `_Sender._deliver` later calls `_set` with the outcome. If it
stays local, it goes to the original `_quick_put`, and the pool collects the result by itself.

In both kinds of pool, `Router.submit` gets the call and two functions that use the pool's own
processes. The first runs the call there, if it must stay local. The second asks one of them a
question, such as what its global variables are, and returns a function that waits for the answer.
"""

from __future__ import annotations

import io
import math
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, partial
from itertools import islice
from queue import SimpleQueue
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

from grid.api import as_is, patches
from grid.api.as_is import in_workers
from grid.api.as_is.inherited import StaysLocal
from grid.api.as_is.router import Router, say_local
from grid.api.as_is.short_calls import LocalLane
from grid.api.call_types import Function
from grid.api.errors import WorkerDied
from grid.api.executor import Executor
from grid.api.module_lookup import if_imported
from grid.api.stages.submit_stage import GridFuture

CHUNKS_MAX: Final = 256
"""The number of chunks in a map of plain values. The standard number suits one machine only."""
AHEAD_MAX: Final = 2_000
"""The number of a `Pool`'s unfinished calls at which it stops reading its input."""
POLL_S: Final = 0.1
"""The interval at which a waiting thread of a `Pool` checks whether the pool was terminated."""
_BAR_LOCK_NAMES: Final = frozenset({"tqdm", "auto", "set_lock"})
_SIZE, _ROUTER = "_grid_size", "_grid_router"
"""Our attributes of a pool: the size that the program has given, if any, and the router."""


def patch(module: ModuleType) -> None:
    """Patch the class of pools in `module`.

    `observe` adds a hook to a method, and gives it a `Call` whose `args[0]` is the pool. `replace`
    substitutes a function of ours, which gets the original method as `standard`.
    """
    if hasattr(module, "Pool"):
        name = f"{module.__name__}.Pool"
        patches.observe(f"{name}.__init__", before=partial(_note_size, "processes"))
        patches.observe(f"{name}._repopulate_pool", before=partial(_divert, module))
        patches.replace(f"{name}._map_async", lambda standard: partial(_map_async, standard))
    else:
        name = f"{module.__name__}.ProcessPoolExecutor"
        patches.observe(f"{name}.__init__", before=partial(_note_size, "max_workers"))
        patches.replace(f"{name}.submit", lambda standard: partial(_submit, standard))
        patches.observe(f"{name}.shutdown", after=_shut_down)
        # Python has these two methods from 3.14 on.
        for method in ("terminate_workers", "kill_workers"):
            if hasattr(module.ProcessPoolExecutor, method):
                patches.observe(f"{name}.{method}", after=_workers_ended)


def _note_size(parameter: str, call: patches.Call) -> None:
    setattr(call.args[0], _SIZE, call.argument(1, parameter))


def _attach_router(pool: Any, context: Any, processes: int, calls_max: int | None) -> Router | None:
    """Give a router to a pool whose processes have not started, unless it must stay local.

    `context` is the pool's multiprocessing context, and `calls_max` its `maxtasksperchild`. If the
    pool stays local, `say_local` tells the user why, and None is returned.
    """
    size = getattr(pool, _SIZE, None)
    forks = context.get_start_method() == "fork"
    uses_dill = type(context).__module__.startswith("multiprocess.")
    initializer, initargs = pool._initializer, tuple(pool._initargs)
    # The lock of tqdm only keeps local processes' bars from garbling the terminal. Workers don't
    # share a terminal, so only the pool's own processes get it.
    set_bar_lock = None
    if _only_sets_bar_lock(initializer):
        set_bar_lock = partial(initializer, *initargs)
        initializer, initargs = None, ()
    try:
        # `size` is what the program asked for, and `processes` is what the pool really has. Without
        # a fork, the router must compare the random generators of two processes. The barrier below
        # ensures that two different ones answer (see `Router._initial_states`).
        if size == 1 or (processes == 1 and not forks):
            raise StaysLocal("it has only one process")
        if calls_max is not None:
            raise StaysLocal("it replaces its processes after a number of calls (maxtasksperchild)")
        if not forks and not type(context).__module__.startswith("multiprocessing."):
            raise StaysLocal(f"{type(context).__module__} starts its processes without a fork")
        if forks and _is_redirected(sys.stdout):
            raise StaysLocal("its processes inherit a redirected sys.stdout")
        lane = LocalLane(context, processes)
        router = Router(size, initializer, initargs, forks, uses_dill, lane)
        barrier = None if forks else context.Barrier(2)
    except Exception as error:
        say_local(error)
        return None
    # The local processes may never get a call, so each delays the user's initializer until it does.
    pool._initargs = initializer, initargs, barrier, set_bar_lock, lane
    pool._initializer = in_workers.postpone
    setattr(pool, _ROUTER, router)
    return router


def _only_sets_bar_lock(initializer: Any) -> bool:
    """Return True for `tqdm.set_lock`, and for a function that can do nothing but call it."""
    set_lock = getattr(if_imported("tqdm.std", "tqdm"), "set_lock", None)
    if set_lock is None:
        return False
    while type(initializer) is partial:
        initializer = initializer.func
    if type(initializer) is not FunctionType:
        return getattr(initializer, "__func__", None) is set_lock.__func__
    # These are all of the function's globals and attributes, as in `tqdm.tqdm.set_lock(lock)`.
    names = {*initializer.__code__.co_names}
    return "set_lock" in names and names <= _BAR_LOCK_NAMES and initializer.__closure__ is None


def _is_redirected(stream: Any) -> bool:
    """Return True if `stream` writes to a string, or to a file other than descriptor 1."""
    is_file = isinstance(stream, io.TextIOWrapper) and getattr(stream, "name", None) != 1
    return is_file or isinstance(stream, io.StringIO)


# ---- Pool ----


def _divert(module: Any, call: patches.Call) -> None:
    """Redirect a new `Pool`'s calls to a router, just before the pool starts its processes."""
    pool = call.args[0]
    # `_pool` lists the pool's processes, so it is empty only before they start.
    if not as_is.is_active() or isinstance(pool, module.ThreadPool) or pool._pool:
        return
    if type(pool)._setup_queues is not module.Pool._setup_queues:
        say_local(f"{type(pool).__name__} has its own way of sending calls")
    elif router := _attach_router(pool, pool._ctx, pool._processes, pool._maxtasksperchild):
        pool._quick_put = _Sender(module, router, pool._cache, pool._quick_put).put


def _map_async(
    standard: Function,
    pool: Any,
    func: Any,
    items: Any,
    mapper: Any,
    chunksize: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Replace `Pool._map_async`, to make enough chunks for the slots of many machines.

    The calls of one chunk share their copy of `func` and of any repeated item. If they could change
    such an object, other chunks would give other results, so the standard size is then kept.
    """
    from grid.api.pool import _has_objects, _is_immutable

    if chunksize is None and hasattr(pool, _ROUTER) and not _has_objects(func):
        items = items if hasattr(items, "__len__") else list(items)
        if type(items) in (list, range, tuple) and all(map(_is_immutable, items)):
            chunksize = math.ceil(len(items) / max(CHUNKS_MAX, 4 * len(pool._pool)))
    return standard(pool, func, items, mapper, chunksize, *args, **kwargs)


class _Sender:
    """Passes the calls of one `Pool` to its router.

    `waiting` is the pool's `_cache`, and `put` is its original `_quick_put`. This object must not
    refer to the pool itself, because a pool ends when the program drops its last reference.
    """

    def __init__(self, module: Any, router: Router, waiting: Any, put: Function) -> None:
        self._module = module
        self._router = router
        self._result_objects = waiting
        self._put_locally = put
        self._send_permits = threading.Semaphore(AHEAD_MAX)
        """`put` takes a permit for each call to the grid, and `_deliver` returns it."""

    def put(self, task: tuple[Any, ...] | None) -> None:
        """Send a task. The pool sends None when all its calls have ended, or are unwanted."""
        if task is None:
            self._router.terminate()
            self._put_locally(None)
            return
        job, index = task[:2]
        call = task[2:]  # This is (function, args, kwargs).
        # If iterating over a map's input fails, the pool sends a call of this helper, which only
        # raises that error again. It needs no router.
        if call[0] is self._module._helper_reraises_exception:
            self._put_locally(task)
            return
        self._wait(partial(self._send_permits.acquire, timeout=POLL_S))
        run_locally = partial(self._start_locally, job, index)
        future = None
        try:
            future = self._router.submit(
                call, run_locally, self._ask_pool, partial(self._deliver, job, index)
            )
        finally:
            # The call is local or was refused, so `_deliver` won't return the permit.
            if future is None:
                self._send_permits.release()

    def _start_locally(self, job: int, index: int, function: Function, argument: Any) -> None:
        self._put_locally((job, index, function, (argument,), {}))

    def _ask_pool(self, function: Function, argument: Any) -> Callable[[], Any]:
        """Start a call in the pool's own processes. Return a function that awaits its result."""
        # `ApplyResult` takes a new job number and registers itself in its pool's `_cache`. It needs
        # no more of the pool than that. `_set` takes an index and (success, value).
        result = self._module.ApplyResult(SimpleNamespace(_cache=self._result_objects), None, None)
        try:
            self._start_locally(result._job, 0, function, argument)
        except Exception as error:
            result._set(0, (False, error))
        return partial(self._await_answer, result)

    def _await_answer(self, result: Any) -> Any:
        self._wait(partial(result._event.wait, POLL_S))
        return result.get()

    def _wait(self, poll: Callable[[], bool]) -> None:
        """Repeat `poll` until it succeeds, or until the pool tells its sending thread to stop."""
        while not poll():
            if vars(threading.current_thread())["_state"] != self._module.RUN:
                raise InterruptedError("the pool was terminated")

    def _deliver(self, job: int, index: int, future: Future[Any]) -> None:
        """Give the outcome of a call on the grid to the pool's result object for `job`."""
        self._send_permits.release()
        if not future.cancelled() and (result := self._result_objects.get(job)) is not None:
            error = future.exception()
            # A result that is complete drops its reference to the pool, which may be the last.
            reference = [result._pool]
            result._set(index, (True, future.result()) if error is None else (False, error))
            if result._pool is None:
                _references_to_drop().put(reference)


@cache
def _references_to_drop() -> SimpleQueue[list[Any]]:
    """Return a queue whose lists another thread empties.

    A pool's finalizer waits for `Router.terminate`, which waits for the thread that delivers
    results. The last reference to a pool must therefore not be dropped in that thread.
    """
    references: SimpleQueue[list[Any]] = SimpleQueue()

    def drop() -> None:
        while True:
            references.get().clear()

    threading.Thread(target=drop, name="grid-pools", daemon=True).start()
    return references


# ---- ProcessPoolExecutor ----


def _submit(standard: Function, pool: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Replace `ProcessPoolExecutor.submit`, which is `standard`, with a call of the router."""
    with pool._shutdown_lock:
        # An executor starts its processes at its first call.
        if not hasattr(pool, _ROUTER) and as_is.is_active():
            # If the pool must stay local, this None remains and prevents another attempt.
            setattr(pool, _ROUTER, None)
            _attach_router(pool, pool._mp_context, pool._max_workers, pool._max_tasks_per_child)
    router = getattr(pool, _ROUTER, None)
    # `_shutdown_thread` is a flag. A closed or broken executor raises its standard error.
    if router is None or pool._shutdown_thread or pool._broken:
        return standard(pool, function, *args, **kwargs)
    run_locally = partial(standard, pool)
    is_first_call = pool._executor_manager_thread is None
    future = router.submit(
        (function, args, kwargs), run_locally, lambda *call: run_locally(*call).result
    )
    # If the call went to the grid, make its future behave like the standard executor's.
    if isinstance(future, GridFuture):
        # The grid already refers to this future, so its class is changed in place.
        vars(future).update(executor=router.executor, size=pool._max_workers)
        future.__class__ = _ExecutorFuture
        if is_first_call:
            watched = pool._executor_manager_thread, weakref.ref(pool), router
            threading.Thread(target=_end_if_broken, args=watched, daemon=True).start()
    return future


def _end_if_broken(manager: threading.Thread, pool: Callable[[], Any], router: Router) -> None:
    """End an executor's calls if the script kills its processes, to end a stuck call."""
    # The executor's manager thread ends at shutdown, or when one of the processes dies.
    manager.join()
    if getattr(pool(), "_broken", False):
        _break(router)


def _workers_ended(call: patches.Call) -> None:
    if call.error is None and (router := getattr(call.args[0], _ROUTER, None)):
        _break(router)


def _break(router: Router) -> None:
    """End the calls on the grid as those of an executor end when its processes are killed."""
    from concurrent.futures.process import BrokenProcessPool

    router.terminate(
        BrokenProcessPool(
            "A process in the process pool was terminated abruptly while the future was running "
            "or pending."
        )
    )


class _ExecutorFuture(GridFuture):
    """A future of the grid that is cancelled and fails like those of `ProcessPoolExecutor`.

    `executor` is the router's executor on the grid, and `size` is the pool's number of processes.
    """

    executor: Executor
    size: int

    def running(self) -> bool:
        """Return True for the oldest unfinished calls, which the standard executor would run."""
        with self.executor._lock:
            return id(self) in islice(self.executor._futures, self.size)

    def cancel(self) -> bool:
        return not self.running() and super().cancel()

    def load(self) -> BaseException | None:
        """Load the outcome, and report a dead worker with the standard executor's exception."""
        if isinstance(error := super().load(), WorkerDied):
            from concurrent.futures.process import BrokenProcessPool

            self._exception = BrokenProcessPool(str(error))
        return self._exception


def _shut_down(call: patches.Call) -> None:
    if call.error is None and (router := getattr(call.args[0], _ROUTER, None)):
        router.executor.shutdown(*call.args[1:], **call.kwargs)
