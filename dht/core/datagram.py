"""The format of the signed UDP datagrams that DHT nodes exchange.

    "pgd" | version (1 B) | sender's public key (32 B) | signature (64 B) | packet (msgpack)

`dht.kademlia.rpc` signs datagrams with `seal`, and reads them with `parse` and `check_signature`.

- The signature covers the grid's id, so a datagram is invalid in every other grid.
- The signature also covers the receiver's id, so a recorded datagram cannot be replayed to another
  peer. Only a `PROBE` names no receiver, because its purpose is to learn the receiver's id.
- Every request is at least as long as the answers that a non-member can get (`RETRY` and `WHO`), so
  an attacker cannot use a peer to amplify traffic.
- `parse` rejects a datagram that has the wrong length, version or structure.
"""

from __future__ import annotations

import enum
from typing import Annotated, NamedTuple

import msgspec

from dht.core.codec import Bytes20, CodecError, Struct, decode, encode
from dht.core.identity import ID_BYTES, KEY_BYTES, SIGNATURE_BYTES, Identity, verify

VERSION = 1
"""The version of the DHT protocol. Datagrams of other versions are counted and dropped."""
MAGIC = b"pgd"
DATAGRAM_DOMAIN = "grid/datagram/1"
DATAGRAM_BYTES_MAX = 1_400
"""The size limit of a datagram. The IPv4 and UDP headers add 28 bytes. The total fits into one
packet on Ethernet (1,500 bytes) and PPPoE (1,492 bytes). On WireGuard (1,420 bytes), only a
datagram of more than 1,392 bytes is fragmented.
"""
ID_LENGTH = 8
"""The length of a message id in bytes. It is long enough that an attacker who cannot see a request
cannot guess the request's id.
"""
TOKEN_BYTES = 8
NO_TOKEN = bytes(TOKEN_BYTES)
ANYBODY = bytes(ID_BYTES)
"""The receiver id in a `PROBE`, which any peer accepts."""
HEAD_BYTES = len(MAGIC) + 1 + KEY_BYTES + SIGNATURE_BYTES
ENVELOPE_BYTES = HEAD_BYTES + 1 + 1 + (2 + ID_LENGTH) + (2 + ID_BYTES) + (2 + TOKEN_BYTES) + 3
"""The maximum size of a datagram, not counting its body.

The terms after `HEAD_BYTES` are the msgpack encoding of a `Packet`. The array's header and `kind`
take one byte each. `id`, `to` and `token` each have a header of two bytes, and `body` has a header
of up to three.
"""
BODY_BYTES_MAX = DATAGRAM_BYTES_MAX - ENVELOPE_BYTES

Bytes8 = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]


class Kind(enum.IntEnum):
    """The type of a packet. Requests have values below 16, and answers have 16 or more.

    All values are below 128, so that msgpack encodes each in one byte.
    """

    PROBE = 1  # Asks which peer is at this address.
    PING = 2
    FIND = 3  # Asks for the peers nearest to an id.
    VALUE = 4  # Asks for the records under a key and the peers nearest to the key.
    STORE = 5
    INFO = 6  # Asks for the peer's description, which `grid status` shows.
    HELLO = 7  # Sends certificates and asks for a certificate chain in return.
    BYE = 8  # Announces that the sender is shutting down. It is not answered.
    ANSWER = 16
    RETRY = 17  # Tells the requester to repeat the request with the enclosed token.
    WHO = 18  # Tells the requester to send its certificates first.


class Packet(Struct, frozen=True):
    """The signed part of a datagram.

    `id` matches an answer to its request, and `kind` determines the format of `body`. `token`
    proves that the requester can receive datagrams at its source address (see `dht.core.tokens`).
    An answer contains a fresh token, which the requester includes in its next request.
    """

    kind: int
    id: Bytes8
    to: Bytes20
    token: Bytes8
    body: bytes


class Envelope(NamedTuple):
    """A parsed datagram whose signature has not been verified yet."""

    key: bytes
    signature: bytes
    signed: bytes
    packet: Packet


class OtherVersion(Exception):
    """The datagram's protocol version differs from ours. `args[0]` is the datagram's version."""


def seal(grid: bytes, sender: Identity, packet: Packet) -> bytes:
    """Sign `packet` and return the datagram. Raises `ValueError` if it would be too long."""
    payload = encode(packet)
    datagram = (
        MAGIC
        + bytes([VERSION])
        + sender.public
        + sender.sign(DATAGRAM_DOMAIN, grid + payload)
        + payload
    )
    if len(datagram) > DATAGRAM_BYTES_MAX:
        raise ValueError(
            f"the datagram has {len(datagram)} B, but the limit is {DATAGRAM_BYTES_MAX} B"
        )
    return datagram


def parse(data: bytes) -> Envelope:
    """Split a datagram into its parts. Raises `OtherVersion` or `CodecError`."""
    if len(data) <= len(MAGIC) or data[: len(MAGIC)] != MAGIC:
        raise CodecError("the datagram does not start with the grid's magic bytes")
    if data[len(MAGIC)] != VERSION:
        raise OtherVersion(data[len(MAGIC)])
    if not HEAD_BYTES < len(data) <= DATAGRAM_BYTES_MAX:
        raise CodecError(f"a datagram of {len(data)} B is too short or too long")
    key = data[len(MAGIC) + 1 :][:KEY_BYTES]
    signature = data[len(MAGIC) + 1 + KEY_BYTES : HEAD_BYTES]
    return Envelope(key, signature, data[HEAD_BYTES:], decode(data[HEAD_BYTES:], Packet))


def check_signature(grid: bytes, envelope: Envelope) -> None:
    """Raise `BadSignature` unless the sender's key signed the packet for this grid."""
    verify(envelope.key, DATAGRAM_DOMAIN, grid + envelope.signed, envelope.signature)
