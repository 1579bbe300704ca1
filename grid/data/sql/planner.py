"""The task that plans a SQL query and divides the plan into stages.

DataFusion plans a query for one process, as a tree of operators. We decode that tree from protobuf
into `Node`s, and cut it wherever rows move between partitions (`stages.py`). The tasks of each
stage write their rows to files, which later stages read. A GROUP BY, for example, has one stage
that scans, aggregates partially and shuffles, and a second one that finishes the groups.

A plan depends on the clock (`now()`), on the grid's size and on the machine's memory, so planning
twice could give two different plans. Planning is therefore itself a task, whose result is recorded
in the job's log. A script that is restarted after a failure gets the recorded plan, submits the
same tasks and reuses their results.

DataFusion's serialization of plans can lose details. Each stage is therefore serialized, loaded
again and compared with the original. If that check or any other step of dividing a valid query
fails, the query runs in one task instead.

A scalar subquery needs care. Its value may be computed on another machine, so we have DataFusion
plan it as a join. But SQL requires an error if the subquery returns several rows, and a join would
silently multiply rows instead. Each subquery that might do so gets an extra stage that counts its
rows. `_multirow_subqueries` finds them in a second plan, which keeps the subqueries intact.
"""

from __future__ import annotations

import contextlib
import functools
import io
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grid
from grid.data.sql import plan, runtime_filters
from grid.data.sql.arrow import pa
from grid.data.sql.engine import catalog, local, resources, session
from grid.data.sql.plan import Kind, Node, Unsplittable
from grid.data.sql.protobuf import field, get
from grid.data.sql.stages import Cutter, Stage
from grid.data.sql.table import Tables, files_of, plain

PARTITION_BYTES = 1 << 30
"""The maximum amount of table data in one partition. A partition is the share of a stage that one
task processes.

The amount is the in-memory size of the columns that the query reads. With partitions this
small, losing a task wastes only seconds of work.
"""
SPLIT_BYTES_MIN = 1 << 20
"""The size below which a file is not divided among tasks."""
PARTITIONS_MAX = 512
"""The largest number of partitions.

A shuffle between n partitions has n² pieces, and the script holds a reference to each.
"""
FRUGAL_FACTOR = 4
"""The factor by which the number of partitions grows when a query is retried for lack of memory."""
BROADCAST_BYTES_MAX = 32 << 20
"""If the estimated size of a join's smaller side is at most this, every task gets all of it."""
ROW_BYTES = 32
"""The assumed size of a row. It is used if DataFusion estimates an input's number of rows but not
its size.
"""
_INPUT_DEPENDENT = re.compile(
    r"file_groups=\{.*?\]\}"
    r"|, (ordering_mode=\w+(\(.*?\))?|input_partitions=\d+|sort_prefix=\[.*\])"
    r"|nullable |non-null "
)
"""The parts of an operator's description that depend on the operator's input.

Dividing a plan into stages changes these parts, so they are ignored when descriptions are compared.
"""


@dataclass(frozen=True)
class Plan:
    """The result of planning a query. If `stages` is empty, the query must run in one task."""

    schema: bytes
    """The schema of the query's result, in Arrow's IPC format."""
    stages: list[Stage]
    text: str
    """A readable description of the plan. It is empty unless `explain` was requested."""


def schema_of(query: str, tables: Tables) -> bytes:
    """Return the `Plan.schema` of `query`. Its warnings are left to the run that follows."""
    with contextlib.redirect_stderr(io.StringIO()):
        return plan_query(query, tables, 0, frugal=False, explain=False).schema


