"""Sets the resource limits that the kernel enforces on a sandboxed job: cgroup v2 and rlimits.

The peer's `Watch` measures each job periodically, and kills it if it uses too much. A job could
do damage between two measurements, so the kernel's limits serve as a backstop.

A cgroup is modified only if it was delegated to this peer and contains no other process. Errors
from the kernel are ignored, because the `Watch` still enforces the limits.
"""

from __future__ import annotations

import os
import re
import resource
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

from grid.platform.features import KERNEL_VERSION, read_kernel_file
from grid.worker.sandbox.usage import read, total

CGROUPS: Final = Path("/sys/fs/cgroup")
CONTROLLERS: Final = ("cpu", "memory", "pids")
"""The cgroup controllers to enable. With "cpu", the peer and each job get fixed shares of the
processor, however many processes a job starts.
"""
JOB_CPU_WEIGHT: Final = 10
"""A job's share. The peer has the default of 100, so that its heartbeats stay prompt."""


def own_cgroup() -> Path | None:
    """Return the folder of this process's cgroup v2."""
    found = re.search(rb"^0::/(.*)$", read_kernel_file("/proc/self/cgroup"), re.MULTILINE)
    return CGROUPS / os.fsdecode(found[1]) if found else None


def systemd_units(pid: int) -> list[str]:
    """Return the services and scopes in whose cgroups a process runs, from the outermost on."""
    cgroups = os.fsdecode(read_kernel_file(f"/proc/{pid}/cgroup"))
    found = re.search(r"^\d+:(?:name=systemd)?:(/.+)$", cgroups, re.MULTILINE)
    return re.findall(r"[^/]+\.(?:service|scope)\b", found[1]) if found else []


def take_cgroup(folder: Path | None) -> Path | None:
    """Prepare this process's cgroup to have a child cgroup for each job, and return its folder.

    Return None if the cgroup was not delegated to this process alone, or can't be changed.
    """
    if folder is None or read(folder / "cgroup.procs").split() != [b"%d" % os.getpid()]:
        return None
    wanted = [
        f"+{name}"
        for name in read(folder / "cgroup.controllers").decode().split()
        if name in CONTROLLERS
    ]
    with suppress(OSError):
        # An ordinary user owns a cgroup only if it was delegated to that user. Root owns cgroups by
        # default, so a peer that runs as root needs one of these extended attributes as proof of
        # delegation.
        marked = not {"trusted.delegate", "user.delegate"}.isdisjoint(os.listxattr(folder))  # type: ignore[attr-defined, unused-ignore]
        if wanted and (marked or folder.stat().st_uid == os.getuid() != 0):
            # If a cgroup enables controllers for its children, it can't contain processes itself.
            # The peer therefore first moves into a child cgroup.
            (folder / "peer").mkdir(exist_ok=True)
            (folder / "peer/cgroup.procs").write_text(str(os.getpid()))
            (folder / "cgroup.subtree_control").write_text(" ".join(wanted))
            return folder
    return None


class Cgroup:
    """The cgroup of one job.

    If the job uses more memory than `memory_bytes`, the kernel slows its processes almost to a
    halt. That gives the `Watch` time to choose which of them to kill.
    """

    def __init__(self, parent: Path, memory_bytes: int, threads: int) -> None:
        self.folder = parent / f"job-{os.urandom(4).hex()}"
        self._acknowledged = 0
        with suppress(OSError):
            self.folder.mkdir()
        limits = {
            "cpu.weight": JOB_CPU_WEIGHT,
            "memory.swap.max": 0,
            "pids.max": threads,
        }
        for name, limit in limits.items():
            _write(self.folder / name, limit)
        self.limit_memory(memory_bytes)

    def limit_memory(self, memory_bytes: int) -> None:
        """Set the amount above which the job is slowed, and a hard limit somewhat above that."""
        _write(self.folder / "memory.max", memory_bytes * 5 // 4)
        _write(self.folder / "memory.high", memory_bytes)

    def add(self, pids: list[int]) -> None:
        """Move processes into the cgroup. Their future children will start inside it."""
        inside = set(map(int, read(self.folder / "cgroup.procs").split()))
        for pid in pids:
            if pid not in inside:
                _write(self.folder / "cgroup.procs", pid)

    def memory_bytes(self) -> int:
        """Return the job's memory that can't be reclaimed, or 0 if the kernel doesn't count it."""
        size = Counter(
            {
                key: int(number)
                for key, number in map(bytes.split, read(self.folder / "memory.stat").splitlines())
            }
        )
        # Before Linux 5.18, there is no "kernel" total, so add up its main parts.
        kernel = size[b"kernel"] or size[b"slab"] + size[b"pagetables"] + size[b"kernel_stack"]
        return size[b"anon"] + size[b"shmem"] + size[b"sock"] + kernel - size[b"slab_reclaimable"]

    def ran_out_of_memory(self) -> bool:
        """Return True if the job has hit the hard memory limit since the last `acknowledge_oom`."""
        return total(self.folder / "memory.events", b"oom") > self._acknowledged

    def acknowledge_oom(self) -> bool:
        """Mark all out-of-memory events as handled, and return True if any of them was new."""
        before = self._acknowledged
        self._acknowledged = total(self.folder / "memory.events", b"oom")
        return self._acknowledged > before

    def remove(self) -> bool:
        """Try to remove the cgroup, which must have no processes. Return True if it is gone."""
        with suppress(OSError):
            self.folder.rmdir()
        return not self.folder.exists()


def restrict(pid: int, file_bytes: int, threads: int) -> None:
    """Permanently limit the file size and thread count of a sandboxed process and its children.

    Also make them the kernel's first choice to kill if the machine runs out of memory.
    """
    limits = {resource.RLIMIT_FSIZE: file_bytes}
    # Before Linux 5.14, RLIMIT_NPROC also counted the user's processes outside the sandbox, so it
    # is not set on those kernels.
    if KERNEL_VERSION >= (5, 14):
        limits[resource.RLIMIT_NPROC] = threads
    for kind, limit in limits.items():
        with suppress(OSError, ValueError):
            soft, hard = (
                limit if old < 0 else min(old, limit)
                for old in resource.prlimit(pid, kind)  # type: ignore[attr-defined, unused-ignore]
            )
            resource.prlimit(pid, kind, (soft, hard))  # type: ignore[attr-defined, unused-ignore]
    _write(Path(f"/proc/{pid}/oom_score_adj"), 1000)


def _write(path: Path, number: int) -> None:
    with suppress(OSError):
        path.write_text(str(number))
