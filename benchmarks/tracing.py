"""Measures what tracing costs on tasks of one millisecond.

peergrid has no switch for tracing. The benchmark therefore makes two copies of the code, and takes
the recording and the collecting out of one. A grid of two peers runs from each copy, and the same
job runs on them in alternating order.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import tempfile
import time
from pathlib import Path

from grid.platform import capacity
from tests.e2e.grids import Grid, Peer
from tests.program import ROOT

JOB = """
import sys, time
import grid

def timed(seconds):
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass

list(grid.map(timed, [0.001] * 500))
began = time.perf_counter()
list(grid.map(timed, [0.001] * int(sys.argv[1])))
print(time.perf_counter() - began)
"""
NOTHING = "lambda *_, **__: None"
WITHOUT_TRACING = {
    "grid/worker/child/stopwatch.py": [
        f"Stopwatch.open = Stopwatch.close = {NOTHING}",
        "Stopwatch.start = Stopwatch.ended = lambda *_: time.monotonic_ns()",
        "Stopwatch.watch = lambda _, seconds: time.sleep(seconds)",
    ],
    "grid/platform/processes.py": ["OwnUsage.take = lambda _: (0, 0)"],
    "grid/worker/tracing.py": [f"WorkerTracer.reported = WorkerTracer.measured = {NOTHING}"],
    "grid/scheduler/tracing.py": [f"LeaderTracer.changed = {NOTHING}"],
    "grid/protocol/reports/lane_recorder.py": [f"LaneRecorder.add = {NOTHING}"],
    "grid/peer/watching/traces.py": ["Traces.run = lambda _: trio.sleep_forever()"],
}
"""The lines that are appended to the files of one copy."""
REST_S = 1.5
"""The pause between two jobs, in which the peers finish the last job's trace."""


def start(grid: Grid, copy: Path, changes: dict[str, list[str]]) -> Peer:
    """Start two peers from a changed copy of the code, and return the first."""
    for package in ("grid", "dht", "cli"):
        shutil.copytree(ROOT / package, copy / package)
    for name, lines in changes.items():
        with (copy / name).open("a") as file:
            print(*lines, sep="\n", file=file)
    grid.wrapper, slots = ["env", f"PYTHONPATH={copy}"], max(1, capacity.cpus() // 2)
    first = grid.found(slots=slots)
    grid.join(first, slots=slots)
    return first


def measure(peer: Peer, tasks: int) -> float:
    """Return the seconds that the tasks take."""
    time.sleep(REST_S)
    return float(peer.job(JOB, arguments=[str(tasks)]).out)


def main(words: list[str]) -> None:
    """Print the median times, and the median and the range of the rounds' ratios."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks tracing", description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--tasks", type=int, default=6_000)
    arguments = parser.parse_args(words)
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        off, on = start(grid, Path(root, "off"), WITHOUT_TRACING), start(grid, Path(root, "on"), {})
        times: dict[Peer, list[float]] = {off: [], on: []}
        for number in range(arguments.rounds):
            for peer in (off, on) if number % 2 else (on, off):
                times[peer].append(measure(peer, arguments.tasks))
        kept = [any(peer.home.glob("jobs/*/trace")) for peer in (off, on)]
    if kept != [False, True]:
        raise SystemExit(f"only the second grid should have stored traces, but these did: {kept}")
    costs = [with_s / without_s - 1 for without_s, with_s in zip(*times.values(), strict=True)]
    print(f"without tracing  {statistics.median(times[off]):.3f} s")
    print(f"with tracing     {statistics.median(times[on]):.3f} s")
    print(
        f"cost             {statistics.median(costs):+.1%} ({min(costs):+.1%} to {max(costs):+.1%})"
    )