def plan_query(query: str, tables: Tables, partitions: int, frugal: bool, explain: bool) -> Plan:
    """Plan `query`, reading only the footers of its tables' Parquet files.

    `partitions` fixes the number of partitions, or is 0 to let the planner choose. `frugal` asks
    for a plan that needs less memory, and `explain` asks for `Plan.text`. Raises SqlError if the
    query is invalid.
    """
    with local.scratch() as folder, session.explaining(query):
        # 1. Register the tables. `size` estimates the memory for the columns that are read, `huge`
        # names the columns whose sums may overflow, and `check` prints warnings about the query.
        context = session.open_session(folder, frugal=frugal)
        paths = local.footers(files_of(tables), folder)
        size, huge, check = catalog.register(context, tables, paths, folder, query, frugal)
        session.configure(context, _partition_settings(size, partitions, frugal) | session.SPLIT)
        # 2. Translate the query, under the settings that allow stages (`SPLIT`). `frame` is a
        # DataFusion `DataFrame` with the query's plan. `frame_of` would call `check` to print
        # warnings, but we only record its arguments, because step 4 decides who prints them.
        deferred_checks: list[tuple[Any, ...]] = []
        frame = session.frame_of(
            context,
            query,
            tables,
            huge,
            lambda *arguments: deferred_checks.append(arguments),
            frugal,
        )
        # `SPLIT` has turned the scalar subqueries of `frame` into joins. Undo that setting for the
        # second plan, which is made only on demand: to find those subqueries, or to describe a
        # query that runs in one task.
        session.configure(context, {"optimizer.enable_physical_uncorrelated_scalar_subquery": True})
        single_task_plan = functools.cache(
            lambda: session.frame_of(context, query, tables, huge, frugal=frugal).execution_plan()
        )
        schema = result_schema(session.schema_of(context, frame), tables)
        # 3. Cut the plan into stages. `_describe` runs even without `explain`, because it also
        # checks that each stage survives serialization.
        try:
            if not paths:
                raise Unsplittable("it reads no files")
            subquery_plans = (
                list(_multirow_subqueries(single_task_plan()))
                if _may_need_row_check(frame.logical_plan().display_indent())
                else []
            )
            stages = _stages(context, frame.execution_plan(), subquery_plans)
            texts = [_describe(context, number, stage) for number, stage in enumerate(stages)]
        except Exception as error:
            # The reason completes a sentence, as in "One task runs this query: it reads no files."
            reason = (
                error
                if isinstance(error, Unsplittable)
                else f"its plan can't be sent to workers ({str(error)[:100].splitlines()[0]})"
            )
            stages, texts = (
                [],
                [f"One task runs this query: {reason}.", single_task_plan().display_indent()],
            )
        # 4. Print the warnings, unless one task will run the query. That task translates the query
        # again, and prints them itself.
        if deferred_checks and (stages or explain):
            check(*deferred_checks[0])
        return Plan(schema, stages, _tidied("\n".join(texts), list(tables)) if explain else "")


