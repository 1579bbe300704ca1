"""Builds the parts of a peer that accept jobs, store their logs and run their scripts.

Each submitted job has its own Raft group, and the group's leader runs the job's script. A job
passes through the main parts in this order:

1. `submissions` signs the job, and chooses the peers that will store its log.
2. `hosted` creates the log, and reacts to its commits and elections.
3. When this peer is elected, `led` creates a *run*, which executes the job for one Raft term.
   `gossip` announces the job to the grid.
4. The run waits in `admission`, and then starts the script.
5. After the job has ended, `repair` keeps enough copies of its results until `retention` or
   `removals` deletes them.

A part that needs one that is built later gets a lambda, which it calls only when both exist.
"""

from __future__ import annotations

import functools
import time
from functools import partial

from dht.core.identity import PeerId, peer_id
from dht.core.membership import Certificate, Chain
from dht.node import Node
from grid.peer.assembly.connections import Connections
from grid.peer.assembly.local import Local
from grid.peer.assembly.work import Work
from grid.peer.jobs.cancellations import Cancellations
from grid.peer.jobs.file_servers import FileServers
from grid.peer.jobs.gossip import Gossip
from grid.peer.jobs.hosted_jobs import HostedJobs
from grid.peer.jobs.job_answers import JobAnswers
from grid.peer.jobs.job_list import JobList
from grid.peer.jobs.leader_check import Witnesses
from grid.peer.jobs.led_jobs import LedJobs
from grid.peer.jobs.queries import JobQueries
from grid.peer.jobs.snapshots import Snapshots
from grid.peer.jobs.submission import Submissions
from grid.peer.jobs.verification import Verification
from grid.peer.kept.adoption import Adoption
from grid.peer.kept.holdings import Holdings
from grid.peer.kept.owner_requests import OwnerRequests
from grid.peer.kept.removals import Removals
from grid.peer.kept.repair import Repair
from grid.peer.members.directory import Directory
from grid.peer.policy.quarantine import Quarantine
from grid.peer.queue import admission, watched
from grid.peer.queue.capacities import Capacities
from grid.peer.queue.dormancy import Dormancy
from grid.peer.queue.job_queue import JobQueue
from grid.peer.queue.machine_facts import machine_facts
from grid.peer.queue.offers import Offers
from grid.peer.queue.older_hosts import OlderHosts
from grid.peer.queue.placement import Placer
from grid.peer.queue.reserving import Reserving
from grid.peer.rest.controller import RestController
from grid.peer.reuse.requests import ReuseRequests
from grid.peer.reuse.retries import RetrySpecs
from grid.peer.steps.waiting import Dependencies
from grid.peer.takeover.readiness import Readiness
from grid.peer.takeover.successors import Candidates
from grid.protocol.job import JobSpec, open_spec
from grid.protocol.messages import Insist, Offer, Reserve
from grid.replication.replicas import Environment, ReplicaChecks, ReplicaManager
from grid.storage.copies import KEPT_SHARE, CopyHolder
from grid.storage.disk_health import has_room
from grid.worker.workspace import Services


