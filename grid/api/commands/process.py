"""Runs a command's process in a worker, and captures its stdout and stderr.

- The streams are pipes. A file would be emptied by a script that writes `> /dev/stderr`.
- The command stays in the worker's process group, so it is killed whenever the worker is.
- No process that the command has started outlives it. Such a process could otherwise write into the
  folder of the worker's next task.
- At its time limit, the command and its descendants get SIGTERM, so that they can save their state
  (see `grid.platform.termination`). A command that has been told that its time is up has timed out,
  whatever its own exit status.
- The same happens when the peer orders a stop (`wire.Stop`). What the command does after that
  signal is never its result.
- When the machine shuts down, the command gets its signal from the system, and may end before the
  peer's order has come. It counts as stopped all the same (see `grid.platform.shutdown`).
- The process is started with `posix_spawn`. `subprocess` takes longer than a small program does,
  and its patches would make the worker check all its settings after each command.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import re
import signal
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from io import FileIO
from typing import IO, Any, Final, NamedTuple, Protocol

from grid.api import patches
from grid.api.commands.plan import Notice
from grid.api.folders import changes, outside_writes, tmp_hooks
from grid.api.folders import folder as folders
from grid.api.scratch import scratch
from grid.api.session.current import current
from grid.ipc import patterns, wire
from grid.ipc.masking import MaskedStream, own_forms
from grid.platform import holding, processes, shutdown
from grid.platform.pipes import READ_BYTES, Pipes
from grid.platform.processes import NOT_FOUND as NOT_FOUND
from grid.platform.processes import NOT_RUNNABLE
from grid.platform.processes import TIMED_OUT as TIMED_OUT
from grid.platform.termination import Termination

MEMORY_BYTES_MAX: Final = 1 << 20
"""A stream is kept in memory up to this size, and in a scratch file beyond it. Only the part in
memory is shown while the command runs.
"""
LIVE_AFTER_S: Final = 0.5
"""A command that has run for this long sends live copies of its output. The output of a shorter one
arrives soon enough with its result.
"""
LOOK_S: Final = 0.25
"""The interval at which a silent command is checked for its time limit and for an order to stop.
Its end is noticed at once, unless it has left a process that holds its streams.
"""
FIRST_PAUSE_S: Final = 0.0001
"""The first pause in polling for the exit of a command that has closed its streams. Most commands
close them only as they exit, however long they have run.
"""
LINGER_S: Final = 2.0
"""The time that other processes get to close the streams after the command has exited. For example,
the `tee` in `exec > >(tee log)` ends slightly later than its script.
"""
SHUTDOWN_LAG_S: Final = 0.1
"""A shutdown's signal may reach a command this much sooner than its worker."""
SHUTDOWN_ORDER_S: Final = 10.0
"""The time between a shutdown's signal and the peer's order to stop. If none comes by then, the
signal had another cause.
"""
NOTICE_DELAY_S_MAX: Final = 10.0
"""A notice that is due at the command's start waits for this long, or for half of the time limit.
The command could not have set its handler before.
"""
SIGILL_STATUS: Final = 128 + signal.SIGILL
"""The status of a command that has died of SIGILL, and of a shell that passes that on."""
SIGNALLED_STATUSES: Final = -signal.SIGTERM, -signal.SIGHUP
"""The raw statuses of a process that has died of a shutdown's signal."""
FILES_LOOK_S: Final = 60.0
"""The interval at which a long command's folder is checked for files, until it has some."""
GUARDS_FAILURE: Final = f"(?m)^grid: {outside_writes.FAILURE}".encode()
"""Matches the line of a guard or of a program's stand-in that makes a command fail."""
WENT_ON: Final = "the program has gone on without files or programs that it needs"
"""The `Ended.why` of a command that has exited with status 0 after such a line."""
INHERITED_LOG: Final = "This log also has the earlier job's output"
"""In a resumable program's stderr, these words follow what it has printed in a reused job."""
STOPPED: Final = "stopped before its end"
"""The `Ended.why` of a command that was stopped because its job was cancelled or ran out of
time.
"""


