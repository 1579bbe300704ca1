"""Measures what a long queue costs its peers, and checks that each of its jobs starts once.

    python -m benchmarks.long_queue --jobs 300

A laptop without slots submits jobs to two machines with two slots each. Half of them are scripts,
and each has its own `--memory`. The first four hold the slots while the peers are measured, once
with ten jobs and once with all. The laptop is then killed, and the others work through the queue.
The last line has all figures as JSON.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections import Counter
from pathlib import Path

import psutil

from grid.peer.queue.job_queue import AWAKE_JOBS
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.lab.labs import dormant, queue

WORK = 'echo $1 >> "$FOLDER/starts"; until [ -e "$FOLDER/gate" ]; do sleep 1; done'
SCRIPT = "import subprocess, sys\nsubprocess.run(['sh', 'work.sh', sys.argv[1]], check=True)\n"
SLOTS, FEW_JOBS = 2, 10
SETTLE_S = 10.0
"""The time in which the peers end the processes that they needed for a start."""


def submit(laptop: Peer, folder: Path, number: int) -> None:
    """Queue a script if `number` is odd, and a command otherwise."""
    options = "--memory", f"{200 + number}M", "--env", f"FOLDER={folder}"
    program = ["job.py"] if number % 2 else ["--", "sh", "work.sh"]
    queue(laptop, *options, *program, str(number))


def measure(peers: list[Peer]) -> dict[str, list[int]]:
    """Return each peer's own memory in MB, and the number of its processes."""
    time.sleep(SETTLE_S)
    sizes = [psutil.Process(peer.process.pid).memory_info().rss for peer in peers]
    return {
        "mb": [round(size / 1e6) for size in sizes],
        "processes": [len(peer.processes()) for peer in peers],
    }


def ended(desk: Peer) -> Counter[str]:
    """Count the jobs by their states, or return no counts while some have not ended."""
    states = Counter(row["state"] for row in desk("jobs", "--json").json["jobs"])
    return Counter() if states["pending"] or states["running"] else states


def main() -> None:
    """Run the benchmark, and print its figures."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=300)
    count = parser.parse_args().jobs
    with tempfile.TemporaryDirectory() as name, Grid(folder := Path(name)) as grid:
        grid.options = ["--share", f"{folder}:rw"]
        desk = grid.found(slots=SLOTS)
        peers = [desk, grid.join(desk, slots=SLOTS), laptop := grid.join(desk, "--no-work")]
        until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
        laptop.script(WORK, "work.sh")
        laptop.script(SCRIPT)
        for number in range(FEW_JOBS):
            submit(laptop, folder, number)
        figures = {"few": measure(peers)}
        for number in range(FEW_JOBS, count):
            submit(laptop, folder, number)
        awake_max = 2 * SLOTS + len(peers) * AWAKE_JOBS
        until(lambda: len(dormant(desk)) >= count - awake_max, "the queue sleeps")
        figures["all"] = measure(peers)
        print(figures, flush=True)

        laptop.kill()
        began_s, starts = time.monotonic(), folder / "starts"
        (folder / "gate").touch()
        until(lambda: len({*starts.read_text().split()}) == count, "all start", 10.0 * count)
        states = until(lambda: ended(desk), "all jobs end")
        repeats = len(starts.read_text().split()) - count
    took_s = round(time.monotonic() - began_s)
    print(json.dumps({**figures, "states": states, "repeats": repeats, "took_s": took_s}))


if __name__ == "__main__":
    main()
