"""Warns if a file of a table repeats the rows of another, as a backup or a second download does.

A pattern such as `sales/*` would otherwise count those rows twice without a sign. Comparing all
files would cost too much, so we pick likely pairs by their names and sizes, and read only a few:

- One name extends the other, as `a.csv~` and `Copy of a.csv` extend `a.csv`. Such a pair is a copy
  if the files' first rows overlap (`_share_rows`).
- The sizes are equal. Such a pair is a copy if the files' last bytes are equal (`_end_alike`).

Files in different partitions, such as `year=2023/` and `year=2024/`, are never copies, because
their rows differ in that column.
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
"""The number of pairs with similar names that are compared, and likewise of equal size."""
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
    # 1. Collect the candidates, as pairs of indexes into `files`: (original, copy).
    pairs_by_name = []
    pairs_by_size = []
    # This is two indexes in one dict. It has the first file for each key (partition, words of the
    # stem), and for each key (partition, size).
    first_index_by_key: dict[Any, int] = {}
    # An original has a shorter path than its copy, so it is seen first.
    for index in sorted(range(len(files)), key=lambda index: len(paths[index])):
        file = files[index]
        partition = tuple(values[index] for values in partitions.values())
        # Names are compared as tuples of words: `Copy of a.csv` has the stem ("copy", "of", "a").
        name_words, stem_words = (
            tuple(_WORDS.findall(each.lower())) for each in (file.name, file.stem)
        )
        # List the stems that the original could have. Its stem may begin this name, as ("a",)
        # begins ("a", "csv", "bak"), or end this stem, as it ends ("copy", "of", "a").
        original_stems = (
            base
            for n in range(1, len(name_words) + 1)
            for base in (name_words[:n], stem_words[-n:])
        )
        # The first rows of a text file are cheap to read, whatever its size.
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
    # 2. Compare the first few candidates. Equal names in different folders are common and must not
    # use up the comparisons, so those pairs go last.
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
    """Yield up to `COMPARED_ROWS` rows of the first block of `file`, or none if that fails."""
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
        # `blocks.read` yields warnings (`Note`s) among the blocks. Take the first real block.
        for table in itertools.islice((t for t in tables if not isinstance(t, Note)), 1):
            yield from table[:COMPARED_ROWS].to_pylist()
