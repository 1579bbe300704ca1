"""Times jobs on typical networks, and compares the times with those of a single machine.

    python -m benchmarks networks [--only ROW …] [--links lan wifi home] [--rivals dask ray]
                                  [--runs N] [--json FILE]

The grid has four peers (daemons) with four task slots each, behind emulated network links. Each job
is one row of the printed table.

The benchmark needs root, `ip` and `tc` (Debian: iproute2), and `vde_switch` and `wirefilter` (vde2,
vde-wirefilter). The last two delay and drop packets even if the kernel can't. Each peer has its own
network namespace, and no traffic leaves those namespaces.

The table shows the time that `grid submit network_jobs.py` takes, and its ratio to the time of the
same command on a single machine. The target is a ratio of at most 1.1. If Dask and Ray are
installed (`uv sync --extra bench`), they run the same jobs on the LAN. Their times also cover the
whole script.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks import network_jobs, network_rivals
from benchmarks.network_jobs import PEERS, ROWS, SLOTS

JOB_S = 600.0
DROP_S = 1.0
BETWEEN_DROPS_S = 2.3
MB = 1_000_000
BYTES = {"both_ways": MB, "file": 100 * MB, "results": 10 * MB}


# ---- the links ----


class Line(NamedTuple):
    """The properties of the link between one machine and the switch.

    A round trip between two machines crosses a link four times, so it takes four times `delay_ms`.
    """

    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    lost_percent: float = 0.0
    up_mbit: int = 1000
    down_mbit: int = 1000


LINKS = {
    "lan": Line(),
    # A round trip crosses a link four times, so about 2 % of round trips lose a packet.
    "wifi": Line(2.0, 0.5, 0.5, 40, 40),
    "home": Line(13.5, 1.0, 0.0, 10, 50),
}
HOME_FILE_BYTES = 20 * MB


def shell(*words: str) -> None:
    """Run a command. Raises CalledProcessError."""
    subprocess.run(words, check=True, capture_output=True, text=True)


class Network:
    """Emulated machines that are connected to one switch by links of the same kind.

    Each machine has its own network namespace, and an address that is derived from its number.
    """

    def __init__(self, line: Line, machines: int, folder: Path) -> None:
        self._tag = f"grid-{os.getpid()}"
        self._hub = f"{self._tag}-hub"
        self._machines = machines
        self._line = line
        self._folder = folder
        self._processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Network:
        shell("ip", "netns", "add", self._hub)
        self._in_hub("link", "add", "hub", "type", "bridge")
        self._in_hub("link", "set", "hub", "up")
        for i in range(self._machines):
            self._lay(i)
        return self

    def __exit__(self, *error: object) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        for name in (self._hub, *map(self.name, range(self._machines))):
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)

    def name(self, i: int) -> str:
        """Return a machine's namespace."""
        return f"{self._tag}-{i}"

    def address(self, i: int) -> str:
        """Return a machine's address."""
        return f"10.143.9.{i + 1}"

    def received(self, i: int) -> int:
        """Return the bytes that a machine has received."""
        words = [
            "ip",
            "netns",
            "exec",
            self.name(i),
            "cat",
            "/sys/class/net/eth0/statistics/rx_bytes",
        ]
        return int(subprocess.run(words, check=True, capture_output=True, text=True).stdout)

    @contextlib.contextmanager
    def roaming(self, i: int) -> Iterator[None]:
        """During the block, repeatedly drop all packets of machine `i` for DROP_S seconds."""
        over = threading.Event()

        def roam() -> None:
            while not over.wait(BETWEEN_DROPS_S):
                # disabled
                self._in_hub("link", "set", f"port{i}", "type", "bridge_slave", "state", "0")
                time.sleep(DROP_S)
                # forwarding
                self._in_hub("link", "set", f"port{i}", "type", "bridge_slave", "state", "3")

        thread = threading.Thread(target=roam)
        thread.start()
        try:
            yield
        finally:
            over.set()
            thread.join()

    def _in_hub(self, *words: str) -> None:
        shell("ip", "-n", self._hub, *words)

    def _lay(self, i: int) -> None:
        name, line = self.name(i), self._line
        shell("ip", "netns", "add", name)
        shell(
            "ip",
            "-n",
            name,
            "link",
            "add",
            "eth0",
            "type",
            "veth",
            "peer",
            "name",
            f"port{i}",
            "netns",
            self._hub,
        )
        shell("ip", "-n", name, "addr", "add", f"{self.address(i)}/24", "dev", "eth0")
        for interface in ("lo", "eth0"):
            shell("ip", "-n", name, "link", "set", interface, "up")
        self._in_hub("link", "set", f"port{i}", "up")
        if line.delay_ms:
            self._delay(i)
        else:
            self._in_hub("link", "set", f"port{i}", "master", "hub")
        for where, interface, rate in (
            (name, "eth0", line.up_mbit),
            (self._hub, f"port{i}", line.down_mbit),
        ):
            bucket = (
                "rate",
                f"{rate}mbit",
                "burst",
                "128kb" if rate > 100 else "32kb",
                "latency",
                "60ms",
            )
            shell("tc", "-n", where, "qdisc", "add", "dev", interface, "root", "tbf", *bucket)

    def _delay(self, i: int) -> None:
        """Connect the machine to the hub through a virtual cable that delays and drops packets."""
        ends = (f"near{i}", f"far{i}")
        for end, bridge in zip(ends, (f"cable{i}", "hub"), strict=True):
            if bridge != "hub":
                self._in_hub("link", "add", bridge, "type", "bridge")
                self._in_hub("link", "set", bridge, "up")
            self._in_hub("tuntap", "add", end, "mode", "tap")
            self._in_hub("link", "set", end, "master", bridge, "up")
        self._in_hub("link", "set", f"port{i}", "master", f"cable{i}")
        switch, line = self._folder / f"switch{i}", self._line
        inside = ["ip", "netns", "exec", self._hub]
        self._start([*inside, "vde_switch", "--hub", "--tap", ends[0], "--sock", str(switch)])
        while not (switch / "ctl").exists():
            time.sleep(0.05)
        words = [
            "wirefilter",
            "-v",
            f"{switch}:tap://{ends[1]}",
            "-d",
            f"{line.delay_ms}+{line.jitter_ms}",
        ]
        self._start(
            [*inside, *words, *(["-l", str(line.lost_percent)] if line.lost_percent else [])]
        )

    def _start(self, words: list[str]) -> None:
        """Run a program that ends when its stdin does."""
        quiet = subprocess.DEVNULL
        self._processes.append(
            subprocess.Popen(words, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet)
        )


