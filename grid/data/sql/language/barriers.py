"""Hides from DataFusion's optimizer the expressions and sorts about which it reasons wrongly.

None of these optimizations has a setting that turns it off. But the optimizer knows nothing about
the result of `greatest(x)`, which is simply `x`. Such a barrier changes no value and no type.

For example, `WHERE x::INT = 2` on a column of floats becomes `WHERE greatest(x::INT) = 2`. The
optimizer then can't move the comparison from the cast to `x` itself, which would lose x = 2.5.

`hidden(x)` adds a barrier. Numbers such as (24246) below are issues of apache/datafusion.
`tests/data/sql/test_engine_bugs.py` has a query for each, and fails as soon as DataFusion answers
it correctly without our help.

A `@rule` is called for each node of its kinds in the query's sqlglot tree, and returns a
replacement or None (`rules.py`). `build` parses a SQL template and puts nodes in place of $1, $2
etc. `is_a` tests an expression's type, and `SCALARS` are the types that can take a barrier. In
sqlglot, `node.this` is the first operand, `node.expression` is the second, and `unnest()` strips
brackets.
"""

from __future__ import annotations

from sqlglot import exp

from grid.data.sql.language.dialect import (
    build,
    call,
    derived_table,
    identifier,
    operand,
    unwrapped,
)
from grid.data.sql.language.engine import SCALARS, UTC_NAMES, hidden, is_a, type_of, zone_of
from grid.data.sql.language.functions.dates.timestamps import (
    is_far_date,
    timestamp,
    unit_of,
)
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.tree import (
    ORDERINGS,
    bare_call,
    is_call,
    is_constant,
    is_correlated,
    is_volatile,
    own_nodes,
    selects,
)

_MIRRORED: dict[type[exp.Expr], type[exp.Expr]] = {
    exp.EQ: exp.EQ,
    exp.LT: exp.GT,
    exp.LTE: exp.GTE,
    exp.GT: exp.LT,
    exp.GTE: exp.LTE,
}
_MEMBERSHIP = frozenset({"array_has", "list_has", "array_contains", "list_contains"})
_MONOTONIC = "count", "sum", "min", "max", "bit_and", "bit_or", "bool_and", "bool_or"
"""The aggregates whose value can move in only one direction as rows are added."""


@rule(exp.Cast, exp.TryCast)
def _lossy_cast(node: exp.Expr, context: Context) -> Replacement:
    """Hide a cast that may merge values or change their order.

    DataFusion applies a comparison with a cast to the original column (23095, 24702, 25523), and
    takes the cast of a column's least value for the least of the casts (25221).
    """
    value = node.this
    if is_constant(value) or not is_a(node, *SCALARS) or type_of(node) == type_of(value):
        return None
    # A cast that keeps every value needs no barrier. A TRY_CAST may turn values into null.
    is_exact = (is_a(value, "integer") and is_a(node, "integer", "decimal")) or (
        is_a(value, "text") and is_a(node, "text")
    )
    return None if is_exact and type(node) is exp.Cast else hidden(node)


