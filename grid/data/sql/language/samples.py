"""Finds example values of a string expression, without running its query.

Some warnings apply only to certain data. For example, engines disagree about `upper(s)` only if `s`
contains a letter such as "ß". `checker.py` therefore asks for some values of `s`.

The expression may be far from the table that stores its data, as `c` is in

    SELECT upper(c) FROM (SELECT trim(city) AS c FROM shops)

Name resolution has linked each column of the sqlglot tree to a `Field`, in `meta["field"]`. A field
has an `item` if a SELECT expression computes it, and `inputs` if it passes on other fields, as in a
UNION. We follow those links from `c` to `trim(city)`, and on to `shops.city`. We then read a sample
of that column, and let DataFusion apply `trim` to it.

A column's sample is read only on demand, and only once.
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
    """Traces the expressions of one query and its views back to sampled values.

    `sample(key, column)` returns some values of a text column. A *key* identifies a table or view
    among all that the query uses. Names won't do, because each view has its own table names.
    """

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
        """Record where the columns of the resolved query `tree` come from.

        `tables` has the columns of each table that it names. If the query defines a view, `view` is
        the view's key, and `scope` maps those names to keys. Otherwise they are "" and None.
        """
        self._views[view] = tree.meta.get("fields") or []
        for name, fields in tables.items():
            self._tables |= dict.fromkeys(fields or (), scope[name] if scope else name)

    def values(
        self, root: exp.Expr, is_constant: bool = False, is_loose: bool = False
    ) -> list[str]:
        """Return some distinct, non-empty values of the expression `root`.

        - By default, only expressions of one column are evaluated. Each column is sampled by
          itself, so we don't know which values share a row, and `a || b` yields nothing.
        - `is_loose` accepts made-up rows: each sampled value stands in for both `a` and `b`. If the
          expression still can't be computed, the sampled values themselves are returned. That
          suffices to look for rare characters.
        - With `is_constant`, return only the string literals that reach `root` unchanged. No table
          is sampled then, and nothing is evaluated.
        """
        texts: list[str] = []
        queue: list[exp.Expr | Field] = [root]
        # Walk from `root` towards the origins of its values. Each node either adds to `texts`, or
        # appends its own sources to `queue`. A field's sources are not appended a second time.
        for node in queue:
            if isinstance(node, Field):
                # A stored table's column is sampled. A view's column leads to that view's result.
                # Others lead to the expression that computes them (`item`), or else to the fields
                # that they pass on (`inputs`).
                table = self._tables.get(node)
                if table and table not in self._views and not is_constant:
                    texts += self._sample(table, node.name)
                view_fields = named(node.name, self._views.get(table, ()))
                sources: list[exp.Expr | Field] = [*node.inputs, *view_fields]
                if node.item:
                    sources = [node.item]
                queue += [each for each in sources if each not in queue]
            elif node.is_string:
                texts.append(node.name)
            elif isinstance(node, exp.Column | exp.SetOperation):
                # The resolver has noted the "fields" of a UNION's result, and a column's "field".
                queue += node.meta.get("fields") or filter(None, [node.meta.get("field")])
            # The rules put `greatest` around some operands, and it returns one of its arguments.
            elif isinstance(node, _WRAPPERS) or node.name == "greatest":
                queue += node.expressions or node.iter_expressions()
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
