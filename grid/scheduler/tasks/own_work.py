"""Saves the work of a leader's own workers when its Raft term ends, for the next leader to use.

**The problem.** A *helper* is a peer that runs tasks for another leader. It keeps each result until
the job's log has committed it, so it can send the result again to a new leader. The leader's own
workers skip that protocol, so that a call costs less. When the term ends, their running tasks and
their uncommitted results would thus be lost.

**The approach.** The old leader becomes a helper of the new one.

1. During the term, the scheduler calls `keep` with each local result that is costly to repeat.
2. `run` releases these results once the log has committed them.
3. When the term ends, `pass_to` gives the remaining results and the running tasks to a
   `RemoteScheduler`, the object through which a helper reports to its leader.

For example, A leads a job. Its workers have just finished task 7, and are an hour into task 8, when
B wins an election. A sends B the result of task 7 now, and that of task 8 when it ends.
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
"""The pause before `run` waits for a commit. That wait makes the log write its batch of events
sooner, so waiting after every result would cause many small writes.
"""


class OwnWork:
    """The uncommitted results of the leader's workers, and the blobs that they have stored."""

    def __init__(self, scheduler: Dispatcher, data: JobData) -> None:
        """Start to observe the job's blobs, by wrapping two callbacks that must be set already.

        `data.stored` is called when a task stores a blob, and `data.recover` when a task needs a
        blob that no peer can provide. The wrappers take a note and then call the originals.
        """
        self._scheduler = scheduler
        self._results: deque[Result] = deque()
        """The results that are not known to be committed, oldest first."""
        self._stored_blobs: deque[StoredBlob] = deque(maxlen=STORED_BLOBS_MAX)
        """The latest blobs that local tasks have stored, which `pass_to` hands on as well."""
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
        """Keep `body`, the pickled results of the tasks [lo, hi). The caller still owns it.

        Call this before the tasks are marked as done, while their arguments are still stored.
        """
        # A new leader runs the script again, and accepts a result only if the task's function and
        # arguments are unchanged. The result must therefore name both. The arguments are in a
        # *segment*, which covers consecutive tasks. If that has no hash yet, nothing is kept.
        held_stage = self._scheduler.runner.store.stages[stage]
        if (segment := held_stage.segments.at(lo)) and (
            digest := held_stage.held[segment.first].digest
        ):
            if isinstance(body, FileSlice):
                # `owners` is the reference count of the file that holds the results.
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
                # The commit covers only the results that are here now. More may arrive during the
                # wait, and `pass_to` may take all of them away.
                covered_count = len(self._results)
                await self._scheduler.recorder.flushed()
                for _ in range(min(covered_count, len(self._results))):
                    payloads.release(self._results.popleft().body)

    def pass_to(self, remote: RemoteScheduler, with_results: bool) -> None:
        """Make `remote` responsible for the running tasks and the kept results.

        Workers that depend on this leader are killed. Without `with_results`, the kept results and
        the tasks' checkpoints are dropped. A job with actors needs that, because its tasks may have
        used an actor's answer that the log never committed.
        """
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
        # The next leader would know neither of the nested calls that a task has made, nor that it
        # waits for a lost blob. `child.running()` is the (stage, index) of the worker's task.
        if worker.depends_on_leader or worker.child.running() in self._tasks_in_recovery:
            return False
        # Some bundles (batches of tasks) have their arguments in the script's shared memory, and
        # `mapped_files` has their numbers. The script is about to be killed, and its memory can't
        # be opened after that, so the worker must already have begun all of those bundles.
        # `bundle` is the last one that it has begun, and `task` is -1 unless a task is running.
        bundle, task = worker.child.position()
        return all(number <= bundle and task >= 0 for number in worker.mapped_files)
