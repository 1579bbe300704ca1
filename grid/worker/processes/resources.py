"""What this machine has and its processes use: CPUs and memory."""

from __future__ import annotations

import os
from collections.abc import Iterator

PROCESSES_MAX = 256
"""Of one tree: a fork bomb must not hold the peer up while it counts."""


def cpus() -> int:
    """Return the number of CPUs this process may use."""
    return len(os.sched_getaffinity(0))


def tree(pid: int) -> Iterator[int]:
    """The process and its descendants, as many as PROCESSES_MAX."""
    pending = [pid]
    for _ in range(PROCESSES_MAX):
        if not pending:
            return
        pid = pending.pop()
        yield pid
        try:
            threads = os.listdir(f"/proc/{pid}/task")
        except OSError:
            continue
        for thread in threads:
            try:
                with open(f"/proc/{pid}/task/{thread}/children", encoding="ascii") as file:
                    pending += map(int, file.read().split())
            except OSError:
                continue


def children(pid: int) -> list[int]:
    """Return the children of a process's first thread, oldest first."""
    try:
        with open(f"/proc/{pid}/task/{pid}/children", "rb") as file:
            return [int(word) for word in file.read().split()]
    except OSError:
        return []


def inner_pid(pid: int) -> int:
    """Return the number that a process has in its own namespace; 0 if it is gone."""
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            return next((int(line.split()[-1]) for line in file if line.startswith(b"NSpid:")), 0)
    except OSError:
        return 0


def own_bytes(pid: int) -> int:
    """Return what one process took itself: its memory in bytes without mapped files."""
    total_kib = 0
    try:
        with open(f"/proc/{pid}/status", encoding="utf-8", errors="replace") as file:
            for line in file:
                if line.startswith(("RssAnon:", "RssShmem:")):
                    total_kib += int(line.split()[1])
    except (OSError, ValueError):
        return 0
    return total_kib << 10


def tree_bytes(pid: int) -> int:
    """`own_bytes` of a process and its descendants."""
    return sum(map(own_bytes, tree(pid)))


def machine_bytes() -> tuple[int, int]:
    """This machine's memory and how much of it is available, in bytes."""
    with open("/proc/meminfo", encoding="ascii") as file:
        kib = {line.split()[0]: int(line.split()[1]) for line in file}
    return kib["MemTotal:"] << 10, kib["MemAvailable:"] << 10
