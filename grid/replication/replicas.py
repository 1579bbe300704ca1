"""Manages all replicas of job logs on this peer, from their creation to their deletion.

Each job has a log of its tasks, results and output. Several peers each hold a copy, called a
replica, and form a Raft group. Each peer has one `ReplicaManager`. The manager creates a
group when a job is submitted here, and a replica when another peer asks for one. It also reloads
replicas after a restart, and routes messages to them.

- A replica is written to disk before this peer acknowledges it, so that it is found again after a
  restart. Its files are called its journal.
- If a group loses its majority, the survivors copy their log into a new group, called a *branch*.
  After a partition, a job can thus have several rival branches, and this peer may briefly hold a
  replica of more than one. At most one continues here (see `branch_choice.py`).
- While a job is far back in a queue, its replicas are closed, or *dormant* (see `dormant.py`).
- A replica that has been removed never resumes. The peer can only rejoin with an empty replica and
  a new incarnation. An incarnation is the random number that identifies a replica within its group.
- A removed replica's files are deleted, unless they are unreadable (see `aside.py`).
- The sender of a request is identified by its authenticated connection. `BranchChoice.may_end`
  decides which peers are allowed to stop a replica.

For example, a job is submitted on peer A, and should have replicas on A, B and C:

1. A *founds* the group (`found`). It *enlists* B and C, which means that it asks each to create an
   empty replica (`_answer_enlist`). It then starts its own replica as the leader.
2. The replicas exchange Raft messages, which arrive as `Mail` (`handle`).
3. A is switched off, and B wins the election. B has the voters *endorse* it (`_endorse`). Their
   signatures prove to peers outside the group that B leads the job.
4. If C is lost too, B *surveys* the other members: it asks where their logs end, and whether they
   hear a leader (`_answer_survey`). Without a majority, B opens a branch (`_open_branch`).

A leader *dismisses* a replica that is not a member any more, which tells it to stop for good.

A replica begins in `_found` (a new job or branch), `_answer_enlist` (another peer's request) or
`_load` (a restart or a waking). It then passes through `_start`, `_run` and `_leave`. It is *empty*
until it has received some of the log.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import trio
from msgspec.structs import replace

from dht.core.callbacks import Clock, Entropy, NameOf, PeerPredicate
from dht.core.identity import Identity, PeerId, short_id
from dht.supervision import Supervisor
from grid.protocol import codec, env_encryption, queueing
from grid.protocol.branches import Branch, Standing, endorse
from grid.protocol.codec import CodecError, SizedBlob
from grid.protocol.errors import PeerError, RefusedError
from grid.protocol.gossip.needs import NeedTable, in_words
from grid.protocol.job import JobId, JobSpec, SignedSpec, first_leader, job_id
from grid.protocol.lineage import prove
from grid.protocol.messages import (
    Dismissed,
    Endorse,
    Endorsed,
    Enlist,
    Enlisted,
    Mail,
    Message,
    Survey,
    Surveyed,
)
from grid.replication import aside, dormant, membership, placement, returning
from grid.replication.branch_choice import BranchChoice, surveyed
from grid.replication.client import ReplicaClient, collect_endorsements
from grid.replication.former import FormerReplicas
from grid.replication.journal.journal import (
    FaultHook,
    Journal,
    JournalDamaged,
    JournalTooNew,
    ReplicaInfo,
    no_fault,
)
from grid.replication.placement import MayRun
from grid.replication.raft.limits import DOUBT_S
from grid.replication.raft.log import InvariantError
from grid.replication.raft.messages import NodeId, config_of
from grid.replication.recovery import SURVEY_TIMEOUT_S, Knowledge, QuorumRecovery
from grid.replication.repair import GroupRepair
from grid.replication.replica import Founding, Hooks, Replica, boot_time_s
from grid.replication.returning import Absences
from grid.replication.state import events
from grid.replication.stop_reason import StopReason
from grid.replication.store import ReplicaStore
from grid.replication.survey import RECOVERY_S
from grid.storage.blobs.disk import Disk
from grid.transport.mesh import Mesh

FOUND_S: Final = 6.0
"""The time limit for a majority to store the first records of a new group. After two failed
attempts, this peer founds the group with itself as the only member.

