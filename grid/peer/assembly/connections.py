"""Builds the parts of a peer that reach other members and know who they are.

A peer uses its port in two ways. The DHT node finds members by UDP, and the *mesh* holds the
connections that carry messages and blobs. Both exist already, and the parts here are built on them.
"""

from __future__ import annotations

from collections.abc import Callable

from dht.network import Address
from dht.node import Node
from dht.supervision import Supervisor
from grid.peer.assembly.local import Local
from grid.peer.members.inventory import Inventory
from grid.peer.members.members import Members
from grid.peer.members.presence import Presence
from grid.peer.members.releases import Releases
from grid.peer.network.disconnection import Disconnection
from grid.peer.network.links import Links
from grid.peer.network.relays import Relays
from grid.peer.policy.access import Access
from grid.peer.reports import Reports
from grid.peer.watching.load import LoadMeter
from grid.protocol.job import JobId
from grid.storage.blobs.fetch import Fetcher
from grid.transport.mesh import Mesh
from grid.transport.outgoing import OutgoingQueue


class Connections:
    """The parts that use the open port: `mesh` for connections, and `node` for the DHT."""

    def __init__(
        self,
        local: Local,
        mesh: Mesh,
        node: Node,
        supervisor: Supervisor,
        bootstrap: list[Address],
        reports: Reports,
        stop_helping: Callable[[JobId], None],
        stop: Callable[[], None],
    ) -> None:
        self.mesh = mesh
        self.node = node
        self.supervisor = supervisor
        profile = local.profile
        jobs = local.jobs
        name = local.names.look_up
        self.outgoing = OutgoingQueue(mesh, supervisor, local.wiring.lost, name=name)
        # Reachability: who is there, who can't be reached and why, and who can relay traffic.
        self.presence = Presence(local.names, node, mesh, jobs, reports.news)
        self.links = Links(mesh, node, name=name, tell=self.presence.tell)
        self.disconnection = Disconnection(mesh, node, self.links, local.rng)
        self.relays = Relays(local.network, mesh, node)
        # Facts about each member: its resources, its version, and what it may do.
        load = LoadMeter(lambda: local.machine.counters(local.home), mesh.traffic)
        self.inventory = Inventory(
            node, mesh, profile, supervisor, self.disconnection.why, load.read, name=name
        )
        self.releases = Releases(node, mesh, profile, self.presence, name, supervisor)
        self.access = Access(local.membership, profile.trust, mesh, self.outgoing, jobs)
        # Downloads of blobs from other peers.
        self.fetcher = Fetcher(
            local.store,
            mesh.read_blob,
            request=mesh.request,
            me=jobs.me,
            is_connected=lambda peer: mesh.path(peer) is not None,
            name=name,
        )
        # Invites, renewals and revocations.
        self.members: Members = Members(
            local.home,
            local.membership,
            bootstrap,
            profile,
            local.network,
            node,
            mesh,
            jobs,
            local.directory,
            self.presence,
            supervisor,
            local.rng,
            lambda: supervisor.start_soon(reports.next_invite),
            stop_helping,
            stop,
        )
