"""Divides rows among Parquet files in Hive's layout, as in `day=2024-01-05/part-0.parquet`.

The files leave the partition columns out, as those of Spark and DuckDB do. A folder's name doesn't
show its value's type, so each file's metadata declares those (see `files/partitions.py`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final
from urllib.parse import quote

from grid.data.sql import formats
from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError
from grid.data.sql.table import NULL_PARTITION

CHUNK_BYTES: Final = 64 << 20
"""This much of a task's rows is divided at once, and gives one file for each partition."""
NAME_BYTES_MAX: Final = 255
KEY_TYPES: Final = re.compile(r"(large_)?string|u?int\d|bool|date32|timestamp|decimal|double|float")
"""Matches the names of the types that survive as a folder's name."""


def keys_among(schema: Any, names: Sequence[str]) -> list[str]:
    """Return the partition columns as `schema` spells them. Raises SqlError if one won't do."""
    keys = []
    for name in names:
        fields = [field for field in schema if field.name.lower() == name.lower()]
        if len(fields) != 1:
            raise SqlError(
                f"can't partition by {name}: name exactly one of the result's columns, "
                f"which are {', '.join(schema.names)}"
            )
        # A file without rows, or with an empty column, gives the type null.
        if not (KEY_TYPES.match(str(fields[0].type)) or str(fields[0].type) == "null"):
            raise SqlError(f"can't partition by {name}, a {fields[0].type}: cast it to VARCHAR")
        # Readers skip the folders whose names begin with an underscore or a dot.
        if not re.fullmatch(r"[^\W_][\w -]*", name):
            raise SqlError(f"{name} can't be part of a folder's name: rename the column with AS")
        keys.append(fields[0].name)
    if len({*keys}) < len(keys) or len(keys) == len(schema):
        raise SqlError("name each partition column once, and leave at least one column out")
    return keys


def chunks(batches: Iterable[Any]) -> Iterator[Any]:
    """Yield the rows as Arrow tables of about `CHUNK_BYTES`."""
    chunk = []
    size = 0
    for batch in batches:
        chunk.append(batch)
        size += batch.nbytes
        if size >= CHUNK_BYTES:
            yield pa.Table.from_batches(chunk)
            chunk, size = [], 0
    if chunk:
        yield pa.Table.from_batches(chunk)


def divided(rows: Any, keys: list[str], stored: Any) -> Iterator[tuple[str, Any]]:
    """Yield the folder and the rows of each file. A folder is "" or ends with a slash.

    `stored` is the schema of the files.
    """
    # Otherwise Arrow would join the chunks anew for each partition.
    rest = pa.table(rows.select(stored.names).columns, schema=stored).combine_chunks()
    if not keys:
        yield "", rest
        return
    texts = {key: _texts(rows[key]) for key in keys}
    numbered = pa.table({**texts, "=": pa.arange(0, len(rows))})
    groups = numbered.group_by(keys, use_threads=False).aggregate([("=", "list")])
    for values, numbers in zip(groups.select(keys).to_pylist(), groups["=_list"], strict=True):
        yield folder_of(values), rest.take(numbers.values)


def _texts(column: Any) -> Any:
    # Arrow would write a small decimal with an exponent, as in 0E-8.
    return formats.as_text(column) if pa.types.is_decimal(column.type) else column.cast(pa.string())


def folder_of(texts: dict[str, str | None]) -> str:
    """Return the folder for these values of the partition columns. Raises SqlError."""
    names = []
    for key, text in texts.items():
        if text == NULL_PARTITION:
            raise SqlError(f"{key} has the value {text}, which would be read as NULL: replace it")
        name = NULL_PARTITION if text is None else _escaped(text)
        # Readers take the bare word for a null too.
        if name.upper() == "NULL":
            name = f"%{ord(name[0]):X}{name[1:]}"
        if len(f"{key}={name}".encode()) > NAME_BYTES_MAX:
            raise SqlError(f"a value of {key} is too long for a folder's name: use another column")
        names.append(f"{key}={name}/")
    return "".join(names)


def _escaped(text: str) -> str:
    """Escape only ASCII characters. Spark would read each escaped byte of others as a character."""
    return "".join(quote(each, safe="") if each.isascii() else each for each in text)
