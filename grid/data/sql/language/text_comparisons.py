"""Warns if a query compares a column of text with a date, a time or a number as if both were text.

If the other side has a type, as `DATE '2024-01-01'` and `5` do, DataFusion converts the text to it,
and fails on a value that it can't read. A string such as '2024-01-01' has no type of its own.
Beside text it stays text, so `'Nov-23' >= '2024-01-01'` is true.

Types alone can't tell whether that is a mistake, because ISO dates are often kept as text and then
compare correctly. We therefore look at a sample of the column, and ask only whether its values are
spelled like the string. No other spelling needs to be known. The sample is read only if a query has
such a comparison.
"""

from __future__ import annotations

import functools
import re
import sys
from collections.abc import Callable, Iterator, Mapping

from sqlglot import exp

from grid.data.sql.language.engine import evaluated, is_a
from grid.data.sql.language.scopes import Field, Fields, named
from grid.data.sql.language.tree import ALL_COMPARISONS, ORDERINGS

BOUNDS_MAX = 16
"""The number of strings in one list, such as that of IN, that are held against the sample."""
_TIME = re.compile(r"[12]\d{3}-[01]\d(-\d\d([ T]\d\d:.*)?)?|\d\d:\d\d(:[\d.]+)?")
_NUMBER = re.compile(r"[-+]?\d+(\.\d+)?")
_WRAPPERS = (exp.Alias, exp.Paren, exp.Any, exp.All, exp.Array, exp.Subquery, exp.Select)
"""The nodes that yield the values of their operands unchanged."""


class Checker:
    """Checks one query and its views. `sample` returns some values of a table's column of text.

    `is_final` is False if the query will be checked again, after its databases have been read. It
    then reports only what the samples of those databases show.
    """

    def __init__(self, sample: Callable[[str, str], list[str]], is_final: bool = True) -> None:
        self._is_final = is_final
        self._sample = functools.cache(sample)
        self._tables: dict[Field, str] = {}
        self._views: dict[str | None, list[Field]] = {}
        self._warned: set[str] = set()
        self._doubts: dict[str, None] = {}

    def check(
        self,
        tree: exp.Expr,
        tables: Mapping[str, Fields],
        view: str = "",
        scope: Mapping[str, str] | None = None,
    ) -> None:
        """Print a warning for each doubtful comparison in a translated `tree`, which uses `tables`.

        For a view, `view` is its key, and `scope` maps the names of its tables to their keys. A
        view must be checked before the queries that use it. The findings of `ambiguities.py` in the
        query and its views share one warning.
        """
        self._views[view] = tree.meta.get("fields") or []
        for name, fields in tables.items():
            self._tables |= dict.fromkeys(fields or (), scope[name] if scope else name)
        self._collect_doubts(tree)
        if self._doubts and not view:
            findings = "".join(f"\n  {each}" for each in self._doubts)
            print(
                f"grid: warning: SQL engines disagree about this query:{findings}", file=sys.stderr
            )
        for node, one, others in _operands(tree):
            strings = (each for other in others for each in self._values(other, is_constant=True))
            bounds = [each for each in strings if _TIME.fullmatch(each) or _NUMBER.fullmatch(each)]
            if bounds and (column := one.find(exp.Column)) and is_a(one, "text"):
                self._compare(column.name, self._values(one), bounds[:BOUNDS_MAX], node)

    def _collect_doubts(self, tree: exp.Expr) -> None:
        if self._is_final:
            self._doubts |= tree.meta["doubts"]
        for finding, value, pattern in tree.meta["suspicions"]:
            is_due = self._is_final or value.find(exp.Column)
            texts = self._values(value, is_loose=True) if is_due else []
            if any(re.search(pattern, each) for each in texts):
                self._doubts[finding] = None

    def _compare(self, name: str, values: list[str], bounds: list[str], node: exp.Expr) -> None:
        for bound in bounds:
            odd = _misfit(values, bound, isinstance(node, ORDERINGS))
            if odd and name not in self._warned:
                self._warned.add(name)
                remedy = f"to_timestamp({name}, FORMAT)" if _TIME.fullmatch(bound) else "a cast"
                print(
                    f"grid: warning: the column {name} is text, with values such as {odd[:40]!r}, "
                    f"so it is compared with '{bound}' letter by letter. Convert it with {remedy}, "
                    f"or write '{bound}'::TEXT if you mean text",
                    file=sys.stderr,
                )

    def _values(
        self, root: exp.Expr, is_constant: bool = False, is_loose: bool = False
    ) -> list[str]:
        """Return some texts that `root` yields. With `is_constant`, return only plain strings.

        A sample has single columns and no rows, so an expression of several columns yields nothing.
        With `is_loose`, all its columns get the same value instead, and an expression that still
        can't be computed yields those values. That suffices to look for rare characters.
        """
        found: list[str] = []
        waiting: list[exp.Expr | Field] = [root]
        # The list grows during the loop. A field that is reached twice is followed only once.
        for node in waiting:
            if isinstance(node, Field):
                table = self._tables.get(node)
                if table and table not in self._views and not is_constant:
                    found += self._sample(table, node.name)
                viewed = named(node.name, self._views.get(table, ()))
                parts: list[exp.Expr | Field] = [*node.inputs, *viewed]
                if node.item:
                    parts = [node.item]
                waiting += [each for each in parts if each not in waiting]
            elif node.is_string:
                found.append(node.name)
            elif isinstance(node, exp.Column | exp.SetOperation):
                waiting += node.meta.get("fields") or filter(None, [node.meta.get("field")])
            # The rules put `greatest` around some operands, and it returns one of its arguments.
            elif isinstance(node, _WRAPPERS) or node.name == "greatest":
                waiting += node.expressions or node.iter_expressions()
            elif not is_constant:
                found += self._computed(node, is_loose)
        return [*filter(None, dict.fromkeys(found))]

    def _computed(self, node: exp.Expr, is_loose: bool) -> list[str]:
        columns = dict.fromkeys(node.find_all(exp.Column))
        texts: list[str] = []
        for column in columns:
            if is_a(column, "text") and (is_loose or len(columns) == 1):
                texts += self._values(column, is_loose=is_loose)
        results = evaluated(node, texts) if texts else []
        return texts if is_loose and not results else results


