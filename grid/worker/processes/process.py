"""One child process of a job: who it is, what it may use, how it ends."""

from __future__ import annotations

import contextlib
import mmap
import socket
from collections.abc import Callable

from grid.ipc.wire import RESERVED_BYTES, LimitMemory
from grid.platform import resources
from grid.worker.processes.channel import ChildChannel, ChildGone


class Child(ChildChannel):
    """A worker or driver process. `exited`, `status` and `why` tell of its end."""

    def __init__(self, role: str, channel: socket.socket, cell: mmap.mmap | None) -> None:
        super().__init__(channel, cell)
        self.role = role
        self.pid = 0
        self.python = ""
        """Its version, such as 3.11.7."""
        self.status: int | None = None
        """Exit code, or minus the signal that ended it; None: not known, or still running."""
        self.why = ""
        """Why we killed it: "memory", "timeout", "protocol" or what `kill` was given, else ""."""
        self.root = ""
        """Its own copy of the job's folders; "": it has none."""
        self.memory_bytes_max = self.memory_bytes_default = 0
        """What it may use now, and where its tasks don't say; 0: no limit."""
        self.used_bytes = 0
        """Memory that it had when the pool last looked."""
        self.reused = False
        """It was given more than one task, so some of its memory may be left from earlier ones."""
        self.shared_bytes = 0
        """Memory of another process that it was given to map, and need not answer for."""
        self._kill: Callable[[], None] = lambda: None

    def rss_bytes(self) -> int:
        """Memory that it and its subprocesses took (without mapped files), in bytes."""
        return 0 if self.exited.is_set() else resources.tree_bytes(self.pid)

    def limit_memory(self, size: int) -> None:
        """Hold its next tasks to so much memory, in bytes; 0: to what it was started with.

        The pool's watch counts what it and its subprocesses use. The kernel also refuses
        allocations beyond a size that the tasks have named themselves.
        """
        self.memory_bytes_max = size or self.memory_bytes_default
        default = self.memory_bytes_default + RESERVED_BYTES if self.memory_bytes_default else 0
        with contextlib.suppress(ChildGone):
            self.post(LimitMemory(size or default))

    def exceeds(self, size: int) -> bool:
        """Return whether so many bytes are more than it may use."""
        return 0 < self.memory_bytes_max < size - self.shared_bytes

    def kill(self, reason: str = "killed") -> None:
        """SIGKILL it and its process group, and return at once. The first reason counts."""
        if not self.exited.is_set():
            self.why = self.why or reason
            self._kill()

    def on_fork(self, pid: int, kill: Callable[[], None]) -> None:
        """The pool tells who it became."""
        self.pid = pid
        self._kill = kill

    def on_exit(self, status: int | None) -> None:
        """The pool tells that it ended."""
        self.status = status
        self.exited.set()
