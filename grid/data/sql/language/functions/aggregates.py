"""Translates aggregate functions.

Each one becomes an aggregate of DataFusion, or an expression of such. It can therefore be divided
among tasks.

An `@aggregate` gets each `Call` of its names, and returns a replacement for the call with its
FILTER and OVER, or None (`calls.py`). `build` parses a SQL template and puts nodes in place of $1,
$2 etc. `is_a` tests an expression's type.
"""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction

from sqlglot import exp

from grid.data.sql.language import floats
from grid.data.sql.language.dialect import build, unwrapped
from grid.data.sql.language.engine import cast, cast_in_place, is_a, type_of
from grid.data.sql.language.functions.calls import Call, aggregate
from grid.data.sql.language.numbers import has_literal_fraction
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.tree import MODIFIERS, is_call, with_filter

DENOMINATOR_MAX = 10**9
"""The precision of a percentile's fraction. Multiplied by a list's length, it fits into 64 bits."""
_RENAMED = {
    "arbitrary": "first_value",
    "every": "bool_and",
    "first": "first_value",
    "last": "last_value",
    "list": "array_agg",
    "std": "stddev",
    "variance": "var_samp",
}


@aggregate("sum")
def _sum(call: Call) -> Replacement:
    """Sum integers as decimals, because DataFusion's sum of integers wraps around.

    The result is cast back to an integer, which fails if it doesn't fit. It stays a decimal if the
    argument is a column whose statistics show that it may not fit.
    """
    if len(call.arguments) != 1:
        return None
    (value,) = call.arguments
    if is_a(value, "boolean", "null"):
        cast_in_place(value, "BIGINT")
    # A sum of decimals wraps around at 128 bits, which only the widest whole numbers can reach.
    if is_a(value, "decimal128") and (type_of(value).precision, type_of(value).scale) == (38, 0):
        cast_in_place(value, "DECIMAL(60, 0)")
        # `whole` is the call together with its FILTER and OVER.
        return cast(call.whole, "DECIMAL(38, 0)")
    if not is_a(value, "integer"):
        return None
    if call.is_distinct and call.whole.args.get("spec"):
        # This is a window with a frame, for which DataFusion can sum distinct values only as
        # BIGINT. The cast to INT fails for large values, and distinct 32-bit values can't overflow.
        value.replace(cast(cast(value.copy(), "INT"), "BIGINT"))
        return None
    kind = "BIGINT UNSIGNED" if is_a(value, "unsigned_integer") else "BIGINT"
    cast_in_place(value, "DECIMAL(28, 0)")
    # `meta["field"]` is the field that a column refers to (`scopes.py`), and its `inputs` are the
    # fields that supply its values. If the query has renamed the column, an input may still have
    # the table's name for it.
    field = value.meta.get("field") if isinstance(value, exp.Column) else None
    origins = [field, *field.inputs] if field else []
    names = {each.name for each in origins}
    # `huge` has the columns whose sums may exceed 64 bits, by their statistics.
    is_huge = not names.isdisjoint(call.context.huge or ())
    return None if is_huge else cast(call.whole, kind)


@aggregate("avg")
def _avg(call: Call) -> None:
    """Give a type to a column of nothing but nulls, which DataFusion can't average by groups.

    Like a quotient, an average has the precision of a float if a literal such as 0.5 has entered.
    """
    for value in call.arguments:
        if is_a(value, "null") or has_literal_fraction(value):
            cast_in_place(value, "DOUBLE")


def _with_same_clauses(
    call: Call,
    name: str,
    *arguments: exp.Expr,
    where: exp.Expr | None = None,
    order: list[exp.Expr] | None = None,
    is_distinct: bool = False,
) -> exp.Expr:
    """Return a call of DataFusion's aggregate `name`, with the clauses that `call` has.

    `where` is added to the call's FILTER, and `order` replaces its ORDER BY or WITHIN GROUP.
    """
    items = [each.copy() for each in arguments]
    if is_distinct or call.is_distinct:
        items = [exp.Distinct(expressions=items)]
    if keys := call.order if order is None else order:
        items[-1] = exp.Order(this=items[-1], expressions=[key.copy() for key in keys])
    # Each clause is a node around the call. Copy them all, descend to the call, and replace it.
    # WITHIN GROUP is replaced too, because the order is now among the arguments.
    holder = exp.Paren(this=call.whole.copy())
    old = holder.this
    while isinstance(old, MODIFIERS) and not isinstance(old, exp.WithinGroup):
        old = old.this
    old.replace(new := exp.Anonymous(this=name, expressions=items))
    if where:
        with_filter(new, where)
    return unwrapped(holder)


