"""Translates the functions of text, numbers and lists.

If DuckDB and Spark give one name different meanings, DuckDB's meaning applies.

`templates` registers the functions that a fixed piece of SQL replaces, with $1, $2 etc. for the
arguments. A `@function` gets each `Call` of its names (`calls.py`), and a `@rule` each node of its
kinds in the query's sqlglot tree (`rules.py`). Both return a replacement, or None to keep the node.
`build` fills in a template, and `is_a` tests an expression's type.
"""

from __future__ import annotations

import re
from decimal import Decimal

from sqlglot import exp

from grid.data.sql.formats import type_name
from grid.data.sql.language.dialect import build, write
from grid.data.sql.language.engine import any_is_a, is_a, type_of
from grid.data.sql.language.functions.calls import Call, function, templates
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.tree import COMPARISONS

templates(
    {
        # A key lists names of one function. A list has a template for each number of arguments.
        "if iff iif": "CASE WHEN $1 THEN $2 ELSE $3 END",
        "isnull": ["$1 IS NULL", "coalesce($1, $2)"],
        # In DataFusion 55, `nvl` turns decimals into floats, and dates into text.
        "ifnull nvl": "coalesce($1, $2)",
        "isnotnull": "$1 IS NOT NULL",
        "mod": "$1 % $2",
        "sign": "CAST(nanvl(signum($1), 0) AS BIGINT)",
        "isfinite": "abs(CAST($1 AS DOUBLE)) < CAST('inf' AS DOUBLE)",
        "isinf": "abs(CAST($1 AS DOUBLE)) = CAST('inf' AS DOUBLE)",
        "lcase": "lower($1)",
        "ucase": "upper($1)",
        "len": "length($1)",
        "strlen": "octet_length($1)",
        "char": "chr($1)",
        "locate charindex": "strpos($2, $1)",
        "startswith prefix": "starts_with($1, $2)",
        "endswith suffix": "ends_with($1, $2)",
        "regexp_matches rlike": ["regexp_like($1, $2)", "regexp_like($1, $2, $3)"],
        "regexp_full_match": r"regexp_like($1, '\A(?:' || $2 || ')\z')",
        # DataFusion splits into characters if the separator is null, and not if it is empty.
        "string_split str_split split": (
            "CASE WHEN $1 = '' THEN [''] ELSE string_to_array($1, nullif($2, '')) END"
        ),
        "size": "CAST(array_length($1) AS INT)",
        "sort_array": "array_sort($1)",
    }
)


@function("ceiling")
def _ceiling(call: Call) -> None:
    # Unlike the result of a template, a renamed call still gets the rules for `ceil`.
    call.node.set("this", "ceil")


@function("len", "length")
def _length(call: Call) -> Replacement:
    """Count the items of a list. DataFusion would count the characters of its text."""
    # `plain` returns the arguments. It refuses any number of them but those given, and clauses such
    # as DISTINCT or OVER.
    (value,) = call.plain(1)
    # If the type is unknown, the generated SQL must tell a list from text by itself.
    if type_of(value) is None:
        # Only a list gives `[value]` a second dimension.
        items = "CAST(array_length(make_array($1), 2) AS INT)"
        return build(f"CASE WHEN $1 IS NOT NULL THEN coalesce({items}, length($1)) END", value)
    return build("CAST(array_length($1) AS INT)", value) if is_a(value, "any_list") else None


@function("regexp_extract")
def _regexp_extract(call: Call) -> Replacement:
    """Replace the whole text with the wanted group, or with '' if the pattern doesn't match.

    DataFusion's `regexp_match` won't do, because it leaves out the groups that matched nothing, and
    so renumbers the later ones.
    """
    text, pattern, *rest = call.plain(2, 3, 4)
    group, *flags = rest or [exp.Literal.number(0)]
    if not group.is_int or group.to_py() < 0:
        raise call.error("the third argument of regexp_extract is the number of a group, such as 1")
    # The first alternative takes the text before the first match, the match, and the rest. Our
    # brackets around the pattern are group 1, so the user's groups move up by one. The second
    # alternative takes a text without a match, and leaves all groups empty.
    whole = build(r"'\A(?s:.*?)(' || $1 || ')(?s:.*)|\A(?s:.*)'", pattern)
    template = "regexp_replace($1, $2, $3, $4)" if flags else "regexp_replace($1, $2, $3)"
    return build(template, text, whole, f"${{{group.to_py() + 1}}}", *flags)


