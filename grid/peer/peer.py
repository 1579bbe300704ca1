"""Builds and runs a peer, the daemon on each machine of a grid.

`grid join` calls `serve`, which prepares the peer's home (its data folder) and runs a `Peer`. This
is the only module that knows all parts of the daemon. It creates the parts, and connects them to
each other directly or through callbacks. The start has four phases:

1. Load the machine's membership. If it has none, join a grid or create a new one.
2. Open the network port. The port serves both the *mesh* and the DHT. The mesh is the set of
   encrypted connections to other peers. The DHT lets peers find each other.
3. Build the parts that store files, run tasks, replicate jobs' logs and manage members, and
   register their message handlers (`Peer._start_parts`).
4. Open the control socket for the user's commands, and report that the peer is ready.

All parts run in one trio nursery. An unexpected exception in a part's background task ends only
that task (see `dht.supervision`). When `serve` returns, all tasks, child processes and sockets of
the peer are gone.
"""

from __future__ import annotations

import functools
import logging
import random
import secrets
import shutil
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio

from dht.core.identity import PeerId
from dht.core.membership import Certificate, Chain, Membership
from dht.discovery import Discovery
from dht.kademlia.protocol import is_loopback
from dht.kademlia.saved import decode_contacts
from dht.network import Address, Network, RealNetwork
from dht.node import Node
from dht.supervision import Overseer
from grid.ipc.control_client import DISPLACED, DISPLACED_TEXT, ControlError
from grid.peer.archive.archive import KEEP_S
from grid.peer.archive.retention import Retention, delete_pinned
from grid.peer.aside_blobs import AsideBlobs
from grid.peer.commands.file_commands import KnownMembers, open_files, route_files
from grid.peer.commands.grid_commands import GridCommands
from grid.peer.commands.job_commands import Commands
from grid.peer.commands.settings import Settings
from grid.peer.home import Home, JoinOptions
from grid.peer.job_registry import JobRegistry
from grid.peer.jobs.gossip import Gossip
from grid.peer.jobs.hosted_jobs import HostedJobs
from grid.peer.jobs.job_answers import JobAnswers
from grid.peer.jobs.job_list import JobList
from grid.peer.jobs.leader_check import Witnesses
from grid.peer.jobs.led_jobs import LedJobs
from grid.peer.jobs.owner_requests import OwnerRequests
from grid.peer.jobs.queries import JobQueries
from grid.peer.jobs.submission import Submissions
from grid.peer.jobs.verification import Verification
from grid.peer.machine import Machine
from grid.peer.members.inventory import Inventory
from grid.peer.members.members import Members
from grid.peer.members.membership import (
    ALONE_NOTE,
    COMPANY_S,
    check_still_member,
    enrol,
    forget_grid,
    identity_of,
)
from grid.peer.members.newcomers import Newcomers
from grid.peer.members.presence import Presence
from grid.peer.members.profile import Profile
from grid.peer.members.releases import Releases
from grid.peer.metrics_option import OFF, metrics_note
from grid.peer.migration import migrate
from grid.peer.network import locations
from grid.peer.network.checkup import Checkup
from grid.peer.network.links import Links
from grid.peer.network.listening import listen, port_note
from grid.peer.network.relays import Relays
from grid.peer.network.solitude import Solitude
from grid.peer.offered import slots_of, worker_bytes_of
from grid.peer.policy.access import Access
from grid.peer.policy.quarantine import Quarantine
from grid.peer.policy.refusals import refusals
from grid.peer.policy.shares import gpus_of, sandbox_of
from grid.peer.policy.trust import TrustList
from grid.peer.rest.manners import Manners
from grid.peer.reuse.requests import ReuseRequests
from grid.peer.router import ABOUT_JOBS, JobMessages, MessageRouter
from grid.peer.takeover.readiness import Readiness
from grid.peer.takeover.successors import Candidates
from grid.peer.usage.accounts import Accounts
from grid.peer.watching.load import LoadMeter
from grid.peer.watching.polls import Polls
from grid.peer.watching.stacks import Stacks
from grid.peer.watching.traces import Traces
from grid.peer.wheels.exchange import WheelExchange
from grid.platform import resources
from grid.protocol import limits, messages
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.job import FINAL, JobSpec, open_spec
from grid.replication import aside
from grid.replication.replicas import Admission, Environment, ReplicaManager
from grid.storage import trees
from grid.storage.blobs.fetch import Fetcher
from grid.storage.blobs.store import RESTART, BlobStore
from grid.storage.copies import KEPT_SHARE, CopyHolder
from grid.transport.hello import Hello
from grid.transport.mesh import Mesh
from grid.transport.outgoing import OutgoingQueue
from grid.worker.processes.watch import Limits
from grid.worker.slots import Slots
from grid.worker.stealing.helper import Helper
from grid.worker.workspace import Services

