"""What a peer logs, on its way to the terminal or its log file.

Others can make a peer log, so each place in the code has a rate, and each entry a length.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from cli.display.console import console
from dht.core.rates import Buckets

WARNINGS = (1 / 60, 20)
"""Entries a second, and at once, from one place in the code: the first few say all."""
NOTES = (1.0, 200)
"""The same for what is no warning: a script may submit many jobs."""
ENTRY_CHARS_MAX = 8_000
"""Room for a traceback. Of a longer entry the middle is left out."""


class LogHandler(logging.Handler):
    """Passes what the parts of the peer log to the report; with --debug all of it."""

    def __init__(
        self, report: Callable[[Mapping[str, Any]], None], now: Callable[[], float] = time.monotonic
    ) -> None:
        super().__init__(logging.DEBUG if console.debug else logging.INFO)
        self.setFormatter(logging.Formatter("%(message)s"))
        self._report = report
        self._now = now
        self._warnings, self._notes = Buckets(*WARNINGS), Buckets(*NOTES)
        self._left_out: Counter[tuple[str, int]] = Counter()

    def emit(self, record: logging.LogRecord) -> None:
        """Report a line, and in a log the traceback below it."""
        level = "" if record.levelno <= logging.INFO else f"{record.levelname.lower()}: "
        place = record.pathname, record.lineno
        if not console.debug and not (self._warnings if level else self._notes).allows(
            place, self._now()
        ):
            self._left_out[place] += 1
            return
        try:
            text = self.format(record)
            if len(text) > ENTRY_CHARS_MAX and not console.debug:
                text = f"{text[: ENTRY_CHARS_MAX // 2]} … {text[-ENTRY_CHARS_MAX // 2 :]}"
            if left_out := self._left_out.pop(place, 0):
                text = f"(after {left_out:,} more like it) {text}"
            self._report({"event": "log", "text": level + text})
        except Exception:  # a line that can't be shown must not end who wrote it
            self.handleError(record)
