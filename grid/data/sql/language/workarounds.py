"""Rules that avoid the bugs of DataFusion's optimizer, or refuse what it would answer wrongly.

The rules are independent of each other, and each docstring names one bug. Numbers such as #25477
are issues of apache/datafusion. Every workaround has test queries in `shapes.sql` or
`test_engine_bugs.py` of `tests/data/sql`. Remove a workaround once its queries pass without it.

Two causes recur:

- The optimizer copies an expression, and so *draws* (evaluates) a `random()` in it twice.
- It moves a filter below a *total*, which is an aggregate without GROUP BY or the grand total of a
  ROLLUP. A total has a row even without input, so the filter can no longer remove that row.

A `@rule` is called for each node of its kinds in the query's sqlglot tree, and returns a
replacement or None (`rules.py`). `build` parses a SQL template and puts nodes in place of $1, $2
etc. `is_a` tests an expression's type. An *item* is one expression in the list after SELECT.
"""

from __future__ import annotations

import zlib

from sqlglot import exp

from grid.data.sql import errors
from grid.data.sql.language.dialect import (
    aliased,
    build,
    call,
    derived_table,
    identifier,
    select_from,
    write,
)
from grid.data.sql.language.engine import (
    SCALARS,
    all_are,
    cast,
    cast_in_place,
    hidden,
    is_a,
    type_of,
)
from grid.data.sql.language.functions.calls import Call, function
from grid.data.sql.language.numbers import DIGITS_MAX, exact
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.tree import (
    ORDERINGS,
    VOLATILE,
    in_aggregate,
    is_aggregate,
    is_call,
    is_constant,
    is_correlated,
    is_rolled_up,
    is_total,
    is_volatile,
    own_nodes,
    selects,
    unfiltered,
    whole_call,
    with_items,
)


@rule(exp.Except, exp.Intersect)
def _refuse_except_all(node: exp.Expr, context: Context) -> None:
    """Refuse EXCEPT ALL and INTERSECT ALL, for which DataFusion miscounts equal rows."""
    if not node.args.get("distinct"):
        raise errors.at_word(
            f"{node.key.upper()} ALL is not supported. "
            "Leave out ALL, or number equal rows with row_number() first",
            context.text,
            f"{node.key} ALL",
        )


@rule(exp.Between)
def _random_between(node: exp.Expr, context: Context) -> Replacement:
    """Draw the `x` of `x BETWEEN a AND b` once. DataFusion draws it for each bound (#25457).

    `is_between` is our own function (`udfs.py`), which the optimizer can't take apart.
    """
    if not _is_random(node.this):
        return None
    if node.args.get("symmetric") or not is_a(node.this, "number"):
        raise context.error(
            "BETWEEN would draw this random value twice. "
            "Compute it in a subquery, as in FROM (SELECT *, random() AS r FROM t)",
            node.this,
        )
    sides = node.this, node.args["low"], node.args["high"]
    return call("is_between", *(cast(each, "DOUBLE") for each in sides))


@function("coalesce", "ifnull", "nvl")
def _random_coalesce(choice: Call) -> Replacement:
    """Draw random arguments once. DataFusion tests one draw and returns another (#25477)."""
    if not any(map(_is_random, choice.arguments[:-1])):
        return None
    # A list evaluates each argument once, and `array_any_value` picks the first that is not null.
    return call("array_any_value", call("make_array", *choice.arguments))


@rule(exp.Select)
def _separate_draws(node: exp.Expr, context: Context) -> None:
    """Give each random call among the items a spelling of its own, as in `least(random(), 7)`.

    DataFusion takes `random() AS x, random() AS y` for equal columns, and sorts by `x` when it is
    asked for `y` (#27646). It merges a query with its subqueries and views, so the number depends
    on the query's text as well. The bound exceeds every draw, and so changes no value.
    """
    # An item must stay equal to its key of GROUP BY.
    if (group := node.args.get("group")) and any(
        is_volatile(with_items(key, node)) for key in group.iter_expressions()
    ):
        return
    clauses = filter(None, map(node.args.get, ("order", "distinct")))
    keys = [each for clause in clauses for each in own_nodes(clause)]
    for item in node.expressions:
        if not isinstance(item, exp.Alias) or not is_volatile(item):
            continue
        repetitions = [key for key in keys if key == item.this and key.parent]
        for draw in list(own_nodes(item)):
            # HAVING and QUALIFY may repeat an aggregate or a window, which must stay equal too.
            is_combined = in_aggregate(draw) or isinstance(
                draw.find_ancestor(exp.Window, exp.Select), exp.Window
            )
            if is_call(draw, *VOLATILE) and not is_combined:
                number = 1 + zlib.crc32(context.text.encode(errors="replace")) + next(context.draws)
                bound = f"z{number}" if is_call(draw, "uuid") else number
                draw.replace(build("least($1, $2)", draw.copy(), bound))
        # A sort key that repeats an item stands for that item.
        for key in repetitions:
            key.replace(item.this.copy())


