"""Finds out which new files a task opens for appending from C code or from a subprocess.

Tasks run in worker processes, and the files that they write are merged afterwards. When a task runs
`echo done >> log.txt` and there is no such file yet, its line must be added to the lines from other
tasks. After `echo done > log.txt`, its line must replace them. Both commands leave the same file
and cause the same inotify events. Only the flags of the system call differ, and patching Python
can't reveal a call that is made by C code or by another process.

Linux can report such calls through seccomp user notification (see seccomp_unotify(2)):

1. The worker installs a filter that matches `open` with O_APPEND and O_CREAT. Its threads and all
   processes that it starts inherit the filter. No other system call is affected.
2. The worker passes the filter's listener, a file descriptor, to the fork server (the process that
   forked the worker). The worker can't listen itself, because C code may hold the GIL while it
   opens a file, and no Python thread could then answer. The listening process must also be an
   ancestor of the caller, because it reads the caller's memory. Many systems let a process read
   only the memory of its descendants.
3. The kernel pauses each matching call. The fork server reads the path from the caller's memory. If
   the file is absent or empty, the fork server writes the path to the worker's log file. It then
   lets the call continue unchanged.
4. The worker reads the log when the task has ended.

This is bookkeeping, not a security measure. An ordinary user may install a filter only in a process
that has given up the ability to gain privileges. Workers in the sandbox have done so. Giving up
that ability outside the sandbox would break `sudo`, so there we install no filter and nothing is
reported.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import re
import select
import socket
import struct
import sys
from typing import Final, NamedTuple

from grid.platform.features import HAS_PROC, c_function

KERNEL_MIN: Final = (5, 9)
"""The oldest supported Linux version. Older kernels either can't let a paused call continue, or
don't report when the last process that uses a filter has ended.
"""
PATH_BYTES_MAX: Final = 4096


class _Abi(NamedTuple):
    """An architecture's AUDIT_ARCH value and its system call numbers."""

    audit: int
    seccomp: int
    openat: int
    open: int


_ABI: Final = {
    "x86_64": _Abi(0xC000003E, 317, 257, 2),
    "aarch64": _Abi(0xC00000B7, 277, 56, 0xFFFFFFFF),
}.get(os.uname().machine)
# These are instruction codes of classic BPF, the language of seccomp filters.
_LOAD, _AND, _JUMP, _EQUAL, _RETURN = 0x20, 0x54, 0x05, 0x15, 0x06
_NUMBER_AT, _ARCHITECTURE_AT, _ARGUMENTS_AT = 0, 4, 16  # offsets in struct seccomp_data
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SET_MODE_FILTER, _SPEC_ALLOW, _NEW_LISTENER, _WAIT_KILLABLE = 1, 4, 8, 32
_RECEIVE, _SEND, _SET_FLAGS = 0xC0502100, 0xC0182101, 0x40082104  # ioctl requests
_CONTINUE, _WAKE_ON_SAME_CORE = 1, 1
_NOTIFICATION: Final = struct.Struct("=QIIiIQ6Q")
_RESPONSE: Final = struct.Struct("=QqiI")
_AT_FDCWD: Final = -100


# ---- in a worker ----

_connection: socket.socket | None = None


def connect(descriptor: int) -> None:
    """Give a newly forked worker its copy of `AppendMonitor.connection`."""
    global _connection
    _connection = socket.socket(fileno=descriptor)


def start(root: str, log: str) -> None:
    """Start recording which new files below `root` are opened for appending.

    The paths are written to the file `log`. Do nothing if the system can't report such calls.

    Call this at most once, before the process starts a thread.
    """
    if _connection is not None and (listener := _install_filter()) >= 0:
        socket.send_fds(_connection, [os.fsencode(f"{root}\0{log}")], [listener])
        os.close(listener)


def disconnect() -> None:
    """Close the connection to the fork server before the user's code runs. A filter that `start`
    has installed keeps working.
    """
    if _connection is not None:
        _connection.close()


def take(log: str) -> list[str]:
    """Return the absolute paths that the log file holds, and delete the file."""
    try:
        with open(log, "rb") as file:
            os.unlink(log)
            return os.fsdecode(file.read()).split("\0")[:-1]
    except FileNotFoundError:
        return []


def _install_filter() -> int:
    """Install the filter and return its listener's descriptor. Return -1 if the system doesn't
    allow it.
    """
    system_call = c_function("syscall")
    version = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    if (
        not HAS_PROC
        or system_call is None
        or _ABI is None
        or sys.maxsize < 1 << 32
        or version < KERNEL_MIN
    ):
        return -1
    instructions = _instructions(_ABI)
    code = ctypes.create_string_buffer(
        b"".join(struct.pack("=HBBI", *each) for each in instructions)
    )
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    # `_WAIT_KILLABLE` keeps signals from interrupting a call while the fork server handles it. The
    # flag needs Linux 5.19, so the second attempt omits it.
    for extra in (_WAIT_KILLABLE, 0):
        numbers = map(
            ctypes.c_long, (_ABI.seccomp, _SET_MODE_FILTER, _NEW_LISTENER | _SPEC_ALLOW | extra)
        )
        if (listener := int(system_call(*numbers, program))) >= 0:
            return listener
    return -1


