"""Makes, lists and withdraws invites, and admits the machines that present them.

An *invite* is a secret that a user copies to a new machine. No peer stores it. The inviter instead
signs the invite's public key and its terms: the role, the number of uses and
the expiry time. This signed record (a `Grant`) is saved on the inviter's disk and published in the
DHT, so that any member that is allowed to invite can admit the invite's holder.

Admitting a machine means signing a certificate for it and recording that in the roster, the grid's
shared list of membership statements. The roster thus shows how often each invite was used. An
admission does all its network lookups first. It then counts the uses and records one more without
awaiting anything, so concurrent admissions on this peer need no lock.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht import invites
from dht.core.codec import decode, encode
from dht.core.identity import peer_id
from dht.core.invite import (
    INVITE_LIFETIME_S_MAX,
    USES_MAX,
    Grant,
    InviteError,
    check_grant,
    make_invite,
)
from dht.core.membership import ROLES, Chain, Membership, MembershipError, Role
from dht.core.rates import Buckets
from dht.core.records import RecordError
from dht.core.statements import Admitted, Claim, Withdrawal, signed
from grid.ipc.answers.members import OpenInvite
from grid.ipc.control_client import ControlError
from grid.peer.members.membership import ROLE_NAMES
from grid.replication import aside
from grid.storage.disk import write_file
from grid.transport.errors import RemoteError

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.members.sync import RosterSync
    from grid.transport.hello import Hello

INVITES_MAX: Final = 256
"""The maximum number of open (still usable) invites per peer. Each invite takes one record in the
DHT, and this limit is half the number of records that a peer is allowed to publish there.
"""
LOOKUP_S: Final = 3.0
LOOKUPS: Final = (20.0, 10)
"""The rate limit for looking up unknown invites, as lookups per second and burst size. Each lookup
costs other members about thirty datagrams.
"""
LOOKUPS_MAX: Final = 64
"""The maximum number of queued or running lookups of unknown invites.

