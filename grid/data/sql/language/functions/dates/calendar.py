"""Translates the functions that take dates apart, round them, move them and count between them.

Users call the date functions of DuckDB and Spark, and we rewrite each call into SQL that DataFusion
can run. Even its own `date_trunc` and `date_bin` need that. They work in nanoseconds, which reach
only from 1677 to 2262, and fail or return null for a date such as 9999-12-31.

Most functions convert a time to an integer, compute with that, and convert back. Units up to a week
have a fixed length (`MICROSECONDS`), and use microseconds since 1970. Longer units (`MONTHS`) use
months since the year 0. The first four helpers compose the SQL text for this. For example, the
start of the quarter of 2024-05-17 is

    _months("$1")        2024 * 12 + 4 = 24292
    _floor(…, 3)         24291
    _first_day(…)        2024-04-01

These helpers from other modules occur throughout:

- `templates` registers functions that a fixed piece of SQL replaces. A key lists their names.
- A `@function` gets each `Call` of its names, and returns a replacement, or None to keep the call.
  `call.plain(2, 3)` returns the arguments if there are two or three.
- `build` parses SQL text and puts nodes in place of $1, $2 etc. `is_a` tests a node's type.
- `moment` converts text to a timestamp, and refuses a number.
- `timestamp(node, unit, zone)` casts to a timestamp. It takes a value without a zone as local time.
"""

from __future__ import annotations

from sqlglot import exp

from grid.data.sql.language.dialect import build
from grid.data.sql.language.engine import UTC_NAMES, cast, is_a, zone_of
from grid.data.sql.language.functions.calls import Call, function, templates
from grid.data.sql.language.functions.dates.intervals import (
    MICROSECONDS,
    MONTHS,
    interval,
    seconds,
    unit_named,
    written,
)
from grid.data.sql.language.functions.dates.timestamps import (
    NANOSECOND_YEARS,
    date,
    has_chosen_zone,
    in_one_zone,
    moment,
    timestamp,
    unit_of,
)
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.tree import is_constant


def _micros(time: str) -> str:
    """Return SQL for the microseconds between 1970 and the SQL expression `time`."""
    return f"arrow_cast(arrow_cast({time}, 'Timestamp(us)'), 'Int64')"


def _months(time: str) -> str:
    """Return SQL for the months between the year 0 and the SQL expression `time`."""
    return f"(CAST(date_part('year', {time}) AS BIGINT) * 12 + date_part('month', {time}) - 1)"


def _floor(number: str, step: int, origin: str = "0") -> str:
    """Return SQL that rounds `number` down to a whole number of steps from `origin`."""
    # SQL's % is negative before the origin. Adding a step and taking % again corrects that.
    return f"({number} - (({number} - {origin}) % {step} + {step}) % {step})"


def _first_day(months: str) -> str:
    """Return SQL for the first day of a month that is counted as in `_months`."""
    return f"make_date({months} / 12, {months} % 12 + 1, 1)"


_AS_DATE = "CAST($1 AS DATE)"
# These are the fields that we compute from other fields of `date_part`.
_DERIVED_FIELDS = {
    "decade": "date_part('year', $1) / 10",
    "century": "(date_part('year', $1) + 99) / 100",
    "millennium": "(date_part('year', $1) + 999) / 1000",
    "yearweek": "date_part('isoyear', $1) * 100 + date_part('week', $1)",
}
_DAY_NUMBER_FIELDS = {"week": "isodow", "month": "day", "year": "doy"}
"""The argument of `date_part` that numbers the days of each unit, from 1."""
_DURATION_FIELDS = {
    "day": "/ 86400000000",
    "hour": "/ 3600000000 % 24",
    "minute": "/ 60000000 % 60",
    "second": "/ 1000000 % 60",
    "millisecond": "/ 1000 % 60000",
    "microsecond": "% 60000000",
    "week": "/ 604800000000",
    "month": "* 0",
    "year": "* 0",
}
"""The arithmetic that gets each field of a duration from its microseconds."""
_UNARY_TEMPLATES = {
    "dayname": "to_char(to_date($1), '%A')",
    "monthname": "to_char(to_date($1), '%B')",
    # Go to the first of the month, add a month, and go back one day.
    "last_day": f"{_AS_DATE} - (date_part('day', $1) - 1) + INTERVAL '1 month' - 1",
    "epoch_us unix_micros": _micros("$1"),
    "epoch_ns": "arrow_cast(arrow_cast($1, 'Timestamp(ns)'), 'Int64')",
    "unix_millis": f"{_floor(_micros('$1'), 1000)} / 1000",
    "unix_seconds": f"{_floor(_micros('$1'), 1_000_000)} / 1000000",
}
templates(_UNARY_TEMPLATES)
templates(
    {
        # There is one template for a count of microseconds, and one for six fields.
        "make_timestamp": [
            "arrow_cast(CAST($1 AS BIGINT), 'Timestamp(us)')",
            # The cast checks that the time of day is valid.
            "CAST(make_date($1, $2, $3) || ' ' || make_time($4, $5, 0) AS TIMESTAMP(6)) "
            "+ arrow_cast(CAST(round($6 * 1e6) AS BIGINT), 'Duration(us)')",
        ],
        "timestamp_seconds": "arrow_cast(CAST(round($1 * 1e6) AS BIGINT), 'Timestamp(us)')",
        "timestamp_millis": "CAST(to_timestamp_millis($1) AS TIMESTAMP(6))",
        "timestamp_micros": "to_timestamp_micros($1)",
        "curdate": "current_date()",
    }
)


