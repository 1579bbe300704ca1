"""Finds example values of a string expression, without running its query.

A column is followed through subqueries and views to the tables that store it. Their samples are
read only on demand, and only once.

`checker.py` uses the values to decide whether a warning applies to the data. For `trim(city)`, they
are the result of applying `trim` to a sample of the column `city`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping

from sqlglot import exp

from grid.data.sql.language.engine import evaluated, is_a
from grid.data.sql.language.scopes import Field, Fields, named
from grid.data.sql.table import ViewScope

_WRAPPERS = (exp.Alias, exp.Paren, exp.Any, exp.All, exp.Array, exp.Subquery, exp.Select)
"""The nodes that yield the values of their operands unchanged."""


class Samples:
    """Serves one query and its views. `sample` returns some values of a table's column of text."""

    def __init__(self, sample: Callable[[str, str], list[str]]) -> None:
        self._sample = functools.cache(sample)
        self._tables: dict[Field, str] = {}
        """The key of the table or view that each field belongs to."""
        self._views: dict[str | None, list[Field]] = {}
        """The result columns of each view, by its key. The main query has the key ""."""

    def add(
        self,
        tree: exp.Expr,
        tables: Mapping[str, Fields],
        view: str,
        scope: ViewScope | None,
    ) -> None:
        """Note where the columns of `tree` come from. `Checker.check` has the arguments."""
        self._views[view] = tree.meta.get("fields") or []
        for name, fields in tables.items():
            self._tables |= dict.fromkeys(fields or (), scope[name] if scope else name)

    def values(
        self, root: exp.Expr, is_constant: bool = False, is_loose: bool = False
    ) -> list[str]:
        """Return some texts that `root` yields. With `is_constant`, return only plain strings.

        A sample has single columns and no rows, so an expression of several columns yields nothing.
        With `is_loose`, all its columns get the same value instead, and an expression that still
        can't be computed yields those values. That suffices to look for rare characters.
        """
        texts: list[str] = []
        waiting: list[exp.Expr | Field] = [root]
        # The list grows during the loop. A field that is reached twice is followed only once.
        for node in waiting:
            if isinstance(node, Field):
                table = self._tables.get(node)
                if table and table not in self._views and not is_constant:
                    texts += self._sample(table, node.name)
                view_fields = named(node.name, self._views.get(table, ()))
                parts: list[exp.Expr | Field] = [*node.inputs, *view_fields]
                if node.item:
                    parts = [node.item]
                waiting += [each for each in parts if each not in waiting]
            elif node.is_string:
                texts.append(node.name)
            elif isinstance(node, exp.Column | exp.SetOperation):
                waiting += node.meta.get("fields") or filter(None, [node.meta.get("field")])
            # The rules put `greatest` around some operands, and it returns one of its arguments.
            elif isinstance(node, _WRAPPERS) or node.name == "greatest":
                waiting += node.expressions or node.iter_expressions()
            elif not is_constant:
                texts += self._computed(node, is_loose)
        return [*filter(None, dict.fromkeys(texts))]

    def _computed(self, node: exp.Expr, is_loose: bool) -> list[str]:
        """Evaluate `node` on the samples of its text columns. `values` explains `is_loose`."""
        columns = dict.fromkeys(node.find_all(exp.Column))
        texts: list[str] = []
        for column in columns:
            if is_a(column, "text") and (is_loose or len(columns) == 1):
                texts += self.values(column, is_loose=is_loose)
        results = evaluated(node, texts) if texts else []
        return texts if is_loose and not results else results
