"""Translates the patterns by which DuckDB, PostgreSQL and Spark write and read dates.

DataFusion knows only the `%` directives of the Rust library chrono, and copies all other text to
its output. We split a pattern of any dialect into pieces, each of which is such a directive or
literal text. For example, 'FMDD.MM' and 'd.MM' both become `%-d`, `.` and `%m`.

Where chrono has no equivalent, a piece also has SQL that adjusts the output. PostgreSQL's 'MON' is
`%b` within `upper(…)`. `duckdb`, `postgres` and `spark` make the pieces, and `write` and `read`
turn them into SQL. `build` parses a SQL template and puts its arguments in place of $1, $2 etc.

Reading doesn't use chrono, which can't return null for a mismatch, needs all fields and ends in the
year 2262. A regular expression finds the fields instead, and they are joined into ISO 8601 text.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from sqlglot import exp

from grid.data.sql.language.dialect import build
from grid.data.sql.language.engine import UTC_NAMES, zone_of


class PatternError(ValueError):
    """A part of a pattern can't be translated. The message is that part."""


class Piece(NamedTuple):
    """A directive, or text in which `%` is doubled."""

    chrono: str
    wrapper: str = "$1"
    """The SQL that adjusts chrono's output, which is $1. An example is `upper($1)`."""


def _table(pairs: str) -> dict[str, str]:
    """Turn "a=1 b=2" into a dict. The tables below map a dialect's keys to chrono's directives."""
    return dict(pair.split("=") for pair in pairs.split())


_DUCKDB = _table("%f=%6f %g=%3f %n=%9f %h=%b")
_SHORTHANDS = {
    "%x": "%Y-%m-%d",
    "%F": "%Y-%m-%d",
    "%X": "%H:%M:%S",
    "%T": "%H:%M:%S",
    "%c": "%Y-%m-%d %H:%M:%S",
}
_POSTGRES = _table(
    "YYYY=%Y YY=%y IYYY=%G Q=%q MM=%m MON=%b MONTH=%B IW=%V WW=%j DDD=%j DD=%d D=%w ID=%u DY=%a "
    "DAY=%A HH24=%H HH12=%I HH=%I MI=%M SS=%S MS=%3f US=%6f FF3=%3f FF6=%6f AM=%p PM=%p OF=%z TZ=%Z"
)
_SPARK = _table(
    "yyyy=%Y yy=%y y=%Y Q=%q MMMM=%B MMM=%b MM=%m M=%-m DDD=%j D=%-j dd=%d d=%-d EEEE=%A EEE=%a "
    "EE=%a E=%a HH=%H H=%-H hh=%I h=%-I mm=%M m=%-M ss=%S s=%-S SSS=%3f SSSSSS=%6f a=%p Z=%z "
    "XXX=%:z z=%Z"
)
_SHORT_OFFSET = Piece("%:z", "regexp_replace($1, ':00$', '')")
_COMPUTED = {
    "D": "CAST(CAST($1 AS INT) + 1 AS VARCHAR)",
    "WW": "lpad(CAST((CAST($1 AS INT) + 6) / 7 AS VARCHAR), 2, '0')",
}
"""The wrappers that compute PostgreSQL's weekday from 1, and its week from the day of the year."""


def duckdb(pattern: str) -> Iterator[Piece]:
    """Yield the pieces of a pattern for `strftime`, such as '%Y-%m'. Raises PatternError."""
    pattern = re.sub("%.", lambda found: _SHORTHANDS.get(found[0], found[0]), pattern)
    for word in re.findall(r"%-?.?|[^%]+", pattern):
        if not re.fullmatch(r"[^%]+|%-?[dmyHIMSj]|%[aAwubBhYGpfgnzZUWVe%]", word):
            raise PatternError(word)
        yield _SHORT_OFFSET if word == "%z" else Piece(_DUCKDB.get(word, word))


