"""Certificates, which prove that a peer is a member of a grid and state what it may do.

Each grid has a root key pair, and the root's public key is the grid's id.

A member proves its membership with a chain of certificates. The root signs the first certificate,
the holder of each certificate signs the next, and the last one is the member's own. For example, if
the founder A invites B and B invites C, then C's chain is (root signs A, A signs B, B signs C).

- Every signer must have the `INVITE` role, and can give only roles that it has itself. An admin can
  give any role.
- Each certificate names an owner, which identifies the person to whom the machine belongs. Peers
  use this field to decide whose jobs run without a sandbox, so a signer must not be able to name an
  arbitrary person. The owner must be the new machine itself or the signer's owner, unless the
  signer is an admin.
- A revoked key invalidates every chain that contains it. However, an admin can exempt a later
  certificate in the chain (see `Amendments.kept`). Revoking a key earlier in the chain then has no
  effect on that certificate.
- An expired certificate also invalidates the chain. A certificate can be given a later expiry (see
  `Amendments.extended`). Doing so for the expired certificate, or for one that follows it in the
  chain, keeps the chain valid.
- A chain's signatures are verified once and the result is cached. Expiry and revocation are checked
  on every use.
"""

from __future__ import annotations

import enum
import hashlib
import math
from dataclasses import dataclass, field

from dht.core.bounded import BoundedTable
from dht.core.codec import Bytes20, Bytes32, Bytes64, Seconds, Struct, encode
from dht.core.identity import BadSignature, Identity, PeerId, peer_id, verify

CERTIFICATE_DOMAIN = "grid/certificate/1"
CHAIN_LENGTH_MAX = 32
"""The maximum number of certificates in a chain. A chain of 32 takes 5 KB, and 2.5 ms to verify."""
CERTIFICATE_LIFETIME_S = 365 * 86_400
"""The default lifetime of a certificate."""
CHAINS_CACHED_MAX = 1_024
"""The number of verified chains that are cached. The cache needs one entry, of about 200 B, for
each peer that this peer talks to.
"""
ANY_TIME = -1.0
"""Pass this value as `now_s` to skip the expiry checks."""


class Role(enum.IntFlag):
    """The permissions of a member."""

    SUBMIT = 1
    WORK = 2
    INVITE = 4
    ADMIN = 8


ALL_ROLES = Role.SUBMIT | Role.WORK | Role.INVITE | Role.ADMIN
ROLES: dict[str, Role] = {
    "member": Role.SUBMIT | Role.WORK | Role.INVITE,
    "worker": Role.WORK,
    "submitter": Role.SUBMIT,
    "admin": ALL_ROLES,
}
"""The sets of roles by the names that `grid invite --role` accepts."""


class MembershipError(Exception):
    """A certificate chain, an invite or a signed change of membership is not valid. The message
    gives the reason and is shown to users.
    """


Subject = tuple[Bytes32, int, Bytes20]
"""The key, roles and owner that a certificate states, regardless of its signer and expiry."""


class Certificate(Struct, frozen=True):
    """A statement by `issuer` that `key` is a member with `roles`.

    `owner` identifies the person to whom the machine belongs, by the id of that person's first
    machine.
    """

    key: Bytes32
    issuer: Bytes32
    roles: int
    owner: Bytes20
    expires_s: Seconds
    signature: Bytes64

    @property
    def subject(self) -> Subject:
        return self.key, self.roles, self.owner


Chain = tuple[Certificate, ...]
"""A member's certificates, from the one that the root signed to the member's own."""


