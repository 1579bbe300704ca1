"""Answers questions about the shape of a syntax tree, for the resolver and the rules.

The tree is sqlglot's. `node.this` is a node's first operand, `node.args` has all its parts by name,
and `node.arg_key` is the name under which its parent holds it. A function call is an
`exp.Anonymous`. A query is *resolved* once `names.py` has given each column its table and each
SELECT its `meta["scope"]`. An *item* is one expression in the list after SELECT.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeGuard

from sqlglot import exp
from sqlglot.helper import ensure_list

from grid.data.sql.language.dialect import operand, unwrapped
from grid.data.sql.language.engine import builtin_aggregates

VOLATILE = frozenset({"random", "rand", "uuid"})
"""The functions that return another value each time that they are called."""
MODIFIERS = (exp.Filter, exp.WithinGroup, exp.IgnoreNulls, exp.RespectNulls, exp.Window)
"""The nodes that sqlglot wraps around a call for the clauses that follow it, such as OVER."""
GROUPINGS = (exp.Group, exp.Rollup, exp.Cube, exp.GroupingSets, exp.Tuple)
"""The nodes that list the keys of GROUP BY."""
ORDERINGS = (exp.GT, exp.GTE, exp.LT, exp.LTE, exp.Between)
COMPARISONS = (exp.EQ, exp.NEQ, *ORDERINGS, exp.In)
"""The comparisons that may yield null."""
ALL_COMPARISONS = (*COMPARISONS, exp.NullSafeEQ, exp.NullSafeNEQ)
BIT_PRECEDENCE: dict[type[exp.Expr], int] = {
    exp.BitwiseOr: 0,
    exp.BitwiseLeftShift: 1,
    exp.BitwiseRightShift: 1,
    exp.BitwiseAnd: 1,
}
"""The precedence of each bit operator in our dialect. DuckDB evaluates them from left to right."""


def own_nodes(root: exp.Expr) -> Iterator[exp.Expr]:
    """Yield `root` and the nodes below it, but not those within a nested query or a join."""
    for node in root.dfs(lambda each: each is not root and isinstance(each, exp.Query | exp.Join)):
        if node is root or not isinstance(node, exp.Join):
            yield node


def is_call(node: exp.Expr | None, *names: str) -> bool:
    """Return whether `node` calls a function with one of these lower-case `names`."""
    return isinstance(node, exp.Anonymous) and node.name.lower() in names


def user_of(node: exp.Expr) -> exp.Expr:
    """Return the node that takes the value of `node`, which may be in brackets."""
    assert node.parent is not None
    return user_of(node.parent) if isinstance(node.parent, exp.Paren) else node.parent


def whole_call(node: exp.Expr) -> exp.Expr:
    """Return the node that consists of the call `node` and the clauses that follow it."""
    while isinstance(node.parent, MODIFIERS) and node.arg_key == "this":
        node = node.parent
    return node


def bare_call(node: exp.Expr) -> exp.Expr:
    """Return `node` without the clauses that follow a call. This reverses `whole_call`."""
    while isinstance(node, MODIFIERS):
        node = node.this
    return node


def unfiltered(node: exp.Expr) -> exp.Expr:
    """Return the call within `node` if `node` is its FILTER, and otherwise `node` itself."""
    return node.this if isinstance(node, exp.Filter) else node


def with_filter(call: exp.Expr, condition: exp.Expr) -> None:
    """Add `condition` to the FILTER of the aggregate `call`, which must have a parent."""
    call = call.parent if isinstance(call.parent, exp.WithinGroup) else call
    if isinstance(call.parent, exp.Filter):
        where = call.parent.expression
        where.set("this", exp.and_(where.this, condition, copy=False))
    else:
        call.replace(outer := exp.Filter(expression=exp.Where(this=condition)))
        outer.set("this", call)


def branches(case: exp.Expr) -> list[exp.Expr]:
    """Return the values that a CASE may yield."""
    values = [each.args["true"] for each in case.args["ifs"]]
    return [*values, *filter(None, [case.args.get("default")])]


def compared_by(case: exp.Expr) -> list[exp.Expr]:
    """Return the `x`, `a` and `b` of `CASE x WHEN a THEN … WHEN b THEN … END`."""
    return [case.this, *(each.this for each in case.args["ifs"])]


def is_aggregate(node: exp.Expr) -> TypeGuard[exp.Anonymous]:
    """Return whether `node` is a call that combines the rows of a group.

    `syntax.py` marks the calls of the aggregates that `functions/` adds to those of DataFusion.
    """
    return (
        isinstance(node, exp.Anonymous)
        and (node.name.lower() in builtin_aggregates() or "is_aggregate" in node.meta)
        and not isinstance(whole_call(node), exp.Window)
    )


def combines_rows(value: exp.Expr) -> bool:
    """Return whether `value` contains an aggregate or a window function of its own query."""
    return any(is_aggregate(each) or isinstance(each, exp.Window) for each in own_nodes(value))


def in_aggregate(node: exp.Expr) -> bool:
    """Return whether `node` is part of an aggregate call in its own query."""
    parent = node.parent
    while parent and not isinstance(parent, exp.Query):
        if is_aggregate(bare_call(parent)):
            return True
        parent = parent.parent
    return False


def is_volatile(node: exp.Expr) -> bool:
    """Return whether evaluating `node` twice may give two values."""
    # `outer_joins.py` marks its own calls of `random()` as inert, since they can't change a value.
    calls = node.find_all(exp.Anonymous)
    return any(each.name.lower() in VOLATILE and "is_inert" not in each.meta for each in calls)


def is_constant(node: exp.Expr) -> bool:
    """Return whether `node` reads no column."""
    return node.find(exp.Column, exp.Star) is None


def is_correlated(query: exp.Expr) -> bool:
    """Return whether the resolved `query` refers to a column of a query around it."""
    return any("scope" in each.meta and each.meta["scope"].is_correlated for each in selects(query))


def outer_columns(node: exp.Expr) -> list[exp.Column]:
    """Return the columns within the resolved `node` whose tables are not within it.

    No table has the name of a table in an enclosing query, so the names alone decide that.
    """
    inner_tables = {each.name for each in node.find_all(exp.TableAlias)}
    return [
        each for each in node.find_all(exp.Column) if each.table and each.table not in inner_tables
    ]


def is_total(query: exp.Expr) -> bool:
    """Return whether `query` is a SELECT that aggregates its rows without GROUP BY."""
    return (
        isinstance(query, exp.Select)
        and not query.args.get("group")
        and any(map(is_aggregate, own_nodes(query)))
    )


def is_rolled_up(query: exp.Expr) -> bool:
    """Return whether `query` groups by ROLLUP, CUBE or GROUPING SETS, which may add a total."""
    group = query.args.get("group")
    return bool(group and group.find(exp.Rollup, exp.Cube, exp.GroupingSets))


def has_grand_total(query: exp.Expr) -> bool:
    """Return whether one of the grouping sets of `query` is empty, and so always yields a row."""

    def may_be_empty(key: exp.Expr) -> bool:
        if isinstance(key, exp.GroupingSets):
            return any(map(may_be_empty, key.expressions))
        if isinstance(key, exp.Group | exp.Tuple):
            return all(map(may_be_empty, key.iter_expressions()))
        return isinstance(key, exp.Rollup | exp.Cube)

    return is_rolled_up(query) and may_be_empty(query.args["group"])


def selects(query: exp.Expr) -> Iterator[exp.Select]:
    """Yield `query` if it is a SELECT, or else the SELECTs that its set operations combine."""
    query = query.unnest()
    if isinstance(query, exp.Select):
        yield query
    elif isinstance(query, exp.SetOperation):
        yield from selects(query.this)
        yield from selects(query.expression)


def after_where(select: exp.Expr) -> Iterator[exp.Expr]:
    """Yield the parts of a SELECT that are computed from the rows that have passed WHERE."""
    for key in ("expressions", "distinct", "group", "having", "windows", "qualify", "order"):
        yield from ensure_list(select.args.get(key))


def is_plain(query: exp.Expr, *clauses: str) -> bool:
    """Return whether `query` is a SELECT that returns one row for each row that passes WHERE, apart
    from the effect of the named `clauses`.
    """
    present = {key for key, value in query.args.items() if value}
    return (
        isinstance(query, exp.Select)
        and present <= {"expressions", "from_", "joins", "where", *clauses}
        and not combines_rows(query)
        and not any(
            isinstance(each, exp.Unnest) or is_call(each, "unnest") for each in own_nodes(query)
        )
    )


def with_items(key: exp.Expr, select: exp.Expr) -> exp.Expr:
    """Return a copy of a sort key, with expressions in place of the positions and the names of the
    items of `select`.
    """
    items = {item.alias: item.unalias() for item in select.expressions}
    if key.is_int and 0 < key.to_py() <= len(items):
        value: exp.Expr = [*items.values()][key.to_py() - 1]
        return value.copy()
    holder = exp.Paren(this=key.copy())
    for each in list(own_nodes(holder)):
        if isinstance(each, exp.Column) and not each.table and each.name in items:
            value = items[each.name].copy()
            each.replace(value if each.parent is holder else operand(value))
    return unwrapped(holder)
