"""Rules for subqueries that are used as values, above all those that refer to the outer query.

DataFusion turns such a subquery into a join, and can do so only if each condition on an outer
column has the form `inner_column = outer_expression`. It refuses a running total such as

    SELECT (SELECT sum(b.v) FROM b WHERE b.day <= a.day) FROM a

We join the subquery's tables with the distinct values of the outer columns, known as its domain.
The subquery reads those values instead, and only equalities connect it to the outer query:

    SELECT (SELECT sum(b.v) FROM b, (SELECT DISTINCT a.day FROM a) d
            WHERE b.day <= d.day AND d.day = a.day) FROM a

`d.day = a.day` would not hold for null. The generated SQL therefore compares a text form of each
value (`_KEY`), in which null is the empty string.

A `@rule` is called for each node of its kinds in the query's sqlglot tree, and returns a
replacement or None (`rules.py`). `build` parses a SQL template and puts nodes in place of $1, $2
etc. `is_a` tests an expression's type.
"""

from __future__ import annotations

from sqlglot import exp

from grid.data.sql.errors import SEVERAL_ROWS
from grid.data.sql.language.dialect import build, call, identifier
from grid.data.sql.language.engine import any_is_a, is_a
from grid.data.sql.language.rules import Context, Replacement, rule
from grid.data.sql.language.tree import (
    combines_rows,
    in_aggregate,
    is_aggregate,
    is_constant,
    is_correlated,
    is_plain,
    is_total,
    is_volatile,
    outer_columns,
    own_nodes,
    whole_call,
    with_items,
)

_KEY = "coalesce('=' || CAST($1 AS TEXT), '')"
"""The text form of a value. The "=" tells an empty string from null."""


@rule(exp.Subquery)
def _value(node: exp.Expr, context: Context) -> Replacement:
    """Rewrite a scalar subquery. The operands of IN, ANY and ALL are left to `subqueries.py`."""
    query = node.this
    is_tested = isinstance(node.parent, exp.Any | exp.All) or node.arg_key == "query"
    # The name resolver (`names.py`) notes in `meta["field"]` which column a node stands for. A
    # subquery has that note only within an expression, and not in FROM.
    if "field" not in node.meta or is_tested:
        return None
    # A total is an aggregate without GROUP BY. It has one row, unless a later clause drops it.
    if is_total(query):
        _without_having(query)
        decorrelate(query, node)
        if not any(map(query.args.get, ("limit", "offset", "qualify"))):
            return None
    if is_correlated(query):
        return _look_up(node, query)
    # DataFusion believes that the value can't be null if its column can't, even if there is no row.
    # It believes that of no function's result, and `greatest` returns its only argument.
    return call("greatest", node)


def _without_having(query: exp.Expr) -> None:
    """Move HAVING into the item of a subquery. DataFusion may lose it when it makes the join."""
    if having := query.args.pop("having", None):
        item = query.expressions[0].unalias()
        item.replace(build("CASE WHEN $1 THEN $2 END", having.this, item.copy()))


@rule(exp.Lateral)
def _lateral_constants(node: exp.Expr, context: Context) -> None:
    """Keep the constant items of a total, which DataFusion 55 makes null if no row matches."""
    query = node.this.unnest()
    for item in query.expressions if is_total(query) and is_correlated(query) else ():
        if isinstance(item, exp.Alias) and is_constant(item) and not combines_rows(item):
            item.set("this", build("CASE WHEN count(*) >= 0 THEN $1 END", item.this))


@rule(exp.Join)
def _lateral_having(node: exp.Expr, context: Context) -> None:
    """Move the HAVING of a LATERAL total into its join, and select the aggregates that it needs.

    DataFusion would return a row of nulls or zeros where HAVING leaves no row
    (apache/datafusion#26874).
    """
    lateral = node.this
    query = lateral.this.unnest() if isinstance(lateral, exp.Lateral) else lateral
    if not is_total(query) or not is_correlated(query) or not query.args.get("having"):
        return
    if not (alias := lateral.args.get("alias")):
        return
    having = query.args.pop("having")
    for index, aggregate in enumerate(list(filter(is_aggregate, own_nodes(having)))):
        name = identifier(f"_having{index} ({alias.name})")
        query.append("expressions", whole_call(aggregate).as_(name))
        whole_call(aggregate).replace(exp.column(name, alias.this))
        if alias.columns:
            alias.append("columns", name.copy())
    if not any(map(node.args.get, ("on", "kind", "side"))):
        # A comma has no ON, and a JOIN in its place wouldn't see the tables before other commas.
        node.meta["having"] = having.this
        return
    if node.text("kind").upper() == "CROSS":
        node.set("kind", None)
    node.set("on", exp.and_(node.args.get("on"), having.this))


