"""Translates the functions that write and read dates by a pattern, and `to_char` of numbers.

In DataFusion's own functions, a pattern with `%` keeps the meaning that the Rust library chrono
gives it. A pattern without `%` is PostgreSQL's or Spark's. One that is neither is refused, because
DataFusion would return the pattern itself for every row.

A `@function` gets each `Call` of its names, and returns a replacement or None (`calls.py`).
`call.plain(2, 3)` returns the arguments if there are two or three. `build` parses a SQL template
and puts nodes in place of $1, $2 etc. `moment` converts text to a timestamp and refuses a number.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator

from sqlglot import exp

from grid.data.sql.language.dialect import build
from grid.data.sql.language.engine import any_is_a, cast, is_a
from grid.data.sql.language.functions.calls import Call, function
from grid.data.sql.language.functions.dates import patterns
from grid.data.sql.language.functions.dates.patterns import PatternError, Piece
from grid.data.sql.language.functions.dates.timestamps import date, moment, timestamp
from grid.data.sql.language.rules import Replacement

_SPARK_NAMES = ("date_format", "from_unixtime", "unix_timestamp", "to_unix_timestamp")
_ZONE = re.compile(r"[+-][\d:]+|(?!YY|MM|DD|HH|EEE)[A-Z][\w/+-]+")
"""Matches a time zone, such as "+02:00" or "Europe/Oslo", but no pattern such as "MM/dd"."""


@contextlib.contextmanager
def _reporting_pattern_errors(call: Call, pattern: exp.Expr) -> Iterator[None]:
    """Raise SqlError unless `pattern` is a constant that the block can translate."""
    if not pattern.is_string:
        raise call.error(f"the pattern of {call.name} must be a constant in quotes")
    try:
        yield
    except PatternError as error:
        others = "" if "str" in call.name else ", 'YYYY-MM-DD HH24:MI:SS' or 'yyyy-MM-dd HH:mm:ss'"
        raise call.error(
            f"{call.name} can't use '{error}' in the pattern '{pattern.name}'. "
            f"Write a pattern like '%Y-%m-%d %H:%M:%S'{others}"
        ) from None


def _pieces(call: Call, pattern: str) -> list[Piece]:
    """Return the pieces of `pattern`, in the first dialect that can read it."""
    # The names with "str" are DuckDB's: strftime, strptime and try_strptime.
    if "%" in pattern or "str" in call.name:
        return list(patterns.duckdb(pattern))
    likely_dialect = patterns.postgres
    fallback_dialect = patterns.spark
    # PostgreSQL's patterns are written in one case, and Spark's use both.
    if call.name in _SPARK_NAMES or pattern not in (pattern.lower(), pattern.upper()):
        likely_dialect, fallback_dialect = fallback_dialect, likely_dialect
    try:
        return list(likely_dialect(pattern))
    except PatternError as error:
        try:
            return list(fallback_dialect(pattern))
        except PatternError as other:
            # Neither dialect fits. Report the likely one's error, unless YY suggests PostgreSQL.
            raise (
                other if "YY" in pattern and fallback_dialect is patterns.postgres else error
            ) from None


def _format_time(call: Call, value: exp.Expr, pattern: exp.Expr) -> exp.Expr:
    with _reporting_pattern_errors(call, pattern):
        return patterns.write(moment(call, value), _pieces(call, pattern.name))


@function("strftime")
def _strftime(call: Call) -> exp.Expr:
    value, pattern = call.plain(2)
    # DuckDB accepts the two arguments in either order.
    if value.is_string and ("%" in value.name or not pattern.is_string):
        value, pattern = pattern, value
    return _format_time(call, value, pattern)


@function("to_char", "date_format")
def _to_char(call: Call) -> Replacement:
    value, pattern = call.plain(2)
    if is_a(value, "number") and call.name == "to_char":
        return _number(call, value, pattern)
    if is_a(value, "duration", "interval"):
        if pattern.name.lower() in ("pretty", "iso8601"):
            return None
        raise call.error(f"{call.name} can't format an interval. Use extract(hour FROM …)")
    if not pattern.is_string:
        # SQL has no function that raises an error, but a failed cast shows its text.
        problem = "$2 || ' has no % directive, which a pattern needs unless it is a constant'"
        failure = f"CAST(CAST(CASE WHEN strpos($2, '%') = 0 THEN {problem} END AS INT) AS VARCHAR)"
        template = f"to_char($1, coalesce({failure}, $2))"
        return build(template, moment(call, value), cast(pattern, "VARCHAR"))
    if "%" in pattern.name:
        return patterns.to_char(moment(call, value), pattern.name)
    return _format_time(call, value, pattern)


def _number(call: Call, value: exp.Expr, pattern: exp.Expr) -> exp.Expr:
    """Write a number as PostgreSQL does. Digits that don't fit the pattern all become `#`.

    In the pattern, 9 is an optional digit and 0 a required one. G and D stand for the comma and the
    point, and FM turns padding off. For example, 'FM9,999.00' writes -1234.5 as '-1,234.50'.
    """
    text = pattern.name.upper().replace("G", ",").replace("D", ".") if pattern.is_string else ""
    match = re.fullmatch(r"(FM)?([90]+|[90]{1,3}(?:,[90]{3})+)(?:\.([90]+))?", text)
    if not match:
        raise call.error(
            "to_char of a number takes a pattern like '999.99', '000' or 'FM9,999.00'. "
            "If the number is a date, convert it with to_date or to_timestamp first"
        )
    no_padding = match[1]
    integer_part = match[2]
    places = match[3] or ""
    digits = integer_part.replace(",", "")
    # All digits from the first 0 on are required. Without a 0, one half is written as '.5'.
    min_digits = max(len(digits.lstrip("9")), 0 if places else 1)
    rounded = f"CAST(round($1, {len(places)}) AS DECIMAL(38, {len(places)}))"
    exact = f"CAST(abs({rounded}) AS VARCHAR)"
    # `sql` grows step by step. It starts as the digits before the point, without leading zeros.
    sql = f"ltrim(split_part({exact}, '.', 1), '0')"
    fits = f"length({sql}) <= {len(digits)}"
    sql = f"lpad({sql}, greatest(length({sql}), {min_digits}), '0')"
    if "," in integer_part:
        # Groups of three are counted from the right, so insert the commas into the reversed text.
        sql = f"ltrim(reverse(regexp_replace(reverse({sql}), '([0-9]{{3}})', '\\1,', 'g')), ',')"
    if places:
        # With FM, trailing zeros are dropped where the pattern ends in 9s.
        optional = len(places) - len(places.rstrip("9")) if no_padding else 0
        sql += f" || '.' || regexp_replace(split_part({exact}, '.', 2), '0{{0,{optional}}}$', '')"
    overflow = re.sub("[90]", "#", text.removeprefix("FM"))
    sql = f"CASE WHEN {fits} THEN {sql} WHEN $1 IS NOT NULL THEN '{overflow}' END"
    sql = f"CASE WHEN {rounded} < 0 THEN '-' ELSE '' END || {sql}"
    # The padded width has one more character for the sign.
    return build(sql if no_padding else f"lpad({sql}, {len(text) + 1})", value)


def _as_text(value: exp.Expr) -> exp.Expr:
    return cast(cast(value, "BIGINT") if is_a(value, "number") else value, "VARCHAR")


def _parse_time(call: Call, value: exp.Expr, pattern: exp.Expr, is_strict: bool) -> exp.Expr:
    """Return the timestamp in the text `value`. A mismatch is an error if `is_strict`, or null."""
    text = _as_text(value)
    with _reporting_pattern_errors(call, pattern):
        # Both results are SQL expressions. `iso` is the text in ISO 8601 form, or null unless it
        # `matches` the pattern. The last argument lets `to_date` accept a time after the date.
        iso, matches = patterns.read(text, _pieces(call, pattern.name), "to_date" in call.name)
    if not is_strict:
        return build("TRY_CAST($1 AS TIMESTAMP(6))", iso)
    # To raise an error, we cast a message in place of `iso`, and the failed cast shows it. `concat`
    # skips nulls like `coalesce`, but lets DataFusion match the regular expression only once. For a
    # null value it gives '', which `nullif` turns back into null.
    problem = f" does not match the pattern {pattern.name}"
    either = "nullif(concat($1, CASE WHEN NOT $2 THEN $3 || $4 END), '')"
    return build(f"CAST({either} AS TIMESTAMP(6))", iso, matches, text, problem)


@function("strptime", "try_strptime")
def _strptime(call: Call) -> exp.Expr:
    """Read a time by a pattern, or by the first pattern of a list that matches."""
    value, pattern_argument = call.plain(2)
    *earlier_patterns, last_pattern = (
        pattern_argument.expressions if isinstance(pattern_argument, exp.Array) else None
    ) or [pattern_argument]
    # Only the last pattern may fail the query. The others give null, so that the next is tried.
    result = _parse_time(call, value.copy(), last_pattern, call.name == "strptime")
    for pattern in reversed(earlier_patterns):
        result = build(
            "coalesce($1, $2)", _parse_time(call, value.copy(), pattern, is_strict=False), result
        )
    return result


def _suits_chrono(pattern: exp.Expr) -> bool:
    """Return whether DataFusion reads times by `pattern` correctly.

    It fails if the pattern has no day, and drops the hour if the pattern has no minutes.
    """
    if not pattern.is_string:
        return True
    letters = set(re.findall(r"%[-_0]?(.)", pattern.name))
    lacks_day = bool(letters) and letters <= set("YymbB")
    lacks_minutes = bool(letters & set("HI")) and "M" not in letters
    return bool(letters) and not lacks_day and not lacks_minutes


@function("to_timestamp", "try_to_timestamp")
def _to_timestamp(call: Call) -> Replacement:
    """Translate the call, and note for AT TIME ZONE what its result was made from."""
    arguments = call.arguments
    flags = {
        "is_instant": len(arguments) == 1 and is_a(arguments[0], "number"),
        "is_parsed": any_is_a(arguments, "text"),
    }
    result = _to_time(call)
    (result or call.node).meta.update(flags)
    return result


@function("to_date", "try_to_date")
def _to_time(call: Call) -> Replacement:
    """Convert a value to a date or a timestamp, by a pattern if one is given.

    Return None if DataFusion's function of that name will do. It has no `try_` forms.
    """
    returns_date = call.name.endswith("date")
    is_strict = not call.name.startswith("try")
    if not call.arguments:
        return None
    value, *rest = call.arguments
    # `rest` has the patterns. A value that is a time already needs none.
    if not rest or is_a(value, "date", "timestamp"):
        if not is_strict:
            return build(f"TRY_CAST($1 AS {'DATE' if returns_date else 'TIMESTAMP(6)'})", value)
        if returns_date:
            return date(value) if is_a(value, "integer") else None
        return timestamp(value) if is_a(value, "date") else None
    # We parse the value ourselves for a `try_` form, for a number with a pattern such as '%Y%m%d',
    # and for a single pattern that chrono would misread. DataFusion gets all other calls.
    is_number = is_a(value, "number")
    is_digits_pattern = is_number and re.fullmatch("(%[YymdHMS])+", rest[0].name)
    if is_strict and not is_digits_pattern and (rest[1:] or _suits_chrono(rest[0])):
        # Given a number, DataFusion would ignore the pattern, and count days or seconds since 1970.
        if is_number:
            value.replace(_as_text(value.copy()))
        return None
    result = _parse_time(call, value, call.plain(2)[1], is_strict)
    return cast(result, "DATE") if returns_date else result


@function("unix_timestamp", "to_unix_timestamp")
def _unix_timestamp(call: Call) -> exp.Expr:
    value, *rest = call.plain(0, 1, 2) or [build("now()")]
    if rest and not is_a(value, "date", "timestamp"):
        value = _parse_time(call, value, rest[0], is_strict=True)
    return build("to_unixtime($1)", moment(call, value))


@function("from_unixtime")
def _from_unixtime(call: Call) -> Replacement:
    """Translate Spark's form, whose second argument is a pattern. DataFusion's is a time zone."""
    seconds, *rest = call.plain(1, 2)
    time = build("from_unixtime(CAST($1 AS BIGINT))", seconds.copy())
    if not rest:
        return time
    return None if _ZONE.fullmatch(rest[0].name) else _format_time(call, time, rest[0])
