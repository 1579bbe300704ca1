"""Corrects the conversions between times and text that have no pattern, such as `t::TEXT`.

Arrow has spellings of its own, which no SQL engine shares. It puts a T between a date and its time,
writes an interval as '1 hours 30 mins', and reads the interval '90' as months. These rules give
PostgreSQL's meaning, or refuse.
"""

from __future__ import annotations

from sqlglot import exp

from grid.data.sql.language.dialect import build
from grid.data.sql.language.engine import cast_in_place, is_a
from grid.data.sql.language.rules import Context, rule
from grid.data.sql.language.tree import is_call

_JOINING = "concat", "concat_ws", "string_agg", "group_concat", "listagg"
"""The functions that convert their arguments to text."""


def _spell(value: exp.Expr, context: Context) -> None:
    """Replace a timestamp with its text, such as '2024-01-31 23:30:00.5+01'."""
    if isinstance(value, exp.Order | exp.Distinct):
        for each in [value.this] if value.this else value.expressions[:]:
            _spell(each, context)
    elif is_a(value, "interval", "duration"):
        raise context.error(
            "an interval as text is not supported. Make the text from its seconds, epoch(x), "
            "or write arrow_cast(x, 'Utf8') for the form '1 hours 30 mins'",
            value,
        )
    elif is_a(value, "timestamp"):
        text = build("replace(replace(CAST($1 AS VARCHAR), 'T', ' '), 'Z', '+00')", value.copy())
        # Drop the zeros at the end of a fraction, and the minutes of an offset if it has none.
        zeros = r"(\.[0-9]*[1-9])0+\b|([+-][0-9]{2}):00$"
        value.replace(build("regexp_replace($1, $2, '${1}${2}', 'g')", text, zeros))


def with_unit(text: exp.Expr) -> exp.Expr:
    """Return the text of an interval, with the unit "seconds" if it is a bare number."""
    return build(r"regexp_replace($1, '^ *([-+]?[0-9.]+) *$', '\1 seconds')", text.copy())


@rule(exp.Cast, exp.TryCast)
def _cast(node: exp.Expr, context: Context) -> None:
    value = node.this
    target_type = node.args["to"]
    if target_type.is_type(*exp.DataType.TEXT_TYPES):
        _spell(value, context)
    elif not is_a(value, "text") or (value.is_string and value.name.strip(" +-.0123456789")):
        return
    elif target_type.is_type("interval"):
        value.replace(with_unit(value))
    elif target_type.is_type("time"):
        # Arrow would take '0930' for nanoseconds. With the blank, it is no time at all.
        value.replace(build("regexp_replace($1, '^([-+]?[0-9]+)$', '\\1 ')", value.copy()))


@rule(exp.DPipe, exp.Anonymous)
def _joined(node: exp.Expr, context: Context) -> None:
    if isinstance(node, exp.DPipe) or is_call(node, *_JOINING):
        for each in [*node.iter_expressions()]:
            _spell(each, context)


@rule(exp.Like, exp.ILike)
def _like(node: exp.Expr, context: Context) -> None:
    """Match a date or a timestamp as its text, as in `day LIKE '2024-%'`."""
    if is_a(node.this, "date"):
        cast_in_place(node.this, "VARCHAR")
    elif is_a(node.this, "timestamp"):
        _spell(node.this, context)
