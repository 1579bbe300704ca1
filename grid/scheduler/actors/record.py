"""Logs the calls to a job's actors and their answers, and bounds the memory that they take.

The problem. The script or a task may run again after a failure, but its calls to actors must not
take effect twice. The leader therefore keeps each call and its answer in a table (`ActorTable`),
from which a caller that runs again gets the same answers. The table also serves to *rebuild* an
actor whose worker was lost, by repeating the calls since the actor's last snapshot. A job may make
millions of calls, and the table must still fit into a snapshot of the job's Raft log.

Arguments and answers are *parcels*: pickled values, of which the large ones are stored in blobs.
`ActorRecord` does three things with them:

- `add` applies an event to the leader's table at once, and queues it for the log.
- `tidy` drops the calls that nobody can need again. It moves the other answered calls to disk, into
  immutable blobs called *volumes* (see `volumes.py`). No answer that a rerun could need is ever
  dropped, so the run ends with an error if the disk fills up.
- `is_backlogged` applies backpressure while committing events, delivering answers or writing
  volumes has fallen too far behind. The actors then get no new calls, and may send only
  `hosts.CREDIT_BYTES` of further answers. Their callers wait too.

For example, a script calls `counter.add(1)` in a long loop. Once the table has grown by 2 MiB
(`VOLUME_BYTES`), its answered calls go into a volume, while new calls continue. If the table's
growth passes 6 MiB (`GROWTH_BYTES_MAX`) before that volume is stored, the calls wait.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc.wire import Parcel
from grid.protocol import codec
from grid.protocol.errors import NotLeadingError, RefusedError
from grid.replication.state.actors import ActorTable, Answer, own_blobs, stored_bytes
from grid.replication.state.events import ActorEvent, ActorSaved, ActorsTrimmed
from grid.scheduler.actors.volume_store import VolumeStore
from grid.scheduler.actors.volumes import VOLUME_BYTES, Draft, OpenWork
from grid.scheduler.extension import DeleteBlobs
from grid.storage.blobs.blob import StoreFull
from grid.storage.stored_blobs import Task

if TYPE_CHECKING:
    from grid.scheduler.tasks.dispatcher import Dispatcher

TABLE_BYTES_MAX: Final = 28 << 20
"""The table is a part of each snapshot of the log, which has 32 MiB. At this size the actors wait
for the next volume, and the leader gives up if it can't store one.
"""
GROWTH_BYTES_MAX: Final = 6 << 20
"""The actors also wait for the next volume once the table has grown by this much since the last."""
BLOB_ALLOWANCE_SHARE: Final = 0.04
BLOB_ALLOWANCE_BYTES_MAX: Final = 512 << 20
"""The *blob allowance* is the lesser of this size and `BLOB_ALLOWANCE_SHARE` of the job's disk
space. It limits two things: the bytes of new blobs between two searches for unused ones, and the
bytes of blobs whose events are not committed yet.
"""
LAG_BYTES_MAX: Final = 2560 << 10
"""The limit on the total size of the events that are not committed yet."""
EVENT_BYTES_MAX: Final = 512 << 10
"""The limit on one event, which must fit into an entry of the log."""
DROPPED: Final = Parcel(b"dropped")
"""A marker that earlier releases logged in place of a snapshot, when they dropped the calls of an
actor that can't be pickled. Such an actor can't be rebuilt.
"""
log = logging.getLogger(__name__)


class ActorRecord:
    """The leader's table of one job's calls to actors.

    There are two copies of the table. `table` is ahead of the log, because it includes events that
    are not committed yet. `committed()` is the copy that this peer's Raft replica builds from the
    committed events.

    Two background tasks may run. `_flush` reduces `_lag_share`, and runs while `_is_flushing` is
    set. `_compact` writes volumes, and runs while `_is_compacting` is set. Both call `caught_up`.
    """

    def __init__(
        self,
        scheduler: Dispatcher,
        open_work: Callable[[], OpenWork],
        delivered: Callable[[], Awaitable[None]],
    ) -> None:
        """`open_work` says which callers are running. `delivered` waits until few answers are
        queued for callers on other peers.
        """
        self.table = ActorTable()
        self.committed: Callable[[], ActorTable] = lambda: self.table
        """A function that returns the replica's table. Only that table records the order in which
        the script received its answers.

        `ActorKeeping` assigns it if the job has a log.
        """
        self.volume_store = VolumeStore(lambda: self.table.volumes)
        self.hold: Callable[[bytes], bool] = lambda blob: True
        """A function that keeps `grid.discard` from deleting a blob. It returns False if the blob
        has been deleted already.

        `ActorKeeping` supplies it through `begin`, once the job's workspace is open.
        """
        self.caught_up: Callable[[], None] = lambda: None
        """Called when a backlog may have ended. `Actors` assigns it, because the `Hosts` that it
        wakes are built on this record.
        """
        self._wait_for_delivery = delivered
        self._scheduler = scheduler
        self._open_work = open_work
        self._nursery: trio.Nursery | None = None
        self._delete: DeleteBlobs | None = None
        self._blob_allowance_bytes = BLOB_ALLOWANCE_BYTES_MAX
        self._call_blobs: set[bytes] = set()
        """The blobs that hold arguments or answers of calls in the table. One that a volume names
        is not among them, because it must stay for as long as that volume does.
        """
        self._is_compacting = False
        self._blob_growth_share = 0.0
        """The size of the blobs added since `tidy` last acted, as a share of the blob allowance."""
        self._baseline_bytes = 0
        """The table's smallest size since the last volume. Its growth is measured from there."""
        self._lag_share = 0.0
        """How far the log is behind `table`, where 1 is the limit. It is the sum of two shares:
        uncommitted events / `LAG_BYTES_MAX`, and their blobs / the blob allowance.
        """
        self._is_flushing = False

    def begin(
        self,
        nursery: trio.Nursery,
        hold: Callable[[bytes], bool],
        delete: DeleteBlobs,
        quota_bytes: int,
    ) -> None:
        """Prepare for events. `delete` deletes blobs once the events so far are committed."""
        self._nursery = nursery
        self.hold = hold
        self._delete = delete
        self._blob_allowance_bytes = max(
            1, min(BLOB_ALLOWANCE_BYTES_MAX, int(BLOB_ALLOWANCE_SHARE * quota_bytes))
        )

    def restore(self, table: ActorTable) -> None:
        """Start from a copy of the committed `table`, which earlier leaders have filled."""
        self.table = ActorTable.unpack(table.pack())
        for blob, _ in table.blobs():
            self.hold(blob)
        # Rebuild `_call_blobs`. The table lists calls by actor, for rebuilds, and their answers by
        # caller, for reruns. `own_blobs` gives the (hash, size) of the blobs that hold the parcels'
        # values, as opposed to blobs that those values merely refer to.
        for actor in table.actors.values():
            for call in actor.calls:
                self._call_blobs.update(dict(own_blobs((call.arguments, call.answer))))
        for caller in table.callers.values():
            # `items` decompresses all of a caller's answers, which are numbered [0, end). So first
            # check that one of them has a blob.
            if any(caller.blobs(0, caller.end)):
                self._call_blobs.update(
                    dict(own_blobs(record.answer for _, record in caller.items()))
                )
        self._call_blobs.difference_update(*(volume.blobs for volume in table.volumes.values()))

    def add(self, event: ActorEvent, parcels: Sequence[Parcel] = ()) -> list[Answer]:
        """Apply and log an event with these `parcels`, and return the calls that it has answered.

        Raises RefusedError if the event is too large.
        """
        size = check_size(event)
        answered = self.table.apply(event)
        blobs = {blob: size for parcel in parcels for blob, size in parcel.blobs if self.hold(blob)}
        # The recorder writes the job's log. It appends the event once the replicas have `blobs`.
        self._scheduler.recorder.actor(event, blobs)
        self._lag_share += size / LAG_BYTES_MAX
        if blobs:
            # A large parcel makes only a small event, so its blob is counted separately.
            blob_share = stored_bytes(parcels) / self._blob_allowance_bytes
            self._lag_share += blob_share
            # `tidy` need not track a snapshot, because `Hosts` frees it when the next one arrives.
            if not isinstance(event, ActorSaved):
                self._blob_growth_share += blob_share
                self._call_blobs.update(dict(own_blobs(parcels)))
        # Flushing begins at half of the allowed lag, so that the actors seldom have to stop.
        if self._lag_share > 0.5 and not self._is_flushing and self._nursery is not None:
            self._is_flushing = True
            self._nursery.start_soon(self._flush)
        return answered

    def adopt(self, task: Task, parcels: Iterable[Parcel | None]) -> None:
        """Note that the blobs of these parcels now belong to the table, and not to `task`.

        A restarted script reuses a finished task's result only if the task's blobs still exist. The
        table deletes these blobs when it no longer needs them, which must not make the task rerun.
        """
        if blobs := own_blobs(parcels):
            self._scheduler.recorder.handed_over(task, dict(blobs))

    def free(self, parcels: Iterable[Parcel | None]) -> None:
        """Schedule the deletion of the blobs of parcels that the table has dropped."""
        self._free([blob for blob, _ in own_blobs(parcels)])

    def _free(self, blobs: list[bytes]) -> None:
        if blobs and self._nursery is not None and self._delete is not None:
            self._nursery.start_soon(self._delete, blobs)
        self._call_blobs.difference_update(blobs)

    # ---- the log's lag ----

    @property
    def is_backlogged(self) -> bool:
        """True if the actors must get no calls until `caught_up` is called."""
        return self._lag_share > 1 or (
            self._is_compacting
            and self.table.size > min(self._baseline_bytes + GROWTH_BYTES_MAX, TABLE_BYTES_MAX)
        )

    async def _flush(self) -> None:
        """Wait for the log and the callers until at most half of the allowed lag is left."""
        with contextlib.suppress(NotLeadingError):
            while (flushed_share := self._lag_share) > 0.5:
                # `flushed` returns once all events so far are committed.
                await self._scheduler.recorder.flushed()
                await self._wait_for_delivery()
                # Events that were added during the waits still count as lag.
                self._lag_share -= flushed_share
                self.caught_up()
            self._is_flushing = False

    # ---- keeping the table small ----

    def tidy(self) -> None:
        """Shrink the table if it has grown by `VOLUME_BYTES`, or its blobs by their allowance.

        Call this after adding an event. The cheap remedies come first:

        1. Log `ActorsTrimmed`, which drops the calls and volumes that no rerun or rebuild needs.
        2. Delete the blobs to which only those referred.
        3. If the table has still grown by half a volume, begin to move its answered calls to disk.
        """
        table = self.table
        self._baseline_bytes = min(self._baseline_bytes, table.size)
        if self._is_compacting or (
            self._blob_growth_share < 1 and table.size - self._baseline_bytes < VOLUME_BYTES
        ):
            return
        self._blob_growth_share = 0.0
        # A volume is obsolete if it only served rebuilds, and the actors' snapshots have replaced
        # it. Its `arguments` are the blobs of its calls' large arguments. List them all before the
        # event below removes those volumes from the table.
        obsolete_blobs = [
            blob
            for volume_hash in table.obsolete_volumes()
            for blob in (volume_hash, *table.volumes[volume_hash].arguments)
        ]
        # `keeps` is False if the job has no log. Its script then never runs again, so the answers
        # that the script has read, and those of its finished tasks, can go. `spare` lists them.
        unneeded_answers = () if self._scheduler.recorder.keeps else self._open_work().spare(table)
        # Even an empty event drops the obsolete volumes, and the calls of methods that no rebuild
        # repeats. Only earlier releases fill the event's first field.
        self.add(ActorsTrimmed((), unneeded_answers))
        # `recent_blobs` yields the blobs that the table still needs outside its volumes.
        self._free(obsolete_blobs + sorted(self._call_blobs.difference(dict(table.recent_blobs()))))
        if table.size - self._baseline_bytes >= VOLUME_BYTES / 2 and self._nursery is not None:
            self._is_compacting = True
            self._nursery.start_soon(self._compact)

    async def _compact(self) -> None:
        """Move the answered calls into volumes. If that fails, they stay until the next try."""
        recorder = self._scheduler.recorder
        try:
            while True:
                # A volume must record the order in which the script got its answers. Only the
                # replica's table has that order, so wait until it has caught up.
                await recorder.flushed()
                draft = Draft(self.committed(), self._open_work())
                # A draft selects the calls for one volume. It lists them by caller, for reruns, and
                # by actor (`lists`), for rebuilds. If it is full, another volume follows.
                if draft.callers or draft.lists:
                    await self._store(draft)
                if not draft.is_full:
                    break
        except NotLeadingError:
            return
        except (OSError, StoreFull) as error:
            log.warning(
                "old calls to actors can't be moved to the disk: %s. Free some disk space", error
            )
            if self.table.size > TABLE_BYTES_MAX:
                why = (
                    f"old calls to actors can't be stored: {error}. Free some disk space, or call "
                    "grid.checkpoint in the script's loop, which drops the earlier calls"
                )
                # This ends the leader's run of the job.
                self.volume_store.disk_failed(OSError(errno.ENOSPC, why))
        self._is_compacting, self._baseline_bytes = False, self.table.size
        self.caught_up()

    async def _store(self, draft: Draft) -> None:
        """Write a volume, and log the event that removes its calls from the table."""
        data = await trio.to_thread.run_sync(draft.encode)
        blob = await self.volume_store.put(data)
        event = draft.event(blob, len(data), self.table, self._open_work())
        # `add` logs an event only after the replicas have its parcels' blobs. A dummy parcel that
        # names the volume's blob therefore gets the volume copied to them first.
        self.add(event, [Parcel(b"", ((blob, len(data)),))])
        self._call_blobs.difference_update(self.table.volumes[blob].blobs)


def check_size(value: object) -> int:
    """Return the size of an event or a part of one. Raises RefusedError if it is too large."""
    if (size := len(codec.encode(value))) > EVENT_BYTES_MAX:
        raise RefusedError(
            f"a message about an actor has {size} bytes, of {EVENT_BYTES_MAX} allowed"
        )
    return size