@function("regexp_replace")
def _regexp_replace(call: Call) -> None:
    r"""Respell a constant replacement, so that DataFusion reads it as the user means it.

    DataFusion would read `$1_` as a group named "1_", and put in nothing for it. It would also join
    a `$` with a group after it, and keep an escaped backslash doubled. We therefore write each
    group as `${1}`, and a plain dollar sign as `$$`. For a pattern with one group:

        written    becomes    meaning
        $1_        ${1}_      group 1, and an underscore
        \12        ${1}2      group 1 and a digit, since there is no group 12
        $USD       $$USD      plain text, since no group has that name
    """
    _, pattern, replacement, *_ = call.plain(3, 4)
    # Find the pattern's groups by their opening brackets. An unnamed one has the name "".
    # `valid_groups` has all valid names and numbers. If the pattern is no constant, any of them may
    # be valid.
    without_escapes_or_classes = re.sub(r"\\.|\[.+?\]", "", pattern.name)
    group_names = re.findall(r"\((?!\?)|\(\?P?<(\w+)>", without_escapes_or_classes)
    valid_groups = {*group_names, *map(str, range(len(group_names) + 1))}

    def respelled(found: re.Match[str]) -> str:
        name = found["name"]
        number = found["number"]
        if number:
            # If there is no group 12, `\12` is group 1 followed by the digit 2.
            is_one_group = number in valid_groups or not pattern.is_string
            return f"${{{number}}}" if is_one_group else f"${{{number[0]}}}{number[1:]}"
        if name:
            # If there is no such group, `$USD` is plain text, and becomes `$$USD`.
            return (
                f"${{{name}}}" if name in valid_groups or not pattern.is_string else f"${found[0]}"
            )
        # Two backslashes become one. `${}` puts in nothing, and keeps that backslash from forming a
        # group with a digit that follows. Any other match is a plain dollar sign.
        return "\\${}" if found[0] == "\\\\" else "$$"

    if replacement.is_string:
        # This matches `$$`, `$1` or `$name`, a `$` before a backslash, `\1` or `\\1`, and `\\`.
        special_sequence = r"\$(?:\$|(?P<name>\d+|\w+)|(?=\\))|(?:(?<!\\)\\)?\\(?P<number>\d+)|\\\\"
        replacement.set("this", re.sub(special_sequence, respelled, replacement.name))


@rule(exp.EQ)
def _equals_any(node: exp.Expr, context: Context) -> Replacement:
    """Yield null if no item of a list is equal, but one is null. DataFusion would yield false."""
    items = node.expression.this if isinstance(node.expression, exp.Any) else None
    if items is None or isinstance(items, exp.Query) or not items.find(exp.Column, exp.Null):
        return None
    return build("NOT ($1 <> ALL ($2))", node.this, items) if is_a(items, "any_list") else None


@rule(exp.Bracket)
def _slice(node: exp.Expr, context: Context) -> None:
    """Refuse the uses of `[ ]` that are not supported: on text, and with an open-ended slice."""
    if is_a(node.this, "text"):
        message = "text can't be indexed or sliced with [ ]. Write substr(text, start, length)"
        raise context.error(message, node)
    for each in node.expressions:
        if isinstance(each, exp.Slice) and not (each.this and each.expression):
            raise context.error("a slice needs both bounds, as in items[2:len(items)]", node)


@rule(exp.SimilarTo)
def _similar_to(node: exp.Expr, context: Context) -> exp.Expr:
    """Match the whole text with a regular expression. DataFusion has the wildcards of LIKE here."""
    pattern = build(r"('\A(?:' || $1 || ')\z')", node.expression)
    return exp.RegexpLike(this=node.this, expression=pattern)


@function("substr")
def _substr(call: Call) -> None:
    text, start, *_ = call.plain(2, 3)
    _count_from_end(text, start)


@rule(exp.Substring)
def _substring(node: exp.Expr, context: Context) -> None:
    if start := node.args.get("start"):
        _count_from_end(node.this, start)


def _count_from_end(text: exp.Expr, start: exp.Expr) -> None:
    """Make a negative `start` count from the end of `text`."""
    # A literal is never negative, because sqlglot parses -1 as the negation of 1.
    if not isinstance(start, exp.Literal) and is_a(start, "integer"):
        template = "CASE WHEN $2 < 0 THEN length($1) + $2 + 1 ELSE $2 END"
        start.replace(build(template, text.copy(), start.copy()))


@function("alias")
def _alias(call: Call) -> Replacement:
    """Return a column's name as its table spells it. UNPIVOT is rewritten with this function."""
    (column,) = call.plain(1)
    # `meta["name"]` is that spelling, which was noted when the column was resolved.
    return exp.Literal.string(column.unnest().meta.get("name") or write(column))


@function("typeof", "pg_typeof")
def _typeof(call: Call) -> Replacement:
    (value,) = call.plain(1)
    if (kind := type_of(value)) is None:
        return build("arrow_typeof($1)", value)
    # The argument must stay in the query, because it may be what makes the query an aggregate.
    return build("coalesce($1, arrow_typeof($2))", type_name(kind), value)


@rule(*COMPARISONS)
def _fraction_in_quotes(node: exp.Expr, context: Context) -> None:
    """Read a string such as '2.0' as a number if it is compared with an integer."""
    # BETWEEN and IN may have more than two operands. Only the first two are tested for integers.
    sides = list(node.iter_expressions())
    quoted = [each for each in sides if each.is_string and re.fullmatch(r"-?\d+\.\d+", each.name)]
    if quoted and any_is_a(sides[:2], "integer"):
        for each in quoted:
            value = Decimal(each.name)
            each.replace(exp.Literal.number(int(value) if value == int(value) else each.name))
