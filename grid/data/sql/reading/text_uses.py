"""Finds the columns that a query treats as text, before any table has been read.

A query may parse a column by itself, as in `to_date(day, '%m/%d/%Y')` or `replace(n, '.', '')`. It
then needs the column as the file spells it. If the reader had turned `1.234,56` into a number, the
query would fail or compute with 123456. The readers therefore leave such a column as text, unless
its values are *plain*, like `1234.56` and `2023-12-25`, which no query needs to parse.

No schema is known yet, so columns are matched by name alone. A name counts as text if:

1. It is passed to a function or operator for text, as in `upper(a)`.
2. It must have the same type as a string that isn't plain, as in `a = '12/25/2023'`.
3. It is *linked* to a name that counts as text. Names are linked if they must have the same type,
   as in `a AS b` or `a = b`.

In `SELECT upper(b) FROM (SELECT a AS b FROM t)`, rule 1 finds `b`, and rule 3 then finds `a`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

from sqlglot import exp

from grid.data.sql.language import parsing
from grid.data.sql.language.tree import ORDERINGS, branches, compared_by, is_call

_TAKES_TEXT = re.compile(
    r"regexp_\w+|(str|string)_(split|to)\w*|(try_)?strptime|split(_part)?|substr(ing)?(_index)?"
    r"|[blr]?trim|[lr]pad|(bit_|char_|character_|octet_)?length|len|(starts|ends)_with|sha\d+"
    r"|concat(_ws)?|replace|translate|left|right|lower|upper|initcap|reverse|repeat|contains"
    r"|strpos|instr|position|overlay|find_in_set|levenshtein|ascii|md5|digest|encode|string_agg"
)
_TAKES_FORMAT = re.compile(r"to_(date|time|unixtime|timestamp\w*)")
"""Matches the functions that parse text if they are given a format."""
_RETURNS_ARGUMENT = re.compile(
    r"coalesce|nullif|ifnull|nvl2?|min|max|greatest|least|lag|lead|(any|first|last|nth)_value"
    r"|array_agg|make_array|unnest"
)
"""Matches the functions that pass the values of their arguments through unchanged."""
_TEXT_OPERATORS = (
    *(exp.DPipe, exp.Like, exp.ILike, exp.SimilarTo, exp.RegexpLike, exp.RegexpILike),
    *(exp.Substring, exp.Trim, exp.StrPosition, exp.Overlay),
)
_WRAPPERS = (
    *(exp.Paren, exp.Alias, exp.Window, exp.Filter, exp.Order, exp.IgnoreNulls, exp.Subquery),
    *(exp.Any, exp.All, exp.Bracket),
)
_PLAIN = re.compile(
    r"-?\d+(\.(?!\d{3}$)\d+)?|\d{4}-\d\d-\d\d([ T][\d:.]+(Z|[-+][\d:]+)?)?|\d\d:\d\d[\d:.]*"
)
"""Matches plain numbers, dates and times, which can be compared with a typed column.

