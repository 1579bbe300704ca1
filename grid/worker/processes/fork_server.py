"""The peer's side of a zygote: it starts it, orders forks and kills, and hears of exits.

When the control socket ends, the zygote and all it has forked are gone. Processes are started in
trio's own thread: a sandbox dies with the thread that started it.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path

import trio

from grid.ipc import frames, wire
from grid.platform import processes, resources
from grid.platform.memory import anonymous_file
from grid.protocol.errors import PeerError
from grid.worker.child import orders
from grid.worker.processes.enclosure import Enclosure, libraries
from grid.worker.processes.environment import Environment
from grid.worker.processes.installation import replaced_note

START_S_MAX = 60.0
"""A cold start imports from a cold disk; anything slower is broken."""
END_S_MAX = 2.0
"""For a zygote that was told to end, before it is killed."""
KILL_S_MAX = 30.0
"""From the order to kill a child to the report of its end. Then the whole sandbox is ended: a job
can stop its zygote. The kernel takes seconds to free a large process.
"""
STDERR_BYTES_MAX = 1 << 20
"""Of what a zygote wrote: far more than the reason why it could not start."""
CHANNEL_BUFFER_BYTES = 1 << 20
"""Of the sockets to children: large enough that a page goes out in a few system calls."""
BOOTSTRAP = Path(__file__).parents[1] / "child" / "bootstrap.py"


class WorkerStartError(PeerError):
    """A job's process could not be started; one line that says why."""


def command(environment: Environment, control_fd: int) -> list[str]:
    """The command line of a zygote."""
    return [
        environment.python,
        *environment.flags,
        *("-S", "-s", "-P", "-X", "utf8"),
        str(BOOTSTRAP),
        f"control={control_fd}",
        *(
            ("" if name == "grid" else "fallback=") + f"{name}={folder.parent}"
            for name, folder in libraries().items()
        ),
        *(f"path={entry}" for entry in environment.path),
        *(f"site={folder}" for folder in environment.sites),
        f"prefix={environment.prefix}",
    ]


