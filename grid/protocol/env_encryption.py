"""Encrypts the environment variables that a user passes to a job with `--env`.

The variables are part of the job's signed description (its spec), which is sent to every member of
the grid. They may hold passwords, so they are encrypted with a random key. Each job has
its own key.

The key is sent only to peers that run the job's tasks, store its log or are asked to prepare to
lead it. It travels in the messages `Give`, `Enlist` and `Prepare`, respectively. The connections
between peers are encrypted from end to end. A peer that only runs tasks keeps the key in memory. A
peer that stores the log also writes the key to disk, encrypted ("wrapped") with the peer's own
identity key. The peer deletes the job's key when the job has ended.

A job without variables has the empty key, b"".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from blake3 import blake3
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from dht.core.identity import Identity
from grid.protocol import codec
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobSpec

KEY_BYTES: Final = SecretBox.KEY_SIZE
WRAP_DOMAIN: Final = "grid/job-key/1"
VARIANT_DOMAIN: Final = "grid/job-variant/1"
VARIANT_HALF_BYTES: Final = 8
_NONCE: Final = bytes(SecretBox.NONCE_SIZE)
"""A fixed nonce is safe here, because each key encrypts only one message."""


def encrypt_env(env: Mapping[str, str], key: bytes) -> bytes:
    """Encrypt `env` for `JobSpec.sealed_env`. The key must never have been used before."""
    return _encrypt(codec.encode(sorted(env.items())), key) if env else b""


def decrypt_env(spec: JobSpec, key: bytes) -> dict[str, str]:
    """Decrypt a job's variables. Raises RefusedError for a wrong key, CodecError for bad data."""
    if not (spec.sealed_env or key):
        return {}
    return dict(codec.decode(_decrypt(spec.sealed_env, key), tuple[tuple[str, str], ...]))


def variant(arguments_hash: bytes, env: Mapping[str, str], identity: Identity) -> bytes:
    """Return `JobSpec.variant`: the start of `arguments_hash`, and a hash of the variables.

    All members can read it, so that hash is keyed with this peer's secret. Nobody can then test a
    guess at a password, but equal variables look different if another machine submits them.
    """
    secret = identity.seed + codec.encode(sorted(env.items())) if env else b""
    env_hash = blake3(secret, derive_key_context=VARIANT_DOMAIN).digest(VARIANT_HALF_BYTES)
    return arguments_hash and arguments_hash[:VARIANT_HALF_BYTES] + env_hash


def wrap(key: bytes, job: bytes, identity: Identity) -> bytes:
    """Encrypt a job's key with this peer's identity, so that it can be written to disk."""
    return key and _encrypt(key, _wrapping_key(job, identity))


def unwrap(wrapped: bytes, job: bytes, identity: Identity) -> bytes:
    """Reverse `wrap`. Raises RefusedError if the key was wrapped for another peer or job."""
    return wrapped and _decrypt(wrapped, _wrapping_key(job, identity))


def _wrapping_key(job: bytes, identity: Identity) -> bytes:
    return blake3(identity.seed + job, derive_key_context=WRAP_DOMAIN).digest()


def _encrypt(data: bytes, key: bytes) -> bytes:
    return SecretBox(key).encrypt(data, _NONCE).ciphertext


def _decrypt(data: bytes, key: bytes) -> bytes:
    try:
        return SecretBox(key).decrypt(data, _NONCE)
    except CryptoError:
        raise RefusedError("decryption failed: the key is not the job's key") from None