class Ended(NamedTuple):
    """The outcome of a command. `out` and `err` are bytes or other buffers."""

    status: int
    why: str = ""
    """The reason for `status`, if the command did not exit with that status by itself."""
    out: Any = b""
    err: Any = b""

    @property
    def is_unfinished(self) -> bool:
        """True if the command was stopped, and so has neither succeeded nor failed."""
        return self.why == STOPPED


class Attempt(NamedTuple):
    """The facts about one run of a resumable command."""

    number: int
    streams: Sequence[IO[bytes]]
    """The files that get copies of stdout and stderr, after those of the earlier attempts."""
    line: bytes
    """The line that says where the command resumes, or b"" in the first attempt."""
    is_live: bool
    """False if the job's script prints the output as it comes, so that live copies would repeat
    it.
    """
    before_signal: Callable[[], None]
    """This is called before the command is told to stop, and again before it is killed."""
    statuses: list[int]
    """This gets the exit status of the command, and of each process that has outlived its parent.
    A signal gives a negative one. That of SIGKILL is added if the grace period runs out.
    """


class Steps(Protocol):
    """Finds the running steps of a Slurm script."""

    def __call__(self, *, takes_sigterm: bool = False) -> list[int]:
        """Return their process groups. With `takes_sigterm`, srun no longer passes that on."""


class Guards(Protocol):
    """Gives a Python program the guards of a script (see `grid.worker.child.program`)."""

    pid: int
    """The id of the program's process while that runs, and else 0."""

    def prepared(self, env: Mapping[Any, Any]) -> AbstractContextManager[Mapping[Any, Any]]:
        """Return a context for one run, which gives the variables to start the program with."""

    def warnings(self) -> Iterable[bytes]:
        """Return the lines of the warnings that have arrived since the last call."""


class _Child:
    """A command's running process. The constructor raises OSError if it can't be started."""

    def __init__(self, argv: list[str], streams: list[FileIO], env: Mapping[Any, Any]) -> None:
        actions = [(os.POSIX_SPAWN_DUP2, file.fileno(), fd) for fd, file in enumerate(streams)]
        # Python ignores these signals, and a program would inherit that.
        defaults = signal.SIGPIPE, signal.SIGXFSZ
        self.pid = os.posix_spawnp(argv[0], argv, env, file_actions=actions, setsigdef=defaults)
        self.status: int | None = None
        """The exit status once the process has been reaped. A signal gives a negative one."""
        self.statuses: list[int] = []
        """The same for all processes that have been reaped."""

    def reap(self) -> bool:
        """Reap all children that have ended, and return True if the command itself has."""
        # The argument is a hook for cleaning up after each child, which is not needed here.
        while ended := processes.reap(lambda _: None):
            pid, status = ended
            self.statuses.append(status)
            if pid == self.pid:
                self.status = status
        return self.status is not None

    def kill_all(self) -> None:
        """Kill the command, and all processes that it has left behind."""
        if self.status is None:
            os.kill(self.pid, signal.SIGKILL)
            self.status = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        # This process adopts the children of each process that it kills, so repeat until none is
        # left.
        while processes.may_have_children() and (orphans := processes.children(os.getpid())):
            for pid in orphans:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


