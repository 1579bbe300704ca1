"""Multiplies and compares spans of time.

Arrow has two types for them. An interval has months, days and nanoseconds, and comes from INTERVAL.
A duration is a single count, and comes from subtracting timestamps. DataFusion can multiply
neither. It also compares intervals field by field, so that 36 hours are less than one day.

We therefore multiply an interval's fields one by one and parse the product from text, and compare
spans by their length in seconds. A `@rule` is called for each node of its kinds in the query's
sqlglot tree, and returns a replacement or None (`rules.py`). `build` parses a SQL template and puts
nodes in place of $1, $2 etc. `is_a` tests an expression's type.
"""

from __future__ import annotations

import re

from sqlglot import exp

from grid.data.sql.language.conversions import with_unit
from grid.data.sql.language.dialect import build
from grid.data.sql.language.engine import all_are, any_is_a, cast, is_a, type_of
from grid.data.sql.language.functions.dates.timestamps import timestamp
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.scopes import Field
from grid.data.sql.language.tree import ALL_COMPARISONS, is_volatile

MICROSECONDS = {
    "microsecond": 1,
    "millisecond": 1000,
    "second": 1_000_000,
    "minute": 60_000_000,
    "hour": 3_600_000_000,
    "day": 86_400_000_000,
    "week": 604_800_000_000,
}
"""The length of each unit that has a fixed length."""
MONTHS = {"month": 1, "quarter": 3, "year": 12, "decade": 120, "century": 1200, "millennium": 12000}
"""The length of each other unit."""
_WHOLE_DAY_UNITS = frozenset({"day", "week", *MONTHS})
_SPELLINGS = {
    "microsecond": "us usec",
    "millisecond": "ms msec",
    "second": "s sec ss",
    "minute": "m min mi",
    "hour": "h hr hh",
    "day": "d dd dayofmonth",
    "week": "w weekofyear",
    "month": "mon mm",
    "quarter": "qtr",
    "year": "y yr yy yyyy",
    "century": "centuries",
    "millennium": "millennia",
    "dow": "dayofweek weekday",
    "doy": "dayofyear",
}
_UNITS = {word: unit for unit, words in _SPELLINGS.items() for word in (unit, *words.split())}


def unit_named(word: str) -> str:
    """Return the standard name of a unit or a field of a date, such as "minute" for "MINS"."""
    word = word.lower()
    return _UNITS.get(word) or _UNITS.get(word.removesuffix("s"), word.removesuffix("s"))


def written(node: exp.Expr) -> tuple[int, str] | None:
    """Return the amount and the unit of a constant such as `INTERVAL '15 minutes'`, or None."""
    node = node.unnest()
    literal = node.this if isinstance(node, exp.Interval | exp.Cast) else node
    if not isinstance(literal, exp.Literal):
        return None
    match = re.fullmatch(r"(-?\d+) *([a-zA-Z]+)", f"{literal.name} {node.text('unit')}".strip())
    if not match or (unit := unit_named(match[2])) not in MICROSECONDS | MONTHS:
        return None
    return int(match[1]), unit


def interval(count: exp.Expr, unit: str, size: int = 1) -> exp.Expr:
    """Return an expression for an interval of `count` times `size` units.

    It builds text such as '30 minute' and casts that. `count` is SQL, and may have a fraction.
    """
    if unit in MONTHS:
        unit, size = "month", size * MONTHS[unit]
    amount = "CAST($1 AS BIGINT) * $2"
    if not is_a(count, "integer"):
        amount = "CAST(CAST($1 AS DOUBLE) * $2 AS DECIMAL(30, 12))"
    span = build(f"CAST(CAST({amount} AS VARCHAR) || ' {unit}' AS INTERVAL)", count, size)
    is_whole_count = is_a(count, "integer") or (
        count.is_string and count.name.lstrip("-").isdigit()
    )
    span.meta["is_whole_days"] = unit in _WHOLE_DAY_UNITS and is_whole_count
    return span


def is_whole_days(span: exp.Expr | Field) -> bool:
    """Return True if an interval certainly has no time part, so that adding it to a date is exact.

    The value is traced to its sources. A column leads to its `Field`, and that to the expression
    (`item`) or the columns (`inputs`) that supply it. An interval that we built has the answer in
    its `meta`, and a literal is judged by its units. Any other expression needs all its spans to
    qualify.
    """
    if isinstance(span, Field):
        parts: list[exp.Expr | Field] = [span.item] if span.item else [*span.inputs]
    elif "is_whole_days" in span.meta:
        return bool(span.meta["is_whole_days"])
    elif isinstance(span, exp.Column | exp.Subquery):
        parts = [*filter(None, [span.meta.get("field")])]
    elif isinstance(span, exp.Interval | exp.Cast):
        texts = (each.name for each in span.find_all(exp.Literal, exp.Var))
        # "." and ":" count as words that are no unit, which rules out '1.5 days' and '01:30'.
        words = re.findall(r"[a-zA-Z]+|[.:]", " ".join(texts))
        is_whole_count = all_are(span.find_all(exp.Column), "integer")
        return (
            bool(words) and is_whole_count and _WHOLE_DAY_UNITS.issuperset(map(unit_named, words))
        )
    else:
        # Of each WHEN in a CASE, only the result matters, which sqlglot stores as "true".
        values = (each.args.get("true", each) for each in span.iter_expressions())
        parts = [each for each in values if is_a(each, "interval", "duration")]
    return bool(parts) and all(map(is_whole_days, parts))


