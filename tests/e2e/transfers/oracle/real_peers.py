"""Runs a scenario with the real command line, on a laptop whose jobs run on a workstation.

The grid chooses the moments of its snapshots, so a lost shell may go back to any earlier state.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

from tests import clocks
from tests.e2e.grids import PATIENCE_S, Grid, until
from tests.e2e.transfers.oracle import cuts, program, referee
from tests.e2e.transfers.oracle.draws import SHELL, Cut, Scenario
from tests.e2e.transfers.oracle.referee import Change, Files, Outcome, Violation
from tests.upgrade.releases import Machine

REQUEST_CALLS = 20
"""A real command makes about this many calls to ask its peer, before its transfer begins."""


def check(scenario: Scenario, python: Path | None = None) -> Outcome:
    """Run a scenario, and judge it. `python` has the release to test, if not today's."""
    with (
        tempfile.TemporaryDirectory(prefix="oracle-") as path,
        Grid(Path(path)) as grid,
        mock.patch.dict(os.environ),
    ):
        # A shell would get all packages of an activated environment.
        os.environ["VIRTUAL_ENV"] = ""
        return referee.check(scenario, RealPeers(grid, python))


class RealPeers:
    """A `referee.Driver`. Each job runs `program.py`, which has a mailbox for requests."""

    def __init__(self, grid: Grid, python: Path | None) -> None:
        self._mailboxes = grid.root / "mailboxes"
        self._mailboxes.mkdir()
        grid.stopped_clocks = frozenset(clocks.CLOCKS) - {"failures"}
        grid.options += ["--share", f"{self._mailboxes}:rw"]
        grid.peers += [Machine(grid, name, python) for name in ("laptop", "station")]
        self._laptop, self._station = grid.peers
        self._laptop.start("--no-work")
        self._start_station(self._laptop.invite)
        self.home = self._laptop.folder
        shutil.copy(program.__file__, self.home / program.SCRIPT)
        self._options = "--env", f"MAILBOXES={self._mailboxes}"
        self._no_sync = [] if python else ["--no-sync"]
        self._ids: dict[str, str] = {}
        self._visit: Any = None

    def submit(self, job: str, names: list[str]) -> None:
        (self._mailboxes / job).mkdir()
        options = [*self._options, *(f"--file={name}" for name in names)]
        if job != SHELL:
            self._ids[job] = self._type("submit", "-d", *options, program.SCRIPT, job).strip()
            return
        self._enter(job, *options, "--", "python", program.SCRIPT, job)
        self._ids[job] = self._laptop.show(SHELL)["id"]

    def files(self, job: str) -> Files:
        return self._ask(job, "look")

    def change(self, job: str, change: Change) -> None:
        self._ask(job, change)

    def send(self, job: str, name: str) -> None:
        self._type("shell", self._ids[job], "--file", name)

    def attach(self, job: str) -> None:
        self._visit = self._laptop.begin("shell", self._ids[job], "--", "sleep", "1000")
        self.follow(job, [])

    def follow(self, job: str, names: list[str]) -> None:
        """Race the attached command with a second one, whose end shows that all has been sent."""
        self._type("shell", self._ids[job], "--", "true")

    def detach(self, job: str) -> None:
        self._visit.kill()
        self._visit = None

    def peek(self, job: str) -> None:
        self._type("result", self._ids[job], "-o", ".", "--now")

    def download(self, job: str) -> bool:
        # The status of a job that has not succeeded says nothing about its download.
        has_succeeded = not self._laptop("wait", self._ids[job]).status
        return not (self._laptop("result", self._ids[job], "-o", ".").status and has_succeeded)

    def cut(self, cut: Cut, job: str, transfer: str, *arguments: Any) -> None:
        """Type the transfer's command in a process that interrupts itself."""
        id_ = self._ids[job]
        if transfer in ("attach", "follow", "send") and self._visit:
            self.detach(job)
        words = {
            "send": ["shell", id_, "--file", *arguments],
            "peek": ["result", id_, "-o", ".", "--now"],
            "download": ["result", id_, "-o", "."],
        }.get(transfer, ["shell", id_, "--", "true"])
        code = (
            f"import runpy, sys, cli.main; arm = runpy.run_path({cuts.__file__!r})['arm']; "
            f"arm({cut.way!r}, {cut.position + REQUEST_CALLS}); sys.exit(cli.main.main())"
        )
        python = self._laptop.python or sys.executable
        subprocess.run(
            [python, "-Xpeergrid", "-P", "-c", code, *words],
            cwd=self.home,
            env=self._laptop.environment(PYTHONPATH=""),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PATIENCE_S,
            check=False,
        )

    def exit(self, job: str, status: int) -> None:
        program.post(self._mailboxes / job / "request", status)
        self._laptop("wait", self._ids[job])

    def cancel(self, job: str) -> None:
        self._type("cancel", self._ids[job])
        self._laptop("wait", self._ids[job])

    def snapshot(self, job: str) -> None:
        """Leave the moment to the grid. A cancellation is the only way to ask for a snapshot."""

    def lose(self, job: str) -> None:
        processes = self._station.processes()
        self._station.end(lambda _: [each.send(signal.SIGKILL) for each in processes])
        self._start_station()
        self._laptop("wait", self._ids[job])

    def retry(self, job: str) -> None:
        self._ids[job] = self._type("retry", "-d", self._ids[job], *self._options).strip()
        self._enter(job, self._ids[job])

    def _enter(self, job: str, *words: str) -> None:
        """Run `grid shell` until its program has started. Only a step must download its files."""
        command = self._laptop.begin("shell", *self._no_sync, *words)
        self.files(job)
        command.kill()

    def _start_station(self, *words: str) -> None:
        self._station.start(*words, slots=4)
        until(lambda: len(self._laptop.status()["peers"]) == 2, "the peers see each other")

    def _type(self, *words: str) -> str:
        """Run a command that must succeed, and return its stdout."""
        done = self._laptop(*words)
        if done.status:
            raise Violation("a command failed", f"grid {' '.join(words)}: {done.err}")
        return done.out

    def _ask(self, job: str, request: object) -> Files:
        answer = self._mailboxes / job / "answer"
        answer.unlink(missing_ok=True)
        program.post(self._mailboxes / job / "request", request)
        until(answer.exists, f"the program of {job} answers")
        return dict(json.loads(answer.read_text()))
