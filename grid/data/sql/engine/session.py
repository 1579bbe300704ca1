"""DataFusion in a task: its settings, its share of the task's memory, and a query's tables."""

from __future__ import annotations

import contextlib
import urllib.parse
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from grid.api.errors import GridError
from grid.data.sql import errors, text
from grid.data.sql.engine import footers, rewrites
from grid.data.sql.engine.resources import pool_bytes
from grid.data.sql.errors import SqlError
from grid.data.sql.table import NULL_PARTITION, Table, merged

SETTINGS = {
    "sql_parser.enable_ident_normalization": False,  # see `text.prepared`
    "sql_parser.default_null_ordering": "nulls_last",
    "sql_parser.enable_subquery_sort_elimination": False,
    "sql_parser.recursion_limit": 200,
    # a few views would take their whole buffers into a shuffle
    "sql_parser.map_string_types_to_utf8view": False,
    "execution.parquet.schema_force_view_types": False,
    # a partition would read the files of others
    "execution.enable_file_stream_work_stealing": False,
    "optimizer.enable_round_robin_repartition": False,
}
SPLIT = {
    # they are filled by an operator in another process
    "optimizer.enable_dynamic_filter_pushdown": False,
    "optimizer.enable_physical_uncorrelated_scalar_subquery": False,  # as are their values
    # an interleave needs inputs that know how they are partitioned
    "optimizer.prefer_existing_union": True,
    "optimizer.enable_sort_pushdown": False,  # what it tells a scan is not all in the plan's bytes
}
"""Without these, a plan that is cut gives wrong rows."""
FRUGAL = {"optimizer.prefer_hash_join": False, "execution.batch_size": 2048}
"""For a query that ran out of memory: a sort-merge join spills to disk, a hash join can't."""
ROOMY_BYTES = 512 << 20
"""With such a pool, large batches are affordable; they are faster."""
DIRECT_KEYS_MAX = 1 << 20
"""A join on integers within such a range looks them up in an array, of four bytes each, instead of
hashing them.
"""


class Registered(NamedTuple):
    """What the footers of a query's files say."""

    size: int
    """About how many bytes the tables are in memory."""
    huge: set[str]
    """Columns whose sums may not fit 64 bits."""


def open_session(
    folder: Path,
    settings: Mapping[str, object] | None = None,
    frugal: bool = False,
    sorts: int = 8,
    cores: int = 1,
) -> Any:
    """Return a `SessionContext` that spills into `folder`. sorts: how many of them share its
    memory.
    """
    from datafusion import RuntimeEnvBuilder, SessionConfig, SessionContext

    pool = pool_bytes() * cores
    chosen = {
        "execution.target_partitions": 1,
        "execution.batch_size": 16384 if pool >= ROOMY_BYTES else 8192,
        # to merge what it holds, before it spills
        "execution.sort_spill_reservation_bytes": pool // (3 * max(1, sorts)),
        "execution.perfect_hash_join_small_build_threshold": min(DIRECT_KEYS_MAX, pool >> 10),
        **SETTINGS,
        **(FRUGAL if frugal else {}),
        **(settings or {}),
    }
    config = SessionConfig(
        {f"datafusion.{key}": str(value).lower() for key, value in chosen.items()}
    )
    runtime = RuntimeEnvBuilder().with_temp_file_path(folder)
    runtime = (
        runtime.with_fair_spill_pool(pool) if frugal else runtime.with_greedy_memory_pool(pool)
    )
    return SessionContext(config.with_information_schema(True), runtime)


def configure(session: Any, settings: Mapping[str, object]) -> None:
    """Change settings for the queries that are planned from now on."""
    for key, value in settings.items():
        session.sql(f"SET datafusion.{key} = {str(value).lower()}")


@contextlib.contextmanager
def explaining(query: str) -> Iterator[None]:
    """Turn what DataFusion raises into SqlError or MemoryError."""
    try:
        yield
    except (GridError, OSError):
        raise
    except Exception as error:  # it raises the bare class
        if errors.is_out_of_memory(error):
            raise MemoryError(str(error)) from None
        raise errors.explained(error, query) from None


def frame_of(
    session: Any, query: str, tables: Mapping[str, Table], huge: Collection[str] = ()
) -> Any:
    """Return the `DataFrame` of a query over registered tables. It can't write or change
    anything.
    """
    from datafusion import SQLOptions

    tables = {name: table for name, table in tables.items() if not table.hidden}
    columns = [
        name for table in tables for name in _names(session.table(text.quoted(table)).schema())
    ]
    options = SQLOptions().with_allow_ddl(False).with_allow_dml(False).with_allow_statements(False)
    prepared = rewrites.bracketed(text.prepared(query, [*columns, *tables]))
    frame = session.sql(prepared, options)
    corrected = rewrites.corrected(prepared, frame, lambda other: session.sql(other, options), huge)
    return frame if corrected == prepared else session.sql(corrected, options)


def _names(fields: Any) -> Iterator[str]:
    for field in fields:
        yield field.name
        yield from _names(map(field.type.field, range(field.type.num_fields)))


def register(
    session: Any, tables: Mapping[str, Table], paths: Sequence[str], folder: Path, query: str = ""
) -> Registered:
    """Make the tables known. Raises SqlError.

    paths: where their files are, in order. DataFusion sees links in `folder` whose names are the
    files' numbers, since it would take odd characters for patterns or escapes.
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
    if may_hide_nan:  # DataFusion wouldn't read the column, but repeat that value
        configure(session, {"execution.collect_statistics": False})
    huge = {name for name, bound in bounds.items() if bound >= 1 << 63}
    register_views(session, tables, huge)
    return Registered(size, huge)


def register_views(session: Any, tables: Mapping[str, Table], huge: Collection[str] = ()) -> None:
    """Make the views known, once all other tables are. Each is planned with only its own tables in
    sight.
    """
    views = {name: table.view for name, table in tables.items() if table.view}
    if not views:
        return
    frames = {name: session.table(text.quoted(name)) for name in tables if name not in views}
    shown = list(frames)

    def show(scope: Mapping[str, str]) -> None:
        for name in shown:
            session.deregister_table(text.quoted(name))
        for name, key in scope.items():
            session.register_view(text.quoted(name), frames[key])
        shown[:] = scope

    for name, (query, scope) in views.items():
        show(scope)
        try:
            with explaining(query):
                frames[name] = frame_of(session, query, dict.fromkeys(scope, Table(())), huge)
        except SqlError as error:
            raise SqlError(f"in the view {name.removeprefix('view ')}: {error}") from None
    show({name: name for name, table in tables.items() if not table.hidden})


def _escaped(value: object) -> str:
    return NULL_PARTITION if value is None else urllib.parse.quote(str(value), safe="")


def _register_table(session: Any, name: str, table: Table, root: Path, schemas: list[Any]) -> None:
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
    if types and table.schema is not None:  # partition columns have their places
        frame = frame.select(
            *(column(text.quoted(key)) for key in dict.fromkeys([*table.schema.names, *types]))
        )
    session.register_view(text.quoted(name), frame)
