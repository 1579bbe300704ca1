"""Sends requests from a script or a worker to its peer, and waits for the replies.

For example, a process may ask the peer to open an input file or to count how many tasks the grid
can run at once. It may also ask the peer to store or fetch a blob. Large data is not sent over the
socket. It is written to a file in the spool folder, and the request names that file. Both processes
can access this folder.

A session is a process's connection to its peer, and each session has one `Requests` object. Some
modules can't import the session, because that would create an import cycle. They get the `Requests`
object from `current()` instead.
"""

from __future__ import annotations

import contextlib
import io
import os
import threading
from collections.abc import Callable, Sequence

from grid.api.errors import GridError, with_cause
from grid.ipc import wire
from grid.platform.signals import open_raw

before_asking: Callable[[], None] = lambda: None  # noqa: E731
"""This is called before each request, which may hand the peer something to keep."""


class Requests:
    """The pending requests of one session. Any thread may make a request.

    The session supplies two functions. `send` sends a message to the peer (`Session.send`), and
    `wait` blocks a thread that is waiting for its reply (`Reading.wait`).
    """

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
        """The reply to each pending request by its id, or None until it has arrived."""
        self._granted: set[str] = set()
        """The features that the leader has confirmed."""
        self._changed = threading.Condition()
        self._error: GridError | None = None
        # This counter is part of each spool file's name, along with the process id. A restarted
        # sandbox reuses process ids. The counter therefore starts at a random value, which avoids
        # the names of older files.
        self._spooled = int.from_bytes(os.urandom(5))

    def ask(self, make: Callable[[int], wire.Message], *buffers: wire.Buffer) -> wire.Reply:
        """Send the message `make(request_id)` with `buffers` as its body, and return the reply.

        Raises GridError if the reply reports an error, or if the session fails.
        """
        before_asking()
        with self._changed:
            self._count += 1
            number = self._count
            self._replies[number] = None
        try:
            self._send(make(number), *buffers)
            # `for_peer` makes a worker keep its slot while it waits, instead of letting another
            # task run in it.
            self._wait(self._changed, lambda: self._replies[number] or self._error, for_peer=True)
        finally:
            with self._changed:
                reply = self._replies.pop(number)
        if reply is None:
            raise self._error or GridError("the peer did not answer: check it with grid doctor")
        if reply.error:
            raise with_cause(GridError(reply.error), reply.cause)
        return reply

    def answer(self, reply: wire.Reply) -> None:
        """Pass a reply to the thread that is waiting for it, if that thread still waits."""
        with self._changed:
            if reply.id in self._replies:
                self._replies[reply.id] = reply
                self._changed.notify_all()

    def fail(self, error: GridError) -> None:
        """Make all pending requests raise `error`, because no more replies will arrive."""
        with self._changed:
            self._error = error
            self._changed.notify_all()

    def need(self, feature: str) -> None:
        """Tell the leader, once, that this process is about to use `feature`.

        It is a value of `grid.protocol.traits.Trait`, or "gpus", which makes the leader look for
        GPUs. Raises GridError if the leader refuses.
        """
        if feature not in self._granted:
            self.ask(lambda number: wire.Need(number, feature))
            self._granted.add(feature)

    def put(self, parts: Sequence[wire.Buffer], size: int) -> str:
        """Store `parts`, which total `size` bytes, as one blob. Return its hash in hex.

        Raises GridError if the blob can't be stored.
        """
        if size <= wire.INLINE_BYTES_MAX:
            return self.ask(wire.Put, *parts).text
        path = self.spool(parts)
        return self.ask(lambda number: wire.Put(number, path)).text

    def fetch(self, blob: str, size: int) -> str:
        """Return the path of a read-only file with the blob's bytes. Raises GridError."""
        return self.ask(lambda number: wire.Fetch(number, blob, size)).path

    def arrived(self, name: str, blob: str) -> None:
        """Report a task's large file, so that the peer can free it once the script removes it."""
        if self._setup.role != "worker":
            self._send(wire.Arrived(name, bytes.fromhex(blob)))

    def unlink(self, path: str) -> None:
        """Remove the file in which a task's result arrived.

        A sandbox has mounted the peer's files read-only, so the peer is asked to remove them.
        """
        with contextlib.suppress(GridError, OSError):
            if self._setup.sandbox is None or path.startswith(self._setup.spool):
                os.unlink(path)
            else:
                self._send(wire.Unlink(path))

    def spool_path(self) -> str:
        """Return an unused path in the spool folder."""
        with self._changed:
            self._spooled += 1
            # Process ids are not unique across sandboxes, so the name also has a random part.
            name = f"{self._setup.role}-{os.getpid()}-{self._spooled}-{os.urandom(4).hex()}"
        return os.path.join(self._setup.spool, name)

    def spool(self, parts: Sequence[wire.Buffer]) -> str:
        """Write `parts` to a new file in the spool folder, and return its path.

        Raises GridError if the file can't be written.
        """
        path = self.spool_path()
        try:
            # We avoid `open`, whose hooks would treat the file as one that a task has written.
            with io.BufferedWriter(open_raw(path, "w")) as file:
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
    """Set the object that `current()` returns. Pass None when the process's session ends."""
    global _current
    _current = requests


def current() -> Requests:
    """Return the requests of this process's session. Raises GridError if it has none."""
    if _current is None:
        raise GridError(
            "this process has no connection to the grid: use Refs and Files only in "
            "the script or the tasks of the job that made them"
        )
    return _current
