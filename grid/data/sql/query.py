"""`grid.sql`, which takes a query from its text to its result. This code runs in the user's script.

It turns the tables into Parquet files, submits one task that plans the query, and then runs the
plan's stages.

A script may be restarted after a failure. It can then reuse an earlier result only if it makes an
identical call. The tasks submitted here must therefore depend only on the query, its files and the
results of earlier tasks.

There are two fallbacks. If a task runs out of memory, the query is planned again in "frugal" mode,
with smaller partitions, and with joins and DISTINCT aggregates that can spill to disk. If a stage
fails for a reason other than its data, one task runs the whole query.

Planning may also find Parquet files that DataFusion can't scan with their table's types. Each
attempt is therefore wrapped in `refit.retried`, which rewrites such files, puts them into the dict
of tables, and tries once more.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.metadata
import itertools
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import grid
from grid.api.extension import Cause, cause_of, command, current, is_embedded, tell
from grid.data.sql import (
    DATAFUSION,
    PARTITIONS_VARIABLE,
    REQUIREMENTS,
    progress,
    runtime_filters,
    tasks,
)
from grid.data.sql.engine import local, refit
from grid.data.sql.errors import SEVERAL_ROWS, SqlError, without_traceback
from grid.data.sql.files import drift
from grid.data.sql.plan import FileGroups, Node, Split, Unsplittable
from grid.data.sql.planner import Plan, plan_query, schema_of
from grid.data.sql.reading.advice import advising
from grid.data.sql.result import Result
from grid.data.sql.shuffle import Output, Piece
from grid.data.sql.sources.gather import gather
from grid.data.sql.stages import Stage
from grid.data.sql.table import Table, Tables, ViewScope, files_of, queries_of
from grid.data.sql.text import first_word, is_parsed, quoted, tokens

THREADS_BYTES_MAX = 1 << 30
"""If the script uses only this machine, a query with at most this much Parquet input runs in one
task's threads.

