"""What a query needs of a database's table: the columns and filters of DataFusion's scans, in SQL.

The query applies all its filters again, so a database may return too many rows, but never too few.
Only a column compared with constants is passed on. Functions, arithmetic and casts differ between
engines (which is why DataFusion's unparser isn't used), as do collations and the last bit of
floats.
"""

from __future__ import annotations

import datetime
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from grid.data.sql import text
from grid.data.sql.engine import local, session
from grid.data.sql.sources.databases import Described, Statement
from grid.data.sql.table import Table

CLOCKS = frozenset({"now", "today", "current_date", "current_time", "current_timestamp"})
DEPTH_MAX = 40
"""Of AND and OR within each other. SQLite's parser takes about a hundred brackets."""
FLOAT_SLACK = 1e-6
"""Relative. It covers the rounding of a 32-bit float's digits."""
_MIRRORED = {"=": "=", "!=": "!=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}


def plan_reads(
    query: str, tables: Mapping[str, Table], asked: Mapping[str, Described]
) -> dict[str, Statement]:
    """The task that finds the statement for each database's table; none for one that isn't read.
    Raises SqlError.
    """
    with local.scratch() as folder, session.explaining(query):
        context = session.open_session(folder, session.SPLIT)
        marks = {key: f"grid_database_{number}" for number, key in enumerate(asked)}
        for key, mark in marks.items():  # a scan has the name under which its files were registered
            (folder / mark).mkdir()
            context.register_parquet(mark, f"{folder / mark}/", schema=tables[key].schema)
            context.register_view(text.quoted(key), context.table(mark))
        others = {
            key: table for key, table in tables.items() if key not in asked and not table.view
        }
        paths = [local.parquet(file, folder) for table in others.values() for file in table.files]
        session.register(context, others, paths, folder)
        session.register_views(context, tables)
        plan = session.frame_of(context, query, tables).optimized_logical_plan()
        queries = [query, *(table.view[0] for table in tables.values() if table.view)]
        has_clock = any(CLOCKS & text.names(each) for each in queries)
        statements = {}
        for key, mark in marks.items():
            scans = list(_scans(plan, mark))
            if count := len(re.findall(rf"TableScan: {mark}\b", plan.display_indent())):
                # A scan within an expression can't be looked at.
                statements[key] = _StatementWriter(asked[key], has_clock).statement(
                    scans if len(scans) == count else []
                )
        return statements


def _scans(plan: Any, mark: str) -> Iterator[Any]:
    if re.match(rf"TableScan: {mark}\b", plan.display()):
        yield plan
    for below in plan.inputs():
        yield from _scans(below, mark)


def _all(conditions: list[str]) -> str:
    return " AND ".join(filter(None, conditions))


def _any(conditions: list[str]) -> str:
    conditions = list(dict.fromkeys(conditions))
    if not all(conditions):
        return ""
    either = " OR ".join(conditions)
    return f"({either})" if len(conditions) > 1 else either


@dataclass(frozen=True)
class _StatementWriter:
    """Writes SQL for one table. A condition of "" lets all rows pass."""

    table: Described
    has_clock: bool
    """Constants may come from the clock, which is later when the query runs."""

    def statement(self, scans: list[Any]) -> Statement:
        """Return the statement whose rows serve all these scans; without any, the whole table."""
        import pyarrow as pa

        columns = self.table.columns
        if scans and all(" projection=[" in scan.display() for scan in scans):
            needed = {name for scan in scans for _, name in scan.to_variant().projection()}
            columns = {name: column for name, column in columns.items() if name in needed}
        sql = f"SELECT {', '.join(column.selected for column in columns.values()) or 1} FROM {self.table.name}"
        filters = [scan.to_variant().filters() for scan in scans]
        if where := _any([_all([self._condition(each) for each in some]) for some in filters]):
            sql += f" WHERE {where}"
        if filters == [[]] and (limit := re.search(r", fetch=(\d+)$", scans[0].display())):
            sql += f" LIMIT {limit[1]}"
        return Statement(
            sql,
            pa.schema(
                {name: column.kind for name, column in columns.items()} or {"(row)": pa.int64()}
            ),
        )

    def _column(self, expression: Any) -> str:
        return (
            self.table.columns[expression.to_variant().name()].compared
            if expression.variant_name() == "Column"
            else ""
        )

    def _condition(self, expression: Any, depth: int = 0) -> str:
        kind = expression.variant_name()
        if (
            kind not in ("BinaryExpr", "InList", "Like", "IsNull", "IsNotNull", "Not")
            or depth > DEPTH_MAX
        ):
            return self._column(expression)
        node = expression.to_variant()
        if kind == "BinaryExpr":
            left, sign, right = node.left(), node.op(), node.right()
            if sign in ("AND", "OR"):
                return (_all if sign == "AND" else _any)(
                    [self._condition(side, depth + 1) for side in (left, right)]
                )
            if sign not in _MIRRORED:
                return ""
            return self._compared(left, sign, [right]) or self._compared(
                right, _MIRRORED[sign], [left]
            )
        if kind == "InList":
            return self._compared(node.expr(), "NOT IN" if node.negated() else "IN", node.list())
        if kind == "Like":  # SQLite's ignores case, so its NOT LIKE finds too few
            is_plain = (
                not node.negated()
                and node.escape_char() is None
                and not re.search(r"ILIKE|\\", str(expression))
            )
            return self._compared(node.expr(), "LIKE", [node.pattern()]) if is_plain else ""
        column = self._column(node.expr())
        return (
            column
            and {
                "IsNull": f"{column} IS NULL",
                "IsNotNull": f"{column} IS NOT NULL",
                "Not": f"NOT {column}",
            }[kind]
        )

    def _compared(self, subject: Any, sign: str, constants: list[Any]) -> str:
        column, values = self._column(subject), list(map(_value, constants))
        if not column or not values or None in values:
            return ""
        first = values[0]
        if self.has_clock and not (isinstance(first, datetime.date) and sign[0] == ">"):
            return ""
        if isinstance(first, float):
            slack = abs(first) * FLOAT_SLACK + 1e-30
            low, high = f"{column} >= {first - slack!r}", f"{column} <= {first + slack!r}"
            return (
                {">": low, "<": high, "=": f"{low} AND {high}"}.get(sign[0], "")
                if math.isfinite(2 * first)
                else ""
            )
        # equal bytes are equal in any collation, and use its index
        if isinstance(first, str) and sign not in ("=", "IN"):
            # encodings agree only on the order of these
            if sign[0] in "<>" and not first.isascii():
                return ""
            column += f" COLLATE {self.table.database.bytewise}"
        string = self.table.database.string
        literals = ", ".join(
            str(value) if isinstance(value, int | Decimal) else string(str(value))
            for value in values
        )
        return (
            f"{column} {sign} ({literals})"
            if sign.endswith("IN")
            else f"{column} {sign} {literals}"
        )


def _value(expression: Any) -> Any:
    """Return a constant that databases read as it is meant, else None."""
    if expression.variant_name() != "Literal":
        return None
    try:
        value = expression.python_value().as_py()
    except (ValueError, OverflowError):  # a date that Python doesn't have
        return None
    if isinstance(value, datetime.date):
        return value if 1 < value.year < 9999 else None  # these stand for infinity
    return (
        value if isinstance(value, int | float | Decimal | str) and "\0" not in str(value) else None
    )
