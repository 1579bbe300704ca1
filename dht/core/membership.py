"""Who belongs to a grid: certificates from the root key down, with roles that never grow on the
way.

Rules this file keeps:

- the grid id is the root's public key; a chain starts with a certificate the root signed and ends
  with the member's;
- every signer on the way holds `INVITE`, and gives only roles it holds itself (`ADMIN` may give
  any);
- nobody makes others a machine of a person it isn't: a certificate's owner is the new key itself or
  its signer's owner, unless the signer is an admin. Owners decide whose jobs run unsandboxed, so
  this is a matter of safety;
- revocation beats admission: a revoked key breaks every chain that it is in, unless an admin has
  kept a certificate below it. So does an expired certificate, unless one below it was extended;
- signatures are verified once and remembered in a bounded table; expiry and revocation each time.
"""

from __future__ import annotations

import enum
import hashlib
import math
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

from dht.core.codec import Bytes20, Bytes32, Bytes64, Seconds, Struct, encode
from dht.core.identity import BadSignature, Identity, PeerId, peer_id, verify

CERTIFICATE_DOMAIN = "grid/certificate/1"
CHAIN_LENGTH_MAX = 32
"""Certificates in a chain, one per admission in a row; 32 take 5 KB and 2.5 ms to verify."""
CERTIFICATE_LIFETIME_S = 365 * 86_400
"""A certificate's lifetime when the caller has no other wish."""
CHAINS_CACHED_MAX = 1_024
"""Verified chains a peer remembers, one per peer it talks to, about 200 B each."""
ANY_TIME = -1.0
"""As the present time: nothing has expired."""


class Role(enum.IntFlag):
    """What a member may do."""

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
"""The roles as `grid invite --role` names them."""


class MembershipError(Exception):
    """The chain does not make its last key a member. The message says why, for people."""


Subject = tuple[Bytes32, int, Bytes20]
"""What a certificate says, whoever signed it: key, roles, owner."""


class Certificate(Struct, frozen=True):
    """`issuer` lets `key` into the grid. `owner`: the id of a person's first machine."""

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
"""The root's certificate first, the member's own last."""


@dataclass
class Amendments:
    """What has become of certificates since they were signed. `roster.py` works it out."""

    revoked: set[bytes] = field(default_factory=set)
    """Public keys."""
    void: set[bytes] = field(default_factory=set)
    """Signatures of certificates that should not have been given."""
    kept: set[Subject] = field(default_factory=set)
    """Members whatever becomes of those who let them in."""
    extended: dict[Subject, int] = field(default_factory=dict)
    """Until which unix time."""

    def is_revoked(self, chain: Chain) -> bool:
        """Return whether a revocation has broken this chain."""
        broken = False
        for each in chain if self.revoked or self.void else ():
            broken = broken or each.issuer in self.revoked or each.signature in self.void
            broken = each.key in self.revoked or (broken and each.subject not in self.kept)
        return broken

    def expiry_s(self, chain: Chain) -> float:
        """Return the unix time at which a chain ends."""
        end_s = math.inf
        for each in chain:
            end_s = max(min(end_s, each.expires_s), self.extended.get(each.subject, 0))
        return end_s

    def holds(self, chain: Chain, now_s: float) -> bool:
        """Return whether a chain is neither revoked nor expired. Signatures are not looked at."""
        return now_s < self.expiry_s(chain) and not self.is_revoked(chain)

    def check(self, chain: Chain, now_s: float) -> None:
        """Raise `MembershipError` unless the chain `holds`."""
        if not self.holds(chain, now_s):
            raise MembershipError(
                "revoked" if self.is_revoked(chain) else "the certificate expired"
            )


def _signed(
    grid: bytes, key: bytes, issuer: bytes, roles: int, owner: bytes, expires_s: int
) -> bytes:
    return encode((grid, key, issuer, roles, owner, expires_s))


def issue(
    grid: bytes, issuer: Identity, key: bytes, roles: Role, owner: bytes, expires_s: int
) -> Certificate:
    """Sign a certificate. Whether `issuer` may is what `verify_chain` decides."""
    payload = _signed(grid, key, issuer.public, int(roles), owner, expires_s)
    signature = issuer.sign(CERTIFICATE_DOMAIN, payload)
    return Certificate(key, issuer.public, int(roles), owner, expires_s, signature)


def check_roles(given: int, held: Role, owner: bytes, key: bytes, issuer_owner: bytes) -> None:
    """The two attenuation rules, for certificates and for the grants behind invites alike."""
    if not held & Role.INVITE:
        raise MembershipError("signed by a member that may not invite")
    if given & ~int(ALL_ROLES) or given <= 0:
        raise MembershipError(f"unknown roles {given}")
    if held & Role.ADMIN:
        return
    if given & ~int(held):
        raise MembershipError("gives roles its signer does not hold")
    if owner not in (peer_id(key), issuer_owner):
        raise MembershipError("names an owner its signer does not speak for")


