"""Works around DataFusion's belief that a column stays constant after an outer join.

DataFusion may deduce from a literal, a filter or statistics that a column has only one value. It
still believes that after an outer join has padded the column with nulls, and then takes the rows to
be sorted by that column already. Sorts, windows and groups go wrong as a result.

If such a column is a key of a sort, a window or a group, its table gets a copy of it:

    (SELECT *, CASE WHEN random() >= 0 THEN v END AS "v (copy)" FROM b) AS b

The copy has the same values, but DataFusion can't deduce anything about it. All clauses after WHERE
use the copy. ON and WHERE keep the original, so their conditions still reach the scan.

ROLLUP, CUBE and GROUPING SETS pad their keys with nulls too, and get a similar treatment. Copies
also keep DataFusion from believing that a column stays unique (`_regrouped_keys`).

The resolver has left notes in the tree (`scopes.py`): a column's `meta["field"]` says where its
values come from, a SELECT's `meta["scope"]` has the columns of its FROM clause, and its
`meta["fields"]` has the columns of its result, if those are known.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from sqlglot import exp

from grid.data.sql.language.dialect import aliased, build, derived_table, identifier, write
from grid.data.sql.language.rules import Context, rule
from grid.data.sql.language.scopes import Field, Fields
from grid.data.sql.language.tree import (
    GROUPINGS,
    after_where,
    combines_rows,
    in_aggregate,
    is_call,
    is_correlated,
    is_rolled_up,
    outer_columns,
    own_nodes,
    with_items,
)


def rename_namesakes(tree: exp.Expr) -> None:
    """Give other names to columns that DataFusion would confuse. Call this before the rules.

    DataFusion finds a column by its name alone when it passes a filter on through an outer join, or
    out of a correlated subquery. In `a LEFT JOIN b … WHERE b.id IS NULL`, it would skip the parts
    of `a` in which `a.id` is never null. We therefore rename `b.id` to `b."id (b)"`.

    In a correlated subquery that has a column `t`, DataFusion also takes the outer `t.id` for a
    member of that column. Such a column is renamed too.
    """
    # First rename the columns in their tables, with an alias such as `AS b("id (b)", v)`. The alias
    # names columns by position, so it also lists those that keep their names.
    renamed: set[Field] = set()
    for select in tree.find_all(exp.Select):
        if not select.meta.get("fields"):
            continue
        scope = select.meta["scope"]
        # `scope.qualified` has the columns of all tables in FROM, and `chain()[1:]` the scopes of
        # the enclosing queries. A field `is_padded` if an outer join can fill it with nulls. Its
        # `table` is the table's name, and its `relation` is the table's node in FROM.
        name_counts = Counter(each.name for each in scope.qualified)
        outer_tables = {each.table for outer in scope.chain()[1:] for each in outer.qualified}
        for _, group in itertools.groupby(scope.qualified, lambda each: each.table):
            fields = list(group)
            confusable = [
                each
                for each in fields
                if (name_counts[each.name] > 1 and (each.is_padded or scope.is_correlated))
                or (each.name in outer_tables and scope.is_correlated)
            ]
            for each in confusable:
                each.name = f"{each.name} ({each.table})"
            if confusable and (table := fields[0].relation):
                table.args["alias"].set("columns", [identifier(each.name) for each in fields])
            renamed.update(confusable)
    # Then update the references to those columns.
    for column in tree.find_all(exp.Column) if renamed else ():
        if column.meta.get("field") in renamed:
            column.this.set("this", column.meta["field"].name)


@rule(exp.Select)
def _padded_keys(node: exp.Expr, context: Context) -> None:
    """Trace the keys of a SELECT back to the columns that outer joins pad, and copy those."""
    assert isinstance(node, exp.Select)
    fields_to_follow = [field for key in _keys(node) for field in _fields(key)]
    seen = set()
    while fields_to_follow:
        if (field := fields_to_follow.pop()) in seen:
            continue
        seen.add(field)
        if field.is_padded and field.table:
            _add_opaque_copy(field)
        else:
            # The outer join may be in a subquery. Go on to the fields that this one passes on
            # (`inputs`), and to those read by the expression that computes it (`item`).
            fields_to_follow += field.inputs
            if field.item:
                fields_to_follow += _fields(field.item)


@rule(exp.Select)
def _regrouped_keys(node: exp.Expr, context: Context) -> None:
    """Copy the keys of an earlier grouping that are grouped again together with other keys.

    If `i` is grouped by `k`, DataFusion takes `k` to be unique after `GROUP BY i.k, s.d` as well
    (apache/datafusion#27113). It then drops a DISTINCT, a sort key or the repeated rows of a join.
    """
    keys = _grouping_keys(node)
    # When DataFusion makes a correlated query into a join, it also groups by the join's columns.
    where = node.args.get("where") if keys and is_correlated(node) else None
    keys = [*keys, where] if where else keys
    if len(keys) < 2 or is_rolled_up(node):
        return
    for field in dict.fromkeys(field for key in keys for field in _fields(key)):
        is_own = "scope" in node.meta and field in node.meta["scope"].qualified
        if not is_own or not _is_grouped(field, context, set()):
            continue
        if not isinstance(field.relation, exp.Lateral):
            _add_opaque_copy(field, where)
        # A LATERAL table can't get a copy, so we wrap each use. A subquery needs a plain column.
        elif field.reference() not in _read_by_subqueries(node):
            for part in after_where(node):
                for use in list(_uses(part, {_without_brackets(field.reference())})):
                    use.replace(_opaque(use.copy()))


def _read_by_subqueries(select: exp.Expr) -> list[exp.Column]:
    """Return the outer columns of the subqueries in the clauses after WHERE."""
    queries = (each for part in after_where(select) for each in part.find_all(exp.Query))
    return [each for query in queries for each in outer_columns(query)]


def _grouping_keys(select: exp.Expr) -> list[exp.Expr]:
    """Return the expressions by which GROUP BY, DISTINCT or a set operation merges rows."""
    if group := select.args.get("group"):
        return [with_items(key, select) for key in group.iter_expressions()]
    user = select.find_ancestor(exp.SetOperation, exp.Select, exp.CTE)
    is_in_set = isinstance(user, exp.SetOperation) and user.args.get("distinct")
    return select.expressions if is_in_set or select.args.get("distinct") else []


def _is_grouped(field: Field, context: Context, seen: set[Field]) -> bool:
    """Return whether the values of `field` may come from a key of a grouping."""
    if field in seen:
        return False
    seen.add(field)
    sources = field.inputs
    if field.item and (select := field.item.parent):
        # An aggregate is a key only if duplicates are removed afterwards.
        is_key = not select.args.get("group") or not combines_rows(field.item)
        if (is_key and _grouping_keys(select)) or select.args.get("distinct"):
            return True
        sources = [*sources, *_fields(field.item)]
    return field in context.grouped_columns or any(
        _is_grouped(each, context, seen) for each in sources
    )


def grouped_columns(tables: dict[str, Fields], plan: Callable[[str], Any]) -> Iterator[Field]:
    """Yield the columns of those `tables` that are views with a grouping in their plan."""
    for name, fields in tables.items():
        if fields:
            logical = plan(f"SELECT * FROM {write(identifier(name))}").logical_plan()
            if re.search(r"Aggregate:|Distinct:", logical.display_indent()):
                yield from fields


@rule(exp.Select)
def _rolled_up_keys(node: exp.Expr, context: Context) -> None:
    """Keep DataFusion from taking the output of a ROLLUP, CUBE or GROUPING SETS for constant.

    After `WHERE year = 2024`, `year` is still null in the total of `ROLLUP (year)`. Each selected
    value, sort key and partition key `x` becomes `CASE WHEN count(*) >= 0 THEN x END`. That equals
    `x`, but seems to vary by group. Values with an aggregate or a window function are left alone.
    """
    if not is_rolled_up(node):
        return
    values = [item.this for item in node.expressions if isinstance(item, exp.Alias)]
    for each in (each for part in after_where(node) for each in own_nodes(part)):
        # `outer_columns(x)` has the columns whose tables lie outside `x`. For a sort key, these are
        # the columns of tables, as opposed to the names and positions of selected items.
        if isinstance(each, exp.Ordered) and outer_columns(each) and not in_aggregate(each):
            values.append(each.this)
        elif isinstance(each, exp.Window):
            values += each.args.get("partition_by") or ()
    for value in values:
        if not combines_rows(value):
            value.replace(build("CASE WHEN count(*) >= 0 THEN $1 END", value.copy()))


@rule(exp.Select)
def _keys_of_grouping_sets(node: exp.Expr, context: Context) -> None:
    """Keep DataFusion from knowing that a key of a grouping set is constant or sorted.

    It forgets that the other sets have null in that place, and closes a group as soon as the key
    changes. After `WHERE year = 2024`, `ROLLUP (year, month)` then yields some groups twice.

    The previous rule protects the output of the grouping, and this one protects its input. Each key
    is wrapped by `_opaque`, both in GROUP BY and wherever it is used, because DataFusion recognises
    the use of a key only if the two expressions are equal.
    """
    if not is_rolled_up(node):
        return
    # 1. Collect the keys. Skip nested lists, whose members are visited anyway, and positions.
    members = (
        each for part in node.args["group"].find_all(*GROUPINGS) for each in part.iter_expressions()
    )
    keys = {
        _without_brackets(each)
        for each in members
        if not isinstance(each, GROUPINGS) and not each.is_int
    }
    # 2. Set aside the keys that a subquery reads. It can do so only while they are plain columns.
    keys_in_subqueries = [
        each for each in _read_by_subqueries(node) if _without_brackets(each) in keys
    ]
    keys.difference_update(map(_without_brackets, keys_in_subqueries))
    # 3. Wrap all other keys. `after_where` includes GROUP BY itself.
    for part in after_where(node):
        for use in list(_uses(part, keys)):
            use.replace(_opaque(use.copy()))
    # 4. Copy the keys of step 2 in their tables. A copy is opaque too, but is a plain column.
    for field in dict.fromkeys(each.meta["field"] for each in keys_in_subqueries):
        if field.relation is not None:
            _add_opaque_copy(field)


def _uses(node: exp.Expr, keys: set[exp.Expr]) -> Iterator[exp.Expr]:
    """Yield the largest expressions within `node` that stand for one of its query's `keys`.

    The `k` in `sum(k)` is a value of an input row, and no use of the key. The `k` in `grouping(k)`
    does name the key, although that function counts as an aggregate.
    """
    if isinstance(node, exp.Query) or (in_aggregate(node) and not _is_in_grouping(node)):
        return
    if not isinstance(node, exp.Paren) and _without_brackets(node) in keys:
        yield node
    else:
        for child in node.iter_expressions():
            yield from _uses(child, keys)


def _is_in_grouping(node: exp.Expr) -> bool:
    return is_call(node.find_ancestor(exp.Anonymous), "grouping")


def _without_brackets(node: exp.Expr) -> exp.Expr:
    """Return a copy of `node` without brackets, which don't make two expressions differ."""
    # The holder lets us replace the outermost brackets too. It stays, since results are only
    # compared with each other.
    holder = exp.Tuple(expressions=[node.copy()])
    for each in reversed(list(holder.find_all(exp.Paren))):
        each.replace(each.this)
    return holder


def _opaque(value: exp.Expr) -> exp.Expr:
    """Return an expression that equals `value`, but that the optimizer takes to be random."""
    result = build("CASE WHEN random() >= 0 THEN $1 END", value)
    # This call can't change the result, so other rules may repeat it.
    next(result.find_all(exp.Anonymous, bfs=False)).meta["is_inert"] = True
    return result


def _fields(value: exp.Expr) -> Iterator[Field]:
    """Yield the fields from which `value` is computed, other than by an aggregate."""
    for node in own_nodes(value):
        is_field = isinstance(node, exp.Column) and "field" in node.meta
        if is_field and in_aggregate(node) == in_aggregate(value):
            yield node.meta["field"]


def _add_opaque_copy(field: Field, where: exp.Expr | None = None) -> None:
    """Add a copy of `field` to its table. Use it in the clauses after WHERE, and in `where`."""
    table = field.relation
    assert table is not None, f"the column {field.name} of {field.table} has no relation"
    select = table.find_ancestor(exp.Select)
    # `is_known` is False if the columns of some table in FROM are unknown.
    if not select or not select.meta["scope"].is_known or isinstance(table, exp.Lateral):
        return
    # Wrap the table in the subquery that is shown at the top, under the table's own name.
    copy = Field(f"{field.name} (copy)", field.inputs, type=field.type, table=field.table)
    value = _opaque(field.reference())
    inner = exp.Select(expressions=[exp.Star(), aliased(value, copy.name)])
    outer = derived_table(inner, field.table)
    table.replace(outer)
    # In `(b JOIN c)`, sqlglot attaches the join to `b`. It must stay outside the subquery.
    outer.set("joins", table.args.pop("joins", None))
    inner.set("from_", exp.From(this=table))
    for part in filter(None, [where, *after_where(select)]):
        for column in list(part.find_all(exp.Column)):
            if column.meta.get("field") is field:
                column.replace(copy.reference())
    # If another column of this table is copied later, its subquery must wrap this one.
    for each in select.meta["scope"].qualified:
        if each.relation is table:
            each.relation = outer


def _keys(select: exp.Select) -> Iterator[exp.Expr]:
    """Yield the expressions by which `select` may sort or group its rows."""
    items = select.expressions
    if select.args.get("distinct") or isinstance(select.parent, exp.SetOperation):
        yield from items
    for node in (each for part in after_where(select) for each in own_nodes(part)):
        if isinstance(node, exp.Window):
            yield from node.args.get("partition_by") or ()
        elif isinstance(node, exp.Group | exp.Order | exp.Distinct):
            for key in node.iter_expressions():
                value = key.this if isinstance(key, exp.Ordered) else key
                # `ORDER BY 2` means the second item. In `array_agg(x ORDER BY k)`, sqlglot stores
                # `x` as the "this" of the Order node, although it is no key.
                if node.parent is select and value.is_int:
                    yield from items[value.to_py() - 1 : value.to_py()]
                elif key.arg_key != "this":
                    yield key
