"""Measures the sandbox's cost, by running the same jobs alternately with and without it."""

from __future__ import annotations

import argparse
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from grid.platform import capacity
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import PROGRAM, Grid, Peer

FIRST = "import grid\nprint(grid.submit(abs, -1).result(), flush=True)\n"
TASKS = """
import sys, time
import grid

def timed(seconds):
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass

list(grid.map(timed, [0.01] * 40))
began = time.perf_counter()
list(grid.map(timed, [0.01] * int(sys.argv[1])))
print(time.perf_counter() - began)
"""
REST_S = 0.7
"""The pause between two jobs, in which the peer cleans up and prepares for the next job."""


def submit(peer: Peer, *words: str) -> tuple[float, str]:
    """Submit a job, and return the seconds until its first line of output, and that line."""
    time.sleep(REST_S)
    began_s = time.perf_counter()
    with subprocess.Popen(
        [*PROGRAM, "submit", *words],
        env=peer.environment(),
        cwd=peer.folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        line, took_s = process.stdout.readline(), time.perf_counter() - began_s
        _, said = process.communicate()
    if process.returncode:
        raise SystemExit(said.decode())
    return took_s, line.decode()


def measure(peer: Peer, tasks: int) -> dict[str, float]:
    """Return the measured seconds for each row of the table."""
    return {
        f"{tasks} tasks of 10 ms": float(submit(peer, peer.script(TASKS), str(tasks))[1]),
        "first result": submit(peer, peer.script(FIRST))[0],
        "first result, --with a package": submit(peer, "--with", "six", "job.py")[0],
        "first result, --network": submit(peer, "--network", "job.py")[0],
    }


def main(words: list[str]) -> None:
    """Print a table of medians."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks sandbox", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--tasks", type=int, default=400)
    arguments = parser.parse_args(words)
    if probe().why:
        raise SystemExit(f"this machine has no sandbox: {probe().why}")
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        for switch in ("off", "on"):
            grid.wrapper = ["env", f"GRID_SANDBOX={switch}"]
            measure(grid.home().start("--allow-network", slots=capacity.cpus()), 1)
        rounds = [
            [measure(peer, arguments.tasks) for peer in grid.peers] for _ in range(arguments.rounds)
        ]
    print("| | without | in the sandbox | difference |\n| --- | --- | --- | --- |")
    for row in rounds[0][0]:
        off_s, on_s = (statistics.median(pair[side][row] for pair in rounds) for side in (0, 1))
        print(
            f"| {row} | {off_s:.3f} s | {on_s:.3f} s | {on_s - off_s:+.3f} s, {on_s / off_s - 1:+.1%} |"
        )
