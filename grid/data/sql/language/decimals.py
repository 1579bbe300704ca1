"""Rules for the places where a decimal meets a float, such as `price = 69.99`.

DataFusion reads 69.99 as a float, and converts that to a decimal with 15 places. The result is
69.989999999999995, which equals no price. We choose the common type as PostgreSQL and DuckDB do. A
literal with a fraction becomes a decimal with its written value. Beside any other float, the
decimal becomes a float.

A `@rule` is called for each node of its kinds in the query's sqlglot tree (`rules.py`). Most of
these only find the operands that must have one type, and pass them to `_unify`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from decimal import Decimal

from sqlglot import exp

from grid.data.sql.language.engine import any_is_a, cast, hidden, is_a
from grid.data.sql.language.numbers import as_decimal, exact
from grid.data.sql.language.rules import Context, rule
from grid.data.sql.language.tree import ALL_COMPARISONS, branches, compared_by, is_call, selects

_UNIFYING = "coalesce", "ifnull", "nvl", "isnull", "nullif", "greatest", "least", "mod"
"""The functions that convert all their arguments to one type."""
_CHOOSING = "if", "iff", "iif", "nvl2"
"""The functions that do so with all but the first."""


def _unify(sides: Sequence[exp.Expr]) -> None:
    """Convert the decimals or the floats among `sides` in place, if there are both."""
    values = [side for side in sides if exact(side) is None]
    if not any_is_a(values, "decimal"):
        return
    if not any_is_a(values, "floating"):
        fractions = [(side, exact(side)) for side in sides if isinstance(exact(side), Decimal)]
        decimals = [as_decimal(Decimal(value or 0)) for _, value in fractions]
        if all(decimals):
            for (side, _), decimal in zip(fractions, decimals, strict=True):
                side.replace(decimal)
            return
    for side in values:
        if is_a(side, "decimal"):
            side.replace(hidden(cast(side.copy(), "DOUBLE")))


def _rows(node: exp.Expr) -> Iterator[list[exp.Expr]]:
    """Yield the values of each row that an operand has: a query, a tuple, a list or one value."""
    inner = node.this if isinstance(node, exp.Any | exp.All) else node
    if isinstance(inner.unnest(), exp.Values):
        yield from (row.expressions[:] for row in inner.unnest().expressions)
    elif isinstance(inner, exp.Query) and (
        inner is not node or node.arg_key == "query" or "field" not in node.meta
    ):
        yield from ([item.unalias() for item in each.expressions] for each in selects(inner))
    elif isinstance(inner := inner.unnest(), exp.Array):
        yield from ([each] for each in inner.expressions)
    else:
        yield inner.expressions[:] if isinstance(inner, exp.Tuple) else [node]


def _unify_columns(operands: Sequence[exp.Expr]) -> None:
    for column in zip(*(row for each in operands for row in _rows(each)), strict=False):
        _unify(column)


@rule(*ALL_COMPARISONS, exp.Mod, exp.Array)
def _operands(node: exp.Expr, context: Context) -> None:
    _unify_columns([*node.iter_expressions()])


@rule(exp.Case)
def _case(node: exp.Expr, context: Context) -> None:
    if node.this:
        _unify(compared_by(node))
    _unify(branches(node))


@rule(exp.Anonymous)
def _call(node: exp.Expr, context: Context) -> None:
    if is_call(node, *_UNIFYING, "make_array"):
        _unify(node.expressions[:])
    elif is_call(node, *_CHOOSING):
        _unify(node.expressions[1:])
    elif is_call(node, "array_has", "list_has", "array_contains", "list_contains"):
        _unify_columns(node.expressions[:])
    # The third argument is the value for the rows that have no neighbour.
    elif is_call(node, "lag", "lead"):
        _unify(node.expressions[::2])


@rule(exp.Union, exp.Intersect, exp.Except)
def _set_operation(node: exp.Expr, context: Context) -> None:
    if node.args.get("by_name"):
        items = [item for each in selects(node) for item in each.expressions]
        for name in dict.fromkeys(item.alias.lower() for item in items):
            _unify([item.unalias() for item in items if item.alias.lower() == name])
    elif not isinstance(node.parent, exp.SetOperation):
        _unify_columns([node.this, node.expression])


@rule(exp.Cast, exp.TryCast)
def _cast(node: exp.Expr, context: Context) -> None:
    """Cast the written digits of a literal to a decimal, and not the float that is nearest."""
    if node.args["to"].is_type("decimal") and isinstance(value := exact(node.this), Decimal):
        node.set("this", exp.Literal.string(f"{value:f}"))


@rule(exp.Values)
def _values(node: exp.Expr, context: Context) -> None:
    _unify_columns([node])
