"""Decides the columns of the files that a write makes, and converts rows to them. This does no I/O.

pandas, DuckDB and Spark take a table's columns from its first file. They then drop, round or refuse
whatever differs in other files. An append therefore writes exactly that file's columns.
"""

from __future__ import annotations

import re
import sys
from typing import Any, Final, NamedTuple

from grid.data.sql import formats, table
from grid.data.sql.arrow import pa, pq
from grid.data.sql.errors import SqlError
from grid.data.sql.files import partitions
from grid.data.sql.parquet import types
from grid.data.sql.reading.options import literal, sql_type
from grid.data.sql.writing import lossless
from grid.data.sql.writing.targets import Model

UNNAMED_INDEX: Final = re.compile(r"__index_level_\d+__|__null_dask_index__")
"""Matches the columns in which pandas and Dask keep row labels. New rows need not have them."""


class Columns(NamedTuple):
    """The columns of a table."""

    stored: Any
    """The schema of each file, with its metadata. It usually lacks the partition columns."""
    keys: Any
    """The schema of the partition columns. The type null accepts any value."""
    has_int96: bool = False
    """True if the files have Spark's encoding of timestamps."""

    @property
    def fields(self) -> list[Any]:
        """All columns, each once."""
        return [*self.stored, *(key for key in self.keys if key.name not in self.stored.names)]


def of_result(schema: Any, keys: list[str]) -> Columns:
    """Return the columns of a new table for a result with this schema."""
    key_schema = pa.schema(map(schema.field, keys))
    stored = [field.with_nullable(nullable=True) for field in schema if field.name not in keys]
    declared = {partitions.DECLARED: key_schema.serialize().hex()}
    return Columns(pa.schema(stored, declared), key_schema)


def of_table(model: Model) -> Columns:
    """Return the columns of an existing table. Raises SqlError if we can't write them."""
    try:
        footer = pq.read_metadata(pa.BufferReader(model.footer))
    except (OSError, ValueError):
        raise SqlError(f"can't append: {model.name} is no Parquet file. Move it away") from None
    metadata = footer.metadata or {}
    for column in footer.schema:
        if column.converted_type == "INTERVAL":
            raise SqlError(f"can't append: we can't write the intervals of column {column.path}")
    stored = []
    for field, plain in zip(
        types.stored_schema(footer), footer.schema.to_arrow_schema(), strict=True
    ):
        kind = plain.type if isinstance(plain.type, pa.BaseExtensionType) else field.type
        # In our own files, a column is required only because a query happened to give it no nulls.
        stored.append(pa.field(field.name, kind, field.nullable or partitions.DECLARED in metadata))
    own, hinted = partitions.own_types(footer), partitions.hinted_types(footer)
    keys = []
    for key, values in partitions.columns(model.partitions).items():
        guessed = hinted.get(key.lower(), pa.array(values).type)
        # Names that look like text may also stand for truth values or decimals.
        kind = own.get(key.lower(), pa.null() if guessed == pa.string() else guessed)
        keys.append(pa.field(key, kind))
    # A new file may become the first one, so it must tell readers the same.
    kept = {key: metadata[key] for key in (b"pandas", partitions.DECLARED) if key in metadata}
    has_int96 = any(column.physical_type == "INT96" for column in footer.schema)
    return Columns(pa.schema(stored, kept), pa.schema(keys), has_int96)


def matched(names: list[str], columns: Columns) -> list[str]:
    """Return the table's spelling of a result's `names`. Raises SqlError if the columns differ."""
    wanted = [field.name for field in columns.fields]
    found = [types.match(name, names, wanted) or name for name in names]
    problems = [
        *(f"the table has no column {name}" for name in found if name not in wanted),
        *(f"the column {name} comes twice" for name in wanted if found.count(name) > 1),
        *(
            f"the new rows lack the column {name}"
            for name in wanted
            if name not in found and not UNNAMED_INDEX.fullmatch(name)
        ),
    ]
    if problems:
        raise SqlError(
            f"can't append: {', and '.join(problems)}. Nothing was changed. "
            f"Select {', '.join(wanted)}, "
            "with AS to rename a column, or NULL AS NAME for one that you lack"
        )
    return found


def demanding(schema: Any, columns: Columns) -> dict[str, str]:
    """Return the SQL types of the table's columns that hold more than the result's types can.

    Those are text, which keeps a value's spelling, and decimals that a float would round.
    """
    wanted = {field.name: field.type for field in columns.fields}
    types = {}
    for field, name in zip(schema, matched(schema.names, columns), strict=True):
        kind = table.plain(wanted[name])
        is_long = pa.types.is_decimal128(kind) and kind.precision > sys.float_info.dig
        if lossless.family(kind) == "text" and lossless.family(field.type) not in ("text", "null"):
            types[field.name] = "VARCHAR"
        elif is_long and pa.types.is_floating(field.type):
            types[field.name] = sql_type(kind)
    return types


def fitted(rows: Any, columns: Columns) -> Any:
    """Return the Arrow table `rows` with these columns. Raises SqlError if a value doesn't fit."""
    rows = rows.rename_columns(matched(rows.column_names, columns))
    arrays = {}
    for field in columns.fields:
        is_given = field.name in rows.column_names
        array = rows[field.name].combine_chunks() if is_given else pa.nulls(len(rows))
        takes_any = field in columns.keys and pa.types.is_null(field.type)
        try:
            arrays[field.name] = array if takes_any else lossless.converted(array, field)
        except (ValueError, pa.ArrowException) as error:
            raise SqlError(
                f"can't append: the table's column {field.name} is "
                f"{formats.type_name(field.type)}, and {error}. Nothing was changed. "
                f"{_advice(field, array.type)}"
            ) from None
    return pa.table(arrays)


def _advice(field: Any, given: Any) -> str:
    """Return what to do about values of the type `given` that don't fit the column `field`."""
    # A CAST to text would come too late, because the reader has already turned 1.50 into 1.5.
    if lossless.family(field.type) == "text":
        option = literal({field.name: "VARCHAR"})
        return f"To keep a file's spelling, read it as text: read_csv('FILE', types = {option})"
    # One odd cell makes a whole column text. With a given type, the reader names that cell's row.
    if lossless.family(given) == "text" and (name := sql_type(field.type)):
        option = literal({field.name: name})
        return (
            f"Correct the value, or read the column as {name}: read_csv('FILE', types = {option})"
        )
    return (
        "Correct the new values. If they are right, first --replace the table with a query "
        "on itself that casts the column to a type that holds them"
    )
