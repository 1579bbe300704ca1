"""Measures `grid.Pool` beside `multiprocessing.Pool`, with trivial items in alternating rounds.

Both pools have one worker for each core, and have started before the clock does. `grid.Pool` is
measured with and without a number of processes, because the two send their calls in different ways.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import time
from collections.abc import Callable
from typing import Any

import grid

WAYS: dict[str, Callable[[Any, range], list[int]]] = {
    "map": lambda pool, items: pool.map(abs, items),
    "imap_unordered": lambda pool, items: list(pool.imap_unordered(abs, items)),
    "apply_async": lambda pool, items: [
        result.get() for result in [pool.apply_async(abs, (item,)) for item in items]
    ],
}


def main(words: list[str]) -> None:
    """Print the median seconds of each pool and method, and their ratios to the standard pool's."""
    parser = argparse.ArgumentParser("python -m benchmarks pool", description=__doc__)
    parser.add_argument("--items", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=WAYS, nargs="+", default=list(WAYS))
    options = parser.parse_args(words)
    cores, items = os.cpu_count() or 1, range(options.items)
    # The standard pool forks, so it must start before the grid's threads do.
    with multiprocessing.Pool(cores) as standard, grid.Pool() as whole, grid.Pool(cores) as limited:
        pools = {"multiprocessing": standard, "grid.Pool()": whole, f"grid.Pool({cores})": limited}
        for way in options.only:
            seconds: dict[str, list[float]] = {name: [] for name in pools}
            for pool in pools.values():
                WAYS[way](pool, range(1000))
            for _ in range(options.rounds):
                for name, pool in pools.items():
                    began_s = time.perf_counter()
                    results = WAYS[way](pool, items)
                    seconds[name].append(time.perf_counter() - began_s)
                    assert sorted(results) == list(items)
            base_s = statistics.median(seconds["multiprocessing"])
            for name, times in seconds.items():
                median_s = statistics.median(times)
                print(f"{way:15} {name:16} {median_s:8.3f} s {median_s / base_s:6.2f}")
