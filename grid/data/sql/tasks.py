"""The tasks that compute: some partitions of a stage, or a whole query that can't be split."""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping
from pathlib import Path

from grid.api.errors import GridError
from grid.data.sql import errors, local, plan, session, shuffle
from grid.data.sql.plan import Kind, Node, Split, Unsplittable
from grid.data.sql.shuffle import Piece
from grid.data.sql.table import Table, plain


class StageTask:
    """The function of a stage's tasks, under the name that progress shows."""

    def __init__(self, name: str, query: str, frugal: bool) -> None:
        self.__name__ = self.__qualname__ = name
        self._query = query
        self._frugal = frugal

    def __call__(self, root: Node) -> list[list[Piece]]:
        """Return the pieces of each partition. Raises SqlError, MemoryError, Unsplittable."""
        with local.scratch() as folder:
            context = session.open_session(folder, frugal=self._frugal)
            from datafusion import ExecutionPlan

            data = _with_paths(root, folder)
            try:
                physical = ExecutionPlan.from_bytes(context, data)
                if physical.partition_count != root.partitions:
                    raise Unsplittable("a stage has other partitions than were planned")
                streams = [context.execute(physical, partition) for partition in range(root.partitions)]
                return shuffle.write(((batch.to_pyarrow() for batch in stream) for stream in streams), folder)
            except (GridError, OSError):
                raise
            except Exception as error:  # DataFusion raises the bare class
                if errors.is_out_of_memory(error):
                    raise MemoryError(str(error)) from None
                raise errors.explained(error, self._query) if errors.is_in_data(error) else Unsplittable(str(error)) from None


def _with_paths(root: Node, folder: Path) -> bytes:
    """Return the plan's bytes, with its files on this machine."""
    numbers = itertools.count()

    def placed(scan: Node, split: Split) -> Split:
        path = folder / f"in{next(numbers)}"
        if isinstance(split.source, bytes):
            path.write_bytes(split.source)
        elif scan.kind == Kind.PARQUET_SCAN:
            path.symlink_to(local.parquet(split.source, folder, split.span, scan.text))
        else:
            path.symlink_to(os.path.abspath(split.source))
        return split._replace(source=str(path).lstrip("/"))

    here = root.with_files(lambda scan: tuple(tuple(placed(scan, split) for split in group) for group in scan.groups))
    return plan.encode(here, lambda split: str(split.source))


def whole_query(query: str, tables: Mapping[str, Table], frugal: bool) -> list[Piece]:
    """Plan and run a query in this process. Raises SqlError, MemoryError."""
    with local.scratch() as folder, session.explaining(query):
        partitions = 2 if frugal else 1  # with one, DataFusion plans no sort-merge joins
        context = session.open_session(folder, {"execution.target_partitions": partitions}, frugal)
        import pyarrow as pa

        session.register(context, tables, [os.path.abspath(file) for table in tables.values() for file in table.files], folder)
        frame = session.frame_of(context, query, tables)
        schema = pa.schema((each.name, plain(each.type)) for each in frame.schema())
        batches = (pa.record_batch(batch.to_pyarrow().columns, schema=schema) for batch in frame.execute_stream())
        return shuffle.write([batches], folder)[0]
