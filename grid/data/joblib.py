"""joblib's backend "grid", and with it scikit-learn's `n_jobs`.

- What is submitted depends neither on the clock nor on the peers that are there now, so a script
  that runs again finds its results. Calls aren't batched by their duration: the grid bundles them.
- joblib's callbacks run in a thread of their own. They take a lock that joblib holds while it
  submits, and submitting may wait for the thread that settles futures.
"""

from __future__ import annotations

import inspect
import queue
import threading
from collections import deque
from concurrent.futures import Future
from typing import Any

import joblib

import grid
from grid.data.sharing import Sharing, load

AHEAD_CALLS = 1024
"""Submitted ahead of their results, at least: peers steal from a queue, and more may join."""
_OPTIONS = ("initializer", "initargs", *inspect.signature(grid.options).parameters)

Callback = Any
"""joblib's `BatchCompletionCallBack`, to be called with the future."""


def joblib_call(calls: list[tuple[Any, Any, Any]], nested: Any, n_jobs: int | None) -> list[Any]:
    """The task: make these calls. `nested` is the backend for their own use of joblib."""
    with joblib.parallel_config(backend=nested, n_jobs=n_jobs):
        return [load(function)(*load(args), **load(kwargs)) for function, args, kwargs in calls]


def _caller(initializer: Any = None, initargs: tuple[Any, ...] = (), **options: Any) -> Any:
    calls = grid.options(**options)
    return (
        calls if initializer is None else grid.Executor(None, initializer, initargs, options=calls)
    )


class GridBackend(joblib.ParallelBackendBase):  # type: ignore[misc]
    """Runs calls on the grid: `n_jobs` at a time, or on all slots if it is -1 or not given.

    `parallel_config` and `Parallel` also take `initializer`, `initargs` and the arguments of
    `grid.options`.
    """

    supports_retrieve_callback = True
    default_n_jobs = -1

    def __init__(
        self,
        nesting_level: int | None = None,
        inner_max_num_threads: int | None = None,
        **options: Any,
    ) -> None:
        super().__init__(nesting_level=nesting_level, inner_max_num_threads=inner_max_num_threads)
        self._options = options
        self._calls = _caller(**options)
        self._slots = 0

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return into how many parts callers should cut their work. Raises ValueError for 0."""
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        # a task's answer is on record
        self._slots = self._slots or grid.submit(grid.slots).result()
        # with 1, joblib would make the calls itself
        return max(2, self._slots + 1 + (n_jobs or -1))

    def configure(self, n_jobs: int = 1, parallel: Any = None, **given: Any) -> int:
        """Give a `Parallel` a backend of its own, as several may be under way at once."""
        count = self.effective_n_jobs(n_jobs)
        if n_jobs == -1 and str(parallel.pre_dispatch).replace(" ", "") == "2*n_jobs":
            parallel.pre_dispatch = max(AHEAD_CALLS, 4 * count)
        options = self._options | {name: given[name] for name in _OPTIONS if name in given}
        parallel._backend = own = _Configured(self.nesting_level, **options)
        own._slots, own.limit = self._slots, None if n_jobs == -1 else count
        return count


class _Configured(GridBackend):
    """The backend of one `Parallel`."""

    limit: int | None = None
    _run: _Run | None = None

    def start_call(self) -> None:
        self._run = _Run(self._calls, self.limit)

    def submit(self, func: Any, callback: Callback) -> None:
        if (run := self._run) is not None:
            run.add(func, callback)

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def stop_call(self) -> None:
        run, self._run = self._run, None
        if run is not None:
            run.close()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        self.stop_call()


_Configured.__name__ = GridBackend.__name__  # what joblib's `verbose` prints


class _Run:
    """One call of a `Parallel`. joblib's `pre_dispatch` bounds all that is kept here."""

    def __init__(self, calls: Any, limit: int | None) -> None:
        self._calls = calls
        self._limit = limit
        self._sharing = Sharing()
        self._lock = threading.RLock()
        self._closed = False
        self._waiting: deque[tuple[Any, Callback]] = deque()
        self._running: dict[Future[Any], Callback] = {}
        self._done: queue.PriorityQueue[tuple[int, int, Any]] = queue.PriorityQueue()
        threading.Thread(target=self._run_callbacks, name="grid-joblib", daemon=True).start()

    def add(self, batch: Any, callback: Callback) -> None:
        with self._lock:
            self._waiting.append((batch, callback))
            self._launch()

    def close(self) -> None:
        """Cancel what is left, and let the thread end. It may be waiting for joblib's lock."""
        with self._lock:
            self._closed = True
            running = list(self._running)
        self._done.put((-1, 0, None))
        for future in running:
            future.cancel()

    def _launch(self) -> None:
        while self._waiting and len(self._running) != self._limit and not self._closed:
            batch, callback = self._waiting.popleft()
            try:
                calls = [tuple(map(self._sharing.share, call)) for call in batch.items]
                future = self._calls.submit(joblib_call, calls, batch._backend, batch._n_jobs)
            except Exception as error:  # it is raised in the script, whichever thread this is
                future = Future()
                future.set_exception(error)
            self._running[future] = callback
            future.add_done_callback(
                lambda done: self._done.put((getattr(done, "settled", -1), id(done), done))
            )

    def _run_callbacks(self) -> None:
        while True:
            self._done.put(self._done.get())
            # now each future that is done is queued: the first is the same in each run
            with self._lock:
                if self._closed:
                    return
                future = self._done.get()[2]
                callback = self._running.pop(future)
                self._launch()
            # between its steps, an error of the input iterator could get lost
            with callback.parallel._lock:
                callback(future)
            del future, callback
