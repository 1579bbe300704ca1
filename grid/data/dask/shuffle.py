"""Dask's shuffle "disk", with blobs in place of its folder.

It is Dask's default for merges, sorts and groups, and is chosen before a scheduler sees the graph.
Its tasks append to files in one temporary folder (a partd). On several machines each reader would
silently miss the rows written elsewhere, and a task that ran twice would add its rows twice.

Here Dask's own functions get a stand-in for the partd. A writer stores what it appended and returns
where that is; the barrier lists what the writers returned; a reader loads its share of each.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterator
from typing import Any

from dask.sizeof import sizeof

import grid
from grid.api.refs import get_shared

BLOB_BYTES_MIN = 4 << 20
"""Smaller shares of neighbouring readers lie in one blob, or there would be one for each pair of
tasks.
"""


class Written(list[tuple[int, str, int]]):
    """One writer's blobs: the last reader, name and size of each. As Refs, all would be fetched for
    each reader.
    """


class _Partd:
    """What Dask's tasks use of a partd."""

    def __init__(self, content: Any = None) -> None:
        self._content = content
        self._shares: dict[int, list[Any]] = {}

    def append(self, pieces: dict[int, Any], **_: Any) -> None:
        for reader, piece in pieces.items():
            self._shares.setdefault(int(reader), []).append(piece)

    def get(self, reader: int, **_: Any) -> Any:
        return self._content

    def drop(self) -> None:
        self._shares.clear()

    def store(self) -> Written:
        written, blob, size = Written(), {}, 0
        for reader in sorted(self._shares):
            blob[reader] = self._shares.pop(reader)
            size += sizeof(blob[reader])
            if size >= BLOB_BYTES_MIN or not self._shares:
                ref = grid.put(blob)
                written.append((reader, ref.name, ref.size))
                blob, size = {}, 0
        return written


def _write(write: Any, first: Any, second: Any, readers: Any, _folder: None, *more: Any) -> Written:
    partd = _Partd()
    write(first, second, readers, partd, *more)
    return partd.store()


def _frame_barrier(_barrier: Any, writers: list[Written]) -> list[Written]:
    return list(writers)


def _bag_barrier(_barrier: Any, *writers: Written) -> list[Written]:
    return list(writers)


def _pieces(writers: list[Written], reader: int, copy: bool) -> Iterator[Any]:
    for written in writers:
        at = bisect.bisect_left(written, reader, key=lambda blob: blob[0])
        if at < len(written):
            ref: grid.Ref[dict[int, list[Any]]] = grid.Ref(*written[at][1:])
            yield from (ref.get(copy=True) if copy else get_shared(ref)).get(reader, ())


def _read_frame(
    _collect: Any, _folder: None, reader: int, empty: Any, writers: list[Written]
) -> Any:
    from dask.dataframe.dispatch import concat

    pieces = list(_pieces(writers, reader, copy=False))
    if len(pieces) > 1:
        return concat(pieces, uniform=True)
    return pieces[0].copy() if pieces else empty


def _read_bag(
    collect: Any, grouper: Any, reader: int, _folder: None, writers: list[Written]
) -> Any:
    items = [item for piece in _pieces(writers, reader, copy=True) for item in piece]
    return collect(grouper, reader, _Partd(items), None)


FOLDERS = frozenset({"dask.dataframe.shuffle.maybe_buffered_partd", "partd.encode.Encode"})
"""What makes the folder. It yields None instead, so a step that isn't known here fails."""
STEPS: dict[str, Callable[..., Any]] = {
    "dask.dataframe.dask_expr._shuffle.DiskShuffle._shuffle_group": _write,
    "dask.dataframe.shuffle.barrier": _frame_barrier,
    "dask.dataframe.shuffle.collect": _read_frame,
    "dask.bag.core.partition": _write,
    "dask.bag.chunk.barrier": _bag_barrier,
    "dask.bag.core.collect": _read_bag,
}
"""What is called in place of Dask's functions, with that function as its first argument."""
