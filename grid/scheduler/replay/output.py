"""Keeps a restarted script from repeating output that the user has already seen.

When a job's leader dies, the new leader runs the script again from the start, and the script prints
everything again. This module drops as many bytes as were already shown, and compares them with the
earlier output. Output that was shown can't be taken back, even if the new output differs from it.
In that case, `differs` is set so that the caller can notify the user. If the dropped bytes then end
in the middle of a line, the rest of that line is dropped too.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from grid.ipc.ranges import Range


class ReplayedOutput:
    """Filters either the stdout or the stderr of a restarted script."""

    def __init__(
        self, length: int, released: Callable[[int, int], bytes], notes: Iterable[Range] = ()
    ) -> None:
        """Prepare to skip the `length` bytes that were already shown.

        `released(at, size)` reads those bytes. Some of them may be the grid's own notices, and
        `notes` gives the byte ranges of those notices. The script did not write the notices and
        will not repeat them.
        """
        self._notes = sorted(notes)
        self.length = length - sum(hi - lo for lo, hi in self._notes)
        """The number of bytes that the script itself wrote in earlier runs."""
        self.at = 0
        """The number of bytes that the script has written in this run."""
        self.differs = False
        self._released = released
        self._seeking = False
        """True while the rest of a differing line is being dropped."""

    def feed(self, data: bytes) -> bytes:
        """Take the script's next bytes, and return the part that should be shown."""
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
        """Return `size` bytes of the script's earlier output from position `at`, skipping notices.

        The result is shorter if some of the bytes are unavailable.
        """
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
        """Continue from a checkpoint at which the stream had `length` bytes, including notices."""
        self.at = length - sum(hi - lo for lo, hi in self._notes if hi <= length)
        self.differs = self._seeking = False

    def end(self) -> None:
        """Note the end of the stream. Output that is shorter than before counts as different."""
        if self.at < self.length:
            self.differs = True
