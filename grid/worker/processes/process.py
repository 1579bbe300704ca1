"""The peer's handle on one process of a job: its identity, its memory limit and its exit status.

The process is a worker, which runs tasks, the driver, which runs the job's script, or a *guest*,
which is a shell server beside one of those (see `grid.worker.child.shell`).
`pool.py` creates these handles and keeps them up to date. The base class in `channel.py` exchanges
messages with the process.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from grid.ipc.attempts import Cause
from grid.ipc.phrases import format_limit, format_size
from grid.ipc.wire import RESERVED_BYTES, DumpStack, LimitMemory
from grid.platform import processes, resources, shutdown
from grid.platform.host import FATAL_SIGNAL
from grid.protocol.reports.stacks import Process, Thread
from grid.worker.child.stacks import DUMP_SIGNAL
from grid.worker.processes.channel import ChildChannel, ChildGone
from grid.worker.processes.shell_server import ShellServer
from grid.worker.processes.stacks import StackFile

STACK_S: Final = 1.0
"""The time that a process has to write its stack, after a message and again after a signal."""
STACK_POLL_S: Final = 0.02
MEMORY_OPTION: Final = "grid submit --memory SIZE or grid.options(memory=...)"


class Child(ChildChannel):
    """A worker or driver process. Once `exited` is set, `status` and `why` say how it ended."""

    def __init__(self, role: str, channel: socket.socket, cell: mmap.mmap | None) -> None:
        # `cell` is the shared memory in which a worker notes the task that it is running.
        super().__init__(channel, cell)
        self.role = role
        self.pid = 0
        self.python = ""
        """The process's Python version, such as "3.11.7"."""
        self.status: int | None = None
        """The exit code, or the negated signal number. It is None while running, or if unknown."""
        self.why = ""
        """The reason that was passed to `kill`, or "" if we did not kill it.

        These reasons are codes that decide what happens next. Any other is only shown to the user.

        - "memory": the process used too much memory.
        - "protocol": the process sent a malformed message.
        - "idle" and "dropped": no task is at fault, so the worker's tasks are queued again.
        - "given back": the job's leader reassigns the worker's tasks.
        """
        self.cause = Cause.ERROR
        """The cause that was passed to `kill` together with `why`."""
        self.missed = ""
        """The message about an unsent file that the process has read, once it has exited."""
        self.has_lost_events = False
        """True if that can't be told. Nothing that the process has left may then be used."""
        self.root = ""
        """The path of the process's private copy of the job's files, or "" if it has none."""
        self.machine = ""
        """The name of this machine, for messages."""
        self.cuda_devices: list[str] = []
        """The devices in the CUDA_VISIBLE_DEVICES that the process was given."""
        self.memory_bytes_max = 0
        """The memory that the current task has declared, or 0."""
        self.offer_bytes = 0
        """The limit for a task that declares none: all that the machine offers. A driver has 0."""
        self.share_bytes = 0
        """One slot's share of the machine's `--memory`, or 0. SQL tasks plan with this much."""
        self.used_bytes = 0
        """The process's memory at the last measurement."""
        self.overcount_bytes = 0
        """The part of `used_bytes` that other processes account for, if `recount` ran lately."""
        self.shared_bytes = 0
        """The number of bytes of the driver's shared memory that this process has mapped. These
        bytes don't count against the process's memory limit.
        """
        self.stack_file: StackFile | None = None
        """This is None for a process of the user's own, which the pool has not started."""
        self.shell: ShellServer | None = None
        """The shell server in this process, or the one that it starts as a shell job's command."""
        self.guest: Child | None = None
        """The latest shell server that was started beside this process."""
        self.start_guest: Callable[[], Awaitable[Child]]
        """A function that starts one, with this process's folder and GPUs. The pool assigns it."""
        self._stack_lock = trio.Lock()
        self._kill: Callable[[], None] = lambda: None
        """A function that kills the process. `on_fork` assigns it once the process exists."""
        self.terminate: Callable[[float], None] = lambda grace_s: None
        """A function that sends SIGTERM to the process and its descendants, given their grace."""

    def rss_bytes(self) -> int:
        """Measure the resident memory of the process and its descendants, without mapped files."""
        return 0 if self.exited.is_set() else resources.tree_bytes(self.pid)

    def measure(self) -> None:
        """Update `used_bytes`. A process that is being killed keeps its size, for the user."""
        if not self.why:
            before = self.used_bytes
            self.used_bytes = self.rss_bytes()
            if self.used_bytes < before:
                self.overcount_bytes = 0

    def recount(self) -> None:
        """Update `overcount_bytes`. This is slow, so call it in a thread.

        `measure` counts a page once for each process that shares it, as after a fork.
        """
        # Measure twice, because a new subprocess briefly seems to use all of its parent's memory.
        exact = min(sum(resources.proportional_bytes(resources.tree(self.pid))) for _ in range(2))
        if not self.why:
            self.overcount_bytes = max(0, self.used_bytes - exact)

    @property
    def charged_bytes(self) -> int:
        """The measured memory that counts against the limits."""
        return max(0, self.used_bytes - self.overcount_bytes - self.shared_bytes)

    def has_descendants(self) -> bool:
        """Return True if a process that this one has started still exists, even as an orphan."""
        if len([*resources.tree(self.pid)]) > 1:
            return True
        # An orphan has become a child of this process's parent. It is recognized by the mark that
        # it has inherited.
        mark = processes.mark_of(self.pid)
        adopted = processes.children(resources.parent_of(self.pid))
        return any(pid != self.pid and processes.mark_of(pid) == mark for pid in adopted)

    def limit_memory(self, size: int) -> None:
        """Limit the process's next tasks to `size` bytes, or to the machine's offer if it is 0.

        The pool enforces the limit by measuring the process and its descendants. In addition, the
        process asks the kernel to refuse allocations above `size`. If `size` is 0, the kernel's
        limit only tells the process its share, because `RESERVED_BYTES` puts it out of reach.
        The same goes for a process that may use CUDA, which reserves far more than it uses.
        """
        self.memory_bytes_max = size
        default = self.share_bytes + RESERVED_BYTES if self.share_bytes else 0
        if size and self.cuda_devices:
            size += RESERVED_BYTES
        with contextlib.suppress(ChildGone):
            self.post(LimitMemory(size or default))

    def exceeds(self) -> bool:
        """Return True if the measured memory is over the process's limit."""
        return 0 < (self.memory_bytes_max or self.offer_bytes) < self.charged_bytes

    def limit_guest(self) -> None:
        """Leave the guest only the memory that this process doesn't use. It is killed first."""
        if self.guest is not None and (limit := self.memory_bytes_max or self.offer_bytes):
            self.guest.offer_bytes = max(1, limit - self.charged_bytes)

    def explain_memory(self) -> str:
        """Return the use, the limit and the remedy for a task that was killed for its memory."""
        used = f"it used {format_size(self.charged_bytes)}"
        if self.memory_bytes_max and self.exceeds():
            limit = format_limit(self.memory_bytes_max)
            return f"{used}, and had asked for {limit}. Ask for more with {MEMORY_OPTION}"
        limit = f"{self.machine} offers {format_limit(self.offer_bytes)}"
        if not self.exceeds():
            limit += ", of which no more was free"
        if self.share_bytes:
            return f"{used}, and {limit}. To allow more there, use grid set --memory SIZE"
        return f"{used}, and {limit}. Ask for a larger machine with {MEMORY_OPTION}"

    def kill(self, reason: str = "killed", cause: Cause = Cause.ERROR) -> None:
        """Send SIGKILL to the process and its descendants, without waiting.

        `reason` is stored in `why`, unless an earlier call has already stored a reason.
        """
        if not self.exited.is_set():
            if not self.why:
                self.why, self.cause = reason, cause
            self._kill()

    async def stack(self) -> list[Thread]:
        """Return where the process's threads are now, or [] if the process doesn't answer.

        `child/stacks.py` explains why a message is tried before a signal.
        """
        if (file := self.stack_file) is None:
            return []
        # Users who ask at the same time share one dump, so that none of them has to wait longer.
        is_first = not self._stack_lock.locked()
        async with self._stack_lock:
            # Try the message, and after a timeout the signal. A caller that is not the first asks
            # nothing, and reads the dump that the first has got.
            for ask in (partial(self.post, DumpStack()), partial(self._signal, DUMP_SIGNAL)):
                if not is_first or self.closed:
                    break
                file.clear()
                with trio.move_on_after(STACK_S), contextlib.suppress(ChildGone):
                    ask()
                    while not file.is_complete and not self.closed:  # noqa: ASYNC110
                        await trio.sleep(STACK_POLL_S)
                    break
            return file.threads()

    def descendants(self) -> list[Process] | None:
        """Return the processes of a batch job's command, or None in any other job."""
        return self.stack_file.processes(self.pid) if self.stack_file is not None else None

    def abort(self) -> None:
        """Tell the process to write its stack for `last_stack` and to die, without waiting.

        Unlike `kill`, this has no effect on a process that blocks or handles the signal.
        """
        if self.stack_file is not None:
            self.stack_file.clear()
            self._signal(FATAL_SIGNAL)

    def last_stack(self) -> list[Thread]:
        """Return where the process's threads were at `abort`, or [] if that is unknown."""
        return self.stack_file.threads() if self.stack_file is not None else []

    def _signal(self, number: int) -> None:
        # The id is 0 if it is unknown, and `os.kill` would take that for the peer's own group.
        if self.pid > 0 and not self.exited.is_set():
            with contextlib.suppress(OSError):
                os.kill(self.pid, number)

    def close(self) -> None:
        """Close the sockets and the stack file."""
        super().close()
        if self.shell is not None:
            self.shell.close()
        if self.stack_file is not None:
            self.stack_file.close()

    def on_fork(
        self, pid: int, kill: Callable[[], None], terminate: Callable[[float], None]
    ) -> None:
        """Record the new process's id, and the functions that end it. Called by the pool."""
        self.pid = pid
        self._kill = kill
        self.terminate = terminate

    def on_exit(self, status: int | None) -> None:
        """Record that the process has exited. Called by the pool."""
        self.status = status
        if shutdown.has_begun:
            self.why = self.why or "dropped"
        self._release_cell()
        if self.guest is not None:
            self.guest.kill()
        self.exited.set()
