"""Measures the machine's memory and processor time, and the memory of individual processes.

It also lists the ports that are in use.

The peer checks the memory of every worker process up to four times a second. This module reads
/proc directly where it can, because psutil has two drawbacks. It finds the children of a process by
reading the state of every process on the machine, and it does not distinguish shared memory from
mapped files. On systems without /proc, psutil is used anyway.

A process that has ended counts as using no memory.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from grid.platform.features import HAS_PROC, read_kernel_file

PROCESSES_MAX: Final = 256
"""The most processes that are counted in one tree, so that a fork bomb can't stall the peer."""
ANCESTRIES_MAX: Final = 16_384
"""The number of processes for which it is remembered whether they descend from this one."""
_NUMBER: Final = re.compile(rb"^(\w+):\s+(\d+)", re.MULTILINE)
_RESIDENT: Final = re.compile(rb"\nRss(?:Anon|Shmem):\s+(\d+)")
_LISTENING: Final = re.compile(rb":(\w{4}) 0+:0000 ")
"""Matches the local port of a socket without a remote address, in a table of /proc/net."""


def machine_bytes() -> tuple[int, int]:
    """Return this machine's total memory and its available memory, in bytes."""
    memory = psutil.virtual_memory()
    return memory.total, memory.available


class Counters(NamedTuple):
    """The time of all cores since the machine started, the idle part of it, and the memory."""

    cpu_s: float = 0.0
    idle_s: float = 0.0
    memory_used: int = 0
    memory_total: int = 0
    own_s: float = 0.0
    """The time of this process and its descendants, or 0 if the system doesn't tell it."""
    disk_free: int | None = None


def machine_counters(folder: Path) -> Counters:
    """Return this machine's counters, with the free bytes on the disk of `folder`."""
    times = psutil.cpu_times()._asdict()
    (total, available) = machine_bytes()
    # Linux counts the time of virtual machines twice: as "guest", and within "user" or "nice".
    cpu_s = sum(seconds for name, seconds in times.items() if not name.startswith("guest"))
    idle_s = times["idle"] + times.get("iowait", 0)
    free = None
    with suppress(OSError):
        free = psutil.disk_usage(str(folder)).free
    return Counters(cpu_s, idle_s, max(total - available, 0), total, _own_cpu_s(), free)


def _own_cpu_s() -> float:
    """Return the processor time of this process and its descendants, including reaped ones.

    This reads one file for each descendant. `tree` would read one for each of their threads.
    """
    ticks = 0
    for entry in os.scandir("/proc") if HAS_PROC else ():
        if entry.name.isdecimal() and _is_own(int(entry.name), entry.inode()):
            ticks += sum(map(int, stat_fields(entry.name)[11:15]))  # From utime to cstime.
    return ticks / os.sysconf("SC_CLK_TCK")


@lru_cache(ANCESTRIES_MAX)
def _is_own(pid: int, _inode: int) -> bool:
    """Return True for this process and its descendants. The inode tells reused ids apart."""
    while pid != os.getpid() and (fields := stat_fields(pid)):
        pid = int(fields[1])  # The parent.
    return pid == os.getpid()


def stat_fields(pid: int | str) -> list[bytes]:
    """Return the fields of /proc/PID/stat from the state on, or [] if there is no such process."""
    return read_kernel_file(f"/proc/{pid}/stat").rpartition(b")")[2].split()


def tree(pid: int) -> Iterator[int]:
    """Yield a process and its descendants, at most `PROCESSES_MAX` in all."""
    if not HAS_PROC:
        yield pid
        with suppress(psutil.Error):
            yield from [child.pid for child in psutil.Process(pid).children(recursive=True)][
                : PROCESSES_MAX - 1
            ]
        return
    pending = [pid]
    for _ in range(PROCESSES_MAX):
        if not pending:
            return
        pid = pending.pop()
        yield pid
        for thread in _threads(pid):
            pending += map(int, read_kernel_file(f"/proc/{pid}/task/{thread}/children").split())


def descendants(pid: int) -> Iterator[tuple[int, str, str]]:
    """Yield the id, the name and the state of each descendant of a process."""
    for each in list(tree(pid))[1:]:
        with suppress(psutil.Error):
            process = psutil.Process(each)
            yield each, process.name(), process.status()


def tree_cpu_s(pid: int) -> float:
    """Return the processor time of a process and its descendants, including the reaped ones."""
    if HAS_PROC:
        # The slice runs from utime to cstime.
        ticks = sum(int(field) for each in tree(pid) for field in stat_fields(each)[11:15])
        return ticks / os.sysconf("SC_CLK_TCK")
    cpu_s = 0.0
    for each in tree(pid):
        with suppress(psutil.Error):
            cpu_s += sum(psutil.Process(each).cpu_times()[:4])
    return cpu_s


