"""Connects a job's actors to its storage and its log, so that they outlive the leader.

**The problem.** An actor is an object that lives in a worker and keeps state between calls. The
job's log records the calls and their answers, so that a new leader can restore the actors. Large
arguments and answers are in blobs, which the log only names. A task's lost result can be computed
again, but a call that an actor has received can't be made again, so these blobs must not be lost.

**The rule.** An event about an actor enters the log only after its blobs have been copied to a
majority of the replicas, or that has timed out (`_replicate`). The recorder, which writes the log,
holds back all later events meanwhile. The actor and its callers don't wait.

For example, a task on machine B calls an actor with a large array. The leader fetches that blob
from B, has it copied, and then logs the call. If B dies before the fetch, the call can never be
logged. The leader then resigns, and the next leader continues from the log, which lacks the call.

The classes that run actors don't know the job's storage. `ActorKeeping` gives them callbacks for
it, including `_put` and `_fetch` for *volumes*. Those are the blobs into which old calls are moved
to keep the log's state small (see `volumes.py`).
"""

from __future__ import annotations

import errno
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc.attempts import SCRIPT, Cause, may_repeat
from grid.protocol.codec import BlobSizes
from grid.protocol.job import FAILED, BlobRef, Stored
from grid.protocol.traits import Trait
from grid.scheduler.extension import DeleteBlobs, Extension, Run
from grid.scheduler.recorder import EventRecorder, Recorder
from grid.scheduler.resigning import restart_script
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
"""The pause between two attempts to fetch a volume. A wait for copies also starts afresh at this
interval, because the replicas may have changed.
"""
QUIET_TRIES_MAX: Final = 60
"""The number of failed attempts to fetch a volume before the user is notified."""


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
        """Give `actors` its callbacks, and restore the actors that the job's log has.

        `data` has the job's blobs on this machine. `delete` deletes blobs once the events so far
        are committed. `run` is this peer's execution of the job as its leader. Without a `run`, the
        actors get only local storage.
        """
        self._actors = actors
        # 1. Local storage. `actors.record` has the table of the actors' calls and answers. It holds
        # their blobs against deletion, within a share of the quota.
        quota_bytes = data.store.quota_bytes
        if data.quota is not None and data.quota.size:
            quota_bytes = min(quota_bytes, data.quota.size)
        actors.record.begin(nursery, data.counts.hold, delete, quota_bytes)
        fetch = partial(_fetch, data, run.copies if run is not None else None, scheduler.recorder)
        actors.record.volume_store.begin(nursery, partial(_put, data), fetch)
        actors.record.volume_store.disk_failed = lambda error: actors.fail(str(error.strerror))
        if run is None:
            return
        # 2. Ending the job. `None` is the exit code, and the caller adds the reason.
        actors.fail_job = partial(run.end, FAILED, None)
        if (replica := run.replica) is not None:
            # 3. The replicated log. A failed disk now only makes this peer give up the leadership.
            actors.record.committed = lambda: replica.job_state.actors
            actors.record.volume_store.disk_failed = run.disk_failed
            # `needs` lists the features that the job has used. The restarted script skips the calls
            # that it made before its checkpoints, so `restore` must know those.
            if Trait.ACTORS in (state := replica.job_state).needs:
                actors.restore(
                    state.actors, [checkpoint.calls for checkpoint in state.checkpoints.values()]
                )
            # A `vital` blob is one that can't be computed again, so it must be kept replicated.
            for blob, size in state.actors.blobs():
                run.copies.add(blob, size, vital=True)
        # 4. The recorder awaits `keep` before it logs an event that refers to blobs.
        if isinstance(scheduler.recorder, EventRecorder):
            scheduler.recorder.keep = partial(_replicate_or_resign, run)

    async def prepare(self) -> None:
        # `script_replay` gives a restarted script the recorded answers of its actors.
        if self._actors.script_replay is not None:
            await self._actors.script_replay.prepare()

    async def conclude(self) -> str:
        # This is an error if a restarted script has ended without repeating its calls, or else "".
        return self._actors.check_script()


async def _put(data: JobData, volume: bytes) -> bytes:
    """Store a volume on this machine, and return its hash. Raises OSError or StoreFull."""
    blob = await data.store.put(volume, owner=data.owner)
    if data.is_closed:
        # The run has ended during the write, and has already unpinned its blobs. (A pin protects a
        # blob from deletion.) Remove the pin that `put` has just added, and await cancellation.
        data.store.unpin(data.owner, blob)
        await trio.sleep_forever()
    # A checkpoint releases the blobs that the job no longer refers to. Nothing refers to this one
    # yet, so a checkpoint during the write may have unpinned it, or even deleted it.
    if not data.store.has(blob):
        raise FileNotFoundError(errno.ENOENT, "a checkpoint has deleted the new volume")
    data.store.pin(data.owner, blob)
    return bytes(blob)


async def _fetch(
    data: JobData, copies: CopyManager | None, recorder: Recorder, volume: BlobRef, tries: int
) -> bytes | None:
    """Return a volume's bytes, or None if no machine offers it at present.

    After None, the caller tries again, and `tries` counts its earlier attempts. Raises OSError,
    StoreFull or BlobLostError.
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
    if may_repeat(SCRIPT, Cause.CALL_DATA_LOST, run.epoch):
        await restart_script(run.replica)
    run.end(FAILED, None, "the data of an actor's call was lost: submit the job again")


async def _replicate(copies: CopyManager, replica: Replica, blobs: BlobSizes) -> bool:
    """Copy `blobs` here, and to a majority of the replicas. Return False if one of them is lost.

    If the replicas can't take the blobs in time, the job goes on with the copies that exist.
    """
    for blob, size in blobs.items():
        try:
            # As in `_fetch`, asking for one byte brings the whole blob to this machine.
            body = await copies.fetch(Stored(blob, size, 0, min(size, 1)))
        except (OSError, StoreFull):
            return False
        if body is None:
            return False
        payloads.release(body)
        copies.add(blob, size, vital=True)
    # `durable` waits up to `AGAIN_S` for a majority of the given peers to have all the blobs.
    # `willing` leaves out the replicas that have refused one, for example because of a full disk.
    with trio.move_on_after(COPY_S + sum(blobs.values()) / COPY_BYTES_PER_S):
        while not await copies.durable(blobs, copies.willing(replica.voters, blobs), AGAIN_S):
            pass
    return True