def _operands(tree: exp.Expr) -> Iterator[tuple[exp.Expr, exp.Expr, list[exp.Expr]]]:
    """Yield each node that compares, with an operand and all that this operand is compared with."""
    for node in tree.find_all(*ALL_COMPARISONS, exp.Case):
        if node.this:
            rest = (e for e in node.iter_expressions() if e.arg_key not in ("this", "default"))
            others = [each.this if each.arg_key == "ifs" else each for each in rest]
            yield node, node.this, others
            yield from ((node, each, [node.this]) for each in others)


def _misfit(values: list[str], bound: str, is_ordered: bool) -> str:
    """Return one of `values` which shows that they can't be compared with `bound` as text, or "".

    One such value spoils an ordering. A test for equality is in doubt only if no value fits.
    """
    if _TIME.fullmatch(bound):
        # A value may be more precise than the bound, or be a date where the bound has a time too.
        form = _form(bound[: len("2024-01-01 00:00")])
        odd = [v for v in values if _form(v[: len(form)]) != form[: max(len(v), len("2024-01-01"))]]
    elif 2 * sum(_form(each) != each for each in values) > len(values):
        # Text in which most values have no digit is ordinary text, and may be compared with '0'.
        odd = [each for each in values if not _fits_number(each, bound, is_ordered)]
    else:
        return ""
    return odd[0] if odd and (is_ordered or len(odd) == len(values)) else ""


def _form(text: str) -> str:
    return re.sub(r"\d", "\0", text)


def _fits_number(value: str, bound: str, is_ordered: bool) -> bool:
    if not _NUMBER.fullmatch(value):
        # A year is a valid bound for ISO dates.
        return len(bound) == len("2024") and bool(_TIME.fullmatch(value))
    signs = (
        (value < bound, value > bound),
        (float(value) < float(bound), float(value) > float(bound)),
    )
    return not is_ordered or signs[0] == signs[1]
