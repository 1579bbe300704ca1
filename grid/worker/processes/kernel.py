"""Limits that the kernel enforces between two looks of the watch: cgroup v2 and resource limits.

Rules: only a cgroup that was delegated to this peer alone is changed; where the kernel refuses
something, the watch is what remains.
"""

from __future__ import annotations

import os
import re
import resource
from contextlib import suppress
from pathlib import Path
from typing import Final

from grid.worker.processes.usage import read

CGROUPS: Final = Path("/sys/fs/cgroup")
CONTROLLERS: Final = ("cpu", "memory", "pids")
"""With "cpu", the peer and each job get equal shares, however many processes a job starts."""
_COUNTS_BY_SANDBOX: Final = [int(part) for part in re.findall(r"\d+", os.uname().release)[:2]] >= [5, 14]
"""Before that, RLIMIT_NPROC counted all of the user's processes. It never binds root."""


def own_cgroup() -> Path | None:
    """Return the folder of this process's cgroup v2."""
    found = re.search(rb"^0::/(.*)$", read("/proc/self/cgroup"), re.MULTILINE)
    return CGROUPS / os.fsdecode(found[1]) if found else None


def take_cgroup(folder: Path | None) -> Path | None:
    """Make this process's cgroup ready to have one below it for each job. None: it isn't ours."""
    if folder is None or read(folder / "cgroup.procs").split() != [b"%d" % os.getpid()]:
        return None
    wanted = [f"+{name}" for name in read(folder / "cgroup.controllers").decode().split() if name in CONTROLLERS]
    with suppress(OSError):
        marked = not {"trusted.delegate", "user.delegate"}.isdisjoint(os.listxattr(folder))  # root can write to any
        if wanted and (marked or folder.stat().st_uid == os.getuid() != 0):
            (folder / "peer").mkdir(exist_ok=True)  # a cgroup has either processes or others below it
            (folder / "peer/cgroup.procs").write_text(str(os.getpid()))
            (folder / "cgroup.subtree_control").write_text(" ".join(wanted))
            return folder
    return None


class Cgroup:
    """One job's. Those of earlier jobs are removed when it is made."""

    def __init__(self, parent: Path, memory_bytes: int, threads: int) -> None:
        self.folder = parent / f"job-{os.urandom(4).hex()}"
        for earlier in parent.glob("job-*"):
            with suppress(OSError):  # it has processes
                earlier.rmdir()
        self._limits = {"memory.max": memory_bytes, "memory.swap.max": 0, "pids.max": threads}

    def add(self, pids: list[int]) -> None:
        """Move processes in. What they start is in it from the beginning."""
        with suppress(OSError):
            self.folder.mkdir()
            for name, limit in self._limits.items():
                _write(self.folder / name, limit)
        inside = set(map(int, read(self.folder / "cgroup.procs").split()))
        for pid in pids:
            if pid not in inside:
                _write(self.folder / "cgroup.procs", pid)


def restrict(pid: int, file_bytes: int, threads: int) -> None:
    """Limit a process in a sandbox and what it starts, for good. If memory runs out, these go first."""
    limits = {resource.RLIMIT_FSIZE: file_bytes} | ({resource.RLIMIT_NPROC: threads} if _COUNTS_BY_SANDBOX else {})
    for kind, limit in limits.items():
        with suppress(OSError, ValueError):
            soft, hard = (limit if old < 0 else min(old, limit) for old in resource.prlimit(pid, kind))
            resource.prlimit(pid, kind, (soft, hard))
    _write(Path(f"/proc/{pid}/oom_score_adj"), 500)


def _write(path: Path, number: int) -> None:
    with suppress(OSError):
        path.write_text(str(number))
