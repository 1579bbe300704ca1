"""Rules that correct arithmetic, comparisons and other operators.

DataFusion's integer arithmetic wraps around silently, and has no setting that prevents it. Its
decimal arithmetic and its casts do check for overflow. We therefore compute with 64-bit integers
where the operands are too small to overflow those, and otherwise with decimals, which are cast back
to an integer. The result keeps its type, and a value that doesn't fit is an error.

For example, `a + b` becomes `CAST(a AS BIGINT) + b` for two INTEGERs. For two BIGINTs, it is added
as DECIMAL(38, 0) and cast back to BIGINT.

The other rules keep literals such as 0.06 exact, make the division of integers drop its fraction,
and translate casts to UUID and the members of structs.

A `@rule` is called for each node of its kinds in the query's sqlglot tree, and returns a
replacement or None (`rules.py`). `build` parses a SQL template and puts nodes in place of $1, $2
etc. `is_a` tests an expression's type. Operands are rewritten before their operator, and leave
these notes for it in their `meta`:

- "exact": the value of a constant expression, which `exact` returns.
- "bits": a bound on the size of an integer result.
- "is_checked": the node is a cast back from a decimal, made by `_checked`.
- "is_decimal" and "is_literal": the decimal comes from the user's cast or literal, and doesn't
  merely hold an integer. `is_whole` and `has_literal_fraction` read them.
"""

from __future__ import annotations

import decimal
import operator
from decimal import Decimal

from sqlglot import exp

from grid.data.sql.arrow import pa
from grid.data.sql.language.dialect import build, call, operand
from grid.data.sql.language.engine import (
    all_are,
    cast,
    cast_in_place,
    hidden,
    is_a,
    type_of,
)
from grid.data.sql.language.numbers import (
    DIGITS_MAX,
    as_decimal,
    exact,
    has_literal_fraction,
    is_whole,
)
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.scopes import Field, matching
from grid.data.sql.language.tree import in_aggregate, is_constant

_ARITHMETIC = {exp.Add: operator.add, exp.Sub: operator.sub, exp.Mul: operator.mul}


@rule(exp.Literal)
def _long_integer(node: exp.Expr, context: Context) -> Replacement:
    """Keep an integer beyond 64 bits exact. DataFusion would make it a float."""
    if node.is_int and int(node.name) >= 1 << 64 and len(node.name) <= DIGITS_MAX:
        return cast(exp.Literal.string(node.name), f"DECIMAL({DIGITS_MAX}, 0)")
    return None


@rule(*_ARITHMETIC)
def _arithmetic(node: exp.Expr, context: Context) -> Replacement:
    """Rewrite `+`, `-` or `*`, so that integers can't wrap around and decimals stay exact."""
    # In sqlglot, `this` is the left operand and `expression` the right one. `exact` gives the value
    # of a constant, or None. We compute with two constants right here.
    left_constant = exact(node.this)
    right_constant = exact(node.expression)
    if left_constant is not None and right_constant is not None:
        with decimal.localcontext(prec=2 * DIGITS_MAX):
            value = _ARITHMETIC[type(node)](left_constant, right_constant)  # type: ignore[index]
        if isinstance(value, Decimal):
            # With floats, `x <= 0.06 + 0.01` would miss the rows where x is 0.07.
            return exp.Literal.number(f"{value:f}")
        if abs(value) < 1 << 63:
            # No check is needed. `exact` will find the value here for the enclosing operator.
            node.meta["exact"] = value
            return None
    if is_a(node.this, "integer") and is_a(node.expression, "integer"):
        return _checked(node)
    _as_decimal(node.this, left_constant, node.expression)
    _as_decimal(node.expression, right_constant, node.this)
    return None


def _as_decimal(node: exp.Expr, value: int | Decimal | None, other: exp.Expr) -> None:
    """Make a literal such as 0.5 a decimal if `other` is one, since a float would lose cents."""
    if not isinstance(value, Decimal) or not is_a(other, "decimal") or is_whole(other):
        return
    if literal := as_decimal(value, type_of(other).scale):
        node.replace(literal)


@rule(exp.Neg)
def _negation(node: exp.Expr, context: Context) -> Replacement:
    """Compute `-n` as a checked `0 - n`, because negating the least integer overflows."""
    if exact(node) is None and is_a(node.this, "integer"):
        difference = exp.Sub(this=exp.Literal.number(0), expression=operand(node.this))
        difference.parent = node.parent
        return _checked(difference)
    return None


@rule(exp.BitwiseLeftShift)
def _shift(node: exp.Expr, context: Context) -> Replacement:
    """Compute `a << n` as a product, which is checked for overflow."""
    if not is_a(node.this, "integer") or not is_a(node.expression, "integer"):
        return None
    kind = "BIGINT UNSIGNED" if is_a(node, "uint64") else "BIGINT"
    product = "CAST($1 AS DECIMAL(38, 0)) * CAST(power(2.0, $2) AS DECIMAL(38, 0))"
    # `greatest` returns its only argument, and keeps planning fast (see `_checked`).
    return call("greatest", cast(build(product, node.this, node.expression), kind))


