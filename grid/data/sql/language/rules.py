"""Applies rules to a syntax tree whose names have been resolved.

A rule is a function that is registered for some kinds of node. It returns a replacement for the
node, or None to keep the node, which it may have changed in place. The tree is visited from the
leaves to the root, so a rule sees operands that are final and have a type. No rule is applied to a
replacement, which must therefore be in DataFusion's dialect.

Equal expressions must stay equal, because DataFusion matches the items of a SELECT with the keys of
GROUP BY by comparing them. A rule for an expression should therefore not depend on the clause in
which the expression stands.

The tree is sqlglot's. There, `node.this` is the first operand, `node.expression` is the second,
`node.expressions` is a list of operands, and `node.meta` is a dict for our own annotations. A
function call is an `exp.Anonymous`. An *item* is one expression in the list after SELECT.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from sqlglot import exp

from grid.data.sql.errors import SqlError
from grid.data.sql.language.dialect import operand
from grid.data.sql.language.parsing import error_at
from grid.data.sql.language.scopes import Field

_FIRST = ("with_", "from_", "joins", "this", "expression", "expressions")
"""The order in which the parts of a node are visited. Tables precede the expressions that read
them, and the items of a SELECT precede the clauses that may refer to them.
"""


class Suspicion(NamedTuple):
    """A warning, `finding`, that is printed only if a sample of `value` matches `pattern`."""

    finding: str
    value: exp.Expr
    pattern: str


@dataclass(frozen=True)
class Context:
    """The facts about the whole query that a rule may need."""

    text: str
    """The query as the user wrote it."""
    huge: Collection[str] | None
    """The names of the integer columns whose sums may exceed 64 bits, by their statistics.

    It is None if the plan only serves to choose what to fetch from a database.
    """
    is_for_spark: bool = False
    """Whether the query has a spelling that only Spark knows (`ambiguous_spark.py`)."""

    grouped_columns: set[Field] = field(default_factory=set)
    """The columns of the views that group their rows or remove duplicates."""
    draws: Iterator[int] = field(default_factory=itertools.count)
    """Numbers the calls of `random()` and `uuid()`."""

    doubts: dict[str, None] = field(default_factory=dict)
    """The findings of `ambiguities.py`, in their order."""
    suspicions: list[Suspicion] = field(default_factory=list)

    def doubt(self, text: str) -> None:
        """Note that other engines give a part of the query another meaning."""
        self.doubts[text] = None

    def error(self, message: str, node: exp.Expr) -> SqlError:
        """Return an error that points at `node` in the query."""
        return error_at(message, self.text, node)


Replacement: TypeAlias = exp.Expr | None
"""The node to put in place of the one that was examined, or None to keep that one."""
Rule: TypeAlias = Callable[[exp.Expr, Context], Replacement]
_RULES: dict[type[exp.Expr], list[Rule]] = defaultdict(list)


def rule(*kinds: type[exp.Expr]) -> Callable[[Rule], Rule]:
    """Return a decorator that registers a rule for the nodes of exactly these classes."""

    def register(function: Rule) -> Rule:
        for kind in kinds:
            _RULES[kind].append(function)
        return function

    return register


def applied(node: exp.Expr, context: Context) -> exp.Expr:
    """Apply the rules within `node` and to `node` itself. Return the node or its replacement."""
    for key in sorted(
        node.args, key=lambda key: _FIRST.index(key) if key in _FIRST else len(_FIRST)
    ):
        value = node.args[key]
        if isinstance(value, exp.Expr):
            node.set(key, applied(value, context))
        elif isinstance(value, list):
            node.set(
                key,
                [applied(each, context) if isinstance(each, exp.Expr) else each for each in value],
            )
    is_operand = isinstance(
        node.parent, exp.Binary | exp.Predicate | exp.Unary | exp.Bracket | exp.AtTimeZone
    )
    for each in _RULES.get(type(node), ()):
        if (replacement := each(node, context)) is not None:
            return operand(replacement) if is_operand and replacement is not node else replacement
    return node
