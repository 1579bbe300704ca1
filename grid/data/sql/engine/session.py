"""Creates the DataFusion session in which a task plans or runs a SQL query.

A task calls `open_session` to get a session with our settings and memory limits. To plan a query,
it then calls `catalog.register` to declare the tables and views, and `frame_of` to parse the query.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from grid import GridError
from grid.data.sql import is_datafusion_55, text
from grid.data.sql.engine import messages
from grid.data.sql.engine.resources import pool_bytes
from grid.data.sql.errors import SqlError, at
from grid.data.sql.language import PARSER_SETTINGS, udfs
from grid.data.sql.table import Table, Tables, ViewScope

SETTINGS = {
    **PARSER_SETTINGS,
    # Scans use Arrow's string view types only where `catalog.register` asks for them.
    "execution.parquet.schema_force_view_types": False,
    # Spark's INT96 timestamps would otherwise be read as nanoseconds, which wrap around in 2262.
    "execution.parquet.coerce_int96": "us",
    # With DataFusion's work stealing, a task would read files that are assigned to other tasks.
    "execution.enable_file_stream_work_stealing": False,
    # Footers are local files. Reading them at once would only start threads, each of which then
    # keeps freed memory (see `resources.prepare_worker`).
    "execution.meta_fetch_concurrency": 1,
    # This shortcut for GROUP BY with ORDER BY and LIMIT makes a group of each NaN.
    "optimizer.enable_topk_aggregation": False,
    # This moves the access to a struct's field down to the scan. It then confuses computed columns
    # with stored ones, and repeats random calls (apache/datafusion#25414, #24678).
    "optimizer.enable_leaf_expression_pushdown": False,
    # With this, a LIMIT cuts off rows that `lead` still needs (apache/datafusion#25471, #25472).
    "optimizer.enable_window_limits": False,
    # With this, `min` loses its bound if another thread has seen only nulls so far, and `max` then
    # has the scan skip the least value (apache/datafusion#25147).
    "optimizer.enable_aggregate_dynamic_filter_pushdown": False,
    "optimizer.enable_round_robin_repartition": False,
    # DataFusion's two kinds of plan disagree on whether `x IS NOT TRUE` can be null. That is
    # harmless, but this check would refuse to group by it.
    "execution.skip_physical_aggregate_schema_check": True,
}
SINCE_56 = {
    # `catalog._scan` finds the folders of null partitions by this text, so it must stay text.
    "execution.listing_table_hive_default_partition_name": "",
    # With this, a join that spills waits for all its partitions, which a task may read in turn.
    "execution.enable_nlj_coordinated_fallback": False,
}
"""The settings that DataFusion 55 would reject as unknown."""
SPLIT = {
    # A dynamic filter gets its values from another operator, which may run in another process.
    "optimizer.enable_dynamic_filter_pushdown": False,
    # The same holds for a scalar subquery, whose value may be computed in another process.
    "optimizer.enable_physical_uncorrelated_scalar_subquery": False,
    # Otherwise DataFusion would replace a union with an interleave operator, which requires its
    # inputs to declare how they are partitioned. Cutting the plan into stages can replace such an
    # input with a plain scan of files, which doesn't declare that.
    "optimizer.prefer_existing_union": True,
    # Sort pushdown changes a scan in ways that the serialized plan doesn't fully record.
    "optimizer.enable_sort_pushdown": False,
}
"""The settings without which a plan that is cut into stages could return wrong rows."""
FRUGAL = {"optimizer.prefer_hash_join": False, "execution.batch_size": 2048}
"""The settings for retrying a query that ran out of memory.

They choose sort-merge joins, which can spill to disk, whereas hash joins can't.
"""
_FILTERED_MERGE_JOIN = r"SortMergeJoinExec: .*, filter="
_EQUAL_COLUMNS = r"(?m)(?:: |, |AND )[\w./*]+\.\w+ = [\w./*]+\.\w+(?=$|,| AND| Filter:)"
"""A condition such as `a.k = b.k` in the text of a logical plan."""
ROOMY_BYTES = 512 << 20
"""If the memory pool is at least this large, we use larger record batches, which are faster."""
DIRECT_KEYS_MAX = 1 << 20
"""The widest range of integer keys for which a join uses an array instead of a hash table.

