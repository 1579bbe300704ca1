"""Counts the takeovers of a job whose leader is slow but alive. There should be none.

    python -m benchmarks.slow_leader busy                # ten minutes beside 20 busy loops
    python -m benchmarks.slow_leader link --seconds 60   # 20 Mbit/s; needs root and iproute2

Three real peers run a script that maps small batches of tasks until the time is up.

- busy: The tasks are trivial, and the peers share this machine's cores with the busy loops.
- link: Each peer has a network namespace with a slow link, and the tasks return as many small,
  incompressible results as the leader's link can carry.

The last line of output has the figures as JSON. The exit status is 1 after any takeover.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.networks import Line, Network
from tests.e2e.grids import Grid, Peer, until

PEERS = 3
SLACK_S = 600.0
"""The time that the job may take beyond its planned duration."""
SCRIPT = """
import random, sys, time
import grid

seconds, batch, size = map(int, sys.argv[1:])

def work(number):
    time.sleep(0.002)
    return random.Random(number).randbytes(size)

began, tasks = time.monotonic(), 0
while time.monotonic() - began < seconds:
    assert sum(map(len, grid.map(work, range(tasks, tasks + batch)))) == batch * size
    tasks += batch
"""


def start_peers(grid: Grid, network: Network | None) -> Peer:
    """Start the peers, and return the first one once it knows the others."""
    peers: list[Peer] = []
    for number in range(PEERS):
        host = "127.0.0.1"
        if network is not None:
            grid.wrapper = ["ip", "netns", "exec", network.name(number)]
            host = network.address(number)
        invite = [peers[0].invite] if peers else []
        peers.append(grid.home().start(*invite, slots=2, listen=f"{host}:0"))
    until(lambda: len(peers[0].status()["peers"]) == PEERS, "all peers know each other")
    return peers[0]


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("load", choices=("busy", "link"))
    parser.add_argument("--seconds", type=int, default=600, help="duration of the job")
    parser.add_argument("--loops", type=int, default=20, help="number of busy loops")
    parser.add_argument("--mbit", type=int, default=20, help="speed of each link")
    parser.add_argument("--bytes", type=int, default=3000, help="size of a result over the link")
    options = parser.parse_args()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        network, batch, size = None, 8, 8
        if options.load == "link":
            line = Line(up_mbit=options.mbit, down_mbit=options.mbit)
            network = stack.enter_context(Network(line, PEERS, folder))
            batch, size = 10_000, options.bytes
        leader = start_peers(stack.enter_context(Grid(folder)), network)
        for _ in range(options.loops if options.load == "busy" else 0):
            loop = [sys.executable, "-c", "while True: pass"]
            stack.callback(stack.enter_context(subprocess.Popen(loop, start_new_session=True)).kill)
        arguments = map(str, (options.seconds, batch, size))
        script = leader.script(SCRIPT)
        done = leader("submit", script, *arguments, within_s=options.seconds + SLACK_S)
        if done.status:
            raise SystemExit(f"the job failed: {done.err[-2000:]}")
        job = leader.show("last")
    takeovers = job["epoch"] - 1
    tasks = sum(peer["done"] for peer in job["peers"].values())
    print(json.dumps({"schema": 1, "load": options.load, "tasks": tasks, "takeovers": takeovers}))
    sys.exit(int(takeovers > 0))


if __name__ == "__main__":
    main()
