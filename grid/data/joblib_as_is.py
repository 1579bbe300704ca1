"""Runs the calls of joblib's default backend on the grid, for `grid submit --as-is`.

With `--as-is`, a script that was written for one machine uses the grid without being changed. For
example, `Parallel(n_jobs=4)(delayed(f)(x) for x in xs)` then runs each `f(x)` as a task.

The results must be those that loky, the default backend, would give. Both loky and the grid pickle
the script's functions with the current values of their variables, but they differ in two ways:

- loky's processes import every module afresh, whereas tasks see the script's changes to modules.
- loky's processes can write to memory-mapped arrays that they share with the script.

If either difference matters, or a call can't be sent for another reason, the calls *stay local*:
they run in loky's processes on the script's machine. joblib's threading backend is not affected.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from joblib._parallel_backends import LokyBackend
from joblib.parallel import BACKENDS

import grid
from grid.api.extension import (
    MODULES,
    Scan,
    StaysLocal,
    as_is,
    checksums,
    function_name,
    pace_of,
    per_machine,
    say_local,
    say_short,
)
from grid.data.joblib import AHEAD_CALLS, Callback, _Run, _RunOwner

NAMES_MAX: Final = 64
"""The number of functions whose stages stay open for the calls of further `Parallel`s."""


class _NamedRun(_Run):
    """A run whose stages have the names of the functions that were given to `delayed`."""

    def named(self, function: Callable[..., Any], batch: Any) -> Callable[..., Any]:
        return _with_name(function, function_name(batch.items[0][0]))


@functools.lru_cache(NAMES_MAX)
def _with_name(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    named = functools.partial(function)
    vars(named).update(__qualname__=name)
    return named


class AsIsBackend(_RunOwner, LokyBackend):  # type: ignore[misc]
    """joblib's default backend, which starts its own processes only for calls that stay local.

    `submit` offers each batch to `_send`, and falls back to loky if that raises. `_run` submits the
    batches of one invocation of `Parallel` as tasks, and calls joblib back as they finish (see
    `joblib.py`). It is None until the first batch, and again once the invocation has ended.
    """

    _is_local = False
    """True once a batch could not be sent. All later batches of this `Parallel` then stay local."""

    def configure(self, n_jobs: int = 1, parallel: Any = None, **given: Any) -> int:
        """Give `parallel` a backend of its own, because several `Parallel`s may run at once."""
        count: int = super().configure(n_jobs, parallel, **given)
        options = getattr(self, "backend_kwargs", {}) | given
        self._initializer = options.get("initializer"), options.get("initargs", ())
        self._calls_per_machine = n_jobs if n_jobs > 0 else None
        self._shares_arrays = options.get("mmap_mode") in ("r+", "w+")
        # joblib's default queues only two calls for each local process, too few to fill a grid.
        if str(parallel.pre_dispatch).replace(" ", "") == "2*n_jobs":
            parallel.pre_dispatch = AHEAD_CALLS
        parallel._backend = copy.copy(self)
        return count

    def compute_batch_size(self) -> int:
        """Return 1 on the grid, since a restarted script must make the same calls again.

        Local calls get joblib's own batches only with the user's own `pre_dispatch`. Ours is so
        large that growing batches would read far too much of the input ahead.
        """
        is_standard = self._is_local and self.parallel.pre_dispatch != AHEAD_CALLS
        return super().compute_batch_size() if is_standard else 1

    def submit(self, func: Any, callback: Callback = None) -> Future[Any] | None:
        if not self._is_local:
            try:
                self._send(func, callback)
                return None
            except Exception as error:
                self._is_local = True
                say_local(error)
        future: Future[Any] = self._workers.submit(func)
        future.add_done_callback(callback)
        return future

    apply_async = submit
    """The method's name before joblib 1.5."""

    def _send(self, batch: Any, callback: Callback) -> None:
        """Submit a batch of joblib's calls to the grid, or raise if it must stay local."""
        if self._run is None:
            if self._shares_arrays:
                raise StaysLocal("its calls share arrays through mmap_mode")
            # `check_all` looks for changes within large values, which `capture` doesn't read.
            # `capture` then returns the script's changes to its modules, or None if there are none.
            MODULES.check_all()
            if MODULES.capture() is not None:
                raise StaysLocal("the script has changed a module that its processes import afresh")
            # `_scan.code` gathers the functions and classes that the calls contain, and
            # `_checked_count` is their number at the last full check.
            self._scan, self._checked_count = Scan(), -1
            self._scan.collect(self._initializer)
            calls = grid.Executor(
                None, *self._initializer, options=per_machine(self._calls_per_machine)
            )
            self._run = _NamedRun(calls, None, self.inner_max_num_threads)
        self._scan.collect(batch.items)
        # The full check examines the variables that the collected code uses. It is repeated only if
        # this batch reaches code that no earlier one did.
        if len(self._scan.code) > self._checked_count:
            self._checked_count = len(self._scan.code)
            self._scan.collect_call(batch.items)
            # Only the side effect matters: this raises if the code depends on what can't be sent.
            checksums(self._scan.code.values())
        name = function_name(batch.items[0][0])
        pace = pace_of(name)
        if pace.note_sent(self._calls_per_machine or 1):
            say_short(name, pace, are_kept=False)
        self._run.add(batch, callback)

    def abort_everything(self, ensure_ready: bool = True) -> None:
        self.stop_call()
        super().abort_everything(ensure_ready)


# joblib prints the backend's class name when `verbose` is set.
AsIsBackend.__name__ = LokyBackend.__name__


def install() -> None:
    """Replace joblib's default backend, except in processes that the script forks."""
    BACKENDS["loky"] = lambda **options: (AsIsBackend if as_is.is_active() else LokyBackend)(
        **options
    )
