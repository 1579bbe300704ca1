"""The Noise XX handshake (Noise Protocol Framework, revision 34), as a state machine without I/O.

`grid.transport.channel` uses it to encrypt connections between peers. The two sides exchange three
messages. After that, each knows the other's static public key and has one cipher for each
direction. The only supported suite is Noise_XX_25519_AESGCM_SHA256.

- The module uses no clock and no randomness. The caller passes in the private keys, including a
  fresh ephemeral key for each handshake.
- A call out of order raises `NoiseError`. After an invalid message, the handshake cannot continue
  and every further step raises `NoiseError`.
- Names and steps follow sections 4 and 5 of the specification, to which the section numbers below
  refer. The tests check the module against published test vectors.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from typing import Final, TypeAlias

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

Buffer: TypeAlias = bytes | bytearray | memoryview

KEY_BYTES: Final = 32
TAG_BYTES: Final = 16
MESSAGE_BYTES_MAX: Final = 65535
"""The size limit of a handshake message (section 3)."""
NONCE_MAX: Final = 2**64 - 1
"""This nonce is reserved for rekeying, so a cipher that reaches it is exhausted (section 5.1)."""

_MESSAGES: Final = (("e",), ("e", "ee", "s", "es"), ("s", "se"))
"""The tokens of the XX pattern (section 7.5). The initiator writes the first and last message."""
_NONCE: Final = struct.Struct(">4xQ")


class NoiseError(Exception):
    """A message is invalid, or a method was called out of order."""


def public_key(private: bytes) -> bytes:
    """Return the X25519 public key for `private`, which can be any 32 random bytes."""
    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes_raw()


class CipherState:
    """The key and the message counter for one direction (section 5.1). Encryption adds 16 bytes."""

    def __init__(self, key: bytes) -> None:
        self._aead = AESGCM(key)
        self.n = 0

    def _nonce(self) -> bytes:
        if self.n >= NONCE_MAX:
            raise NoiseError("this key has reached its limit of messages: open a new connection")
        return _NONCE.pack(self.n)

    def encrypt(self, ad: Buffer, plaintext: Buffer) -> bytes:
        ciphertext = self._aead.encrypt(self._nonce(), plaintext, ad)
        self.n += 1
        return ciphertext

    def encrypt_into(self, ad: Buffer, plaintext: Buffer, out: memoryview) -> None:
        """Encrypt directly into `out`, which must have `len(plaintext) + TAG_BYTES` bytes."""
        if hasattr(self._aead, "encrypt_into"):
            self._aead.encrypt_into(self._nonce(), plaintext, ad, out)
        else:  # Before cryptography 47, this takes one more copy.
            out[:] = self._aead.encrypt(self._nonce(), plaintext, ad)
        self.n += 1

    def decrypt(self, ad: Buffer, ciphertext: Buffer) -> bytes:
        """Return the plaintext. Raises NoiseError unless `ciphertext` is the unaltered next
        message.
        """
        try:
            plaintext = self._aead.decrypt(self._nonce(), ciphertext, ad)
        except (InvalidTag, ValueError):
            raise NoiseError("a message was altered in transit, repeated or skipped") from None
        self.n += 1
        return plaintext

    def rekey(self) -> None:
        """Derive a new key and keep the counter (section 4.2).

        Both sides must call this method after the same message.
        """
        ciphertext = self._aead.encrypt(_NONCE.pack(NONCE_MAX), bytes(KEY_BYTES), b"")
        self._aead = AESGCM(ciphertext[:KEY_BYTES])


class _SymmetricState:
    """The chaining key `ck`, the transcript hash `h` and the handshake's cipher (section 5.2)."""

    def __init__(self) -> None:
        self.h = b"Noise_XX_25519_AESGCM_SHA256".ljust(32, b"\0")
        self._ck = self.h
        self._state: CipherState | None = None

    @property
    def has_key(self) -> bool:
        return self._state is not None

    def _hkdf(self, material: bytes) -> tuple[bytes, bytes]:
        temp = hmac.digest(self._ck, material, "sha256")
        first = hmac.digest(temp, b"\x01", "sha256")
        return first, hmac.digest(temp, first + b"\x02", "sha256")

    def mix_key(self, material: bytes) -> None:
        self._ck, key = self._hkdf(material)
        self._state = CipherState(key)

    def mix_hash(self, data: bytes) -> None:
        self.h = hashlib.sha256(self.h + data).digest()

    def encrypt_and_hash(self, plaintext: bytes) -> bytes:
        ciphertext = plaintext if self._state is None else self._state.encrypt(self.h, plaintext)
        self.mix_hash(ciphertext)
        return ciphertext

    def decrypt_and_hash(self, ciphertext: bytes) -> bytes:
        plaintext = ciphertext if self._state is None else self._state.decrypt(self.h, ciphertext)
        self.mix_hash(ciphertext)
        return plaintext

    def split(self) -> tuple[CipherState, CipherState]:
        first, second = self._hkdf(b"")
        return CipherState(first), CipherState(second)


