"""Finds the translation for each function call in a query."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from sqlglot import exp

from grid.data.sql.language.rules import Context, rule
from grid.data.sql.language.tree import MODIFIERS, whole_call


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
        found = []
        for node in self.node.expressions:
            node = node.this if isinstance(node, exp.Order) else node
            found += node.expressions if isinstance(node, exp.Distinct) else [node]
        return found


Translation: TypeAlias = Callable[[Call], exp.Expr | None]
"""A function that returns the replacement for `Call.whole`, or None to keep the call."""
TRANSLATIONS: dict[str, Translation] = {}


def function(*names: str) -> Callable[[Translation], Translation]:
    """Return a decorator that registers the translation of the functions with these names."""

    def register(translation: Translation) -> Translation:
        TRANSLATIONS.update(dict.fromkeys(names, translation))
        return translation

    return register


@rule(exp.Anonymous, *MODIFIERS)
def _call(whole: exp.Expr, context: Context) -> exp.Expr | None:
    node = whole
    while isinstance(node, MODIFIERS):
        node = node.this
    if not isinstance(node, exp.Anonymous) or whole_call(node) is not whole:
        return None
    translation = TRANSLATIONS.get(node.name.lower())
    return translation(Call(node, whole, context)) if translation else None
