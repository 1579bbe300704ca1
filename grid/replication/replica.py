"""One replica of a job's log: this peer's copy of the log, and the job's state built from it.

A job's log is a sequence of events, such as "these tasks are done". Several peers hold a replica
and agree on the log with Raft. The replicas are the members of one Raft group. One replica is the
Raft leader. Its peer leads the job and proposes new events. `supervision.py` creates and runs
replicas in the peer, and `Hooks` reports to the rest of it what happens to them.

- Every member applies the events in log order. An event is applied a second time only after a
  restart, or after a snapshot has replaced the state.
- No event is ever skipped. A replica stops at an entry that it cannot decode, or that requires a
  later release.
- An elected leader must apply all earlier events before it starts to act (`Hooks.took_over`). A
  majority of the voters must also have signed a statement that it is the leader.
- A leader may act only during its lease. The lease ends an election timeout after a majority last
  answered. When a laptop wakes from sleep, any trio task may run before the timer that ends the
  lease. `has_lease` therefore reads a clock on every call, one that keeps running during sleep.

A member becomes the acting leader in three steps, which `_lose` undoes:

1. It wins Raft's election, and appends the no-op that begins its term.
2. `_apply` reaches that no-op, sets `_leading_term`, and has the voters' signatures collected.
3. `take_over` gets the signatures, sets `_active_term`, and calls `Hooks.took_over`.

Unlike in plain Raft, a job survives the loss of its majority. The survivors found a new group, a
*branch*, from a copy of the log. The missing members may be running the job too, so the branch is
*provisional*, and shows no output, until it logs `Confirmed`. `standing_branch`, `final_end` and
`position` describe this replica to the code that chooses among rival branches. The job's original
group has the branch name b"".
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec
import trio

from dht.core.callbacks import Clock
from dht.core.identity import PeerId, peer_id, short_id
from grid.ipc.phrases import format_size
from grid.platform.host import BOOT_CLOCK
from grid.protocol import queueing
from grid.protocol.branches import Branch, LeaderProof, Position
from grid.protocol.codec import CodecError
from grid.protocol.errors import NotLeadingError
from grid.protocol.job import JobId, JobSpec
from grid.protocol.job_needs import NeedTable, release_in, suffices
from grid.replication.batch import PENDING_BYTES_MAX, Batch
from grid.replication.dormant import Dormant
from grid.replication.journal.journal import Journal
from grid.replication.raft import effects as fx
from grid.replication.raft.base import Role
from grid.replication.raft.limits import ELECTION_S, GRACE_S_MIN, SNAPSHOT_BYTES_MAX
from grid.replication.raft.log import InvariantError
from grid.replication.raft.messages import Config, Entry, Kind, NodeId, Snapshot
from grid.replication.raft.raft import Raft
from grid.replication.raft_loop import CLOCK_SLACK_S, Post, RaftLoop
from grid.replication.state import events
from grid.replication.state.events import JobEvent
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import decode_state, encode_state
from grid.replication.stop_reason import StopReason

NO_DELAY_S: Final = 10.0
"""After a member was lost or a new leader took over, events are replicated without the usual
batching delay for this long. One failure is often followed by others.
"""
FUTILE_TAKEOVERS: Final = 3
"""This many takeovers in a row without progress suggest that the takeover itself, such as the
replay, silences each new leader. Every further one doubles the election timeout until it suffices.
"""
TURN_ENTRIES: Final = 64
"""A replica lets other trio tasks run after applying this many entries. Each such turn delays a
call that is under way, so one long delay is better than a short one for each of many calls.
"""
log = logging.getLogger(__name__)


def boot_time_s() -> float:
    """Return the time of a monotonic clock that keeps running while the machine is suspended.

    Leases are measured with this clock. Trio's clock stops while a laptop sleeps, so a leader that
    used it would wake up believing that its lease was still valid.
    """
    return time.clock_gettime(BOOT_CLOCK)


@dataclass(frozen=True)
class Founding:
    """The initial content of a new group's log."""

    config: Config
    state: bytes = b""
    """The encoded state of the job, or b"" for a new job."""
    payloads: tuple[bytes, ...] = ()
    """The log entries that follow `state`."""


