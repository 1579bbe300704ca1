"""Rules that avoid the bugs of DataFusion's optimizer, or refuse what it would answer wrongly.

Every workaround has test queries in `tests/data/sql/shapes.sql`. Remove a workaround once its
queries pass without it.
"""

from __future__ import annotations

from collections.abc import Iterator

from sqlglot import exp

from grid.data.sql import errors
from grid.data.sql.language.dialect import build, identifier, write
from grid.data.sql.language.rules import Context, rule
from grid.data.sql.language.tree import (
    is_aggregate,
    is_constant,
    is_correlated,
    own_nodes,
)


@rule(exp.TableSample)
def _sample(node: exp.Expr, context: Context) -> None:
    raise context.error("TABLESAMPLE is not supported. Write WHERE random() < 0.1", node)


@rule(exp.Except, exp.Intersect)
def _with_duplicates(node: exp.Expr, context: Context) -> None:
    if not node.args.get("distinct"):
        raise errors.at_word(
            f"{node.key.upper()} ALL is not supported. "
            "Leave out ALL, or number equal rows with row_number() first",
            context.text,
            f"{node.key} ALL",
        )


def _is_total(query: exp.Expr) -> bool:
    """Return whether `query` is a correlated SELECT that aggregates its rows without GROUP BY."""
    return (
        isinstance(query, exp.Select)
        and is_correlated(query)
        and not query.args.get("group")
        and any(map(is_aggregate, own_nodes(query)))
    )


def _row_sources(query: exp.Expr) -> Iterator[exp.Expr]:
    """Yield `query` and the queries whose rows it reads, but not those that it uses as values."""
    yield query
    for node in query.iter_expressions():
        if isinstance(node, exp.From | exp.Join | exp.Query) and node.arg_key != "on":
            yield from _row_sources(node)


@rule(exp.Exists, exp.In, exp.Any, exp.All)
def _over_totals(node: exp.Expr, context: Context) -> exp.Expr | None:
    """Correct EXISTS and IN over a correlated aggregate, such as `SELECT count(*) … WHERE k = t.k`.

    Such a subquery returns a row even if no row matches, but DataFusion turns it into a join that
    loses this row. It does get the subquery right when that is used as a single value.
    """
    subquery = node.args.get("query") if isinstance(node, exp.In) else node.this
    if not isinstance(subquery, exp.Query):
        return None
    query = subquery.unnest()
    totals = list(filter(_is_total, _row_sources(query)))
    if not totals:
        return None
    if totals[0] is not query or any(map(query.args.get, ("having", "limit", "offset", "qualify"))):
        raise context.error(
            "a correlated aggregate without GROUP BY is not supported in this subquery. "
            "Use it as a value, as in (SELECT count(*) …) = 0",
            totals[0],
        )
    if isinstance(node, exp.Exists):
        return exp.true()
    value = exp.Subquery(this=query)
    return build("$1 = $2", node.this, value) if isinstance(node, exp.In) else value


@rule(exp.In)
def _in_subquery(node: exp.Expr, context: Context) -> exp.Expr | None:
    """Write `= ANY` for `IN (subquery)` where it matters whether the result is null or false.

    DataFusion's IN never yields null, except for a plain `NOT IN` among the conditions of WHERE.
    `= ANY` is slower, but handles nulls correctly.
    """
    query = node.args.get("query")
    if query is None or isinstance(node.this, exp.Tuple):
        return None
    above = list(_above(node))
    if all(isinstance(each, exp.And | exp.Or) for each in above):
        return None
    is_plain = isinstance(above[0], exp.Not) and all(
        isinstance(each, exp.And) for each in above[1:]
    )
    if is_plain and not is_correlated(query) and not is_constant(node.this):
        return None
    return exp.EQ(this=node.this, expression=exp.Any(this=query))


def _above(node: exp.Expr) -> Iterator[exp.Expr]:
    """Yield the operators between `node` and the clause that uses it as a condition."""
    while node.parent and not isinstance(
        node.parent, exp.Where | exp.Having | exp.Qualify | exp.Join | exp.Query
    ):
        node = node.parent
        if not isinstance(node, exp.Paren):
            yield node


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
