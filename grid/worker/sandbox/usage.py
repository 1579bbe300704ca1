"""Measures the memory, disk space and threads that a job's process tree uses.

The peer calls these functions periodically to enforce a sandboxed job's limits (see
`grid.worker.processes.watch`). The functions block, so the slow ones are called in threads.

- The job is untrusted, so all figures come from /proc and the file system, never from the job.
- A process or file that disappears during a measurement counts as zero.
- A measurement stops soon after it passes its limit, so that a job can't make it arbitrarily slow.

Memory is the hard part, because a job can hold memory that belongs to no process, such as anonymous
files and socket buffers. `handles.py` finds that memory through the job's handles, meaning its file
descriptors and memory mappings.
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

from grid.platform import mount_table, placeholders
from grid.platform.memory import anonymous_file
from grid.platform.resources import living, proportional_bytes
from grid.storage import trees
from grid.worker.sandbox.handles import Handles

Threads: TypeAlias = dict[int, list[int]]
"""A map from each process id to its thread ids, with parents before their children."""
FILE_BYTES_MIN: Final = 16 << 10
"""The least size that is charged for a file. ext4 has one inode for every 16 KiB of space. Without
this minimum, many tiny files could exhaust the inodes while staying within the job's limit.
"""
HANDLES_S_MAX: Final = 0.5
"""The maximum amount of processor time that one measurement of memory spends on handles. It is
enough for about 50,000 of them.
"""
_NUMBER: Final = re.compile(rb"^(\w+):?\s+(\d+)", re.MULTILINE)


class Used(NamedTuple):
    """A size in bytes. `exact` is False if the size of some handle could not be determined."""

    size: int
    exact: bool = True


def read(path: str | Path) -> bytes:
    """Return the contents of a file in /proc or /sys, or b"" if it can't be read."""
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        return file.readall()
    return b""


def total(path: str | Path, *keys: bytes) -> int:
    """Return the sum of the values of `keys` in a file of "key: number" or "key number" lines."""
    return sum(map(int, re.findall(rb"\n(?:%b):?\s+(\d+)" % b"|".join(keys), b"\n" + read(path))))


def threads_below(root: int, count_max: int) -> Threads:
    """Return the threads of `root` and its descendants, stopping once `count_max` is exceeded."""
    threads_by_pid: Threads = {}
    pending = [root] if root else []
    while pending and count_max >= 0:
        pid = pending.pop()
        with suppress(OSError):
            threads_by_pid[pid] = threads = [int(name) for name in os.listdir(f"/proc/{pid}/task")]
            count_max -= len(threads)
            for thread in threads if count_max >= 0 else ():
                pending += map(int, read(f"/proc/{pid}/task/{thread}/children").split())
    return threads_by_pid


def _overlays(folder: Path, threads: Threads) -> set[int]:
    """Return the devices of the workers' overlay mounts, whose files lie in the job's folder."""
    by_namespace: dict[str, int] = {}
    for _, thread in living(threads):
        with suppress(OSError):
            by_namespace.setdefault(os.readlink(f"/proc/{thread}/ns/mnt"), thread)
    work = f"{folder.resolve()}/work/"
    return {
        os.makedev(*map(int, mount.device.split(":")))
        for thread in by_namespace.values()
        for mount in mount_table.read(thread)
        if mount.path.startswith(work)
    }


def _handles(threads: Threads, devices: set[int], spent_s_max: float = math.inf) -> Handles:
    handles = Handles(devices, spent_s_max)
    for pid, thread in living(threads):
        handles.add(pid, thread)
    return handles


def ownerless_bytes() -> tuple[int, int]:
    """Return upper bounds on the machine's shared memory and on its kernel memory.

    These two kinds of memory can't be attributed to a single process. All swap in use counts as
    shared memory, because any of it might be. Kernel memory is what remains of the total without
    free memory, the pages of programs and files, and the caches that the kernel can reclaim.
    """
    meminfo = {
        key.decode(): int(number) << 10 for key, number in _NUMBER.findall(read("/proc/meminfo"))
    }
    non_kernel = sum(
        meminfo.get(key, 0) for key in ("MemFree", "Active", "Inactive", "Unevictable", "Hugetlb")
    )
    shared = meminfo["Shmem"] + meminfo["SwapTotal"] - meminfo["SwapFree"]
    kernel = max(0, meminfo["MemTotal"] - non_kernel - meminfo.get("SReclaimable", 0))
    return shared, kernel


