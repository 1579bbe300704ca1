"""The connection from a shell's embedded grid to the peer of the shell's host.

The peer serves it as it serves the shell job's own worker, so it reaches that job's calls and blobs
and nothing else. It closes the connection when the job's leader changes, and we then open another.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import TypeAlias

import trio
from msgspec.structs import replace

from grid.api.errors import GridError
from grid.api.session import current
from grid.api.session.launch import greet
from grid.api.session.session import Session
from grid.ipc import wire
from grid.ipc.channel import Channel
from grid.ipc.control_client import socket_address
from grid.worker.supervisor import ServeRequest

Request: TypeAlias = wire.Files | wire.CountSlots | wire.Fetch


class Link:
    """The session with the host. `folder` has the shell server's socket."""

    def __init__(self, folder: str) -> None:
        self._folder = folder

    def session(self) -> Session:
        """Return a working session. This may block, and raises GridError."""
        # Without this lock, a call in another thread could start an embedded grid meanwhile.
        with current.starting:
            if (session := current.attached()) is not None:
                if session.error is None:
                    return session
                current.leave(session)
            channel = Channel(self._connect(), wire.to_child_decoder)
            if (setup := greet(channel)) is None:
                channel.close()
                raise GridError(
                    "the shell's machine serves no further process: end one that uses the grid"
                )
            session = current.attach(channel, setup)
            session.task = (*setup.shell_task, 0)
            return session

    def _connect(self) -> socket.socket:
        """Return the peer's socket, which the shell server hands to whoever connects to it."""
        try:
            with socket.socket(socket.AF_UNIX) as server, socket_address(self._folder) as address:
                server.connect(address)
                _, (fd,), _, _ = socket.recv_fds(server, 1, 1)
        except (OSError, ValueError) as error:
            raise GridError(f"the shell's server doesn't answer: {error}") from None
        return socket.socket(fileno=fd)

    async def ask(self, request: Request, body: bytes = b"") -> wire.Reply:
        """Return the host's reply to a request. Raises GridError.

        A request that was cut off by a change of leader is repeated once.
        """

        def numbered(number: int) -> Request:
            return replace(request, id=number)

        def ask() -> wire.Reply:
            session = self.session()
            try:
                return session.requests.ask(numbered, body)
            except GridError:
                if session.error is None:
                    raise
            return self.session().requests.ask(numbered, body)

        return replace(await trio.to_thread.run_sync(ask, abandon_on_cancel=True), id=request.id)

    async def serve(
        self,
        serve_here: ServeRequest,
        post: Callable[[wire.ToChild], None],
        request: wire.Message,
        body: bytes,
        task: tuple[int, int] | None = None,
    ) -> None:
        """Pass a request to the host if it is about the grid, and else to `serve_here`."""
        match request:
            # Only the blobs of `grid://` come with their holders.
            case wire.Files() | wire.CountSlots() | wire.Fetch(holders=[_, *_]):
                try:
                    post(await self.ask(request, body))
                except GridError as error:
                    post(wire.Reply(request.id, error=str(error)))
            case _:
                await serve_here(post, request, body, task)