@dataclass
class Amendments:
    """The changes to certificates since they were signed. `dht.core.roster` computes them."""

    revoked: set[bytes] = field(default_factory=set)
    """The public keys that have been revoked."""
    void: set[bytes] = field(default_factory=set)
    """The signatures of certificates that should not have been issued, for example because their
    invite was already used up.
    """
    kept: set[Subject] = field(default_factory=set)
    """The members that an admin has chosen to keep. They stay valid even if a member earlier in
    their chain is revoked.
    """
    extended: dict[Subject, int] = field(default_factory=dict)
    """The new expiry, as a Unix time, of each certificate that has been extended."""

    def is_revoked(self, chain: Chain) -> bool:
        """Return whether a revoked key or a void certificate invalidates the chain."""
        # Walk down from the root. A revoked issuer or a void certificate breaks the chain, and it
        # stays broken until a `kept` certificate mends it. Being kept does not help a certificate
        # whose own key is revoked. If nothing is revoked or void, the walk is skipped.
        broken = False
        for certificate in chain if self.revoked or self.void else ():
            broken = (
                broken or certificate.issuer in self.revoked or certificate.signature in self.void
            )
            broken = certificate.key in self.revoked or (
                broken and certificate.subject not in self.kept
            )
        return broken

    def expiry_s(self, chain: Chain) -> float:
        """Return the Unix time at which the chain expires, taking extensions into account."""
        # Each certificate ends no later than its signer's, unless it has an extension of its own.
        end_s = math.inf
        for certificate in chain:
            end_s = max(
                min(end_s, certificate.expires_s), self.extended.get(certificate.subject, 0)
            )
        return end_s

    def holds(self, chain: Chain, now_s: float) -> bool:
        """Return whether the chain is neither revoked nor expired. Signatures are not checked."""
        return now_s < self.expiry_s(chain) and not self.is_revoked(chain)

    def check(self, chain: Chain, now_s: float) -> None:
        """Raise `MembershipError` if the chain is revoked or expired."""
        if not self.holds(chain, now_s):
            raise MembershipError(
                "the certificate is revoked"
                if self.is_revoked(chain)
                else "the certificate expired"
            )


def _signed(
    grid: bytes, key: bytes, issuer: bytes, roles: int, owner: bytes, expires_s: int
) -> bytes:
    """Return the bytes that a certificate's signature covers."""
    return encode((grid, key, issuer, roles, owner, expires_s))


def issue(
    grid: bytes, issuer: Identity, key: bytes, roles: Role, owner: bytes, expires_s: int
) -> Certificate:
    """Sign a certificate. This function does not check that `issuer` is entitled to do so."""
    payload = _signed(grid, key, issuer.public, int(roles), owner, expires_s)
    signature = issuer.sign(CERTIFICATE_DOMAIN, payload)
    return Certificate(key, issuer.public, int(roles), owner, expires_s, signature)


def check_roles(given: int, held: Role, owner: bytes, key: bytes, issuer_owner: bytes) -> None:
    """Raise `MembershipError` unless a signer may give `key` the roles `given` and this `owner`.

    `held` and `issuer_owner` are the signer's own roles and owner. The check applies both to
    certificates and to invites.
    """
    if not held & Role.INVITE:
        raise MembershipError("the signer may not invite other machines")
    if given & ~int(ALL_ROLES) or given <= 0:
        raise MembershipError(f"the value {given} names no roles, or unknown roles")
    if held & Role.ADMIN:
        return
    if given & ~int(held):
        raise MembershipError("the signer can't give roles that it does not hold")
    if owner not in (peer_id(key), issuer_owner):
        raise MembershipError("the owner must be the new machine or the signer's owner")


def verify_link(grid: bytes, parent: Certificate | None, certificate: Certificate) -> None:
    """Raise `MembershipError` unless `certificate` was validly issued by the holder of `parent`.

    `parent` is the previous certificate in the chain, or None if the issuer must be the root.
    """
    issuer, issuer_roles, issuer_owner = (
        (grid, ALL_ROLES, certificate.owner)
        if parent is None
        else (parent.key, Role(parent.roles), parent.owner)
    )
    if certificate.issuer != issuer:
        raise MembershipError(
            "the certificate belongs to another grid"
            if parent is None
            else "a certificate in the chain is missing"
        )
    check_roles(certificate.roles, issuer_roles, certificate.owner, certificate.key, issuer_owner)
    payload = _signed(
        grid, certificate.key, issuer, certificate.roles, certificate.owner, certificate.expires_s
    )
    try:
        verify(issuer, CERTIFICATE_DOMAIN, payload, certificate.signature)
    except BadSignature:
        raise MembershipError("a certificate is forged or damaged") from None


