"""Takes the peer's orders, and serves each of the user's connections in a thread.

The package's docstring says in which two ways the server runs.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import select
import shutil
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from subprocess import CalledProcessError
from typing import Any, Final, NoReturn

from grid.ipc import frames, terminal, umask, wire
from grid.ipc.channel import Channel
from grid.ipc.phrases import first_few, format_duration
from grid.platform import background, holding, processes, shutdown, termination
from grid.platform.processes import NOT_FOUND, NOT_RUNNABLE, TIMED_OUT
from grid.worker.child.shell import transfers, variables
from grid.worker.child.shell.calls.entrance import Entrance
from grid.worker.child.shell.layer import Layer
from grid.worker.child.shell.session import LOOK_S, Session

UNATTENDED: Final = terminal.Attach(term="xterm-256color")
"""The terminal of a command that has had to start without its user."""
THREAD_STACK_BYTES: Final = 512 << 10
"""Each connection has two threads, whose stacks count against the job's memory."""
LAST_OUTPUT_S: Final = 1.0
"""The time that a stopped shell's last output gets to reach its reader."""
SETTLE_S: Final = 0.5
"""After a main command's end, the programs that it leaves get this long to start or to end."""


def run_beside(sock: socket.socket) -> NoReturn:
    """Serve beside a script or a task, whose `Setup` is the first message on `sock`."""
    import platform

    import msgspec

    from grid.api.folders import opens
    from grid.api.settings import locales
    from grid.platform import open_filter
    from grid.worker.child import import_path

    channel = Channel(sock, wire.to_child_decoder)
    setup, _ = channel.receive()
    os.environ.clear()
    os.environ.update(setup.env | setup.pinned)
    os.environb.update(locales.usable_variables(os.environb))
    if (mask := umask.of_job(setup.env)) is not None:
        os.umask(mask)
        del os.environ[umask.VARIABLE]
    # Without the seccomp filter, a file that has yet to be downloaded would read as zeros. Only a
    # worker's kind of filter can handle a folder that is an overlay.
    if setup.placeholders:
        role = "worker" if os.path.ismount(setup.code) else "driver"
        opens.watch(msgspec.structs.replace(setup, role=role))
        if not open_filter.widen(open_filter.AT_START):
            sys.exit("the kernel refuses the seccomp filter that fetches the job's files")
    os.chdir(setup.workdir)
    # This is called for PYTHONPATH. The job's modules must not replace this process's own.
    own_path = sys.path[:]
    import_path.enter(setup)
    sys.path[:] = own_path
    channel.send(wire.Ready(os.getpid(), platform.python_version()))
    # A script here makes its calls in its own process, so that breakpoints work in them too.
    env = {**os.environb, b"GRID_IN_PROCESS": b"1"}
    place = f"{setup.job_name} on {setup.name}"
    env = variables.for_commands(env, setup.spool, place, has_sandbox=bool(setup.sandbox))
    Server(setup.job_name, setup.name, env).run()


def run_as_command(arguments: Sequence[str]) -> NoReturn:
    """Serve as a shell job's command. `grid.api.commands.task` gives the `arguments`."""
    job, job_name, machine, receipts_path, scratch_folder, grace_s, *rest = arguments
    sandbox, opening, *command = rest
    # Python may have changed its own locale, which the user's programs must not inherit.
    env = processes.initial_environment()
    place = f"{job_name} on {machine}"
    env = variables.for_commands(env, scratch_folder, place, has_sandbox=bool(sandbox))
    entrance = None
    if scheduler := env.pop(b"GRID_SHELL_SCHEDULER", None):
        entrance = Entrance(scratch_folder, os.fsdecode(scheduler))
        env[terminal.CALLS.encode()] = os.fsencode(entrance.folder)
    else:
        env[b"GRID_IN_PROCESS"] = b"1"
    layer = None
    with contextlib.suppress(CalledProcessError):
        layer = Layer(scratch_folder)
        env[b"PATH"] = os.fsencode(layer.prefix / "bin") + b":" + env[b"PATH"]
        if command[0] == layer.base_python:
            command[0] = layer.python
    uploads = transfers.Uploads(job, os.path.abspath(receipts_path))
    argv = [*map(os.fsencode, command)]
    first_line = os.fsencode(opening)
    Server(job_name, machine, env, argv, float(grace_s), uploads, layer, first_line, entrance).run()


