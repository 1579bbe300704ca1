"""What a task leaves of each partition: pieces in Arrow's IPC file format, with numbered columns.

A large piece is a stored file. The others are parts of one file, so that a shuffle between n tasks
doesn't make n² blobs; if that file is tiny, they travel in the task's result.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import grid

INLINE_BYTES_MAX = 64 << 10
PACKED_BYTES_MAX = 1 << 20
"""A larger piece is read where it lies, instead of being copied into a pack and out again."""
PIECE_BYTES = 256 << 20
"""A piece ends after this much, so that several tasks can go on with one partition of a result."""


class Piece(NamedTuple):
    """Consecutive rows of one partition."""

    data: grid.File | bytes
    size: int
    rows: int


def write(partitions: Iterable[Iterable[Any]], folder: Path) -> list[list[Piece]]:
    """Store each partition's record batches; return its pieces."""
    written = [
        list(_files(batches, folder / f"out{index}")) for index, batches in enumerate(partitions)
    ]
    small = {path: size for path, size, _ in itertools.chain(*written) if size <= PACKED_BYTES_MAX}
    offsets = dict(zip(small, itertools.accumulate(small.values(), initial=0), strict=False))
    pack = None
    if sum(small.values()) > INLINE_BYTES_MAX:
        with (folder / "pack").open("wb") as out:
            out.writelines(path.read_bytes() for path in small)
        pack = grid.store(folder / "pack", move=True)

    def data(path: Path, size: int) -> grid.File | bytes:
        if path not in offsets:
            return grid.store(path, move=True)
        return path.read_bytes() if pack is None else pack.part(offsets[path], size)

    return [
        [Piece(data(path, size), size, rows) for path, size, rows in files] for files in written
    ]


def _files(batches: Iterable[Any], stem: Path) -> Iterator[tuple[Path, int, int]]:
    import pyarrow as pa

    filled = (batch for batch in batches if batch.num_rows)
    for number, first in enumerate(filled):
        path, rows = stem.with_suffix(f".{number}"), 0
        schema = pa.schema((str(index), kind) for index, kind in enumerate(first.schema.types))
        with pa.OSFile(str(path), "wb") as out, pa.ipc.new_file(out, schema) as writer:
            for batch in itertools.chain([first], filled):
                writer.write_batch(
                    pa.record_batch(batch.columns, schema=schema) if len(schema) else batch
                )
                rows += batch.num_rows
                if out.tell() >= PIECE_BYTES:
                    break
        yield path, path.stat().st_size, rows


def read(piece: Piece, schema: Any) -> Iterator[Any]:
    """Yield a piece's record batches with the names and types of `schema`."""
    import pyarrow as pa

    reader = pa.ipc.open_file(
        piece.data if isinstance(piece.data, bytes) else pa.memory_map(piece.data.__fspath__())
    )
    for index in range(reader.num_record_batches):
        yield pa.record_batch(reader.get_batch(index).columns, schema=schema)
