"""The proxy for a job's scheduler on a helper, which is a machine that only runs the job's tasks.

The real scheduler runs on the job's leader. On a helper, the `TaskRunner` reports to a
`RemoteScheduler` instead. A task is identified by its stage and its index in that stage, and its
normal path is:

1. `ask` builds a request for work. The leader or another helper answers with a *grant*, a signed
   list of tasks (see `grants.py`), and `take` queues them.
2. The runner runs the task, and calls `result` or `failure`.
3. `_send_completions` sends the outcome in a batch, and `handle` gets the leader's acknowledgement.

The rest of this file keeps tasks from being lost when connections or leaders fail:

- Results are kept until the leader acknowledges them. They are sent again after a reconnection, or
  if no acknowledgement arrives for `RESEND_S`.
- Each heartbeat lists ("claims") every task for which this peer is responsible, and the leader
  reassigns tasks that no peer claims. This peer claims tasks that are queued, running, finished but
  not acknowledged, or being granted to another helper.
- A task may make grid calls of its own (nested calls). Messages about those calls are relayed to
  the leader, and may be lost if the connection to the leader ends. The task's worker is killed in
  that case.
- When the leader changes (see `follow`), queued and running tasks carry on, and unacknowledged
  results are sent to the new leader. The exception is results that may depend on an actor's answers
  (see `forget_answers`).
- A job may have several workspaces (folders with processes) here, each with a `RemoteScheduler`.
  Older ones are *retired*: they only finish their running tasks (see `helper.py`).

The code uses four sets of tasks, each of which contains the one above it:

    runner.held()        queued, waiting for their arguments, or running
    _unfinished()        those, and the ones in our grants that the thief has not acknowledged
    held()               those, and the finished ones that the leader has not acknowledged
    _with_siblings(...)  those, and the ones of the job's other workspaces; heartbeats claim these
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import compress
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from dht.core.identity import Identity, PeerId
from dht.ticks import next_tick
from grid.ipc import wire
from grid.ipc.ranges import RangeSet, StageTasks, TaskRange
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.grant_chain import Link
from grid.protocol.job import JobId
from grid.protocol.messages import (
    Accepted,
    Beat,
    Claims,
    Completed,
    Discard,
    Drop,
    Give,
    GrantTaken,
    Have,
    Message,
    Nothing,
    Printed,
    Relay,
    RelayClosed,
    Release,
    Steal,
    TaskCheckpoint,
    TaskResume,
    TaskSaved,
)
from grid.protocol.reports import trace
from grid.protocol.signed import GRANT_DOMAIN, Grant, TaskFailure, segment_name, sign
from grid.storage.job_blobs import JobData, Task, relayed
from grid.storage.needed import Needed
from grid.storage.nested_calls import Relays
from grid.storage.payload import Payload, hash_of
from grid.worker.room import NO_ROOM
from grid.worker.runner import TaskRunner
from grid.worker.stealing.completions import CompletionQueue, Result
from grid.worker.stealing.grants import Granter
from grid.worker.stealing.intake import GrantIntake
from grid.worker.task_queue import by_stage
from grid.worker.worker_handle import WorkerHandle

if TYPE_CHECKING:
    from grid.transport.outgoing import OutgoingQueue

RESENT_MAX: Final = 4
"""The most batches of results that are resent at once to a silent leader, oldest first."""
COLLECTING_SHARE: Final = 0.25
QUEUED_S_MAX: Final = 3.0
"""After sending a batch of results, a helper pauses so that the next batch is larger.