def newest_process() -> bytes:
    """Return a value that changes whenever a process or a thread starts on this machine."""
    # The file's last field is the most recently assigned process id.
    return read_kernel_file("/proc/loadavg").rpartition(b" ")[2]


def parent_of(pid: int) -> int:
    """Return the id of a process's parent, or 0 if the process is gone."""
    with suppress(psutil.Error):
        return int(psutil.Process(pid).ppid())
    return 0


def lineage(pid: int) -> list[int]:
    """Return a process and its ancestors, as far as they are visible, or [] if it doesn't exist."""
    if pid <= 0:
        return []
    try:
        os.kill(pid, 0)
    # Another user's process exists even if /proc hides it.
    except PermissionError:
        pass
    except (ProcessLookupError, OverflowError):
        return []
    line = [pid]
    while len(line) < PROCESSES_MAX and (pid := parent_of(pid)):
        line.append(pid)
    return line


def own_bytes(pid: int) -> int:
    """Return the resident memory of one process. Mapped files are excluded if the system reports
    them separately.
    """
    if HAS_PROC:
        return sum(map(int, _RESIDENT.findall(read_kernel_file(f"/proc/{pid}/status")))) << 10
    with suppress(psutil.Error):
        memory = psutil.Process(pid).memory_info()
        return int(memory.rss - getattr(memory, "shared", 0))
    return 0


def tree_bytes(pid: int) -> int:
    """Return the sum of `own_bytes` over a process and its descendants."""
    return sum(map(own_bytes, tree(pid)))


def proportional_bytes(pids: Iterable[int]) -> tuple[int, int]:
    """Return the total private memory of these processes, and the total shared memory that they
    map.

    A page that several of the processes share, for example after a fork, counts once. On a system
    without /proc, such pages are left out rather than counted twice. But if the system refuses to
    tell them apart, as macOS may, all of a process's resident memory counts.

    The measurement takes about 10 ms per GB.
    """
    if not HAS_PROC:
        return sum(map(_unique_bytes, pids)), 0
    sizes = {}
    for pid, thread in living(pids):
        text = read_kernel_file(f"/proc/{thread}/status") + read_kernel_file(
            f"/proc/{thread}/smaps_rollup"
        )
        sizes[pid] = {key: int(number) for key, number in _NUMBER.findall(text)}
    private_kib = shared_kib = 0
    # If a process ended during the measurement, its share of the pages moved to the other
    # processes. We skip the ended process so that those pages don't count twice.
    for pid, _ in living(sizes):
        kib = sizes[pid]
        # Private memory is anonymous pages, swapped pages and page tables (VmPTE). A "Pss" field
        # divides each page among the processes that map it. Where it is missing, the plain field
        # stands in, which counts the page in full.
        private_kib += (
            kib.get(b"Pss_Anon", kib.get(b"RssAnon", 0))
            + kib.get(b"SwapPss", kib.get(b"VmSwap", 0))
            + kib.get(b"VmPTE", 0)
        )
        shared_kib += kib.get(b"Pss_Shmem", kib.get(b"RssShmem", 0))
    return private_kib << 10, shared_kib << 10


def living(pids: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yield the pid of each process that is still alive, with the id of its oldest live thread.

    The main thread can exit before the others, and /proc then reports the memory only under the
    remaining threads.
    """
    for pid in pids:
        if thread := pid if _has_memory(pid) else next(filter(_has_memory, _threads(pid)), 0):
            yield pid, thread


def _has_memory(thread: int) -> bool:
    # The first field is the size of the address space, which is 0 once the thread has exited.
    return read_kernel_file(f"/proc/{thread}/statm")[:1] not in (b"", b"0")


def _threads(pid: int) -> list[int]:
    with suppress(OSError):
        return [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    return []


def _unique_bytes(pid: int) -> int:
    with suppress(psutil.Error):
        return int(psutil.Process(pid).memory_full_info().uss)
    return own_bytes(pid)


def listening_ports() -> set[tuple[int, int]]:
    """Return the socket type and the port of each TCP or UDP server on this machine.

    Without /proc, only the servers of this user are found.
    """
    if HAS_PROC:
        return {
            (kind, int(port, 16))
            for name, kind in (("tcp", socket.SOCK_STREAM), ("udp", socket.SOCK_DGRAM))
            for version in ("", "6")
            for port in _LISTENING.findall(read_kernel_file(f"/proc/net/{name}{version}"))
        }
    connections = []
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            connections += process.net_connections()
    return {(each.type, each.laddr.port) for each in connections if each.laddr and not each.raddr}
