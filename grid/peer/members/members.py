"""Builds the parts that deal with members, and acts on revocations.

- Connections of who is out are cut, and its jobs are cancelled by whoever leads them next. To other
  jobs it is a machine that died: what it signed as their replica still counts.
- This peer stops when it is out itself, but only on signed evidence, never on a mere refusal.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import trio

from dht.core.identity import PeerId, peer_id
from dht.core.membership import ANY_TIME, Chain, Membership, MembershipError, verify_chain
from dht.network import Address
from dht.supervision import Overseer
from grid.peer.home import Home
from grid.peer.members.admission import Admission
from grid.peer.members.commands import MemberCommands
from grid.peer.members.directory import Directory
from grid.peer.members.membership import load_roster, save
from grid.peer.members.renewal import Renewal
from grid.peer.members.sync import RosterSync
from grid.protocol import messages
from grid.protocol.job import CANCELLED, JobId

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.job_registry import JobRegistry
    from grid.peer.members.presence import Presence
    from grid.peer.members.profile import Profile
    from grid.transport.hello import Hello
    from grid.transport.mesh import Mesh

KNOCK_EVERY_S: Final = 15.0
"""So often a peer that is alone asks why: the DHT gives those who are out no reason."""
KNOCK_S: Final = 1.0
KNOCKS_MAX: Final = 8
"""Addresses tried at once."""
NAMED_MAX: Final = 8
"""Revoked machines that the user is told of at once."""


@dataclass
class Members:
    """One peer's part in the grid's membership."""

    home: Home
    membership: Membership
    bootstrap: list[Address]
    profile: Profile
    node: Node
    mesh: Mesh
    jobs: JobRegistry
    presence: Presence
    overseer: Overseer
    rng: random.Random
    invite_used: Callable[[], None]
    stop_helping: Callable[[JobId], None]
    stop: Callable[[], None]

    def __post_init__(self) -> None:
        home, member, mesh, profile = self.home, self.membership, self.mesh, self.profile
        roster = load_roster(home, member)
        sync = self.sync = RosterSync(
            roster,
            home.roster,
            mesh,
            self.overseer,
            self.node.clock,
            self._changed,
            self._disagrees,
        )
        self._disagreeing: set[PeerId] = set()
        self.admission = Admission(
            member, self.node, sync, home.invites, lambda: profile.address, self.invite_used
        )
        self.renewal = Renewal(
            member, profile.name, mesh, sync, lambda: save(home, member, self.bootstrap), self.rng
        )
        self.directory = Directory(home, profile.name, member, roster)
        self.commands = MemberCommands(
            member, self.node, sync, self.admission, self.directory, profile.trust
        ).table()
        self.messages: dict[type, Callable[[PeerId, Any], Any]] = {
            messages.RosterDigest: sync.heard
        }
        self.requests: dict[type, Callable[[PeerId, Any], Any]] = {
            messages.RosterWanted: sync.answer,
            messages.Renew: self.renewal.answer,
        }
        self.out = self._who_is_out()
        """The names of revoked machines; empty where none is known."""
        mesh.credentials.statements_for, mesh.credentials.refused_with = (
            self._statements_for,
            sync.take,
        )
        self.jobs.board.listeners.append(self._end_if_revoked)

    def start(self) -> None:
        """Start the background work."""
        self.overseer.start_soon(self.admission.republish)
        self.overseer.keep(self.directory.run)
        self.overseer.keep(self.renewal.run)
        self.overseer.keep(self._keep_knocking)

    def up(self, peer: PeerId, hello: Hello) -> None:
        """A connection to a peer stands."""
        self.sync.tell(peer)
        self.directory.met(hello)

    # ---- others are out ----

    def _changed(self) -> None:
        if self.membership.amendments.is_revoked(self.membership.chain):
            self.presence.tell("this machine was thrown out of the grid; its peer stops")
            self.stop()
            return
        self.mesh.recheck()
        before, self.out = self.out, self._who_is_out()
        for peer in [peer for peer in self.out if peer not in before][:NAMED_MAX]:
            self.presence.tell(f"{self.out[peer] or self.presence.name(peer)} was revoked")
        for job, _ in self.jobs.board.entries():
            self._end_if_revoked(job)

    def _disagrees(self, peer: PeerId, admin: bytes) -> None:
        """No rule settles this (docs/decisions.md), so people must."""
        if peer not in self._disagreeing:
            self._disagreeing = {peer, *self._disagreeing.intersection(self.mesh.connected())}
            name, revoked = self.presence.name(peer), self.out.get(peer_id(admin)) or "an admin"
            what = f"{name} disagrees on who is a member: it has believed {revoked}, which is revoked here"
            self.presence.tell(
                f"{what}. On whichever is wrong, type grid leave --forget, and join with a new invite"
            )

    def _who_is_out(self) -> dict[PeerId, str]:
        names = dict.fromkeys(
            sorted(self.membership.amendments.revoked - {self.membership.grid}), ""
        )
        names |= {
            key: each.name
            for key, each in self.directory.machines().items()
            if self.directory.is_out(each)
        }
        return {peer_id(key): name for key, name in names.items()}

    def _end_if_revoked(self, job: JobId) -> None:
        entry = self.jobs.board.get(job)
        if entry is not None and entry.live and self.membership.amendments.is_revoked(entry.chain):
            self.stop_helping(job)
            if (run := self.jobs.led.get(job)) is not None:
                run.end(CANCELLED, None, "the machine that submitted it was revoked", "revoked")

    def _statements_for(self, chain: Chain) -> bytes:
        """Return what the holder of a chain gets with its verdict; a stranger gets nothing."""
        known = self.membership.amendments
        try:
            if known.is_revoked(chain):
                verify_chain(self.membership.grid, chain, ANY_TIME)
                return self.sync.roster.evidence()
            self.membership.check(chain, self.node.clock())
        except MembershipError:
            return b""
        return self.sync.roster.page()

    # ---- this peer may be out ----

    async def knock(self) -> None:
        """If this peer is alone, let others say whether that is because it was revoked."""
        if not self.node.contacts() and not self.mesh.connected():
            addresses = list(dict.fromkeys(self.node.known))
            with trio.move_on_after(KNOCK_S):
                async with trio.open_nursery() as nursery:
                    for address in self.rng.sample(addresses, min(len(addresses), KNOCKS_MAX)):
                        nursery.start_soon(self.mesh.knock, address)

    async def _keep_knocking(self) -> None:
        while True:
            await trio.sleep(KNOCK_EVERY_S)
            await self.knock()
