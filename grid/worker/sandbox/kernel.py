"""Limits that the kernel enforces between two looks of the watch: cgroup v2 and resource limits.

Rules: only a cgroup that was delegated to this peer alone is changed; where the kernel refuses
something, the watch is what remains.
"""

from __future__ import annotations

import os
import re
import resource
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

from grid.platform.features import read_kernel_file
from grid.worker.sandbox.usage import read, total

CGROUPS: Final = Path("/sys/fs/cgroup")
CONTROLLERS: Final = ("cpu", "memory", "pids")
"""With "cpu", the peer and each job get equal shares, however many processes a job starts."""
LINUX: Final = tuple(int(part) for part in re.findall(r"\d+", os.uname().release)[:2])


def own_cgroup() -> Path | None:
    """Return the folder of this process's cgroup v2."""
    found = re.search(rb"^0::/(.*)$", read_kernel_file("/proc/self/cgroup"), re.MULTILINE)
    return CGROUPS / os.fsdecode(found[1]) if found else None


def take_cgroup(folder: Path | None) -> Path | None:
    """Make this process's cgroup ready to have one below it for each job. None: it isn't ours."""
    if folder is None or read(folder / "cgroup.procs").split() != [b"%d" % os.getpid()]:
        return None
    wanted = [
        f"+{name}"
        for name in read(folder / "cgroup.controllers").decode().split()
        if name in CONTROLLERS
    ]
    with suppress(OSError):
        # root can write to any
        marked = not {"trusted.delegate", "user.delegate"}.isdisjoint(os.listxattr(folder))
        if wanted and (marked or folder.stat().st_uid == os.getuid() != 0):
            # a cgroup has either processes or others below it
            (folder / "peer").mkdir(exist_ok=True)
            (folder / "peer/cgroup.procs").write_text(str(os.getpid()))
            (folder / "cgroup.subtree_control").write_text(" ".join(wanted))
            return folder
    return None


class Cgroup:
    """One job's. Above `memory_bytes` its processes all but stand still, so the watch can choose
    which to end.
    """

    def __init__(self, parent: Path, memory_bytes: int, threads: int) -> None:
        self.folder = parent / f"job-{os.urandom(4).hex()}"
        self._acknowledged = 0
        with suppress(OSError):
            self.folder.mkdir()
        limits = {
            "memory.high": memory_bytes,
            "memory.max": memory_bytes * 5 // 4,
            "memory.swap.max": 0,
            "pids.max": threads,
        }
        for name, limit in limits.items():
            _write(self.folder / name, limit)

    def add(self, pids: list[int]) -> None:
        """Move processes in. What they start is in it from the beginning."""
        inside = set(map(int, read(self.folder / "cgroup.procs").split()))
        for pid in pids:
            if pid not in inside:
                _write(self.folder / "cgroup.procs", pid)

    def memory_bytes(self) -> int:
        """Return all of their memory that can't be dropped; 0 if the kernel doesn't count it."""
        size = Counter(
            {
                key: int(number)
                for key, number in map(bytes.split, read(self.folder / "memory.stat").splitlines())
            }
        )
        # before Linux 5.18
        kernel = size[b"kernel"] or size[b"slab"] + size[b"pagetables"] + size[b"kernel_stack"]
        return size[b"anon"] + size[b"shmem"] + size[b"sock"] + kernel - size[b"slab_reclaimable"]

    def ran_out_of_memory(self) -> bool:
        """Return whether the kernel had to act before the watch did, since `acknowledge_oom`."""
        return total(self.folder / "memory.events", b"oom") > self._acknowledged

    def acknowledge_oom(self) -> bool:
        """Return what `ran_out_of_memory` would, and count from now on."""
        before, self._acknowledged = (
            self._acknowledged,
            total(self.folder / "memory.events", b"oom"),
        )
        return self._acknowledged > before

    def remove(self) -> bool:
        """Return whether it is gone, which takes the end of all of its processes."""
        with suppress(OSError):
            self.folder.rmdir()
        return not self.folder.exists()


def restrict(pid: int, file_bytes: int, threads: int) -> None:
    """Limit a process in a sandbox and what it starts, for good. If memory runs out, these go
    first.
    """
    limits = {resource.RLIMIT_FSIZE: file_bytes}
    if LINUX >= (5, 14):  # before, it counted all of the user's processes
        limits[resource.RLIMIT_NPROC] = threads
    for kind, limit in limits.items():
        with suppress(OSError, ValueError):
            soft, hard = (
                limit if old < 0 else min(old, limit) for old in resource.prlimit(pid, kind)
            )
            resource.prlimit(pid, kind, (soft, hard))
    _write(Path(f"/proc/{pid}/oom_score_adj"), 1000)


def _write(path: Path, number: int) -> None:
    with suppress(OSError):
        path.write_text(str(number))
