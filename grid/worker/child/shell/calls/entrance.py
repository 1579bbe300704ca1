"""The folder through which the processes of a shell job start their embedded grids.

The peer takes no descriptor from a job. It therefore makes each connection itself, one in advance,
and the shell server hands that to the next process that connects to the socket in this folder.
"""

from __future__ import annotations

import contextlib
import socket
import tempfile
from pathlib import Path

from grid.ipc import terminal
from grid.ipc.control_client import socket_address
from grid.worker.child.lending import write_scheduler


class Entrance:
    """The folder, which is created in `scratch_folder`. `scheduler` is for `write_scheduler`."""

    def __init__(self, scratch_folder: str, scheduler: str) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="shell-", dir=scratch_folder))
        write_scheduler(self.folder, scheduler)
        self._listener = socket.socket(socket.AF_UNIX)
        with socket_address(self.folder) as address:
            self._listener.bind(address)
        self._listener.listen()

    def hand_over(self, fd: int) -> None:
        """Wait for the next process, and pass it this connection to the peer."""
        with socket.socket(fileno=fd), contextlib.suppress(OSError):
            caller, _ = self._listener.accept()
            with caller:
                socket.send_fds(caller, [terminal.CONNECTED], [fd])
                # macOS may flush a socket in transit that no process has open.
                caller.recv(1)
