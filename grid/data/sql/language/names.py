"""Decides which table and column each name in a query refers to.

This step precedes the rules that translate a query for DataFusion, because they need to know each
column's origin and type. `Resolver` changes the query's sqlglot tree in place, so that DataFusion
has nothing left to decide about names:

- Every table has a name that no enclosing query uses, and every column is written with its table,
  in the spelling of its schema. An inner query therefore can't capture an outer query's column.
- `*` becomes a list of columns, and USING and NATURAL become ON (see `from_clauses.py`).
- An alias that is used in the same SELECT is replaced with its expression.
- Every column of a result has an alias, so that later rules can't change its name. If the user gave
  none, the alias is the name that DataFusion would have chosen.

For example, `SELECT A + 1 AS b FROM t WHERE b > 2` becomes, apart from quotes,

    SELECT t.a + 1 AS b FROM t AS t WHERE (t.a + 1) > 2

The methods share these terms, whose types are in `scopes.py`:

- An *item* is one expression in the list after SELECT.
- A `Field` is a column of a table or of a query's result. For a result, `field.item` is the item
  that computes it. `field.reference()` makes a node that reads the field.
- A `Scope` has the fields of one FROM clause, and links to the enclosing query's scope (`outer`).
  If a table's columns can't be determined, `is_known` is false, and the names that may refer to
  them are left alone.
- `ctes` are the WITH queries that are visible.

Start reading at `query`. It calls `_select` for each SELECT, which calls `expression` for each
clause, which calls `_column` for each name. In sqlglot, `node.this` is a node's first operand,
`node.expression` its second, and `node.args` has all its parts by name.

The resolver leaves these entries in the nodes' `meta`:

- "field": the `Field` that a column or a scalar subquery reads.
- "name": the name that a resolved column gives to an item that has no alias.
- "fields" and "scope": the columns of a query's result, and those of its FROM clause.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterator
from typing import Any

from sqlglot import exp
from sqlglot.helper import ensure_list

from grid.data.sql import errors
from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError
from grid.data.sql.language import parsing
from grid.data.sql.language.dialect import aliased, identifier, operand, write
from grid.data.sql.language.engine import fields_of
from grid.data.sql.language.from_clauses import FromClauses
from grid.data.sql.language.scopes import Cte, Ctes, Field, Fields, Scope, matching, named, unused
from grid.data.sql.language.tree import (
    combines_rows,
    in_aggregate,
    is_constant,
    is_volatile,
    outer_columns,
    own_nodes,
    whole_call,
)

ALIAS_NODES_MAX = 20_000
"""The size of the largest expression that may be used through its alias, in nodes. Aliases that
each use the previous one twice would otherwise grow without bound.
"""


class Resolver:
    """Resolves the names of the query `text`, which may use `tables`.

    `plan` returns the `DataFrame` for a SQL text that uses those tables. The methods raise SqlError
    for a name that matches nothing, or is ambiguous.
    """

    def __init__(self, text: str, tables: Collection[str], plan: Callable[[str], Any]) -> None:
        self.text = text
        self._plan = plan
        self.tables = {
            name: fields_of(f"SELECT * FROM {write(identifier(name))}", plan) for name in tables
        }
        # The names of all tables' columns, whose spelling an alias may take.
        self._columns = [each.name for fields in self.tables.values() for each in fields or ()]
        self._from = FromClauses(self)
        # The offsets of the words that follow AS. The tree doesn't record whether an alias had it.
        self._offsets_after_as = {
            token.start
            for previous, token in itertools.pairwise(parsing.tokens(text))
            if previous.text.lower() == "as"
        }

    def query(self, node: exp.Expr, outer: Scope | None, ctes: Ctes) -> Fields:
        """Resolve the query `node`. Return the columns of its result, or None if unknown.

        The columns are also kept in the node's `meta["fields"]`.
        """
        for cte in node.ctes if isinstance(node, exp.Query) else ():
            ctes = (*ctes, self._cte(cte, outer, ctes))
        if isinstance(node, exp.Select):
            node.meta["fields"] = fields = self._select(node, outer, ctes)
            return fields
        if isinstance(node, exp.SetOperation):
            # `_cte` has already resolved the left side of a recursive query.
            left = node.meta.pop("anchor", None) or self.query(node.this, outer, ctes)
            fields = _set_operation_fields(node, left, self.query(node.expression, outer, ctes))
        elif isinstance(node, exp.Subquery):
            fields = self.query(node.this, outer, ctes)
        else:
            # For anything else, such as VALUES, DataFusion tells us the columns.
            self.expression(node, Scope(outer), ctes)
            return self.ask(node, ctes)
        node.meta["fields"] = fields
        self._order(node, fields, Scope(outer, is_known=fields is not None), ctes)
        return fields

    def _cte(self, cte: exp.CTE, outer: Scope | None, ctes: Ctes) -> Cte:
        """Resolve one WITH query.

        A recursive one reads its own columns. Those come from the anchor, which is the left side of
        its UNION, so the anchor is resolved first.
        """
        body = cte.this.unnest()
        cte.args["alias"].set("this", identifier(cte.alias))
        assert cte.parent is not None
        uses_itself = any(
            each.name.lower() == cte.alias.lower() for each in body.find_all(exp.Table)
        )
        if not (cte.parent.args.get("recursive") and isinstance(body, exp.Union) and uses_itself):
            return Cte(cte, self.renamed(cte, self.query(cte.this, outer, ctes)))
        anchor = body.meta["anchor"] = self.query(body.this, outer, ctes)
        result = Cte(cte, self.renamed(cte, anchor))
        self.query(cte.this, outer, (*ctes, result))
        return result

    def renamed(self, node: exp.Expr, fields: Fields) -> Fields:
        """Apply the column names in an alias such as `t(a, b)` to `fields`."""
        alias = node.args.get("alias")
        if fields is None or not alias or not alias.columns:
            return fields
        if len(alias.columns) > len(fields):
            message = (
                f"{alias.name} is given {len(alias.columns)} names for {len(fields)} columns. "
                "Remove the extra names"
            )
            raise self.error(message, alias)
        names = [*map(self._alias_spelling, alias.columns)]
        names += [each.name for each in fields[len(names) :]]
        alias.set("columns", list(map(identifier, names)))
        # The second argument of a `Field` is its `inputs`: the fields that supply its values.
        return [Field(name, [each]) for name, each in zip(names, fields, strict=True)]

    def _alias_spelling(self, alias: exp.Expr) -> str:
        """Return the name that `alias` gives to a column.

        An unquoted alias takes the spelling of a table's column with the same name. Otherwise it
        keeps its case only after AS. Programs read results by these names, so the rule must stay.
        """
        if not isinstance(alias, exp.Identifier) or alias.quoted:
            return alias.name
        default_name = (
            alias.name if alias.meta.get("start") in self._offsets_after_as else alias.name.lower()
        )
        return next(iter(matching(alias.name, self._columns)), default_name)

    def ask(self, node: exp.Expr, ctes: Ctes) -> Fields:
        """Return the columns that DataFusion finds in a query or in an item of FROM."""
        text = write(node)
        text = text if isinstance(node, exp.Query) or not node.parent else f"SELECT * FROM {text}"
        # Wrap the text in the WITH queries that it may read, with the innermost one nearest.
        for cte in reversed(ctes):
            text = f"WITH {write(cte.node)} ({text})"
        return fields_of(text, self._plan)

    def error(self, message: str, node: exp.Expr) -> SqlError:
        return parsing.error_at(message, self.text, node)

    # The clauses of a SELECT

    def _select(self, node: exp.Select, outer: Scope | None, ctes: Ctes) -> Fields:
        """Resolve a SELECT. Return the columns of its result, or None if they are unknown."""
        # Each part may use the names of those before it: first comes FROM, then the items from left
        # to right, and then the other clauses.
        scope = node.meta["scope"] = Scope(outer)
        if from_clause := node.args.get("from_"):
            # If FROM comes before SELECT, sqlglot attaches the joins to the first table.
            joins = [
                *(from_clause.this.args.pop("joins", None) or ()),
                *(node.args.get("joins") or ()),
            ]
            node.set("joins", joins)
            self._from.add(from_clause.this, joins, scope, ctes)
        fields: list[Field] = []
        # This becomes False if a `*` can't be expanded, because a table's columns are unknown.
        is_complete = True
        for item in node.expressions:
            for each in self._items(item, scope, ctes, fields):
                is_complete = is_complete and not each.is_star
                fields.append(Field(each.alias if isinstance(each, exp.Alias) else "", item=each))
        node.set("expressions", [each.item for each in fields])
        if not fields:
            raise SqlError("the query selects no columns. Name at least one after SELECT")
        if is_complete:
            _expand_group_by_all(node)
        for key in ("where", "group", "having", "windows", "qualify"):
            for clause in ensure_list(node.args.get(key)):
                self.expression(clause, scope, ctes, fields)
        self._order(node, fields if is_complete else None, scope, ctes)
        if not is_complete or not self._name_items(node, fields, ctes):
            return None
        _sort_by_items(node, fields)
        return fields

    def _items(
        self, item: exp.Expr, scope: Scope, ctes: Ctes, earlier_items: list[Field]
    ) -> Iterator[exp.Expr]:
        """Resolve an item of a SELECT, and yield it or the columns for which it stands.

        `earlier_items` has the items before it, whose aliases it may use.
        """
        if item.is_star and isinstance(item, exp.Star | exp.Column):
            yield from self._star(item, scope, ctes) if scope.is_known else [item]
            return
        select = item.parent
        name = self._alias_spelling(item.args["alias"]) if isinstance(item, exp.Alias) else ""
        # `expression` replaces a node within its parent, so the item needs a temporary parent in
        # case it is a bare column. An `exp.Alias` also tells `_column` that the name is in an item.
        temporary_parent = exp.Alias(this=item.unalias())
        temporary_parent.parent = select
        self.expression(temporary_parent, scope, ctes, earlier_items)
        name = name or temporary_parent.this.unnest().meta.get("name", "")
        yield aliased(temporary_parent.this, name) if name else temporary_parent.this

    def _star(self, item: exp.Expr, scope: Scope, ctes: Ctes) -> Iterator[exp.Expr]:
        """Yield the columns of `*` or `t.*`, after its EXCLUDE, REPLACE and RENAME."""
        star = item if isinstance(item, exp.Star) else item.this
        fields = scope.fields if star is item else scope.of_table(item.text("table"))
        if not fields:
            raise self.error(
                f"{write(item)} matches no table in FROM. Check the tables and their aliases", item
            )

        def chosen(word: exp.Expr) -> list[Field]:
            """Return the star's columns that `word` names. Raises SqlError if there are none."""
            parts = (
                [part.name for part in word.parts] if isinstance(word, exp.Column) else [word.name]
            )
            # `find` returns the matching fields, and the unused rest of a dotted name.
            matches = [column for column in scope.find(parts)[0] if column in fields]
            # If the lookup fails, try the bare name. `one` raises the error for a wrong one.
            return matches or [self.one(named(parts[-1], fields), word, fields)]

        excluded = {column for word in star.args.get("except_") or () for column in chosen(word)}
        replacements = {}
        new_names = {}
        for change in star.args.get("replace") or ():
            self.expression(change, scope, ctes)
            replacements[chosen(change.args["alias"])[0]] = change.this
        for change in star.args.get("rename") or ():
            new_names[chosen(change.this)[0]] = change.alias
        for column in fields:
            if column not in excluded:
                value = replacements.get(column) or column.reference()
                yield aliased(value, new_names.get(column, column.name))

    def _order(self, node: exp.Expr, fields: Fields, scope: Scope, ctes: Ctes) -> None:
        """Resolve the clauses that see the result's columns first, such as ORDER BY."""
        order = node.args.get("order")
        first = order.expressions[0] if order else None
        # ORDER BY ALL becomes ORDER BY 1, 2, and so on.
        if order and first and fields and write(first.this).lower() == "all":
            order.set("expressions", [first.copy() for _ in fields])
            for position, key in enumerate(order.expressions, 1):
                key.set("this", exp.Literal.number(position))
        for key in ("order", "distinct", "limit", "offset"):
            if isinstance(clause := node.args.get(key), exp.Expr):
                self.expression(clause, scope, ctes, fields or [])

    def _name_items(self, node: exp.Select, fields: list[Field], ctes: Ctes) -> bool:
        """Give each item of a SELECT an alias, which no other item has.

        Return False if that is impossible, because unnest() turns a struct into several columns.

        An unnamed item gets the name that DataFusion gives it, if the SELECT is a result or a table
        and can be planned by itself. Otherwise it is named by its text. A repeated name gets a
        number, so `SELECT a.id, b.id` has the columns `id` and `id_1`.
        """
        # 1. Find a name for each item. If `enclosing` is a SELECT, `node` stands within one of its
        # expressions. Such a query is not planned by itself, nor is one that reads an outer query's
        # columns (`is_correlated`). `tidied` removes table names from DataFusion's names.
        enclosing = node.find_ancestor(exp.From, exp.Join, exp.CTE, exp.Select)
        can_plan_alone = (
            not isinstance(enclosing, exp.Select) and not node.meta["scope"].is_correlated
        )
        planned_fields = (
            self.ask(node, ctes)
            if can_plan_alone and not all(field.name for field in fields)
            else None
        )
        if planned_fields and len(planned_fields) != len(fields):
            return False
        names = [
            field.name
            or (
                self._from.tidied(planned_fields[index].name)
                if planned_fields
                else _label(node.expressions[index])
            )
            for index, field in enumerate(fields)
        ]
        if _is_predicate_operand(node):
            # 2. Nobody sees the names within EXISTS, IN, ANY or ALL. DataFusion adds the columns of
            # correlated conditions to that result, so use names that cannot clash with those.
            names = [f"_item{index}" for index in range(len(names))]
            # References to the items must follow the renaming.
            for key in ("order", "distinct"):
                for column in node.args[key].find_all(exp.Column) if node.args.get(key) else ():
                    if column.meta.get("field") in fields:
                        column.set("this", identifier(names[fields.index(column.meta["field"])]))
        # 3. Number the repeated names. DataFusion calls a second `id` in a named subquery `id:1`.
        has_alias = isinstance(enclosing, exp.CTE) or bool(node.parent and node.parent.alias)
        separator = ":" if has_alias else "_"
        taken_names: set[str] = set()
        for name, field in zip(names, fields, strict=True):
            assert field.item is not None
            if name in taken_names:
                name = unused(name, [*names, *taken_names], separator)
            field.name = name
            field.item = aliased(field.item.unalias(), field.name)
            taken_names.add(field.name)
        node.set("expressions", [field.item for field in fields])
        return True

    # Expressions

    def expression(
        self, root: exp.Expr, scope: Scope, ctes: Ctes, select_items: list[Field] | None = None
    ) -> None:
        """Resolve the names within `root`. They may also mean the query's `select_items`."""
        # `own_nodes` yields a nested query, but not the nodes within it. It skips joins.
        for node in list(own_nodes(root)):
            if isinstance(node, exp.Query) and node is not root:
                fields = self.query(node, scope, ctes)
                if fields and isinstance(node, exp.Subquery):
                    node.meta["field"] = Field("(subquery)", fields[:1])
            elif isinstance(node, exp.Column) and not node.is_star:
                node.replace(self._column(node, root, scope, ctes, select_items or []))
            elif isinstance(node, exp.Window):
                # The names of windows are case-insensitive, too.
                for part in (node.this, node.args.get("alias")):
                    if isinstance(part, exp.Identifier):
                        part.replace(identifier(part.name.lower()))

    def _column(
        self,
        node: exp.Column,
        clause: exp.Expr,
        scope: Scope,
        ctes: Ctes,
        select_items: list[Field],
    ) -> exp.Expr:
        """Return the expression for which the column `node` stands in `clause`.

        The name may mean a column of this query's tables, a column of an outer query, or one of the
        items `select_items`. `clause` is an `exp.Alias` if `node` is itself within an item.
        """
        parts = [part.name for part in node.parts]
        select_item = next(iter(named(parts[0], select_items)), None) if len(parts) == 1 else None
        matches: list[Field] = []
        # 1. Search the scopes from the innermost outwards. A scope with unknown columns ends the
        # search, since it may have the name.
        for searched_scope in (scopes := scope.chain()):
            # `members` is the rest of a dotted name, such as `city` in `t.address.city`.
            matches, members = searched_scope.find(parts)
            # `t.id` may have matched a column `t`, with `id` as its member. If that column is no
            # struct or map and an outer query has a table `t`, search on for that table.
            if (
                matches
                and members
                and members == parts[1:]
                and any(outer.of_table(parts[0]) for outer in searched_scope.chain()[1:])
                and all(self._lacks_members(each, ctes) for each in matches)
            ):
                matches = []
            if matches or not searched_scope.is_known:
                break
        # 2. The name may mean an item instead. `depth` counts the queries that we have left.
        depth = scopes.index(searched_scope)
        if select_item and (not matches or _prefers_alias(node, clause, matches[0], depth)):
            value = self._expand_alias(
                node, clause, select_item, select_items.index(select_item) + 1
            )
            # In `SELECT -x AS x … ORDER BY x + 1`, the alias hides a column with other values.
            # Engines disagree about which one is meant, so flag it for `ambiguities.py` to warn. An
            # item that is just that column is exempt, and so is one with an aggregate or a window
            # function (`combines_rows`).
            if matches and not depth and isinstance(clause, exp.Order) and select_item.item:
                differs = select_item.item.this.meta.get("field") is not matches[0]
                value.meta["hides_column"] = differs and not combines_rows(select_item.item)
            return value
        # 3. It means a column. Leave it to DataFusion if that may be one of the unknown ones.
        if not matches and not searched_scope.is_known:
            return node
        field = self.one(matches, node, [*scope.fields, *select_items])
        # Each query between here and the column's own one depends on an outer row.
        for inner in scopes[:depth]:
            inner.is_correlated = True
        value = field.reference()
        value.update_positions(node.this)
        for member in members:
            value = exp.Dot(this=value, expression=identifier(member))
        if not members:
            value.meta["name"] = field.name
        return value

    def _lacks_members(self, column: Field, ctes: Ctes) -> bool:
        """Return whether a table's `column` is known to be neither a struct nor a map."""
        # The key of a FULL JOIN with USING takes its values from the columns of both sides.
        if column.is_key:
            return all(self._lacks_members(each, ctes) for each in column.inputs)
        # `relation` is the item of FROM that has the column. Without one, we can't ask for the
        # type.
        if column.relation is None:
            return False
        # Ask DataFusion afresh. `engine.type_of` would cache the type, which the translation may
        # yet change.
        fields = self.ask(exp.select(column.reference()).from_(column.relation.copy()), ctes)
        return fields is not None and not isinstance(fields[0].type, pa.StructType | pa.MapType)

    def _expand_alias(
        self, node: exp.Column, clause: exp.Expr, select_item: Field, position: int
    ) -> exp.Expr:
        """Return the expression for `node`, which names the item `select_item` of its own query."""
        if isinstance(clause, exp.Order):
            # ORDER BY sees the result's columns, so the item need not be copied. `ORDER BY b`
            # becomes a position, and `ORDER BY b + 1` refers to the item by name.
            is_whole = isinstance(node.parent, exp.Ordered) and node.parent.parent is clause
            return exp.Literal.number(position) if is_whole else select_item.reference()
        assert select_item.item is not None
        value: exp.Expr = select_item.item.this
        # Other clauses get a copy of the expression, but a copy of `random()` has another value.
        if is_volatile(value):
            if isinstance(clause, exp.Alias | exp.Where):
                message = f"{node.name} is random, so its alias can't be used here. Use a subquery"
                raise self.error(message, node)
            return select_item.reference()
        if sum(1 for _ in value.walk()) > ALIAS_NODES_MAX:
            raise self.error(f"{node.name} is too complex to be used again. Use a subquery", node)
        copy = value.copy()
        # A bare number in GROUP BY would mean a position, so it is cast. `operand` adds brackets
        # where they are needed.
        copy = operand(copy) if not copy.is_int else exp.cast(copy, "BIGINT")
        copy.unnest().meta["name"] = select_item.name
        return copy

    def one(self, found: list[Field], word: exp.Expr, known: list[Field]) -> Field:
        """Return the only field in `found`, which has the matches for the name `word`.

        Raises SqlError if there are several or none. `known` has the columns to suggest instead.
        """
        if len(found) == 1:
            return found[0]
        last = word.this if isinstance(word, exp.Column) else word
        if found:
            table = next((name for each in found for name in each.qualifiers if name), "TABLE")
            table = table if table.isidentifier() else write(identifier(table))
            message = f"{last.name} is ambiguous. Name its table, as in {table}.{last.name}"
        else:
            message = errors.no_column(write(word), last.name, [each.name for each in known])
        raise self.error(message, last)


