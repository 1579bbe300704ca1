"""One replica of a job's log on this peer: the job's state, and the leadership while it leads.

`grid.replication.raft_loop` drives its consensus core. Rules:
- whether this member leads is asked of the clock at each act (`leads`), never of a timer. The clock
  counts suspend, so the lease of a laptop that wakes has run out, whatever woke first;
- events are applied in the log's order on every member. An event is applied again only after a
  restart or a snapshot;
- no event is ever skipped. A member stops before an entry that it can't read in full, and before
  the need of a feature that it lacks;
- a leadership begins (`took_over`) once all earlier events are known here and a majority has
  endorsed it. It ends (`stepped_down`) with the lease, even while the disk holds up the core.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec
import trio

from dht.core.identity import PeerId
from grid.platform.host import BOOT_CLOCK
from grid.protocol.branches import Branch, LeaderProof
from grid.protocol.codec import CodecError
from grid.protocol.errors import NotLeadingError, RefusedError
from grid.protocol.gossip.needs import NeedTable, in_words
from grid.protocol.job import JobId, JobSpec
from grid.replication import aside
from grid.replication.batch import PENDING_BYTES_MAX, Batch
from grid.replication.journal.journal import Journal
from grid.replication.raft import effects as fx
from grid.replication.raft.base import Role
from grid.replication.raft.limits import SNAPSHOT_BYTES_MAX
from grid.replication.raft.log import InvariantError
from grid.replication.raft.messages import Config, Entry, Kind, NodeId, Snapshot
from grid.replication.raft.raft import Raft
from grid.replication.raft_loop import CLOCK_SLACK_S, Post, RaftLoop
from grid.replication.state import events
from grid.replication.state.events import JobEvent
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import decode_state, encode_state

CALM_S: Final = 10.0
"""After a member was lost, or another one had to take over, events are not held back for so long:
one death is often followed by others."""
log = logging.getLogger(__name__)


def boot_time_s() -> float:
    """Return the time by a clock that counts suspend.

    Leases are checked with it: trio's clock stands still while a laptop sleeps, so a lease measured
    by it would outlive the sleep.
    """
    return time.clock_gettime(BOOT_CLOCK)


@dataclass(frozen=True)
class Founding:
    """What a new group begins with. state: the job's, b"" if there is none yet. payloads: entries
    that follow it.
    """

    config: Config
    state: bytes = b""
    payloads: tuple[bytes, ...] = ()


class Hooks(Protocol):
    """What a peer is told of its replicas, in the order in which it happened.

    None of these methods may wait or raise; none is called after `gone`.
    """

    def enlisted(self, replica: Replica) -> None:
        """A replica is here: founded here, asked for by another peer, or found on the disk."""

    def applied(self, replica: Replica, event: JobEvent) -> None:
        """An event is final. After a restart, those since the last snapshot are told again."""

    def restored(self, replica: Replica) -> None:
        """A snapshot has replaced the object `job_state`."""

    def compacting(self, replica: Replica) -> None:
        """A snapshot is about to replace events that were applied. This may block for the disk."""

    def took_over(self, replica: Replica, term: int) -> None:
        """The replica leads now: `leads()` is true and `proof` is set."""

    def stepped_down(self, replica: Replica, why: str) -> None:
        """The replica does not lead any more."""

    def changed(self, replica: Replica) -> None:
        """The voters or the proof of a leader changed, which the neighbours should hear."""

    def gone(self, replica: Replica) -> None:
        """The replica has ended; `replica.fate` says why."""


class Replica:
    """Made and run by `grid.replication.replicas`. Everything public may be read at any time."""

    def __init__(
        self,
        journal: Journal,
        spec: JobSpec,
        hooks: Hooks,
        post: Post,
        clock: Callable[[], float],
        rng: random.Random,
        *,
        collect: Callable[[Replica, int], object],
        settled: Callable[[Replica], object],
        found: Founding | None = None,
        enlister: PeerId | None = None,
        key: bytes = b"",
        needs: NeedTable | None = None,
    ) -> None:
        """collect: called once the first entry of a leadership is applied, and when members
        changed. It gets endorsements and calls `take_over`. settled: called when there is a state
        of the branch on the disk. found: given for a new group, which this member is to lead.
        enlister: the peer that asked for this replica. key: the job's. needs: this peer's table,
        to which the needs in the log are added.

        Raises InvariantError if the journal contradicts itself.
        """
        self.info = journal.info
        self.spec = spec
        self.key = key
        self.needs = needs or NeedTable()
        self.job_state = JobState()
        self.proof = LeaderProof()
        self.applied_index = 0
        self.fate = ""
        """Why it ended, in one word; "" while it runs."""
        self.progress = trio.lowlevel.ParkingLot()
        """Woken when events were applied, when the leadership or the members changed, and at the
        end."""
        self.upkeep = trio.lowlevel.ParkingLot()
        """Wake this to have the group's repair look at it without delay."""
        self.closed = trio.Event()
        self.recruit: PeerId | None = None
        """A peer that is to become a voter while this member leads, even if the group is full."""
        self._enlister = enlister
        self._hooks = hooks
        self._collect = collect
        self._settled = settled
        self._clock = clock
        self._batch = Batch()
        self._own_term = 0  # the term whose first entry is this leader's own, and applied
        self._ruling = 0  # the term that `took_over` told of
        self._stopping = trio.CancelScope()
        if found is None:
            self.raft, first = Raft.restart(self.node, journal.durable, rng, clock())
        else:
            self.raft, first = Raft.found(
                self.node,
                found.config,
                self.node,
                rng,
                clock(),
                found.state,
                payloads=found.payloads,
            )
        self.loop = RaftLoop(self.raft, first, journal, self._batch, post, clock)
        self._journal = journal

    def __repr__(self) -> str:
        return f"<{self.job.hex()[:8]} {self.raft!r}>"

    # ---- what it is
    # --------------------------------------------------------------------------------------------------

    @property
    def job(self) -> JobId:
        """The job whose log it keeps."""
        return JobId(self.info.job)

    @property
    def branch(self) -> Branch:
        """The branch of the job's history."""
        return self.info.branch

    @property
    def standing_branch(self) -> Branch:
        """The branch, as others are to judge it: whether it was confirmed meanwhile."""
        branch = self.info.branch
        if self.empty or self.job_state.provisional is not None:
            return branch
        return msgspec.structs.replace(branch, shown=len(branch.ancestors))

    @property
    def node(self) -> NodeId:
        """This member's name in its group."""
        return self.info.node

    @property
    def term(self) -> int:
        """The job's epoch in this branch."""
        return self.raft.term

    @property
    def leader(self) -> PeerId | None:
        """The peer that leads the term, if known."""
        return PeerId(self.raft.leader.peer) if self.raft.leader is not None else None

    @property
    def voters(self) -> tuple[PeerId, ...]:
        """The voters by the configuration in force."""
        return tuple(PeerId(node.peer) for node in self.raft.log.config.voters)

    @property
    def members(self) -> tuple[PeerId, ...]:
        """Voters and learners."""
        return tuple(PeerId(node.peer) for node in self.raft.log.config.members)

    @property
    def empty(self) -> bool:
        """Whether nothing of the group has reached it yet."""
        return self.raft.log.last_index == 0

    @property
    def stuck(self) -> bool:
        """Whether its disk takes nothing now."""
        return self._journal.stuck

    @property
    def final_end(self) -> tuple[int, int]:
        """Term and index of the last entry that is known here to be final."""
        return self.raft.log.term_at(self.raft.commit) or 0, self.raft.commit

    def leads(self) -> bool:
        """Return whether this member may act as the leader.

        It may if all earlier events are known here and a majority surely follows. Ask before each
        act.
        """
        raft = self.raft
        return (
            raft.role is Role.LEADER
            and self._own_term == raft.term
            and self._clock() < raft.quorum_until_s()
        )

    # ---- what a leader does
    # ------------------------------------------------------------------------------------------

    @property
    def pending_bytes(self) -> int:
        """Size of the events that are not committed."""
        return self._batch.pending_bytes

    def propose(self, proposed: Sequence[JobEvent], patient: bool = False) -> int:
        """Propose events and return the number of the last one, for `committed`.

        patient: nobody waits for them yet, so they may share an entry with later ones. Raises
        NotLeadingError, and ValueError if one is too large.
        """
        if not self.leads():
            raise NotLeadingError("this peer does not lead the job any more")
        due_s, now_s = self._batch.due_s(), self._clock()
        number = self._batch.add(proposed, now_s, patient)
        if self._batch.due_s() < due_s:
            self.loop.wake()
        return number

    async def room(self) -> None:
        """Return when few enough bytes are not committed, or this peer does not lead any more."""
        while self._batch.pending_bytes > PENDING_BYTES_MAX:
            await self.progress.park()

    async def committed(self, sequence: int, patient: bool = False) -> None:
        """Return when that event is committed and applied.

        patient: do not hurry it. Raises NotLeadingError if nobody knows whether it ever will be
        committed.
        """
        if not patient and self._batch.waits(sequence):
            self._batch.hurry(self._clock())
            self.loop.wake()
        while True:
            if self._batch.is_lost(sequence):
                raise NotLeadingError("this peer does not lead the job any more")
            if sequence <= self._batch.committed:
                return
            await self.progress.park()

    def resign(self, among: Sequence[PeerId] = ()) -> None:
        """Stop leading, if it does, so that the job's script starts anew in another epoch,
        elsewhere if there are other voters. among: those to choose from; by default all.
        """
        self.loop.push(fx.Resign(tuple(among)))

    def change(self, config: Config) -> None:
        """Ask for another configuration. The core refuses what is not safe now."""
        self.loop.push(fx.Change(config))

    def take_over(self, term: int, proof: LeaderProof) -> None:
        """Begin this leadership, or renew its proof."""
        if self.raft.term != term or not self.leads():
            return
        self.proof = proof
        if self._ruling == term:
            self._hooks.changed(self)
        else:
            self._ruling = term
            if term > 1 or self.branch.name:
                self._batch.be_quick(self._clock(), CALM_S)
            self._hooks.took_over(self, term)
        self.progress.unpark_all()
        self.loop.wake()

    # ---- what happens to it
    # ------------------------------------------------------------------------------------------

    def disconnected(self, peer: PeerId) -> None:
        """The connection to a peer broke.

        Other members may be next, so events are not held back now.
        """
        if peer in self.voters:
            self._batch.be_quick(self._clock(), CALM_S)
            self.loop.wake()
        leader = self.raft.leader
        if leader is not None and leader.peer == peer:
            self.loop.push(fx.Disconnected(leader))

    def stop(self, fate: str) -> None:
        """End now. Waiting events are dropped, and a write under way may be cut short."""
        if not self.fate:
            self.fate = fate
            self._stopping.cancel()

    async def run(self) -> None:
        """Run until `stop`, or until it can't go on; `fate` says why. Closes the journal."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_lease)
                with self._stopping:
                    await self.loop.run(self._take)
                nursery.cancel_scope.cancel()
        except* InvariantError as broken:
            log.exception(
                "job %s: its replica here broke a rule and is given up",
                self.job.hex()[:8],
                exc_info=broken,
            )
            self.fate = "broken"
        finally:
            self.closed.set()
            self._lose(self.fate or "this peer stops")
            with trio.CancelScope(shield=True):
                await self._journal.close()

    async def _take(self, effect: fx.Effect) -> None:
        match effect:
            case fx.Commit():
                await self._apply(effect.entries)
            case fx.ApplySnapshot():
                await self._restore(effect.snapshot)
            case fx.SnapshotWanted():
                self._snapshot()
            case fx.BecameLeader() | fx.LeaderKnown():
                self.progress.unpark_all()
            case fx.SteppedDown():
                self._lose(effect.why.value)
            case fx.Refused():
                log.debug("%r: refused: %s", self, effect.why.value)
            case _:
                pass

    # ---- the state machine
    # -------------------------------------------------------------------------------------------

    async def _apply(self, entries: tuple[Entry, ...]) -> None:
        """Apply final entries. Other tasks get their turn between two of them, when the state is
        whole.
        """
        for number, entry in enumerate(entries):
            if number:
                await trio.lowlevel.checkpoint()
            if entry.kind is Kind.DATA:
                for event in events_of(entry):
                    if isinstance(event, events.Needed):
                        await self._take_needs(event.needs)
                    self.job_state.apply(event)
                    self._hooks.applied(self, event)
            self.applied_index = entry.index
            self._batch.applied(entry.index)
            if (
                entry.kind is Kind.NOOP
                and entry.term == self.raft.term
                and self.raft.role is Role.LEADER
            ):
                self._own_term = entry.term
                self._collect(self, entry.term)
            elif entry.kind is Kind.CONFIG and self.leads():
                self._collect(self, self.raft.term)
        self.progress.unpark_all()

    async def _take_needs(self, needs: tuple[str, ...]) -> None:
        """Enter needs from the log in this peer's table, or stop for good if it lacks one.

        A leader logs a need only when all members have the feature, so a member lacks it only if
        an earlier release was installed on its machine since. The journal is kept.
        """
        # The table is full of other names, so the job is barred anyway.
        with suppress(RefusedError):
            self.needs.add(self.spec, needs)
        if missing := [name for name in needs if name not in self.needs.own]:
            log.warning(
                "job %s needs %s: update peergrid on this machine",
                self.job.hex()[:8],
                in_words(missing),
            )
            self.stop(aside.FAILED)
            await trio.sleep_forever()  # `stop` has cancelled this task.

    async def _restore(self, snapshot: Snapshot) -> None:
        try:
            job_state = decode_state(snapshot.data) if snapshot.data else JobState()
        except CodecError as error:
            raise InvariantError(
                f"{self!r}: a snapshot that no job's state made: {error}"
            ) from error
        await self._take_needs(job_state.needs)
        self.job_state, self.applied_index = job_state, snapshot.index
        self._hooks.restored(self)
        self._settled(self)
        self.progress.unpark_all()

    def _snapshot(self) -> None:
        data = encode_state(self.job_state)
        if len(data) > SNAPSHOT_BYTES_MAX // 2:
            log.warning(
                "job %s: its log can't be shortened, because its state takes %d MB",
                self.job.hex()[:8],
                len(data) >> 20,
            )
            return
        self._hooks.compacting(self)
        self.loop.push(fx.Compacted(self.applied_index, data))

    def knows(self, peer: PeerId) -> bool:
        """Return whether a peer is or was a member, as far back as the log goes, or asked for this
        replica.
        """
        configs = self.raft.log.configs_from(self.raft.log.snapshot.index)
        return peer == self._enlister or any(
            node.peer == peer for config in configs for node in config.members
        )

    def uncommitted(self) -> tuple[bytes, ...]:
        """Return the payloads in this member's log that are not applied, whether final or not.

        A new branch goes on with them, but has to be confirmed itself before it ends.
        """
        raft_log = self.raft.log
        if raft_log.last_index <= self.applied_index:
            return ()
        entries = raft_log.slice(self.applied_index + 1, raft_log.last_index)
        told = (events_of(entry) for entry in entries if entry.kind is Kind.DATA)
        kept = (
            [event for event in each if not isinstance(event, events.Confirmed | events.Ended)]
            for each in told
        )
        return tuple(events.encode(each) for each in kept if each)

    # ---- leadership
    # --------------------------------------------------------------------------------------------------

    async def _watch_lease(self) -> None:
        """Announce the end of a leadership that the core can't announce while it waits for the
        disk.
        """
        while True:
            if not self._ruling:
                await self.progress.park()
                continue
            left_s = self.raft.quorum_until_s() - self._clock()
            if left_s <= 0:
                self._lose("a majority was not heard in time")
                self.loop.push(fx.Tick())
                continue
            with trio.move_on_after(max(left_s, CLOCK_SLACK_S)):
                await self.progress.park()

    def _lose(self, why: str) -> None:
        """This member does not lead any more, if it did."""
        self._own_term = 0
        self.recruit = None
        self._batch.lose()
        if self._ruling:
            self._ruling = 0
            self._hooks.stepped_down(self, why)
        self.progress.unpark_all()


def events_of(entry: Entry) -> tuple[JobEvent, ...]:
    """Return an entry's events. Raises InvariantError: no leader proposes anything else."""
    try:
        return events.decode(entry.data)
    except CodecError as error:
        raise InvariantError(f"entry {entry.index} holds no events: {error}") from error