# ---- the program ----


def seconds(row: str, size: int, first: Any) -> float:
    """Submit one row's job, and return its duration in seconds."""
    options = []
    if row == "file":
        # The content is new in each run, because the peers would otherwise have it cached.
        (first.folder / "input.bin").write_bytes(os.urandom(size))
        options = ["--file", "input.bin"]
    script = shutil.copy(network_jobs.__file__, first.folder)
    began_s = time.time()
    done = first("submit", *options, script, row, str(size), within_s=JOB_S)
    took_s = time.time() - began_s
    if done.status:
        raise SystemExit(f"{row} failed: {done.err[-2000:]}")
    if row == "reach":
        found = json.loads(done.out)
        return float(found["at_s"]) - began_s if found["peers"] > 1 else float("nan")
    return took_s


def measured(
    link: str, machines: int, rows: Sequence[str], runs: int
) -> Iterator[tuple[str, int, float, str]]:
    """Yield each row's name, its input size, its median time in seconds, and a summary of how many
    tasks each peer did in the last run.
    """
    grids: Any = importlib.import_module("tests.e2e.grids")
    with (
        tempfile.TemporaryDirectory() as folder,
        Network(LINKS[link], machines, Path(folder)) as network,
        grids.Grid(Path(folder)) as grid,
    ):
        peers = []
        for i in range(machines):
            grid.wrapper = ["ip", "netns", "exec", network.name(i)]
            invite = [peers[0].invite] if peers else []
            peers.append(grid.home().start(*invite, slots=SLOTS, listen=f"{network.address(i)}:0"))
        grids.until(
            lambda: all(len(peer.status()["peers"]) == machines for peer in peers),
            "all peers know each other",
        )
        for row in rows:
            size = HOME_FILE_BYTES if (link, row) == ("home", "file") else BYTES.get(row, 0)
            with network.roaming(0) if row == "roaming" else contextlib.nullcontext():
                took_s = median(seconds(row, size, peers[0]) for _ in range(runs))
            job = peers[0].show("last")
            tasks = " ".join(str(job["peers"].get(peer.id, {}).get("done", 0)) for peer in peers)
            yield row, size, took_s, f"{tasks}; leaders: {job['epoch']}"