class HandshakeState:
    """One side of a handshake (section 5.3).

    The sides call `write_message` and `read_message` in turn, and the initiator writes first. After
    the third message, both call `split`.
    """

    def __init__(
        self, *, initiator: bool, prologue: bytes, static: bytes, ephemeral: bytes
    ) -> None:
        """Start a handshake with two 32-byte private keys. `ephemeral` must never be reused."""
        self._initiator = initiator
        # The specification's names: `s` and `e` are our static and ephemeral keys, and `rs` and
        # `re` are the remote side's.
        self._s = X25519PrivateKey.from_private_bytes(static)
        self._e = X25519PrivateKey.from_private_bytes(ephemeral)
        self._re = b""
        self._rs = b""
        self._next = 0
        self._dead = False
        self._symmetric = _SymmetricState()
        self._symmetric.mix_hash(prologue)

    @property
    def finished(self) -> bool:
        return not self._dead and self._next == len(_MESSAGES)

    @property
    def remote_static(self) -> bytes:
        """The other side's static public key.

        The initiator learns it from the second message, and the responder from the third.
        """
        if not self._rs:
            raise NoiseError("the other end's static key is not known yet")
        return self._rs

    def write_message(self, payload: bytes = b"") -> bytes:
        parts = []
        for token in self._tokens(writing=True):
            if token == "e":
                key = self._e.public_key().public_bytes_raw()
                self._symmetric.mix_hash(key)
                parts.append(key)
            elif token == "s":
                parts.append(
                    self._symmetric.encrypt_and_hash(self._s.public_key().public_bytes_raw())
                )
            else:
                self._mix_dh(token)
        parts.append(self._symmetric.encrypt_and_hash(payload))
        message = b"".join(parts)
        if len(message) > MESSAGE_BYTES_MAX:
            self._dead = True
            raise NoiseError(
                f"the handshake message has {len(message)} bytes, but "
                f"at most {MESSAGE_BYTES_MAX} are allowed"
            )
        self._next += 1
        return message

    def read_message(self, message: bytes) -> bytes:
        """Return the message's payload.

        Raises NoiseError if the message is invalid. The handshake cannot continue after that.
        """
        tokens = self._tokens(writing=False)
        # This is undone only on success, so any exception below ends the handshake.
        self._dead = True
        if len(message) > MESSAGE_BYTES_MAX:
            raise NoiseError(f"a handshake message is too long: {len(message)} bytes")
        for token in tokens:
            if token == "e":
                self._re, message = self._take(message, KEY_BYTES)
                self._symmetric.mix_hash(self._re)
            elif token == "s":
                ciphertext, message = self._take(
                    message, KEY_BYTES + (TAG_BYTES if self._symmetric.has_key else 0)
                )
                self._rs = self._symmetric.decrypt_and_hash(ciphertext)
            else:
                self._mix_dh(token)
        payload = self._symmetric.decrypt_and_hash(message)
        self._dead = False
        self._next += 1
        return payload

    def split(self) -> tuple[CipherState, CipherState]:
        """Return the ciphers for sending and for receiving. Call it once, after the third
        message.
        """
        if not self.finished:
            raise NoiseError("the handshake is not finished")
        self._dead = True
        first, second = self._symmetric.split()
        return (first, second) if self._initiator else (second, first)

    def _tokens(self, *, writing: bool) -> tuple[str, ...]:
        if self._dead or self._next >= len(_MESSAGES):
            raise NoiseError("this handshake is over")
        if writing != ((self._next % 2 == 0) == self._initiator):
            raise NoiseError("a handshake message was read or written out of turn")
        return _MESSAGES[self._next]

    def _mix_dh(self, token: str) -> None:
        """Mix the result of a Diffie-Hellman exchange into the key.

        The first letter of `token` selects the initiator's key and the second selects the
        responder's: "e" for ephemeral, "s" for static.
        """
        mine, theirs = (token[0], token[1]) if self._initiator else (token[1], token[0])
        private = self._e if mine == "e" else self._s
        try:
            remote = X25519PublicKey.from_public_bytes(self._re if theirs == "e" else self._rs)
            self._symmetric.mix_key(private.exchange(remote))
        # This error means that the key is a low-order point, which would make the shared secret
        # predictable.
        except ValueError:
            self._dead = True
            raise NoiseError("the other end sent an unusable key") from None

    @staticmethod
    def _take(message: bytes, size: int) -> tuple[bytes, bytes]:
        if len(message) < size:
            raise NoiseError("a handshake message is truncated")
        return message[:size], message[size:]
