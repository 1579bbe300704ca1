"""The bodies of the DHT's requests and answers. `dht.core.datagram` wraps and signs them.

The order of a struct's fields is its wire format, so new fields must be added at the end, with a
default.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from dht.core.codec import Bytes20, Bytes32, Struct
from dht.core.membership import Certificate
from dht.core.records import KIND_CHARS_MAX, Record

HOST_CHARS_MAX = 64
"""The length limit for a host in an answer. Such hosts are IP addresses. An IPv6 address with a
zone is the longest: up to 45 characters, a "%", and an interface name of up to 15 characters.
"""
CERTIFICATES_MAX = 6
"""The maximum number of certificates in one datagram. Each takes 163 bytes, and a whole datagram is
limited to 1,400 bytes.
"""
CONTACTS_MAX = 32
RECORDS_MAX = 16

Host = Annotated[str, msgspec.Meta(min_length=1, max_length=HOST_CHARS_MAX)]
Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]
Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]

ContactInfo = tuple[Bytes32, Host, Port]
"""A peer's public key, host and port. The receiver derives the peer's id from the key."""
Contacts = Annotated[tuple[ContactInfo, ...], msgspec.Meta(max_length=CONTACTS_MAX)]
Certificates = Annotated[tuple[Certificate, ...], msgspec.Meta(max_length=CERTIFICATES_MAX)]

# These are the values of `Stored.status`.
STORED = 0
NEED_CHAIN = 1
"""The receiver lacks the certificates of the member that signed the record. The sender should send
those certificates in a `Hello`, and then repeat the `Store`.
"""
REFUSED = 2
"""The record is invalid or exceeds a quota, or the receiver's storage is full."""
STALE = 3
"""The receiver already has a newer record with the same key, signer and kind."""


class Ping(Struct, frozen=True):
    """A request that checks that the receiver is alive.

    `advertise` is the address at which the sender wants to be contacted, if the user has set one.
    The receiver tests that address before using it.
    """

    advertise: tuple[Host, Port] | None = None


class Find(Struct, frozen=True):
    """A request for the peers whose ids are nearest to `target`."""

    target: Bytes20


class Found(Struct, frozen=True):
    """The answer to `Find`."""

    contacts: Contacts


class Value(Struct, frozen=True):
    """A request for the records under `key`.

    The records might not fit into one datagram, so they are requested in parts, called pages. Page
    0 contains the peers nearest to the key and as many records as fit. Any other page is numbered
    by its first record: page n starts with the record at index n - 1. An empty `kind` asks for
    records of all kinds.
    """

    key: Bytes20
    kind: Annotated[str, msgspec.Meta(max_length=KIND_CHARS_MAX)] = ""
    page: Count = 0
    at_antipode: bool = False
    """If true, return the peers nearest to the key's bitwise complement instead of those nearest to
    the key. Large grids store a second set of copies of the records on those peers.
    """


class Values(Struct, frozen=True):
    """The answer to `Value`. `next` is the page to request next, or 0 if there is none."""

    contacts: Contacts
    records: Annotated[tuple[Record, ...], msgspec.Meta(max_length=RECORDS_MAX)]
    next: Count


class Store(Struct, frozen=True):
    record: Record


class Stored(Struct, frozen=True):
    status: int


class Hello(Struct, frozen=True):
    """A request for the chain of the key `want`. It also carries the sender's `certificates`.

    A chain is the list of certificates that leads from the grid's root key to a member's key. It
    may need several datagrams, so `offset` is the index of the first certificate to return.
    """

    certificates: Certificates
    want: Bytes32
    offset: Count = 0


class Welcome(Struct, frozen=True):
    """The answer to `Hello`: part of the chain, and the chain's full length (0 if unknown)."""

    certificates: Certificates
    length: Count