def seconds(span: exp.Expr) -> exp.Expr:
    """Return the length of an interval or a duration in seconds. A month counts as 30 days."""
    if not is_a(span, "duration"):
        return build("date_part('epoch', $1)", span)
    # For a duration, `date_part` drops the fraction, and returns null beyond 68 years.
    ticks_per_second = 1000 ** ("s", "ms", "us", "ns").index(type_of(span).unit)
    return build("CAST(arrow_cast($1, 'Int64') AS DOUBLE) / $2", span, ticks_per_second)


@rule(exp.Interval)
def _interval(node: exp.Expr, context: Context) -> Replacement:
    """Translate `INTERVAL (n) DAY`, and the one unit that DataFusion lacks."""
    unit = unit_named(node.text("unit"))
    if unit == "quarter" or (unit in MICROSECONDS | MONTHS and not node.this.is_string):
        return interval(node.this, unit)
    return None


@rule(exp.Mul, exp.Div)
def _scaled(node: exp.Expr, context: Context) -> Replacement:
    """Multiply or divide an interval or a duration by a number."""
    span = node.this
    factor = node.expression
    is_product = isinstance(node, exp.Mul)
    if is_product and is_a(factor, "interval", "duration"):
        span, factor = factor, span
    if not is_a(span, "interval", "duration") or not is_a(factor, "number", "null"):
        return None
    by_factor = f"{'*' if is_product else '/'} CAST($2 AS DOUBLE)"
    if is_a(span, "duration"):
        count = f"CAST(round(arrow_cast($1, 'Int64') {by_factor}) AS BIGINT)"
        return build(f"arrow_cast({count}, $3)", span, factor, f"Duration({type_of(span).unit})")
    constant = written(span)
    # This form is faster than the general one, and evaluates a random factor only once.
    if constant and is_product and (is_a(factor, "integer") or is_volatile(factor)):
        # `constant` is (amount, unit).
        return interval(factor, constant[1], constant[0])
    # The fraction of a month is carried into days, and that of a day into microseconds. Half of
    # '1 month 1 day' is thus 0 months, 15 days and 12 hours. The casts to BIGINT drop the fractions
    # that were carried. $1 is the span and $2 the factor.
    months = f"(date_part('year', $1) * 12 + date_part('month', $1)) {by_factor}"
    days = f"date_part('day', $1) {by_factor} + round({months} % 1 * 30, 9)"
    clock = "date_part('hour', $1) * 3600e6 + date_part('minute', $1) * 60e6"
    microseconds = (
        f"round(({clock} + date_part('microsecond', $1)) {by_factor} + ({days}) % 1 * 86400e6)"
    )
    is_whole = is_product and is_a(factor, "integer") and is_whole_days(span)
    scaled = build(
        f"CAST(CAST({months} AS BIGINT) || ' months ' || CAST({days} AS BIGINT) || ' days ' "
        f"|| CAST({microseconds} AS BIGINT) || ' microseconds' AS INTERVAL)",
        span,
        factor,
    )
    scaled.meta["is_whole_days"] = is_whole
    return scaled


@rule(exp.Add, exp.Sub)
def _date_and_span(node: exp.Expr, context: Context) -> None:
    """Turn a date into a timestamp if the span may have hours, which DataFusion would drop."""
    for one, other in ((node.this, node.expression), (node.expression, node.this)):
        if is_a(one, "date") and is_a(other, "interval", "duration") and not is_whole_days(other):
            one.replace(timestamp(one))


@rule(*ALL_COMPARISONS)
def _comparison(node: exp.Expr, context: Context) -> None:
    """Compare spans by their length in seconds."""
    sides = list(node.iter_expressions())
    # An IN list may be very long, so only the first sides are tested before giving up.
    if not any_is_a(sides[:3], "interval", "duration"):
        return
    # "query" is the subquery of `x IN (SELECT ...)`. Such a comparison is left as it is.
    if node.args.get("query") or not all_are(sides, "interval", "duration", "text", "null"):
        return
    for side in sides:
        span = cast(with_unit(side), "INTERVAL") if is_a(side, "text", "null") else side.copy()
        # Rounding gives equal spans the same float, whatever their types.
        side.replace(build("round($1, 9)", seconds(span)))
