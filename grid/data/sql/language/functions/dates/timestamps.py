"""Chooses the unit and the time zone of timestamps, in casts and wherever two times meet.

This is a part of translating a user's query for DataFusion, whose own choices cause two problems.

The unit. DataFusion counts nanoseconds since 1970 in 64 bits, which reach only from 1677 to 2262.
It uses that unit for `now()` and the type TIMESTAMP, and converts a date or a string to it before
comparing that with a timestamp. Tables often hold 9999-12-31 for "no end", so we use microseconds
instead. Nanoseconds are kept where a table has them, and in a constant with such digits.

The zone. A date, a string or a timestamp without a zone should mean local time if it meets a
timestamp that has one. DataFusion doesn't do that reliably, so we add explicit casts.

`align` solves both, and most rules only find the operands to pass to it. If `t` has microseconds
and Oslo's zone, `t < '9999-12-31'` becomes

    t < arrow_cast('9999-12-31', 'Timestamp(us, "Europe/Oslo")')

A cast to a number would reveal that we have changed the unit. A node whose value DataFusion alone
would count in nanoseconds therefore gets the flag `meta["was_nanoseconds"]`. `_cast` converts such
a value back, so that `(b - a)::BIGINT / 1e9` still gives seconds.

A `@function` gets each `Call` of its names (`calls.py`), and a `@rule` each node of its kinds in
the query's sqlglot tree (`rules.py`). Both return a replacement or None. `build` parses a SQL
template and puts nodes in place of $1, $2 etc. `is_a` tests an expression's type. `zone_of` gives
its zone or "", and `UTC_NAMES` has "" and the names of UTC.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from sqlglot import exp

from grid.data.sql.language.coercions import with_seconds
from grid.data.sql.language.dialect import build
from grid.data.sql.language.engine import (
    UTC_NAMES,
    all_are,
    any_is_a,
    cast_in_place,
    hidden,
    is_a,
    type_of,
    zone_of,
)
from grid.data.sql.language.functions.calls import Call, function
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.scopes import Field, item_behind
from grid.data.sql.language.tree import (
    ALL_COMPARISONS,
    branches,
    compared_by,
    is_constant,
    selects,
)

NANOSECOND_YEARS = range(1678, 2262)
"""The years that a timestamp in nanoseconds can hold completely."""
_COMMON_TYPE_FUNCTIONS = frozenset({"coalesce", "ifnull", "nvl", "nullif", "greatest", "least"})
"""The functions that convert all their arguments to one type."""
_CLAUSES = "from_", "joins", "where", "group", "having", "order", "partition_by"
"""The parts of a query or a window that give it no values."""
_TIME_OF_DAY = (
    "[ T]+(?:(?:[01]?[0-9]|2[0-3]):[0-5]?[0-9](?::[0-5]?[0-9](?:[.][0-9]+)?)?|24:00(?::00)?)"
    " ?(?:Z|UTC|[AP]M)?$"
)
"""A valid time after a date, unless it has an offset, which could change the day."""
_TYPE_WITHOUT_PRECISION = re.compile(
    r"datetime|timestamp(tz|_ntz|\s+with(out)?\s+time\s+zone)?", re.IGNORECASE
)


def unit_of(node: exp.Expr) -> str:
    """Return the unit of a timestamp, such as "us", or "" if `node` has another type."""
    return str(getattr(type_of(node), "unit", "")) if is_a(node, "timestamp") else ""


def timestamp(node: exp.Expr, unit: str = "us", zone: str = "") -> exp.Expr:
    """Return a copy of `node` that is cast to a timestamp.

    A value without a zone is taken as the local time in `zone`. A value that loses its zone becomes
    the time in UTC.
    """
    kind = f'Timestamp({unit}, "{zone}")' if zone else f"Timestamp({unit})"
    # `with_seconds` completes a literal such as '2024-01-05 09:30', or returns None.
    result = build("arrow_cast($1, $2)", with_seconds(node) or node.copy(), kind)
    if zone not in UTC_NAMES and not is_constant(node) and not zone_of(node):
        # DataFusion would drop the cast from a comparison, and with it the zone's offset
        # (apache/datafusion#25095). `hidden` keeps the optimizer from seeing the cast.
        return hidden(result)
    return result


def moment(call: Call, node: exp.Expr) -> exp.Expr:
    """Return a copy of an argument that must be a time, with text converted to a timestamp.

    Raises SqlError for a number, which could be a count of days or seconds, or digits of a date.
    """
    if is_a(node, "number"):
        raise call.error(
            f"{call.name} takes a date or a timestamp, not a number. "
            "Convert it with to_date(n, '%Y%m%d') or to_timestamp(seconds)"
        )
    return timestamp(node) if is_a(node, "text", "null") else node.copy()


def date(node: exp.Expr, keyword: str = "CAST") -> exp.Expr:
    """Return `node` cast to a date. A number such as 20240131 is read as year, month and day."""
    if not is_a(node, "integer"):
        return build(f"{keyword}($1 AS DATE)", node)
    # Other numbers count days since 1970. With eight digits, that would be after the year 29,000.
    return build(
        f"CASE WHEN $1 BETWEEN 10000000 AND 99999999 THEN {keyword}(CAST($1 AS VARCHAR) AS DATE) "
        f"ELSE {keyword}($1 AS DATE) END",
        node,
    )


def is_far_date(node: exp.Expr) -> bool:
    """Return whether `node` is a constant with a date that nanoseconds can't hold."""
    years = (re.match(r"(\d{4})-\d", each.name) for each in node.find_all(exp.Literal))
    return is_constant(node) and any(
        year and int(year[1]) not in NANOSECOND_YEARS for year in years
    )


