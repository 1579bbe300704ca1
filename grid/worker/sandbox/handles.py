"""What processes keep alive without a name: memfds, shared mappings, removed files, buffers of
pipes and sockets.

They are found by their handles: descriptors, mappings, and descriptors that wait in a Unix socket.
Rules:
- nothing is taken out of a pipe or socket, and no call waits for the job;
- only root may ask for the size of a file that is merely mapped. For others, the mapping's end
  stands in.
"""

from __future__ import annotations

import array
import fcntl
import math
import os
import re
import socket
import stat
import termios
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from grid.platform.features import libc

DESCRIPTOR_BYTES: Final = 2 << 10
"""About what the kernel needs for an empty pipe, socket or file."""
MAPPING_BYTES: Final = 256
"""And for a mapping."""
MESSAGES_MAX: Final = 1024
"""Looked at in one socket. Its buffer holds fewer unless it was enlarged."""
NESTING_MAX: Final = 2
"""Of sockets that wait in sockets. Each level takes up to 253 of the peer's descriptors."""
_PIDFD_OPEN, _PIDFD_GETFD, _SO_PEEK_OFF, _SO_MEMINFO, _SCM_PIDFD = 434, 438, 42, 55, 4
_REMOVED: Final = re.compile(
    rb"^(\w+)-(\w+) \S+ (\w+) (\w+):(\w+) (\d+) +(.*) \(deleted\)$", re.MULTILINE
)


class _OverdueError(Exception):
    """The count has used up its time."""


class Handles:
    """One count of the files without a name on one device, and of all buffers. All of it blocks."""

    def __init__(self, device: int, spent_s_max: float = math.inf) -> None:
        """spent_s_max: of this thread's processor time, so that a busy machine makes no
        difference.
        """
        self._due_s = time.thread_time() + spent_s_max
        self._device = device
        self._seen: set[tuple[int, int]] = set()
        self._sizes: dict[int, int] = {}
        self._ends: dict[int, int] = {}
        self._kernel_bytes = self._charged_bytes = self._unread_bytes = 0
        self.unix_sockets = 0
        self.missed = False
        """Some descriptors could not be followed."""
        self.overdue = False
        """The count was given up."""

    @property
    def file_bytes(self) -> int:
        """Of the files whose size is known."""
        return sum(self._sizes.values())

    @property
    def mapped_bytes(self) -> int:
        """Of the others, up to the last byte that is mapped."""
        return sum(end for inode, end in self._ends.items() if inode not in self._sizes)

    @property
    def buffer_bytes(self) -> int:
        """Of pipes and sockets. What waits in a Unix socket is charged to its sender, which may be
        closed.
        """
        return self._kernel_bytes + max(self._charged_bytes, self._unread_bytes)

    @property
    def exact(self) -> bool:
        """Whether each handle could be followed."""
        return not self.missed and not self.mapped_bytes

    def add(self, pid: int, thread: int) -> None:
        """Count those of a process, by one of its threads that lives."""
        try:
            self._check_time()
            with suppress(OSError), os.scandir(f"/proc/{thread}/fdinfo") as entries:
                for entry in entries:
                    with suppress(OSError):
                        self._descriptor(pid, thread, int(entry.name))
            with suppress(OSError):
                self._mappings(Path(f"/proc/{thread}"))
        except _OverdueError:
            self.missed = self.overdue = True

    def _check_time(self) -> None:
        if time.thread_time() > self._due_s:
            raise _OverdueError

    def _descriptor(self, pid: int, thread: int, number: int) -> None:
        self._check_time()
        # it runs a program that it can't read, which closes this folder
        with suppress(PermissionError):
            status = os.stat(f"/proc/{thread}/fd/{number}")
            if not _has_buffer(status) or (status.st_dev, status.st_ino) in self._seen:
                self._note(status)
                return
        with _borrowed(pid, number) as fd:
            self._open_file(fd, NESTING_MAX)

    def _note(self, status: os.stat_result) -> bool:
        """Count a file; return whether it is new."""
        if (status.st_dev, status.st_ino) in self._seen:
            return False
        self._seen.add((status.st_dev, status.st_ino))
        self._kernel_bytes += DESCRIPTOR_BYTES
        if status.st_dev == self._device and not status.st_nlink:
            self._sizes[status.st_ino] = status.st_blocks * 512
        return True

    def _open_file(self, fd: int, levels: int) -> None:
        self._check_time()
        if not self._note(status := os.fstat(fd)) or not _has_buffer(status):
            return
        unread = array.array("i", [0])
        with suppress(OSError):  # it listens
            fcntl.ioctl(fd, termios.FIONREAD, unread)
        if stat.S_ISFIFO(status.st_mode):
            self._kernel_bytes += unread[0]
            return
        with socket.fromfd(fd, socket.AF_UNIX, socket.SOCK_STREAM) as end:
            received, _, sent, _, _, queued, options = array.array(
                "I", end.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 28)
            )
            self._charged_bytes += received + max(sent, queued) + options
            self._unread_bytes += unread[0]
            self.unix_sockets += (
                end.getsockopt(socket.SOL_SOCKET, socket.SO_DOMAIN) == socket.AF_UNIX
            )
            if found := re.search(
                rb"scm_fds: ([1-9]\d*)", Path(f"/proc/self/fdinfo/{fd}").read_bytes()
            ):
                left = int(found[1])
                for waiting in _waiting(end) if levels else ():
                    with suppress(OSError):
                        self._open_file(waiting, levels - 1)
                        left -= 1
                self.missed |= left > 0

    def _removed(self, process: Path) -> Iterator[tuple[bytes, ...]]:
        with open(process / "maps", "rb") as maps:
            while lines := maps.readlines(64 << 10):
                self._check_time()
                self._kernel_bytes += MAPPING_BYTES * len(lines)
                yield from _REMOVED.findall(
                    b"".join(line for line in lines if line.endswith(b")\n"))
                )

    def _mappings(self, process: Path) -> None:
        mounts: list[list[bytes]] = []
        for *numbers, inode, path in self._removed(process):
            start, end, offset, major, minor = (int(number, 16) for number in numbers)
            if os.makedev(major, minor) != self._device or int(inode) in self._sizes:
                continue
            if path != b"/dev/zero" and not path.startswith(b"/memfd:"):
                mounts = mounts or [
                    line.split()[4:6] for line in (process / "mountinfo").read_bytes().splitlines()
                ]
                if _is_read_only(path, mounts):  # a library that was upgraded meanwhile
                    continue
            try:
                self._note((process / f"map_files/{start:x}-{end:x}").stat())
            except OSError:
                self._ends[int(inode)] = max(self._ends.get(int(inode), 0), offset + end - start)


