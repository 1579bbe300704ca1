"""Invites in the DHT: the grant behind each, so that any member can admit a joiner.

A grant lies under the id of the invite's key. It is stored without its chain, which would not fit a
datagram: every holder has the chain of each record's issuer and shows it to the reader, who puts
the two together and verifies them as one. Uses are counted in the roster (`dht.core.roster`).
"""

from __future__ import annotations

import msgspec

from dht.core.codec import CodecError, decode, encode
from dht.core.identity import PeerId, peer_id
from dht.core.invite import Grant, check_grant
from dht.core.membership import MembershipError
from dht.core.records import Record, RecordError
from dht.node import Node

GRANT_KIND = "grant"


def invite_key(public: bytes) -> PeerId:
    """Where the records of the invite with this public key lie."""
    return peer_id(public)


def _check_grant_record(record: Record) -> None:
    grant = _decoded_grant(record)
    if invite_key(grant.key) != record.key:
        raise RecordError("a grant under another key")


def _decoded_grant(record: Record) -> Grant:
    try:
        return decode(record.value, Grant)
    except CodecError as error:
        raise RecordError(f"not a grant: {error}") from None


def register(node: Node) -> None:
    """Have this node refuse malformed grants. Call it once, before `run`."""
    node.validate(GRANT_KIND, _check_grant_record)


async def publish_grant(node: Node, grant: Grant) -> int:
    """Store a grant of this node's own until it expires; return how many peers acknowledged it."""
    if grant.chain[-1].key != node.membership.identity.public:
        raise MembershipError("only the inviter can publish its grant")
    value = encode(msgspec.structs.replace(grant, chain=()))
    return await node.publish(
        GRANT_KIND, invite_key(grant.key), value, grant.expires_s - node.clock()
    )


async def find_grant(node: Node, public: bytes, terms: bytes) -> Grant | None:
    """Return the valid grant behind the invite with this public key and these terms, or None."""
    return _valid_grant(node, await node.lookup(invite_key(public), GRANT_KIND), public, terms)


def held_grant(node: Node, public: bytes, terms: bytes) -> Grant | None:
    """The same, from this node's own records."""
    return _valid_grant(node, node.held(invite_key(public), GRANT_KIND), public, terms)


def _valid_grant(node: Node, records: list[Record], public: bytes, terms: bytes) -> Grant | None:
    for record in records:
        chain = node.chain_of(record.issuer)
        if chain is None:
            continue
        try:
            grant = msgspec.structs.replace(_decoded_grant(record), chain=chain)
            check_grant(node.membership.grid, grant, node.clock(), node.membership.amendments)
        except (MembershipError, RecordError):
            continue
        if grant.key == public and grant.terms == terms:
            return grant
    return None
