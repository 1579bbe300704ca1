"""Serves a script's calls of `grid.resume` and `grid.checkpoint` on the job's leader.

If the leader dies, its successor runs the script again, and answers its calls with the results in
the job's log. The log must therefore keep every result, and would grow without limit for a
long-running script. To prevent that, the script calls `grid.resume` before a loop, and saves its
state with `grid.checkpoint` in the loop. Each call of `grid.resume` begins what we call a *loop*. A
checkpoint replaces everything that was recorded since its loop began. The log's earlier entries
(events) remain, because a restarted script needs them to reach `grid.resume` again.
`grid.api.checkpoints` is the script's side.

For example, a script loads its data in stage 0, calls `grid.resume`, and then runs one stage and
one checkpoint for each epoch of training. After 50 epochs, the log has only stage 0 and the last
checkpoint. The stages in between are *retired*: their records and blobs are dropped. A restarted
script replays stage 0, gets the saved state from `grid.resume`, and goes on with epoch 51.

- A checkpoint enters the log after all output that the script wrote before it.
- A checkpoint may refer to blobs. They can't be computed again once the earlier events are gone. A
  majority of the log's replicas must therefore have the blobs before the checkpoint is logged.
- Nothing is deleted before the checkpoint is committed.
- No blob is deleted while the log is *provisional*, which means that it continues without a
  majority of its former replicas. Their version of the log may yet win, and may need the blob.
- A checkpoint that can't be stored is skipped. The log then keeps growing, but results stay
  correct.

A job without a log uses the base class, `Checkpoints`, which saves nothing and only frees memory
and blobs.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc import wire
from grid.ipc.ranges import RangeSet
from grid.protocol import limits
from grid.protocol.codec import BlobSizes
from grid.protocol.errors import NotLeadingError, in_one_line
from grid.protocol.job import Stored
from grid.replication.state.events import Checkpointed
from grid.scheduler.extension import Extension
from grid.scheduler.recorder import EventRecorder
from grid.scheduler.replay.files import RecordedFiles
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BlobId, StoreFull
from grid.storage.copy_plan import BLOBS_MAX
from grid.storage.needed import Needed

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.scheduler.output.driver_output import DriverOutput
    from grid.scheduler.scheduler import Scheduler
    from grid.storage.copies import CopyManager
    from grid.worker.workspace import Workspace

COPY_S: Final = 60.0
COPY_BYTES_PER_S: Final = 1e6
"""The time limit for copying a checkpoint to the replicas is `COPY_S` + size / `COPY_BYTES_PER_S`.
The rate is that of poor Wi-Fi.
"""
AGAIN_S: Final = 1.0
"""The interval between retries while we wait for a blob to be copied or fetched. Each retry looks
up the current replicas and the peers that have the blob.
"""
QUIET_LOOKS_MAX: Final = 60
"""The number of failed attempts to fetch a checkpoint's blob before the user is notified."""


class Checkpoints(Extension):
    """Serves the checkpoints of one run of a job that has no log.

    `workspace.data` has the job's blobs on this machine. `copies` tracks the job's blobs on all
    machines, and replicates them. Its `watched` returns their sizes, and a `vital` blob is one that
    can't be computed again.
    """

    def __init__(
        self, scheduler: Scheduler, workspace: Workspace, copies: CopyManager | None = None
    ) -> None:
        self.requests = {wire.Resume: self._serve, wire.Checkpoint: self._serve}
        """The handler for each type of request from the script that this extension serves."""
        self._scheduler = scheduler
        self._workspace = workspace
        self._copies = copies
        self._loop = -1
        """The number of the current loop, or -1 before the first call of `grid.resume`."""
        self._stages_before_loop = RangeSet()
        self._blobs_before_loop: list[bytes] = []
        """The stages and blobs that existed when the current loop began. Checkpoints keep them."""

    async def _serve(
        self,
        post: Callable[[wire.ToChild], None],
        message: wire.Resume | wire.Checkpoint,
        body: bytes,
    ) -> None:
        """Answer a request through `post`, unless this peer has lost the leadership."""
        with contextlib.suppress(NotLeadingError):
            try:
                if isinstance(message, wire.Resume):
                    post(await self._resume(message.id))
                else:
                    # The checkpoint also drops the loop's calls to actors, so the actors must save
                    # their own states first.
                    await self._scheduler.actors.hosts.save()
                    await self._checkpoint(message, body)
                    post(wire.Reply(message.id))
            except (OSError, StoreFull) as error:
                post(
                    wire.Reply(
                        message.id,
                        error=f"the job's checkpoint can't be stored here: {in_one_line(error)}. "
                        "Free some disk space on the machine that runs the script",
                    )
                )

    async def free(self, blobs: list[bytes]) -> None:
        """Delete blobs that the job's actors no longer need.

        In a job with a log, this first waits until the events so far are committed.
        """
        for blob in blobs:
            # Blobs are reference-counted. `expire` makes the next discard delete the blob, however
            # many references it has.
            self._workspace.data.counts.expire(blob)
        self._workspace.data.discard(wire.Discard(tuple(blob.hex() for blob in blobs)))

    async def _resume(self, request: int) -> wire.Reply:
        """Begin a loop, and note the stages and blobs that its checkpoints must keep."""
        job_blobs = self._workspace.data
        self._loop += 1
        self._stages_before_loop = self._scheduler.ledger.opened.copy()
        # The job's blobs on this machine are those that the store has pinned for the job.
        self._blobs_before_loop = list(job_blobs.store.pinned_by(job_blobs.owner))
        if self._copies is not None:
            self._blobs_before_loop += self._copies.watched()
        return wire.Reply(request)

    async def _checkpoint(self, message: wire.Checkpoint, body: bytes) -> None:
        # `retire` drops all stages except the given ones, and the script's calls to actors in the
        # range `calls`. The saved state refers to `blobs`, and the script may still need `used`.
        self._scheduler.retire(self._stages_before_loop, message.calls)
        self._release([*message.blobs, *message.used])

    def _release(self, blobs: list[bytes]) -> None:
        """Have all peers delete the job's blobs, except `blobs` and those from before the loop."""
        actor_blobs = (blob for blob, _ in self._scheduler.actors.table.blobs())
        needed = Needed([*self._blobs_before_loop, *blobs, *actor_blobs])
        self._workspace.data.release(needed)
        if self._copies is not None:
            # The keys of `tallies` are the peers that run the job's tasks. They also learn that the
            # stages below `next_stage` are over.
            self._copies.release(needed, self._scheduler.ledger.next_stage, self._scheduler.tallies)