def postgres(pattern: str) -> Iterator[Piece]:
    """Yield the pieces of a pattern such as 'YYYY-MM-DD HH24:MI'. Raises PatternError."""
    # These look like minutes, as in HH:MM, or like Spark's MMM for a month's name. PostgreSQL would
    # write the month's number, which nobody means.
    if mistake := re.search(r"(?i)(?<=:)mm|mm(?=:ss)|mmm+", pattern):
        raise PatternError(mistake[0])
    # Longer keys come first, so that DDD is not read as DD and D. Each match is text in quotes, a
    # key (whose prefix FM turns padding off), or other text.
    keys = "|".join(sorted(_POSTGRES, key=len, reverse=True))
    for quoted, no_padding, word, other in re.findall(
        rf'(?is)"([^"]*)"|(FM)?({keys})|([a-z]+|.)', pattern
    ):
        if not word:
            yield _literal(quoted, other)
            continue
        directive = _POSTGRES[word.upper()]
        wrapper = _COMPUTED.get(word.upper(), "$1")
        # A name takes the case of its key: MON gives JAN, Mon gives Jan, and mon gives jan.
        if directive in ("%b", "%B", "%a", "%A", "%p") and not word.istitle():
            wrapper = "lower($1)" if word.islower() else "upper($1)"
        # PostgreSQL pads full names to the length of the longest, September and Wednesday.
        if directive in ("%B", "%A") and not no_padding:
            wrapper = f"rpad({wrapper}, 9)"
        # For a number, chrono drops the leading zeros itself, as in `%-d`.
        if no_padding and directive[1] in "YymVjdHIMS" and wrapper == "$1":
            directive = f"%-{directive[1]}"
        yield _SHORT_OFFSET if directive == "%z" else Piece(directive, wrapper)


def spark(pattern: str) -> Iterator[Piece]:
    """Yield the pieces of a pattern such as 'yyyy-MM-dd HH:mm'. Raises PatternError."""
    # In a pattern such as yyyy-mm-dd, Spark would write the minutes, although the month is meant.
    if re.search(r"[yd]\W?mm\W?[yd]|^y+\W?mm$", pattern):
        raise PatternError("mm")
    # Each match is text in quotes, a run of one letter such as yyyy, or another character.
    for quoted, word, _ in re.findall(r"(?s)'([^']*)'|(([a-zA-Z])\3*|.)", pattern):
        if word == "XXX":
            yield Piece("%:z", "replace($1, '+00:00', 'Z')")
        else:
            yield Piece(_SPARK[word]) if word in _SPARK else _literal(quoted, word)


def _literal(quoted: str, bare: str) -> Piece:
    """Return literal text. Letters outside quotes are an unknown directive: PatternError."""
    if bare.isascii() and bare.isalpha():
        raise PatternError(bare)
    return Piece((quoted or bare).replace("%", "%%"))


def write(value: exp.Expr, pieces: Sequence[Piece]) -> exp.Expr:
    """Return an expression that writes the date, time or timestamp `value` as text."""
    # Each run becomes one call of `to_char`. Neighbouring pieces without a wrapper share a run.
    runs: list[Piece] = []
    for wrapper, group in itertools.groupby(pieces or [Piece("")], lambda each: each.wrapper):
        group_pieces = list(group)
        runs += (
            [Piece("".join(each.chrono for each in group_pieces))]
            if wrapper == "$1"
            else group_pieces
        )
    text, *rest = (build(run.wrapper, to_char(value.copy(), run.chrono)) for run in runs)
    for each in rest:
        text = exp.DPipe(this=text, expression=each)
    return text


def to_char(value: exp.Expr, chrono: str) -> exp.Expr:
    """Return a call of DataFusion's `to_char`. A time without a zone is said to be in UTC."""
    if zone_of(value) in UTC_NAMES:
        utc = {"%z": "+0000", "%:z": "+00:00", "%Z": zone_of(value) or "UTC"}
        chrono = re.sub("%:?.", lambda found: utc.get(found[0], found[0]), chrono)
    if zone_of(value) and not re.search(r"%[:#]*[zZs+]", chrono):
        # DataFusion converts a timestamp with a zone to nanoseconds.
        value = build("to_local_time($1)", value)
    return build("to_char($1, $2)", value, chrono)