class Hooks(Protocol):
    """The callbacks through which the rest of this peer observes its replicas.

    The callbacks are made in the order in which things happen. A callback must not await or raise.
    No callback is made for a replica after `gone`.
    """

    def opened(self, replica: Replica) -> None:
        """Handle a new replica, which was founded here, requested by a peer or loaded from disk."""

    def applied(self, replica: Replica, event: JobEvent) -> None:
        """Handle a committed event.

        After a restart, this is called again for the events since the last snapshot.
        """

    def restored(self, replica: Replica) -> None:
        """Handle the replacement of `replica.job_state` by a new object from a snapshot."""

    def compacting(self, replica: Replica) -> None:
        """Prepare for a snapshot that discards the applied events. This runs in a disk thread."""

    def took_over(self, replica: Replica, term: int) -> None:
        """Start to lead the job. By now `replica` has its lease and its `proof`."""

    def stepped_down(self, replica: Replica, why: str) -> None:
        """Stop leading the job."""

    def changed(self, replica: Replica) -> None:
        """Handle a change of the voters or of `replica.proof` while this replica leads.

        The change should be announced to other peers.
        """

    def closing(self, replica: Replica) -> None:
        """Handle a replica that is becoming dormant (see `dormant.py`). `slept` follows."""

    def slept(self, record: Dormant) -> None:
        """Handle a replica that is closed until it is needed. `opened` reports its waking."""

    def unreadable(self, job: JobId) -> None:
        """Handle a dormant replica that could not be woken."""

    def gone(self, replica: Replica) -> None:
        """Handle the end of the replica. `replica.stop_reason` gives the reason."""


