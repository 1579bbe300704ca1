"""Maps PostgreSQL's types to Arrow's, and converts the values that the database driver delivers.

Two kinds of column don't declare enough for an Arrow type: a `numeric` may have any number of
digits, and an array any number of dimensions. For those, `measuring_sql` gives SQL that measures
all rows on the server, and `column` chooses the type from the result.

A value is converted in up to three places:

1. On the server, by the SELECT expression that `column` writes. Decimals are sent as text.
2. In `converted`, which removes NaN from decimals and restores the dimensions of arrays.
3. In `databases.read_table`, which casts each batch to the chosen Arrow types.
"""

from __future__ import annotations

import itertools
import math
import re
from typing import Any, NamedTuple

from grid.data.sql.arrow import pa, pc
from grid.data.sql.sources.databases import Column, warn
from grid.data.sql.text import quoted

DECIMAL_DIGITS_MAX, WIDE_DIGITS_MAX, FLOAT_DIGITS_MAX = 38, 76, 15
"""The number of digits that decimal128, decimal256 and a 64-bit float hold exactly."""
_NOT_FINITE = ("NaN", "Infinity", "-Infinity")
_ORDERED = r"interval|inet$|cidr$|oid$|\w*range$|time(\(\d\))? with time zone"
"""Matches the types that are read as text although their order is not that of their text."""
_ENDLESS = {"infinity": "9999-12-31 00:00Z", "-infinity": "0001-01-01 00:00Z"}
_REPLACED = {
    # Arrow has no infinite dates. The database driver would turn one into a date in the past.
    "date": _ENDLESS,
    "timestamp": _ENDLESS,
    "timestamp with time zone": _ENDLESS,
    "time": {"24:00": "23:59:59.999999"},
    # A computed NaN may have its sign bit set. DataFusion would order it before all numbers, while
    # PostgreSQL orders every NaN after them.
    "real": {"NaN": "NaN"},
    "double precision": {"NaN": "NaN"},
}
"""The values of each type that are read as another value."""


class Declared(NamedTuple):
    """A column as the catalogue describes it, with each domain replaced by its base type."""

    name: str
    type: str
    """The type of the column or, for an array, of its elements."""
    is_array: bool
    is_enum: bool

    @property
    def digits(self) -> tuple[int, int] | None:
        """The precision and scale of the decimal128 that holds all values of this type, if any."""
        if not (found := re.fullmatch(r"numeric\((\d+),(-?\d+)\)", self.type)):
            return None
        precision = int(found[1])
        scale = int(found[2])
        # PostgreSQL's scale may be negative or exceed the precision: numeric(2,-3) holds 99000.
        precision = max(precision, scale, precision - scale)
        return (precision, max(scale, 0)) if precision <= DECIMAL_DIGITS_MAX else None


class Measured(NamedTuple):
    """The extremes among a column's values. The defaults describe a column without values."""

    depth_min: int = 1
    """The fewest dimensions that an array has. `depth_max` is the most."""
    depth_max: int = 1
    whole_digits: int = 0
    """The most digits before the decimal point. `scale` is the most after it."""
    scale: int = 0
    has_non_finite: bool = False


def measuring_sql(declared: Declared, measures_digits: bool) -> dict[str, str]:
    """Return the SQL aggregate for each field of `Measured` that the column's type depends on."""
    name = quoted(declared.name)
    aggregates = {}
    if declared.is_array:
        aggregates = {f"depth_{end}": f"{end}(array_ndims({name}))" for end in ("min", "max")}
    if measures_digits and declared.type.startswith("numeric") and not declared.digits:
        # `scale` is null for NaN and for the infinities.
        for field, measure in {
            "whole_digits": "CASE WHEN scale({0}) >= 0 THEN length(trunc(abs({0}))::text) END",
            "scale": "scale({0})",
            "has_non_finite": "({0} IS NOT NULL AND scale({0}) IS NULL)::int",
        }.items():
            # For an array, measure each element `e.e`. `Postgres.describe` calls the table `t`.
            aggregates[field] = (
                f"max((SELECT max({measure.format('e.e')}) FROM unnest(t.{name}) AS e(e)))"
                if declared.is_array
                else f"max({measure.format(name)})"
            )
    return aggregates


def why_text(declared: Declared, measured: Measured, table: str) -> str:
    """Return the reason why a column is text, if it would behave differently in the database."""
    start = f"the column {declared.name} of {table}"
    if measured.depth_min != measured.depth_max:
        return (
            f"{start} is text, because some of its arrays have {measured.depth_min} and some "
            f"{measured.depth_max} dimensions. To get a list, select arrays with one number of "
            "dimensions in a view in the database"
        )
    if declared.is_enum or re.match(_ORDERED, declared.type):
        return (
            f"{start} has the type {declared.type}, which is read as text. Convert it in a view "
            "in the database"
        )
    return ""


