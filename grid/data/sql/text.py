"""Answers questions about a SQL query that need no schemas, such as which tables it uses.

The command line and the script call these functions before any table has been opened. If sqlglot
can't parse the query, the answers come from its tokens and are cautious, because DataFusion may
still understand it. The functions raise SqlError if the query exceeds a limit on its size.

This module does no I/O. Most commands import it without using it, so it imports sqlglot late.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from grid.data.sql.language.parsing import Source


def tokens(text: str) -> list[str]:
    """Return the query's tokens in lower case, without comments or quotes. A string gives ""."""
    from grid.data.sql.language import parsing

    return ["" if _is_string(each) else each.text.lower() for each in parsing.tokens(text)]


def _is_string(token: Any) -> bool:
    return bool(token.token_type.name == "STRING")


def first_word(text: str) -> str:
    """Return the query's first token in lower case, or "" if it has none."""
    return next(iter(tokens(text)), "")


def is_describe(text: str) -> bool:
    """Return whether the query only asks for the names and types of columns."""
    return first_word(text) in ("describe", "desc")


def _tree(text: str) -> Any:
    from grid.data.sql.language import parsing

    statement = parsing.parse(text)
    return statement and statement.tree


def is_parsed(text: str) -> bool:
    """Return whether sqlglot can parse the query. If not, DataFusion gets it unchanged."""
    return _tree(text) is not None


def quoted(name: str) -> str:
    """Return `name` as a quoted SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def names(text: str) -> set[str]:
    """Return all words that may name a table or a column, in lower case."""
    return set(tokens(text)) - {""}


def summed(text: str) -> set[str]:
    """Return the lower-case name of every column within the argument of a `sum`."""
    from sqlglot import exp

    calls = tree.find_all(exp.Anonymous) if (tree := _tree(text)) else ()
    return {
        column.name.lower()
        for call in calls
        if call.name.lower() == "sum"
        for column in call.find_all(exp.Column)
    }


def sources(text: str) -> list[Source]:
    """Return the tables that the query names by their paths, each once."""
    from sqlglot import exp

    from grid.data.sql.language import parsing
    from grid.data.sql.table import Reader

    if tree := _tree(text):
        candidates = [
            parsing.source_of(table, text) for table in tree.find_all(exp.Table, bfs=False)
        ]
    else:
        candidates = [
            parsing.Source(token.text, (token.text,), Reader())
            for previous_word, token in zip(tokens(text), parsing.tokens(text)[1:], strict=False)
            if _is_string(token) and previous_word in ("from", "join")
        ]
    return list({source.key: source for source in candidates if source}.values())


def paths(text: str) -> list[str]:
    """Return the paths, patterns and URLs that the query reads."""
    return list(dict.fromkeys(path for source in sources(text) for path in source.paths))


def table_names(text: str) -> list[str]:
    """Return the lower-case names that the query uses as tables, except those defined by WITH."""
    from sqlglot import exp

    from grid.data.sql.language import parsing

    if not (tree := _tree(text)):
        pairs = itertools.pairwise(tokens(text))
        return [word for previous_word, word in pairs if word and previous_word in ("from", "join")]
    cte_names = {cte.alias.lower() for cte in tree.find_all(exp.CTE)}
    candidates = (
        table.name.lower()
        for table in tree.find_all(exp.Table, bfs=False)
        if isinstance(table.this, exp.Identifier) and not table.db
        if not parsing.source_of(table, text)
    )
    return [name for name in dict.fromkeys(candidates) if name not in cte_names]


def used(text: str, given: Iterable[str]) -> list[str]:
    """Return those of the table names `given` that the query may use."""
    words = names(text)
    # SHOW and `information_schema` can list all tables without naming them.
    return [name for name in given if words & {name.lower(), "show", "information_schema"}]


def tables(text: str, given: Iterable[str]) -> list[str]:
    """Return the names from `given` that the query may use, followed by the paths that it reads."""
    return list(dict.fromkeys([*used(text, given), *paths(text)]))


def columns(text: str) -> tuple[str, ...]:
    """Return the query's words in lower case. Every column that the query reads is among them.

    Return an empty tuple if the query may read columns that it doesn't name, as `SELECT *` does.
    """
    from sqlglot import exp

    words = names(text)
    tree = _tree(text)
    if not tree or is_describe(text) or words & {"natural", "information_schema"}:
        return ()
    for node in tree.walk():
        # `count(*)` reads no column. `FROM t AS u(a, b)` renames columns by position, and PIVOT
        # groups by all columns that it doesn't name.
        is_count = isinstance(node.parent, exp.Anonymous) and node.parent.name.lower() == "count"
        renames = isinstance(node, exp.Table) and node.alias_column_names
        if (isinstance(node, exp.Star) and not is_count) or renames or isinstance(node, exp.Pivot):
            return ()
    return tuple(sorted(words))


def rows(text: str) -> int | None:
    """Return n if the query has the form `SELECT * FROM table LIMIT n`, and otherwise None."""
    from sqlglot import exp

    tree = _tree(text)
    if not isinstance(tree, exp.Select) or is_describe(text):
        return None
    if {key for key, value in tree.args.items() if value} != {"expressions", "from_", "limit"}:
        return None
    table = tree.args["from_"].this
    limit = tree.args["limit"].expression
    is_plain = tree.expressions == [exp.Star()] and isinstance(table, exp.Table)
    is_plain = is_plain and not table.args.get("sample") and not table.args.get("pivots")
    return int(limit.name) if is_plain and limit and limit.is_int else None
