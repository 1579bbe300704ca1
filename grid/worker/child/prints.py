"""A worker's stdout and stderr, whoever writes to them: Python, C code or a subprocess.

Descriptor 1 is a file without a name. What a task writes there travels with its result (`take`) and
so reaches its caller's stdout. People who watch the job, and its logs, get copies in Print frames:
of stdout, and of stderr, which C code and subprocesses write to a pipe that the peer reads. The
copies of one task are bounded.
"""

from __future__ import annotations

import io
import os
import subprocess  # noqa: F401 - it must be loaded to be patched
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from grid.api import patches
from grid.ipc import wire
from grid.platform import processes

PRINT_FLUSH_BYTES: Final = 8 << 10
"""A frame's worth."""
TASK_PRINT_BYTES_MAX: Final = 1 << 20
"""Of one task; more would drown everyone else's prints."""

TOO_MUCH: Final = (
    b"\n[this task printed more than 1 MiB: the rest is dropped here, stdout has it]\n"
)

_BYTES_PASS: Final = ("C", "POSIX", "C.UTF-8", "C.utf8", "UTF-8")
"""Locales in which Python's stdin and stdout pass bytes that are not valid UTF-8."""

Tag = tuple[int, int, int]
"""(stage, index, attempt) of the task that prints."""


