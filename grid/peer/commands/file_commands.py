"""Connects the shared file system grid:// (`grid.filesystem`) to the rest of the peer.

At startup, `Peer` calls `open_files` to start this machine's part of the file system. It then calls
`route_files`, so that requests from other peers and from this machine's user reach that part.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from dht.core.identity import PeerId, peer_id
from dht.core.membership import Membership
from dht.core.statements import NAME_CHARS_MAX
from dht.supervision import Overseer
from grid.filesystem.group import CATALOGUE
from grid.filesystem.node import FileNode
from grid.filesystem.peers import Members, Peers
from grid.filesystem.service import FileService
from grid.protocol import messages
from grid.storage.exchange import Exchange

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.control import Call, Handler
    from grid.peer.home import Home, JoinOptions
    from grid.peer.machine import Machine
    from grid.peer.members.directory import Directory
    from grid.peer.network.links import Links
    from grid.peer.policy.access import Access
    from grid.peer.router import MessageRouter
    from grid.storage.blobs.fetch import Fetcher
    from grid.transport.mesh import Mesh


@dataclass
class KnownMembers(Members):
    """Tells the file system who the grid's members are, and which of them can't be reached."""

    membership: Membership
    directory: Directory
    links: Links
    dht: Node
    mesh: Mesh
    clock: Callable[[], float]
    out: Callable[[], Collection[PeerId]]
    """A function that returns the revoked machines."""

    def all(self) -> Collection[PeerId]:
        amendments, now_s = self.membership.amendments, self.clock()
        chains = [chain for each in self.directory.machines().values() for chain in each.chains]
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
    overseer: Overseer,
) -> FileService:
    """Load this peer's part of the file system from the peer's data folder `home`, start it, and
    return it.
    """

    def name(peer: PeerId) -> str:
        if peer == mesh.id:
            return options.name or peer.hex()[:8]
        hello = mesh.hello(peer)
        return (hello.name[:NAME_CHARS_MAX] if hello is not None else "") or peer.hex()[:8]

    # These are unfinished uploads that the previous run of the peer left behind.
    for path in home.staging.glob("file-*"):
        path.unlink(missing_ok=True)
    peers = Peers(mesh, lambda: (contact.id for contact in dht.contacts()), access.may_submit)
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
        overseer,
    )
    await node.start()
    node.is_borrowed = options.until_s is not None
    return FileService(node, membership, name)


def route_files(files: FileService, router: MessageRouter, home: Home) -> dict[str, Handler]:
    """Register the file system's messages with the router, and return the handlers for the user's
    file commands, such as `grid fsck`.

    The file system's catalogue of names is replicated with Raft, and so are the logs of jobs. Raft
    messages of either kind arrive as `Mail`. This function therefore replaces the router's handler
    for `Mail`. The new handler passes the catalogue's messages to the file system. All other
    messages go to the original handler.
    """
    jobs_mail = router.messages[messages.Mail]
    staging = Exchange(home.staging, home.staging)

    def mail(peer: PeerId, message: messages.Mail) -> Any:
        return (files.node.group.mail if message.job == CATALOGUE else jobs_mail)(peer, message)

    async def command(call: Call) -> str:
        return await files.answer(b"", staging, call.params["request"])

    router.messages = {**router.messages, messages.Mail: mail}
    router.requests = {**router.requests, messages.Files: files.node.request}
    return {"files": command}
