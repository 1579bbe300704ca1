"""Answers questions about the shape of a syntax tree, for the resolver and the rules."""

from __future__ import annotations

from collections.abc import Iterator

from sqlglot import exp

from grid.data.sql.language.engine import builtin_aggregates

VOLATILE = frozenset({"random", "rand", "uuid"})
"""The functions that return another value each time that they are called."""
MODIFIERS = (exp.Filter, exp.WithinGroup, exp.IgnoreNulls, exp.RespectNulls, exp.Window)
"""The nodes that sqlglot wraps around a call for the clauses that follow it, such as OVER."""
ADDED_AGGREGATES: set[str] = set()
"""The names of the aggregate functions that `functions/` adds to those of DataFusion."""


def own_nodes(root: exp.Expr) -> Iterator[exp.Expr]:
    """Yield `root` and the nodes below it, but not those within a nested query or a join."""
    for node in root.dfs(lambda each: each is not root and isinstance(each, exp.Query | exp.Join)):
        if node is root or not isinstance(node, exp.Join):
            yield node


def whole_call(node: exp.Expr) -> exp.Expr:
    """Return the node that consists of the call `node` and the clauses that follow it."""
    while isinstance(node.parent, MODIFIERS) and node.arg_key == "this":
        node = node.parent
    return node


def is_aggregate(node: exp.Expr) -> bool:
    """Return whether `node` is a call that combines the rows of a group."""
    return (
        isinstance(node, exp.Anonymous)
        and (node.name.lower() in builtin_aggregates() or node.name.lower() in ADDED_AGGREGATES)
        and not isinstance(whole_call(node), exp.Window)
    )


def in_aggregate(node: exp.Expr) -> bool:
    """Return whether `node` is part of an aggregate call in its own query."""
    parent = node.parent
    while parent and not isinstance(parent, exp.Query):
        function = parent
        while isinstance(function, MODIFIERS):
            function = function.this
        if is_aggregate(function):
            return True
        parent = parent.parent
    return False


def is_volatile(node: exp.Expr) -> bool:
    """Return whether evaluating `node` twice may give two values."""
    return any(each.name.lower() in VOLATILE for each in node.find_all(exp.Anonymous))


def is_constant(node: exp.Expr) -> bool:
    """Return whether `node` reads no column."""
    return node.find(exp.Column, exp.Star) is None


def is_correlated(query: exp.Expr) -> bool:
    """Return whether the resolved `query` refers to a column of a query around it."""
    query = query.unnest()
    if isinstance(query, exp.SetOperation):
        return is_correlated(query.this) or is_correlated(query.expression)
    return "scope" in query.meta and query.meta["scope"].is_correlated
