"""Runs a scenario on real peers: a laptop that submits the job, and two desks that run it.

A snapshot counts as safe once the job's status says so. At most one desk is off at a time, so a
safe snapshot can always be reached. The bound on storage is checked only on the mock clock.
"""

from __future__ import annotations

import json
import math
import re
import shutil
import signal
import tempfile
import time
from pathlib import Path

from tests import PATIENCE_S, clocks
from tests.e2e.grids import Grid, Peer, Pid, until
from tests.e2e.lab.labs import queue
from tests.e2e.resuming.oracle import program
from tests.e2e.resuming.oracle.draws import Scenario
from tests.e2e.resuming.oracle.referee import Outcome, Referee, Violation
from tests.upgrade.releases import Machine

SCRIPT = "oracle_program.py"
LOOK_S = 0.05
STATUS_S = 0.27
"""The interval between two looks at the status. It is no divisor of a second, so the rounded ages
narrow a snapshot's time down.
"""
LAG_S = 0.1
"""A snapshot may get its time this long after its instant. Many are taken right after a save, so a
wider margin would leave it open whether they are complete.
"""


def check(scenario: Scenario, python: Path | None = None) -> Outcome:
    """Run a scenario to its end, and judge it. `python` has the release to test, if not today's."""
    with tempfile.TemporaryDirectory(prefix="oracle-") as path, Grid(Path(path)) as grid:
        job = _Job(scenario, grid, python)
        try:
            verdict = job.run()
        except Violation as violation:
            verdict = violation
        except AssertionError as error:
            verdict = Violation("a command failed", str(error))
        job.trace_log()
        return job.referee.outcome(verdict)


class _Job:
    """One job and its retries."""

    def __init__(self, scenario: Scenario, grid: Grid, python: Path | None) -> None:
        (control := grid.root / "control").mkdir()
        (control / "style").write_text(json.dumps(scenario.style))
        (control / "notes").touch()
        self._control = program.ControlFolder(control)
        self._notes_read = 0
        grid.stopped_clocks = frozenset(clocks.CLOCKS) - {"failures"}
        grid.options += ["--share", f"{control}:rw"]
        grid.peers += [Machine(grid, name, python) for name in ("laptop", "one", "two")]
        self._laptop, *self._desks = grid.peers
        self._laptop.start("--no-work")
        for desk in self._desks:
            desk.start(self._laptop.invite)
        until(lambda: len(self._laptop.status()["peers"]) == 3, "the peers see each other")
        shutil.copy(program.__file__, self._laptop.folder / SCRIPT)
        self._options = "--env", f"CONTROL={control}"
        self.referee = Referee(scenario, self._control, time.time())
        retries = "--retries", str(scenario.retries)
        self._job = queue(self._laptop, "--resumable", *retries, *self._options, SCRIPT)
        self._off: Peer | None = None
        self._on_s = math.inf
        """The desk that has lost its power, and the time of its return."""
        self._paused: tuple[Peer, Pid] | None = None
        """The desk that is paused until this program has ended."""
        self._has_program = False
        """True if a program has set its handlers since the latest fault."""
        self._progressed_s = time.time()

    def run(self) -> str:
        """Cause the faults until the job is over, and return the verdict. Raises Violation."""
        status_s = 0.0
        while time.time() < self._progressed_s + PATIENCE_S:
            self._read_notes()
            if self._paused is not None and not self._paused[1].lives:
                assert (done := self._paused[0]("resume")).status == 0, done.err
                self._paused = None
            if time.time() >= self._on_s:
                self._switch_on()
            if time.time() >= self.referee.due_s and self._has_program:
                self._cause_fault()
            if time.time() >= status_s:
                status_s = time.time() + STATUS_S
                if verdict := self._look_at_status():
                    return verdict
            time.sleep(LOOK_S)
        raise Violation("hang", f"nothing has started within {PATIENCE_S:g} s")

    def trace_log(self) -> None:
        """Add the grid's own lines in the job's log to the trace."""
        for line in re.findall(r"grid: .*", self._laptop("logs", self._job).err):
            self.referee.trace(time.time(), f"the log says: {line}")

    def _read_notes(self) -> None:
        lines = (self._control.path / "notes").read_text().split("\n")[self._notes_read : -1]
        self._notes_read += len(lines)
        for at_s, word, value in map(json.loads, lines):
            self.referee.note(at_s, word, value)
            if word == "started":
                self._has_program, self._progressed_s = True, at_s

    def _look_at_status(self) -> str:
        """Report the safe snapshot, and retry a failed job. Return the verdict, if there is one."""
        asked_s = time.time()
        done = self._laptop("show", "--json", self._job)
        answered_s = time.time()
        self._read_notes()
        if done.status:
            return ""  # The job may have no leader at the moment.
        if age := re.search(r"newest safe snapshot is (\d+)s old", done.out):
            earliest_s = asked_s - int(age[1]) - 0.5 - LAG_S
            self.referee.report_safe(answered_s, earliest_s, answered_s - int(age[1]) + 0.5)
        if done.json["state"] == "finished":
            fetched = self._laptop("result", self._job, "-o", "got")
            assert fetched.status == 0, fetched.err
            self.referee.check_result((self._laptop.folder / "got/result").read_text())
            return "exact"
        if done.json["state"] == "failed":
            if not self.referee.wants_retry(answered_s):
                return "excused"
            self._retry()
        return ""

    def _retry(self) -> None:
        done = self._laptop("retry", "-d", self._job, *self._options)
        assert done.status == 0, done.err
        self._job = done.out.strip()
        self.referee.trace(time.time(), "grid retry")

    def _switch_on(self) -> None:
        if self._off is not None:
            self._off.start()
            self.referee.trace(time.time(), f"{self._off.home.name} is back")
        self._off, self._on_s = None, math.inf

    def _programs(self) -> list[tuple[Peer, Pid]]:
        return [
            (desk, pid)
            for desk in self._desks
            if desk.running
            for pid in desk.processes()
            if any(word.endswith(SCRIPT) for word in pid.arguments)
        ]

    def _cause_fault(self) -> None:
        """Cause the fault that is due, if a program runs."""
        if self.referee.next_fault.kind == "power cut":
            self._switch_on()
        if not (programs := self._programs()):
            return
        desk, pid = programs[-1]
        self._read_notes()
        fault = self.referee.take_fault(time.time())
        self._has_program = False
        if fault.kind == "stop":
            assert (done := desk("pause")).status == 0, done.err
            self._paused = desk, pid
        elif fault.kind == "power cut":
            processes = desk.processes()
            desk.end(lambda _: [each.send(signal.SIGKILL) for each in processes])
            self._off, self._on_s = desk, time.time() + fault.off_s
        elif fault.kind == "cancel":
            self._laptop("cancel", self._job)  # The job may have failed by itself just now.
            self._laptop("wait", self._job)
            self._retry()
        else:
            pid.send(signal.SIGUSR1 if fault.kind == "crash" else signal.SIGKILL)
