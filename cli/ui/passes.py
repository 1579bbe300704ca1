"""Issues and checks the secrets of `grid ui`: sign-in codes, session tokens and download tokens."""

from __future__ import annotations

import hmac
import math
import secrets
import threading
import time
from typing import Final, Generic, TypeVar

T = TypeVar("T")

SECRET_BYTES: Final = 24
"""No one can guess 192 bits, so wrong guesses need no limit, which others could exhaust."""
PASSES_MAX: Final = 32
"""The number of valid secrets of one kind. A further one replaces the oldest."""


class Passes(Generic[T]):
    """The valid secrets of one kind, each with the value that it grants. Threads may share it."""

    def __init__(self, lifetime_s: float = math.inf, *, single_use: bool = False) -> None:
        self._lifetime_s = lifetime_s
        self._single_use = single_use
        self._lock = threading.Lock()
        self._issued: list[tuple[bytes, float, T]] = []
        """The (secret, expiry time, value) of each issued secret, oldest first."""

    def issue(self, value: T) -> str:
        """Return a new secret for `value`, which can be part of a URL as it is."""
        secret = secrets.token_urlsafe(SECRET_BYTES)
        with self._lock:
            # The wall clock also counts the time for which a laptop sleeps.
            self._issued.append((secret.encode(), time.time() + self._lifetime_s, value))
            del self._issued[:-PASSES_MAX]
        return secret

    def redeem(self, secret: str) -> T | None:
        """Return the value of a valid secret, or None. Secrets are compared in constant time."""
        given_secret = secret.encode(errors="replace")
        with self._lock:
            for index, (issued_secret, until_s, value) in enumerate(self._issued):
                if hmac.compare_digest(issued_secret, given_secret) and time.time() < until_s:
                    if self._single_use:
                        del self._issued[index]
                    return value
        return None
