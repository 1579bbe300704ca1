"""Reads files in Arrow's IPC format."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from grid.data.sql.readers import Chunk
from grid.data.sql.table import plain


def blocks(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    import pyarrow as pa

    reader = pa.ipc.open_file(data)
    own = pa.schema((each.name, plain(each.type)) for each in reader.schema)
    yield own.empty_table()
    for index in range(reader.num_record_batches):
        yield pa.table(reader.get_batch(index)).cast(own)
