"""Pickles a future argument as an empty buffer, which is filled with the future's value later.

The arguments of a call are copied when it is submitted, but the futures among them may have no
values yet. A future is therefore pickled as "load the value in the next out-of-band buffer", with a
`FutureBuffer` for that buffer. Filling in the value means replacing the buffer. Nothing is pickled
twice, and a future can be at any depth of an argument.

For example, `grid.submit(g, [future, 5])` goes through these steps:

    at submission       pickle: [load_value(buffer 0), 5]    buffer 0: an empty `FutureBuffer`
    after `filled`      the same pickle                      buffer 0: the future's pickled result
    in the worker       `load_value` unpickles buffer 0, and `g` gets [result, 5]

Results travel in *segments*, which are batches of pickled values (`grid.ipc.segment_format`). The
buffer is a segment with one value. `Splitter` cuts it from the segment in which the result arrived,
so the caller never unpickles a user's object in order to pass it on. For a large result, that one
value is a `Stored`, which only names the blob from which the worker loads the result.

Pickles name the functions `load_value` and `load_stored`, which must not be renamed or moved.
"""

from __future__ import annotations

import pickle
from bisect import bisect_right
from typing import Any, NamedTuple

from grid.api.call_types import BlobNames, Reduced
from grid.api.channel import requests
from grid.api.pickling import serialize, values
from grid.api.pickling.unsendable import FUTURE_ADVICE
from grid.api.pickling.values import FutureBuffer, Pickled
from grid.ipc.segment_format import CHUNK, HEAD, MAGIC, ONE
from grid.ipc.wire import Buffer

MISPLACED = f"a future can't be sent here: {FUTURE_ADVICE}"
_CLASS_AT = b"class_at"
"""These bytes appear in every pickle that refers to its segment's table of classes."""


def reduce_future(future: Any) -> Reduced:
    """Implement `__reduce__` for a future. Raises TypeError unless it is part of an argument."""
    if not values.is_in_call():
        raise TypeError(MISPLACED)
    buffer = FutureBuffer()
    buffer.future = future
    return load_value, (pickle.PickleBuffer(buffer),)


def futures_in(item: Pickled) -> list[Any]:
    """Return the futures among a call's pickled arguments, in the order of their appearance."""
    return [view.obj.future for view in item.buffers if type(view.obj) is FutureBuffer]


def filled(item: Pickled, segments: list[bytes], refs: BlobNames = ()) -> Pickled:
    """Return `item` with one of `segments` for each future. `refs` names their blobs."""
    remaining_segments = iter(segments)
    buffers = [
        memoryview(next(remaining_segments)) if type(view.obj) is FutureBuffer else view
        for view in item.buffers
    ]
    return Pickled(item.parts, buffers, (*item.refs, *refs), item.classes)


def load_value(segment: Buffer) -> Any:
    """Return the value that has taken the place of a future."""
    if not len(segment):
        # An argument has pickled the future by itself, so its buffer was never found.
        raise TypeError(MISPLACED)
    return serialize.load_results(bytearray(segment))[0]


def load_stored(blob: str, size: int, position: int) -> Any:
    """Return the value at `position` of the stored segment of results. Its arrays are writable."""
    data = serialize.map_file(requests.current().fetch(blob, size))
    return serialize.load_results(data, position, position + 1)[0]


class Stored(NamedTuple):
    """The location of a large value. It is unpickled as the value itself."""

    blob: str
    size: int
    position: int

    def __reduce__(self) -> Reduced:
        return load_stored, tuple(self)


def segment_of(value: Any) -> bytes:
    """Return a segment that holds only `value`."""
    return b"".join(serialize.dump_results([value]))


class Splitter:
    """Cuts single values out of a segment of results, without running any of the user's code.

    A segment has a header, a table with one row per *chunk* (a pickle of values), the pickle of the
    classes that the values need, and then the chunks.

    Apart from those classes, the bytes that are cut out don't depend on the segment's other values.
    If the script is restarted, a call with a future therefore has the same argument bytes, however
    the results were batched, and is matched with its recorded result.
    """

    def __init__(self, data: Buffer) -> None:
        self._view = memoryview(data)
        # A row is a chunk's (length, number of scalars, number of out-of-band buffers). `start` and
        # `length` locate the classes.
        _, _, self._rows, _, start, length = serialize.read_tables(self._view)
        self._classes = self._view[start : start + length]
        self._firsts: list[int] = []
        """The position of the first value in each chunk. A chunk is one pickle of the segment."""
        self._starts: list[int] = []
        """The byte offset of each chunk."""
        self._scalars: dict[int, Any] = {}
        """The chunks of scalars that have been unpickled, by their index."""
        first = 0
        start += length
        for length, count, _ in self._rows:
            self._firsts.append(first)
            self._starts.append(start)
            first += count or 1
            start += length

    def small(self, position: int) -> bytes | None:
        """Return a segment with only the value at `position`, or None if that value is large."""
        row = bisect_right(self._firsts, position) - 1
        (length, count, buffers), start = self._rows[row], self._starts[row]
        # A chunk holds `count` scalars or, if that is 0, a single value of any type.
        if count:
            if row not in self._scalars:
                self._scalars[row] = pickle.loads(self._view[start : start + length])
            return segment_of(self._scalars[row][position - self._firsts[row]])
        if buffers or length >= values.OUT_OF_BAND_BYTES:
            return None
        chunk = bytes(self._view[start : start + length])
        classes = self._classes if _CLASS_AT in chunk else b""
        # This heads a segment with no flags, one chunk and no buffers.
        head = HEAD.pack(MAGIC, ONE, 0, 1, 0, len(classes))
        return b"".join((head, CHUNK.pack(length, 0, 0), classes, chunk))