def _is_random(node: exp.Expr) -> bool:
    """Return whether `node` is volatile (calls `random()` or `uuid()`), and has no subquery."""
    return is_volatile(node) and not node.find(exp.Query)


@rule(exp.Select)
def _refuse_distinct_bit_xor(node: exp.Expr, context: Context) -> None:
    """Refuse a `bit_xor(DISTINCT x)` whose DISTINCT DataFusion would ignore (#24989).

    With GROUP BY, DISTINCT works only if the optimizer can remove the duplicates beforehand, by
    also grouping by `x`. It does so only if each other aggregate is `min`, `max` or `sum`, or is
    `DISTINCT x` too.
    """
    # `own_nodes` leaves out nested queries, whose aggregates belong to another SELECT.
    aggregates = filter(is_aggregate, own_nodes(node)) if node.args.get("group") else ()
    calls = [Call(each, whole_call(each), context) for each in aggregates]
    xor = next((each for each in calls if each.name == "bit_xor" and each.is_distinct), None)
    if xor is None:
        return

    def fits(other: Call) -> bool:
        # `whole` differs from the bare call if a clause such as FILTER follows it.
        if other.whole is not other.node or other.order:
            return False
        if other.is_distinct:
            return other.arguments == xor.arguments
        return other.name in ("min", "max", "sum")

    if is_rolled_up(node) or not all(map(fits, calls)):
        raise xor.error(
            "bit_xor(DISTINCT …) is not supported beside these aggregates or grouping sets. "
            "Use SELECT DISTINCT in a subquery"
        )


@rule(exp.And, exp.Or)
def _repeated_in_lists(node: exp.Expr, context: Context) -> None:
    """Keep DataFusion from merging two IN lists for one value, as in `k IN (1, 2) AND k IN (3, 4)`.

    If the merged list is empty, it replaces the condition with true or false, which is wrong where
    `k` is null. Each later list is therefore wrapped in a CASE, which has the same value.
    """
    # Handle a chain such as `a AND b AND c` once, at its topmost operator.
    if node.same_parent:
        return
    seen = set()
    for term in list(node.flatten()):
        inner = term
        while isinstance(inner, exp.Not | exp.Paren):
            inner = inner.this
        if isinstance(inner, exp.In) and inner.expressions:
            if (subject := write(inner.this)) in seen:
                term.replace(
                    build("CASE WHEN $1 IS NOT NULL THEN $2 END", inner.this.copy(), term.copy())
                )
            seen.add(subject)


@rule(exp.NullSafeEQ, exp.NullSafeNEQ)
def _null_safe_keys(node: exp.Expr, context: Context) -> Replacement:
    """Write IS NOT DISTINCT FROM between two columns as two ordinary equalities.

    DataFusion has one flag for each join that says whether nulls are equal. When it merges joins
    and filters, it applies the flag of one key to all others.
    """
    sides = node.this, node.expression
    # Two values match if both or neither are null, and if they are equal once each null is replaced
    # by a zero. This needs types to which 0 can be cast.
    has_zero = all_are(sides, *SCALARS)
    if not has_zero or any(map(is_constant, sides)) or is_volatile(node):
        return None
    left, right = (f"coalesce({each}, cast_to_type(0, {each}))" for each in ("$1", "$2"))
    same = f"($1 IS NULL) = ($2 IS NULL) AND {left} = {right}"
    return build(same if isinstance(node, exp.NullSafeEQ) else f"NOT ({same})", *sides)


