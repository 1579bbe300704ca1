"""The task that plans a query.

A plan depends on the clock (`now()`), the grid's size and this machine's memory. As a task's result
it is in the job's log: a new leader gets the same bytes, makes the same calls, and finds them done.

Each stage is read back from its bytes and compared with what was planned. Whatever goes wrong
between a valid query and its stages makes it run in one task.
"""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grid
from grid.data.sql import plan, runtime_filters
from grid.data.sql.engine import local, resources, session
from grid.data.sql.plan import Kind, Node, Unsplittable
from grid.data.sql.protobuf import field, get
from grid.data.sql.stages import Cutter, Stage
from grid.data.sql.table import Table, plain

PARTITION_BYTES = 1 << 30
"""Of all columns of a query's tables, in memory: a task that is lost took seconds at most."""
SPLIT_BYTES_MIN = 1 << 20
"""A smaller file is read by one task."""
PARTITIONS_MAX = 512
"""A shuffle has the square of this many pieces, and the script holds their names."""
FRUGAL_FACTOR = 4
"""So many times more partitions has a query that ran out of memory."""
BROADCAST_BYTES_MAX = 32 << 20
"""The smaller side of a join goes to every task if it is estimated at less."""
ROW_BYTES = 32
"""Assumed where only rows are estimated."""
_DERIVED = re.compile(
    r"file_groups=\{.*?\]\}"
    r"|, (ordering_mode=\w+(\(.*?\))?|input_partitions=\d+|sort_prefix=\[.*\])"
    r"|nullable |non-null "
)
"""What an operator's text says of its input, rather than of itself."""


@dataclass(frozen=True)
class Plan:
    """How a query runs. Without stages, it runs in one task."""

    schema: bytes
    """Of the result, in Arrow's IPC format."""
    stages: list[Stage]
    text: str
    """For people, if it was asked for."""


def plan_query(
    query: str, tables: Mapping[str, Table], partitions: int, frugal: bool, explain: bool
) -> Plan:
    """Plan a query from its files' footers. partitions: 0 to choose. Raises SqlError."""
    with local.scratch() as folder, session.explaining(query):
        context = session.open_session(folder, frugal=frugal)
        paths = [local.parquet(file, folder) for table in tables.values() for file in table.files]
        size, huge = session.register(context, tables, paths, folder, query)
        session.configure(context, _sizes(size, partitions, frugal) | session.SPLIT)
        frame = session.frame_of(context, query, tables, huge)
        session.configure(context, {"optimizer.enable_physical_uncorrelated_scalar_subquery": True})
        whole = functools.cache(
            lambda: session.frame_of(context, query, tables, huge).execution_plan()
        )
        schema = result_schema(frame.schema(), tables)
        try:
            if not paths:
                raise Unsplittable("it reads no files")
            scalars = (
                list(_scalars(whole()))
                if _may_need_row_check(frame.logical_plan().display_indent())
                else []
            )
            stages = _stages(context, frame.execution_plan(), scalars)
            texts = [_describe(context, number, stage) for number, stage in enumerate(stages)]
        except Exception as error:
            reason = (
                error
                if isinstance(error, Unsplittable)
                else f"its plan can't be sent ({str(error)[:100].splitlines()[0]})"
            )
            stages, texts = [], [f"One task runs this query: {reason}.", whole().display_indent()]
        return Plan(schema, stages, _tidied("\n".join(texts), list(tables)) if explain else "")