The limit must not exceed `survey.RECOVERY_S`. After that time without a leader, members may start a
branch. With a longer limit, a member could start a branch of a group that is about to be abandoned.
"""
REPLICAS_HELD_MAX: Final = 512
"""A peer with this many open replicas accepts no more, since each takes files and memory."""
DORMANT_MAX: Final = 10_000
"""The maximum number of groups that are dormant on a peer when it puts another to sleep."""
LOAD_RETRY_S: Final = 5.0
"""The delay before another attempt to load a replica, for example after the disk was full."""
KEPT_STOP_REASONS: Final = frozenset({StopReason.NONE, StopReason.DORMANT, StopReason.FAILED})
"""The reasons to stop after which a replica's files are kept."""
UNREPORTED_STOP_REASONS: Final = frozenset({StopReason.NONE, StopReason.ABANDONED})
"""The reasons to stop for which `Hooks.gone` is not called."""
YIELDING_STOP_REASONS: Final = frozenset(
    {StopReason.SUPERSEDED, StopReason.DISMISSED, StopReason.REPLACED}
)
"""The values of `Replica.stop_reason` after which the job may go on without this peer."""
GIVEN_UP_MAX: Final = 64
"""The number of abandoned groups that this peer remembers. A group is abandoned if founding it
fails, and its members are then told to stop. A member that missed this request is told again when
it contacts this peer. That happens soon, so only the most recently abandoned groups need to be
remembered.
"""
log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Environment:
    """The disk, clocks and randomness that replicas use. Tests replace them."""

    disk: Disk
    rng: random.Random
    entropy: Entropy
    """A function that returns the given number of unpredictable bytes."""
    wall: Clock
    """A function that returns the Unix time."""
    clock: Clock = boot_time_s
    """A monotonic clock that keeps running while the machine is suspended."""
    at: FaultHook = no_fault
    """A hook that is called at each step of a disk write, so that a test can fake a crash there."""


@dataclass(frozen=True, kw_only=True)
class Admission:
    """The checks that decide which jobs this peer accepts, and which peers may hold them."""

    check: Callable[[SignedSpec], tuple[JobId, JobSpec]]
    """A function that verifies a job's signed description, and returns its id and its content."""
    has_left: PeerPredicate
    """A function that returns whether a peer has announced that it is leaving the grid."""
    runs: MayRun = lambda peer, spec: True
    """A function that returns whether a peer is allowed to run a job."""
    revoked: Callable[[], Collection[bytes]] = lambda: ()
    """A function that returns the peers whose membership of the grid was revoked."""
    needs: NeedTable | None = None
    """The table of the features that each job requires of its peers."""
    has_room: Callable[[], bool] = lambda: True
    """A function that returns whether this peer's disk has room for another replica."""


