"""Declares a query's tables in a DataFusion session, from the footers of their Parquet files."""

from __future__ import annotations

import urllib.parse
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from grid.data.sql import text
from grid.data.sql.engine import footers
from grid.data.sql.engine.session import configure, register_views
from grid.data.sql.errors import SqlError
from grid.data.sql.table import NULL_PARTITION, Table, merged


class Registered(NamedTuple):
    """The facts that `register` learned from the footers of a query's Parquet files."""

    size: int
    """The estimated size of all tables in memory, in bytes."""
    huge: set[str]
    """The names of the integer columns whose sums might overflow 64 bits."""


def register(
    session: Any, tables: Mapping[str, Table], paths: Sequence[str], folder: Path, query: str = ""
) -> Registered:
    """Register `tables` in the session, and return what their files' footers reveal.

    `paths` has the local path of each file, in the order of the tables and their files. DataFusion
    would treat special characters in a path as patterns or escapes, so it is given symbolic links
    in `folder` instead. Each link is named after the file's index in `paths`.

    Raises SqlError if a file is not valid Parquet, a table's files are incompatible, or a view is
    invalid.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    numbered, size = enumerate(paths), 0
    queries = "\n".join([query, *(table.view[0] for table in tables.values() if table.view)])
    summed, read = text.summed(queries), text.columns(queries)
    bounds: Counter[str] = Counter()
    may_hide_nan = False
    for index, (name, table) in enumerate(tables.items()):
        if table.view:
            continue
        root = folder / f"table{index}"
        root.mkdir()
        schemas: list[Any] = []
        for at, (file, (number, path)) in enumerate(zip(table.files, numbered, strict=False)):
            place = root.joinpath(
                *(f"{key}={_escaped(values[at])}" for key, values in table.partitions.items())
            )
            place.mkdir(parents=True, exist_ok=True)
            (place / f"{number:08}.parquet").symlink_to(path)
            try:
                footer = pq.read_metadata(place / f"{number:08}.parquet")
            except (OSError, pa.ArrowException):
                raise SqlError(
                    f"{file.name} of {name} is not a Parquet file, or it is damaged"
                ) from None
            size += footers.memory_bytes(footer)
            bounds.update(footers.sum_bounds(footer, summed))
            may_hide_nan = may_hide_nan or footers.has_constant_floats(footer, read)
            if (schema := footer.schema.to_arrow_schema()) not in schemas:
                schemas.append(schema)
        _register_table(session, name, table, root, schemas)
    # If statistics show one value for a column, DataFusion repeats that value instead of reading
    # the column. That would lose NaNs, which statistics ignore.
    if may_hide_nan:
        configure(session, {"execution.collect_statistics": False})
    huge = {name for name, bound in bounds.items() if bound >= 1 << 63}
    register_views(session, tables, huge)
    return Registered(size, huge)


def _escaped(value: object) -> str:
    return NULL_PARTITION if value is None else urllib.parse.quote(str(value), safe="")


def _register_table(session: Any, name: str, table: Table, root: Path, schemas: list[Any]) -> None:
    """Register the Parquet files below `root` as one table, with its partition columns typed."""
    import pyarrow as pa
    from datafusion import column, functions, literal

    schema = merged(name, schemas) if table.schema is None else table.schema
    types = {key: pa.array(values).type for key, values in table.partitions.items()}
    types |= {field.name: field.type for field in schema if field.name in types}
    schema = pa.schema(field for field in schema if field.name not in types)
    keys = [(key, pa.string()) for key in types]
    frame = session.read_parquet(
        f"{root}/", table_partition_cols=keys, schema=None if schemas == [schema] else schema
    )
    for key, kind in types.items():
        value = functions.nullif(column(text.quoted(key)), literal(pa.scalar(NULL_PARTITION)))
        frame = frame.with_column(key, value.cast(pa.string() if pa.types.is_null(kind) else kind))
    # DataFusion puts partition columns last, so restore the order of the table's own schema.
    if types and table.schema is not None:
        frame = frame.select(
            *(column(text.quoted(key)) for key in dict.fromkeys([*table.schema.names, *types]))
        )
    session.register_view(text.quoted(name), frame)