@rule(exp.Having, exp.Qualify)
def _condition_on_total(node: exp.Expr, context: Context) -> None:
    """Keep DataFusion from applying a part of HAVING or QUALIFY before the rows are grouped.

    It does so with a term that has no columns. If that term is false, the query should return no
    row, but it returns the total of no input instead. It would also draw a random key of GROUP BY
    again (#25415).

    We write `CASE WHEN count(*) >= 0 THEN condition END`. That has the same value, but can't be
    computed before grouping. `hidden` keeps the optimizer from taking the CASE apart.
    """
    select = node.parent
    assert select is not None
    group = select.args.get("group")
    has_total = is_total(select) or is_rolled_up(select) or (node.key == "having" and not group)
    if (has_total and _may_have_constant_term(node)) or (group and is_volatile(select)):
        node.set("this", hidden(build("CASE WHEN count(*) >= 0 THEN $1 END", node.this)))


def _may_have_constant_term(condition: exp.Expr) -> bool:
    """Return whether the optimizer may find a term without columns in a condition.

    Such terms come from subqueries, random values and nulls. For example, `n NOT IN (1, NULL)`
    becomes `n <> 1 AND NULL`. Any computed constant may turn out to be null.
    """
    # `Anonymous` is any function call, and `Bracket` a subscript such as `list[5]`.
    computed = condition.find_all(exp.Null, exp.Anonymous, exp.Case, exp.TryCast, exp.Bracket)
    return bool(condition.find(exp.Query)) or any(map(is_constant, computed))


@rule(exp.Select)
def _filtered_total(node: exp.Expr, context: Context) -> Replacement:
    """Protect a total from outer filters with a LIMIT, below which no filter is pushed.

    For example, this query should return no row:

        SELECT * FROM (SELECT 'all' AS label, count(*) FROM t) WHERE label = 'none'

    The label is a constant, so DataFusion applies the filter to the rows of `t` instead, and
    returns a count of 0. A total that is used as a value needs the LIMIT too, because a distributed
    plan joins it as a table.
    """
    # 1. Find out whether another query reads this one as a table: in FROM, in WITH or after IN. If
    # `enclosing` is a SELECT, this one is within an expression. If it is None, this one is
    # outermost.
    enclosing = node.find_ancestor(exp.From, exp.Join, exp.CTE, exp.Select)
    is_operand_of_in = node.parent is not None and node.parent.arg_key == "query"
    is_written_as_table = is_operand_of_in or (
        enclosing is not None and not isinstance(enclosing, exp.Select)
    )
    group = node.args.get("group")
    # 2. Decide whether a filter could do harm. For a ROLLUP the LIMIT is costly: it is too large
    # for a distributed plan, so one task runs the query. A ROLLUP therefore gets it only if some
    # WHERE may have a term without columns. Other filters can't move below it, because
    # `outer_joins.py` hides its constant items from the optimizer.
    has_total = is_total(node) or (
        is_rolled_up(node)
        and not node.args.get("order")
        and any(map(_may_have_constant_term, node.root().find_all(exp.Where)))
    )
    # A filter on a random key would draw that key again (apache/datafusion#25415).
    needs_limit = has_total or (group and any(map(is_volatile, [group, *node.expressions])))
    # A total within an expression also becomes a table, in a distributed plan.
    is_planned_as_table = is_written_as_table or (enclosing is not None and is_total(node))
    if not is_planned_as_table or not needs_limit or is_correlated(node) or node.args.get("limit"):
        return None
    # 3. Add a LIMIT that drops nothing: a total has one row, and no query has 2**62 groups. Within
    # a UNION, brackets keep the LIMIT from applying to the whole union.
    is_in_set_operation = isinstance(node.parent, exp.SetOperation)
    node.set("limit", exp.Limit(expression=exp.Literal.number(1 << 62 if group else 1)))
    return exp.Subquery(this=node) if is_in_set_operation else None


