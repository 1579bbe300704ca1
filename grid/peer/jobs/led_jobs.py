"""Connects the jobs that this peer leads to the rest of the grid.

One execution of a job on its leader is a *run* (`grid.scheduler.job_run`), and it lasts for one
*epoch*, which is a numbered term of leadership. The scheduler itself knows nothing about the
network. This module gives each run three things:

- its connection to the *helpers*, which are the other peers that execute its tasks;
- a `CopyManager`, which arranges for other peers to store copies of the job's files and results;
- a way to publish the signed announcements from which other peers learn of the job.

A run begins in one of two ways:

- A submitted job has a Raft log. When this peer becomes its leader, `leading.py` calls
  `new_run`, and starts the result.
- A job of `grid.connect()` has no log and never gets another leader. `grid.peer.commands.attached`
  builds its run, and passes it to `start_alone`.

Either kind of run calls `connect` once it is ready to hand out tasks, and `announce` to publish its
state.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht.core.callbacks import NameOf
from dht.core.identity import Identity, PeerId
from dht.supervision import Nursery
from grid.ipc import wire
from grid.peer.asking import request
from grid.peer.home import parse_address
from grid.peer.takeover.kept_scripts import KeptScripts
from grid.peer.takeover.replicated_run import Admitter, ReplicatedRun
from grid.protocol.gossip.announcements import sign_announcement
from grid.protocol.job import JobId, JobSpec, SignedSpec, first_leader, job_id
from grid.protocol.messages import Announcement, LoneFailure, Needs
from grid.protocol.traits import Trait
from grid.scheduler.helpers.helpers import HelperPolicy, Helpers
from grid.scheduler.helpers.machines import MachineFacts
from grid.scheduler.job_run import JobRun, Links
from grid.scheduler.recorder import recorded_leaders
from grid.scheduler.verify.gate import open_gate
from grid.storage.copies import CopyHolder, CopyManager
from grid.worker.stealing.helper import Helper
from grid.worker.stealing.loopback import Loopback

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.gossip import Gossip
    from grid.peer.jobs.verification import Verification
    from grid.peer.members.profile import Profile
    from grid.peer.policy.access import Access
    from grid.peer.takeover.readiness import Readiness
    from grid.peer.takeover.successors import Candidates
    from grid.peer.wiring import Wiring
    from grid.replication.replica import Replica
    from grid.scheduler.job_life import JobLife
    from grid.scheduler.tasks.dispatcher import Post
    from grid.transport.hello import Hello
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue
    from grid.worker.workspace import Services, Workspace

RECORDED: Final = Trait.ACTORS, Trait.FUTURES, Trait.OUTPUTS
"""The traits that are added to a job's needs when it first uses them. Other machines must learn
of them, because they treat such a job differently.
"""


@dataclass
class LedJobs:
    """Creates and announces this peer's runs."""

    identity: Identity
    profile: Profile
    """This peer's description of itself, which includes its address."""
    services: Services
    """The resources that all jobs on this peer share, such as the slots and the blob store."""
    jobs: JobRegistry
    gossip: Gossip
    mesh: Mesh
    """The connections to other peers."""
    outgoing: OutgoingQueue
    verification: Verification
    """Knows which peers are barred from a job because `--verify` caught a wrong result."""
    copy_holder: CopyHolder
    """Keeps this peer's own copies of jobs' blobs."""
    nursery: Nursery
    access: Access
    """Decides which peers may run a job, by their policies and releases."""
    readiness: Readiness
    """Remembers for each job whether this machine can start its script."""
    candidates: Candidates
    """A run uses these to search for another machine that can start its script."""
    admission: Callable[[], Admitter]
    """A function, because the queue is built after this object."""
    helper: Helper
    """The part of this peer that runs other leaders' tasks. It may still be running some for a job
    of which this peer has just become the leader.
    """
    machine_facts: Callable[[JobId, JobSpec, NameOf], MachineFacts]
    """Describes the machines to a run. The tables behind it are built after this object."""

    def __post_init__(self) -> None:
        self.loopback = Loopback(self.identity.id, self.outgoing, self.mesh, self.nursery)
        """Sends the runs' messages, including those to this peer's own `helper`."""
        self.kept = KeptScripts(self.services, self.profile, self.helper)
        """The scripts' processes that are still running from an earlier term of leadership."""

    def declare(self, wiring: Wiring) -> None:
        """Subscribe to peers' connecting and disconnecting, and to changes of the policy that says
        whose jobs this peer runs.
        """
        wiring.on_up.append(self._up)
        wiring.on_lost.append(self.down)
        wiring.on_policy.append(self.policy_changed)

    def new_run(self, replica: Replica, term: int, life: JobLife) -> JobRun:
        """Create a run of a job whose Raft log this peer leads in `term`, but do not start it."""
        return ReplicatedRun(
            replica,
            term,
            life,
            self.services,
            self.links(replica.info.signed, replica.spec, replica.voters),
            self.readiness,
            self.candidates,
            self.admission(),
            self.kept,
        )

    def policy_changed(self) -> None:
        """Stop running the jobs that this peer's new policy refuses.

        This peer also resigns as their leader, so that other peers can continue them.
        """
        for run in self.jobs.runs():
            if (
                isinstance(run, ReplicatedRun)
                and not run.awaits_machine
                and self.access.refusal(run.spec)
            ):
                run.abandon()
                # Offer the leadership to those voters that may run the job.
                successors = self.access.runners(run.replica.voters, run.spec)
                run.replica.resign(successors)

    def links(self, signed: SignedSpec, spec: JobSpec, replicas: Sequence[PeerId]) -> Links:
        """Return a run's ties to the other peers. `replicas` are those that store the job's log."""
        wanted_copies = spec.options.replicas
        copies = CopyManager(
            job_id(signed.payload),
            self.identity.id,
            self.copy_holder,
            self.outgoing.post,
            self.mesh.connected(),
            replicas,
            self.mesh.read_blob,
            # The number of copies of a blob that can't be computed again, and then that of a costly
            # result.
            max(1, min(wanted_copies, len(replicas))),
            wanted_copies,
            # The job's files are spread over the peers that may run it, except for its submitter.
            first_leader(spec),
            lambda peer: self.access.runs(peer, spec),
        )
        return Links(copies, self.connect, lambda run: self.announce(run, signed))

    def start_alone(self, run: JobRun, signed: SignedSpec, pins: str) -> None:
        """Start the run of a `grid.connect()` job, which has no replicated log. Raises OSError.

        `pins` is the name under which the job's files are pinned (protected from eviction) in this
        peer's store. They are unpinned when the job ends.
        """
        self.jobs.begin(run.job, run, signed)
        run.announce()
        self.nursery.start_soon(self._run_alone, run, pins)

    async def _run_alone(self, run: JobRun, pins: str) -> None:
        """Run a job without a log to its end, and then release its files."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run.copies.run)
                await run.run()
                nursery.cancel_scope.cancel()
        finally:
            self.services.store.unpin(pins)
            self.copy_holder.release(run.job)
            if run.life.outcome is not None:
                self.jobs.ended(run)

    def connect(self, run: JobRun, workspace: Workspace, nursery: trio.Nursery) -> Helpers:
        """Return the object through which the run hands out tasks to other peers."""
        assert run.scheduler is not None
        members = self.verification.members(run.spec)
        may_lead = run.replica.has_lease if run.replica is not None else (lambda: True)
        policy = HelperPolicy(
            may_lead=may_lead,
            is_barred=members.is_barred,
            is_too_old=lambda peer: self.access.is_too_old(peer, run.spec),
            # `need` is called when a process of the job tells of a trait. `request` is its
            # `wire.Need`, and the function that posts the reply.
            need=lambda *request: nursery.start_soon(self._answer_need, run, *request),
            on_blocked=run.report_blocked,
            end_shell=run.end_shell,
            machines=self.machine_facts(run.job, run.spec, lambda peer: members.names([peer])),
            # Results reach the scheduler through a gate, which checks them under `--verify`.
            open_gate=partial(open_gate, run, members),
        )
        return Helpers(
            run.scheduler,
            workspace.data,
            self.identity,
            run.epoch,
            self.loopback,
            nursery,
            partial(request, self.mesh),
            policy,
            run.copies,
        )

    async def _answer_need(self, run: JobRun, request: wire.Need, post: Post) -> None:
        """Answer a process that is about to give the job a trait, as by making its first actor."""
        trait = request.feature
        needs_table = self.jobs.needs
        error = ""
        if trait == Trait.OUTPUTS and run.replica is None:
            # `OUTPUTS` lets a task's large files stay on its machine, where they may get lost.
            error = "a job without a log can't compute a lost file again"
        elif trait == Trait.GPUS:
            await run.execution.find_gpus()
        elif trait in RECORDED and trait not in run.needs and run.scheduler is not None:
            # Tell the job's log, the table, and the helpers that hold tasks of the job (`claims`).
            run.record_need(trait)
            needs_table.add(run.spec, [trait])
            for peer in self.access.runners(run.scheduler.claims.peers(), run.spec):
                self.outgoing.post(peer, Needs(run.job, needs_table.of(run.spec)))
        post(wire.Reply(request.id, error), b"")

    # ---- announcements ----

    def announce(self, run: JobRun, signed: SignedSpec) -> None:
        """Announce the state of a run, unless this peer has lost the job's leadership."""
        if not run.abandoned:
            work = run.place is not None and bool(run.place.runner.queue)
            self.announce_state(signed, run.epoch, run.life, run.replica, work=work)

    def announce_state(
        self,
        signed: SignedSpec,
        epoch: int,
        life: JobLife,
        replica: Replica | None,
        *,
        work: bool = False,
    ) -> None:
        """Sign and publish an announcement that this peer leads a job in `epoch`.

        `work` is True if the job has queued tasks that other peers could take.
        """
        job = job_id(signed.payload)
        is_minority_failure = life.outcome is not None and life.outcome.is_minority_failure
        announcement = (LoneFailure if is_minority_failure else Announcement)(
            signed,
            epoch,
            self.identity.id,
            parse_address(self.profile.address),
            self._next_version(job, epoch),
            life.state,
            work,
        )
        if replica is not None:
            announcement = replace(
                announcement,
                branch=replica.standing_branch,
                proof=replica.proof,
                lineage=replica.info.lineage,
                leaders=tuple(recorded_leaders(replica, first_leader(replica.spec))),
            )
        self.gossip.tell(sign_announcement(announcement, self.identity))

    def _next_version(self, job: JobId, epoch: int) -> int:
        """Return the next version of this peer's announcements of a job in an epoch."""
        entry = self.jobs.announced(job)
        if entry is None or (entry.leader, entry.announcement.epoch) != (self.identity.id, epoch):
            return 1
        return entry.announcement.version + 1

    # ---- connections ----

    def _up(self, peer: PeerId, hello: Hello) -> None:
        """Notify the runs that a peer has connected and can store copies."""
        for run in self.jobs.runs():
            run.copies.up(peer)

    def down(self, peer: PeerId) -> None:
        """Notify the runs that a peer has disconnected or has stopped accepting messages."""
        for run in self.jobs.runs():
            if run.helpers is not None:
                run.helpers.lost(peer)
            run.copies.down(peer)
