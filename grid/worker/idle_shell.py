"""Ends a shell job that nobody uses, so that a forgotten one frees its machine.

A shell is in use while it gets input, has unfinished calls, or uses a processor, a GPU or a
forwarded port. Output doesn't count, because `top` would print for ever. An open notebook polls its
server all the time, so use is judged by its amount within a short period, and never by its content.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from grid.ipc import terminal
from grid.platform import holding, resources

if TYPE_CHECKING:
    from grid.worker.runner import TaskRunner
    from grid.worker.worker_handle import WorkerHandle

WARNING_S: Final = 600.0
"""The user is told this long before the end, or after half of a shorter time limit."""
PERIOD_S: Final = 60.0
"""Use is added up for this long, or for half of a shorter time limit."""
LOOKS_IN_PERIOD: Final = 12
BUSY_SHARE: Final = 0.05
"""A shell that takes more than this share of one core or of a GPU is in use."""
BUSY_BYTES_PER_S: Final = 10_000
"""The same for forwarded ports. An open JupyterLab that nobody touches stays below it."""


class Use(NamedTuple):
    """All that a shell has used so far, and the present utilization of its GPUs."""

    input_bytes: int = 0
    forwarded_bytes: int = 0
    cpu_s: float = 0.0
    utilization: float = 0.0


class IdleClock:
    """Measures for how long a shell has been idle. It does no I/O."""

    def __init__(self, limit_s: float, now_s: float) -> None:
        self.period_s = min(PERIOD_S, limit_s / 2)
        self._limit_s = limit_s
        self._used_s = self._period_began_s = now_s
        self._before = Use()
        """The use at the beginning of the period."""
        self._has_warned = False

    def look(self, use: Use, now_s: float) -> tuple[int, float] | None:
        """Return the order that is due for the shell's server, with its number, if any."""
        before = self._before
        is_used = (
            use.input_bytes != before.input_bytes
            or use.forwarded_bytes - before.forwarded_bytes > BUSY_BYTES_PER_S * self.period_s
            or use.cpu_s - before.cpu_s > BUSY_SHARE * self.period_s
            or use.utilization > BUSY_SHARE
        )
        if is_used:
            self._used_s, self._has_warned = now_s, False
        if is_used or now_s >= self._period_began_s + self.period_s:
            self._before, self._period_began_s = use, now_s
        warning_s = min(WARNING_S, self._limit_s / 2)
        left_s = self._used_s + self._limit_s - now_s
        if self._has_warned:
            return (terminal.END_IDLE, self._limit_s) if left_s <= 0 else None
        self._has_warned = left_s <= warning_s
        return (terminal.WARN_IDLE, warning_s) if self._has_warned else None


async def watch(runner: TaskRunner, limit_s: float) -> None:
    """Have the job's shell end once it has been idle for `limit_s`. This ends with the runner."""
    clock = IdleClock(limit_s, trio.current_time())
    began_s = trio.current_time()
    while not runner.closed:
        await trio.sleep(clock.period_s / LOOKS_IN_PERIOD)
        worker = next(filter(None, (runner.worker_of(run[:2]) for run in runner.running())), None)
        if worker is None or (server := worker.child.shell) is None:
            began_s = trio.current_time()
            clock = IdleClock(limit_s, began_s)
            continue
        # A shell that still waits for its first connection has not begun to be idle.
        if not server.input_bytes and trio.current_time() < began_s + terminal.FIRST_READER_S:
            clock = IdleClock(limit_s, trio.current_time())
            continue
        # A process with unfinished calls keeps sending requests, which count like input.
        callers = (each.child for each in runner.workers if each.child.role == "caller")
        input_bytes = server.input_bytes + sum(child.received_bytes for child in callers)
        use = Use(input_bytes, server.forwarded_bytes, *_work_of(worker))
        if order := clock.look(use, trio.current_time()):
            with contextlib.suppress(OSError, trio.ClosedResourceError):
                await server.order(order[0], math.ceil(order[1]))


def _work_of(worker: WorkerHandle) -> tuple[float, float]:
    """Return the processor time of a worker's programs, and the utilization of their GPUs."""
    # The worker's own time is left out, because it keeps looking for changed files.
    pid = worker.child.pid
    cpu_s = sum(map(resources.tree_cpu_s, holding.children(pid) or [pid]))
    return cpu_s, worker.lease.utilization if worker.lease else 0.0
