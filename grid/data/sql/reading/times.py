"""Rewrites dates and times from their usual spellings into ISO 8601, which Arrow can parse.

Parsing each value in Python would be slow. A value is therefore split at its first colon, into a
*start* (the day and the hour) and a *rest*. Few of those parts are distinct, even in a column whose
values all are. Python translates each distinct part once, and Arrow joins the results.

AM or PM stands in the rest, but changes the hour in the start. The rest is therefore translated
first, and hands a one-letter *mark* to the start. For "25 Dec 2023 1:30 PM":

    1. split             "25 Dec 2023 1"     "30 PM:"
    2. `_iso_rest`                           "p:30:00"
    3. move the mark     "25 Dec 2023 1p"    ":30:00"
    4. `_iso_start`      "2023-12-25 13"
    5. join              "2023-12-25 13:30:00"

An *order* says how to read a day that consists of three numbers. It is "dmy", "mdy" or "ymd", or ""
to accept only days that need no order, such as `2023/12/25` and `25 Dec 2023`.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import re
from collections.abc import Callable
from typing import Any

from grid.data.sql.arrow import pa, pc

PARTS_CACHED_MAX = 1 << 17
"""The number of translated parts that are remembered. It covers the hours of 15 years."""
MONTHS = (
    *("january", "february", "march", "april", "may", "june", "july", "august", "september"),
    *("october", "november", "december"),
)
ZONES = {
    **dict.fromkeys(("Z", "UT", "UTC", "GMT"), 0),
    "CET": 1,
    "CEST": 2,
    "EST": -5,
    "EDT": -4,
    "CDT": -5,
    "MST": -7,
    "MDT": -6,
    "PST": -8,
    "PDT": -7,
}
"""Offsets from UTC in hours. Names that stand for several zones, such as CST, are left out."""
_UP_TO_HOUR = re.compile(r"(?:(.+?)(?:,? +(?:at )?|T))?([0-9]{1,2})")
"""The text before the first colon. Its groups are the day, if there is one, and the hour."""
_AFTER_HOUR = re.compile(
    r"([0-9]{2})(:[0-9]{2}(?:[.,][0-9]+)?)?\s?(?:([AaPp])\.?[Mm]\.?)? ?([-+A-Z][-+A-Z0-9:]*)?:"
)
"""The text after it. Its groups are the minute, the seconds, the A or P of AM/PM, and the zone."""
_DAY = re.compile(
    r"(?i)(?P<weekday>(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
    r"([0-9]{1,4}|[a-z]{3,9})(?:st|nd|rd|th)?([-/. ]|\. )([0-9]{1,2}|[a-z]{3,9})(?:st|nd|rd|th)?"
    r"([-/. ]|[.,] )([0-9]{1,4})"
)
"""A day. Groups 2, 4 and 6 are its three parts, and groups 3 and 5 are the separators."""


def to_iso(texts: Any, order: str, pattern: str = "") -> Any:
    """Return the strings `texts` in ISO 8601. Raises ValueError if one is no date or time.

    `pattern` is a format for `strptime` that describes whole values or their days. It is tried
    before the usual spellings.
    """
    # A pattern with a time describes whole values. If it fails, it is of no use for days either.
    if re.search("%[HIMS]", pattern):
        with contextlib.suppress(ValueError):
            return _mapped(texts, lambda text: _strptime(text, pattern).isoformat())
        pattern = ""
    # Buffer 2 has the bytes of all strings. Without any colon, the values are bare days.
    if b":" not in bytes(texts.buffers()[2]):
        return _mapped(texts, lambda text: _iso_day(text, order, pattern))
    # These are the five steps shown at the top. The appended colon gives every value two parts,
    # even one without a time. `take` expands the results for distinct rests to one for each row.
    parts = pc.split_pattern(pc.binary_join_element_wise(texts, "", ":"), ":", max_splits=1)
    encoded_rests = pc.list_element(parts, 1).dictionary_encode()
    rests = pa.array(map(_iso_rest, encoded_rests.dictionary.to_pylist()), pa.string())
    marks = pc.utf8_slice_codeunits(rests, 0, 1).take(encoded_rests.indices)
    starts = pc.binary_join_element_wise(pc.list_element(parts, 0), marks, "")
    starts = _mapped(starts, lambda text: _iso_start(text, order, pattern))
    rests = pc.utf8_slice_codeunits(rests, 1).take(encoded_rests.indices)
    return pc.binary_join_element_wise(starts, rests, "")


def pattern_of(text: str, order: str) -> str:
    """Return the `strptime` format of the day in `text`, or "" if it has none in that order."""
    if not (match := _DAY.match(text)) or not (roles := _roles(match, order)):
        return ""
    codes = []
    for role, part in zip(roles, match.group(2, 4, 6), strict=True):
        if len(part) == 4 and role == "y":
            codes.append("%Y")
        elif part.isdigit():
            codes.append(f"%{role}")
        else:
            codes.append("%b")
    return codes[0] + match[3] + codes[1] + match[5] + codes[2]


def year_first(text: str, order: str) -> str:
    """Return the other format that a day such as `25/03/01` may have, or "" if there is none."""
    match = re.fullmatch(r"%[dm](.)%[dm].%y", pattern_of(text, order))
    return match[1].join(("%y", "%m", "%d")) if match else ""


def order_of(pattern: str) -> str:
    """Return the order of day, month and year in a format for `strptime`."""
    order = "".join(re.findall("%-?([dmyY])", pattern)).lower()
    return order if order in ("dmy", "mdy", "ymd") else ""


def resembles(text: str) -> bool:
    """Return whether `text` begins like a date or a time of day."""
    return bool(re.match(r"[0-9]{1,2}:[0-9]{2}", text) or pattern_of(text, "dmy"))


def _mapped(texts: Any, translate: Callable[[str], str]) -> Any:
    """Apply `translate` to an Arrow array, with one call for each distinct value."""
    coded = texts.dictionary_encode()
    return pa.array(map(translate, coded.dictionary.to_pylist()), pa.string()).take(coded.indices)


def _strptime(text: str, pattern: str) -> datetime.datetime:
    # Python reads numbers without padding by the ordinary codes, and rejects codes such as %-d.
    return datetime.datetime.strptime(text, pattern.replace("%-", "%"))


def _roles(match: re.Match[str], order: str) -> str:
    """Return the order of the three parts that `_DAY` has found, or "" if they are no date.

    A month's name or a leading four-digit year decides by itself. Otherwise `order` does.
    """
    first, separator, second, other_separator, third = match.group(2, 3, 4, 5, 6)
    if not first.isdigit():
        return "mdy" if _month(first) and second.isdigit() else ""
    if not second.isdigit():
        if not _month(second):
            return ""
        return "ymd" if len(first) == 4 else "dmy"
    # Values such as 1.2.10 and 2024.1.3 are versions or codes, rather than dates.
    is_code = separator != "/" and len(third) != 4 and min(map(len, (first, second, third))) < 2
    if (
        separator != other_separator
        or separator == " "
        or (is_code and (separator == "." or len(first) != 4))
    ):
        return ""
    if len(first) == 4:
        return "ymd"
    # People put a two-digit year first only where they shorten an ISO date.
    return "" if order == "ymd" and separator != "-" else order


def _month(name: str) -> int:
    return next((at for at, month in enumerate(MONTHS, 1) if month.startswith(name.lower())), 0)


@functools.lru_cache(PARTS_CACHED_MAX)
def _iso_day(text: str, order: str, pattern: str) -> str:
    if pattern:
        with contextlib.suppress(ValueError):
            return _strptime(text, pattern).date().isoformat()
    if not (match := _DAY.fullmatch(text)) or not (roles := _roles(match, order)):
        raise ValueError(text)
    year, month, day = (match.group(2, 4, 6)[roles.index(role)] for role in "ymd")
    if len(year) not in (2, 4) or len(day) > 2:
        raise ValueError(text)
    century = 0
    if len(year) == 2:
        # As in `strptime`, 00 to 68 mean 20xx, and 69 to 99 mean 19xx.
        century = 2000 if year < "69" else 1900
    number = int(month) if month.isdigit() else _month(month)
    return datetime.date(century + int(year), number, int(day)).isoformat()


@functools.lru_cache(PARTS_CACHED_MAX)
def _iso_start(text: str, order: str, pattern: str) -> str:
    """Translate the text before the first colon, which is followed by the mark from `_iso_rest`."""
    text, mark = text[:-1], text[-1]
    if mark == "-":
        return _iso_day(text, order, pattern)
    if not (match := _UP_TO_HOUR.fullmatch(text)) or (mark != "h" and int(match[2]) > 12):
        raise ValueError(text)
    hour = int(match[2])
    if mark != "h":
        hour %= 12
    if mark == "p":
        hour += 12
    return f"{_iso_day(match[1], order, pattern)} {hour:02}" if match[1] else f"{hour:02}"


@functools.lru_cache(PARTS_CACHED_MAX)
def _iso_rest(text: str) -> str:
    """Translate the text after the first colon, and put a mark before it.

    The mark is "a" or "p" for AM or PM, "h" for a 24-hour clock, and "-" if there is no time.
    """
    if not text:
        return "-"
    if not (match := _AFTER_HOUR.fullmatch(text)):
        raise ValueError(text)
    minute, second, am_pm, zone = match.groups("")
    return f"{am_pm.lower() or 'h'}:{minute}{second.replace(',', '.') or ':00'}{_iso_zone(zone)}"


def _iso_zone(text: str) -> str:
    if not text:
        return ""
    if text in ZONES:
        return f"{ZONES[text]:+03}:00"
    if match := re.fullmatch(r"(?:UTC|GMT)?([-+])(\d\d?):?(\d\d)?", text):
        return f"{match[1]}{int(match[2]):02}:{match[3] or '00'}"
    raise ValueError(text)
