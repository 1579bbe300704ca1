"""What Delta and Iceberg tables share: their files by name, and their libraries' errors."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import grid
from grid.data.sql.engine import local
from grid.data.sql.errors import SqlError
from grid.data.sql.sources.places import Place

Files = Mapping[str, grid.File]
"""All files of a table, of any snapshot, by their paths within its folder."""


def file_of(files: Files, path: str) -> grid.File:
    """Return a file that a snapshot names. Raises FileNotFoundError."""
    if path not in files:
        raise FileNotFoundError(f"its file {path} was removed, or lies outside the table's folder")
    return files[path]


@contextlib.contextmanager
def reading(place: Place) -> Iterator[Path]:
    """Begin a task: yield an empty folder, and turn what a library raises into SqlError."""
    with local.scratch() as folder:
        try:
            yield folder
        except (grid.GridError, MemoryError):
            raise
        except Exception as error:  # they have no common class
            raise SqlError(
                f"can't read the table {place}: {' '.join(str(error).split())}"
            ) from None