The pause is `COLLECTING_SHARE` of the time that its queued tasks will take, which counts as at most
`QUEUED_S_MAX`. If the leader has many helpers, it is that share of the interval between heartbeats.
That interval grows with their number, so the leader gets no more batches for each second.
"""
STORED_BLOBS_MAX: Final = 4_096
"""The maximum number of blobs, stored here by tasks, that are reported to a new leader. If there
are more, only the most recent ones are reported.
"""

StoredBlob = tuple[bytes, int, Task, bool]
"""A blob, its size, the task that has stored it, and whether it is an output file."""


class RemoteScheduler:
    """Connects one job's `TaskRunner` on a helper to the leader. It implements `SchedulerLink`.

    Tasks pass through four collaborators, in this order:

    - `intake` verifies incoming grants, and keeps them as proof of our right to their tasks.
    - `runner` queues the tasks, and runs them in worker processes.
    - `granter` passes some of the queued tasks on to other helpers (thieves) that ask for work.
    - `completions` signs the results in numbered batches, and keeps them until acknowledged.
    """

    runner: TaskRunner
    granter: Granter
    intake: GrantIntake

    def __init__(
        self,
        job: JobId,
        epoch: int,
        leader: PeerId,
        data: JobData,
        identity: Identity,
        me: PeerId,
        outgoing: OutgoingQueue,
        branch: bytes = b"",
        verified: bool = False,
        family: Callable[[], Sequence[RemoteScheduler]] = tuple,
        is_connected: Callable[[PeerId], bool] = lambda peer: True,
    ) -> None:
        """`family` returns the `RemoteScheduler` of each of the job's workspaces on this machine.
        `data` is the job's access to blobs. See `follow` for `epoch` and `branch`.
        """
        self._all_workspaces = family
        # With `--verify`, only the leader assigns tasks, so helpers don't steal from each other.
        self._verified = verified
        self.job = job
        self.epoch = epoch
        self.branch = branch
        self.leader = leader
        self.heard_s = trio.current_time()
        """The time of the leader's last message, on trio's clock."""
        self.completions = CompletionQueue(job, epoch, data, identity, verified)
        self._is_connected = is_connected
        self._data = data
        # `data` calls this hook for each blob that a task stores.
        data.stored = self._stored
        self._identity = identity
        self._me = me
        self._outgoing = outgoing
        self._stored_blobs: deque[StoredBlob] = deque(maxlen=STORED_BLOBS_MAX)
        self._prints: list[tuple[int, int, int, bytes]] = []
        """The output that waits to be sent, as (stage, task, file descriptor, bytes)."""
        self._print_bytes = 0
        """The bytes of output since the last tick of `run`, for the rate limit."""
        self._print_dropped = 0
        """The bytes above that limit that the leader has yet to hear of."""
        self._interval_s = limits.HEARTBEAT_S
        """The interval between heartbeats. A leader with many helpers raises it with `Beat`."""
        self._claimed_s = -math.inf
        """The time of the last heartbeat."""
        self._collecting = trio.lowlevel.ParkingLot()
        """The sender of batches waits here while more results gather (`_collect_results`)."""
        self._has_actor_answers = False
        """True if the current leader has told a task here something that may depend on an actor."""
        self._relays = Relays(data, self._relay, self._end_worker)
        """Takes the leader's answers to nested calls, and downloads their bodies if needed."""

    def attach(self, runner: TaskRunner) -> None:
        """Connect this object to its runner. Call this before any other method."""
        self.runner = runner
        self.intake = intake = GrantIntake(
            self.job, self._me, runner, self._data, self.leader, self.epoch, self._verified
        )
        # A declaration is the leader's signed description of a stage. The granter passes it on to
        # thieves, with the chain of signed grants that brought the tasks here (`chains.behind`).
        declared = intake.declarations.__contains__
        self.granter = Granter(
            runner,
            self._data,
            self._identity,
            self.epoch,
            intake.declaration,
            declared,
            chain=intake.chains.behind,
        )
        # `runner.room` holds tasks back while the job is short of disk space.
        runner.room.data = self._data
        runner.checkpoints.connect(self._data, self._send_checkpoint_request)

    def inherit(self, functions: dict[int, bytes], stored: Iterable[StoredBlob]) -> None:
        """Take over the tasks that this peer began while it was the job's leader.

        The next leader accepts results only for granted tasks, so this peer signs a grant to
        itself. A grant from an earlier leader stays valid. `functions` has the hash of
        each stage's function, and `stored` lists the blobs that tasks have stored here.
        """
        self.runner.scheduler = self
        self.intake.functions = functions
        task_ranges = tuple(
            (stage, *part) for stage, tasks in self.held().items() for part in tasks
        )
        # A helper's result names its task's block of arguments by that block's hash, `blob` (see
        # `_segment_name`). A leader may not have set `blob` for tasks that it ran itself. `digest`
        # is the same hash, if it was computed already.
        for stage, lo, hi in task_ranges:
            if held_stage := self.runner.store.stages.get(stage):
                for segment in held_stage.segments.overlapping(lo, hi):
                    held_segment = held_stage.held[segment.first]
                    held_segment.blob = held_segment.digest or hash_of(held_segment.body or b"")
        grant = Grant(self.job, self.epoch, self._me, 0, task_ranges, ())
        self.intake.chains.add([Link(self._me, grant, sign(grant, GRANT_DOMAIN, self._identity))])
        self._stored_blobs.extend(stored)

    @property
    def _siblings(self) -> list[RemoteScheduler]:
        """The other workspaces here that follow the same leader, which sees them as one helper."""
        leadership = attrgetter("leader", "branch", "epoch")
        others = (each for each in self._all_workspaces() if each is not self)
        return [each for each in others if leadership(each) == leadership(self)]

    @property
    def is_crowded(self) -> bool:
        """True if the leader has so many helpers that it has asked for fewer heartbeats."""
        return self._interval_s > limits.HEARTBEAT_S

    def _post(self, message: Message) -> None:
        self._outgoing.post(self.leader, message)

    # ---- changes of leader and connection ----

    def follow(self, leader: PeerId, branch: bytes, epoch: int) -> None:
        """Switch to a new leader, or to a new epoch (term) of the same leader. Tasks keep running.

        `branch` names the history of the job that this leader continues. After a network split, a
        job can have several histories.
        """
        if (leader, branch, epoch) == (self.leader, self.branch, self.epoch):
            return
        self.forget_answers()
        self.disconnected()
        self._interval_s = limits.HEARTBEAT_S
        self.leader = leader
        self.branch = branch
        self.epoch = epoch
        self.granter.epoch = epoch
        self.intake.follow(leader, epoch)
        self.heard_s = trio.current_time()
        # First tell the new leader which grants this peer has received and which blobs its tasks
        # have stored. The claims and results that follow refer to those grants and blobs.
        for message in (*self.intake.proofs(), *self.stored()):
            self._post(message)
        self._claim()
        self._renew_session()
        self._repeat_needs()
        self.runner.slots.fill()

    def _renew_session(self) -> None:
        """Start a new session, which is a series of batches of results that is numbered from 1.

        The leader sees all workspaces here as one helper, so the session must differ from theirs.
        """
        sibling_sessions = [each.completions.session for each in self._siblings]
        self.completions.renew(self.epoch, max(sibling_sessions, default=0))

    def _repeat_needs(self) -> None:
        """Repeat the tasks' notices of the job's traits (`wire.Need`).

        A request or its answer may have been lost. A worker ignores a second answer.
        """
        for worker in self.runner.workers:
            # `only_asked` has the task's requests, unless the worker has made real nested calls.
            for request in worker.only_asked:
                self.relay(worker, request, b"")

    def forget_answers(self) -> None:
        """Drop everything that may depend on answers of actors. Call this when the leader changes.

        The old leader passed on those answers before its Raft log had committed them, so the new
        leader may lack them. The tasks run again, and then get the answers that the log has.
        """
        if self._has_actor_answers:
            self._has_actor_answers = False
            self.completions.discard()
            for worker in self.runner.workers:
                if worker.has_nested_calls:
                    worker.disown()  # Kill it, and ignore even the results that it has sent.
            self.runner.checkpoints.discard()

    def stored(self) -> list[Have]:
        """Return messages that list, for a new leader, the blobs that tasks have stored here."""
        return self._have_messages(list(self._stored_blobs))

    def _have_messages(self, blobs: list[StoredBlob]) -> list[Have]:
        return [
            self._have_message(*blobs[start : start + limits.HAVE_MAX])
            for start in range(0, len(blobs), limits.HAVE_MAX)
        ]

    def _stored(self, task: Task, blob: bytes, size: int, is_file: bool) -> None:
        self._stored_blobs.append((blob, size, task, is_file))
        self._post(self._have_message(self._stored_blobs[-1]))

    def _have_message(self, *stored: StoredBlob) -> Have:
        """Return the message that tells the leader which tasks have stored these blobs here."""
        blobs, sizes, tasks, are_files = zip(*stored, strict=True)
        return Have(self.job, blobs, (), sizes, tasks, tuple(compress(blobs, are_files)))

    def reconnected(self) -> None:
        """Resend all unacknowledged messages. Call this after reconnecting to the leader."""
        # Tasks may have failed only because the connection was lost. A new session drops the
        # failures that the leader has not acknowledged.
        if self.completions.has_failures:
            self._renew_session()
        # `Have` messages get no acknowledgement, so we repeat those of all tasks that we still
        # hold. A leader that got a result without its `Have` would not know of the task's blobs,
        # and would let them be deleted at the next checkpoint.
        held_tasks = self.held()
        blobs = [
            (blob, size, (stage, index), is_file)
            for blob, size, (stage, index), is_file in self._stored_blobs
            if index in held_tasks.get(stage, ())
        ]
        haves = self._have_messages(blobs)
        for message in (*self.intake.proofs(), *haves, *self.completions.unacknowledged()):
            self._post(message)
        self._repeat_needs()

    def disconnected(self) -> None:
        """Kill the workers whose tasks made nested calls. The connection to the leader has ended,
        so messages about those calls may have been lost.
        """
        for worker in list(self.runner.workers):
            # A worker that has only sent `wire.Need` survives, as those requests are repeated.
            if worker.depends_on_leader:
                worker.end("dropped")

    # ---- receiving tasks ----

    def ask(self, slots: int) -> Steal:
        """Build a request for tasks to fill `slots` slots. A slot normally runs one task."""
        known_stages = RangeSet((stage, stage + 1) for stage in self.intake.declarations)
        # A granter reads only the first 64 ranges (`grants.KNOWN_RANGES_MAX`).
        return self.runner.slots.request(
            self.runner.party, self.epoch, slots, tuple(known_stages)[:64]
        )

    async def take(self, granter: PeerId, give: Give) -> int:
        """Queue the tasks of a grant, acknowledge it, and return the number of tasks in it.

        Raises RefusedError, BadSignature or CodecError if the grant is invalid. No task is queued
        in that case.
        """
        if self._verified and granter != self.leader:
            raise RefusedError("with --verify, only the job's leader may grant tasks")
        grant, task_ranges = await self.intake.accept(granter, give)
        # These may be tasks that we granted away, without an acknowledgement so far. Forget that
        # grant, or its timeout would queue them a second time.
        self.granter.forget(task_ranges)
        # A new leader may grant tasks that this peer already holds. They must not be queued twice.
        # `offered` yields the finished tasks of which this leader may not know yet.
        held_tasks = by_stage(self.completions.offered(), self._with_siblings(self._unfinished()))
        nothing = RangeSet()
        new_ranges = [
            TaskRange(granted_range.stage, *part)
            for granted_range in task_ranges
            for part in held_tasks.get(granted_range.stage, nothing).gaps(
                granted_range.lo, granted_range.hi
            )
        ]
        self.runner.push(new_ranges)
        # The grant has brought arguments for the duplicates too. Free those that no task needs.
        if new_ranges != task_ranges:
            self._release_segments(task_ranges)
        if granter != self.leader:
            # The leader doesn't know of this transfer, so send it the chain of signed grants.
            for proof in self.intake.proofs(latest=True):
                self._post(proof)
            # The other helper stops claiming these tasks when it gets the acknowledgement. Claim
            # them first, so that the leader never finds them unclaimed.
            self._claim()
        self._outgoing.post(granter, GrantTaken(self.job, grant.number))
        count = sum(task_range.size for task_range in task_ranges)
        # Record the transfer in this machine's part of the job's timeline.
        self._data.lane.mark(trace.STEAL, granter, count)
        self._forget_old_stages()
        return count

    def _forget_old_stages(self) -> None:
        """Free the old stages of which this peer has no tasks.

        The leader doesn't say when a stage has ended. We do this only after a grant, because a
        request for tasks lists the known stages, and its answer relies on that list.
        """
        old_stages = sorted(self.runner.store.stages)[: -limits.HELPER_STAGES_KEPT]
        # `accepting` counts the grants that are still being taken in, which may need an old stage.
        if old_stages and not self.intake.accepting:
            held_tasks = self.held()
            self.intake.remove([stage for stage in old_stages if stage not in held_tasks])

    # ---- reports from the runner ----

    def began(self) -> None:
        """Send an early heartbeat with the running tasks, unless the leader has asked for fewer."""
        if not self.is_crowded:
            self._claim()

    def result(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        """Queue the results of the tasks [lo, hi) for sending to the leader."""
        function = self.intake.functions[stage]
        segment = self._segment_name(stage, lo)
        # A retired workspace may lack the segment, if this peer freed it while it was the leader.
        # The new leader couldn't tell which arguments the result is for, so it is not sent.
        if segment or not self.runner.is_retired:
            self.completions.result(Result(stage, function, segment, lo, hi, body, elapsed_us))
        self._stop_collecting_if_due()

    def failure(self, stage: int, failure: wire.Failed, exception: bytes) -> None:
        """Queue a task's failure for sending to the leader. Long texts are shortened."""
        report = TaskFailure(
            stage,
            self.intake.functions[stage],
            failure.index,
            failure.kind,
            failure.type_name,
            failure.message[: limits.TEXT_MAX // _bytes_per_character(failure.message)],
            failure.traceback[-limits.TEXT_MAX // _bytes_per_character(failure.traceback) :],
            exception,
            failure.elapsed_us,
            self._segment_name(stage, failure.index),
            failure.cause,
        )
        if report.segment or not self.runner.is_retired:
            self.completions.failure(report)
        self._stop_collecting_if_due()

    def _segment_name(self, stage: int, index: int) -> bytes:
        """Return the id of the segment that holds a task's arguments.

        A segment is a block of pickled arguments. Return b"" if this peer doesn't have the segment.
        """
        # The runner's store has two views of a stage's segments. `segments` finds one by any of its
        # tasks, and `held` maps its first task to its bytes (`body`) and their hash (`blob`).
        held_stage = self.runner.store.stages[stage]
        segment = held_stage.segments.at(index)
        return (
            segment_name(segment.first, held_stage.held[segment.first].blob)
            if segment is not None
            else b""
        )

    def printed(self, message: wire.Print, data: bytes) -> None:
        """Queue a task's output for the leader. Output above the rate limit is dropped, and only
        its size is reported.
        """
        for piece in (*message.earlier, (message.stage, message.index, message.fd, data)):
            size = len(piece[-1])
            if self._print_bytes + size > limits.PRINT_BYTES_PER_S * limits.HEARTBEAT_S:
                self._print_dropped += size
            else:
                self._print_bytes += size
                self._prints.append(piece)
        if self._prints:
            self.completions.filled.unpark_all()  # Wake `_send_completions`, which sends them.

    def relay(self, worker: WorkerHandle, message: wire.Message, body: Payload) -> None:
        """Forward a worker's message about its nested calls to the leader."""
        # `task` is (stage, index), or None if the message starts no work. The relay names that
        # task's arguments, and its worker by `token`, which the leader's answers repeat.
        task = wire.calling_task(message)
        segment = self._segment_name(*task) if task and task[0] in self.runner.store.stages else b""
        relay = self._data.relay(worker.token, message, body, epoch=self.epoch, segment=segment)
        self._outgoing.post(self.leader, relay)

    def _send_checkpoint_request(self, request: TaskResume | TaskCheckpoint) -> None:
        """Send the leader a request about a task's checkpoint."""
        if isinstance(request, TaskCheckpoint):
            self._post(request)
        elif (function := self.intake.functions.get(request.stage)) is not None:
            # Name the function and the arguments with which the task runs here.
            runs = function + self._segment_name(request.stage, request.index)
            self._post(msgspec.structs.replace(request, runs=runs))

    def relay_closed(self, worker: WorkerHandle) -> None:
        """Notify the leader that a worker with nested calls has exited."""
        self._post(RelayClosed(self.job, worker.token))

    def give_back(self, task: Task) -> None:
        """Kill the worker of a task that can't continue here. The leader reassigns the task."""
        for worker in self.runner.workers:
            if worker.child.running() == task:
                worker.end("given back")

    def surrender(self) -> bool:
        """Return the waiting tasks that this machine will not run to the leader.

        Return True if there were any. A task whose worker was killed waits again only when that
        process has exited, so it never runs here and elsewhere at once.
        """
        task_ranges = self.runner.surrender()
        if task_ranges:
            self._claim(task_ranges)
        return bool(task_ranges)

    # ---- messages ----

    async def steal(self, thief: PeerId, steal: Steal) -> Message:
        """Answer another helper's request for work with a grant, or refer it to the leader."""
        handover = (
            await self.granter.give(thief, steal)
            if steal.epoch == self.epoch and not self._verified
            else None
        )
        # `handover` is (the message with the grant, its tasks). `fence` tells the thief our epoch,
        # from which it can see that the job has a new leader.
        return handover[0] if handover is not None else Nothing((self.leader,), fence=self.epoch)

    def handle(self, peer: PeerId, message: Message) -> None:
        """Handle a message about this job. Raises RefusedError if `peer` may not send it."""
        if isinstance(message, GrantTaken):
            if message.declined:
                self.granter.declined(peer, message.number)
            else:
                self._release_segments(self.granter.taken(peer, message.number))
                # Until the next heartbeat, the leader would refer peers to tasks that are gone.
                if self.is_crowded:
                    self._claim()
            return
        if peer != self.leader:
            raise RefusedError("only the job's leader may send this message")
        self.heard_s = trio.current_time()
        match message:
            case Accepted(number=number, session=session):
                self.completions.accepted(number, session)
            case Beat(interval_ms=interval_ms):
                self._interval_s = min(
                    max(interval_ms / 1e3, limits.HEARTBEAT_S), limits.JOB_FORGET_S
                )
            case Drop(ranges=ranges):
                # These tasks were cancelled, or have finished elsewhere.
                stages = self.runner.store.stages
                task_ranges = [
                    TaskRange(stage, lo, hi)
                    for stage, parts in ranges
                    if stage in stages
                    for lo, hi in parts
                    if lo < hi
                ]
                for task_range in task_ranges:
                    # `lets_load` spares a worker that is importing a repeatable task's modules.
                    self.runner.drop(*task_range, lets_load=True)
                self.granter.forget(task_ranges)
                self._release_segments(task_ranges)
            case TaskSaved():
                self.runner.checkpoints.answer(message)
            case Release():
                self._on_script_checkpoint(message)
            case Discard(blobs=blobs):
                # The script has released these blobs with `grid.discard`.
                self._data.delete(blobs)
                gone = set(blobs)
                self._stored_blobs = deque(
                    (each for each in self._stored_blobs if each[0] not in gone), STORED_BLOBS_MAX
                )
            case Relay():
                self._relays.take(peer, message)
            case RelayClosed(token=token, why=why):
                self._relays.forget(peer, token)
                self._end_worker(peer, token, why)
            case _:
                raise RefusedError(f"a helper does not accept {type(message).__name__} messages")

    def _on_script_checkpoint(self, message: Release) -> None:
        """Free the stages and blobs that the script's checkpoint has made obsolete.

        A checkpoint is a saved state from which the script can resume. The stages below
        `message.next_stage` are over, and `message.needed` has the blobs that the job still needs.
        """
        store = self.runner.store
        granted_stages = {task_range.stage for task_range in self.granter.held()}
        if self.intake.accepting:
            # A grant that is being accepted may need this data. The next checkpoint will free it.
            return
        self.intake.remove(
            [
                stage
                for stage in store.stages
                if stage < message.next_stage and stage not in granted_stages
            ]
        )
        if self.runner.is_retired or self._siblings:
            # Blobs are protected from deletion for the job as a whole, and this workspace can't
            # tell which of them the others need.
            return
        # Keep all blobs if this peer holds a stage that was created after the checkpoint. That
        # stage's tasks may have stored blobs that are missing from the leader's list of needed
        # blobs.
        if all(stage < message.next_stage for stage in store.stages):
            segment_blobs = (
                segment.blob for stage in store.stages.values() for segment in stage.held.values()
            )
            needed = Needed([*store.functions, *segment_blobs], message.needed)
            self._data.release(needed)
            self._stored_blobs = deque(
                (each for each in self._stored_blobs if each[0] in needed), STORED_BLOBS_MAX
            )

    def _relay(self, peer: PeerId, message: Relay, path: Path | None) -> None:
        """Deliver the leader's message about a nested call to the worker that made the call.

        `path` is the downloaded body, if that was too large for the message. A result is then
        passed to the worker as a link to that file. Any other body is sent through the socket.
        """
        to_worker = relayed(message, wire.to_child_decoder)
        self._has_actor_answers |= message.has_actors
        for worker in self.runner.workers:
            if worker.token == message.token:
                if path is not None and isinstance(to_worker, wire.Result):
                    link = self.runner.spool.link(str(path))
                    to_worker = msgspec.structs.replace(to_worker, path=link)
                    path = None
                worker.post(to_worker, path.read_bytes() if path else message.body)
                return

    def _end_worker(self, peer: PeerId, token: int, why: str) -> None:
        """Kill the worker that `token` identifies, because its nested calls can't be answered."""
        for worker in self.runner.workers:
            if worker.token == token and worker.has_nested_calls:
                worker.end(why or "dropped")

    # ---- sending ----

    async def run(self) -> None:
        """Send results, printed output and heartbeats to the leader, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_completions)
            nursery.start_soon(self._relays.run)
            while True:
                self._on_heartbeat()
                # Half a tick of tolerance keeps jitter from delaying a heartbeat by a whole tick.
                if (
                    trio.current_time() - self._claimed_s
                    > self._interval_s - limits.HEARTBEAT_S / 2
                ):
                    self._claim()
                await next_tick(limits.HEARTBEAT_S)

    def _on_heartbeat(self) -> None:
        """Take back expired grants, resend overdue results, and renew the allowance for output."""
        now_s = trio.current_time()
        self.granter.expire(now_s)
        # Resume the tasks that were waiting for disk space, if there is some again.
        self.runner.room.look()
        unacknowledged = self.completions.unacknowledged()
        if unacknowledged and now_s - self.completions.last_exchange_s > limits.RESEND_S:
            self.completions.last_exchange_s = now_s
            self._send_batches(unacknowledged[:RESENT_MAX])
        self._print_bytes = 0
        self._send_prints()

    def _claim(self, returned: Sequence[TaskRange] = ()) -> None:
        """Send a heartbeat that claims this peer's tasks, and free arguments that no task needs.

        `returned` are tasks that this peer hands back to the leader. The heartbeat also reports the
        machine's load, its newly downloaded blobs, and the tasks that have begun.
        """
        self._claimed_s = trio.current_time()
        own_tasks = self.held()
        self.intake.chains.keep(own_tasks)  # Drop the grants whose tasks are all gone.
        whole_stages = [TaskRange(stage, 0, limits.TASKS_MAX) for stage in self.runner.store.stages]
        self._release_unused_segments(own_tasks, whole_stages)
        claimed_ranges = tuple(
            (stage, tuple(ranges)) for stage, ranges in self._with_siblings(own_tasks).items()
        )
        new_blobs = self._data.fetched[: limits.HAVE_MAX]
        self._data.fetched = self._data.fetched[limits.HAVE_MAX :]
        runner = self.runner
        # The load is (this job's tasks that can run here at once, the slots that all jobs use).
        load = runner.width, runner.slots.busy
        running = [run for remote in (self, *self._siblings) for run in remote.runner.running()]
        self._post(
            Claims(
                self.job,
                self.epoch,
                claimed_ranges,
                *load,
                tuple(new_blobs),
                NO_ROOM if runner.room.is_short else "",
                returned=tuple(returned),
                running=tuple(running),
                lacks_room=runner.room.is_short,
            )
        )

    def _send_prints(self) -> None:
        """Send the tasks' printed output. Call this before sending their results, because the last
        result may end the job, and output that arrives after that would be lost.
        """
        if self._prints or self._print_dropped:
            self._post(Printed(self.job, tuple(self._prints), self._print_dropped))
        self._prints = []
        self._print_dropped = 0

    async def settled(self) -> None:
        """Wait until the leader has acknowledged every result from this peer."""
        while not self.completions.settled:
            await self.completions.taken.park()

    async def _send_completions(self) -> None:
        completions = self.completions
        while True:
            if not completions.ready:
                await completions.filled.park()
                if self._prints and not completions.ready:
                    self._send_prints()
                continue
            batch, ranges = await completions.next()
            self._release_segments(ranges)
            self._send_prints()
            self._send_batches([batch])
            if self.is_crowded:
                await trio.sleep(limits.COMPLETION_DELAY_S)
            await self._collect_results()

    def _send_batches(self, batches: Sequence[Completed]) -> None:
        """Post batches of results, unless they may hold failures that an outage has caused.

        Without a connection, a posted message waits for the dial. It would then leave ahead of
        anything that `reconnected` does. A new session drops the failures and resends the results.
        """
        if self.completions.has_failures and not self._is_connected(self.leader):
            self._renew_session()
            return
        for batch in batches:
            self._post(batch)

    async def _collect_results(self) -> None:
        """Pause between batches, so that more results share one message and one signature.

        The pause ends early if the queue is empty or the batch is full, so it doesn't delay the end
        of a stage. A script may wait for results before it makes more calls, so the pause is only a
        fraction of the queued work, unless the leader has many helpers (see `COLLECTING_SHARE`).
        """
        pause_s = self._interval_s
        if not self.is_crowded:
            queued_s = self.runner.remaining_s() / max(1, self.runner.slots.total)
            pause_s = min(QUEUED_S_MAX, queued_s)
        if self._may_collect():
            with trio.move_on_after(limits.COMPLETION_DELAY_S + COLLECTING_SHARE * pause_s):
                await self._collecting.park()

    def _stop_collecting_if_due(self) -> None:
        if self._collecting and not self._may_collect():
            self._collecting.unpark()

    def _may_collect(self) -> bool:
        # `slots.working` is 0 while this machine rests, so queued tasks then bring no results.
        has_work = self.runner.queue and self.runner.slots.working
        return bool(has_work) and not self.completions.is_full

    # ---- the tasks that this peer holds ----

    def held(self) -> StageTasks:
        """Return the tasks that this peer claims, including unacknowledged results, by stage."""
        return by_stage(self.completions.ranges(), self._unfinished())

    def _with_siblings(self, tasks_by_stage: StageTasks) -> StageTasks:
        """Add the tasks of the job's other workspaces to `tasks_by_stage`, and return it."""
        for sibling in self._siblings:
            for stage, tasks in sibling.held().items():
                tasks_by_stage.setdefault(stage, RangeSet()).update(tasks)
        return tasks_by_stage

    def _unfinished(self) -> StageTasks:
        return by_stage(self.granter.held(), self.runner.held())

    def _release_segments(self, ranges: list[TaskRange]) -> None:
        """Free the arguments of these tasks, except segments that an unfinished task also uses."""
        self._release_unused_segments(self._unfinished(), ranges)

    def _release_unused_segments(self, held: StageTasks, ranges: list[TaskRange]) -> None:
        """Free the segments in `ranges` that none of the `held` tasks uses."""
        store = self.runner.store
        nothing = RangeSet()
        for stage_number, lo, hi in ranges:
            held_tasks = held.get(stage_number, nothing)
            stage = store.stages.get(stage_number)
            for segment in stage.segments.overlapping(lo, hi) if stage is not None else ():
                if not held_tasks.touches(segment.first, segment.end):
                    store.forget(stage_number, segment.first, segment.end)


def _bytes_per_character(text: str) -> int:
    """Return an upper bound on the size in UTF-8 of each character of `text`."""
    return 1 if text.isascii() else 4
