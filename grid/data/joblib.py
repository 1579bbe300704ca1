"""The joblib backend named "grid", which also serves scikit-learn's `n_jobs`.

The backend runs in the user's script and submits joblib's calls as tasks. It follows two rules:

- If the script's machine fails, another machine runs the script again and reuses the recorded
  results of identical calls. The submitted calls must therefore depend neither on the clock nor on
  which peers are online. For this reason the backend doesn't use joblib's batching by duration. The
  grid groups short tasks by itself.
- joblib's completion callbacks run in a dedicated thread. Running them in the thread that completes
  futures could deadlock. The callbacks take a lock, and joblib holds the same lock while it submits
  a call. Submitting may in turn wait for the thread that completes futures.
"""

from __future__ import annotations

import contextlib
import inspect
import io
import numbers
import queue
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import joblib

import grid
from grid.api.extension import CloudPickler, calls_wait
from grid.api.extension import overridden as threads_overridden
from grid.data.sharing import Sharing, load

try:
    from joblib._parallel_backends import ParallelBackendBase
    from joblib.parallel import TASK_ERROR
except ImportError as error:
    raise ImportError(
        f"the grid can't run the calls of joblib {getattr(joblib, '__version__', 'as installed')}: "
        "use joblib 1.3 or later"
    ) from error

AHEAD_CALLS = 1024
"""The minimum for joblib's `pre_dispatch`, if `n_jobs` is -1 and `pre_dispatch` has its default.

The number is large because idle machines can take only calls that are already queued, and more
machines may join during a run.
"""
_OPTIONS = ("initializer", "initargs", *inspect.signature(grid.options).parameters)

Callback = Any
"""joblib's `BatchCompletionCallBack`, which we call with the finished future."""


def joblib_call(calls: list[tuple[Any, Any, Any]], nested: Any, n_jobs: int | None) -> list[Any]:
    """Make the calls of one joblib batch and return their results. This function runs as a task.

    If the calls use joblib themselves, they get the backend `nested` and the given `n_jobs`.
    """
    with joblib.parallel_config(backend=nested, n_jobs=n_jobs):
        # `_Run._launch` has replaced large values with proxies, which `load` turns back.
        return [load(function)(*load(args), **load(kwargs)) for function, args, kwargs in calls]


def limited_call(thread_count: int, *batch: Any) -> list[Any]:
    """Run `joblib_call` while each numerical library uses `thread_count` threads."""
    with threads_overridden(thread_count):
        return joblib_call(*batch)


def _without_unused_context(call: tuple[Any, Any, Any]) -> tuple[Any, Any, Any]:
    """Remove the callback context from a fit of a scikit-learn search that has no callbacks.

    The context has a random id and the time, so a restarted script would never make the same call.
    Only callbacks read it and `caller`, and scikit-learn's own `cross_validate` passes neither.
    """
    function, args, kwargs = call
    is_fit = getattr(function, "__module__", "") == "sklearn.model_selection._validation"
    if not is_fit or getattr(kwargs.get("callback_ctx"), "_callbacks", None) != []:
        return call
    # An estimator at any depth may have callbacks of its own, or code that sets some.
    pickled = io.BytesIO()
    CloudPickler(pickled).dump((args[0], kwargs.get("parameters")))
    if any(name in pickled.getvalue() for name in (b"_skl_callbacks", b"set_callbacks")):
        return call
    return function, args, {**kwargs, "caller": None, "callback_ctx": None}


def _caller(initializer: Any = None, initargs: tuple[Any, ...] = (), **options: Any) -> Any:
    """Return an object whose `submit` applies these task options and the initializer, if any."""
    submitter = grid.options(**options)
    return (
        submitter
        if initializer is None
        else grid.Executor(None, initializer, initargs, options=submitter)
    )


