"""The scheduler of a job that another peer leads, as a `TaskRunner` here sees it: ranges come in
grants, results go in messages.

- Completions are kept until the leader acknowledges them. They are sent again when its connection
  returns, or when it was silent for RESEND_S.
- A heartbeat claims all that is held here: queued, running, finished and not acknowledged, on its
  way to another helper.
- A worker whose task has made calls of its own ends when the leader's connection does, since its
  frames may be lost.
- When another peer leads (`follow`), what is queued and running goes on, and what is finished is
  offered to it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import Identity, PeerId
from grid.ipc import wire
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.gossip.needs import in_words
from grid.protocol.job import JobId
from grid.protocol.messages import (
    Accepted,
    Beat,
    Claims,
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
)
from grid.protocol.ranges import RangeSet, TaskRange
from grid.protocol.signed import TaskFailure, segment_name
from grid.storage.job_blobs import JobData, Task, relayed
from grid.storage.needed import Needed
from grid.storage.nested_calls import Relays
from grid.storage.payload import Payload
from grid.worker.runner import TaskRunner
from grid.worker.stealing.completions import CompletionQueue
from grid.worker.stealing.grants import Granter
from grid.worker.stealing.intake import GrantIntake
from grid.worker.worker_handle import WorkerHandle

if TYPE_CHECKING:
    from grid.transport.outgoing import OutgoingQueue

RESENT_MAX: Final = 4
"""Batches sent again at once when the leader is silent, oldest first."""
BLOBS_TOLD_MAX: Final = 4_096
"""Blobs that tasks stored here of which a new leader is told: the latest."""


class RemoteScheduler:
    """One job's `SchedulerLink` on a peer that does not lead it."""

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
    ) -> None:
        self._verified = verified  # then the leader alone says who runs what
        self.job = job
        self.epoch = epoch
        self.branch = branch
        self.leader = leader
        self.heard_s = trio.current_time()
        """When the leader was last heard."""
        self.completions = CompletionQueue(job, epoch, data, identity, verified)
        self.predates_needs: Callable[[PeerId], bool] = lambda peer: False
        """Returns True if a peer would drop a task's `wire.Need` without an answer."""
        self._data = data
        data.stored = self._stored
        self._identity = identity
        self._me = me
        self._outgoing = outgoing
        self._told: deque[tuple[bytes, int, Task]] = deque(maxlen=BLOBS_TOLD_MAX)
        self._prints: list[tuple[int, int, int, bytes]] = []
        self._print_bytes = 0
        self._print_dropped = 0
        self._interval_s = limits.HEARTBEAT_S
        self._claimed_s = -math.inf
        self._relays = Relays(data, self._relay, self._end_child)

    def attach(self, runner: TaskRunner) -> None:
        """Say whose scheduler this is, before anything else is done with it."""
        self.runner = runner
        self.intake = intake = GrantIntake(
            self.job, self._me, runner, self._data, self.leader, self.epoch, self.held
        )
        declared = intake.declarations.__contains__
        self.granter = Granter(
            runner, self._data, self._identity, self.epoch, intake.declaration, declared
        )
        self.granter.chain = intake.chains.behind

    def _post(self, message: Message) -> None:
        self._outgoing.post(self.leader, message)

    # ---- leaders ----

    def follow(self, leader: PeerId, branch: bytes, epoch: int) -> None:
        """Another peer leads, or the same one anew: go over to it without stopping."""
        if (leader, branch, epoch) == (self.leader, self.branch, self.epoch):
            return
        self.disconnected()
        self._interval_s = limits.HEARTBEAT_S
        self.leader, self.branch, self.epoch = leader, branch, epoch
        self.granter.epoch = epoch
        self.intake.follow(leader, epoch)
        self.heard_s = trio.current_time()
        for message in (*self.intake.proofs(), *self.stored()):  # before what may name them
            self._post(message)
        self._claim()
        self.completions.renew(epoch)
        self.runner.slots.fill()

    def stored(self) -> list[Have]:
        """Return what tells a new leader of the blobs that tasks stored here."""
        told = list(self._told)
        return [
            self._have(*told[at : at + limits.HAVE_MAX])
            for at in range(0, len(told), limits.HAVE_MAX)
        ]

    def _stored(self, task: Task, blob: bytes, size: int) -> None:
        self._told.append((blob, size, task))
        self._post(self._have(self._told[-1]))

    def _have(self, *stored: tuple[bytes, int, Task]) -> Have:
        blobs, sizes, tasks = zip(*stored, strict=True)
        return Have(self.job, blobs, (), sizes, tasks)

    def reconnected(self) -> None:
        """The leader is connected again: repeat everything that it has not acknowledged."""
        for message in (*self.intake.proofs(), *self.completions.unacknowledged()):
            self._post(message)

    def disconnected(self) -> None:
        """The leader's connection has ended."""
        for worker in list(self.runner.workers):
            if worker.has_nested_calls:
                worker.end("dropped")

    # ---- ranges that come in ----

    def ask(self, slots: int) -> Steal:
        """Return the request for work for so many slots."""
        known = RangeSet((stage, stage + 1) for stage in self.intake.declarations)
        own = self.runner.slots
        return Steal(
            self.job,
            self.epoch,
            slots,
            tuple(sorted(own.tags)),
            tuple(known)[:64],
            memory_bytes=own.memory_bytes,
        )

    async def take(self, granter: PeerId, give: Give) -> int:
        """Queue what a grant brings and return its number of tasks.

        Raises RefusedError, BadSignature, CodecError: then nothing was taken.
        """
        if self._verified and granter != self.leader:
            raise RefusedError("only its leader grants tasks of a job with --verify")
        grant, works = await self.intake.accept(granter, give)
        self.granter.forget(works)
        mine = self.runner.held()  # a new leader grants what it doesn't know yet to be here
        for stage, lo, hi in (*self.granter.held(), *self.completions.offered()):
            mine.setdefault(stage, RangeSet()).add(lo, hi)
        nothing = RangeSet()
        fresh = [
            TaskRange(each.stage, *part)
            for each in works
            for part in mine.get(each.stage, nothing).gaps(each.lo, each.hi)
        ]
        self.runner.push(fresh)
        if fresh != works:
            self._release_segments(works)
        if granter != self.leader:
            for proof in self.intake.proofs(latest=True):
                self._post(proof)
            self._claim()  # before the other peer stops claiming it
        self._outgoing.post(granter, GrantTaken(self.job, grant.number))
        return sum(work.size for work in works)

    # ---- what the runner tells ----

    def result(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        """See `SchedulerLink.result`."""
        self.completions.result(
            stage, self.intake.functions[stage], self._segment(stage, lo), lo, hi, body, elapsed_us
        )

    def failure(self, stage: int, failure: wire.Failed, exception: bytes) -> None:
        """See `SchedulerLink.failure`."""
        told = TaskFailure(
            stage,
            self.intake.functions[stage],
            failure.index,
            failure.kind,
            failure.type_name,
            failure.message[: limits.TEXT_MAX // _wide(failure.message)],
            failure.traceback[-limits.TEXT_MAX // _wide(failure.traceback) :],
            exception if len(exception) <= limits.EXCEPTION_BYTES_MAX else b"",
            failure.elapsed_us,
            self._segment(stage, failure.index),
        )
        self.completions.failure(told)

    def _segment(self, stage: int, index: int) -> bytes:
        """Return what names the segment of a task's arguments."""
        known = self.runner.store.stages[stage]
        segment = known.segments.at(index)
        return (
            segment_name(segment.first, known.held[segment.first].blob)
            if segment is not None
            else b""
        )

    def printed(self, message: wire.Print, data: bytes) -> None:
        """See `SchedulerLink.printed`."""
        if self._print_bytes + len(data) > limits.PRINT_BYTES_PER_S * limits.HEARTBEAT_S:
            self._print_dropped += len(data)
            return
        self._print_bytes += len(data)
        self._prints.append((message.stage, message.index, message.fd, data))
        self.completions.filled.unpark_all()

    def relay(self, worker: WorkerHandle, message: wire.Message, body: Payload) -> None:
        """See `SchedulerLink.relay`."""
        if isinstance(message, wire.Need) and self.predates_needs(self.leader):
            error = f"the machine that leads the job lacks {in_words([message.feature])}: update peergrid there"
            worker.post(wire.Reply(message.id, error))
            return
        self._outgoing.post(self.leader, self._data.relay(worker.token, message, body))

    def relay_closed(self, worker: WorkerHandle) -> None:
        """See `SchedulerLink.relay_closed`."""
        self._post(RelayClosed(self.job, worker.token))

    def give_back(self, task: Task) -> None:
        """A task can't go on here now: leave it to the leader."""
        for worker in self.runner.workers:
            if worker.child.running() == task:
                worker.end("given back")

    # ---- messages ----

    async def steal(self, thief: PeerId, steal: Steal) -> Message:
        """Answer another helper that asks here for work."""
        found = (
            await self.granter.give(thief, steal)
            if steal.epoch == self.epoch and not self._verified
            else None
        )
        return found[0] if found is not None else Nothing((self.leader,), fence=self.epoch)

    def handle(self, peer: PeerId, message: Message) -> None:
        """Handle a message about this job. Raises RefusedError."""
        if isinstance(message, GrantTaken):
            if message.declined:
                self.granter.declined(peer, message.number)
            else:
                self._release_segments(self.granter.taken(peer, message.number))
            return
        if peer != self.leader:
            raise RefusedError("only the job's leader may say that")
        self.heard_s = trio.current_time()
        match message:
            case Accepted(number=number, session=session):
                self.completions.accepted(number, session)
            case Beat(interval_ms=interval_ms):
                self._interval_s = min(
                    max(interval_ms / 1e3, limits.HEARTBEAT_S), limits.JOB_FORGET_S
                )
            case Drop(ranges=ranges):
                stages = self.runner.store.stages
                works = [
                    TaskRange(stage, lo, hi)
                    for stage, parts in ranges
                    if stage in stages
                    for lo, hi in parts
                    if lo < hi
                ]
                for work in works:
                    self.runner.drop(*work)
                self.granter.forget(works)
                self._release_segments(works)
            case Release():
                self._checkpointed(message)
            case Discard(blobs=blobs):
                self._data.delete(blobs)
                gone = set(blobs)
                self._told = deque(
                    (each for each in self._told if each[0] not in gone), BLOBS_TOLD_MAX
                )
            case Relay():
                self._relays.take(peer, message)
            case RelayClosed(token=token, why=why):
                self._relays.forget(peer, token)
                self._end_child(peer, token, why)
            case _:
                raise RefusedError(f"a helper takes no {type(message).__name__}")

    def _checkpointed(self, message: Release) -> None:
        """Forget the stages before a checkpoint, and delete the blobs that the job needs no
        more.
        """
        store, granted = self.runner.store, {work.stage for work in self.granter.held()}
        if self.intake.accepting:
            return  # the next checkpoint makes up for it
        for stage in self.runner.remove(
            [stage for stage in store.stages if stage < message.next_stage and stage not in granted]
        ):
            self.intake.declarations.pop(stage, None)
            self.intake.functions.pop(stage, None)
        # else later tasks may have stored something
        if all(stage < message.next_stage for stage in store.stages):
            segments = (
                held.blob for stage in store.stages.values() for held in stage.held.values()
            )
            needed = Needed([*store.functions, *segments], message.needed)
            self._data.release(needed)
            self._told = deque((told for told in self._told if told[0] in needed), BLOBS_TOLD_MAX)

    def _relay(self, peer: PeerId, message: Relay, path: Path | None) -> None:
        frame = relayed(message, wire.to_child_decoder)
        for worker in self.runner.workers:
            if worker.token == message.token:
                if path is not None and isinstance(frame, wire.Result):
                    frame = wire.Result(
                        frame.stage,
                        frame.lo,
                        frame.hi,
                        self.runner.spool.link(str(path)),
                        frame.skip,
                    )
                worker.post(frame, message.body)
                return

    def _end_child(self, peer: PeerId, token: int, why: str) -> None:
        for worker in self.runner.workers:
            if worker.token == token and worker.has_nested_calls:
                worker.end(why or "dropped")

    # ---- sending ----

    async def run(self) -> None:
        """Send completions, prints and claims until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_completions)
            nursery.start_soon(self._relays.run)
            while True:
                self._on_heartbeat()
                if (
                    trio.current_time() - self._claimed_s
                    > self._interval_s - limits.HEARTBEAT_S / 2
                ):
                    self._claim()
                await trio.sleep(limits.HEARTBEAT_S)

    def _on_heartbeat(self) -> None:
        """Each heartbeat: repeat what was not answered, or take it back."""
        now_s = trio.current_time()
        self.granter.expire(now_s)
        unacknowledged = self.completions.unacknowledged()
        if unacknowledged and now_s - self.completions.word_s > limits.RESEND_S:
            self.completions.word_s = now_s
            for message in unacknowledged[:RESENT_MAX]:
                self._post(message)
        self._print_bytes = 0
        self._send_prints()

    def _claim(self) -> None:
        """Tell the leader what is held here, and release segments that nothing needs."""
        self._claimed_s = trio.current_time()
        table = self.held()
        self.intake.chains.keep(table)
        self._release(table, list(self.runner.store.stages), 0, limits.TASKS_MAX)
        held = tuple((stage, tuple(ranges)) for stage, ranges in table.items())
        have, self._data.fetched = (
            self._data.fetched[: limits.HAVE_MAX],
            self._data.fetched[limits.HAVE_MAX :],
        )
        slots = self.runner.slots
        self._post(Claims(self.job, self.epoch, held, slots.total, slots.busy, tuple(have)))

    def _send_prints(self) -> None:
        """Send what tasks wrote, before their completions: the job may end with those."""
        if self._prints or self._print_dropped:
            self._post(Printed(self.job, tuple(self._prints), self._print_dropped))
        self._prints, self._print_dropped = [], 0

    async def settled(self) -> None:
        """Return once the leader has acknowledged all that was finished here."""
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
            self._post(batch)
            await trio.sleep(limits.COMPLETION_DELAY_S)

    # ---- what is held ----

    def held(self) -> dict[int, RangeSet]:
        """Return every range that is this peer's until the leader has acknowledged it, by stage."""
        table = self._unfinished()
        for stage, lo, hi in self.completions.ranges():
            table.setdefault(stage, RangeSet()).add(lo, hi)
        return table

    def _unfinished(self) -> dict[int, RangeSet]:
        table = self.runner.held()
        for work in self.granter.held():
            table.setdefault(work.stage, RangeSet()).add(work.lo, work.hi)
        return table

    def _release_segments(self, ranges: list[TaskRange]) -> None:
        """Release those segments of these ranges that no task here needs any more."""
        held = self._unfinished()
        for work in ranges:
            self._release(held, [work.stage], work.lo, work.hi)

    def _release(self, held: dict[int, RangeSet], stages: list[int], lo: int, hi: int) -> None:
        store, nothing = self.runner.store, RangeSet()
        for index in stages:
            mine = held.get(index, nothing)
            for segment in (
                store.stages[index].segments.overlapping(lo, hi) if index in store.stages else ()
            ):
                if not mine.touches(segment.first, segment.end):
                    store.forget(index, segment.first, segment.end)


def _wide(text: str) -> int:
    """Return how many bytes a character of a text takes at most."""
    return 1 if text.isascii() else 4
