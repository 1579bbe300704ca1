"""Lets a leader that loses its leadership continue its own tasks as a helper of the next leader.

A helper (a peer that runs tasks for the leader) keeps each result until the job's log has committed
it, and can therefore send it again to a new leader. The leader's own workers skip that protocol, so
that a call costs less. Their work would thus be lost at the end of the term.

`OwnWork` therefore keeps their uncommitted results. When the term ends, `pass_to` gives these and
the running tasks to a `RemoteScheduler`, through which a helper reports to its leader.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from grid.protocol.errors import NotLeadingError
from grid.protocol.signed import segment_name
from grid.storage import payload as payloads
from grid.storage.payload import FileSlice, Payload
from grid.worker.stealing.completions import Result
from grid.worker.stealing.remote_scheduler import STORED_BLOBS_MAX, RemoteScheduler, StoredBlob

if TYPE_CHECKING:
    from grid.scheduler.tasks.dispatcher import Dispatcher
    from grid.storage.job_blobs import JobData, Task
    from grid.worker.worker_handle import WorkerHandle

KEPT_S: Final = 1.0
"""Results are kept for at least this long, because waiting for their commit would hurry the log."""


class OwnWork:
    """The uncommitted results of the leader's workers, and the blobs that they have stored."""

    def __init__(self, scheduler: Dispatcher, data: JobData) -> None:
        """Wrap the callbacks `data.stored` and `data.recover`, which must be set already."""
        self._scheduler = scheduler
        self._results: deque[Result] = deque()
        self._stored_blobs: deque[StoredBlob] = deque(maxlen=STORED_BLOBS_MAX)
        self._tasks_in_recovery: list[Task | None] = []
        """The tasks that are waiting for this leader to recover a lost blob."""
        self._result_added = trio.lowlevel.ParkingLot()
        self._original_stored, data.stored = data.stored, self._note_stored
        self._original_recover, data.recover = data.recover, self._note_recovery

    def _note_stored(self, task: Task, blob: bytes, size: int, is_file: bool) -> None:
        self._stored_blobs.append((blob, size, task, is_file))
        self._original_stored(task, blob, size, is_file)

    async def _note_recovery(self, task: Task | None, blob: bytes) -> None:
        self._tasks_in_recovery.append(task)
        try:
            await self._original_recover(task, blob)
        finally:
            self._tasks_in_recovery.remove(task)

    def keep(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        """Keep a result whose tasks are about to be settled. The caller still owns `body`."""
        held_stage = self._scheduler.runner.store.stages[stage]
        if (segment := held_stage.segments.at(lo)) and (
            digest := held_stage.held[segment.first].digest
        ):
            if isinstance(body, FileSlice):
                body.file.owners += 1
            input_ids = (
                self._scheduler.ledger.stage(stage).function,
                segment_name(segment.first, digest),
            )
            self._results.append(Result(stage, *input_ids, lo, hi, body, elapsed_us))
            self._result_added.unpark_all()

    async def run(self) -> None:
        """Release the results that are committed, until the leadership ends."""
        with suppress(NotLeadingError):
            while True:
                if not self._results:
                    await self._result_added.park()
                await trio.sleep(KEPT_S)
                covered_count = len(self._results)
                await self._scheduler.recorder.flushed()
                for _ in range(min(covered_count, len(self._results))):
                    payloads.release(self._results.popleft().body)

    def pass_to(self, remote: RemoteScheduler, with_results: bool) -> None:
        """Make `remote` responsible for the running tasks and the kept results."""
        runner = self._scheduler.runner
        for worker in runner.workers:
            if not self._can_outlive_term(worker):
                worker.disown()
        if not with_results:
            self._results.clear()
            runner.checkpoints.discard()
        while self._results:
            result = self._results.popleft()
            if isinstance(result.body, FileSlice):
                # The file may be a link to a blob, so it must be copied and not moved.
                result.body.file.owned = False
            remote.completions.result(result)
        functions = {stage.index: stage.function for stage in self._scheduler.ledger.stages}
        remote.inherit(functions, self._stored_blobs)

    def _can_outlive_term(self, worker: WorkerHandle) -> bool:
        """Return True if a worker depends neither on this scheduler nor on the script's process."""
        if worker.depends_on_leader or worker.child.running() in self._tasks_in_recovery:
            return False
        # The script's shared memory can't be opened once the script is dead. The worker must
        # therefore have begun every bundle (batch of tasks) whose arguments are there.
        bundle, task = worker.child.position()
        return all(number <= bundle and task >= 0 for number in worker.mapped_files)
