"""The standard library's process pool."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor, Future, ProcessPoolExecutor
from typing import Any, ClassVar

from benchmarks.rivals import work
from benchmarks.rivals.engines.base import ALL, SHAPES, Engine

CHUNKS = ((10_000, 1.0), (1_000, 1.0), (1, 0.02))
"""The chunk sizes that are tried for a map over a million integers, each with the fraction of the
integers that is used. A chunk size of 1 gets only a small fraction, because all would take minutes.
"""


class ProcessPool(Engine):
    """`concurrent.futures.ProcessPoolExecutor`, started by fork where that is the default."""

    name = "pool"
    rows: ClassVar[frozenset[str]] = ALL | SHAPES

    def start(self) -> None:
        self.pool = ProcessPoolExecutor(self.workers)

    def stop(self) -> None:
        self.pool.shutdown(cancel_futures=True)

    def submit(self, function: Callable[..., Any], *args: Any) -> Future[Any]:
        return self.pool.submit(function, *args)

    def map(self, function: Callable[[Any], Any], items: Sequence[Any]) -> Iterable[Any]:
        return self.pool.map(function, items)

    def standard_executor(self, max_workers: int | None) -> Executor:
        return ProcessPoolExecutor(max_workers or self.workers)

    def map_integers(self, count: int) -> dict[str, tuple[int, Callable[[], Iterable[int]]]]:
        def way(chunk: int, part: float) -> tuple[int, Callable[[], Iterable[int]]]:
            n = max(1, int(count * part))
            return n, lambda: self.pool.map(work.increment, range(n), chunksize=chunk)

        return {f"chunksize {chunk}": way(chunk, part) for chunk, part in CHUNKS}
