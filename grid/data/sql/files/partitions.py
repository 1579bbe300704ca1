"""Derives a table's extra columns from folder names such as `year=2024` (Hive partitioning).

Only folders below the table's own folder count. The folders above it say where the table happens to
be kept, which must not add a column or replace one. This module does no I/O.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import re
import urllib.parse
from collections.abc import Callable, Sequence
from typing import Any

from grid.data.sql.files.listing import Found
from grid.data.sql.table import NULL_PARTITION


def columns(files: Sequence[Found], everywhere: bool = False) -> dict[str, list[Any]]:
    """Return the columns that the folders of `files` define, with one value for each file.

    If the files come from several places, such as `t/year=2023` and `t/year=2024`, the table's own
    folder is the one that holds them all. With `everywhere`, every folder of a path counts.
    """
    return {key: _typed(texts) for key, texts in spelled(files, everywhere).items()}


def spelled(files: Sequence[Found], everywhere: bool = False) -> dict[str, list[str]]:
    """Return the values of `columns` as the folders spell them."""
    folders = [tuple(each.path.split("/")[:-1]) for each in files]
    levels = zip(*folders, strict=False)
    shared = sum(1 for _ in itertools.takewhile(lambda names: len({*names}) == 1, levels))
    shared = 0 if everywhere else shared
    spellings: dict[str, str] = {}
    rows = []
    for each, path in zip(files, folders, strict=True):
        pairs = (name.split("=", 1) for name in (*path[shared:], *each.below) if "=" in name[1:])
        rows.append({spellings.setdefault(key.lower(), key): value for key, value in pairs})
    return {key: [row.get(key, NULL_PARTITION) for row in rows] for key in spellings.values()}


def padded(typed: dict[str, list[Any]], texts: dict[str, list[str]]) -> dict[str, list[Any]]:
    """Return the text of each column of `typed` in which an integer has lost a leading zero."""
    pairs = {key: [*zip(values, texts[key], strict=True)] for key, values in typed.items()}
    return {
        key: [None if value is None else text for value, text in each]
        for key, each in pairs.items()
        if any(type(value) is int and str(value) != text for value, text in each)
    }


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
