"""Finds the expressions to which common SQL engines give different meanings.

For example, `7 / 2` is 3 here and 3.5 in DuckDB. Programs rely on our meaning, so it stays, and the
query gets a warning. (A meaning that no other engine shares is a bug, and is corrected or refused.)
The text of such a warning is called a *finding*. It states our meaning and
offers two unambiguous spellings, one for our meaning ("for that") and one for DuckDB's.

A rule (see `rules.py`) notes a finding with `context.doubt`, and `checker.py` prints it. These
rules replace nothing. They are tried first, so that they see each node as the user wrote it.

A node's operands, however, may have been replaced by then. A rule that learns something about a
value therefore leaves a flag in the `meta` of the node that uses it (`user_of`), where
`_operand_has_flag` finds it. In `floor(x)::INT`, the rule for `floor` flags the cast, and the rule
for the cast then knows that no fraction is dropped. That flag is "has_no_fraction".

These helpers occur throughout:

- `exact` gives the value of a numeric constant, or None. For a literal with a fraction, such as
  0.35, that is a `Decimal`.
- `is_whole` is true for an integer, and for a decimal that was computed from integers alone.
- `is_a` tests an expression's type.
- `item_behind` leads from a column of a subquery to the expression that computes it.

In sqlglot's tree, `node.this` is the first operand, `node.expression` is the second, and a function
call is an `exp.Anonymous`. The *places* of a decimal are its digits after the point.

The rules for string functions are in `ambiguous_text.py`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Final

from sqlglot import exp

from grid.data.sql.language.engine import all_are, any_is_a, is_a, type_of
from grid.data.sql.language.numbers import exact, has_literal_fraction, is_whole
from grid.data.sql.language.rules import Context, rule
from grid.data.sql.language.scopes import item_behind
from grid.data.sql.language.tree import (
    BIT_PRECEDENCE,
    COMPARISONS,
    branches,
    is_call,
    user_of,
    whole_call,
)

DIVISION: Final = (
    "/ between integers drops the fraction. Write a::DOUBLE / b to keep it, or a // b to drop it"
)
BITS: Final = (
    "& and the shifts bind more tightly than |. Use brackets, as in a | (b & c) or (a | b) & c"
)
TRUNCATION: Final = (
    "a cast to an integer drops the fraction. Write trunc(x)::BIGINT for that, or round(x)::BIGINT"
)
QUOTIENT: Final = (
    "an average or a quotient of decimals is cut off after four more places. "
    "Round it at once, as in round(a / b, 2), or compute with x::DOUBLE"
)
LITERAL: Final = (
    "a literal such as 0.35 is a float here, so a tie may round either way. "
    "Write 0.35e0 for that, or 0.35::DECIMAL(3, 2)"
)
NUMERIC: Final = "a bare DECIMAL has ten places. Write DECIMAL(38, 10) for that, or DECIMAL(18, 3)"
DAY_TEXT: Final = (
    "a date plus days or months has no time as text. Cast it to DATE first for that, "
    "or write strftime(d, '%Y-%m-%d %H:%M:%S')"
)
MIXED: Final = (
    "a CASE of numbers and text is text. Cast the numbers to TEXT for that, or the text to a number"
)
DIGEST: Final = (
    "sha256 gives bytes. Write digest(s, 'sha256') for that, or encode(sha256(s), 'hex')"
)
WHOLE_TEXT: Final = (
    "try_cast to an integer gives null for '1.5'. "
    "Write try_cast(regexp_extract(trim(s), '^[-+]?[0-9]+$') AS BIGINT) for that, "
    "or round(try_cast(s AS DOUBLE))::BIGINT"
)
PRECISION: Final = (
    "a cast to TIMESTAMP(0) or TIMESTAMP(3) cuts off the other digits. "
    "Write date_trunc('second', t) for that, or date_trunc('second', t + INTERVAL '0.5 seconds') "
    "to round. For three digits, use 'millisecond' and '0.0005 seconds'"
)
SORTED_NULLS: Final = (
    "list_sort puts nulls first. Write list_sort(l, 'ASC', 'NULLS FIRST') for that, "
    "or list_sort(l, 'ASC', 'NULLS LAST')"
)
DISTINCT_NULLS: Final = (
    "list_distinct keeps a null. Write list_union(l, l) for that, or list_distinct(list_compact(l))"
)
ALIAS: Final = (
    "in an expression of ORDER BY, a name means the alias and not the column. "
    "Rename the alias for that, or write TABLE.column"
)
UNORDERED: Final = (
    "first and last get their rows in any order. Write any_value(x) for that, "
    "or first(x ORDER BY day)"
)
_ROUNDINGS: Final = "round", "trunc", "floor", "ceil", "ceiling"
_COMPUTED: Final = exp.Add, exp.Sub, exp.Mul, exp.Column
"""The sides of a comparison that may have been computed with a literal."""
_OPAQUE: Final = exp.Cast, exp.Predicate, exp.Where, exp.Ordered
"""The nodes whose operands have no effect on the type of the expression around them."""


@rule(exp.Div)
def _division(node: exp.Expr, context: Context) -> None:
    sides = node.this, node.expression
    if all(map(is_whole, sides)):
        dividend, divisor = map(exact, sides)
        # Only constants that divide evenly, as in `6 / 2`, mean the same in every engine.
        if dividend is None or not divisor or dividend % divisor:
            context.doubt(DIVISION)
    elif all_are(sides, "integer", "decimal"):
        _check_decimal_quotient(node, sides, context)


def _check_decimal_quotient(node: exp.Expr, sides: tuple[exp.Expr, ...], context: Context) -> None:
    """Note a quotient of decimals, unless it is rounded to fewer places than it has.

    `sides` are the dividend and the divisor, or for an average only its argument.
    """
    places = _places_kept(node)
    # A quotient has four more places than its dividend. Rounding to fewer hides the cut. If a
    # literal such as 0.5 has entered, the quotient is a float, and nothing is cut off.
    is_rounded_enough = places is not None and places < getattr(type_of(sides[0]), "scale", 0) + 4
    if not is_rounded_enough and not any(map(has_literal_fraction, sides)):
        context.doubt(QUOTIENT)


def _places_kept(node: exp.Expr) -> int | Decimal | None:
    """Return the number of places to which the value of `node` is rounded at once, or None."""
    if isinstance(outer := user_of(node), exp.Cast) and outer.to.is_type("decimal"):
        # DECIMAL(9, 2) keeps two places and DECIMAL(9) none. A bare DECIMAL is no rounding.
        parameters = outer.to.expressions
        return int(parameters[1].name) if parameters[1:] else 0 if parameters else None
    if is_call(outer, "round"):
        return exact(outer.expressions[1]) if outer.expressions[1:] else 0
    return None


@rule(*BIT_PRECEDENCE)
def _bit_operator(node: exp.Expr, context: Context) -> None:
    # `node` is the right operand of another bit operator, as `b & c` is in `a | b & c`. DuckDB
    # groups from the left, and would read that as `(a | b) & c`.
    if type(node.parent) in BIT_PRECEDENCE and node.arg_key == "expression":
        context.doubt(BITS)


@rule(exp.Cast, exp.TryCast)
def _cast(node: exp.Expr, context: Context) -> None:
    """Note a cast whose result differs between engines.

    The first tests go by the target type, and the last two by how the user has spelled it.
    """
    value = node.this
    target_type = node.args["to"]
    if target_type.is_type(*exp.DataType.INTEGER_TYPES) and _has_fraction(node):
        context.doubt(TRUNCATION)
    elif target_type.is_type(*exp.DataType.INTEGER_TYPES) and _may_be_decimal_text(node):
        context.doubt(WHOLE_TEXT)
    elif target_type.is_type(*exp.DataType.TEXT_TYPES):
        _check_as_text([value], context)
    elif target_type.is_type("decimal"):
        _check_float_literals([value], context)
    # The parser (`dialect.py`) keeps the text of a type in `meta["text"]`.
    spelling = target_type.meta.get("text", "").upper()
    if spelling in ("TIMESTAMP(0)", "TIMESTAMP(3)") and is_a(value, "timestamp", "text"):
        context.doubt(PRECISION)
    is_bare = spelling in ("DECIMAL", "NUMERIC")
    # `round(x::NUMERIC, 2)` is how one rounds a float in PostgreSQL.
    if is_bare and _places_kept(node) is None and _has_fraction(node):
        context.doubt(NUMERIC)


def _operand_has_flag(node: exp.Expr, flag: str) -> bool:
    """Return whether the first operand of `node` has the flag `flag` (see the top).

    If the operand is a column of a subquery, the flag is on the alias that defines that column.
    """
    item = item_behind(node.this)
    return bool(node.meta.get(flag) or (item and item.meta.get(flag)))


def _has_fraction(cast: exp.Expr) -> bool:
    """Return whether the operand of a cast is a number that may have a fraction."""
    value = cast.this
    has_places = is_a(value, "decimal") and type_of(value).scale > 0
    return (is_a(value, "floating") or has_places) and not _operand_has_flag(
        cast, "has_no_fraction"
    )


def _may_be_decimal_text(cast: exp.Expr) -> bool:
    """Return whether text such as '1.5' may become null. A plain CAST would refuse it."""
    value = cast.this
    if value.is_string and not re.search(r"\d[.eE]|\.\d", value.name):
        return False
    is_tried = isinstance(cast, exp.TryCast) and is_a(value, "text")
    return is_tried and not _operand_has_flag(cast, "has_no_fraction")


@rule(exp.DPipe)
def _concatenation(node: exp.Expr, context: Context) -> None:
    _check_as_text([node.this, node.expression], context)


def _check_as_text(values: list[exp.Expr], context: Context) -> None:
    """Note the values that become other text than in DuckDB."""
    for value in values:
        if is_a(value, "floating"):
            _check_float_literals([value], context)
        # DuckDB makes a timestamp of a date and any interval.
        elif is_a(value, "date") and any_is_a(_type_sources(value), "interval"):
            context.doubt(DAY_TEXT)


def _type_sources(value: exp.Expr) -> Iterator[exp.Expr]:
    """Yield the nodes that determine the type of `value`, also those in subqueries."""
    sources = [value]
    # The list grows during the loop. An item that is reached twice is followed only once.
    for source in sources:
        for part in source.walk(prune=lambda part: isinstance(part, _OPAQUE)):
            yield part
            if (item := item_behind(part)) and not any(item is each for each in sources):
                sources.append(item)


@rule(exp.Case)
def _case(node: exp.Expr, context: Context) -> None:
    values = branches(node)
    # DuckDB refuses all other text beside a number, so there the meaning is not in doubt.
    has_digits = any(each.is_string and re.fullmatch(r"-?[\d.]+", each.name) for each in values)
    if has_digits and any_is_a(values, "number"):
        context.doubt(MIXED)


@rule(exp.Mod)
def _remainder(node: exp.Expr, context: Context) -> None:
    _check_float_literals([node.this, node.expression], context)


@rule(*COMPARISONS)
def _comparison(node: exp.Expr, context: Context) -> None:
    for side in node.iter_expressions():
        if isinstance(side.unnest(), _COMPUTED) and is_a(side, "floating"):
            _check_float_literals([side], context)


def _check_float_literals(values: list[exp.Expr], context: Context) -> None:
    """Warn if `values` are computed in floats here, where DuckDB would use exact decimals.

    In `round(price * 0.35, 2)` with an integer `price`, only the literal makes the product a float.
    This function uses `values` as its stack, and so consumes the list.
    """
    # Follow sums, products, CASE and the columns of subqueries down to their operands. `unnest`
    # strips brackets, and `branches` lists the values that a CASE may yield.
    leaves: list[exp.Expr] = []
    followed: list[exp.Expr] = []
    while values:
        node = values.pop().unnest()
        if (item := item_behind(node)) and item not in followed and is_a(node, "floating"):
            followed.append(item)
            values.append(item.unalias())
        elif isinstance(node, exp.Case):
            values += branches(node)
        elif isinstance(node, exp.Add | exp.Sub | exp.Mul | exp.Neg) or is_call(node, "sum"):
            values += node.iter_expressions()
        # This is the argument of `sum(DISTINCT x)` or `sum(x ORDER BY y)`, which we don't follow.
        elif isinstance(node, exp.Distinct | exp.Order):
            return
        else:
            leaves.append(node)
    # The engines differ only if a literal with a fraction meets operands that are all exact. With a
    # float among those, DuckDB computes in floats too.
    fractions = [value for value in map(exact, leaves) if isinstance(value, Decimal)]
    non_constants = [each for each in leaves if exact(each) is None]
    if not (fractions and non_constants and all_are(non_constants, "integer", "decimal")):
        return
    # Integers combined with a fraction such as 0.5, which a float holds exactly, lose nothing.
    if not all(map(is_whole, non_constants)) or any(float(each) != each for each in fractions):
        context.doubt(LITERAL)


@rule(exp.Anonymous)
def _numeric_call(node: exp.Expr, context: Context) -> None:
    """Note the doubts about rounding and averages, and flag a value that is rounded to a whole."""
    if not node.expressions:
        return
    operand, *rest = node.expressions
    if is_call(node, *_ROUNDINGS):
        # `rest` has the number of places, if the call gives one.
        user_of(node).meta["has_no_fraction"] = not rest or exact(rest[0]) == 0
        _check_float_literals([operand], context)
        constant = exact(operand)
        # A literal such as 2.675 is a tie as a decimal, but not as a float.
        if rest and str(constant).endswith("5") and float(constant or 0) != constant:
            context.doubt(LITERAL)
    elif is_call(node, "avg", "mean") and not isinstance(operand, exp.Order):
        value = operand.expressions[0] if isinstance(operand, exp.Distinct) else operand
        if is_a(value, "decimal") and not is_whole(value):
            # `whole_call` includes the clauses after the call, such as OVER. A rounding would
            # enclose those too.
            _check_decimal_quotient(whole_call(node), (value,), context)


@rule(exp.Anonymous)
def _call(node: exp.Expr, context: Context) -> None:
    if not (arguments := node.expressions):
        return
    # A compacted list has no nulls, so the engines agree on its distinct values.
    is_compact = is_call(arguments[0], "list_compact", "array_compact")
    if is_call(node, "sha256") and not is_call(user_of(node), "encode"):
        context.doubt(DIGEST)
    elif is_call(node, "concat", "concat_ws", "string_agg"):
        values = [each.this if isinstance(each, exp.Order) else each for each in arguments]
        _check_as_text(values, context)
    elif is_call(node, "first", "last"):
        # Warn only if the call has neither an ORDER BY nor a clause such as OVER.
        if whole_call(node) is node and not isinstance(arguments[-1], exp.Order):
            context.doubt(UNORDERED)
    elif is_call(node, "list_sort", "array_sort") and not arguments[2:]:
        context.doubt(SORTED_NULLS)
    elif is_call(node, "list_distinct", "array_distinct") and not is_compact:
        context.doubt(DISTINCT_NULLS)


@rule(exp.Column)
def _sort_key(node: exp.Expr, context: Context) -> None:
    # `names.py` sets this flag on the last `x` of `SELECT -x AS x … ORDER BY x + 1`.
    if node.meta.get("hides_column"):
        context.doubt(ALIAS)