class _Limit:
    """Sends a command the signals that belong to its time limit.

    The `notice`, if any, is sent once, some time before the limit. SIGTERM follows at the limit, or
    when the peer orders a stop, or when `why_recalled` gives a reason.
    `steps` is None unless the command is a Slurm script.
    """

    def __init__(
        self,
        timeout_s: float,
        notice: Notice | None,
        steps: Steps | None,
        before_signal: Callable[[], None],
        why_recalled: Callable[[], str],
    ) -> None:
        self._why_recalled = why_recalled
        self._notice = notice
        self._steps = steps
        self.before_signal = before_signal
        self._termination: Termination | None = None
        self._signalled_s = -math.inf
        """The time at which this worker has last got one of a shutdown's signals."""
        self._timeout_s = timeout_s or math.inf
        self._notice_s = self._timeout_s - notice.ahead_s if notice else math.inf
        if self._notice_s <= 0:
            self._notice_s = min(timeout_s / 2, NOTICE_DELAY_S_MAX)
        self.is_reached = False
        self.why = ""
        """The reason why the command has timed out, or "" if it has had no signal."""

    def on_signal(self, *_: object) -> None:
        """Handle one of a shutdown's signals, which may also come from the command's `kill 0`."""
        self._signalled_s = time.monotonic()
        if self._is_shutdown():
            self.before_signal()

    def _is_shutdown(self) -> bool:
        """Return True if the system has just signalled this worker, and so the command too."""
        is_recent = time.monotonic() < self._signalled_s + SHUTDOWN_ORDER_S
        return is_recent and shutdown.may_have_reached(os.getppid())

    def apply(self, pid: int, age_s: float) -> None:
        """Send the signals that are due to a command which has run for this long."""
        if self._notice and self._steps and age_s >= self._notice_s:
            name, _, is_for_script = self._notice
            self._notice = None
            # A negative target is a process group. Each Slurm step (a run of srun) has its own.
            for target in [pid] if is_for_script else [-group for group in self._steps()]:
                self.before_signal()
                with contextlib.suppress(OSError, KeyError):
                    os.kill(target, int(name) if name.isdecimal() else signal.Signals[f"SIG{name}"])
                    self.why = f"ended after the signal for its time limit of {self._timeout_s:g} s"
        is_ordered = current().stop_order is not None
        if not self.is_reached and (why := STOPPED if is_ordered else self._why_due(age_s)):
            self.is_reached, self.why = True, why
            # Many programs take a second SIGTERM as the order to end without saving.
            if not self._is_shutdown():
                self.before_signal()
                self._terminate(pid, is_ordered)

    def _why_due(self, age_s: float) -> str:
        if age_s >= self._timeout_s:
            return f"stopped at its time limit of {self._timeout_s:g} s"
        return self._why_recalled()

    def _terminate(self, pid: int, is_ordered: bool) -> None:
        if self._steps is None or is_ordered:
            if self._steps is not None:
                self._steps(takes_sigterm=True)
            self._termination = Termination(holding.children(os.getpid()) or [pid], self.grace_s)
            return
        # At its own time limit, Slurm signals every process at once. Each srun passes the signal on
        # to its step, which must not get it twice.
        steps = self._steps()
        for group in [group for group in processes.groups_of([os.getpid()]) if group not in steps]:
            with contextlib.suppress(OSError):
                os.killpg(group, signal.SIGTERM)

    @property
    def grace_s(self) -> float:
        """The time between SIGTERM and SIGKILL."""
        session = current()
        return (session.stop_order or session.setup).grace_s

    def follow_up(self) -> None:
        """Signal the processes that the command no longer needs in order to save its state."""
        if self._termination is not None:
            self._termination.advance()

    def note_end(self, is_suspect: bool) -> None:
        """Count a command that has ended without our signal as stopped, if a shutdown has begun.

        For a command that `is_suspect`, allow for the signal reaching this worker a moment later.
        """
        if is_suspect:
            time.sleep(SHUTDOWN_LAG_S)
        while self._is_shutdown():
            if current().stop_order is not None:
                self.is_reached, self.why = True, STOPPED
                return
            time.sleep(SHUTDOWN_LAG_S)

    def close(self) -> None:
        """Release what the signalling has held. The command's processes must be gone."""
        # This object stays the handler of the signals, and must no longer touch the attempt.
        self.before_signal = lambda: None
        if self._termination is not None:
            self._termination.close()


class _Capture:
    """The bytes that a command has written to its stdout (`fd` 1) or its stderr (`fd` 2).

    They collect in `_head`, whose first `_shown` bytes `show` has dealt with. Once they outgrow
    `MEMORY_BYTES_MAX`, `_file` holds all of them. Two files may get copies as they arrive: `log` is
    the user's, and `copy` is the grid's. Secrets are masked in all of stderr, except in `log`.
    """

    def __init__(
        self, fd: int, stack: contextlib.ExitStack, log: IO[bytes] | None, copy: IO[bytes] | None
    ) -> None:
        self._fd = fd
        self._log = log
        self._copy = copy
        self._masked = MaskedStream(own_forms) if fd == 2 and own_forms else None
        self._stack = stack
        self._head = bytearray()
        self._file: IO[bytes] | None = None
        self._shown = 0

    def add(self, data: bytes, is_last: bool = False) -> None:
        raw_data = data
        if self._masked is not None:
            data = self._masked.feed(data, is_last)
        for file, written in ((self._log, raw_data), (self._copy, data)):
            if file is not None:
                file.write(written)
                file.flush()
        if self._file is None and len(self._head) + len(data) > MEMORY_BYTES_MAX:
            self._file = self._stack.enter_context(scratch("output").open("wb"))
            self._file.write(self._head)
        if self._file is None:
            self._head += data
        else:
            self._file.write(data)

    def show(self) -> None:
        """Send a live copy of the new bytes to the users who watch the job, if they are text."""
        if self._shown < len(self._head) and b"\0" not in self._head:
            session = current()
            # `session.task` starts with the stage and the index of the running task.
            message = wire.Print(*session.task[:2], self._fd)
            for start in range(self._shown, len(self._head), READ_BYTES):
                session.channel.send(message, bytes(self._head[start : start + READ_BYTES]))
        self._shown = len(self._head)

    def take(self) -> Any:
        """Return all that was written, as bytes or as another buffer."""
        if self._file is None:
            return bytes(self._head)
        self._file.flush()
        return changes.read(self._file.name)


