"""Keeps this peer's membership from expiring, and keeps its certificate chain short.

A certificate proves that a peer is a member of the grid, and is valid for a year. About once a
month, each member signs an *extension* of its own membership for another year. The member adds the
extension to the roster, a list of membership statements. All peers share the roster. Peers accept
an extension only while its signer is still a member. Renewal therefore doesn't depend on the grid's
founder, and a machine that stays offline for a year loses its membership.

A member's chain is its inviter's chain plus one certificate. If each new member invites the next,
chains keep growing. A peer with a long chain therefore asks for a new certificate. The issuer is a
connected peer with a shorter chain, normally an admin. The issuer records the replaced chain in the
roster. Revoking a member can also revoke the machines that it invited. The recorded chain still
shows who invited this peer, so the new chain can't be used to escape such a revocation. The peer
adopts the new chain only if that chain grants the same membership and lasts at least as long.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId, peer_id, short_id
from dht.core.membership import (
    CERTIFICATE_LIFETIME_S,
    CHAIN_LENGTH_MAX,
    Chain,
    Membership,
    MembershipError,
    Role,
)
from dht.core.statements import Admitted, Extension, make_claim, signed
from grid.peer.asking import request
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.protocol.messages import Renew, Renewed
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from grid.peer.members.sync import RosterSync
    from grid.transport.mesh import Mesh

RENEW_FIRST_S: Final = 10.0
"""The delay before the first search for a shorter chain. It lets other peers connect first."""
RENEW_CHECK_S: Final = 3600.0
RENEW_GAIN_S: Final = 30 * 86_400
"""An extension is signed only if it adds more than this much time."""
RENEW_ASK_S: Final = 5.0
log = logging.getLogger(__name__)


def worth_asking(own: Chain, other: Chain) -> bool:
    """Return whether to ask a peer with the chain `other` for a replacement of our chain `own`.

    The new chain must be shorter than `own`. The issuer must also be an admin, so that this
    machine's membership doesn't come to depend on yet another ordinary member. There is an
    exception if `own` exceeds a quarter of the maximum chain length. The issuer then only needs the
    right to invite.
    """
    required_role = Role.INVITE if len(own) > CHAIN_LENGTH_MAX // 4 else Role.ADMIN
    return 0 < len(other) < len(own) - 1 and bool(other[-1].roles & required_role)


@dataclass
class Renewal:
    """Renews this peer's membership, and issues shorter chains to the peers that ask for them."""

    membership: Membership
    name: str
    mesh: Mesh
    sync: RosterSync
    save: Callable[[], None]
    rng: random.Random

    def answer(self, peer: PeerId, message: Renew) -> Renewed:
        """Return a shorter chain for a member. Raises MembershipError, OSError."""
        member = self.membership
        now_s = self.sync.wall_s()
        certificate = member.check(message.chain, now_s)
        if peer_id(certificate.key) != peer or not worth_asking(message.chain, member.chain):
            raise MembershipError("this peer has no better chain to offer to the requesting peer")
        # A repeated request gets the chain that this peer has already issued for it. In the record
        # of a renewal, `sponsor` is the replaced chain, and there is no invite (`grant`).
        for admission in self.sync.roster.all(Admitted):
            if (
                admission.sponsor == message.chain
                and admission.grant is None
                and admission.chain[:-1] == member.chain
            ):
                return Renewed(codec.encode(admission.chain))
        chain = member.admit(certificate.key, Role(certificate.roles), certificate.owner, now_s)
        self.sync.add(
            signed(Admitted(chain, message.claim, message.chain, None, int(now_s)), member.identity)
        )
        return Renewed(codec.encode(chain))

    async def run(self) -> None:
        """About once an hour, extend the membership if due and look for a shorter chain."""
        pause_s = RENEW_FIRST_S
        while True:
            self._extend()
            await trio.sleep(pause_s * (0.5 + self.rng.random()))
            pause_s = RENEW_CHECK_S
            hellos = [channel.hello for channel in self.mesh.channels()]
            for hello in sorted(hellos, key=lambda hello: len(hello.chain)):
                if worth_asking(self.membership.chain, hello.chain):
                    await self._ask(hello.id)

    def _extend(self) -> None:
        """Sign an extension of this machine's membership if one is due."""
        member = self.membership
        until_s = int(self.sync.wall_s()) + CERTIFICATE_LIFETIME_S
        # Only the extension that this member has signed for itself is considered. The inviters in
        # its chain sign extensions too, but this member can't rely on those, because an inviter
        # might be revoked.
        extended_s = member.amendments.extended.get(member.certificate.subject, 0)
        if until_s > max(extended_s, min(each.expires_s for each in member.chain)) + RENEW_GAIN_S:
            try:
                self.sync.add(signed(Extension(member.chain, until_s), member.identity))
            except (MembershipError, OSError) as error:
                log.warning(
                    "this machine's membership can't be renewed: %s. "
                    "The peer tries again about once an hour. If this repeats, type: grid doctor",
                    error,
                )

    async def _ask(self, peer: PeerId) -> None:
        member = self.membership
        renew = Renew(member.chain, make_claim(member.identity, self.name, member.chain))
        try:
            answer = await request(self.mesh, peer, renew, RENEW_ASK_S)
            if isinstance(answer, Renewed):
                self._adopt(codec.decode(answer.chain, Chain))
        except (TransportError, CodecError, MembershipError, OSError, trio.TooSlowError) as error:
            log.debug("peer %s did not renew this machine's certificate: %s", short_id(peer), error)

    def _adopt(self, chain: Chain) -> None:
        """Switch to a new chain and save it. Raises MembershipError unless it is an improvement."""
        member = self.membership
        expiry_s = member.amendments.expiry_s
        new_certificate = member.check(chain, self.sync.wall_s())
        if new_certificate.subject != member.certificate.subject:
            raise MembershipError(
                "the renewed certificate is for something else: its key, role or owner differs"
            )
        if (
            expiry_s(chain) < expiry_s(member.chain)
            or new_certificate.expires_s < member.certificate.expires_s
        ):
            raise MembershipError(
                f"the renewed chain ends sooner than the current one: it expires at "
                f"{expiry_s(chain)} and its last certificate at "
                f"{new_certificate.expires_s}, instead of "
                f"{expiry_s(member.chain)} and {member.certificate.expires_s}"
            )
        if not worth_asking(member.chain, chain[:-1]):
            raise MembershipError(
                f"the renewed chain of {len(chain)} certificates is no better than "
                f"the current one of {len(member.chain)}"
            )
        member.chain = chain
        self.save()
        log.debug("the certificate was renewed, and its chain has %d certificates", len(chain))