class ForkServer:
    """One running zygote: `start`, then `run` in a nursery. `close` ends it and its children."""

    def __init__(
        self, process: subprocess.Popen[bytes], connection: socket.socket, stderr: int
    ) -> None:
        connection.setblocking(False)
        self._process = process
        self._socket = connection
        self._stderr = stderr
        self._said = b""
        self._last = 0
        self._forks: dict[int, tuple[trio.Event, list[orders.Forked]]] = {}
        self._on_exit: dict[int, Callable[[int | None], None]] = {}
        self._groups: dict[int, int] = {}
        """The process group of each living child by its number, where there is no sandbox."""
        self._kills_due_s: dict[int, float] = {}
        self._waiting = trio.CancelScope()
        self._closed = False
        self.ready = trio.Event()
        """Set when it takes orders, and when it is gone."""
        self.gone = trio.Event()
        """Set when the zygote and all its children are gone."""
        self.pid = process.pid
        """Of the outermost process. In a sandbox, bubblewrap starts process 1, and that the
        zygote.
        """
        self.enclosure: Enclosure | None = None
        self.walls: wire.Walls | None = None

    @classmethod
    def start(cls, environment: Environment, enclosure: Enclosure | None = None) -> ForkServer:
        """Start a zygote. Raises WorkerStartError."""
        ours, theirs = socket.socketpair()
        stderr = anonymous_file("stderr")
        argv, fds, walls = command(environment, theirs.fileno()), tuple[int, ...](), None
        starting = contextlib.ExitStack()
        try:
            if enclosure is not None:
                argv, fds, walls = starting.enter_context(enclosure.command(argv, environment))
            process = subprocess.Popen(
                argv,
                env=environment.start_variables(),
                # the script's LD_PRELOAD may be relative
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
                f"can't start {environment.python}: {error.strerror or error}"
            ) from error
        finally:
            starting.close()
            theirs.close()
        server = cls(process, ours, stderr)
        server.enclosure, server.walls = enclosure, walls
        return server

    async def run(self) -> None:
        """Hear the zygote until it is gone."""
        try:
            await self._hear()
        finally:
            self.close()
            with trio.CancelScope(shield=True):
                await self._end()
            self._forget_children()
            self.last_words()
            os.close(self._stderr)
            self.gone.set()
            self.ready.set()
            self._socket.close()

    async def wait_ready(self) -> None:
        """Wait until it takes orders. Raises WorkerStartError."""
        with trio.move_on_after(START_S_MAX):
            await self.ready.wait()
        if not self.ready.is_set():
            self.close()
            raise WorkerStartError(f"the job's Python did not start within {START_S_MAX:.0f} s")
        if self.gone.is_set() or self._closed:
            raise WorkerStartError(
                f"the job's Python could not start: {self.last_words()}{replaced_note()}"
            )

    def last_words(self) -> str:
        """The last line that the zygote wrote to its stderr."""
        if not self.gone.is_set():
            self._said = os.pread(self._stderr, STDERR_BYTES_MAX, 0)
        lines = self._said.decode(errors="replace").strip().splitlines()
        return lines[-1] if lines else f"it ended with status {self._process.poll()}"

    async def fork(
        self,
        role: str,
        fds: dict[str, int],
        memory_bytes_max: int,
        on_exit: Callable[[int | None], None],
    ) -> tuple[int, int]:
        """Fork a child and return (its number, its pid); `fds` stay the caller's.

        `on_exit` is called once with its status (None: unknown) when it has ended. Raises
        WorkerStartError.
        """
        self._last += 1
        number = self._last
        forked, answer = trio.Event(), list[orders.Forked]()
        self._forks[number] = forked, answer
        self._on_exit[number] = on_exit
        try:
            orders.send_order(
                self._socket,
                orders.Fork(number, role, tuple(fds), memory_bytes_max),
                list(fds.values()),
            )
        except OSError as error:
            self._on_exit.pop(number, None)
            self._forks.pop(number, None)
            raise WorkerStartError(f"the job's fork server is gone: {self.last_words()}") from error
        try:
            with trio.move_on_after(START_S_MAX):
                await forked.wait()
        finally:
            self._forks.pop(number, None)
            if not answer:
                self.kill(number)
        if not answer or answer[0].error:
            self._on_exit.pop(number, None)
            raise WorkerStartError(
                answer[0].error if answer else f"the job's fork server ended: {self.last_words()}"
            )
        return number, answer[0].pid if self.enclosure is None else self._outer_pid(answer[0].pid)

    def _outer_pid(self, inner: int) -> int:
        """Return our number for a child of the zygote in a sandbox; 0 if it has ended, or never
        was.
        """
        for init in processes.children(self.pid):
            for zygote in processes.children(init)[:1]:
                for pid in processes.children(zygote)[: -resources.PROCESSES_MAX : -1]:
                    if processes.inner_pid(pid) == inner:
                        return pid
        return 0

    def kill(self, number: int) -> None:
        """SIGKILL a child and its process group."""
        if self.enclosure is not None and number in self._on_exit:
            self._kills_due_s.setdefault(number, trio.current_time() + KILL_S_MAX)
            self._waiting.cancel()
        try:
            orders.send_order(self._socket, orders.Kill(number), [])
        except BlockingIOError:
            self._kill_zygote()  # it does not read its orders, and its children end with it
        except OSError:
            pass  # gone already, and its children with it

    def close(self) -> None:
        """End the zygote and everything it forked; `gone` says when. Idempotent."""
        if not self._closed:
            self._closed = True
            if self.enclosure is not None and self._process.poll() is None:
                # bubblewrap then ends only after all that is inside
                for init in processes.children(self.pid):
                    with contextlib.suppress(OSError):
                        os.kill(init, signal.SIGKILL)
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    async def _hear(self) -> None:
        reader = frames.FrameReader(orders.report_decoder)
        while True:
            try:
                data = self._socket.recv(4 << 10)
            except BlockingIOError:
                if trio.current_time() >= self._due_s():
                    return
                with trio.move_on_at(self._due_s()) as self._waiting:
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
            await trio.lowlevel.checkpoint()  # it may never stop talking

    def _due_s(self) -> float:
        """Return by when the zygote must have reported the next end of a child."""
        self._kills_due_s = {
            number: due_s for number, due_s in self._kills_due_s.items() if number in self._on_exit
        }
        return min(self._kills_due_s.values(), default=math.inf)

    def _handle(self, report: orders.Report) -> None:
        if isinstance(report, orders.Hello):
            self.ready.set()
        elif isinstance(report, orders.Forked):
            if self.enclosure is None and report.pid > 0:
                self._groups[report.child] = report.pid
            waiting = self._forks.get(report.child)
            if waiting is not None:
                waiting[1].append(report)
                waiting[0].set()
        else:
            self._groups.pop(report.child, None)
            on_exit = self._on_exit.pop(report.child, None)
            if on_exit is not None:
                on_exit(report.status if -signal.NSIG < report.status <= 0xFF else None)

    def _forget_children(self) -> None:
        # A zygote that exits has killed its children. One that was killed could not, and only Linux
        # ends them with it, without the programs that they have started.
        for group in self._groups.values() if self._process.returncode < 0 else ():
            with contextlib.suppress(OSError):
                os.killpg(group, signal.SIGKILL)
        for forked, _ in self._forks.values():
            forked.set()
        for on_exit in list(self._on_exit.values()):
            on_exit(None)
        self._on_exit.clear()

    async def _end(self) -> None:
        """Wait for the process to end, kill it if it does not."""
        self.close()
        with trio.move_on_after(END_S_MAX):
            await _wait(self._process)
        if self._process.poll() is None:
            self._kill_zygote()
            await _wait(self._process)

    def _kill_zygote(self) -> None:
        with contextlib.suppress(OSError):
            self._process.send_signal(signal.SIGKILL)


async def _wait(process: subprocess.Popen[bytes]) -> None:
    """Wait until a process that is about to end has ended."""
    while process.poll() is None:  # noqa: ASYNC110 - nobody tells: it is a look at a process
        await trio.sleep(0.001)
