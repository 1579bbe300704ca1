"""Rules that convert values which other databases accept in place of another type.

SQLite has no booleans, and its users write `WHERE active` for a column of 0 and 1. They also write
`price != ''` to skip empty cells, which our readers turn into nulls. DataFusion refuses both, as
well as a time without seconds.

A `@rule` is called for each node of its kinds in the query's sqlglot tree, and returns a
replacement or None (`rules.py`). `build` parses a SQL template and puts nodes in place of $1, $2
etc. `is_a` tests an expression's type.
"""

from __future__ import annotations

import re

from sqlglot import exp

from grid.data.sql.language.dialect import build, operand
from grid.data.sql.language.engine import cast_in_place, is_a
from grid.data.sql.language.rules import Context, Replacement, rule

_WITHOUT_SECONDS = re.compile(r"(\d{4}-\d\d-\d\d[ T]\d\d:\d\d)( ?(?:Z|[+-]\d\d(?::?\d\d)?))?")


@rule(exp.EQ, exp.NEQ)
def _equality(node: exp.Expr, context: Context) -> Replacement:
    """Compare a number or a date with the empty string, or an integer with a boolean."""
    for one, other in ((node.this, node.expression), (node.expression, node.this)):
        if other.is_string and not other.name and is_a(one, "number", "temporal"):
            return build("$1 IS NULL" if isinstance(node, exp.EQ) else "$1 IS NOT NULL", one)
        if isinstance(other, exp.Boolean) and is_a(one, "integer"):
            cast_in_place(other, "INT")
    return None


@rule(exp.Where, exp.Not, exp.And, exp.Or)
def _condition(node: exp.Expr, context: Context) -> None:
    """Treat an integer column as true unless it is 0."""
    for side in list(node.iter_expressions()):
        if isinstance(side.unnest(), exp.Column) and is_a(side, "integer"):
            side.replace(operand(build("$1 <> 0", side.copy())))


def with_seconds(node: exp.Expr) -> exp.Expr | None:
    """Return a literal such as '2024-03-31 02:30' with seconds, or None if `node` is no such."""
    match = _WITHOUT_SECONDS.fullmatch(node.name) if node.is_string else None
    return exp.Literal.string(f"{match[1]}:00{match[2] or ''}") if match else None


@rule(exp.Literal)
def _seconds(node: exp.Expr, context: Context) -> Replacement:
    """Complete '2024-03-31 02:30' if it is cast to a timestamp or compared with one."""
    if not (complete := with_seconds(node)):
        return None
    parent = node.parent
    if isinstance(parent, exp.Cast):
        is_time = parent.to.is_type(*exp.DataType.TEMPORAL_TYPES)
    else:
        is_time = isinstance(parent, exp.Predicate) and is_a(parent.this, "timestamp")
    return complete if is_time else None
