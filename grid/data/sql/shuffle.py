"""Writes and reads the files through which one stage of a SQL query passes rows to the next.

A task writes each of its output partitions as one or more pieces. A piece is a file in Arrow's IPC
format, with columns named "0", "1" and so on. On a grid, pieces are compressed, because hashing,
copying and sending a byte cost the peers several times as much as compressing it.

A shuffle between n tasks has n² pieces, and storing each separately would be slow. Only a large
piece is therefore stored on the grid as a file of its own. A task's small pieces are concatenated
into one stored file, the shuffle file. If that file would be tiny, the pieces are returned as bytes
in the task's result instead.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import grid
from grid.api.extension import current
from grid.data.sql.arrow import pa

INLINE_BYTES_MAX = 64 << 10
"""The total size up to which a task's small pieces are returned in its result."""
COMBINED_BYTES_MAX = 8 << 20
"""The largest piece that goes into the shuffle file. A larger piece would take too long to copy
into that file and out of it again.
"""
PIECE_BYTES = 256 << 20
"""The size at which a new piece starts, so that several tasks can share one large partition."""


class Piece(NamedTuple):
    """A run of consecutive rows of one partition, with its size in bytes and its number of rows."""

    data: grid.File | bytes
    size: int
    rows: int


Output: TypeAlias = list[list[Piece]]
"""The pieces of each partition that a task or a stage has written."""


def write(partitions: Iterable[Iterable[Any]], folder: Path) -> Output:
    """Store the record batches of each partition, and return the pieces of each partition.

    The files are first written to the scratch folder `folder`.
    """
    files_by_partition = [
        list(_files(batches, folder / f"out{index}")) for index, batches in enumerate(partitions)
    ]
    # A lone piece would gain nothing from being copied into a shuffle file.
    limit = COMBINED_BYTES_MAX if len(files_by_partition) > 1 else INLINE_BYTES_MAX
    small_sizes = {
        path: size for path, size, _ in itertools.chain(*files_by_partition) if size <= limit
    }
    offsets = dict(
        zip(small_sizes, itertools.accumulate(small_sizes.values(), initial=0), strict=False)
    )
    shuffle_file = None
    if sum(small_sizes.values()) > INLINE_BYTES_MAX:
        with (folder / "pack").open("wb") as out:
            out.writelines(path.read_bytes() for path in small_sizes)
        shuffle_file = grid.store(folder / "pack", move=True)

    def data(path: Path, size: int) -> grid.File | bytes:
        if path not in offsets:
            return grid.store(path, move=True)
        return path.read_bytes() if shuffle_file is None else shuffle_file.part(offsets[path], size)

    return [
        [Piece(data(path, size), size, rows) for path, size, rows in files]
        for files in files_by_partition
    ]


def _files(batches: Iterable[Any], stem: Path) -> Iterator[tuple[Path, int, int]]:
    """Write `batches` to files of about `PIECE_BYTES`. Yield each file's path, size and rows."""
    # `setup.logged` is false when there is no grid, so the files stay on this machine.
    options = pa.ipc.IpcWriteOptions(
        compression=pa.Codec("zstd", 1) if current().setup.logged else None, use_threads=False
    )
    nonempty_batches = (batch for batch in batches if batch.num_rows)
    # Both loops consume the same iterator, so each file starts where the previous one ended.
    for number, first_batch in enumerate(nonempty_batches):
        path = stem.with_suffix(f".{number}")
        rows = 0
        schema = pa.schema(
            (str(index), kind) for index, kind in enumerate(first_batch.schema.types)
        )
        with (
            pa.OSFile(str(path), "wb") as out,
            pa.ipc.new_file(out, schema, options=options) as writer,
        ):
            for batch in itertools.chain([first_batch], nonempty_batches):
                writer.write_batch(
                    pa.record_batch(batch.columns, schema=schema) if len(schema) else batch
                )
                rows += batch.num_rows
                if out.tell() >= PIECE_BYTES:
                    break
        yield path, path.stat().st_size, rows


def read(piece: Piece, schema: Any) -> Iterator[Any]:
    """Yield a piece's record batches with the names and types of `schema`."""
    reader = pa.ipc.open_file(
        piece.data if isinstance(piece.data, bytes) else pa.memory_map(piece.data.__fspath__())
    )
    for index in range(reader.num_record_batches):
        yield pa.record_batch(reader.get_batch(index).columns, schema=schema)
