"""Serves one SSH connection on stdin and stdout, and passes each of its channels on to a job."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import threading
from dataclasses import dataclass, field
from typing import Final

import asyncssh

from cli.commands.shell.ssh import scp
from cli.commands.shell.ssh.files import JobFiles
from cli.commands.shell.ssh.link import Link, enter
from cli.display.text import short
from grid.ipc import terminal, terminal_modes
from grid.ipc.control_client import ControlError
from grid.peer.home import Home

COPY_BYTES: Final = 256 << 10
HEARTBEAT_S: Final = 1.0
"""The job gets a request at this interval. That finds a lost connection, and counts as use: an
editor sends too little through its forwarded port to keep a shell from being idle.
"""
FORWARDS_MAX: Final = 32
"""This many connections are forwarded at once, and further ones wait. Each counts against the
peer's limit on commands, of which they must leave enough for the user.
"""
ERROR_LEAD_S: Final = 0.05
"""rsync kills ssh as soon as stdout reports a failure, so the reason gets this much of a start."""
LOCALHOST: Final = "localhost", "127.0.0.1", "::1"
IN_BEST_SHELL: Final = b"sh", b"-c", b'exec "$(command -v bash || echo sh)" -c "$0"'
"""Runs the command line that follows in bash, or else in sh."""


def serve(home: Home, job: str) -> None:
    """Serve until `ssh` leaves. Raises ControlError if the job refuses this machine or is lost."""
    # ssh gives us two pipes, and asyncssh needs a socket.
    ours, theirs = socket.socketpair()
    for source, target in (0, ours.fileno()), (ours.fileno(), 1):
        threading.Thread(target=_copy, args=(source, target, ours), daemon=True).start()
    try:
        asyncio.run(JobServer(home, job).run(theirs))
    except OSError:
        raise ControlError(
            "connection-lost",
            f"job {short(job)} has ended or moved, or the connection to it was lost",
            f"see: grid status {short(job)}",
        ) from None


def _copy(source: int, target: int, sock: socket.socket) -> None:
    """Copy between two descriptors until one of them ends, and then shut down `sock`."""
    with contextlib.suppress(OSError), open(target, "wb", closefd=False) as file:
        while data := os.read(source, COPY_BYTES):
            file.write(data)
            file.flush()
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


class _JobEnd(asyncssh.SSHForwarder):
    """The job's end of a forwarded connection, which releases `room` when it closes."""

    def __init__(self, room: asyncio.Semaphore) -> None:
        super().__init__()
        self._room = room

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._room.release()


@dataclass
class JobServer(asyncssh.SSHServer):
    """Allows sessions, file transfers and connections to the job's localhost, and nothing else."""

    home: Home
    job: str
    _room: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(FORWARDS_MAX))

    async def run(self, sock: socket.socket) -> None:
        with contextlib.closing(await Link.open(self.home, self.job)) as link:
            connection = await asyncssh.run_server(
                sock,
                server_factory=lambda: self,
                server_host_keys=[asyncssh.generate_private_key("ssh-ed25519")],
                process_factory=self._run_session,
                sftp_factory=self._open_files,
                agent_forwarding=False,
                encoding=None,
                line_editor=False,
                # The default looks up this machine's name, which can take many seconds.
                gss_host=None,
            )
            while not connection.is_closed():
                await link.call("getpid")
                await asyncio.sleep(HEARTBEAT_S)

    def begin_auth(self, username: str) -> bool:
        """Ask for no authentication. The host checks this machine's certificate."""
        return False

    async def connection_requested(  # type: ignore[override]
        self, dest_host: str, dest_port: int, orig_host: str, orig_port: int
    ) -> asyncssh.SSHForwarder:
        """Connect a channel of `ssh -L` or `ssh -D`."""
        # Port 0 would lead to the shell server.
        if dest_host not in LOCALHOST or not 0 < dest_port <= 0xFFFF:
            why = "only the ports of the job's localhost can be reached"
            raise asyncssh.ChannelOpenError(asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED, why)
        await self._room.acquire()
        try:
            sock = await asyncio.to_thread(enter, self.home, self.job, dest_port)
        except ControlError as error:
            self._room.release()
            raise asyncssh.ChannelOpenError(asyncssh.OPEN_CONNECT_FAILED, error.message) from None
        loop = asyncio.get_running_loop()
        _, job_end = await loop.create_connection(lambda: _JobEnd(self._room), sock=sock)
        return asyncssh.SSHForwarder(job_end)

    async def _open_files(self, channel: asyncssh.SSHServerChannel[bytes]) -> JobFiles:
        return JobFiles(channel, await Link.open(self.home, self.job))

    async def _run_session(self, process: asyncssh.SSHServerProcess[bytes]) -> None:
        """Run a command or a further shell. The job's main terminal stays with `grid shell`."""
        if process.subsystem:
            process.stderr.write(b"grid: the only subsystem is sftp\n")
            process.exit(1)
            return
        command = [terminal.DEFAULT_SHELL.encode()]
        if process.command is not None:
            command = [*IN_BEST_SHELL, process.command.encode()]
        term = "" if process.term_type is None else process.term_type or "dumb"
        columns, rows, _, _ = process.term_size
        with contextlib.closing(await Link.open(self.home, self.job)) as link:
            if process.command and scp.REMOTE_END.match(process.command):
                await scp.serve(process, process.command, link)
                return
            await link.send(
                terminal.Attach(command, term, (rows, columns), modes=_modes(process), waits=True)
            )
            tasks = [
                asyncio.create_task(_pass_input(process, link)),
                asyncio.create_task(_pass_output(process, link)),
            ]
            await process.wait_closed()
            for task in tasks:
                task.cancel()


def _modes(process: asyncssh.SSHServerProcess[bytes]) -> dict[str, int]:
    """Return the modes of the user's terminal by name. SSH gives 255 for a disabled character."""
    return {
        name.removeprefix("PTY_"): terminal_modes.DISABLED if value == 255 else value
        for name, code in vars(asyncssh).items()
        if name.startswith("PTY_") and (value := process.term_modes.get(code)) is not None
    }


async def _pass_input(process: asyncssh.SSHServerProcess[bytes], link: Link) -> None:
    with contextlib.suppress(OSError, asyncssh.Error):
        while True:
            try:
                data = await process.stdin.read(COPY_BYTES)
            except asyncssh.TerminalSizeChanged as size:
                await link.send(terminal.Resize((size.height, size.width)))
            except (asyncssh.BreakReceived, asyncssh.SignalReceived):
                continue
            else:
                await link.send(terminal.Input(), data)
                if not data:
                    return


async def _pass_output(process: asyncssh.SSHServerProcess[bytes], link: Link) -> None:
    """Pass on the output and the exit status. If the status is missing, `ssh` exits with 255."""
    with contextlib.closing(process), contextlib.suppress(OSError, asyncssh.Error):
        while True:
            message, body = await link.receive()
            if isinstance(message, terminal.Exit):
                process.exit(message.status)
                return
            if isinstance(message, terminal.Output):
                stream = process.stderr if message.fd == 2 else process.stdout
                stream.write(body)
                await stream.drain()
                if message.fd == 2 and (process.command or "").startswith("rsync "):
                    await asyncio.sleep(ERROR_LEAD_S)
