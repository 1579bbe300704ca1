"""Has the kernel pause the calls that open files, so that another process can act on them first.

Patching Python can't reveal a call that is made by C code or by another program. Linux can report
such calls through seccomp user notification (see seccomp_unotify(2)). The grid needs that twice:

- After `echo done >> log.txt` in a task, the line must be added to the lines from other tasks.
  After `echo done > log.txt`, it must replace them. Both commands leave the same file and cause the
  same inotify events, and only the flags of the call differ. The *narrow* filter, which every
  worker has, therefore matches `open` with O_APPEND and O_CREAT.
- A placeholder must be filled before anything reads it (see `grid.platform.placeholders`). The
  *wide* filter matches every call that reaches a file's content by its path. Each then takes a
  round trip to another process, so a process gets this filter only when it gets its first
  placeholder.

A process installs a filter, which its threads and all programs that it starts inherit. It passes
the filter's listener, a file descriptor, to the fork server (`grid.platform.open_monitor`). The
process can't listen itself, because C code may hold the GIL while it opens a file, and no Python
thread could then answer. The listening process must also be an ancestor of the caller, because it
reads the path from the caller's memory, which many systems allow only to ancestors.

This is not a security measure. An ordinary user may install a filter only in a process that has
given up the ability to gain privileges. Processes in the sandbox have done so. Giving up that
ability outside the sandbox would break `sudo`, so there we install no filter.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import functools
import os
import re
import socket
import struct
import sys
import threading
from typing import Final, NamedTuple

from grid.platform.features import HAS_PROC, libc, read_kernel_file

KERNEL_MIN: Final = (5, 9)
"""The oldest supported Linux version. Older kernels can't give a paused call a descriptor, or don't
report when the last process that uses a filter has ended.
"""
PATH_BYTES_MAX: Final = 4096
AT_START, LATER = "at start", "later"
"""The two requests for the wide filter. Before the user's code runs, a process has started no
program. Later, a program that it has started would lack the filter, so the fork server may refuse.
"""


class _Abi(NamedTuple):
    """An architecture's AUDIT_ARCH value and its system call numbers."""

    audit: int
    seccomp: int
    calls: dict[int, tuple[int, int | None]]
    """The calls that reach a file by its path. Each has the position of the path, which follows a
    folder's descriptor unless it comes first, and the position of the flags of `open`, if any.
    """


_OPEN, _OPENAT, _PLAIN, _PLAIN_AT = (0, 1), (1, 2), (0, None), (1, None)
# The plain calls are execve, truncate, execveat and creat. The sandbox blocks openat2 and io_uring.
_ABI: Final = {
    "x86_64": _Abi(
        0xC000003E,
        317,
        {257: _OPENAT, 2: _OPEN, 59: _PLAIN, 76: _PLAIN, 322: _PLAIN_AT, 85: _PLAIN},
    ),
    "aarch64": _Abi(0xC00000B7, 277, {56: _OPENAT, 221: _PLAIN, 45: _PLAIN, 281: _PLAIN_AT}),
}.get(os.uname().machine)
# These are instruction codes of classic BPF, the language of seccomp filters.
_LOAD, _AND, _EQUAL, _RETURN = 0x20, 0x54, 0x15, 0x06
_NUMBER_AT, _ARCHITECTURE_AT, _ARGUMENTS_AT = 0, 4, 16  # offsets in struct seccomp_data
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SET_MODE_FILTER, _SPEC_ALLOW, _NEW_LISTENER, _ALL_THREADS, _WAIT_KILLABLE = 1, 4, 8, 17, 32
# These are the requests of `ioctl` on a listener.
_RECEIVE, _SEND, _ADD_DESCRIPTOR, _SET_FLAGS = 0xC0502100, 0xC0182101, 0x40182103, 0x40082104
_CONTINUE, _WAKE_ON_SAME_CORE = 1, 1
_NOTIFICATION: Final = struct.Struct("=QIIiIQ6Q")
_RESPONSE: Final = struct.Struct("=QqiI")
_AT_FDCWD: Final = -100
_SET_NO_NEW_PRIVILEGES: Final = 38
_VERSION: Final = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
_MAY_WORK: Final = (
    HAS_PROC and _ABI is not None and sys.maxsize > 1 << 32 and _VERSION >= KERNEL_MIN
)
APPENDING: Final = os.O_APPEND | os.O_CREAT