class ReplicaManager:
    """All replicas on this peer. The methods `found` and `request` wait until they are loaded."""

    def __init__(
        self,
        folder: Path,
        identity: Identity,
        links: Mesh,
        hooks: Hooks,
        knowledge: Knowledge,
        environment: Environment,
        admission: Admission,
        name: NameOf = short_id,
    ) -> None:
        self.me = identity.id
        self.changed = trio.lowlevel.ParkingLot()
        """Tasks that park here are woken whenever a replica is added or removed."""
        self._store = ReplicaStore(folder, environment.disk, environment.at)
        self._former = FormerReplicas(folder.with_name(f"{folder.name}.former"))
        """The last log positions of deleted replicas, for jobs that may still be running."""
        self._identity = identity
        self._client = ReplicaClient(
            identity, links, environment.clock, environment.wall, admission.has_left, admission.runs
        )
        self._needs = admission.needs or NeedTable()
        self._admission = admission
        self._environment = environment
        self._hooks = hooks
        """The callbacks through which the rest of the peer observes the replicas."""
        self._knowledge = knowledge
        """This peer's knowledge of jobs from other sources, such as their leaders' announcements.
        """
        self._clock = environment.clock
        self._held: dict[JobId, dict[bytes, Replica]] = {}
        """The open replicas, by job and then by the name of their branch."""
        self._dormant: dict[JobId, dormant.Dormant] = {}
        """The record that stands in for each closed replica. Waking moves a job back to `_held`."""
        self.absences = Absences(self._clock, lambda: (*self._held, *self._dormant))
        """Tracks the jobs whose other replicas have been silent since this machine was last off."""
        self._started_s = self._clock()
        """The time at which `run` finished loading. A loaded replica waits for a while after it
        before it opens a branch (see `recovery.RESTART_S`).
        """
        self._branches = BranchChoice(self.me, self._client, knowledge, self._clock)
        """The rules that decide between rival branches of a job."""
        self.name = name
        """A function that returns a machine's name for a message to the user."""
        self._recoveries: dict[Replica, QuorumRecovery] = {}
        """Maps each running replica to the watcher that opens a branch if the majority is lost."""
        self._job_locks = WeakValueDictionary[JobId, trio.Lock]()
        # Each item is the job, the branch and this peer's incarnation in an abandoned group.
        self._abandoned_groups: deque[tuple[bytes, bytes, int]] = deque(maxlen=GIVEN_UP_MAX)
        self._loaded = trio.Event()
        """An event that is set once `run` has gone through the replicas on disk."""
        self._nursery: Supervisor | None = None
        """The owner of the background tasks, or None unless `run` is running."""

    # ---- starting and stopping replicas ----

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the replicas on disk, and run them and all later ones until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = Supervisor(nursery)
                for journal_folder in self._store.places():
                    # A dormant replica stays closed. The record lies beside the journals of all the
                    # job's branches, so it counts only for the one that it names.
                    if (record := dormant.load(journal_folder)) and self._journal_folder(
                        record.info
                    ) == journal_folder:
                        self._note_dormant(record)
                    else:
                        await self._load(journal_folder)
                self._started_s = self._clock()
                self._loaded.set()
                task_status.started()
                await self.absences.run()
        finally:
            self._nursery = None

    async def _load(self, journal_folder: Path) -> None:
        """Start the replica in `journal_folder`. If it is damaged, its group will replace it."""
        try:
            await self._start(await self._store.open(journal_folder), loaded=True)
            # An earlier attempt may have reported the journal to the user as unreadable.
            aside.withdraw(self._store.folder.parent, journal_folder)
        except (JournalDamaged, JournalTooNew) as error:
            if self._store.holds_data(journal_folder):
                self._set_aside(journal_folder, str(error))
            else:
                await self._delete_journal(journal_folder)
        except OSError as error:
            log.warning(
                "the replica in %s can't be read now, and will be loaded later: %s. "
                "If this repeats, run `grid doctor`",
                journal_folder,
                error,
            )
            if self._store.holds_data(journal_folder):
                aside.report(
                    self._store.folder.parent,
                    journal_folder,
                    f"the job's journal can't be opened ({error})",
                )
            self._supervisor.start_soon(self._load_later, journal_folder)

    def _journal_folder(self, info: ReplicaInfo) -> Path:
        return self._store.place(info.job, info.branch.name)

    def _set_aside(self, journal_folder: Path, reason: str) -> None:
        """Move an unreadable journal out of the way without deleting it, and warn the user."""
        try:
            new_path = self._store.set_aside(journal_folder, reason)
        except OSError as error:
            log.warning(
                "the replica in %s can't be read (%s) or moved aside (%s): "
                "check the disk, and run `grid doctor`",
                journal_folder,
                reason,
                error,
            )
            aside.report(self._store.folder.parent, journal_folder, reason)
        else:
            log.warning(
                "unreadable replica %s was moved to %s, "
                "and the job's other replicas will replace it: %s "
                "(grid doctor says what to do with it)",
                journal_folder,
                new_path,
                reason,
            )

    async def _load_later(self, journal_folder: Path) -> None:
        """Try `_load` again after a pause, unless the journal has been opened in the meantime."""
        await trio.sleep(LOAD_RETRY_S)
        if not any(
            self._store.place(job, branch) == journal_folder
            for job, held in self._held.items()
            for branch in held
        ):
            await self._load(journal_folder)

    async def _delete_journal(self, journal_folder: Path) -> None:
        """Delete the journal in the folder `journal_folder`, and only warn if that fails."""
        with trio.CancelScope(shield=True):
            try:
                await self._store.destroy(journal_folder)
            except OSError as error:
                log.warning(
                    "%s can't be removed: %s. Check the disk and its permissions",
                    journal_folder,
                    error,
                )

    @property
    def _supervisor(self) -> Supervisor:
        if self._nursery is None:
            raise RefusedError("this peer is shutting down")
        return self._nursery

    async def _start(
        self,
        journal: Journal,
        founding: Founding | None = None,
        enlister: PeerId | None = None,
        loaded: bool = False,
    ) -> Replica:
        """Create a replica from an open journal (its log on disk), and start it in the background.

        `founding` is given if the replica founds a new group. `enlister` is the peer that asked for
        the replica, and `loaded` is true if the journal is not new, as after a restart or a waking.
        Raises JournalDamaged if the journal is inconsistent, and OSError if the disk fails.
        """
        try:
            replica = Replica(
                journal,
                codec.decode(journal.info.signed.payload, JobSpec),
                self._hooks,
                self._client.mail,
                self._clock,
                random.Random(self._environment.rng.getrandbits(64)),
                # The replica calls this whenever it needs the voters' endorsements as leader.
                collect=partial(self._supervisor.start_soon, self._begin_leading),
                # It calls this once it has loaded a snapshot. If this peer then has rival branches
                # of the job, `settle` stops the losers.
                settled=lambda replica: self._branches.settle(
                    replica, self._replicas_of(replica.job)
                ),
                found=founding,
                enlister=enlister,
                key=self._key(journal.info),
                needs=self._needs,
                revoked=self._admission.revoked,
            )
        except (InvariantError, CodecError, RefusedError) as error:
            await journal.close()
            raise JournalDamaged(f"this replica's journal is inconsistent: {error}") from error
        self._held.setdefault(replica.job, {})[replica.branch.name] = replica
        try:
            # Despite its name, this hook hears of every replica, even a founded or loaded one.
            self._hooks.enlisted(replica)
        except BaseException:
            self._unregister(replica)
            with trio.CancelScope(shield=True):
                await journal.close()
            raise
        self._supervisor.start_soon(self._run, replica, loaded)
        self.changed.unpark_all()
        return replica

    async def _run(self, replica: Replica, loaded: bool) -> None:
        """Run a replica and its maintenance tasks until it ends, and then clean up."""
        # `repair` replaces lost members, and `recovery` opens a branch if too many are lost.
        repair = GroupRepair(replica, self._clock, self._client)
        recovery = QuorumRecovery(
            replica,
            self._clock,
            self._client,
            self._open_branch,
            self._knowledge,
            loaded,
            self.name,
            self._started_s,
            partial(self.awaits_other_replicas, replica.job),
        )
        self._recoveries[replica] = recovery
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(repair.run)
                nursery.start_soon(recovery.run)
                nursery.start_soon(self._client.keep_connected, replica)
                await replica.run()
                nursery.cancel_scope.cancel()
        except Exception:
            log.exception(
                "job %s: this machine's replica failed. Run `grid doctor`. "
                "If the disk is healthy, this is a bug in peergrid: please report it",
                short_id(replica.job),
            )
            replica.stop_reason = StopReason.FAILED
        finally:
            del self._recoveries[replica]
            await self._leave(replica)

    async def _begin_leading(self, replica: Replica, term: int) -> None:
        """Collect the voters' signatures that confirm this peer as the newly elected leader.

        If a branch has replaced the replica's group in the meantime, end the group instead.
        """
        recovery = self._recoveries.get(replica)
        # After a restart, a suspension or a time without a leader, a branch may have been opened
        # without our knowledge. `is_overtaken` asks the other members about that.
        if recovery is not None and recovery.may_be_superseded:
            if await self._branches.is_overtaken(replica):
                self._client.end_group(replica, StopReason.SUPERSEDED)
                return
            recovery.may_be_superseded = False
        await collect_endorsements(self._identity, self._client, replica, term)

    async def _leave(self, replica: Replica) -> None:
        """Clean up after an ended replica. `Replica.stop_reason` decides what becomes of its files.

        - `NONE` (the peer is stopping) and `DORMANT`: they stay, to be loaded again.
        - `FAILED`: they stay for one more try at the peer's next start. After a second failure,
          `aside.failed` moves them aside.
        - `BROKEN`: they are moved aside if they hold data, as they may be the job's only copy.
        - Otherwise they are deleted.
        """
        journal_folder = self._journal_folder(replica.info)
        unreadable = replica.stop_reason == StopReason.BROKEN and self._store.holds_data(
            journal_folder
        )
        if replica.stop_reason not in KEPT_STOP_REASONS and not unreadable:
            log.debug(
                "job %s: this peer's replica was removed: %s",
                short_id(replica.job),
                replica.stop_reason,
            )
            # A successor is a replica of the same job, here, that has data and is still running.
            has_successor = any(
                not (other_replica.empty or other_replica.stop_reason)
                for other_replica in self._replicas_of(replica.job)
            )
            is_done = replica.empty or replica.job_state.outcome is not None
            # Until it has a new replica with data, this peer must go on refusing branches that lack
            # this replica's entries (see `former.py`).
            if replica.stop_reason in YIELDING_STOP_REASONS and not (is_done or has_successor):
                self._former.add(replica)
            await self._delete_journal(journal_folder)
        self._unregister(replica)
        # Stop reconnecting to the members with which this peer shares no other group.
        self._client.release(
            {*replica.members} - {peer for other in self.all() for peer in other.members}
        )
        if replica.stop_reason == StopReason.DORMANT:
            # *Notes* are small keyed values in the job's log, such as its state in the queue.
            record = dormant.Dormant(
                replica.info, replica.term, replica.leader, replica.members, replica.latest_notes()
            )
            dormant.save(journal_folder, record)
            self._note_dormant(record)
        elif replica.stop_reason not in UNREPORTED_STOP_REASONS:
            self._hooks.gone(replica)
        if replica.stop_reason == StopReason.FAILED:
            aside.failed(self._store.folder / replica.job.hex())
        elif unreadable:
            self._set_aside(
                journal_folder, "the job's log holds records that this release can't apply"
            )
        self.changed.unpark_all()

    def _unregister(self, replica: Replica) -> None:
        held = self._held.get(replica.job, {})
        if held.get(replica.branch.name) is replica:
            del held[replica.branch.name]
        if not held:
            self._held.pop(replica.job, None)

    # ---- dormant groups (see `dormant.py`) ----

    def needs_repair(self, spec: JobSpec, members: Collection[PeerId]) -> bool:
        """Return True if a group with these members has work for a leader, and so must be awake.

        It has if the submitter was revoked, if a member was revoked or has left, or if too few
        members are connected and another peer could join.
        """
        client = self._client
        revoked = self._admission.revoked()
        if first_leader(spec) in revoked or any(
            p in revoked or client.has_left(p) for p in members
        ):
            return True
        # `features_of` returns None for a peer that is not connected.
        connected_count = sum(
            peer == self.me or client.features_of(peer) is not None for peer in members
        )
        is_short = connected_count < spec.options.replicas
        return is_short and bool(placement.newcomers(client.candidates(spec), members))

    def put_to_sleep(self, replica: Replica, feature: str) -> None:
        """Close the group that `replica` leads, unless it needs repair.

        Nothing happens unless all its connected members are voters, have the whole log, and support
        the protocol feature named `feature`.
        """
        raft = replica.raft
        if self.needs_repair(replica.spec, replica.members):
            return
        # `raft.progress` has each follower. `features_of` returns None unless it is connected.
        for node, progress in raft.progress.items():
            is_current = node in raft.log.config.voters and progress.match == raft.log.last_index
            peer_features = self._client.features_of(PeerId(node.peer))
            if peer_features is not None and not (is_current and feature in peer_features):
                return
        # The list of members must be committed too.
        is_settled = replica.leads() and membership.is_settled(raft)
        if is_settled and self._may_sleep(replica) and len(self._dormant) < DORMANT_MAX:
            self._make_dormant(replica)
            for node in raft.progress:
                replica.loop.post_data(node, dormant.NOTICE)

    def _may_sleep(self, replica: Replica) -> bool:
        """Return True if the job has not begun, and `replica` is its only replica on this peer.

        A replica of a branch that is not confirmed yet (`provisional`) must stay awake.
        """
        state = replica.job_state
        # `next_stage` is above 0 once the script has submitted tasks.
        has_begun = state.next_stage or state.outcome is not None
        return (
            not has_begun
            and state.provisional is None
            and self._replicas_of(replica.job) == [replica]
        )

    def _make_dormant(self, replica: Replica) -> None:
        """Stop a running replica. `_leave` writes its dormant record once the journal is closed."""
        if not replica.stop_reason:
            self._hooks.closing(replica)
            replica.stop(StopReason.DORMANT)

    def _note_dormant(self, record: dormant.Dormant) -> None:
        self._dormant[JobId(record.info.job)] = record
        self._hooks.slept(record)

    async def wake(self, job: JobId, *, to_lead: bool = True) -> None:
        """Open the job's replica if it is dormant. With `to_lead`, it then starts an election."""
        if (record := self._dormant.get(job)) is None:
            return
        with trio.CancelScope(shield=True):
            async with self._lock(job):
                # Another caller may have woken the job while we waited for the lock.
                if self._dormant.get(job) is not record:
                    return
                journal_folder = self._journal_folder(record.info)
                dormant.forget(journal_folder)
                await self._load(journal_folder)
                del self._dormant[job]
        if (replica := self.get(job)) is None:
            self._hooks.unreadable(job)
            return
        # The election that follows a waking is expected, and must not count as a takeover.
        replica.planned_term = record.term + 1
        if to_lead:
            # Other members may have woken the job for the same reason. The last leader goes first.
            delay = 0.0 if record.leader == self.me else 1 + self._environment.rng.random()
            replica.loop.campaign_at(self._clock() + delay * DOUBT_S)

    # ---- looking up replicas ----

    def all(self) -> list[Replica]:
        """Return every replica here."""
        return [replica for held in self._held.values() for replica in held.values()]

    def _replicas_of(self, job: JobId) -> list[Replica]:
        """Return the job's replicas here, one for each branch."""
        return list(self._held.get(job, {}).values())

    def get(self, job: JobId) -> Replica | None:
        """Return this peer's replica of the job, or None.

        If this peer has replicas of several branches, a replica that has data is preferred. Among
        those, the replica whose branch has the most ancestors is chosen.
        """
        held = self._replicas_of(job)
        return max(
            held,
            key=lambda replica: (not replica.empty, len(replica.branch.ancestors)),
            default=None,
        )

    def waiting(self, job: JobId) -> str:
        """Return a message for users that says why the job's replica here is waiting, or ""."""
        if self.awaits_other_replicas(job):
            return returning.message(job)
        replica = self.get(job)
        if replica is None:
            return ""
        if replica.stuck:
            return f"the disk of {self.name(self.me)} is full or failing: free some space on it"
        recovery = self._recoveries.get(replica)
        return recovery.waiting if recovery is not None else ""

    def awaits_other_replicas(self, job: JobId) -> bool:
        """Return True if this peer must hear from another replica before it continues the job.

        While this machine was off, others may have run or cancelled a job that it had queued.
        Continuing alone would run that job again (see `returning.py`).
        """
        group = self.get(job) or self._dormant.get(job)
        if group is None or not self.absences.is_unheard(job):
            return False
        client = self._client
        revoked = self._admission.revoked()
        others = [peer for peer in group.members if peer != self.me and peer not in revoked]
        # There is nobody to wait for if the group has no other member, or if one is connected.
        if not others or any(client.features_of(peer) is not None for peer in others):
            return False
        # Wait only for a queued job that this peer submitted and another machine may have started.
        if isinstance(group, dormant.Dormant):
            spec = codec.decode(group.info.signed.payload, JobSpec)
            return queueing.was_left_to_others(spec, group.notes, self.me)
        # The job is about to be cancelled, or this log already shows that its script has submitted
        # tasks.
        if group.is_ending or group.has_calls():
            return False
        return queueing.was_left_to_others(group.spec, group.latest_notes(), self.me)

    def choose(self, spec: JobSpec) -> list[PeerId]:
        """Return the peers that should hold a new job's replicas: this peer first, and then the
        peers with the longest uptime.
        """
        return placement.choose(self.me, self._client.candidates(spec), spec.options.replicas)

    # ---- founding ----

    async def found(
        self,
        signed: SignedSpec,
        candidates: Sequence[PeerId],
        *,
        blobs: Sequence[SizedBlob] = (),
        key: bytes = b"",
    ) -> Replica:
        """Found a job's group, with this peer as its first leader, and return the replica here.

        The peers in `candidates` are asked to be the other members. Those that do not answer can be
        added later. `blobs` lists the hash and size of each file that the job's script needs, and
        `key` is the job's encryption key.

        When this returns, a majority of the group has the job on disk, although another peer may
        already have become leader. If this raises PeerError or OSError, the group is abandoned.
        """
        await self._loaded.wait()
        job = job_id(signed.payload)
        if job in self._held:
            raise RefusedError("this peer holds a replica of the job already: submit it again")
        others = [peer for peer in candidates if peer != self.me]
        wrapped_key = env_encryption.wrap(key, job, self._identity)
        # Try twice with the other peers, and then alone.
        for invited_peers in (others, others, []):
            replica = await self._found(
                ReplicaInfo(job, Branch(), self._new_node(), signed, tuple(blobs), wrapped_key),
                invited_peers,
            )
            if await self._await_majority(replica):
                return replica
        raise PeerError(
            "the job's log can't be created", "see this peer's log: its disk may be full"
        )

    async def _await_majority(self, replica: Replica) -> bool:
        """Return True if a majority stores the new group within `FOUND_S`, or else abandon it."""
        initial_commit = replica.raft.commit

        def has_majority() -> bool:
            return replica.leads() or replica.raft.commit > initial_commit

        try:
            with trio.move_on_after(FOUND_S):
                while not has_majority() and not replica.closed.is_set():
                    # Applied entries wake this, as do a change of leader and the replica's end.
                    await replica.progress.park()
            if has_majority() and not replica.closed.is_set():
                return True
        except trio.Cancelled:
            self._abandon(replica)
            raise
        self._abandon(replica)
        # The next attempt uses the same folder, so wait until `_leave` has deleted this journal.
        with trio.CancelScope(shield=True):
            while replica in self.all():
                await self.changed.park()
        return False

    def _abandon(self, replica: Replica) -> None:
        self._abandoned_groups.append((replica.job, replica.branch.name, replica.node.incarnation))
        self._client.end_group(replica, StopReason.ABANDONED)

    async def _found(
        self,
        info: ReplicaInfo,
        candidates: Sequence[PeerId],
        state: bytes = b"",
        payloads: tuple[bytes, ...] = (),
    ) -> Replica:
        """Make one attempt to found a group, for `found` or `_open_branch`.

        This asks `candidates` to create empty replicas, and starts the leader's replica here.
        Those that agree become the group's members. A branch begins with `state`, a snapshot of the
        old group's job state, and `payloads`, the log entries after it. A new job has neither.
        """
        enlist = Enlist(info.signed, info.branch, info.blobs, self._key(info), info.lineage)
        members = await self._client.gather(candidates, enlist)
        config = config_of(
            [info.node, *(NodeId(peer, incarnation) for peer, incarnation in members.items())]
        )
        journal = await self._store.create(info)
        return await self._start(journal, Founding(config, state, payloads))

    def _key(self, info: ReplicaInfo) -> bytes:
        """Return the key to the job's environment variables, which is stored encrypted."""
        return env_encryption.unwrap(info.wrapped_key, info.job, self._identity)

    def _new_node(self) -> NodeId:
        """Return a member id for this peer with a new random incarnation."""
        # The shift leaves 62 bits, because `NodeId` allows no incarnation above 2**62.
        return NodeId(self.me, int.from_bytes(self._environment.entropy(8), "big") >> 2)

    async def _open_branch(
        self,
        parent: Replica,
        branch: Branch,
        state: bytes,
        payloads: tuple[bytes, ...],
        survivors: list[PeerId],
    ) -> Replica | None:
        """Start `branch`, which continues the log of `parent`, and return its replica if that
        succeeds. Its members are the `survivors` of the old group, plus other reachable peers.
        """
        group_size = max(1, parent.spec.options.replicas)
        # The branch inherits the parent's uncommitted entries, so its members must have the
        # features that those entries require.
        feature_events = (
            event
            for payload in payloads
            for event in events.decode(payload)
            if isinstance(event, events.Needed)
        )
        self._needs.add(parent.spec, (name for event in feature_events for name in event.needs))
        survivors = [
            peer
            for peer in survivors
            if not self._needs.missing(parent.spec, self._client.features_of(peer) or ())
        ]
        others = placement.newcomers(self._client.candidates(parent.spec), [self.me, *survivors])
        info = replace(parent.info, branch=branch, node=self._new_node())
        async with self._lock(parent.job):
            # By now, the old group may have a leader again, or the branch may exist here already.
            if parent.loop.hears_leader() or branch.name in self._held.get(parent.job, {}):
                return None
            try:
                return await self._found(
                    info, [*survivors, *others][: group_size - 1], state, payloads
                )
            except OSError as error:
                log.warning(
                    "job %s can't continue on this machine: %s. "
                    "Free some disk space, or check the disk",
                    short_id(parent.job),
                    error,
                )
                return None

    def _lock(self, job: JobId) -> trio.Lock:
        """Return the lock that ensures that only one replica of the job is created at a time."""
        return self._job_locks.setdefault(job, trio.Lock())

    def _replica_of_branch(self, job: bytes, branch: bytes) -> Replica | None:
        return self._held.get(JobId(job), {}).get(branch)

    def _endorse(self, peer: PeerId, request: Endorse) -> Endorsed:
        """Sign a statement that `peer` is the job's leader. Raises RefusedError if it is not."""
        replica = self._replica_of_branch(request.job, request.branch)
        if (
            replica is None
            # An epoch is a Raft term.
            or replica.term != request.epoch
            or replica.leader != peer
            or self.me not in replica.voters
        ):
            raise RefusedError("this peer does not recognise the sender as the job's leader")
        return Endorsed(endorse(request.job, request.branch, request.epoch, peer, self._identity))

    # ---- messages ----

    async def handle(self, peer: PeerId, message: Message) -> None:
        """Handle a Raft message (`Mail`), or a request to remove a replica (`Dismissed`).

        Raises CodecError or RefusedError.
        """
        match message:
            # Only some Raft messages wake a dormant replica. The others are dropped.
            case Mail() | Dismissed() if message.job in self._dormant:
                if isinstance(message, Dismissed) or dormant.wakes(message.data):
                    self._supervisor.start_soon(self._wake_and_handle, peer, message)
            case Mail():
                self._deliver(peer, message)
            case Dismissed(job=job, branch=branch, incarnation=incarnation):
                replica = self._replica_of_branch(job, branch)
                if replica is not None and replica.node.incarnation == incarnation:
                    if self._branches.may_end(peer, replica):
                        replica.stop(StopReason.DISMISSED)
                    # The sender is not allowed to stop the replica. If it is a known member, its
                    # request is ignored without an error, because it might be a new leader whose
                    # election this replica has not heard of yet. Such a leader will repeat the
                    # request later.
                    elif not replica.knows(peer):
                        raise RefusedError(
                            "only a member of the job's replica group may dismiss a replica"
                        )
            case _:
                raise RefusedError(f"{type(message).__name__} is not a message for replicas")

    async def _wake_and_handle(self, peer: PeerId, message: Mail | Dismissed) -> None:
        await self.wake(JobId(message.job), to_lead=False)
        with suppress(RefusedError):
            await self.handle(peer, message)

    def _deliver(self, peer: PeerId, mail: Mail) -> None:
        """Pass a Raft message to its replica, or dismiss a sender that is not a member any more."""
        # `mail.sender` and `mail.to` are the incarnations of the two replicas.
        sender = NodeId(peer, mail.sender)
        replica = self._replica_of_branch(mail.job, mail.branch)
        if replica is None or replica.node.incarnation != mail.to:
            # The addressee is gone. If we abandoned its group, the sender has missed that.
            if (mail.job, mail.branch, mail.to) in self._abandoned_groups:
                self._client.dismiss(mail.job, mail.branch, sender)
            return
        self.absences.heard(replica.job)
        is_member = sender in replica.raft.log.config.members
        # This notice is not a Raft message. With it, the leader puts the group to sleep.
        if mail.data == dormant.NOTICE:
            if sender == replica.raft.leader and self._may_sleep(replica):
                self._make_dormant(replica)
        elif replica.leads() and not is_member and membership.is_settled(replica.raft):
            # `is_settled` means that the list of members is committed, so the removal is final.
            self._client.dismiss(mail.job, mail.branch, sender)
        # A replica that hears its leader ignores strangers. One without a leader listens to
        # anybody, because its log may not list the newest members yet.
        elif self._branches.may_write(peer, replica):
            replica.loop.mail(sender, mail.data)

    async def request(self, peer: PeerId, message: Message) -> Message:
        """Answer `Enlist`, `Survey` or `Endorse`. Raises PeerError, BadSignature or CodecError."""
        await self._loaded.wait()
        match message:
            case Enlist():
                return await self._answer_enlist(peer, message)
            case Survey():
                return await self._answer_survey(message)
            case Endorse():
                return self._endorse(peer, message)
            case _:
                raise RefusedError(f"{type(message).__name__} is not a request for replicas")

    async def survey(self, peer: PeerId, survey: Survey) -> Surveyed | None:
        """Ask `peer` about its replicas of a job, and return None if it does not answer. `peer` may
        be this peer itself.
        """
        return (
            await self._answer_survey(survey)
            if peer == self.me
            else await self._client.survey(peer, survey, SURVEY_TIMEOUT_S)
        )

    async def _answer_survey(self, survey: Survey) -> Surveyed:
        """Report on this peer's replicas of a job, and on whether the job has ended."""
        job = JobId(survey.job)
        await self.wake(job, to_lead=False)
        replica = self._replica_of_branch(job, survey.branch)
        # A steady replica has had a leader throughout the recent past.
        steady = replica in self._recoveries and self._recoveries[replica].steady
        # True if this peer has stored the job's outcome. A failure in a branch without the majority
        # counts only if that branch includes the log position in the survey.
        is_final = self._knowledge.is_final(job, (survey.branch, survey.term, survey.index))
        return surveyed(self._replicas_of(job), survey, is_final, steady)

    async def _answer_enlist(self, peer: PeerId, enlist: Enlist) -> Enlisted:
        """Create an empty replica at the request of `peer`. It is on disk when this returns."""
        job, spec = self._admission.check(enlist.spec)
        if job not in self._held and not self._client.runs(self.me, spec):
            raise RefusedError("this peer may not run the job")
        # `own` lists the protocol features that this peer supports.
        if missing := self._needs.missing(spec, self._needs.own):
            raise RefusedError(f"this peer lacks {in_words(missing)}")
        if not self._admission.has_room():
            raise RefusedError("this machine's disk is full")
        # The *lineage* is a chain of signatures by which each replica has enlisted the next,
        # beginning with those in the job's spec. These calls raise unless it includes both the
        # sender and this peer, and the key decrypts the job's environment.
        prove(enlist.lineage, job, spec, peer)
        lineage = prove(enlist.lineage, job, spec, self.me)
        env_encryption.decrypt_env(spec, enlist.key)
        wrapped_key = env_encryption.wrap(enlist.key, job, self._identity)
        # The checks below see only open replicas. `wake` takes the job's lock, so it comes first.
        await self.wake(job, to_lead=False)
        async with self._lock(job):
            if self._knowledge.is_final(job):
                raise RefusedError("the job is over")
            if len(self.all()) >= REPLICAS_HELD_MAX:
                raise RefusedError("this peer holds as many replicas as it can")
            # `check_first_enlist` and `check_enlist` raise RefusedError if this peer must not join
            # the branch. Otherwise each existing replica of the job is dealt with:
            # - One of the same branch, or an empty one, is stopped and deleted at once.
            # - One with another branch's data stays until the new one has data too
            #   (`BranchChoice.settle`).
            if all(replica.empty for replica in self._replicas_of(job)):
                self._branches.check_first_enlist(peer, job, enlist.branch, self._former.get(job))
            for replica in self._replicas_of(job):
                self._branches.check_enlist(peer, enlist.branch, replica)
                if replica.branch.name == enlist.branch.name or replica.empty:
                    replica.stop(StopReason.REPLACED)
                    while replica in self.all():
                        await self.changed.park()
            info = ReplicaInfo(
                job,
                enlist.branch,
                self._new_node(),
                enlist.spec,
                enlist.blobs,
                wrapped_key,
                lineage,
            )
            # Cancellation must not leave a half-created replica on disk.
            with trio.CancelScope(shield=True):
                try:
                    await self._start(await self._store.create(info), enlister=peer)
                except OSError as error:
                    raise PeerError(
                        f"this machine's disk can't store a replica: {error.strerror or error}"
                    ) from error
        return Enlisted(info.node.incarnation)

    # ---- notifications from the rest of the peer ----

    def down(self, peer: PeerId) -> None:
        """Notify all replicas that the connection to `peer` broke, which may start elections."""
        for replica in self.all():
            replica.disconnected(peer)

    def heard(self, job: JobId, announced: Standing) -> None:
        """Handle a verified announcement from a job's leader.

        If the announced branch outranks the branch of a replica on this peer, that replica yields
        to the announced branch (see `BranchChoice.give_way`).
        """
        for replica in self._replicas_of(job):
            if self._nursery is not None and self._branches.beats(announced, replica):
                self._nursery.start_soon(self._branches.give_way, replica, announced)

    def drop(self, job: JobId) -> None:
        """Stop and delete this peer's replicas of a job that has been removed from the grid."""
        for replica in self._replicas_of(job):
            replica.stop(StopReason.REMOVED)

    def hand_over(self) -> None:
        """Resign from leading all jobs, so that other peers take them over."""
        for replica in self.all():
            replica.resign()

    async def await_successors(self) -> None:
        """Wait until each job whose leader is changing has committed an entry under a successor.

        Only then can the successor remove this peer from the group. If it left sooner, a group of
        two would lose its majority, and hold the job's output back for minutes.
        """
        for replica in self.all():
            while self._is_changing_leader(replica):
                await replica.progress.park()

    def _is_changing_leader(self, replica: Replica) -> bool:
        """Return whether the group had a leader lately, and no other peer has taken over yet."""
        if replica.closed.is_set() or replica.job_state.outcome is not None:
            return False
        # Another peer leads, and an entry of its term has been applied here.
        has_successor = (
            replica.leader not in (None, self.me)
            and replica.raft.log.term_at(replica.applied_index) == replica.term
        )
        was_led = self._clock() - replica.loop.heard_s < RECOVERY_S
        return len(replica.voters) > 1 and was_led and not has_successor
