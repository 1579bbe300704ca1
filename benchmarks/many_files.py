"""Benchmarks a data set of very many small files in grid://, with four real peers on this machine.

The benchmark stores the files, stores them again after a few changes, lists them, reads them in
tasks, kills a holder, restarts all peers, and then downloads and removes the files. For each step,
it prints the time, the processor time, and the peak memory of the largest peer. It exits with
status 1 if a result is wrong or a peer has used 200 MB.

Two million files need about 25 GB of disk and two million free inodes.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from benchmarks.files import GRID, grid, repaired, require, whole

MEMORY_MB_MAX = 200
PEERS = 4
SCRIPT = """
import sys, grid

def check(files):
    return sum(file.read_bytes().startswith(file.name.encode()) for file in files)

files = grid.files("grid://data")
chosen = files[:: int(sys.argv[1])]
good = sum(grid.map(check, [chosen[at : at + 500] for at in range(0, len(chosen), 500)]))
print(len(files), len(chosen) - good)
"""


class Peers:
    """The running peers, by number. Commands use the first."""

    def __init__(self, root: Path, stack: contextlib.ExitStack) -> None:
        self.root, self.stack = root, stack
        self.running: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, number: int, *words: str) -> str:
        """Start a peer, and return its invite."""
        process = subprocess.Popen(
            [*GRID, "join", "--json", *words],
            stdout=subprocess.PIPE,
            env=os.environ | {"GRID_HOME": str(self.root / f"peer{number}")},
        )
        self.running[number] = self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return json.loads(process.stdout.readline()).get("invite")

    def kill(self, number: int) -> None:
        process = self.running.pop(number)
        process.kill()
        process.wait()

    def processor_s(self) -> dict[int, float]:
        pids = [process.pid for process in self.running.values()]
        return {pid: sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids}

    @contextlib.contextmanager
    def step(self, what: str) -> Iterator[None]:
        began_s, before, commands_s = time.monotonic(), self.processor_s(), os.times()[2:4]
        yield
        used = {pid: used_s - before.get(pid, 0) for pid, used_s in self.processor_s().items()}
        statuses = [Path(f"/proc/{pid}/status").read_text() for pid in used]
        peak_mb = max(int(re.search(r"VmHWM:\s*(\d+)", each)[1]) for each in statuses) / 1000
        print(
            f"{what:40} {time.monotonic() - began_s:7.1f} s, peers {sum(used.values()):6.1f} s, "
            f"ended processes {sum(os.times()[2:4]) - sum(commands_s):6.1f} s, {peak_mb:4.0f} MB",
            flush=True,
        )
        require(peak_mb < MEMORY_MB_MAX, f"a peer used {peak_mb:.0f} MB")


def name(number: int) -> str:
    return f"n{number // 1000:05}/{number:08}.jpg"


def content(number: int, changed: bool) -> bytes:
    return f"{number:08}.jpg".encode() + b"xy"[changed : changed + 1] * (100 + number * 7919 % 500)


def write(folder: Path, numbers: range, changed: bool = False) -> None:
    for number in numbers:
        (path := folder / name(number)).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content(number, changed))


def stored_bytes() -> int:
    return sum(peer["used_bytes"] for peer in grid("fsck")["peers"])


def run(root: Path, options: argparse.Namespace, stack: contextlib.ExitStack) -> None:
    os.environ |= {"GRID_HOME": str(root / "peer0"), "XDG_CACHE_HOME": str(root / "cache")}
    peers, data, count = Peers(root, stack), root / "data", options.files
    invite = peers.start(0, "--listen", "127.0.0.1:0")
    for number in range(1, PEERS):
        invite = peers.start(number, "--listen", "127.0.0.1:0", invite)
    write(data, range(count))
    with peers.step(f"put {count:,} files"):
        copies = grid("put", str(data), "grid://")["copies"]
    require(copies == 3, f"{copies} copies: {grid('fsck')}")
    write(data, changes := range(0, count, 1000), changed=True)
    before = stored_bytes()
    with peers.step(f"put them again, {len(changes):,} changed"):
        require(grid("put", str(data), "grid://")["files"] == count, "the second put")
    print(f"    the copies grew from {before:,} to {stored_bytes():,} bytes")
    shutil.rmtree(data)
    with peers.step("list the folders"):
        require(len(grid("ls", "grid://data")["files"]) == len(changes), "the folders")
    with peers.step("list all files"):
        listing = subprocess.check_output([*GRID, "ls", "-r", "grid://data"])
        require(listing.count(b"\n") == count, "the listing")
    (script := root / "job" / "job.py").parent.mkdir()
    script.write_text(SCRIPT)
    with peers.step(f"read one in {options.stride} in tasks"):
        command = [*GRID, "submit", script.name, str(options.stride)]
        said = subprocess.check_output(command, cwd=script.parent)
        require(said.split() == [b"%d" % count, b"0"], f"the job said {said!r}")
    peers.kill(PEERS - 1)
    with peers.step("one peer killed: repair"):
        repaired(lambda: whole([]), "    all files have three copies again")
    for number in list(peers.running):
        peers.kill(number)
    with peers.step("restart"):
        for number in range(PEERS - 1):
            peers.start(number)
        repaired(lambda: whole([]) and grid("fsck")["files"] == count, "    all files are there")
    with peers.step("get"):
        grid("get", "grid://data", str(data))
    for number in range(count):
        require((data / name(number)).read_bytes() == content(number, number in changes), number)
    with peers.step("rename and remove"):
        require(grid("mv", "grid://data", "grid://old")["files"] == count, "the rename")
        require(grid("rm", "-r", "grid://old")["files"] == count, "the removal")


def main(words: list[str]) -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks many-files", description=__doc__)
    parser.add_argument("--files", type=int, default=2_000_000)
    parser.add_argument("--stride", type=int, default=10, help="tasks read every n-th file")
    options = parser.parse_args(words)
    with tempfile.TemporaryDirectory(prefix="grid-files-") as root, contextlib.ExitStack() as stack:
        run(Path(root), options, stack)
