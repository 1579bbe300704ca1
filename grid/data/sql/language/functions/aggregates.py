"""Translates aggregate functions."""

from __future__ import annotations

from sqlglot import exp

from grid.data.sql.language.engine import cast, is_a
from grid.data.sql.language.functions.calls import Call, function


@function("sum")
def _sum(call: Call) -> exp.Expr | None:
    """Sum integers as decimals, because DataFusion's sum of integers wraps around.

    The result is cast back to an integer, which fails if it doesn't fit. It stays a decimal if the
    argument is a column whose statistics show that it may not fit.
    """
    if len(call.arguments) != 1:
        return None
    (value,) = call.arguments
    if is_a(value, "boolean", "null"):
        value.replace(cast(value.copy(), "BIGINT"))
    if not is_a(value, "integer"):
        return None
    kind = "BIGINT UNSIGNED" if is_a(value, "unsigned_integer") else "BIGINT"
    value.replace(cast(value.copy(), "DECIMAL(28, 0)"))
    is_huge = isinstance(value, exp.Column) and value.name in (call.context.huge or ())
    return None if is_huge else cast(call.whole, kind)


@function("avg")
def _avg(call: Call) -> exp.Expr | None:
    """Give a type to a column of nothing but nulls, which DataFusion can't average by groups."""
    for value in call.arguments:
        if is_a(value, "null"):
            value.replace(cast(value.copy(), "DOUBLE"))
    return None
