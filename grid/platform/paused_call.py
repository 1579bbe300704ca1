"""Receives and answers a system call that a seccomp filter has paused (see seccomp_unotify(2)).

One process, the *caller*, makes a call such as `open`. The kernel pauses it, and notifies another
process, the *receiver*, through a descriptor called the *listener*. The receiver (see
`open_monitor.py`) examines the call's file, and ends the call with `resume`, `fail` or `succeed`.
It may first download the file, if that is only a placeholder (a *stub*).

The receiver must find the very file that the caller would reach. Opening the caller's path is not
enough for that. A relative path starts in the caller's working folder, and `/proc/self` means
another process to each of them, also in the target of a symbolic link such as `/dev/stdin`.
`PausedCall.find` therefore resolves a path one name at a time.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import functools
import os
import stat
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from grid.platform.features import O_PATH

PATH_BYTES_MAX: Final = 4096
LINKS_MAX: Final = 40
"""The number of symbolic links that the kernel follows in one path."""
OPEN, EXECUTE, TRUNCATE = "open", "execute", "truncate"
REMOVE, LINK, RENAME = "remove", "link", "rename"
"""The purposes of calls. `TRUNCATE` stands for both truncate(2) and creat(2)."""


class Call(NamedTuple):
    """The purpose of a system call, and the position of its path among the arguments.

    `path_at` is 0 for `open(path, flags)`, and 1 for `openat(folder, path, flags)`.
    """

    purpose: str
    path_at: int = 0
    has_options: bool = False
    """True for linkat and renameat2, whose arguments are (folder, path, folder, path, flags)."""


class Abi(NamedTuple):
    """An architecture's AUDIT_ARCH value, and its numbers of seccomp(2) and of the paused calls."""

    audit: int
    seccomp: int
    calls: dict[int, Call]


# The keys are system call numbers. Position 1 marks the variant that takes a folder's descriptor
# first, such as openat. The calls for x86_64 are, in order: open, openat, unlink, unlinkat, link,
# linkat, rename, renameat, renameat2, execve, truncate, creat and execveat.
# The sandbox blocks openat2 and io_uring, so no other call reaches a stub's content.
# fmt: off
ABI: Final = {
    "x86_64": Abi(0xC000003E, 317, {
        2: Call(OPEN), 257: Call(OPEN, 1), 87: Call(REMOVE), 263: Call(REMOVE, 1),
        86: Call(LINK), 265: Call(LINK, 1, has_options=True),
        82: Call(RENAME), 264: Call(RENAME, 1), 316: Call(RENAME, 1, has_options=True),
        59: Call(EXECUTE), 76: Call(TRUNCATE), 85: Call(TRUNCATE), 322: Call(EXECUTE, 1),
    }),
    "aarch64": Abi(0xC00000B7, 277, {
        56: Call(OPEN, 1), 35: Call(REMOVE, 1), 37: Call(LINK, 1, has_options=True),
        38: Call(RENAME, 1), 276: Call(RENAME, 1, has_options=True),
        221: Call(EXECUTE), 45: Call(TRUNCATE), 281: Call(EXECUTE, 1),
    }),
}.get(os.uname().machine)
# fmt: on
# These are the requests of `ioctl` on a listener.
_RECEIVE, _SEND, _ADD_DESCRIPTOR, _SET_FLAGS = 0xC0502100, 0xC0182101, 0x40182103, 0x40082104
_IS_VALID: Final = 0x40082102
# These are flags for `_SEND`, `_SET_FLAGS` and `_ADD_DESCRIPTOR` respectively. `_ADD_DESCRIPTOR`
# takes the call's id, its flags, our descriptor, the number for the caller's copy, and O_CLOEXEC.
_CONTINUE, _WAKE_ON_SAME_CORE, _SET_NUMBER = 1, 1, 1
_NOTIFICATION: Final = struct.Struct("=QIIiIQ6Q")
"""A `struct seccomp_notif`: id, pid, flags, call number, architecture, address and arguments."""
_RESPONSE: Final = struct.Struct("=QqiI")
"""A `struct seccomp_notif_resp`: id, return value, negated error number and flags."""
_AT_FDCWD, _AT_SYMLINK_FOLLOW = -100, 0x400
_FLAG_BITS: Final = (1 << 31) - 1


def tune(listener: int) -> None:
    """Make a listener's round trips faster. Kernels before 6.6 lack the means."""
    with contextlib.suppress(OSError):
        fcntl.ioctl(listener, _SET_FLAGS, _WAKE_ON_SAME_CORE)


def receive(listener: int) -> bytearray:
    """Take the next notification from a listener. Raises OSError if its caller has gone."""
    notification = bytearray(_NOTIFICATION.size)
    fcntl.ioctl(listener, _RECEIVE, notification)
    return notification


@functools.cache
def _proc_device() -> int:
    return os.stat("/proc/self").st_dev


