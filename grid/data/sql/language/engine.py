"""Asks DataFusion for the columns of a relation and for the type of an expression.

The rules that rewrite a query depend on types. For example, `a * b` needs a check for overflow only
if both operands are integers. Inferring types ourselves would mean copying the signatures of
hundreds of functions, and a mistake in that copy would change results. We let DataFusion plan the
expression instead, over empty tables that have one column of each type involved. That takes less
than a millisecond, and each distinct question is asked once.

For example, `price * (n + 1)` is planned as `SELECT c0 * (c1 + 1) FROM probe`, where `c0` and `c1`
have the types of the two columns. The answer is kept as a nameless `Field` in the node's
`meta["field"]`, where a column has its real field. In a question about a larger expression, the
whole product is then just one column of the probe table.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable
from typing import Any

from sqlglot import exp
from sqlglot.errors import SqlglotError

from grid.data.sql.arrow import pa
from grid.data.sql.language import PARSER_SETTINGS, udfs
from grid.data.sql.language.dialect import WRITER_OPTIONS, Writer, build, call, write
from grid.data.sql.language.scopes import Field, Fields

ANSWERS_KEPT_MAX = 4096
"""The number of answers about types that a process remembers for later queries."""
UTC_NAMES = ("", "UTC", "+00:00")
"""The usual zones of timestamps whose local time is UTC. "" stands for no zone."""
SCALARS = ("number", "text", "boolean", "date", "timestamp")
"""The families of types, as `is_a` takes them, whose values can be `hidden`."""


def fields_of(query: str, plan: Callable[[str], Any]) -> Fields:
    """Return the columns of the SQL text `query`, or None if DataFusion can't plan it.

    `plan` returns the `DataFrame` for a SQL text, in the session that has the query's tables.
    """
    try:
        schema = plan(query).schema()
    # DataFusion raises plain `Exception`s. If the query is invalid, the user gets the error when
    # the whole of it is planned.
    except Exception:
        return None
    return [Field(each.name, type=each.type) for each in schema]


def type_of(node: exp.Expr) -> Any:
    """Return the Arrow type of the expression `node`, or None if it is invalid or unknown.

    The answer is kept in the node, so all rules must already have been applied within `node`.
    """
    if isinstance(node, exp.Paren | exp.Alias):
        return type_of(node.this)
    if node.is_string:
        return pa.string()
    if isinstance(node, exp.Literal) and node.is_int and int(node.name) < 1 << 63:
        return pa.int64()
    if "field" not in node.meta:
        node.meta["field"] = Field("", type=_probe_type(node))
    return type_of_field(node.meta["field"])


def type_of_field(field: Field) -> Any:
    """Return the type of `field`, or None, and keep it in the field.

    `field.item` is the expression in a SELECT that computes the field. Without one, the field has
    the common type of `field.inputs`, the fields that supply its values, as in a UNION.
    """
    if field.type is None and field.item:
        field.type = type_of(field.item)
    elif field.type is None and field.inputs:
        kinds = tuple(dict.fromkeys(map(type_of_field, field.inputs)))
        if len(kinds) == 1:
            field.type = kinds[0]
        elif None not in kinds:
            union = " UNION ALL ".join(f"SELECT c{at} FROM probe" for at in range(len(kinds)))
            field.type = _first_column_type(union, kinds)
    return field.type


class _Prober(Writer):
    """Writes a column of the probe table in place of each part whose type is known."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.kinds: list[Any] = []
        """The types of the columns that have been written."""

    def sql(self, expression: Any, key: str | None = None, comment: bool = True) -> str:
        # With `key`, sqlglot asks for a child of `expression`, and calls us again with that child.
        if not key and isinstance(expression, exp.Expr) and "field" in expression.meta:
            # A part that is no column (its field has no name) and contains none is a constant. It
            # is written out, because some functions inspect the value of an argument.
            if not expression.meta["field"].name and not expression.find(exp.Column, exp.Query):
                return write(expression)
            self.kinds.append(type_of_field(expression.meta["field"]))
            return f"c{len(self.kinds) - 1}"
        if not key and isinstance(expression, exp.Window):
            # A window's keys and frame have no effect on its type.
            return f"{self.sql(expression, 'this')} OVER ()"
        return super().sql(expression, key, comment)

    def not_sql(self, expression: exp.Not) -> str:
        # `Writer` writes the operand twice, which would make two columns of it.
        return f"NOT ({self.sql(expression, 'this')})"


