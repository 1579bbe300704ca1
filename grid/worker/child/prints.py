"""Captures a worker's stdout and stderr, whether Python, C code or a subprocess writes to them.

A task's stdout must reach the stdout of the script that called the task. File descriptor 1 is
therefore redirected to an unnamed file. The worker collects that file's contents with
`Prints.take`, and sends them with the task's result.

Separately, the job's log and the users who watch the job get a live copy of both streams, in
`wire.Print` messages to the peer. That copy is limited to `TASK_PRINT_BYTES_MAX` per task. Output
that C code and subprocesses write to stderr bypasses this module, through a pipe that the peer
reads. Secrets are masked on both ways of stderr (see `grid.ipc.masking`).

The stdout that has not been taken yet is `_held`, followed by the file from offset `_base` on.
`size`, `_copied_bytes` and marks are positions in that sequence. Writing and emptying the file
costs more than a short task does, so Python's text goes straight to `_held` while the file is
empty. Normally `_base` is 0, because `take` empties the file. Subprocesses need two precautions:

- A subprocess may truncate the file, as `echo x > /dev/stdout` does. The text so far is therefore
  moved to `_held` before one starts.
- A running subprocess may write between our reading and emptying the file, and that text would be
  lost. While one may be alive, the file is left as it is, and `_base` advances instead.

A process that a task forks inherits this module's streams and hooks, but must never take its lock.
The worker's background thread may have held the lock at the moment of the fork, and that thread
doesn't exist in the new process. Nor may a fork empty the file, because it can't send what it would
remove. A fork therefore writes straight to descriptors 1 and 2, as any other subprocess does.
"""

from __future__ import annotations

import contextlib
import io
import os
import subprocess  # noqa: F401 - the module must be imported before it is patched
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from grid.api import patches
from grid.api.folders import tmpdir_results
from grid.api.session import current
from grid.ipc import masking, wire
from grid.platform import processes

PRINT_FLUSH_BYTES: Final = 32 << 10
"""The live copies are sent once they reach this size."""
PIECES_MAX: Final = 1024
"""They are also sent once they have this many pieces, which bounds the size of a message."""
HELD_BYTES_MAX: Final = 64 << 10
"""A task's stdout goes to the file once it exceeds this size, to spare the task's memory."""
TASK_PRINT_BYTES_MAX: Final = 1 << 20
"""The most output that is copied for one task. More would drown out the other tasks' output."""

TOO_MUCH: Final = (
    b"\n[this task printed more than 1 MiB: the rest is dropped here. A script's stdout still "
    b"gets all of it. For stderr, or after grid.connect(), write to a file]\n"
)


Tag = tuple[int, int, int]
"""The (stage, index, attempt) that identifies the task that is printing."""


