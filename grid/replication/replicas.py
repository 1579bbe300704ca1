"""Manages all replicas of job logs on this peer, and routes other peers' messages to them.

Each job has a log of its tasks, results and output. Several peers each hold a copy, called a
replica, and form a Raft group. Each peer has one `ReplicaManager`.

- A replica is written to disk before this peer acknowledges it, so that it is found again after a
  restart. Its files are called its journal.
- If a group loses its majority, the survivors copy their log into a new group, called a *branch*.
  After a partition, a job can thus have several rival branches, and this peer may briefly hold a
  replica of more than one. At most one continues here (see `branch_choice.py`).
- While a job is far back in a queue, its replicas are closed, or *dormant* (see `dormant.py`).
- A replica that has been removed never resumes. The peer can only rejoin with an empty replica and
  a new incarnation. An incarnation is the random number that identifies a replica within its group.
- The sender of a request is identified by its authenticated connection. `BranchChoice.may_end`
  decides which peers are allowed to stop a replica.

For example, a job is submitted on peer A, and should have replicas on A, B and C:

1. A *founds* the group. It *enlists* B and C, which means that it asks each to create an empty
   replica. It then starts its own replica as the leader.
2. The replicas exchange Raft messages, which arrive as `Mail`.
3. A is switched off, and B wins the election. B has the voters *endorse* it. Their signatures prove
   to peers outside the group that B leads the job.
4. If C is lost too, B *surveys* the other members: it asks where their logs end, and whether they
   hear a leader. Without a majority, B opens a branch.

A leader *dismisses* a replica that is not a member any more, which tells it to stop for good.

The manager leaves the life of a replica to three parts, and offers their methods to the peer:

    supervision.py   loads, runs and removes the open replicas
    dormancy.py      closes and wakes the replicas of queued jobs
    founding.py      creates the replicas of new groups and of new members
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path

from dht.core.callbacks import NameOf
from dht.core.identity import Identity, PeerId, short_id
from grid.protocol import codec, queueing
from grid.protocol.branches import endorse
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, JobSpec
from grid.protocol.job_needs import NeedTable
from grid.protocol.messages import (
    Dismissed,
    Endorse,
    Endorsed,
    Enlist,
    Mail,
    Message,
    Survey,
    Surveyed,
)
from grid.replication import dormant, membership, placement, returning
from grid.replication.branch_choice import BranchChoice, surveyed
from grid.replication.client import ReplicaClient
from grid.replication.dormancy import Dormancy
from grid.replication.environment import Environment, ReplicaChecks
from grid.replication.former import FormerReplicas
from grid.replication.founding import Founder
from grid.replication.raft.messages import NodeId
from grid.replication.recovery import SURVEY_TIMEOUT_S, Knowledge, QuorumRecovery
from grid.replication.replica import Hooks, Replica
from grid.replication.returning import Absences
from grid.replication.stop_reason import StopReason
from grid.replication.store import ReplicaStore
from grid.replication.supervision import ReplicaSupervisor
from grid.replication.survey import RECOVERY_S
from grid.transport.mesh import Mesh

__all__ = ["Environment", "ReplicaChecks", "ReplicaManager"]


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
        admission: ReplicaChecks,
        name: NameOf = short_id,
    ) -> None:
        self.me = identity.id
        self.name = name
        """A function that returns a machine's name for a message to the user."""
        self._identity = identity
        self._admission = admission
        self._knowledge = knowledge
        self._clock = clock = environment.clock
        self._client = client = ReplicaClient(
            identity, links, clock, environment.wall, admission.has_left, admission.runs
        )
        needs = admission.needs or NeedTable()
        self._branches = branches = BranchChoice(self.me, client, knowledge, clock)
        self.absences: Absences = Absences(clock, lambda: (*replicas.held, *dormancy.records))
        """Tracks the jobs whose other replicas have been silent since this machine was last off."""

        self._replicas = replicas = ReplicaSupervisor(
            ReplicaStore(folder, environment.disk, environment.at),
            FormerReplicas(folder.with_name(f"{folder.name}.former")),
            identity,
            client,
            branches,
            self.absences,
            hooks,
            needs,
            environment,
            admission,
            self._new_recovery,
            on_dormant=lambda record: dormancy.add(record),
        )
        self._dormancy = dormancy = Dormancy(
            self.me, replicas, client, hooks, environment, admission
        )
        self._founder = founder = Founder(
            identity,
            replicas,
            dormancy,
            client,
            branches,
            knowledge,
            needs,
            environment,
            admission,
        )

        self.run = replicas.run
        self.all = replicas.all
        self.get = replicas.get
        self.heard = replicas.heard
        self.needs_repair = dormancy.needs_repair
        self.put_to_sleep = dormancy.put_to_sleep
        self.wake = dormancy.wake
        self.found = founder.found

    def _new_recovery(self, replica: Replica, loaded: bool, started_s: float) -> QuorumRecovery:
        """Return the watcher that opens a branch if the replica's group loses its majority."""
        return QuorumRecovery(
            replica,
            self._clock,
            self._client,
            self._founder.open_branch,
            self._knowledge,
            loaded,
            self.name,
            started_s,
            partial(self.awaits_other_replicas, replica.job),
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
        recovery = self._replicas.recoveries.get(replica)
        return recovery.waiting if recovery is not None else ""

    def awaits_other_replicas(self, job: JobId) -> bool:
        """Return True if this peer must hear from another replica before it continues the job.

        While this machine was off, others may have run or cancelled a job that it had queued.
        Continuing alone would run that job again (see `returning.py`).
        """
        group = self.get(job) or self._dormancy.records.get(job)
        if group is None or not self.absences.is_unheard(job):
            return False
        revoked = self._admission.revoked()
        others = [peer for peer in group.members if peer != self.me and peer not in revoked]
        # There is nobody to wait for if the group has no other member, or if one is connected.
        if not others or any(self._client.is_connected(peer) for peer in others):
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

    # ---- messages ----

    async def handle(self, peer: PeerId, message: Message) -> None:
        """Handle a Raft message (`Mail`), or a request to remove a replica (`Dismissed`).

        Raises CodecError or RefusedError.
        """
        match message:
            # Only some Raft messages wake a dormant replica. The others are dropped.
            case Mail() | Dismissed() if message.job in self._dormancy.records:
                if isinstance(message, Dismissed) or dormant.wakes(message.data):
                    self._replicas.tasks.start_soon(self._wake_and_handle, peer, message)
            case Mail():
                self._deliver(peer, message)
            case Dismissed(job=job, branch=branch, incarnation=incarnation):
                replica = self._replicas.of_branch(job, branch)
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
        sender = NodeId(peer, mail.sender)
        replica = self._replicas.of_branch(mail.job, mail.branch)
        if replica is None or replica.node.incarnation != mail.to:
            # The addressee is gone. If we abandoned its group, the sender has missed that.
            if (mail.job, mail.branch, mail.to) in self._founder.abandoned:
                self._client.dismiss(mail.job, mail.branch, sender)
            return
        self.absences.heard(replica.job)
        is_member = sender in replica.raft.log.config.members
        # This notice is not a Raft message. With it, the leader puts the group to sleep.
        if mail.data == dormant.NOTICE:
            if sender == replica.raft.leader and self._dormancy.may_sleep(replica):
                self._dormancy.close(replica)
        elif replica.has_lease() and not is_member and membership.is_settled(replica.raft):
            # The list of members is committed, so the removal is final.
            self._client.dismiss(mail.job, mail.branch, sender)
        # A replica that hears its leader ignores strangers. One without a leader listens to
        # anybody, because its log may not list the newest members yet.
        elif self._branches.may_write(peer, replica):
            replica.loop.mail(sender, mail.data)

    async def request(self, peer: PeerId, message: Message) -> Message:
        """Answer `Enlist`, `Survey` or `Endorse`. Raises PeerError, BadSignature or CodecError."""
        await self._replicas.loaded.wait()
        match message:
            case Enlist():
                return await self._founder.answer_enlist(peer, message)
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
        replica = self._replicas.of_branch(job, survey.branch)
        recoveries = self._replicas.recoveries
        has_steady_leader = replica in recoveries and recoveries[replica].steady
        # A failure in a branch without the majority counts only if that branch includes the log
        # position in the survey.
        has_outcome = self._knowledge.is_final(job, (survey.branch, survey.term, survey.index))
        return surveyed(self._replicas.of_job(job), survey, has_outcome, has_steady_leader)

    def _endorse(self, peer: PeerId, request: Endorse) -> Endorsed:
        """Sign a statement that `peer` is the job's leader. Raises RefusedError if it is not."""
        replica = self._replicas.of_branch(request.job, request.branch)
        if (
            replica is None
            or replica.term != request.epoch
            or replica.leader != peer
            or self.me not in replica.voters
        ):
            raise RefusedError("this peer does not recognise the sender as the job's leader")
        return Endorsed(endorse(request.job, request.branch, request.epoch, peer, self._identity))

    # ---- notifications from the rest of the peer ----

    def down(self, peer: PeerId) -> None:
        """Notify all replicas that the connection to `peer` broke, which may start elections."""
        for replica in self.all():
            replica.disconnected(peer)

    def drop(self, job: JobId) -> None:
        """Stop and delete this peer's replicas of a job that has been removed from the grid."""
        for replica in self._replicas.of_job(job):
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
