"""Measures the start time, throughput and memory of one machine's worker processes.

    python benchmarks/workers.py

Throughput is measured for several bundle sizes. A bundle is a batch of calls that a worker receives
at once. Workers are forked from a process called the fork server.

The benchmark prints a table and asserts nothing. Timings vary on shared machines, so compare
figures only within one run.
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio

sys.path.insert(0, str(Path(__file__).parents[1]))

from grid.api.pickling import serialize
from grid.api.pickling.functions import dump_function
from grid.ipc import wire
from grid.worker.processes.pool import Child, JobProcesses, WorkerPool

SEGMENT_BYTES = 64 << 10
DEPTH = 2
"""The number of bundles that a worker holds at once."""


def setup(folder: str) -> wire.Setup:
    """Return the settings of a minimal job in `folder`."""
    return wire.Setup(
        "worker", "00" * 16, "benchmark", "", 1, f"{folder}/job.py", (), folder, folder
    )


def pss_kib(pid: int) -> int:
    """Return the proportional set size (PSS) of a process in KiB."""
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith("Pss:"):
            return int(line.split()[1])
    return 0


def median_ms(times_s: list[float]) -> str:
    """Format the median and the worst of the times in milliseconds."""
    return f"{1e3 * statistics.median(times_s):.1f} ms (worst {1e3 * max(times_s):.1f})"


async def starts(pool: WorkerPool, folder: str, rounds: int) -> None:
    """Print how long jobs and workers take to start."""
    opens, workers, firsts = [], [], []
    for _ in range(rounds):
        # Give the pool time to start a new spare fork server.
        await trio.sleep(0.3)
        began = time.perf_counter()
        job = await pool.open_job(setup=setup(folder))
        opens.append(time.perf_counter() - began)
        child = await job.start_worker()
        workers.append(time.perf_counter() - began - opens[-1])
        child.post(wire.Function(0), dump_function(abs))
        await calls(child, 1, 1)
        firsts.append(time.perf_counter() - began)
        await job.aclose()
    print(f"open a job with a spare server   {median_ms(opens)}")
    print(f"start a worker                   {median_ms(workers)}")
    print(f"open, start, first result        {median_ms(firsts)}")


async def calls(child: Child, bundle: int, bundles: int) -> float:
    """Feed `bundles` bundles of `bundle` calls; return the seconds it took."""
    parts, _ = serialize.dump_segment(range(bundle))
    body = b"".join(parts)
    began = time.perf_counter()
    sent = done = 0
    while sent < min(DEPTH, bundles):
        child.post(wire.Run(sent, 0, 0, 0, 0, bundle), body)
        sent += 1
    async for message, _ in child.frames:
        if isinstance(message, wire.Failed):
            raise SystemExit(message.traceback)
        if isinstance(message, wire.Done) and message.final:
            done += 1
            if sent < bundles:
                child.post(wire.Run(sent, 0, 0, 0, 0, bundle), body)
                sent += 1
            if done == bundles:
                break
    return time.perf_counter() - began


async def throughput(
    job: JobProcesses, functions: dict[str, Callable[..., Any]], budget_s: float
) -> None:
    """Print the calls per second for each bundle size, and the round-trip time of one call."""
    for name, function in functions.items():
        child = await job.start_worker()
        child.post(wire.Function(0), dump_function(function))
        await calls(child, 1, 200)
        trips = [await calls(child, 1, 1) for _ in range(500)]
        row = [f"round trip {1e6 * statistics.median(trips):.0f} µs"]
        for bundle in (1, 10, 100, 1_000, 10_000):
            rate = bundle * 50 / await calls(child, bundle, 50)
            bundles = max(50, min(20_000, math.ceil(budget_s * rate / bundle)))
            rate = bundle * bundles / await calls(child, bundle, bundles)
            row.append(f"{bundle}: {rate:,.0f}/s")
        print(f"{name:<32} {'  '.join(row)}")
        child.kill()


def increment(x: int) -> int:
    """The trivial task."""
    return x + 1


def pair(x: int) -> tuple[int, int]:
    """Return a tuple, which is pickled separately instead of in a batch as numbers are."""
    return x, x


def with_random(x: int) -> int:
    """Run a trivial task that imports `random`, so that the worker seeds it for each task."""
    import random

    assert random
    return x + 1


async def memory(job: JobProcesses) -> None:
    """Print how much memory idle processes use."""
    children = [await job.start_worker() for _ in range(4)]
    sizes = [pss_kib(child.pid) / 1024 for child in children]
    print(f"idle worker (1 of 4), PSS        {statistics.median(sizes):.1f} MB")
    for pid in fork_servers():
        print(f"a fork server, PSS               {pss_kib(pid) / 1024:.1f} MB")
    for child in children:
        child.kill()


def fork_servers() -> list[int]:
    """Return the process ids of the fork servers, which are this process's children."""
    pid = os.getpid()
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


async def main(budget_s: float, rounds: int) -> None:
    """Run all measurements."""
    pool = WorkerPool()
    with tempfile.TemporaryDirectory() as folder:
        async with trio.open_nursery() as nursery:
            await nursery.start(pool.run)
            await starts(pool, folder, rounds)
            job = await pool.open_job(setup=setup(folder))
            await memory(job)
            functions = {"x + 1": increment, "(x, x)": pair, "x + 1, random imported": with_random}
            await throughput(job, functions, budget_s)
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1.0, help="per figure")
    parser.add_argument("--rounds", type=int, default=10, help="starts measured")
    options = parser.parse_args()
    trio.run(main, options.seconds, options.rounds)
