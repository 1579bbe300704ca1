"""Starts and controls a job's fork server, the process that forks the job's other processes.

Those processes are the workers, which run tasks, and the driver, which runs the job's script. The
fork server imports the common modules once, so that each new process starts quickly.
The fork server's own code is in `child/fork_server.py`. This module is the peer's side. It uses a
control socket to send fork and kill orders, and to receive reports of exits.

When the control socket closes, the fork server and all its children are killed. A sandbox dies with
the thread that started it, so the fork server is always started from trio's main thread.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import socket
import subprocess
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from grid.ipc import frames, wire
from grid.platform import processes, progress, resources, shutdown
from grid.platform.memory import anonymous_file
from grid.protocol.errors import PeerError
from grid.worker.child import orders
from grid.worker.processes.environment import Environment
from grid.worker.processes.installation import replaced_note
from grid.worker.processes.sandbox_spec import SandboxSpec, libraries

END_S_MAX = 2.0
"""The time that a fork server gets to exit once its socket is closed. After that, the fork server
is killed.
"""
KILL_S_MAX = 30.0
"""The time limit between an order to kill a child and the report of its exit.

A job's code could suspend the fork server, which would then not carry out the order. If the report
is late, the job's whole sandbox is therefore killed. The limit is long because the kernel takes
seconds to free a large process.
"""
STDERR_BYTES_MAX = 1 << 20
"""The maximum number of bytes that are read from a fork server's stderr to find out why it failed.
"""
CHANNEL_BUFFER_BYTES = 1 << 20
"""The buffer size of a child's socket. It is large so that sending a batch of arguments takes only
a few system calls.
"""
BOOTSTRAP = Path(__file__).parents[1] / "child" / "bootstrap.py"
DOCTOR_HINT = "To check that machine, type there: grid doctor"
STUCK_HINT = "Check that machine's load and its disks, and run the job again"
RETRY_HINT = "Run the job again. If this recurs, type on that machine: grid doctor"


class WorkerStartError(PeerError):
    """A job's process could not be started. The message gives the reason in one line."""


def command(environment: Environment, control_fd: int) -> list[str]:
    """Return the command line that starts a fork server (see `child/bootstrap.py`)."""
    argv = [environment.python, *environment.flags, "-S", "-s", "-P", "-X", "utf8"]
    argv += [str(BOOTSTRAP), f"control={control_fd}"]
    # `grid` always comes from the peer's installation. The other libraries are fallbacks, which are
    # used only if the job's environment lacks them.
    for name, folder in libraries(environment).items():
        prefix = "" if name == "grid" else "fallback="
        argv.append(f"{prefix}{name}={folder.parent}")
    # A separately installed sqlglot replaces the peer's, because the last fallback for a name wins.
    if environment.sqlglot:
        argv.append(f"fallback=sqlglot={environment.sqlglot.sites[0]}")
    argv += [f"path={entry}" for entry in environment.path]
    argv += [f"site={folder}" for folder in environment.sites]
    argv += [f"preload={module}" for module in environment.preloaded]
    argv.append(f"prefix={environment.prefix}")
    return argv


