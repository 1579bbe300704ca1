"""Measures how soon the first task of a job with much input begins, on one running peer.

Each round writes a folder of new files, and times three things: copying the folder with `cp` and
hashing the copy, a job that reads the folder, and the same job after one file has changed.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from blake3 import blake3

from tests.e2e.grids import PROGRAM, Grid, Peer

JOB = """
import pathlib, time
import grid
def work(path):
    return time.time(), len(path.read_bytes())
print(min(grid.map(work, sorted(pathlib.Path("scans").iterdir())))[0])
"""
REST_S = 5.0
"""The pause before each measurement, in which the peer finishes its work for the last job."""


def rest() -> float:
    """Wait until the disk and the peer are idle, and return the time."""
    time.sleep(REST_S)
    os.sync()
    return time.time()


def copy_and_hash_s(folder: Path) -> float:
    """Return the seconds that it takes to copy the folder and to hash its files."""
    copy, began_s = folder.with_name("copy"), rest()
    subprocess.run(["cp", "-R", folder, copy], check=True)
    for path in copy.iterdir():
        with path.open("rb", buffering=0) as file:
            hashlib.file_digest(file, blake3)  # type: ignore[arg-type]
    took_s = time.time() - began_s
    shutil.rmtree(copy)
    return took_s


def first_task_s(peer: Peer) -> float:
    """Return the seconds from the start of `grid submit` to the start of its first task."""
    command, began_s = [*PROGRAM, "submit", "--file", "scans", "job.py"], rest()
    output = subprocess.check_output(
        command, env=peer.environment(), cwd=peer.folder, stdin=subprocess.DEVNULL
    )
    return float(output) - began_s


def main() -> None:
    """Print the median times, and the median ratio within a round."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.inputs", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--files", type=int, default=500)
    parser.add_argument("--kilobytes", type=int, default=2000, help="the size of each file")
    arguments = parser.parse_args()
    rounds = []
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        peer = grid.found(slots=2)
        (peer.folder / "job.py").write_text(JOB)
        (scans := peer.folder / "scans").mkdir()
        for _ in range(arguments.rounds):
            for number in range(arguments.files):
                (scans / f"{number}.bin").write_bytes(os.urandom(arguments.kilobytes * 1000))
            base_s, first_s = copy_and_hash_s(scans), first_task_s(peer)
            (scans / "0.bin").write_bytes(os.urandom(arguments.kilobytes * 1000))
            rounds.append((base_s, first_s, first_s / base_s, first_task_s(peer)))
    print("| Copy and hash | First task | Ratio | First task of the second run |")
    print("| --- " * 4 + "|")
    medians = map(statistics.median, zip(*rounds, strict=True))
    print("| {:.2f} s | {:.2f} s | {:.2f} | {:.2f} s |".format(*medians))


if __name__ == "__main__":
    main()