def execute(
    argv: list[str],
    stdin: str | None,
    timeout_s: float,
    logs: Sequence[IO[bytes] | None] = (None, None),
    notice: Notice | None = None,
    steps: Steps | None = None,
    env: Mapping[Any, Any] = os.environb,
    folder: str = "",
    attempt: Attempt | None = None,
    guards: Guards | None = None,
    why_recalled: Callable[[], str] = str,
) -> Ended:
    """Run a command to its end, with the file at the path `stdin`, or else ours, as its input.

    The command is stopped after `timeout_s`, unless that is 0. The two `logs` get copies of its
    stdout and its stderr while it runs, and may be the same file. `steps` is given for a Slurm
    script. It starts in `folder`, if that is given. The warnings of the `guards` join its stderr.
    It is also stopped once `why_recalled` returns a reason. Raises OSError if its output can't be
    stored.
    """
    if current().stop_order is not None:
        return Ended(128 + signal.SIGTERM, STOPPED)
    if attempt is not None:
        # Output in Python's buffer would be lost with the machine.
        env = {"PYTHONUNBUFFERED": "1", **env, "GRID_ATTEMPT": str(attempt.number)}
    processes.adopt_orphans()
    before_signal = attempt.before_signal if attempt else lambda: None
    limit = _Limit(timeout_s, notice, steps, before_signal, why_recalled)
    # The worker must survive a shutdown's signals, and a script's `kill 0`. A handler is used
    # because the command would inherit SIG_IGN. We bypass the grid's patch of `signal`, which would
    # have the handlers restored after each task: this worker runs only commands.
    for number in sorted(shutdown.SIGNALS):
        patches.original("_signal.signal")(number, limit.on_signal)
    # Workers share /tmp, so record that the absolute paths in the command belong to this task.
    tmp_hooks.hold_paths_in(argv)
    with contextlib.ExitStack() as stack:
        stdin_file = stack.enter_context(FileIO(stdin or os.dup(0)))
        if guards is not None:
            env = stack.enter_context(guards.prepared(env))
        # If both streams go to one log, they must be read in the order of the writes.
        pipes = Pipes(stack, is_ordered=logs[0] is logs[1] is not None)
        try:
            in_start_folder = contextlib.chdir(folder) if folder else contextlib.nullcontext()
            with pipes.writers[0] as stdout, pipes.writers[1] as stderr, in_start_folder:
                process = _Child(argv, [stdin_file, stdout, stderr], env)
        except OSError as error:
            status = NOT_FOUND if error.errno == errno.ENOENT else NOT_RUNNABLE
            return Ended(status, f"{argv[0]} can't be started: {error.strerror}")
        stack.callback(limit.close)
        stack.callback(process.kill_all)
        copies = attempt.streams if attempt else (None, None)
        out, err = _Capture(1, stack, logs[0], copies[0]), _Capture(2, stack, logs[1], copies[1])

        def said() -> Any:
            """Return the stderr of this job's attempts. A reused job may have had other files."""
            if attempt is None:
                return err.take()
            data = changes.read(attempt.streams[1].name)
            borders = (match.end() for match in re.finditer(INHERITED_LOG.encode(), data))
            return memoryview(data)[max(borders, default=0) :]

        def add_warnings() -> None:
            for line in guards.warnings() if guards else ():
                # A fork of the program, or an earlier attempt, may have given the same warning.
                earlier = said()
                if not re.search(re.escape(line), earlier):
                    is_fresh_line = bytes(memoryview(earlier)[-1:]) in (b"", b"\n")
                    err.add(line if is_fresh_line else b"\n" + line)

        if guards is not None:
            guards.pid = process.pid
        _read(process, pipes, [out, err], limit, attempt is None or attempt.is_live, add_warnings)
        if own_forms:
            err.add(b"", is_last=True)
        add_warnings()
        if attempt is not None:
            attempt.statuses.extend(process.statuses)
        status, why = _verdict(process.status or 0, limit.why, said)
        return Ended(status, why, out.take(), err.take())


