"""Decides whether a line of a restarted script repeats a line that the user has already seen.

The problem. Two runs of a script may print mostly the same lines, but not at the same positions.
Either run may add an occasional "still working", threads may print in another order, and each line
may carry the time of day. The earlier output may have a gigabyte, so it doesn't fit into memory.

The approach. A window moves over the earlier output, and follows the lines that the new run has
repeated. Each new line is looked up in the window. As in a patience diff, a line that occurs only
once there identifies itself, and becomes the *anchor*. A line that occurs several times, such as
"ok", is identified only by its place, so it must come after the anchor.

For example, the earlier run printed "epoch 1", "ok", "epoch 2", "ok". The new run's "epoch 2" is
unique, and becomes the anchor. Its next "ok" matches the second "ok", and a further one is new.

The invariant. Each earlier line accounts for at most one new line, and the two are equal except for
a reading of the clock. The user thus sees every line at least as often as any one run printed it.
The window and the anchor only affect how many lines are shown twice.

Numbers are never ignored, because "sample 7: 49" is no repetition of "sample 6: 36". A timestamp is
ignored only if the new line's timestamp gives the present time, because any other may be data.

This module does no I/O.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Container
from datetime import UTC, datetime, tzinfo
from typing import Final

LINE_BYTES_MAX: Final = 1 << 20
"""A longer line is never held in memory, and so never counts as a repetition."""
BLOCK_BYTES: Final = 16 << 10
"""One step reads this much into the window, which takes about a millisecond."""
ENTRY_BYTES: Final = 256
"""The overhead that is counted for each line, so that the window's size bounds short lines too."""
AHEAD_BYTES: Final = 3 << 20
BEHIND_BYTES: Final = 4 << 20
"""The window reaches about 10,000 typical lines ahead. It reaches further back, so that one match
at its far end doesn't push out the lines that the script is about to repeat.
"""
NEAR_BYTES: Final = 8 * ENTRY_BYTES
"""Two lines count as neighbours if they are at most this far apart."""
SEARCH_AFTER_LINES: Final = 31
SEARCH_BYTES: Final = 256 << 10
"""Each time that `SEARCH_AFTER_LINES` lines in a row are new, the last one is searched for in
another `SEARCH_BYTES` beyond the window. The count is a prime, so that the lines of a repeating
pattern take turns.
"""
NEW_LINES_MAX: Final = 10_000
"""Once the window has reached the end, the comparison ends after this many new lines in a row."""
STAMP_BYTES_MAX: Final = 256
"""A timestamp is recognised only this far into a line."""
STAMP: Final = re.compile(
    rb"""
    (?=\d) (?<![\d./:_T-])                          # It is no part of a number or a file's name.
    (?: (?P<day>\d{4}[-/]\d\d[-/]\d\d[ T])? (?P<minute>\d\d:\d\d) :\d\d
        (?: \.\d+ | ,\d{3}(?![,\r\n]) )? Z?         # `logging` puts a comma before milliseconds.
      | (?P<unix>\d{8}) \d\d\.\d+                   # This is `time.time()`.
    ) (?! [\w/] | \.\w | -[a-zA-Z] )
    """,
    re.VERBOSE,
)
MASK: Final = b"\n"
"""This stands for a line's timestamp. No real line has it anywhere but at its end."""


