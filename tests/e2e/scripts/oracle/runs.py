"""Runs programs as one script: serially, with `python job.py`, or as a job on two peers.

The commands come from an installation's `bin` folder, so that any release can be tried. The peers
therefore run with the timeouts that users have. Those can only cause a task to run twice, which
changes nothing that is compared.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests import PATIENCE_S
from tests.e2e.grids import tree
from tests.e2e.scripts.oracle.library_types import PICKLED_ITERTOOLS
from tests.e2e.scripts.oracle.programs import PEERS, Program, write
from tests.e2e.scripts.oracle.python_315 import PYTHON_315
from tests.e2e.scripts.oracle.tables import LOADED
from tests.program import DROPPED_PREFIXES, until

MODES = "python", "peers"
CURRENT = Path(sys.executable).parent
"""The `bin` folder of the installation that runs the oracle."""
MESSAGE = re.compile(r"(?:\bgrid: |\w*Warning: |^warning: |^error: |^[\w.]*GridError: ).*", re.M)
"""Matches what the grid says on stderr. A traceback's source lines don't count as naming a
variable.
"""


@dataclass(frozen=True)
class Run:
    """What a script has printed."""

    status: int
    out: str
    err: str

    @property
    def results(self) -> dict[str, str]:
        """The text of each column by "label.number", and of each call's error by its label."""
        return dict(re.findall(r"^@(\S+) (.*)$", self.out, re.M))

    @property
    def messages(self) -> list[str]:
        return MESSAGE.findall(self.err)

    def loads(self, program: Program) -> set[str]:
        """Return what the program's modules have loaded on demand, in any process."""
        return set(re.findall(rf"{LOADED} (p{program.seed}_.*)", self.err))


def run_serially(programs: Sequence[Program], forks: bool = False) -> Run:
    """Run programs with a plain call in place of each task. `forks` discards its side effects."""
    with tempfile.TemporaryDirectory(prefix="oracle-") as name:
        write(programs, Path(name))
        shutil.copy(Path(__file__).with_name("serial_grid.py"), Path(name, "grid.py"))
        # Without `site`, no start-up hook of the real package runs.
        environment = {"PYTHONPATH": sysconfig.get_path("platlib"), "OPENBLAS_NUM_THREADS": "1"}
        if forks:
            environment["FORKS"] = "1"
        return _run([sys.executable, "-BS", "job.py"], Path(name), environment)


def is_available(need: str) -> bool:
    """Return True if this environment has one of the `needs` of a program or a kind."""
    if need == PICKLED_ITERTOOLS:
        return sys.version_info < (3, 14)
    if need == PYTHON_315:
        return sys.version_info >= (3, 15)
    return not need or importlib.util.find_spec(need) is not None


class Installation:
    """An installed release. It starts its two peers when a job first needs them."""

    def __init__(self, programs_folder: Path, folder: Path) -> None:
        self.bin = programs_folder
        self.job_count = 0
        self._folder = folder
        self._peers: list[subprocess.Popen[bytes]] = []
        self._lock = threading.Lock()

    def run(self, programs: Sequence[Program], mode: str) -> Run:
        """Run programs as one script, in one of the `MODES`."""
        on_peers = mode == "peers"
        with self._lock:
            self.job_count += 1
            folder = self._folder / f"job{self.job_count}"
            if on_peers and not self._peers:
                self.start_peers()
        write(programs, folder, on_peers)
        try:
            if on_peers:
                # The timeout only ends a hang, which then counts as a failed job.
                timeout = f"{PATIENCE_S - 30:.0f}s"
                return self.grid("submit", "--timeout", timeout, "job.py", folder=folder)
            return _run([str(self.bin / "python"), "job.py"], folder, self._environment("local"))
        finally:
            shutil.rmtree(folder)

    def tasks_by_peer(self) -> list[int]:
        """Return how many tasks of the last job on the peers each of them has run."""
        peers = json.loads(self.grid("show", "last", "--json").out)["peers"]
        return [peer["done"] for peer in peers.values()]

    def close(self) -> None:
        """Kill the peers with all their children."""
        for peer in self._peers:
            _kill(peer)

    def _environment(self, home: str) -> dict[str, str]:
        kept = {
            name: value
            for name, value in os.environ.items()
            if name == "GRID_SANDBOX" or not name.startswith((*DROPPED_PREFIXES, "VIRTUAL_ENV"))
        }
        return kept | {
            "PATH": f"{self.bin}{os.pathsep}{os.environ['PATH']}",
            "GRID_HOME": str(self._folder / home),
            "GRID_SLOTS": "2",
            "NO_COLOR": "1",
        }

    def grid(self, *words: str, folder: Path | None = None) -> Run:
        """Run a command on the first peer's machine."""
        command = [str(self.bin / "grid"), *words]
        return _run(command, folder or self._folder, self._environment(PEERS[0]))

    def start_peers(self) -> None:
        """Start both peers, and wait until they see each other."""
        self._start_peer(PEERS[0])
        self._start_peer(PEERS[1], json.loads(self.grid("invite", "--json").out)["invite"])
        until(
            lambda: len(json.loads(self.grid("status", "--json").out)["peers"]) == 2,
            "the peers see each other",
        )

    def _start_peer(self, name: str, *invite: str) -> None:
        command = [str(self.bin / "grid"), "join", *invite, "--json", "--name", name, "--tag", name]
        command += ["--slots", "2", "--listen", "127.0.0.1:0", "--no-discovery", "--trust", "all"]
        log = self._folder / f"{name}.log"
        with log.open("wb") as file:
            peer = subprocess.Popen(
                command,
                cwd=self._folder,
                env=self._environment(name),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        self._peers.append(peer)
        until(lambda: '"ready"' in log.read_text() or peer.poll() is not None, f"{name} starts")
        assert peer.poll() is None, log.read_text()


@contextlib.contextmanager
def installed(programs_folder: Path) -> Iterator[Installation]:
    """Yield the installation with this `bin` folder. Afterwards, remove its peers and files."""
    with (
        tempfile.TemporaryDirectory(prefix="oracle-", ignore_cleanup_errors=True) as folder,
        contextlib.closing(Installation(programs_folder.absolute(), Path(folder))) as installation,
    ):
        yield installation


def _run(command: list[str], folder: Path, environment: dict[str, str]) -> Run:
    """Run a command to its end. One that hangs is killed, which shows in its status."""
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile("a+b") as err:
        process = subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=out, stderr=err
        )
        try:
            process.wait(PATIENCE_S)
        except subprocess.TimeoutExpired:
            _kill(process)
        out.seek(0)
        err.seek(0)
        texts = (file.read().decode(errors="replace") for file in (out, err))
        return Run(process.returncode, *texts)


def _kill(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        for pid in tree(process.pid):
            pid.send(signal.SIGKILL)
    process.wait()
