"""Recovers lost blobs that tasks had stored. It covers losses while the job's leader stays alive.

If all peers that had a blob are gone, the only way to get the blob back is to rerun the task that
stored it. The leader has dropped that task's arguments by then, so it restarts the script. The
restarted script gets its results from the job's log, and a finished task runs again only if its
blobs are lost (`grid.scheduler.replay`). A task that needed the lost blob as input does not fail.
It is retried after the restart. The loss of an output file that nobody reads is noticed when the
script ends.

A restart normally does not recompute blobs that the script has discarded with `grid.discard`.
However, a discarded blob may be needed to recompute a lost result. The script is then restarted
once more, and from then on every restart recomputes the discarded blobs too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec
import trio

from grid.ipc.attempts import Cause
from grid.protocol.job import BlobRef, Stored
from grid.storage import payload as payloads
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.replication.state.job_state import JobState
    from grid.scheduler.ledger import Ledger
    from grid.storage.copies import CopyManager
    from grid.storage.stored_blobs import StoredBlobs, Task


def _cause_of_loss(stored: Stored | None) -> Cause:
    return Cause.DISCARDED_DATA_NEEDED if stored and not stored.size else Cause.DATA_LOST


@dataclass(eq=False)
class LostBlobs:
    """Handles the lost blobs of one run of a job.

    `_restart` restarts the script for the given cause. It normally does not return, and returns
    only if the script has already been restarted too often. `_flushed` waits until `_job_state`
    reflects all events so far, or the leadership is lost.

    `_ref_counts` has the reference counts of the blobs that this run has stored. It tells which
    were freed on purpose, and which came from a task, even before the log records that task.
    """

    _job_state: JobState
    _ledger: Ledger
    _copies: CopyManager
    _restart: Callable[[Cause], Awaitable[None]]
    _ref_counts: StoredBlobs
    _flushed: Callable[[], Awaitable[None]]

    def __post_init__(self) -> None:
        self._lock = trio.Lock()
        self._gave_up = False
        """True once the script has restarted too often. A task that needs a lost blob then fails.
        """
        self._wanted: dict[bytes, None] = {}
        """The blobs that tasks on other peers need but could not find."""
        self._wake = trio.lowlevel.ParkingLot()

    def _stored(self, blob: bytes) -> Stored | None:
        """Return the log's record of a blob that should be recovered, or None."""
        # A blob that this run has discarded is not recovered. Either a duplicate run of a finished
        # task is asking for it, or the script has a bug.
        if blob in self._ref_counts.freed:
            return None
        records = (stored for stored in self._job_state.blobs() if stored.blob == blob)
        # The log marks a discarded blob with a record whose `size` is 0. Taking the smallest record
        # finds that mark if there is one.
        return min(records, key=lambda stored: stored.size, default=None)

    async def recover(self, task: Task | None, blob: bytes) -> None:
        """Try to fetch a missing blob from any of its copies, and restart the script if that fails.

        This returns if the blob has arrived, or if a restart would not help. In both cases the
        caller should look for the blob once more.
        """
        async with self._lock:
            await self._flushed()
            stored = self._stored(blob)
            if stored is None:
                # The blob was freed, or the log names no task that could store it again. Make
                # `from_task` false, or `request_retry` would retry the blob's readers forever.
                self._ref_counts.disown(blob)
                return
            # Ask for the whole blob. A discarded blob's record has the size 0, for which `fetch`
            # would return b"" without looking for a copy.
            body = await self._copies.fetch(msgspec.structs.replace(stored, size=stored.blob_size))
            if body is not None:
                payloads.release(body)
            elif blob not in self._ref_counts.freed and not self._gave_up:
                await self._restart(_cause_of_loss(stored))
                self._gave_up = True

    async def restart_or_count_lost(self, blobs: Iterable[BlobRef]) -> int:
        """Restart the script if an output file is lost and a task can write it again.

        `blobs` are the contents of output files. If the script is not restarted, return the number
        of them that no peer has. Nothing is downloaded.
        """
        lost = [
            ref.id
            for ref in blobs
            if not self._copies.holders(ref.id)
            and not await self._copies.has(Stored(ref.id, ref.size, 0, ref.size))
        ]
        for blob in lost:
            if (stored := self._stored(blob)) or self._ref_counts.from_task(blob):
                await self._restart(_cause_of_loss(stored))
                break
        return len(lost)

    def request_retry(self, task: Task, blob: bytes) -> bool:
        """Return True if `task` should be retried. The task ran on another peer and could not find
        `blob`.

        If the blob can be recovered, this also starts the recovery.
        """
        index, number = task
        stage = self._ledger.stage(index) if index in self._ledger else None
        if stage is None or not stage.has(number, number + 1):
            # An earlier leader handed out this task, and the restarted script has not created the
            # task again yet. It is too early to let the task fail.
            return True
        if (
            self._gave_up
            or number in stage.settled
            or not (self._ref_counts.from_task(blob) or self._stored(blob))
        ):
            return False
        self._wanted[blob] = None
        self._wake.unpark_all()
        return True

    async def run(self) -> None:
        """Recover the blobs that tasks on other peers could not find, until cancelled."""
        while True:
            while not self._wanted:
                await self._wake.park()
            blob = next(iter(self._wanted))
            # These errors mean that this machine has no room for the blob.
            with contextlib.suppress(OSError, StoreFull):
                await self.recover(None, blob)
            del self._wanted[blob]
