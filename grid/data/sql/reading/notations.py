"""Defines the notations in which a column of text may hold numbers, booleans, dates and times.

A notation is one consistent way to read values, such as "the comma is the decimal separator" or
"the day comes before the month". `1,5` fits one notation, `1,500` fits two that disagree, and `15`
fits all notations of numbers. `columns.py` finds the notations that fit a whole column.

Arrow can parse only the plain notation. Every notation therefore has two methods: `to_plain`
respells its text for Arrow, and `keeps` says whether text that is already plain means the same in
it. For example, the decimal comma keeps integers such as `15`, but not floats such as `1.500`.

Throughout, `texts` is an Arrow array of strings, and `kind` is an Arrow type.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

from grid.data.sql.arrow import pa, pc
from grid.data.sql.reading import times

TRIED_ROWS = 16
"""A type or notation is tried on this many values before the whole column. An attempt that fails on
a whole block is slow.
"""
MISSING = ("", "NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "\\N")
"""The markers that R, Excel, Python and databases write for a missing value."""
GAPS = "\u00a0\u202f\u2009'\u2019"
"""The thousands separators that can't be anything else: typographic spaces and apostrophes."""
_NO_NUMBER = r"(?m)^[-+]?0[0-9xX]|^\+[0-9]{8,}$"
"""Matches values that only look like numbers, such as 007, 0x1F and phone numbers."""
_NO_FLOAT = _NO_NUMBER + r"|^[-+]?[0-9]{19,}$"
_IP_ADDRESS = r"^[12]?\d?\d(\.[12]\d\d){3}$"
_AMOUNT = re.compile(
    r"[-+(\u2212]?[$€£¥]? ?[-\u2212]?(\d[\d,'\s]*(\.\d+)?|\d[\d.]*,\d+|\.\d+)([eE][-+]?\d+)?"
    r"( ?[%$€£¥]| [A-Za-z]{1,3})?[-)]?"
)


@dataclass(frozen=True)
class Plain:
    """The notation of programs: `1234.5`, `true` and ISO 8601."""

    has_floats: bool = True
    """False if the user has chosen another decimal separator than the point."""

    def keeps(self, kind: Any) -> bool:
        """Return whether plain values of the type `kind` mean the same in this notation."""
        return self.has_floats or not (pa.types.is_floating(kind) or pa.types.is_decimal(kind))

    def to_plain(self, texts: Any) -> Any:
        """Raise ValueError. `parsed` calls this only for texts that it can't accept as plain."""
        raise ValueError("the values are not plain")


@dataclass(frozen=True)
class Digits:
    """Numbers with one of the separators in `decimal`, and maybe with those in `thousands`."""

    decimal: str
    thousands: str

    def keeps(self, kind: Any) -> bool:
        is_fraction = pa.types.is_floating(kind) or pa.types.is_decimal(kind)
        return bool(pa.types.is_integer(kind) or (is_fraction and "." in self.decimal))

    def to_plain(self, texts: Any) -> Any:
        def matches(pattern: str) -> Any:
            return pc.match_substring_regex(texts, pattern)

        # A number is bare digits or groups such as 1,234,567, then a fraction and an exponent.
        groups = rf"|[1-9]\d?\d?([{self.thousands}]\d\d\d)+" if self.thousands else ""
        number = rf"(\d*{groups})([{self.decimal}]\d+)?(e[-+]?\d+)?"
        if not pc.all(matches(rf"(?i)^[-+\x{{2212}}]?({number}|nan|inf|infinity)$")).as_py():
            raise ValueError("a value is no number")
        # Refuse values that fit but may mean something else. With a decimal comma, 192.168.100.200
        # would be an integer. `EITHER` would read `1,500` as 1.5, although it may be 1500.
        ambiguous_pattern = {",": _IP_ADDRESS, ".,": r"^\D?[1-9]\d?\d?,\d\d\d$"}.get(self.decimal)
        if ambiguous_pattern and pc.any(matches(ambiguous_pattern)).as_py():
            raise ValueError("a value may mean something else")
        # Drop the thousands separators, and write the decimal comma and the typographic minus
        # (U+2212) plainly. One search of all text saves the replacements that would change nothing.
        all_text = _as_one_string(texts).to_pylist()[0]
        for old, new in (*((gap, "") for gap in self.thousands), (",", "."), ("\u2212", "-")):
            if old in all_text:
                texts = pc.replace_substring(texts, old, new)
        return texts


@dataclass(frozen=True)
class Calendar:
    """Dates and times in the usual spellings, or in a user's `pattern`. See `times.py`."""

    order: str
    """The order of the fields, such as "dmy", or "" to accept only dates that need none."""
    pattern: str = ""

    def keeps(self, kind: Any) -> bool:
        # A pattern that starts with "%Y-%d" looks like ISO 8601, but swaps the day and the month.
        return bool(pa.types.is_temporal(kind)) and not self.pattern.startswith("%Y-%d")

    def to_plain(self, texts: Any) -> Any:
        return times.to_iso(texts, self.order, self.pattern)


Notation = Plain | Digits | Calendar
ByNotation: TypeAlias = dict[Notation, Any]
"""Maps each notation that can parse a column's cells to the parsed values, or to their type."""

PLAIN = Plain()
POINT = Digits(".", f", {GAPS}")
COMMA = Digits(",", f". {GAPS}")
EITHER = Digits(".,", "")
NUMBERS = (Digits(".", GAPS), POINT, COMMA, EITHER)
"""The notations of numbers that are guessed, best first. The last one is for a table whose files
were saved in different countries.
"""
ORDERS = (Calendar("dmy"), Calendar("mdy"), Calendar("ymd"))
DATES = (Calendar(""), *ORDERS)
"""The notations of dates that are guessed. The first reads those whose order is beyond doubt."""