Larger queries run in stages even on one machine, so that a join holds only one partition in memory
at a time.
"""
RANDOM_WORDS = frozenset({"random", "rand", "uuid", "sample", "tablesample"})
"""A query with one of these may give other rows each time."""


def sql(text: str, /, **tables: Any) -> Result:
    """Run a SQL query on the grid, wait for it to finish, and return its `Result`.

        totals = grid.sql("SELECT shop, sum(amount) FROM sales GROUP BY shop", sales="sales.csv")
        print(totals)

    The rows of the result stay on the grid until you read them.

    `text` is the query, in DataFusion's dialect. It can refer to a table by a path in quotes
    (`FROM 'sales/*.parquet'`), by the name of a keyword argument, or by the name of a view that was
    defined with `grid view`.

    Each keyword argument in `tables` defines one table. Its value can be:

    - the path of a file or folder, a glob pattern, a `grid.File`, or a list of these. The files can
      be Parquet, CSV, TSV, JSON, Excel or Arrow, on this machine, in the grid's shared file system
      (`grid://`), or at `s3://` or `https://` URLs;
    - the path or URL of a Delta or Iceberg table;
    - a database table, written as `FILE.db/TABLE` for SQLite or
      `postgresql://USER@HOST/DATABASE/TABLE` for PostgreSQL;
    - a pandas or polars data frame, an Arrow table, a dict of columns, or a list of dicts;
    - the `Result` of an earlier query.

    Raises SqlError if the query is invalid, a table can't be read, or the tasks run out of memory.
    Raises TypeError if a table is none of the above, and GridError if the required version of
    DataFusion is not installed.
    """
    return run(text, tables)


def run(
    text: str,
    tables: Mapping[str, Any],
    check: Callable[[bytes], None] | None = None,
    types: Mapping[str, str] | None = None,
) -> Result:
    """Do the work of `sql`. `check` gets the result's serialised schema before the query runs.

    `types` is passed on to `gather`.
    """
    query_tables = _tables(text, tables, types=types)
    with advising(text, query_tables):
        if check:
            with without_traceback():
                check(refit.retried(lambda: _schema(text, query_tables), query_tables))
        result = _run_within_memory(*_with_shared_queries(text, query_tables))
    # `is_parsed` is false if our own parser, sqlglot, can't read the query.
    if not is_parsed(text) and first_word(text) != "show":
        tell(
            "warning: the query has unusual syntax, so DataFusion ran it as it is, with "
            "case-sensitive names"
        )
    if any(table.is_guessed for table in query_tables.values()):
        queries = queries_of(text, query_tables)
        result._retyped = functools.partial(_retyped, queries, tables, result)
    return result


def _retyped(
    queries: list[str], tables: Mapping[str, Any], result: Result, types: Mapping[str, str]
) -> Result:
    """Return the `result` of a query once more, with its files' columns read as `types`.

    A guessed type may have changed a value, as from 1,234 to 1234. `queries` has the query and its
    views. Raises SqlError if a second run gives other rows.
    """
    from grid.data.sql.reading import options, text_uses

    types = {name: kind for name, kind in types.items() if text_uses.origins(queries, name)}
    if not types:
        return result
    is_random = any(RANDOM_WORDS.intersection(tokens(each)) for each in queries)
    if is_random or len(again := run(queries[0], tables, types=types)) != len(result):
        raise SqlError(
            f"can't append: the new rows have another type in the column {next(iter(types))}. "
            f"Nothing was changed. Write read_csv('FILE', types = {options.literal(types)})"
        )
    return again


def _with_shared_queries(text: str, original_tables: Tables) -> tuple[str, Tables]:
    """Compute the WITH queries that must run only once, also those of views.

    Return the query with reads of their results in their place, and the tables with those results.
    """
    if not any("with" in tokens(each) for each in queries_of(text, original_tables)):
        return text, original_tables
    tables = dict(original_tables)
    try:
        for name, table in original_tables.items():
            if table.view:
                query, scope = table.view
                query, new_names = _share(query, tables, scope)
                tables[name] = replace(table, view=(query, scope | new_names))
        return _share(text, tables, None)[0], tables
    except _NotShared as error:
        # The WITH query may have failed because of a mistake. Planning the original text then
        # raises an error that points into what the user wrote. The plan itself is not needed.
        refit.retried(lambda: _plan(text, original_tables), original_tables)
        tell(f"warning: {error}")
        return text, original_tables


class _NotShared(Exception):
    """A WITH query can't run by itself, for example because it uses an outer query's column."""


def _share(query: str, tables: Tables, scope: ViewScope | None) -> tuple[str, ViewScope]:
    """Run the shared WITH queries of `query`, and add their results to `tables`.

    If `query` defines a view, `scope` maps the table names in it to keys of `tables`. It is None
    for the main query. Return the rewritten query, and the entries that its scope needs for the new
    tables.
    """
    from grid.data.sql.language import shared_queries

    new_names: ViewScope = {}
    # Each round replaces the body of one WITH query with a read of the new table `key`, so `first`
    # finds the next one. `tables` grows in each round, which makes the keys unique.
    while shared := shared_queries.first(query, quoted(key := f"with {len(tables)}")):
        # `alone` is the WITH query as a complete query, and `rest` is `query` after the
        # replacement.
        cte_query = shared.alone
        cte_tables = dict(tables)
        if scope is not None:
            # Run it as a view, so that its names mean the tables of the view that it is cut from.
            cte_query, cte_tables[key] = (
                f"FROM {quoted(key)}",
                Table((), view=(cte_query, scope | new_names)),
            )
        try:
            files = _run_within_memory(cte_query, cte_tables).files()
        except SqlError as error:
            # The optimizer might drop the missing column from the whole query, which would then run
            # with uses that disagree.
            if str(error).endswith(drift.ADVICE):
                raise
            raise _NotShared(
                f"the WITH query {shared.name} is computed again for each use, and the uses may "
                f"get different rows. It can't run by itself: {str(error).splitlines()[0]}\n"
                "If the uses must agree, save its rows with a separate query, and read those"
            ) from None
        # A `hidden` table is visible only to views.
        parts = [file.part() for file in files]
        tables[key] = Table(parts, hidden=scope is not None, is_rewritable=True)
        query = shared.rest
        new_names[key] = key
    return query, new_names


def _run_within_memory(text: str, tables: Tables) -> Result:
    """Run the query, and once more in frugal mode if it may have run out of memory."""
    try:
        with _unless_out_of_memory():
            return refit.retried(functools.partial(_run, text, tables, frugal=False), tables)
        # This is reached only if the block above has suppressed an error.
        return refit.retried(functools.partial(_run, text, tables, frugal=True), tables)
    except MemoryError as error:
        raise SqlError(
            "a task of the query ran out of memory, even with smaller partitions. "
            "Allow more with --memory"
        ) from error
    except grid.WorkerDied as error:
        raise SqlError(
            f"the query engine crashed or was killed: {error}. What it printed before may tell "
            "why. Otherwise, try to split the query into simpler ones"
        ) from error


@contextlib.contextmanager
def _unless_out_of_memory() -> Iterator[None]:
    """Suppress an error that may mean that a task has run out of memory.

    DataFusion is written in Rust, which aborts the process when an allocation fails, and the
    operating system kills a process when the machine's memory is exhausted. Any other death is a
    crash, which would only happen again.
    """
    try:
        yield
    except MemoryError:
        pass
    except grid.WorkerDied as error:
        if cause_of(error) is not Cause.ABORTED:
            raise


def explain(text: str, /, **tables: Any) -> str:
    """Return a description of the stages in which `sql` would run the query.

    The arguments and exceptions are those of `sql`.
    """
    query_tables = _tables(text, tables, read=False)
    # `asked` is the statement that fetches a table's rows from a database, or "".
    database_lines = [
        f"{name} is read from its database with: {table.asked}\n"
        for name, table in query_tables.items()
        if table.asked
    ]
    note = ""
    if _suits_threads(query_tables):
        note = "\nWithout a grid or a memory limit, the threads of one task run all of this."
    plan = refit.retried(lambda: _plan(text, query_tables, explain=True), query_tables)
    return "".join(database_lines) + plan.text + note


def _tables(
    text: str, given: Mapping[str, Any], read: bool = True, types: Mapping[str, str] | None = None
) -> Tables:
    """Check the query and return its tables. Unless `read` is true, fetch no database rows."""
    _check_installed()
    _check_supported(text, given)
    return gather(text, given, read, types)


@functools.cache
def _check_installed() -> None:
    try:
        version = importlib.metadata.version("datafusion")
    except importlib.metadata.PackageNotFoundError:
        version = ""
    if not version.startswith(tuple(f"{major}." for major in DATAFUSION)):
        run_advice = (
            f"{command('grid', 'run', sys.argv[0])} (which installs it), or "
            if sys.argv[0].endswith(".py")
            else ""
        )
        install = "pip install"
        if os.environ.get("GRID_SHELL_CALLS"):
            run_advice, install = "", "on your own machine, grid shell JOB --with"
        installed_text = f"this Python has {version or 'no DataFusion installed'}"
        raise grid.GridError(
            f"grid.sql needs DataFusion {' or '.join(map(str, DATAFUSION))}; {installed_text}. "
            f"Try: {run_advice}{install} '{REQUIREMENTS[0]}'"
        )


def _check_supported(text: str, given: Mapping[str, Any]) -> None:
    """Raise SqlError for a statement that is no query."""
    if is_parsed(text):
        return
    words = tokens(text)
    if words[:2] == ["show", "tables"] and not given:
        raise SqlError(
            "SHOW TABLES lists the tables that are given with --table, and there are none. "
            "Any file is a table. Try: grid ls, or grid view"
        )
    if words[:1] == ["summarize"]:
        raise SqlError(
            "SUMMARIZE is not supported. Use DESCRIBE for the types of the columns, "
            "and min, max, avg and count for their values"
        )
    if words[:1] in (["copy"], ["create"], ["insert"]):
        raise SqlError(
            f"{words[0].upper()} is not supported. To save a result, run the SELECT alone with "
            "-o FILE (in a script: result.write(FILE)). To give a query a name, use grid view"
        )


def _partitions() -> int:
    """Return the number of partitions that the user has fixed, or 0 to let the planner choose."""
    value = os.environ.get(PARTITIONS_VARIABLE) or "0"
    if not value.isdecimal():
        raise SqlError(
            f"{PARTITIONS_VARIABLE} is {value!r}, which is not a number. "
            "Set it to a whole number, or unset it to let the planner choose"
        )
    return int(value)


def _plan(text: str, tables: Tables, frugal: bool = False, explain: bool = False) -> Plan:
    # Plan in one task. `tags_of` confines it to machines that can read the files, `pure=False`
    # rules out speculative copies of it, and `Named` gives it a name for users.
    (plan,) = grid.options(pure=False, tags=local.tags_of(files_of(tables))).map(
        progress.Named("plan", plan_query), [text], [tables], [_partitions()], [frugal], [explain]
    )
    return plan


def _schema(text: str, tables: Tables) -> bytes:
    on_readers = grid.options(pure=False, tags=local.tags_of(files_of(tables)))
    (schema,) = on_readers.map(progress.Named("plan", schema_of), [text], [tables])
    return bytes(schema)


def _run(text: str, tables: Tables, frugal: bool) -> Result:
    """Run the query in the first of these ways that applies and succeeds.

    1. In one task with all cores, if `_suits_threads` says so. Lack of memory leads on to 2.
    2. In stages, if the planner can divide the query.
    3. In one task with one core.
    """
    with without_traceback():
        if not frugal and _suits_threads(tables):
            with _unless_out_of_memory():
                return _run_whole(text, tables, frugal, grid.slots())
        plan = _plan(text, tables, frugal)
        if plan.stages:
            files = files_of(tables)
            try:
                return Result(plan.schema, _run_stages(text, plan.stages, files, frugal))
            except Unsplittable as error:
                reason = str(error).splitlines()[0]
                tell(
                    f"a stage failed, so one task runs the query: {reason}. "
                    "This needs no action, but the query may take longer"
                )
        return _run_whole(text, tables, frugal)


def _suits_threads(tables: Tables) -> bool:
    """Return whether to run the query in the threads of one task, instead of in stages.

    Threads exchange rows without files, so they are faster if the tables are small and the script
    uses only this machine. Stages download less of a table outside the grid, because they skip the
    files that the query's filters exclude.
    """
    if any(map(local.is_external, files_of(tables))):
        return False
    size = sum(file.size for file in files_of(tables))
    # If the script is not connected to a grid, `current` starts a private one on this machine.
    # `is_embedded` detects that private grid only after it has started.
    current()
    return not _partitions() and size <= THREADS_BYTES_MAX and is_embedded() and grid.slots() > 1


def _run_whole(text: str, tables: Tables, frugal: bool, cores: int = 1) -> Result:
    """Run the entire query in one task that uses `cores` cores."""
    results = grid.options(cpus=cores, tags=local.tags_of(files_of(tables))).map(
        progress.Named("query", tasks.whole_query), [text], [tables], [frugal], [cores]
    )
    (result,) = progress.counted(results, "the whole query", 1)
    return result


def _run_stages(
    text: str, stages: list[Stage], files: Sequence[grid.File], frugal: bool
) -> list[Piece]:
    """Run the stages, and return the pieces (blocks of rows) that the last stage wrote.

    A stage starts once the stages that it reads have finished. Its output is discarded when no
    remaining stage needs it.
    """
    # Each stage, by its number, moves from `waiting` (with the stages that it needs) to `running`
    # (with the pending results of its tasks) to `outputs`.
    outputs: dict[int, Output] = {}
    running: dict[int, Iterator[Output]] = {}
    # The title and the number of tasks for each stage's progress bar.
    titles: dict[int, tuple[str, int]] = {}
    waiting = {number: stage.needs for number, stage in enumerate(stages)}

    def groups(scan: Node) -> FileGroups:
        """Return the files for each partition of `scan`, from a table or from a finished stage."""
        # A scan of a table has no `stage`, and the planner has named its files by their indexes in
        # `files`. Any other scan reads a range of the partitions that its `stage` has written.
        if scan.stage is None:
            return tuple(
                tuple(split._replace(source=files[split.source]) for split in group)
                for group in scan.groups
            )
        partitions = outputs[scan.stage][scan.first : scan.first + scan.partitions]
        return tuple(
            tuple(Split(piece.data, piece.size) for piece in pieces) for pieces in partitions
        )

    try:
        while waiting or running:
            # 1. Submit the stages whose inputs are complete. Their sizes are known by now, so
            # `pruned` can drop the runtime filters that have too many keys to pay off.
            ready = [number for number, needs in waiting.items() if outputs.keys() >= set(needs)]
            for number in ready:
                del waiting[number]
                stage = replace(
                    stages[number],
                    root=runtime_filters.pruned(stages[number].root.with_files(groups)),
                )
                # Each task gets one plan. With `coalesce`, small partitions share a task.
                plans = stage.tasks(coalesce=not _partitions())
                running[number] = grid.options(
                    tags=local.tags_of(split.source for split in stage.root.splits)
                ).map(tasks.StageTask(stage.name, text, frugal), plans)
                titles[number] = f"stage {number + 1} of {len(stages)}: {stage.name}", len(plans)
            # 2. Wait for the stage that was submitted first. The others keep running.
            number = next(iter(running))
            outputs[number] = _output(
                stages[number], list(progress.counted(running.pop(number), *titles[number]))
            )
            # 3. Discard the outputs that no stage needs any more, except the query's result.
            needed_stages = {need for later in (*waiting, *running) for need in stages[later].needs}
            for done in [
                done for done in outputs if done not in needed_stages and done != len(stages) - 1
            ]:
                stored = (piece.data for piece in itertools.chain(*outputs.pop(done)))
                grid.discard(*(data for data in stored if isinstance(data, grid.File)))
    finally:
        for results in running.values():
            results.close()  # type: ignore[attr-defined]
    return list(itertools.chain(*outputs[len(stages) - 1]))


def _output(stage: Stage, results: list[Output]) -> Output:
    """Regroup the results of a stage's tasks into one list of pieces for each partition.

    A subquery that is used as a value must return at most one row. Raises SqlError if the stage
    runs such a subquery and has produced more rows.
    """
    # In a shuffle, every task writes a share of every partition. Otherwise each task writes whole
    # partitions, which follow those of the previous task.
    if stage.shuffles:
        return [list(itertools.chain(*shares)) for shares in zip(*results, strict=True)]
    partitions = list(itertools.chain(*results))
    if stage.is_scalar and sum(piece.rows for piece in itertools.chain(*partitions)) > 1:
        raise SqlError(f"{SEVERAL_ROWS}. Use an aggregate such as max() in it, or compare with IN")
    return partitions