The array takes four bytes for each value in the range.
"""


def open_session(
    folder: Path,
    settings: Mapping[str, object] | None = None,
    frugal: bool = False,
    sorts: int = 8,
    cores: int = 1,
    has_hash_join: bool = False,
) -> Any:
    """Return a new `SessionContext` that spills to disk in `folder`.

    `settings` override our defaults, and `frugal` adds the low-memory settings. The session gets
    the memory of `cores` cores, and `sorts` is the number of sorts that will share that memory.
    """
    from datafusion import RuntimeEnvBuilder, SessionConfig, SessionContext

    pool = pool_bytes() * cores
    all_settings = {
        "execution.target_partitions": 1,
        "execution.batch_size": 16384 if pool >= ROOMY_BYTES else 8192,
        # A sort reserves this memory for merging its batches before it spills them to disk.
        "execution.sort_spill_reservation_bytes": pool // (3 * max(1, sorts)),
        "execution.perfect_hash_join_small_build_threshold": min(DIRECT_KEYS_MAX, pool >> 10),
        **SETTINGS,
        **({} if is_datafusion_55() else SINCE_56),
        **(FRUGAL if frugal else {}),
        **(settings or {}),
    }
    config = SessionConfig(
        {f"datafusion.{key}": str(value).lower() for key, value in all_settings.items()}
    )
    # A hash join holds its rows twice while it concatenates them. DataFusion 56 counts that copy,
    # for which `pool_bytes` has left room already. The join can't spill, so it would make the whole
    # query start again in frugal mode.
    if has_hash_join and not (frugal or is_datafusion_55()):
        pool *= 2
    runtime = RuntimeEnvBuilder().with_temp_file_path(folder)
    runtime = (
        runtime.with_fair_spill_pool(pool) if frugal else runtime.with_greedy_memory_pool(pool)
    )
    session = SessionContext(config.with_information_schema(enabled=True), runtime)
    udfs.register(session)
    return session


def configure(session: Any, settings: Mapping[str, object]) -> None:
    """Change the session's settings. The change affects queries that are planned afterwards."""
    for key, value in settings.items():
        session.sql(f"SET datafusion.{key} = {str(value).lower()}")


@contextlib.contextmanager
def explaining(query: str) -> Iterator[None]:
    """Convert DataFusion's exceptions within the block to MemoryError or a readable SqlError."""
    try:
        yield
    except (GridError, OSError):
        raise
    # DataFusion raises plain `Exception`s.
    except Exception as error:
        if messages.is_out_of_memory(error):
            raise MemoryError(str(error)) from None
        raise messages.explained(error, query) from None
    except BaseException as error:
        if not messages.is_panic(error):
            raise
        raise SqlError(
            f"DataFusion failed because of a bug of its own: {error}. "
            "Try to split the query into simpler ones"
        ) from None


def frame_of(
    session: Any,
    query: str,
    tables: Tables,
    huge: Collection[str] | None = None,
    check: Callable[..., None] | None = None,
    frugal: bool = False,
    is_view: bool = False,
) -> Any:
    """Translate `query` into DataFusion's dialect, and return it as a `DataFrame`.

    The `tables` must have been registered. `huge` names the columns whose sums may overflow, and is
    None if the frame won't be run. `check` and `is_view` are passed on to `translate`, and `frugal`
    says that the session has the low-memory settings. Statements that write data or change the
    session are rejected.
    """
    from datafusion import SQLOptions

    from grid.data.sql.language import distinct_values
    from grid.data.sql.language.translate import translate

    options = SQLOptions().with_allow_ddl(allow=False).with_allow_dml(allow=False)
    options = options.with_allow_statements(allow=False)
    plan = functools.partial(session.sql, options=options)
    # A hidden table is one that only views use.
    visible_tables = [name for name, table in tables.items() if not table.hidden]
    translated = translate(query, visible_tables, plan, huge, check, is_view)
    if not text.is_parsed(query):
        _refuse_unguarded(query, plan(translated))
    if frugal and "DISTINCT" in translated:
        # If DataFusion can't plan the rewritten query, the original may still fit into memory.
        with contextlib.suppress(Exception):
            spread = translate(query, visible_tables, plan, huge, distinct_values.spread, is_view)
            plan(spread).execution_plan()
            translated = spread
    if not is_view and _loses_join_key(session, translated, plan(translated)):
        # The tables are then joined in the order in which they are written.
        session.remove_optimizer_rule("eliminate_cross_join")
    if frugal and not is_view and _breaks_merge_join(plan, translated):
        configure(session, {"optimizer.prefer_hash_join": True})
    return plan(translated)


def _refuse_unguarded(query: str, frame: Any) -> None:
    """Raise SqlError if a query that our parser can't read may need the rules that it has missed.

    Its integers could wrap around, and its decimals be compared with floats.
    """
    from grid.data.sql.language import parsing

    written = frame.logical_plan().display_indent()
    # The plan has the type of each column that is read, of each literal and of each cast.
    types = frame.optimized_logical_plan().display_indent_schema()
    has_integers = re.search(r"Int\d", types) or re.search(r"Int64\(-?\d{10}", written)
    may_wrap = has_integers and re.search(r" [-+*] | << |\(- |\bsum\(", written)
    if may_wrap or ("Decimal" in types and "Float" in written):
        start = parsing.first_mistake(query)
        raise at(
            "this syntax is not supported in a query that computes with integers or decimals, "
            "since the result could be wrong. Write it in another way, as in substr(s, 2, 1) for "
            "substr(s FROM 2 FOR 1)",
            query,
            start,
            start + 1,
        )


