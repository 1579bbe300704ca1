"""Makes random queries that are valid and have only one right answer."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from tests.data.sql.differential import expressions, tables
from tests.data.sql.differential.expressions import KINDS, Leaf

JOINS = ("JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN")
SET_OPERATIONS = ("UNION", "UNION ALL", "UNION ALL", "INTERSECT", "EXCEPT")
NARROWER = {"wide": "int", "float": "int", "decimal": "int"}
NAMESAKES = {"int": "k", "text": "s"}
"""The aliases that hide a column of the same kind."""
DIRECTIONS = ("", "", "", " DESC", " DESC", " NULLS FIRST", " DESC NULLS FIRST")
LIMITS = (
    *("", "", " LIMIT 1", " LIMIT 5", " LIMIT 4 OFFSET 2"),
    *(" OFFSET 1", " OFFSET 3", " FETCH FIRST 3 ROWS ONLY"),
)
FRAMES = (
    "",
    " ROWS 2 PRECEDING",
    " ROWS BETWEEN 1 PRECEDING AND 1 FOLLOWING",
    " ROWS BETWEEN 1 FOLLOWING AND UNBOUNDED FOLLOWING",
    " ROWS BETWEEN 3 PRECEDING AND 2 PRECEDING",
    " GROUPS BETWEEN 1 PRECEDING AND CURRENT ROW",
)
POSITIONAL = (
    "lag({T})",
    "lead({T}, 2)",
    "first_value({T})",
    "last_value({T})",
    "nth_value({T}, 2)",
    "lag({T} IGNORE NULLS)",
    "last_value({T} IGNORE NULLS)",
)
"""The window functions that need a total order."""


class Column(NamedTuple):
    table: str
    name: str
    kind: str


class Query(NamedTuple):
    text: str
    columns: dict[str, str]
    """The kind of each column of the result, by its name."""
    is_sorted: bool = False


@dataclass
class Scope:
    """The columns of a FROM clause."""

    columns: list[Column]
    keys: list[Column] | None
    """The columns that tell all rows apart, if there are such."""
    merged: set[str] = field(default_factory=set)
    """The names that USING or NATURAL has made unambiguous."""

    def is_unique(self, name: str) -> bool:
        return name in self.merged or sum(each.name == name for each in self.columns) == 1


class Generator:
    """Makes one query. In its methods, `depth` limits the nesting of further queries."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.numbers = itertools.count(1)
        self.tables = {name: tables.columns(name) for name in tables.NAMES}
        self.uses_own = self.chance(0.08)
        """True if the query may use expressions for which DuckDB is no reference."""

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def cased(self, name: str) -> str:
        return tables.any_case(self.random, name)

    def kinds(self) -> list[str]:
        return self.random.choices(KINDS, k=self.random.randint(1, 3))

    def statement(self) -> Query:
        prefix = ""
        if self.chance(0.02):
            return self.used_twice()
        if self.chance(0.03):
            return self.reshaped()
        if self.chance(0.04):
            return self.sorted_window()
        if self.chance(0.05):
            return self.lateral()
        if self.chance(0.35):
            return self.small()
        if self.chance(0.15):
            body = self.query(["int", *self.kinds()], 0)
            prefix = f"WITH {self.cased('cte')} AS ({body.text}) "
            self.tables = {"cte": body.columns, "a": self.tables["a"]}
        if self.chance(0.05):
            source, scope = self.joined(1, self.random.choice((1, 2)))
            where = f" WHERE {self.value('bool', scope)}" * self.chance(0.5)
            return Query(f"{prefix}{'SELECT * ' * self.chance(0.7)}FROM {source}{where}", {})
        query = self.query(self.kinds(), self.random.choice((1, 1, 2)))
        return query._replace(text=prefix + query.text)

    def small(self) -> Query:
        """Return a short query on one table. In a long one, few rows reach each expression."""
        table = self.random.choice(tables.NAMES)
        scope = Scope([Column(table, *each) for each in self.tables[table].items()], None)
        test = self.value("bool", scope, 1)
        values = ", ".join(self.value(kind, scope, 1) for kind in ("bool", "bool", *self.kinds()))
        kind = self.random.choice(KINDS)
        key, column = self.key(kind, scope), self.qualified(self.pick(scope, kind))
        order = f"ORDER BY {self.sort_keys([column, 'id'])}"
        equal = f"{key} = {expressions.literal(self.random, kind)}"
        limit = self.random.choice(LIMITS)
        forms = (
            f"SELECT id, {values} FROM {table} {order}",
            f"SELECT id, {values} FROM {table} {order}",
            f"SELECT id FROM {table} WHERE {test} {order}",
            f"SELECT id FROM {table} WHERE {equal} {order}",
            f"SELECT min({key}), max({key}) FROM {table}",
            f"SELECT {column}, count(*) FROM {table} GROUP BY 1 ORDER BY 1",
            f"SELECT * FROM (SELECT * FROM {table} {order}{limit}) ORDER BY k, id",
        )
        return Query(self.random.choice(forms), {}, is_sorted=True)

    def sorted_window(self) -> Query:
        """Return a query that sorts by an aggregate over a frame, whose order may seem known."""
        source, scope = self.relation(0)
        frame = self.random.choice(FRAMES)
        over = f" OVER (ORDER BY {self.sort_keys(['id'])}{frame})"
        value = self.aggregate(self.random.choice(("int", "int", *KINDS)), scope, over)
        order = f"ORDER BY {self.sort_keys(['w'])}{self.random.choice(LIMITS)}"
        return Query(f"SELECT {value} AS w FROM {source} {order}", {}, is_sorted=True)

    def lateral(self) -> Query:
        """Return a join with a LATERAL subquery."""
        source, outer = self.relation(0)
        rest, inner = self.inner(outer, 0)
        column = self.qualified(self.pick(inner, self.random.choice(KINDS)))
        body = self.random.choice(
            (
                f"SELECT {self.value('int', inner, 1)} AS x {rest}",
                f"SELECT DISTINCT {column} AS x {rest}",
                f"SELECT DISTINCT {self.value('int', inner, 1)} AS x {rest}",
                f"SELECT {column} AS x {rest} GROUP BY 1",
                f"SELECT {self.aggregate('int', inner)} AS x {rest}",
                f"SELECT {self.aggregate('int', inner)} AS x {rest} GROUP BY {column}",
            )
        )
        join = self.random.choice((", LATERAL ({}) l", " LEFT JOIN LATERAL ({}) l ON true"))
        key = self.qualified(outer.columns[0])
        return Query(f"SELECT {key}, l.x FROM {source}{join.format(body)}", {})

    def used_twice(self) -> Query:
        """Return a query that compares two uses of a WITH query which has several right answers."""
        table = self.random.choice(tables.NAMES)
        body = self.random.choice(
            (
                f"SELECT id, 1 AS n FROM {table} USING SAMPLE 50%",
                f"SELECT id, random() AS n FROM {table}",
                f"SELECT id, row_number() OVER (PARTITION BY s ORDER BY k) AS n FROM {table}",
                f"SELECT DISTINCT ON (k) id, k AS n FROM {table}",
                f"SELECT id, k AS n FROM {table} ORDER BY k LIMIT 3",
            )
        )
        lonely = self.random.choice(
            (
                "(FROM w EXCEPT FROM w)",
                "w x FULL JOIN w y USING (id) WHERE x.id IS NULL OR y.id IS NULL OR x.n <> y.n",
                "w WHERE id NOT IN (SELECT id FROM w)",
            )
        )
        # The right answer is 0. DuckDB gives it only with MATERIALIZED.
        return Query(f"WITH w AS /*MATERIALIZED*/ ({body}) SELECT count(*) FROM {lonely}", {})

    def reshaped(self) -> Query:
        """Return a query with PIVOT, UNPIVOT, unnest or a modified star."""
        table = self.random.choice(tables.NAMES)
        scope = Scope([Column(table, *each) for each in self.tables[table].items()], None)
        one, two, text = (self.value(kind, scope, 1) for kind in ("int", "int", "text"))
        rows = f"(SELECT {one} AS p, {two} AS q, {text} AS r FROM {table})"
        forms = (
            f"PIVOT {rows} ON r IN ('a', '', '06') USING sum(q)",
            f"FROM {rows} PIVOT (count(q) FOR p IN (0, 1, 2))",
            f"UNPIVOT {rows} ON p, q INTO NAME n VALUE v",
            f"SELECT r, unnest([p, q]) AS u FROM {rows}",
            f"SELECT * EXCLUDE (q) REPLACE (p + q AS p) FROM {rows}",
            f"SELECT string_agg(r, '-' ORDER BY r), max_by(p, p), first(q ORDER BY q) FROM {rows}",
            f"FROM {rows} UNION ALL BY NAME SELECT s AS r, k AS p FROM {table}",
        )
        return Query(self.random.choice(forms), {})

    def query(self, kinds: Sequence[str], depth: int) -> Query:
        text, columns, is_sorted = self.select(kinds, depth)
        if not is_sorted and self.chance(0.12):
            for _ in range(self.random.choice((1, 1, 2))):
                others = [NARROWER.get(each, each) if self.chance(0.3) else each for each in kinds]
                other = self.select(others, depth - 1)
                right = f"({other.text})" if other.is_sorted or self.chance(0.3) else other.text
                text += f" {self.random.choice(SET_OPERATIONS)} {right}"
            if is_sorted := self.chance(0.4):
                text += self.order(list(columns))
        return Query(text, columns, is_sorted)

    def order(self, names: list[str], first: Sequence[str] = ()) -> str:
        """Return an ORDER BY over the expressions `first` and all of the result's columns."""
        keys = [
            str(at) if self.chance(0.3) else self.cased(name) for at, name in enumerate(names, 1)
        ]
        self.random.shuffle(keys)
        keys = ["ALL"] if not first and self.chance(0.2) else [*first, *keys]
        limit = self.random.choice(LIMITS)
        return f" ORDER BY {self.sort_keys(keys)}{limit}"

    def sort_keys(self, keys: Sequence[str]) -> str:
        return ", ".join(key + self.random.choice(DIRECTIONS) for key in keys)

    # The FROM clause

    def relation(self, depth: int, taken: Sequence[str] = ()) -> tuple[str, Scope]:
        alias = f"t{next(self.numbers)}"
        if depth > 0 and self.chance(0.25):
            query = self.query(["int", *self.kinds()], depth - 1)
            columns = [Column(alias, *each) for each in query.columns.items()]
            return f"({query.text}) {self.cased(alias)}", Scope(columns, None)
        name = self.random.choice(list(self.tables))
        alias = alias if name in taken or self.chance(0.4) else name
        columns = [Column(alias, *each) for each in self.tables[name].items()]
        text = self.cased(name) + f" {self.cased(alias)}" * (alias != name)
        return text, Scope(columns, columns[:1] if name in tables.NAMES else None)

    def joined(self, depth: int, joins: int, taken: Sequence[str] = ()) -> tuple[str, Scope]:
        text, left = self.relation(depth, taken)
        for remaining in reversed(range(joins)):
            used = [*taken, *(each.table for each in left.columns)]
            other, right = self.relation(depth, used)
            if self.chance(0.05):
                third, last = self.relation(0, [*used, right.columns[0].table])
                pair = Scope(right.columns + last.columns, None)
                on = self.link(right, last, pair)
                other, right = f"({other} {self.random.choice(JOINS)} {third} ON {on})", pair
            both = Scope(left.columns + right.columns, left.keys and right.keys)
            both.keys = both.keys and left.keys + right.keys
            names = [each.name for each in right.columns]
            both.merged = left.merged - set(names)
            common = [name for name in names if any(each.name == name for each in left.columns)]
            usable = [name for name in common if left.is_unique(name) and right.is_unique(name)]
            join, form = self.random.choice(JOINS), self.random.random()
            if form < 0.06 and common and usable == common:
                text += f" NATURAL {join} {other}"
                both.merged |= set(common)
            elif form < 0.3 and usable:
                keys = self.random.sample(usable, min(len(usable), self.random.choice((1, 1, 2))))
                text += f" {join} {other} USING ({', '.join(map(self.cased, keys))})"
                both.merged |= set(keys)
            elif form > 0.95:
                text += f" CROSS JOIN {other}" if remaining else f", {other}"
            elif form > 0.9:
                text += f" {self.random.choice(('SEMI', 'ANTI'))} JOIN {other}"
                text += f" ON {self.link(left, right, both)}"
                continue
            else:
                text += f" {join} {other} ON {self.link(left, right, both)}"
            left = both
        return text, left

    def link(self, one: Scope, other: Scope, rest: Scope) -> str:
        """Return a condition that relates two scopes, and may also use the columns of `rest`."""
        kinds = [{each.kind for each in scope.columns} for scope in (one, other)]
        kind = self.random.choice([each for each in KINDS if each in kinds[0] & kinds[1]])
        sides = [self.qualified(self.pick(scope, kind)) for scope in (one, other)]
        sign = self.random.choice(("=",) * 8 + ("<", "<>", "IS NOT DISTINCT FROM"))
        text = f"({sides[0]} {sign} {sides[1]})"
        if self.chance(0.35):
            text += f" {'OR' if self.chance(0.15) else 'AND'} {self.value('bool', rest, 1)}"
        return text

    # Expressions

    def pick(self, scope: Scope, kind: str) -> Column | None:
        found = [each for each in scope.columns if each.kind == kind]
        return self.random.choice(found) if found else None

    def qualified(self, column: Column) -> str:
        return f"{self.cased(column.table)}.{self.cased(column.name)}"

    def column(self, scope: Scope, kind: str) -> str:
        """Return a column of this kind, or a literal if there is none."""
        if (column := self.pick(scope, kind)) is None:
            return expressions.literal(self.random, kind)
        is_bare = scope.is_unique(column.name) and self.chance(0.5)
        return self.cased(column.name) if is_bare else self.qualified(column)

    def leaf(self, scope: Scope, depth: int = 0) -> Leaf:
        def leaf(kind: str) -> str:
            if depth > 0 and self.chance(0.08):
                return self.scalar(kind, scope, depth - 1)
            if self.chance(0.1):
                return expressions.literal(self.random, kind)
            if self.uses_own and kind in expressions.OWN and self.chance(0.3):
                template = self.random.choice(expressions.OWN[kind])
                return expressions.filled(self.random, template, kind, leaf)
            return self.column(scope, kind)

        return leaf

    def value(self, kind: str, scope: Scope, levels: int = 2, depth: int = 0) -> str:
        if kind == "bool" and depth > 0 and self.chance(0.35):
            return self.membership(scope, depth - 1)
        return expressions.expression(self.random, kind, self.leaf(scope, depth), levels)

    def key(self, kind: str, scope: Scope) -> str:
        """Return an expression to group or sort by. A bare literal would mean a position."""
        text = self.value(kind, scope, self.random.choice((1, 1, 1, 2)))
        is_literal = text.strip("(- )") in (*expressions.LITERALS[kind], "15e-1", "32768")
        return f"coalesce({text}, NULL)" if is_literal else text

    def aggregate(self, kind: str, scope: Scope, suffix: str = "") -> str:
        return expressions.aggregate(
            self.random, kind, lambda each: self.value(each, scope, 1), suffix
        )

    def window(self, kind: str, scope: Scope) -> str:
        over = f"PARTITION BY {self.key(self.random.choice(KINDS), scope)} " * self.chance(0.6)
        keys = [self.key(self.random.choice(KINDS), scope)]
        if scope.keys and self.chance(0.5):
            keys = keys * self.chance(0.6) + list(map(self.qualified, scope.keys))
            suffix = f" OVER ({over}ORDER BY {self.sort_keys(keys)}{self.random.choice(FRAMES)})"
            calls = POSITIONAL + ("row_number()", "ntile(3)") * 2 * (kind == "int")
        elif self.chance(0.15):
            keys = [f"CAST({self.key('int', scope)} AS BIGINT)"]
            frame = "RANGE BETWEEN 1 PRECEDING AND 2 FOLLOWING"
            suffix, calls = f" OVER ({over}ORDER BY {self.sort_keys(keys)} {frame})", ()
        else:
            suffix = f" OVER ({over}{f'ORDER BY {self.sort_keys(keys)}' * self.chance(0.6)})"
            calls = ("rank()", "dense_rank()") * (kind == "int")
        if not calls or self.chance(0.5):
            return self.aggregate(kind, scope, suffix)
        call = self.random.choice(calls)
        return expressions.filled(self.random, call, kind, self.leaf(scope)) + suffix

    # Subqueries within expressions

    def inner(self, outer: Scope, depth: int) -> tuple[str, Scope]:
        """Return the FROM and WHERE of a subquery, which may refer to `outer`."""
        taken = [each.table for each in outer.columns]
        text, scope = self.joined(depth, int(self.chance(0.1)), taken)
        conditions = [self.link(scope, outer, scope)] if self.chance(0.6) else []
        if self.chance(0.3):
            conditions.append(self.value("bool", scope, 1, depth))
        return f"FROM {text}" + f" WHERE {' AND '.join(conditions)}" * bool(conditions), scope

    def scalar(self, kind: str, outer: Scope, depth: int) -> str:
        if self.chance(0.15):
            text, scope = self.relation(0, [each.table for each in outer.columns])
            if scope.keys:
                key = f"{self.qualified(scope.keys[0])} = {self.qualified(outer.columns[0])}"
                return f"(SELECT {self.value(kind, scope, 1)} FROM {text} WHERE {key})"
        text, scope = self.inner(outer, depth)
        if self.chance(0.15):
            return f"(SELECT {self.column(scope, kind)} {text} ORDER BY 1 DESC LIMIT 1)"
        total = self.aggregate(kind, scope)
        if self.chance(0.2):
            total = f"coalesce({total}, {expressions.literal(self.random, kind)})"
        return f"(SELECT {total} {text}{' HAVING count(*) < 2' * self.chance(0.1)})"

    def membership(self, outer: Scope, depth: int) -> str:
        text, scope = self.inner(outer, depth)
        kind = self.random.choice(KINDS)
        item = self.aggregate(kind, scope) if self.chance(0.1) else self.value(kind, scope, 1)
        kind = "date" if kind == "time" and self.chance(0.5) else kind
        forms = ("{no}EXISTS", "{no}EXISTS", "{T} {no}IN", "{T} {no}IN", "{T} {op} ANY")
        form = self.random.choice((*forms, "{T} {op} ALL"))
        test = expressions.filled(self.random, form, kind, self.leaf(outer))
        query = self.query([kind], 0).text if self.chance(0.15) else f"SELECT {item} {text}"
        return f"({test} ({query}))"

    # SELECT

    def select(self, kinds: Sequence[str], depth: int) -> Query:
        source, scope = self.joined(depth, self.random.choice((0, 0, 0, 1, 1, 1, 2)))
        is_grouped = self.chance(0.3)
        names = [f"x{next(self.numbers)}" for _ in kinds]
        if is_grouped:
            items, rest = self.grouped(kinds, names, scope, depth)
        else:
            items, rest = self.plain(kinds, scope, depth)
        # An alias may be used again, by later items and by WHERE.
        reusable = [at for at, item in enumerate(items) if "SELECT" not in item]
        conditions = []
        if self.chance(0.45):
            conditions.append(self.value("bool", scope, 2, depth))
        for at in reusable:
            later = [each for each in range(at + 1, len(items)) if kinds[each] == kinds[at]]
            if is_grouped or " OVER " in items[at]:
                continue
            if later and self.chance(0.3):
                items[later[0]] = f"coalesce({self.cased(names[at])}, {items[later[0]]})"
                break
            if self.chance(0.1):
                conditions.append(f"{self.cased(names[at])} IS NOT NULL")
        text = " ".join([*items, *conditions, rest]).lower()
        if kinds[-1] in NAMESAKES and not re.search(rf"\b{names[-1]}\b", text) and self.chance(0.3):
            names[-1] = NAMESAKES[kinds[-1]]
        if conditions:
            rest = f" WHERE {self.random.choice((' AND ', ' AND ', ' OR ')).join(conditions)}{rest}"
        listed = ", ".join(
            f"{item} {'AS ' * self.chance(0.8)}{self.cased(name)}"
            for item, name in zip(items, names, strict=True)
        )
        form, first = self.random.random(), []
        if form < 0.12:
            listed = f"DISTINCT {listed}"
        elif form < 0.3 and not is_grouped:
            # Within an expression of ORDER BY, an alias hides a column for us but not for DuckDB.
            visible = [each for each in scope.columns if each.name not in names]
            first = [self.key(self.random.choice(KINDS), Scope(visible, None, scope.merged))]
            listed = f"DISTINCT ON ({first[0]}) " * (form < 0.18) + listed
        parts = [f"SELECT {listed}", f"FROM {source}"]
        text = " ".join(reversed(parts) if self.chance(0.1) else parts) + rest
        is_sorted = bool(first) or self.chance(0.2)
        text += self.order(names, first) if is_sorted else ""
        return Query(text, dict(zip(names, kinds, strict=True)), is_sorted)

    def plain(self, kinds: Sequence[str], scope: Scope, depth: int) -> tuple[list[str], str]:
        """Return the items of a SELECT without aggregates, and the clauses after WHERE."""
        items = [
            self.window(kind, scope) if self.chance(0.15) else self.value(kind, scope, 2, depth)
            for kind in kinds
        ]
        return items, f" QUALIFY {self.window('int', scope)} <= 2" if self.chance(0.06) else ""

    def grouped(
        self, kinds: Sequence[str], names: list[str], scope: Scope, depth: int
    ) -> tuple[list[str], str]:
        """Return the items of a SELECT with aggregates, and the clauses after WHERE."""
        items, keys = [], []

        def total(kind: str) -> str:
            """Return an operand that has one value for each group."""
            if depth > 0 and self.chance(0.05):
                text, inner = self.joined(0, 0, [each.table for each in scope.columns])
                return f"(SELECT {self.aggregate(kind, inner)} FROM {text})"
            return self.aggregate(kind, scope)

        for at, kind in enumerate(kinds):
            if at + 1 < len(kinds) and self.chance(0.7):
                items.append(self.key(kind, scope))
                keys.append((items[-1], str(at + 1), self.cased(names[at])))
            else:
                items.append(expressions.expression(self.random, kind, total, self.chance(0.3)))
        form = self.random.random()
        if keys and form < 0.2:
            rest = " GROUP BY ALL"
        elif keys and form < 0.35:
            listed = ", ".join(dict.fromkeys(each[0] for each in keys))
            sets = f"GROUPING SETS (({listed}), ({keys[0][0]}), ())"
            rest = (
                f" GROUP BY {self.random.choice((f'ROLLUP ({listed})', f'CUBE ({listed})', sets))}"
            )
        else:
            chosen = [self.random.choice(each) for each in keys]
            chosen += [self.key(self.random.choice(KINDS), scope)] * self.chance(0.3)
            rest = f" GROUP BY {', '.join(chosen)}" * bool(chosen)
            if kinds[-1] == "int" and self.chance(0.2):
                items[-1] = f"rank() OVER (ORDER BY {self.aggregate(kinds[0], scope)})"
        if self.chance(0.2):
            rest += f" HAVING {expressions.expression(self.random, 'bool', total, 1)}"
        elif keys and self.chance(0.15):
            key = self.random.choice((keys[0][0], keys[0][2]))
            rest += f" HAVING {key} IS {'NOT ' * self.chance(0.7)}NULL"
        return items, rest
