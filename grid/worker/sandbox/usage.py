"""What a tree of processes takes of this machine, as /proc and the disk tell it.

Rules: nothing that the job says is asked; what vanishes meanwhile counts as nothing; no count goes
far beyond its limit. All of it blocks.
"""

from __future__ import annotations

import math
import os
import re
import socket
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from grid.platform.memory import anonymous_file
from grid.platform.resources import living, proportional_bytes
from grid.storage import trees
from grid.worker.sandbox.handles import Handles

Threads: TypeAlias = dict[int, list[int]]
"""The threads of each process, parents first."""
FILE_BYTES_MIN: Final = 16 << 10
"""What any file counts as: ext4 has one inode for so many bytes."""
HANDLES_S_MAX: Final = 0.5
"""Of processor time for the handles in one count of memory: enough for some 50,000."""
_NUMBER: Final = re.compile(rb"^(\w+):?\s+(\d+)", re.MULTILINE)


class Used(NamedTuple):
    """size: in bytes. exact: no handle was met whose size the kernel keeps to itself."""

    size: int
    exact: bool = True


def read(path: str | Path) -> bytes:
    """Return a file of the kernel; b"" if it is gone."""
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        return file.readall()
    return b""


def total(path: str | Path, *keys: bytes) -> int:
    """Return the sum of these numbers in a file of lines "key: number" or "key number"."""
    return sum(int(number) for key, number in _NUMBER.findall(read(path)) if key in keys)


def threads_below(root: int, count_max: int) -> Threads:
    """Return a process and its descendants, until they have more than `count_max` threads."""
    found: Threads = {}
    pending = [root] if root else []
    while pending and count_max >= 0:
        pid = pending.pop()
        with suppress(OSError):
            found[pid] = threads = [int(name) for name in os.listdir(f"/proc/{pid}/task")]
            count_max -= len(threads)
            for thread in threads if count_max >= 0 else ():
                pending += map(int, read(f"/proc/{pid}/task/{thread}/children").split())
    return found


def _handles(threads: Threads, device: int, spent_s_max: float = math.inf) -> Handles:
    handles = Handles(device, spent_s_max)
    for pid, thread in living(threads):
        handles.add(pid, thread)
    return handles


def ownerless_bytes() -> tuple[int, int]:
    """Return the machine's memory that is no process's own, at most: what is shared, and the
    kernel's.
    """
    size = {
        key.decode(): int(number) << 10 for key, number in _NUMBER.findall(read("/proc/meminfo"))
    }
    known = sum(
        size.get(key, 0) for key in ("MemFree", "Active", "Inactive", "Unevictable", "Hugetlb")
    )
    return size["Shmem"] + size["SwapTotal"] - size["SwapFree"], max(
        0, size["MemTotal"] - known - size.get("SReclaimable", 0)
    )


class Memory:
    """Counts of one sandbox's memory.

    Where handles are too many or out of reach, they count as all that the machine's ownerless
    memory has grown by since the last count that could follow them all.
    """

    def __init__(self) -> None:
        self._others_shared, self._others_kernel = ownerless_bytes()

    def count(self, threads: Threads, exact_above: int) -> Used:
        """Return the memory that can't be dropped, or a larger size up to `exact_above` if it is no
        more.
        """
        folders = [f"/proc/{thread}" for _, thread in living(threads)]
        own = (
            sum(total(f"{folder}/status", b"RssAnon", b"VmSwap", b"VmPTE") for folder in folders)
            << 10
        )
        shared, kernel = ownerless_bytes()
        self._others_shared, self._others_kernel = (
            min(self._others_shared, shared),
            min(self._others_kernel, kernel),
        )
        if own + shared + kernel <= exact_above:
            return Used(own + shared + kernel)
        network = _own_network(folders)
        sockets = _unix_sockets(network) if network else 0
        with open(anonymous_file("probe"), "rb") as probe:
            handles = _handles(threads, os.fstat(probe.fileno()).st_dev, HANDLES_S_MAX)
        files = _dev_shm_bytes(folders) + min(shared, handles.file_bytes + handles.mapped_bytes)
        buffers = handles.buffer_bytes
        if network and not handles.overdue:
            # others came or went meanwhile
            unseen = max(0, min(sockets, _unix_sockets(network)) - handles.unix_sockets)
            buffers = max(
                buffers,
                min(kernel, buffers + unseen * _socket_bytes_max() + _unowned_tcp_bytes(network)),
            )
        if not handles.missed:
            self._others_shared = shared - files
        if not handles.overdue:
            self._others_kernel = kernel - buffers
        files, buffers = (
            max(files, shared - self._others_shared),
            max(buffers, kernel - self._others_kernel),
        )
        own, mapped = proportional_bytes(threads)
        return Used(own + max(mapped, files) + buffers, handles.exact)