class Replica:
    """This peer's member of one job's Raft group. Its public attributes may be read at any time."""

    removes_older_members = False
    """True while this leader waits to raise the job's release to its own (see `repair.py`)."""
    recruit: PeerId | None = None
    """A peer to add as a voter even if the group is full, but only while this member leads."""
    is_cancelled = False
    """True if a user has asked this peer to cancel the job, and was allowed to."""
    resumed_at: Position | None = None
    """The parent branch's `position`, if this peer has opened this branch after a restart or a
    suspension. The job may have failed while the machine was off, and that failed history can't
    include this branch. `position` therefore reports this value for the time being.
    """
    resigned_term = 0
    """The latest term in which `resign` was called."""
    planned_term = 1
    """The term in which the group was founded or woken from dormancy. Only a leader of a later
    term counts as a takeover.
    """
    _takeovers = 0
    """The number of takeovers since the job last made progress."""
    _futile_takeovers = 0
    """The length of the latest run of at least `FUTILE_TAKEOVERS` takeovers, or 0."""
    _leading_term = 0
    """The term in which this member is the leader. It is 0 if the member does not lead, or has
    not yet applied the term's first entry.
    """
    _active_term = 0
    """The term that was reported to `Hooks.took_over`, or 0 if that leadership has ended."""

    def __init__(
        self,
        journal: Journal,
        spec: JobSpec,
        hooks: Hooks,
        post: Post,
        clock: Clock,
        rng: random.Random,
        *,
        collect: Callable[[Replica, int], object],
        settled: Callable[[Replica], object],
        found: Founding | None = None,
        enlister: PeerId | None = None,
        key: bytes = b"",
        needs: NeedTable | None = None,
        revoked: Callable[[], Collection[bytes]] = lambda: (),
    ) -> None:
        """Build a replica from its `journal`, which is its log on disk.

        `found` is given if this replica founds a new group and is to lead it. `enlister` is the
        peer that requested this replica, and `key` is the job's encryption key. The needs
        that the log states are added to the table `needs`.

        `collect` is called when this replica has applied its first entry as leader, and whenever
        the members change while it leads. It must gather the voters' signatures and then call
        `take_over`. `settled` is called when a snapshot of the job's state has been loaded.

        Raises InvariantError if the journal is inconsistent.
        """
        self.info = journal.info
        self.spec = spec
        self.key = key
        self.needs = needs or NeedTable()
        self.revoked = revoked
        """A function that returns the peers whose membership of the grid was revoked."""
        self.job_state = JobState()
        self.proof = LeaderProof()
        """The voters' signatures, which show peers outside the group that this replica leads."""
        self.applied_index = 0
        self.stop_reason = StopReason.NONE
        self.progress = trio.lowlevel.ParkingLot()
        """Trio tasks park here to wait for progress. Applied events wake them, as does a change of
        leader or members, or the replica's end.
        """
        self.upkeep = trio.lowlevel.ParkingLot()
        """A trio task checks for lost members and replaces them. It parks here between checks.
        Waking that task triggers a check at once.
        """
        self.closed = trio.Event()
        self._enlister = enlister
        self._hooks = hooks
        self._collect = collect
        self._on_snapshot_loaded = settled
        self._clock = clock
        self._batch = Batch()
        self._stopping = trio.CancelScope()
        self._journal = journal
        self.raft, first_effects = _start_raft(journal, found, rng, clock())
        self.loop = RaftLoop(self.raft, first_effects, journal, self._batch, post, clock)

    def __repr__(self) -> str:
        return f"<{short_id(self.job)} {self.raft!r}>"

    # ---- properties ----

    @property
    def job(self) -> JobId:
        """The id of the job that this log belongs to."""
        return JobId(self.info.job)

    @property
    def branch(self) -> Branch:
        """The branch (separate history) of the job that this log belongs to.

        A job gets a new branch when it continues without a majority of its replicas.
        """
        return self.info.branch

    @property
    def standing_branch(self) -> Branch:
        """The version of `branch` that is shown to other peers.

        A new branch is provisional, and its output is held back until the branch is confirmed. That
        happens when most of the old branch's voters have joined it, or after a timeout.

        `Branch.shown` is the depth of the last branch, this one or an ancestor, whose output users
        may have seen. If this branch may be confirmed, the returned copy has its own depth there.
        """
        branch = self.info.branch
        if self.empty or not self._may_be_confirmed():
            return branch
        return msgspec.structs.replace(branch, shown=len(branch.ancestors))

    def _may_be_confirmed(self) -> bool:
        """Return whether the branch is confirmed, or may be so without this replica's knowledge.

        A replica may have lost contact just before the confirmation was committed, and a restart
        forgets which entries were. If it then joined a rival, its peer would count towards
        confirming both branches. Any confirmation in the log therefore counts. A follower also
        assumes one once the branch's voters include a majority of the old voters, because the
        leader may have confirmed the branch since.
        """
        provisional = self.job_state.provisional
        if provisional is None:
            return True
        if not self.has_lease() and provisional.met(self.voters, self.revoked()):
            return True
        return any(isinstance(event, events.Confirmed) for event in self._unapplied_events())

    def _unapplied_events(self) -> Iterator[JobEvent]:
        for batch in self._events_after(max(self.applied_index, self.raft.log.snapshot.index)):
            yield from batch

    def latest_notes(self) -> dict[str, bytes]:
        """Return the log's notes, including those that are not known here to be committed.

        A note is a value that a leader has stored for later leaders. The applied state may lack
        some, because a reopened replica applies no entry until it has a leader, which may be never.
        """
        noted = (event for event in self._unapplied_events() if isinstance(event, events.Noted))
        return self.job_state.notes | {event.key: event.data for event in noted}

    def has_calls(self) -> bool:
        """Return True if the script has opened a stage, even if that is not committed yet."""
        opened = (isinstance(event, events.StageOpened) for event in self._unapplied_events())
        return self.job_state.has_calls or any(opened)

    @property
    def node(self) -> NodeId:
        """This member's id in its group."""
        return self.info.node

    @property
    def term(self) -> int:
        """The current Raft term, which the rest of the peer calls the job's epoch."""
        return self.raft.term

    @property
    def leader(self) -> PeerId | None:
        """The peer that leads the current term, if known."""
        return PeerId(self.raft.leader.peer) if self.raft.leader is not None else None

    @property
    def is_ending(self) -> bool:
        """True if the job must be cancelled, on request or because its submitter was revoked."""
        return self.is_cancelled or peer_id(self.spec.submitter) in self.revoked()

    @property
    def voters(self) -> tuple[PeerId, ...]:
        """The peers that currently have a vote in the group."""
        return tuple(PeerId(node.peer) for node in self.raft.log.config.voters)

    @property
    def members(self) -> tuple[PeerId, ...]:
        """The voters, followed by the members that receive the log but have no vote yet."""
        return tuple(PeerId(node.peer) for node in self.raft.log.config.members)

    @property
    def empty(self) -> bool:
        """True if this replica has not received any of the log yet."""
        return self.raft.log.last_index == 0

    @property
    def stuck(self) -> bool:
        """True while writes to this replica's disk are failing."""
        return self._journal.stuck

    @property
    def final_end(self) -> tuple[int, int]:
        """The term and index of the last entry here that may have been committed.

        Users may have seen the output up to there, so this replica refuses a provisional branch
        that lacks the entry. It is normally the log's last entry, because the news of a commit may
        not have arrived, and a restart forgets it.

        A group of two voters commits nothing without both, so a branch that the other voter opens
        has every committed entry anyway. Only the known commits and the latest change of members
        count then.
        """
        raft_log = self.raft.log
        index = raft_log.last_index
        if len(raft_log.config.voters) == 2:
            index = max(self.raft.commit, raft_log.config_index)
        return raft_log.term_at(index) or 0, index

    @property
    def position(self) -> Position:
        """The branch, term and index up to which this replica knows the job's history.

        This replica accepts a failure in a minority partition as the job's outcome only if the
        failed history includes this position. A branch that was opened after a restart or a
        suspension reports its parent's position (`resumed_at`) until it is confirmed.
        """
        if self.resumed_at is not None and self.job_state.provisional is not None:
            return self.resumed_at
        return self.branch.name, *self.final_end

    @property
    def is_of_earlier_release(self) -> bool:
        """True if the job's spec and its log still admit a release before this peer's."""
        return self.needs.is_older(release_in((*self.spec.needs, *self.job_state.needs)))

    def has_lease(self) -> bool:
        """Return whether this member may act as the leader at this moment.

        It may if it has applied all events of earlier leaders and its lease is still valid. Call
        this before each action, since the lease can end at any time.
        """
        raft = self.raft
        return (
            raft.role is Role.LEADER
            and self._leading_term == raft.term
            and self._clock() < raft.quorum_until_s()  # This is the end of the lease.
        )

    def patience_s(self, peer: PeerId) -> float:
        """Return for how long the member on `peer` may be silent from now on without being lost."""
        now_s = self._clock()
        # `raft.progress` has the leader's record of each follower, with the time until which that
        # has promised to ignore candidates. `grace_s` lengthens timeouts on a slow grid.
        promises_s = [
            follower.promised_s - now_s
            for node, follower in self.raft.progress.items()
            if node.peer == peer
        ]
        return max([ELECTION_S + self.raft.grace_s, *promises_s])

    def explain_takeovers(self) -> str:
        """Return a line for users about recent takeovers without progress, or "" if none were."""
        grace_s = self.loop.delays.grace_s(self._clock())
        has_advanced = self._takeovers < FUTILE_TAKEOVERS
        if not self._futile_takeovers or (has_advanced and grace_s <= GRACE_S_MIN):
            return ""
        return (
            f"the job changed its leader {self._futile_takeovers} times in a row without a new "
            f"result or output{', and has advanced since' if has_advanced else ''}. In case the "
            "machines are only slow, a silent leader is now given "
            f"{ELECTION_S + grace_s:.0f} s before it is replaced"
        )

    # ---- actions of the leader ----

    def propose(self, proposed: Sequence[JobEvent], patient: bool = False) -> int:
        """Propose events for the log, and return the last one's sequence number for `committed`.

        Set `patient` if no caller is waiting for the events, so that they can be delayed and
        batched with later ones. Raises NotLeadingError, or ValueError if an event is too large.
        """
        # A patient event is merely queued, and Raft checks the lease before it takes the queue.
        if not (self._leading_term if patient else self.has_lease()):
            raise NotLeadingError("this peer does not lead the job any more")
        due_s = self._batch.due_s()
        number = self._batch.add(proposed, self._clock(), patient)
        if self._batch.due_s() < due_s:
            self.loop.wake()
        return number

    async def room(self) -> None:
        """Wait until the backlog of uncommitted events is small enough, or the leadership ends."""
        while self._batch.pending_bytes > PENDING_BYTES_MAX:
            await self.progress.park()

    async def committed(self, sequence: int, patient: bool = False) -> None:
        """Wait until the event with the number `sequence` is committed and applied.

        This shortens the event's batching delay (see `Batch.hurry`). Raises NotLeadingError if the
        leadership ends first. The next leader may or may not commit the event in that case.
        """
        if self._batch.waits(sequence):
            self._batch.hurry(self._clock(), patient)
            self.loop.wake()
        while True:
            if self._batch.is_lost(sequence):
                raise NotLeadingError("this peer does not lead the job any more")
            if sequence <= self._batch.committed:
                return
            await self.progress.park()

    def resign(self, among: Sequence[PeerId] = ()) -> None:
        """Stop leading, so that the job's script restarts under a new leader in a new term.

        The successor is chosen from the voters in `among`, or from all other voters if `among` is
        empty. A leader that names only itself asks no other voter to stand, and so can win again.
        This does nothing if the replica is not the leader.
        """
        self.resigned_term = self.term
        self.loop.push(fx.Resign(tuple(among)))

    def change(self, config: Config) -> None:
        """Request a change of the group's members. Raft refuses it if it is currently unsafe."""
        self.loop.push(fx.Change(config))

    def take_over(self, term: int, proof: LeaderProof) -> None:
        """Start to act as the leader of `term`, or update `proof` if this replica already does."""
        if self.raft.term != term or not self.has_lease():
            return
        self.proof = proof
        if self._active_term == term:
            self._hooks.changed(self)
        else:
            self._active_term = term
            # An unplanned election or a branch means that something has failed (see `NO_DELAY_S`).
            if term > self.planned_term or self.branch.name:
                self._batch.be_quick(self._clock(), NO_DELAY_S)
            self._hooks.took_over(self, term)
        self.progress.unpark_all()
        self.loop.wake()

    # ---- running and stopping ----

    def disconnected(self, peer: PeerId) -> None:
        """Handle a broken connection to `peer`.

        If the peer is a voter, more failures may follow, so events are replicated without delay for
        a while. If it is the leader, an election may start early.
        """
        if peer in self.voters:
            self._batch.be_quick(self._clock(), NO_DELAY_S)
            self.loop.wake()
        leader = self.raft.leader
        if leader is not None and leader.peer == peer:
            self.loop.push(fx.Disconnected(leader))

    def stop(self, reason: StopReason) -> None:
        """Stop the replica at once. Queued events are dropped, and a write may be interrupted."""
        if not self.stop_reason:
            self.stop_reason = reason
            self._stopping.cancel()

    async def run(self) -> None:
        """Run the replica until `stop` is called or it fails, and then close its journal."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_lease)
                with self._stopping:
                    await self.loop.run(self._take)
                nursery.cancel_scope.cancel()
        except* InvariantError as broken:
            log.exception(
                "job %s: the local replica violated an invariant and was stopped. "
                "Unless a disk has lost data, this is a bug in peergrid: please report it",
                short_id(self.job),
                exc_info=broken,
            )
            self.stop_reason = StopReason.BROKEN
        finally:
            self.closed.set()
            self._lose(self.stop_reason or "this peer is stopping")
            with trio.CancelScope(shield=True):
                await self._journal.close()

    async def _take(self, effect: fx.Effect) -> None:
        """Carry out an effect of Raft that `RaftLoop` does not handle itself."""
        match effect:
            case fx.Commit():
                await self._apply(effect.entries)
            case fx.ApplySnapshot():
                await self._restore(effect.snapshot)
            case fx.SnapshotWanted():
                await self._snapshot()
            case fx.BecameLeader() | fx.LeaderKnown():
                self.progress.unpark_all()
            case fx.SteppedDown():
                self._lose(effect.why.value)
            case fx.Refused():
                log.debug("%r: refused: %s", self, effect.why.value)

    # ---- the state machine ----

    async def _apply(self, entries: tuple[Entry, ...]) -> None:
        """Apply committed entries. Other tasks may run between entries, but never within one."""
        for number, entry in enumerate(entries, 1):
            if number % TURN_ENTRIES == 0:
                await trio.lowlevel.checkpoint()
            if entry.kind is Kind.DATA:
                for event in events_of(entry):
                    if isinstance(event, events.Needed):
                        await self._require(event.needs)
                    self.job_state.apply(event)
                    self._hooks.applied(self, event)
                    # A queued job changes its leader on purpose. Its note about the queue therefore
                    # counts as progress, so that those takeovers don't look futile.
                    is_queued = type(event) is events.Noted and event.key == queueing.NOTE
                    if is_queued or isinstance(event, events.PROGRESS):
                        self._takeovers = 0
            elif entry.kind is Kind.NOOP and entry.term > self.planned_term:
                self._count_takeover()
            self.applied_index = entry.index
            self._batch.applied(entry.index)
            # Once a leader has applied the no-op that began its term, it has applied all events of
            # earlier leaders, and can collect the voters' signatures.
            if (
                entry.kind is Kind.NOOP
                and entry.term == self.raft.term
                and self.raft.role is Role.LEADER
            ):
                self._leading_term = entry.term
                self._collect(self, entry.term)
            elif entry.kind is Kind.CONFIG and self.has_lease():
                self._collect(self, self.raft.term)
        self.progress.unpark_all()

    def _count_takeover(self) -> None:
        """Count a change of leader, and lengthen the election timeout after too many in a row."""
        self._takeovers += 1
        if self._takeovers >= FUTILE_TAKEOVERS:
            self._futile_takeovers = self._takeovers
            # `lengthen` has a limit that 16 doublings exceed. More could overflow a float.
            timeout_s = ELECTION_S * 2 ** min(self._takeovers - 1, 16)
            self.loop.delays.lengthen(timeout_s - ELECTION_S, self._clock())

    async def _require(self, needs: tuple[str, ...]) -> None:
        """Record what the log says that the job needs, and stop if that is a later release.

        A leader logs its release only when all members have it. This member can therefore lack it
        only if its machine was downgraded since. The replica's journal stays on disk.
        """
        self.needs.add(self.spec, needs)
        if not suffices(self.needs.own_release, needs):
            log.warning(
                "job %s needs peergrid %s: upgrade this machine",
                short_id(self.job),
                release_in(needs),
            )
            self.stop(StopReason.FAILED)
            await trio.sleep_forever()  # `stop` has cancelled this task.

    async def _restore(self, snapshot: Snapshot) -> None:
        try:
            job_state = decode_state(snapshot.data) if snapshot.data else JobState()
        except CodecError as error:
            raise InvariantError(
                f"{self!r}: the snapshot at entry {snapshot.index} is invalid: {error}"
            ) from error
        await self._require(job_state.needs)
        self.job_state, self.applied_index = job_state, snapshot.index
        self._hooks.restored(self)
        self._on_snapshot_loaded(self)
        self.progress.unpark_all()

    async def _snapshot(self) -> None:
        # A snapshot lacks the leader's final description of the job, which only the event `Ended`
        # has. The log of an ended job is about to be deleted anyway.
        if self.job_state.outcome is not None:
            return
        data = encode_state(self.job_state)
        if len(data) > SNAPSHOT_BYTES_MAX // 2:
            log.warning(
                "job %s: its log can't be shortened, because its state takes %s. "
                "The job continues, but its log will take more memory and disk space. "
                "No action is needed unless those run short",
                short_id(self.job),
                format_size(len(data)),
            )
            return
        await self._journal.in_thread(self._hooks.compacting, self)
        self.loop.push(fx.Compacted(self.applied_index, data))

    def knows(self, peer: PeerId) -> bool:
        """Return whether `peer` requested the creation of this replica, or has been a member of the
        group since the last snapshot.
        """
        configs = self.raft.log.configs_from(self.raft.log.snapshot.index)
        return peer == self._enlister or any(
            node.peer == peer for config in configs for node in config.members
        )

    def uncommitted(self) -> tuple[bytes, ...]:
        """Return the payloads of the entries that are in the log but have not been applied yet.

        If the job continues on a new branch (see `branch`), that branch inherits these entries. The
        new branch must get its own confirmation before it is allowed to show output or end the job.
        The events `Confirmed` and `Ended` are therefore left out.
        """
        inherited_entries = (
            [
                event
                for event in entry_events
                if not isinstance(event, events.Confirmed | events.Ended)
            ]
            for entry_events in self._events_after(self.applied_index)
        )
        return tuple(
            events.encode(entry_events) for entry_events in inherited_entries if entry_events
        )

    def _events_after(self, index: int) -> Iterator[tuple[JobEvent, ...]]:
        """Yield the events of each entry that follows the entry `index` in the log."""
        raft_log = self.raft.log
        if index < raft_log.last_index:
            entries = raft_log.slice(index + 1, raft_log.last_index)
            yield from (events_of(entry) for entry in entries if entry.kind is Kind.DATA)

    # ---- leadership ----

    async def _watch_lease(self) -> None:
        """End the leadership when the lease expires, even if Raft is blocked on a slow disk."""
        while True:
            if not self._active_term:
                await self.progress.park()
                continue
            left_s = self.raft.quorum_until_s() - self._clock()
            if left_s <= 0:
                self._lose("a majority of the voters did not answer in time")
                self.loop.push(fx.Tick())
                continue
            with trio.move_on_after(max(left_s, CLOCK_SLACK_S)):
                await self.progress.park()

    def _lose(self, why: str) -> None:
        """Stop leading, if this member is the leader, and wake the tasks that wait for commits."""
        self._leading_term = 0
        self.recruit = None
        self._batch.lose()
        if self._active_term:
            self._active_term = 0
            self._hooks.stepped_down(self, why)
        self.progress.unpark_all()


def _start_raft(
    journal: Journal, founding: Founding | None, rng: random.Random, now_s: float
) -> tuple[Raft, list[fx.Effect]]:
    """Return the member that `journal` holds, or a new group's leader, with its first effects."""
    node = journal.info.node
    if founding is None:
        return Raft.restart(node, journal.durable, rng, now_s)
    return Raft.found(node, founding.config, node, rng, now_s, founding.state, founding.payloads)


def events_of(entry: Entry) -> tuple[JobEvent, ...]:
    """Return the events in a log entry. Raises InvariantError if the entry cannot be decoded."""
    try:
        return events.decode(entry.data)
    except CodecError as error:
        raise InvariantError(f"log entry {entry.index} can't be decoded: {error}") from error
