"""The messages between the peer and a fork server, which forks a job's other processes.

Those processes are the workers, which run tasks, and the driver, which runs the job's script.

The peer sends orders over a Unix socket, and the fork server answers with reports. An order to fork
comes with the new child's file descriptors. The order and its descriptors are sent in one system
call (with SCM_RIGHTS), so they arrive together.
"""

from __future__ import annotations

import socket
from collections import deque
from typing import Any, TypeAlias

from grid import msgpack
from grid.ipc import frames, wire

FDS_MAX = 8
"""The maximum number of descriptors in one order. An order to fork uses at most five."""


class Fork(wire.Message, tag=1, frozen=True):
    """An order to fork a child, which later messages identify by the number `child`.

    One descriptor is attached for each name in `fds`. The child keeps "channel", "progress" and
    "stack" for talking to the peer. "stdin", "stdout" and "stderr" become its standard streams,
    and default to /dev/null.
    """

    child: int
    role: str  # "worker", "driver" or "shell"
    fds: tuple[str, ...]
    # Zero means no limit.
    memory_bytes_max: int = 0
    # Zero keeps the fork server's soft limit.
    open_files_max: int = 0


class Kill(wire.Message, tag=2, frozen=True):
    """An order to send SIGKILL to a child. Its descendants are killed when it has exited."""

    child: int


class Find(wire.Message, tag=3, frozen=True):
    """An order to look for programs in the folders of `path`, as the children would see them."""

    programs: tuple[str, ...]
    path: str


class Filled(wire.Message, tag=4, frozen=True):
    """Says that the file of the report `Fill` with this number has been downloaded.

    The server then checks the paused system call again.
    """

    number: int


class Expire(wire.Message, tag=5, frozen=True):
    """An order to kill all children and exit at this time of `BOOT_CLOCK`.

    Each such order replaces the previous one.
    """

    time_s: float


class Terminate(wire.Message, tag=6, frozen=True):
    """An order to send SIGTERM to a child and its descendants.

    The child's exit is reported only once all of them have ended, or `Kill` has ended them.
    """

    child: int
    grace_s: float = 30.0
    """The time until `Kill` follows."""


class Hello(wire.Message, tag=20, frozen=True):
    """A report that the fork server is ready for orders."""


class Forked(wire.Message, tag=21, frozen=True):
    """A report that the child is running, or that the fork failed with `error`."""

    child: int
    pid: int
    error: str = ""


class Exited(wire.Message, tag=22, frozen=True):
    """A report that a child has exited. `status` is its exit code, or the negated signal number."""

    child: int
    status: int
    missed: str = ""
    """The message about an unsent file whose placeholder the child has read, if it has."""
    has_lost_events: bool = False
    """True if that can't be told, so that the child's work must be repeated by a strict one."""


class Found(wire.Message, tag=23, frozen=True):
    """The answer to `Find`, which says for each of its programs whether it can be run."""

    present: tuple[bool, ...]


class Fill(wire.Message, tag=24, frozen=True):
    """A report that a process is paused in a system call until the peer downloads a file.

    Until then, the file is a sparse placeholder, called a stub (see `grid.storage.filling`).
    """

    number: int
    path: bytes
    keeps_inode: bool
    """True if the stub must be filled in place, and not replaced by a hard link. Programs such as
    `cp` refuse a file whose inode changes between their `stat` and their `open`.
    """


Order: TypeAlias = Fork | Kill | Terminate | Find | Filled | Expire
Report: TypeAlias = Hello | Forked | Exited | Found | Fill
order_decoder: msgpack.Decoder[Order] = msgpack.Decoder(Order)
report_decoder: msgpack.Decoder[Report] = msgpack.Decoder(Report)


class OrderReader:
    """The fork server's reader of the socket, which pairs each order with its descriptors."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._reader = frames.FrameReader(order_decoder)
        self._fds: deque[int] = deque()

    def read(self) -> list[tuple[Any, list[int]]] | None:
        """Read from the socket once, and return each complete order with its descriptors.

        Return None if the peer has closed the socket.
        """
        data, fds, _, _ = socket.recv_fds(self._control, 64 << 10, FDS_MAX)
        self._fds.extend(fds)
        if not data:
            return None
        orders = []
        for order, _ in self._reader.feed(data):
            wanted = len(order.fds) if isinstance(order, Fork) else 0
            orders.append((order, [self._fds.popleft() for _ in range(wanted)]))
        return orders


def send_order(control: socket.socket, order: Order, fds: list[int]) -> None:
    """Send an order with its descriptors, without blocking.

    Raises BlockingIOError if the fork server has stopped reading, and another OSError if it is
    gone.
    """
    data = frames.encode(order)
    sent = socket.send_fds(control, [data], fds) if fds else control.send(data)
    if sent != len(data):
        raise BlockingIOError