Numbers with exactly three decimals are excluded, because `1.500` may be how a file spells 1500.
"""


def find(queries: Sequence[str]) -> tuple[str, ...]:
    """Return the lower-case names of the columns that any of `queries` may treat as text.

    The name "*" stands for all columns. If `FROM t AS u(a, b)` uses `a` as text, for example, we
    can't tell which column of `t` that is.
    """
    text_names: list[str] = []
    links: dict[str, list[str]] = defaultdict(list)
    for query in queries:
        if (statement := parsing.parse(query)) is None:
            # Without a syntax tree, any word of the query may be such a column.
            text_names += [token.text.lower() for token in parsing.tokens(query)]
            continue
        for node in statement.tree.walk():
            if _takes_text(node):
                text_names += _names(_values(*node.iter_expressions()))
            for group in _same_type(node):
                values = _values(*group)
                names = _names(values)
                if any(_is_spelled(each, node) for each in values):
                    text_names += names
                # `a < b` and BETWEEN link nothing, because only typed values are ordered correctly.
                if not isinstance(node, ORDERINGS):
                    for name in names:
                        links[name] += names
    # The list grows during the loop, so chains of links are followed to their ends.
    for name in text_names:
        text_names += links.pop(name, ())
    return tuple(sorted({*text_names}))


def origins(queries: Sequence[str], column: str) -> list[str]:
    """Return the names of the tables' columns whose values the result's `column` may pass on.

    For `SELECT coalesce(a, '') AS b`, the origin of `b` is `a`. A computed column has none.
    """
    definitions: dict[str, list[str]] = defaultdict(list)
    for statement in filter(None, map(parsing.parse, queries)):
        for node in statement.tree.find_all(exp.Alias, exp.SetOperation):
            is_alias = isinstance(node, exp.Alias)
            for items in [[node]] if is_alias else _same_type(node):
                # The greatest text need not be the greatest number.
                values = [item for item in items if not any(map(_compares, item.walk()))]
                definitions[items[0].alias_or_name.lower()] += _names(_values(*values))

    def sources(alias: str) -> list[str]:
        names = [*definitions.get(alias, [alias])]
        # The list grows during the loop.
        for name in names:
            names += [each for each in definitions.get(name, ()) if each not in names]
        return names

    # A name that is among its own sources, as in `coalesce(a, 0) AS a`, is a table's too.
    return [name for name in sources(column.lower()) if name in sources(name)]


def _compares(node: exp.Expr) -> bool:
    return is_call(node, "min", "max", "greatest", "least")


def _takes_text(node: exp.Expr) -> bool:
    # `Anonymous` is sqlglot's node for a function call that it keeps as a name and arguments.
    if not isinstance(node, exp.Anonymous):
        return isinstance(node, _TEXT_OPERATORS)
    name = node.name.lower()
    has_format = len(node.expressions) > 1
    return bool(_TAKES_TEXT.fullmatch(name) or (has_format and _TAKES_FORMAT.fullmatch(name)))


def _is_spelled(value: exp.Expr, user: exp.Expr) -> bool:
    """Return whether `value` is a string literal that can't be matched with a typed column.

    `user` is the expression that matches them, such as `day = '12/25/2023'`.
    """
    # `coercions.py` lets a typed column be compared with the empty string.
    is_accepted = not value.name and isinstance(user, exp.EQ | exp.NEQ)
    return value.is_string and not is_accepted and not _PLAIN.fullmatch(value.name)


def _same_type(node: exp.Expr) -> Iterator[Sequence[exp.Expr]]:
    """Yield each group of expressions and names to which `node` gives one type."""
    if isinstance(node, exp.Predicate):
        yield [*node.iter_expressions()]
    elif isinstance(node, exp.Alias):
        yield [node.this, node.args["alias"]]
    elif isinstance(node, exp.Case | exp.Anonymous):
        # `_values` expands this to the branches of a CASE, or the arguments of `coalesce` etc.
        yield [node]
        if isinstance(node, exp.Case) and node.this:
            # These are `x`, `a` and `b` in `CASE x WHEN a THEN … WHEN b THEN … END`.
            yield compared_by(node)
    elif isinstance(node, exp.SetOperation):
        yield from zip(node.this.selects, node.expression.selects, strict=False)
    elif isinstance(node, exp.TableAlias) and node.parent:
        # `(SELECT x, y …) AS u(a, b)` pairs `a` with `x`, and `b` with `y`. A table or `SELECT *`
        # doesn't show the old names, so each new name is paired with "*".
        inner = node.parent.this
        items = inner.selects if isinstance(inner, exp.Query) else []
        is_unnamed = isinstance(node.parent, exp.Table) or any(each.is_star for each in items)
        yield from zip(
            node.columns, [exp.Star()] * len(node.columns) if is_unnamed else items, strict=False
        )


def _values(*nodes: exp.Expr) -> list[exp.Expr]:
    """Return the expressions whose values `nodes` may return unchanged.

    For `coalesce(a, max(b), c + 1)`, those are `a`, `b` and `c + 1`.
    """
    values = []
    waiting = [*nodes]
    while waiting:
        node = waiting.pop()
        is_call = isinstance(node, exp.Anonymous) and _RETURNS_ARGUMENT.fullmatch(node.name.lower())
        if is_call or isinstance(node, exp.Distinct | exp.Tuple | exp.Array):
            waiting += node.expressions
        elif isinstance(node, exp.Query) and not isinstance(node, exp.Subquery):
            waiting += node.selects
        elif isinstance(node, exp.Case):
            waiting += branches(node)
        elif isinstance(node, _WRAPPERS) or (
            isinstance(node, exp.Cast) and node.to.is_type(*exp.DataType.TEXT_TYPES)
        ):
            waiting.append(node.this)
        else:
            values.append(node)
    return values


def _names(values: list[exp.Expr]) -> list[str]:
    kinds = (exp.Column, exp.Identifier, exp.Star)
    return [each.name.lower() for each in values if isinstance(each, kinds)]
