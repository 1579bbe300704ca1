"""Raises the limit on open files, and says how many workers fit within it.

The usual soft limit of 1,024 is too low for a process that serves hundreds of workers. If the hard
limit is low too, the machine runs fewer workers, so that it can still open its own files.
"""

from __future__ import annotations

import resource
from collections.abc import Callable
from typing import Final

WANTED: Final = 8192
"""The limit on open files that the peer asks for. It leaves room for the largest allowed number of
connections to other peers, and for several descriptors for each child process.
"""
RESERVED: Final = 48
"""The descriptors that are kept for other uses than running children."""
PER_CHILD: Final = 4
"""The peer holds a child's socket, stderr pipe, progress cell and stack file."""
PER_SLOT: Final = 5
"""This leaves room for children that take no slot, such as tasks that wait for other tasks."""
ADVICE: Final = "raise it with ulimit -n, or with LimitNOFILE in a systemd unit"


def limit() -> int:
    """Return the soft limit that this process has after `raise_limit`."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(soft, WANTED if hard == resource.RLIM_INFINITY else min(WANTED, hard))


def set_limit(soft: int) -> int:
    """Set this process's soft limit on open files, and return the previous one."""
    previous_soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return previous_soft


def raise_limit() -> int:
    """Raise the soft limit towards `WANTED`, and return the previous one."""
    return set_limit(limit())


def children_max() -> int:
    """Return the number of workers and drivers for which the limit has room."""
    return (limit() - RESERVED) // PER_CHILD


def fit_slots(wanted: int, tell: Callable[[str], None]) -> int:
    """Return as many of the `wanted` slots as the limit allows, and `tell` if those are fewer."""
    allowed = max(1, (limit() - RESERVED) // PER_SLOT)
    if wanted <= allowed:
        return wanted
    tell(f"the limit of {limit()} open files allows only {allowed} of {wanted} slots: {ADVICE}")
    return allowed
