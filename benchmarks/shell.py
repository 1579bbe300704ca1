"""Measures `grid shell` and `grid forward` between two real peers on loopback.

1. The time from a key to its echo, beside that of ssh. This needs `sshd` on PATH, which is started
   with keys of its own on a free port of 127.0.0.1.
2. The speed of a forwarded port, beside that of a file in `grid://` from the same peer.
3. The growth of every process, while a command wants to print 1 GB to a reader that has stalled.
4. The throughput of maps in a shell, beside that of `grid.connect()` on the shell's machine. Two
   more peers help.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import psutil

from tests.cli.watching.terminal_window import Window
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.shells.desks import WAITS, Shell, desk_in, piped, running
from tests.e2e.shells.test_ports import free_port, local_port
from tests.program import PROGRAM

MB = 1_000_000
SENDS = """
import socket, threading

def serve(listener):
    while True:
        with listener.accept()[0] as connection:
            for _ in range({megabytes}):
                connection.sendall(bytes(1_000_000))

threading.Thread(target=serve, args=[socket.create_server(("127.0.0.1", {port}))], daemon=True).start()
"""
ECHOES = "echo ready; exec cat"
KEYS = 500
STALL_S = 10.0


def echo_ms(window: Window) -> tuple[float, float]:
    """Return the median and the 99th percentile of the time from a key to its echo."""
    window.see("^ready")
    times = []
    for _ in range(KEYS):
        time.sleep(0.01)
        began_s = time.perf_counter()
        window.press("x")
        assert window.receive(10) == b"x"
        times.append(1000 * (time.perf_counter() - began_s))
    return statistics.median(times), statistics.quantiles(times, n=100)[98]


@contextlib.contextmanager
def ssh_command(sshd: str, folder: Path) -> Iterator[list[str]]:
    """Start a server, and yield the command that logs in to it."""
    key, port = str(folder / "key"), free_port()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    settings = (
        f"ListenAddress=127.0.0.1:{port} AuthorizedKeysFile={key}.pub StrictModes=no PidFile=none"
    )
    options = [f"-o{each}" for each in settings.split()]
    # Debian's sshd needs this empty folder if root starts it, and only its service creates that.
    with contextlib.suppress(OSError):
        os.makedirs("/run/sshd", 0o755, exist_ok=True)
    with subprocess.Popen([sshd, "-D", "-f", os.devnull, "-h", key, *options]) as server:
        try:
            trusting = ["-oStrictHostKeyChecking=no", f"-oUserKnownHostsFile={os.devnull}"]
            ssh = ["ssh", "-qF", os.devnull, "-i", key, "-p", str(port), *trusting, "127.0.0.1"]
            until(lambda: not subprocess.call([*ssh, "true"]), "sshd listens", 10)
            yield ssh
        finally:
            server.terminate()


def port_mb_per_s(port: int) -> float:
    began_s, size = time.perf_counter(), 0
    with socket.create_connection(("127.0.0.1", port)) as connection:
        while data := connection.recv(1 << 20):
            size += len(data)
    return size / MB / (time.perf_counter() - began_s)


def blob_mb_per_s(laptop: Peer, station: Peer, megabytes: int) -> float:
    """Return the speed of `grid cat` for a new file, from its first byte to its last."""
    (station.folder / "blob").write_bytes(os.urandom(megabytes * MB))
    assert station("put", "blob", "grid://blob").status == 0
    command = [*PROGRAM, "cat", "grid://blob"]
    with subprocess.Popen(command, env=laptop.environment(), stdout=subprocess.PIPE) as cat:
        assert cat.stdout is not None
        cat.stdout.read(1)
        began_s = time.perf_counter()
        while os.read(cat.stdout.fileno(), 1 << 20):
            pass
    return megabytes / (time.perf_counter() - began_s)


def growth_mb(laptop: Peer, station: Peer, job: str) -> dict[str, float]:
    """Return by how much each process has grown at the end of a stall, and while it catches up."""
    script = "echo ready; read go; head -c 1000000000 /dev/zero"
    command = [*PROGRAM, "shell", job, "--", "sh", "-c", script]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=laptop.environment(), stdin=pipe, stdout=pipe) as shell:
        assert shell.stdout is not None
        assert shell.stdin is not None
        shell.stdout.readline()
        groups = {
            "the command line": [shell.pid],
            "its peer": [laptop.processes()[0].number],
            "the host's peer": [station.processes()[0].number],
            "a process of the job": [pid.number for pid in station.processes()[1:]],
        }
        before = {pid: psutil.Process(pid).memory_info().rss for pid in chain(*groups.values())}
        growth = dict.fromkeys(groups, 0.0)
        shell.stdin.close()
        time.sleep(STALL_S)
        for _ in range(9):
            for name, pids in groups.items():
                sizes = (psutil.Process(pid).memory_info().rss - before[pid] for pid in pids)
                growth[name] = max(growth[name], max(sizes) / MB)
            assert len(shell.stdout.read(100 * MB)) == 100 * MB
        assert len(shell.stdout.read()) == 100 * MB
    return growth


MAPS = """
import os, time, grid