@rule(exp.Select)
def _having_after_comma(node: exp.Expr, context: Context) -> None:
    """Add the conditions that `_lateral_having` has left to WHERE, whose rules have run by now."""
    assert isinstance(node, exp.Select)
    for join in node.args.get("joins") or ():
        if condition := join.meta.pop("having", None):
            node.where(condition, copy=False)


@rule(exp.Select)
def _refuse_distinct(node: exp.Expr, context: Context) -> None:
    """Refuse a correlated SELECT DISTINCT or GROUP BY whose rows DataFusion would repeat.

    It applies the conditions on outer columns after DISTINCT, to which it therefore adds their
    inner columns. That is harmless for a key of the join, for a column that is selected anyway, and
    where only the presence of a row counts.
    """
    group = node.args.get("group")
    user = node.parent.parent if isinstance(node.parent, exp.Subquery) else node.parent
    is_test = isinstance(user, exp.Exists | exp.In | exp.Any | exp.All)
    if not (group or node.args.get("distinct")) or (is_test and not node.args.get("limit")):
        return
    outer = outer_columns(node)
    selected = [item.unalias() for item in node.expressions]
    if group and not node.args.get("distinct"):
        selected = [with_items(key, node) for key in group.expressions]
    for column in outer:
        if not column.find_ancestor(exp.Where, exp.Join) or _is_join_key(column, outer):
            continue
        term: exp.Expr = column
        while term.parent and not isinstance(term.parent, exp.Where | exp.Join | exp.Query):
            if isinstance(term.parent, exp.And) and not term.find_ancestor(exp.Or, exp.Not):
                break
            term = term.parent
        if any(each not in outer and each not in selected for each in term.find_all(exp.Column)):
            raise context.error(
                "DISTINCT and GROUP BY are not supported in a subquery with this condition on the "
                "outer query. Join the tables instead, and move that clause to the outer query",
                column,
            )


def _look_up(node: exp.Expr, query: exp.Expr) -> Replacement:
    """Turn a subquery that picks one row into an aggregate, which DataFusion requires it to be.

    `SELECT v … ORDER BY day LIMIT 1` becomes `SELECT first_value(v ORDER BY day) …`. Without LIMIT
    1, a second subquery counts the rows, and makes the query fail if there are several. Return None
    for a subquery with other clauses, such as GROUP BY.
    """
    limit = query.args.get("limit")
    has_limit_one = limit is not None and limit.expression == exp.Literal.number(1)
    clauses = ["order", "limit"] if has_limit_one else ["order"]
    # A plain SELECT returns one row for each that passes WHERE, apart from the effect of `clauses`.
    if not is_plain(query, *clauses) or len(query.expressions) != 1:
        return None
    assert isinstance(query, exp.Select)
    (item,) = query.expressions
    value = item.unalias()
    order = query.args.pop("order", None)
    query.set("limit", None)
    argument = value.copy()
    if order and has_limit_one:
        # The SELECT's item is about to be replaced, so a key can't refer to it by name or position.
        # `with_items` puts the item's expression there.
        for key in order.expressions:
            key.set("this", with_items(key.this, query))
        # DataFusion panics if two of these keys are equal.
        first_key_by_value = {key.this: key for key in reversed(order.expressions)}
        argument = exp.Order(
            this=argument,
            expressions=[key for key in order.expressions if first_key_by_value[key.this] is key],
        )

    def total(function: exp.Expr) -> exp.Expr:
        """Return a copy of the subquery that selects the aggregate `function`."""
        select = query.copy()
        select.set("expressions", [function])
        decorrelate(select, node)
        return exp.Subquery(this=select)

    result = total(call("first_value", argument))
    if not has_limit_one:
        # DataFusion has no function that raises an error, but a cast fails with this text.
        failure = "CAST(CASE WHEN $1 > 1 THEN $2 END AS BOOLEAN)"
        count = total(build("count(*)"))
        result = build(f"CASE WHEN {failure} IS NULL THEN $3 END", count, SEVERAL_ROWS, result)
    result.meta["field"] = node.meta["field"]
    return result


