"""Runs a scenario through the product's own `attempt.execute`, in one thread on a mock clock.

Only the surroundings are replaced: the clock, the peer, the process and what /proc says about it.
The folder is real. The saver's loop runs in place of the wait for the process, and whenever the
product waits, the clock moves on and the program and the faults take their turns.

This module uses no more of the product than every release with `--resumable` has, so it can also
test an earlier one.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import signal
import sys
import tempfile
import traceback
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from grid.api.channel import requests
from grid.api.commands import process
from grid.api.commands.resumable import attempt, folder
from grid.ipc import wire
from grid.platform import holding
from tests.e2e.resuming.oracle.draws import Scenario
from tests.e2e.resuming.oracle.mock_leader import Leader
from tests.e2e.resuming.oracle.program import Program
from tests.e2e.resuming.oracle.referee import Outcome, Referee, Violation

EPOCH_S = 1e9
MOCK_NS_MAX = 15 * 10**17
"""The mock clock starts in 2001, so a file with a later time than this was just written."""
WAIT_S_MIN = 0.25
"""The saver's loop runs no more often than this, which makes a seed five times faster."""
GRACE_S = 30.0
RESTART_S = 1.0
HANG_S = 4 * 3600
MEMORY_FOLDER = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
_real_scan = folder.scan


class _WorkerGone(BaseException):
    """The worker has exited, or its machine has lost its power."""


def check(scenario: Scenario) -> Outcome:
    """Run a scenario to its end, and judge it."""
    with tempfile.TemporaryDirectory(prefix="oracle-", dir=MEMORY_FOLDER) as path:
        job = _Job(scenario, Path(path))
        try:
            with job.surroundings():
                return job.referee.outcome(job.run())
        except Violation as violation:
            return job.referee.outcome(violation)
        except Exception as error:
            kind = f"raised {type(error).__name__}"
            return job.referee.outcome(Violation(kind, traceback.format_exc()))


