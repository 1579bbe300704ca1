"""Measures the share of a core that `grid top` or an open page of `grid ui` costs each peer.

The peers are real, and run on loopback. The first one leads a job that prints, and whose tasks
sleep on every machine. Rounds without a view alternate with rounds in which a client polls that
peer as a view does. A round must last long enough to include the rare requests `status` and `jobs`.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import psutil

from cli.ui.readers import GridReader, JobReader
from grid.ipc.control_client import Client
from tests.cli.watching.serving import Ui
from tests.e2e.grids import Grid
from tests.program import until

POLL_S = 1.0
SCRIPT = """
import time, grid
for number, _ in enumerate(grid.map(time.sleep, [{seconds}] * 100_000)):
    print(number, flush=True)
"""


def shares(peers: list[psutil.Process], poll: Callable[[], object], seconds: float) -> list[float]:
    """Call `poll` for a while, and return the share of a core that each peer has used, in %."""
    began_s, before = time.monotonic(), {peer: sum(peer.cpu_times()[:2]) for peer in peers}
    while time.monotonic() < began_s + seconds:
        poll()
        time.sleep(POLL_S)
    took_s = time.monotonic() - began_s
    return [100 * (sum(peer.cpu_times()[:2]) - before[peer]) / took_s for peer in peers]


def main(words: list[str]) -> None:
    """Print each peer's mean use of a core without a view, and what each view adds to it."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks open-page", description=__doc__)
    parser.add_argument("--machines", type=int, default=8)
    parser.add_argument("--ended-jobs", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=30, help="the length of a round")
    parser.add_argument("--rounds", type=int, default=2)
    arguments = parser.parse_args(words)
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        peer = grid.found()
        others = [grid.join(peer) for _ in range(arguments.machines - 1)]
        for _ in range(arguments.ended_jobs):
            peer.job("pass")
        # About five tasks end in a second, whatever the number of machines.
        job = peer.show(peer.detached(SCRIPT.format(seconds=arguments.machines / 5)))["id"]
        ui, peers = Ui(peer), [psutil.Process(each.process.pid) for each in (peer, *others)]
        until(lambda: len(ui("/api/grid").json["loads"]) == arguments.machines, "all report loads")
        client, reader, opened = Client.open(peer.home), GridReader(older=True), JobReader(job)
        views: dict[str, Callable[[], object]] = {
            "no view": lambda: None,
            "grid top": lambda: reader.snapshot(client),
            "grid top with an open job": lambda: (
                reader.snapshot(client),
                opened.trace(client),
                opened.output(client),
                client.call("explain", job=job),
            ),
            "the grid's page": lambda: ui("/api/grid").json,
            "the job's page": lambda: [
                ui(f"/api/jobs/{job}{end}").json for end in ("", "/output", "/files")
            ],
            "a closed view": lambda: None,
        }
        with client:
            rounds = [
                {name: shares(peers, poll, arguments.seconds) for name, poll in views.items()}
                for _ in range(arguments.rounds)
            ]
    means = {
        name: [statistics.mean(each[name][peer] for each in rounds) for peer in range(len(peers))]
        for name in views
    }
    idle = means.pop("no view")
    print("no view, in % of a core:", *(f"{share:.2f}" for share in idle))
    for name, used in means.items():
        print(f"{name} adds:", *(f"{new - old:+.2f}" for new, old in zip(used, idle, strict=True)))