class Prints:
    """The captured output of one worker.

    `send` sends a message to the peer, and `running` returns the current task. The other two
    callbacks ask the worker to clean up after that task. `wrote` (`_on_write`) is called when the
    task may have written to stdout, and `touched` (`_on_close`) when it closes one of the streams.
    """

    def __init__(
        self,
        send: Callable[[wire.Print, bytes], None],
        running: Callable[[], Tag],
        wrote: Callable[[], None],
        touched: Callable[[], None],
        setup: wire.Setup,
    ) -> None:
        self._send = send
        self._running_task = running
        self._on_write = wrote
        self._on_close = touched
        self._logged = setup.logged
        """True if the peer keeps a log of the job, and so needs a copy of every task's stdout."""
        # The lock is reentrant, because a finalizer that prints may run while we hold it.
        self._lock = threading.RLock()
        self._tag = running()
        """The task to which `_allowance` belongs."""
        self._pending: list[tuple[int, int, int, bytes]] = []
        """The live copies that have not been sent yet, as (stage, index, fd, text)."""
        self._pending_bytes = 0
        self._masked_stderr = masking.MaskedStream(masking.own_forms)
        self._allowance = TASK_PRINT_BYTES_MAX
        """The number of bytes, of both streams together, that may still be copied to the peer."""
        self._out: io.TextIOWrapper | None = None
        self._err: io.TextIOWrapper | None = None
        self.noted = False
        """True if `_on_write` has been called since the last `take`, so that the worker will
        collect the text when the running task ends. C code writes without setting this flag.
        """
        self._held = bytearray()
        """The output in memory, which precedes that in the stdout file. Any thread may append to it
        without the lock, so that a signal handler can always print.
        """
        self._shared = False
        """True if a subprocess has started since the file was last emptied."""
        self._base = 0
        """The offset in the stdout file of the first byte that `take` has not returned yet."""
        self._copied_bytes = 0
        """The number of stdout bytes that the peer has got, but `take` has not returned yet."""
        self._seen = 0
        """The value of `size` at the previous call of `tick`."""
        path = os.path.join(setup.spool, f"stdout-{os.getpid()}-{time.monotonic_ns()}")
        self._file = os.open(
            path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600
        )
        os.unlink(path)
        self.file_end = partial(os.lseek, self._file, 0, os.SEEK_END)
        """Returns the file's size. It runs after most tasks, and a method would be slower."""
        os.dup2(self._file, 1)
        self._empty_file: tuple[int, int, int] | None = _state_of(1)
        """The state that descriptor 1 has while it refers to the file, and that is empty."""
        # If the C library buffered stdout, one task's output could appear during a later task.
        processes.unbuffer_c_stdout()
        os.register_at_fork(before=self._before_subprocess, after_in_child=self._in_fork)
        for name in ("os.system", "subprocess.Popen._execute_child"):
            patches.observe(name, before=lambda _: self._before_subprocess())

    def install(self) -> None:
        """Replace `sys.stdout` and `sys.stderr` with capturing streams, unless already done."""
        if not self.installed:
            sys.stdout = sys.__stdout__ = self._out = self._stream(1)  # type: ignore[misc]
            sys.stderr = sys.__stderr__ = self._err = self._stream(2)  # type: ignore[misc]

    @property
    def installed(self) -> bool:
        """True if the capturing streams are in place and open."""
        return sys.stdout is self._out is not None and sys.stderr is self._err

    def closed(self) -> None:
        """Record that a task has closed one of the streams, so that `install` replaces them."""
        self._out = None
        self._on_close()

    @contextlib.contextmanager
    def discarded(self) -> Iterator[None]:
        """Drop what is written to the two streams during a block, when no task is running."""
        send, self._send = self._send, lambda *_: None
        try:
            yield
        finally:
            self.take()
            self.flush()
            self._send = send

    def _stream(self, fd: int) -> io.TextIOWrapper:
        encoding = os.environ.get("PYTHONIOENCODING", "").partition(":")[0] or "utf-8"
        return io.TextIOWrapper(
            _Raw(self, fd), encoding, errors_of(fd), newline="\n", write_through=True
        )

    # ---- stdout ----

    def write_out(self, data: bytes) -> None:
        """Append a task's output to stdout, after that of its subprocesses. Raises OSError."""
        self._note_write()
        # The state differs if C code has written, or if the task has redirected the descriptor.
        if _state_of(1) == self._empty_file and len(self._held) + len(data) <= HELD_BYTES_MAX:
            self._held.extend(data)
        else:
            _write_all(1, data)

    def _note_write(self) -> None:
        if not self.noted:
            self.noted = True
            self._on_write()

    def _before_subprocess(self) -> None:
        """Move the stdout file's contents to memory before a subprocess starts.

        The subprocess might open /dev/stdout for writing, which would truncate the file. Its stderr
        takes another way to the peer, and would overtake the pending copies, so these are sent.
        """
        if current.is_forked():
            return
        self._note_write()
        with self._lock:
            self._held.extend(self._cut())
            self._shared = True
            self.flush()

    def _in_fork(self) -> None:
        """Make a fork write to the file, because the worker can't see the fork's memory."""
        self._empty_file = None

    @property
    def size(self) -> int:
        """The number of bytes on stdout that have not been taken yet."""
        return len(self._held) + self._file_size()

    def _file_size(self) -> int:
        """Return the number of bytes in the file that have not been taken yet."""
        end = self.file_end()
        # A subprocess may have truncated the file.
        if end < self._base:
            self._base = 0
        return end - self._base

    def is_quiet(self) -> bool:
        """Return True if `take` has nothing to do. This check needs no lock."""
        return not (self.noted or self._held) and self.file_end() == self._base

    def mark(self) -> int:
        """Return the present position in the running task's stdout, for `since`.

        `mark`, `since` and `repeat` serve a task's checkpoints. A checkpoint saves the text since
        the mark, and an attempt that resumes from it repeats that text, so that its result has all
        of the task's stdout.
        """
        self._note_write()
        return self.size

    def since(self, mark: int) -> bytes:
        """Return what the running task has written to stdout since a call of `mark`.

        The peer gets its copy first, because a later attempt won't send that text again.
        """
        with self._lock:
            self._copy_new_stdout()
            self.flush()
            return self._read(mark, self.size)

    def repeat(self, data: bytes) -> None:
        """Append an earlier attempt's output to stdout. The peer has had its copy already."""
        with self._lock:
            self._copy_new_stdout()
            self.write_out(data)
            self._copied_bytes = self.size

    def _copy_new_stdout(self) -> None:
        if self._logged and (size := self.size) > self._copied_bytes:
            self._copy(self._read(self._copied_bytes, size))

    def take(self) -> bytes:
        """Remove and return everything that has been written to stdout."""
        with self._lock:
            self.noted = False
            if self._masked_stderr.undecided:
                self._queue(2, self._masked_stderr.feed(b"", releases=True))
            data = bytes(self._held)
            del self._held[: len(data)]
            data += self._cut()
            if tmpdir_results.sender:
                tmpdir_results.sender.note_end(data)
            if self._logged:
                self._copy(data[self._copied_bytes :])
            self._copied_bytes = 0
            self._seen = 0
            return data

    def _cut(self) -> bytes:
        """Return the file's untaken bytes, and count them as taken.

        The file is emptied, or `_base` advances if a subprocess may still write to it.
        """
        size = self._file_size()
        if not size and not self._base:
            return b""
        data = self._read_file(0, size)
        if self._shared and processes.may_have_children():
            self._base += size
        else:
            os.ftruncate(self._file, 0)
            self._base = 0
            self._shared = False
        return data

    def _read(self, start: int, end: int) -> bytes:
        """Return a range of the untaken stdout: `_held`, followed by the file from `_base` on."""
        held = len(self._held)
        return bytes(self._held[start:end]) + self._read_file(max(0, start - held), end - held)

    def _read_file(self, start: int, end: int) -> bytes:
        """Return a range of the file, counted from `_base`."""
        data = b""
        offset, stop = self._base + start, self._base + end
        while offset < stop and (piece := os.pread(self._file, stop - offset, offset)):
            data += piece
            offset += len(piece)
        return data

    def _copy(self, data: bytes) -> None:
        """Queue a copy of new output on stdout for the peer."""
        if data:
            self._switch_task()
            self._copied_bytes += len(data)
            self._queue(1, data)

    def tick(self) -> None:
        """Send copies of pending output. The worker's background thread calls this regularly.

        If the peer keeps no log of the job, output on stdout is copied only if it was already
        pending at the previous call. In such a job, the stdout of short tasks is therefore never
        copied. That output needs no live copy, because it soon reaches the script with the tasks'
        results.
        """
        with self._lock:
            size = self.size
            previous_size = self._seen
            self._seen = size
            end = size if self._logged else min(size, previous_size)
            if end > self._copied_bytes:
                self._copy(self._read(self._copied_bytes, end))
            self.flush()

    # ---- stderr ----

    def write_err(self, data: bytes) -> None:
        """Buffer output that a task wrote to `sys.stderr`."""
        if current.is_forked():
            _write_all(2, data)
            return
        with self._lock:
            self._switch_task()
            # Earlier stdout goes first, so that the log has both streams in the order of writing.
            self._copy_new_stdout()
            self._queue(2, self._masked_stderr.feed(data))
            # What may be the beginning of a secret is released by `take`, when the task has ended.
            # A path in `$TMPDIR` is looked up then too.
            sender = tmpdir_results.sender
            if (sender and sender.note_error(data)) or self._masked_stderr.undecided:
                self._note_write()

    # ---- both streams ----

    def _queue(self, fd: int, data: bytes) -> None:
        """Add a live copy to `_pending`, within the task's allowance. The caller has the lock."""
        if not data or self._allowance <= 0:
            return
        self._allowance -= len(data)
        if self._allowance <= 0:
            # A negative allowance is the number of bytes to cut from the end.
            data = data[: self._allowance or None] + TOO_MUCH
        self._pending_bytes += len(data)
        stage, index, _ = self._tag
        # `print` writes a line in several parts, and viewers would show each piece as a line.
        if self._pending and self._pending[-1][:3] == (stage, index, fd):
            data = self._pending.pop()[3] + data
        self._pending.append((stage, index, fd, data))
        if self._pending_bytes >= PRINT_FLUSH_BYTES or len(self._pending) >= PIECES_MAX:
            self.flush()

    def flush(self) -> None:
        """Send the live copies that are pending."""
        with self._lock:
            if not self._pending:
                return
            pieces, self._pending, self._pending_bytes = self._pending, [], 0
            # Only the last piece can be large, because a large one is sent at once.
            stage, index, fd, data = pieces.pop()
            for start in range(0, len(data), wire.INLINE_BYTES_MAX):
                message = wire.Print(stage, index, fd, () if start else tuple(pieces))
                self._send(message, data[start : start + wire.INLINE_BYTES_MAX])

    def _switch_task(self) -> None:
        """If a new task is running, reset the allowance."""
        tag = self._running_task()
        if tag != self._tag:
            self._tag = tag
            self._allowance = TASK_PRINT_BYTES_MAX


