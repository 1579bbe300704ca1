"""The jobs that `python -m benchmarks networks` measures.

Each is submitted as `grid submit network_jobs.py ROW BYTES`, where ROW names a function in `ROWS`.
The tasks sleep, so that the machine's cores aren't the limit. Their data is incompressible.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any

PEERS = 4
SLOTS = 4
Map = Callable[[Callable[[Any], Any], Iterable[Any]], Iterable[Any]]


def nap(seconds: float) -> float:
    """Sleep, and return the number of seconds slept."""
    time.sleep(seconds)
    return seconds


def noise(seed: int, size: int) -> bytes:
    """Return bytes that don't compress."""
    import random

    return random.Random(seed).randbytes(size)


def reach(spread: Map, size: int) -> None:
    """Print how long it took until all peers had a task."""

    def where(_: int) -> tuple[str, float]:
        began_s = time.time()
        time.sleep(0.5)
        return os.readlink("/proc/self/ns/net"), began_s

    first: dict[str, float] = {}
    for network, began_s in spread(where, range(4 * PEERS * SLOTS)):
        first[network] = min(first.get(network, began_s), began_s)
    print(json.dumps({"peers": len(first), "at_s": max(first.values())}))


def short(spread: Map, size: int) -> None:
    """Run 1,000 tasks of 50 ms."""
    sum(spread(nap, [0.05] * 1000))


def long(spread: Map, size: int) -> None:
    """Run 300 tasks of 1 s."""
    sum(spread(nap, [1.0] * 300))


def roaming(spread: Map, size: int) -> None:
    """Run `long`. Meanwhile, the benchmark repeatedly cuts the submitter's network for a second."""
    long(spread, size)


def both_ways(spread: Map, size: int) -> None:
    """Run 100 tasks of 1 s, each with an argument and a result of `size` bytes."""

    def turn(data: bytes) -> bytes:
        nap(1.0)
        return data[::-1]

    for seed, data in enumerate(spread(turn, (noise(seed, size) for seed in range(100)))):
        if data[::-1] != noise(seed, size):
            raise ValueError(f"result {seed} is wrong")


def file(spread: Map, size: int) -> None:
    """Run 64 tasks of 1 s that all read the same input file."""

    def read(number: int) -> int:
        with open("input.bin", "rb") as stream:
            found = len(stream.read())
        nap(1.0)
        return found

    if set(spread(read, range(64))) != {size}:
        raise ValueError("the file was cut short")


def results(spread: Map, size: int) -> None:
    """Run 24 tasks of 2 s that each return `size` bytes."""

    def make(seed: int) -> bytes:
        nap(2.0)
        return noise(seed, size)

    for seed, data in enumerate(spread(make, range(24))):
        if data != noise(seed, size):
            raise ValueError(f"result {seed} is wrong")


ROWS = {each.__name__: each for each in (reach, short, long, roaming, both_ways, file, results)}

if __name__ == "__main__":
    # This import is not at the top, because Dask's and Ray's workers import this module too.
    import grid

    ROWS[sys.argv[1]](grid.map, int(sys.argv[2]))