class Server:
    """The server. With a `command`, it has a main terminal, and exits when that ends.

    If an interactive shell leaves a program under nohup, the server *lingers* until that has ended
    too. A user who returns meanwhile gets a new main terminal. The first one begins with the
    `opening`, which tells the user of a retry where its files come from.
    """

    def __init__(
        self,
        job_name: str,
        machine: str,
        env: dict[bytes, bytes],
        command: Sequence[bytes] = (),
        grace_s: float = 0.0,
        uploads: transfers.Uploads | None = None,
        layer: Layer | None = None,
        opening: bytes = b"",
        entrance: Entrance | None = None,
    ) -> None:
        # A shell would expand other characters in its prompt.
        self._place = re.sub(r"[^\w .+@-]", "_", f"{job_name}@{machine}")
        self._env = env
        self._entrance = entrance
        # Commands are looked up on this process's own PATH.
        os.environb[b"PATH"] = env[b"PATH"]
        self._uploads = uploads
        self._layer = layer
        self._command = command
        self._opening = opening
        self._grace_s = grace_s
        self._main: Session | None = None
        self._sessions: list[Session] = []
        self._lock = threading.RLock()
        """Held while a session starts, whose process would otherwise be taken for an orphan."""
        self._is_stopping = self._is_lingering = False
        self._idle_end: termination.Termination | None = None
        self._kill_at_s = math.inf
        self._wakeups, self._waker = socket.socketpair()
        """A byte on this pair tells the main loop that the main terminal has ended."""

    def run(self) -> NoReturn:
        """Serve until the main terminal has ended, or until this process is killed."""
        processes.adopt_orphans()
        threading.stack_size(THREAD_STACK_BYTES)
        for number in shutdown.SIGNALS if self._command else ():
            signal.signal(number, self._on_signal)
        orders = socket.socket(fileno=os.dup(0))
        unattended_s = time.monotonic() + (terminal.FIRST_READER_S if self._command else math.inf)
        while not self._has_ended():
            readable = select.select([orders, self._wakeups], [], [], LOOK_S)[0]
            if self._wakeups in readable:
                self._wakeups.recv(1)
            if orders in readable:
                order, fds, _, _ = socket.recv_fds(orders, terminal.ORDER.size, 1)
                kind, number = terminal.ORDER.unpack(order)
                self._obey(kind, number, fds)
            self._reap_orphans()
            if time.monotonic() > unattended_s and not self._is_stopping:
                unattended_s = math.inf
                with self._lock:
                    if self._main is None:
                        _in_thread(self._pump, self._start(UNATTENDED, is_main=True))
        if self._uploads:
            receipt = terminal.IDLE_RECEIPT if self._idle_end else terminal.FINAL_RECEIPT
            self._uploads.count_transfer(receipt)
        if not self._is_stopping and self._main and self._main.exit:
            if names := [*filter(None, map(background.name_of, self._orphans()))]:
                _log(f"the shell has ended, and killed what still ran in it: {first_few(names, 5)}")
            os._exit(self._main.exit.status)
        status = TIMED_OUT if self._idle_end else 128 + signal.SIGTERM
        if self._main is not None:
            # The programs' last words come first.
            time.sleep(LOOK_S)
            _in_thread(self._main.finish, terminal.Exit(status)).join(LAST_OUTPUT_S)
        os._exit(status)

    def _obey(self, kind: int, number: int, fds: list[int]) -> None:
        if kind == terminal.CONNECT:
            for fd in fds:
                os.set_inheritable(fd, False)
                # The job may be at its limit of threads, and then the connection just closes.
                with contextlib.suppress(RuntimeError):
                    _in_thread(self._serve, socket.socket(fileno=fd), number)
        elif kind == terminal.OFFER_CALLS:
            for fd in fds:
                os.set_inheritable(fd, False)
                if self._entrance is not None:
                    _in_thread(self._entrance.hand_over, fd)
        elif kind == terminal.WARN_IDLE:
            self._announce(
                f"this shell is idle, and ends in {format_duration(number)} unless it is used. "
                "Its files will be kept"
            )
        elif not self._is_stopping:
            self._announce(
                f"this shell ends, because it was idle for {format_duration(number)}. "
                "To allow more, start one with --idle-timeout"
            )
            self._idle_end = termination.Termination(holding.children(os.getpid()), self._grace_s)
            self._kill_at_s = time.monotonic() + self._grace_s
            self._begin_stop()

    def _on_signal(self, *_: object) -> None:
        # The worker has signalled the user's programs too, and kills them after their time to save.
        if not self._is_stopping:
            self._show(f"the job is being stopped. Its programs have {self._grace_s:g} s to save")
            self._begin_stop()

    def _begin_stop(self) -> None:
        self._is_stopping = True
        termination.wake_descendants()

    def _has_ended(self) -> bool:
        if not self._is_stopping:
            with self._lock:
                self._is_lingering = self._is_lingering and any(self._under_nohup())
                return bool(self._main and self._main.exit) and not self._is_lingering
        if self._idle_end is not None:
            self._idle_end.advance()
        return time.monotonic() > self._kill_at_s or not termination.has_programs()

    def _announce(self, text: str) -> None:
        """Show a notice in all terminals, and in the job's log."""
        _log(text)
        self._show(text)

    def _show(self, text: str) -> None:
        for session in self._sessions:
            line = f"\r\ngrid: {text}\r\n" if session.has_terminal else f"grid: {text}\n"
            _in_thread(session.emit, 2, line.encode())

    def _orphans(self) -> list[int]:
        """Return the processes whose parents have ended, and that this one has adopted."""
        own = {session.pid for session in self._sessions}
        return [pid for pid in holding.children(os.getpid()) if pid not in own]

    def _reap_orphans(self) -> None:
        with self._lock:
            self._sessions = [each for each in self._sessions if each.exit is None]
            for pid in self._orphans():
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)

    def _under_nohup(self) -> Iterator[str]:
        terminals = [session.pid for session in self._sessions if session.has_terminal]
        return background.under_nohup([*self._orphans(), *terminals])

    def _pump(self, session: Session) -> None:
        """Pass on a command's output and its status. At a main one's end, decide on lingering."""
        status = session.pump()
        names = []
        if session is self._main and not self._is_stopping:
            if self._orphans():
                time.sleep(SETTLE_S)
            program, *arguments = map(os.fsdecode, self._command)
            is_shell = os.path.basename(program) in termination.SHELLS
            if session.has_terminal and is_shell and all(word[:1] == "-" for word in arguments):
                names = [*self._under_nohup()]
        if names:
            text = (
                f"grid: this only detaches, because nohup still runs {first_few(names, 5)}. "
                "The job ends when that has ended\r\n"
            )
            session.emit(2, os.fsencode(text))
            with self._lock:
                self._is_lingering = True
        session.finish(terminal.Exit(status, goes_on=bool(names)))
        if session is self._main:
            self._waker.send(b"!")

    def _serve(self, connection: socket.socket, port: int) -> None:
        # ChannelClosed is an OSError too.
        with connection, contextlib.suppress(OSError, frames.FrameError):
            connection.setblocking(True)  # noqa: FBT003
            if port:
                transfers.connect_port(connection, port)
                return
            connection.sendall(terminal.CONNECTED)
            channel = Channel(connection, terminal.to_server_decoder)
            request, body = channel.receive()
            if isinstance(request, terminal.Attach):
                self._attach(connection, channel, request)
            elif self._layer and isinstance(request, terminal.ListPackages):
                self._layer.serve(channel)
            elif isinstance(request, terminal.FileCall):
                from grid.worker.child.shell import file_calls

                file_calls.serve(channel, request, body)
            elif self._uploads:
                self._uploads.receive(channel, request)

    def _attach(self, connection: socket.socket, channel: Channel, attach: terminal.Attach) -> None:
        with self._lock:
            session = self._main
            is_main = bool(self._command) and not attach.command
            # A script that pipes commands in wants a shell of its own, and not the user's terminal.
            if session is not None and session.has_terminal and not (attach.term or attach.ticket):
                is_main = False
            if is_main and self._is_lingering and not attach.ticket:
                session, self._is_lingering = None, False
            if is_new := session is None or not is_main:
                session = self._start(attach, is_main=is_main)
        assert session is not None
        try:
            is_attached = session.attach(connection, channel, attach)
        finally:
            # The pump begins only now, so that the first reader gets all output.
            if is_new:
                _in_thread(self._pump, session)
        if is_attached:
            session.serve(channel)

    def _start(self, attach: terminal.Attach, *, is_main: bool) -> Session:
        """Start a command. If that fails, the session only tells the user why."""
        argv = self._command if is_main else attach.command
        env = self._env.copy()
        prompt = f"{self._place}$ "
        if list(argv) in ([], [terminal.DEFAULT_SHELL.encode()]):
            argv = [b"sh"]
            if shutil.which("bash"):
                # The machine's startup files would replace the prompt, and perhaps the job's PATH.
                argv, prompt = [b"bash", b"--norc"], f"{self._place}:\\W\\$ "
        if attach.term:
            env |= {b"TERM": variables.known_term(attach.term).encode(), b"PS1": prompt.encode()}
        try:
            session = Session(argv, env, attach, is_main)
        except OSError as error:
            status = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
            why = f"grid: {os.fsdecode(argv[0])} can't be started: {error.strerror}"
            failure = ["/bin/sh", "-c", f'printf "%s\\n" "$0" >&2; exit {status}', why]
            session = Session([*map(os.fsencode, failure)], env, attach, is_main)
        self._sessions.append(session)
        if is_main:
            if self._main is None and (opening := self._opening):
                session.emit(2, opening.replace(b"\n", b"\r\n") if attach.term else opening)
            self._main = session
        return session


def _log(text: str) -> None:
    print(f"grid: {text}", file=sys.stderr, flush=True)


def _in_thread(function: Callable[..., None], *arguments: Any) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread
