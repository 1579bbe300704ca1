"""Runs gzip on many small files with `grid submit --each` and with GNU parallel, alternately.

Both use all cores of this machine, and keep the output in order. The grid's time covers the whole
command on a running peer: packing the inputs, the sandbox, the job's log, and the download of the
outputs.
"""

from __future__ import annotations

import argparse
import gzip
import random
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from grid.platform import capacity
from tests.e2e.grids import PROGRAM, Grid, Peer

REST_S = 0.7
"""The pause before each run, in which the peer cleans up and prepares for the next job."""


def measure(peer: Peer, command: list[str], texts: dict[str, bytes]) -> float:
    """Return the seconds that a command takes to compress the texts, and check its outputs."""
    for path in peer.folder.glob("*.gz"):
        path.unlink()
    time.sleep(REST_S)
    began_s = time.perf_counter()
    done = subprocess.run(
        command,
        env=peer.environment(),
        cwd=peer.folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    took_s = time.perf_counter() - began_s
    if done.returncode:
        raise SystemExit(done.stderr.decode())
    for name, text in texts.items():
        if gzip.decompress((peer.folder / f"{name}.gz").read_bytes()) != text:
            raise SystemExit(f"{name}.gz is wrong after {command[:4]}")
    return took_s


def main(words: list[str]) -> None:
    """Print the median times and their ratio."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks commands", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--files", type=int, default=1000)
    parser.add_argument(
        "--kilobytes", type=int, nargs="+", default=[4, 100], help="the sizes of the files"
    )
    arguments = parser.parse_args(words)
    if shutil.which("parallel") is None:
        raise SystemExit("GNU parallel is not installed: apt-get install parallel")
    cores, rng = capacity.cpus(), random.Random(0)
    names = [f"text {number}.txt" for number in range(arguments.files)]
    commands = (
        ["parallel", "--jobs", str(cores), "--keep-order", "gzip", "-k", "{}", ":::", *names],
        [*PROGRAM, "submit", "--each", "*.txt", "--", "gzip", "-k", "{}"],
    )
    print(f"| gzip on {cores} cores | GNU parallel | grid submit | ratio |\n" + "| --- " * 4 + "|")
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        peer = grid.found(slots=cores)
        for kilobytes in arguments.kilobytes:
            texts = {name: rng.randbytes(kilobytes * 500).hex().encode() for name in names}
            for name, text in texts.items():
                (peer.folder / name).write_bytes(text)
            rounds = [
                [measure(peer, command, texts) for command in commands]
                for _ in range(arguments.rounds)
            ]
            theirs_s, ours_s = map(statistics.median, zip(*rounds, strict=True))
            print(
                f"| {len(names):,} files of {kilobytes} kB | {theirs_s:.2f} s | {ours_s:.2f} s "
                f"| {ours_s / theirs_s:.2f} |",
                flush=True,
            )