def _may_have_nanoseconds(node: exp.Expr) -> bool:
    """Return whether the value of `node` may have digits beyond the microseconds."""
    if is_constant(node):
        return any(re.search(r":\d\d\.\d{7}", each.name) for each in node.find_all(exp.Literal))
    # Name resolution has given each column a `meta["field"]`, which says where it comes from.
    return unit_of(node) == "ns" and any(
        _is_stored(each.meta.get("field")) for each in node.find_all(exp.Column)
    )


def _is_stored(field: Field | None) -> bool:
    """Return whether `field` may come from a table, unlike `t` in `(SELECT now() AS t)`."""
    # `item` is the SELECT expression that computes a field, and `inputs` are the fields that it
    # passes on, as in a UNION. A field with neither is a table's own column. None stands for an
    # unknown origin, which may be a table too.
    if field and field.item:
        return not is_constant(field.item) or _may_have_nanoseconds(field.item)
    return not field or not field.inputs or any(map(_is_stored, field.inputs))


def _is_unlabelled_utc(node: exp.Expr) -> bool:
    """Return whether `node` is an instant that DataFusion gives no zone, such as `now()`."""
    return _comes_from(node, "is_instant")


def has_chosen_zone(node: exp.Expr) -> bool:
    """Return whether `node` has its zone from AT TIME ZONE, which asks for the local time there."""
    return bool(zone_of(node)) and _comes_from(node, "has_chosen_zone")


def _comes_from(node: exp.Expr, flag: str) -> bool:
    """Return whether the timestamp `node` is computed from one that has `flag` in its `meta`.

    "is_instant" marks an absolute time, and "is_parsed" a result of `to_timestamp` for text. A cast
    to TIMESTAMP makes either a local time.
    """
    if node.meta.get(flag):
        return True
    if item := item_behind(node):
        return _comes_from(item, flag)
    if isinstance(node, exp.Cast | exp.Predicate | exp.Ordered) or node.arg_key in _CLAUSES:
        return False
    # The type of a fragment, such as a window's call, must not be cached in the tree.
    kind = type_of(node.copy()) if isinstance(node, exp.Anonymous | exp.Sub | exp.Extract) else None
    return (kind is None or str(kind).startswith("timestamp")) and any(
        _comes_from(each, flag) for each in node.iter_expressions()
    )


