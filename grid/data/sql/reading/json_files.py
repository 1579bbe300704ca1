"""Reads JSON Lines files, and JSON files that hold one array."""

from __future__ import annotations

import codecs
import io
import json
from collections.abc import Iterator
from typing import Any

from grid.data.sql import readers
from grid.data.sql.readers import Chunk


def is_record(line: bytes) -> bool:
    """Return whether `line` is a complete JSON object."""
    try:
        return isinstance(json.loads(line), dict)
    except ValueError:
        return False


def blocks(chunk: Chunk, data: Any, schema: Any) -> Iterator[Any]:
    import pyarrow as pa
    import pyarrow.json

    head = data.readline().removeprefix(codecs.BOM_UTF8)
    # The file is one JSON array, or its objects span several lines. Read all of it at once.
    if not chunk.first_line and not is_record(head):
        head += data.read()
        if head.lstrip().startswith(b"["):
            head, data = b"", io.BytesIO("\n".join(map(json.dumps, json.loads(head))).encode())
    parsing = pyarrow.json.ParseOptions(explicit_schema=schema, newlines_in_values=True)
    while block := head + data.read(readers.BLOCK_BYTES) + data.readline():
        head = b""
        if not block.isspace():
            yield pyarrow.json.read_json(
                pa.BufferReader(block), pyarrow.json.ReadOptions(False, len(block) + 1), parsing
            )
