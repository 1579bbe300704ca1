"""The tasks that compute a SQL query's rows with DataFusion. They run in worker processes.

`StageTask` computes some partitions of one stage of the query's plan. `whole_query` runs an entire
query that is small or can't be divided into stages.
"""

from __future__ import annotations

import itertools
import os
import re
from pathlib import Path
from typing import Any

from grid import GridError
from grid.data.sql import plan, shuffle
from grid.data.sql.arrow import pa
from grid.data.sql.engine import catalog, local, messages, resources, session
from grid.data.sql.plan import Kind, Node, Split, Unsplittable
from grid.data.sql.planner import result_schema
from grid.data.sql.result import Result
from grid.data.sql.shuffle import Output
from grid.data.sql.table import Tables, files_of, plain_schema


class StageTask:
    """The function that the tasks of one stage call.

    `name` is the stage's label in the job's progress display. `query` is only used in error
    messages, and `frugal` selects DataFusion's low-memory settings.
    """

    def __init__(self, name: str, query: str, frugal: bool) -> None:
        self.__name__ = self.__qualname__ = name
        self._query = query
        self._frugal = frugal

    def __call__(self, root: Node) -> Output:
        """Run the plan `root`, store its output, and return the stored pieces of each partition.

        Raises `SqlError` if the data caused an error, and `MemoryError` if memory ran out. Any
        other DataFusion error is raised as `Unsplittable`. The script then retries the query in one
        task.
        """
        with local.scratch() as folder:
            sorts = sum(node.partitions for node in root.walk() if node.kind == Kind.SORT)
            has_hash_join = any(node.kind == Kind.HASH_JOIN for node in root.walk())
            context = session.open_session(
                folder, frugal=self._frugal, sorts=sorts, has_hash_join=has_hash_join
            )
            from datafusion import ExecutionPlan

            data = _with_paths(root, folder)
            try:
                physical = ExecutionPlan.from_bytes(context, data)
                if physical.partition_count != root.partitions:
                    raise Unsplittable(
                        f"a stage has {physical.partition_count} partitions, "
                        f"but {root.partitions} were planned"
                    )
                streams = [
                    context.execute(physical, partition) for partition in range(root.partitions)
                ]
                return shuffle.write(
                    ((batch.to_pyarrow() for batch in stream) for stream in streams), folder
                )
            except (GridError, OSError):
                raise
            # DataFusion raises plain `Exception`s.
            except Exception as error:
                if messages.is_out_of_memory(error):
                    raise MemoryError(str(error)) from None
                if messages.is_in_data(error):
                    raise messages.explained(error, self._query) from None
                raise Unsplittable(str(error)) from None


def _with_paths(root: Node, folder: Path) -> bytes:
    """Make the input files of the plan `root` available in `folder`. Return the serialized plan,
    which refers to each file by its local path.
    """
    numbers = itertools.count()
    # The arguments of `local.parquet` for each path that will link to a Parquet file.
    parquet_fetches: dict[Path, tuple[Any, ...]] = {}

    def placed(scan: Node, split: Split) -> Split:
        """Return `split` (a file or byte range that `scan` reads) with a path in `folder`."""
        path = folder / f"in{next(numbers)}"
        if isinstance(split.source, bytes):
            path.write_bytes(split.source)
        elif scan.kind == Kind.PARQUET_SCAN:
            parquet_fetches[path] = split.source, folder, split.span, scan.text
        else:
            path.symlink_to(os.path.abspath(split.source))
        return split._replace(source=str(path).lstrip("/"))

    local_plan = root.with_files(
        lambda scan: tuple(tuple(placed(scan, split) for split in group) for group in scan.groups)
    )
    for path, copy in zip(
        parquet_fetches, local.call_each(local.parquet, [*parquet_fetches.values()]), strict=True
    ):
        path.symlink_to(copy)
    return plan.encode(local_plan, lambda split: str(split.source))


def whole_query(query: str, tables: Tables, frugal: bool, cores: int = 1) -> Result:
    """Plan and run an entire query in this process, on `cores` cores.

    `frugal` selects DataFusion's low-memory settings. Raises SqlError if the query or its data is
    invalid, and MemoryError if memory runs out.
    """
    # A task's memory limit is sized for one core's share of the work, not for a whole query on
    # several cores. The script reacts to this MemoryError by running the query in stages instead.
    if cores > 1 and resources.limit_bytes():
        raise MemoryError(
            f"the task's memory limit is sized for one core, but the query would use {cores} cores"
        )
    with local.scratch() as folder, session.explaining(query):
        # Frugal mode needs sort-merge joins, because they can spill to disk. DataFusion plans them
        # only for two or more partitions.
        partitions = 2 if frugal else cores
        context = session.open_session(
            folder, {"execution.target_partitions": partitions}, frugal, 4 * cores, cores
        )
        files = files_of(tables)
        # For a file in S3 or on the web, planning needs only a sparse copy with the footer. That
        # copy is then replaced by one with the columns that the plan reads.
        external = [file for file in dict.fromkeys(files) if local.is_external(file)]
        sparse_paths = dict(zip(external, local.footers(external, folder), strict=True))
        paths = [sparse_paths.get(file) or os.path.abspath(file) for file in files]
        # `huge` names the integer columns whose sums might overflow, and `check` warns of doubtful
        # comparisons of text.
        _, huge, check = catalog.register(context, tables, paths, folder, query, frugal)
        frame = session.frame_of(context, query, tables, huge, check, frugal)
        physical = frame.execution_plan()
        plan_text = physical.display_indent() if sparse_paths else ""
        # `local.parquet` fetches the columns whose names occur in the plan's text.
        calls = [(file, folder, (0, file.size), plan_text) for file in sparse_paths]
        for path, copy in zip(
            sparse_paths.values(), local.call_each(local.parquet, calls), strict=True
        ):
            os.replace(copy, path)
        columns = session.schema_of(context, frame)
        schema = plain_schema(columns)
        if physical.partition_count > 1 and re.search(
            "Join|Repartition", physical.display_indent()
        ):
            # These partitions may wait for each other, so DataFusion must run them concurrently.
            streams = [frame.execute_stream()]
        else:
            # Read the partitions one after another, which keeps the rows in their files' order.
            streams = [
                context.execute(physical, partition)
                for partition in range(physical.partition_count)
            ]
        batches = (
            pa.record_batch(batch.to_pyarrow().columns, schema=schema)
            for batch in itertools.chain(*streams)
        )
        return Result(result_schema(columns, tables), shuffle.write([batches], folder)[0])
