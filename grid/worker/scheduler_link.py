"""What a `TaskRunner` tells its job's scheduler, which is on this peer or reached through a
`RemoteScheduler`."""

from __future__ import annotations

from typing import Protocol

from grid.ipc import wire
from grid.storage.payload import Payload
from grid.worker.worker_handle import WorkerHandle


class SchedulerLink(Protocol):
    """The job's scheduler, here or on another peer. Calls return at once and keep their order."""

    def result(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        """Tasks [lo, hi) are done; body: one result segment whose first value is task lo's."""

    def failure(self, stage: int, failure: wire.Failed, exception: bytes) -> None:
        """A task failed; exception: pickled, or empty."""

    def printed(self, message: wire.Print, data: bytes) -> None:
        """A task wrote something."""

    def relay(self, worker: WorkerHandle, message: wire.Message, body: Payload) -> None:
        """A frame about the calls that a task has made itself."""

    def relay_closed(self, worker: WorkerHandle) -> None:
        """A worker whose tasks had made calls is gone."""
