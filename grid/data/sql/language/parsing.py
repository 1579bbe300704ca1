"""Parses a query into a syntax tree, enforces the limits on its size, and finds its tables.

The command line, the script and the planning task each parse the query. They must agree on the
tables that it uses, so they all ask `source_of`.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from sqlglot import exp
from sqlglot.errors import ParseError, SqlglotError
from sqlglot.helper import ensure_list
from sqlglot.tokenizer_core import Token, TokenType

from grid.data.sql import errors
from grid.data.sql.errors import SqlError
from grid.data.sql.language.dialect import DIALECT, write
from grid.data.sql.table import Reader

LENGTH_MAX = 2_000_000
"""The length of the longest query, in characters. A list of 100,000 ids fits into it."""
DEPTH_MAX = 1000
"""The depth of the deepest syntax tree. Each operator in `a + b + c` and each UNION adds a level.

DataFusion recurses over expressions and plans, and its process dies if the stack overflows. This
limit and the next three stay below the depths at which that happens with a stack of 8 MB.
"""
BRACKETS_MAX = 200
"""The number of brackets that may be open at once."""
SUBQUERIES_MAX = 100
"""The number of queries that may be nested within each other."""
STEPS_MAX = 500
"""The length of the longest chain of queries in which each reads the previous one, as with WITH."""
CHAIN_MAX = 32
"""A chain with more ANDs or ORs than this is regrouped into a balanced tree, to keep it shallow."""
FRAMES_PER_LEVEL = 40
"""The number of Python calls that sqlglot's parser may nest for one level of the tree."""
READERS = {
    "read_csv": "csv",
    "read_csv_auto": "csv",
    "read_json": "json",
    "read_json_auto": "json",
    "read_ndjson": "json",
    "read_ndjson_auto": "json",
    "read_parquet": "parquet",
    "parquet_scan": "parquet",
    "read_xlsx": "xlsx",
    "read_excel": "xlsx",
}
"""The functions that read files, by their names in DuckDB, with the format that each one reads."""
_BRACKETS = {
    **dict.fromkeys((TokenType.L_PAREN, TokenType.L_BRACKET, TokenType.L_BRACE), 1),
    **dict.fromkeys((TokenType.R_PAREN, TokenType.R_BRACKET, TokenType.R_BRACE), -1),
}
_QUOTES = ("'", '"', "`", "$")
_QUERY_STARTS = frozenset({"select", "with", "from", "values", "table", "("})


class Statement(NamedTuple):
    """A parsed query."""

    prefix: str
    """The words that precede the query, such as "DESCRIBE " or "EXPLAIN ANALYZE ", or ""."""
    tree: exp.Expr


class Source(NamedTuple):
    """A table that a query names by its path, or with a function such as `read_csv`."""

    key: str
    """The name under which the table is registered: the path, or the text of the call."""
    paths: tuple[str, ...]
    reader: Reader


@contextlib.contextmanager
def deep_recursion() -> Iterator[None]:
    """Let Python recurse deeply enough for any tree within `DEPTH_MAX`.

    Raises SqlError if the block recurses even more deeply.
    """
    previous_limit = sys.getrecursionlimit()
    sys.setrecursionlimit(max(previous_limit, DEPTH_MAX * FRAMES_PER_LEVEL))
    try:
        yield
    except RecursionError:
        raise _too_deep(DEPTH_MAX, "levels of operators") from None
    finally:
        sys.setrecursionlimit(previous_limit)


def _too_deep(limit: int, what: str) -> SqlError:
    return SqlError(
        f"the query has more than {limit} {what}, which is the limit. "
        "Split it into several queries, or put its values into a table and join that"
    )