def align(sides: Sequence[exp.Expr]) -> None:
    """Cast the operands `sides` in place to one unit and one zone, if any of them is a timestamp.

    `sides` are operands that need one type, such as those of a comparison or the branches of a
    CASE. Dates and text are taken as local times in the first zone that any side has. The first of
    these rules that applies chooses the unit:

    1. Microseconds, if a constant is outside the range of nanoseconds, as 9999-12-31 is.
    2. Nanoseconds, if a side may have digits beyond the microseconds.
    3. Nanoseconds, if some side has that unit, and so do all sides that read columns.
    4. Microseconds.
    """
    if not any_is_a(sides, "timestamp"):
        return
    has_far_date = any(map(is_far_date, sides))
    column_units = {unit_of(side) for side in sides if not is_constant(side)}
    prefers_microseconds = bool(column_units - {"ns"}) or "ns" not in map(unit_of, sides)
    unit = (
        "us"
        if has_far_date or (prefers_microseconds and not any(map(_may_have_nanoseconds, sides)))
        else "ns"
    )
    zone = next(filter(None, map(zone_of, sides)), "")
    for side in sides:
        # `unit_of(side)` is empty unless the side is a timestamp.
        if is_a(side, "date"):
            side.replace(_midnight(side, unit, zone))
        elif is_a(side, "text"):
            side.replace(timestamp(side, unit, zone))
        elif zone and unit_of(side) and not zone_of(side) and _is_unlabelled_utc(side):
            # `now()` has no zone, but is in UTC and must not be taken as a local time.
            side.replace(timestamp(timestamp(side, unit, "UTC"), unit, zone))
        elif zone not in UTC_NAMES and unit_of(side) and not zone_of(side):
            # Any other timestamp without a zone is a local time.
            side.replace(timestamp(side, unit, zone))
        elif unit_of(side) == "ns" != unit:
            # The zone is right, but the side has nanoseconds and we have chosen microseconds.
            side.replace(timestamp(side, unit, zone_of(side)))


def _merge(sides: Sequence[exp.Expr], context: Context) -> None:
    """Align the values that make up one column, and refuse to give one another's local time."""
    if len({*filter(None, map(zone_of, sides))}) > 1:
        for side in filter(has_chosen_zone, sides):
            raise context.error(
                "a column has only one time zone. For each row's own local time, write "
                "(t AT TIME ZONE z)::TIMESTAMP",
                side,
            )
    align(sides)


def _midnight(day: exp.Expr, unit: str, zone: str) -> exp.Expr:
    """Return the start of a day in `zone`. DataFusion's own cast would take the one in UTC."""
    local = timestamp(day, unit)
    if zone in UTC_NAMES or not is_constant(day) or is_far_date(day):
        return timestamp(local, unit, zone) if zone else local
    # In some zones, a change of the clocks skips midnight. Only `date_trunc` copes with that.
    noon = timestamp(build("$1 + INTERVAL '12 hours'", local), unit, zone)
    return build("date_trunc('day', $1)", noon)


def in_one_zone(*times: exp.Expr) -> list[exp.Expr]:
    """Return `times` converted as `align` does, if one of them has a zone other than UTC."""
    # `align` replaces nodes within their parent, so give them one from which to read the results.
    holder = exp.Tuple(expressions=list(times))
    _align_zoned(list(times))
    return list(holder.expressions)


@rule(*ALL_COMPARISONS)
def _comparison(node: exp.Expr, context: Context) -> None:
    """Align the operands of a comparison, and refuse to compare a time with a number."""
    # With IN, ANY or ALL of a subquery, the other sides are the first items of its SELECTs.
    right = node.args.get("query") or node.args.get("expression")
    if right and (node.args.get("query") or isinstance(right, exp.Any | exp.All)):
        subquery_selects = selects(right.this) if isinstance(right.this, exp.Query) else ()
        _align_zoned([node.this, *(each.expressions[0].unalias() for each in subquery_selects)])
        return
    sides = list(node.iter_expressions())
    # Three operands cover BETWEEN, and spare us finding the type of every value in a long IN list.
    if not any_is_a(sides[:3], "date", "timestamp"):
        return
    for side in sides:
        if is_a(side, "number"):
            raise context.error(
                "a date can't be compared with a number. Put a date in quotes: '2024-01-31'", side
            )
    align(sides)


