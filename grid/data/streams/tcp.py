"""The TCP source of `grid.windows`, which reads lines from a server.

The connection must outlive any single task, so this source runs in the script's own process.

A socket can't be rewound. Lines can therefore be lost if the connection breaks or the script's
machine fails. This affects lines that were sent but not yet saved in a checkpoint. A checkpoint is
the saved state from which a restarted script resumes. The source warns on stderr whenever lines may
have been lost.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import urlsplit

from grid.api.extension import tell
from grid.data.streams.batch import BATCH_BYTES, WAIT_S, Batch, lines_of

CONNECT_S: Final = 10.0
RECONNECTS_MAX: Final = 150
"""The number of attempts to reconnect. The attempts are `WAIT_S` (two seconds) apart, which gives a
server five minutes to restart.
"""


class Socket:
    """A context manager for a connection to a TCP server. Entering it returns a function that reads
    the next batch of lines.

    Other stream sources have several partitions (separate sequences of records), and a read
    position that is saved in checkpoints. This source has only partition 0, and its position is
    simply True once it has connected. A restarted script can thus tell that it is reconnecting.
    """

    def __init__(self, url: str, follow: bool) -> None:
        parts = urlsplit(url)
        if not parts.hostname or not parts.port:
            raise ValueError(f"{url} is not a valid address: write tcp://HOST:PORT")
        self._url = url
        self._address = parts.hostname, parts.port
        self._follow = follow
        self._socket: socket.socket | None = None
        self._rest = b""
        """The beginning of a line whose newline has not arrived yet."""

    def __enter__(self) -> Callable[[Any], Batch]:
        return self._read

    def __exit__(self, *_: object) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None
        self._rest = b""

    def _read(self, position: bool | None) -> Batch:
        """Return the next lines. While connected, the batch lists partition 0 as `behind`, so that
        a stream with `follow=False` continues until the server closes the connection.
        """
        if self._socket is None:
            self._socket = self._connect(again=bool(position))
            return Batch({}, [0], position=True)
        try:
            data = self._socket.recv(BATCH_BYTES)
        except OSError:
            if not self._follow:
                raise
            data = b""
        if not data:
            last_line = b"" if self._follow else self._rest
            self.__exit__()
            return Batch({0: lines_of(last_line)}, [], position=True)
        whole_lines, newline, self._rest = (self._rest + data).rpartition(b"\n")
        if len(self._rest) > BATCH_BYTES:
            raise ValueError(
                f"{self._url} sent a line of more than {BATCH_BYTES >> 20} MiB: "
                "a stream reads lines of text, "
                "so have the server end each record with a line break"
            )
        return Batch({0: lines_of(whole_lines + newline)}, [0], position=True)

    def _connect(self, again: bool) -> socket.socket:
        if again:
            tell(
                f"connecting to {self._url} again: lines that it sent meanwhile are lost. "
                "If this happens often, check the server and the network"
            )
        for _ in range(RECONNECTS_MAX if again else 1):
            time.sleep(WAIT_S if again else 0)
            try:
                connection = socket.create_connection(self._address, CONNECT_S)
            except OSError as error:
                why = error.strerror or str(error)
            else:
                connection.settimeout(None)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                return connection
        raise ConnectionError(
            f"{socket.gethostname()} can't connect to {self._url}: {why}; start the server first"
        )
