"""Keeps a restarted script from repeating output that the user has already seen.

When a job's leader dies, the new leader runs the script again from the start, and the script prints
everything again. This module compares the new output with the output that was already shown, line
by line, and drops each line that is the same. A repeatable script therefore continues at exactly
the byte where it stopped.

Output that was shown can't be taken back, even if the new output differs from it. Nor can we tell
whether a differing line is a variant of the old one, such as a timestamp, or is news, such as the
job's result. Every differing line is therefore shown, and `differs` is set so that the caller can
notify the user. The invariant: only text that the user has already seen is dropped.

For example, "took 10 s" and "a" were shown, and the new run prints "took 9 s", "a" and "b". The
user sees "took 10 s", "a", "took 9 s" and "b".

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from grid.ipc.ranges import Range

LINE_BYTES_MAX: Final = 64 << 10
"""The most that is kept of a line's repeated start, and the furthest that we look for the end of a
differing line. If that line is longer, the comparison ends and all further output is shown.
"""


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
        """The position in the earlier output with which the script's next byte is compared."""
        self.differs = False
        self._released = released
        self._block = 0, b""
        """The position and the bytes of the part of the earlier output that was read last."""
        self._line = b""
        """The start of the current line, which was dropped because it has been the same so far."""
        self._in_new_line = False
        """True while the rest of a differing line is being shown."""
        self._has_added = False
        """True once a differing line has been shown after the earlier output."""

    def feed(self, data: bytes) -> bytes:
        """Take the script's next bytes, and return what should be shown."""
        if self.at >= self.length:
            return data
        if not self._in_new_line and self._is_repeated(data):
            return self._drop_repeated(data)
        return b"".join(map(self._feed_line, data.splitlines(keepends=True)))

    def _feed_line(self, part: bytes) -> bytes:
        """Like `feed`, for bytes that have a newline only at their end, if at all."""
        start = b""
        if not self._in_new_line and self.at < self.length:
            if self._is_repeated(part):
                return self._drop_repeated(part)
            start = self._begin_new_line()
        self._in_new_line = not part.endswith(b"\n")
        return start + part

    def _is_repeated(self, data: bytes) -> bool:
        old = data[: self.length - self.at]
        known = self._shown(self.at, len(old))
        # This peer may not have fetched all of the earlier output yet. Missing bytes count as the
        # same, unless the script has proved not to be repeatable.
        return known == old if self.differs else old.startswith(known)

    def _drop_repeated(self, data: bytes) -> bytes:
        old, new = data[: self.length - self.at], data[self.length - self.at :]
        self.at += len(old)
        self._line = (self._line + old).rpartition(b"\n")[2][-LINE_BYTES_MAX:]
        # The earlier output may end in the middle of a line. If other lines have been shown since,
        # that line has to begin again.
        return self._line + new if self.at == self.length and self._has_added else new

    def _begin_new_line(self) -> bytes:
        """Skip the rest of the earlier line, and return the bytes that begin its replacement."""
        end = self._shown(self.at, min(LINE_BYTES_MAX, self.length - self.at)).find(b"\n")
        self.at = self.length if end < 0 else self.at + end + 1
        is_open = not self._has_added and self._shown(self.length - 1, 1) not in (b"\n", b"")
        start, self._line = self._line, b""
        self.differs = self._has_added = True
        return b"\n" + start if is_open else start

    def _shown(self, at: int, size: int) -> bytes:
        """Like `_read`, but read ahead, so that many short lines don't cost a file access each."""
        start, block = self._block
        if not start <= at <= at + size <= start + len(block):
            start, block = self._block = at, self._read(at, size + LINE_BYTES_MAX)
        return block[at - start : at - start + size]

    def _read(self, at: int, size: int) -> bytes:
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
        self._line = b""
        self.differs = self._in_new_line = False

    def end(self) -> None:
        """Note the end of the stream. Output that is shorter than before counts as different."""
        if self.at < self.length:
            self.differs = True
