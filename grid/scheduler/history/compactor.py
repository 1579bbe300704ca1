"""Compacts a job's history on its leader, while the script and its tasks keep running.

Every replica holds the job's state in memory, and that state grows with each task. Whenever it has
grown enough, the leader

1. writes the finished tasks into an immutable blob, called a *volume*;
2. waits until a majority of the replicas has the blob;
3. logs the event `Sealed`, on which each replica drops those tasks from memory.

A new volume may absorb the latest small ones, so that the list of volumes stays short. If the
script saves a checkpoint before step 3, the new volume is abandoned.
"""

from __future__ import annotations

import contextlib
import errno
from typing import TYPE_CHECKING, Final

from dht.ticks import next_tick
from grid.ipc.ranges import RangeSet, StageTasks
from grid.protocol.errors import NotLeadingError, in_one_line
from grid.protocol.limits import TASKS_MAX
from grid.replication import minority
from grid.replication.state.events import Sealed
from grid.replication.state.history import MERGED_VOLUMES
from grid.scheduler.extension import DeleteBlobs, Extension, Run
from grid.scheduler.history import fragments
from grid.scheduler.history.volumes import read_volume
from grid.scheduler.recorder import INLINE_JOB_BYTES, EventRecorder
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.scheduler.ledger import Ledger
    from grid.storage.blobs.store import BlobStore

COMPACT_EVENTS: Final = 8_000
"""Finished work is compacted after this many events. A short job never gets that far."""
MERGED_BYTES_MAX: Final = 16 << 20
"""Volumes are merged only if they take at most this much together."""
OPEN_FAILURES_MAX: Final = 1_000
"""Tasks that fail in a minority partition may run again when the majority is back (see
`grid.replication.minority`). Up to this many of the latest are therefore not compacted.
"""
POLL_S: Final = 0.5
"""The interval at which the leader checks whether a volume is due."""


class Compactor(Extension):
    """The extension that keeps the state of a job with a log small."""

    def __init__(
        self,
        run: Run,
        recorder: EventRecorder,
        ledger: Ledger,
        store: BlobStore,
        delete: DeleteBlobs,
    ) -> None:
        """`delete` deletes blobs once the events so far are committed."""
        assert run.replica is not None, "only a job with a log compacts its work"
        self.tasks = (self._watch,)
        self._run = run
        self._replica = run.replica
        self._copies = run.copies
        self._recorder = recorder
        self._ledger = ledger
        self._store = store
        self._delete = delete
        for volume in self._replica.job_state.compacted_history.volumes:
            self._copies.add(volume.blob, volume.size, vital=True)

    @property
    def _progress(self) -> int:
        """A number that grows with each event, and with each stage that a replay passes."""
        return self._recorder.appended + self._ledger.opened.count

    async def _watch(self) -> None:
        """Compact the history whenever the state has grown enough, until the leadership ends."""
        recorder = self._recorder
        state = self._replica.job_state
        checkpoints_seen = -1  # `recorder.retirements` changes with each checkpoint.
        progress_at_compaction = inline_bytes_at_compaction = (
            0  # These are the values at the latest compaction.
        )
        with contextlib.suppress(NotLeadingError):
            while True:
                await next_tick(POLL_S)
                if recorder.retirements != checkpoints_seen:
                    # What a checkpoint or an earlier leader has left in the state counts as new.
                    checkpoints_seen = recorder.retirements
                    inline_bytes_at_compaction = 0
                    await recorder.flushed()
                    rows = sum(stage.rows for stage in state.stages.values())
                    progress_at_compaction = self._progress - rows
                new_events = self._progress - progress_at_compaction
                is_due = (
                    new_events >= COMPACT_EVENTS
                    or state.inline_bytes - inline_bytes_at_compaction >= INLINE_JOB_BYTES // 2
                )
                if is_due:
                    progress_at_compaction = self._progress
                    try:
                        while await self._compact():
                            pass
                    except StoreFull as error:
                        self._run.disk_failed(OSError(errno.ENOSPC, in_one_line(error)))
                    except OSError as error:
                        self._run.disk_failed(error)
                    inline_bytes_at_compaction = min(state.inline_bytes, INLINE_JOB_BYTES)

    async def _compact(self) -> bool:
        """Write one volume. Return True if more finished work may be waiting."""
        recorder = self._recorder
        ledger = self._ledger
        store = self._store
        # The state lags behind the ledger. Once the events up to this moment are applied, nothing
        # changes the record of the tasks that are settled at this moment.
        settled_tasks = {stage.index: stage.settled.copy() for stage in ledger.live}
        opened_stages = ledger.opened.copy()
        checkpoints_before = recorder.retirements
        await recorder.flushed()
        if minority.may_repeat_failures(self._replica):
            self._leave_failures_out(opened_stages, settled_tasks)
        draft = fragments.Draft(self._replica.job_state, opened_stages, settled_tasks)
        if not draft.fragments:
            return False
        volumes_to_merge = await self._mergeable()
        volume = await store.disk.run(fragments.encode, draft.fragments, volumes_to_merge.values())
        blob = bytes(await store.put(volume, durable=True, owner=recorder.owner))
        if recorder.retirements == checkpoints_before and recorder.keep is not None:
            await recorder.keep({blob: len(volume)})
        # A checkpoint deletes the blobs that the state doesn't name, which includes the new one.
        if recorder.retirements != checkpoints_before:
            return False
        event = Sealed(
            blob, len(volume), tuple(draft.parts), tuple(draft.finished), bool(volumes_to_merge)
        )
        await recorder.shorten(event)
        if volumes_to_merge:
            await self._delete(list(volumes_to_merge))
        return draft.is_full

    def _leave_failures_out(self, opened_stages: RangeSet, settled_tasks: StageTasks) -> None:
        """Remove the failed tasks from `settled_tasks`, because a compacted task can't be
        reopened."""
        failures_left = OPEN_FAILURES_MAX
        for index, stage in sorted(self._replica.job_state.stages.items(), reverse=True):
            if 0 < len(stage.failures) <= failures_left and opened_stages.contains(index):
                failures_left -= len(stage.failures)
                tasks = settled_tasks.setdefault(index, RangeSet([(0, TASKS_MAX)]))
                for lo, hi in stage.failed:
                    tasks.remove(lo, hi)

    async def _mergeable(self) -> dict[bytes, bytes]:
        """Return the volumes that the next one should replace, oldest first, by their hashes."""
        compacted = self._replica.job_state.compacted_history
        latest = (
            compacted.volumes[-compacted.unmerged :] if compacted.unmerged >= MERGED_VOLUMES else []
        )
        if sum(volume.size for volume in latest) > MERGED_BYTES_MAX:
            return {}
        contents = {}
        for volume in latest:
            if (data := await read_volume(self._copies, volume)) is None:
                return {}
            contents[volume.blob] = data
        return contents
