"""Recovers from the loss of a blob that a task has stored, while the job's leader is still alive.

A *blob* is a file that is named by the hash of its content. If all peers that had a blob are gone,
the only way to get it back is to run the task that stored it again. The leader has dropped that
task's arguments by then, so it restarts the script. The restarted script gets all recorded results,
except that the tasks whose blobs are lost run again (`grid.scheduler.replay`). A task that misses
such a blob does not fail, but is retried too.

A restart normally does not recompute blobs that the script has discarded. Such a blob may be needed
after all, if a result that was computed from it is lost. The script is then restarted once more,
and from then on every restart recomputes the discarded blobs too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import msgspec
import trio

from grid.protocol.errors import NotLeadingError
from grid.storage import payload as payloads
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.protocol.job import Stored
    from grid.replication.state.job_state import JobState
    from grid.scheduler.ledger import Ledger
    from grid.storage.copies import CopyManager
    from grid.storage.stored_blobs import StoredBlobs, Task

LOST = "lost"
DISCARDED_NEEDED = "discarded"
"""The two reasons for a restart. They are the prefixes of its keys in `JobState.told`."""


class LostBlobs:
    """Handles the lost blobs of one run of a job."""

    def __init__(
        self,
        job_state: JobState,
        ledger: Ledger,
        copies: CopyManager,
        restart: Callable[[str], Awaitable[None]],
        counts: StoredBlobs,
        flushed: Callable[[], Awaitable[None]],
    ) -> None:
        """`restart` restarts the script for the given reason, and returns only if that has happened
        too often. `flushed` waits until `job_state` reflects all events so far.
        """
        self._counts = counts
        self._flushed = flushed
        self._job_state = job_state
        self._ledger = ledger
        self._copies = copies
        self._restart = restart
        self._lock = trio.Lock()
        self._gave_up = False
        """True once the script has been restarted too often. Tasks that miss a blob then fail."""
        self._wanted: dict[bytes, None] = {}
        """The blobs that tasks on other peers are missing."""
        self._wake = trio.lowlevel.ParkingLot()

    def _stored(self, blob: bytes) -> Stored | None:
        """Return the log's record of a blob that should be recovered, or None."""
        # A blob that this run has discarded is not recovered. Either a duplicate run of a finished
        # task is asking for it, or the script has a bug.
        if blob in self._counts.freed:
            return None
        found = (stored for stored in self._job_state.blobs() if stored.blob == blob)
        return min(found, key=lambda stored: stored.size, default=None)

    async def recover(self, task: Task | None, blob: bytes) -> None:
        """Try to fetch a missing blob from any of its copies, and restart the script if that fails.

        This returns if the blob has arrived, or if a restart would not help. In both cases the
        caller should look for the blob once more.
        """
        async with self._lock:
            with contextlib.suppress(NotLeadingError):
                await self._flushed()
            stored = self._stored(blob)
            if stored is None:
                self._counts.disown(blob)
                return
            body = await self._copies.fetch(msgspec.structs.replace(stored, size=stored.blob_size))
            if body is not None:
                payloads.release(body)
            elif blob not in self._counts.freed and not self._gave_up:
                await self._restart(LOST if stored.size else DISCARDED_NEEDED)
                self._gave_up = True

    def runs_again(self, task: Task, blob: bytes) -> bool:
        """Return True if a task that misses a blob on another peer should be retried.

        If the blob can be recovered, this also starts the recovery.
        """
        stage = next((stage for stage in self._ledger.stages if stage.index == task[0]), None)
        if stage is None or stage.declared <= task[1]:
            # The task is from an earlier leader, and this run has not declared it yet.
            return True
        if (
            self._gave_up
            or task[1] in stage.settled
            or not (self._counts.from_task(blob) or self._stored(blob))
        ):
            return False
        self._wanted[blob] = None
        self._wake.unpark_all()
        return True

    async def run(self) -> None:
        """Recover the blobs that tasks on other peers are missing, until cancelled."""
        while True:
            while not self._wanted:
                await self._wake.park()
            blob = next(iter(self._wanted))
            # These errors mean that this machine has no room for the blob.
            with contextlib.suppress(OSError, StoreFull):
                await self.recover(None, blob)
            del self._wanted[blob]