def _verdict(status: int, why: str, said: Callable[[], Any]) -> tuple[int, str]:
    """Return a command's final status and reason. `why` we stopped it, and `said` gives stderr."""
    if why == STOPPED:
        status = 128 + signal.SIGTERM
    elif why:
        status = TIMED_OUT
    elif status < 0:
        status, why = 128 - status, f"killed by signal {-status} ({signal.strsignal(-status)})"
    elif not status and re.search(GUARDS_FAILURE, said()):
        status, why = 1, WENT_ON
    return status, why


def settle_stop() -> None:
    """Set a stopped command's files aside, or exit if the command is going to run again."""
    session = current()
    assert session.stop_order is not None
    if not session.stop_order.keeps_output:
        os._exit(0)
    set_files_aside()


def set_files_aside(logs: Sequence[str] = ()) -> None:
    """Have the command's files go into the job's folder for unfinished ones, except its `logs`."""
    setup = current().setup
    if (copy := folders.current) is not None:
        copy.mark_unfinished(setup.workdir, patterns.unfinished_folder(setup.job), logs)


def _read(
    process: _Child,
    pipes: Pipes,
    captures: list[_Capture],
    limit: _Limit,
    is_live: bool,
    add_warnings: Callable[[], None],
) -> None:
    """Read from the pipes until the command has ended, or has used up its time after SIGTERM.

    The command's exit and the closing of its pipes are separate events, so there are three cases:

    - It has had SIGTERM. It and its descendants get the grace period to end.
    - It has exited in time. Descendants that hold the pipes get `LINGER_S` to close them.
    - It has closed the pipes but still runs. We wait for its exit instead of for output.

    `pipes.open` has the pipes that have not ended yet. The caller kills whatever is left.
    """
    began_s = time.monotonic()
    age_limit_s = math.inf
    pause_s = FIRST_PAUSE_S
    session = current()
    look_for_files_s = math.inf if session.setup.is_resumable else wire.LONG_RUN_S
    while (age_s := time.monotonic() - began_s) < age_limit_s:
        if age_s > look_for_files_s and folders.current is not None:
            look_for_files_s += FILES_LOOK_S
            if folders.current.changed():
                session.channel.send(wire.Print(*session.task[:2], wire.WROTE_FILES_FD))
                look_for_files_s = math.inf
        add_warnings()
        if age_s > LIVE_AFTER_S and is_live:
            for capture in captures:
                capture.show()
        was_running = process.status is None
        has_ended = process.reap()
        if not has_ended:
            limit.apply(process.pid, age_s)
        elif was_running and not limit.is_reached:
            limit.note_end(session.setup.is_resumable or process.status in SIGNALLED_STATUSES)
        if limit.is_reached:
            age_limit_s = min(age_limit_s, age_s + limit.grace_s)
            limit.follow_up()
            # A shell without a trap ends at once, while its programs may still be saving.
            if has_ended and not (pipes.open or processes.children(os.getpid())):
                return
        elif has_ended:
            if not pipes.open:
                return
            age_limit_s = min(age_limit_s, age_s + LINGER_S)
        elif not pipes.open:
            # False means that this system can't wait with a timeout, so we poll.
            if not processes.wait_for_exit(process.pid, LOOK_S):
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, LOOK_S / 2)
            continue
        for stream, data in pipes.read(LOOK_S):
            captures[stream].add(data)
    if limit.is_reached:
        limit.before_signal()
        process.statuses.append(-signal.SIGKILL)
