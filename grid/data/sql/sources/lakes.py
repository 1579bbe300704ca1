"""Helpers for reading Delta and Iceberg tables ("lake tables"), shared by `delta.py` and
`iceberg.py`.

Such a table is a folder of data files, with metadata that says which files belong to each snapshot
(version) of the table.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import grid
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.sources.places import Place

Files = Mapping[str, grid.File]
"""The files of all snapshots of a table, by their paths relative to the table's folder."""


def file_of(files: Files, path: str) -> grid.File:
    """Return the file that the table's metadata lists as `path`. Raises FileNotFoundError."""
    try:
        return files[path]
    except KeyError:
        raise FileNotFoundError(
            f"the table's file {path} was removed, or is outside the table's folder. "
            "Restore the file, or read a version or a copy of the table that has all its files"
        ) from None


@contextlib.contextmanager
def reading(place: Place) -> Iterator[Path]:
    """Yield a scratch folder for a task, and turn errors from Delta or Iceberg into `SqlError`."""
    with local.scratch() as folder:
        try:
            yield folder
        except (grid.GridError, MemoryError):
            raise
        # The libraries' exceptions have no common base class.
        except Exception as error:
            raise SqlError(
                f"can't read the table {place}: {' '.join(str(error).split())}"
            ) from None
