"""The in-memory store for the DHT records that this peer holds on behalf of the grid.

The member that signed a record is its issuer. Callers verify a record's signature before they store
the record. Each record has a signed expiry time, and is dropped when it expires.

- The constants below bound the number of keys, the records under one key, the total size, and the
  share of each issuer.
- In Kademlia, the peers whose ids are nearest to a key are responsible for its records. When the
  store is full, it therefore evicts the keys farthest from this peer's id.
- The issuer's certificate chain is stored with its records, so that a reader can verify them while
  the issuer is offline.
"""

from __future__ import annotations

from dataclasses import dataclass

from dht.core.callbacks import Clock
from dht.core.codec import encode
from dht.core.membership import Chain
from dht.core.records import Record, RecordError, Validator, antipode, supersedes

KEYS_MAX = 4_096
"""The maximum number of keys in the store. This is enough for a few hundred jobs, plus the invites
of a thousand peers.
"""
RECORDS_PER_KEY_MAX = 64
"""The limit on records under one key, over all issuers and kinds. Normal use needs fewer."""
BYTES_MAX = 8 << 20
"""The limit on the total size of all records."""
ISSUER_RECORDS_MAX = 512
"""The maximum number of records from one issuer."""
ISSUER_BYTES_MAX = BYTES_MAX // 16
ISSUER_KINDS_PER_KEY_MAX = 8
"""The limit on one issuer's records under one key, so that no issuer can crowd out the others."""


@dataclass
class _Share:
    """The number and the total size of one issuer's stored records, and the issuer's chain."""

    records: int
    bytes: int
    chain: Chain


class Storage:
    """The records, indexed by key and then by issuer and kind. `clock` returns the Unix time."""

    def __init__(self, own_id: bytes, clock: Clock) -> None:
        self._own = int.from_bytes(own_id, "big")
        self._clock = clock
        self._keys: dict[bytes, dict[tuple[bytes, str], Record]] = {}
        self._shares: dict[bytes, _Share] = {}
        self._validators: dict[str, Validator] = {}
        self.bytes_held = 0

    def validate(self, kind: str, validator: Validator) -> None:
        """Require that records of `kind` pass `validator` before they are stored."""
        self._validators[kind] = validator

    def check_value(self, record: Record) -> None:
        """Raise `RecordError` if the validator for the record's kind rejects it."""
        validator = self._validators.get(record.kind)
        if validator is not None:
            validator(record)

    def held_keys(self) -> list[bytes]:
        return list(self._keys)

    def chain_of(self, issuer: bytes) -> Chain | None:
        """Return the chain of `issuer`, or None if none of its records is stored here."""
        share = self._shares.get(issuer)
        return None if share is None else share.chain

    def put(self, record: Record, chain: Chain) -> bool:
        """Store a verified record and its issuer's certificate `chain`.

        Return False if a newer version of the record is already stored. Raises `RecordError` if the
        value is invalid for its kind, a quota is exceeded, or the store is full.
        """
        self.check_value(record)
        slots = self._keys.get(record.key, {})
        old = slots.get(record.slot)
        if old is not None and not supersedes(record, old):
            return old == record
        self._make_room(record, slots, old)
        # Look the old record up again, because making room may have evicted it.
        old = self._keys.get(record.key, {}).get(record.slot)
        if old is not None:
            self._drop(old)
        self._keys.setdefault(record.key, {})[record.slot] = record
        size = len(encode(record))
        share = self._shares.setdefault(record.issuer, _Share(0, 0, chain))
        share.records += 1
        share.bytes += size
        share.chain = chain
        self.bytes_held += size
        return True

    def _make_room(
        self, record: Record, slots: dict[tuple[bytes, str], Record], old: Record | None
    ) -> None:
        """Evict expired and distant records until `record` fits, or raise `RecordError`.

        `slots` has the records under the same key, and `old` is the one that `record` replaces.
        """
        added_bytes = len(encode(record)) - (len(encode(old)) if old is not None else 0)
        share = self._shares.get(record.issuer)
        if share is not None and (
            share.bytes + added_bytes > ISSUER_BYTES_MAX
            or (old is None and share.records >= ISSUER_RECORDS_MAX)
        ):
            raise RecordError(
                "the record would exceed the issuer's share of the storage: "
                f"it has {share.records} records of {share.bytes} bytes"
            )
        if old is None:
            if len(slots) >= RECORDS_PER_KEY_MAX:
                self.cull(record.key)
            if len(slots) >= RECORDS_PER_KEY_MAX:
                raise RecordError(f"too many records under this key: it has {len(slots)}")
            if sum(issuer == record.issuer for issuer, _ in slots) >= ISSUER_KINDS_PER_KEY_MAX:
                raise RecordError(
                    "the issuer has too many kinds of records under this key: "
                    f"the limit is {ISSUER_KINDS_PER_KEY_MAX}"
                )
        if self._is_full(record.key, added_bytes):
            self.cull()
        while self._is_full(record.key, added_bytes):
            farthest = max(self._keys, key=self._distance)
            if self._distance(record.key) >= self._distance(farthest):
                raise RecordError("there is no room for a key so far away from this peer's id")
            for victim in list(self._keys[farthest].values()):
                self._drop(victim)

    def _is_full(self, key: bytes, size: int) -> bool:
        return self.bytes_held + size > BYTES_MAX or (
            key not in self._keys and len(self._keys) >= KEYS_MAX
        )

    def _distance(self, key: bytes) -> int:
        """Return the XOR distance from this peer's id to `key` or to its antipode, whichever is
        nearer.

        The antipode is the key's bitwise complement. A large grid stores records near both.
        """
        return min(self._own ^ int.from_bytes(place, "big") for place in (key, antipode(key)))

    def _drop(self, record: Record) -> None:
        slots = self._keys[record.key]
        del slots[record.slot]
        if not slots:
            del self._keys[record.key]
        size = len(encode(record))
        self.bytes_held -= size
        share = self._shares[record.issuer]
        share.records -= 1
        share.bytes -= size
        if not share.records:
            del self._shares[record.issuer]

    def cull(self, key: bytes | None = None) -> None:
        """Drop the expired records under `key`, or under all keys if `key` is None."""
        now_s = self._clock()
        for k in self.held_keys() if key is None else [key]:
            for record in [r for r in self._keys.get(k, {}).values() if r.expires_s <= now_s]:
                self._drop(record)

    def records(self, key: bytes, kind: str = "") -> list[Record]:
        """Return the unexpired records under `key`, sorted. An empty `kind` selects all kinds."""
        self.cull(key)
        slots = self._keys.get(key, {})
        return [slots[slot] for slot in sorted(slots) if not kind or slots[slot].kind == kind]
