"""Measures the memory and disk space that a job holds without any file name.

A job could evade its limits by storing data in anonymous files (memfds), shared mappings, deleted
files, or the buffers of pipes and sockets. None of these appears in a folder or in a process's
private memory. `usage.py` therefore uses this module to find them through the handles that keep
them alive. A handle is an open descriptor, a memory mapping, or a descriptor queued inside a Unix
socket.

- The measurement never consumes data from a pipe or socket, and never waits for the job.
- Only root can get the size of a file that is mapped but not open. If the peer does not run as
  root, the highest mapped offset serves as an estimate.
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
"""The approximate kernel memory for one empty pipe, socket or open file."""
MAPPING_BYTES: Final = 256
"""The approximate kernel memory for one memory mapping."""
MESSAGES_MAX: Final = 1024
"""The maximum number of messages that are inspected in one socket. A buffer of the default size
holds fewer.
"""
NESTING_MAX: Final = 2
"""A socket's descriptor can be queued inside another socket. We follow such nesting to this depth.
Each level can use as many as 253 of the peer's descriptors, because Linux allows that many in one
message.
"""
# Linux's numbers for two system calls, two socket options and one kind of ancillary message.
_PIDFD_OPEN, _PIDFD_GETFD, _SO_PEEK_OFF, _SO_MEMINFO, _SCM_PIDFD = 434, 438, 42, 55, 4
_REMOVED: Final = re.compile(
    rb"^(\w+)-(\w+) \S+ (\w+) (\w+):(\w+) (\d+) +(.*) \(deleted\)$", re.MULTILINE
)
"""Matches a deleted file's line in /proc/PID/maps. The groups are the start and end addresses, the
file offset, the device's major and minor numbers (all in hex), the inode and the path.
"""


class _OverdueError(Exception):
    """The measurement has used up its processor time."""


class Handles:
    """One measurement of a job's unnamed files, pipes and sockets.

    A file's size is counted only if the file lies on a file system whose `st_dev` is in `devices`.
    Call `add` for each process, and then read the totals. The calls block.
    """

    def __init__(self, devices: set[int], spent_s_max: float = math.inf) -> None:
        """Start a measurement that gives up after `spent_s_max` seconds.

        The limit counts this thread's processor time, so the machine's load does not affect it.
        """
        self._deadline_s = time.thread_time() + spent_s_max
        self._devices = devices
        self._seen: set[tuple[int, int]] = set()
        self._size_by_inode: dict[int, int] = {}
        self._mapped_end_by_inode: dict[int, int] = {}
        """The highest mapped offset of each file whose size can't be read, by inode."""
        # These are the three parts of `buffer_bytes`, which explains them.
        self._kernel_bytes = self._charged_bytes = self._unread_bytes = 0
        self.unix_sockets = 0
        self.missed = False
        """True if some descriptors could not be inspected."""
        self.overdue = False
        """True if the measurement ran out of time."""

    @property
    def file_bytes(self) -> int:
        """The total size of the unnamed files whose size is known."""
        return sum(self._size_by_inode.values())

    @property
    def mapped_bytes(self) -> int:
        """The estimated total size of the mapped files whose real size is unknown. Each file is
        assumed to end at its last mapped byte.
        """
        return sum(
            end
            for inode, end in self._mapped_end_by_inode.items()
            if inode not in self._size_by_inode
        )

    @property
    def buffer_bytes(self) -> int:
        """The kernel memory for pipes, sockets and the handles themselves.

        The kernel charges a Unix socket's queued data to the sending socket. If that socket has
        been closed, its charge can't be seen. We therefore add up both the senders' charges and the
        receivers' unread bytes, and count the larger total.
        """
        return self._kernel_bytes + max(self._charged_bytes, self._unread_bytes)

    @property
    def exact(self) -> bool:
        """True if the size of every handle is known."""
        return not self.missed and not self.mapped_bytes

    def add(self, pid: int, thread: int) -> None:
        """Count the handles of process `pid`. `thread` is the id of one of its live threads."""
        try:
            self._check_time()
            with suppress(OSError), os.scandir(f"/proc/{thread}/fdinfo") as entries:
                for entry in entries:
                    with suppress(OSError):
                        self._count_descriptor(pid, thread, int(entry.name))
            with suppress(OSError):
                self._count_mappings(Path(f"/proc/{thread}"))
        except _OverdueError:
            self.missed = self.overdue = True

    def _check_time(self) -> None:
        if time.thread_time() > self._deadline_s:
            raise _OverdueError

    def _count_descriptor(self, pid: int, thread: int, number: int) -> None:
        self._check_time()
        # `stat` is enough for a plain file. The buffers of a new pipe or socket can be read only
        # through a duplicate of the descriptor. We also need one if `stat` is denied, which happens
        # if the process runs a program whose file is executable but not readable.
        with suppress(PermissionError):
            status = os.stat(f"/proc/{thread}/fd/{number}")
            if not _has_buffer(status) or (status.st_dev, status.st_ino) in self._seen:
                self._count_once(status)
                return
        with _duplicate_descriptor(pid, number) as fd:
            self._count_open_file(fd, NESTING_MAX)

    def _count_once(self, status: os.stat_result) -> bool:
        """Count a file and return True. If the file has been counted before, only return False."""
        if (status.st_dev, status.st_ino) in self._seen:
            return False
        self._seen.add((status.st_dev, status.st_ino))
        self._kernel_bytes += DESCRIPTOR_BYTES
        if status.st_dev in self._devices and not status.st_nlink:
            self._size_by_inode[status.st_ino] = status.st_blocks * 512
        return True

    def _count_open_file(self, fd: int, levels: int) -> None:
        """Count an open file with its buffers, and follow queued descriptors `levels` deep."""
        self._check_time()
        if not self._count_once(status := os.fstat(fd)) or not _has_buffer(status):
            return
        unread = array.array("i", [0])
        # This call fails for a listening socket.
        with suppress(OSError):
            fcntl.ioctl(fd, termios.FIONREAD, unread)
        if stat.S_ISFIFO(status.st_mode):
            self._kernel_bytes += unread[0]
            return
        with socket.fromfd(fd, socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            # These are the first seven 32-bit counters of SO_MEMINFO. We use those that the kernel
            # calls rmem_alloc, wmem_alloc, wmem_queued and optmem.
            received, _, sent, _, _, queued, options = array.array(
                "I", sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 28)
            )
            self._charged_bytes += received + max(sent, queued) + options
            self._unread_bytes += unread[0]
            self.unix_sockets += (
                sock.getsockopt(socket.SOL_SOCKET, socket.SO_DOMAIN) == socket.AF_UNIX  # type: ignore[attr-defined, unused-ignore]
            )
            # `scm_fds` is the number of descriptors that are queued in the socket.
            if queued_count := re.search(
                rb"scm_fds: ([1-9]\d*)", Path(f"/proc/self/fdinfo/{fd}").read_bytes()
            ):
                uninspected = int(queued_count[1])
                for queued_fd in _queued_descriptors(sock) if levels else ():
                    with suppress(OSError):
                        self._count_open_file(queued_fd, levels - 1)
                        uninspected -= 1
                self.missed |= uninspected > 0

    def _deleted_mappings(self, process: Path) -> Iterator[tuple[bytes, ...]]:
        """Count all mappings of a process. For each mapping of a deleted file, yield the fields of
        its line in the `maps` file.
        """
        with open(process / "maps", "rb") as maps:
            while lines := maps.readlines(64 << 10):
                self._check_time()
                self._kernel_bytes += MAPPING_BYTES * len(lines)
                yield from _REMOVED.findall(
                    b"".join(line for line in lines if line.endswith(b")\n"))
                )

    def _count_mappings(self, process: Path) -> None:
        """Count the unnamed files that a process has mapped. `process` is its folder in /proc."""
        # The [mount point, options] of each of the process's mounts. They are read when needed.
        mounts: list[list[bytes]] = []
        for *numbers, inode, path in self._deleted_mappings(process):
            start, end, offset, major, minor = (int(number, 16) for number in numbers)
            if os.makedev(major, minor) not in self._devices or int(inode) in self._size_by_inode:
                continue
            # Anonymous shared memory appears as /dev/zero. Like a memfd, it always counts.
            if path != b"/dev/zero" and not path.startswith(b"/memfd:"):
                mounts = mounts or [
                    line.split()[4:6] for line in (process / "mountinfo").read_bytes().splitlines()
                ]
                # The job can't have created a file on a read-only mount, so the file is not
                # counted. It is probably a library that was replaced by an upgrade.
                if _is_read_only(path, mounts):
                    continue
            # Only root may follow this link. Anybody else has to estimate the file's size.
            try:
                self._count_once((process / f"map_files/{start:x}-{end:x}").stat())
            except OSError:
                self._mapped_end_by_inode[int(inode)] = max(
                    self._mapped_end_by_inode.get(int(inode), 0), offset + end - start
                )


