"""Address tokens, which prove that a sender can receive datagrams at its source address.

The source address of a UDP datagram is easy to forge. An attacker could send small requests in a
victim's name, so that large answers flood the victim. A peer therefore first replies with only a
token, and answers in full when the request is repeated with that token. QUIC's Retry packet works
in the same way (RFC 9000, section 8.1).

A token is a keyed hash of the sender's public key, its address and the current time slot, so the
peer that issues it stores nothing. A token is valid only for that key and address, at that peer,
and until the end of the next time slot. These restrictions also limit where and for how long an
attacker can replay a recorded request. The hash's secret key comes from the caller's random
generator and is never sent.
"""

from __future__ import annotations

import hashlib
import hmac
import random

from dht.core.codec import encode
from dht.core.datagram import TOKEN_BYTES

SLOT_S = 60.0
"""The length of a time slot. A token stays valid for between one and two slots. That is long enough
that a sender rarely needs a new token. It is also short enough that a sender who moves to another
address cannot use the old token for long.
"""


class Tokens:
    """Issues and checks address tokens. `now_s` is monotonic time."""

    def __init__(self, rng: random.Random) -> None:
        self._secret = rng.randbytes(32)

    def _token(self, key: bytes, address: tuple[str, int], slot: int) -> bytes:
        name = encode((key, address[0], address[1], slot))
        return hashlib.blake2b(name, digest_size=TOKEN_BYTES, key=self._secret).digest()

    def give(self, key: bytes, address: tuple[str, int], now_s: float) -> bytes:
        """Return the current token for `key` at `address`."""
        return self._token(key, address, int(now_s / SLOT_S))

    def check(self, token: bytes, key: bytes, address: tuple[str, int], now_s: float) -> bool:
        """Return whether `token` was issued to `key` at `address` in this or the previous slot."""
        slot = int(now_s / SLOT_S)
        return any(
            hmac.compare_digest(token, self._token(key, address, s)) for s in (slot, slot - 1)
        )
