"""Publishes an invite's terms in the DHT, so that a machine can join while its inviter is offline.

The terms are the inviter's signed statement of what an invite allows (`dht.core.invite.Grant`).
They are stored as a record under the id of the invite's public key. The inviter's certificate chain
would not fit into one datagram together with the record, so the record omits the chain. However, a
peer that stores a record also keeps the chain of the record's signer. A reader therefore fetches
the chain from the storing peer, and uses it to verify the terms.

The uses of an invite are counted by `dht.core.roster`, not here.
"""

from __future__ import annotations

import msgspec

from dht.core.codec import CodecError, decode, encode
from dht.core.identity import peer_id
from dht.core.invite import Grant, check_grant
from dht.core.membership import MembershipError
from dht.core.records import Record, RecordError
from dht.node import Node

TERMS_KIND = "grant"


def _check_terms_record(record: Record) -> None:
    grant = _decoded_terms(record)
    if peer_id(grant.key) != record.key:
        raise RecordError("the record's key does not match the key of the invite in it")


def _decoded_terms(record: Record) -> Grant:
    try:
        return decode(record.value, Grant)
    except CodecError as error:
        raise RecordError(f"the record's value is not an invite's terms: {error}") from None


def register(node: Node) -> None:
    """Make `node` refuse malformed terms. Call this function once, before `Node.run`."""
    node.validate(TERMS_KIND, _check_terms_record)


async def publish_terms(node: Node, grant: Grant) -> int:
    """Publish terms that this node has signed, and return how many peers acknowledged them.

    The terms stay published until the invite expires.
    """
    if grant.chain[-1].key != node.membership.identity.public:
        raise MembershipError("only the inviter can publish an invite's terms")
    value = encode(msgspec.structs.replace(grant, chain=()))
    return await node.publish(TERMS_KIND, peer_id(grant.key), value, grant.expires_s - node.clock())


async def find_terms(node: Node, public: bytes, terms: bytes) -> Grant | None:
    """Search the DHT for an invite's valid terms, and return them or None.

    `public` is the invite's public key. `terms` is the hash of what the invite allows, and must
    equal `Grant.terms`.
    """
    return _valid_terms(node, await node.lookup(peer_id(public), TERMS_KIND), public, terms)


def held_terms(node: Node, public: bytes, terms: bytes) -> Grant | None:
    """Return an invite's valid terms from local storage, or None. The arguments are those of
    `find_terms`.
    """
    return _valid_terms(node, node.held(peer_id(public), TERMS_KIND), public, terms)


def _valid_terms(node: Node, records: list[Record], public: bytes, terms: bytes) -> Grant | None:
    for record in records:
        chain = node.chain_of(record.issuer)
        if chain is None:
            continue
        try:
            grant = msgspec.structs.replace(_decoded_terms(record), chain=chain)
            check_grant(node.membership.grid, grant, node.clock(), node.membership.amendments)
        except (MembershipError, RecordError):
            continue
        if grant.key == public and grant.terms == terms:
            return grant
    return None
