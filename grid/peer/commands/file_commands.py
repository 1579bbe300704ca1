"""Connects the shared file system grid:// (`grid.filesystem`) to the rest of the peer.

`open_files` starts this machine's part of the file system. `FileCommands` passes it the requests of
other peers and of this machine's user. Its Raft messages arrive through
`grid.peer.jobs.job_messages`, because they have the same type as those of jobs.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dht.core.callbacks import Clock
from dht.core.identity import PeerId, peer_id
from dht.core.membership import Membership
from dht.supervision import Supervisor
from grid.filesystem.client import GrantsOf
from grid.filesystem.node import FileNode
from grid.filesystem.peers import Members, Peers
from grid.filesystem.service import FileService
from grid.protocol import messages
from grid.storage.exchange import Exchange

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.control import Call
    from grid.peer.home import Home, JoinOptions
    from grid.peer.machine import Machine
    from grid.peer.members.directory import Directory
    from grid.peer.network.links import Links
    from grid.peer.policy.access import Access
    from grid.peer.wiring import Wiring
    from grid.storage.blobs.fetch import Fetcher
    from grid.transport.mesh import Mesh


@dataclass
class KnownMembers(Members):
    """Tells the file system who the grid's members are, and which of them can't be reached.

    The protocol `Members` documents each method.
    """

    membership: Membership
    directory: Directory
    links: Links
    dht: Node
    mesh: Mesh
    clock: Clock
    out: Callable[[], Collection[PeerId]]
    """A function that returns the revoked machines."""

    def all(self) -> Collection[PeerId]:
        amendments = self.membership.amendments
        now_s = self.clock()
        chains = [
            chain for machine in self.directory.machines().values() for chain in machine.chains
        ]
        # The machine's own chain names the creator, even if the roster has not arrived yet.
        chains.append(self.membership.chain[:1])
        return {peer_id(chain[-1].key): None for chain in chains if amendments.holds(chain, now_s)}

    def revoked(self) -> Collection[PeerId]:
        return self.out()

    def creator(self) -> PeerId:
        return peer_id(self.membership.chain[0].key)

    def name(self, peer: PeerId) -> str:
        return self.links.name(peer)

    def beyond(self) -> dict[PeerId, list[PeerId]]:
        return self.mesh.paths.routes.beyond()

    def cut_off(self) -> dict[PeerId, str]:
        return self.links.unreachable()

    async def test(self) -> None:
        await self.links.test(
            dict.fromkeys([*(contact.id for contact in self.dht.contacts()), *self.beyond()])
        )


async def open_files(
    home: Home,
    options: JoinOptions,
    membership: Membership,
    dht: Node,
    mesh: Mesh,
    fetcher: Fetcher,
    access: Access,
    machine: Machine,
    rng: random.Random,
    supervisor: Supervisor,
    members: Members,
    grants: GrantsOf,
) -> FileService:
    """Load this peer's part of the file system from `home`, start it, and return it."""
    # These are unfinished uploads that the previous run of the peer left behind.
    for path in home.staging.glob("file-*"):
        path.unlink(missing_ok=True)
    peers = Peers(
        mesh, lambda: (contact.id for contact in dht.contacts()), access.may_submit, members=members
    )
    folder = home.files / membership.grid.hex()[:16]
    disk = machine.journal_disk()
    node = FileNode(
        folder,
        peers,
        fetcher,
        options.storage_bytes,
        access.works_for,
        disk,
        rng,
        machine.entropy,
        supervisor,
        grants=grants,
        is_borrowed=options.until_s is not None,
    )
    await node.start()
    return FileService(node, membership)


@dataclass
class FileCommands:
    """Handles other peers' requests for files, and the user's commands such as `grid fsck`."""

    files: FileService
    staging: Exchange
    """Passes large data between the peer and a command as files. All commands share one `Exchange`,
    because two would give their files the same names.
    """

    def declare(self, wiring: Wiring) -> None:
        """Handle the requests, and tell the catalogue's Raft group of connections."""
        node = self.files.node
        wiring.request(messages.Files, node.request)
        wiring.command("files", self._command)
        wiring.on_up.append(lambda peer, hello: node.group.up())
        wiring.on_down.append(node.group.down)

    async def _command(self, call: Call) -> str:
        # An empty job id means that the request comes from this machine's user.
        return await self.files.answer(b"", self.staging, call.params["request"])