@function(*" ".join(_UNARY_TEMPLATES).split())
def _convert_unary_argument(call: Call) -> None:
    """Convert the argument to a time. This returns None, so the template is applied afterwards."""
    (value,) = call.plain(1)
    value.replace(moment(call, value))


@function("epoch_ms")
def _epoch_ms(call: Call) -> exp.Expr:
    """Convert a time to milliseconds since 1970, or milliseconds to a timestamp."""
    (value,) = call.plain(1)
    if is_a(value, "number"):
        return timestamp(timestamp(cast(value, "BIGINT"), "ms"))
    return build(_UNARY_TEMPLATES["unix_millis"], moment(call, value))


@function("date")
def _date(call: Call) -> exp.Expr:
    return date(call.plain(1)[0])


def _field(name: str, value: exp.Expr) -> exp.Expr:
    """Return the expression for `extract(name FROM value)`."""
    name = unit_named(name)
    if is_a(value, "duration") and name == "epoch":
        return seconds(value)
    if is_a(value, "interval") and name == "epoch":
        # DataFusion gives a year 360 days, and other engines 365.25 (apache/datafusion#27214).
        return build("date_part('epoch', $1) + date_part('year', $1) * 5.25e0 * 86400", value)
    if is_a(value, "duration") and name in _DURATION_FIELDS:
        micros = "arrow_cast(arrow_cast($1, 'Duration(us)'), 'Int64')"
        return build(f"CAST({micros} {_DURATION_FIELDS[name]} AS INT)", value)
    if is_a(value, "text", "null"):
        value = timestamp(value, "ns" if name == "nanosecond" else "us")
    if name in _DERIVED_FIELDS:
        return build(_DERIVED_FIELDS[name], value)
    return build("date_part($2, $1)", value, name)


@function(*MICROSECONDS, *MONTHS, "isodow", "isoyear", "yearweek", "epoch")
@function("dayofmonth", "dayofweek", "weekday", "dayofyear", "weekofyear")
def _named_field(call: Call) -> exp.Expr:
    """Translate a call such as `year(t)`, which is `extract(year FROM t)`."""
    return _field(call.name, moment(call, *call.plain(1)))


@function("date_part", "datepart")
def _date_part(call: Call) -> Replacement:
    name, value = call.plain(2)
    return _field(name.name, moment(call, value)) if name.is_string else None


@rule(exp.Extract)
def _extract(node: exp.Expr, context: Context) -> exp.Expr:
    if is_a(node.expression, "number"):
        raise context.error(
            "extract takes a date, a timestamp or an interval, not a number. "
            "The difference of two dates is already a number of days",
            node.expression,
        )
    return _field(node.name, node.expression)


def _unit(call: Call, node: exp.Expr) -> str:
    """Return the unit that the argument `node` names. Raises SqlError if it names none."""
    unit = unit_named(node.name) if node.is_string else ""
    if unit not in MICROSECONDS | MONTHS:
        raise call.error(f"the unit of {call.name} must be a constant such as 'day' or 'month'")
    return unit


@function("date_trunc", "datetrunc")
def _date_trunc(call: Call) -> Replacement:
    name, value = call.plain(2)
    if not name.is_string or not is_a(value, "date", "timestamp", "text"):
        return None
    unit = _unit(call, name)
    value = moment(call, value)
    # For a date or text, DataFusion would return nanoseconds, but we return microseconds. If the
    # query casts the result to a number, this flag makes that number nanoseconds all the same, as
    # in DataFusion (see `timestamps.py`).
    was_nanoseconds = not is_a(call.arguments[1], "timestamp")
    result = _truncated(timestamp(value) if is_a(value, "date") else value, unit)
    result.meta["was_nanoseconds"] = was_nanoseconds
    return result


