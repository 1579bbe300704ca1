"""Exponential backoff: the pauses between attempts that keep failing."""

from __future__ import annotations


class Backoff:
    """A pause that starts at `first_s` and doubles each time it is taken, up to `max_s`.

    The caller does the waiting, and adds jitter if it needs any. `pause_s` is the next pause.
    """

    def __init__(self, first_s: float, max_s: float) -> None:
        self.pause_s = self._first_s = first_s
        self.max_s = max_s

    def take(self) -> float:
        """Return the next pause, and double the one after it."""
        pause_s = self.pause_s
        self.pause_s = min(2 * self.pause_s, self.max_s)
        return pause_s

    def reset(self) -> None:
        """Start again from the first pause."""
        self.pause_s = self._first_s
