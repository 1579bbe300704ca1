"""Keeps this peer's certificate valid, and its chain short.

- Once a month a member signs an extension for a year. Others take it only while it is a member, so
  nobody depends on the founder, and a machine that stays away for a year is out.
- Each admission through the newest member makes chains longer. An admin's peer gives a shorter one
  and records which it replaces: that hides from no revocation.
- A chain is adopted only if it says the same and lasts at least as long.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId, peer_id
from dht.core.membership import (
    CERTIFICATE_LIFETIME_S,
    CHAIN_LENGTH_MAX,
    Chain,
    Membership,
    MembershipError,
    Role,
)
from dht.core.statements import Admitted, Extension, make_claim, signed
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.protocol.messages import Renew, Renewed, decode, encode
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from grid.peer.members.sync import RosterSync
    from grid.transport.mesh import Mesh

RENEW_FIRST_S: Final = 10.0
"""After the start: neighbours are connected by then."""
RENEW_CHECK_S: Final = 3600.0
RENEW_GAIN_S: Final = 30 * 86_400
"""Less gained lifetime than this is not worth the messages."""
RENEW_ASK_S: Final = 5.0
log = logging.getLogger(__name__)


def worth_asking(own: Chain, other: Chain) -> bool:
    """Return whether a certificate under `other` would be better than `own`.

    It is better not to depend on one more ordinary member, unless the chain is getting too long.
    """
    needed = Role.INVITE if len(own) > CHAIN_LENGTH_MAX // 4 else Role.ADMIN
    return 0 < len(other) < len(own) - 1 and bool(other[-1].roles & needed)


@dataclass
class Renewal:
    """Renews this peer's certificate, and shortens the chains of neighbours that ask for it."""

    membership: Membership
    name: str
    mesh: Mesh
    sync: RosterSync
    save: Callable[[], None]
    rng: random.Random

    def answer(self, peer: PeerId, message: Renew) -> Renewed:
        """Return a shorter chain for a member. Raises MembershipError, OSError."""
        member, now_s = self.membership, self.sync.wall_s()
        theirs = member.check(message.chain, now_s)
        if peer_id(theirs.key) != peer or not worth_asking(message.chain, member.chain):
            raise MembershipError("this peer has no better chain for the one that asks")
        for earlier in self.sync.roster.all(Admitted):
            if (
                earlier.sponsor == message.chain
                and earlier.grant is None
                and earlier.chain[:-1] == member.chain
            ):
                return Renewed(codec.encode(earlier.chain))
        chain = member.admit(theirs.key, Role(theirs.roles), theirs.owner, now_s)
        self.sync.add(
            signed(Admitted(chain, message.claim, message.chain, None, int(now_s)), member.identity)
        )
        return Renewed(codec.encode(chain))

    async def run(self) -> None:
        """Look after the certificate about once an hour, until cancelled."""
        pause_s = RENEW_FIRST_S
        while True:
            self._extend()
            await trio.sleep(pause_s * (0.5 + self.rng.random()))
            pause_s = RENEW_CHECK_S
            hellos = [
                hello
                for peer in self.mesh.connected()
                if (hello := self.mesh.hello(peer)) is not None
            ]
            for hello in sorted(hellos, key=lambda hello: len(hello.chain)):
                if worth_asking(self.membership.chain, hello.chain):
                    await self._ask(hello.id)

    def _extend(self) -> None:
        member, until_s = self.membership, int(self.sync.wall_s()) + CERTIFICATE_LIFETIME_S
        # those above it may get revoked
        extended_s = member.amendments.extended.get(member.certificate.subject, 0)
        if until_s > max(extended_s, min(each.expires_s for each in member.chain)) + RENEW_GAIN_S:
            try:
                self.sync.add(signed(Extension(member.chain, until_s), member.identity))
            except (MembershipError, OSError) as error:
                log.warning("this machine's membership can't be renewed: %s", error)

    async def _ask(self, peer: PeerId) -> None:
        member = self.membership
        request = Renew(member.chain, make_claim(member.identity, self.name, member.chain))
        try:
            answer = decode(await self.mesh.request(peer, encode(request), RENEW_ASK_S))
            if isinstance(answer, Renewed):
                self._adopt(codec.decode(answer.chain, Chain))
        except (TransportError, CodecError, MembershipError, OSError, trio.TooSlowError) as error:
            log.debug("peer %s renewed nothing: %s", peer.hex()[:8], error)

    def _adopt(self, chain: Chain) -> None:
        member, expiry_s = self.membership, self.membership.amendments.expiry_s
        fresh = member.check(chain, self.sync.wall_s())
        if fresh.subject != member.certificate.subject:
            raise MembershipError("a renewed certificate for something else")
        if (
            expiry_s(chain) < expiry_s(member.chain)
            or fresh.expires_s < member.certificate.expires_s
        ):
            raise MembershipError("a renewed certificate that ends sooner")
        if not worth_asking(member.chain, chain[:-1]):
            raise MembershipError("a renewed chain that is no better")
        member.chain = chain
        self.save()
        log.debug("the certificate was renewed: %d signatures from the root", len(chain))