@rule(exp.Select)
def _distinct_on(node: exp.Expr, context: Context) -> Replacement:
    """Translate DISTINCT ON to a window function in a query around this one.

    DataFusion's own DISTINCT ON panics if two sort keys are equal. It also refuses subqueries,
    expressions of aliases, and an ORDER BY that doesn't begin with the keys of ON.

    `SELECT DISTINCT ON (k) v FROM t ORDER BY day` becomes

        SELECT _item0 AS v FROM (SELECT v AS _item0, day AS _item1, k AS _item2 FROM t)
        QUALIFY row_number() OVER (PARTITION BY _item2 ORDER BY _item1) = 1 ORDER BY _item1
    """
    distinct = node.args.get("distinct")
    order = node.args.get("order")
    # `meta["fields"]` has the columns of a query's result, or None if they are unknown. If they are
    # known, each item has an alias.
    if not distinct or not distinct.args.get("on") or not node.meta.get("fields"):
        return None
    items = {item.alias: item.this for item in node.expressions}
    # The distinct expressions that the outer query needs, with their names. `column` adds to them,
    # so the inner items can be set only after its last call.
    inner_names: dict[exp.Expr, str] = {}

    def column(value: exp.Expr) -> exp.Expr:
        """Return the column of the inner query that computes `value`."""
        return exp.column(identifier(inner_names.setdefault(value, f"_item{len(inner_names)}")))

    outer = exp.Select(
        expressions=[column(value).as_(identifier(name)) for name, value in items.items()]
    )
    # A key may name an item by its alias or position. `with_items` puts in the item's expression.
    for each in order.expressions if order else ():
        each.set("this", column(with_items(each.this, node)))
    keys = [column(with_items(each, node)) for each in distinct.args["on"].expressions]
    row_number = exp.Window(
        this=call("row_number"), partition_by=keys, order=order and order.copy()
    )
    outer.set("qualify", exp.Qualify(this=build("$1 = 1", row_number)))
    for clause in ("order", "limit", "offset"):
        outer.set(clause, node.args.pop(clause, None))
    node.set("distinct", None)
    node.set("expressions", [value.as_(identifier(name)) for value, name in inner_names.items()])
    outer.set("from_", exp.From(this=exp.Subquery(this=node)))
    outer.meta.update(node.meta)
    return outer


@rule(exp.Select)
def _sort_by_shadowed_column(node: exp.Expr, context: Context) -> Replacement:
    """Allow a query to sort by a table's column that has the same name as one of its items.

    DataFusion finds `SELECT a.id FROM a, b ORDER BY b.id` ambiguous. The items therefore get other
    names, and a query around this one restores the real names:

        SELECT _item0 AS id FROM (SELECT a.id AS _item0 FROM a, b ORDER BY b.id)
    """
    order = node.args.get("order")
    columns = [each for each in own_nodes(order) if isinstance(each, exp.Column)] if order else []
    names = [item.alias for item in node.expressions]
    if not all(names) or not any(each.table and each.name in names for each in columns):
        return None
    inner_names = {name: f"_item{index}" for index, name in enumerate(names)}
    for item in node.expressions:
        item.set("alias", identifier(inner_names[item.alias]))
    for column in columns:
        if not column.table and column.name in inner_names:
            column.set("this", identifier(inner_names[column.name]))
    items = (
        aliased(exp.column(identifier(inner_name)), name)
        for name, inner_name in inner_names.items()
    )
    outer = select_from(node, *items)
    outer.meta.update(node.meta)
    return outer


@rule(exp.Anonymous)
def _rounded_decimal(node: exp.Expr, context: Context) -> Replacement:
    """Make room for the extra digit of `ceil(9.5)`, and fix the type of a rounded decimal.

    That type otherwise changes during planning, which breaks the operators that use the value.
    As in other engines, the result has only the places to which it was rounded.
    """
    if not is_call(node, "round", "ceil", "floor", "trunc") or not is_a(node, "decimal128"):
        return None
    if is_call(node, "round"):
        return cast(node, f"DECIMAL({type_of(node).precision}, {type_of(node).scale})")
    value, *rest = node.expressions
    kind = type_of(value)
    wanted = exact(rest[0]) if rest else 0
    places = kind.scale if wanted is None else max(0, min(int(wanted), kind.scale))
    digits = min(kind.precision + 1, DIGITS_MAX)
    rounded = call(node.name, cast(value, f"DECIMAL({digits}, {kind.scale})"), *rest)
    return cast(rounded, f"DECIMAL({max(1, digits - kind.scale + places)}, {places})")


@rule(exp.Window)
def _sliding_booleans(node: exp.Expr, context: Context) -> None:
    """Replace bool_and and bool_or, which DataFusion refuses for a frame whose start moves."""
    # This is the call itself, without any FILTER clause. Its "this" is the function's name.
    function = unfiltered(node.this)
    if name := {"bool_and": "min", "bool_or": "max"}.get(function.name.lower()):
        function.set("this", name)


