"""Reads files in Arrow's IPC format."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from grid.data.sql.arrow import pa
from grid.data.sql.readers import Chunk
from grid.data.sql.table import plain_schema


def blocks(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    # Arrow has a format for files and one for streams. Hugging Face's data sets use the second.
    if data.peek(6).startswith(b"ARROW1"):
        reader = pa.ipc.open_file(data)
        batches = map(reader.get_batch, range(reader.num_record_batches))
    else:
        batches = reader = pa.ipc.open_stream(data)
    file_schema = plain_schema(reader.schema)
    yield file_schema.empty_table()
    for batch in batches:
        yield pa.table(batch).cast(file_schema)
