"""Resolves the tables and joins of FROM clauses, as a part of the work of `names.py`.

Each table gets a name that no enclosing query uses, and USING and NATURAL become ON. The columns
that result are added to the query's `Scope`.

A scope has two lists. `fields` is what `*` and bare names see, and `qualified` is what `t.name`
sees. After `a JOIN b USING (id)`, the first has one `id`, and the second has both `a.id` and
`b.id`.

A `Field` is a column. `Fields` is a list of them, or None if they are unknown. `ctes` are the WITH
queries that are visible. In sqlglot's tree, `node.this` is the main part of a node, such as the
table of a join, and `node.args` has all parts by name.
"""

from __future__ import annotations

import re
from typing import NamedTuple, Protocol

from sqlglot import exp

from grid.data.sql import errors
from grid.data.sql.language import parsing
from grid.data.sql.language.dialect import identifier
from grid.data.sql.language.scopes import Ctes, Field, Fields, Scope, matching, named


class Resolver(Protocol):
    """The parts of `names.Resolver` that a FROM clause needs.

    - `query` resolves a subquery and returns its columns. `expression` resolves an expression.
    - `ask` has DataFusion find the columns of an item of FROM.
    - `renamed` applies the column names in an alias such as `t(a, b)`.
    - `one` returns the only match for a name, and otherwise raises an error.
    """

    text: str
    tables: dict[str, Fields]

    def query(self, node: exp.Expr, outer: Scope | None, ctes: Ctes) -> Fields: ...
    def expression(self, root: exp.Expr, scope: Scope, ctes: Ctes) -> None: ...
    def ask(self, node: exp.Expr, ctes: Ctes) -> Fields: ...
    def renamed(self, node: exp.Expr, fields: Fields) -> Fields: ...
    def one(self, found: list[Field], word: exp.Expr, known: list[Field]) -> Field: ...
    def error(self, message: str, node: exp.Expr) -> errors.SqlError: ...


class _Start(NamedTuple):
    """The index in each of a scope's two lists at which the columns of some tables begin."""

    fields: int
    qualified: int


