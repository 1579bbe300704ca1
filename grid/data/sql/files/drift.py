"""Finds the columns that only some files of a table have, as happens when an export renames one.

For example, `jan.csv` has the column `price`, and `feb.csv` calls it `cost`. The table then has
both columns, and `sum(price)` leaves out February. This is known as schema drift. The query still
runs, but the user gets a warning, unless `union_by_name = true` says that the files may differ.

The fields of a struct are compared in the same way, also within lists and the values of maps.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from grid.api.extension import tell
from grid.data.sql.parquet import nested
from grid.data.sql.readers import Note
from grid.data.sql.table import Table

KIND = "column "
"""The `kind` of this module's notes is this prefix, followed by the column's name."""
_READERS = {"tsv": "csv", "arrow": "csv"}
"""The `read_*` function to suggest for each format that has none of its own name."""
_QUOTED_FIELD = re.compile(r"[\[,]\s*'([^']*)'\s*[\])]")
"""Matches the field's name in `item['price']` and in `get_field(item, 'price')`."""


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


def warn_of_parquet(
    table: Table, schemas: Mapping[Any, list[int]], read: set[str], queries: list[str]
) -> None:
    """Print the `notes` about a Parquet table, in the task that has read its footers.

    `schemas` has the indexes of the files with each schema. `read` has the words of `queries` in
    lower case, or is empty if they may read any column.
    """
    if not table.paths or table.mixes:
        return
    if read:
        read = read.union(_QUOTED_FIELD.findall(" ".join(queries).lower()))
    files = [(table.path(indexes[0]), schema) for schema, indexes in schemas.items()]
    for note in nested_notes("parquet", files, read):
        if note.kind.removeprefix(KIND) not in table.partitions:
            tell(f"warning: {note.file} {note.text}")


def nested_notes(
    kind: str, files: list[tuple[str, Any]], read: Collection[str] = (), prefix: str = ""
) -> Iterator[Note]:
    """Yield the `notes` about the columns that a query may read, and about the fields within them.

    `files` pairs each file's name with its Arrow schema. In a recursive call it has the types of
    one struct instead, and `prefix` is that struct's path, such as "item.".
    """
    names = {each.name.lower() for _, fields in files for each in fields}
    # A query that names none of a struct's fields may use the whole struct.
    reads_all = not read or (prefix and names.isdisjoint(read))
    wanted = names if reads_all else read
    paths = [(file, [prefix + each.name for each in fields]) for file, fields in files]
    for note in notes(kind, paths):
        if note.kind.removeprefix(KIND + prefix).lower() in wanted:
            yield note
    # A file that lacks a whole struct has been reported above, and takes no part in its comparison.
    files_by_struct: dict[str, list[tuple[str, Any]]] = {}
    for file, fields in files:
        for each in fields:
            inner = each.type
            while nested.shape(inner) in ("list", "map"):
                inner = nested.members(inner)[-1].type
            if nested.shape(inner):
                files_by_struct.setdefault(each.name.lower(), []).append((file, inner))
    for name, structs in files_by_struct.items():
        if name in wanted:
            yield from nested_notes(kind, structs, read, f"{prefix}{name}.")
