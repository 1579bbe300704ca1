"""Records the events of a simulation as lines, which are hashed and can also be shown."""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import trio


class Trace:
    """A running hash of a simulation's events. `show`, if given, is called with each line."""

    def __init__(self, show: Callable[[str], None] | None = None) -> None:
        self.lines = 0
        self._hash = hashlib.blake2b(digest_size=16)
        self._show = show

    def add(self, kind: str, *what: object) -> None:
        """Record one event, with the virtual time."""
        line = f"{trio.current_time():.6f} {kind} {' '.join(map(str, what))}\n"
        self.lines += 1
        self._hash.update(line.encode())
        if self._show is not None:
            self._show(line[:-1])

    @property
    def digest(self) -> str:
        """The hash of all lines so far."""
        return self._hash.hexdigest()


def digest(data: bytes) -> str:
    """Return a short hash of `data`, for use in a line of the trace."""
    return hashlib.blake2b(data, digest_size=4).hexdigest()