STORE_SHARE = 0.5
"""The fraction of the disk's free space, measured at the start, that the blob store may use.

The blob store holds jobs' code, inputs and results as files that are named by their hashes.
"""
STORE_BYTES_MIN = 1 << 30
RESTART_S = 120.0
"""After a restart, the store keeps all existing blobs for this long. That gives unfinished jobs
time to pin their blobs again, which protects the blobs from eviction.
"""
BOOTSTRAP_S = 3.0
"""The time to wait for the first answer from another peer. Thanks to this wait, a peer has normally
found its grid before it reports that it is ready.
"""
LOOK_S = 0.1
"""The interval between looks for a first contact, for a peer that waits to be dialled."""
HAND_OVER_S = 10.0
"""A leaving peer waits this long for other peers to take over the jobs that it leads. To lead a job
is to run its script. If the wait times out, the other peers that store the job's log elect a new
leader.
"""
LEAVE_S = 5.0
"""The time limit for a leaving peer to return its tasks and results to the jobs' leaders."""

Report = Callable[[dict[str, Any]], None]
log = logging.getLogger(__name__)


async def serve(options: JoinOptions, report: Report, network: Network | None = None) -> None:
    """Run a peer until it is cancelled or the user runs `grid leave`.

    `report` receives the events for the user (see `Peer`). Raises ConfigError or ControlError if
    the peer can't start or has to stop.
    """
    # The DHT's library would otherwise log each step of each lookup.
    logging.getLogger("kademlia").setLevel(logging.WARNING)
    home = Home.open(options.home, create=True)
    with home.lock():
        # Convert a home that an older release wrote. Normally this does nothing, because `grid
        # join` has already converted the home while showing its progress.
        migrate(home, lambda done, total: None)
        (home.path / DISPLACED).unlink(missing_ok=True)
        aside.reset_reports(home.path)
        # The DHT would overwrite a damaged contacts file. We therefore read the file first with
        # `aside.read`, which moves it to a safe place if it is damaged.
        aside.read(home.path, home.contacts, decode_contacts)
        await Peer(home, home.settle(options, save=False), report, network or RealNetwork()).run()