def decorrelate(query: exp.Expr, place: exp.Expr) -> None:
    """Join the aggregate subquery `query` with its domain, in place, as shown at the top.

    `place` is the node of the outer query that `query` belongs to or will replace. Nothing changes
    if DataFusion can already join on all the conditions, or if no reliable domain can be built.
    """
    # The domain will copy the outer FROM clause. There must be one, and `place` must be outside it.
    outer_select = place.find_ancestor(exp.Select, exp.From, exp.Join)
    if (
        not is_total(query)
        or not isinstance(outer_select, exp.Select)
        or not outer_select.args.get("from_")
    ):
        return
    assert isinstance(query, exp.Select)
    # 1. Find the outer columns in WHERE and within aggregates. sqlglot compares nodes by content,
    # so `id` is needed to tell one occurrence of a column from another.
    where = query.args.get("where")
    columns = outer_columns(query)
    ids_in_where = {id(node) for node in where.walk()} if where else set()
    columns = [node for node in columns if id(node) in ids_in_where or in_aggregate(node)]
    if all(id(node) in ids_in_where and _is_join_key(node, columns) for node in columns):
        return
    # 2. Start the domain, a SELECT DISTINCT from the outer tables. Step 3 adds its items.
    domain = exp.Select(
        distinct=exp.Distinct(),
        from_=outer_select.args["from_"].copy(),
        joins=[join.copy() for join in outer_select.args.get("joins") or ()],
    )
    # The domain reads the outer tables a second time, and must find the same values in them. Those
    # values also need a reliable text form for `_KEY`.
    if not _is_repeatable(domain, outer_select) or any_is_a(columns, "nested", "binary"):
        return
    # The copies are no longer columns of the outer query, which later rules may replace.
    for node in domain.find_all(exp.Column):
        node.meta.pop("field", None)
    # 3. Give the domain two items for each outer column. `_value0` replaces the column within the
    # subquery. `_key0` is its text form, which the conditions in `keys` match with the outer row.
    # The depth in the name keeps the domains of nested subqueries apart.
    name = identifier(f"_domain{query.depth}")
    keys = []
    for index, column in enumerate(dict.fromkeys(node.copy() for node in columns)):
        value, key = (exp.column(identifier(f"_{word}{index}"), name) for word in ("value", "key"))
        domain_column: exp.Expr = exp.column(column.this, column.args["table"])
        if is_a(column, "floating"):
            # NaNs with different bits would survive DISTINCT, and then all match the same key.
            domain_column = build("nanvl($1, CAST('NaN' AS REAL))", domain_column)
        domain.append("expressions", domain_column.as_(value.this))
        domain.append("expressions", build(_KEY, domain_column).as_(key.this))
        keys.append(build("$1 = $2", key, build(_KEY, column.copy())))
        for node in columns:
            if node == column:
                node.replace(value.copy())
    # 4. Add the domain and the conditions to the subquery.
    table = exp.Subquery(this=domain, alias=exp.TableAlias(this=name))
    query.append("joins", exp.Join(this=table, kind="CROSS"))
    query.where(*keys, copy=False)


def _is_join_key(column: exp.Expr, outer: list[exp.Column]) -> bool:
    """Return whether the outer `column` is in a condition that DataFusion can join on.

    That is `inner_column = outer_expression`, connected to the rest of WHERE only by AND. `outer`
    has the subquery's outer columns.
    """
    # Climb to the whole operand that contains the column, such as `a.k + 1`.
    side = column
    while not isinstance(side.parent, exp.Predicate | exp.Connector | exp.Where | exp.Query):
        assert side.parent is not None
        side = side.parent
    equality = side.parent
    if not isinstance(equality, exp.EQ):
        return False
    other_side = (equality.expression if side is equality.this else equality.this).unnest()
    ancestor = equality.parent
    while isinstance(ancestor, exp.And | exp.Paren):
        ancestor = ancestor.parent
    return (
        isinstance(ancestor, exp.Where)
        and isinstance(other_side, exp.Column)
        and other_side not in outer
        and all(each in outer for each in side.find_all(exp.Column))
    )


def _is_repeatable(tables: exp.Expr, owner: exp.Expr) -> bool:
    """Return whether reading `tables`, the FROM clause of `owner`, always gives the same values."""
    ctes = [cte.this for cte in owner.root().find_all(exp.CTE)]
    # LIMIT without ORDER BY may pick other rows each time.
    return not any(
        is_volatile(part)
        or any(
            each.parent and not each.parent.args.get("order") for each in part.find_all(exp.Limit)
        )
        for part in (tables, *ctes)
    )
