"""How much memory and how many threads DataFusion gets in a task."""

from __future__ import annotations

import os
import resource
import sys

from grid.api.session.current import current
from grid.ipc.wire import RESERVED_BYTES
from grid.platform import capacity, processes

OVERHEAD_BYTES = 150 << 20
"""What Python and the libraries take of a task's memory."""
POOL_BYTES_MIN = 16 << 20


def limit_bytes() -> int:
    """Return this task's memory limit; 0 if it has none."""
    limit = resource.getrlimit(resource.RLIMIT_DATA)[0]
    return 0 if limit == resource.RLIM_INFINITY else limit % RESERVED_BYTES


def pool_bytes() -> int:
    """Return how much memory a core's operators may hold before they spill."""
    limit = limit_bytes() or capacity.memory_bytes() // capacity.cpus()
    # DataFusion counts neither batches under way nor waste
    return max(POOL_BYTES_MIN, (limit - OVERHEAD_BYTES) // 3)


def prepare_worker() -> None:
    """Set what Arrow and DataFusion read when they are loaded. The script's own process is left
    alone.
    """
    session, limit = current(), limit_bytes()
    if not session.worker:
        return
    if limit and resource.getrlimit(resource.RLIMIT_DATA)[1] == resource.RLIM_INFINITY:
        processes.limit_allocations(limit + RESERVED_BYTES)
    if "datafusion" in sys.modules:
        return
    # ms until freed memory goes back; fresh pages are slow
    variables = {"MIMALLOC_PURGE_DELAY": "10" if limit else "2000"}
    if limit:
        variables["MIMALLOC_ALLOW_THP"] = "0"
    if limit or session.setup.logged:  # on an embedded grid, a task may have all cores
        variables["TOKIO_WORKER_THREADS"] = "1"
    for name, value in variables.items():
        if name not in os.environ:
            os.putenv(name, value)
