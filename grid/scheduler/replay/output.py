"""Output that was shown before a restart of the script is not shown again.

A replay's output is swallowed up to the length of what was shown, and compared with it. What was
shown never changes: if the new output differs, it goes on with its next full line, and the user is
told once. No I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from grid.protocol.ranges import Range


class ReplayedOutput:
    """One stream of a restarted script."""

    def __init__(
        self, length: int, released: Callable[[int, int], bytes], notes: Iterable[Range] = ()
    ) -> None:
        """length: how many bytes were shown. released(at, size): returns some of them. notes: the
        grid's own lines among them, which no replay writes again.
        """
        self._notes = sorted(notes)
        self.length = length - sum(hi - lo for lo, hi in self._notes)
        self.at = 0
        self.differs = False
        self._released = released
        self._seeking = False

    def feed(self, data: bytes) -> bytes:
        """Return the new part of the script's next bytes."""
        if self.at < self.length:
            old, data = data[: self.length - self.at], data[self.length - self.at :]
            known = self._shown(self.at, len(old))
            if known != old[: len(known)]:
                self.differs = True
            self.at += len(old)
            if self.at == self.length and self.differs:
                self._seeking = old[-1:] != b"\n"
        self.at += len(data)
        if self._seeking and data:
            end = data.find(b"\n")
            if end < 0:
                return b""
            self._seeking = False
            tail = self._shown(self.length - 1, 1)
            return (b"\n" if tail not in (b"\n", b"") else b"") + data[end + 1 :]
        return data

    def _shown(self, at: int, size: int) -> bytes:
        """Return what the script wrote before, from its byte `at` on; less if bytes are missing."""
        found = b""
        for lo, hi in self._notes:
            if at < lo:
                part = self._released(at, min(size - len(found), lo - at))
                found += part
                if len(part) < lo - at:
                    return found
                at = lo
            at += hi - lo
        return found + self._released(at, size - len(found))

    def skip_to(self, length: int) -> None:
        """The script goes on from a checkpoint, at which so many bytes had been written."""
        self.at = length - sum(hi - lo for lo, hi in self._notes if hi <= length)
        self.differs = self._seeking = False

    def end(self) -> None:
        """The stream has ended."""
        if self.at < self.length:
            self.differs = True
