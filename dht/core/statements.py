"""The signed statements that record changes of membership, and the checks of their signatures.

There are four kinds: `Admitted`, `Revocation`, `Withdrawal` and `Extension`. Each contains a chain.
A chain is the list of certificates that leads from the grid's root key to a member's key. This
module checks only signatures and roles. `dht.core.roster` collects the statements and decides
whether a signer is still a member. That decision depends on the time and on other statements.

An invite is a secret that lets a limited number of machines join, and it contains a key of its own.
An admission by invite needs two signatures: one from the new machine's key, and one from the
invite's key. A member that does not know the secret therefore cannot use up the invite by forging
admissions.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias, TypeVar

import msgspec
from msgspec.structs import replace

from dht.core.codec import Bytes32, Seconds, Struct, encode
from dht.core.identity import BadSignature, Identity, peer_id, verify
from dht.core.invite import USES_MAX, Grant, Invite, check_grant, digest
from dht.core.membership import ANY_TIME, Chain, MembershipError, Role, Subject, verify_chain

STATEMENT_DOMAIN = "grid/statement/1"
CLAIM_DOMAIN = "grid/claim/1"
INVITE_USE_DOMAIN = "grid/invite-use/1"
NAME_CHARS_MAX = 64
KEYS_MAX = 4_096
"""The maximum number of entries in each list of a revocation. An entry takes about 35 bytes in
`keys` and 60 bytes in `kept`, so a revocation stays below 400 KB.
"""


class Claim(Struct, frozen=True):
    """A request for a certificate, signed by the machine that holds `key`.

    For a machine that joins, `terms` is the hash of its invite's terms and `invite_signature`
    proves that it has the invite. For a renewal, `terms` is the hash of the machine's current
    chain.
    """

    key: Bytes32
    name: Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]
    terms: bytes
    invite_signature: Annotated[bytes, msgspec.Meta(max_length=64)]
    signature: bytes = b""


class Admitted(Struct, frozen=True, tag=1):
    """A statement that shows why the last certificate of `chain` was issued. The certificate's
    issuer signs it.

    For a machine that joined, `grant` holds the invite's terms as the inviter signed them, and
    `sponsor` is the inviter's chain. `grant.chain` would repeat `sponsor`, so it is left empty. For
    a renewal, `grant` is None and `sponsor` is the member's previous chain.
    """

    chain: Chain
    claim: Claim
    sponsor: Chain
    grant: Grant | None
    at_s: Seconds
    signature: bytes = b""


class Revocation(Struct, frozen=True, tag=2):
    """A statement by which an admin removes `keys` from the grid.

    It also removes the members that those keys invited, directly or indirectly. The members in
    `kept` are spared.
    """

    chain: Chain
    keys: Annotated[tuple[Bytes32, ...], msgspec.Meta(min_length=1, max_length=KEYS_MAX)]
    kept: Annotated[tuple[Subject, ...], msgspec.Meta(max_length=KEYS_MAX)]
    signature: bytes = b""


class Withdrawal(Struct, frozen=True, tag=3):
    """A statement by which the inviter or an admin cancels an invite.

    The machines in `joined` have already used the invite and stay members.
    """

    chain: Chain
    invite: Bytes32
    joined: Annotated[tuple[Bytes32, ...], msgspec.Meta(max_length=USES_MAX)]
    signature: bytes = b""


class Extension(Struct, frozen=True, tag=4):
    """A statement by which an active member extends its own certificate until `until_s`.

    The extension stays valid even if the earlier certificates in `chain` expire.
    """

    chain: Chain
    until_s: Seconds
    signature: bytes = b""


Statement: TypeAlias = Admitted | Revocation | Withdrawal | Extension
S = TypeVar("S", Admitted, Revocation, Withdrawal, Extension)


def _payload(value: Statement | Claim) -> bytes:
    return encode(replace(value, signature=b""))


def signed(statement: S, identity: Identity) -> S:
    """Return the statement with `identity`'s signature.

    The grid's id need not be signed, because the statement's chain is valid in only one grid.
    """
    return replace(statement, signature=identity.sign(STATEMENT_DOMAIN, _payload(statement)))


def signer(statement: Statement) -> bytes:
    """Return the key that has to sign a statement."""
    return (
        statement.chain[-1].issuer if isinstance(statement, Admitted) else statement.chain[-1].key
    )


def make_claim(identity: Identity, name: str, invite_or_chain: Invite | Chain) -> Claim:
    """Return a signed request for a certificate.

    A machine that joins passes its invite, and a member that renews passes its current chain.
    """
    if isinstance(invite_or_chain, Invite):
        terms = invite_or_chain.terms
        proof = invite_or_chain.key.sign(INVITE_USE_DOMAIN, identity.public)
    else:
        terms = digest(invite_or_chain)
        proof = b""
    claim = Claim(
        identity.public, name.encode(errors="replace").decode()[:NAME_CHARS_MAX], terms, proof
    )
    return replace(claim, signature=identity.sign(CLAIM_DOMAIN, _payload(claim)))


def self_admitted(
    chain: Chain, member: Identity, name: str, issuer: Identity, now_s: float
) -> Admitted:
    """Return an admission that records the name of a member who joined without an invite.

    Such a member is the machine that started the grid, or a recovery key (an admin's key that is
    kept in a file for emergencies).
    """
    return signed(Admitted(chain, make_claim(member, name, chain), chain, None, int(now_s)), issuer)


def verify_statement(grid: bytes, statement: Statement) -> None:
    """Raise `MembershipError` unless the signatures are valid and the signer has the needed role.

    Expiry and revocation are not checked.
    """
    leaf = verify_chain(grid, statement.chain, ANY_TIME)
    if isinstance(statement, Revocation) and not leaf.roles & Role.ADMIN:
        raise MembershipError("only an admin may revoke")
    if isinstance(statement, Withdrawal) and not leaf.roles & Role.INVITE:
        raise MembershipError("the withdrawal was signed by a member that may not invite")
    try:
        verify(signer(statement), STATEMENT_DOMAIN, _payload(statement), statement.signature)
        if isinstance(statement, Admitted):
            _verify_admission(grid, statement)
    except BadSignature:
        raise MembershipError("a signature is forged or damaged") from None


def _verify_admission(grid: bytes, admitted: Admitted) -> None:
    claim = admitted.claim
    leaf = admitted.chain[-1]
    verify(leaf.key, CLAIM_DOMAIN, _payload(claim), claim.signature)
    # A certificate's `subject` is its (key, roles, owner). A renewal must keep the subject, and a
    # new member must get the one that its invite offers.
    if admitted.grant is None:
        old_certificate = verify_chain(grid, admitted.sponsor, ANY_TIME)
        matches_claim = old_certificate.subject == leaf.subject and claim.terms == digest(
            admitted.sponsor
        )
    else:
        grant = replace(admitted.grant, chain=admitted.sponsor)
        check_grant(grid, grant, ANY_TIME)
        verify(grant.key, INVITE_USE_DOMAIN, leaf.key, claim.invite_signature)
        # If the invite names no owner, the new machine is its own.
        offered_subject = leaf.key, grant.roles, grant.owner or peer_id(leaf.key)
        matches_claim = (
            claim.terms == grant.terms
            and leaf.subject == offered_subject
            and not admitted.grant.chain
        )
    if not matches_claim or claim.key != leaf.key:
        raise MembershipError("the certificate does not match what the newcomer asked for")
