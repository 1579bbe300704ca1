"""Starts real peers (grid daemons) on loopback, and runs `grid` commands as a user would.

- Each peer has its own home (data folder), so the user's real home is never touched.
- Every wait has the same generous timeout, so that a hang ends but a slow machine still passes.
- When the grid closes, every process is killed with all its children, even if the test failed.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any

from grid.ipc.control_client import Client
from grid.worker.sandbox.probe import probe
from tests import PATIENCE_S, clocks
from tests.program import PROGRAM, Program, shell, until

NO_PACKAGES = "import sys, cloudpickle, msgspec; sys.path[:] = [p for p in sys.path if 'site-packages' not in p]\n"
"""The first line for a script that connects to several peers. It hides this environment's packages,
because the peers would otherwise install all of them.
"""
PROGRESS = re.compile(
    r"^(.*  [█░]+  .*|.*  [\d,]+ tasks?  in \d.*|.* … \d[\ddhms ]+)\n", re.MULTILINE
)
"""Matches the three kinds of lines that `cli.display.progress` prints only when time has passed: a
running stage's bar, a slow stage's summary, and the reason why a job waits.
"""
default_slots = 1
"""The slots of a machine whose test names no number. `pytest --slots` sets it."""


@dataclass(frozen=True)
class Done:
    """The exit status and output of a finished command."""

    status: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The command's stdout, parsed as JSON. The command must have succeeded."""
        assert self.status == 0, f"status {self.status}: {self.err}{self.out}"
        return json.loads(self.out)

    @property
    def said(self) -> str:
        """The command's stderr without the progress lines, which depend on the machine's speed."""
        return PROGRESS.sub("", self.err)

    @property
    def error(self) -> str:
        """The `error:` line on stderr. The test fails unless there is exactly one."""
        lines = [line for line in self.err.splitlines() if line.startswith("error: ")]
        assert len(lines) == 1, self.err
        return lines[0]


Run = Callable[[str], Done]
"""A function that runs a script, given its source text."""


def runs(done: Done, out: str) -> None:
    """Assert that the command succeeded and printed exactly `out`."""
    assert (done.status, done.out) == (0, out), done.err


class Command(Program):
    """A command in the background."""

    def interrupt(self) -> None:
        """Send SIGINT, as Ctrl-C does."""
        self.send_signal(signal.SIGINT)

    def finish(self, within_s: float = PATIENCE_S) -> Done:
        """Wait for the command to end. The result omits any output that was already read."""
        status = self.wait(within_s)
        done = Done(status, self.read("stdout"), self.read("stderr"))
        self.close()
        return done


class Peer:
    """One peer: a process and its home."""

    def __init__(self, grid: Grid, home: Path) -> None:
        self.home = home
        self.folder = home.parent / f"{home.name}-work"
        self.folder.mkdir(exist_ok=True)
        self.log = home.parent / f"{home.name}.log"
        self.ready: dict[str, Any] = {}
        self.process: Command | None = None
        # A prefix for the peer's command line, for example to run it in a network namespace.
        self.wrapper = list(grid.wrapper)
        self.trusts_all = bool(probe().why)  # Unsandboxed peers run only trusted jobs.
        self._grid = grid

    # ---- life ----

    def start(self, *words: str, slots: int | None = None, listen: str = "127.0.0.1:0") -> Peer:
        """Run `grid join`, and wait until the peer is ready.

        An empty `listen` leaves the address to the peer. Use that only in a network namespace.
        """
        slots = default_slots if slots is None else slots
        command = [*self.wrapper, *PROGRAM, "join", "--json"]
        command += ["--listen", listen] if listen else []
        command += ["--slots", str(slots), "--name", self.home.name, *self._grid.options, *words]
        command += ["--trust", "all"] if self.trusts_all else []
        self.process = self._command(command, log=self.log)
        self.ready = json.loads(self.process.lines_until("stdout", '"ready"'))
        return self

    @property
    def id(self) -> str:
        """The peer's id in hex."""
        return str(self.ready["peer"])

    @property
    def address(self) -> tuple[str, int]:
        """The host and port on which the peer listens."""
        host, _, port = str(self.ready["address"]).rpartition(":")
        return host, int(port)

    @property
    def invite(self) -> str:
        """A new invite to the peer's grid."""
        return str(self("invite", "--json").json["invite"])

    def kill(self) -> None:
        """Send SIGKILL to the peer alone, and check that its children end too.

        Neither its children nor the other peers are notified.
        """
        assert self.process is not None
        self.end(lambda process: process.kill())

    def stop(self) -> None:
        """Send SIGTERM to the peer, and wait until it and all its children have ended."""
        self.end(lambda process: process.terminate())

    def end(self, how: Callable[[Command], object]) -> None:
        """End the peer by calling `how` on its process, and wait until its children are gone."""
        assert self.process is not None
        self.will_fail()
        processes = self.processes()
        self._grid.orphans += processes
        how(self.process)
        self.process.wait(PATIENCE_S)
        until(lambda: not any(pid.lives for pid in processes), "the peer's children end")

    def will_fail(self) -> None:
        """Check that the other peers have the clocks by which they notice this peer's failure."""
        is_missed = any(peer.running for peer in self._grid.peers if peer is not self)
        assert not (is_missed and "failures" in self._grid.stopped_clocks), (
            'a test that ends or freezes one of several peers needs @pytest.mark.clocks("failures")'
        )

    @property
    def running(self) -> bool:
        """True if the peer's process has started and not ended."""
        return self.process is not None and self.process.poll() is None

    def processes(self) -> list[Pid]:
        """Return the peer's process and all its descendants."""
        assert self.process is not None
        return tree(self.process.pid)

    # ---- commands ----

    def environment(self, **more: str) -> dict[str, str]:
        """Return the environment variables for commands that use this peer."""
        stopped = clocks.variables(self._grid.stopped_clocks)
        return shell(**{"GRID_HOME": str(self.home), **stopped, **more})

    def __call__(
        self, *words: str, stdin: str = "", within_s: float = PATIENCE_S, **environment: str
    ) -> Done:
        """Run one command to its end."""
        return self._command([*PROGRAM, *words], stdin, **environment).finish(within_s)

    def begin(self, *words: str) -> Command:
        """Start a command in the background; the grid ends it if the test does not."""
        return self._command([*PROGRAM, *words])

    def _command(
        self, command: Sequence[str], stdin: str = "", log: Path | None = None, **environment: str
    ) -> Command:
        process = Command(command, self.environment(**environment), self.folder, stdin, log)
        self._grid.processes.append(process)
        return process

    def script(self, text: str, name: str = "job.py") -> str:
        """Write a script into the folder where commands run; returns its name."""
        (self.folder / name).write_text(text)
        return name

    def job(self, text: str, *options: str, arguments: Sequence[str] = ()) -> Done:
        """Submit a script and wait for its end."""
        return self("submit", *options, self.script(text), *arguments)

    @property
    def known_leader(self) -> tuple[str, ...]:
        """The options of `grid submit -d` with which a test knows where its script starts.

        That is this machine, except in a grid of two, where the other one takes the script.
        """
        is_pair = sum(peer.running for peer in self._grid.peers) == 2
        return () if is_pair else ("--script-on", "here")

    def detached(self, text: str, *options: str) -> str:
        """Submit a script with -d and `known_leader`, and return the job's id."""
        done = self("submit", "-d", *self.known_leader, *options, self.script(text))
        assert done.status == 0, done.err
        return done.out.strip()

    def show(self, job: str) -> Any:
        """`grid show --json`."""
        return self("show", "--json", job).json

    def status(self) -> Any:
        """Return the data of `grid status --json`.

        Tests poll this often, so it asks the peer directly instead of starting a command.
        """
        with Client.open(self.home) as client:
            return client.call("status")