def _has_buffer(status: os.stat_result) -> bool:
    return stat.S_ISFIFO(status.st_mode) or stat.S_ISSOCK(status.st_mode)


def _is_read_only(path: bytes, mounts: list[list[bytes]]) -> bool:
    """Return True if `path` lies on a read-only mount. `mounts` holds [mount point, options] pairs.

    The root mount is deliberately ignored. If a file was moved out of the sandbox's view, the
    kernel reports a path for it that seems to lie on the root mount. If a read-only root
    mount counted, the job could use such a file without being charged for it.
    """
    # mountinfo writes a space as \040. The root never matches, because its prefix becomes "//". The
    # matches are prefixes of each other, so `max` picks the innermost mount.
    above = [mount for mount in mounts if path.replace(b" ", rb"\040").startswith(mount[0] + b"/")]
    return bool(above) and max(above)[1].startswith(b"ro")


@contextmanager
def _duplicate_descriptor(pid: int, number: int) -> Iterator[int]:
    """Yield a duplicate of another process's descriptor.

    Raises OSError if that fails, which it always does before Linux 5.6.
    """
    with ExitStack() as stack:
        # The system call is made directly, because not every build of Python has os.pidfd_open.
        if (pidfd := libc().syscall(_PIDFD_OPEN, pid, 0)) < 0:
            raise ProcessLookupError
        stack.callback(os.close, pidfd)
        if (fd := libc().syscall(_PIDFD_GETFD, pidfd, number, 0)) < 0:
            raise FileNotFoundError
        stack.callback(os.close, fd)
        yield fd


def _queued_descriptors(end: socket.socket) -> Iterator[int]:
    """Yield copies of the descriptors that were sent to a socket and not yet received."""
    flags = socket.MSG_PEEK | socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC  # type: ignore[attr-defined, unused-ignore]
    with suppress(OSError), ExitStack() as restoring:
        restoring.callback(
            end.setsockopt,
            socket.SOL_SOCKET,
            _SO_PEEK_OFF,
            end.getsockopt(socket.SOL_SOCKET, _SO_PEEK_OFF),
        )
        # With a peek offset, each peek continues where the previous one ended.
        end.setsockopt(socket.SOL_SOCKET, _SO_PEEK_OFF, 0)
        for _ in range(MESSAGES_MAX):
            data, ancillary, _, _ = end.recvmsg(64 << 10, 2 << 10, flags)
            if not data and not ancillary:
                return
            packed = b"".join(
                extra for _, kind, extra in ancillary if kind in (socket.SCM_RIGHTS, _SCM_PIDFD)
            )
            fds = [fd for fd in array.array("i", packed) if fd >= 0]
            try:
                yield from fds
            finally:
                for fd in fds:
                    with suppress(OSError):
                        os.close(fd)