class PausedCall:
    """A call that waits for an answer. All methods raise OSError if it has been cancelled."""

    def __init__(self, listener: int, notification: bytearray) -> None:
        assert ABI is not None
        self._listener = listener
        fields = _NOTIFICATION.unpack(notification)
        self.id, self.pid, _, number, _, _, *self._arguments = fields
        self.purpose, self._path_at, has_options = ABI.calls[number]
        self.options = self._arguments[4] & _FLAG_BITS if has_options else 0
        """The flags of a rename or a link."""
        self.outdates = ""
        """If this call writes to an input file that was earlier read from the machine's shared
        copy, the path of that copy. `open_monitor.py` sets it, and redirects the readers.
        """
        self.flags = 0
        """The flags of `open`, or 0 for another call."""
        if self.purpose == OPEN:
            self.flags = self._arguments[self._path_at + 1] & _FLAG_BITS
        self.path = ""
        """The path as the caller has written it, once `read_path` has returned."""

    def read_path(self) -> None:
        """Read `path` from the caller's memory. Raises OSError or OverflowError."""
        memory = os.open(f"/proc/{self.pid}/mem", os.O_RDONLY)
        try:
            text = os.pread(memory, PATH_BYTES_MAX, self._arguments[self._path_at])
        finally:
            os.close(memory)
        self.path = os.fsdecode(text.partition(b"\0")[0])

    @property
    def program(self) -> str:
        """The file name of the program that makes the call."""
        return os.path.basename(os.readlink(f"/proc/{self.pid}/exe"))

    def find(self) -> tuple[int, str]:
        """Resolve the path as the caller would.

        Return an O_PATH descriptor of the file, and "". If the file is missing, return a descriptor
        of the last folder that exists, and the rest of the path. The caller closes the descriptor.
        Raises OSError for any other failure.
        """
        # This is a stack with the next name on top. A link pushes the names of its target.
        remaining_names = self.path.split("/")[::-1]
        links_followed = 0
        current_fd = os.open(self._start(), O_PATH)
        try:
            while remaining_names:
                if (name := remaining_names.pop()) in ("", "."):
                    continue
                try:
                    next_fd = os.open(name, O_PATH | os.O_NOFOLLOW, dir_fd=current_fd)
                except FileNotFoundError:
                    return os.dup(current_fd), "/".join([name, *reversed(remaining_names)])
                if stat.S_ISLNK(os.fstat(next_fd).st_mode) and (
                    remaining_names or self._follows_last
                ):
                    os.close(next_fd)
                    if (links_followed := links_followed + 1) > LINKS_MAX:
                        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                    next_fd, names = self._follow(current_fd, name)
                    remaining_names += reversed(names)
                os.close(current_fd)
                current_fd = next_fd
            return os.dup(current_fd), ""
        finally:
            os.close(current_fd)

    def both_paths(self) -> Iterator[str]:
        """Yield the real paths of the source and the target of a rename or a link.

        This consumes the call's arguments, so it can be used only once.
        """
        for _ in range(2):
            self.read_path()
            file, missing = self.find()
            path = os.readlink(f"/proc/self/fd/{file}")
            os.close(file)
            yield f"{path}/{missing}" if missing else path
            # Drop the source's arguments, so that the target's move into the same positions.
            del self._arguments[: self._path_at + 1]

    @property
    def _follows_last(self) -> bool:
        """True if the call follows a symbolic link that is the last name in its path."""
        if self.purpose in (LINK, RENAME):
            return bool(self.options & _AT_SYMLINK_FOLLOW)
        return self.purpose != REMOVE and not self.flags & os.O_NOFOLLOW

    def _start(self) -> str:
        """Return the folder in which the path starts, or the open file that an empty path means."""
        if self.path.startswith("/"):
            return "/"
        descriptor = ctypes.c_int(self._arguments[0]).value
        if self._path_at and descriptor != _AT_FDCWD:
            return f"/proc/{self.pid}/fd/{descriptor}"
        return f"/proc/{self.pid}/cwd"

    def _follow(self, folder: int, link: str) -> tuple[int, list[str]]:
        """Return a descriptor from which to go on after a link, and the names to resolve there."""
        if os.fstat(folder).st_dev == _proc_device():
            # "self" must mean the caller. The kernel follows any other link in /proc for us,
            # because its text, such as "pipe:[7]", need not be a path.
            name = str(self.pid) if link in ("self", "thread-self") else link
            return os.open(name, O_PATH, dir_fd=folder), []
        target = os.readlink(link, dir_fd=folder)
        start = "/" if target.startswith("/") else "."
        return os.open(start, O_PATH, dir_fd=folder), target.split("/")

    def check(self) -> None:
        """Raise OSError unless the call is still waiting."""
        fcntl.ioctl(self._listener, _IS_VALID, struct.pack("=Q", self.id))

    def resume(self) -> None:
        """Let the call continue unchanged."""
        fcntl.ioctl(self._listener, _SEND, _RESPONSE.pack(self.id, 0, 0, _CONTINUE))

    def fail(self, error: int) -> None:
        """End the call with this error number. With 0, it succeeds without running."""
        fcntl.ioctl(self._listener, _SEND, _RESPONSE.pack(self.id, 0, -error, 0))

    def replace(self, number: int, descriptor: int, flags: int) -> None:
        """Make the caller's descriptor `number` a copy of one of the receiver's."""
        request = struct.pack(
            "=QIIII", self.id, _SET_NUMBER, descriptor, number, flags & os.O_CLOEXEC
        )
        fcntl.ioctl(self._listener, _ADD_DESCRIPTOR, request)

    def succeed(self, descriptor: int) -> None:
        """End a call of `open` with a copy of one of the receiver's descriptors."""
        request = struct.pack("=QIIII", self.id, 0, descriptor, 0, self.flags & os.O_CLOEXEC)
        number = fcntl.ioctl(self._listener, _ADD_DESCRIPTOR, bytearray(request))
        fcntl.ioctl(self._listener, _SEND, _RESPONSE.pack(self.id, number, 0, 0))