class FromClauses:
    """Resolves all FROM clauses of one statement. `resolver` handles the queries and expressions
    within them.
    """

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._generated: list[str] = []
        """The names that we have made up for tables: `_table1`, `_table2` and so on."""
        self._paths: set[str] = set()
        """The path or name of each table that the statement reads, for `tidied`."""

    def add(self, first: exp.Expr, joins: list[exp.Join], scope: Scope, ctes: Ctes) -> None:
        """Add the columns of `first` and of the tables that are joined to it to `scope`.

        Each table appends its columns to the scope's two lists, so the sides of a join are slices
        of those. For the last join of `FROM a, b JOIN c USING (id)`:

            scope.fields:   a.x            b.id  b.y    c.id  c.z
                            clause_start   left_start   right_start

        The join then rewrites the lists from `left_start` on. Here it drops `c.id` from `fields`.
        """
        # A comma binds less tightly than JOIN. The left side of a join therefore consists of the
        # columns since the last comma.
        clause_start = left_start = _Start(len(scope.fields), len(scope.qualified))
        self._relation(first, scope, ctes)
        for join in joins:
            right_start = _Start(len(scope.fields), len(scope.qualified))
            # sqlglot parses a comma as a join that has none of these parts.
            if not any(map(join.args.get, ("on", "using", "kind", "side", "method"))):
                left_start = right_start
            self._relation(join.this, scope, ctes)
            left = scope.fields[left_start.fields : right_start.fields]
            right = scope.fields[right_start.fields :]
            left_qualified = scope.qualified[left_start.qualified : right_start.qualified]
            right_qualified = scope.qualified[right_start.qualified :]
            if condition := join.args.get("on"):
                # A join in brackets doesn't see the tables before the brackets.
                clause_columns = (
                    scope.fields[clause_start.fields :],
                    scope.qualified[clause_start.qualified :],
                )
                condition_scope = Scope(scope.outer, *clause_columns, is_known=scope.is_known)
                self._resolver.expression(condition, condition_scope, ctes)
                scope.is_correlated |= condition_scope.is_correlated
            # Keys can't be matched if some table's columns are unknown (`is_known` is false).
            keys = self._keys(join, left, right) if scope.is_known else {}
            if join.kind in ("SEMI", "ANTI"):
                # These joins return the columns of one side only.
                is_right = join.side == "RIGHT"
                join.set("side", join.side or "LEFT")
                scope.fields[left_start.fields :] = right if is_right else left
                scope.qualified[left_start.qualified :] = (
                    right_qualified if is_right else left_qualified
                )
                continue
            # An outer join pads the side that has no matching row with nulls.
            for side, padded in (
                ("LEFT", right + right_qualified),
                ("RIGHT", left + left_qualified),
            ):
                for column in padded if join.side in (side, "FULL") else ():
                    column.is_padded = True
            # A key of USING appears once, in the place of the left key. Its value is the right
            # key in a RIGHT JOIN, and whichever key is not null in a FULL JOIN.
            merged_keys = {
                left_key: Field(left_key.name, [left_key, right_key], is_key=True)
                if join.side == "FULL"
                else right_key
                for left_key, right_key in keys.items()
                if join.side in ("RIGHT", "FULL")
            }
            scope.fields[left_start.fields :] = [
                *(merged_keys.get(column, column) for column in left),
                *(column for column in right if column not in keys.values()),
            ]

    def _keys(self, join: exp.Join, left: list[Field], right: list[Field]) -> dict[Field, Field]:
        """Replace USING or NATURAL with ON. Return the pairs of columns that must be equal."""
        key_names = join.args.get("using") or []
        if join.method == "NATURAL":
            key_names = [identifier(each.name) for each in left if named(each.name, right)]
            if not key_names:
                raise self._resolver.error(
                    "the tables of NATURAL JOIN have no column in common. Write JOIN … ON instead",
                    join,
                )
            join.set("method", None)
        keys = {
            self._resolver.one(named(key_name.name, left), key_name, left): self._resolver.one(
                named(key_name.name, right), key_name, right
            )
            for key_name in key_names
        }
        if keys:
            equalities = (
                exp.EQ(this=a.reference(), expression=b.reference()) for a, b in keys.items()
            )
            join.set("using", None)
            join.set("on", exp.and_(*equalities, copy=False))
        return keys

    def _relation(self, node: exp.Expr, scope: Scope, ctes: Ctes) -> None:
        """Add the columns of one item of FROM to `scope`."""
        if joins := node.args.pop("joins", None):
            # These joins are in brackets, or nested as in `a JOIN b JOIN c ON … ON …`.
            self.add(node, joins, scope, ctes)
            node.set("joins", joins)
            return
        # sqlglot also parses the brackets in `(a JOIN b ON …)` as a subquery.
        inner = node.this if isinstance(node, exp.Subquery) else None
        if inner and not isinstance(inner, exp.Select) and inner.args.get("joins"):
            self._relation(inner, scope, ctes)
            return
        # 1. Find the columns, and the `names` by which the user may refer to the table.
        names = [node.alias] if node.alias else []
        if isinstance(node, exp.Table) and (fields_and_names := self._table(node, ctes)):
            fields, table_names = fields_and_names
            names = names or table_names
        elif isinstance(node, exp.Subquery) and not isinstance(node.this, exp.Table):
            # Without LATERAL, a subquery can't see the other tables of this FROM clause.
            fields = self._resolver.query(node, scope.outer, ctes)
        elif isinstance(node, exp.Lateral) and isinstance(node.this, exp.Subquery):
            fields = self._resolver.query(node.this, scope, ctes)
        else:
            # Only DataFusion knows the columns of VALUES, UNNEST or a table function. The copy
            # needs a parent, or `ask` would take it for a whole statement.
            self._resolver.expression(node, Scope(scope), ctes)
            relation_copy = node.copy()
            relation_copy.parent = node.parent
            fields = self._resolver.ask(relation_copy, ctes)
            if not names and node.name:
                names = [node.name]
        if (fields := self._resolver.renamed(node, fields)) is None:
            scope.is_known = False
            return
        # 2. Choose the name that DataFusion will see. Make one up if the table has none, or if a
        # table of this query or an enclosing one has taken it.
        name = names[0] if names else ""
        if not name or any(
            column.table == name
            for enclosing_scope in scope.chain()
            for column in enclosing_scope.qualified
        ):
            name = f"_table{len(self._generated) + 1}"
            self._generated.append(name)
        columns = node.args["alias"].columns if node.args.get("alias") else None
        node.set("alias", exp.TableAlias(this=identifier(name), columns=columns))
        # 3. Add the columns to the scope.
        for column in fields:
            # The columns of a subquery without a name can still be named with their own tables, as
            # in `SELECT t.x FROM (SELECT t.x FROM t)`. `column.item` is the SELECT item that
            # computes the column. If it is a column reference, `meta["field"]` has the field that
            # it reads.
            selected_field = column.item.this.meta.get("field") if column.item else None
            qualifiers = tuple(names) or (
                "",
                *(selected_field.qualifiers if selected_field else ()),
            )
            # The second argument lists the fields that supply the values. `qualifiers` are the
            # table names that the user may write, and `table` is the one that DataFusion sees.
            scope.fields.append(
                Field(column.name, [column], table=name, relation=node, qualifiers=qualifiers)
            )
            scope.qualified.append(scope.fields[-1])

    def _table(self, node: exp.Table, ctes: Ctes) -> tuple[Fields, list[str]] | None:
        """Return the columns and the names of a table, or None if only DataFusion knows it.

        Its names are those that may precede its columns if it has no alias. Raises SqlError if
        there is no such table.
        """
        # A source is a path or a call such as `read_csv(…)`. It is registered under its `key`.
        source = parsing.source_of(node, self._resolver.text)
        if not source and not isinstance(node.this, exp.Identifier):
            return None
        if node.db.lower() == "information_schema":
            for part in node.parts:
                part.set("this", part.name.lower())
            return None
        name = source.key if source else node.name
        # A WITH query hides a table of its name, and an inner one hides an outer one.
        if matching_ctes := matching(name, reversed(ctes), lambda cte: cte.node.alias):
            node.set("this", identifier(matching_ctes[0].node.alias))
            return matching_ctes[0].fields, [node.name]
        if not (keys := matching(name, self._resolver.tables)) or node.db.lower() not in (
            "",
            "public",
        ):
            raise self._resolver.error(
                errors.no_table(".".join(part.name for part in node.parts)), node.parts[0]
            )
        node.set("this", identifier(keys[0]))
        # As in DuckDB, the table 'data/sales.csv' can also be called `sales`.
        path = source.paths[0] if source else keys[0]
        self._paths.add(path)
        return self._resolver.tables[keys[0]], [path, path.rpartition("/")[2].partition(".")[0]]

    def tidied(self, name: str) -> str:
        """Remove the names of tables from the name of a column, as in `sum(sales.csv.price)`."""
        tables = list(self._generated)
        # The user's table names are removed only from the text of a call, an operation or an index.
        if re.search(r"[( \[]", name):
            tables += self._paths
        for table in tables:
            name = re.sub(rf"(?<![\w./]){re.escape(table)}\.(?=\w)", "", name)
        return name
