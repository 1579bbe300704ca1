"""Keeps a restarted script from repeating output that the user has already seen.

When a job's leader dies, the new leader runs the script again from the start, and the script prints
everything again. This module compares the new output with the output that was already shown, line
by line, and drops each line that is the same. A repeatable script therefore continues at exactly
the byte where it stopped.

Output that was shown can't be taken back, even if the new output differs from it. `differs` is then
set, so that the caller can notify the user. A line that differs only in its numbers, such as a
timestamp or a duration, is taken for a repetition. Any other line may be news, such as a traceback,
and is shown.

For example, "took 10 s" and "waiting" were shown, and the new run prints "took 9 s" and "sum 7".
The user sees "took 10 s", "waiting" and "sum 7".

This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final

from grid.ipc.ranges import Range

LINE_BYTES_MAX: Final = 64 << 10
"""The most that is kept of a line's repeated start, and the furthest that we look for the end of a
differing line. If that line is longer, the comparison ends and all further output is shown.
"""
NUMBER: Final = re.compile(rb" *\d[\d.]*")
"""A number, with any spaces that align it."""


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
        self._undecided = b""
        """The rest of that line, if it is unfinished and differs only in its numbers so far."""
        self._in_new_line = False
        """True while the rest of a differing line is being shown."""
        self._has_added = False
        """True once a differing line has been shown after the earlier output."""

    def feed(self, data: bytes) -> bytes:
        """Take the script's next bytes, and return what should be shown."""
        if self.at >= self.length:
            return data
        data, self._undecided = self._undecided + data, b""
        if not self._in_new_line and self._is_repeated(data):
            return self._drop_repeated(data)
        return b"".join(map(self._feed_line, data.splitlines(keepends=True)))

    def _feed_line(self, part: bytes) -> bytes:
        """Return what should be shown of `part`, which is one line or a piece of one."""
        if self._in_new_line or self.at >= self.length:
            self._in_new_line = not part.endswith(b"\n")
            return part
        if self._is_repeated(part):
            return self._drop_repeated(part)
        self.differs = True
        return self._feed_differing(part)

    def _feed_differing(self, part: bytes) -> bytes:
        """Drop the current line if only its numbers have changed, and otherwise show all of it."""
        ahead = self._shown(self.at, min(LINE_BYTES_MAX, self.length - self.at))
        old = ahead[: ahead.find(b"\n") + 1]
        line, is_finished = self._line + part, part.endswith(b"\n")
        is_alike = bool(old) and _same_but_for_numbers(self._line + old, line)
        if is_alike and not is_finished and len(part) < LINE_BYTES_MAX:
            # The rest of the line may still differ in more than numbers, so we wait for it.
            self._undecided = part
            return b""
        # The comparison goes on after the old line. If that line has no end, the comparison ends.
        self.at = self.at + len(old) if old else self.length
        self._line = b""
        if is_alike and is_finished:
            return b""
        # The earlier output may end in the middle of a line, which the first added line must end.
        if not self._has_added and self._shown(self.length - 1, 1) not in (b"\n", b""):
            line = b"\n" + line
        self._has_added, self._in_new_line = True, not is_finished
        return line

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
        self._line = self._undecided = b""
        self.differs = self._in_new_line = False

    def end(self) -> None:
        """Note the end of the stream. Output that is shorter than before counts as different."""
        if self.at < self.length:
            self.differs = True


def _same_but_for_numbers(old: bytes, new: bytes) -> bool:
    """Return True if `new` is the line `old`, or its start, with other numbers in it."""
    # Trailing spaces may belong to a number that has not arrived yet.
    return NUMBER.sub(b"0", old).startswith(NUMBER.sub(b"0", new).rstrip(b" "))
