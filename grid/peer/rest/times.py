"""Parses the times of `grid pause`, `grid join --until` and `grid join --hours`.

Times of day are local. The command line imports this module, so it must stay quick to import.
"""

from __future__ import annotations

import re
import time
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from grid.ipc import units
from grid.peer.home import ConfigError

_CLOCK: Final = re.compile(r"([01]?[0-9]|2[0-3]):([0-5][0-9])")
DAY_MINUTES: Final = 24 * 60
AHEAD_S_MAX: Final = 1e9
"""A time may lie this far ahead, about 30 years. The same limit applies to durations."""


class Hours(NamedTuple):
    """A part of each day, in minutes after midnight. It may extend across midnight."""

    start: int
    end: int

    def __str__(self) -> str:
        return "-".join(f"{minute // 60:02}:{minute % 60:02}" for minute in self)

    def include(self, wall_s: float) -> bool:
        """Return True if the Unix time is at or after the start, and before the end."""
        now = time.localtime(wall_s)
        minute = 60 * now.tm_hour + now.tm_min
        return (minute - self.start) % DAY_MINUTES < (self.end - self.start) % DAY_MINUTES


def parse_hours(text: str) -> Hours | None:
    """Parse a text such as "19:00-07:00", or return None for "off". Raises ConfigError."""
    if text.strip() in ("", "off"):
        return None
    first, _, last = (part.strip() for part in text.partition("-"))
    start = _minute(first)
    end = 0 if last == "24:00" else _minute(last)
    if start is None or end is None:
        problem = "is not a range of times, such as 19:00-07:00"
    elif start == end:
        problem = "ends when it begins. To work at all hours, use --hours off"
    else:
        return Hours(start, end)
    raise ConfigError("usage", f"--hours {text!r} {problem}", "")


def parse_end(text: str, now_s: float, what: str) -> float:
    """Return the Unix time of a duration from now, a time of day, or an ISO date and time.

    A time of day means its next occurrence. Raises ConfigError, in which `what` names the option,
    for any other text and for a time that has passed.
    """
    word = text.strip()
    try:
        if (minute := _minute(word)) is not None:
            now = datetime.fromtimestamp(now_s)
            end = now.replace(hour=minute // 60, minute=minute % 60, second=0, microsecond=0)
            end_s = (end if end > now else end + timedelta(days=1)).timestamp()
        elif "-" in word:
            end_s = datetime.fromisoformat(word).timestamp()
        else:
            # A bare number is refused, because Slurm's users would mean minutes and get seconds.
            end_s = now_s + units.parse_duration(word if word[-1:].isalpha() else "")
    except (ValueError, OverflowError, OSError):
        end_s = None
    if end_s is None or end_s > now_s + AHEAD_S_MAX:
        problem = "is not a time, such as 90m, 17:30 or 2030-01-31T17:30"
    elif end_s <= now_s:
        now_text = time.strftime("%Y-%m-%dT%H:%M", time.localtime(now_s))
        problem = f"is in the past: it is {now_text}. Give a later time, or a duration such as 90m"
    else:
        return end_s
    raise ConfigError("usage", f"{what} {text!r} {problem}", "")


def in_words(wall_s: float, now_s: float) -> str:
    """Return a Unix time as a local time of day, with its day unless that is today."""
    then = datetime.fromtimestamp(wall_s)
    days = (then.date() - datetime.fromtimestamp(now_s).date()).days
    return then.strftime({0: "%H:%M", 1: "%H:%M tomorrow"}.get(days, "%Y-%m-%d %H:%M"))


def _minute(text: str) -> int | None:
    match = _CLOCK.fullmatch(text)
    return 60 * int(match[1]) + int(match[2]) if match else None
