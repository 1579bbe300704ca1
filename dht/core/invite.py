"""Invites, with which a member lets a new machine join the grid.

An invite has two parts:

- The `Invite` is the secret text that `grid invite` prints and that the user pastes into `grid
  join`. It contains the grid's id, a few members' addresses, and the seed of a key pair that is
  generated for this invite alone.
- The `Grant` is public and is signed by the inviter. It holds the invite's terms: the roles and
  owner of the new members, the number of uses, and the expiry. It is published in the DHT under the
  id of the invite's key, so other members can admit the new machine while the inviter is offline.

A member's owner is the person to whom that machine belongs.

Nothing that is published reveals the seed. Half of the seed is random, and the other half is a hash
of the terms. Published terms are accepted only if they have that hash, so an attacker cannot
substitute others.

The text has a version, a length and a checksum, so that the error message can say whether it is
truncated, mistyped or from a newer release. Apart from case and white space, each invite has
exactly one valid text.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import random
import re
from typing import Annotated

import msgspec

from dht.core.codec import Bytes32, Bytes64, CodecError, Seconds, Struct, decode, encode
from dht.core.identity import BadSignature, Identity, short_id, verify
from dht.core.membership import (
    Amendments,
    Chain,
    Membership,
    MembershipError,
    Role,
    check_roles,
    verify_chain,
)

GRANT_DOMAIN = "grid/grant/1"
CHECKSUM_DOMAIN = b"grid/invite/1"
CHECKSUM_BYTES = 4
DIGEST_BYTES = 16
ADDRESSES_MAX = 4
"""The maximum number of addresses in an invite. An invite lists several because some may be
unreachable, but only a few, so that its text stays easy to paste.
"""
ADDRESS_CHARS_MAX = 270
"""Enough characters for a DNS name (253, by RFC 1035) and a port."""
INVITE_CHARS_MAX = 4_096
"""Longer text is rejected without being parsed. The longest valid invite has about 2,000
characters.
"""
USES_MAX = 256
"""The maximum number of machines that can join with one invite.

Peers exchange their signed admissions and revocations in batches, and reject a `Grant` that exceeds
their own limit. Raising it therefore takes two releases.
"""
INVITE_LIFETIME_S_MAX = 30 * 86_400
"""The lifetime is limited because an invite is a secret that is easily left in a chat or in a
shell's history.
"""

_TEXT = re.compile(r"grid(\d)([a-z2-7]*)")
_SHORT = "this invite is cut short", "copy the whole line"
_MALFORMED = (
    "this is not an invite",
    "copy the whole line that `grid invite` printed. The invite in it begins with grid1",
)


class InviteError(ValueError):
    """The text is not a usable invite. `args` has the problem, and then any hint for the user."""

    def __str__(self) -> str:
        return ": ".join(self.args)


class Invite(Struct, frozen=True):
    """The contents of an invite's text. `seed` is the secret of the invite's own key pair."""

    grid: Bytes32
    seed: Bytes32
    expires_s: Seconds
    addresses: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=ADDRESS_CHARS_MAX)], ...],
        msgspec.Meta(max_length=ADDRESSES_MAX),
    ]

    def encode(self) -> str:
        """Return the text: "grid1", then the length, body and checksum in lower-case base32."""
        body = encode(self)
        payload = len(body).to_bytes(2, "big") + body
        text = base64.b32encode(payload + _checksum(payload)).decode().rstrip("=").lower()
        return "grid1" + text

    @classmethod
    def decode(cls, text: str) -> Invite:
        """Parse `text`, ignoring case and white space. Raises `InviteError`."""
        if len(text) > INVITE_CHARS_MAX:
            raise InviteError(*_MALFORMED)
        word = "".join(text.split()).lower()
        match = _TEXT.fullmatch(word)
        if match is None:
            raise InviteError(*_MALFORMED)
        if match[1] != "1":
            raise InviteError(
                f"this invite has version {match[1]}, but this program reads only version 1",
                "upgrade peergrid",
            )
        payload = _unpack(match[2])
        try:
            invite = decode(payload, cls)
        except CodecError:
            raise InviteError(*_MALFORMED) from None
        if invite.encode() != word:
            raise InviteError(*_MALFORMED)
        return invite

    @property
    def key(self) -> Identity:
        """The key pair that was generated for this invite."""
        return Identity.from_seed(self.seed)

    @property
    def terms(self) -> bytes:
        """The hash that `Grant.terms` must equal. This half of the seed is not secret."""
        return self.seed[-DIGEST_BYTES:]

    # The seed is secret and must be left out, because a repr can end up in a log.
    def __repr__(self) -> str:
        return f"Invite({short_id(self.key.id)})"

    def check(self, now_s: float) -> None:
        """Raise `InviteError` if the invite has expired."""
        if self.expires_s <= now_s:
            raise InviteError(
                "this invite has expired", "ask for a new one (`grid invite` prints it)"
            )


def digest(value: object) -> bytes:
    """Return a short hash of a value's encoding."""
    return hashlib.blake2b(encode(value), digest_size=DIGEST_BYTES).digest()