class Leadership:
    """The parts that announce, lead and replicate jobs, and answer questions about them."""

    def __init__(self, local: Local, net: Connections, work: Work) -> None:
        """Build on the earlier layers: `local` has this machine's own state, `net` its connections,
        and `work` the parts that run tasks.
        """
        self._local = local
        self._net = net
        self._build_leading(local, net, work)
        self._build_answering(local, net, work)
        self._build_queue(local, net, work)
        self._build_ending(local, net)
        self._build_submitting(local, net)

    def _build_leading(self, local: Local, net: Connections, work: Work) -> None:
        """Build the parts that announce jobs and run their scripts."""
        jobs = local.jobs
        store = local.store
        membership = local.membership
        machine = local.machine
        mesh = net.mesh
        post = net.outgoing.post
        nursery = net.supervisor
        # Disk space. Loading the ended jobs raises the store's quota, so it must come before
        # `CopyHolder` gets its fraction of that quota.
        self.retention = local.load_ended_jobs()
        quota_bytes = int(KEPT_SHARE * store.quota_bytes)
        self._copies = CopyHolder(jobs.me, store, net.fetcher, post, quota_bytes)
        # Announcements, from which all peers learn each job's leader and state.
        self.gossip = Gossip(
            jobs.me,
            membership.grid,
            local.board,
            net.node,
            mesh,
            net.outgoing,
            self._check,
            local.rng,
            lambda job, entry: self.hosted.heard(job, entry),
            lambda job, leader: self.cancellations.heard_running(job, leader),
            Witnesses(jobs.me, local.board, lambda *asked: self.replicas.survey(*asked), nursery),
        )
        # `--verify`, and the list of the machines that it has caught returning wrong results.
        self.quarantine = Quarantine(
            local.home.path / "quarantine", membership, machine.wall_s, post, mesh.connected
        )
        self._verification = Verification(
            membership, mesh, net.node, self.quarantine, jobs.names, local.directory.roster.origin
        )
        # Running scripts: whether this machine is willing, whether it is able, and the runs.
        self.rest_controller = RestController(
            local.home, local.profile, machine, mesh, net.outgoing, nursery
        )
        self.readiness = Readiness(
            work.services,
            jobs,
            nursery,
            lambda: local.profile.leaving,
            net.mesh.connected,
            lambda job, entry: self.older_hosts.withheld_readiness(job, entry),
        )
        self.led = LedJobs(
            membership.identity,
            local.profile,
            work.services,
            jobs,
            self.gossip,
            mesh,
            net.outgoing,
            self._verification,
            self._copies,
            nursery,
            net.access,
            self.readiness,
            Candidates(jobs, mesh, self._may_run, lambda: self.submissions.connect_widely()),
            lambda: self.admission,
            work.helper,
            lambda job, spec, name_of: machine_facts(self.placer, net.access, job, spec, name_of),
        )

    def _build_answering(self, local: Local, net: Connections, work: Work) -> None:
        """Build the parts that have the jobs' logs, and answer commands such as `grid show`."""
        jobs, store, membership = local.jobs, local.store, local.membership
        mesh, nursery = net.mesh, net.supervisor
        self.file_servers = FileServers(work.services, mesh, work.services.name_of)
        self.queries = JobQueries(self._answers(work.services), mesh, membership.grid)
        self.cancellations: Cancellations = Cancellations(
            local.home.path / "jobs.cancelled", self.queries, nursery
        )
        self.reuse: ReuseRequests = ReuseRequests(self.queries, store, net.fetcher, membership)
        self.retries = RetrySpecs(self.reuse)
        self.job_list = JobList(
            local.rows,
            net.node,
            mesh,
            net.presence,
            membership,
            partial(_count_expected, local.directory, net.node),
            self.queries.local.reasons.add,
        )
        # The jobs' Raft replicas. `dormancy` closes those of waiting jobs to save resources.
        self.hosted: HostedJobs = HostedJobs(
            jobs, self.led, self.queries, work.helper, store, self._copies, nursery, self._replicas
        )
        self.replicas: ReplicaManager = self.hosted.replicas
        self.dormancy: Dormancy = Dormancy(self.hosted)

    def _build_queue(self, local: Local, net: Connections, work: Work) -> None:
        """Build the queue, in which a job reserves resources on a machine before it starts.

        `reserving` serves such requests here, `offers` tracks what each machine has free, and
        `placer` chooses one.
        """
        jobs, mesh = local.jobs, net.mesh
        self.reserving = Reserving(
            work.services, local.profile, self.queries.open_old_spec, self._send
        )
        self.offers: Offers = Offers(
            jobs,
            mesh,
            self._send,
            lambda: self.job_queue.request_round(),
        )
        self.capacities: Capacities = Capacities(
            local.home, local.profile, work.services, mesh, net.outgoing, lambda: net.members.out
        )
        self.placer: Placer = Placer(
            self.offers,
            work.services,
            self.led.candidates,
            self.rest_controller.neighbours,
            self.capacities,
        )
        self.older_hosts: OlderHosts = OlderHosts(self.placer)
        self.job_queue: JobQueue = JobQueue(self.placer, self.dormancy)

    def _build_ending(self, local: Local, net: Connections) -> None:
        """Build the parts that find ended jobs' files, pass them on, and copy or remove them."""
        jobs, membership = local.jobs, local.membership
        mesh, nursery = net.mesh, net.supervisor
        self.holdings = Holdings(jobs, local.archive, local.profile, mesh, net.node, net.fetcher)
        self.dependencies = Dependencies(self.queries, self.holdings, self.job_list)
        self.admission: admission.JobAdmission = admission.JobAdmission(
            self.dependencies,
            self.older_hosts,
            self.led.kept,
            self.rest_controller.scripts,
            self.job_queue,
        )
        self.adoption = Adoption(self.hosted, self.holdings, net.access)
        self.repair = Repair(jobs, self.holdings, self.adoption, net.access)
        self.removals = Removals(self.hosted, self.holdings, membership)
        self.owner_requests: OwnerRequests = OwnerRequests(
            jobs, self.queries, membership, self.removals, nursery, lambda: net.members.out
        )

    def _build_submitting(self, local: Local, net: Connections) -> None:
        """Build the part that accepts new jobs from this machine's user."""
        self.submissions: Submissions = Submissions(
            local.membership,
            local.store,
            net.node,
            net.mesh,
            self.replicas.choose,
            local.rng,
            net.access,
            self._verification.check_owners,
            self.reuse.prepare,
            self.retries.make,
            self.placer.place,
            partial(watched.place, self.placer),
            self.queries.local.rows.ids,
        )

    def _send(self, peer: PeerId, message: Reserve | Insist | Offer) -> None:
        """Deliver a message of the queue, which treats this machine like any other."""
        if peer != self._local.jobs.me:
            self._net.outgoing.post(peer, message)
        elif isinstance(message, Reserve):
            self.reserving.reserve(peer, message)
        elif isinstance(message, Insist):
            self.reserving.insist(peer, message)
        else:
            self.offers.heard(peer, message)

    def _answers(self, services: Services) -> JobAnswers:
        """Build the part that answers questions about this peer's jobs."""
        net = self._net
        return JobAnswers(
            self._local.rows,
            net.access.check_cancel,
            refusing=lambda spec: net.access.explain(spec) + net.links.explain(),
            for_owner=lambda *asked: self.owner_requests.answer(*asked),
            reusable=lambda *asked: self.reuse.answer(*asked),
            machines=functools.partial(net.inventory.machines, runs=self._may_run),
            why_stalled=self.file_servers.explain,
            why_leaderless=lambda job: self.replicas.waiting(job),
            awaits_other_replicas=lambda job: self.replicas.awaits_other_replicas(job),
            send_announcement=self.gossip.send,
            wake=lambda job: self.hosted.wake(job),
            may_be_behind=lambda held: self.dormancy.may_be_behind(held),
            snapshot=Snapshots(self._local.jobs, services).answer,
            awaited=lambda held: self.placer.awaited(held),
            awaited_members=lambda held: self.placer.awaited_members(held),
            insist=lambda run: self.job_queue.insist(run),
        )

    def _replicas(self, hosted: HostedJobs) -> ReplicaManager:
        """Build the manager of this peer's Raft replicas, which reports changes to `hosted`."""
        local = self._local
        net = self._net
        machine = local.machine
        return ReplicaManager(
            local.home.jobs,
            local.membership.identity,
            net.mesh,
            hooks=hosted,
            knowledge=hosted,
            environment=Environment(
                disk=machine.journal_disk(),
                rng=local.rng,
                entropy=machine.entropy,
                wall=machine.wall_s,
                at=machine.at,
            ),
            admission=ReplicaChecks(
                check=lambda signed: open_spec(signed, self._check, local.membership.grid),
                has_left=net.node.has_left,
                runs=self._may_run,
                revoked=lambda: net.members.out,
                needs=local.jobs.needs,
                has_room=lambda: has_room(local.store),
            ),
            name=local.names.look_up,
        )

    def _check(self, chain: Chain) -> Certificate:
        return self._local.membership.check(chain, time.time())

    def _may_run(self, peer: PeerId, spec: JobSpec) -> bool:
        """Return True if the peer may run the job's tasks, keep its log and lead it."""
        return self._net.access.runs(peer, spec) and not self.quarantine.bars(spec.owner, peer)


def _count_expected(directory: Directory, node: Node) -> int:
    """Return the number of members, without those that have left in order."""
    return sum(
        not (directory.is_out(machine) or node.has_left(peer_id(key)))
        for key, machine in directory.machines().items()
    )