def _all_not_null(*values: exp.Expr) -> exp.Expr:
    """Return the condition that none of `values` is null."""
    return exp.and_(*(build("$1 IS NOT NULL", each.copy()) for each in values))


@aggregate(*_RENAMED)
def _renamed(call: Call) -> Replacement:
    if call.name in ("first", "last") and len(call.arguments) == 2:
        raise call.error(f"{call.name} takes 1 argument. Write {call.name}(x IGNORE NULLS)")
    # `counted` returns the arguments, and raises SqlError unless there are that many.
    return _with_same_clauses(call, _RENAMED[call.name], *call.counted(1))


@aggregate("count_if", "countif")
def _count_if(call: Call) -> Replacement:
    (test,) = call.counted(1)
    return _with_same_clauses(call, "sum", build("CAST(CAST($1 AS BOOLEAN) AS BIGINT)", test))


@aggregate("count")
def _count(call: Call) -> Replacement:
    """Translate `count(DISTINCT a, b)`, which counts the combinations that have no null."""
    values = call.arguments
    if len(values) < 2 or not call.is_distinct:
        return None
    row = exp.Anonymous(this="struct", expressions=[each.copy() for each in values])
    return _with_same_clauses(
        call, "count", build("CASE WHEN $1 THEN $2 END", _all_not_null(*values), row)
    )


@aggregate("approx_count_distinct")
def _approx_count(call: Call) -> Replacement:
    (value,) = call.counted(1)
    value = value if is_a(value, "integer", "text") else cast(value, "VARCHAR")
    return cast(_with_same_clauses(call, "approx_distinct", value), "BIGINT")


@aggregate("max_by", "arg_max", "argmax", "min_by", "arg_min", "argmin")
def _extreme(call: Call) -> Replacement:
    """Return the value in the row with the greatest or least key, among rows that have both."""
    # This makes the key's NaNs and zeros compare alike, whatever their signs (`floats.py`).
    floats.normalize(call.arguments[1:], call.context)
    value, key = call.counted(2)
    is_max = "max" in call.name
    present = _all_not_null(value, key)
    if call.is_distinct:
        raise call.error(f"{call.name} can't have DISTINCT. Leave it out")
    if isinstance(call.whole, exp.Window):
        # A window function can't sort its input, so take the extreme of the structs (key, value).
        # They are compared by their first member, and DataFusion names the second one `c1`.
        pair = build("CASE WHEN $1 THEN struct($2, $3) END", present, key, value)
        return build(
            "get_field($1, 'c1')",
            _with_same_clauses(call, "max" if is_max else "min", pair, order=[]),
        )
    order = [exp.Ordered(this=key.copy(), desc=is_max, nulls_first=False), *call.order]
    return _with_same_clauses(call, "first_value", value, where=present, order=order)


@aggregate("any_value")
def _any_value(call: Call) -> Replacement:
    """Heed ORDER BY, which DataFusion ignores in this function."""
    (value,) = call.counted(1)
    return (
        _with_same_clauses(call, "first_value", value, where=_all_not_null(value))
        if call.order
        else None
    )


@aggregate("collect_list", "collect_set")
def _collect(call: Call) -> Replacement:
    """Translate Spark's lists, which have no nulls and are empty for an empty group."""
    (value,) = call.counted(1)
    values = _with_same_clauses(call, "array_agg", value, is_distinct=call.name == "collect_set")
    return build("coalesce(array_compact($1), [])", values)