def clock_readings(now_s: float, zone: tzinfo) -> set[bytes]:
    """Return how a timestamp of this minute or the last one begins, in UTC or in `zone`."""
    readings = set()
    for at_s in (now_s, now_s - 60):
        readings.add(b"%d" % (at_s // 100))
        for time_zone in (UTC, zone):
            time = datetime.fromtimestamp(at_s, time_zone)
            for day in ("", "%Y-%m-%d ", "%Y-%m-%dT", "%Y/%m/%d "):
                readings.add(time.strftime(f"{day}%H:%M").encode())
    return readings


class ShownLines:
    """A window on the earlier output, which begins at byte `at`.

    `read(at, size)` returns that output, and less than `size` bytes at its end. A line's *place* is
    the total size of the lines that entered the window before it, each with `ENTRY_BYTES` added.
    The window covers the places from `BEHIND_BYTES` before `_centre` to `AHEAD_BYTES` after it.

    A line is looked up by its *keys*. One is its text. If it has a timestamp, a second is the text
    with `MASK` in place of that. A line is *used* once a new line has repeated it.
    """

    def __init__(self, read: Callable[[int, int], bytes], at: int) -> None:
        self.is_over = False
        """True once the script has evidently got further than the earlier run."""
        self._read = read
        self._read_at = self._search_at = at
        """The offsets in the output at which the window, and the search beyond it, read next."""
        self._has_read_all = False
        self._unfinished: bytes | None = b""
        """The start of the line that is being read, or None if that line is skipped."""
        self._lines: deque[tuple[int, tuple[bytes, ...]]] = deque()
        """The place and the keys of each line in the window."""
        self._counts: Counter[bytes] = Counter()
        """The number of lines in the window that have each key, whether repeated or not."""
        self._unused: dict[bytes, list[tuple[int, tuple[bytes, ...]]]] = {}
        """The entries of `_lines` that have not been repeated yet, by key and in order."""
        self._end = self._centre = 0
        """The place of the next line to be read, and the place around which the window lies."""
        self._anchor = self._previous_anchor = -2 * NEAR_BYTES
        """The places of the last two anchors. At first they are no line's neighbours."""
        self._new_lines = 0
        """The number of lines in a row that were no repetitions."""

    @property
    def is_at_end(self) -> bool:
        """True if the script has repeated the last earlier line, and that line is the anchor."""
        return self._has_read_all and (not self._lines or self._anchor == self._lines[-1][0])

    def advance(self) -> bool:
        """Move the window on by one block and return True, or return False if it is in place."""
        if self._has_read_all or self._end >= self._centre + AHEAD_BYTES:
            return False
        block = self._read(self._read_at, BLOCK_BYTES)
        self._read_at += len(block)
        self._has_read_all = len(block) < BLOCK_BYTES
        *line_ends, rest = block.split(b"\n")
        for line_end in line_ends:
            if self._unfinished is not None:
                self._add(self._unfinished + line_end + b"\n")
            self._unfinished = b""
        if self._unfinished is not None:
            fits = len(self._unfinished) + len(rest) <= LINE_BYTES_MAX
            self._unfinished = self._unfinished + rest if fits else None
        # Drop the lines that have fallen out of the back of the window.
        while self._lines and self._lines[0][0] < self._centre - BEHIND_BYTES:
            place, keys = self._lines.popleft()
            self._use(place, keys)
            for key in keys:
                self._counts[key] -= 1
                if not self._counts[key]:
                    del self._counts[key], self._unused[key]
        return True

    def take(self, line: bytes, readings: Container[bytes]) -> bool:
        """Return True if `line` repeats an earlier line, which then can't be repeated again.

        `readings` is the result of `clock_readings`. Call `advance` first, until it returns False.
        """
        # Try the exact text first. Otherwise mask the timestamp, if it gives the present time.
        key = line
        if line not in self._counts and (stamp := STAMP.search(line, 0, STAMP_BYTES_MAX)):
            reading = stamp["unix"] or (stamp["day"] or b"") + stamp["minute"]
            key = _masked(line, stamp) if reading in readings else line
        unused = self._unused.get(key, [])
        is_unique = self._counts[key] == 1
        # A unique line may lie anywhere. Any other must be the first unused one after the anchor.
        index = 0 if is_unique else bisect_left(unused, (self._anchor,))
        if index == len(unused):
            self._note_new(key)
            return False
        place, keys = unused[index]
        self._use(place, keys)
        self._new_lines = 0
        if is_unique:
            self._previous_anchor = self._anchor
            self._anchor = place
            self._centre = place
        else:
            # The match may be a "still working" that lies far ahead, so the window follows slowly.
            self._centre = max(self._centre, min(place, self._centre + len(line) + NEAR_BYTES))
        return True

    def _add(self, line: bytes) -> None:
        """Append a line to the window. Its keys are its text, and that with a masked timestamp."""
        stamp = STAMP.search(line, 0, STAMP_BYTES_MAX)
        entry = self._end, (line, _masked(line, stamp)) if stamp else (line,)
        self._lines.append(entry)
        self._end += len(line) + ENTRY_BYTES
        for key in entry[1]:
            self._counts[key] += 1
            self._unused.setdefault(key, []).append(entry)

    def _use(self, place: int, keys: tuple[bytes, ...]) -> None:
        """Remove the line at `place` from the unused lines, if it is still among them."""
        for key in keys:
            unused = self._unused[key]
            index = bisect_left(unused, (place,))
            if index < len(unused) and unused[index][0] == place:
                del unused[index]

    def _note_new(self, key: bytes) -> None:
        """Note a line that is no repetition. It may show that the window is in the wrong place."""
        self._new_lines += 1
        if self._has_read_all:
            # One match with the last line may be chance, so its neighbour must have matched too.
            has_passed = self.is_at_end and self._anchor - self._previous_anchor <= NEAR_BYTES
            self.is_over = has_passed or self._new_lines >= NEW_LINES_MAX
        elif self._new_lines % SEARCH_AFTER_LINES == 0 and key not in self._counts:
            # The earlier run may have printed more than a window of lines that this run doesn't.
            search_start = max(self._search_at, self._read_at)
            block = self._read(search_start, SEARCH_BYTES)
            self._search_at = search_start + len(block) if block else 0
            # The timestamp will differ, so search for the longer part before or after it.
            prefix, mask, suffix = key[:-1].partition(MASK)
            needle = max(b"\n" + prefix, suffix + b"\n", key=len) if mask else b"\n" + key
            if (match_offset := block.find(needle)) >= 0:
                # Move the window on to the match, and skip the partial line at which it starts.
                self._read_at = self._search_at = search_start + match_offset
                self._centre = self._end
                self._unfinished = None


def _masked(line: bytes, stamp: re.Match[bytes]) -> bytes:
    return line[: stamp.start()] + MASK + line[stamp.end() :]