class GridBackend(ParallelBackendBase):  # type: ignore[misc]
    """A joblib backend that runs calls on the grid.

    At most `n_jobs` calls run at a time. If `n_jobs` is -1 or not given, the whole grid is used.
    `inner_max_num_threads` replaces the grid's own limit on the threads of numerical libraries.
    `parallel_config` and `Parallel` also accept `initializer`, `initargs` and the arguments of
    `grid.options`.
    """

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    default_n_jobs = -1
    # The inherited one is a `contextmanager`, which sets `__traceback__` on an exception. That
    # fails if a task's exception is immutable, such as a frozen dataclass.
    retrieval_context = contextlib.nullcontext

    def __init__(
        self,
        nesting_level: int | None = None,
        inner_max_num_threads: int | None = None,
        **options: Any,
    ) -> None:
        super().__init__(nesting_level=nesting_level, inner_max_num_threads=inner_max_num_threads)
        # A script may keep this option of joblib's default backend. The grid manages its workers.
        options.pop("idle_worker_timeout", None)
        self._options = options
        self._calls = _caller(**options)
        """The object whose `submit` starts a task with these options."""
        self._slots = 0
        """The number of tasks that the grid can run at once, or 0 until it has been asked."""

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of parts into which callers should divide their work.

        If `n_jobs` is -1, that is the number of tasks that the grid can run at once. For -2 it is
        one less, and so on. Raises ValueError if `n_jobs` is 0.
        """
        if n_jobs == 0:
            raise ValueError(
                "n_jobs == 0 in Parallel has no meaning: pass 1 or more, or -1 for the whole grid"
            )
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        # Call `grid.slots` in a task, because a task's result is recorded. A restarted script then
        # gets the same number even if the grid's size has changed.
        self._slots = self._slots or grid.submit(grid.slots).result()
        # Return at least 2, because with 1 joblib would make the calls in this process.
        return max(2, self._slots + 1 + (n_jobs or -1))

    def configure(self, n_jobs: int = 1, parallel: Any = None, **given: Any) -> int:
        """Give `parallel` a backend of its own, because several `Parallel`s may run at once."""
        job_count = self.effective_n_jobs(n_jobs)
        # `pre_dispatch` is the number of calls that joblib hands out ahead. Raise only its default.
        if n_jobs == -1 and str(parallel.pre_dispatch).replace(" ", "") == "2*n_jobs":
            parallel.pre_dispatch = max(AHEAD_CALLS, 4 * job_count)
        options = self._options | {name: given[name] for name in _OPTIONS if name in given}
        thread_count = self.inner_max_num_threads
        is_valid = isinstance(thread_count, numbers.Integral) and int(thread_count) >= 1
        if thread_count is not None and not is_valid:
            raise ValueError(
                f"inner_max_num_threads must be a whole number above 0, not {thread_count!r}"
            )
        parallel._backend = backend = _Configured(self.nesting_level, thread_count, **options)
        backend._slots, backend.limit = self._slots, None if n_jobs == -1 else job_count
        return job_count

    def apply_async(self, func: Any, callback: Callback = None) -> Any:
        """Call `submit`, which has this name before joblib 1.5."""
        return self.submit(func, callback)


class _RunOwner:
    """The part of a backend that ends its `_Run` when joblib ends the invocation.

    It is a class of its own because the backend in `joblib_as_is.py` needs it too.
    """

    _run: _Run | None = None

    def stop_call(self) -> None:
        run = self._run
        self._run = None
        if run is not None:
            run.close()


class _Configured(_RunOwner, GridBackend):
    """The private backend of one `Parallel` object. `limit` caps its concurrent calls."""

    limit: int | None = None

    def start_call(self) -> None:
        self._run = _Run(self._calls, self.limit, self.inner_max_num_threads)

    def submit(self, func: Any, callback: Callback) -> None:
        if (run := self._run) is not None:
            run.add(func, callback)

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        self.stop_call()


# joblib prints the backend's class name when `verbose` is set, so use the public name.
_Configured.__name__ = GridBackend.__name__


class _Run:
    """The state of one invocation of a `Parallel`: its waiting, running and finished batches.

    The queues need no size limit, because joblib's `pre_dispatch` limits how many batches it hands
    to us.

    `add` puts a batch into `_waiting`. `_launch` submits it and moves it to `_running`, which holds
    at most `limit` batches (None means no limit). Its finished future enters `_done`. The callback
    thread then frees its place and calls joblib, which may `add` the next batch.
    """

    def __init__(self, calls: Any, limit: int | None, thread_count: int | None) -> None:
        self._calls = calls
        self._thread_count = thread_count
        self._limit = limit
        self._sharing = Sharing()
        self._lock = threading.RLock()
        self._closed = False
        self._waiting: deque[tuple[Any, Callback]] = deque()
        self._running: dict[Future[Any], Callback] = {}
        self._done: queue.PriorityQueue[tuple[int, int, Any]] = queue.PriorityQueue()
        """The finished batches, each as (place in the order of completion, tie-breaker, future)."""
        threading.Thread(target=self._run_callbacks, name="grid-joblib", daemon=True).start()

    def add(self, batch: Any, callback: Callback) -> None:
        with self._lock:
            self._waiting.append((batch, callback))
            self._launch()
        if self._waiting and self._limit:
            # This doesn't wait. It hints to the user that the limit is holding calls back.
            calls_wait(self._limit)

    def close(self) -> None:
        """Cancel the remaining tasks and ask the callback thread to stop.

        This method doesn't join the thread, because the thread may be waiting for joblib's lock.
        """
        with self._lock:
            self._closed = True
            running = list(self._running)
        # This entry only wakes the callback thread, which then sees `_closed`.
        self._done.put((-1, 0, None))
        for future in running:
            future.cancel()

    def _launch(self) -> None:
        """Submit waiting batches until the limit is reached. The caller holds `_lock`."""
        while self._waiting and len(self._running) != self._limit and not self._closed:
            batch, callback = self._waiting.popleft()
            try:
                items = map(_without_unused_context, batch.items)
                # `share` stores each large value on the grid once, and returns a proxy for it.
                calls = [tuple(map(self._sharing.share, call)) for call in items]
                # These attributes are joblib's settings for nested uses of joblib.
                args: tuple[Any, ...] = calls, batch._backend, batch._n_jobs
                function: Callable[..., Any] = joblib_call
                if self._thread_count:
                    function, args = limited_call, (int(self._thread_count), *args)
                future = self._calls.submit(self.named(function, batch), *args)
            # This may be the callback thread, so pass the error to the script through a future.
            except Exception as error:
                future = Future()
                future.set_exception(error)
            self._running[future] = callback
            # `settled` is a grid future's place in the order of completion. The plain future of a
            # failed submission has none, and sorts first.
            future.add_done_callback(
                lambda done: self._done.put((getattr(done, "settled", -1), id(done), done))
            )

    def named(self, function: Callable[..., Any], batch: Any) -> Callable[..., Any]:
        """Return what to submit so that `function` runs a batch. Its name becomes the stage's."""
        return function

    def _run_callbacks(self) -> None:
        """Call joblib's callback for each finished batch, until the run is closed."""
        while True:
            # Wait until the queue has an entry, but leave the entry in the queue.
            self._done.put(self._done.get())
            # A restarted script must handle the futures in the same order as its first run did, so
            # the queue is sorted by order of completion. `_launch` can add several futures that are
            # already done. It holds the lock until it has added all of them. We therefore take the
            # lock before we pick the earliest.
            with self._lock:
                if self._closed:
                    return
                future = self._done.get()[2]
                callback = self._running.pop(future)
                self._launch()
            # The callback first stores the result, and then takes the next batch from the user's
            # input iterator. It releases joblib's lock between those steps. If the iterator raised
            # an exception in the script's thread during that gap, joblib could treat the input as
            # finished and never report the exception. We therefore hold the lock for the whole
            # callback.
            with callback.parallel._lock:
                try:
                    callback(future)
                # joblib assigns to a task's exception, which fails if that is frozen. The script
                # would wait forever if this thread ended.
                except Exception as error:
                    outcome = {"status": TASK_ERROR, "result": future.exception() or error}
                    callback._register_outcome(outcome)
                    # joblib looks for the error in `_jobs`. If results are unordered, joblib 1.4
                    # adds a batch to that queue only in the part of the callback that has failed.
                    if callback.status == TASK_ERROR and callback not in callback.parallel._jobs:
                        callback.parallel._jobs.append(callback)
            # Don't keep the result alive while waiting for the next batch.
            del future, callback
