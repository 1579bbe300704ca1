"""Keeps a restarted script from repeating output that the user has already seen.

When a job's leader dies, the new leader runs the script again from the start, and the script prints
everything again. As long as the new output equals the earlier output, it is dropped. A repeatable
script therefore continues at exactly the byte where it stopped.

From the first difference on, the output is compared line by line (`shown_lines.py`). A line is
dropped only if it is certainly a repetition. In doubt it is shown again, because the user can see
that a line is doubled, but not that one is lost. Lines are shown whole. Output that was shown can't
be taken back, so `differs` is set, and the caller notifies the user.

For example, "took 10 s", "a" and "waiting" were shown, and the new run prints "took 9 s", "a" and
"b". The user sees "took 10 s", "a", "waiting", "took 9 s" and "b".

The filter is in one of three states. Only `skip_to` goes back to an earlier one.

1. Comparing bytes (`_old_position < _old_length`). Equal bytes are dropped at once. A difference
   leads to state 2, and the end of the earlier output to state 3.
2. Comparing lines (`_lines` is set). Bytes wait in `pending` until their line is complete. The line
   is then looked up in `_lines`, a sliding window over the earlier output. This lasts until the
   script has evidently got further than the earlier run (`_lines.is_over`).
3. Passing all output through.

The earlier output may end in the middle of a line, and new output must not be glued to that line by
mistake. Suppose that it ends in "step 1" (`_unfinished_old_line`). `_show` handles three cases:

- The script has repeated every byte, and goes on with "2". That is appended as it is
  (`_continues_shown_line`).
- The output has differed, and the first line to be shown is "step 12". It completes the old line,
  so only "2" is added.
- The output has differed, and the first line to be shown is "done". A newline is put before it.

Memory and the time of each call are bounded, whatever the amount of earlier output. This module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import Final

from grid.ipc.ranges import Range
from grid.scheduler.replay.shown_lines import LINE_BYTES_MAX, ShownLines

STEP_LINES_MAX: Final = 1000
"""One call of `feed` compares at most this many lines, which takes a few milliseconds."""


class ReplayedOutput:
    """Filters either the stdout or the stderr of a restarted script."""

    def __init__(
        self, length: int, released: Callable[[int, int], bytes], notes: Iterable[Range] = ()
    ) -> None:
        """Prepare to skip the `length` bytes that were already shown.

        `released(at, size)` reads those bytes. Bytes that can't be read count as different.

        Some of them may be the grid's own notices, and `notes` gives the byte ranges of those. The
        script will not repeat the notices, so positions in this class leave them out.
        """
        self._notice_ranges = sorted(notes)
        self._old_length = length - sum(hi - lo for lo, hi in self._notice_ranges)
        """The number of bytes that the script itself wrote in earlier runs."""
        self._read_shown = released
        self.differs = False
        """True once the new output has differed from the earlier output."""
        self.is_busy = False
        """True if `feed` has left some work undone, and should be called again."""
        self.repetitions = 0
        """A counter that grows whenever output is dropped."""
        self.pending = bytearray()
        """The script's bytes that have been neither shown nor dropped yet."""
        self._old_position = 0
        """The position in the earlier output with which the script's next byte is compared. It is
        `_old_length` while the output is compared by lines, and when the comparison has ended.
        """
        self._dropped_line_start = b""
        """The start of the current line, which was dropped because it has been the same so far. If
        the rest of the line differs, these bytes are put back, so that the line is treated whole.
        """
        self._lines: ShownLines | None = None
        """The earlier lines, while the output is compared by lines."""
        self._continues_shown_line = False
        """True if the script's next bytes directly follow the last bytes that the user sees. The
        rest of their line is then shown as it is, without a comparison or an added newline.
        """
        self._has_shown_new = False
        """True once something has been shown after the earlier output."""
        start = max(0, self._old_length - LINE_BYTES_MAX)
        tail = self._read(start, self._old_length - start)
        self._unfinished_old_line = (
            tail.rpartition(b"\n")[2] if start + len(tail) == self._old_length else b""
        )
        """The unfinished line at the end of the earlier output, if it is known."""
        self.is_mid_line = self._old_length > 0 and self._read(self._old_length - 1, 1) != b"\n"
        """True if the last line that the user sees is unfinished, or may be. Unless
        `_continues_shown_line` is set too, the script's next bytes don't belong to that line.
        """

    @property
    def is_repeating(self) -> bool:
        """True if the output equals the earlier output so far, and has not reached its end."""
        return self._old_position < self._old_length

    @property
    def is_comparing(self) -> bool:
        """True until the comparison has ended. After that, all output is shown at once."""
        return self.is_repeating or self._lines is not None

    @property
    def may_repeat(self) -> bool:
        """True if some earlier output remains that the script may still repeat."""
        return self.is_repeating or (self._lines is not None and not self._lines.is_at_end)

    def feed(self, data: bytes, readings: Container[bytes] = ()) -> bytes:
        """Take the script's next bytes, and return what should be shown.

        `readings` has the spellings of the current time (`shown_lines.clock_readings`), by which
        a line that differs only in its timestamp is recognised.
        """
        # Bytes can be pending outside state 2 only if `skip_to` has just ended that state.
        if self.pending and self._lines is None:
            data = bytes(self.pending) + data
            self.pending = bytearray()
        self.is_busy = False
        # State 1: compare the part of `data` that overlaps the earlier output.
        if self.is_repeating:
            overlap = data[: self._old_length - self._old_position]
            if self._read(self._old_position, len(overlap)) == overlap:
                return self._drop(overlap, data[len(overlap) :])
            # This is the first difference. Compare by lines from the start of the current line.
            self._lines = ShownLines(self._read, self._old_position - len(self._dropped_line_start))
            self.differs, self._old_position, data = (
                True,
                self._old_length,
                self._dropped_line_start + data,
            )
        # State 3 passes everything through, and state 2 follows below.
        if self._lines is None:
            return self._show(data)
        self.pending += data
        # Binary data has no lines, and would be damaged if pieces of it were dropped.
        self._lines.is_over |= b"\0" in data
        return self._compare(self._lines, readings)

    def flush(self) -> bytes:
        """Return the pending bytes to be shown, without waiting for the end of their line."""
        data = bytes(self.pending)
        self.pending = bytearray()
        self.is_busy = False
        return self._show(data)

    def end(self) -> bytes:
        """Return what should still be shown when the stream has ended."""
        # If the script ends with "12" where the earlier run printed "123", the "12" was dropped as
        # the start of a repetition. It turns out to be a different line, so it is shown after all.
        if self.is_repeating and self._read(self._old_position, 1) != b"\n":
            self.pending += self._dropped_line_start
        return self.flush()

    def skip_to(self, length: int) -> None:
        """Continue from a checkpoint at which the stream had `length` bytes, including notices.

        A script that resumes from a checkpoint skips the code that printed those bytes. The
        comparison therefore starts afresh, by bytes, at that position.
        """
        self._old_position = length - sum(hi - lo for lo, hi in self._notice_ranges if hi <= length)
        self._dropped_line_start = b""
        self._lines = None
        # If the checkpoint is at the very end of what the user sees, the script continues right
        # there. If earlier output follows the checkpoint, the script repeats that first.
        if self.is_repeating or not self._has_shown_new:
            self._continues_shown_line = not self.is_repeating

    def _drop(self, old: bytes, new: bytes) -> bytes:
        """Drop `old`, which equals the earlier output. `new` follows the end of that output."""
        self._old_position += len(old)
        self.repetitions += len(old)
        self._dropped_line_start = (self._dropped_line_start + old).rpartition(b"\n")[2][
            -LINE_BYTES_MAX:
        ]
        if self.is_repeating:
            return b""
        # All earlier output has now been repeated, and `new` normally follows it directly. But
        # lines may have been shown before a `skip_to`. An unfinished line must then begin again.
        self._continues_shown_line = not self._has_shown_new
        return self._show(new if self._continues_shown_line else self._dropped_line_start + new)

    def _compare(self, lines: ShownLines, readings: Container[bytes]) -> bytes:
        """Do one step of comparing the pending lines, and return those that should be shown."""
        shown = []
        self.is_busy = True
        for _ in range(STEP_LINES_MAX):
            # `size` is the length of the next complete line, or 0 if there is none.
            size = self.pending.find(b"\n") + 1
            if lines.is_over:
                self._lines = None
            if lines.is_over or not size:
                self.is_busy = False
                # An incomplete line waits for its newline, unless it won't be compared anyway.
                if (
                    lines.is_over
                    or self._continues_shown_line
                    or len(self.pending) > LINE_BYTES_MAX
                ):
                    shown.append(self.flush())
                break
            # The window of earlier lines must be in place before a line is looked up. Reading a
            # block into it ends this step, and `is_busy` makes the caller come back.
            if lines.advance():
                break
            line = bytes(self.pending[:size])
            del self.pending[:size]
            # `take` returns True for a repetition. A line that is partly shown is never dropped.
            if not self._continues_shown_line and lines.take(line, readings):
                self.repetitions += 1
            else:
                shown.append(self._show(line))
        return b"".join(shown)

    def _show(self, data: bytes) -> bytes:
        """Return the bytes to record for `data`, adjusted to follow the last shown line."""
        if not data:
            return b""
        continues_line = self._continues_shown_line
        self._continues_shown_line = not data.endswith(b"\n")
        if self.is_mid_line and not continues_line:
            # The earlier run ended in the middle of a line. `data` completes it, or must end it.
            completes = (
                self._unfinished_old_line
                and not self._has_shown_new
                and data.startswith(self._unfinished_old_line)
            )
            data = data[len(self._unfinished_old_line) :] if completes else b"\n" + data
        self._has_shown_new, self.is_mid_line = True, self._continues_shown_line
        return data

    def _read(self, at: int, size: int) -> bytes:
        """Return `size` bytes of the script's earlier output from position `at`, skipping notices.

        The result is shorter if some of the bytes are unavailable.
        """
        data = b""
        size = min(size, self._old_length - at)
        # `at` counts only the script's bytes, but `_read_shown` counts notices too, so each notice
        # that is passed shifts `at`. With a notice at [10, 30), the script's byte 12 is at 32.
        for lo, hi in self._notice_ranges:
            if at < lo:
                part = self._read_shown(at, min(size - len(data), lo - at))
                data += part
                if len(part) < lo - at:
                    return data
                at = lo
            at += hi - lo
        return data + self._read_shown(at, size - len(data))
