"""Finds the columns that only some files of a table have, as happens when an export renames one.

For example, `jan.csv` has the column `price`, and `feb.csv` calls it `cost`. The table then has
both columns, and `sum(price)` leaves out February. This is known as schema drift. The query still
runs, but the user gets a warning, unless `union_by_name = true` says that the files may differ.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from grid.api.extension import tell
from grid.data.sql.readers import Note
from grid.data.sql.table import Table

KIND = "column "
"""The `kind` of this module's notes is this prefix, followed by the column's name."""
_READERS = {"tsv": "csv", "arrow": "csv"}
"""The `read_*` function to suggest for each format that has none of its own name."""


def notes(kind: str, files: Iterable[tuple[str, Iterable[str]]]) -> Iterator[Note]:
    """Yield one warning for each column that some file lacks.

    `kind` is the files' format, and `files` pairs each file's name with the names of its columns.
    JSON writers often omit keys that have no value. A JSON file is therefore reported only if it
    also has a key that the file with the column lacks, which suggests a renaming.
    """
    # One file stands for all that have the same columns. `reversed` makes it the first of them.
    file_by_columns = {tuple(names): file for file, names in reversed([*files])}
    # A column's key is its name in lower case. Except in Parquet, spaces are removed too, so that
    # `Unit Price` matches `unitprice`.
    gap = " " if kind == "parquet" else ""
    # Each layout is (a file, a dict from the key of each of its columns to its spelling).
    layouts = [
        (file, {gap.join(n.lower().split()): n for n in names})
        for names, file in file_by_columns.items()
        if names
    ]
    # For each column, pick one file that has it, its owner, and compare the files that lack it.
    owner_by_key = {key: (file, names) for file, names in layouts for key in names}
    for key, (owner, names) in owner_by_key.items():
        for file, file_columns in (each for each in layouts if key not in each[1]):
            # A column that this file has and the owner lacks may be the same one, renamed.
            extra = next((name for other, name in file_columns.items() if other not in names), "")
            if extra or kind != "json":
                instead = f". It has the column {extra}, which that file lacks" if extra else ""
                yield Note(
                    KIND + names[key],
                    file,
                    f"lacks the column {names[key]} of {owner}, so that is null in its rows"
                    f"{instead}. Make the columns agree, or write "
                    f"read_{_READERS.get(kind, kind)}(…, union_by_name = true) "
                    "if they are meant to differ",
                )
                break


def warn_of_parquet(table: Table, schemas: Mapping[Any, list[int]], read: Collection[str]) -> None:
    """Print the `notes` about a Parquet table, in the task that has read its footers.

    `schemas` has the indexes of the files with each schema. `read` has the query's words in lower
    case, or is empty if the query may read any column.
    """
    files = ((table.path(indexes[0]), schema.names) for schema, indexes in schemas.items())
    for note in notes("parquet", files) if table.paths and not table.mixes else ():
        column = note.kind.removeprefix(KIND)
        if (not read or column.lower() in read) and column not in table.partitions:
            tell(f"warning: {note.file} {note.text}")
