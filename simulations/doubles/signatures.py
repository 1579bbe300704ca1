"""Spares simulated peers the verification of signatures that their process knows to be valid.

A signature is known once it was made or verified here. Any other goes to the real library, so each
answer is the real one.
"""

from functools import lru_cache
from typing import Any

from nacl import bindings
from nacl.bindings import crypto_sign, crypto_sign_open

from dht.core import identity


@lru_cache(maxsize=4096)
def _known(signed: bytes, public: bytes) -> list[bytes]:
    """Return the cell that holds the signed message, or is empty until that is known as valid."""
    return []


def _sign(message: bytes, secret: bytes) -> bytes:
    signed = crypto_sign(message, secret)
    # libsodium's secret key ends with the public one.
    _known(signed, secret[identity.KEY_BYTES :])[:] = [message]
    return signed


def _open(signed: bytes, public: bytes) -> bytes:
    if not (cell := _known(signed, public)):
        cell.append(crypto_sign_open(signed, public))
    return cell[0]


SHORTCUTS: list[tuple[Any, str, Any]] = [
    (bindings, "crypto_sign", _sign),
    (bindings, "crypto_sign_open", _open),
]
"""The functions of the signature library that are replaced."""