def _sizes(size: int, partitions: int, frugal: bool) -> dict[str, object]:
    pool, slots = resources.pool_bytes(), partitions or grid.slots()
    rounds = 1 if partitions else max(1, math.ceil(size / min(pool, PARTITION_BYTES) / slots))
    broadcast = 0 if frugal else min(BROADCAST_BYTES_MAX, pool // 16)
    # DataFusion splits no file that has fewer rows than a batch
    is_forced = partitions and size < SPLIT_BYTES_MIN
    return {
        **({"execution.batch_size": 16} if is_forced else {}),
        "execution.target_partitions": min(
            PARTITIONS_MAX, slots * rounds * (FRUGAL_FACTOR if frugal else 1)
        ),
        "optimizer.repartition_file_min_size": 1 if partitions else SPLIT_BYTES_MIN,
        "optimizer.hash_join_single_partition_threshold": broadcast,
        "optimizer.hash_join_single_partition_threshold_rows": broadcast // ROW_BYTES,
    }


def result_schema(schema: Any, tables: Mapping[str, Table]) -> bytes:
    """Name columns `sum(price)`, not `sum(sales/*.csv.price)`, and a second `id` `id_1`."""
    import pyarrow as pa

    columns: dict[str, Any] = {}
    for column in schema:
        name = column.name
        for table in tables if re.search(r"[( \[]", name) else ():
            name = re.sub(rf"(?<![\w./]){re.escape(table)}\.(?=\w)", "", name)
        others = (
            f"{name}_{count}"
            for count in range(1, 2 * len(schema))
            if f"{name}_{count}" not in schema.names
        )
        if name in columns:
            name = next(other for other in others if other not in columns)
        columns[name] = plain(column.type)
    return bytes(pa.schema(columns).serialize())


def _may_need_row_check(logical: str) -> bool:
    """Whether a subquery may be a value and have several rows. Finding out takes a second plan."""
    is_value = re.search(r"(?<!\bIN \()(?<!\bEXISTS \()<subquery>", logical)
    totals = re.findall(r"Subquery:\n *Projection: .*\n *Aggregate: groupBy=\[\[\]\]", logical)
    return bool(is_value) and len(totals) < logical.count("Subquery:\n")


def _scalars(physical: Any) -> Iterator[Any]:
    """Yield the scalar subqueries that may have several rows: as joins, they would multiply rows
    instead of failing.
    """
    for index, below in enumerate(physical.children()):
        if index and physical.display().startswith("ScalarSubqueryExec"):
            is_one_row = re.match(
                r"(\s*ProjectionExec.*\n)*\s*(AggregateExec: \S+ gby=\[\]|Placeholder)",
                below.display_indent(),
            )
            yield from () if is_one_row else (below,)
        yield from _scalars(below)


def _stages(context: Any, physical: Any, scalars: list[Any]) -> list[Stage]:
    cutter = Cutter(functools.partial(_reader, context))
    for each in (*scalars, physical):
        cutter.add(
            plan.decode(each.to_bytes(), each, lambda path: int(Path(path).stem)),
            is_scalar=each is not physical,
        )
    return runtime_filters.added(cutter.stages)


def _load(context: Any, node: Node) -> Any:
    from datafusion import ExecutionPlan

    return ExecutionPlan.from_bytes(context, plan.encode(node, lambda split: str(split.source)))


def _reader(context: Any, root: Node, stage: int) -> Node:
    """Return what reads a stage's output. In its files columns are numbered, for names may come
    twice.
    """
    import pyarrow as pa

    schema = _schema(context, root)
    numbered = pa.record_batch(
        [pa.nulls(0, kind) for kind in schema.types], list(map(str, range(len(schema))))
    )
    values = get(context.create_dataframe([[numbered]]).execution_plan().to_bytes(), Kind.VALUES)
    return plan.stage_reader(stage, root.partitions, get(values, plan.VALUES_SCHEMA), schema.names)


def _schema(context: Any, root: Node) -> Any:
    """Return a plan's columns. Only batches tell them, so this runs `(nothing CROSS JOIN plan)
    RIGHT JOIN one row`.
    """
    no_columns = field(1, b"")
    idle = Node(Kind.COALESCE, inputs=(root.with_files(lambda scan: ((),) * scan.partitions),))
    no_rows = Node(Kind.CROSS_JOIN, inputs=(Node(Kind.EMPTY, no_columns), idle))
    nulls = Node(
        Kind.LOOP_JOIN,
        field(plan.LOOP_JOIN_TYPE, plan.RIGHT),
        (no_rows, Node(Kind.ONE_ROW, no_columns)),
    )
    return next(context.execute(_load(context, nulls), 0)).to_pyarrow().schema


def _describe(context: Any, number: int, stage: Stage) -> str:
    """Return a stage as text. Raises Unsplittable if its bytes mean something else than was
    planned.
    """

    def lines(node: Node, loaded: Any, indent: str) -> Iterator[str]:
        text = loaded.display().strip()
        if loaded.partition_count != node.partitions or (
            node.text and _DERIVED.sub("", text) != _DERIVED.sub("", node.text)
        ):
            raise Unsplittable(f"its {text.partition(':')[0]} changes when it is sent")
        if node.inputs and node.inputs[0].stage is not None:
            yield f"{indent}Output of stage {node.inputs[0].stage + 1}"
            return
        yield (
            indent
            + "Runtime filter, if there are few keys: " * node.is_runtime_filter
            + (node.text or text)
        )
        for below, its in zip(node.inputs, loaded.children(), strict=True):
            # to make its columns nullable
            is_wrapped = node.kind == Kind.UNION and _has_more_projections(below, its)
            yield from lines(below, its.children()[0] if is_wrapped else its, indent + "  ")

    tasks = "1 task" if stage.tasks_max == 1 else f"up to {stage.tasks_max} tasks"
    head = f"Stage {number + 1}: {stage.name}, {tasks}"
    return "\n".join([head, *lines(stage.root, _load(context, stage.root), "  ")])


def _has_more_projections(node: Node, loaded: Any) -> bool:
    if not loaded.display().startswith("ProjectionExec"):
        return False
    return node.kind != Kind.PROJECTION or _has_more_projections(
        node.inputs[0], loaded.children()[0]
    )


def _tidied(text: str, tables: list[str]) -> str:
    text = re.sub(
        r"file_groups=\{.*?/table(\d+)/.*?\]\}", lambda found: tables[int(found[1])], text
    )
    return re.sub(r", file_type=parquet|, pruning_predicate=.*", "", text).rstrip()
