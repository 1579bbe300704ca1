"""Rules that avoid the bugs of DataFusion's optimizer, or refuse what it would answer wrongly.

Every workaround has test queries in `tests/data/sql/shapes.sql`. Remove a workaround once its
queries pass without it.
"""

from __future__ import annotations

from sqlglot import exp

from grid.data.sql import errors
from grid.data.sql.language.dialect import build, call, identifier, write
from grid.data.sql.language.engine import cast, is_a, type_of
from grid.data.sql.language.operators import DIGITS_MAX
from grid.data.sql.language.rules import Context, rule
from grid.data.sql.language.tree import (
    own_nodes,
    with_items,
)


@rule(exp.Except, exp.Intersect)
def _with_duplicates(node: exp.Expr, context: Context) -> None:
    if not node.args.get("distinct"):
        raise errors.at_word(
            f"{node.key.upper()} ALL is not supported. "
            "Leave out ALL, or number equal rows with row_number() first",
            context.text,
            f"{node.key} ALL",
        )


@rule(exp.And, exp.Or)
def _lists_of_one_value(node: exp.Expr, context: Context) -> None:
    """Keep DataFusion from merging two IN lists for one value, as in `k IN (1, 2) AND k IN (3, 4)`.

    If the merged list is empty, it replaces the condition with true or false, which is wrong where
    `k` is null.
    """
    if node.same_parent:
        return
    seen = set()
    for term in list(node.flatten()):
        inner = term
        while isinstance(inner, exp.Not | exp.Paren):
            inner = inner.this
        if isinstance(inner, exp.In) and inner.expressions:
            if (subject := write(inner.this)) in seen:
                term.replace(
                    build("CASE WHEN $1 IS NOT NULL THEN $2 END", inner.this.copy(), term.copy())
                )
            seen.add(subject)


@rule(exp.Select)
def _distinct_on(node: exp.Expr, context: Context) -> exp.Expr | None:
    """Translate DISTINCT ON to a window function in a query around this one.

    DataFusion's own DISTINCT ON panics if two sort keys are equal. It also refuses subqueries,
    expressions of aliases, and an ORDER BY that doesn't begin with the keys of ON.
    """
    distinct, order = node.args.get("distinct"), node.args.get("order")
    if not distinct or not distinct.args.get("on") or not node.meta.get("fields"):
        return None
    items = {item.alias: item.this for item in node.expressions}
    names: dict[exp.Expr, str] = {}

    def column(value: exp.Expr) -> exp.Expr:
        """Return the column of the inner query that computes `value`."""
        return exp.column(identifier(names.setdefault(value, f"_item{len(names)}")))

    outer = exp.Select(
        expressions=[column(value).as_(identifier(name)) for name, value in items.items()]
    )
    for each in order.expressions if order else ():
        each.set("this", column(with_items(each.this, node)))
    keys = [column(with_items(each, node)) for each in distinct.args["on"].expressions]
    number = exp.Window(this=call("row_number"), partition_by=keys, order=order and order.copy())
    outer.set("qualify", exp.Qualify(this=build("$1 = 1", number)))
    for clause in ("order", "limit", "offset"):
        outer.set(clause, node.args.pop(clause, None))
    node.set("distinct", None)
    node.set("expressions", [value.as_(identifier(name)) for value, name in names.items()])
    outer.set("from_", exp.From(this=exp.Subquery(this=node)))
    outer.meta.update(node.meta)
    return outer


@rule(exp.Select)
def _sort_by_hidden_namesake(node: exp.Expr, context: Context) -> exp.Expr | None:
    """Allow a query to sort by a table's column that has the same name as one of its items.

    DataFusion finds `SELECT a.id FROM a, b ORDER BY b.id` ambiguous. The items therefore get other
    names, and a query around this one restores the real names.
    """
    order = node.args.get("order")
    columns = [each for each in own_nodes(order) if isinstance(each, exp.Column)] if order else []
    names = [item.alias for item in node.expressions]
    if not all(names) or not any(each.table and each.name in names for each in columns):
        return None
    others = {name: f"_item{at}" for at, name in enumerate(names)}
    for item in node.expressions:
        item.set("alias", identifier(others[item.alias]))
    for column in columns:
        if not column.table and column.name in others:
            column.set("this", identifier(others[column.name]))
    items = (
        exp.Alias(this=exp.column(identifier(other)), alias=identifier(name))
        for name, other in others.items()
    )
    outer = exp.Select(expressions=list(items), from_=exp.From(this=exp.Subquery(this=node)))
    outer.meta.update(node.meta)
    return outer


@rule(exp.Anonymous)
def _rounded_decimal(node: exp.Expr, context: Context) -> exp.Expr | None:
    """Make room for the extra digit of `ceil(9.5)`, and fix the type of a rounded decimal.

    That type otherwise changes during planning, which breaks the operators that use the value.
    """
    if node.name.lower() not in ("round", "ceil", "floor") or not is_a(node, "decimal128"):
        return None
    value, kind = node.expressions[0], type_of(node)
    if node.name.lower() == "round":
        return cast(node, f"DECIMAL({kind.precision}, {kind.scale})")
    wider = f"DECIMAL({min(kind.precision + 1, DIGITS_MAX)}, {kind.scale})"
    return call(node.name, cast(value, wider))


@rule(exp.Window)
def _sliding_booleans(node: exp.Expr, context: Context) -> None:
    """Replace bool_and and bool_or, which DataFusion refuses for a frame whose start moves."""
    function = node.this.this if isinstance(node.this, exp.Filter) else node.this
    if name := {"bool_and": "min", "bool_or": "max"}.get(function.name.lower()):
        function.set("this", name)


@rule(exp.Sub)
def _days_between(node: exp.Expr, context: Context) -> exp.Expr | None:
    """Subtract dates as numbers. DataFusion fails if it estimates a filter on their difference."""
    if is_a(node.this, "date32") and is_a(node.expression, "date32"):
        return build("CAST($1 AS BIGINT) - CAST($2 AS BIGINT)", node.this, node.expression)
    return None


@rule(exp.Window)
def _keys_with_inequalities(node: exp.Expr, context: Context) -> None:
    """Allow a key such as `abs(k) < 3`, by which DataFusion fails to see that it has sorted.

    It computes an expression that is used twice beforehand, and then sorts by a plain column.
    """
    order = node.args.get("order")
    keys = [each.this for each in order.expressions] if order else []
    for key in [*keys, *(node.args.get("partition_by") or ())]:
        if key.find(exp.LT, exp.LTE, exp.GT, exp.GTE, exp.Between):
            key.replace(build("greatest($1, $1)", key.copy()))


@rule(exp.Rollup, exp.Cube, exp.GroupingSets)
def _grouping_keys(node: exp.Expr, context: Context) -> None:
    """Put brackets around a key such as `(a + b) / 2`, whose start would be read as a list."""
    for key in list(node.expressions):
        if isinstance(key, exp.Binary | exp.Predicate):
            key.replace(exp.Paren(this=key.copy()))
