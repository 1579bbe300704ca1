"""Writes SELECT statements that fetch only the data that a query needs from its database tables.

A task plans the query with DataFusion. Wherever the plan scans a database table, the task
translates the scan's columns and filters into that database's SQL. For example, `SELECT name FROM t
WHERE age > 30 AND lower(city) = 'oslo'` fetches three columns, with the condition `age > 30`.

The query applies all its filters again afterwards. A statement may therefore return too many rows,
but it must never return too few. Functions, arithmetic and casts differ between engines, so we pass
on only simple tests of a column, such as comparisons with constants. Those differences are also why
we don't use DataFusion's own SQL generator. Strings and floats need extra care, because collations
and rounding differ too.
"""

from __future__ import annotations

import datetime
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import grid
from grid.data.sql import text
from grid.data.sql.arrow import pa
from grid.data.sql.engine import catalog, local, session
from grid.data.sql.sources.databases import Database, Described, Statement, read_table, warn
from grid.data.sql.sources.postgres import Postgres
from grid.data.sql.table import Table, Tables, files_of, queries_of

# The SQL functions that return the current time. See `_StatementWriter.has_clock`.
CLOCKS = frozenset(
    {
        "now",
        "today",
        "current_date",
        "current_time",
        "current_timestamp",
        "curdate",
        "unix_timestamp",
    }
)
DEPTH_MAX = 40
"""The deepest nesting of AND and OR that is passed on to a database. SQLite's parser fails at about
a hundred nested brackets.
"""
FLOAT_SLACK = 1e-6
"""The relative margin by which comparisons of floats are widened, to cover 32-bit rounding."""
_MIRRORED = {"=": "=", "!=": "!=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
"""The operator that means the same once the operands are swapped: `1 < x` is `x > 1`."""


def plan_reads(
    query: str, tables: Tables, database_tables: Mapping[str, Described]
) -> dict[str, Statement]:
    """Return the statement to run for each of the `database_tables`. This runs as a task.

    `tables` has all of the query's tables and views, including those of databases, under the same
    keys. A table that the optimized query never reads gets no statement. Raises SqlError if the
    query is invalid.
    """
    from grid.data.sql.language.checker import Checker

    def sample(key: str, name: str) -> list[str]:
        return _sample(database_tables[key], name) if key in database_tables else []

    # The checker warns of doubtful SQL. The query is checked again once its databases have been
    # read, so this check (not `is_final`) reports only what samples of the databases show.
    check = Checker(sample, is_final=False).check
    with local.scratch() as folder, session.explaining(query):
        # `SPLIT` holds DataFusion's settings for a plan whose parts may run in different processes.
        context = session.open_session(folder, session.SPLIT)
        markers = {key: f"grid_database_{number}" for number, key in enumerate(database_tables)}
        # The plan labels each scan with the registered name of the scanned files. Register each
        # table under a unique marker, so that its scans can be found even inside views.
        for key, marker in markers.items():
            (folder / marker).mkdir()
            context.register_parquet(marker, f"{folder / marker}/", schema=tables[key].schema)
            context.register_view(text.quoted(key), context.table(marker))
        file_tables = {
            key: table
            for key, table in tables.items()
            if key not in database_tables and not table.view
        }
        # Planning reads no rows, so the footers of the Parquet files are enough.
        paths = local.footers(files_of(file_tables), folder)
        catalog.register(context, file_tables, paths, folder)
        session.register_views(context, tables, check=check)
        plan = session.frame_of(context, query, tables, check=check).optimized_logical_plan()
        queries = queries_of(query, tables)
        has_clock = any(CLOCKS & text.names(each) for each in queries)
        _warn_of_text_order(plan.display_indent(), database_tables)
        statements = {}
        for key, marker in markers.items():
            scans = list(_scans(plan, marker))
            if scan_count := len(re.findall(rf"TableScan: {marker}\b", plan.display_indent())):
                # `_scans` can't reach a scan inside a subquery expression. If the plan's text shows
                # such a scan, fetch the whole table.
                statements[key] = _StatementWriter(database_tables[key], has_clock).statement(
                    scans if len(scans) == scan_count else []
                )
        return statements


def tags_of(database: Database) -> tuple[str, ...]:
    """Return the tags that a peer needs in order to read `database`."""
    return database.tags() if isinstance(database, Postgres) else ()


def _sample(table: Described, name: str) -> list[str]:
    """Fetch the first values of a column of text, whichever rows the query's filters accept."""
    column = table.columns[name]
    sql = f"SELECT {column.selected} FROM {table.name} LIMIT {catalog.SAMPLED_ROWS}"
    read = grid.options(pure=False, tags=tags_of(table.database)).submit(
        read_table, table.database, Statement(sql, pa.schema({name: column.kind}))
    )
    return catalog.sample(Table(read.result()), name)


def _warn_of_text_order(plan: str, database_tables: Mapping[str, Described]) -> None:
    """Warn if the text of a logical `plan` orders values that are text here but not in their
    database. For example, the text '2 days' is greater than '10 days'.
    """
    for table in database_tables.values():
        # `why_text` has a sentence for each such column, which says why we read it as text.
        for name, why in table.empty.why_text.items():
            column = rf"\.{re.escape(name)}"
            if re.search(
                rf"\b(min|max)\([^()]*{column}\)|{column} ([<>]|ASC|DESC)|[<>]=? \w+{column}\b",
                plan,
            ):
                warn(f"{name} is ordered alphabetically: {why}")


def _scans(plan: Any, marker: str) -> Iterator[Any]:
    """Yield the scans of the table that is registered as `marker` in the logical `plan`."""
    if re.match(rf"TableScan: {marker}\b", plan.display()):
        yield plan
    for child in plan.inputs():
        yield from _scans(child, marker)


def _all(conditions: list[str]) -> str:
    """Join conditions with AND. An empty condition is always true."""
    return " AND ".join(filter(None, conditions))


def _any(conditions: list[str]) -> str:
    """Join conditions with OR. If one is empty (always true), the result is empty too."""
    conditions = list(dict.fromkeys(conditions))
    if not all(conditions):
        return ""
    either = " OR ".join(conditions)
    return f"({either})" if len(conditions) > 1 else either


@dataclass(frozen=True)
class _StatementWriter:
    """Translates DataFusion's scans of one table into the database's SQL.

    A filter that can't be translated safely becomes the empty condition, which accepts every row.
    """

    table: Described
    has_clock: bool
    """True if the query uses `now()` or a similar function.

    Any constant in the plan might then have been computed from the current time. The query runs
    some time after this plan was made, and computes such a constant again. We assume that the
    constant can only move forward, as `now() - interval '1 day'` does. A test such as `day >=
    constant` then stays safe, because the plan's earlier value only fetches extra rows. If this
    field is true, we therefore pass on a comparison only if it is such a lower bound. The bound
    must be a date or timestamp.
    """

    def statement(self, scans: list[Any]) -> Statement:
        """Return one statement that fetches the data for all `scans`. If `scans` is empty, the
        statement fetches the whole table.
        """
        columns = self.table.columns
        if scans and all(" projection=[" in scan.display() for scan in scans):
            needed_names = {name for scan in scans for _, name in scan.to_variant().projection()}
            columns = {name: column for name, column in columns.items() if name in needed_names}
        # A column's `selected` is its SQL in a SELECT list, and its `kind` is its Arrow type.
        selected = ", ".join(column.selected for column in columns.values())
        sql = f"SELECT {selected or 1} FROM {self.table.name}"
        filters_by_scan = [scan.to_variant().filters() for scan in scans]
        # A row is needed if it passes all filters of any one scan.
        if where := _any(
            [
                _all([self._condition(expression) for expression in scan_filters])
                for scan_filters in filters_by_scan
            ]
        ):
            sql += f" WHERE {where}"
        # A limit is safe only for a single scan without filters. A translated filter may accept
        # extra rows, which would use up the limit.
        if filters_by_scan == [[]] and (limit := re.search(r", fetch=(\d+)$", scans[0].display())):
            sql += f" LIMIT {limit[1]}"
        return Statement(
            sql,
            # A query such as `count(*)` needs no column, so "(row)" names the constant 1.
            pa.schema(
                {name: column.kind for name, column in columns.items()} or {"(row)": pa.int64()}
            ),
        )

    def _column(self, expression: Any) -> str:
        """Return the SQL for `expression` if it is a column on which the database may filter.
        Otherwise return an empty string.
        """
        # `compared` is the column's SQL in a WHERE clause. It is empty if the database compares the
        # column's values differently from DataFusion.
        return (
            self.table.columns[expression.to_variant().name()].compared
            if expression.variant_name() == "Column"
            else ""
        )

    def _condition(self, expression: Any, depth: int = 0) -> str:
        """Translate a filter into a condition that accepts at least the same rows."""
        variant = expression.variant_name()
        if (
            variant not in ("BinaryExpr", "InList", "Like", "IsNull", "IsNotNull", "Not")
            or depth > DEPTH_MAX
        ):
            # A boolean column is a condition by itself. Anything else is not passed on.
            return self._column(expression)
        node = expression.to_variant()
        if variant == "BinaryExpr":
            left = node.left()
            sign = node.op()
            right = node.right()
            if sign in ("AND", "OR"):
                return (_all if sign == "AND" else _any)(
                    [self._condition(side, depth + 1) for side in (left, right)]
                )
            if sign not in _MIRRORED:
                return ""
            return self._comparison(left, sign, [right]) or self._comparison(
                right, _MIRRORED[sign], [left]
            )
        if variant == "InList":
            return self._comparison(node.expr(), "NOT IN" if node.negated() else "IN", node.list())
        if variant == "Like":
            # Pass on only a simple LIKE: not negated, case-sensitive, and without escapes.
            is_plain = (
                not node.negated()
                and node.escape_char() is None
                and not re.search(r"ILIKE|\\", str(expression))
            )
            return self._comparison(node.expr(), "LIKE", [node.pattern()]) if is_plain else ""
        column = self._column(node.expr())
        if column and variant == "IsNull":
            # We read PostgreSQL's NaN in a decimal column as null, so fetch those rows too.
            arrow_type = self.table.columns[node.expr().to_variant().name()].kind
            if str(arrow_type).startswith("decimal"):
                return f"({column} IS NULL OR {column} = 'NaN')"
        return (
            column
            and {
                "IsNull": f"{column} IS NULL",
                "IsNotNull": f"{column} IS NOT NULL",
                "Not": f"NOT {column}",
            }[variant]
        )

    def _comparison(self, subject: Any, sign: str, constants: list[Any]) -> str:
        """Translate the comparison of `subject` with `constants` by the operator `sign`.

        Return "" if it is unsafe to pass on. Only IN and NOT IN have several constants. Tests of
        `sign[0]` treat ">" and ">=" alike, and likewise "<" and "<=".
        """
        column = self._column(subject)
        values = list(map(_value, constants))
        if not column or not values or None in values:
            return ""
        first = values[0]
        database = self.table.database
        if isinstance(first, str) and not all(database.can_compare(sign, each) for each in values):
            return ""
        if self.has_clock and not (isinstance(first, datetime.date) and sign[0] == ">"):
            return ""
        if isinstance(first, float):
            # Widen the test, so that `x = 0.1` becomes a narrow range around 0.1. The term 1e-30
            # gives zero a margin too. Doubling rules out constants whose bounds might overflow.
            slack = abs(first) * FLOAT_SLACK + 1e-30
            low = f"{column} >= {first - slack!r}"
            high = f"{column} <= {first + slack!r}"
            return (
                {">": low, "<": high, "=": f"{low} AND {high}"}.get(sign[0], "")
                if math.isfinite(2 * first)
                else ""
            )
        # Equality needs no COLLATE clause, because identical strings are equal in every collation.
        # Leaving the clause out lets the database use the column's index.
        if isinstance(first, str) and sign not in ("=", "IN"):
            # Databases with different encodings agree only on the order of ASCII characters.
            if sign[0] in "<>" and not first.isascii():
                return ""
            column += f" COLLATE {database.bytewise}"
        literals = ", ".join(
            str(value) if isinstance(value, int | Decimal) else database.string(str(value))
            for value in values
        )
        return (
            f"{column} {sign} ({literals})"
            if sign.endswith("IN")
            else f"{column} {sign} {literals}"
        )


def _value(expression: Any) -> Any:
    """Return the value of `expression` if it is a literal that is safe to pass on, else None."""
    if expression.variant_name() != "Literal":
        return None
    try:
        value = expression.python_value().as_py()
    # The date is outside the range that Python supports.
    except (ValueError, OverflowError):
        return None
    if isinstance(value, datetime.date):
        # We read PostgreSQL's dates `-infinity` and `infinity` as dates in the years 1 and 9999.
        # The database and the query could therefore disagree about a comparison with a constant in
        # those years, so such constants are not passed on.
        return value if 1 < value.year < 9999 else None
    return (
        value if isinstance(value, int | float | Decimal | str) and "\0" not in str(value) else None
    )