def verify_chain(
    grid: bytes, chain: Chain, now_s: float, amendments: Amendments | None = None
) -> Certificate:
    """Verify `chain` at the Unix time `now_s` and return its last certificate.

    Raises `MembershipError` if any certificate is invalid, or if the chain is revoked or expired.
    """
    if not chain:
        raise MembershipError("the chain has no certificate")
    if len(chain) > CHAIN_LENGTH_MAX:
        raise MembershipError(f"the chain has over {CHAIN_LENGTH_MAX} certificates")
    parent = None
    for certificate in chain:
        verify_link(grid, parent, certificate)
        parent = certificate
    (amendments or Amendments()).check(chain, now_s)
    return chain[-1]


class Membership:
    """This peer's membership: its grid, its key, its chain and the revocations that it knows.

    The constructor checks only that the chain starts at the grid's root and ends at this peer's
    key. A full check needs the current time, so call `check(self.chain, now_s)` for that.
    """

    def __init__(
        self, grid: bytes, identity: Identity, chain: Chain, amendments: Amendments | None = None
    ) -> None:
        if not chain or chain[-1].key != identity.public:
            raise MembershipError("the certificate belongs to another key")
        if chain[0].issuer != grid:
            raise MembershipError("the certificate belongs to another grid")
        self.grid = grid
        self.identity = identity
        self.chain = chain
        self.amendments = amendments or Amendments()
        self._verified = BoundedTable[bytes, None](CHAINS_CACHED_MAX)
        """The hashes of the recently used chains whose signatures have been verified."""

    @classmethod
    def found(cls, identity: Identity, root: Identity, now_s: float) -> Membership:
        """Create a grid whose id is `root`'s public key. Return its founder, who has every role."""
        expires_s = int(now_s) + CERTIFICATE_LIFETIME_S
        certificate = issue(root.public, root, identity.public, ALL_ROLES, identity.id, expires_s)
        return cls(root.public, identity, (certificate,))

    @property
    def certificate(self) -> Certificate:
        """This peer's own certificate."""
        return self.chain[-1]

    @property
    def owner(self) -> PeerId:
        """The id of the first machine of the person to whom this machine belongs."""
        return PeerId(self.certificate.owner)

    @property
    def roles(self) -> Role:
        return Role(self.certificate.roles)

    def check(self, chain: Chain, now_s: float) -> Certificate:
        """Verify a peer's chain and return its last certificate. Raises `MembershipError`."""
        chain_hash = hashlib.blake2b(encode(chain), digest_size=32).digest()
        if chain_hash in self._verified:
            self.amendments.check(chain, now_s)
        else:
            verify_chain(self.grid, chain, now_s, self.amendments)
        self._verified.renew(chain_hash, None)
        return chain[-1]

    def admit(
        self,
        key: bytes,
        roles: Role,
        owner: bytes,
        now_s: float,
        lifetime_s: int = CERTIFICATE_LIFETIME_S,
    ) -> Chain:
        """Return a chain for the new member `key`: this peer's chain and one new certificate.

        If `owner` is empty, the new member is its own owner. Raises `MembershipError` if this peer
        is not allowed to issue the certificate.
        """
        owner = owner or peer_id(key)
        if not self.roles & Role.INVITE:
            raise MembershipError(
                "this peer may not invite, because its role does not allow that: "
                "run grid invite on a machine that has the admin role"
            )
        check_roles(int(roles), self.roles, owner, key, self.owner)
        if len(self.chain) >= CHAIN_LENGTH_MAX:
            raise MembershipError(
                "this peer is too many invitations away from the grid's founder: "
                "ask for an invite from a machine that joined earlier"
            )
        if key in self.amendments.revoked:
            raise MembershipError(
                "the new member's key is revoked: add --new-identity to grid join"
            )
        certificate = issue(self.grid, self.identity, key, roles, owner, int(now_s) + lifetime_s)
        return (*self.chain, certificate)