class LoggedCheckpoints(Checkpoints):
    """Serves the checkpoints of one run of a job that has a replicated log."""

    _copies: CopyManager

    def __init__(
        self,
        scheduler: Scheduler,
        workspace: Workspace,
        copies: CopyManager,
        replica: Replica,
        output: DriverOutput,
    ) -> None:
        super().__init__(scheduler, workspace, copies)
        self._replica = replica
        assert isinstance(scheduler.recorder, EventRecorder), "logged checkpoints need a log"
        self._recorder = scheduler.recorder
        self._output = output
        self._files = RecordedFiles(replica.job_state, self._recorder, workspace.data)
        """The script's recorded requests to the shared file system, `grid://`. A checkpoint drops
        these records along with the other events that it replaces.
        """
        self.requests = {**self.requests, wire.Files: self._files.serve}

    def script_started(self) -> None:
        self._files.warn_if_incomplete()

    def script_ended(self, is_clean: bool) -> None:
        if is_clean:
            self._files.forget()

    async def _resume(self, request: int) -> wire.Reply:
        """Begin a loop, and give the script the loop's latest checkpoint if the log has one."""
        await super()._resume(request)
        self._files.loop = self._loop
        checkpoint = self._replica.job_state.checkpoints.get(self._loop)
        # The text `SAVES` tells the script that its checkpoints will be saved. A path in the reply
        # is that of a file with the saved state.
        if checkpoint is None:
            return wire.Reply(request, text=wire.SAVES)
        for stored in checkpoint.stored():
            await self._fetch(stored)
            self._copies.add(stored.blob, stored.size, vital=True)
        # The script won't print the output of the skipped iterations again, so move its positions
        # in stdout and stderr to where they were at the checkpoint. `drain` first takes in what the
        # script has written so far.
        await self._output.drain()
        self._output.skip_to(checkpoint.lengths)
        return wire.Reply(
            request,
            text=wire.SAVES,
            path=self._workspace.spool.write("state", checkpoint.state).path,
        )

    async def free(self, blobs: list[bytes]) -> None:
        with contextlib.suppress(NotLeadingError):
            await self._recorder.flushed()
            # `provisional` is None unless the log is provisional (see the top of this file).
            # `demote` ends the blobs' status as vital, which would keep them from being discarded.
            if self._replica.job_state.provisional is None:
                self._copies.demote(blobs)
                await super().free(blobs)

    async def _fetch(self, stored: Stored) -> None:
        """Wait until the blob is on this machine, or on any machine if it is a task's large file.

        The job can't continue without the blob, so there is no timeout. Only the user can give up.
        """
        for attempts in itertools.count():
            if stored.is_file and await self._copies.has(stored):
                return
            if (body := await self._copies.fetch(stored)) is not None:
                # The blob is stored here now, and we don't need its contents.
                payloads.release(body)
                return
            if attempts == QUIET_LOOKS_MAX:
                self._recorder.tell(
                    "resume",
                    "the job waits for a machine that has its checkpoint: "
                    "switch on the machines that are offline",
                )
            await trio.sleep(AGAIN_S)

    async def _checkpoint(self, message: wire.Checkpoint, body: bytes) -> None:
        """Log the script's state `body` as a checkpoint, or skip the checkpoint if that is unsafe.

        1. Record the script's output so far.
        2. Copy the blobs to which the state refers (`message.blobs`) to the replicas.
        3. Retire the loop's stages, and commit the event.
        4. Delete the blobs that neither the log nor the running script (`message.used`) needs.
        """
        scheduler = self._scheduler
        recorder = self._recorder
        next_stage = scheduler.ledger.next_stage
        await self._output.drain()
        # `behind` means that the script is still repeating the output of an earlier run.
        if self._output.behind or max(self._replica.job_state.checkpoints, default=0) > self._loop:
            # An earlier run of the script got further than this checkpoint. The output that the
            # user saw from that run depends on results in the log. Saving the checkpoint could
            # discard those results, so we skip it.
            return
        sizes = self._copies.watched()
        blobs = {
            blob: size
            for blob in message.blobs
            if (size := sizes.get(blob, self._workspace.data.store.size(BlobId(blob)))) is not None
        }
        if why := await self._replicate(blobs, len(message.blobs)):
            recorder.tell(
                "checkpoint", f"a checkpoint was skipped, so the job's log keeps growing: {why}"
            )
            return
        if scheduler.ledger.next_stage != next_stage:
            # Another thread of the script has made calls while the blobs were being copied. The
            # saved state does not cover those calls, so the checkpoint is skipped.
            return
        # These are the lengths of the script's stdout (1) and stderr (2) so far.
        lengths = recorder.length[1], recorder.length[2]
        scheduler.retire(self._stages_before_loop, message.calls)
        # `recorder.files` are the large files that finished tasks have written. The event marks
        # them by listing them first and giving their number.
        files = {file.blob: file.size for file in recorder.files if file.blob in blobs}
        sized_blobs = tuple((files | blobs).items())
        await recorder.checkpoint(
            Checkpointed(
                self._loop,
                tuple(self._stages_before_loop),
                lengths,
                body,
                sized_blobs,
                message.calls,
                len(files),
            )
        )
        self._files.forget()
        # Delete nothing if a rival log may need the blobs, or a stage that was opened meanwhile.
        job_state = self._replica.job_state
        if job_state.provisional is None and scheduler.ledger.next_stage == next_stage:
            self._release([*message.used, *(stored.blob for stored in job_state.blobs())])

    async def _replicate(self, blobs: BlobSizes, referenced_count: int) -> str:
        """Copy a checkpoint's blobs to a majority of the replicas. Return why that failed, or "".

        The checkpoint refers to `referenced_count` blobs. `blobs` has the size of each one that is
        known to this peer.
        """
        if self._loop >= limits.LOOPS_MAX:
            return (
                f"the script has called grid.resume more than {limits.LOOPS_MAX} times; "
                "call it once before the loop, not inside it"
            )
        if (
            max(referenced_count, sum(1 for _ in self._stages_before_loop))
            > limits.CHECKPOINT_BLOBS_MAX
        ):
            return (
                f"the checkpoint has more than {limits.CHECKPOINT_BLOBS_MAX} files "
                "and stored objects; combine them, or call grid.discard on unneeded ones"
            )
        copies = self._copies
        # The checkpoint may refer to blobs that this peer doesn't know. Such blobs are normally
        # harmless: either the script has discarded them, or they don't belong to this job. But if
        # this peer's table of blobs is full, a needed blob may have been left out of the table.
        # Such a blob can't be copied, so the checkpoint is skipped.
        if len(blobs) < referenced_count and len(copies.watched()) >= BLOBS_MAX:
            return (
                f"the job has stored more than {BLOBS_MAX} objects; "
                "combine them into fewer, larger ones"
            )
        for blob, size in blobs.items():
            copies.add(blob, size, vital=True)
        began_s = trio.current_time()
        with trio.move_on_after(COPY_S + sum(blobs.values()) / COPY_BYTES_PER_S) as time_limit:
            while not await copies.durable(blobs, self._replica.voters, AGAIN_S):
                # `durable` has waited `AGAIN_S` in vain for a majority to have the blobs.
                lost = [blob for blob in blobs if not copies.holders(blob)]
                for blob in lost:
                    # No peer is known to have the blob. `recover` looks for a copy, and may restart
                    # the script to compute it again. None says that no task is asking.
                    await self._workspace.data.recover(None, blob)
                # Give up at once if so many voters have refused a blob that no majority is left. A
                # disk that stays full would otherwise hold up the script at each checkpoint.
                voters = self._replica.voters
                if not lost and 2 * len(copies.willing(voters, blobs)) <= len(voters):
                    time_limit.cancel()
        if time_limit.cancelled_caught:
            return (
                "too few machines could keep a copy of the checkpoint; "
                "run `grid doctor` on the job's machines to check their disks"
            )
        # Any replica may turn out to be the only survivor, so wait for the slower replicas too.
        # They get as much extra time as the majority took.
        with trio.move_on_after(AGAIN_S + trio.current_time() - began_s):
            for peer in filter(copies.is_up, self._replica.voters):
                await copies.durable(blobs, [peer], math.inf)
        return ""