class _Raw(io.BufferedIOBase):
    """The binary stream below sys.stdout or sys.stderr."""

    def __init__(self, prints: Prints, fd: int) -> None:
        self._prints = prints
        self._write = prints.write_out if fd == 1 else prints.write_err
        self._fd = fd
        self.name = "<stdout>" if fd == 1 else "<stderr>"

    def writable(self) -> bool:
        return True

    def write(self, data: wire.Buffer) -> int:  # type: ignore[override]
        copy = bytes(data)
        self._write(copy)
        return len(copy)

    def flush(self) -> None:
        """Do nothing. If this method sent the buffered output, a task that flushes after each
        character would send one message per character.
        """

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        """Close the stream, but leave its file descriptor open."""
        super().close()
        self._prints.closed()


def errors_of(fd: int) -> str:
    """Return the `errors` argument with which to open this standard stream.

    Whether Python passes invalid UTF-8 on, as in a file name, depends on its version, its options
    and the locales of the user's machine. Not all of that is known here, so it always passes.
    """
    if fd == 2:
        return "backslashreplace"
    return os.environ.get("PYTHONIOENCODING", "").partition(":")[2] or "surrogateescape"


def _state_of(fd: int) -> tuple[int, int, int]:
    """Return the device, the inode and the size of a descriptor's file. Raises OSError."""
    status = os.fstat(fd)
    return status.st_dev, status.st_ino, status.st_size


def _write_all(fd: int, data: bytes) -> None:
    written = os.write(fd, data)
    while written < len(data):
        written += os.write(fd, memoryview(data)[written:])
