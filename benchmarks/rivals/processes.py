"""Reads the memory use, descendants and namespace pids of processes from /proc."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

KIB_MB = 1024 / 1e6


def tree(root: int) -> list[int]:
    """Return the pids of `root` and of its descendants in any session, except zombies."""
    parents: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError):
                fields = (
                    Path(f"/proc/{name}/stat")
                    .read_text(errors="replace")
                    .rpartition(")")[2]
                    .split()
                )
                if fields[0] not in "ZX":
                    parents.setdefault(int(fields[1]), []).append(int(name))
    found, left = [root], [root]
    while left:
        children = parents.get(left.pop(), [])
        found += children
        left += children
    return found


def parent(pid: int) -> int:
    """Return the pid of a process's parent."""
    return int(Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[1])


def _kib(path: str, field: str) -> int:
    with contextlib.suppress(OSError):
        for line in Path(path).read_text().splitlines():
            if line.startswith(field):
                return int(line.split()[1])
    return 0


def pss_mb(*pids: int) -> float:
    """Return the processes' total proportional set size, in MB of 10^6 bytes.

    In this measure, a shared page is divided among the processes that share it.
    """
    return sum(_kib(f"/proc/{pid}/smaps_rollup", "Pss:") for pid in pids) * KIB_MB


def peak_mb(pid: int) -> float:
    """Return a process's peak resident size since it started or since `forget_peak`."""
    return _kib(f"/proc/{pid}/status", "VmHWM:") * KIB_MB


def forget_peak(pid: int) -> None:
    """Reset the peak that `peak_mb` reports."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/clear_refs").write_text("5")


def outer_pid(root: int, inner: int) -> int | None:
    """Return our pid for the process below `root` whose pid inside its sandbox is `inner`."""
    for pid in tree(root):
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/status").read_text().splitlines():
                if line.startswith("NSpid:") and int(line.split()[-1]) == inner:
                    return pid
    return None