class Grid:
    """The peers of one test, or of several tests that share them."""

    def __init__(self, root: Path, *, shared: bool = False) -> None:
        """A grid that several modules share ignores the current test's mark `clocks`."""
        self.root = root
        self.stopped_clocks = clocks.stoppable if shared else clocks.stopped
        self.wrapper: list[str] = []  # The command prefix for peers that are created later.
        self.options: list[str] = []  # Extra options for each `grid join`.
        self.processes: list[Command] = []
        self.orphans: list[Pid] = []
        self.peers: list[Peer] = []

    def __enter__(self) -> Grid:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for pid in [
            *self.orphans,
            *(
                pid
                for process in self.processes
                if process.poll() is None
                for pid in tree(process.pid)
            ),
        ]:
            pid.send(signal.SIGKILL)
        for process in self.processes:
            process.wait(PATIENCE_S)
            process.close()

    def home(self, name: str = "") -> Peer:
        """Return a new `Peer` that has not been started yet."""
        peer = Peer(self, self.root / (name or f"peer{len(self.peers)}"))
        self.peers.append(peer)
        return peer

    def found(self, *, slots: int | None = None) -> Peer:
        """Start a grid's first peer."""
        return self.home().start(slots=slots)

    def join(self, through: Peer, *words: str, slots: int | None = None) -> Peer:
        """Start another peer with an invite from the peer `through`."""
        return self.home().start(*words, through.invite, slots=slots)


@dataclass(frozen=True)
class Pid:
    """A process id with the process's start time, so that a reused id is not mistaken for it."""

    number: int
    started: str

    @property
    def lives(self) -> bool:
        """True if the process is still running and is not a zombie."""
        return _stat(self.number)[1:] == (self.started, True)

    @property
    def arguments(self) -> list[str]:
        """The process's command line, which is empty once the process has ended."""
        try:
            return Path(f"/proc/{self.number}/cmdline").read_text(errors="replace").split("\0")[:-1]
        except (FileNotFoundError, ProcessLookupError):
            return []

    def send(self, number: signal.Signals) -> None:
        """Send a signal if the process is still running."""
        if self.lives:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.number, number)


def tree(root: int) -> list[Pid]:
    """Return the process `root` and all its descendants, even those in other sessions."""
    children: dict[int, list[int]] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            children.setdefault(_stat(int(entry.name))[0], []).append(int(entry.name))
    found, left = [], [root]
    while left:
        number = left.pop()
        _, started, lives = _stat(number)
        if lives:
            found.append(Pid(number, started))
        left += children.get(number, [])
    return found


def _stat(number: int) -> tuple[int, str, bool]:
    """Return a process's parent id, its start time, and whether it is running."""
    try:
        fields = Path(f"/proc/{number}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return 0, "", False
    return int(fields[1]), fields[19], fields[0] not in "ZX"
