"""What a process of a job asks its peer for: to store or fetch a blob, to open an input file, to
count slots.

The process's session has one `Requests`. It is also found here, as `current()`, by code that runs
only where there is a session and that the session itself is built on.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable, Sequence

from grid.api.errors import GridError
from grid.ipc import wire


class Requests:
    """Requests and their replies. `send` sends a frame, `wait` blocks until a function is true."""

    def __init__(
        self,
        setup: wire.Setup,
        send: Callable[..., None],
        wait: Callable[..., object],
    ) -> None:
        self._setup = setup
        self._send = send
        self._wait = wait
        self._count = 0
        self._replies: dict[int, wire.Reply | None] = {}
        self._changed = threading.Condition()
        self._error: GridError | None = None
        # a sandbox that is started again has the same pids
        self._spooled = int.from_bytes(os.urandom(5))

    def ask(self, make: Callable[[int], wire.Message], *buffers: wire.Buffer) -> wire.Reply:
        """Send `make(id)` and return its Reply. Raises GridError with the reply's error."""
        with self._changed:
            self._count += 1
            number = self._count
            self._replies[number] = None
        try:
            self._send(make(number), *buffers)
            self._wait(self._changed, lambda: self._replies[number] or self._error, for_peer=True)
        finally:
            with self._changed:
                reply = self._replies.pop(number)
        if reply is None:
            raise self._error or GridError("the grid did not answer")
        if reply.error:
            raise GridError(reply.error)
        return reply

    def answer(self, reply: wire.Reply) -> None:
        """A reply has arrived."""
        with self._changed:
            if reply.id in self._replies:
                self._replies[reply.id] = reply
                self._changed.notify_all()

    def fail(self, error: GridError) -> None:
        """No more replies will come."""
        with self._changed:
            self._error = error
            self._changed.notify_all()

    def put(self, parts: Sequence[wire.Buffer], size: int) -> str:
        """Store bytes as a blob; return its hex name. Raises GridError."""
        if size <= wire.INLINE_BYTES_MAX:
            return self.ask(wire.Put, *parts).text
        path = self.spool(parts)
        return self.ask(lambda number: wire.Put(number, path)).text

    def fetch(self, blob: str, size: int) -> str:
        """Return the path of a read-only file with the blob's bytes. Raises GridError."""
        return self.ask(lambda number: wire.Fetch(number, blob, size)).path

    def unlink(self, path: str) -> None:
        """Remove the file of a result, or have the peer do it."""
        try:
            os.unlink(path)
        except OSError as error:
            if error.errno == errno.EROFS:
                with contextlib.suppress(GridError):
                    self._send(wire.Unlink(path))

    def spool_path(self) -> str:
        """Return a path in the spool folder that nothing has yet."""
        with self._changed:
            self._spooled += 1
            # a sandbox reuses process ids
            name = f"{self._setup.role}-{os.getpid()}-{self._spooled}-{os.urandom(4).hex()}"
        return os.path.join(self._setup.spool, name)

    def spool(self, parts: Sequence[wire.Buffer]) -> str:
        """Write the parts to a new file for the peer; return its path. Raises GridError."""
        path = self.spool_path()
        try:
            with open(path, "wb") as file:
                file.writelines(parts)
        except OSError as error:
            with contextlib.suppress(OSError):
                os.unlink(path)
            raise GridError(
                f"can't write {path}: {error.strerror}: free some space on that disk"
            ) from error
        return path


_current: Requests | None = None


def attach(requests: Requests | None) -> None:
    """Make this `current()`. Called with the process's session."""
    global _current
    _current = requests


def current() -> Requests:
    """Return the requests of this process's session. Raises GridError if it has none."""
    if _current is None:
        raise GridError("this process has no connection to the grid")
    return _current
