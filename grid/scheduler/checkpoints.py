"""A script's checkpoints on the peer that leads it (`grid/api/checkpoints.py` is the script's end).

`grid.resume` begins a *loop*. A checkpoint replaces all that was recorded since then; what came
before stays, since a script that runs anew has to get there. Rules:
- a checkpoint enters the log after the script's output, and once a majority of the replicas has its
  blobs: nothing could make them again;
- nothing is released before it is committed, and no blob while another branch may yet win;
- a checkpoint that can't be made is left out. That costs room, never exactness.

A job without a log has the base class, which saves nothing and only frees memory and blobs.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc import wire
from grid.protocol import limits
from grid.protocol.errors import NotLeadingError, in_one_line
from grid.protocol.job import Stored
from grid.protocol.ranges import RangeSet
from grid.replication.state.events import Checkpointed
from grid.scheduler.replay.files import RecordedFiles
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BlobId, StoreFull
from grid.storage.copy_plan import BLOBS_MAX
from grid.storage.needed import Needed

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.scheduler.output.driver_output import DriverOutput
    from grid.scheduler.recorder import EventRecorder
    from grid.scheduler.scheduler import Scheduler
    from grid.storage.copies import CopyManager
    from grid.worker.workspace import Workspace

COPY_S: Final = 60.0
COPY_BYTES_PER_S: Final = 1e6
"""The replicas have so long to copy a checkpoint, and more for each byte: as on poor Wi-Fi."""
AGAIN_S: Final = 1.0
"""Between two looks at who the replicas are, or at who has a checkpoint's blob."""
QUIET_LOOKS_MAX: Final = 60
"""Then the user hears that the job waits for a machine that has its checkpoint."""


class Checkpoints:
    """Those of one run of a job."""

    files: RecordedFiles | None = None
    """What the script has asked of grid://, which a checkpoint drops, too."""

    def __init__(
        self, scheduler: Scheduler, place: Workspace, copies: CopyManager | None = None
    ) -> None:
        self._scheduler = scheduler
        self._place = place
        self._copies = copies
        self._loop = -1
        self._stages = RangeSet()
        self._blobs: list[bytes] = []
        """The stages and blobs that were there when the loop began."""

    async def serve(
        self,
        post: Callable[[wire.ToChild], None],
        message: wire.Resume | wire.Checkpoint,
        body: bytes,
    ) -> None:
        """Answer the script, unless another peer leads by then."""
        with contextlib.suppress(NotLeadingError):
            try:
                if isinstance(message, wire.Resume):
                    post(await self._resume(message.id))
                else:
                    await self._checkpoint(message, body)
                    post(wire.Reply(message.id))
            except (OSError, StoreFull) as error:
                post(
                    wire.Reply(
                        message.id,
                        error=f"the job's checkpoint can't be kept here: {in_one_line(error)}",
                    )
                )

    async def _resume(self, request: int) -> wire.Reply:
        data = self._place.data
        self._loop += 1
        self._stages = RangeSet(
            (stage.index, stage.index + 1) for stage in self._scheduler.ledger.stages
        )
        self._blobs = [
            *data.store.pinned_by(data.owner),
            *(self._copies.watched() if self._copies is not None else ()),
        ]
        return wire.Reply(request)

    async def _checkpoint(self, message: wire.Checkpoint, body: bytes) -> None:
        self._scheduler.retire(self._stages)
        self._release([*message.blobs, *message.used])

    def _release(self, blobs: list[bytes]) -> None:
        """Have all peers delete the job's blobs, but for these and those from before the loop."""
        needed = Needed([*self._blobs, *blobs])
        self._place.data.release(needed)
        if self._copies is not None:
            self._copies.release(needed, self._scheduler.ledger.next_stage, self._scheduler.tallies)


