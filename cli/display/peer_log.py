"""Rate-limits the log of the peer that `grid join` runs.

Other machines can cause log entries, for example by sending invalid messages. To keep them from
flooding the terminal or the disk, each logging call in the source has its own rate limit, and long
entries are shortened. `--debug` turns both limits off.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from cli.display.console import console
from dht.core.rates import Buckets

if TYPE_CHECKING:
    from dht.core.callbacks import Clock

WARNINGS = (1 / 60, 20)
"""The rate limit for warnings and errors, as (entries per second, burst size). It applies to each
logging call in the source separately. The rate is low because the first few entries of a kind are
enough.
"""
NOTES = (1.0, 200)
"""The rate and burst size for informational entries. Both are higher than in `WARNINGS`, because a
user may submit many jobs in a row.
"""
ENTRY_CHARS_MAX = 8_000
"""The maximum length of an entry, which suffices for a traceback. Longer entries are shortened by
cutting out their middle.
"""

Event = Mapping[str, object]
"""A report of the running peer, such as a log entry or the news that it is ready."""


class LogHandler(logging.Handler):
    """A logging handler that applies the limits and passes each entry to the callback `report`."""

    def __init__(
        self,
        report: Callable[[Event], None],
        now: Clock = time.monotonic,
    ) -> None:
        super().__init__(logging.DEBUG if console.debug else logging.INFO)
        self._report = report
        self._now = now
        self._warnings = Buckets(*WARNINGS)
        self._notes = Buckets(*NOTES)
        self._left_out: Counter[tuple[str, int]] = Counter()

    def emit(self, record: logging.LogRecord) -> None:
        """Report the record with its traceback, or only count it if the rate limit is exceeded."""
        level_prefix = "" if record.levelno <= logging.INFO else f"{record.levelname.lower()}: "
        call_site = record.pathname, record.lineno
        if not console.debug and not (self._warnings if level_prefix else self._notes).allows(
            call_site, self._now()
        ):
            self._left_out[call_site] += 1
            return
        try:
            text = self.format(record)
            if len(text) > ENTRY_CHARS_MAX and not console.debug:
                text = f"{text[: ENTRY_CHARS_MAX // 2]} … {text[-ENTRY_CHARS_MAX // 2 :]}"
            if left_out := self._left_out.pop(call_site, 0):
                text = f"(after {left_out:,} more like it) {text}"
            self._report({"event": "log", "text": level_prefix + text})
        # A failure to log must not crash the code that logs.
        except Exception:
            self.handleError(record)
