"""Stores the files that a job's script has left, and has other machines keep copies of them.

A small amount goes to all replicas of the job's log. The rest is *spread*: each blob goes to only
two machines.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from grid.protocol.job import (
    OutputFile,
)
from grid.protocol.traits import Trait
from grid.scheduler.lost_blobs import LostBlobs
from grid.scheduler.output.output_files import KeptOutput, keep_output
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.script import Script
from grid.storage.blobs.blob import BlobId
from grid.storage.copy_plan import COPY_TIMEOUT_BYTES_PER_S, FILE_COPIES
from grid.worker.workspace import Services

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.scheduler.extension import Run
    from grid.storage.copies import CopyManager

OUTCOME_COPIES_S = 120.0
"""The replicas get this long to copy the script's files, plus a time that grows with their size."""
REPLICATED_BYTES_MAX = 64 << 20
"""If the files that the script's own machine stores at the end total at most this much, they go to
all replicas. Otherwise they are spread, like the tasks' large files.
"""
RECOUNT_S = 1.0
"""The interval at which `_copy_files` checks which replicas can still get a copy."""


async def _copy_files(blobs: Mapping[bytes, int], copies: CopyManager, replica: Replica) -> None:
    """Wait until the script's files are on most of the voters that have room for them.

    The voters are looked up again and again, because one may leave or refuse during the wait.
    """
    with trio.move_on_after(OUTCOME_COPIES_S + sum(blobs.values()) / COPY_TIMEOUT_BYTES_PER_S):
        while not await copies.durable(blobs, copies.willing(replica.voters, blobs), RECOUNT_S):
            pass


class ScriptFiles:
    """The output files of one attempt to run a job."""

    def __init__(self, run: Run, services: Services) -> None:
        self._run = run
        self._services = services
        self._copies = run.copies
        self._pin_name = f"outcome:{run.job.hex()}"
        self.kept = KeptOutput()
        """The files, once they are stored."""
        self._spread: dict[bytes, None] = {}
        """The blobs of `kept` that go to two machines, and not to all replicas."""

    async def store(
        self,
        script: Script,
        recorder: EventRecorder,
        on_progress: Callable[[], object],
        *,
        is_unfinished: bool,
    ) -> KeptOutput:
        """Stop the script, store the files that it has left, and begin to spread the large ones.

        `is_unfinished` is true if the grid has failed the script.
        """
        place = script.tenancy.place
        script.driver.kill("ended")
        await script.driver.exited.wait()
        # Its files may rest on the zeros of a placeholder.
        if script.driver.missed or script.driver.has_lost_events:
            return self.kept
        # Storing moves the files, so it can't be repeated. A second call gets the first's result.
        kept = self.kept = await script.store_once(
            partial(
                keep_output,
                place,
                script.root,
                self._services,
                self._pin_name,
                on_progress,
                is_unfinished=is_unfinished,
            )
        )
        # The script's own blobs go to all replicas if they are small in total. All other blobs,
        # including those that tasks have written, are spread.
        task_blobs = {file.blob for file in recorder.files}
        script_blob_sizes = {
            ref.id: ref.size
            for ref in kept.contents
            if ref.id not in task_blobs and self._services.store.has(BlobId(ref.id))
        }
        is_replicated = sum(script_blob_sizes.values()) <= REPLICATED_BYTES_MAX
        for ref in kept.contents:
            if is_replicated and ref.id in script_blob_sizes:
                continue
            self._run.record_need(Trait.OUTPUTS)
            self._spread[ref.id] = None
            self._copies.spread(ref.id, ref.size)
        return kept

    async def check_spread(self, lost_blobs: LostBlobs) -> str:
        """Wait for the copies of the spread files, and return an error if some are lost for good.

        If a task can write a lost file again, the script restarts and this call doesn't return.
        """
        await self._copies.settled(self._spread)
        refs = (ref for ref in self.kept.contents if ref.id in self._spread)
        lost = await lost_blobs.restart_or_count_lost(refs)
        if not lost:
            return ""
        return (
            f"{lost:,} of the job's output files are lost, because no machine that has them can be "
            "reached: start those machines, or submit the job again"
        )

    async def secure(self, files: Sequence[OutputFile], replica: Replica) -> None:
        """Wait until the outcome's files are on the disks of enough machines."""
        spread = self._spread
        # First wait for the blobs that go to all replicas, and then for the spread ones.
        refs = (*(file.blob for file in files), *self.kept.contents)
        blobs = {ref.id: ref.size for ref in refs if ref.id not in spread}
        await _copy_files(blobs, self._copies, replica)
        fewest_copies = await self._copies.settled(spread)
        if fewest_copies < FILE_COPIES:
            # The copy on this machine may be the only one, even if it is the submitter's, which
            # `settled` doesn't count. Pin it and flush it to disk.
            for blob in map(BlobId, spread):
                if self._services.store.has(blob):
                    await self._services.store.secure(blob, self._pin_name)

    def discard(self, files: Sequence[OutputFile]) -> None:
        """Delete stored files that no outcome will name."""
        self._services.store.unpin(self._pin_name)
        for file in files:
            self._services.store.discard(file.blob.id)  # type: ignore[arg-type]