def verify_link(grid: bytes, above: Certificate | None, certificate: Certificate) -> None:
    """Check signature and roles under the certificate `above` (None: the root). Raises
    `MembershipError`.
    """
    issuer, held, owner = (
        (grid, ALL_ROLES, bytes(certificate.owner))
        if above is None
        else (above.key, Role(above.roles), above.owner)
    )
    if certificate.issuer != issuer:
        raise MembershipError(
            "of another grid" if above is None else "a certificate in the chain is missing"
        )
    check_roles(certificate.roles, held, certificate.owner, certificate.key, owner)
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
    """The member's own certificate, the last of `chain`. Raises `MembershipError` when any link
    does not hold.

    `now_s` is unix time.
    """
    if not chain:
        raise MembershipError("no certificate")
    if len(chain) > CHAIN_LENGTH_MAX:
        raise MembershipError(f"a chain of over {CHAIN_LENGTH_MAX} certificates")
    above = None
    for certificate in chain:
        verify_link(grid, above, certificate)
        above = certificate
    (amendments or Amendments()).check(chain, now_s)
    return chain[-1]


class ChainCache:
    """Chains verified before, by content; the least recently used go first."""

    def __init__(self, size_max: int = CHAINS_CACHED_MAX) -> None:
        self._verified: OrderedDict[bytes, None] = OrderedDict()
        self._size_max = size_max

    def __len__(self) -> int:
        return len(self._verified)

    def check(self, grid: bytes, chain: Chain, now_s: float, amendments: Amendments) -> Certificate:
        """`verify_chain`, at the price of one hash when this chain was seen before."""
        name = hashlib.blake2b(encode(chain), digest_size=32).digest()
        if name in self._verified:
            amendments.check(chain, now_s)
            self._verified.move_to_end(name)
            return chain[-1]
        leaf = verify_chain(grid, chain, now_s, amendments)
        self._verified[name] = None
        while len(self._verified) > self._size_max:
            self._verified.popitem(last=False)
        return leaf


class Membership:
    """This peer's own view: its grid, its key, its chain, and what it knows of revocations.

    The chain's shape is checked here, its validity (which needs the time) by `check(self.chain,
    now_s)`.
    """

    def __init__(
        self, grid: bytes, identity: Identity, chain: Chain, amendments: Amendments | None = None
    ) -> None:
        if not chain or chain[-1].key != identity.public:
            raise MembershipError("the certificate is of another key")
        if chain[0].issuer != grid:
            raise MembershipError("the certificate is of another grid")
        self.grid = grid
        self.identity = identity
        self.chain = chain
        self.amendments = amendments or Amendments()
        self._cache = ChainCache()

    @classmethod
    def found(cls, identity: Identity, root: Identity, now_s: float) -> Membership:
        """The first member of a new grid whose id is `root`'s public key; it holds every role."""
        expires_s = int(now_s) + CERTIFICATE_LIFETIME_S
        certificate = issue(root.public, root, identity.public, ALL_ROLES, identity.id, expires_s)
        return cls(root.public, identity, (certificate,))

    @property
    def certificate(self) -> Certificate:
        """This peer's own certificate."""
        return self.chain[-1]

    @property
    def owner(self) -> PeerId:
        """The id of the first machine of the person this one belongs to."""
        return PeerId(self.certificate.owner)

    @property
    def roles(self) -> Role:
        return Role(self.certificate.roles)

    def revoke(self, keys: Iterable[bytes]) -> None:
        """Learn of revoked public keys; there is no way back."""
        self.amendments.revoked.update(keys)

    def check(self, chain: Chain, now_s: float) -> Certificate:
        """The leaf of another peer's verified chain. Raises `MembershipError`."""
        return self._cache.check(self.grid, chain, now_s, self.amendments)

    def admit(
        self,
        key: bytes,
        roles: Role,
        owner: bytes,
        now_s: float,
        lifetime_s: int = CERTIFICATE_LIFETIME_S,
    ) -> Chain:
        """The chain of a joiner: this peer's own and a new certificate for `key`.

        An empty `owner` means the joiner's own. Raises `MembershipError` when this peer may not
        give that.
        """
        owner = owner or peer_id(key)
        if not self.roles & Role.INVITE:
            raise MembershipError("this peer may not invite: its role does not include it")
        check_roles(int(roles), self.roles, owner, key, self.owner)
        if len(self.chain) >= CHAIN_LENGTH_MAX:
            raise MembershipError(
                "this peer is too many invitations from the root: ask one that joined earlier"
            )
        if key in self.amendments.revoked:
            raise MembershipError("revoked")
        certificate = issue(self.grid, self.identity, key, roles, owner, int(now_s) + lifetime_s)
        return (*self.chain, certificate)