def _truncated(value: exp.Expr, unit: str) -> exp.Expr:
    """Return the timestamp `value` rounded down to the start of its `unit`, in local time.

    There are two ways. `builtin` is DataFusion's `date_trunc`, which may fail outside the years of
    nanoseconds. `computed` is our own arithmetic, which works in any year but not at a change of
    the clocks. Where both problems can arise, a CASE chooses for each row.
    """
    zone = zone_of(value)
    # `unit_of` is the resolution of the timestamp's type, such as "us". It is unrelated to `unit`.
    precision = unit_of(value)
    builtin = build("date_trunc($1, $2)", unit, value.copy())
    if unit in _DAY_NUMBER_FIELDS:
        # Go back to day 1 of the unit. Doing so with integers is twice as fast as with a date.
        days = f"CAST({_AS_DATE} AS INT) - date_part('{_DAY_NUMBER_FIELDS[unit]}', $1) + 1"
        start_sql = f"CAST({days} AS DATE)"
    elif unit in MONTHS:
        start_sql = _first_day(_floor(_months("$1"), MONTHS[unit]))
    elif not zone:
        # For a day or less without a zone, the builtin suffices.
        return builtin
    elif unit == "day":
        start_sql = _AS_DATE
    else:
        start_sql = "date_trunc($2, to_local_time($1))"
    computed = timestamp(build(start_sql, value.copy(), unit), precision, zone)
    # Our arithmetic alone serves for UTC or no zone, for constants, and for units beyond a year.
    if zone in UTC_NAMES or is_constant(value) or MONTHS.get(unit, 0) > MONTHS["year"]:
        return computed
    # Only the builtin copes with a local time that a change of the clocks skips or repeats, so use
    # it in the years that are safe for it. `NANOSECOND_YEARS` is a range of years.
    fits_nanoseconds = (
        f"date_part('year', $1) BETWEEN {NANOSECOND_YEARS[1]} AND {NANOSECOND_YEARS[-1]}"
    )
    return build(f"CASE WHEN {fits_nanoseconds} THEN $2 ELSE $3 END", value, builtin, computed)


@function("time_bucket", "date_bin")
def _time_bucket(call: Call) -> Replacement:
    """Round a time down to `origin + n * width`, in UTC unless AT TIME ZONE asks for local time.

    For example, `time_bucket(INTERVAL '5 minutes', t)` turns 10:07 into 10:05. `time_bucket` is
    DuckDB's name. `date_bin` is DataFusion's (`is_builtin`), which has another default origin and
    returns a timestamp even for a date.
    """
    width, value, *given_origin = call.plain(2, 3)
    if has_chosen_zone(value) and zone_of(value) not in UTC_NAMES:
        value = value.replace(build("to_local_time($1)", value.copy()))
    # `INTERVAL '5 minutes'` gives (5, "minute"). The count is 0 if the width is no such constant.
    count, unit = written(width) or (0, "")
    is_builtin = call.name == "date_bin"
    # DataFusion's own `date_bin` keeps the cases that we don't compute: a width that is no simple
    # constant, months from a given origin, and values such as text or nanoseconds.
    if is_builtin and (
        count <= 0
        or (unit in MONTHS and given_origin)
        or not (is_a(value, "date") or unit_of(value) in ("s", "ms", "us"))
    ):
        return None
    if count <= 0:
        raise call.error("the width of time_bucket must be a constant such as INTERVAL '5 minutes'")
    value = moment(call, value)
    if is_builtin:
        default_origin = "1970-01-01"
    elif unit in MONTHS:
        default_origin = "2000-01-01"
    else:
        # DuckDB counts from a Monday, so that weeks begin on Mondays.
        default_origin = "2000-01-03"
    origin = given_origin[0] if given_origin else exp.Literal.string(default_origin)
    if is_a(origin, "interval"):
        raise call.error(
            f"the third argument of {call.name} must be the start of some bucket, "
            "such as TIMESTAMP '2024-01-01 00:00:00'"
        )
    if unit in MONTHS:
        start_sql = _first_day(_floor(_months("$1"), count * MONTHS[unit], _months("$2")))
    else:
        start_sql = _floor(_micros("$1"), count * MICROSECONDS[unit], _micros("$2"))
    # The result is in UTC, but has no zone. The rest gives it the value's type again. It must be
    # labelled as UTC first, or the last cast would take it for a local time.
    result = timestamp(build(start_sql, timestamp(value), timestamp(origin)))
    if is_a(value, "date"):
        return result if is_builtin else cast(result, "DATE")
    if zone := zone_of(value):
        result = timestamp(result, "us", "UTC")
    return timestamp(result, unit_of(value), zone)