def _instructions(abi: _Abi) -> list[tuple[int, int, int, int]]:
    """Return the filter's BPF program.

    Each instruction holds a code, two jump distances and an operand. The first distance applies if
    a test is true, and the second if it is false. A distance is the number of instructions to skip.

    The flags such as O_APPEND are the third argument of `openat` and the second argument of `open`.
    """
    wanted = os.O_APPEND | os.O_CREAT
    return [
        (_LOAD, 0, 0, _ARCHITECTURE_AT),
        (_EQUAL, 0, 9, abi.audit),
        (_LOAD, 0, 0, _NUMBER_AT),
        (_EQUAL, 0, 2, abi.openat),
        (_LOAD, 0, 0, _ARGUMENTS_AT + 8 * 2),
        (_JUMP, 0, 0, 2),
        (_EQUAL, 0, 4, abi.open),
        (_LOAD, 0, 0, _ARGUMENTS_AT + 8 * 1),
        (_AND, 0, 0, wanted),
        (_EQUAL, 0, 1, wanted),
        (_RETURN, 0, 0, _NOTIFY),
        (_RETURN, 0, 0, _ALLOW),
    ]


# ---- in the fork server ----


class AppendMonitor:
    """Handles the paused calls of all workers, as part of the fork server's poll loop."""

    def __init__(self, poll: select.poll) -> None:
        self._poll = poll
        self._listeners: dict[int, list[str]] = {}
        """The root folder and the log file of each listener, by descriptor. A listener stays open
        until all processes that use its filter have ended.
        """
        self.socket, theirs = socket.socketpair(type=socket.SOCK_DGRAM)
        self.connection = theirs.detach()
        """Each worker inherits this descriptor, and sends its listener through it."""
        poll.register(self.socket, select.POLLIN)

    def handle(self, descriptor: int, events: int) -> bool:
        """Handle one event from the poll loop. Return False if the descriptor doesn't belong to
        this monitor.
        """
        if descriptor == self.socket.fileno():
            message, listeners, _, _ = socket.recv_fds(self.socket, 2 * PATH_BYTES_MAX, 1)
            for listener in listeners:
                self._listeners[listener] = os.fsdecode(message).split("\0")
                self._poll.register(listener, select.POLLIN)
                with contextlib.suppress(OSError):
                    # This flag only improves speed, and kernels before 6.6 reject it.
                    fcntl.ioctl(listener, _SET_FLAGS, _WAKE_ON_SAME_CORE)
        elif descriptor not in self._listeners:
            return False
        elif events & select.POLLIN:
            with contextlib.suppress(OSError):
                # This fails if the calling process was killed or interrupted in the meantime.
                self._answer(descriptor)
        elif events & select.POLLHUP:
            self._poll.unregister(descriptor)
            del self._listeners[descriptor]
            os.close(descriptor)
        return True

    def _answer(self, listener: int) -> None:
        notification = bytearray(_NOTIFICATION.size)
        fcntl.ioctl(listener, _RECEIVE, notification)
        identifier, pid, _, number, _, _, *arguments = _NOTIFICATION.unpack(notification)
        root, log = self._listeners[listener]
        # If an argument is invalid, the system call itself reports that once it continues.
        with contextlib.suppress(OSError, OverflowError):
            is_openat = _ABI is not None and number == _ABI.openat
            path = _read_path(pid, *(arguments[:2] if is_openat else (_AT_FDCWD, arguments[0])))
            # Record only a file that is absent or empty. If the file has content, this call is not
            # the one that starts it: the file existed before the task, or an earlier call wrote to
            # it.
            if is_absent_or_empty(path) and (path := os.path.realpath(path)).startswith(root):
                with open(log, "ab") as file:
                    file.write(os.fsencode(path) + b"\0")
        fcntl.ioctl(listener, _SEND, _RESPONSE.pack(identifier, 0, 0, _CONTINUE))


def is_absent_or_empty(path: str) -> bool:
    """Return whether an append to this path would write the first bytes of the file."""
    try:
        return not os.stat(path).st_size
    except OSError:
        return True


def _read_path(pid: int, folder: int, address: int) -> str:
    """Read the path at `address` in the memory of process `pid`, and make it absolute.

    A relative path is resolved against `folder`, which is a descriptor of that process or AT_FDCWD.
    """
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        path = os.fsdecode(os.pread(memory.fileno(), PATH_BYTES_MAX, address).partition(b"\0")[0])
    if not os.path.isabs(path):
        folder = ctypes.c_int(folder).value
        path = os.path.join(
            os.readlink(f"/proc/{pid}/cwd" if folder == _AT_FDCWD else f"/proc/{pid}/fd/{folder}"),
            path,
        )
    return path
