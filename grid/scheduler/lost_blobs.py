"""Blobs that tasks stored and no peer has any more, although the job's leader lives.

The script starts anew, and its replay has those tasks run again (`replay/replayer.py`). A task that
misses such a blob does not fail: it runs again, too.

A replay doesn't make again what the script had discarded. If such a blob is missed after all, since
what was made from it is lost, the script starts anew once more, and from then on replays do.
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
"""The reasons for starting anew: how their keys in `JobState.told` begin."""


class LostBlobs:
    """Those of one run of a job."""

    def __init__(
        self,
        job_state: JobState,
        ledger: Ledger,
        copies: CopyManager,
        restart: Callable[[str], Awaitable[None]],
        counts: StoredBlobs,
        flushed: Callable[[], Awaitable[None]],
    ) -> None:
        """restart: has the script start anew, for a reason that the log keeps. Returns only if it
        did so too often. flushed: waits until `job_state` has all that has happened.
        """
        self._counts = counts
        self._flushed = flushed
        self._job_state = job_state
        self._ledger = ledger
        self._copies = copies
        self._restart = restart
        self._lock = trio.Lock()
        self._hopeless = False
        self._wanted: dict[bytes, None] = {}
        """By tasks on other peers."""
        self._wake = trio.lowlevel.ParkingLot()

    def _stored(self, blob: bytes) -> Stored | None:
        # in this run: a second copy of a finished task wants it, or the script is wrong
        if blob in self._counts.freed:
            return None
        found = (stored for stored in self._job_state.blobs() if stored.blob == blob)
        return min(found, key=lambda stored: stored.size, default=None)

    async def recover(self, task: Task | None, blob: bytes) -> None:
        """The script or a task here wants a blob, and nobody who was asked has it. Return if there
        is some use in asking again, or none in waiting.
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
            elif blob not in self._counts.freed and not self._hopeless:
                await self._restart(LOST if stored.size else DISCARDED_NEEDED)
                self._hopeless = True

    def runs_again(self, task: Task, blob: bytes) -> bool:
        """A task on another peer wants such a blob. Return whether it is to run again."""
        stage = next((stage for stage in self._ledger.stages if stage.index == task[0]), None)
        if stage is None or stage.declared <= task[1]:
            return True  # an earlier leader gave it out
        if (
            self._hopeless
            or task[1] in stage.settled
            or not (self._counts.from_task(blob) or self._stored(blob))
        ):
            return False
        self._wanted[blob] = None
        self._wake.unpark_all()
        return True

    async def run(self) -> None:
        """Recover what tasks on other peers want, until cancelled."""
        while True:
            while not self._wanted:
                await self._wake.park()
            blob = next(iter(self._wanted))
            with contextlib.suppress(OSError, StoreFull):  # there is no room for it here
                await self.recover(None, blob)
            del self._wanted[blob]
