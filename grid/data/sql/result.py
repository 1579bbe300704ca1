"""What `grid.sql` returns: rows that lie on the grid, and the ways to get them."""

from __future__ import annotations

import importlib
import io
import os
from collections.abc import Iterator
from typing import Any

import grid
from grid.data.sql import formats, shuffle
from grid.data.sql.engine import local
from grid.data.sql.shuffle import Piece

ROWS_SHOWN = 20


class Result:
    """The rows of a query, in its order. It may be a table of another query, or a task's
    argument.
    """

    def __init__(self, schema: bytes, pieces: list[Piece]) -> None:
        self._schema = schema
        self._pieces = pieces

    @property
    def schema(self) -> Any:
        """The columns, as a `pyarrow.Schema`."""
        import pyarrow as pa

        return pa.ipc.read_schema(pa.py_buffer(self._schema))

    def batches(self) -> Any:
        """Return a `pyarrow.RecordBatchReader` that fetches rows as they are read."""
        import pyarrow as pa

        schema = self.schema
        return pa.RecordBatchReader.from_batches(
            schema, (each for piece in self._pieces for each in shuffle.read(piece, schema))
        )

    def to_arrow(self) -> Any:
        """Return all rows as a `pyarrow.Table`."""
        return self.batches().read_all()

    def to_pandas(self) -> Any:
        """Return all rows as a `pandas.DataFrame`. Raises ImportError without pandas."""
        return self.to_arrow().to_pandas()

    def to_polars(self) -> Any:
        """Return all rows as a `polars.DataFrame`. Raises ImportError without polars."""
        return importlib.import_module("polars").DataFrame(self.to_arrow())

    def files(self) -> list[grid.File]:
        """Return the rows as Parquet files on the grid, in order; at least one. Tasks write
        them.
        """
        shares = [[piece] for piece in self._pieces] or [[]]
        return list(
            grid.map(
                to_parquet, [Result(self._schema, share) for share in shares], range(len(shares))
            )
        )

    def write(self, path: str | os.PathLike[str], format: str | None = None) -> None:
        """Write all rows to one file, a batch at a time.

        format: "parquet", "csv", "tsv", "json" (an object a line) or "table"; by default what the
        file's suffix says, else CSV. Raises ValueError for another format.
        """
        chosen = format or formats.of_path(path)
        if chosen not in formats.WRITERS:
            raise ValueError(f"{chosen!r} is no format: choose one of {', '.join(formats.WRITERS)}")
        with formats.created(path) as out:
            formats.WRITERS[chosen](self.batches(), out)

    def preview(self, rows: int = ROWS_SHOWN) -> str:
        """Return the first rows as a table for people."""
        out = io.BytesIO()
        formats.write_table(self.batches(), out, rows, len(self))
        return out.getvalue().decode().rstrip("\n")

    def __len__(self) -> int:
        return sum(piece.rows for piece in self._pieces)

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        for batch in self.batches():
            yield from zip(*(column.to_pylist() for column in batch.columns), strict=True)

    def __arrow_c_stream__(self, requested_schema: object = None) -> Any:
        return self.batches().__arrow_c_stream__(requested_schema)

    def __repr__(self) -> str:
        return self.preview()


def to_parquet(result: Result, number: int) -> grid.File:
    """Store rows as a Parquet file."""
    with local.scratch() as folder:
        result.write(folder / f"part-{number:05}.parquet")
        return grid.store(folder / f"part-{number:05}.parquet", move=True)