@aggregate("string_agg", "group_concat", "listagg")
def _joined(call: Call) -> Replacement:
    value, *separator = call.counted(1, 2)
    return _with_same_clauses(call, "string_agg", value, *(separator or [exp.Literal.string(",")]))


def _sorted_values(call: Call, others: int) -> tuple[exp.Expr, list[exp.Expr]]:
    """Return the sorted list of a group's values without nulls, and the remaining arguments.

    `others` is the number of those arguments. It is 1 for both `quantile(x, 0.5)` and
    `percentile_disc(0.5) WITHIN GROUP (ORDER BY x)`, whose values are `x`.
    """
    floats.normalize(call.arguments[:1], call.context)
    if len(call.arguments) == others and len(call.order) == 1:
        (key,), rest = call.order, call.arguments
        value = key.this
    else:
        value, *rest = call.counted(others + 1)
        if call.order:
            raise call.error(f"{call.name} sorts its values itself. Leave out ORDER BY")
    direction = "DESC" if call.order and call.order[0].args.get("desc") else "ASC"
    values = _with_same_clauses(call, "array_agg", value, order=[])
    return build("array_sort(array_compact($1), $2)", values, direction), rest


@aggregate("mode")
def _mode(call: Call) -> Replacement:
    # `mode_position` is our own function, and finds the most frequent value in a list (`udfs.py`).
    values, _ = _sorted_values(call, 0)
    return build("array_element($1, mode_position(CAST($1 AS VARCHAR[])))", values)


def _at_fractions(
    call: Call, fractions: exp.Expr, percentile_at: Callable[[exp.Expr], exp.Expr]
) -> exp.Expr:
    """Return `percentile_at(fractions)`, or a list of such values if `fractions` is a list."""
    if isinstance(fractions, exp.Array):
        return exp.Array(
            expressions=[_at_fractions(call, each, percentile_at) for each in fractions.expressions]
        )
    if not fractions.is_number or not 0 <= fractions.to_py() <= 1:
        raise call.error(f"{call.name} needs a fraction between 0 and 1, such as 0.5")
    return percentile_at(fractions)


@aggregate("percentile_disc", "quantile_disc", "quantile")
def _discrete_percentile(call: Call) -> Replacement:
    values, (fractions,) = _sorted_values(call, 1)

    def at(fraction: exp.Expr) -> exp.Expr:
        # This is ceil(count * fraction) in integers. In floats, 100 * 0.07 is more than 7.
        numerator, denominator = (
            Fraction(fraction.name).limit_denominator(DENOMINATOR_MAX).as_integer_ratio()
        )
        position = "greatest(1, (CAST(array_length($1) AS BIGINT) * $2 + $3 - 1) / $3)"
        return build(f"array_element($1, {position})", values.copy(), numerator, denominator)

    return _at_fractions(call, fractions, at)


@rule(exp.Array)
def _list_of_fractions(node: exp.Expr, context: Context) -> None:
    if is_call(node.parent, "quantile_cont", "percentile_cont", "approx_percentile_cont"):
        message = "this function takes one fraction. For several, write percentile(x, [0.25, 0.5])"
        raise context.error(message, node)


@aggregate("percentile_cont", "quantile_cont")
def _interpolate_floats(call: Call) -> None:
    """Make floats of decimals. DataFusion 56 would cut the result off after their places."""
    # The values are the key in WITHIN GROUP, or the argument before the fraction.
    for value in (*(key.this for key in call.order), *call.arguments[:-1]):
        if is_a(value, "decimal"):
            cast_in_place(value, "DOUBLE")


@aggregate("percentile", "percentile_approx", "approx_percentile", "approx_quantile")
def _percentile(call: Call) -> Replacement:
    if is_exact := call.name == "percentile":
        _interpolate_floats(call)
    # Spark's third argument is an accuracy, which has no counterpart in DataFusion.
    value, fractions, *_ = call.counted(2) if is_exact else call.counted(2, 3)
    name = "percentile_cont" if is_exact else "approx_percentile_cont"
    return _at_fractions(
        call, fractions, lambda each: _with_same_clauses(call, name, value, each, order=[])
    )
