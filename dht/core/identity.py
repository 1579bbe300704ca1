"""A peer's identity: its ed25519 key pair, and the 20-byte id that is derived from the public key.

- The id is a hash of the public key and is also the peer's position in the DHT. A peer therefore
  cannot pick a position directly or take another peer's.
- Every signed message is prefixed with a domain, which is a string that names the signature's
  purpose. A signature made for one purpose is therefore invalid for any other.

The functions import libsodium themselves, because most commands need only the ids.
"""

from __future__ import annotations

import hashlib
from typing import NewType

PeerId = NewType("PeerId", bytes)
"""The 20-byte BLAKE2b hash of an ed25519 public key."""

ID_BYTES = 20
KEY_BYTES = 32
SIGNATURE_BYTES = 64


class BadSignature(Exception):
    """The signature does not match the key, the domain and the payload."""


def peer_id(public: bytes) -> PeerId:
    """Return the id of the peer that has this public key."""
    return PeerId(hashlib.blake2b(public, digest_size=ID_BYTES).digest())


def peer_from_hex(text: str) -> PeerId:
    """Return the id that `text` spells out. Raises ValueError if it is not hexadecimal."""
    return PeerId(bytes.fromhex(text))


def short_id(id_: bytes, digits: int = 8) -> str:
    """Return the first hexadecimal digits of a peer's or a job's id, as messages show it."""
    return id_.hex()[:digits]


def short_hash(blob: bytes) -> str:
    """Return the first hexadecimal digits of a blob's hash, as messages show it."""
    return blob.hex()[:12]


def _message(domain: str, payload: bytes) -> bytes:
    return domain.encode("ascii") + b"\0" + payload


class Identity:
    """An ed25519 key pair (RFC 8032). The 32-byte `seed` is the secret key."""

    __slots__ = ("_key", "id", "public", "seed")

    def __init__(self, seed: bytes) -> None:
        from nacl.signing import SigningKey

        if len(seed) != KEY_BYTES:
            raise ValueError(f"a seed must have {KEY_BYTES} bytes, not {len(seed)}")
        self._key = SigningKey(seed)
        self.seed = bytes(seed)
        self.public: bytes = bytes(self._key.verify_key)
        self.id = peer_id(self.public)

    @classmethod
    def generate(cls) -> Identity:
        """Create a key pair from the operating system's random source."""
        from nacl.signing import SigningKey

        return cls(bytes(SigningKey.generate()))

    @classmethod
    def from_seed(cls, seed: bytes) -> Identity:
        """Restore a key pair from its seed. Raises `ValueError` unless `seed` has 32 bytes."""
        return cls(seed)

    def sign(self, domain: str, payload: bytes) -> bytes:
        """Return the 64-byte signature over `domain`, a zero byte and `payload`."""
        return bytes(self._key.sign(_message(domain, payload)).signature)

    # The seed is secret and must be left out, because a repr can end up in a log.
    def __repr__(self) -> str:
        return f"Identity({short_id(self.id)})"


def verify(public: bytes, domain: str, payload: bytes, signature: bytes) -> None:
    """Raise `BadSignature` unless the key `public` made `signature` for `domain` and `payload`."""
    from nacl.bindings import crypto_sign_open
    from nacl.exceptions import CryptoError

    if len(signature) != SIGNATURE_BYTES or len(public) != KEY_BYTES:
        raise BadSignature(
            f"the signature ({len(signature)} B) or the key ({len(public)} B) has the wrong length"
        )
    try:
        crypto_sign_open(signature + _message(domain, payload), public)
    except (CryptoError, ValueError, TypeError):
        raise BadSignature("the signature does not match the key, domain and payload") from None
