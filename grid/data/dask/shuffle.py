"""Makes Dask's "disk" shuffle work across machines.

The disk shuffle is Dask's default for merging, sorting and grouping. Dask chooses it before a
scheduler sees the graph. Its tasks append rows to a partd, which is a key-value store in one
temporary folder. On several machines, each reader would silently miss the rows that were written
elsewhere. A task that ran twice would also add its rows twice.

`nodes.py` therefore replaces the shuffle's three steps with the functions in this file. They keep
the rows in blobs:

1. A writer splits one input partition into a share for each output partition. It stores the shares
   in blobs and returns their names.
2. The barrier, a single task that runs after all writers, collects their results in a list.
3. A reader builds one output partition by loading its share from each writer. Readers are
   identified by the number of their output partition.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterator
from typing import Any

from dask.sizeof import sizeof

import grid
from grid.api.extension import get_shared

BLOB_BYTES_MIN = 4 << 20
"""The shares of consecutive readers are packed into one blob until it reaches this size.

Otherwise a shuffle would create a blob for every pair of a writer and a reader.
"""


class Written(list[tuple[int, str, int]]):
    """The list of one writer's blobs. Each entry is a tuple of three values: the number of the last
    reader that has a share in the blob, the blob's name, and the blob's size.

    A reader receives every writer's list as an argument, but needs only one blob from each list.
    The grid fetches the blob of every `grid.Ref` in a task's arguments before the task starts. To
    avoid fetching all blobs for every reader, the entries are plain tuples instead of `grid.Ref`
    objects.
    """


class _Partd:
    """An in-memory substitute for a partd, with the methods that Dask's shuffle tasks call.

    A writer's partd collects `_shares` through `append`. A reader's partd is made with that
    reader's rows as its `content`, which `get` returns.
    """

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
        """Store the appended shares in blobs, and return the list of those blobs."""
        written = Written()
        blob = {}
        size = 0
        for reader in sorted(self._shares):
            blob[reader] = self._shares.pop(reader)
            size += sizeof(blob[reader])
            if size >= BLOB_BYTES_MIN or not self._shares:
                ref = grid.put(blob)
                written.append((reader, ref.name, ref.size))
                blob = {}
                size = 0
        return written


def _write(write: Any, first: Any, second: Any, readers: Any, _folder: None, *more: Any) -> Written:
    """Run Dask's function `write` on an in-memory partd, and store the shares that it appends.

    `first`, `second` and `readers` are passed through. They are `(df, col, _filter)` for a data
    frame, and `(grouper, sequence, npartitions)` for a bag. `_folder` takes the place of Dask's
    partd.
    """
    partd = _Partd()
    write(first, second, readers, partd, *more)
    return partd.store()


def _frame_barrier(_barrier: Any, writers: list[Written]) -> list[Written]:
    return list(writers)


def _bag_barrier(_barrier: Any, *writers: Written) -> list[Written]:
    return list(writers)


def _pieces(writers: list[Written], reader: int, copy: bool) -> Iterator[Any]:
    """Yield the pieces that the writers stored for `reader`.

    Unless `copy` is true, the pieces may be shared with other tasks and must not be modified.
    """
    for blobs in writers:
        # Each entry begins with its last reader, so the first that reaches `reader` has its share.
        index = bisect.bisect_left(blobs, reader, key=lambda blob: blob[0])
        if index < len(blobs):
            ref: grid.Ref[dict[int, list[Any]]] = grid.Ref(*blobs[index][1:])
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
"""The names of the callables with which Dask creates the partd.

Their nodes in the task graph are replaced by None. Dask might use a shuffle step that `STEPS`
doesn't list. Such a step fails for lack of a partd, instead of silently losing rows.
"""
STEPS: dict[str, Callable[..., Any]] = {
    "dask.dataframe.dask_expr._shuffle.DiskShuffle._shuffle_group": _write,
    "dask.dataframe.shuffle.barrier": _frame_barrier,
    "dask.dataframe.shuffle.collect": _read_frame,
    "dask.bag.core.partition": _write,
    "dask.bag.chunk.barrier": _bag_barrier,
    "dask.bag.core.collect": _read_bag,
}
"""Our replacement for each of Dask's shuffle functions. A replacement receives Dask's original
function as its first argument.
"""