class _Job:
    """The attempts of one job and of its retries. It is also the world of their programs."""

    def __init__(self, scenario: Scenario, path: Path) -> None:
        self.now_s = EPOCH_S
        self._flags: set[str] = set()
        self.add, self.clear, self.has = (
            self._flags.add,
            self._flags.discard,
            self._flags.__contains__,
        )
        self.referee = Referee(scenario, self, self.now_s)
        self._scenario = scenario
        self._root, self._spool = path / "folder", path / "spool"
        self._leader = Leader(self.referee, self._spool, lambda: self.now_s)
        setup = SimpleNamespace(
            job="job", name="desk", sandbox=None, in_place=False, is_shell=False
        )
        setup.home = str(path)
        setup.spool, setup.code, setup.workdir = str(self._spool), str(self._root), str(self._root)
        setup.scratch = ""
        self._session = SimpleNamespace(
            setup=setup,
            task=(0, 0, 0),
            worker=False,
            error=None,
            stop_order=None,
            requests=self._leader,
            channel=SimpleNamespace(send=lambda *_: None),
        )
        self._saver_loop = None
        self._attempt = self._program = self._waits = None
        self._status: int | None = 0
        """The exit status of the latest program, or None while it runs."""
        self._restored_ns = self._stamp_ns = 0
        self._wake_s = self._kill_s = math.inf
        self._is_held = False
        self._states = None
        """The scan of the folder, if the program runs and has done nothing since."""

    def note(self, word: str, value) -> None:
        self.referee.note(self.now_s, word, value)

    # ---- the scheduler and the user ----

    def run(self) -> str:
        """Run attempts until the job is over, and return the verdict. Raises Violation."""
        failures = 0
        while True:
            ended = self._run_attempt()
            order = self._session.stop_order
            must_retry = order is not None and order.keeps_output
            if ended is not None and not ended.status:
                self.referee.check_result((self._root / "result").read_text())
                return "exact"
            if ended is not None and not ended.is_unfinished:
                failures += 1
            if failures > self._scenario.retries:
                if not self.referee.wants_retry(self.now_s):
                    return "excused"
                must_retry = True
            if must_retry:
                self.referee.trace(self.now_s, "grid retry")
                self._session.setup.job += "+"
                failures = 0
            self.now_s += RESTART_S

    def _run_attempt(self) -> process.Ended | None:
        """Run one attempt in a new folder. Return None if its worker has gone."""
        for path in self._root, self._spool:
            shutil.rmtree(path, ignore_errors=True)
            path.mkdir()
        (script := self._root / "train.py").touch()
        os.utime(script, (EPOCH_S - 1, EPOCH_S - 1))
        self._session.stop_order = None
        self._restored_ns = int(self.now_s * 1e9)
        try:
            return attempt.execute(self._execute, ["train.py"], has_items=False)
        except _WorkerGone:
            return None
        finally:
            self._status, self._wake_s, self._kill_s = 0, math.inf, math.inf
            # Closing the program's files completes some of them, so it must follow the snapshots.
            if self._waits is not None:
                self._waits.close()

    # ---- the process ----

    def _execute(self, attempt: process.Attempt) -> process.Ended:
        """Stand in for `process.execute`."""
        self._leader.report_safe()
        self.referee.trace(self.now_s, attempt.line.decode().strip() or "the first attempt starts")
        self._attempt, self._status, self._states = attempt, None, None
        self._program = Program(self._scenario.style, self._root, self)
        self._waits = self._program.run()
        self._continue_program()
        self._saver_loop()
        if self._session.stop_order is not None:
            return process.Ended(128 + signal.SIGTERM, process.STOPPED)
        if self._status < 0:
            return process.Ended(128 - self._status, f"killed by signal {-self._status}")
        return process.Ended(self._status)

    def _continue_program(self) -> None:
        """Run the program up to its next wait, and give what it has written the mock time."""
        try:
            self._wake_s = self.now_s + next(self._waits)
        except StopIteration as end:
            self._end_program(end.value)
        self._stamp_ns = max(self._stamp_ns + 1, int(self.now_s * 1e9))
        self._leader.folder_bytes = max(self._leader.folder_bytes, self._stamp(str(self._root)))
        self._states = None

    def _stamp(self, path: str) -> int:
        """Give the new changes below `path` the mock time, and return the size of all files."""
        size = 0
        with os.scandir(path) as entries:
            for entry in entries:
                status = entry.stat()
                size += self._stamp(entry.path) if entry.is_dir() else status.st_size
                if status.st_mtime_ns > MOCK_NS_MAX:
                    os.utime(entry.path, ns=(self._stamp_ns, self._stamp_ns))
        return size

    def _end_program(self, status: int) -> None:
        self.referee.trace(self.now_s, f"the program ends with status {status}")
        self._status, self._wake_s, self._kill_s = status, math.inf, math.inf
        getattr(self._attempt, "statuses", []).append(status)

    def _signal_program(self, number: signal.Signals) -> None:
        """Send a signal as the grid does."""
        self._kill_s = self.now_s + GRACE_S
        if before_signal := getattr(self._attempt, "before_signal", None):
            before_signal()
        self._program.is_terminated = True
        if number == signal.SIGKILL or self._scenario.style.at_sigterm == "dies":
            self._end_program(-number)

    # ---- time ----

    def _sleep(self, duration_s: float) -> None:
        """Move the clock on, and let all that is due meanwhile happen."""
        until_s = self.now_s + duration_s
        while not self._is_held:
            fault_s = self._fault_s()
            if (next_s := min(self._wake_s, self._kill_s, fault_s)) > until_s:
                break
            self.now_s = max(self.now_s, next_s)
            if next_s == self._wake_s:
                self._continue_program()
            elif next_s == fault_s:
                self._cause_fault()
            else:
                self._signal_program(signal.SIGKILL)
        self.now_s = max(self.now_s, until_s)
        if self.now_s > EPOCH_S + HANG_S:
            raise Violation("hang", f"the job has not ended within {HANG_S} s")

    def _fault_s(self) -> float:
        """Return the time of the next fault. All but a power cut wait for a program to hit."""
        due_s = self.referee.due_s
        is_undisturbed = self._status is None and self._session.stop_order is None
        if due_s == math.inf or is_undisturbed or self.referee.next_fault.kind == "power cut":
            return due_s
        return math.inf

    def _cause_fault(self) -> None:
        fault = self.referee.take_fault(self.now_s)
        if fault.kind == "power cut":
            self._leader.cut_power(fault.off_s)
            raise _WorkerGone
        if fault.kind in ("stop", "cancel"):
            self._session.stop_order = wire.Stop(fault.kind == "cancel", GRACE_S)
            self._signal_program(signal.SIGTERM)
        else:
            self._end_program(1 if fault.kind == "crash" else -signal.SIGKILL)

    # ---- what the product sees ----

    @contextlib.contextmanager
    def surroundings(self):
        """Replace the surroundings of the product's attempts for the `with` block."""
        clock = SimpleNamespace(sleep=self._sleep, thread_time=lambda: 0.0)
        clock.time = clock.monotonic = lambda: self.now_s
        clock.time_ns = clock.monotonic_ns = lambda: int(self.now_s * 1e9)
        event = SimpleNamespace(wait=self._wait_for_end, set=lambda: None)
        threads = SimpleNamespace(Event=lambda: event, Thread=self._thread)
        patches = [
            patch.object(attempt, "threading", threads),
            patch.object(
                attempt, "lasting_path", lambda *_: contextlib.nullcontext(str(self._root))
            ),
            patch.object(os, "getcwd", lambda: str(self._root)),
            patch.multiple(holding, writers=self._writers, mapped=lambda _: [], held=self._held),
            patch.object(holding, "await_opens", lambda: True, create=True),
            patch.object(requests, "_current", self._leader),
            patch.object(sys.modules["grid.api.session.current"], "_session", self._session),
            patch.object(sys.modules["grid.api.folders.folder"], "current", object()),
            patch.object(sys.modules["grid.platform.signals"], "refuse", lambda: None),
            patch.object(os, "_exit", self._exit),
        ]
        for name, module in list(sys.modules.items()):
            if name.startswith(attempt.__package__):
                for key, mock in ("time", clock), ("scan", self._scan):
                    if hasattr(module, key):
                        patches.append(patch.object(module, key, mock))
        with contextlib.ExitStack() as stack:
            for each in patches:
                stack.enter_context(each)
            yield

    def _thread(self, target, args, **_):
        self._saver_loop = lambda: target(*args)
        return SimpleNamespace(start=lambda: None, join=lambda: None)

    def _wait_for_end(self, timeout_s: float) -> bool:
        if self._status is None:
            self._sleep(max(timeout_s, WAIT_S_MIN))
        return self._status is not None

    def _exit(self, status: int) -> None:
        raise _WorkerGone

    def _writers(self, root: str) -> dict[str, int]:
        is_seen = self._status is None and root == str(self._root)
        return dict(self._program.open_files) if is_seen else {}

    @contextlib.contextmanager
    def _held(self):
        self._is_held = True
        try:
            yield
        finally:
            self._is_held = False

    def _scan(self, root: str) -> dict[str, folder.State]:
        if self._states is None or self._status is not None:
            self._states = {
                name: state._replace(ctime_ns=self._ctime_ns(state.mtime_ns))
                for name, state in sorted(_real_scan(root).items())
            }
        return dict(self._states)

    def _ctime_ns(self, mtime_ns: int) -> int:
        """Return a file's mock `ctime`. Restored files get theirs in order, within a moment."""
        age_ns = self._restored_ns - mtime_ns
        return self._restored_ns - age_ns // 10**6 if age_ns > 0 else mtime_ns
