"""Rules that make floats compare as in DuckDB and PostgreSQL, wherever a query compares them.

There, -0.0 equals 0.0, and all NaNs are equal and greater than any number. DataFusion often
compares bits instead. A NaN has a sign bit, which is set in the result of 0/0 on most machines, so
it may sort first and form a group of its own. DataFusion also skips the parts of a Parquet file
whose statistics rule out a match, although statistics ignore NaN.

Every float that is compared, sorted or grouped is therefore replaced with `nanvl(x, NaN) + 0`. This
has one form of zero and one of NaN, and it hides the column from the statistics. Other floats are
left alone, so arithmetic and sums cost nothing extra.

A `@rule` is called for each node of its kinds in the query's sqlglot tree, and returns a
replacement or None (`rules.py`). `build` parses a SQL template and puts nodes in place of $1, $2
etc. `is_a` tests an expression's type.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from sqlglot import exp

from grid.data.sql.language.dialect import build, call, operand
from grid.data.sql.language.engine import is_a
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.scopes import Field
from grid.data.sql.language.tree import (
    ALL_COMPARISONS,
    GROUPINGS,
    MODIFIERS,
    after_where,
    compared_by,
    in_aggregate,
    is_aggregate,
    is_call,
    is_constant,
    own_nodes,
    selects,
    unfiltered,
    whole_call,
)

_COMPARING_FUNCTIONS = frozenset({"nullif", "greatest", "least", "min", "max"})
_EXTREMES = {
    "min": "CASE WHEN bool_and(isnan($1)) THEN $4 WHEN bool_and(nanvl($1, $2) = $2) THEN $2 "
    "ELSE min(nanvl($1, $2)) END",
    "max": "CASE WHEN bool_or(isnan($1)) THEN $4 WHEN bool_and($1 = $3) THEN $3 ELSE max($1) END",
}
"""The least and the greatest value of $1, where $2 is infinity, $3 is -infinity and $4 is NaN.

