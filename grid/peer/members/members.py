"""Builds the parts of a running peer that deal with membership, and acts on revocations.

A member proves its membership with a *chain* of certificates, which ends with its own. Later
changes are signed statements in the *roster*, a list that all peers share. `Members` builds and
connects these parts:

    sync        exchanges the roster with other peers
    admission   makes invites, and admits the machines that use them
    renewal     renews certificates before they expire

It also learns the user names of *owners*, the people to whom the machines belong.

A revocation is a statement that removes a machine from the grid. `membership.amendments` holds the
effect of all statements, and so says who is revoked. When the roster changes, this module reacts as
follows:

- Connections to a revoked machine are closed.
- The revoked machine's jobs are cancelled. Each job is cancelled by its leader. If the leader is
  gone, the next leader cancels the job.
- Other machines' jobs treat the revoked machine as if it had left for good. If the machine stored a
  replica of a job's log, the signatures that it made as a replica remain valid.
- If this machine itself was revoked, the peer stops. It does so only after it has seen the signed
  revocation, and never merely because another peer refuses its connection.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dht.core.identity import PeerId, peer_id
from dht.core.membership import ANY_TIME, Chain, Membership, MembershipError, verify_chain
from dht.network import Address, Network
from dht.node import Unanswered
from dht.supervision import Supervisor
from grid.ipc.control_client import ControlError
from grid.peer.asking import for_each
from grid.peer.home import ConfigError, Home
from grid.peer.members.admission import MemberAdmission
from grid.peer.members.commands import MemberCommands
from grid.peer.members.directory import Directory
from grid.peer.members.invite_addresses import for_invite
from grid.peer.members.membership import check_still_member, save
from grid.peer.members.profile import read_info, user
from grid.peer.members.renewal import Renewal
from grid.peer.members.short_codes import ShortCodes
from grid.peer.members.sync import RosterSync
from grid.protocol import messages
from grid.protocol.codec import CodecError
from grid.protocol.job import CANCELLED, JobId

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.job_registry import JobRegistry
    from grid.peer.members.presence import Presence
    from grid.peer.members.profile import Profile
    from grid.peer.wiring import Wiring
    from grid.transport.hello import Hello
    from grid.transport.mesh import Mesh

NAMED_MAX: Final = 8
"""The maximum number of revoked machines that are reported after one change of the roster."""
OWNERS_ASKED_MAX: Final = 8
"""A starting peer asks this many members for their users. It asks others as it meets them."""
OWNERS_S: Final = 1.0
"""The time that those members have to answer. It is short because a user is waiting."""


@dataclass
class Members:
    """The parts of a running peer that handle invites, renewals and revocations."""

    home: Home
    membership: Membership
    bootstrap: list[Address]
    """The other members' addresses that are saved with the membership."""
    profile: Profile
    network: Network
    node: Node
    mesh: Mesh
    jobs: JobRegistry
    directory: Directory
    presence: Presence
    supervisor: Supervisor
    rng: random.Random
    invite_used: Callable[[], None]
    """Is called when this peer has admitted a machine with its own `--same-owner` invite."""
    stop_helping: Callable[[JobId], None]
    """Stops this machine's tasks of a job."""
    stop: Callable[[], None]
    """Stops this peer."""

    def __post_init__(self) -> None:
        home = self.home
        membership = self.membership
        mesh = self.mesh
        profile = self.profile
        sync = self.sync = RosterSync(
            self.directory.roster,
            home.roster,
            mesh,
            self.supervisor,
            self.node.clock,
            self._changed,
            self._disagrees,
        )
        # The peers whose disagreement about the members has been reported to the user.
        self._disagreeing: set[PeerId] = set()
        self.admission = MemberAdmission(
            membership,
            self.node,
            sync,
            home.invites,
            lambda: for_invite(profile, self.node, mesh, self.network),
            self._own_machine_joined,
        )
        self.renewal = Renewal(
            membership,
            profile.name,
            mesh,
            sync,
            lambda: save(home, membership, self.bootstrap),
            self.rng,
        )
        self.out = self._revoked_machines()
        """The revoked machines, mapped to their names. A name is "" if it is unknown."""
        # The handshake carries statements too, so that a refused machine learns of its revocation.
        mesh.credentials.statements_for = self._statements_for
        mesh.credentials.refused_with = sync.take

    def declare(self, wiring: Wiring) -> None:
        """Register these parts' handlers and background tasks with the peer."""
        sync = self.sync
        admission = self.admission
        profile = self.profile
        wiring.message(messages.RosterDigest, sync.heard)
        wiring.request(messages.RosterWanted, sync.answer)
        wiring.request(messages.Renew, self.renewal.answer)
        MemberCommands(
            self.membership, self.node, sync, admission, self.directory, profile.trust
        ).declare(wiring)
        wiring.methods(ShortCodes(self.mesh.codes, admission, profile).invite_short)
        wiring.on_up.append(self._up)
        wiring.on_down.append(sync.down)
        wiring.task(admission.republish, restart=False)
        wiring.task(self.directory.run)
        wiring.task(self.renewal.run)
        self.jobs.board.listeners.append(self._end_if_revoked)

    def _up(self, peer: PeerId, hello: Hello) -> None:
        """Compare rosters with a peer that has just connected, and record its name."""
        self.sync.tell(peer)
        self.directory.met(hello)
        # Give the DHT the chain, or it would rate-limit the peer's first datagrams as a stranger's.
        self.node.expect(hello.chain)
        owner = hello.chain[-1].owner
        # An owner is a person, identified by the id of their first machine. That machine's user
        # name overrides the names from their other machines (see `grid.peer.owners`).
        if peer == owner or owner.hex() not in self.jobs.owners.users:
            self.supervisor.start_soon(self._ask_for_user, peer)

    def _own_machine_joined(self) -> None:
        # A machine has joined with our `--same-owner` invite, so trust the machines of our owner.
        # That doesn't happen when the invite is made, because it may never be used.
        with suppress(ControlError):
            self.profile.trust.add_owner()
        self.invite_used()

    # ---- owners ----

    async def own_owner(self) -> str:
        """Return the label of this machine's owner, after asking a few members for theirs."""
        owner = self.membership.owner
        owners = self.jobs.owners
        # The owner's first machine is asked first, because its user name takes precedence.
        peers = sorted((each.id for each in self.node.contacts()), key=lambda peer: peer != owner)
        await for_each(self._ask_for_user, peers[:OWNERS_ASKED_MAX], OWNERS_S)
        return owners.label(owner.hex(), user(), self.jobs.me.hex())

    async def _ask_for_user(self, peer: PeerId) -> None:
        """Ask a member which user runs it. `Owners.label` stores that as its owner's name."""
        with suppress(OSError, Unanswered, CodecError):
            if (contact := await self.node.locate(peer)) is not None:
                row = read_info(await self.node.ask_info(contact))
                self.jobs.owners.label(row.owner, row.owner_name, peer.hex())

    # ---- revocations ----

    def _changed(self) -> None:
        """Act on a change of the roster."""
        if self.membership.amendments.is_revoked(self.membership.chain):
            self.presence.tell(
                "this machine was revoked from the grid, so its peer is stopping. "
                "To rejoin, ask for a new invite"
            )
            # Running commands look for the reason as soon as their connections close, so it must
            # be saved before the peer stops.
            with suppress(ConfigError):
                check_still_member(self.home, self.membership)
            self.stop()
            return
        # Close the connections to revoked machines, tell the user, and end those machines' jobs.
        self.mesh.recheck()
        already_revoked = self.out
        self.out = self._revoked_machines()
        for peer in [peer for peer in self.out if peer not in already_revoked][:NAMED_MAX]:
            self.presence.tell(f"{self.out[peer] or self.presence.name(peer)} was revoked")
        for job, _ in self.jobs.announcements():
            self._end_if_revoked(job)

    def _disagrees(self, peer: PeerId, admin: bytes) -> None:
        """Warn the user that `peer` has accepted statements from an admin whom our roster revokes.

        No rule can decide which side is right (see docs/design/network.md), so a person must
        decide.
        """
        if peer not in self._disagreeing:
            # Peers that have disconnected are forgotten, which bounds the set.
            self._disagreeing = {peer, *self._disagreeing.intersection(self.mesh.connected())}
            name = self.presence.name(peer)
            revoked = self.out.get(peer_id(admin)) or "an admin"
            what = (
                f"{name} disagrees on who is a member: it has accepted membership changes from "
                f"{revoked}, which this machine considers revoked"
            )
            self.presence.tell(
                f"{what}. Ask the grid's admins whether they meant to revoke that admin. If so, "
                f"type on {name}: grid leave --forget, and join it with a new invite. "
                "If not, do that on this machine"
            )

    def _revoked_machines(self) -> dict[PeerId, str]:
        """Return the name of each revoked machine. The grid's root key is not a machine."""
        # Start with the keys that revocations name. Then add the known machines whose chains are
        # all revoked (`is_out`), which also supplies the names.
        names = dict.fromkeys(
            sorted(self.membership.amendments.revoked - {self.membership.grid}), ""
        )
        names |= {
            key: machine.name
            for key, machine in self.directory.machines().items()
            if self.directory.is_out(machine)
        }
        return {peer_id(key): name for key, name in names.items()}

    def _end_if_revoked(self, job: JobId) -> None:
        """If a job's submitter is revoked, stop its tasks here, and cancel it if we lead it."""
        entry = self.jobs.announced(job)
        if entry is not None and entry.live and self.membership.amendments.is_revoked(entry.chain):
            self.stop_helping(job)
            if (run := self.jobs.run_of(job)) is not None:
                run.end(CANCELLED, None, "the job's submitter was revoked", "revoked")

    def _statements_for(self, chain: Chain) -> bytes:
        """Return the roster statements to send to a connecting machine.

        `chain` is the chain of certificates that the machine presents. The roster is sent in pages
        of limited size, and a member gets the first page. A revoked member gets the proof of its
        revocation. A stranger gets nothing.
        """
        amendments = self.membership.amendments
        try:
            if amendments.is_revoked(chain):
                verify_chain(self.membership.grid, chain, ANY_TIME)
                return self.sync.roster.evidence()
            self.membership.check(chain, self.node.clock())
        except MembershipError:
            return b""
        return self.sync.roster.page()
