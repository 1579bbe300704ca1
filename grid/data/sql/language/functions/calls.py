"""Finds the translation for each function call in a query.

A translation is registered with `templates` if it is a fixed piece of SQL, and with `function` if
it must look at the arguments. A name may have both. Its function is then asked first.

For example, a template turns `lcase(s)` into `lower(s)`. The query is a sqlglot tree, in which a
call is an `exp.Anonymous`. `rules.py` visits its nodes, and calls `_call` at the end of this file.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from sqlglot import exp

from grid.api.extension import series
from grid.data.sql.errors import SqlError
from grid.data.sql.language.dialect import build
from grid.data.sql.language.engine import SCALARS, builtin_functions, builtin_scalars, hidden, is_a
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.tree import MODIFIERS, bare_call, is_constant, whole_call


@dataclass(frozen=True)
class Call:
    """A call of a function in the user's query."""

    node: exp.Anonymous
    whole: exp.Expr
    """The call together with the clauses that follow it, such as FILTER and OVER."""
    context: Context

    @property
    def arguments(self) -> list[exp.Expr]:
        """The call's arguments, without DISTINCT before them and ORDER BY after them."""
        arguments = []
        for node in self.node.expressions:
            node = node.this if isinstance(node, exp.Order) else node
            arguments += node.expressions if isinstance(node, exp.Distinct) else [node]
        return arguments

    @property
    def name(self) -> str:
        """The function's name, in lower case."""
        return self.node.name.lower()

    @property
    def is_distinct(self) -> bool:
        """True if DISTINCT precedes the arguments."""
        first = self.node.expressions[:1]
        return any(
            isinstance(each.this if isinstance(each, exp.Order) else each, exp.Distinct)
            for each in first
        )

    @property
    def order(self) -> list[exp.Expr]:
        """The keys of the ORDER BY after the arguments or in WITHIN GROUP, if there is one."""
        parent = self.node.parent
        candidates = (
            [parent.expression] if isinstance(parent, exp.WithinGroup) else self.node.expressions
        )
        return [
            key for each in candidates if isinstance(each, exp.Order) for key in each.expressions
        ]

    def error(self, message: str) -> SqlError:
        """Return an error that points at the function's name in the query."""
        return self.context.error(message, self.node)

    def counted(self, *counts: int) -> list[exp.Expr]:
        """Return the arguments. Raises SqlError unless their number is one of `counts`."""
        if len(self.arguments) not in counts:
            wanted = series(map(str, sorted(counts)), conjunction="or")
            noun = "argument" if wanted == "1" else "arguments"
            raise self.error(f"{self.name} takes {wanted} {noun}, not {len(self.arguments)}")
        return self.arguments

    def plain(self, *counts: int) -> list[exp.Expr]:
        """Return the arguments as `counted` does, and refuse the clauses of an aggregate call."""
        if self.whole is not self.node or self.is_distinct or self.order:
            raise self.error(
                f"{self.name} is not an aggregate, so it can't have "
                "DISTINCT, ORDER BY, FILTER or OVER. Leave that clause out"
            )
        return self.counted(*counts)


Translation: TypeAlias = Callable[[Call], Replacement]
"""A function that returns the replacement for `Call.whole`, or None to keep the call."""
TRANSLATIONS: dict[str, Translation] = {}
AGGREGATES: set[str] = set()
"""The names in `TRANSLATIONS` that are aggregate functions."""
TEMPLATES: dict[str, dict[int, str]] = {}
"""The templates of each function, by their number of arguments."""


def function(*names: str) -> Callable[[Translation], Translation]:
    """Return a decorator that registers the translation of the functions with these names."""

    def register(translation: Translation) -> Translation:
        TRANSLATIONS.update(dict.fromkeys(names, translation))
        return translation

    return register


def aggregate(*names: str) -> Callable[[Translation], Translation]:
    """Return a decorator like that of `function`, for aggregate functions."""
    AGGREGATES.update(names)
    return function(*names)


def templates(table: Mapping[str, str | Sequence[str]]) -> None:
    """Register functions that are translated by filling in a template in DataFusion's dialect.

    A key has one or more names, separated by spaces. Its value has a template for each number of
    arguments, which is the highest $N in the template: `{"lcase lowercase": "lower($1)"}`. A call
    with another number is an error, unless DataFusion has a function of that name too.
    """
    for names, forms in table.items():
        for form in [forms] if isinstance(forms, str) else forms:
            count = max(map(int, re.findall(r"\$(\d+)", form)), default=0)
            for name in names.split():
                TEMPLATES.setdefault(name, {})[count] = form


def _from_template(call: Call) -> Replacement:
    forms = TEMPLATES.get(call.name, {})
    if not forms or (len(call.arguments) not in forms and call.name in builtin_functions()):
        return None
    arguments = call.plain(*forms)
    return build(forms[len(arguments)], *arguments)


_IGNORED_BY = {
    "DISTINCT": r"corr|covar.*|regr_.*|approx_(percentile.*|quantile)|percentile_approx"
    r"|nth_value|lag|lead",
    "ORDER BY": r"percentile(_approx)?|approx_(percentile|quantile)",
    "RESPECT NULLS": r"collect_.*|mode|quantile.*|percentile.*|(arg_?)?(max|min)(_by)?|any_value",
    "a second argument": r"(first|last)_value",
}
"""The aggregates and window functions in which each clause would have no effect."""


def _refuse_ignored_clauses(call: Call) -> None:
    """Raise SqlError if `call` has a clause that DataFusion or a translation would drop."""
    if call.name in builtin_scalars():
        call.plain(len(call.arguments))
    presence = {
        "DISTINCT": call.is_distinct,
        "ORDER BY": call.order,
        "RESPECT NULLS": isinstance(call.node.parent, exp.RespectNulls),
        "a second argument": call.arguments[1:],
    }
    for clause, names in _IGNORED_BY.items():
        if presence[clause] and re.fullmatch(names, call.name):
            raise call.error(f"{call.name} can't have {clause}. Rewrite the call without it")


@rule(exp.Anonymous, *MODIFIERS)
def _call(whole: exp.Expr, context: Context) -> Replacement:
    node = bare_call(whole)
    if not isinstance(node, exp.Anonymous) or whole_call(node) is not whole:
        return None
    call = Call(node, whole, context)
    _refuse_ignored_clauses(call)
    translation = TRANSLATIONS.get(call.name)
    replacement = (translation(call) if translation else None) or _from_template(call)
    # DataFusion's optimizer reasons wrongly about casts and quotients, so `hidden` wraps them in
    # `greatest(…)` (`barriers.py`). No rule sees a replacement, so that must be done here.
    is_lossy = isinstance(replacement, exp.Cast | exp.Div) and not is_constant(replacement)
    return (
        hidden(replacement)
        if replacement and is_lossy and is_a(replacement, *SCALARS)
        else replacement
    )