def _bits(node: exp.Expr) -> int:
    """Return the number of bits that the magnitude of the integer expression `node` can have."""
    if isinstance(value := exact(node), int):
        return value.bit_length()
    return int(node.unnest().meta.get("bits") or type_of(node).bit_width)


def _checked(node: exp.Expr) -> exp.Expr:
    """Return an equivalent of the sum, difference or product of integers that can't wrap around.

    `bits` bounds the magnitude of the result. For `a + b` of two INTEGERs it is 33, so
    `CAST(a AS BIGINT) + b` is safe. For two BIGINTs it is 65, and the sum becomes

        greatest(CAST(CAST(a AS DECIMAL(38, 0)) + b AS BIGINT))

    Widening the left operand is enough, because DataFusion converts the right one to match.
    """
    left_bits = _bits(node.this)
    right_bits = _bits(node.expression)
    bits = left_bits + right_bits if isinstance(node, exp.Mul) else max(left_bits, right_bits) + 1
    if bits < 64:
        if str(type_of(node.this)) != "int64":
            node.set("this", cast(node.this, "BIGINT"))
        # The next operator uses this bound, instead of assuming all 64 bits of a BIGINT.
        node.meta["bits"] = bits
        return node
    # DataFusion already uses decimals for a mix of unsigned 64-bit integers and signed ones.
    if not is_a(node, "integer"):
        return node
    kind = "BIGINT UNSIGNED" if is_a(node, "uint64") else "BIGINT"
    left_decimal = _decimal_within(node.this)
    right_decimal = _decimal_within(node.expression)
    wide = type(node)(
        this=left_decimal or cast(node.this, f"DECIMAL({DIGITS_MAX}, 0)"),
        expression=right_decimal or node.expression,
    )
    # The time that DataFusion takes to plan nested casts and operators triples with each level,
    # unless a function call lies between them. `greatest` returns its only argument.
    checked = call("greatest", cast(wide, kind))
    checked.meta["is_checked"] = True
    # This tells `type_of` the type, so that it need not ask DataFusion.
    checked.meta["field"] = Field("", type=pa.uint64() if "UNSIGNED" in kind else pa.int64())
    return checked


def _decimal_within(node: exp.Expr) -> exp.Expr | None:
    """Return the `x` of an operand `greatest(CAST(x AS BIGINT))` from `_checked`, or else None.

    This lets `a + b + c` stay a decimal throughout, and be cast back only once. Also return None if
    the operand may be a key of GROUP BY, because DataFusion recognises a key only if it is written
    alike everywhere.
    """
    select = node.find_ancestor(exp.Select)
    may_be_key = select and select.args.get("group") and not in_aggregate(node)
    if may_be_key or not node.unnest().meta.get("is_checked"):
        return None
    return operand(node.unnest().expressions[0].this)


@rule(exp.Div, exp.IntDiv)
def _division(node: exp.Expr, context: Context) -> Replacement:
    """Drop the fraction of a quotient of integers, even if they are held in decimals.

    A huge sum is a decimal, and so is a mix of unsigned 64-bit integers and signed ones. As in
    DuckDB, `//` is an ordinary division if an operand is no integer.
    """
    # In `100.0 * part / total`, the literal is there to get the precision of a float.
    for side in filter(has_literal_fraction, (node.this, node.expression)):
        cast_in_place(side, "DOUBLE")
    sides = node.this, node.expression
    # The type of the remainder shows whether DataFusion would divide in decimals, and so keep a
    # fraction. Subtracting the remainder first makes the quotient whole.
    if all(map(is_whole, sides)) and is_a(
        build("$1 % $2", *(each.copy() for each in sides)), "decimal"
    ):
        return cast(build("($1 - $1 % $2) / $2", *sides), f"DECIMAL({DIGITS_MAX}, 0)")
    if all_are(sides, "integer") and not is_constant(node):
        # DataFusion would conclude from `a / 2 = 1` that `a` is 2 (apache/datafusion#25232).
        # `hidden` keeps the optimizer from looking into the division.
        return hidden(build("$1 / $2", *sides))
    return build("$1 / $2", *sides) if isinstance(node, exp.IntDiv) else None


@rule(exp.Cast, exp.TryCast)
def _mark_decimal_cast(node: exp.Expr, context: Context) -> None:
    """Flag the user's own casts to a decimal, which `_division` must not take for integers."""
    node.meta["is_decimal"] = node.args["to"].is_type("decimal")


@rule(exp.Cast, exp.TryCast)
def _uuid(node: exp.Expr, context: Context) -> Replacement:
    """Translate a cast to UUID. A table's UUIDs are text in lower case."""
    if node.args["to"].is_type("uuid"):
        return call("lower", cast(node.this, "TEXT"))
    return None


@rule(exp.Dot)
def _struct_member(node: exp.Expr, context: Context) -> Replacement:
    """Look up `s.member` case-insensitively, and pass on the struct's own spelling."""
    if not isinstance(node.expression, exp.Identifier) or type_of(node.this) is None:
        return None
    names = [each.name for each in type_of(node.this)] if is_a(node.this, "struct") else []
    name = next(iter(matching(node.expression.name, names)), node.expression.name)
    return build("get_field($1, $2)", node.this, name)