def _has_buffer(status: os.stat_result) -> bool:
    return stat.S_ISFIFO(status.st_mode) or stat.S_ISSOCK(status.st_mode)


def _is_read_only(path: bytes, mounts: list[list[bytes]]) -> bool:
    """mounts: the place and options of each. "/" matches nothing: files that were moved out of
    sight seem to be there.
    """
    above = [mount for mount in mounts if path.replace(b" ", rb"\040").startswith(mount[0] + b"/")]
    return bool(above) and max(above)[1].startswith(b"ro")


@contextmanager
def _borrowed(pid: int, number: int) -> Iterator[int]:
    """Yield a copy of another process's descriptor. Raises OSError, as always before Linux 5.6."""
    with ExitStack() as stack:
        # not every Python has os.pidfd_open
        if (process := libc().syscall(_PIDFD_OPEN, pid, 0)) < 0:
            raise ProcessLookupError
        stack.callback(os.close, process)
        if (fd := libc().syscall(_PIDFD_GETFD, process, number, 0)) < 0:
            raise FileNotFoundError
        stack.callback(os.close, fd)
        yield fd


def _waiting(end: socket.socket) -> Iterator[int]:
    """Yield copies of the descriptors that were sent to a socket and not yet received."""
    flags = socket.MSG_PEEK | socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
    with suppress(OSError), ExitStack() as restoring:
        restoring.callback(
            end.setsockopt,
            socket.SOL_SOCKET,
            _SO_PEEK_OFF,
            end.getsockopt(socket.SOL_SOCKET, _SO_PEEK_OFF),
        )
        # each peek goes on where the last one ended
        end.setsockopt(socket.SOL_SOCKET, _SO_PEEK_OFF, 0)
        for _ in range(MESSAGES_MAX):
            data, extras, _, _ = end.recvmsg(64 << 10, 2 << 10, flags)
            if not data and not extras:
                return
            packed = b"".join(
                extra for _, kind, extra in extras if kind in (socket.SCM_RIGHTS, _SCM_PIDFD)
            )
            fds = [fd for fd in array.array("i", packed) if fd >= 0]
            try:
                yield from fds
            finally:
                for fd in fds:
                    with suppress(OSError):
                        os.close(fd)
