"""Prints the warnings about a translated query. There are three kinds:

- A *doubt* concerns an expression that has another meaning in other engines, such as `7 / 2`. The
  rules in `ambiguities.py` have recorded these during the translation.
- A *suspicion* is a doubt that matters only for rare values, such as `upper(s)` for "ß"
  (`ambiguous_text.py`). It is printed only if a sample of the data has such a value.
- `text_comparisons.py` finds text that is compared with a date or number of another spelling.

It also refuses a query for Spark that sorts by a column with nulls, which only the data can show.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from sqlglot import exp

from grid.api.extension import tell
from grid.data.sql.language import ambiguous_spark
from grid.data.sql.language.samples import Samples
from grid.data.sql.language.scopes import Fields
from grid.data.sql.language.text_comparisons import doubtful_comparisons
from grid.data.sql.table import ViewScope


class Checker:
    """Checks one query and its views. `sample` returns some values of a table's column of text.

    `is_final` is False if the query will be checked again, after its databases have been read. It
    then reports only what the samples of those databases show. `has_nulls` says whether a
    column with a given lower-case name may have a null in some table.
    """

    def __init__(
        self,
        sample: Callable[[str, str], list[str]],
        is_final: bool = True,
        has_nulls: Callable[[str], bool] = lambda column: False,
    ) -> None:
        self._has_nulls = has_nulls
        self._is_final = is_final
        self._samples = Samples(sample)
        self._warned: set[str] = set()
        self._doubts: dict[str, None] = {}

    def check(
        self,
        tree: exp.Expr,
        tables: Mapping[str, Fields],
        view: str = "",
        scope: ViewScope | None = None,
    ) -> None:
        """Print the warnings about a translated `tree`, which uses `tables`.

        For a view, `view` is its key, and `scope` maps the names of its tables to their keys. A
        view must be checked before the queries that use it. The findings of `ambiguities.py` in the
        query and its views share one warning.
        """
        spark_spelling, sorted_columns = tree.meta.get("spark", ("", ()))
        if any(map(self._has_nulls, sorted_columns)):
            ambiguous_spark.refuse([ambiguous_spark.NULLS], spark_spelling)
        self._samples.add(tree, tables, view, scope)
        self._collect_doubts(tree)
        if self._doubts and not view:
            findings = "".join(f"\n  {each}" for each in self._doubts)
            tell(f"warning: SQL engines disagree about this query:{findings}")
        for column, warning in doubtful_comparisons(tree, self._samples):
            if column not in self._warned:
                self._warned.add(column)
                tell(f"warning: {warning}")

    def _collect_doubts(self, tree: exp.Expr) -> None:
        if self._is_final:
            self._doubts |= tree.meta["doubts"]
        for finding, value, pattern in tree.meta["suspicions"]:
            should_sample = self._is_final or value.find(exp.Column)
            texts = self._samples.values(value, is_loose=True) if should_sample else []
            if any(re.search(pattern, each) for each in texts):
                self._doubts[finding] = None
