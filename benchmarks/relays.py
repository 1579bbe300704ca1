"""Measures what it costs to work across NATs, on two homes and a cloud VM.

    python -m benchmarks relays [--rounds N] [--only transfer jobs]

- `transfer` fetches a file from one home over links of 100 Mbit/s, in alternating rounds. The VM
  fetches it directly. The other home needs the VM as a relay, because both routers pick a new port
  for each connection. The goal is a relayed speed of at least 0.8 of the direct one.
- `jobs` submits a job as soon as the machines have joined, and times how long it takes until all of
  them have begun a task. The goal is 3 s. One home's laptop then moves to another home, and the
  time runs until it begins a task that did not exist before. The goal is 10 s. In a second move,
  the laptop gets the same private address again, so that it can't see that anything has changed.

The benchmark needs root, `ip`, `tc` and `nft` (Debian: iproute2, nftables). No traffic leaves its
network namespaces.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from tests.e2e.grids import Peer, until
from tests.e2e.networks.checks import join
from tests.e2e.networks.lab import Lab, obstacle
from tests.e2e.survival.jobs import NOTE, Diary, see_each_other, submit

MBIT = 100
FILE_BYTES = 50_000_000
"""The size of the fetched file. It takes about 4 s, so that the command's start hardly counts."""
ENDLESS = (
    NOTE
    + """
import itertools

def work(batch):
    note("+", batch)
    time.sleep(0.05)

for batch in itertools.count():
    list(grid.map(work, [batch] * 30))
"""
)
"""A script that runs batches of short tasks. Each task notes the number of its batch."""


def run(peer: Peer, *words: str) -> float:
    """Run a command, and return its duration in seconds."""
    began_s = time.monotonic()
    done = peer(*words)
    if done.status:
        raise SystemExit(f"error: grid {' '.join(words)} failed: {done.err}")
    return time.monotonic() - began_s


def transfer(lab: Lab, rounds: int) -> None:
    """Print the speeds of direct and relayed transfers, and their ratio."""
    vm = lab.machine("vm", lab.public())
    desk, laptop = (lab.machine(name, lab.home(random_ports=True)) for name in ("desk", "laptop"))
    for machine in (vm, desk, laptop):
        machine.limit(MBIT)
    # Only the desk stores files, and each file is fetched once, so all bytes come from the desk.
    vm.start("--storage", "0")
    desk.start(vm.peer.invite)
    laptop.start("--storage", "0", vm.peer.invite)
    see_each_other(lab.grid.peers)
    speeds: dict[str, list[float]] = {"direct": [], "relayed": []}
    for number in range(rounds):
        for way, reader in (("direct", vm), ("relayed", laptop)):
            (desk.peer.folder / "file").write_bytes(os.urandom(FILE_BYTES))
            run(desk.peer, "put", "file", name := f"grid://{way}{number}")
            before = vm.received_bytes()
            speeds[way].append(8 * FILE_BYTES / 1e6 / run(reader.peer, "get", name, "file"))
            if vm.received_bytes() - before < FILE_BYTES:
                raise SystemExit(f"error: the {way} transfer did not pass the VM")
    direct, relayed = map(median, speeds.values())
    show("direct transfer", direct, "Mbit/s")
    show("relayed transfer", relayed, "Mbit/s")
    show("relayed / direct", relayed / direct, "(goal: at least 0.8)")


def begins_s(diary: Diary, peer: Peer, batch: int = 0) -> float:
    """Wait until `peer` has begun a task of `batch` or a later one, and return when it did."""

    def look() -> float | None:
        own = (note for note in diary.notes() if note.peer == peer.id)
        return next((note.at_s for note in own if int(note.task) >= batch), None)

    return until(look, f"{peer.home.name} works")


def jobs(lab: Lab, rounds: int) -> None:
    """Print the time until all machines work on the first job, and until a moved one works."""
    vm = lab.machine("vm", lab.public()).start()
    homes = [lab.machine(name, lab.home()) for name in ("desk", "laptop")]
    desk, laptop = join(vm, homes)
    began_s = time.monotonic()
    diary = submit(desk, lab.grid.peers, ENDLESS).diary
    took_s = max(begins_s(diary, peer) for peer in lab.grid.peers) - began_s
    show("every machine works", took_s, "s (goal: at most 3)")

    moves: dict[str, list[float]] = {"a new address": [], "the same address": []}
    for number in range(rounds):
        for times in moves.values():
            homes[1].plug(lab.home(f"10.0.{number}."))
            moved_s = time.monotonic()
            # The batch after the latest one in the diary may have been handed out already.
            batch = max(int(note.task) for note in diary.notes()) + 2
            times.append(begins_s(diary, laptop, batch) - moved_s)
    for kind, times in moves.items():
        show(f"moved, with {kind}", max(times), f"s, the worst of {rounds} (goal: at most 10)")


def show(what: str, figure: float, unit: str) -> None:
    print(f"{what:30}{figure:7.2f} {unit}", flush=True)


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point."""
    parts = {"transfer": transfer, "jobs": jobs}
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks relays", description=__doc__, formatter_class=form
    )
    parser.add_argument("--only", nargs="+", choices=list(parts), default=list(parts))
    parser.add_argument("--rounds", type=int, choices=range(1, 100), metavar="N", default=3)
    options = parser.parse_args(arguments)
    if why := obstacle():
        raise SystemExit(f"error: {why}")
    with tempfile.TemporaryDirectory() as root:
        os.environ["GRID_SHARE"] = f"{root}:rw"  # Sandboxed tasks write their diary there.
        for name in options.only:
            with Lab(Path(tempfile.mkdtemp(dir=root))) as lab:
                parts[name](lab, options.rounds)
