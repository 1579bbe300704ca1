"""The benchmark engine for joblib and its process pool, loky.

Maps and arrays use `joblib.Parallel`, which batches calls and memory-maps arrays automatically.
Single calls and small maps use loky's executor.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor
from typing import Any

from benchmarks.rivals import work
from benchmarks.rivals.engines.base import ALL, SHAPES, Engine

CHUNK = 10_000
IN_PART = 0.2
"""The fraction of the integers that `Parallel` maps, because a million would take seconds."""


class Loky(Engine):
    """joblib and loky."""

    name = "loky"
    modules = ("joblib", "loky")
    packages = ("joblib", "loky")
    rows = ALL | SHAPES

    def start(self) -> None:
        self._executor: Any = None
        self._parallel: Any = None

    @property
    def executor(self) -> Any:
        """Loky's reusable executor, which is created on first use."""
        if self._executor is None:
            from loky import get_reusable_executor

            self._executor = get_reusable_executor(max_workers=self.workers, timeout=None)
        return self._executor

    @property
    def parallel(self) -> Any:
        """A `joblib.Parallel` that keeps its workers between calls."""
        if self._parallel is None:
            from joblib import Parallel

            self._parallel = Parallel(n_jobs=self.workers, return_as="generator").__enter__()
        return self._parallel

    def stop(self) -> None:
        if self._parallel is not None:
            self._parallel.__exit__(None, None, None)
        if self._executor is not None:
            self._executor.shutdown(kill_workers=True)

    def submit(self, function: Callable[..., Any], *args: Any) -> Any:
        return self.executor.submit(function, *args)

    def map(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        from joblib import delayed

        results: Iterable[Any] = self.parallel(delayed(function)(item) for item in items)
        return results

    def standard_executor(self, max_workers: int | None) -> Executor:
        from loky import ProcessPoolExecutor

        return ProcessPoolExecutor(max_workers or self.workers)

    def measure_small_maps(self, **params: Any) -> work.Values:
        """Use the executor's `map`, because `Parallel` polls for its results."""
        self.ensure()
        calls = work.Calls()
        calls.workers, calls.map = self.workers, self.executor.map
        return work.small_maps(calls, **params)

    def map_integers(self, count: int) -> dict[str, tuple[int, Callable[[], Iterable[int]]]]:
        some = max(1, int(count * IN_PART))
        return {
            "Parallel": (some, lambda: self.map(work.increment, range(some))),
            f"executor, chunksize {CHUNK}": (
                count,
                lambda: self.executor.map(work.increment, range(count), chunksize=CHUNK),
            ),
        }

    def checksum(self, array: Any) -> int:
        return int(next(iter(self.map(work.checksum, [array]))))
