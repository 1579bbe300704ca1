"""Opens the local end of a forwarded port."""

from __future__ import annotations

import errno
import socket

from grid.ipc.control_client import ControlError
from grid.platform.host import is_macos


def listen_on(port: int, target: int) -> socket.socket:
    """Listen on 127.0.0.1 for the job's port `target`. Raises ControlError."""
    try:
        if port and is_macos():
            # macOS would let us take the local connections of a server on all addresses. Only the
            # same address conflicts with that server's.
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("", port))
        return socket.create_server(("127.0.0.1", port), backlog=socket.SOMAXCONN)
    except OSError as error:
        is_taken = error.errno == errno.EADDRINUSE
        why = "is taken by another program" if is_taken else f"can't be used: {error.strerror}"
        raise ControlError(
            "port",
            f"port {port} of this machine {why}",
            f"choose another local port, as in {port % 10_000 + 10_000}:{target}, or 0 for any",
        ) from None