NaN is the greatest float, so it is the maximum if any value is NaN, and the minimum only if all
are. The second WHEN covers a group of only infinities, which DataFusion gets wrong (see `extreme`).
"""


def _is_float(node: exp.Expr) -> bool:
    return is_a(node, "float32", "float64")


def _constant(text: str, like: exp.Expr) -> exp.Expr:
    """Return the number `text` with the type of the float `like`."""
    return build(f"CAST($1 AS {'REAL' if is_a(like, 'float32') else 'DOUBLE'})", text)


def normalize(nodes: Iterable[exp.Expr], context: Context) -> None:
    """Replace each float among `nodes` with its normal form."""
    # `context.huge` serves here only as a flag. It is None if the plan won't be run, but only tells
    # `sources/pushdown.py` what to fetch from a database. That module can pass on `x > 1` but not
    # `nanvl(x, NaN) + 0 > 1`, so nothing is replaced then.
    for node in list(nodes) if context.huge is not None else ():
        # "is_normal" marks our own replacements, so that none is wrapped twice. `unnest` looks
        # through the brackets that `operand` adds.
        if not is_constant(node) and not node.unnest().meta.get("is_normal") and _is_float(node):
            zero = _constant("0", node)
            nan = _constant("NaN", node)
            normal = operand(build("nanvl($1, $3) + $2", node.copy(), zero, nan))
            normal.unnest().meta["is_normal"] = True
            node.replace(normal)


def _results(query: exp.Expr) -> Iterator[exp.Expr]:
    """Yield the expressions that compute the columns of `query`."""
    for select in selects(query):
        yield from (item.this for item in select.expressions if isinstance(item, exp.Alias))


@rule(*ALL_COMPARISONS)
def _comparison(node: exp.Expr, context: Context) -> None:
    sides = list(node.iter_expressions())
    last = sides[-1]
    # In `x IN (SELECT y …)` or `x = ANY (SELECT y …)`, the other side is `y`.
    if isinstance(last, exp.Any | exp.All) or last.arg_key == "query":
        sides[-1:] = _results(last.this)
    normalize(sides, context)


@rule(exp.Case)
def _case(node: exp.Expr, context: Context) -> None:
    if node.this:
        normalize(compared_by(node), context)


@rule(exp.Anonymous, *MODIFIERS)
def _call(whole: exp.Expr, context: Context) -> Replacement:
    """Correct a window, `min` or `max`, or another function that compares its arguments.

    `whole` is a call, or a node that wraps one for a clause such as FILTER or OVER. This rule sees
    first the call and then each wrapper.
    """
    if isinstance(whole, exp.Window):
        normalize(whole.args.get("partition_by") or (), context)
        return _moving_sum(whole)
    inner_call = unfiltered(whole)
    # `unfiltered` has removed a FILTER clause, if any. `Anonymous` is a plain call by name.
    if not isinstance(inner_call, exp.Anonymous):
        return None
    if (
        is_aggregate(inner_call)
        and inner_call.name.lower() in _EXTREMES
        and len(inner_call.expressions) == 1
    ):
        # Wait for the outermost wrapper, because the FILTER must be replaced with the call.
        return extreme(whole) if whole_call(inner_call) is whole else None
    if inner_call.name.lower() in _COMPARING_FUNCTIONS:
        normalize(inner_call.expressions, context)
    return None


def _moving_sum(window: exp.Window) -> Replacement:
    """Return the replacement for a sum or an average of floats over a frame whose start moves.

    DataFusion subtracts the values that leave the frame, so one NaN or infinity would spoil all
    later rows. We therefore count those values as 0, and then add their minimum and maximum within
    the frame. That gives the right infinity or NaN only for the frames that contain one.
    """
    inner_call = unfiltered(window.this)
    spec = window.args.get("spec")
    # The frame of a named window is defined elsewhere, and may move.
    may_move = str(spec.args["start"]).upper() != "UNBOUNDED" if spec else window.args.get("alias")
    if not may_move or not is_call(inner_call, "sum", "avg"):
        return None
    value = inner_call.expressions[0] if len(inner_call.expressions) == 1 else None
    if value is None or isinstance(value, exp.Distinct) or not _is_float(value):
        return None

    def over(name: str, template: str) -> exp.Expr:
        """Return the same window with the aggregate `name`. $1 is the value, and $2 is infinity."""
        argument = build(template, value.copy(), _constant("inf", value))
        copy = window.copy()
        unfiltered(copy.this).replace(call(name, argument))
        return copy

    # `abs(x) >= infinity` holds for both infinities and for NaN.
    finite = over(inner_call.name, "CASE WHEN abs($1) >= $2 THEN 0 ELSE $1 END")
    bounds = (over(name, "CASE WHEN abs($1) >= $2 THEN $1 END") for name in ("min", "max"))
    return build("$1 + coalesce($2 + $3, 0)", finite, *bounds)


def extreme(whole: exp.Expr) -> Replacement:
    """Return the replacement for a call of min or max, or None if its argument is no float.

    Within a group, DataFusion forgets the values before a NaN and the NaN itself. It also starts
    from the greatest finite number, which it returns if there are only infinities.
    """
    inner_call = unfiltered(whole)
    (value,) = inner_call.expressions
    if not _is_float(value):
        return None
    constants = (_constant(text, value) for text in ("inf", "-inf", "NaN"))
    result = build(_EXTREMES[inner_call.name.lower()], value, *constants)
    # The call has a FILTER, which each aggregate of the replacement needs too.
    if whole is not inner_call:
        for each in list(filter(is_aggregate, own_nodes(result))):
            each.replace(exp.Filter(this=each.copy(), expression=whole.expression.copy()))
    return result


@rule(exp.Distinct)
def _distinct(node: exp.Expr, context: Context) -> None:
    """Normalize the arguments of a call such as `count(DISTINCT x)`."""
    normalize(node.expressions, context)


@rule(exp.Ordered)
def _sort_key(node: exp.Expr, context: Context) -> None:
    assert node.parent is not None
    query = node.parent.parent
    # Outside a query's own ORDER BY, the key belongs to a window or an aggregate. A query with
    # DISTINCT needs nothing here, because it sorts by its items, which are normalized anyway.
    if not isinstance(query, exp.Query):
        normalize([node.this], context)
    elif not _is_distinct(query):
        _normalize_key(node.this, query, context)


def _is_distinct(query: exp.Expr) -> bool:
    """Return whether `query` compares its whole rows, to remove or to match duplicates."""
    distinct = query.args.get("distinct")
    return not distinct.args.get("on") if isinstance(distinct, exp.Distinct) else bool(distinct)


def _normalize_key(key: exp.Expr, query: exp.Expr, context: Context) -> None:
    """Normalize a key of ORDER BY or DISTINCT ON, which may be the position of a column."""
    # "fields" has the query's result columns, as recorded when its names were resolved.
    fields: list[Field] = query.meta.get("fields") or []
    if key.is_int and 0 < key.to_py() <= len(fields):
        column = fields[key.to_py() - 1].reference()
        if _is_float(column):
            key = key.replace(column)
    normalize([key], context)


@rule(exp.Union, exp.Intersect, exp.Except)
def _set_operation(node: exp.Expr, context: Context) -> None:
    if _is_distinct(node):
        normalize(_results(node), context)


@rule(exp.Select)
def _groups(node: exp.Expr, context: Context) -> None:
    """Normalize the keys of GROUP BY and DISTINCT, and the expressions that repeat them.

    DataFusion matches a query's expressions with its keys by comparing them. In
    `SELECT x, sum(x) … GROUP BY x`, the item `x` must therefore change together with the key. The
    `x` within an aggregate reads single rows, and stays. The exception is `grouping(x)`, whose
    argument names a key.
    """
    keys = {key.unnest() for key in _group_keys(node) if _is_float(key)}
    # These are the items and the clauses after WHERE, including GROUP BY itself.
    parts = list(after_where(node)) if keys else []
    # A key that a subquery uses must stay a plain column, or the subquery couldn't refer to it.
    for part in parts:
        for query in part.find_all(exp.Query):
            keys -= set(query.find_all(exp.Column))
    # Find each use of a key outside aggregates and subqueries. `whole_call` excludes a call that is
    # followed by a clause such as FILTER or OVER, and so is only part of an expression.
    repeats = [
        expression
        for part in parts
        for expression in own_nodes(part)
        if expression in keys and whole_call(expression) is expression
        if not in_aggregate(expression)
        or (expression.parent and expression.parent.name.lower() == "grouping")
    ]
    # One key may contain another. `normalize` copies a node, so the inner one must come first.
    normalize(reversed(repeats), context)
    if _is_distinct(node):
        normalize(_results(node), context)
    elif distinct := node.args.get("distinct"):
        for key in list(distinct.args["on"].expressions):
            _normalize_key(key, node, context)


def _group_keys(select: exp.Expr) -> Iterator[exp.Expr]:
    """Yield the keys of GROUP BY, also within ROLLUP and the like. A position yields its item."""
    if not (group := select.args.get("group")):
        return
    items = [item.unalias() for item in select.expressions]
    for key in group.walk(prune=lambda each: not isinstance(each, GROUPINGS)):
        if key.is_int:
            yield from items[key.to_py() - 1 : key.to_py()]
        elif not isinstance(key, GROUPINGS):
            yield key