This peer handles at most `grid.transport.limits.JOINS_MAX` join requests at once, and this limit is
half of that number. An attacker might send a flood of fake invites, each of which needs a lookup.
With this limit, half of the capacity stays available for invites that this peer already knows.
"""
ASK_AGAIN: Final = "ask for a new one (`grid invite` prints it)"
log = logging.getLogger(__name__)


@dataclass
class MemberAdmission:
    """This peer's invites, and its handler for machines that join."""

    membership: Membership
    """This machine's key, roles and certificate chain. A chain ends in the certificate of its
    holder, so `grant.chain[-1].key` is the public key of the machine that made an invite.
    """
    node: Node
    sync: RosterSync
    """This peer's copy of the roster (`sync.roster`). `sync.add` records a statement in it."""
    path: Path
    """The file in which this peer saves its grants."""
    addresses: Callable[[], tuple[str, ...]]
    """A function that returns the addresses for an invite, starting with this peer's best."""
    used: Callable[[], None]
    """A function that is called after this peer has admitted a machine with one of its own invites
    for machines of the same owner.
    """
    _lookup_limiter: Buckets = field(default_factory=lambda: Buckets(*LOOKUPS), init=False)
    _lookups: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        # `aside.read` returns None if the file is missing, or is damaged and has been moved aside.
        # Invites that this machine signed with a former key are dropped.
        saved = aside.read(self.path.parent, self.path, lambda data: decode(data, list[Grant]))
        self._grants = [
            grant for grant in saved or () if grant.chain[-1].key == self.membership.identity.public
        ]

    # ---- inviting ----

    def check_may_invite(self, role: str) -> None:
        """Raise ControlError unless this member may make one more invite with this role."""
        membership = self.membership
        if role not in ROLES:
            raise ControlError(
                "usage", f"{role!r} is not a role", f"choose one of: {', '.join(ROLES)}"
            )
        if not membership.roles & Role.INVITE:
            raise ControlError(
                "refused",
                "this machine may not invite other machines",
                "run this command on a machine that joined as a member or an admin",
            )
        if ROLES[role] & ~membership.roles:
            raise ControlError(
                "refused",
                f"this machine lacks the role {role}, so it can't grant that role in an invite",
                "run this command on an admin's machine",
            )
        if len(self._open()) >= INVITES_MAX:
            raise ControlError(
                "refused",
                f"this machine has {INVITES_MAX} open invites",
                "revoke some of them. To see them: grid invite --list",
            )

    async def invite(self, role: str, uses: int, expires_s: float, same_owner: bool) -> str:
        """Make an invite and return its text, which is a single word.

        If `same_owner` is true, the invited machines will have the same owner as this machine.
        Raises ControlError if this member is not allowed to make such an invite.
        """
        self.check_may_invite(role)
        membership = self.membership
        still_open = self._open()
        lifetime_s = int(min(max(expires_s, 1.0), INVITE_LIFETIME_S_MAX))
        owner = bytes(membership.owner) if same_owner else b""
        try:
            invite, grant = make_invite(
                membership,
                self.addresses(),
                ROLES[role],
                owner,
                uses,
                self.sync.wall_s(),
                lifetime_s,
                random.SystemRandom(),
            )
            # The terms of recently expired, used or withdrawn invites are kept, so that a machine
            # that presents such an invite gets a precise error.
            closed = [each for each in self._grants if each not in still_open]
            self._grants = [*closed[-INVITES_MAX:], *still_open, grant]
            write_file(self.path, encode(self._grants))
        except (MembershipError, InviteError, OSError) as error:
            raise ControlError(
                "refused",
                f"this peer can't make that invite: {error}",
                "check this machine with: grid doctor, or make the invite on an admin's machine",
            ) from None
        await self._publish(grant)
        return invite.encode()

    async def republish(self) -> None:
        """Publish the terms of the open invites again after the peer has restarted."""
        for grant in self._open():
            await self._publish(grant)

    async def _publish(self, grant: Grant) -> None:
        with trio.move_on_after(LOOKUP_S):
            try:
                await invites.publish_terms(self.node, grant)
            # This peer has published too many records. The invite still works, but only this peer
            # can admit its holder.
            except RecordError as error:
                log.debug(
                    "the invite can't be published, so it is known to this peer alone: %s", error
                )

    def _open(self) -> list[Grant]:
        """Return the terms of this peer's invites that can still be used."""
        return [grant for grant in self._grants if self.is_open(grant)]

    def uses(self, grant: Grant) -> list[Admitted]:
        """Return the admissions of the machines that have joined with this invite."""
        # `key` is the invite's public key, and `terms` is the hash of its terms.
        return self.sync.roster.uses(grant.key, grant.terms)

    def is_open(self, grant: Grant) -> bool:
        """Return whether a machine could still join with this invite."""
        return (
            grant.expires_s > self.sync.wall_s()
            and not self.sync.roster.withdrawals(grant.key, grant.chain[-1].key)
            and len(self.uses(grant)) < grant.uses
        )

    def rows(self) -> list[OpenInvite]:
        """Return this peer's open invites as `grid invite --list --json` shows them."""
        return [
            OpenInvite(
                id=peer_id(grant.key).hex(),
                role=ROLE_NAMES[grant.roles],
                same_owner=bool(grant.owner),
                uses=grant.uses,
                used_by=[each.claim.name for each in self.uses(grant)],
                expires_at_s=grant.expires_s,
            )
            for grant in self._open()
        ]

    async def find(self, prefix: str, key: bytes, terms_hash: bytes) -> Grant:
        """Return the terms of the invite that the user wants to withdraw. Raises ControlError.

        `prefix` is the start of the invite's id. `key` is the invite's public key, and
        `terms_hash` is the hash of its terms. Both are empty unless the user has given the invite's
        whole text. With them, an admin can also find an invite that another machine made.
        """
        matches = [
            grant
            for grant in self._grants
            if prefix and peer_id(grant.key).hex().startswith(prefix)
        ]
        if not matches and key:
            if not self.membership.roles & Role.ADMIN:
                raise ControlError(
                    "refused",
                    "another machine made that invite",
                    "run this command on that machine, or on an admin's machine",
                )
            matches = [grant] if (grant := await self._look_up(key, terms_hash)) else []
        if len(matches) != 1:
            what = "several invites" if matches else "no invite"
            raise ControlError(
                "unknown-invite",
                f"this machine knows {what} whose id starts with {prefix[:8]!r}",
                "see: grid invite --list",
            )
        return matches[0]

    def withdraw(self, grant: Grant) -> list[str]:
        """Withdraw an invite, and return the names of the machines that have already used it.

        Raises MembershipError or OSError.
        """
        claims = [each.claim for each in self.uses(grant)][:USES_MAX]
        # The withdrawal lists the keys of the machines that have joined, which stay members.
        withdrawal = Withdrawal(
            self.membership.chain, grant.key, tuple(claim.key for claim in claims)
        )
        self.sync.add(signed(withdrawal, self.membership.identity))
        return [claim.name for claim in claims]

    # ---- admitting ----

    async def admit(self, hello: Hello) -> Chain:
        """Return the certificate chain for a joining machine, or raise RemoteError to refuse it.

        The transport has already verified that the machine holds the invite that `hello` names.
        """
        if not self.membership.roles & Role.INVITE:
            raise RemoteError(
                "unknown",
                "the peer at that address is not allowed to admit others: "
                "start the peer of the machine that made the invite, and join again",
            )
        # A *claim* is the joining machine's signed request for a certificate. It has the machine's
        # key and name, and the hash of the invite's terms. `hello.public` is the key of the machine
        # on this connection, and `hello.invite` is the invite's public key.
        if hello.claim is None or hello.claim.key != hello.public:
            raise RemoteError(
                "refused",
                "the joining machine has not signed its request to use this invite: "
                "update peergrid on it, and join again",
            )
        # Look for the terms among this peer's own invites, then in the DHT records that it stores,
        # and only then on the network. An own grant gets this machine's current chain, which may
        # have been renewed. The grant's signature doesn't cover the chain.
        grant = next(
            (
                replace(own_grant, chain=self.membership.chain)
                for own_grant in self._grants
                if own_grant.key == hello.invite
            ),
            None,
        )
        grant = grant or invites.held_terms(self.node, hello.invite, hello.claim.terms)
        if grant is None and self._lookups >= LOOKUPS_MAX:
            raise RemoteError("full", "the peer is busy looking up other invites: try again")
        grant = grant or await self._look_up(hello.invite, hello.claim.terms)
        if grant is None:
            raise RemoteError("unknown", f"no reachable peer knows this invite: {ASK_AGAIN}")
        if self.is_open(grant):
            # Another member may just have recorded a use or a withdrawal of this invite.
            await self.sync.catch_up()
        try:
            return self._admit(grant, hello.claim)
        except (MembershipError, OSError) as error:
            raise RemoteError(
                "refused",
                f"the peer at that address can't accept this invite: {error}. "
                "Type grid doctor there, or ask for a new invite",
            ) from None

    async def _look_up(self, invite_key: bytes, terms_hash: bytes) -> Grant | None:
        """Search the DHT for an invite's terms, within the rate limit. Return them, or None."""
        # All lookups share one token bucket, whose key is None.
        wait_s = self._lookup_limiter.wait_s(None, trio.current_time())
        self._lookup_limiter.take(None, trio.current_time())
        self._lookups += 1
        try:
            await trio.sleep(wait_s)
            with trio.move_on_after(LOOKUP_S):
                return await invites.find_terms(self.node, invite_key, terms_hash)
        finally:
            self._lookups -= 1
        return None

    def _admit(self, grant: Grant, claim: Claim) -> Chain:
        """Check the invite's terms, and record the admission.

        This method must not await, because two concurrent admissions could then both take the
        invite's last use.
        """
        membership = self.membership
        now_s = self.sync.wall_s()
        # Only an invite made with `--same-owner` has an `owner`. Its replacement needs that option
        # too, or the machine would become its own owner.
        remedy = ASK_AGAIN.replace("invite", "invite --same-owner") if grant.owner else ASK_AGAIN
        if grant.expires_s <= now_s:
            raise RemoteError("expired", f"this invite has expired: {remedy}")
        if self.sync.roster.withdrawals(grant.key, grant.chain[-1].key):
            raise RemoteError("withdrawn", f"this invite was revoked: {remedy}")
        # `amendments` has the changes to issued certificates, such as revocations. Its `holds`,
        # below, says whether a chain is neither revoked nor expired.
        if claim.key in membership.amendments.revoked:
            raise RemoteError(
                "refused",
                "this machine's key was revoked: add --new-identity to join with a new key",
            )
        check_grant(membership.grid, grant, now_s, membership.amendments)
        uses = self.uses(grant)
        for admission in uses:
            if admission.claim.key == claim.key and membership.amendments.holds(
                admission.chain, now_s
            ):
                # The joining machine was admitted before, but evidently never received the answer.
                # Send it the same certificates again, without counting another use.
                return admission.chain
        if len(uses) >= grant.uses:
            raise RemoteError("used", f"this invite has been used: {remedy}")
        chain = membership.admit(claim.key, Role(grant.roles), grant.owner, now_s)
        # The statement has the inviter's chain as a field of its own, so its grant omits the chain.
        self.sync.add(
            signed(
                Admitted(chain, claim, grant.chain, replace(grant, chain=()), int(now_s)),
                membership.identity,
            )
        )
        # Exempt the new member's first datagrams from the DHT's rate limit for strangers.
        self.node.expect(chain)
        if grant.owner and grant.chain[-1].key == membership.identity.public:
            self.used()
        return chain