class LoggedCheckpoints(Checkpoints):
    """Those of a job that has a replicated log."""

    _copies: CopyManager
    files: RecordedFiles

    def __init__(
        self,
        scheduler: Scheduler,
        place: Workspace,
        copies: CopyManager,
        replica: Replica,
        recorder: EventRecorder,
        output: DriverOutput,
    ) -> None:
        super().__init__(scheduler, place, copies)
        self._replica = replica
        self._recorder = recorder
        self._output = output
        self.files = RecordedFiles(replica.job_state, recorder, place.data)

    async def _resume(self, request: int) -> wire.Reply:
        await super()._resume(request)
        self.files.loop = self._loop
        saved = self._replica.job_state.checkpoints.get(self._loop)
        if saved is None:
            return wire.Reply(request, text=wire.SAVES)
        for blob, size in saved.blobs:
            await self._fetch(Stored(blob, size, 0, size, ()))
            self._copies.add(blob, size, vital=True)
        await self._output.drain()
        self._output.skip_to(saved.lengths)
        return wire.Reply(
            request, text=wire.SAVES, path=self._place.spool.write("state", saved.state).path
        )

    async def _fetch(self, stored: Stored) -> None:
        """Wait until the blob is here. The job can't go on without it, so only the user gives
        up.
        """
        for looks in itertools.count():
            if (body := await self._copies.fetch(stored)) is not None:
                payloads.release(body)
                return
            if looks == QUIET_LOOKS_MAX:
                self._recorder.tell(
                    "resume",
                    "the job waits for a machine that has its checkpoint: switch the missing ones on",
                )
            await trio.sleep(AGAIN_S)

    async def _checkpoint(self, message: wire.Checkpoint, body: bytes) -> None:
        scheduler, recorder = self._scheduler, self._recorder
        next_stage = scheduler.ledger.next_stage
        await self._output.drain()
        if self._output.behind or max(self._replica.job_state.checkpoints, default=0) > self._loop:
            return  # an earlier run has got further, and what it has shown follows from the record
        sizes, store = self._copies.watched(), self._place.data.store
        blobs = {
            blob: size
            for blob in message.blobs
            if (size := sizes.get(blob, store.size(BlobId(blob)))) is not None
        }
        if why := await self._secure(blobs, len(message.blobs)):
            recorder.tell(
                "checkpoint", f"a checkpoint was left out, so the job's record grows: {why}"
            )
            return
        if scheduler.ledger.next_stage != next_stage:
            return  # another thread has made calls meanwhile
        lengths = recorder.length[1], recorder.length[2]
        self._output.skip_to(lengths)
        scheduler.retire(self._stages)
        await recorder.checkpoint(
            Checkpointed(self._loop, tuple(self._stages), lengths, body, tuple(blobs.items()))
        )
        self.files.forget()
        state = self._replica.job_state
        if state.provisional is None and scheduler.ledger.next_stage == next_stage:
            self._release([*message.used, *(stored.blob for stored in state.blobs())])

    async def _secure(self, blobs: dict[bytes, int], count: int) -> str:
        """Have a majority of the replicas keep a checkpoint's `count` blobs. Return why not, or
        "".
        """
        if self._loop >= limits.LOOPS_MAX:
            return f"the script has called grid.resume more than {limits.LOOPS_MAX} times"
        if max(count, sum(1 for _ in self._stages)) > limits.CHECKPOINT_BLOBS_MAX:
            return f"it has more than {limits.CHECKPOINT_BLOBS_MAX} files and stored objects"
        # else they were discarded, or aren't the job's
        if len(blobs) < count and len(self._copies.watched()) >= BLOBS_MAX:
            return f"the job has stored more than {BLOBS_MAX} objects"
        for blob, size in blobs.items():
            self._copies.add(blob, size, vital=True)
        began_s = trio.current_time()
        with trio.move_on_after(COPY_S + sum(blobs.values()) / COPY_BYTES_PER_S) as patience:
            while not await self._copies.durable(blobs, self._replica.voters, AGAIN_S):
                for blob in blobs:
                    if not self._copies.holders(blob):
                        await self._place.data.recover(None, blob)
        if patience.cancelled_caught:
            return "too few machines could keep a copy; grid doctor checks their disks"
        # Any replica may be the only survivor, so the slower ones get as long again.
        with trio.move_on_after(AGAIN_S + trio.current_time() - began_s):
            for peer in filter(self._copies.is_up, self._replica.voters):
                await self._copies.durable(blobs, [peer], math.inf)
        return ""
