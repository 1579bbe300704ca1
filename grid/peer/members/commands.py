"""The peer's handlers for `grid invite`, `grid revoke` and `grid keys export`.

These commands add signed statements to the roster, which is the grid's shared list of admissions
and revocations. The permission checks here exist only to give the user a clear error. Security
doesn't depend on them, because every other peer verifies each statement itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from dht.core import lineage
from dht.core.identity import peer_id
from dht.core.membership import Membership, MembershipError, Role
from dht.core.statements import KEYS_MAX, Admitted, Revocation, signed
from grid.ipc.answers.members import (
    Member,
    NewInvite,
    OpenInvites,
    RecoveryKey,
    Revoked,
    RevokedInvite,
)
from grid.ipc.control_client import ControlError
from grid.peer.control import Call
from grid.peer.members import recovery

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.members.admission import MemberAdmission
    from grid.peer.members.directory import Directory
    from grid.peer.members.sync import RosterSync
    from grid.peer.policy.trust import TrustList
    from grid.peer.wiring import Wiring


@dataclass
class MemberCommands:
    """The handlers of the commands about members."""

    membership: Membership
    node: Node
    sync: RosterSync
    admission: MemberAdmission
    directory: Directory
    trust: TrustList

    def declare(self, wiring: Wiring) -> None:
        """Handle the commands about invites and members."""
        wiring.methods(self.invite, self.invites, self.revoke_invite, self.revoke, self.export_key)

    async def invite(self, call: Call) -> NewInvite:
        """Make an invite, and return its text."""
        params = call.params
        text = await self.admission.invite(
            str(params.get("role", "member")),
            int(params.get("uses", 1)),
            float(params.get("expires_s", 86_400.0)),
            bool(params.get("same_owner", False)),
        )
        if params.get("same_owner"):
            self.trust.add_owner()
        return NewInvite(text)

    async def invites(self, call: Call) -> OpenInvites:
        """Return this peer's open invites, which are those that can still be used."""
        await self.sync.catch_up()
        return OpenInvites(self.admission.rows())

    async def revoke_invite(self, call: Call) -> RevokedInvite:
        """Withdraw an invite, so that no further machine can join with it."""
        # The invite's public key and the hash of its terms are empty unless the user has given the
        # invite's whole text.
        key, terms = (bytes.fromhex(call.params.get(name, "")) for name in ("key", "terms"))
        grant = await self.admission.find(str(call.params["id"]), key, terms)
        await self.sync.catch_up()
        with _recording():
            used_by = self.admission.withdraw(grant)
        return RevokedInvite(peer_id(grant.key).hex(), used_by, await self.sync.spread())

    async def revoke(self, call: Call) -> Revoked:
        """Revoke the membership of the machine that the parameter "peer" names.

        That machine may have admitted others, and they may be revoked with it (see
        `dht.core.lineage.plan`). The parameter "keep" names the machines to spare. The reply lists
        the revoked machines and the kept ones. If "ask" is set and further machines would be
        revoked, nothing is changed. The user can then review the lists and confirm.
        """
        own_membership = self.membership
        params = call.params
        directory = self.directory
        self._need_admin("revoke")
        await directory.meet_all(self.node, self.sync.mesh)
        await self.sync.catch_up()
        machines = directory.machines()
        target = directory.resolve(machines, str(params["peer"]))
        spared = [directory.resolve(machines, str(text)) for text in params.get("keep", ())]
        if target == own_membership.identity.public:
            raise ControlError(
                "refused",
                "this machine can't revoke itself",
                "to remove this machine from the grid for good: grid leave --forget",
            )
        if target in spared:
            raise ControlError(
                "usage",
                "a machine can't be both revoked and kept",
                "leave out the --keep that names it",
            )
        plan = lineage.plan(
            self.sync.roster,
            machines,
            target,
            [own_membership.identity.public, *spared],
            bool(params.get("with_invited")),
        )
        # `plan.going` has the keys of the machines that are revoked with the target, and
        # `plan.staying` those that joined through it but remain. `plan.kept`, by contrast, has
        # certificates, which the revocation must list so that they stay valid.
        revoked, kept = (
            [Member(peer_id(key).hex(), machines[key].name, machines[key].is_admin) for key in keys]
            for keys in ([target, *plan.going], plan.staying)
        )
        if plan.going and params.get("ask"):
            return Revoked(revoked, kept)
        # If the target founded the grid with an older release, it still has the grid's root key,
        # which can admit machines. The root key is therefore revoked with the founder.
        root = [own_membership.grid] if target == own_membership.chain[0].key else []
        # A revocation holds at most `KEYS_MAX` keys. The machines whose keys don't fit lose their
        # membership anyway. They were admitted through a revoked machine, and that makes their
        # certificates invalid unless the revocation lists them as kept.
        keys = (target, *root, *plan.going)[:KEYS_MAX]
        with _recording():
            self.sync.add(
                signed(
                    Revocation(own_membership.chain, keys, tuple(plan.kept[:KEYS_MAX])),
                    own_membership.identity,
                )
            )
            self._withdraw_invites_held_by(set(keys))
        return Revoked(revoked, kept, await self.sync.spread())

    def _withdraw_invites_held_by(self, keys: set[bytes]) -> None:
        """Withdraw the invites with which the machines in `keys` joined, if those invites are still
        open.

        A revoked machine could otherwise use such an invite again, and rejoin with a new key.
        """
        # An `Admitted` records one admission. `claim.key` is the new machine's key, `grant` has the
        # invite's terms (None for a renewal), and `sponsor` is the inviter's certificate chain.
        for admitted in self.sync.roster.all(Admitted):
            if (
                admitted.grant is not None
                and admitted.claim.key in keys
                and not self.membership.amendments.is_revoked(admitted.sponsor)
            ):
                # The roster stores a grant without its chain, which would repeat `sponsor`.
                grant = replace(admitted.grant, chain=admitted.sponsor)
                if self.admission.is_open(grant):
                    self.admission.withdraw(grant)

    async def export_key(self, call: Call) -> RecoveryKey:
        """Return a new recovery key, with which any machine can be made an admin."""
        self._need_admin("export a recovery key")
        contacts = (contact.address for contact in self.node.contacts())
        addresses = list(dict.fromkeys([*self.sync.mesh.grid_addresses(), *contacts]))
        with _recording():
            key, text = recovery.export_key(self.membership, self.sync, addresses)
        return RecoveryKey(key.hex(), text, await self.sync.spread())

    def _need_admin(self, verb: str) -> None:
        if not self.membership.roles & Role.ADMIN:
            hint = (
                "run this command on the machine that started the grid, "
                "or make this machine an admin: grid keys import FILE"
            )
            raise ControlError(
                "refused", f"only an admin may {verb}, and this machine is not an admin", hint
            )


@contextmanager
def _recording() -> Iterator[None]:
    """Turn a failure to add a statement to the roster into a ControlError for the user."""
    try:
        yield
    except (MembershipError, OSError) as error:
        raise ControlError(
            "refused",
            f"this peer can't record the change: {error}",
            "check this machine with: grid doctor, and then run the command again",
        ) from None