class Memory:
    """Repeated measurements of one sandbox's memory.

    A job may have too many handles to inspect, or handles that can't be inspected. In that case,
    the job is charged with all the growth of the machine's shared and kernel memory since the last
    complete measurement.
    """

    def __init__(self) -> None:
        self._others_shared, self._others_kernel = ownerless_bytes()
        """The machine's shared and kernel memory that is attributed to other programs."""

    def count(self, threads: Threads, exact_above: int) -> Used:
        """Return the job's memory use, counting only memory that the kernel can't reclaim.

        An exact measurement is slow. If a quick upper bound is at most `exact_above`, return that
        bound.

        The quick bound charges the job with its processes' private memory, and with all of the
        machine's shared and kernel memory. The exact result is the sum of three parts:

        - `process_bytes`: the processes' own memory, with pages that forks share counted once.
        - `file_bytes`: the job's part of the shared memory, in /dev/shm and in unnamed files.
        - `buffers`: the job's part of the kernel memory, mainly in pipes and sockets.
        """
        # `living` yields each live process with one of its live threads. The main thread may have
        # exited, and /proc then shows the memory only under the others.
        proc_folders = [f"/proc/{thread}" for _, thread in living(threads)]
        process_kib = sum(
            total(f"{folder}/status", b"RssAnon", b"VmSwap", b"VmPTE") for folder in proc_folders
        )
        process_bytes = process_kib << 10
        shared, kernel = ownerless_bytes()
        # Other programs can't have more than the whole machine has, so follow any decrease.
        self._others_shared = min(self._others_shared, shared)
        self._others_kernel = min(self._others_kernel, kernel)
        if process_bytes + shared + kernel <= exact_above:
            return Used(process_bytes + shared + kernel)
        network = _own_network(proc_folders)
        sockets = _unix_sockets(network) if network else 0
        # A memfd of our own reveals the device on which the job's memfds lie.
        with open(anonymous_file("probe"), "rb") as probe:
            handles = _handles(threads, {os.fstat(probe.fileno()).st_dev}, HANDLES_S_MAX)
        unnamed_bytes = min(shared, handles.file_bytes + handles.mapped_bytes)
        file_bytes = _dev_shm_bytes(proc_folders) + unnamed_bytes
        buffers = handles.buffer_bytes
        # `overdue` means that the scan of handles ran out of time. `missed`, below, means that some
        # descriptors were not inspected, for that reason or another.
        if network and not handles.overdue:
            # All sockets in the job's own network namespace are the job's. Each one that the scan
            # didn't find is assumed to be full, up to the machine's total of kernel memory. Sockets
            # may have opened or closed during the scan, so we use the smaller of two counts.
            unseen_sockets = max(0, min(sockets, _unix_sockets(network)) - handles.unix_sockets)
            unseen_bytes = unseen_sockets * _socket_bytes_max() + _unowned_tcp_bytes(network)
            buffers = max(buffers, min(kernel, buffers + unseen_bytes))
        # After a complete scan, whatever was not found belongs to other programs. After an
        # incomplete one, their part stays as it was, and the job is charged with the rest.
        if not handles.missed:
            self._others_shared = shared - file_bytes
        if not handles.overdue:
            self._others_kernel = kernel - buffers
        file_bytes = max(file_bytes, shared - self._others_shared)
        buffers = max(buffers, kernel - self._others_kernel)
        # The exact figure replaces the quick `process_bytes`. `mapped` is the shared memory that
        # the processes have mapped. It overlaps with `file_bytes`, so only the larger one counts.
        process_bytes, mapped = proportional_bytes(threads)
        return Used(process_bytes + max(mapped, file_bytes) + buffers, handles.exact)


def _own_network(folders: list[str]) -> str:
    """Return the /proc folder of the job's network namespace, or "" if it shares the machine's."""
    for folder in folders:
        with suppress(OSError):
            if not os.path.samefile(f"{folder}/net/unix", "/proc/net/unix"):
                return f"{folder}/net"
    return ""