def _align_zoned(sides: Sequence[exp.Expr]) -> None:
    """Call `align` if a side has a zone other than UTC. DataFusion gets the other cases right."""
    if any(zone_of(side) not in UTC_NAMES for side in sides):
        align(sides)


@rule(exp.Sub)
def _difference(node: exp.Expr, context: Context) -> None:
    sides = node.this, node.expression
    if all_are(sides, "date", "timestamp", "text"):
        # DataFusion alone would also use nanoseconds for a date or text, whose unit is "".
        # sqlglot's `unnest` only strips brackets, and has nothing to do with SQL's.
        node.meta["was_nanoseconds"] = any(
            unit_of(side) in ("", "ns") or side.unnest().meta.get("was_nanoseconds")
            for side in sides
        )
        align(sides)


@rule(exp.Anonymous)
def _common_type_call(node: exp.Expr, context: Context) -> None:
    """Align the arguments of a call such as `coalesce`. Beside a date, a literal is a date."""
    if node.name.lower() not in _COMMON_TYPE_FUNCTIONS:
        return
    _merge(list(node.expressions), context)
    if any_is_a(node.expressions, "date"):
        for each in [each for each in node.expressions if each.is_string]:
            cast_in_place(each, "DATE")


@function("now", "current_timestamp")
def _now(call: Call) -> Replacement:
    return None if call.arguments else _in_microseconds(build("now()"))


@rule(exp.CurrentTimestamp)
def _current_timestamp(node: exp.Expr, context: Context) -> Replacement:
    return _in_microseconds(node)


def _in_microseconds(now: exp.Expr) -> exp.Expr:
    """Round the present time down, because Spark can't read a file with nanoseconds."""
    result = timestamp(now)
    result.meta.update(was_nanoseconds=True, is_instant=True)
    return result


@function("if", "iff", "iif")
def _if(call: Call) -> None:
    _merge(call.arguments[1:], call.context)


@rule(exp.Case)
def _case(node: exp.Expr, context: Context) -> None:
    # In `CASE x WHEN a THEN …`, `node.this` is `x`, which is compared with each `a`.
    if node.this:
        _align_zoned(compared_by(node))
    _merge(branches(node), context)


@rule(exp.Union, exp.Intersect, exp.Except)
def _union(node: exp.Expr, context: Context) -> None:
    """Align the times in each column, across all SELECTs of the outermost set operation."""
    definitions = node.find_ancestor(exp.With)
    is_recursive = definitions and definitions.args.get("recursive")
    if isinstance(node.parent, exp.SetOperation) or node.args.get("by_name") or is_recursive:
        return
    # The argument of `dfs` says where not to descend, so this finds the combined SELECTs.
    parts = node.dfs(lambda each: not isinstance(each, exp.SetOperation | exp.Subquery))
    item_lists = [each.expressions for each in parts if isinstance(each, exp.Select)]
    for items in zip(*item_lists, strict=False):
        # A union of timestamps and text is text.
        if all(isinstance(each, exp.Alias) and not is_a(each, "text") for each in items):
            _merge([each.this for each in items], context)


@rule(exp.Values)
def _values(node: exp.Expr, context: Context) -> None:
    """Align each column of VALUES that casts a date beyond the range of nanoseconds."""
    for column in zip(*(row.expressions for row in node.expressions), strict=False):
        if any(isinstance(each, exp.Cast) and is_far_date(each) for each in column):
            align(column)