class Peer:
    """The daemon of one machine. `run` may be called only once."""

    def __init__(
        self,
        home: Home,
        options: JoinOptions,
        report: Report,
        network: Network,
        machine: Machine | None = None,
    ) -> None:
        """Prepare a peer in `home`, whose lock the caller must hold.

        `report` is called with each event that the user should see. An event is a dictionary. Its
        key "event" has the value "ready", "invite" or "news". Tests that run many peers in one
        process pass a simulated `network` and `machine`.
        """
        self.identity = identity_of(home)
        self.board = JobBoard()
        self.stop = trio.CancelScope()
        self._home = home
        self._options = options
        self._report = report
        self._network = network
        self._machine = machine or Machine()
        self._rng = random.Random(secrets.randbits(64))
        self._started_s = self._machine.wall_s()

    # `run` creates these parts.
    router: MessageRouter
    jobs: JobRegistry
    mesh: Mesh
    links: Links
    _solitude: Solitude
    inventory: Inventory
    services: Services
    replicas: ReplicaManager
    access: Access
    _profile: Profile
    _helper: Helper
    _hosted: HostedJobs
    _accounts: Accounts
    members: Members
    retention: Retention

    async def run(self) -> None:
        """Serve until this call or `self.stop` is cancelled.

        Raises ControlError if the machine can't join its grid, if it is revoked, or if another
        machine with the same identity displaces it.
        """
        home, options, machine = self._home, self._options, self._machine
        membership, bootstrap = await enrol(
            home, options.invite, self.identity, self._network, options.name or "", options.via
        )
        quota = max(STORE_BYTES_MIN, int(shutil.disk_usage(home.blobs).free * STORE_SHARE))
        store = BlobStore(home.blobs, quota)
        total = slots_of(options)
        given = Limits(
            options.name or "",
            options.memory_bytes,
            options.scratch_bytes,
            options.processes,
            options.cores,
        )
        allowed = machine.limit(given)
        pool = machine.pool(keeps_spares=total > 0)
        slots = Slots(
            pool,
            total,
            options.tags or (),
            options.memory_bytes or resources.machine_bytes()[0],
            await gpus_of(options),
        )
        pool.on_measured = slots.measured
        self.jobs = JobRegistry(
            home.jobs,
            self.identity.id,
            self.board,
            functools.partial(delete_pinned, store),
            store.pin,
        )
        self.jobs.archived.keep_s = options.keep_s or KEEP_S
        trust = TrustList(home.trusted, membership, machine.probe(), bool(options.allow_network))
        self._profile = Profile(options, membership, slots, self.jobs, self._started_s, trust)
        self.router = MessageRouter(store)
        with self.stop:
            async with trio.open_nursery() as nursery:
                overseer = Overseer(nursery)
                self.mesh, node = await listen(
                    nursery,
                    home,
                    self._profile,
                    self.router,
                    bootstrap,
                    self._network,
                    machine,
                    self._rng,
                )
                self.links = Links(self.mesh, node)
                self._solitude = Solitude(self.mesh, node, self.links, self._rng)
                load = LoadMeter(machine.counters, self.mesh.traffic)
                self.inventory = Inventory(
                    node, self.mesh, self._profile, overseer, self._solitude.why, load.read
                )
                self.board.needs.own = self._profile.hello().features
                self.access = Access(membership, lambda: trust.policy, self.mesh, self.jobs)
                fetcher = Fetcher(
                    store,
                    self.mesh.read_blob,
                    request=self.mesh.request,
                    me=self.identity.id,
                    is_connected=lambda peer: self.mesh.path(peer) is not None,
                )
                self.files = await open_files(
                    home,
                    options,
                    membership,
                    node,
                    self.mesh,
                    fetcher,
                    self.access,
                    machine,
                    self._rng,
                    overseer,
                )
                self.services = Services(
                    self.identity.id,
                    self._profile.name,
                    home.jobs,
                    home.workspaces,
                    home.envs,
                    store,
                    fetcher,
                    slots,
                    overseer,
                    worker_bytes_of(options),
                    self.inventory.count_slots,
                    self.files.answer,
                    sandbox=sandbox_of(machine.probe(), home, options),
                    limits=allowed,
                    allows_network=bool(options.allow_network),
                    is_throwaway=options.throwaway,
                    relinked=self.files.relinked,
                    refusal=self.access.refusal,
                    needs=lambda spec: self.jobs.board.needs.of(spec),
                    trusts=self.access.trusts,
                    wall_s=machine.wall_s,
                )
                # A peer that was killed may have left the working folders of its jobs behind.
                trees.remove(home.workspaces)
                if self.services.sandbox is not None:
                    pool.spares.kinds = self.services.usual_sandbox_specs
                nursery.start_soon(self._stop_if_displaced, node)
                await nursery.start(pool.run)
                overseer.keep(slots.watch)
                await self._start_parts(nursery, overseer, membership, bootstrap, node)
                await self._report_ready(node, membership)
                await trio.sleep_forever()
        if self.mesh.twins.displaced.is_set():
            (home.path / DISPLACED).touch()
            raise ControlError("twin", *DISPLACED_TEXT)
        if membership.amendments.is_revoked(membership.chain):
            check_still_member(home, membership)

    async def _stop_if_displaced(self, node: Node) -> None:
        """Stop the peer if it must yield to another machine with the same identity, such as a
        clone.
        """
        await self.mesh.twins.displaced.wait()
        # Leave the DHT without a goodbye message. The other machine has the same id, so a goodbye
        # would make peers conclude that the other machine has left.
        node.polite = False
        self.stop.cancel()

    async def _start_parts(
        self,
        nursery: trio.Nursery,
        overseer: Overseer,
        membership: Membership,
        bootstrap: list[Address],
        node: Node,
    ) -> None:
        """Build and start the parts that talk to other peers, and then open the control socket.

        Some parts depend on each other. The part that is created first gets a lambda that refers to
        the later part. The lambda is not called until the later part exists.
        """
        home, machine = self._home, self._machine
        services, mesh, jobs = self.services, self.mesh, self.jobs
        store, rng, access, trust = services.store, self._rng, self.access, self._profile.trust
        # Load the ended jobs, and set the limits on their disk usage.
        jobs.load()
        disk = shutil.disk_usage(home.jobs)
        self.retention = Retention(jobs.archived, jobs.is_open, store, disk.total, disk.free)
        # The store's quota is `STORE_SHARE` of the disk's free space. The blobs of ended jobs count
        # against the quota. But they were already on the disk when the free space was measured, so
        # they have also made the quota smaller. To avoid counting them twice, we add `STORE_SHARE`
        # of their size to the quota.
        store.extend_quota(int(STORE_SHARE * self.retention.blob_bytes))

        def check(chain: Chain) -> Certificate:
            return membership.check(chain, time.time())

        def lost(peer: PeerId) -> None:
            self.replicas.down(peer)
            led.down(peer)

        # Build the parts that spread announcements of jobs and run other peers' tasks.
        outgoing = OutgoingQueue(mesh, overseer, lost)
        presence = Presence(
            self._profile.name,
            node,
            mesh,
            jobs,
            lambda text: self._report({"event": "news", "text": text}),
        )
        jobs.names = presence.names
        helper = self._helper = Helper(
            services,
            self.identity,
            self.board,
            mesh,
            outgoing,
            overseer,
            rng,
            lambda job: job in jobs.led,
        )
        self._profile.idle_because = helper.idle_because
        self.files.node.catalogue.grants = helper.grants
        assert services.fetcher is not None
        copy_holder = CopyHolder(
            jobs.me, store, services.fetcher, outgoing.post, int(KEPT_SHARE * store.quota_bytes)
        )
        witnesses = Witnesses(
            jobs.me, self.board, lambda *asked: self.replicas.survey(*asked), overseer
        )
        gossip = Gossip(
            jobs.me,
            membership.grid,
            self.board,
            node,
            mesh,
            outgoing,
            check,
            rng,
            lambda job, entry: hosted.heard(job, entry),
            witnesses,
        )
        quarantine = Quarantine(
            home.path / "quarantine", membership, machine.wall_s, outgoing.post, mesh.connected
        )
        verification = Verification(
            membership,
            mesh,
            node,
            quarantine,
            presence.names,
            lambda chain: self.members.sync.roster.origin(chain),
        )

        def may_run(peer: PeerId, spec: JobSpec) -> bool:
            return access.runs(peer, spec) and not quarantine.bars(spec.owner, peer)

        # Build the parts that lead jobs, store their logs and answer questions about them.
        manners = Manners(home, self._profile, machine, mesh, outgoing, overseer)
        readiness = Readiness(services, jobs, overseer, lambda: self._profile.leaving)
        wheels = WheelExchange(services, jobs, access, mesh, rng)
        services.members = wheels.members
        candidates = Candidates(jobs, mesh, may_run, lambda: submissions.connect_widely())
        led = LedJobs(
            self.identity,
            self._profile,
            services,
            jobs,
            gossip,
            mesh,
            outgoing,
            verification,
            copy_holder,
            overseer,
            access,
            readiness,
            candidates,
            manners.scripts.elected,
        )
        answers = JobAnswers(
            jobs, access.check_cancel, lambda spec: access.explain(spec) + self.links.explain()
        )
        queries = JobQueries(answers, mesh, membership.grid)
        traces = Traces(jobs, queries, services, mesh)
        stacks = Stacks(jobs, queries, services.slots, mesh)
        owner_requests = OwnerRequests(jobs, queries, membership, overseer)
        answers.machines = functools.partial(self.inventory.machines, runs=may_run)
        answers.for_owner = owner_requests.answer
        hosted = self._hosted = HostedJobs(jobs, led, queries, helper, store, copy_holder, overseer)
        replicas = self.replicas = hosted.replicas = ReplicaManager(
            home.jobs,
            self.identity,
            mesh,
            hooks=hosted,
            knowledge=hosted,
            environment=Environment(
                disk=machine.journal_disk(),
                rng=rng,
                entropy=machine.entropy,
                wall=machine.wall_s,
                at=machine.at,
            ),
            admission=Admission(
                check=lambda signed: open_spec(signed, check, membership.grid),
                has_left=node.has_left,
                runs=may_run,
                revoked=lambda: self.members.out,
                needs=self.board.needs,
            ),
        )
        jobs.why_leaderless = replicas.waiting
        members = self.members = Members(
            home,
            membership,
            bootstrap,
            self._profile,
            self._network,
            node,
            mesh,
            jobs,
            presence,
            overseer,
            rng,
            lambda: overseer.start_soon(self._report_invite),
            helper.over,
            self.stop.cancel,
        )
        self.links.name = self.inventory.name = services.name_of = members.name
        self.router.name = outgoing.name = replicas.name = members.name
        if services.fetcher is not None:
            services.fetcher.name = members.name
        self._accounts = Accounts(home, self._profile, members, node, mesh, machine.wall_s)
        self.files.node.peers.members = KnownMembers(
            membership,
            members.directory,
            self.links,
            node,
            mesh,
            machine.wall_s,
            lambda: members.out,
        )

        # Route connection events and other peers' messages to the parts.
        def up(peer: PeerId, hello: Hello) -> None:
            access.up(peer, hello)
            # The connection's handshake included this peer's trust policy. The policy may have
            # changed since the handshake was prepared, so send the current policy.
            if trust.was_changed:
                outgoing.post(peer, messages.PolicyChanged(trust.policy))
            members.up(peer, hello)
            node.expect(hello.chain)
            gossip.up(peer)
            helper.up(peer)
            presence.met(peer, hello.name)
            led.up(peer)
            manners.neighbours.up(peer)
            quarantine.up(peer)
            self.files.node.group.up()

        def down(peer: PeerId) -> None:
            access.down(peer)
            members.sync.down(peer)
            helper.down(peer)
            manners.neighbours.note(peer)
            self.files.node.group.down(peer)
            lost(peer)

        def policy_changed() -> None:
            for peer in mesh.connected():
                outgoing.post(peer, messages.PolicyChanged(trust.policy))
            led.policy_changed()
            for job, entry in self.board.entries():
                helper.heard(job, entry)

        def discard(peer: PeerId, message: messages.Discard) -> None:
            hosted.keep(peer, message)
            about_jobs.deliver(peer, message)

        about_jobs = JobMessages(jobs, helper, outgoing)
        router = self.router
        router.admission, router.up, router.down = members.admission, up, down
        router.check, trust.on_change = access.check, policy_changed
        router.messages = {
            messages.PolicyChanged: access.changed,
            messages.Resting: manners.heard,
            messages.Announcement: lambda peer, message: gossip.hear(message, peer),
            messages.JobsWanted: lambda peer, message: gossip.wanted(peer),
            messages.Evidence: quarantine.hear,
            messages.Discard: discard,
            **members.messages,
            messages.Poke: lambda peer, message: helper.poked(message.job, peer),
            messages.Keep: hosted.keep,
            messages.Release: hosted.release,
            **dict.fromkeys((messages.Mail, messages.Dismissed), replicas.handle),
            **dict.fromkeys(ABOUT_JOBS, about_jobs.deliver),
        }
        router.requests = {
            messages.Steal: about_jobs.steal,
            messages.FindBlob: about_jobs.find_blob,
            messages.Fetching: router.blobs.fetching,
            messages.Ask: answers.reply,
            messages.Describe: self.inventory.answer,
            messages.Prepare: readiness.answer,
            messages.WheelsWanted: wheels.answer,
            messages.TraceWanted: traces.answer,
            messages.StacksWanted: stacks.answer,
            **members.requests,
            **self._accounts.requests,
            **dict.fromkeys((messages.Enlist, messages.Survey, messages.Endorse), replicas.request),
        }
        # Build the handlers of the user's commands.
        job_list = JobList(jobs, node, mesh, presence)
        submissions = Submissions(
            membership, store, node, mesh, replicas.choose, rng, access, verification.check_owners
        )
        assert services.fetcher is not None
        reuse = ReuseRequests(queries, store, services.fetcher, membership)
        submissions.reuse, queries.local.reusable = reuse.prepare, reuse.answer
        releases = Releases(node, mesh, self._profile, presence, members.name, overseer)
        releases.start()
        relays = Relays(self._network, mesh, node)
        on_grid = GridCommands(
            membership.grid,
            node,
            mesh,
            self._profile,
            presence,
            jobs,
            quarantine,
            job_list,
            members,
            machine.wall_s,
            self.files.leave,
            self._leave,
            self.stop.cancel,
            lambda: refusals(
                datagrams=node.counters, connections=mesh.counters, messages=router.counters
            ),
            releases,
            self.links,
            self._solitude,
            Checkup(self._network, mesh, node, self.links, self._solitude, relays, self._profile),
            self.inventory,
        )
        on_jobs = Commands(
            queries, job_list, submissions, hosted, led, presence, services, node, owner_requests
        )
        on_files = route_files(self.files, router, home)
        # Everything is connected, so the parts can start.
        await on_jobs.secrets_changed()
        await manners.start(self.files.leave, self._leave, self.stop.cancel)
        await nursery.start(replicas.run)
        router.ready.set()
        members.start()
        overseer.start_soon(_end_restart, store, AsideBlobs(home.path, store))
        for run in (helper.run, gossip.run, presence.run, relays.run, traces.run, self._maintain):
            overseer.keep(run)
        overseer.keep(self.links.run, presence.tell)
        overseer.keep(self._solitude.run)
        overseer.keep(self._accounts.run)
        overseer.keep(locations.publish, node, mesh, relays)
        if self._options.discovery and not is_loopback(self._profile.listening[0]):
            overseer.keep(
                Discovery(
                    membership.grid, self._profile.listening, node, self.mesh.look_for_twin
                ).run
            )
        commands = on_grid.table() | on_jobs.table() | on_files | members.commands
        commands |= manners.table()
        commands |= Polls(
            jobs, job_list, queries, self.inventory, lambda: manners.is_paused
        ).table()
        newcomers = Newcomers(home, membership, self._network, node, mesh)
        overseer.keep(newcomers.run)
        settings = Settings(
            home, self._profile, services, helper, on_jobs.secrets_changed, manners.apply
        )
        commands |= {"set": settings.set, "usage": self._accounts.usage, "trace": traces.command}
        commands["stack"] = stacks.command
        commands["admit"] = newcomers.admit
        commands["explain"] = releases.with_updates(commands["explain"])
        await nursery.start(machine.control(home).serve, commands)
        if self._options.trust:
            with trio.move_on_after(BOOTSTRAP_S):
                await node.ready.wait()
            await trust.add(self._options.trust, on_grid.names)
        if (address := self._options.metrics) and address != OFF:
            from grid.peer.watching.metrics.collector import PeerCollector
            from grid.peer.watching.metrics.endpoint import Endpoint

            holdings = self.files.node.holdings
            collector = PeerCollector(
                services.slots, jobs, mesh, holdings, manners, on_grid.refused
            )
            endpoint = Endpoint(self._profile.metrics, collector.render)
            await nursery.start(endpoint.run, address, self._network)

    # ---- while it runs ----

    async def _report_ready(self, node: Node, membership: Membership) -> None:
        """Report that the peer is ready. Include an invite if the peer may invite other
        machines.
        """
        with trio.move_on_after(BOOTSTRAP_S):
            await node.ready.wait()
        notes = [port_note(self._options, self._profile.listening[1])]
        notes.append(metrics_note(self._profile.metrics))
        if reason := self.services.slots.rests_because:
            notes.append(f"This machine runs no tasks at the moment: {reason}")
        if self._options.wait:
            until_s = trio.current_time() + COMPANY_S
            while not node.contacts():
                if trio.current_time() > until_s:
                    notes.append(ALONE_NOTE)
                    break
                await trio.sleep(LOOK_S)
        alone = await self._solitude.why_at_start()
        invite = ""
        with trio.move_on_after(limits.CONTROL_TIMEOUT_S):
            invite = await self._new_invite()
        self._report(
            {
                "schema": 1,
                "event": "ready",
                "grid": membership.grid.hex(),
                "peer": self.identity.id.hex(),
                "address": self._profile.address,
                "metrics": self._profile.metrics,
                "invite": invite,
                "warning": self._profile.trust.warning,
                "alone": alone,
                "note": "\n".join(filter(None, notes)),
            }
        )

    async def _report_invite(self) -> None:
        """Report a new invite if a user is watching the peer's output. This method is called when
        the previous invite has been used.
        """
        if self._options.next_invite and (invite := await self._new_invite()):
            self._report({"event": "invite", "invite": invite})

    async def _new_invite(self) -> str:
        try:
            return await self.members.admission.invite("member", 1, 86_400, False)
        except ControlError as error:
            log.debug("no invite could be created: %s", error)
            return ""

    async def _maintain(self) -> None:
        """Periodically announce the jobs that this peer leads, and delete data that is not needed
        any more.
        """
        while True:
            await trio.sleep(limits.ANNOUNCE_S)
            with suppress(OSError):
                self.services.store.leave_free(limits.FREE_BYTES_MIN)
            for run in list(self.jobs.led.values()):
                run.announce()
                # Without this `del`, the loop variable would keep the last job in memory even after
                # that job has ended.
                del run
            self._hosted.release_unknown()
            self.retention.sweep()

    async def _leave(self, note: Callable[[str], Awaitable[None]], forget: bool) -> None:
        """Hand over the jobs that are led here, stop taking tasks, and deliver outstanding results.

        `note` shows progress to the user. If `forget` is true, the membership is deleted too.
        """
        self._profile.leaving = True
        with trio.move_on_after(HAND_OVER_S):
            for run in list(self.jobs.led.values()):
                if (
                    run.replica is not None
                    and len(run.replica.voters) > 1
                    and run.output.state not in FINAL
                ):
                    await note(f"handing over {run.spec.name}")
            self.replicas.hand_over()
            await self._hosted.given_up()
        self.services.slots.draining = True
        helped = list(self._helper.jobs.values())
        if helped:
            await note(
                f"handing back the unfinished tasks of {len(helped)} job{'s' * (len(helped) != 1)}"
            )
            with trio.move_on_after(LEAVE_S):
                for job in helped:
                    if job.remote is not None:
                        await job.remote.settled()
        for job_id in list(self._helper.jobs):
            self._helper.over(job_id)
        await self._accounts.send()
        if forget:
            forget_grid(self._home)


async def _end_restart(store: BlobStore, aside_blobs: AsideBlobs) -> None:
    """Unpin the blobs from before the restart, once jobs have had time to pin theirs again.

    The home may hold unreadable data that a user could still repair. Such data can refer to blobs.
    Those blobs are pinned first, so that they are kept.
    """
    while True:
        await trio.sleep(RESTART_S)
        # This repeats because unreadable data can also appear, or be deleted, while the peer runs.
        await aside_blobs.refresh()
        store.unpin(RESTART)