class Prints:
    """One worker's output. `running` tells which task runs, `wrote` is called when one prints."""

    def __init__(
        self,
        send: Callable[[wire.Print, bytes], None],
        running: Callable[[], Tag],
        wrote: Callable[[], None],
        setup: wire.Setup,
    ) -> None:
        self._send = send
        self._running = running
        self._wrote = wrote
        self._logged = setup.logged
        self._lock = threading.RLock()  # a finalizer that prints may run while we hold it
        self._tag = running()
        self._pending = bytearray()
        """Of stderr."""
        self._left = TASK_PRINT_BYTES_MAX
        self._out: io.TextIOWrapper | None = None
        self._err: io.TextIOWrapper | None = None
        self.noted = False
        """Whether what is in the file is known to be the running task's."""
        self._held = b""
        """What was in the file before a process was started."""
        self._shared = False
        """Whether a process was started since the file was empty."""
        self._base = 0
        """Where in the file begins what was not taken."""
        self._copied = 0
        """Bytes of the file that the peer has."""
        self._seen = 0
        """Bytes that were there when the clock ticked last."""
        self.touched: Callable[[], None] = lambda: None
        """Called when a task closes one of the streams."""
        path = os.path.join(setup.spool, f"stdout-{os.getpid()}-{time.monotonic_ns()}")
        self._file = os.open(
            path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600
        )
        os.unlink(path)
        os.dup2(self._file, 1)
        processes.unbuffer_c_stdout()  # C's own stream must not keep what belongs to a task
        os.register_at_fork(before=self._starting, after_in_child=_restore)
        for name in ("os.system", "subprocess.Popen._execute_child"):
            patches.observe(name, before=lambda _: self._starting())

    def install(self) -> None:
        """Put streams that end here in place of sys.stdout and sys.stderr."""
        if not self.installed:
            sys.stdout = sys.__stdout__ = self._out = self._stream(1)  # type: ignore[misc]
            sys.stderr = sys.__stderr__ = self._err = self._stream(2)  # type: ignore[misc]

    @property
    def installed(self) -> bool:
        """Whether they are there, and open."""
        return sys.stdout is self._out is not None and sys.stderr is self._err

    def closed(self) -> None:
        """A task has closed one."""
        self._out = None
        self.touched()

    def _stream(self, fd: int) -> io.TextIOWrapper:
        encoding = os.environ.get("PYTHONIOENCODING", "").partition(":")[0] or "utf-8"
        return io.TextIOWrapper(
            _Raw(self, fd), encoding, errors_of(fd), newline="\n", write_through=True
        )

    # ---- stdout
    # ------------------------------------------------------------------------------------------------------

    def write_out(self, data: bytes) -> None:
        """Write what a task printed, behind what its subprocesses have written. Raises OSError."""
        self._note()
        written = os.write(1, data)
        while written < len(data):
            written += os.write(1, memoryview(data)[written:])

    def _note(self) -> None:
        if not self.noted:
            self.noted = True
            self._wrote()

    def _starting(self) -> None:
        """A process starts: keep what is there, since opening /dev/stdout empties a file."""
        self._note()
        with self._lock:
            self._held = self._cut(self.size)
            self._shared = True

    @property
    def size(self) -> int:
        """Bytes that were written to stdout and not taken yet."""
        end = os.lseek(self._file, 0, os.SEEK_END)
        if end < self._base:
            self._base = 0
        return len(self._held) + end - self._base

    def take(self) -> bytes:
        """Take what was written to stdout."""
        with self._lock:
            self.noted = False
            size = self.size
            if not size:
                return b""
            data = self._cut(size)
            if self._logged:
                self._copy(data[self._copied :])
            self._held, self._copied, self._seen = b"", 0, 0
            return data

    def _cut(self, size: int) -> bytes:
        """Take the first bytes. The file is emptied unless other processes may write to it."""
        data = self._read(0, size)
        if self._shared and processes.may_have_children():
            self._base += size - len(self._held)
        else:
            os.ftruncate(self._file, 0)
            self._base, self._shared = 0, False
        return data

    def _read(self, start: int, end: int) -> bytes:
        data = self._held[start:end]
        at, stop = (self._base + max(0, place - len(self._held)) for place in (start, end))
        while at < stop and (piece := os.pread(self._file, stop - at, at)):
            data += piece
            at += len(piece)
        return data

    def _copy(self, data: bytes) -> None:
        """Tell the peer what is new."""
        if data:
            self.flush()
            self._turn()
            self._copied += len(data)
            self._tell(1, self._allowed(data))

    def tick(self) -> None:
        """Called by the clock: send copies of what has gathered, if only to those who watch."""
        with self._lock:
            size, before = self.size, self._seen
            self._seen = size
            end = size if self._logged else min(size, before)
            if end > self._copied:
                self._copy(self._read(self._copied, end))
            self.flush()

    # ---- stderr
    # ------------------------------------------------------------------------------------------------------

    def write_err(self, data: bytes) -> None:
        """Take what a task wrote to stderr."""
        with self._lock:
            self._turn()
            if self._logged and (size := self.size) > self._copied:
                self._copy(self._read(self._copied, size))
            self._pending += self._allowed(data)
            if len(self._pending) >= PRINT_FLUSH_BYTES:
                self.flush()

    def flush(self) -> None:
        """Send what has gathered."""
        if self._pending:
            with self._lock:
                data, self._pending = bytes(self._pending), bytearray()
                self._tell(2, data)

    # ---- both
    # --------------------------------------------------------------------------------------------------------

    def _turn(self) -> None:
        """What comes next is the running task's."""
        tag = self._running()
        if tag != self._tag:
            self.flush()
            self._tag = tag
            self._left = TASK_PRINT_BYTES_MAX

    def _allowed(self, data: bytes) -> bytes:
        """What of this the peer is told."""
        if self._left <= 0:
            return b""
        self._left -= len(data)
        return data if self._left > 0 else data[: self._left or None] + TOO_MUCH

    def _tell(self, fd: int, data: bytes) -> None:
        stage, index, _ = self._tag
        for start in range(0, len(data), wire.INLINE_BYTES_MAX):
            self._send(wire.Print(stage, index, fd), data[start : start + wire.INLINE_BYTES_MAX])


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
        """Nothing: whoever flushes after each character would send a frame for each."""

    def fileno(self) -> int:
        return self._fd

    def close(self) -> None:
        """Close the stream, not the descriptor."""
        super().close()
        self._prints.closed()


def errors_of(fd: int) -> str:
    """Return what a standard stream does with invalid UTF-8, as Python chooses it."""
    chosen = os.environ.get("PYTHONIOENCODING", "").partition(":")[2]
    locale = os.environ.get("LC_ALL") or os.environ.get("LC_CTYPE") or os.environ.get("LANG") or "C"
    if fd == 2:
        return "backslashreplace"
    return chosen or (
        "surrogateescape"
        if locale in _BYTES_PASS or os.environ.get("PYTHONUTF8") == "1"
        else "strict"
    )


def _restore() -> None:
    """In a process that a task forked: print to the descriptors."""
    for name, fd in (("stdout", 1), ("stderr", 2)):
        raw = io.FileIO(fd, "w", closefd=False)
        stream = io.TextIOWrapper(raw, "utf-8", errors_of(fd), write_through=True)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