@function("date_diff", "datediff")
def _date_diff(call: Call) -> exp.Expr:
    """Count the boundaries of a unit that lie between two times, as DuckDB does.

    From January 31 to February 1 is thus one month. Weeks are the exception: they are whole spans
    of seven days.
    """
    *given_unit, first, second = call.plain(2, 3)
    if is_a(first, "time") or is_a(second, "time"):
        raise call.error(
            f"{call.name} takes dates or timestamps. "
            "For the seconds between two times of day, write epoch(later - earlier)"
        )
    first = moment(call, first)
    second = moment(call, second)
    # Spark's form has no unit, and has the later date first.
    unit, start, end = (
        (_unit(call, *given_unit), first, second) if given_unit else ("day", second, first)
    )
    if unit in MONTHS:
        count_sql = f"{_months('$2')} / $3 - {_months('$1')} / $3"
        return build(count_sql, start, end, MONTHS[unit])
    unit_micros = MICROSECONDS[unit]
    # Days and weeks are counted between dates. Shorter units are counted between microseconds,
    # after `in_one_zone` has converted both times to a common zone.
    if unit_days := unit_micros // MICROSECONDS["day"]:
        # Subtract integers, because DataFusion fails when it estimates how many rows pass a filter
        # on a difference of dates.
        count_sql = f"(CAST(CAST($2 AS DATE) AS BIGINT) - CAST({_AS_DATE} AS BIGINT)) / $3"
        return build(count_sql, start, end, unit_days)
    count_sql = (
        f"({_floor(_micros('$2'), unit_micros)} - {_floor(_micros('$1'), unit_micros)}) / $3"
    )
    return build(count_sql, *in_one_zone(start, end), unit_micros)


@function("timestampdiff")
def _whole_units(call: Call) -> exp.Expr:
    """Count the complete units between two times. January 31 to February 1 is no month."""
    name, *times = call.plain(3)
    unit = _unit(call, name)
    (start, end) = (moment(call, each) for each in times)
    if unit in MICROSECONDS:
        start, end = in_one_zone(start, end)
        return build(f"({_micros('$2')} - {_micros('$1')}) / $3", start, end, MICROSECONDS[unit])

    def months(early: str, late: str) -> str:
        """Return SQL that counts month boundaries, less one if the last month is incomplete."""
        count_sql = f"({_months(late)} - {_months(early)})"
        reached = f"{early} + CAST({count_sql} || ' months' AS INTERVAL)"
        return f"({count_sql} - CAST({reached} > {late} AS INT))"

    # Months are counted on each time's local calendar, so drop the zones.
    start, end = (build("to_local_time($1)", timestamp(x, "us", zone_of(x))) for x in (start, end))
    count_sql = f"CASE WHEN $1 <= $2 THEN {months('$1', '$2')} ELSE -{months('$2', '$1')} END / $3"
    return build(count_sql, start, end, MONTHS[unit])


@function("date_add", "dateadd", "timestampadd", "date_sub", "datesub", "add_months")
def _date_add(call: Call) -> Replacement:
    """Move a time, as in `date_add(t, 3)` or `dateadd('hour', 3, t)`.

    With three arguments, `date_sub(unit, start, end)` is DuckDB's count of complete units instead.
    """
    sign = "-" if "sub" in call.name else "+"
    # `plain` also refuses a wrong number of arguments. `add_months` has no form with three.
    if len(call.plain(2) if call.name == "add_months" else call.plain(2, 3)) == 2:
        value, count = call.arguments
        unit = "month" if call.name == "add_months" else "day"
        # Spark returns a date for a date that is given as text.
        if is_a(value, "text") and is_a(count, "integer"):
            value = date(value)
    elif sign == "-":
        return _whole_units(call)
    else:
        name, count, value = call.arguments
        unit = _unit(call, name)
    value = moment(call, value)
    is_interval = is_a(count, "interval", "duration")
    if is_a(value, "date"):
        if unit == "day" and is_a(count, "integer"):
            return build(f"$1 {sign} CAST($2 AS BIGINT)", value, count)
        # Adding to a date would drop the hours.
        if is_interval or unit not in (*MONTHS, "week", "day"):
            value = timestamp(value)
    return build(f"$1 {sign} $2", value, count if is_interval else interval(count, unit))


@function("from_utc_timestamp", "to_utc_timestamp")
def _shift_zone(call: Call) -> exp.Expr:
    """Convert a clock time from UTC to a zone, or back. The result has no zone, as in Spark."""
    value, zone = call.plain(2)
    if not zone.is_string:
        raise call.error(f"the time zone of {call.name} must be a constant such as 'Europe/Oslo'")
    # Label the value with `zones[0]`, convert it to `zones[1]`, and then drop the label.
    zones = ("UTC", zone.name) if call.name.startswith("from") else (zone.name, "UTC")
    value = timestamp(moment(call, value))
    return build("to_local_time($1)", timestamp(timestamp(value, "us", zones[0]), "us", zones[1]))
