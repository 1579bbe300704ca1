"""The peer's handle on a shell server, which runs terminals and connects ports inside a sandbox.

The peer makes each connection itself, as a pair of sockets, and passes one end in. It never takes a
descriptor from the job, and never opens a path that the job could have replaced with a link.
"""

from __future__ import annotations

import array
import socket
from collections.abc import Sequence
from typing import Final

import trio

from grid.ipc import terminal

BUFFER_BYTES: Final = 1 << 20
"""The buffer of a connection's sockets. A large one saves system calls for a forwarded port."""
ORDERS_BUFFER_BYTES: Final = 4 << 10
"""This holds only a few orders. The kernel counts unread descriptors against all the user's
processes, so a job that reads no orders must not collect many.
"""


class ShellServer:
    """The socket for one server's orders. Its process gets a copy of `far_end` as its stdin."""

    def __init__(self) -> None:
        ours, self.far_end = socket.socketpair()
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, ORDERS_BUFFER_BYTES)
        self._orders = trio.socket.from_stdlib_socket(ours)
        self._sending = trio.Lock()
        self._in_transit: set[trio.socket.SocketType] = set()
        """The ends that await the server's answer. macOS may flush one that no process has open."""
        self.input_bytes = 0
        """The number of bytes that users have sent to terminals and commands."""
        self.forwarded_bytes = 0
        """The number of bytes that forwarded ports have carried, in both directions."""

    async def order(self, kind: int, number: int, fds: Sequence[int] = ()) -> None:
        """Send an order of `grid.ipc.terminal`. Raises OSError or trio.ClosedResourceError."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
        async with self._sending:
            await self._orders.sendmsg([terminal.ORDER.pack(kind, number)], rights)

    async def connect(self, port: int) -> trio.SocketStream | None:
        """Return a connection to a port, or with 0 to the server. Return None if nothing listens.

        Raises OSError or trio.ClosedResourceError if the server is gone.
        """
        ours, theirs = trio.socket.socketpair()
        self._in_transit.add(theirs)
        try:
            for end in ours, theirs:
                end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
            await self.order(terminal.CONNECT, port, [theirs.fileno()])
            if not (answer := await ours.recv(1)):
                raise ConnectionResetError
        except BaseException:
            ours.close()
            raise
        finally:
            self._in_transit.remove(theirs)
            theirs.close()
        if answer == terminal.CONNECTED:
            return trio.SocketStream(ours)
        ours.close()
        return None

    def close(self) -> None:
        """Close the socket for orders. Connections stay open until their users have read them."""
        self._orders.close()
        self.far_end.close()
        for end in self._in_transit:
            end.close()