def column(declared: Declared, measured: Measured, knows_digits: bool, table: str) -> Column:
    """Return the Arrow type and SQL expressions for a column of `table`.

    `knows_digits` is true if the digits of a `numeric` were measured. Types that have no Arrow
    equivalent are read as text. An array of several dimensions is selected as two columns, its
    elements and its bounds, which `converted` puts together.
    """
    name = quoted(declared.name)
    if measured.depth_min != measured.depth_max:
        return Column(pa.string(), f"{name}::text")
    # Reduce a type such as "timestamp(3) without time zone" to its key in `arrow_types`.
    base = re.sub(r"\(.*\)", "", declared.type).removesuffix(" without time zone")
    base = base.replace("character varying", "text")
    arrow_types = {
        "boolean": pa.bool_(),
        "smallint": pa.int16(),
        "integer": pa.int32(),
        "bigint": pa.int64(),
        "real": pa.float32(),
        "double precision": pa.float64(),
        "text": pa.string(),
        "bytea": pa.binary(),
        "time": pa.time64("us"),
        "date": pa.date32(),
        "timestamp": pa.timestamp("us"),
        "timestamp with time zone": pa.timestamp("us", "UTC"),
    }
    array_suffix = "[]" if declared.is_array else ""
    # The database driver doesn't know arrays of domains, so every array is cast to its base type.
    select_sql = f"{name}::{base}[]" if array_suffix and base in arrow_types else name
    # A WHERE clause tests `filter_sql`, which is the unconverted column unless changed below.
    filter_sql = name
    if base in arrow_types:
        arrow_type = arrow_types[base]
        replacements = _REPLACED.get(base, {}).items()
        if array_suffix:
            for old, new in replacements:
                select_sql = f"array_replace({select_sql}, '{old}', '{new}')"
        elif replacements:
            cases = " ".join(f"WHEN '{old}' THEN '{new}'" for old, new in replacements)
            select_sql = f"CASE {name} {cases} ELSE {name} END"
    elif base == "numeric":
        arrow_type = _numeric(declared, measured if knows_digits else None, table)
        select_sql += f"::{'text' if pa.types.is_decimal(arrow_type) else 'float8'}{array_suffix}"
    elif base == "money":
        # With an empty `filter_sql`, no filter on this column is passed to the server.
        arrow_type = pa.decimal128(22, 3)
        select_sql = f"{name}::numeric{array_suffix}::text{array_suffix}"
        filter_sql = ""
    else:
        arrow_type = pa.string()
        select_sql = f"{name}::text{array_suffix}"
        # The cast to text would add /32 to a host's address.
        if base == "inet":
            select_sql = f"{name}::text::text[]" if array_suffix else f"abbrev({name})"
        filter_sql = select_sql
    if not array_suffix:
        return Column(arrow_type, select_sql, filter_sql)
    for _ in range(measured.depth_max):
        arrow_type = pa.list_(arrow_type)
    if measured.depth_max > 1:
        select_sql += f", array_dims({name})"
    return Column(arrow_type, select_sql)


def _numeric(declared: Declared, measured: Measured | None, table: str) -> Any:
    """Return a decimal type that holds all values of a `numeric` column, or else a float."""
    if declared.digits:
        return pa.decimal128(*declared.digits)
    if measured is None:
        return pa.float64()
    digits = measured.whole_digits + measured.scale
    if not measured.has_non_finite and digits <= DECIMAL_DIGITS_MAX:
        return pa.decimal128(DECIMAL_DIGITS_MAX, measured.scale)
    if not measured.has_non_finite and digits <= WIDE_DIGITS_MAX:
        return pa.decimal256(WIDE_DIGITS_MAX, measured.scale)
    if digits > FLOAT_DIGITS_MAX:
        cause = "NaN or an infinity" if measured.has_non_finite else f"{digits} digits"
        warn(
            f"the column {declared.name} of {table} is rounded to 64-bit floats, because no "
            f"decimal type holds {cause}. Cast it in a view in the database, or accept floats "
            "with ?numeric=float"
        )
    return pa.float64()


def converted(batch: Any, schema: Any, with_nan: dict[str, None]) -> Any:
    """Return the database driver's `batch` in a form that can be cast to `schema`.

    A decimal can't be NaN, so NaN becomes null, and the column's name is added to `with_nan`.
    """
    # An array of several dimensions takes two of the driver's columns: a flat list of its elements,
    # and its bounds. Every other field takes one.
    driver_columns = iter(batch.columns)
    columns = []
    for field in schema:
        array = next(driver_columns)
        element_type = field.type
        depth = 0
        while pa.types.is_list(element_type):
            element_type = element_type.value_type
            depth += 1
        # Work on the elements of all rows as one flat array, and then wrap them in lists again.
        values = array.values if depth else array
        if pa.types.is_decimal(element_type):
            is_nan = pc.is_in(values, pa.array(_NOT_FINITE))
            if is_nan.true_count:
                with_nan[field.name] = None
                values = pc.if_else(is_nan, None, values)
        if depth > 1:
            values = _nested(values, next(driver_columns).to_pylist(), depth, array.is_null())
        elif depth:
            values = pa.ListArray.from_arrays(array.offsets, values, mask=array.is_null())
        columns.append(values)
    return pa.record_batch(columns, schema.names)


def _nested(values: Any, bounds: list[str | None], depth: int, is_null: Any) -> Any:
    """Group the elements `values` into one array of `depth` dimensions for each row.

    `bounds` has each row's dimensions, such as "[1:2][1:3]", or None if it has no elements.
    `is_null` marks the rows whose array is null rather than empty.

    The lists are built from the inside out. That row has the shape [2, 3], so level 1 groups its
    six elements into two lists of three, and level 0 groups those into one list of two.
    """
    shapes = [
        [int(high) - int(low) + 1 for low, high in re.findall(r"(-?\d+):(-?\d+)", row or "")]
        or [0] * depth
        for row in bounds
    ]
    if any(len(shape) != depth for shape in shapes):
        raise pa.ArrowInvalid("an array's dimensions changed during the query. Run it again")
    for level in reversed(range(depth)):
        lengths = (shape[level] for shape in shapes for _ in range(math.prod(shape[:level])))
        offsets = pa.array(itertools.accumulate(lengths, initial=0), pa.int32())
        values = pa.ListArray.from_arrays(offsets, values, mask=None if level else is_null)
    return values
