"""Takes a query from the user's text to the text that DataFusion runs.

The steps are: parse it (`parsing.py`), refuse the clauses that would have no effect (`clauses.py`),
rewrite the syntax that DataFusion lacks (`syntax.py`), resolve its names (`names.py`), apply the
rules (`rules.py`), and write the tree (`dialect.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from sqlglot import exp
from sqlglot.errors import UnsupportedError
from sqlglot.tokenizer_core import TokenType

from grid.data.sql.errors import SqlError, at

# Importing a module registers its rules. The rules for one node are tried in this order.
from grid.data.sql.language import (  # noqa: F401
    ambiguities,
    ambiguous_spark,
    ambiguous_text,
    clauses,
    coercions,
    conversions,
    correlation,
    decimals,
    floats,
    functions,
    operators,
    outer_joins,
    parsing,
    rules,
    subqueries,
    workarounds,
)

# These rules must be tried last, because they hide what the others look for.
from grid.data.sql.language.barriers import hide_moving_totals, hide_patterns, with_hidden_orders
from grid.data.sql.language.dialect import write
from grid.data.sql.language.names import Resolver
from grid.data.sql.language.syntax import rewritten

_CARET = (
    "^ is a power in some SQL engines, and the exclusive or in others. "
    "Write a ** b for a power, or (a | b) - (a & b) for the exclusive or"
)


def translate(
    text: str,
    tables: Collection[str],
    plan: Callable[[str], Any],
    huge: Collection[str] | None,
    check: Callable[..., None] | None = None,
    is_view: bool = False,
) -> str:
    """Return the query `text` in DataFusion's dialect, or unchanged if sqlglot can't parse it.

    `tables` has the names of the tables that the query may use, and `plan` returns the `DataFrame`
    for a SQL text that uses them. `huge` names the columns whose sums may exceed 64 bits. `check`
    is called with the translated tree and the columns of each table. `is_view` says that the query
    will be a part of another. Raises SqlError if a name is unknown, if DataFusion would answer the
    query wrongly, or if its author probably means something else.
    """
    for token in parsing.tokens(text):
        if token.token_type is TokenType.CARET:
            raise at(_CARET, text, token.start, token.end + 1)
    statement = parsing.parse(text)
    first_words = [each.text.lower() for each in parsing.tokens(text)[:2]]
    if statement is None and first_words == ["show", "tables"]:
        return f"SELECT unnest({write(exp.convert(sorted(tables)))}) AS name"
    if statement is None:
        clauses.check_words(text)
        return text
    clauses.check(statement.tree, text)
    spark_spelling = ambiguous_spark.spelling_in(statement.tree, text)
    context = rules.Context(text, huge, is_for_spark=bool(spark_spelling))
    if spark_spelling:
        ambiguous_spark.check_spellings(statement.tree, context)
    try:
        with parsing.deep_recursion():
            tree = rewritten(statement.tree.copy(), text)
            (resolver := Resolver(text, tables, plan)).query(tree, None, ())
            context.grouped_columns.update(outer_joins.grouped_columns(resolver.tables, plan))
            outer_joins.rename_namesakes(tree)
            tree = rules.applied(tree, context)
            if spark_spelling:
                tree.meta["spark"] = (
                    spark_spelling,
                    ambiguous_spark.sorted_columns(statement.tree, context),
                )
                ambiguous_spark.refuse(context.doubts, spark_spelling)
            tree.meta.update(doubts=context.doubts, suspicions=context.suspicions)
            if check:
                check(tree, resolver.tables)
            hide_patterns(tree)
            hide_moving_totals(tree)
            return statement.prefix + write(with_hidden_orders(tree, is_view))
    except UnsupportedError as error:
        raise SqlError(
            f"the query uses syntax that is not supported: {error}. Rewrite it without that part"
        ) from None