def _checksum(payload: bytes) -> bytes:
    return hashlib.blake2b(payload, digest_size=CHECKSUM_BYTES, key=CHECKSUM_DOMAIN).digest()


def _unpack(text: str) -> bytes:
    """Decode the base32 `text`, verify its length and checksum, and return the body."""
    # Unpadded base32 has a length of 0, 2, 4, 5 or 7 modulo 8, so text of any other length was
    # truncated. Dropping one character makes such text decodable, so that the length check below
    # can report the truncation.
    whole = text if len(text) % 8 in (0, 2, 4, 5, 7) else text[:-1]
    try:
        data = base64.b32decode(whole.upper() + "=" * (-len(whole) % 8))
    except binascii.Error:
        raise InviteError(*_MALFORMED) from None
    if len(data) < 2:
        raise InviteError(*_SHORT)
    expected = 2 + int.from_bytes(data[:2], "big") + CHECKSUM_BYTES
    if expected > INVITE_CHARS_MAX or len(data) > expected:
        raise InviteError(*_MALFORMED)
    if len(data) < expected:
        raise InviteError(*_SHORT)
    if _checksum(data[:-CHECKSUM_BYTES]) != data[-CHECKSUM_BYTES:]:
        raise InviteError("this invite has a wrong character in it", "paste it, don't type it")
    return data[2:-CHECKSUM_BYTES]


class Grant(Struct, frozen=True):
    """An invite's terms, signed by the inviter: up to `uses` machines may join with `roles`.

    `key` is the invite's public key. If `owner` is empty, each new machine becomes its own owner.
    `chain` is the inviter's certificate chain.

    The signature does not cover the chain, because the DHT transfers the chain separately.
    Substituting another chain cannot change the terms, which are signed. `check_grant`
    accepts a chain only if it is valid, ends in the key that signed the terms, and entitles that
    key to offer those terms.
    """

    key: Bytes32
    roles: int
    owner: Annotated[bytes, msgspec.Meta(max_length=20)]
    uses: Annotated[int, msgspec.Meta(ge=1, le=USES_MAX)]
    expires_s: Seconds
    chain: Chain
    signature: Bytes64

    @property
    def terms(self) -> bytes:
        """The hash of the inviter's key, the roles, the owner, `uses` and the expiry."""
        return digest((self.chain[-1].key, self.roles, self.owner, self.uses, self.expires_s))


def _signed(grid: bytes, key: bytes, roles: int, owner: bytes, uses: int, expires_s: int) -> bytes:
    return encode((grid, key, roles, owner, uses, expires_s))


def make_invite(
    membership: Membership,
    addresses: tuple[str, ...],
    roles: Role,
    owner: bytes,
    uses: int,
    now_s: float,
    lifetime_s: int,
    rng: random.Random,
) -> tuple[Invite, Grant]:
    """Return a new invite and the signed terms that must be published for it.

    The seed is a secret, so `rng` must be `random.SystemRandom()` outside tests. Raises
    `MembershipError` if this member is not allowed to give these roles or to name this owner, and
    `InviteError` if `uses` is out of range.
    """
    if not 1 <= uses <= USES_MAX:
        raise InviteError(f"uses must be between 1 and {USES_MAX}")
    expires_s = int(now_s) + lifetime_s
    seed = rng.randbytes(32 - DIGEST_BYTES) + digest(
        (membership.identity.public, int(roles), owner, uses, expires_s)
    )
    key = Identity.from_seed(seed).public
    check_roles(int(roles), membership.roles, owner or membership.owner, key, membership.owner)
    payload = _signed(membership.grid, key, int(roles), owner, uses, expires_s)
    signature = membership.identity.sign(GRANT_DOMAIN, payload)
    grant = Grant(key, int(roles), owner, uses, expires_s, membership.chain, signature)
    return Invite(membership.grid, seed, expires_s, tuple(addresses[:ADDRESSES_MAX])), grant


def check_grant(
    grid: bytes, grant: Grant, now_s: float, amendments: Amendments | None = None
) -> None:
    """Raise `MembershipError` unless the terms are unexpired and signed by an entitled member."""
    inviter = verify_chain(grid, grant.chain, now_s, amendments)
    if grant.expires_s <= now_s:
        raise MembershipError("the invite expired: ask for a new one")
    if grant.owner and len(grant.owner) != 20:
        raise MembershipError("the invite does not name a valid owner: ask for a new one")
    check_roles(
        grant.roles, Role(inviter.roles), grant.owner or inviter.owner, grant.key, inviter.owner
    )
    payload = _signed(grid, grant.key, grant.roles, grant.owner, grant.uses, grant.expires_s)
    try:
        verify(inviter.key, GRANT_DOMAIN, payload, grant.signature)
    except BadSignature:
        raise MembershipError(
            "the invite's terms are forged or damaged: ask for a new one"
        ) from None
