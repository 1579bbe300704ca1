"""Connects to a job through this machine's peer, for code that runs under asyncio."""

from __future__ import annotations

import asyncio
import errno
import socket
from dataclasses import dataclass
from typing import Any

from msgspec import msgpack

from grid.ipc import frames, terminal
from grid.ipc.answers.watching import Place
from grid.ipc.control_client import Client
from grid.peer.home import Home


def enter(home: Home, job: str, port: int = 0) -> socket.socket:
    """Connect to a port of the job, or with 0 to its shell server. Raises ControlError."""
    with Client.open(home.path) as client:
        client.ask(Place, "enter", job=job, stage=None, index=None, port=port)
        sock = client.detach()
    if port:
        sock.sendall(terminal.CONNECTED)
    return sock


@dataclass
class Link:
    """A connection to a shell server. Its methods raise OSError once it is lost."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    @classmethod
    async def open(cls, home: Home, job: str) -> Link:
        """Return a new connection. Raises ControlError."""
        sock = await asyncio.to_thread(enter, home, job)
        return cls(*await asyncio.open_connection(sock=sock))

    async def send(self, message: terminal.ToServer, body: bytes = b"") -> None:
        self.writer.write(frames.encode(message, len(body)) + body)
        await self.writer.drain()

    async def receive(self) -> tuple[terminal.FromServer, bytes]:
        header_length, body_length = frames.PREFIX.unpack(await self._read(frames.PREFIX.size))
        frames.check(header_length, body_length)
        message = terminal.from_server_decoder.decode(await self._read(header_length))
        return message, await self._read(body_length)

    async def _read(self, size: int) -> bytes:
        try:
            return await self.reader.readexactly(size)
        except EOFError:
            # scp is told only of an OSError. It would take a part of a folder for the whole.
            raise OSError(errno.EIO, "the connection to the job was lost") from None

    async def call(self, name: str, *arguments: object) -> Any:
        """Return the result of a `terminal.FileCall`, or raise its OSError."""
        await self.send(terminal.FileCall(name), msgpack.encode(arguments))
        answer, body = await self.receive()
        result = msgpack.decode(body)
        if isinstance(answer, terminal.Exit) and answer.status:
            paths = (each for each in arguments[:1] if isinstance(each, bytes))
            raise OSError(answer.status, result, *paths)
        return result

    def close(self) -> None:
        """Close at once, even if a command has yet to read its input."""
        self.writer.transport.abort()