@rule(exp.EQ, *ORDERINGS)
def _range_of_days(node: exp.Expr, context: Context) -> Replacement:
    """Add bounds on `ts` itself to a filter such as `ts::DATE = '2024-03-02'`.

    They change no result. But they let a scan skip row groups, which the hidden cast doesn't.

    The example gets `AND ts >= '2024-03-02' AND ts < '2024-03-03'`.
    """
    # `_lossy_cast` has already turned the cast into `greatest(ts::DATE)`. `casts` has that cast, or
    # is empty if the left side is no barrier.
    casts = node.this.unnest().expressions[:1] if node.this.unnest().meta.get("is_hidden") else ()
    # BETWEEN has two days, and the other comparisons have one.
    days = list(node.iter_expressions())[1:3]
    if not casts or not is_a(node.this, "date") or node.args.get("symmetric") or is_volatile(node):
        return None
    instant = casts[0].this
    are_days = all(is_constant(each) and is_a(each, "date", "text") for each in days)
    in_filter = isinstance(node.find_ancestor(exp.Where, exp.Select), exp.Where)
    # The rule needs a timestamp (`unit_of`), and constant days that nanoseconds can hold.
    if not in_filter or not are_days or not unit_of(instant) or any(map(is_far_date, days)):
        return None
    # The bounds are midnights in UTC. Any zone is less than a day away from that, so for a column
    # in another zone, we widen the range by one day at each end.
    unit = unit_of(instant)
    zone = zone_of(instant)
    margin_days = int(zone not in UTC_NAMES)
    # Each bound is (a comparison of `instant` with a midnight, a day, the days to add to that day).
    bounds = []
    if not isinstance(node, exp.LT | exp.LTE):
        bounds.append(("$1 >= $2", days[0], -margin_days))
    if not isinstance(node, exp.GT | exp.GTE):
        bounds.append(("$1 < $2", days[-1], 1 + margin_days))
    result = node
    for template, day, shift in bounds:
        # Make the midnight in UTC, and then give it the column's own unit and zone.
        midnight = timestamp(
            build("CAST($1 AS DATE) + $2", day.copy(), shift), unit, zone and "UTC"
        )
        result = build(
            "$1 AND $2", result, build(template, instant.copy(), timestamp(midnight, unit, zone))
        )
    return operand(result)


@rule(*_MIRRORED)
def _constant_on_the_left(node: exp.Expr, context: Context) -> Replacement:
    """Turn `'a' < s` around. DataFusion may merge it with other conditions as `s < 'a'` (24763)."""
    left = node.this
    right = node.expression
    if is_constant(left) and not is_constant(right) and not right.find(exp.Query, exp.Any, exp.All):
        return _MIRRORED[type(node)](this=operand(right), expression=operand(left))
    return None


@rule(exp.Between, exp.In)
def _constant_subject(node: exp.Expr, context: Context) -> None:
    """Hide the bounds of `'a' BETWEEN s AND t`, which has constants on the left too (24763)."""
    if is_constant(node.this) and not node.args.get("query"):
        for side in list(node.iter_expressions()):
            if not is_constant(side) and is_a(side, *SCALARS):
                side.replace(hidden(side))


@rule(exp.Array)
def _searched_list(node: exp.Expr, context: Context) -> Replacement:
    """Keep `array_has([a, b], 2)` from becoming `2 IN (a, b)`, which may be null (24246)."""
    return hidden(node) if is_call(node.parent, *_MEMBERSHIP) and not is_constant(node) else None


@rule(exp.Window)
def _skipped_nulls(node: exp.Expr, context: Context) -> None:
    """Compute `lead(x, 2 IGNORE NULLS)` as `lag` in the opposite order.

    DataFusion's `lead` stops too early at a run of nulls (25471). To save a sort, it would turn
    `lag` back into `lead`, so each direction of a key gets its own barrier.
    """
    shift_call = bare_call(node)
    name = shift_call.name.lower()
    order = node.args.get("order")
    if (
        name not in ("lead", "lag")
        or not node.find(exp.IgnoreNulls)
        or len(shift_call.expressions) < 2
    ):
        return
    offset = shift_call.expressions[1]
    if not offset.is_int or abs(offset.to_py()) < 2:
        return
    if not order:
        raise context.error(
            f"{name} with an offset and IGNORE NULLS needs an ORDER BY in its window",
            shift_call,
        )
    # `lag` with a negative offset looks forward too.
    is_forward = (name == "lead") == (offset.to_py() > 0)
    shift_call.set("this", "lag")
    offset.replace(exp.Literal.number(abs(offset.to_py())))
    for key in order.expressions:
        if is_forward:
            key.set("desc", not key.args.get("desc"))
            key.set("nulls_first", not key.args.get("nulls_first"))
        # Both functions return their only argument, but the optimizer takes them for unrelated.
        key.set("this", call("least" if key.args.get("desc") else "greatest", key.this))
    # Drop the frame, such as ROWS BETWEEN, which has no effect on `lag`.
    node.set("spec", None)