def _probe_type(root: exp.Expr) -> Any:
    """Plan `root` over the empty table "probe". Return its type, or None if that fails."""
    prober = _Prober(**WRITER_OPTIONS)
    try:
        text = f"SELECT {prober.sql(root)} FROM probe"
        kinds = prober.kinds
    except SqlglotError:
        return None
    if None in kinds:
        return None
    # An expression such as `k + count(*)` is valid only in a query that groups by its columns.
    keys = ", ".join(f"c{at}" for at in range(len(kinds)))
    return _first_column_type(text, tuple(kinds)) or _first_column_type(
        f"{text} GROUP BY {keys}", tuple(kinds)
    )


@functools.lru_cache(ANSWERS_KEPT_MAX)
def _first_column_type(query: str, kinds: tuple[Any, ...]) -> Any:
    """Return the type of the first column of `query`, whose table "probe" has these types."""
    columns = [pa.nulls(0, kind) for kind in kinds or [pa.null()]]
    try:
        # Only the optimized plan has the final types. Before that, a CASE or a UNION is said to
        # have the type of its first branch.
        plan = _probe(query, columns).optimized_logical_plan()
        return _session().create_dataframe_from_logical_plan(plan).schema().types[0]
    except Exception:
        return None


def _probe(query: str, columns: list[Any]) -> Any:
    """Return the `DataFrame` of `query`, whose table "probe" has `columns` as c0, c1 and so on."""
    rows = pa.record_batch({f"c{at}": column for at, column in enumerate(columns)})
    _session().deregister_table("probe")
    _session().register_record_batches("probe", [[rows]])
    return _session().sql(query)


def evaluated(node: exp.Expr, texts: list[str]) -> list[str]:
    """Return the values of the expression `node` if each of its columns has the values `texts`.

    The result is empty if the expression can't be computed from those alone.
    """
    text = write(node.transform(lambda n: exp.column("c0") if isinstance(n, exp.Column) else n))
    with contextlib.suppress(Exception):
        rows = _probe(
            f"SELECT CAST({text} AS TEXT) AS v FROM probe", [pa.array(texts, pa.string())]
        )
        return [*filter(None, rows.to_pydict()["v"])]
    return []


@functools.cache
def _session() -> Any:
    from datafusion import SessionConfig, SessionContext

    session = SessionContext(
        SessionConfig(
            {f"datafusion.{key}": str(value).lower() for key, value in PARSER_SETTINGS.items()}
        )
    )
    udfs.register(session)
    return session


@functools.cache
def builtin_aggregates() -> frozenset[str]:
    """Return the names of DataFusion's aggregate functions."""
    return frozenset(_session().udafs())


@functools.cache
def builtin_scalars() -> frozenset[str]:
    """Return the names of DataFusion's functions that see one row at a time."""
    return frozenset({*_session().udfs(), "unnest"})


@functools.cache
def builtin_functions() -> frozenset[str]:
    """Return the names of all of DataFusion's functions."""
    return frozenset({*_session().udfs(), *_session().udwfs(), *builtin_aggregates()})


def is_a(node: exp.Expr, *families: str) -> bool:
    """Return whether the type of `node` belongs to one of the `families`.

    A family is the rest of a name in `pyarrow.types`, such as "integer" for `is_integer`. In
    addition, "text" stands for all string types, "number" for all numeric types, and "any_list"
    for all list types.
    """
    kind = type_of(node)
    if kind is None:
        return False
    if pa.types.is_dictionary(kind):
        kind = kind.value_type
    groups = {
        "text": ("string", "large_string", "string_view"),
        "any_list": ("list", "large_list", "fixed_size_list"),
        "number": ("integer", "floating", "decimal"),
    }
    return any(
        getattr(pa.types, f"is_{name}")(kind)
        for family in families
        for name in groups.get(family, (family,))
    )


def any_is_a(nodes: Iterable[exp.Expr], *families: str) -> bool:
    return any(is_a(node, *families) for node in nodes)


def all_are(nodes: Iterable[exp.Expr], *families: str) -> bool:
    return all(is_a(node, *families) for node in nodes)


def zone_of(node: exp.Expr) -> str:
    """Return the time zone of a timestamp, or "" if `node` has none."""
    return getattr(type_of(node), "tz", None) or ""


def cast(node: exp.Expr, name: str) -> exp.Expr:
    """Return `node` cast to the SQL type `name`."""
    return build(f"CAST($1 AS {name})", node)


def cast_in_place(node: exp.Expr, name: str) -> None:
    """Replace `node` in its tree with a copy that is cast to the SQL type `name`."""
    node.replace(cast(node.copy(), name))


def hidden(node: exp.Expr) -> exp.Expr:
    """Return a copy of `node` about which the optimizer knows nothing. See `barriers.py`."""
    barrier = call("greatest", node.copy())
    barrier.meta.update(node.meta, is_hidden=True)
    return barrier
