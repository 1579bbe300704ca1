"""Compacts a job's history on its leader, while the script and its tasks keep running.

Every replica holds the job's state in memory, and that state grows with each task. Whenever it has
grown enough, the leader

1. writes the finished tasks into an immutable blob, called a *volume*;
2. waits until a majority of the replicas has the blob;
3. logs the event `Sealed`, on which each replica drops those tasks from memory.

For example, a map of a million tasks has finished its first 300,000. Their records move into a
volume, and the state keeps only the volume's hash and the records of the other tasks. If the script
has to run again (a *replay*), the leader can read the old results back from the volume.

A new volume may absorb the latest small ones, so that the list of volumes stays short.

A checkpoint of the script also shortens the state, and deletes the blobs that it no longer names.
If one is saved before step 3, the new volume is therefore abandoned. `recorder.retirements` counts
the checkpoints, so a change of that number reveals one.

The leader has two views of the job. The *ledger* is the scheduler's own, and knows at once which
tasks are *settled* (finished, failed or cancelled). The replica's `job_state` is built from the
committed events, which the *recorder* appends to the log, and so lags behind. The ledger decides
which tasks are compacted, and the state supplies their records.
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
        """The background tasks that the leader runs for this extension."""
        self._run = run
        self._replica = run.replica
        self._copies = run.copies
        self._recorder = recorder
        self._ledger = ledger
        self._store = store
        self._delete = delete
        # Keep enough copies of earlier leaders' volumes. `vital` marks what can't be recomputed.
        for volume in self._replica.job_state.compacted_history.volumes:
            self._copies.add(volume.blob, volume.size, vital=True)

    @property
    def _progress(self) -> int:
        """The events that this leader has recorded, plus the stages that its script has opened.

        Stages count because a replay opens them without recording any event.
        """
        return self._recorder.appended + self._ledger.opened.count

    async def _watch(self) -> None:
        """Compact the history whenever the state has grown enough, until the leadership ends.

        Growth since the last compaction is measured in two ways: in events, and in *inline* bytes,
        which are small arguments and results that are stored in the state itself. A compaction is
        due after `COMPACT_EVENTS`, or after half of the job's budget for inline bytes.
        """
        recorder = self._recorder
        state = self._replica.job_state
        # `recorder.retirements` counts checkpoints. With -1, the first round acts as after one.
        retirements_seen = -1
        progress_at_compaction = inline_bytes_at_compaction = 0
        with contextlib.suppress(NotLeadingError):
            while True:
                await next_tick(POLL_S)
                if recorder.retirements != retirements_seen:
                    # What a checkpoint or an earlier leader has left in the state counts as new.
                    # A stage's `rows` is about the number of events that built its record, so the
                    # baseline is moved back by that many.
                    retirements_seen = recorder.retirements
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
        """Write one volume. Return True if it was full, so that more work may be waiting."""
        recorder = self._recorder
        ledger = self._ledger
        store = self._store
        # Note what the ledger has settled, and then wait until the state has caught up with it.
        # From then on, nothing changes the state's records of those tasks. `ledger.live` has only
        # the incomplete stages, so an opened stage without an entry here is settled in full.
        settled_tasks = {stage.index: stage.settled.copy() for stage in ledger.live}
        opened_stages = ledger.opened.copy()
        retirements_before = recorder.retirements
        await recorder.flushed()
        if minority.may_repeat_failures(self._replica):
            self._leave_failures_out(opened_stages, settled_tasks)
        # Step 1. The draft selects the records for one volume, each range of tasks as a fragment.
        draft = fragments.Draft(self._replica.job_state, opened_stages, settled_tasks)
        if not draft.fragments:
            return False
        volumes_to_merge = await self._mergeable()
        volume = await store.disk.run(fragments.encode, draft.fragments, volumes_to_merge.values())
        blob = bytes(await store.put(volume, durable=True, owner=recorder.owner))
        # Step 2. `keep` copies the blob to the replicas. It is None until `ActorKeeping` sets it.
        if recorder.retirements == retirements_before and recorder.keep is not None:
            await recorder.keep({blob: len(volume)})
        # A checkpoint deletes the blobs that the state doesn't name, which includes the new one.
        if recorder.retirements != retirements_before:
            return False
        # Step 3. The event names the ranges of tasks (`parts`) and the whole stages (`finished`)
        # that leave the state. `shorten` logs it, and waits until it is committed.
        event = Sealed(
            blob, len(volume), tuple(draft.parts), tuple(draft.finished), bool(volumes_to_merge)
        )
        await recorder.shorten(event)
        if volumes_to_merge:
            await self._delete(list(volumes_to_merge))
        return draft.is_full

    def _leave_failures_out(self, opened_stages: RangeSet, settled_tasks: StageTasks) -> None:
        """Remove the latest failed tasks from `settled_tasks`, so that they stay in the state.

        They may have to run again (see `OPEN_FAILURES_MAX`), which a compacted task can't.
        """
        failures_left = OPEN_FAILURES_MAX
        for index, stage in sorted(self._replica.job_state.stages.items(), reverse=True):
            if 0 < len(stage.failures) <= failures_left and opened_stages.contains(index):
                failures_left -= len(stage.failures)
                # A complete stage has no entry, so it starts with all tasks.
                tasks = settled_tasks.setdefault(index, RangeSet([(0, TASKS_MAX)]))
                for lo, hi in stage.failed:
                    tasks.remove(lo, hi)

    async def _mergeable(self) -> dict[bytes, bytes]:
        """Return the contents of the volumes that the next should absorb, by hash and oldest first.

        Return {} unless `MERGED_VOLUMES` have been added since the last chance to merge, and all of
        them are readable and fit into `MERGED_BYTES_MAX` together.
        """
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
