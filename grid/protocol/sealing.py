"""A job's `--env` values are encrypted in its spec, which every member hears of.

The job's key is random. It goes only with work (`Give`) and to replicas (`Enlist`), on connections
that are encrypted from end to end. Helpers keep it in memory; a replica's journal has it encrypted
under the peer's identity, and is deleted when the job is over. b"" is the key of a job without
values.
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
_NONCE: Final = bytes(SecretBox.NONCE_SIZE)
"""Each key here encrypts one message."""


def seal(env: Mapping[str, str], key: bytes) -> bytes:
    """Return the `sealed_env` of a job with these variables. The key must be a new one."""
    return _encrypt(codec.encode(sorted(env.items())), key) if env else b""


def unseal(spec: JobSpec, key: bytes) -> dict[str, str]:
    """Return a job's variables. Raises RefusedError unless this is its key, and CodecError."""
    if not (spec.sealed_env or key):
        return {}
    return dict(codec.decode(_decrypt(spec.sealed_env, key), tuple[tuple[str, str], ...]))


def wrap(key: bytes, job: bytes, identity: Identity) -> bytes:
    """Return a job's key as this peer may write it to its disk."""
    return key and _encrypt(key, _wrapping_key(job, identity))


def unwrap(wrapped: bytes, job: bytes, identity: Identity) -> bytes:
    """Return the key that `wrap` was given. Raises RefusedError if that was another peer's."""
    return wrapped and _decrypt(wrapped, _wrapping_key(job, identity))


def _wrapping_key(job: bytes, identity: Identity) -> bytes:
    return blake3(identity.seed + job, derive_key_context=WRAP_DOMAIN).digest()


def _encrypt(data: bytes, key: bytes) -> bytes:
    return SecretBox(key).encrypt(data, _NONCE).ciphertext


def _decrypt(data: bytes, key: bytes) -> bytes:
    try:
        return SecretBox(key).decrypt(data, _NONCE)
    except CryptoError:
        raise RefusedError("that is not the job's key") from None
