"""Records, the small signed values that the DHT stores under 20-byte keys.

The member that signs a record is its issuer. A record's kind is a short string that says what the
value means, such as "grant".

- A key holds one record for each combination of issuer and kind. The record with the highest `seq`
  wins. A tie goes to the greater encoding, so that every peer picks the same record.
- The signature covers the absolute expiry time, so another peer cannot prolong a record by storing
  it again.
- The signature covers the grid's id, so a record is invalid in every other grid.
- A record fits into one datagram.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated

import msgspec

from dht.core.codec import Bytes20, Bytes32, Bytes64, Seconds, Struct, encode
from dht.core.identity import BadSignature, Identity, verify

RECORD_DOMAIN = "grid/record/1"
VALUE_BYTES_MAX = 900
"""The size limit of a value, chosen so that a record fits into a datagram of 1,400 bytes."""
KIND_CHARS_MAX = 16
LIFETIME_S_MAX = 8 * 86_400
"""The longest lifetime of a record. To keep a record for longer, its issuer must sign it again."""
_COMPLEMENT = bytes(range(255, -1, -1))


class RecordError(ValueError):
    """The record must not be stored or used. The message gives the reason."""


class Record(Struct, frozen=True):
    """A `value` that `issuer` has published under `key`. A higher `seq` means a newer version."""

    key: Bytes20
    kind: Annotated[str, msgspec.Meta(min_length=1, max_length=KIND_CHARS_MAX)]
    seq: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
    expires_s: Seconds
    value: Annotated[bytes, msgspec.Meta(max_length=VALUE_BYTES_MAX)]
    issuer: Bytes32
    signature: Bytes64

    @property
    def slot(self) -> tuple[bytes, str]:
        """The issuer and the kind. A key holds only the newest record for each such pair."""
        return self.issuer, self.kind


Validator = Callable[[Record], None]
"""A function that raises `RecordError` if a record's value is invalid for its kind."""


def antipode(key: bytes) -> bytes:
    """Return the bitwise complement of `key`, which is the id farthest from it.

    In a large grid, records are stored both near their key and near its antipode. A peer's id is
    the hash of its public key. A few hostile members could thus try new identities until their ids
    are the nearest to a record's key, and then hide the records stored there. But the nearer they
    are to the key, the farther they are from its antipode. The same peers therefore cannot hide the
    records in both places.
    """
    return key.translate(_COMPLEMENT)


def _signed(grid: bytes, key: bytes, kind: str, seq: int, expires_s: int, value: bytes) -> bytes:
    return encode((grid, key, kind, seq, expires_s, value))


def make_record(
    grid: bytes, issuer: Identity, key: bytes, kind: str, seq: int, expires_s: int, value: bytes
) -> Record:
    """Sign a record. Raises `RecordError` if the key, the kind or the value is out of bounds."""
    if len(key) != 20:
        raise RecordError(f"a record's key must have 20 bytes, not {len(key)}")
    if not 1 <= len(kind) <= KIND_CHARS_MAX or not kind.isascii():
        raise RecordError(
            f"a record's kind must have 1 to {KIND_CHARS_MAX} ASCII characters, not {kind!r}"
        )
    if len(value) > VALUE_BYTES_MAX:
        raise RecordError(
            f"a record's value is limited to {VALUE_BYTES_MAX} bytes, but has {len(value)}"
        )
    signature = issuer.sign(RECORD_DOMAIN, _signed(grid, key, kind, seq, expires_s, value))
    return Record(key, kind, seq, expires_s, value, issuer.public, signature)


def verify_record(grid: bytes, record: Record, now_s: float) -> None:
    """Raise `RecordError` if the record has expired, expires too late or has a bad signature.

    The caller must check separately that the issuer is a member.
    """
    if record.expires_s <= now_s:
        raise RecordError("the record has expired")
    if record.expires_s > now_s + LIFETIME_S_MAX:
        raise RecordError(f"the record lives too long: the limit is {LIFETIME_S_MAX} seconds")
    if not record.kind.isascii():
        raise RecordError(f"the record's kind {record.kind!r} is not ASCII")
    payload = _signed(grid, record.key, record.kind, record.seq, record.expires_s, record.value)
    try:
        verify(record.issuer, RECORD_DOMAIN, payload, record.signature)
    except BadSignature:
        raise RecordError("the record is forged or damaged") from None


def supersedes(new: Record, old: Record) -> bool:
    """Return whether `new` replaces `old`. Both must have the same key, issuer and kind."""
    if new.seq != old.seq:
        return new.seq > old.seq
    return encode(new) > encode(old)


def newest(records: Iterable[Record]) -> list[Record]:
    """Return the newest record for each key, issuer and kind, in a deterministic order."""
    best: dict[tuple[bytes, bytes, str], Record] = {}
    for record in records:
        slot = (record.key, record.issuer, record.kind)
        held = best.get(slot)
        if held is None or supersedes(record, held):
            best[slot] = record
    return [best[slot] for slot in sorted(best)]