def _prefers_alias(node: exp.Column, clause: exp.Expr, column: Field, depth: int) -> bool:
    """Return whether `node` means an item of the SELECT, although `column` has the same name.

    `depth` is 0 if `column` belongs to the same query, and higher if it belongs to an outer one.

    - Within an aggregate, the column always wins.
    - In ORDER BY and DISTINCT ON, the alias wins.
    - In HAVING, the alias wins unless the query groups by the column.
    - In GROUP BY and QUALIFY, the alias wins only over an outer query's column.
    - Elsewhere, such as in WHERE, the column wins.
    """
    if in_aggregate(node):
        return False
    if isinstance(clause, exp.Having):
        assert clause.parent is not None
        group = clause.parent.args.get("group")
        keys = group.expressions if group else []
        items = clause.parent.expressions
        # Replace positions, as in GROUP BY 1, with the items that they stand for.
        keys = [
            items[key.to_py() - 1].unalias()
            if key.is_int and 0 < key.to_py() <= len(items)
            else key
            for key in keys
        ]
        for key in keys:
            # Grouping by `f(x)` does not count as grouping by `x`, so calls are not searched.
            parts = [key] if isinstance(key, exp.Func) else key.walk()
            if any(each.meta.get("field") is column for each in parts):
                return False
        return True
    return isinstance(clause, exp.Order | exp.Distinct) or (
        depth > 0 and isinstance(clause, exp.Group | exp.Qualify)
    )


