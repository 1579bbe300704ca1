"""Measures what the snapshots of a resumable program with a large checkpoint cost.

    python -m benchmarks resuming --megabytes 1000 --every 300 --saves 4

Three real peers run on this machine. The program rewrites one file with new random bytes at each
save, computes in between, and appends to a log ten times a second. The file system should have no
reflinks.

- A save is *safe* when `grid status` first reports a safe snapshot from after it.
- The program's loss is the time between its saves in which it wanted to compute and didn't. That
  includes any time for which it was held, or waited for a core that one of the three peers had.
- The processor time of all other processes of its peer is what it would lose on a single core.
- The traffic is that of the loopback interface, so nothing else should use it meanwhile.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path

import psutil

from tests.e2e.grids import Grid, Peer
from tests.e2e.lab.labs import queue
from tests.e2e.resuming.interruptions import snapshot_time

PROGRAM = """
import os, signal, sys, time

megabytes, every_s, saves, notes = *map(int, sys.argv[1:4]), open(sys.argv[4], "a", buffering=1)
signal.signal(signal.SIGCONT, lambda *_: print("held", 0, file=notes))
log = open("log", "a", buffering=1)
lost_s = 0.0
for _ in range(saves):
    due_s = time.time() + every_s
    with open("model", "wb") as model:
        model.writelines(os.urandom(1_000_000) for _ in range(megabytes))
    print("saved", time.time(), file=notes)
    lost_s -= time.time() - time.process_time()
    while (now_s := time.time()) < due_s:
        print("step", now_s, file=log)
        while time.time() < now_s + 0.1:
            pass
    lost_s += time.time() - time.process_time()
print("ended", lost_s, file=notes)
time.sleep(3600)
"""


def _stored_bytes(peer: Peer) -> int:
    total = 0
    for path in (peer.home / "blobs").rglob("*"):
        try:
            total += path.stat().st_size
        except FileNotFoundError:
            continue
    return total


def _other_cpu_s(peer: Peer) -> float:
    processes = [psutil.Process(pid.number) for pid in peer.processes()]
    return sum(
        sum(each.cpu_times()[:2]) for each in processes if "./train.py" not in each.cmdline()
    )


def _loopback_bytes() -> int:
    return psutil.net_io_counters(pernic=True)["lo"].bytes_sent


def main(words: list[str]) -> None:
    """Run the program once, and print the figures as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--every", type=int, default=300)
    parser.add_argument("--saves", type=int, default=4)
    options = parser.parse_args(words)
    size = options.megabytes * 1e6
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        (notes := Path(root, "notes")).mkdir()
        grid.options += ["--share", f"{notes}:rw"]
        desk = grid.found()
        peers = [desk, *(grid.join(desk, "--no-work") for _ in range(2))]
        (notes := notes / "notes").touch()
        numbers = map(str, (options.megabytes, options.every, options.saves))
        sent, cpu_s, began_s = _loopback_bytes(), _other_cpu_s(desk), time.time()
        job = queue(desk, "--resumable", desk.script(PROGRAM, "train.py"), *numbers, str(notes))
        safe_after_s: list[float] = []
        most_bytes = 0
        while "ended" not in (text := notes.read_text()):
            saves_s = [float(line.split()[1]) for line in text.splitlines() if "saved" in line]
            unsafe_s = saves_s[len(safe_after_s) :]
            # `snapshot_time` errs by up to two seconds, and no snapshot is taken during a save.
            if unsafe_s and snapshot_time(peers[1], job) > unsafe_s[0] - 2:
                safe_after_s.append(round(time.time() - unsafe_s[0], 1))
            most_bytes = max(most_bytes, *map(_stored_bytes, peers))
            time.sleep(1)
        elapsed_s = time.time() - began_s
        figures = {
            "safe_after_s": safe_after_s,
            "loss_percent": round(100 * float(text.split()[-1]) / elapsed_s, 1),
            "peer_cpu_percent": round(100 * (_other_cpu_s(desk) - cpu_s) / elapsed_s, 1),
            "holds": text.count("held"),
            "crossings_per_version": round((_loopback_bytes() - sent) / size / options.saves, 2),
            "most_versions_stored": round(most_bytes / size, 2),
        }
    print(json.dumps(figures))