@rule(exp.Cast, exp.TryCast)
def _cast(node: exp.Expr, context: Context) -> Replacement:
    """Correct the casts to and from dates and timestamps.

    - TRY_CAST accepts more spellings, such as '2024/1/5', and 20240131 can be cast to a date.
    - A cast to a number gives nanoseconds wherever DataFusion alone would.
    - A cast to TIMESTAMP keeps the local time of a zone. It gives microseconds, unless the value
      has nanoseconds already or is a constant with such digits.
    """
    value = node.this
    target_type = node.args["to"]
    is_try_cast = isinstance(node, exp.TryCast)
    is_instant = node.meta["is_instant"] = target_type.is_type("timestamptz")
    # 1. Handle casts to a date.
    if is_try_cast and target_type.is_type("date") and is_a(value, "text"):
        # Turn '2024/1/5 9:30' into '2024-1-5'. Other engines read such dates, but DataFusion would
        # silently give null.
        day = build("regexp_replace(btrim($1), $2, '')", value, _TIME_OF_DAY)
        node.set("this", build("replace($1, '/', '-')", day))
    if target_type.is_type("date") and is_a(value, "integer"):
        return date(value, "TRY_CAST" if is_try_cast else "CAST")
    # 2. For a cast to a number, restore the unit that DataFusion alone would have used.
    if target_type.is_type(*exp.DataType.NUMERIC_TYPES) and value.unnest().meta.get(
        "was_nanoseconds"
    ):
        if is_a(value, "duration"):
            node.set("this", build("arrow_cast($1, 'Duration(ns)')", value))
        elif is_a(value, "timestamp"):
            node.set("this", timestamp(value, "ns", zone_of(value)))
    # 3. The rest concerns a cast to a timestamp whose precision the user has left open. We choose 6
    # or 9 digits by changing `meta["text"]`, which is how the type is written for DataFusion.
    if not _TYPE_WITHOUT_PRECISION.fullmatch(target_type.meta.get("text", "")):
        return None
    if is_try_cast and is_a(value, "text"):
        value = _in_iso_form(value)
    if zone_of(value) not in UTC_NAMES and not is_instant:
        value = build("to_local_time($1)", value)
    if not is_a(value, "date", "timestamp", "text", "null"):
        return None
    has_nanoseconds = _may_have_nanoseconds(value) and not is_far_date(value)
    node.set("this", value)
    digits = 9 if has_nanoseconds or unit_of(value) == "ns" else 6
    target_type.meta["text"] = f"TIMESTAMPTZ({digits})" if is_instant else f"TIMESTAMP({digits})"
    node.meta["was_nanoseconds"] = True
    return None


def _in_iso_form(text: exp.Expr) -> exp.Expr:
    """Complete a time such as '2024/1/5 9:30', which DataFusion would silently turn into null."""
    # The three steps give '2024-1-5 9:30', '2024-01-05 09:30' and '2024-01-05 09:30:00'.
    text = build(r"regexp_replace(btrim($1), '^([0-9]+)/([0-9]+)/', '\1-\2-')", text)
    text = build(r"regexp_replace($1, '([- T:])([0-9])\b', '${1}0${2}', 'g')", text)
    return build(r"regexp_replace($1, '^(.{11}[0-9]{2}:[0-9]{2})($|[-+Z ])', '\1:00\2')", text)


@rule(exp.AtTimeZone)
def _at_time_zone(node: exp.Expr, context: Context) -> Replacement:
    """Translate `value AT TIME ZONE zone`, so that its fields are those in PostgreSQL.

    An absolute time gets the zone, and so the fields of its local time there. Any other value is
    such a local time, and becomes the absolute time in UTC.
    """
    value = node.this
    zone = node.args["zone"]
    if not zone.is_string or not is_a(value, "date", "timestamp", "text"):
        return None
    unit = "ns" if unit_of(value) == "ns" else "us"
    if not zone_of(value) and zone.name not in UTC_NAMES and _comes_from(value, "is_parsed"):
        raise context.error(
            "to_timestamp gives a time in UTC, but this text may be local to the zone. "
            "If it is, write to_timestamp(…)::TIMESTAMP AT TIME ZONE z. "
            "Otherwise write to_timestamp(…) AT TIME ZONE 'UTC' AT TIME ZONE z",
            node,
        )
    if not zone_of(value) and not _is_unlabelled_utc(value):
        return timestamp(timestamp(value, unit, zone.name), unit, "UTC")
    result = timestamp(value if zone_of(value) else timestamp(value, unit, "UTC"), unit, zone.name)
    result.meta["has_chosen_zone"] = True
    return result