@rule(exp.Sub)
def _days_between(node: exp.Expr, context: Context) -> Replacement:
    """Subtract dates as numbers. DataFusion fails if it estimates a filter on their difference."""
    if is_a(node.this, "date32") and is_a(node.expression, "date32"):
        return build("CAST($1 AS BIGINT) - CAST($2 AS BIGINT)", node.this, node.expression)
    return None


@rule(exp.Window, exp.Order)
def _computed_sort_keys(node: exp.Expr, context: Context) -> None:
    """Write a sort or partition key such as `abs(k) < 3` as `greatest(key, key)`.

    DataFusion misjudges the ranges of such a key's operands, and then fails to recognise that its
    own sort has produced the required order. An expression that occurs twice is computed beforehand
    as a common subexpression, so the sort sees only a plain column.
    """
    if isinstance(node, exp.Window):
        keys = node.args.get("partition_by") or []
    else:
        terms = node.expressions if node.arg_key == "order" else []
        keys = [each.this for each in terms if isinstance(each, exp.Ordered)]
    for key in list(keys):
        # `ORDERINGS` are <, <=, >, >= and BETWEEN.
        may_be_misjudged = any(
            isinstance(each, (*ORDERINGS, exp.Neg)) or is_call(each, "abs")
            for each in own_nodes(key)
        )
        if may_be_misjudged and not is_constant(key) and not is_volatile(key):
            key.replace(build("greatest($1, $1)", key.copy()))


@rule(exp.Array)
def _list_with_subquery(node: exp.Expr, context: Context) -> Replacement:
    """Write a list that contains a subquery as `make_array(…)`.

    Within `[…]`, DataFusion doesn't know the WITH queries.
    """
    has_subquery = any(each.find(exp.Subquery, exp.Exists) for each in node.expressions)
    return call("make_array", *node.expressions) if has_subquery else None


@rule(exp.Case)
def _type_of_case(node: exp.Expr, context: Context) -> None:
    """Give the first branch of a CASE the type of the result. `_widen` says why."""
    _widen(node.args["ifs"][0].args["true"], node)


@rule(exp.Union)
def _columns_of_union(node: exp.Expr, context: Context) -> None:
    """Give the left side the types of the result, and the right side its names.

    If the left side is known to be empty, DataFusion may keep the names of the right side.
    """
    if node.args.get("by_name") or not (fields := node.meta.get("fields")):
        return
    # `fields` are the result's columns, and `field.reference()` is a node with a column's type.
    for select in selects(node.this):
        for item, field in zip(select.expressions, fields, strict=False):
            _widen(item.unalias(), field.reference())
    # Rename the right side's columns with `SELECT a AS a FROM (right) AS _right(a)`. A right side
    # that is correlated, or whose last step is to compute its items, stays as it is.
    right = node.expression.unnest()
    is_projection = isinstance(right, exp.Select) and not any(
        map(right.args.get, ("distinct", "order", "limit", "offset"))
    )
    if not is_projection and not is_correlated(right):
        names = [identifier(each.name) for each in fields]
        rows = derived_table(right, "_right", columns=names)
        items = [exp.column(name).as_(name) for name in names]
        node.set("expression", select_from(rows, *items))


def _widen(first: exp.Expr, whole: exp.Expr) -> None:
    """Cast the `first` branch of a CASE or a UNION to the numeric type of the `whole`.

    DataFusion plans what follows with the type of that branch, and corrects the type too late.
    """
    if is_a(first, "integer") and is_a(whole, "float32", "float64", "decimal128"):
        kind = type_of(whole)
        names = {"float": "REAL", "double": "DOUBLE"}
        name = names.get(str(kind)) or f"DECIMAL({kind.precision}, {kind.scale})"
        cast_in_place(first, name)


@rule(exp.Rollup, exp.Cube, exp.GroupingSets)
def _grouping_keys(node: exp.Expr, context: Context) -> None:
    """Put brackets around a key such as `(a + b) / 2`, whose start would be read as a list."""
    for key in list(node.expressions):
        if isinstance(key, exp.Binary | exp.Predicate):
            key.replace(exp.Paren(this=key.copy()))
