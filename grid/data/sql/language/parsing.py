"""Parses a query into a syntax tree, enforces the limits on its size, and finds its tables.

The command line, the script and the planning task each parse the query. They must agree on the
tables that it uses, so they all ask `source_of`.
"""

from __future__ import annotations

import contextlib
import functools
import re
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from sqlglot import exp
from sqlglot.errors import SqlglotError
from sqlglot.tokenizer_core import Token, TokenType

from grid.data.sql import errors
from grid.data.sql.errors import SqlError
from grid.data.sql.language.dialect import DIALECT, write
from grid.data.sql.table import Reader

LENGTH_MAX = 2_000_000
"""The length of the longest query, in characters. A list of 100,000 ids fits into it."""
DEPTH_MAX = 1000
"""The depth of the deepest syntax tree. Each operator in `a + b + c` adds a level, and a nested
query adds three. DataFusion recurses over its plans, and overflows its stack on deeper ones.
"""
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
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(max(before, DEPTH_MAX * FRAMES_PER_LEVEL))
    try:
        yield
    except RecursionError:
        raise _too_deep() from None
    finally:
        sys.setrecursionlimit(before)


def _too_deep() -> SqlError:
    return SqlError(
        f"the query is nested more than {DEPTH_MAX} levels deep, which is the limit. "
        "Split it into several queries, or put its values into a table and join that"
    )


@functools.lru_cache(maxsize=8)
def tokens(text: str) -> list[Token]:
    """Return the tokens of `text`, up to an unclosed quote. The list is cached, so don't modify it.

    Raises SqlError if the text is too long.
    """
    if len(text) > LENGTH_MAX:
        raise SqlError(
            f"the query has {len(text):,} characters, and the limit is {LENGTH_MAX:,}. "
            "Put its values into a file, and join that file as a table"
        )
    tokenizer = DIALECT.tokenizer()
    with contextlib.suppress(SqlglotError):
        tokenizer.tokenize(text)
    return tokenizer.tokens


@functools.lru_cache(maxsize=8)
def parse(text: str) -> Statement | None:
    """Return the query in `text`, or None if sqlglot can't parse it or it is no query.

    The tree is cached, so copy it before you change it. Raises SqlError if the query exceeds a
    limit.
    """
    words = tokens(text)
    start = 0
    if words and words[0].text.lower() == "explain":
        starts = (at for at, word in enumerate(words) if word.text.lower() in _QUERY_STARTS)
        start = next(starts, 0)
    elif words and words[0].text.lower() in ("describe", "desc"):
        start = 1
    if not words[start:] or not _is_complete(text, words):
        return None
    prefix, words = "".join(f"{word.text} " for word in words[:start]), words[start:]
    if start and words[0].text.lower() not in _QUERY_STARTS:
        words = [Token(TokenType.FROM, "FROM"), *words]
    try:
        with deep_recursion():
            trees = DIALECT.parser().parse(words, text)
    except SqlglotError:
        return None
    found = [tree for tree in trees if tree and not isinstance(tree, exp.Semicolon)]
    if len(found) != 1 or not isinstance(found[0], exp.Query | exp.Values | exp.Pivot):
        return None
    _balance(found[0])
    level = found
    for _ in range(DEPTH_MAX):
        if not (level := [child for node in level for child in node.iter_expressions()]):
            return Statement(prefix, found[0])
    raise _too_deep()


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
        is_string = text[node.meta.get("start", 0)] == "'"
        if is_string or re.search(r"[./]", node.name):
            return Source(node.name, (node.name,), Reader())
    if not isinstance(node, exp.Anonymous) or node.name.lower() not in READERS:
        return None
    usage = f"{node.name} takes a path in quotes or a list of paths, and then NAME = VALUE options"
    try:
        first, *rest = node.expressions
        paths = _constant(first)
        paths = paths if isinstance(paths, list) else [paths]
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