def parsed(texts: Any, notations: Iterable[Notation], kind: Any = None) -> ByNotation:
    """Return the values of `texts` in each of the `notations` that fits all of them.

    The values get the type `kind`, or by default the narrowest type that loses nothing. `texts`
    must have at least one value, and no spaces around its values.
    """
    sample = texts.drop_null()[:TRIED_ROWS]
    by_notation: ByNotation = {}
    plain = _cast(texts, kind)
    for notation in notations:
        # Two shortcuts avoid parsing again. Plain values serve each notation that `keeps` their
        # meaning, and dates that need no order (`DATES[0]`) are the same in every order.
        if plain is not None and notation.keeps(plain.type):
            by_notation[notation] = plain
        elif notation in ORDERS and DATES[0] in by_notation:
            by_notation[notation] = by_notation[DATES[0]]
        else:
            with contextlib.suppress(ValueError):
                # This call only serves to fail early (see `TRIED_ROWS`).
                notation.to_plain(sample)
                values = notation.to_plain(texts)
                if (values := _cast(values, kind or _time_of_day(values))) is not None:
                    by_notation[notation] = values
    return by_notation


def merged(texts: Any, notation: Notation, kind: Any) -> tuple[str, ...]:
    """Return two of `texts` that become the same number, such as 250.1 and 250.10, or else nothing.

    No single value shows that, since `2.50` and `1e-05` are usual in clean files. An integer that a
    float rounds is returned with the integer that it becomes. `texts` must have no nulls.
    """
    if not len(texts := pc.unique(texts)) or kind not in (pa.int64(), pa.float64()):
        return ()
    # If the notation doesn't fit, the texts stand for themselves, and so none merge.
    values = parsed(texts, [notation], kind).get(notation, texts)
    # Fewer distinct values than texts means that two have merged. Spellings of NaN are harmless.
    if len(pc.unique(values)) < len(texts):
        text_by_value: dict[str, str] = {}
        for text, value in zip(texts.to_pylist(), map(repr, values.to_pylist()), strict=True):
            if text_by_value.setdefault(value, text) != text and value != "nan":
                return text_by_value[value], text
    # A float holds every integer of up to 15 digits exactly.
    long_integers = texts.filter(pc.match_substring_regex(texts, r"^[-+]?\d{16,19}$")).to_pylist()
    rounded = (each for each in long_integers if kind == pa.float64() and float(each) != int(each))
    return next(((each, f"{float(each):.0f}") for each in rounded), ())


def resembles_value(text: str) -> bool:
    """Return whether a person would take `text` for a number, an amount, a date or a time."""
    return bool(_AMOUNT.fullmatch(text) or times.resembles(text))


def are_codes(texts: list[str]) -> bool:
    """Return whether `texts` are digits of one length, such as 01234, which sort like numbers."""
    return all(map(str.isdigit, texts)) and len({*map(len, texts)}) <= 1


def _time_of_day(texts: Any) -> Any:
    """Return the type for times of day if `texts` begins with one, and otherwise None."""
    return pa.time64("us") if texts.drop_null()[0].as_py()[2:3] == ":" else None


def _cast(texts: Any, kind: Any) -> Any:
    """Cast plain `texts` to `kind`, or to the first type that fits. Return None if that fails."""
    sample = texts.drop_null()[:TRIED_ROWS]
    if kind is not None and pa.types.is_time(kind):
        # Arrow parses a time of day only as a part of a timestamp.
        texts = pc.binary_join_element_wise("1970-01-01", texts, " ")
        values = _cast(texts, pa.timestamp("us"))
        return None if values is None else values.cast(kind)
    if kind is not None:
        with contextlib.suppress(pa.ArrowInvalid, pa.ArrowNotImplementedError):
            sample.cast(kind)
            return texts.cast(kind)
        # Arrow parses neither `1.0` as an integer, nor a time with a zone as one without. So parse
        # the text as its natural type and convert that, but never between numbers and times, or to
        # booleans.
        values = _cast(texts, None)
        if values is not None and pa.types.is_temporal(values.type) == pa.types.is_temporal(kind):
            with contextlib.suppress(pa.ArrowInvalid, pa.ArrowNotImplementedError):
                return None if pa.types.is_boolean(kind) else values.cast(kind)
        return None
    # No type is given, so try them from the narrowest on.
    moments = [pa.timestamp(unit, zone) for unit in ("us", "ns") for zone in (None, "UTC")]
    # Each type is paired with a pattern. Values that match the pattern must remain text, even if
    # they could be cast to the type.
    for candidate, text_pattern in {
        pa.int64(): _NO_NUMBER,
        pa.float64(): _NO_FLOAT,
        pa.bool_(): "[01]",
        **dict.fromkeys([pa.date32(), *moments], ""),
    }.items():
        with contextlib.suppress(pa.ArrowInvalid):
            sample.cast(candidate)
            if (
                not text_pattern
                or not pc.match_substring_regex(_as_one_string(texts), text_pattern).true_count
            ):
                return texts.cast(candidate)
    return None


def _as_one_string(texts: Any) -> Any:
    """Join the values with newlines, because searching one long string is many times faster."""
    values = texts.drop_null()
    return pc.binary_join(pa.ListArray.from_arrays([0, len(values)], values), "\n")