def _loses_join_key(session: Any, query: str, frame: Any) -> bool:
    """Return whether DataFusion would drop a condition in reordering the joins of `query`.

    A key such as `c.k = a.k + b.k` fits no join once `c` precedes `b`, and is then forgotten
    (apache/datafusion#27066). Such a key may arise only during optimization, so we compare the
    plans before and after each reordering. `frame` is the query's `DataFrame`.
    """
    logical = frame.logical_plan().display_indent()
    # The bug needs three tables. A subquery may become a join too.
    joins = len(re.findall(r"Join:|Subquery:", logical))
    if joins < 2 or logical.startswith(("Explain", "Analyze")):
        return False
    configure(session, {"explain.logical_plan_only": True})
    steps = zip(*session.sql(f"EXPLAIN VERBOSE {query}").to_pydict().values(), strict=True)
    configure(session, {"explain.logical_plan_only": False})
    # Equalities of two columns are never lost, and aren't counted because duplicates get merged.
    counts = [
        (step, text.count(" = ") - len(re.findall(_EQUAL_COLUMNS, text)))
        for step, text in steps
        if text != "SAME TEXT AS ABOVE"
    ]
    return any(
        step.endswith("eliminate_cross_join") and after < before
        for (_, before), (step, after) in itertools.pairwise(counts)
    )


def _breaks_merge_join(plan: Callable[[str], Any], query: str) -> bool:
    """Return whether DataFusion would apply the filter of a sort-merge join to the wrong columns.

    A join's filter is the part of its condition that is no equality. It refers to the columns of
    the inputs by position, and DataFusion doesn't update it when it moves a projection below the
    join. That move changes the join's own columns, so we compare those before and after it. A hash
    join doesn't have this bug, and neither has DataFusion 56.
    """
    if not is_datafusion_55() or not re.search(
        _FILTERED_MERGE_JOIN, plan(query).execution_plan().display_indent()
    ):
        return False
    # This maps the name of each planning step to its plan. There, ";N" marks a nullable column.
    steps = dict(zip(*plan(f"EXPLAIN VERBOSE {query}").to_pydict().values(), strict=True))
    before, after = (
        sorted(re.findall(rf"{_FILTERED_MERGE_JOIN}.*, schema=(.*)", steps[step].replace(";N", "")))
        for step in ("initial_physical_plan_with_schema", "physical_plan_with_schema")
    )
    return before != after


def schema_of(session: Any, frame: Any) -> Any:
    """Return the Arrow schema of the rows that `frame` produces.

    `frame.schema()` is not reliable. It gives a CASE or a UNION the type of its first branch.
    """
    return session.create_dataframe_from_logical_plan(frame.optimized_logical_plan()).schema()


def register_views(
    session: Any,
    tables: Tables,
    huge: Collection[str] | None = None,
    check: Callable[..., None] | None = None,
    frugal: bool = False,
) -> None:
    """Register the views among `tables`. All other tables must already be registered.

    One table name can refer to different data in the query and in each view. Each view is therefore
    planned while only its own tables are registered.
    """
    # A view is a pair: its query, and its scope, which maps the table names in that query to keys
    # of `tables`.
    views = {name: table.view for name, table in tables.items() if table.view}
    if not views:
        return
    frames = {name: session.table(text.quoted(name)) for name in tables if name not in views}
    registered_names = list(frames)

    def show(scope: ViewScope) -> None:
        """Replace the registered tables with `scope`, which maps names to keys of `frames`."""
        for name in registered_names:
            session.deregister_table(text.quoted(name))
        for name, key in scope.items():
            session.register_view(text.quoted(name), frames[key])
        registered_names[:] = scope

    for name, (query, scope) in views.items():
        show(scope)
        try:
            with explaining(query):
                frames[name] = frame_of(
                    session,
                    query,
                    # `frame_of` needs only the names, so empty tables will do.
                    dict.fromkeys(scope, Table(())),
                    huge,
                    check and functools.partial(check, view=name, scope=scope),
                    frugal,
                    is_view=True,
                )
        except SqlError as error:
            # A view that only other views use has the key "view NAME".
            raise SqlError(f"in the view {name.removeprefix('view ')}: {error}") from None
    # Finally, register the tables and views that the user's own query may see.
    show({name: name for name, table in tables.items() if not table.hidden})