@functools.lru_cache(maxsize=8)
def tokens(text: str) -> list[Token]:
    """Return the tokens of `text`, up to an unclosed quote. The list is cached, so don't modify it.

    Raises SqlError if the text is too long or has too many open brackets.
    """
    if len(text) > LENGTH_MAX:
        raise SqlError(
            f"the query has {len(text):,} characters, and the limit is {LENGTH_MAX:,}. "
            "Put its values into a file, and join that file as a table"
        )
    tokenizer = DIALECT.tokenizer()
    with contextlib.suppress(SqlglotError):
        tokenizer.tokenize(text)
    depth_changes = (_BRACKETS.get(token.token_type, 0) for token in tokenizer.tokens)
    if max(itertools.accumulate(depth_changes), default=0) > BRACKETS_MAX:
        raise _too_deep(BRACKETS_MAX, "nested brackets")
    return tokenizer.tokens


@functools.lru_cache(maxsize=8)
def outline(text: str) -> str:
    """Return the tokens of `text` in upper case, with one space between them and no comments.

    A string or a quoted name is reduced to its closing quote, so it can't be taken for a keyword.
    """
    spellings = (text[token.start : token.end + 1] for token in tokens(text))
    return " ".join(each[-1] if each.endswith(_QUOTES) else each.upper() for each in spellings)


@functools.lru_cache(maxsize=8)
def parse(text: str) -> Statement | None:
    """Return the query in `text`, or None if sqlglot can't parse it or it is no query.

    The tree is cached, so copy it before you change it. Raises SqlError if the query exceeds a
    limit.
    """
    words = tokens(text)
    keyword = words[0].text.lower() if words else ""
    # `start` is the index of the first token after a prefix such as EXPLAIN ANALYZE.
    start = 0
    if keyword == "explain":
        starts = (index for index, word in enumerate(words) if word.text.lower() in _QUERY_STARTS)
        start = next(starts, 0)
    elif keyword in ("describe", "desc"):
        start = 1
    if not words[start:] or not _is_complete(text, words):
        return None
    prefix = "".join(f"{word.text} " for word in words[:start])
    words = words[start:]
    # `DESCRIBE t` is parsed as `DESCRIBE FROM t`.
    if start and words[0].text.lower() not in _QUERY_STARTS:
        words = [Token(TokenType.FROM, "FROM"), *words]
    try:
        with deep_recursion():
            trees = DIALECT.parser().parse(words, text)
    except SqlglotError:
        return None
    statements = [tree for tree in trees if tree and not isinstance(tree, exp.Semicolon)]
    if len(statements) != 1 or not isinstance(statements[0], exp.Query | exp.Values | exp.Pivot):
        return None
    _balance(statements[0])
    with deep_recursion():
        _check_depth(statements[0], 1, 0, {})
    return Statement(prefix, statements[0])


def first_mistake(text: str) -> int:
    """Return the offset of the token at which sqlglot fails to parse `text`, or 0 if unknown."""
    try:
        with deep_recursion():
            DIALECT.parser().parse(tokens(text), text)
    except ParseError as error:
        details = error.errors[0] if error.errors else {}
        for token in tokens(text):
            if (token.line, token.col) == (details.get("line"), details.get("col")):
                return token.start
    return 0


def _check_depth(node: exp.Expr, depth: int, nesting: int, ctes: dict[str, int]) -> int:
    """Raise SqlError if the tree below `node` exceeds a limit. Return its longest chain of queries.

    `depth` and `nesting` count the nodes and the SELECTs above. `ctes` has the length of the chain
    for each WITH table that has been visited.
    """
    if isinstance(node, exp.Select):
        nesting += 1
    if depth > DEPTH_MAX:
        raise _too_deep(DEPTH_MAX, "levels of operators")
    if nesting > SUBQUERIES_MAX:
        raise _too_deep(SUBQUERIES_MAX, "nested subqueries")
    chain_length = ctes.get(node.name.lower(), 0) if isinstance(node, exp.Table) else 0
    # Visit WITH first, so that `ctes` is filled before its tables are used. A WITH query adds to
    # the chain only where it is read, not where it is defined.
    for child in sorted(node.iter_expressions(), key=lambda each: not isinstance(each, exp.With)):
        child_length = _check_depth(child, depth + 1, nesting, ctes)
        chain_length = (
            chain_length if isinstance(child, exp.With) else max(chain_length, child_length)
        )
    if isinstance(node, exp.Select):
        chain_length += 1
    if chain_length > STEPS_MAX:
        raise _too_deep(STEPS_MAX, "queries that each read the previous one")
    if isinstance(node, exp.CTE):
        ctes[node.alias.lower()] = chain_length
    return chain_length


