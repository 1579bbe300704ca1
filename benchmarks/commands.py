"""Runs one program for each of many small files, on the grid and with other tools, alternately.

All tools use all cores of this machine. The grid's time covers the whole command on running peers:
packing the inputs, the sandbox, the job's log, and the download of the outputs. HyperQueue's time
covers a job on its running server, whose tasks' output is discarded. It takes part if its Python
package is installed, and runs in a network namespace, because its server listens on all addresses.
"""

from __future__ import annotations

import argparse
import gzip
import importlib.util
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from grid.platform import capacity
from tests.e2e.grids import PROGRAM, Grid, Peer

REST_S = 0.7
"""The pause before each run, in which the peers clean up and prepare for the next job."""
HYPERQUEUE = """
import glob, sys, time
from hyperqueue import Job, LocalCluster
from hyperqueue.cluster import WorkerConfig
with LocalCluster(worker_config=WorkerConfig(int(sys.argv[1]))) as cluster:
    client, job = cluster.client(), Job()
    time.sleep(1)
    began_s = time.perf_counter()
    for name in sorted(glob.glob("*.txt")):
        job.program([*sys.argv[2:], name], stdout=None, stderr=None)
    client.wait_for_jobs([client.submit(job)])
    print(time.perf_counter() - began_s)
"""
ISOLATED = ["unshare", "--net", "--map-root-user", "sh", "-c", 'ip link set lo up; exec "$@"', "sh"]


class Workload(NamedTuple):
    """A program, its files, and the number of peers that run it."""

    program: list[str]
    files: int
    file_bytes: int
    peers: int


WORKLOADS = {
    "wc": Workload(["wc", "-w"], 3000, 10, peers=3),
    "gzip-small": Workload(["gzip", "-k"], 1000, 4_000, peers=1),
    "gzip": Workload(["gzip", "-k"], 1000, 100_000, peers=1),
}


def tools(program: list[str], names: list[str]) -> dict[str, list[str]]:
    """Return each tool's command for running `program` on the files."""
    cores, each = str(capacity.cpus()), ["--each", "*.txt", "--", *program, "{}"]
    found = {
        "xargs": ["sh", "-c", f"ls *.txt | xargs -P{cores} -n1 {' '.join(program)}"],
        "GNU parallel": ["parallel", "--jobs", cores, "--keep-order", *program, ":::", *names],
        "grid": [*PROGRAM, "submit", *each],
        "grid --in-place": [*PROGRAM, "submit", "--in-place", *each],
    }
    if importlib.util.find_spec("hyperqueue"):
        found["HyperQueue"] = [*ISOLATED, sys.executable, "-c", HYPERQUEUE, cores, *program]
    return found


def measure(
    peer: Peer, folder: Path, tool: str, command: list[str], texts: dict[str, bytes]
) -> float:
    """Return the seconds that a command takes for the texts, and check its outputs."""
    for path in folder.glob("*.gz"):
        path.unlink()
    time.sleep(REST_S)
    began_s = time.perf_counter()
    done = subprocess.run(
        command,
        env=peer.environment(),
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    took_s = time.perf_counter() - began_s
    if done.returncode:
        raise SystemExit(done.stderr.decode())
    if "gzip" in " ".join(command):
        for name, text in texts.items():
            if gzip.decompress((folder / f"{name}.gz").read_bytes()) != text:
                raise SystemExit(f"{name}.gz is wrong after {tool}")
    elif tool != "HyperQueue" and {*done.stdout.decode().split()} != {"1", *texts}:
        raise SystemExit(f"the counts of words are wrong after {tool}")
    return float(done.stdout.split()[-1]) if tool == "HyperQueue" else took_s


def compare(workload: Workload, rounds: int) -> dict[str, float]:
    """Return the median seconds of each tool."""
    rng = random.Random(0)
    texts = {
        f"{number}.txt": rng.randbytes(workload.file_bytes // 2).hex().encode()
        for number in range(workload.files)
    }
    commands = tools(workload.program, list(texts))
    seconds: dict[str, list[float]] = {tool: [] for tool in commands}
    with (
        tempfile.TemporaryDirectory() as root,
        tempfile.TemporaryDirectory() as folder,
        Grid(Path(root)) as grid,
    ):
        for name, text in texts.items():
            Path(folder, name).write_bytes(text)
        grid.options = ["--share", f"{folder}:rw"]
        slots = max(1, capacity.cpus() // workload.peers)
        peer = grid.found(slots=slots)
        for _ in range(workload.peers - 1):
            grid.join(peer, slots=slots)
        for _ in range(rounds):
            for tool, command in commands.items():
                seconds[tool].append(measure(peer, Path(folder), tool, command, texts))
    return {tool: statistics.median(times) for tool, times in seconds.items()}


def main(words: list[str]) -> None:
    """Print the median times, and their ratios to that of xargs."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks commands", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=WORKLOADS, nargs="+", default=list(WORKLOADS))
    arguments = parser.parse_args(words)
    if shutil.which("parallel") is None:
        raise SystemExit("GNU parallel is not installed: apt-get install parallel")
    for name in arguments.only:
        medians = compare(WORKLOADS[name], arguments.rounds)
        for tool, median_s in medians.items():
            ratio = median_s / medians["xargs"]
            print(f"{name:12}{tool:16}{median_s:8.2f} s {ratio:6.2f}", flush=True)