def of_rival(engine: str, rows: Sequence[str], runs: int) -> Iterator[tuple[str, float]]:
    """Yield each row's seconds with Dask or Ray on the LAN. Raises CalledProcessError."""
    grids: Any = importlib.import_module("tests.e2e.grids")
    with (
        tempfile.TemporaryDirectory() as name,
        Network(LINKS["lan"], PEERS, folder := Path(name)) as network,
        # The reaper ends the processes together with all their descendants.
        grids.Grid(folder) as reaper,
    ):
        head, work = network.address(0), folder / "work"
        work.mkdir()
        variables = os.environ | {
            "PYTHONPATH": str(Path(__file__).parents[1]),
            "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
        }
        for i in range(PEERS):
            # Ray stores fetched data at the same path on every machine, so each emulated machine
            # needs its own folder mounted at that path.
            (own := folder / f"disk{i}").mkdir()
            mount = ["sh", "-c", f'mount --bind {own} {folder / "disk0"} && exec "$@"', "sh"]
            variables["RAY_TMPDIR"] = str(folder / "disk0")
            for words in network_rivals.daemons(engine, head, network.address(i), own):
                command = ["ip", "netns", "exec", network.name(i), *mount, *words]
                reaper.processes.append(
                    grids.Command(command, variables, folder, "", folder / f"{i}.log")
                )

        def once(row: str) -> float:
            if row == "file":
                (work / "input.bin").write_bytes(os.urandom(BYTES[row]))
            words = [
                "ip",
                "netns",
                "exec",
                network.name(0),
                sys.executable,
                "-m",
                network_rivals.__name__,
            ]
            words += [engine, head, row, str(BYTES.get(row, 0))]
            began_s = time.time()
            subprocess.run(
                words, check=True, capture_output=True, cwd=work, env=variables, timeout=JOB_S
            )
            return time.time() - began_s

        # This waits until the cluster is up.
        once("reach")
        for row in rows:
            yield row, median(once(row) for _ in range(runs))


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks networks", description=__doc__, formatter_class=form
    )
    parser.add_argument("--only", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--links", nargs="+", choices=list(LINKS), default=list(LINKS))
    installed = [
        engine
        for engine, module in network_rivals.ENGINES.items()
        if importlib.util.find_spec(module)
    ]
    parser.add_argument("--rivals", nargs="*", choices=installed, default=installed)
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args(arguments)
    if sys.platform != "linux" or os.geteuid() != 0:
        raise SystemExit("error: this needs Linux and root, since it makes network namespaces")
    needed = ("ip", "tc", *(("vde_switch", "wirefilter") if options.links != ["lan"] else ()))
    if missing := [program for program in needed if shutil.which(program) is None]:
        raise SystemExit(
            f"error: this needs {', '.join(missing)}: apt install iproute2 vde2 vde-wirefilter"
        )
    print(
        f"{'row':12}{'links':8}{'seconds':>9}{'alone':>9}{'ratio':>8}   tasks by peer", flush=True
    )
    found = []
    lone = [row for row in options.only if row not in ("reach", "roaming")]
    alone = {row: took_s for row, _, took_s, _ in measured("lan", 1, lone, options.runs)}
    for link in options.links:
        # The "file" row has a smaller input on the home link.
        own = [row for row in lone if (link, row) == ("home", "file")]
        here = alone | {
            row: took_s
            for row, _, took_s, _ in (measured(link, 1, own, options.runs) if own else ())
        }
        for row, size, took_s, tasks in measured(link, PEERS, options.only, options.runs):
            alone_s = here.get(row, math.nan)
            print(
                f"{row:12}{link:8}{took_s:9.1f}{alone_s:9.1f}{took_s / alone_s:8.2f}   {tasks}",
                flush=True,
            )
            found.append(
                {"row": row, "links": link, "bytes": size, "seconds": took_s, "alone_s": alone_s}
            )
    for engine in options.rivals if "lan" in options.links and lone else ():
        for row, took_s in of_rival(engine, lone, options.runs):
            ours = next(each for each in found if (each["row"], each["links"]) == (row, "lan"))
            ours[f"{engine}_s"] = took_s
            ratio = ours["seconds"] / took_s
            print(
                f"{row:12}{'lan':8}{took_s:9.1f}   with {engine}: the grid takes {ratio:.2f} of that",
                flush=True,
            )
    if options.json is not None:
        options.json.write_text(
            json.dumps({"schema": 1, "peers": PEERS, "slots": SLOTS, "rows": found}) + "\n"
        )
