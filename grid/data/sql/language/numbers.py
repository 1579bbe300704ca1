"""Tells whether a DECIMAL expression is one that the user thinks of as an integer or a float.

The rewriting rules introduce decimals that the user never wrote. These must not change what a later
division means:

- A huge `sum(n)` of integers is held in a decimal, so that it can't overflow. `sum(n) / 2` must
  still be an integer division. `is_whole` recognises this case.
- In `price * 0.5` with a decimal `price`, the literal becomes a decimal, so that no cents are lost.
  A quotient of that product must still have the precision of a float. `has_literal_fraction`
  recognises this case.

Both functions trace the expression back through subqueries, and look for two flags that
`operators.py` has left in the nodes' `meta`. "is_decimal" marks a decimal that the user has asked
for, and "is_literal" a literal such as 0.5 that has been made one.
"""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal

from sqlglot import exp

from grid.data.sql.language.engine import cast, is_a, type_of
from grid.data.sql.language.scopes import Field

DIGITS_MAX = 38
"""The number of digits in DataFusion's widest ordinary decimal."""
PLACES_MAX = 24
"""A literal stays a float if the result would have more decimal places than this. Too few digits
would remain before the point.
"""


def exact(node: exp.Expr) -> int | Decimal | None:
    """Return the value of a number that is written without an exponent, or else None.

    For arithmetic on such numbers, `operators.py` has stored the value in the node.
    """
    node = node.unnest()
    if isinstance(node, exp.Neg):
        return None if (value := exact(node.this)) is None else -value
    if isinstance(node, exp.Literal) and node.is_number and "e" not in node.name.lower():
        return int(node.name) if node.is_int else Decimal(node.name)
    return node.meta.get("exact")


def as_decimal(value: Decimal, other_places: int = 0) -> exp.Expr | None:
    """Return the literal `value` as a decimal, or None if it has too many digits.

    `other_places` are those that a product may add to its own.
    """
    integer_digits, _, places = f"{value:f}".lstrip("-").partition(".")
    if other_places + len(places) > PLACES_MAX or len(integer_digits + places) > DIGITS_MAX:
        return None
    kind = f"DECIMAL({len(integer_digits + places)}, {len(places)})"
    literal = cast(exp.Literal.string(f"{value:f}"), kind)
    literal.meta.update(is_decimal=True, is_literal=True)
    return literal


def is_whole(node: exp.Expr) -> bool:
    """Return whether `node` is an integer, or a decimal that was computed from integers alone."""
    if not is_a(node, "decimal"):
        return is_a(node, "integer")
    for field, parts in _sources(node):
        # A field with no defining expression (`item`) and no source fields (`inputs`) is a table's
        # own column, unless it has no name. `type_of` makes such nameless fields just to cache the
        # type of an expression.
        is_table_column = not field.item and not field.inputs and field.name
        if is_table_column and "decimal" in str(field.type):
            return False
        if any(each.meta.get("is_decimal") for each in parts):
            return False
    return not type_of(node).scale


def has_literal_fraction(node: exp.Expr) -> bool:
    """Return whether `node` is a decimal into which a literal such as 0.5 has entered."""
    return is_a(node, "decimal") and any(
        each.meta.get("is_literal") for _, parts in _sources(node) for each in parts
    )


def _sources(node: exp.Expr) -> Iterator[tuple[Field, list[exp.Expr]]]:
    """Yield each column from which the decimal `node` is computed.

    A column is a `Field`. Its `item` is the SELECT expression that computes it, if any. Its
    `inputs` are the fields whose values it passes on, such as both sides of a UNION. Each field is
    yielded with those nodes of its `item` that can contribute a fraction.
    """
    # Start from a made-up column that `node` computes.
    waiting = [Field("", item=node)]
    seen = set()
    while waiting:
        if (field := waiting.pop()) in seen:
            continue
        seen.add(field)
        nodes = field.item.walk(prune=_adds_no_fraction) if field.item else ()
        parts = [each for each in nodes if not _adds_no_fraction(each)]
        yield field, parts
        # A reference to a column has the field that it reads in `meta["field"]`.
        waiting += [*field.inputs, *(each.meta["field"] for each in parts if "field" in each.meta)]


def _adds_no_fraction(node: exp.Expr) -> bool:
    """Return whether `node` is an integer, or only chooses, groups or orders the values around it.

    The decimals within such a part don't make the whole expression a decimal.
    """
    is_choice = node.arg_key == "this" and isinstance(node.parent, exp.Case | exp.If)
    is_clause = node.arg_key in ("where", "joins", "group", "having", "order", "partition_by")
    # `is_a` caches the type in the node. That type would be wrong for a fragment, such as a window
    # function's call without its OVER. So only these classes are tested, and on a copy.
    is_value = isinstance(node, exp.Column | exp.Cast | exp.Predicate | exp.Anonymous)
    return is_choice or is_clause or (is_value and is_a(node.copy(), "integer", "boolean"))
