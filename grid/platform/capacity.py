"""Finds out how many cores and how much memory this process may use.

The grid uses these numbers to decide how many worker processes a machine can run. A container
usually sees all cores of its host, but a cgroup quota limits their use. For example, `docker run
--cpus 2` on a host with 64 cores allows 200 ms of processor time in every 100 ms. With one worker
for each visible core, 64 workers would merely compete for those 200 ms, and would need 32 times as
much memory as two workers.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress

from grid.platform.features import HAS_PROC, optional, read_kernel_file


def cpus() -> int:
    """Return how many cores this process can keep busy. A fractional quota is rounded up."""
    return min([len(allowed_cores()), *(math.ceil(quota) for quota in _cpu_quotas())])


def memory_bytes() -> int:
    """Return the machine's memory, or the limit of this process's cgroup if that is lower."""
    names = "memory.max", "memory.limit_in_bytes"  # cgroup v2 and v1
    limits = [
        read_kernel_file(f"{folder}/{name}").strip()
        for folder in _cgroups("memory")
        for name in names
    ]
    return min([physical_bytes(), *(int(limit) for limit in limits if limit.isdigit())])


def physical_bytes() -> int:
    """Return the size of the machine's memory."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def allowed_cores(thread: int = 0) -> set[int]:
    """Return the cores on which a thread may run. The id 0 means the calling thread. Raises OSError
    if the system call fails.
    """
    if get_affinity := optional(os, "sched_getaffinity"):
        return set(get_affinity(thread))
    return set(range(os.cpu_count() or 1))


def pin_to_cores(count: int) -> None:
    """Keep this process and its future children on `count` cores, if the system can do that."""
    pin_to(set(sorted(allowed_cores())[-count:]))


def pin_to(cores: set[int]) -> None:
    """Keep this process and its future children on these cores, if the system can do that."""
    if set_affinity := optional(os, "sched_setaffinity"):
        for thread in os.listdir("/proc/self/task") if HAS_PROC else ["0"]:
            with suppress(ProcessLookupError):
                set_affinity(int(thread), cores)


def _cpu_quotas() -> Iterator[float]:
    """Yield the quota, in cores, of each cgroup that limits this process."""
    for folder in _cgroups("cpu"):
        # Version 2 has "QUOTA PERIOD" in one file, and version 1 has a file for each number.
        # Without a limit, the quota is "max" or -1.
        words = read_kernel_file(f"{folder}/cpu.max").split()
        words = words or [
            read_kernel_file(f"{folder}/cpu.cfs_{name}_us").strip() for name in ("quota", "period")
        ]
        if len(words) == 2 and all(word.isdigit() and int(word) for word in words):
            yield int(words[0]) / int(words[1])


def _cgroups(controller: str) -> list[str]:
    """Return the folders of this process's cgroup and of its visible ancestors. The limits of all
    of them apply.

    A machine may use both versions of cgroups at once. Version 2 has a single hierarchy, which is
    named "" here. Version 1 has one hierarchy for each controller, such as "cpu" or "memory".
    """
    path_by_hierarchy: dict[str, str] = {}
    for line in os.fsdecode(read_kernel_file("/proc/self/cgroup")).splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        path_by_hierarchy |= dict.fromkeys(controllers.split(","), path)
    folders: dict[str, None] = {}
    for hierarchy, root, mount_point in _mounts(controller):
        # A container's mount shows only the part of the hierarchy below `root`.
        path_parts = os.path.relpath(path_by_hierarchy.get(hierarchy) or "/", root).split("/")
        if path_parts[0] in (".", ".."):
            path_parts = []
        folders |= dict.fromkeys(
            "/".join([mount_point, *path_parts[:depth]]) for depth in range(len(path_parts) + 1)
        )
    return list(folders)


def _mounts(controller: str) -> Iterator[tuple[str, str, str]]:
    """Yield each cgroup mount that may hold limits for `controller`.

    A mount is described by the name of its hierarchy, the path within the hierarchy that is
    mounted, and the mount point.
    """
    # The standard locations are always tried, because some container runtimes emulate cgroups
    # there.
    yield "", "/", "/sys/fs/cgroup"
    yield controller, "/", f"/sys/fs/cgroup/{controller}"
    table = os.fsdecode(read_kernel_file("/proc/self/mountinfo"))
    for root, mount_point, kind, options in re.findall(
        r"(?m)^\S+ \S+ \S+ (/\S*) (\S+) .* - (cgroup2?) \S+ (\S+)$", table
    ):
        if kind == "cgroup2" or controller in options.split(","):
            yield "" if kind == "cgroup2" else controller, _unescape(root), _unescape(mount_point)


def _unescape(path: str) -> str:
    """Undo the octal escapes with which the mount table writes spaces and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), path)
