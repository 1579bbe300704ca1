"""A table as a query reads it: Parquet files, the values in their folders' names, one schema. No
I/O.
"""

from __future__ import annotations

import contextlib
import datetime
import urllib.parse
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from grid.api.files import File, StoredFile
from grid.data.sql.errors import SqlError

NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"


@dataclass(frozen=True)
class Table:
    """Parquet files that are read as one table. A column that a file lacks is null there."""

    files: Sequence[File]
    schema: Any = None
    """A `pyarrow.Schema`; None: what the files have."""
    partitions: dict[str, list[Any]] = field(default_factory=dict)
    """Columns that have one value for each file."""
    view: tuple[str, dict[str, str]] | None = None
    """In place of files: a query, and for each of its tables the name that it has among all."""
    hidden: bool = False
    """Only views use it."""
    asked: str = ""
    """The statement that read its rows from a database."""


def parts_of(file: File) -> tuple[str, ...]:
    """Return the names of a file's folders and its own, without fetching it."""
    return (
        tuple((file.url or file.name).removeprefix("grid://").split("/"))
        if isinstance(file, StoredFile)
        else file.parts
    )


def hive_partitions(files: Sequence[File]) -> dict[str, list[Any]]:
    """Return the columns that folders such as `year=2024` stand for, with a value for each file."""
    rows = [
        dict(part.split("=", 1) for part in parts_of(file)[:-1] if "=" in part[1:])
        for file in files
    ]
    keys = dict.fromkeys(key for row in rows for key in row)
    return {key: _typed([row.get(key, NULL_PARTITION) for row in rows]) for key in keys}


def _typed(texts: list[str]) -> list[Any]:
    def parsed(parse: Callable[[str], Any]) -> list[Any]:
        return [
            None if text in (NULL_PARTITION, "NULL") else parse(urllib.parse.unquote(text))
            for text in texts
        ]

    for parse in (_integer, datetime.date.fromisoformat):
        with contextlib.suppress(ValueError):
            return parsed(parse)
    return parsed(str)


def _integer(text: str) -> int:
    """`month=01` is a number; `zip=01234` and `id=1_2` are not."""
    if abs(int(text)) >= 1 << 63 or text not in (str(int(text)), f"{int(text):02}"):
        raise ValueError(text)
    return int(text)


def plain(kind: Any) -> Any:
    """Return an Arrow type without the encodings that not all files and libraries can hold."""
    import pyarrow as pa

    if pa.types.is_dictionary(kind):
        return plain(kind.value_type)
    if pa.types.is_string_view(kind):
        return pa.string()
    return pa.binary() if pa.types.is_binary_view(kind) else kind


def check_spelling(schemas: Sequence[Any]) -> None:
    """Raise SqlError if one file has `id` where another has `ID`: a query would see only some of
    the values.
    """
    spellings: dict[str, str] = {}
    for name in (name for schema in schemas for name in schema.names):
        other = spellings.setdefault(name.lower(), name)
        if other != name and not any({name, other} <= {*schema.names} for schema in schemas):
            raise SqlError(
                f"a column is {other} in some files and {name} in others. Rename it, "
                "or combine them with UNION ALL"
            )


def merged(name: str, schemas: Sequence[Any]) -> Any:
    """Return the schema that holds the rows of all these, matched by name. Raises SqlError."""
    import pyarrow as pa

    check_spelling(schemas)
    several = len(schemas) > 1
    plains = [
        pa.schema(
            pa.field(each.name, plain(each.type), each.nullable or several) for each in schema
        )
        for schema in schemas
    ]
    try:
        return pa.unify_schemas(plains, promote_options="permissive")
    except pa.ArrowException as error:
        raise SqlError(f"the files of {name} don't fit together: {error}") from None