def _own_network(folders: list[str]) -> str:
    """Return the folder that describes their network; "" if it is the machine's."""
    for folder in folders:
        with suppress(OSError):
            if not os.path.samefile(f"{folder}/net/unix", "/proc/net/unix"):
                return f"{folder}/net"
    return ""


def _unix_sockets(network: str) -> int:
    """Return how many there are, with those not yet accepted, and closed ones whose data still
    waits.
    """
    return sum(
        int(line.split()[2])
        for line in read(f"{network}/protocols").splitlines()
        if line.startswith(b"UNIX")
    )


def _socket_bytes_max() -> int:
    """Return what a Unix socket can have sent: a buffer that is all but full takes one more
    message.
    """
    with socket.socket(socket.AF_UNIX) as probe:
        return 2 * probe.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)


def _unowned_tcp_bytes(network: str) -> int:
    """Return what waits in connections that are not yet accepted, or closed."""
    if not re.search(
        rb"TCP6?: inuse [1-9]", read(f"{network}/sockstat") + read(f"{network}/sockstat6")
    ):
        return 0  # even empty lists take milliseconds
    rows = (
        line.split() for name in ("tcp", "tcp6") for line in read(f"{network}/{name}").splitlines()
    )
    return sum(int(queue, 16) for row in rows if row[9] == b"0" for queue in row[4].split(b":"))


def _dev_shm_bytes(folders: list[str]) -> int:
    for folder in folders:
        with suppress(OSError):
            if not os.path.samefile(f"{folder}/root/dev/shm", "/dev/shm"):
                shm = os.statvfs(f"{folder}/root/dev/shm")
                return (shm.f_blocks - shm.f_bfree) * shm.f_frsize + (
                    (shm.f_files - shm.f_ffree) << 10
                )
    return 0


def disk(folder: Path, threads: Threads, bytes_max: int, skipped: tuple[str, ...]) -> Used:
    """Return what a folder takes, but for names that begin as in `skipped`, with the files that
    were removed and are still in use. Raises TooDeepError, OSError.
    """
    with trees.opened(folder, "") as top:
        handles = _handles(threads, os.fstat(top).st_dev)
        size = handles.file_bytes + handles.mapped_bytes
        for name, status in trees.walk(top):
            if not name.startswith(skipped):
                names = 1 if stat.S_ISDIR(status.st_mode) else max(1, status.st_nlink)
                size += max(FILE_BYTES_MIN, status.st_blocks * 512 // names)
            if size > bytes_max:
                break
    return Used(size, handles.exact)


def written_bytes(threads: Threads) -> int:
    """Return what they and their ended children have written to any disk, wherever it is now."""
    return sum(total(f"/proc/{pid}/io", b"write_bytes") for pid in threads)


def free_bytes(folder: Path) -> tuple[int, int]:
    """Return the room on a folder's disk: in its blocks, and in its inodes. Raises OSError."""
    status = os.statvfs(folder)
    return status.f_bavail * status.f_frsize, status.f_favail * FILE_BYTES_MIN


def running(threads: Threads) -> int:
    """Return how many of the threads want a core now."""
    states = (
        read(f"/proc/{pid}/task/{thread}/stat").rpartition(b") ")[2]
        for pid, own in threads.items()
        for thread in own
    )
    return sum(state.startswith(b"R") for state in states)