def nap(seconds):
    time.sleep(seconds)
    return grid.context().peer, os.getpid()

grid.connect()
# Wait until each of the 12 slots has a worker.
while len(set(grid.map(nap, [0.2] * 60))) < 12:
    pass
for function, items in (nap, [1.0] * 60), (nap, [0.1] * 600), (nap, [0.01] * 6000), (abs, range(10**6)):
    began_s = time.perf_counter()
    assert len(list(grid.map(function, items))) == len(items)
    print(f"{len(items):,} calls of {function.__name__}:", len(items) / (time.perf_counter() - began_s))
"""


def compare_maps() -> None:
    """Print the calls per second in a shell with two cores, and after `grid.connect()`."""
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        _, laptop, station = desk_in(grid, "--tag", "host")
        # A connected process brings all its packages, and the helpers must build PySpark.
        for _ in range(2):
            grid.join(station, "--allow-network", slots=4)
        script = laptop.script(MAPS)
        in_shell = piped(laptop, "--tag", "host", "--cpus", "2", "--", "python", script).stdout
        connected = subprocess.check_output(
            [sys.executable, "-c", MAPS], cwd=station.folder, env=station.environment()
        )
    for ours, theirs in zip(in_shell.splitlines(), connected.splitlines(), strict=True):
        (name, rate), (_, other_rate) = ours.decode().split(":"), theirs.split(b":")
        ratio = float(rate) / float(other_rate)
        print(f"{name}: {float(rate):,.1f} a second in a shell, {ratio:.2f} of grid.connect()")


def main(words: list[str]) -> None:
    """Print the measurements."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks shell", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--only-maps", action="store_true")
    arguments = parser.parse_args(words)
    compare_maps()
    if arguments.only_maps:
        return
    megabytes = arguments.megabytes
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        _, laptop, station = desk_in(grid)
        assert laptop("set", "--storage", "0").status == 0
        port = free_port()
        job = running(laptop, text=SENDS.format(megabytes=megabytes, port=port) + WAITS)
        with Shell(laptop, "shell", job, "--", "sh", "-c", ECHOES) as shell:
            print("echo in grid shell: {:.2f} ms, 99 % within {:.2f} ms".format(*echo_ms(shell)))
        if sshd := shutil.which("sshd"):
            with ssh_command(sshd, Path(root)) as ssh, Window([*ssh, "-t", ECHOES]) as window:
                print("echo in ssh: {:.2f} ms, 99 % within {:.2f} ms".format(*echo_ms(window)))
        else:
            print("echo in ssh: not measured, because sshd is not on PATH")

        local = local_port(laptop.begin("forward", job, f"0:{port}"))
        pairs = [
            (port_mb_per_s(local), blob_mb_per_s(laptop, station, megabytes)) for _ in range(3)
        ]
        forwarded, blob = map(statistics.median, zip(*pairs, strict=True))
        print(
            f"a port: {forwarded:.0f} MB/s, a blob: {blob:.0f} MB/s, ratio {forwarded / blob:.2f}"
        )

        for name, size in growth_mb(laptop, station, job).items():
            print(f"growth of {name} with a stalled reader: {size:.1f} MB")
        piped(laptop, job, "--", "touch", "stop")
