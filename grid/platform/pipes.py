"""Reads a child's stdout and stderr from separate pipes, if need be in the order of the writes.

Two ordinary pipes lose that order: after `echo a; echo b >&2; echo c`, the reader may find "a" and
"c" in one pipe and "b" in the other. One pipe would keep it, but could not tell the streams apart.

Linux offers a way to have both. A pipe in packet mode whose capacity is one page holds a single
write, so the next write to it waits for the reader. Edge-triggered epoll reports the pipes in the
order in which they became readable. The price is a context switch for each write. The fallback is
two ordinary pipes.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
from collections.abc import Iterator
from io import FileIO
from typing import Final

from grid.platform import features

READ_BYTES: Final = 64 << 10
"""The size of one read. No page is larger, which matters because a short read cuts a packet off."""


def enlarge(pipe: int, size: int) -> int:
    """Try to give a pipe this capacity in bytes. Return the capacity, or 0 if that has failed.

    Linux limits the total for each user, so enlarge only a pipe that needs it.
    """
    if (command := features.optional(fcntl, "F_SETPIPE_SZ")) is None:
        return 0
    try:
        return fcntl.fcntl(pipe, command, size)
    except OSError:
        return 0


class Pipes:
    """A pipe for stdout and one for stderr, which are closed with `stack`."""

    def __init__(self, stack: contextlib.ExitStack, *, is_ordered: bool) -> None:
        epoll = features.optional(select, "epoll") if is_ordered else None
        self._poll = stack.enter_context(epoll()) if epoll else select.poll()
        self._events = select.POLLIN | (select.EPOLLET if epoll else 0)  # type: ignore[attr-defined, unused-ignore]
        # epoll takes its timeout in seconds, and poll in milliseconds.
        self._ticks_per_s = 1 if epoll else 1000
        pairs = [os.pipe2(os.O_DIRECT | os.O_CLOEXEC) if epoll else os.pipe() for _ in range(2)]  # type: ignore[attr-defined, unused-ignore]
        self.writers = [stack.enter_context(FileIO(end, "w")) for _, end in pairs]
        """The child's ends. The caller closes them once it has started the child."""
        self.open = {end: stream for stream, (end, _) in enumerate(pairs)}
        """Maps each pipe that has not ended yet to 0 for stdout, or to 1 for stderr."""
        for end in self.open:
            stack.enter_context(FileIO(end))
            self._poll.register(end, self._events)
            if epoll:
                # The kernel rounds this capacity up to one page.
                fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, 1)  # type: ignore[attr-defined, unused-ignore]

    def read(self, timeout_s: float) -> Iterator[tuple[int, bytes]]:
        """Wait up to `timeout_s` for output, and yield each piece with its stream's number."""
        for end, _ in self._poll.poll(timeout_s * self._ticks_per_s):
            if data := os.read(end, READ_BYTES):
                # This makes epoll look at the pipe again. Its end may have come with this data.
                self._poll.modify(end, self._events)
                yield self.open[end], data
            else:
                self._poll.unregister(end)
                del self.open[end]
