"""Measures the share of a core that an open page of `grid ui` costs the peer beside it.

The peers are real, and run on loopback. The measured peer leads a job that prints, and whose tasks
sleep on every machine. Rounds without a page alternate with rounds in which a client polls as the
page does. A round must last long enough to include the rare request `status`.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import psutil

from tests.cli.watching.serving import Ui
from tests.e2e.grids import Grid
from tests.program import until

POLL_S = 1.0
SCRIPT = """
import time, grid
for number, _ in enumerate(grid.map(time.sleep, [{seconds}] * 100_000)):
    print(number, flush=True)
"""


def share(peer: psutil.Process, ui: Ui, paths: list[str], seconds: float) -> float:
    """Poll `paths` for a while, and return the share of a core that the peer has used, in %."""
    began_s, used_s = time.monotonic(), sum(peer.cpu_times()[:2])
    while time.monotonic() < began_s + seconds:
        for path in paths:
            assert ui(path).json
        time.sleep(POLL_S)
    return 100 * (sum(peer.cpu_times()[:2]) - used_s) / (time.monotonic() - began_s)


def main(words: list[str]) -> None:
    """Print the peer's mean use of a core without a page, and with each of the two pages."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks open-page", description=__doc__)
    parser.add_argument("--machines", type=int, default=5)
    parser.add_argument("--ended-jobs", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=30, help="the length of a round")
    parser.add_argument("--rounds", type=int, default=2)
    arguments = parser.parse_args(words)
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        peer = grid.found()
        for _ in range(arguments.machines - 1):
            grid.join(peer)
        for _ in range(arguments.ended_jobs):
            peer.job("pass")
        # About five tasks end in a second, whatever the number of machines.
        job = peer.show(peer.detached(SCRIPT.format(seconds=arguments.machines / 5)))["id"]
        ui, process = Ui(peer), psutil.Process(peer.process.pid)
        until(lambda: len(ui("/api/grid").json["loads"]) == arguments.machines, "all report loads")
        pages = {
            "no page": [],
            "the grid's page": ["/api/grid"],
            "the job's page": [f"/api/jobs/{job}{end}" for end in ("", "/output", "/files")],
        }
        rounds = [
            [share(process, ui, paths, arguments.seconds) for paths in pages.values()]
            for _ in range(arguments.rounds)
        ]
    for name, shares in zip(pages, zip(*rounds, strict=True), strict=True):
        each = ", ".join(f"{share:.2f}" for share in shares)
        print(f"{name}: {statistics.mean(shares):.2f} % of a core ({each})")
