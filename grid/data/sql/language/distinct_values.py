"""Spreads the values of `count`, `sum` and `avg(DISTINCT …)` over tasks, so that they can spill.

DataFusion keeps all distinct values of a group in one task's memory. It avoids that by itself only
if all DISTINCT calls have one argument, and few other aggregates stand beside them. We make each
argument a key of its own grouping set, whose groups are shuffled and spill like any others:

    SELECT k, count(DISTINCT x), sum(DISTINCT y), avg(z) FROM t GROUP BY k

becomes

    SELECT _0, count(_1), sum(_2), first_value(_3) FILTER (WHERE _4 = 2)
    FROM (SELECT k AS _0, x AS _1, y AS _2, avg(z) AS _3, grouping(x) + grouping(y) AS _4
          FROM t GROUP BY k, GROUPING SETS ((x), (y), ()))
    GROUP BY _0

`_1` has each value of `x` once for each `k`. It is null in the rows of the other sets, which the
outer call ignores. The empty set supplies the other aggregates, so those need not be combinable.

Each row is grouped once for each set, so only a query that has run out of memory is rewritten.
"""

from __future__ import annotations

from sqlglot import exp

from grid.data.sql.language.dialect import aliased, build, call, derived_table, identifier
from grid.data.sql.language.tree import (
    GROUPINGS,
    bare_call,
    is_aggregate,
    is_call,
    is_constant,
    is_correlated,
    is_volatile,
    own_nodes,
    unfiltered,
    whole_call,
    with_items,
)

KEYS_MAX = 64
"""The most keys that DataFusion allows in grouping sets. It checks that only when it runs them."""


def spread(tree: exp.Expr, *_: object) -> None:
    """Rewrite the SELECTs of the translated `tree` in place. This fits `translate`'s `check`.

    The result may be invalid, for example if a subquery among the items uses a key of GROUP BY.
    """
    for select in reversed(list(tree.find_all(exp.Select))):
        is_named = all(item.alias for item in select.expressions)
        if is_named and not is_volatile(select) and not is_correlated(select):
            _spread_select(select)


def _spread_select(select: exp.Select) -> None:
    # 1. Find the keys and the distinct values. With a repeated key or with GROUPING SETS, two of
    # the user's sets may be equal, and the outer query would merge their rows.
    group = select.args.get("group") or exp.Group()
    written_keys = _keys(group)
    keys = [with_items(each, select).unnest() for each in written_keys]
    is_rolled_up = group.find(exp.Rollup, exp.Cube)
    may_repeat = group.find(exp.GroupingSets) or (is_rolled_up and len(set(keys)) < len(keys))
    calls = [whole_call(each) for each in own_nodes(select) if is_aggregate(each)]
    value_by_call = {each: value for each in calls if (value := _distinct_value(each))}
    if not value_by_call or may_repeat or any(map(is_constant, keys)):
        return
    # DataFusion gives `x` and a cast of `x` one name, and refuses two keys of one name. Each value
    # therefore gets a numbered wrapper without effect, which also tells it from the user's keys.
    set_keys = {
        value: build("CASE WHEN $1 = $1 THEN $2 END", number, value.copy())
        for number, value in enumerate(value_by_call.values())
    }
    values = list(set_keys.values())
    if len(keys + values) > KEYS_MAX:
        return
    # 2. Move the tables into the inner query, and add the grouping sets.
    inner = exp.Select(group=group)
    select.set("group", None)
    for clause in ("from_", "joins", "laterals", "where"):
        inner.set(clause, select.args.pop(clause, None))
    for written, key in zip(written_keys, keys, strict=True):
        written.replace(exp.Paren(this=key.copy()))
    sets = [exp.Tuple(expressions=[each.copy()]) for each in values]
    group.append("expressions", exp.GroupingSets(expressions=[*sets, exp.Tuple()]))
    # 3. Let the outer query read the inner one's columns. `column` adds those as they are needed.
    names: dict[exp.Expr, str] = {}

    def column(value: exp.Expr) -> exp.Expr:
        name = names.setdefault(value.copy(), f"_{len(names)}")
        return exp.column(identifier(name), identifier("_spread"))

    def outer(node: exp.Expr) -> exp.Expr:
        if isinstance(whole_call(node), exp.Window):
            return node
        if node in value_by_call:
            return call(bare_call(node).name, column(set_keys[value_by_call[node]]))
        if node in calls:
            template = "first_value($1) FILTER (WHERE $2 = $3)"
            return build(template, column(node), column(_left_out(values)), len(values))
        return column(node) if node in keys else node

    # A nested query has aggregates of its own, and is left as it is.
    for node in list(own_nodes(select)):
        if node.parent_select is select and (replacement := outer(node)) is not node:
            node.replace(replacement)
    if keys:
        # A ROLLUP has rows that differ only in whether a key is null or left out.
        flags = [call("grouping", each.copy()) for each in keys if is_rolled_up]
        select.set("group", exp.Group(expressions=[column(each) for each in keys + flags]))
    inner.set("expressions", [aliased(value, name) for value, name in names.items()])
    select.set("from_", exp.From(this=derived_table(inner, "_spread")))


def _keys(node: exp.Expr) -> list[exp.Expr]:
    """Return the keys within a GROUP BY clause."""
    if not isinstance(node, GROUPINGS):
        return [node]
    return [key for each in node.iter_expressions() for key in _keys(each)]


def _distinct_value(whole: exp.Expr) -> exp.Expr | None:
    """Return the expression whose distinct values an aggregate call needs, or None.

    The expression is null in the rows that the call's FILTER rejects.
    """
    function = unfiltered(whole)
    if not is_call(function, "count", "sum", "avg", "approx_distinct") or not function.expressions:
        return None
    value: exp.Expr = function.expressions[0]
    if isinstance(value, exp.Distinct):
        value = value.expressions[0]
    # This estimate doesn't depend on duplicates, and its state is too large to keep for each value.
    elif not is_call(function, "approx_distinct"):
        return None
    if whole is not function:
        value = build("CASE WHEN $1 THEN $2 END", whole.expression.this.copy(), value.copy())
    return None if is_constant(value) else value.unnest().copy()


def _left_out(values: list[exp.Expr]) -> exp.Expr:
    """Return an expression for the number of `values` that are not in a row's grouping set."""
    total: exp.Expr = exp.Literal.number(0)
    for each in values:
        total = build("$1 + grouping($2)", total, each.copy())
    return total
