"""Derives a table's extra columns from folder names such as `year=2024` (Hive partitioning).

Only folders below the table's own folder count. The folders above it say where the table happens to
be kept, which must not add a column or replace one. This module does no I/O.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import json
import re
import urllib.parse
from collections.abc import Callable, Sequence
from typing import Any

from grid.data.sql.arrow import pa
from grid.data.sql.errors import SqlError
from grid.data.sql.files.listing import Found
from grid.data.sql.parquet import types
from grid.data.sql.table import NULL_PARTITION, Partitions

DECLARED = b"peergrid.partitions"
"""The key under which our own files' metadata has the schema of the partition columns, in hex."""


def spelled(files: Sequence[Found], everywhere: bool = False) -> dict[str, list[str]]:
    """Return the columns that the folders of `files` define, with one text for each file.

    If the files come from several places, such as `t/year=2023` and `t/year=2024`, the table's own
    folder is the one that holds them all. With `everywhere`, every folder of a path counts.
    """
    folders = [tuple(file.path.split("/")[:-1]) for file in files]
    levels = zip(*folders, strict=False)
    common_depth = sum(1 for _ in itertools.takewhile(lambda names: len({*names}) == 1, levels))
    common_depth = 0 if everywhere else common_depth
    spellings: dict[str, str] = {}
    rows = []
    for file, path in zip(files, folders, strict=True):
        pairs = (
            name.split("=", 1) for name in (*path[common_depth:], *file.below) if "=" in name[1:]
        )
        rows.append({spellings.setdefault(key.lower(), key): value for key, value in pairs})
    return {key: [row.get(key, NULL_PARTITION) for row in rows] for key in spellings.values()}


def columns(texts: dict[str, list[str]]) -> Partitions:
    """Return the values of the columns from `spelled`, in the types that their texts suggest."""
    return {key: _typed(each) for key, each in texts.items()}


def hinted_types(footer: Any) -> dict[str, Any]:
    """Return the Arrow types that a Parquet file's `footer` has, by their lower-case names.

    pandas leaves the partition columns out of a file, but its metadata still describes them.
    """
    kinds = {each.name.lower(): types.queried(each.type) for each in types.stored_schema(footer)}
    with contextlib.suppress(KeyError, TypeError, ValueError):
        for column in json.loads(footer.metadata[b"pandas"])["columns"]:
            name = str(column["name"]).lower()
            pandas_type = str(column["pandas_type"])
            # Only a category that is text can have the leading zero that `as_hinted` looks for.
            if pandas_type in ("unicode", "object", "categorical"):
                kinds.setdefault(name, pa.string())
            elif pandas_type.startswith("float"):
                kinds.setdefault(name, pa.float64())
            elif pandas_type == "datetimetz":
                kinds.setdefault(name, pa.timestamp("us", column["metadata"]["timezone"]))
    return kinds


def own_types(footer: Any) -> dict[str, Any]:
    """Return the same for the partition columns of a file that peergrid has written."""
    with contextlib.suppress(KeyError, TypeError, ValueError, OSError):
        data = bytes.fromhex(footer.metadata[DECLARED].decode())
        return {each.name.lower(): each.type for each in pa.ipc.read_schema(pa.py_buffer(data))}
    return {}


def as_written(values: list[Any], texts: list[str], kind: Any) -> list[Any]:
    """Return a column in its type from `own_types`. `texts` has the folders' spelling of it."""
    plain = [None if text == NULL_PARTITION else urllib.parse.unquote(text) for text in texts]
    # Another program may have added a folder that doesn't fit.
    with contextlib.suppress(ValueError):
        return [each if each.is_valid else None for each in pa.array(plain, pa.string()).cast(kind)]
    return values


def as_hinted(values: list[Any], texts: list[str], kind: Any) -> list[Any]:
    """Return a column's `values` in the Arrow type `kind`, which comes from `hinted_types`.

    `texts` has the values as the folders spell them. Only the types that a folder's name can't show
    have an effect: `state=06` may be text, `price=1` a float, and a time may have a zone. Other
    integers stay integers even if they were written from text, as they do in DuckDB. Raises
    SqlError for a zone that this machine doesn't know.
    """
    pairs = [(value, urllib.parse.unquote(text)) for value, text in zip(values, texts, strict=True)]
    lost_zero = any(type(value) is int and str(value) != text for value, text in pairs)
    if lost_zero and kind in (pa.string(), pa.large_string()):
        return [None if value is None else text for value, text in pairs]
    if pa.types.is_floating(kind):
        with contextlib.suppress(ValueError):
            return [None if value is None else float(text) for value, text in pairs]
    if getattr(kind, "tz", None) and pa.array(values).type == pa.timestamp("us", "UTC"):
        try:
            return list(pa.array(values, pa.timestamp("us", kind.tz)).to_pylist())
        except (KeyError, ValueError):
            raise SqlError(
                f"a table is partitioned by times in the zone {kind.tz}, which this machine "
                "doesn't know. Read it with read_parquet(PATH, hive_partitioning = false)"
            ) from None
    return values


def _typed(texts: list[str]) -> list[Any]:
    """Parse values from folder names. They become integers if all of them are integers, and
    likewise dates or timestamps. Otherwise they are text.
    """

    def parsed(parse: Callable[[str], Any]) -> list[Any]:
        return [
            None if text in (NULL_PARTITION, "NULL") else parse(urllib.parse.unquote(text))
            for text in texts
        ]

    for parse in (_integer, _date, _timestamp, _utc_timestamp):
        with contextlib.suppress(ValueError):
            return parsed(parse)
    return parsed(str)


def _integer(text: str) -> int:
    """Parse an integer, or raise ValueError.

    The value in `month=01` is an integer, but those in `zip=01234` and `id=1_2` are not.
    """
    if abs(int(text)) >= 1 << 63 or text not in (str(int(text)), f"{int(text):02}"):
        raise ValueError(text)
    return int(text)


def _date(text: str) -> datetime.date:
    """Parse `2024-01-05`, or raise ValueError. Python alone would also take a week, `2024-W05`."""
    date = datetime.date.fromisoformat(text)
    if str(date) != text:
        raise ValueError(text)
    return date


def _timestamp(text: str) -> datetime.datetime:
    """Parse `2024-01-05 00:00:00.000000000`, as pandas writes a day, or raise ValueError."""
    if not re.fullmatch(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(\.\d{1,6}0*)?", text):
        raise ValueError(text)
    return datetime.datetime.fromisoformat(text)


def _utc_timestamp(text: str) -> datetime.datetime:
    """Parse a timestamp in UTC. Any other offset stays text, because it doesn't tell the zone."""
    local = re.sub(r"(Z|\+00(:?00)?)$", "", text)
    return _timestamp(local if local != text else "").replace(tzinfo=datetime.UTC)
