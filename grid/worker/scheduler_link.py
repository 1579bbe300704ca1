"""The interface through which a `TaskRunner` reports results and output to its job's scheduler.

A `TaskRunner` runs one job's tasks on this machine. On the job's leader, the scheduler itself
receives the calls of this interface. On every other peer, a `RemoteScheduler` receives them and
forwards them to the leader over the network.
"""

from __future__ import annotations

from typing import Protocol

from grid.ipc import wire
from grid.storage.payload import Payload
from grid.worker.worker_handle import WorkerHandle


class SchedulerLink(Protocol):
    """A receiver of task results. Its methods never block, and it handles calls in order."""

    def began(self) -> None:
        """Report that `TaskRunner.running` has changed: a task began, or a command was stopped."""

    def result(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        """Report that the tasks [lo, hi) have finished. `body` holds their pickled results."""

    def failure(self, stage: int, failure: wire.Failed, exception: bytes) -> None:
        """Report that a task has failed. `exception` is the pickled exception, or empty."""

    def printed(self, message: wire.Print, data: bytes) -> None:
        """Report output that a task wrote to stdout or stderr."""

    def relay(self, worker: WorkerHandle, message: wire.Message, body: Payload) -> None:
        """Forward a worker's message about nested calls, which are calls that a task submits."""

    def relay_closed(self, worker: WorkerHandle) -> None:
        """Report that a worker whose tasks made nested calls has exited."""
