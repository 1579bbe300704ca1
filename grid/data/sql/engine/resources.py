"""Decides how much memory and how many threads DataFusion may use in a SQL task.

A task's memory limit reaches the worker process as its RLIMIT_DATA. That limit counts address
space, and DataFusion's allocator and threads reserve far more address space than they use. The
constant `RESERVED_BYTES` is therefore added to the rlimit. The peer separately checks how much
memory the worker really uses, so the task's limit still holds.
"""

from __future__ import annotations

import functools
import os
import resource
import sys

from grid.api.extension import RESERVED_BYTES, cpus, current, limit_allocations, memory_bytes

OVERHEAD_BYTES = 150 << 20
"""The part of a task's memory that Python and the libraries themselves occupy."""
POOL_BYTES_MIN = 16 << 20


def limit_bytes() -> int:
    """Return this task's memory limit, or 0 if it has none."""
    limit = resource.getrlimit(resource.RLIMIT_DATA)[0]
    # `RESERVED_BYTES` is larger than any real limit, so `limit % RESERVED_BYTES` is the real limit
    # whether or not `RESERVED_BYTES` has been added yet.
    return 0 if limit == resource.RLIM_INFINITY else limit % RESERVED_BYTES


@functools.cache
def _core_bytes() -> int:
    """Return one core's share of the memory. Reading it takes a third of a small task's time."""
    return memory_bytes() // cpus()


def pool_bytes() -> int:
    """Return the memory that DataFusion's operators may use on one core before spilling to disk."""
    limit = limit_bytes() or _core_bytes()
    # Allow only a third of the remaining memory, because DataFusion's accounting omits the batches
    # that pass between operators and the allocator's overhead.
    return max(POOL_BYTES_MIN, (limit - OVERHEAD_BYTES) // 3)


def prepare_worker() -> None:
    """Adjust this worker's rlimit, and set the variables that Arrow and DataFusion read on import.

    Do nothing in the script's own process. Variables that the user has set are left alone.
    """
    session = current()
    limit = limit_bytes()
    if not session.worker:
        return
    if limit and resource.getrlimit(resource.RLIMIT_DATA)[1] == resource.RLIM_INFINITY:
        limit_allocations(limit + RESERVED_BYTES)
    if "datafusion" in sys.modules:
        return
    # This is the delay in milliseconds before freed memory is returned to the system. Getting fresh
    # pages is slow, so the delay is long unless memory is limited.
    variables = {"MIMALLOC_PURGE_DELAY": "100" if limit else "2000"}
    # DataFusion reads files in helper threads, and frees the buffers in another thread. Its
    # allocator lets each helper thread keep up to 100 freed buffers, which soon exceeds a small
    # limit. A target of two segments caps that at about 64 MB.
    if limit:
        variables |= {"MIMALLOC_ALLOW_THP": "0", "MIMALLOC_TARGET_SEGMENTS_PER_THREAD": "2"}
    # Normally a task uses one thread. It may use all cores if there is no memory limit and the
    # script runs without a grid. `setup.logged` is false when there is no grid.
    if limit or session.setup.logged:
        variables["TOKIO_WORKER_THREADS"] = "1"
    for name, value in variables.items():
        if name not in os.environ:
            os.putenv(name, value)
