"""`Result`, the value that `grid.sql` returns.

A result holds references to the Arrow files that the query's last tasks wrote. The files stay on
the grid, and are fetched only when the user reads their rows.
"""

from __future__ import annotations

import importlib
import io
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import grid
from grid.api.extension import fs, job_copy_root
from grid.data.sql import formats, shuffle, workbook
from grid.data.sql.arrow import pa
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError, without_traceback
from grid.data.sql.shuffle import Piece
from grid.data.sql.writing import tables
from grid.data.sql.writing.targets import MODES, Model

ROWS_SHOWN = 20


class Result:
    """The rows that a query returned, in the query's order.

    The rows stay on the grid until you read them. `len(result)` is the number of rows, iterating
    yields each row as a tuple, and `print(result)` shows the first 20 rows. A result can also be a
    table in another query, an argument of a task, or the input of any library that accepts Arrow
    streams.
    """

    _retyped: Callable[[dict[str, str]], Result] | None = None
    """Runs the query again with these types for its columns, if it has guessed a file's types."""

    def __init__(self, schema: bytes, pieces: list[Piece]) -> None:
        self._schema = schema
        self._pieces = pieces

    def __getstate__(self) -> dict[str, Any]:
        return {"_schema": self._schema, "_pieces": self._pieces}

    @property
    def schema(self) -> Any:
        """The names and types of the columns, as a `pyarrow.Schema`."""
        return pa.ipc.read_schema(pa.py_buffer(self._schema))

    def batches(self) -> Any:
        """Return a `pyarrow.RecordBatchReader` that fetches the rows as you read them.

        Use this method for a result that doesn't fit into memory.
        """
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
        """Write the rows as Parquet files on the grid, and return the files in order.

        Tasks write the files in parallel, so the rows don't pass through the script. Even an empty
        result has one file.
        """
        shares = [[piece] for piece in self._pieces] or [[]]
        return list(
            grid.map(
                to_parquet, [Result(self._schema, share) for share in shares], range(len(shares))
            )
        )

    def write(
        self,
        path: str | os.PathLike[str],
        format: str | None = None,
        *,
        partition_by: str | Sequence[str] = (),
        if_exists: str | None = None,
    ) -> None:
        """Write all rows to one file or as a table, without holding them all in memory.

        `path` is a local path, or a `grid://` URL in the grid's shared file system. If `path` ends
        in `.gz`, `.bz2`, `.xz`, `.zst` or `.lz4`, the file is compressed.

        `format` is "parquet", "arrow", "csv", "tsv", "json" (one object per line), "xlsx" or
        "table" (aligned text). By default the file's suffix selects the format, and an unknown
        suffix means CSV. Raises ValueError for any other `format`, and for the suffix of a format
        that can't be written, such as `.xls`. Raises SqlError if the rows don't fit a workbook.

        If `path` ends with a slash, or with one of the last two arguments, tasks write a table: a
        folder of Parquet files, with a level of subfolders such as `day=2024-01-05` for each column
        in `partition_by`. The table appears whole or not at all. If it exists, SqlError is raised,
        unless `if_exists` is "replace" or "append". An append converts values to the table's types,
        and raises SqlError if that would change one. A submitted script can write tables only to
        `grid://`.
        """
        if os.fspath(path).endswith("/") or partition_by or if_exists:
            if format not in (None, "parquet"):
                raise ValueError(f"a table is Parquet, not {format}: leave out the format")
            if if_exists not in (None, *MODES):
                raise ValueError(f"if_exists is {if_exists!r}: choose one of {', '.join(MODES)}")
            if not fs.is_url(path) and (job_copy_root() or "://" in os.fspath(path)):
                raise SqlError(
                    f"can't write a table to {path}, which the job's other machines can't reach: "
                    "name a folder in grid://"
                )
            self._write_table(os.fspath(path), partition_by, if_exists or "fail")
            return
        chosen = format or formats.of_output(path)
        if chosen not in (known := [*formats.WRITERS, "xlsx"]):
            raise ValueError(f"{chosen!r} is not a known format: choose one of {', '.join(known)}")
        rows = self.batches()
        if chosen == "xlsx":
            workbook.write(rows, len(self), path)
            return
        if chosen in ("csv", "tsv") and chosen == formats.of_path(path, ""):
            rows = formats.watched_for_formulas(rows)
        with formats.created(path) as out:
            formats.WRITERS[chosen](rows, out)

    def _write_table(
        self,
        path: str,
        partition_by: str | Sequence[str],
        if_exists: str,
        model: Model | None = None,
    ) -> None:
        names = [partition_by] if isinstance(partition_by, str) else partition_by or ()

        def rows(types: dict[str, str]) -> tuple[Any, list[Piece]]:
            result = self._retyped(types) if self._retyped and types else self
            return result.schema, result._pieces

        with without_traceback():
            tables.write(self.schema, rows, path, names, if_exists, model)

    def preview(self, rows: int = ROWS_SHOWN) -> str:
        """Return the first `rows` rows as aligned text, followed by the number of rows."""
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
    """Store `result` on the grid as the Parquet file with this number. This runs as a task."""
    with local.scratch() as folder:
        path = folder / f"part-{number:05}.parquet"
        result.write(path)
        return grid.store(path, move=True)