_MONTH_NAMES = "jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec"
_TWO_DIGITS = "([0-9]{1,2})", "lpad({}, 2, '0')"
# Each name takes four characters of `_MONTH_NAMES`, so its position there gives its number.
_MONTH_NAME = (
    f"({_MONTH_NAMES})[a-z]*",
    f"lpad(CAST(strpos('{_MONTH_NAMES}', lower({{}})) / 4 + 1 AS VARCHAR), 2, '0')",
)
_READERS: Mapping[str, tuple[str, str, str]] = {
    "Y": ("year", "([0-9]{4})", "{}"),
    # 69 to 99 mean 1969 to 1999, and 00 to 68 mean 2000 to 2068.
    "y": ("year", "([0-9]{2})", "CAST((CAST({} AS INT) + 31) % 100 + 1969 AS VARCHAR)"),
    "m": ("month", *_TWO_DIGITS),
    "b": ("month", *_MONTH_NAME),
    "B": ("month", *_MONTH_NAME),
    "d": ("day", *_TWO_DIGITS),
    "e": ("day", *_TWO_DIGITS),
    "a": ("weekday", "([a-z]+)", "{}"),
    "A": ("weekday", "([a-z]+)", "{}"),
    "H": ("hour", *_TWO_DIGITS),
    "I": ("hour", *_TWO_DIGITS),
    "p": ("noon", "(am|pm)", "CAST(lower({}) = 'pm' AS INT) * 12"),
    "M": ("minute", *_TWO_DIGITS),
    "S": ("second", *_TWO_DIGITS),
    "f": ("fraction", "([0-9]{1,9})", "{}"),
    "z": ("offset", "(z|[+-][0-9]{2}(?::?[0-9]{2})?)", "{}"),
    "Z": ("offset", "(utc|gmt)", "'Z'"),
}
"""Maps the last letter of each directive to three things: the field that the directive reads, a
regular expression with one group, and the SQL that turns this group into the field's text.
"""
_ISO = (
    "{year} || '-' || {month} || '-' || {day} || ' ' || {hour} || ':' || {minute} || ':' || "
    "{second} || '.' || {fraction} || {offset}"
)
_DEFAULTS = _table(
    "year='1900' month='01' day='01' hour='00' minute='00' second='00' fraction='0' offset=''"
)


def read(text: exp.Expr, pieces: Sequence[Piece], is_day: bool = False) -> tuple[exp.Expr, ...]:
    """Return two expressions: `text` in ISO 8601 form, and whether it matches `pieces`.

    The first is null if it doesn't match. For '%d.%m.%Y', the regular expression has three groups,
    for the day, the month and the year. `_DEFAULTS` supplies the other fields, so '5.1.2024'
    becomes '2024-01-05 00:00:00.0'.

    With `is_day`, a time may follow what the pattern matches. Raises PatternError if a directive
    can't be read or repeats a field.
    """
    # This has the last letter of each directive, and "" for literal text.
    letters = [each.chrono[-1] if re.match("%[^%]", each.chrono) else "" for each in pieces]
    match_sql = "regexp_match($1, $2)"
    regex = ""
    # This maps a field such as "year" to the SQL for its text, in the order of the regex's groups.
    fields = dict[str, str]()
    for index, (piece, letter) in enumerate(zip(pieces, letters, strict=True)):
        if not letter:
            words = re.split(r"\s+", piece.chrono.replace("%%", "%"))
            regex += r"\s*".join(map(re.escape, words))
            continue
        if letter not in _READERS or _READERS[letter][0] in fields:
            raise PatternError(piece.chrono)
        name, group, sql = _READERS[letter]
        # Directly beside another number, as in '%m%d', both digits are required. A missing zero
        # would shift digits into the wrong field.
        if {*letters[max(index - 1, 0) : index], *letters[index + 1 : index + 2]} & set("YymdHIMS"):
            group = group.replace("{1,2}", "{2}")
        regex += group
        fields[name] = sql.format(f"array_element({match_sql}, {len(fields) + 1})")
    # On a 12-hour clock (%I), add the field "noon", which is 12 for PM and 0 for AM.
    if "noon" in fields and "I" in letters:
        hour = f"CAST({fields['hour']} AS INT) % 12 + {fields['noon']}"
        fields["hour"] = f"lpad(CAST({hour} AS VARCHAR), 2, '0')"
    # The pattern must read at least one part of a date or a time.
    if not fields.keys() & _DEFAULTS.keys() - {"offset"}:
        raise PatternError("".join(each.chrono for each in pieces))
    if is_day:
        fields.pop("offset", None)
        regex += "(?:[ T].*)?"
    regex = rf"(?i)^\s*{regex}\s*$"
    iso = _ISO.format_map(_DEFAULTS | fields)
    return build(iso, text.copy(), regex), build(f"{match_sql} IS NOT NULL", text.copy(), regex)
