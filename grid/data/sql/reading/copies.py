"""Finds a file of a table that repeats the rows of another, as a backup or a second download does.

Comparing all files would cost too much, so only likely pairs are compared: those of equal size, and
those in which one name extends the other, as `a.csv~` and `Copy of a.csv` extend `a.csv`. The rows
decide. Files in different partitions are never copies, because their rows differ in that column.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Iterator
from typing import Any

import grid
from grid.data.sql.arrow import pa, pq
from grid.data.sql.errors import SqlError
from grid.data.sql.readers import Chunk, Note
from grid.data.sql.reading import blocks
from grid.data.sql.table import Partitions, Remark

PAIRS_MAX = 4
"""The number of pairs that are compared by their rows, and again by their bytes."""
COMPARED_ROWS = 200
COMPARED_BYTES = 64 << 10
"""The number of bytes that are compared at the end of two files of equal size."""
SAME_BYTES_MIN = 100
"""Files with unrelated names may be equal by chance if they are smaller than this."""
BINARY_BYTES_MAX = 1 << 20
"""The size up to which rows are compared in formats whose first rows can't be read cheaply."""
_WORDS = re.compile(r"[^\W_]+")


def remarks(
    kind: str, files: list[grid.File], paths: list[str], partitions: Partitions
) -> tuple[Remark, ...]:
    """Return a warning if one of `files`, which the user knows as `paths`, looks like a copy.

    `kind` is the files' format. `partitions` has the columns that come from folder names such as
    `year=2024`, with one value for each file.
    """
    # The candidates are pairs of indexes into `files`: (original, copy).
    pairs_by_name = []
    pairs_by_size = []
    # The first file for each (partition, words of its stem), and for each (partition, size).
    first_index_by_key: dict[Any, int] = {}
    # An original has a shorter path than its copy, so it is seen first.
    for index in sorted(range(len(files)), key=lambda index: len(paths[index])):
        file = files[index]
        partition = tuple(values[index] for values in partitions.values())
        # Names are compared as tuples of words: `Copy of a.csv` has the stem ("copy", "of", "a").
        name_words, stem_words = (
            tuple(_WORDS.findall(each.lower())) for each in (file.name, file.stem)
        )
        # The original's stem may begin this name (`a.csv~`) or end this stem (`Copy of a`).
        original_stems = (
            base
            for n in range(1, len(name_words) + 1)
            for base in (name_words[:n], stem_words[-n:])
        )
        if kind in ("csv", "tsv", "json") or file.size <= BINARY_BYTES_MAX:
            # Keep only the last match, which has the longest stem.
            pairs_by_name += [
                (first_index_by_key[partition, original_stem], index)
                for original_stem in original_stems
                if (partition, original_stem) in first_index_by_key
            ][-1:]
        first_index_by_key.setdefault((partition, stem_words), index)
        same_size_index = first_index_by_key.setdefault((partition, file.size), index)
        if same_size_index != index and file.size >= SAME_BYTES_MIN:
            pairs_by_size.append((same_size_index, index))
    # Equal names in different folders are common, and must not use up the comparisons.
    pairs_by_name.sort(key=lambda pair: files[pair[0]].name == files[pair[1]].name)
    # The pairs are compared lazily, because only the first copy is reported.
    copies = itertools.chain(
        ((a, b) for a, b in pairs_by_name[:PAIRS_MAX] if _share_rows(kind, files[a], files[b])),
        ((a, b) for a, b in pairs_by_size[:PAIRS_MAX] if _end_alike(kind, files[a], files[b])),
    )
    return tuple(
        Remark(
            f"{paths[copy]} repeats rows of {paths[original]}, so it may be a backup, but both "
            "were read. Move it away, or choose the files with a pattern or a list"
        )
        for original, copy in itertools.islice(copies, 1)
        if paths[copy] != paths[original]
    )


def _end_alike(kind: str, one: grid.File, other: grid.File) -> bool:
    """Return whether two files of one size end alike. Files without rows repeat nothing."""
    is_same = _tail(one) == _tail(other)
    return is_same and (one.size > BINARY_BYTES_MAX or any(_first_rows(kind, one)))


def _tail(file: grid.File) -> bytes:
    with file.open("rb") as data:
        data.seek(max(0, file.size - COMPARED_BYTES))
        return bytes(data.read())


def _share_rows(kind: str, *pair: grid.File) -> bool:
    """Return whether half of the first rows of one file are among those of the other."""
    one, other = ([*map(repr, _first_rows(kind, file))] for file in pair)
    # Rows that recur within a file, as in a column of a few categories, recur in others by chance.
    shared = len({*one} & {*other})
    return shared > 0 and 2 * shared >= min(len(one), len(other))


def _first_rows(kind: str, file: grid.File) -> Iterator[Any]:
    # A file that needs options, or that is damaged, is left to the tasks that read it.
    with (
        contextlib.suppress(SqlError, OSError, pa.ArrowException, ValueError),
        file.open("rb") as data,
    ):
        tables = (
            pq.ParquetFile(data).iter_batches(COMPARED_ROWS)
            if kind == "parquet"
            else blocks.read(Chunk(file, kind, {}, options={}), None)
        )
        for table in itertools.islice((t for t in tables if not isinstance(t, Note)), 1):
            yield from table[:COMPARED_ROWS].to_pylist()
