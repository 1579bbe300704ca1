"""Finds the WITH queries that must be computed once, and cuts them out of the query's text.

DataFusion computes a WITH query again for each use (apache/datafusion#8777). That is wrong if the
query has several right answers, because its uses may then get different ones. A sample is such a
query, and so is any that numbers tied rows, takes the first few rows, or adds up floats.

`query.py` therefore runs such a WITH query by itself, and gives the main query its result as a
table. Both texts are cut from the user's own, so that they mean exactly what the user wrote.

For example, take `WITH s AS (FROM t LIMIT 5) FROM s a JOIN s b USING (id)`. The five rows are
computed first. The body of `s` is then replaced by `(FROM "with 1")`, which reads those rows.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from sqlglot import exp
from sqlglot.tokenizer_core import TokenType

from grid.data.sql.language import parsing
from grid.data.sql.language.ambiguous_spark import HINT, spelling_in

_CHOOSING: Final = (exp.Limit, exp.Offset, exp.Fetch, exp.TableSample, exp.Window)
"""The nodes that pick or number rows, and may do so differently in each run."""
_UNSTEADY: Final = re.compile(
    r"rand(om)?|uuid(v4)?|sum|avg|mean|corr|(std|var|covar|regr_|approx_|collect_|arg_).*"
    r"|first|last|\w+_(value|by|agg|approx)|list(agg)?|group_concat"
)
"""The names of the functions that are random, or whose result depends on the order of the rows."""


class Shared(NamedTuple):
    """A WITH query that is used several times."""

    name: str
    alone: str
    """A complete query that returns its rows."""
    rest: str
    """The main query, in which it only reads those rows."""


def first(text: str, table: str) -> Shared | None:
    """Return the first WITH query of `text` that must be computed once, or None if there is none.

    `table` is the quoted name by which `Shared.rest` reads its rows.
    """
    statement = parsing.parse(text)
    if statement is None or statement.prefix:
        return None
    tree = statement.tree
    # The names of the WITH queries so far that have several right answers. A query that reads one
    # of them has several too.
    unsteady = set[str]()
    # Sorted by their ends, the WITH queries come after those that they read.
    for cte in sorted(tree.find_all(exp.CTE), key=lambda each: _span(each, text)[2]):
        if not any(_is_nondeterministic(node, unsteady) for node in cte.this.walk()):
            continue
        unsteady.add(name := cte.alias.lower())
        owner = cte.find_ancestor(exp.Query) or tree
        # `owner` is the query that has this WITH clause, and so contains all uses of the name.
        # The uses within a recursive query's own body don't count.
        if _uses(name, owner) - _uses(name, cte) > 1:
            _, body, end = _span(cte, text)
            # Both parts are checked as Spark's, whichever of them has Spark's spelling.
            mark = f"\n{HINT} */" if spelling_in(tree, text) else ""
            rest = f"{text[:body]}(FROM {table}){text[end:]}"
            return Shared(cte.alias, _alone(cte, text) + mark, rest + mark)
    return None


def _is_nondeterministic(node: exp.Expr, unsteady: set[str]) -> bool:
    """Return True if `node` may give other rows in another run, as the tables `unsteady` may."""
    if isinstance(node, exp.Table):
        return node.name.lower() in unsteady
    if isinstance(node, exp.Anonymous):
        return bool(_UNSTEADY.fullmatch(node.name.lower()))
    return isinstance(node, _CHOOSING) or (
        isinstance(node, exp.Distinct) and bool(node.args.get("on"))
    )


def _uses(name: str, within: exp.Expr) -> int:
    return sum(table.name.lower() == name for table in within.find_all(exp.Table))


def _span(cte: exp.Expr, text: str) -> tuple[int, int, int]:
    """Return the offsets of a WITH query's name, of its opening bracket, and of its end.

    For `s(a, b) AS (FROM t)`, they point at `s`, at the bracket after AS, and past the last
    bracket. The tree has no positions of brackets, so we count them among the tokens after AS,
    which sqlglot calls `ALIAS`.
    """
    start = cte.args["alias"].this.meta["start"]
    body = 0
    depth = 0
    is_after_as = False
    for token in parsing.tokens(text):
        is_after_as |= token.start > start and token.token_type is TokenType.ALIAS
        if is_after_as and token.token_type is TokenType.L_PAREN:
            body = body or token.start
            depth += 1
        elif is_after_as and token.token_type is TokenType.R_PAREN and not (depth := depth - 1):
            break
    return start, body, token.end + 1


def _alone(cte: exp.Expr, text: str) -> str:
    """Return a query for the rows of `cte`, with all the WITH queries that it can see.

    For `b` in `WITH a AS (…), b AS (…), c AS (…) …`, the result is

        SELECT * FROM (WITH a AS (…), b AS (…) SELECT * FROM b)

    We climb from `cte` to the root, and add one such layer for each WITH clause on the way, so
    inner names still hide outer ones. A layer has the first `visible_count` queries of its clause.
    """
    name = cte.args["alias"].this.meta
    query = f"SELECT * FROM {text[name['start'] : name['end'] + 1]}"
    node: exp.Expr | None = cte
    while node is not None:
        if isinstance(node, exp.CTE):
            # We come from one of the clause's queries, which sees those that precede it. Only `cte`
            # must be included itself.
            assert node.index is not None
            clause = node.parent
            visible_count = node.index + 1 if node is cte else node.index
        else:
            # The body of a query sees its whole WITH clause. But if `cte` lies within that clause,
            # the branch above has already added the visible part.
            clause = node.args.get("with_")
            is_new = clause and all(each is not cte for each in clause.find_all(exp.CTE))
            visible_count = len(clause.expressions) if is_new else 0  # type: ignore[union-attr]
        if clause and visible_count:
            start, _, _ = _span(clause.expressions[0], text)
            _, _, end = _span(clause.expressions[visible_count - 1], text)
            keyword = "WITH RECURSIVE" if clause.args.get("recursive") else "WITH"
            query = f"SELECT * FROM ({keyword} {text[start:end]} {query})"
        node = node.parent
    return query
