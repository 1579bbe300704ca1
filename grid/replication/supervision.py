"""Loads, runs and removes the open replicas on this peer.

A replica begins in `ReplicaSupervisor.start`, which is called for a new job or branch, for another
peer's request (both in `founding.py`), and by `load` after a restart or a waking. It then passes
through `_run` and `_leave`. It is *empty* until it has received some of the log.

- The failure of one replica stops no other.
- A replica stays listed until its journal is closed and, if it is not kept, deleted.
- A removed replica's files are deleted, unless they are unreadable (see `aside.py`).
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import trio

from dht.core.identity import Identity, PeerId, short_id
from dht.supervision import Supervisor
from grid.protocol import codec, env_encryption
from grid.protocol.branches import Standing
from grid.protocol.codec import CodecError
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, JobSpec
from grid.protocol.job_needs import NeedTable
from grid.replication import aside, dormant
from grid.replication.branch_choice import BranchChoice
from grid.replication.client import ReplicaClient, collect_endorsements
from grid.replication.environment import Environment, ReplicaChecks
from grid.replication.former import FormerReplicas
from grid.replication.journal.journal import Journal, JournalDamaged, JournalTooNew, ReplicaInfo
from grid.replication.raft.log import InvariantError
from grid.replication.recovery import QuorumRecovery
from grid.replication.repair import GroupRepair
from grid.replication.replica import Founding, Hooks, Replica
from grid.replication.returning import Absences
from grid.replication.stop_reason import StopReason
from grid.replication.store import ReplicaStore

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
log = logging.getLogger(__name__)


@dataclass
class ReplicaSupervisor:
    """The open replicas on this peer, and the tasks that run them."""

    store: ReplicaStore
    former: FormerReplicas
    """The last log positions of deleted replicas, for jobs that may still be running."""
    identity: Identity
    client: ReplicaClient
    branches: BranchChoice
    absences: Absences
    hooks: Hooks
    needs: NeedTable
    environment: Environment
    admission: ReplicaChecks
    new_recovery: Callable[[Replica, bool, float], QuorumRecovery]
    """Called with a replica, whether it was loaded from disk, and the time of this peer's start."""
    on_dormant: Callable[[dormant.Dormant], None]

    def __post_init__(self) -> None:
        self.held: dict[JobId, dict[bytes, Replica]] = {}
        """The open replicas, by job and then by the name of their branch."""
        self.recoveries: dict[Replica, QuorumRecovery] = {}
        """Maps each running replica to the watcher that opens a branch if the majority is lost."""
        self.loaded = trio.Event()
        """An event that is set once `run` has gone through the replicas on disk."""
        self._changed = trio.lowlevel.ParkingLot()
        """Tasks that park here are woken whenever a replica is added or removed."""
        self._started_s = self.environment.clock()
        """The time at which `run` finished loading. A loaded replica waits for a while after it
        before it opens a branch (see `recovery.RESTART_S`).
        """
        self._job_locks = WeakValueDictionary[JobId, trio.Lock]()
        self._nursery: Supervisor | None = None
        """The owner of the background tasks, or None unless `run` is running."""

    # ---- starting and stopping replicas ----

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the replicas on disk, and run them and all later ones until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = Supervisor(nursery)
                for journal_folder in self.store.places():
                    # A dormant replica stays closed. The record lies beside the journals of all the
                    # job's branches, so it counts only for the one that it names.
                    record = dormant.load(journal_folder)
                    if record and self.store.place(record.info) == journal_folder:
                        self.on_dormant(record)
                    else:
                        await self.load(journal_folder)
                self._started_s = self.environment.clock()
                self.loaded.set()
                task_status.started()
                await self.absences.run()
        finally:
            self._nursery = None

    async def load(self, journal_folder: Path) -> None:
        """Start the replica in `journal_folder`. If it is damaged, its group will replace it."""
        try:
            await self.start(await self.store.open(journal_folder), loaded=True)
            # An earlier attempt may have reported the journal to the user as unreadable.
            aside.withdraw(self.store.folder.parent, journal_folder)
        except (JournalDamaged, JournalTooNew) as error:
            if self.store.holds_data(journal_folder):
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
            if self.store.holds_data(journal_folder):
                aside.report(
                    self.store.folder.parent,
                    journal_folder,
                    f"the job's journal can't be opened ({error})",
                )
            self.tasks.start_soon(self._load_later, journal_folder)

    def _set_aside(self, journal_folder: Path, reason: str) -> None:
        """Move an unreadable journal out of the way without deleting it, and warn the user."""
        try:
            new_path = self.store.set_aside(journal_folder, reason)
        except OSError as error:
            log.warning(
                "the replica in %s can't be read (%s) or moved aside (%s): "
                "check the disk, and run `grid doctor`",
                journal_folder,
                reason,
                error,
            )
            aside.report(self.store.folder.parent, journal_folder, reason)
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
        """Try `load` again after a pause, unless the journal has been opened in the meantime."""
        await trio.sleep(LOAD_RETRY_S)
        if not any(self.store.place(each.info) == journal_folder for each in self.all()):
            await self.load(journal_folder)

    async def _delete_journal(self, journal_folder: Path) -> None:
        """Delete the journal in the folder `journal_folder`, and only warn if that fails."""
        with trio.CancelScope(shield=True):
            try:
                await self.store.destroy(journal_folder)
            except OSError as error:
                log.warning(
                    "%s can't be removed: %s. Check the disk and its permissions",
                    journal_folder,
                    error,
                )

    @property
    def tasks(self) -> Supervisor:
        """The owner of the background tasks. Raises RefusedError unless `run` is running."""
        if self._nursery is None:
            raise RefusedError("this peer is shutting down")
        return self._nursery

    async def start(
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
                self.hooks,
                self.client.mail,
                self.environment.clock,
                random.Random(self.environment.rng.getrandbits(64)),
                # The replica calls this whenever it needs the voters' endorsements as leader.
                collect=partial(self.tasks.start_soon, self._begin_leading),
                # Once it has loaded a snapshot, this peer may hold rival branches of the job.
                settled=lambda replica: self.branches.settle(replica, self.of_job(replica.job)),
                found=founding,
                enlister=enlister,
                key=self.key(journal.info),
                needs=self.needs,
                revoked=self.admission.revoked,
            )
        except (InvariantError, CodecError, RefusedError) as error:
            await journal.close()
            raise JournalDamaged(f"this replica's journal is inconsistent: {error}") from error
        self.held.setdefault(replica.job, {})[replica.branch.name] = replica
        try:
            self.hooks.opened(replica)
        except BaseException:
            self._unregister(replica)
            with trio.CancelScope(shield=True):
                await journal.close()
            raise
        self.tasks.start_soon(self._run, replica, loaded)
        self._changed.unpark_all()
        return replica

    async def _run(self, replica: Replica, loaded: bool) -> None:
        """Run a replica and its maintenance tasks until it ends, and then clean up."""
        repair = GroupRepair(replica, self.environment.clock, self.client)
        recovery = self.recoveries[replica] = self.new_recovery(replica, loaded, self._started_s)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(repair.run)
                nursery.start_soon(recovery.run)
                nursery.start_soon(self.client.keep_connected, replica)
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
            del self.recoveries[replica]
            await self._leave(replica)

    async def _begin_leading(self, replica: Replica, term: int) -> None:
        """Collect the voters' signatures that confirm this peer as the newly elected leader.

        If a branch has replaced the replica's group in the meantime, end the group instead.
        """
        recovery = self.recoveries.get(replica)
        # After a restart, a suspension or a time without a leader, a branch may have been opened
        # without our knowledge. `is_overtaken` asks the other members about that.
        if recovery is not None and recovery.may_be_superseded:
            if await self.branches.is_overtaken(replica):
                self.client.end_group(replica, StopReason.SUPERSEDED)
                return
            recovery.may_be_superseded = False
        await collect_endorsements(self.identity, self.client, replica, term)

    async def _leave(self, replica: Replica) -> None:
        """Clean up after an ended replica. `Replica.stop_reason` decides what becomes of its files.

        - `NONE` (the peer is stopping) and `DORMANT`: they stay, to be loaded again.
        - `FAILED`: they stay for one more try at the peer's next start. After a second failure,
          `aside.failed` moves them aside.
        - `BROKEN`: they are moved aside if they hold data, as they may be the job's only copy.
        - Otherwise they are deleted.
        """
        journal_folder = self.store.place(replica.info)
        unreadable = replica.stop_reason == StopReason.BROKEN and self.store.holds_data(
            journal_folder
        )
        if replica.stop_reason not in KEPT_STOP_REASONS and not unreadable:
            log.debug(
                "job %s: this peer's replica was removed: %s",
                short_id(replica.job),
                replica.stop_reason,
            )
            has_successor = any(
                not (other_replica.empty or other_replica.stop_reason)
                for other_replica in self.of_job(replica.job)
            )
            is_done = replica.empty or replica.job_state.outcome is not None
            # Until it has a new replica with data, this peer must go on refusing branches that lack
            # this replica's entries (see `former.py`).
            if replica.stop_reason in YIELDING_STOP_REASONS and not (is_done or has_successor):
                self.former.add(replica)
            await self._delete_journal(journal_folder)
        self._unregister(replica)
        # Stop reconnecting to the members with which this peer shares no other group.
        self.client.release(
            {*replica.members} - {peer for other in self.all() for peer in other.members}
        )
        if replica.stop_reason == StopReason.DORMANT:
            record = dormant.Dormant(
                replica.info, replica.term, replica.leader, replica.members, replica.latest_notes()
            )
            dormant.save(journal_folder, record)
            self.on_dormant(record)
        elif replica.stop_reason not in UNREPORTED_STOP_REASONS:
            self.hooks.gone(replica)
        if replica.stop_reason == StopReason.FAILED:
            aside.failed(journal_folder.parent)
        elif unreadable:
            self._set_aside(
                journal_folder, "the job's log holds records that this release can't apply"
            )
        self._changed.unpark_all()

    def _unregister(self, replica: Replica) -> None:
        held = self.held.get(replica.job, {})
        if held.get(replica.branch.name) is replica:
            del held[replica.branch.name]
        if not held:
            self.held.pop(replica.job, None)

    # ---- looking up replicas ----

    def all(self) -> list[Replica]:
        """Return every replica here."""
        return [replica for held in self.held.values() for replica in held.values()]

    def of_job(self, job: JobId) -> list[Replica]:
        """Return the job's replicas here, one for each branch."""
        return list(self.held.get(job, {}).values())

    def get(self, job: JobId) -> Replica | None:
        """Return this peer's replica of the job, or None.

        If this peer has replicas of several branches, a replica that has data is preferred. Among
        those, the replica whose branch has the most ancestors is chosen.
        """
        held = self.of_job(job)
        return max(
            held,
            key=lambda replica: (not replica.empty, len(replica.branch.ancestors)),
            default=None,
        )

    def of_branch(self, job: bytes, branch: bytes) -> Replica | None:
        """Return the replica of one branch of the job, or None."""
        return self.held.get(JobId(job), {}).get(branch)

    def lock(self, job: JobId) -> trio.Lock:
        """Return the lock that ensures that only one replica of the job is created at a time."""
        return self._job_locks.setdefault(job, trio.Lock())

    def key(self, info: ReplicaInfo) -> bytes:
        """Return the key to the job's environment variables, which is stored encrypted."""
        return env_encryption.unwrap(info.wrapped_key, info.job, self.identity)

    async def until_removed(self, replica: Replica) -> None:
        """Wait until a replica that was told to stop is gone, and its files are dealt with."""
        while replica in self.all():
            await self._changed.park()

    def heard(self, job: JobId, announced: Standing) -> None:
        """Handle a verified announcement from a job's leader.

        If the announced branch outranks the branch of a replica on this peer, that replica yields
        to the announced branch (see `BranchChoice.give_way`).
        """
        for replica in self.of_job(job):
            if self._nursery is not None and self.branches.beats(announced, replica):
                self._nursery.start_soon(self.branches.give_way, replica, announced)