@functools.cache
def is_supported() -> bool:
    """Return True if this process's sandboxed descendants will be able to use the wide filter.

    A container may forbid filters, or have the only listener that a process can have. A filter is
    therefore tried in a thread, with which it ends.
    """
    succeeded = []

    def install() -> None:
        libc().prctl(_SET_NO_NEW_PRIVILEGES, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        ours, theirs = socket.socketpair()
        with ours, theirs:
            succeeded.append(_install(ours, b"?", False, 0))

    # From level 2 on, Yama keeps even an ancestor from reading a process's memory.
    if _MAY_WORK and read_kernel_file("/proc/sys/kernel/yama/ptrace_scope") < b"2":
        thread = threading.Thread(target=install)
        thread.start()
        thread.join()
    return any(succeeded)


# ---- in a worker or the driver ----

_connection: socket.socket | None = None
_facts: tuple[str, ...] = ()
_is_wide = False


def connect(descriptor: int) -> None:
    """Give a newly forked process its end of the connection to the fork server."""
    global _connection
    _connection = socket.socket(fileno=descriptor)


def start(root: str, log: str, inputs: str, beside: str) -> None:
    """Prepare this process for filters, and install the narrow one if `log` is given.

    The fork server writes to the file `log` which new files below `root` are opened for appending.
    `inputs` is the folder of the job's shared input files, whose names are relative to `beside` in
    this process's own copy of the job's folder.
    """
    global _facts
    _facts = str(os.getpid()), root, log, inputs, beside
    if log and _connection is not None and _MAY_WORK:
        _install(_connection, os.fsencode("\0".join(("narrow", *_facts))), False, _ALL_THREADS)


def disconnect() -> None:
    """Close the connection to the fork server. An installed filter keeps working."""
    global _connection
    if _connection is not None:
        _connection.close()
    _connection = None


def widen(request: str = LATER) -> bool:
    """Install the wide filter unless that is done, and return True if this process has it.

    Only one listener can exist at a time, so the fork server first closes that of the narrow
    filter. The newer filter takes precedence for the calls that both match.
    """
    global _is_wide
    if not _is_wide and _connection is not None:
        ours, theirs = socket.socketpair()
        with contextlib.suppress(OSError), ours, theirs:
            message = os.fsencode("\0".join((request, *_facts)))
            socket.send_fds(_connection, [message], [theirs.fileno()])
            theirs.close()
            if ours.recv(1):
                message = os.fsencode("\0".join(("wide", *_facts)))
                _is_wide = _install(_connection, message, True, _ALL_THREADS)
                disconnect()
    return _is_wide


def take(log: str) -> list[str]:
    """Return the absolute paths that the log file holds, and delete the file."""
    try:
        with open(log, "rb") as file:
            os.unlink(log)
            return os.fsdecode(file.read()).split("\0")[:-1]
    except FileNotFoundError:
        return []


def is_absent_or_empty(path: str) -> bool:
    """Return whether an append to this path would write the first bytes of the file."""
    try:
        return not os.stat(path).st_size
    except OSError:
        return True


def _install(connection: socket.socket, message: bytes, is_wide: bool, flags: int) -> bool:
    """Install a filter, and send its listener with `message`. Return False if that is refused."""
    assert _ABI is not None
    instructions = _instructions(_ABI, is_wide)
    code = ctypes.create_string_buffer(
        b"".join(struct.pack("=HBBI", *each) for each in instructions)
    )
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    # `_WAIT_KILLABLE` keeps signals from interrupting a call while the fork server handles it.
    flags |= _NEW_LISTENER | _SPEC_ALLOW | _WAIT_KILLABLE * (_VERSION >= (5, 19))
    numbers = map(ctypes.c_long, (_ABI.seccomp, _SET_MODE_FILTER, flags))
    install = functools.partial(ctypes.PyDLL(None).syscall, *numbers)
    # Another thread that opened a file while holding the GIL would wait forever if the listener had
    # not been sent yet. The filter is therefore installed by a lazy iterator, which `sendmsg`
    # consumes without running Python code or releasing the GIL.
    listener = [-1]
    installed = map(listener.__setitem__, [0], map(install, [program]))
    packed = map(struct.Struct("i").pack, map(listener.__getitem__, map(bool, installed)))
    try:
        connection.sendmsg([message], zip([socket.SOL_SOCKET], [socket.SCM_RIGHTS], packed))  # noqa: B905
    except OSError:
        return False
    os.close(listener[0])
    return True


def _instructions(abi: _Abi, is_wide: bool) -> list[tuple[int, int, int, int]]:
    """Return a filter's BPF program.

    Each instruction holds a code, two jump distances and an operand. The first distance applies if
    a test is true, and the second if it is false. A distance is the number of instructions to skip.
    """
    notify, allow = (_RETURN, 0, 0, _NOTIFY), (_RETURN, 0, 0, _ALLOW)
    mask, wanted = (os.O_DIRECTORY, 0) if is_wide else (APPENDING, APPENDING)
    program = [(_LOAD, 0, 0, _ARCHITECTURE_AT), (_EQUAL, 1, 0, abi.audit), allow]
    program.append((_LOAD, 0, 0, _NUMBER_AT))
    for number, (_, flags_at) in abi.calls.items():
        rule = [notify if is_wide else allow]
        if flags_at is not None:
            load = _LOAD, 0, 0, _ARGUMENTS_AT + 8 * flags_at
            rule = [load, (_AND, 0, 0, mask), (_EQUAL, 0, 1, wanted), notify, allow]
        program += [(_EQUAL, 0, len(rule), number), *rule]
    return [*program, allow]


# ---- in the fork server ----


def tune(listener: int) -> None:
    """Make a listener's round trips faster. Kernels before 6.6 lack the means."""
    with contextlib.suppress(OSError):
        fcntl.ioctl(listener, _SET_FLAGS, _WAKE_ON_SAME_CORE)


class PausedCall:
    """A call that waits for an answer. All methods raise OSError if the caller has been killed."""

    def __init__(self, listener: int) -> None:
        """Receive the next call from a listener."""
        assert _ABI is not None
        notification = bytearray(_NOTIFICATION.size)
        fcntl.ioctl(listener, _RECEIVE, notification)
        self._listener = listener
        self._id, self.pid, _, number, _, _, *self._arguments = _NOTIFICATION.unpack(notification)
        self._path_at, flags_at = _ABI.calls[number]
        self.flags = None if flags_at is None else ctypes.c_int(self._arguments[flags_at]).value
        """The flags of `open`, or None for another call."""

    def path(self) -> str:
        """Return a path by which the fork server reaches the file that the call names."""
        own = f"/proc/{self.pid}"
        memory = os.open(f"{own}/mem", os.O_RDONLY)
        try:
            text = os.pread(memory, PATH_BYTES_MAX, self._arguments[self._path_at])
        finally:
            os.close(memory)
        path = os.fsdecode(text.partition(b"\0")[0])
        if os.path.isabs(path):
            return re.sub(r"^/(proc/(thread-)?self|dev(?=/fd))(?=/)", own, path)
        folder = ctypes.c_int(self._arguments[0]).value if self._path_at else _AT_FDCWD
        return f"{own}/cwd/{path}" if folder == _AT_FDCWD else f"{own}/fd/{folder}/{path}"

    def resume(self) -> None:
        """Let the call continue unchanged."""
        fcntl.ioctl(self._listener, _SEND, _RESPONSE.pack(self._id, 0, 0, _CONTINUE))

    def fail(self, error: int) -> None:
        """End the call with this error number."""
        fcntl.ioctl(self._listener, _SEND, _RESPONSE.pack(self._id, 0, -error, 0))

    def succeed(self, descriptor: int) -> None:
        """End a call of `open` with a copy of the fork server's own descriptor."""
        request = struct.pack(
            "=QIIII", self._id, 0, descriptor, 0, (self.flags or 0) & os.O_CLOEXEC
        )
        number = fcntl.ioctl(self._listener, _ADD_DESCRIPTOR, bytearray(request))
        fcntl.ioctl(self._listener, _SEND, _RESPONSE.pack(self._id, number, 0, 0))
