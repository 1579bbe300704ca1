"""The peers that help with a job: they ask for tasks, say what they hold, and send what they have
finished.

Rules:
- a message counts only in the epoch that it names, and a signed one only with its sender's
  signature;
- results, failures, claims, prints and calls count only for tasks that their sender was granted
  (`grid.scheduler.tasks.granted`);
- a peer for which there is no work waits until it is told that there is some, or asks a peer that
  has much of it;
- a heartbeat lists all that a peer holds. It is told what of that is over, and what it has lost
  runs again (`grid.scheduler.tasks.claims`).
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from dht.core.identity import Identity, PeerId
from grid.ipc import wire
from grid.protocol import limits
from grid.protocol.errors import FencedError, RefusedError
from grid.protocol.messages import (
    Beat,
    Claims,
    Completed,
    Discard,
    Drop,
    GrantChain,
    GrantTaken,
    Have,
    Message,
    Nothing,
    Poke,
    Printed,
    Relay,
    RelayClosed,
    Steal,
)
from grid.protocol.ranges import Range, TaskRange
from grid.protocol.signed import (
    DECLARATION_DOMAIN,
    Signed,
    sign,
)
from grid.scheduler.helpers.completions import Completions
from grid.scheduler.helpers.placement import Placement
from grid.scheduler.helpers.reclaim import Reclaimer, Request
from grid.scheduler.helpers.referrals import Referrals
from grid.scheduler.scheduler import Scheduler
from grid.scheduler.tasks.speculation import Speculator
from grid.scheduler.verify.assignment import Assignment
from grid.storage import payload as payloads
from grid.storage.job_blobs import JobData, relayed
from grid.storage.nested_calls import Relays
from grid.storage.payload import Payload
from grid.worker.stealing.grants import Granter, declaration_of

if TYPE_CHECKING:
    from grid.scheduler.verify.verifier import Verifier
    from grid.transport.outgoing import OutgoingQueue

BEAT_MS = round(limits.HEARTBEAT_S * 1e3)
"""Between the heartbeats of a helper that was not told otherwise."""
log = logging.getLogger(__name__)


class Helpers:
    """The peers that help with one job, as its leader sees them."""

    def __init__(
        self,
        scheduler: Scheduler,
        data: JobData,
        identity: Identity,
        epoch: int,
        outgoing: OutgoingQueue,
        nursery: trio.Nursery,
        request: Request | None = None,
        may_lead: Callable[[], bool] = lambda: True,
    ) -> None:
        """may_lead: asked before each act, since a peer that was suspended may lead no more."""
        self.scheduler = scheduler
        self._may_lead = may_lead
        self.epoch = epoch
        self._speculator = scheduler.speculator = Speculator(
            scheduler.me, scheduler.ledger, scheduler.claims, scheduler.runner, self._slots_of
        )
        self.granter = Granter(scheduler.runner, data, identity, epoch, self._declaration)
        self.reasons: dict[PeerId, str] = {}
        """Why some peers can't run tasks of the job."""
        self.installing: dict[PeerId, None] = {}
        """The peers that install the job's packages."""
        self.on_blocked: Callable[[PeerId, str], None] = lambda peer, reason: None
        self.is_barred: Callable[[PeerId], bool] = lambda peer: False
        """Whether a peer is quarantined: it gets nothing, and nothing that it says counts."""
        self.lacks_feature: Callable[[PeerId], bool] = lambda peer: False
        """Returns True if a peer lacks a feature that the job needs. It may hold no tasks."""
        self.assignment: Assignment | None = None
        self._data = data
        self._identity = identity
        self._outgoing = outgoing
        self._nursery = nursery
        self._declarations: dict[int, Signed] = {}
        self._thieves: OrderedDict[PeerId, None] = OrderedDict()
        self._seeking: dict[PeerId, None] = {}  # had nothing to do when last heard
        self._placement = Placement(scheduler, data, self.poke)
        self.able = self._placement.asked
        self.granter.choose = self._placement.take
        scheduler.will_read = self._placement.declare
        self._known: dict[PeerId, tuple[int, int]] = {}  # slots, ms between heartbeats
        self._referrals = Referrals(self._surplus)
        self._reclaimer = (
            Reclaimer(scheduler, self.hints, epoch, outgoing, request)
            if request is not None
            else None
        )
        self._completions = Completions(
            scheduler, data, epoch, outgoing, nursery, self.reasons.__setitem__
        )
        self._relays = Relays(data, self._relay, self._close_child)
        scheduler.pending.append(self.granter.held)
        scheduler.retired_listeners.append(self._declarations.clear)
        scheduler.retired_listeners.append(lambda: scheduler.granted.forget(scheduler.is_dropped))

    def verify(self, verifier: Verifier, wait_s: float) -> None:
        """Have the job's results checked. Call it before any task is declared."""
        poke = Poke(self.scheduler.job)
        self.assignment = Assignment(
            self.scheduler, verifier, lambda peer: self._outgoing.post(peer, poke), wait_s
        )
        self.scheduler.verifier, self.is_barred = verifier, verifier.is_barred

    # ---- stealing ----

    def _declaration(self, stage: int) -> Signed:
        signed = self._declarations.get(stage)
        if signed is None:
            known = self.scheduler.ledger.stage(stage)
            declaration = declaration_of(
                self.scheduler.runner,
                self.scheduler.job,
                self.epoch,
                stage,
                known.name,
                known.function,
            )
            signed = self._declarations[stage] = sign(
                declaration, DECLARATION_DOMAIN, self._identity
            )
        return signed

    def is_set_up(self, peer: PeerId) -> bool:
        """Return True if a peer's heartbeats show that it has opened a workspace for the job."""
        return peer in self._known and peer not in self.reasons

    async def steal(self, thief: PeerId, steal: Steal) -> Message:
        """Answer a peer that asks for tasks. Raises FencedError."""
        self._check_epoch(steal.epoch)
        if not self._may_lead():
            return Nothing()
        if self.is_barred(thief):
            self.reasons[thief] = "it is quarantined for a wrong result"
            if thief not in self.able:  # else this job has caught it, and said so
                self.on_blocked(thief, self.reasons[thief])
            return Nothing()
        self._placement.heard(thief, steal)
        thieves = min(len(self._seeking) + (thief not in self._seeking), limits.WAITING_THIEVES_MAX)
        runner = self.scheduler.runner
        found = None
        if self.assignment is not None:
            found = await self.assignment.give(self.granter, thief, steal)
        # else its results would come too late
        elif self._completions.backlog_s * runner.slots.total <= runner.remaining_s():
            found = await self.granter.give(thief, steal, thieves=thieves)
        if found is None and self.assignment is None:
            copies = self._speculator.copies(
                thief, frozenset(steal.tags), steal.memory_bytes, steal.slots
            )
            found = await self.granter.give(thief, steal, copies) if copies else None
        if found is not None:
            give, works = found
            self.scheduler.granted.add(thief, works)
            self.scheduler.claims.grant(thief, works, trio.current_time())
            self._referrals.heard(thief)
            self._thieves.pop(thief, None)
            self._seeking.pop(thief, None)
            return give
        self._thieves[thief] = None
        while len(self._thieves) > limits.WAITING_THIEVES_MAX:
            self._thieves.popitem(last=False)
        if len(self._seeking) < limits.SEEKING_MAX:
            self._seeking[thief] = None
        pause_ms = 1000 * len(self._seeking) // limits.THIEVES_PER_S_MAX
        parked = thief in self._thieves
        return Nothing(
            self.hints(thief), parked=parked, state="running", fence=self.epoch, pause_ms=pause_ms
        )

    def hints(self, thief: PeerId) -> tuple[PeerId, ...]:
        """Return whom a peer may ask instead: those that hold more than they run."""
        if self.assignment is not None:
            return ()
        return self._referrals.choose(
            thief, trio.current_time(), lambda peer: not self._speculator.suspect(peer)
        )

    def _slots_of(self, peer: PeerId) -> int:
        return (
            self.scheduler.runner.slots.total
            if peer == self.scheduler.me
            else self._known.get(peer, (1, BEAT_MS))[0]
        )

    def _surplus(self, peer: PeerId) -> int:
        return self.scheduler.claims.total(peer) - self._slots_of(peer)

    def poke(self) -> None:
        """There are tasks: tell the peers that found none."""
        count = min(len(self._thieves), max(1, self.scheduler.runner.queue.total))
        for _ in range(count):
            thief, _ = self._thieves.popitem(last=False)
            self._outgoing.post(thief, Poke(self.scheduler.job))
        if self.scheduler.runner.queue.placed:
            for thief in list(filter(self._placement.locality.wants, self._thieves)):
                del self._thieves[thief]
                self._outgoing.post(thief, Poke(self.scheduler.job))

    def _check_epoch(self, epoch: int) -> None:
        if epoch != self.epoch:
            raise FencedError(f"epoch {epoch} is not this leader's {self.epoch}")

    # ---- messages ----

    def handle(self, peer: PeerId, message: Message) -> None:
        """Take a message about this job. Raises RefusedError, BadSignature, CodecError."""
        if self.is_barred(peer):
            raise RefusedError("the peer is quarantined")
        granted = self.scheduler.granted
        match message:
            case GrantChain(chain=chain):
                granted.show(peer, chain)
            case GrantTaken(number=number, declined=True):
                for stage, lo, hi in self.granter.declined(peer, number):
                    self.scheduler.claims.held(peer, stage).remove(lo, hi)
                    if self.assignment is not None:
                        self.assignment.put_back([TaskRange(stage, lo, hi)])
                self._referrals.heard(peer)
            case GrantTaken(number=number):
                works = self.granter.taken(peer, number)
                self.scheduler.claims.grant(peer, works, trio.current_time())
                self._referrals.heard(peer)
                self.scheduler.tallies[peer].stolen += sum(work.hi - work.lo for work in works)
            case Claims():
                self._claims(peer, message)
            case Completed(signed=signed):
                if not self._may_lead():
                    raise FencedError("this peer leads the job no more")
                self._completions.take(peer, signed)
            case Printed(lines=lines, dropped_bytes=dropped):
                lines = tuple(
                    line for line in lines if granted.allows(peer, line[0], line[1], line[1] + 1)
                )
                for stage, index, fd, data in lines:
                    self.scheduler.print_from(peer, stage, index, fd, data)
                if dropped > 0 and lines:
                    stage, index, _, _ = lines[-1]
                    text = f"({dropped} bytes of prints on peer {peer.hex()[:8]} were left out: too many a second)\n"
                    self.scheduler.print_from(peer, stage, index, 2, text.encode())
            case Have(blobs=blobs, sizes=sizes, tasks=tasks):
                for blob, size, task in zip(blobs[: limits.HAVE_MAX], sizes, tasks, strict=False):
                    self._data.counts.add(blob, task)
                    if granted.allows(peer, *task, task[1] + 1):
                        self.scheduler.recorder.stored(peer, task, blob, size)
                self._holds(peer, blobs[: limits.HAVE_MAX])
            case Relay() if peer not in granted or self.lacks_feature(peer):
                self._close_child(peer, message.token, "given back")
            case Relay():
                self._relays.take(peer, message)
            case RelayClosed(token=token):
                self._relays.forget(peer, token)
                self.scheduler.close_child((peer, token))
            case _:
                raise RefusedError(f"a leader takes no {type(message).__name__}")

    def _claims(self, peer: PeerId, message: Claims) -> None:
        self._check_epoch(message.epoch)
        if self.lacks_feature(peer):
            self.take_back(peer, message.held)
            return
        if message.installing:
            self.installing[peer] = None
            return
        self.installing.pop(peer, None)
        held, unproven = self.scheduler.granted.sift(peer, message.held)
        self.scheduler.claims.claim(peer, dict(held), trio.current_time())
        _, before_ms = self._known.get(peer, (1, BEAT_MS))
        interval_ms = round(self.scheduler.claims.pace() * 1e3)
        self._known[peer] = (message.slots, interval_ms)
        self._referrals.heard(peer)
        if self._surplus(peer) >= 0:
            self._seeking.pop(peer, None)
        if interval_ms != before_ms:
            self._outgoing.post(peer, Beat(self.scheduler.job, interval_ms))
        if message.blocked:
            self._placement.asked.pop(peer, None)
            if peer not in self.reasons:
                self.on_blocked(peer, message.blocked[: limits.TEXT_MAX])
            self.reasons[peer] = message.blocked[: limits.TEXT_MAX]
        else:
            self.reasons.pop(peer, None)
        self._holds(peer, message.have[: limits.HAVE_MAX])
        if over := (*self._over(message), *unproven):
            self._outgoing.post(peer, Drop(self.scheduler.job, self.epoch, over))

    def take_back(self, peer: PeerId, held: Iterable[tuple[int, Iterable[Range]]]) -> None:
        """Have a peer drop these tasks, and run all its tasks elsewhere. Its results so far
        count.
        """
        if ranges := tuple((stage, tuple(parts)) for stage, parts in held):
            self._outgoing.post(peer, Drop(self.scheduler.job, self.epoch, ranges))
        self.lost(peer)

    def _over(self, message: Claims) -> Iterator[tuple[int, tuple[Range, ...]]]:
        """Yield what a peer holds though it is cancelled or done, perhaps by somebody else."""
        for stage, ranges in dict(message.held).items():  # as `sift` has checked them
            if self.scheduler.is_dropped(stage):
                yield stage, ranges
            with suppress(RefusedError):  # a replay has not come to that stage yet
                settled = self.scheduler.ledger.stage(stage).settled
                if parts := tuple(part for held in ranges for part in settled.intersect(*held)):
                    yield stage, parts

    def _speculate(self, now_s: float) -> None:
        """Run late tasks a second time: here if slots are idle, and at peers that ask."""
        if self._speculator.sweep(now_s, self._completions.sweep()):
            self._copy_here()
            self.poke()

    def _copy_here(self) -> None:
        """Slots may have become free: run what is late elsewhere."""
        runner, slots = self.scheduler.runner, self.scheduler.runner.slots
        if (
            self._speculator.late
            and runner.has_no_backlog
            and slots.free > 0
            and not slots.draining
        ):
            for work in self._speculator.copies(
                self.scheduler.me, slots.tags, slots.memory_bytes, slots.free
            ):
                self.scheduler.run_again(work)

    def _holds(self, peer: PeerId, blobs: Sequence[bytes]) -> None:
        """A peer has these blobs. The script may have discarded some since it fetched them."""
        for blob in blobs:
            self._placement.holds(peer, blob)
        self.discard({blob: () for blob in blobs if blob in self._data.counts.freed})

    def holders(self, blob: bytes) -> list[PeerId]:
        """Return the peers that said that they have the blob."""
        return self._placement.holders(blob)

    def discard(self, blobs: Mapping[bytes, Sequence[PeerId]]) -> None:
        """Have blobs deleted by the peers named with each, and by all others that have them."""
        by_peer: dict[PeerId, list[bytes]] = {}
        for blob, peers in blobs.items():
            for peer in dict.fromkeys([*peers, *self._placement.discard(blob)]):
                by_peer.setdefault(peer, []).append(blob)
        by_peer.pop(self.scheduler.me, None)
        for peer, names in by_peer.items():
            self._outgoing.post(peer, Discard(self.scheduler.job, tuple(names)))

    # ---- children of tasks ----

    def _relay(self, peer: PeerId, message: Relay, path: Path | None) -> None:
        frame = relayed(message, wire.from_child_decoder)
        if isinstance(frame, wire.Stage) and not self._may_call(
            peer, frame.parent_stage, frame.parent_index
        ):
            self._close_child(peer, message.token, "given back")
            return
        body = (
            message.body
            if path is None
            else payloads.whole_file(self.scheduler.spool.link(str(path)))
        )
        token = message.token

        def post(answer: wire.ToChild, data: Payload) -> None:
            self._outgoing.post(peer, self._data.relay(token, answer, data))

        try:
            self.scheduler.relay_from((peer, token), post, frame, body)
        except RefusedError as error:
            payloads.release(body)
            self._close_child(peer, token, str(error))

    def _may_call(self, peer: PeerId, stage: int, task: int) -> bool:
        granted, verifier = (
            self.scheduler.granted.allows(peer, stage, task, task + 1),
            self.scheduler.verifier,
        )
        if granted and verifier is not None:
            verifier.nesting.add(stage)
            return verifier.is_own(peer)
        return granted

    def _close_child(self, peer: PeerId, token: int, why: str) -> None:
        """Forget a task's stages, and have the task ended."""
        self._relays.forget(peer, token)
        self.scheduler.close_child((peer, token))
        self._outgoing.post(peer, RelayClosed(self.scheduler.job, token, why))

    # ---- housekeeping ----

    def lost(self, peer: PeerId) -> None:
        """The connection to a peer has ended: it claims nothing until it is heard again."""
        self.scheduler.claims.lose(peer)
        self.granter.lost(peer)
        self._referrals.heard(peer)
        self._thieves.pop(peer, None)
        self._seeking.pop(peer, None)
        self._known.pop(peer, None)
        self._placement.lose(peer)
        self.installing.pop(peer, None)
        for token in sorted({*self.scheduler.close_children(peer), *self._relays.lose(peer)}):
            # The peer may not have noticed that the connection broke: its task would wait for ever.
            self._outgoing.post(peer, RelayClosed(self.scheduler.job, token, "dropped"))

    async def run(self) -> None:
        """Watch over claims, and keep this machine's slots busy, until cancelled."""
        self._nursery.start_soon(self._completions.run)
        self._nursery.start_soon(self._relays.run)
        self._nursery.start_soon(self._placement.run)
        on_free = self.scheduler.runner.slots.on_free
        looks = [self._copy_here]
        if self._reclaimer is not None:
            looks.append(self._reclaimer.look)
            self._nursery.start_soon(self._reclaimer.run)
        on_free.extend(looks)
        try:
            await self._sweep()
        finally:
            for look in looks:
                on_free.remove(look)

    async def _sweep(self) -> None:
        while True:
            await trio.sleep(limits.HEARTBEAT_S)
            now_s = trio.current_time()
            self.granter.expire(now_s)
            self.scheduler.sweep(now_s)
            self._placement.sweep()
            for stage in self.scheduler.ledger.live:
                self.scheduler.granted.trim(stage.index, stage.settled)
            self._speculate(now_s)
            if self.assignment is not None:
                self.assignment.sweep(now_s, bool(self.installing))
            if self.scheduler.runner.queue and self._thieves:
                self.poke()