def hide_patterns(tree: exp.Expr) -> None:
    """Keep the regular expressions in the translated `tree` from becoming simpler tests.

    A match with `.*` would become IS NOT NULL, which is false for null (24379). Plain text would
    become a pattern of LIKE, in which a backslash is an escape (26927). The barrier is a prefix
    that may always match nothing.
    """
    for node in [*tree.find_all(exp.RegexpLike, exp.RegexpILike, exp.Anonymous)]:
        is_match = not isinstance(node, exp.Anonymous) or is_call(node, "regexp_like")
        for pattern in [*node.iter_expressions()][1:2] if is_match else ():
            if not pattern.is_string or pattern.name == ".*" or "\\" in pattern.name:
                pattern.replace(operand(build("'(?:x??)' || $1", pattern.copy())))


def hide_moving_totals(tree: exp.Expr) -> None:
    """Hide the windows in the translated `tree` whose values DataFusion may take for sorted.

    It believes that a count only grows, even if rows leave the frame, and skips a sort by it
    (27439).
    """
    for window in reversed([*tree.find_all(exp.Window)]):
        if is_call(bare_call(window), *_MONOTONIC) and is_a(window, *SCALARS):
            window.replace(hidden(window))


def with_hidden_orders(tree: exp.Expr, is_view: bool) -> exp.Expr:
    """Return the translated `tree` with barriers around the subqueries whose order misleads.

    DataFusion moves an outer sort below an OFFSET, or drops the sort that is there (23534, 24958).
    It also takes a join of two sorted inputs to be sorted by the keys of both (25052). `is_view`
    says that `tree` itself will be a subquery.
    """
    # `holder` gives the root a parent, so that it can be replaced like any other query.
    holder = exp.Paren(this=tree)
    has_join = tree.find(exp.Join) is not None
    # Inner queries come first.
    for query in reversed(list(tree.find_all(exp.Query))):
        if (query is tree and not is_view) or is_correlated(query):
            continue
        # This is true for a subquery in FROM or JOIN, and false for one within an expression.
        is_table = isinstance(
            query.find_ancestor(exp.Select, exp.From, exp.Join), exp.From | exp.Join
        )
        is_joined = has_join and (is_table or isinstance(query.parent, exp.CTE))
        # A window function may sort the rows too.
        is_sorted = query.args.get("order") or any(
            isinstance(each, exp.Window) for each in own_nodes(query)
        )
        if query.args.get("offset") or (is_joined and is_sorted):
            _hide_order(query)
    return unwrapped(holder)


def _hide_order(query: exp.Expr) -> None:
    """Put a query around `query` that returns each of its columns through a barrier.

    The optimizer then can't tell that the rows are sorted. `SELECT k FROM t ORDER BY k` becomes

        SELECT greatest(_item0) AS k FROM (SELECT k FROM t ORDER BY k) AS _rows(_item0)
    """
    # An OFFSET without a limit also gets a LIMIT, which is too high to drop any row.
    limit = query.args.get("limit")
    is_limited = limit and (isinstance(limit, exp.Fetch) or limit.find(exp.Literal))
    if query.args.get("offset") and not is_limited:
        query.set("limit", exp.Limit(expression=exp.Literal.number(1 << 62)))
    # The outer query must list all columns by name. The first SELECT doesn't tell them if it still
    # has a `*`, or if UNION BY NAME adds others.
    first_select = next(selects(query), None)
    is_by_name = any(each.args.get("by_name") for each in query.find_all(exp.Union))
    if not first_select or is_by_name or not all(item.alias for item in first_select.expressions):
        return
    outer = exp.Select()
    names = []
    for index, item in enumerate(first_select.expressions):
        names.append(identifier(f"_item{index}"))
        column: exp.Expr = exp.column(names[-1])
        value = build("greatest($1)", column) if is_a(item, *SCALARS) else column
        outer.append("expressions", value.as_(identifier(item.alias)))
    # Put `outer` in the query's place first. Only then can the query move into its FROM clause.
    if isinstance(query, exp.Subquery):
        query.replace(exp.Subquery(this=outer, alias=query.args.pop("alias", None)))
    else:
        query.replace(
            exp.Subquery(this=outer) if isinstance(query.parent, exp.SetOperation) else outer
        )
    rows = derived_table(query, "_rows", columns=names)
    outer.set("from_", exp.From(this=rows))
