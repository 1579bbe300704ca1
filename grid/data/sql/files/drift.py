"""Finds the columns that only some files of a table have, as happens when an export renames one.

For example, `jan.csv` has the column `price`, and `feb.csv` calls it `cost`. The table then has
both columns, and `sum(price)` would leave out February. This is known as schema drift, and we call
such a column a *gap*. `engine/catalog.py` refuses a query that uses one, unless
`union_by_name = true` says that the files may differ. JSON only gets a warning, because its writers
omit keys.

The fields of a struct are compared in the same way, also within lists and the values of maps.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from grid.data.sql.files.listing import Found
from grid.data.sql.parquet import nested
from grid.data.sql.readers import Note
from grid.data.sql.table import NULL_PARTITION, Remark, Table

KIND = "column "
"""The `kind` of this module's notes is this prefix, followed by the column's name."""
ADVICE = "union_by_name = true) to read it as null there"
"""The end of each sentence about a gap."""
_READERS = {"tsv": "csv", "arrow": "csv"}
"""The `read_*` function to suggest for each format that has none of its own name."""
_QUOTED_FIELD = re.compile(r"[\[,]\s*'([^']*)'\s*[\])]")
"""Matches the field's name in `item['price']` and in `get_field(item, 'price')`."""


def notes(
    kind: str, files: Iterable[tuple[str, Iterable[str]]], *, is_partial: bool = False
) -> Iterator[Note]:
    """Yield one note for each column that some file lacks.

    `kind` is the files' format, and `files` pairs each file's name with the names of its columns.
    JSON writers often omit keys that have no value. A JSON file is therefore reported only if it
    also has a key that the file with the column lacks, which suggests a renaming.

    With `is_partial`, only some columns were read, so the notes name no possible renaming.
    """
    # One file stands for all that have the same columns. `reversed` makes it the first of them.
    file_by_columns = {tuple(names): file for file, names in reversed([*files])}
    # Each layout is (a file, a dict from the key of each of its columns to its spelling).
    layouts = [
        (file, {_key(kind, name): name for name in names})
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
                instead = (
                    f". It has the column {extra}, which that file lacks"
                    if extra and not is_partial
                    else ""
                )
                yield Note(
                    KIND + names[key],
                    file,
                    f"lacks the column {names[key]} of {owner}{instead}. "
                    f"Make the columns agree, or {_advice(kind)}",
                )
                break


def _key(kind: str, name: str) -> str:
    """Return what the spellings of one column share. Except in Parquet, spaces don't count."""
    return name.lower() if kind == "parquet" else "".join(name.lower().split())


def _advice(kind: str) -> str:
    return f"write read_{_READERS.get(kind, kind)}(PATH, {ADVICE}"


def of_folders(kind: str, files: list[Found], texts: Mapping[str, list[str]]) -> Iterator[Remark]:
    """Yield a remark for each partition column whose folder is missing in the path of some file."""
    for key, values in texts.items():
        for file, value in zip(files, values, strict=True):
            if value == NULL_PARTITION and f"{key}={value}".lower() not in file.path.lower():
                text = (
                    f"{file.path} is in no folder {key}=…, and so lacks the partition column {key}"
                )
                yield Remark(f"{text}. Move the file, or {_advice(kind)}", "refused", key)
                break


def as_refusal(remark: Remark) -> Remark:
    """Return `remark`, turned into a refusal if it was made from one of the `notes`."""
    return remark._replace(when="refused") if remark.text.endswith(ADVICE) else remark


def recorded_gaps(table: Table, columns: Iterable[str]) -> dict[str, str]:
    """Return the error for each of `columns` that is a gap by the remarks of `table`."""
    errors = {
        _key("csv", each.column): each.text for each in table.remarks if each.when == "refused"
    }
    return {name: errors[key] for name in columns if (key := _key("csv", name)) in errors}


def parquet_gaps(
    table: Table, files: list[tuple[str, Any]], read: set[str], queries: list[str]
) -> dict[str, str]:
    """Return the error for each gap of a Parquet table, by the column's name in lower case.

    `files` pairs the names of files with their schemas. `read` has the words of `queries` in lower
    case, or is empty if they may read any column. A struct counts as a gap if they may read a field
    that some file lacks.
    """
    # A table with a schema of its own, such as a Delta table, may gain columns over time.
    if not table.paths or table.mixes or table.schema is not None:
        return {}
    if read:
        read = read.union(_QUOTED_FIELD.findall(" ".join(queries).lower()))
    partitions = {*map(str.lower, table.partitions)}
    return {
        column: f"{note.file} {note.text}"
        for column, note in _nested_notes(files, read)
        if column not in partitions
    }


def _nested_notes(
    files: list[tuple[str, Any]], read: Collection[str], prefix: str = ""
) -> Iterator[tuple[str, Note]]:
    """Yield the `notes` about the fields that a query may read, each after its outermost field.

    `files` pairs each file's name with its Arrow schema. In a recursive call it has the types of
    one struct instead, and `prefix` is that struct's path, such as "item.".
    """
    names = {each.name.lower() for _, fields in files for each in fields}
    # A query that names none of a struct's fields may use the whole struct.
    reads_all = not read or (prefix and names.isdisjoint(read))
    wanted = names if reads_all else read
    paths = [(file, [prefix + each.name for each in fields]) for file, fields in files]
    for note in notes("parquet", paths):
        if (name := note.kind.removeprefix(KIND + prefix).lower()) in wanted:
            yield name, note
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
            for _, note in _nested_notes(structs, read, f"{prefix}{name}."):
                yield name, note