def _is_complete(text: str, words: list[Token]) -> bool:
    """Return whether the tokenizer reached the end of `text`, where only comments may follow."""
    try:
        return not DIALECT.tokenize(text[words[-1].end + 1 :])
    except SqlglotError:
        return False


def _balance(tree: exp.Expr) -> None:
    """Regroup long chains of AND or OR, such as generated filters have, into balanced trees."""
    for top in [node for node in tree.find_all(exp.And, exp.Or) if not node.same_parent]:
        terms = list(top.flatten(unnest=False))
        if len(terms) <= CHAIN_MAX:
            continue
        while len(terms) > 1:
            pairs = zip(terms[::2], terms[1::2], strict=False)
            odd = terms[len(terms) // 2 * 2 :]
            terms = [exp.Paren(this=type(top)(this=a, expression=b)) for a, b in pairs] + odd
        top.replace(terms[0])


def source_of(table: exp.Table, text: str) -> Source | None:
    """Return the files that `table` names, or None if it has a plain name or is another function.

    Raises SqlError if the arguments of a function such as `read_csv` are malformed.
    """
    node = table.this
    if isinstance(node, exp.Identifier) and node.quoted and not table.db:
        # The tree doesn't say which quotes were used, so look at the name's offset in `text`.
        # 'sales' is always a path. A name in double quotes is one only if it has a dot or a slash.
        is_string = text[node.meta.get("start", 0)] == "'"
        if is_string or re.search(r"[./]", node.name):
            return Source(node.name, (node.name,), Reader())
    # `Anonymous` is sqlglot's node for a call of a function that it has no class for.
    if not isinstance(node, exp.Anonymous) or node.name.lower() not in READERS:
        return None
    usage = f"{node.name} takes a path in quotes or a list of paths, and then NAME = VALUE options"
    try:
        first, *rest = node.expressions
        paths = ensure_list(_constant(first))
        options = dict(map(_option, rest))
    except ValueError:
        paths = []
    if not paths or not all(isinstance(path, str) for path in paths):
        raise error_at(usage, text, node)
    reader = Reader(READERS[node.name.lower()], options)
    return Source(write(node), tuple(paths), reader)


def _option(node: exp.Expr) -> tuple[str, Any]:
    if not isinstance(node, exp.EQ | exp.PropertyEQ | exp.Kwarg):
        raise ValueError(f"{node} is no option")
    return node.this.name.lower(), _constant(node.expression)


def _constant(node: exp.Expr) -> Any:
    """Return the Python value of a literal, or of a list or struct of literals."""
    if isinstance(node, exp.Array):
        return [_constant(each) for each in node.expressions]
    if isinstance(node, exp.Struct):
        return {each.this.name: _constant(each.expression) for each in node.expressions}
    # DuckDB accepts a bare word or a name in double quotes as a string.
    if isinstance(node, exp.Column | exp.ByteString | exp.RawString):
        return node.name
    return node.to_py()


def error_at(message: str, text: str, node: exp.Expr) -> SqlError:
    """Return an error that underlines the first word of `node` in the query `text`."""
    for each in node.dfs():
        if "start" in each.meta and text[each.meta["start"] :]:
            return errors.at(message, text, each.meta["start"], each.meta["end"] + 1)
    return SqlError(message)
