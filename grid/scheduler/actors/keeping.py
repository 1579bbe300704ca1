"""Connects a job's actors to its storage and its log, so that they outlive the leader.

A lost result can be computed again, but a call that an actor has received can't be made again. An
event about an actor therefore enters the log only when its blobs would outlive the leader. The
recorder holds back all later events meanwhile. The actor and its callers don't wait.

`ActorKeeping` also supplies the functions that store and fetch *volumes*, the blobs into which old
calls are moved (see `volumes.py`).
"""

from __future__ import annotations

import errno
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from grid.protocol import features
from grid.protocol.codec import BlobSizes
from grid.protocol.job import FAILED, BlobRef, Stored
from grid.scheduler.extension import DeleteBlobs, Extension, Run
from grid.scheduler.recorder import EventRecorder, Recorder
from grid.storage import payload as payloads
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.scheduler.actors.service import Actors
    from grid.scheduler.tasks.dispatcher import Dispatcher
    from grid.storage.copies import CopyManager
    from grid.storage.job_blobs import JobData

COPY_S: Final = 60.0
COPY_BYTES_PER_S: Final = 1e6
"""Copying may take `COPY_S` + size / `COPY_BYTES_PER_S`. The rate is that of poor Wi-Fi."""
AGAIN_S: Final = 1.0
"""The interval at which the current replicas are looked up while a copy is awaited."""
QUIET_TRIES_MAX: Final = 60
"""The number of failed attempts to fetch a volume before the user is notified."""
EPOCHS_MAX: Final = 100
"""The script is restarted if the data of an actor's call is lost before the call is logged. That
can't be counted in the log, so the job fails instead if it has had this many leaders.
"""


class ActorKeeping(Extension):
    """The extension that starts a job's actors, and takes over those of earlier leaders."""

    def __init__(
        self,
        scheduler: Dispatcher,
        actors: Actors,
        data: JobData,
        nursery: trio.Nursery,
        delete: DeleteBlobs,
        run: Run | None,
    ) -> None:
        """`delete` deletes blobs once the events so far are committed."""
        self._actors = actors
        quota_bytes = data.store.quota_bytes
        if data.quota is not None and data.quota.size:
            quota_bytes = min(quota_bytes, data.quota.size)
        actors.record.begin(nursery, data.counts.hold, delete, quota_bytes)
        fetch = partial(_fetch, data, run.copies if run is not None else None, scheduler.recorder)
        actors.record.volume_store.begin(nursery, partial(_put, data), fetch)
        actors.record.volume_store.disk_failed = lambda error: actors.fail(str(error.strerror))
        if run is None:
            return
        actors.fail_job = partial(run.end, FAILED, None)
        if (replica := run.replica) is not None:
            actors.record.committed = lambda: replica.job_state.actors
            actors.record.volume_store.disk_failed = run.disk_failed
            if features.ACTORS in (state := replica.job_state).needs:
                actors.restore(
                    state.actors, [checkpoint.calls for checkpoint in state.checkpoints.values()]
                )
            for blob, size in state.actors.blobs():
                run.copies.add(blob, size, vital=True)
        if isinstance(scheduler.recorder, EventRecorder):
            scheduler.recorder.keep = partial(_replicate_or_resign, run)

    async def prepare(self) -> None:
        if self._actors.script_replay is not None:
            await self._actors.script_replay.prepare()

    def conclude(self) -> str:
        return self._actors.check_script()


async def _put(data: JobData, volume: bytes) -> bytes:
    """Store a volume on this machine, and return its hash. Raises OSError or StoreFull."""
    blob = await data.store.put(volume, owner=data.owner)
    if data.is_closed:
        # The run has released its blobs already, and is about to cancel this call.
        data.store.unpin(data.owner, blob)
        await trio.sleep_forever()
    # No table names the blob yet, so a checkpoint may have released it in the meantime.
    if not data.store.has(blob):
        raise FileNotFoundError(errno.ENOENT, "a checkpoint has deleted the new volume")
    data.store.pin(data.owner, blob)
    return bytes(blob)


async def _fetch(
    data: JobData, copies: CopyManager | None, recorder: Recorder, volume: BlobRef, tries: int
) -> bytes | None:
    """Return a volume's bytes, or None if no machine offers it at present.

    Raises OSError, StoreFull or BlobLostError.
    """
    # Asking for one byte downloads the whole blob to this machine.
    if copies is None or await copies.fetch(Stored(volume.id, volume.size, 0, 1)):
        return await data.read(volume)
    if tries == QUIET_TRIES_MAX:
        recorder.tell(
            "volume",
            "the job waits for a machine that has the earlier answers of its actors: "
            "switch on the machines that are offline",
        )
    await trio.sleep(AGAIN_S)
    return None


async def _replicate_or_resign(run: Run, blobs: BlobSizes) -> None:
    """Get `blobs` onto the replicas, or resign as leader if one of them can't be fetched.

    The next leader continues from the log, which doesn't have the event that needs the blob.
    """
    if run.replica is None or await _replicate(run.copies, run.replica, blobs):
        return
    if run.epoch >= EPOCHS_MAX:
        run.end(FAILED, None, "the data of an actor's call was lost: submit the job again")
        return
    run.replica.resign()
    # When this peer loses the leadership, it stops running the job, which cancels this call.
    await trio.sleep_forever()


async def _replicate(copies: CopyManager, replica: Replica, blobs: BlobSizes) -> bool:
    """Copy `blobs` here, and to a majority of the replicas. Return False if one of them is lost.

    If the replicas can't take the blobs in time, the job goes on with the copies that exist.
    """
    for blob, size in blobs.items():
        try:
            body = await copies.fetch(Stored(blob, size, 0, min(size, 1)))
        except (OSError, StoreFull):
            return False
        if body is None:
            return False
        payloads.release(body)
        copies.add(blob, size, vital=True)
    with trio.move_on_after(COPY_S + sum(blobs.values()) / COPY_BYTES_PER_S):
        while not await copies.durable(blobs, copies.willing(replica.voters, blobs), AGAIN_S):
            pass
    return True
