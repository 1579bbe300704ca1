"""Compares the grid with joblib on numerical work: a dozen SVDs on a few workers.

    python -m benchmarks.numpy_work [--runs N]

The program prints each engine's worst and median time, and the ratios between the engines. It sets
no pass mark. Both engines keep their workers running between runs. They take turns, so that other
load on the machine affects them equally. If a library starts more threads than there are free
cores, the effect shows in the worst time.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable

import numpy

TASKS = 12
SIZE = 800


def work(seed: int) -> float:
    """Return the largest singular value of a random matrix."""
    matrix = numpy.random.default_rng(seed).random((SIZE, SIZE))
    return float(numpy.linalg.svd(matrix, compute_uv=True)[1][0])


def main() -> None:
    """Run the program."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--workers", type=int, default=2)
    options = parser.parse_args()
    os.environ["GRID_SLOTS"] = str(options.workers)
    import joblib

    import grid

    pool = joblib.Parallel(n_jobs=options.workers)
    engines: dict[str, Callable[[range], list[float]]] = {
        "joblib": lambda seeds: list(pool(joblib.delayed(work)(seed) for seed in seeds)),
        "grid": lambda seeds: list(grid.map(work, seeds)),
    }
    times: dict[str, list[float]] = {name: [] for name in engines}
    # Run -1 only starts the workers, so its time is not recorded.
    for run in range(-1, options.runs):
        results = []
        for name, engine in engines.items():
            began = time.perf_counter()
            results.append(engine(range(TASKS)))
            if run >= 0:
                times[name].append(time.perf_counter() - began)
        assert results[0] == results[1]
    print(
        f"{TASKS} SVDs of {SIZE} x {SIZE}, {options.workers} workers, {options.runs} runs; load {os.getloadavg()[0]:.1f}"
    )
    for name, taken in times.items():
        print(f"{name:8} worst {max(taken):6.2f} s   median {statistics.median(taken):6.2f} s")
    worst, middle = (
        pick(times["grid"]) / pick(times["joblib"]) for pick in (max, statistics.median)
    )
    print(f"grid / joblib: worst {worst:.2f}, median {middle:.2f}")


if __name__ == "__main__":
    main()
