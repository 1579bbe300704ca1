"""Connects a forwarded port to the job's own localhost, and receives `grid shell --file`."""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import threading
import time
from typing import Final

from grid.ipc import terminal
from grid.ipc.channel import Channel

LOOPBACK: Final = "127.0.0.1", "::1"
COPY_BYTES: Final = 256 << 10
CONNECT_S: Final = 5.0
"""A server whose backlog is full gets this long to take a connection."""


def connect_port(user: socket.socket, port: int) -> None:
    """Copy bytes between the user and a server of the job, until both have finished sending."""
    for host in LOOPBACK:
        try:
            server = socket.create_connection((host, port), CONNECT_S)
        except OSError:
            continue
        with server:
            server.settimeout(None)
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            user.sendall(terminal.CONNECTED)
            upload = threading.Thread(target=_copy, args=(user, server), daemon=True)
            upload.start()
            _copy(server, user)
            upload.join()
        return
    user.sendall(terminal.REFUSED)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(COPY_BYTES):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)
    # If the target has gone, whoever is still sending must not wait for room for ever.
    with contextlib.suppress(OSError):
        source.shutdown(socket.SHUT_RD)


class Uploads:
    """Receives the files of `grid shell --file`."""

    def __init__(self) -> None:
        self._began_ns = time.time_ns()
        self._written_ns: dict[bytes, int] = {}
        """The modification time that each received file got."""

    def receive(self, channel: Channel, file: terminal.File) -> None:
        """Write `file` and those that follow it, until that raises ChannelClosed.

        Each replaces the old file in one step. A running program thus never reads half of one, and
        a broken connection changes nothing.
        """
        while True:
            folder = os.path.dirname(file.path) or b"."
            partial = b"%s/.grid-upload-%d" % (folder, channel.fileno())
            pieces = iter(lambda: channel.receive()[1], b"")
            try:
                os.makedirs(folder, exist_ok=True)
                with open(partial, "wb") as target:
                    target.writelines(pieces)
                os.chmod(partial, file.mode)
                backup = self._keep_if_edited(file.path)
                os.replace(partial, file.path)
                self._written_ns[file.path] = os.stat(file.path).st_mtime_ns
                channel.send(terminal.Exit(0), backup)
            except OSError as error:
                with contextlib.suppress(OSError):
                    os.unlink(partial)
                for _ in pieces:
                    pass
                channel.send(terminal.Exit(1), str(error.strerror).encode())
            file, _ = channel.receive()

    def _keep_if_edited(self, path: bytes) -> bytes:
        """Give a file that was written in the shell a second name, and return that, or else b""."""
        changed_ns = os.stat(path).st_mtime_ns if os.path.isfile(path) else 0
        if changed_ns < self._began_ns or changed_ns == self._written_ns.get(path):
            return b""
        names = (b"%s.~%d~" % (path, number) for number in itertools.count(1))
        backup = next(itertools.filterfalse(os.path.lexists, names))
        os.link(path, backup)
        return backup
