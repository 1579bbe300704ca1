"""Stops a job's running commands in order: with SIGTERM first, and SIGKILL after a grace period.

Many programs save their state at SIGTERM, and then exit with any status at all. Lightning exits
with 0, and GROMACS with 1. A command that has had our signal therefore never gives a result. The
worker sends the signal, because only it knows whether the command had ended before (see
`grid.api.commands.process`).

A stopped command keeps its slot, and counts as running here, until all its processes are gone. Its
next attempt thus never runs beside it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from grid.ipc import wire
from grid.protocol.limits import LAST_SNAPSHOT_S, STOP_S

if TYPE_CHECKING:
    from grid.worker.slots import Slots
    from grid.worker.worker_handle import WorkerHandle

DEPARTURE_S: Final = 8.0
"""The grace period ends this long after a borrowed machine has begun to leave. The rest of its time
is needed to hand the work over.
"""
DELIVERY_S: Final = 60.0
"""The time for a stopped command's output and files to reach the job's leader."""
LOOK_S: Final = 0.05
"""The interval between checks of whether a stopped command has ended."""


def grace_s(slots: Slots) -> float:
    """Return the time between SIGTERM and SIGKILL for a program that this machine stops now."""
    return min(STOP_S, max(0.0, slots.closes_s - trio.current_time()) + DEPARTURE_S)


def limit_s(order: wire.Stop, is_resumable: bool) -> float:
    """Return the time that a worker gets to carry out an order."""
    if is_resumable:
        return order.grace_s + LAST_SNAPSHOT_S
    return order.grace_s + (DELIVERY_S if order.keeps_output else 0)


def stop(worker: WorkerHandle, order: wire.Stop, limit_s: float, nursery: trio.Nursery) -> None:
    """Begin to stop a worker's command, and kill the worker afterwards or in `limit_s`."""

    async def end() -> None:
        with trio.move_on_after(limit_s):
            while worker.bundles:  # noqa: ASYNC110
                await trio.sleep(LOOK_S)
        worker.end("dropped")

    # It gets no further task, and none is blamed for its exit.
    worker.gone = worker.retired = True
    worker.post(order)
    nursery.start_soon(end)