def _unix_sockets(network: str) -> int:
    """Count the Unix sockets in a network namespace.

    The count includes connections that are not accepted yet, and closed sockets with unread data.
    """
    return sum(
        int(line.split()[2])
        for line in read(f"{network}/protocols").splitlines()
        if line.startswith(b"UNIX")
    )


def _socket_bytes_max() -> int:
    """Return an upper bound on the unread bytes that one Unix socket can have sent.

    The bound is twice the size of the socket's buffer, because an almost full buffer still accepts
    one more message.
    """
    with socket.socket(socket.AF_UNIX) as probe:
        return 2 * probe.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)


def _unowned_tcp_bytes(network: str) -> int:
    """Return the bytes queued in TCP connections that no process has open.

    Such a connection either has not been accepted yet, or has already been closed.
    """
    if not re.search(
        rb"TCP6?: inuse [1-9]", read(f"{network}/sockstat") + read(f"{network}/sockstat6")
    ):
        # No TCP socket is in use, so skip the tables of connections. Reading them takes
        # milliseconds even when they are empty.
        return 0
    rows = (
        line.split() for name in ("tcp", "tcp6") for line in read(f"{network}/{name}").splitlines()
    )
    # Field 9 is the socket's inode, or 0 if nobody has it open. Field 4 is tx_queue:rx_queue.
    return sum(int(queue, 16) for row in rows if row[9] == b"0" for queue in row[4].split(b":"))


def _dev_shm_bytes(folders: list[str]) -> int:
    """Return the bytes in the sandbox's own /dev/shm, plus 1 KiB for each file."""
    for folder in folders:
        with suppress(OSError):
            if not os.path.samefile(f"{folder}/root/dev/shm", "/dev/shm"):
                shm = os.statvfs(f"{folder}/root/dev/shm")
                file_count = shm.f_files - shm.f_ffree
                return (shm.f_blocks - shm.f_bfree) * shm.f_frsize + (file_count << 10)
    return 0


def disk(folder: Path, threads: Threads, bytes_max: int, skipped: tuple[str, ...]) -> Used:
    """Return the disk space of a folder, plus that of deleted files that the job still has open.

    Paths that start with a prefix in `skipped` are not counted, and counting stops above
    `bytes_max`. Raises TooDeepError if folders are nested too deeply, and OSError if one can't be
    read.
    """
    with trees.opened(folder, "") as top:
        handles = _handles(threads, {os.fstat(top).st_dev, *_overlays(folder, threads)})
        size = handles.file_bytes + handles.mapped_bytes
        for name, status in trees.walk(top):
            is_placeholder = not status.st_blocks and status.st_atime < placeholders.STAMPS_S
            if not (is_placeholder or name.startswith(skipped)):
                link_count = 1 if stat.S_ISDIR(status.st_mode) else max(1, status.st_nlink)
                size += max(FILE_BYTES_MIN, status.st_blocks * 512) // link_count
            if size > bytes_max:
                break
    return Used(size, handles.exact)


def written_bytes(threads: Threads) -> int:
    """Return the total bytes that the processes and their exited children have written to disks."""
    return sum(total(f"/proc/{pid}/io", b"write_bytes") for pid in threads)


def free_bytes(folder: Path) -> tuple[int, int]:
    """Return the free space on a folder's disk, measured by blocks and by inodes, both in bytes.

    Raises OSError if the folder can't be accessed.
    """
    status = os.statvfs(folder)
    return status.f_bavail * status.f_frsize, status.f_favail * FILE_BYTES_MIN


def running_on_machine() -> int:
    """Return the number of all the machine's threads that are running or waiting for a core."""
    return total("/proc/stat", b"procs_running")


def running(threads: Threads) -> int:
    """Return the number of threads that are running or waiting for a core."""
    states = (
        read(f"/proc/{pid}/task/{thread}/stat").rpartition(b") ")[2]
        for pid, thread_ids in threads.items()
        for thread in thread_ids
    )
    return sum(state.startswith(b"R") for state in states)