def _expand_group_by_all(select: exp.Select) -> None:
    """Replace GROUP BY ALL with the positions of the items that read columns but no aggregate."""
    group = select.args.get("group")
    if not group or not group.args.get("all") or group.expressions:
        return
    positions = [
        exp.Literal.number(position)
        for position, item in enumerate(select.expressions, 1)
        if not combines_rows(item)
        # Seen from the item, all columns are outer ones, except those of its subqueries' tables.
        if is_volatile(item) or outer_columns(item)
    ]
    select.set("group", exp.Group(expressions=positions) if positions else None)


def _is_predicate_operand(select: exp.Select) -> bool:
    """Return whether `select` is the operand of EXISTS, IN, ANY or ALL."""
    node = select.parent if isinstance(select.parent, exp.Subquery) else select
    # sqlglot keeps the subquery of IN under the key "query".
    return node.arg_key == "query" or isinstance(node.parent, exp.Exists | exp.Any | exp.All)


def _sort_by_items(select: exp.Select, fields: list[Field]) -> None:
    """Make ORDER BY refer to the items of `select` wherever it repeats their expressions.

    After DISTINCT, only the items are left to sort by.
    """
    order = select.args.get("order")
    distinct = select.args.get("distinct")
    if not order or (distinct and distinct.args.get("on")):
        return
    items = {each.item.this: each for each in fields if each.item and not is_constant(each.item)}
    # sqlglot compares nodes by content, so `node in items` finds a repeated expression. Skip those
    # within an aggregate, and a call that FILTER or OVER turns into another value.
    repeats = [
        node
        for node in order.dfs(lambda node: node in items or isinstance(node, exp.Query))
        if node in items and not in_aggregate(node) and whole_call(node) is node
    ]
    for node in repeats:
        node.replace(items[node].reference())


def _label(item: exp.Expr) -> str:
    """Return the name for an item that DataFusion can't name, which is its text without tables."""
    copy = exp.Paren(this=item.copy())
    for column in copy.find_all(exp.Column):
        column.set("table", None)
        column.this.set("quoted", value=False)
    return write(copy.this)


def _set_operation_fields(node: exp.SetOperation, left: Fields, right: Fields) -> Fields:
    """Return the columns of a UNION, INTERSECT or EXCEPT.

    The two sides are paired by position. With BY NAME they are paired by name, and a column that
    only the right side has is appended.
    """
    if left is None or right is None:
        return None
    if not node.args.get("by_name"):
        return [Field(one.name, [one, other]) for one, other in zip(left, right, strict=False)]
    fields = [Field(each.name, [each]) for each in left]
    for each in right:
        if same := named(each.name, fields[: len(left)]):
            _rename(each, same[0].name)
            same[0].inputs.append(each)
        else:
            fields.append(Field(each.name, [each]))
    return fields


def _rename(field: Field, name: str) -> None:
    """Rename `field`, the item that computes it, and the fields that supply its values."""
    field.name = name
    if field.item:
        field.item.set("alias", identifier(name))
    for each in field.inputs:
        _rename(each, name)