def _partition_settings(size: int, partitions: int, frugal: bool) -> dict[str, object]:
    """Return DataFusion's settings for partitioning and broadcasting tables of `size` bytes."""
    core_memory_bytes = resources.pool_bytes()
    slots = partitions or grid.slots()
    # Each slot processes `rounds` partitions in turn, so that one partition fits into
    # `core_memory_bytes`, the memory of one core. A multiple of the slots keeps all of them busy in
    # the last round.
    rounds = (
        1
        if partitions
        else max(1, math.ceil(size / min(core_memory_bytes, PARTITION_BYTES) / slots))
    )
    broadcast_bytes = 0 if frugal else min(BROADCAST_BYTES_MAX, core_memory_bytes // 16)
    target = slots * rounds * (FRUGAL_FACTOR if frugal else 1)
    settings: dict[str, object] = {}
    # DataFusion doesn't split a file that has fewer rows than a batch. To honour an explicit number
    # of partitions for a tiny table, make the batches tiny too.
    if partitions and size < SPLIT_BYTES_MIN:
        settings["execution.batch_size"] = 16
    return settings | {
        "execution.target_partitions": min(PARTITIONS_MAX, target),
        "optimizer.repartition_file_min_size": 1 if partitions else SPLIT_BYTES_MIN,
        "optimizer.hash_join_single_partition_threshold": broadcast_bytes,
        "optimizer.hash_join_single_partition_threshold_rows": broadcast_bytes // ROW_BYTES,
    }


def result_schema(schema: Any, tables: Tables) -> bytes:
    """Return the serialized schema of a query's result, with tidy and unique column names.

    For example, `sum(sales/*.csv.price)` becomes `sum(price)`, and a second `id` becomes `id_1`.
    """
    columns: dict[str, Any] = {}
    for column in schema:
        name = column.name
        # A bracket or a space suggests a name that DataFusion has generated from an expression.
        # Only such names lose their table prefixes.
        for table in tables if re.search(r"[( \[]", name) else ():
            name = re.sub(rf"(?<![\w./]){re.escape(table)}\.(?=\w)", "", name)
        numbered_names = (
            f"{name}_{count}"
            for count in range(1, 2 * len(schema))
            if f"{name}_{count}" not in schema.names
        )
        if name in columns:
            name = next(other for other in numbered_names if other not in columns)
        # `plain` removes dictionary and view encodings, which some formats and libraries lack.
        columns[name] = plain(column.type)
    return bytes(pa.schema(columns).serialize())


def _may_need_row_check(logical: str) -> bool:
    """Return whether this logical plan may have a scalar subquery that can return several rows.

    This is a cheap test on the plan's text. The exact test, `_multirow_subqueries`, needs a second
    physical plan.
    """
    # A subquery is scalar unless it follows IN or EXISTS. `totals` are the subqueries that
    # aggregate without keys, and so return at most one row. If all do, no check is needed.
    is_value = re.search(r"(?<!\bIN \()(?<!\bEXISTS \()<subquery>", logical)
    totals = re.findall(
        r"Subquery:\n(?: *(?:Limit|Projection): .*\n)+ *Aggregate: groupBy=\[\[\]\]", logical
    )
    return bool(is_value) and len(totals) < logical.count("Subquery:\n")


def _multirow_subqueries(physical: Any) -> Iterator[Any]:
    """Yield the plans of the scalar subqueries within `physical` that may return several rows."""
    for index, child in enumerate(physical.children()):
        # This operator's first child is the main query, and the others are its subqueries.
        if index and physical.display().startswith("ScalarSubqueryExec"):
            # Below any projections and limits, look for an aggregate without keys, or for the
            # placeholder row of a SELECT without FROM. Both have one row.
            is_one_row = re.match(
                r"(\s*(Projection|GlobalLimit)Exec.*\n)*"
                r"\s*(AggregateExec: \S+ gby=\[\]|Placeholder)",
                child.display_indent(),
            )
            yield from () if is_one_row else (child,)
        yield from _multirow_subqueries(child)


def _stages(context: Any, physical: Any, subquery_plans: list[Any]) -> list[Stage]:
    """Divide the query's plan, `physical`, into stages. The stages of the subquery plans in
    `subquery_plans` come first in the result.
    """
    # Wherever `Cutter` makes a part of the plan into a stage, it puts a `_reader` in its place.
    cutter = Cutter(functools.partial(_reader, context))
    for root in (*subquery_plans, physical):
        # `catalog.register` has named each file after its index among the query's files.
        cutter.add(
            plan.decode(root.to_bytes(), root, lambda path: int(Path(path).stem)),
            # This marks the last stage of a subquery, which must not produce several rows.
            is_scalar=root is not physical,
        )
    # Runtime filters drop rows that a later join would drop anyway, before they are shuffled.
    return runtime_filters.added(cutter.stages)


def _load(context: Any, node: Node) -> Any:
    """Convert our `Node` back into a plan of DataFusion, by way of protobuf."""
    from datafusion import ExecutionPlan

    # A `split` is a scan's part of a file. Its `source`, the file's index, stands in for the path.
    return ExecutionPlan.from_bytes(context, plan.encode(node, lambda split: str(split.source)))


def _reader(context: Any, root: Node, stage: int) -> Node:
    """Return a plan that reads the output of stage number `stage`. `root` is that stage's own plan.

    The columns in a stage's files are numbered, because a plan's column names need not be unique.
    """
    schema = _schema(context, root)
    numbered = pa.record_batch(
        [pa.nulls(0, kind) for kind in schema.types], list(map(str, range(len(schema))))
    )
    # To get the schema in DataFusion's protobuf form, serialize a plan of an empty table.
    values = get(context.create_dataframe([[numbered]]).execution_plan().to_bytes(), Kind.VALUES)
    return plan.stage_reader(stage, root.partitions, get(values, plan.VALUES_SCHEMA), schema.names)


def _schema(context: Any, root: Node) -> Any:
    """Return the Arrow schema of the output of the plan `root`.

    DataFusion reveals a physical plan's schema only through the batches that it produces. We
    therefore run `(no rows CROSS JOIN plan) RIGHT JOIN one row`, which reads no data and returns
    one row of nulls with the plan's columns.
    """
    # Field 1 of both leaf operators below is their schema, which we leave empty.
    no_columns = field(1, b"")
    # This is `root` with an empty list of files for each partition of each scan.
    without_files = Node(
        Kind.COALESCE, inputs=(root.with_files(lambda scan: ((),) * scan.partitions),)
    )
    no_rows = Node(Kind.CROSS_JOIN, inputs=(Node(Kind.EMPTY, no_columns), without_files))
    row_of_nulls = Node(
        Kind.LOOP_JOIN,
        field(plan.LOOP_JOIN_TYPE, plan.RIGHT),
        (no_rows, Node(Kind.ONE_ROW, no_columns)),
    )
    return next(context.execute(_load(context, row_of_nulls), 0)).to_pyarrow().schema


def _describe(context: Any, number: int, stage: Stage) -> str:
    """Return a readable description of `stage`, and check that it survives serialization.

    Raises Unsplittable if the stage differs from the original after it is serialized and loaded.
    """

    def lines(node: Node, loaded: Any, indent: str) -> Iterator[str]:
        """Yield the lines for `node` and its inputs, and compare each with its `loaded` copy."""
        text = loaded.display().strip()
        # `node.text` is the operator's description in the original plan. It is empty for the
        # operators that we added, so only their partitions are compared.
        if loaded.partition_count != node.partitions or (
            node.text and _INPUT_DEPENDENT.sub("", text) != _INPUT_DEPENDENT.sub("", node.text)
        ):
            raise Unsplittable(
                f"the query's {text.partition(':')[0]} operator changes when it is sent to workers"
            )
        # This is the top of a `_reader`. Show it and the scan below it as one line.
        if node.stage_read is not None:
            yield f"{indent}Output of stage {node.stage_read + 1}"
            return
        line = node.text or text
        if node.is_runtime_filter:
            line = f"Runtime filter (applied only if the join has few keys): {line}"
        yield indent + line
        for child, loaded_child in zip(node.inputs, loaded.children(), strict=True):
            # When DataFusion loads a union, it may wrap an input in a projection that makes its
            # columns nullable. Skip that projection.
            is_wrapped = node.kind == Kind.UNION and _has_more_projections(child, loaded_child)
            yield from lines(
                child, loaded_child.children()[0] if is_wrapped else loaded_child, indent + "  "
            )

    tasks = "1 task" if stage.tasks_max == 1 else f"up to {stage.tasks_max} tasks"
    head = f"Stage {number + 1}: {stage.name}, {tasks}"
    return "\n".join([head, *lines(stage.root, _load(context, stage.root), "  ")])


def _has_more_projections(node: Node, loaded: Any) -> bool:
    """Return whether `loaded` starts with more projections than the original `node`."""
    if not loaded.display().startswith("ProjectionExec"):
        return False
    return node.kind != Kind.PROJECTION or _has_more_projections(
        node.inputs[0], loaded.children()[0]
    )


def _tidied(text: str, tables: list[str]) -> str:
    """Replace the file lists in a plan's description with table names, and drop scan details."""
    # `catalog.register` has put the files of table number N into a folder `tableN`.
    text = re.sub(
        r"file_groups=\{.*?/table(\d+)/.*?\]\}", lambda found: tables[int(found[1])], text
    )
    return re.sub(r", file_type=parquet|, pruning_predicate=.*", "", text).rstrip()