@dataclass(eq=False)
class ForkServer:
    """The peer's handle on one fork server.

    Create it with `start`, and then call `run` in a nursery. `close` kills the fork server and its
    children.
    """

    _process: subprocess.Popen[bytes]
    _socket: socket.socket
    _stderr: int
    sandbox_spec: SandboxSpec | None
    """The sandbox in which the fork server runs, or None if it has none."""
    sandbox_info: wire.SandboxInfo | None
    environment: Environment

    def __post_init__(self) -> None:
        self._socket.setblocking(False)  # noqa: FBT003
        self._stderr_output = b""
        self._last_child_number = 0
        """The number of the latest child."""
        self._pending_forks: dict[int, tuple[trio.Event, list[orders.Forked]]] = {}
        """The unanswered forks, by child number: an event, and a list that receives the answer."""
        self._on_exit: dict[int, Callable[[orders.Exited | None], None]] = {}
        """The callback of each child, by child number, until its exit has been reported."""
        self._process_groups: dict[int, int] = {}
        """The process group of each running child, by child number. It is unused with a sandbox."""
        self._kills_due_s: dict[int, float] = {}
        """The deadline for the report of each killed child's exit (see `KILL_S_MAX`)."""
        self._report_wait = trio.CancelScope()
        """The scope of the wait for reports. `kill` cancels it, so that a new deadline applies."""
        self._closed = False
        self._find_answered = trio.Event()
        """Set when the server has answered an `orders.Find`, or has exited."""
        self._programs_present: tuple[bool, ...] = ()
        """The answer to the latest `orders.Find`, with one flag for each program."""
        self.ready = trio.Event()
        """An event that is set when the fork server accepts orders, or when it has died."""
        self.gone = trio.Event()
        """An event that is set when the fork server and all its children have exited."""
        self.pid = self._process.pid
        """The id of the outermost process. With a sandbox, that process is bubblewrap, the tool
        that creates the sandbox. The child of bubblewrap is the sandbox's process 1, whose child is
        the fork server.
        """
        self.on_fill: Callable[[orders.Fill], None] = lambda report: None
        """Called when a child waits for a file to be downloaded. Answer with `send`.

        `JobProcesses` assigns it, because a spare server starts before its job is known.
        """

    @classmethod
    def start(cls, environment: Environment, sandbox_spec: SandboxSpec | None = None) -> ForkServer:
        """Start a fork server. Raises WorkerStartError."""
        ours, theirs = socket.socketpair()
        # `send` kills the fork server if this buffer is full. The default one holds 278 orders,
        # which is too few if every worker causes an order at the same moment.
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, CHANNEL_BUFFER_BYTES)
        stderr = anonymous_file("stderr")
        argv = command(environment, theirs.fileno())
        fds = tuple[int, ...]()
        sandbox_info = None
        starting = contextlib.ExitStack()
        try:
            if sandbox_spec is not None:
                argv, fds, sandbox_info = starting.enter_context(
                    sandbox_spec.command(argv, environment)
                )
            starting.enter_context(shutdown.blocked())
            process = subprocess.Popen(
                argv,
                env=environment.start_variables(),
                # `script_variables` is set if the user ran `python job.py` directly. The working
                # directory is then kept, because LD_PRELOAD may contain a relative path.
                cwd="/" if environment.script_variables is None else None,
                pass_fds=[theirs.fileno(), *fds],
                stdin=subprocess.DEVNULL,
                stdout=stderr,
                stderr=stderr,
                start_new_session=True,
            )
        except OSError as error:
            ours.close()
            os.close(stderr)
            raise WorkerStartError(
                f"can't start {environment.python}: {error.strerror or error}. {DOCTOR_HINT}"
            ) from error
        finally:
            starting.close()
            theirs.close()
        return cls(process, ours, stderr, sandbox_spec, sandbox_info, environment)

    async def run(self) -> None:
        """Handle the server's reports until it exits. On cancellation, kill it and wait for it."""
        try:
            await self._read_reports()
        finally:
            self.close()
            with trio.CancelScope(shield=True):
                await self._end()
            self._forget_children()
            # This call caches the fork server's output, which must happen before its file is
            # closed.
            self.last_error_line()
            os.close(self._stderr)
            self.gone.set()
            self._find_answered.set()
            self.ready.set()
            self._socket.close()

    async def wait_ready(self) -> None:
        """Wait until the server accepts orders. Raises WorkerStartError if it dies or times out."""
        await while_progressing(self.pid, self.ready.wait)
        if not self.ready.is_set():
            self.close()
            raise WorkerStartError(
                f"the job's Python did not start: it {progress.STUCK}. {STUCK_HINT}"
            )
        if self.gone.is_set() or self._closed:
            raise WorkerStartError(
                f"the job's Python could not start: {self.last_error_line()}"
                + (replaced_note() or f". {DOCTOR_HINT}")
            )

    def last_error_line(self) -> str:
        """Return the last line that the server wrote, or its exit status if it wrote nothing."""
        if not self.gone.is_set():
            self._stderr_output = os.pread(self._stderr, STDERR_BYTES_MAX, 0)
        lines = self._stderr_output.decode(errors="replace").strip().splitlines()
        return lines[-1] if lines else f"the process ended with status {self._process.poll()}"

    async def fork(
        self,
        role: str,
        fds: dict[str, int],
        memory_bytes_max: int,
        on_exit: Callable[[orders.Exited | None], None],
    ) -> tuple[int, int]:
        """Fork a child, and return (child number, process id). `kill` takes the child number.

        The child gets copies of `fds`, which the caller must still close. When the child exits,
        `on_exit` is called once with the report, or with None if there is none. All its
        descendants are dead by then. Raises WorkerStartError.
        """
        self._last_child_number += 1
        number = self._last_child_number
        forked = trio.Event()
        answer = list[orders.Forked]()
        self._pending_forks[number] = forked, answer
        self._on_exit[number] = on_exit
        try:
            orders.send_order(
                self._socket,
                orders.Fork(
                    number, role, tuple(fds), memory_bytes_max, self.environment.open_files_max
                ),
                list(fds.values()),
            )
        except OSError as error:
            self._on_exit.pop(number, None)
            self._pending_forks.pop(number, None)
            raise WorkerStartError(
                f"the job's fork server is gone: {self.last_error_line()}. {RETRY_HINT}"
            ) from error
        try:
            await self._await_answer(forked)
        finally:
            self._pending_forks.pop(number, None)
            if not answer:
                self.kill(number)
        if not answer or answer[0].error:
            self._on_exit.pop(number, None)
            raise WorkerStartError(
                answer[0].error
                if answer
                else f"the job's fork server ended: {self.last_error_line()}. {RETRY_HINT}"
            )
        pid = answer[0].pid
        return number, (pid if self.sandbox_spec is None else self._outer_pid(pid))

    async def missing(self, programs: tuple[str, ...], path: str) -> list[str]:
        """Return those of the programs that the fork server's children can't run with this PATH.

        The fork server is asked because a sandbox hides most of the machine. Raises
        WorkerStartError.
        """
        self._find_answered = trio.Event()
        self._programs_present = ()
        with contextlib.suppress(OSError):
            orders.send_order(self._socket, orders.Find(programs, path), [])
            await self._await_answer(self._find_answered)
        if len(self._programs_present) != len(programs):
            raise WorkerStartError(
                f"the job's fork server ended: {self.last_error_line()}. {RETRY_HINT}"
            )
        return [name for index, name in enumerate(programs) if not self._programs_present[index]]

    async def _await_answer(self, answered: trio.Event) -> None:
        """Wait for `answered`, but give up if the fork server makes no progress."""
        # Leave the workers out, because they may be busy while the fork server is stuck. In a
        # sandbox, the three processes to watch are two of bubblewrap and the fork server.
        await while_progressing(self.pid, answered.wait, 1 if self.sandbox_spec is None else 3)

    def _outer_pid(self, inner: int) -> int:
        """Translate a child's process id inside the sandbox to its id outside.

        Return 0 if the child is not found.
        """
        for init in processes.children(self.pid):
            for server in processes.children(init)[:1]:
                # Search from the end of the list, where the newest children are.
                for pid in processes.children(server)[: -resources.PROCESSES_MAX : -1]:
                    if processes.inner_pid(pid) == inner:
                        return pid
        return 0

    def kill(self, number: int) -> None:
        """Order the fork server to send SIGKILL to a child and its descendants."""
        if self.sandbox_spec is not None and number in self._on_exit:
            self._kills_due_s.setdefault(number, trio.current_time() + KILL_S_MAX)
            self._report_wait.cancel()
        self.send(orders.Kill(number))

    def terminate(self, number: int, grace_s: float) -> None:
        """Order the fork server to send SIGTERM to a child and its descendants."""
        self.send(orders.Terminate(number, grace_s))

    def send(self, order: orders.Kill | orders.Terminate | orders.Filled | orders.Expire) -> None:
        """Send an order that has no answer."""
        try:
            orders.send_order(self._socket, order, [])
        except BlockingIOError:
            # The fork server has stopped reading orders. Killing it kills its children too.
            self._kill_server()
        except OSError:
            # The fork server has already exited, and so have its children.
            pass

    def close(self) -> None:
        """Begin to shut down the fork server and its children. `gone` is set when all have exited.

        A second call is harmless.
        """
        if not self._closed:
            self._closed = True
            if self.sandbox_spec is not None and self._process.poll() is None:
                # Kill the sandbox's process 1. bubblewrap then exits once all processes inside the
                # sandbox have exited.
                for init in processes.children(self.pid):
                    with contextlib.suppress(OSError):
                        os.kill(init, signal.SIGKILL)
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    async def _read_reports(self) -> None:
        """Handle reports until the socket closes, one is malformed, or a kill is overdue."""
        reader = frames.FrameReader(orders.report_decoder)
        while True:
            try:
                data = self._socket.recv(4 << 10)
            except BlockingIOError:
                if trio.current_time() >= self._due_s():
                    return
                with trio.move_on_at(self._due_s()) as self._report_wait:
                    await trio.lowlevel.wait_readable(self._socket)
                continue
            except OSError:
                return
            if not data:
                return
            try:
                for report, _ in reader.feed(data):
                    self._handle(report)
            except frames.FrameError:
                return
            if trio.current_time() >= self._due_s():
                return
            # A compromised fork server could send data endlessly, so let other trio tasks run.
            await trio.lowlevel.checkpoint()

    def _due_s(self) -> float:
        """Return the earliest deadline for the report of a killed child's exit."""
        self._kills_due_s = {
            number: due_s for number, due_s in self._kills_due_s.items() if number in self._on_exit
        }
        return min(self._kills_due_s.values(), default=math.inf)

    def _handle(self, report: orders.Report) -> None:
        if isinstance(report, orders.Hello):
            self.ready.set()
        elif isinstance(report, orders.Fill):
            self.on_fill(report)
        elif isinstance(report, orders.Found):
            self._programs_present = report.present
            self._find_answered.set()
        elif isinstance(report, orders.Forked):
            if self.sandbox_spec is None and report.pid > 0:
                self._process_groups[report.child] = report.pid
            pending_fork = self._pending_forks.get(report.child)
            if pending_fork is not None:
                forked, answer = pending_fork
                answer.append(report)
                forked.set()
        else:
            self._process_groups.pop(report.child, None)
            on_exit = self._on_exit.pop(report.child, None)
            if on_exit is not None:
                # The server is not trusted, so an impossible status counts as unknown.
                on_exit(report if -signal.NSIG < report.status <= 0xFF else None)

    def _forget_children(self) -> None:
        # A fork server that exits normally kills its children first, but one that a signal has
        # killed (a negative return code) can't. In that case Linux kills the children but not their
        # subprocesses, and other systems kill no process at all. Each child's process group is
        # therefore killed here.
        for group in self._process_groups.values() if self._process.returncode < 0 else ():
            with contextlib.suppress(OSError):
                os.killpg(group, signal.SIGKILL)
        for forked, _ in self._pending_forks.values():
            forked.set()
        for on_exit in list(self._on_exit.values()):
            on_exit(None)
        self._on_exit.clear()

    async def _end(self) -> None:
        """Wait for the fork server to exit, and kill it if it takes longer than `END_S_MAX`."""
        with trio.move_on_after(END_S_MAX):
            await _wait(self._process)
        if self._process.poll() is None:
            self._kill_server()
            await _wait(self._process)

    def _kill_server(self) -> None:
        with contextlib.suppress(OSError):
            self._process.send_signal(signal.SIGKILL)


async def while_progressing(
    pid: int, wait: Callable[[], Awaitable[object]], processes_max: int = progress.PROCESSES_MAX
) -> bool:
    """Return True once `wait` has returned, or cancel it and return False if `pid` is stuck.

    Progress counts in at most `processes_max` processes: `pid` itself, its children, and so on.
    """
    async with trio.open_nursery() as nursery:

        async def finish() -> None:
            await wait()
            nursery.cancel_scope.cancel()

        nursery.start_soon(finish)
        for wait_s in progress.waits(pid, processes=processes_max):
            await trio.sleep(wait_s)
        nursery.cancel_scope.cancel()
        return False
    return True


async def _wait(process: subprocess.Popen[bytes]) -> None:
    """Poll until a process has exited. Use this only for a process that is about to exit."""
    while process.poll() is None:  # noqa: ASYNC110 - there is no event to wait for
        await trio.sleep(0.001)
