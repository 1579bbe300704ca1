"""Writes and reads segments. A segment holds the pickled arguments or results of consecutive tasks.

Segments are the unit in which arguments and results are sent between the script's process and the
workers, and in which they are stored. Each task's value in a segment is called an *item*. A *chunk*
is one pickle within a segment. It holds either one item, or a list of consecutive scalars (such as
numbers and short strings), which are much faster to pickle together. The layout is:

    header | chunk table | buffer table | pickled classes | chunks | buffers

For example, the items `1, 2, 3, big_array` give two chunks. The first is the list `[1, 2, 3]`, and
its row in the chunk table is (length, 3 scalars, 0 buffers). The second is the array's pickle, with
the row (length, 0 scalars, 1 buffer). The array's data is an out-of-band buffer of pickle protocol
5, and lies at the end. `grid.ipc.segment_format` defines the fields.

- An item is pickled when it is added, because a task or generator may reuse the object afterwards.
  Large buffers are not copied at that point (see `values.Pickled`).
- Large buffers are aligned to `ALIGNMENT` bytes, so that arrays can use a memory-mapped segment
  without a copy.
- A segment's bytes depend only on its items.
- Each class that the script defines is stored once per segment. An item refers to a class by the
  hash of the class's pickle. An item can therefore be hashed without reading the pickled classes.

A segment of results may have one more chunk at its end. It holds the *file changes*, which describe
the files that the tasks wrote.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import pickle
import struct
import types
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, repeat
from operator import itemgetter
from typing import Any, NamedTuple, TypeAlias

from grid.api.call_types import BlobNames, Function
from grid.api.errors import UnpicklableResult
from grid.api.pickling import unloadable
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.classes import loading
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.exceptions import limit
from grid.api.pickling.paths import relocatable, with_secrets, without_secrets
from grid.api.pickling.values import (
    OUT_OF_BAND_BYTES,
    BlobRead,
    Pickled,
    RecordPickler,
    is_large,
    pickle_value,
)
from grid.ipc.frames import size_of
from grid.ipc.segment_format import (
    ALIGNMENT,
    BUFFER,
    CHUNK,
    HAS_FILES,
    HAS_REFS,
    HEAD,
    MAGIC,
    MANY,
    ONE,
    STORED,
)
from grid.ipc.wire import Buffer, Read
from grid.platform.memory import keep_freed_memory
from grid.platform.signals import open_raw

EXCEPTION_BYTES_MAX = 1 << 20
"""The size limit for a pickled exception, which has to fit into a single message. If an exception
can't be reduced to this size, the caller receives only its text.
"""
READ_BYTES_MIN = 64 << 10
"""The smallest read of a blob that is reported to the scheduler. The scheduler uses these reports
to run a task on a machine that already has the blob.
"""
GATHERED_BYTES_MAX = 4 << 20
"""Large results share a segment up to this size. Passing a segment from a worker to the script
costs as much as copying a few megabytes.
"""
RECORDS_MIN = 64
"""This many items in a segment or a bundle are small ones, which are worth trying as records."""

GENERATORS = (types.GeneratorType, types.AsyncGeneratorType, types.CoroutineType)
_RESULT_LOAD_ERROR = "the task's result", UnpicklableResult
_ARGUMENT_LOAD_ERROR = "the task's input", TypeError
"""These pairs hold the wording and the error type for an item that fails to load."""


_Rows: TypeAlias = list[tuple[int, int, int]]
"""A segment's chunk table, with each pickle's length, number of scalars and number of buffers."""


class SegmentError(ValueError):
    """The bytes are not a valid segment."""


# ---- writing segments ----


class SegmentWriter:
    """Collects values into one segment.

    `kind` says how an item is passed to a function (see `Segment`). `table` collects the script's
    classes that the values use. Several writers may share one table.
    """

    flags = 0
    """Bits that the writer's user adds to the header's flags, as for `grid.ipc.verification`."""

    def __init__(self, kind: int = ONE, table: ClassTable | None = None) -> None:
        self.kind = kind
        self.count = 0
        """The number of items added so far."""
        self.size = 0
        """The approximate number of bytes collected so far. Numbers that `add` has put aside to be
        pickled together are counted only after `flush`.
        """
        self.reads: list[Read] = []
        """The large reads from blobs that the segment's tasks will make. Each has at least
        `READ_BYTES_MIN` bytes. Each entry starts with the position of the task's item in the
        segment.
        """
        self._table = ClassTable() if table is None else table
        self._pending_scalars: list[Any] = []
        """Consecutive scalars that `flush` will pickle as one chunk. `count` already includes them,
        and `size` includes their estimated size, `_pending_scalar_bytes`.
        """
        self._pending_scalar_bytes = 0
        self._rows: list[bytes] = []
        """The encoded rows of the chunk table (see `_Rows`)."""
        self._parts: list[Buffer] = []
        """The chunks' pickles, in order. A large pickle may consist of several parts."""
        self._buffers: list[memoryview] = []
        """The out-of-band buffers of all chunks, in order."""
        self._refs: dict[str, None] = {}
        """The hex hashes of the blobs to fetch before the tasks run, as an ordered set."""
        self._classes: dict[bytes, None] = {}
        """The hashes of the script's classes that the items use, as an ordered set."""
        self._files: list[tuple[int, list[Any]]] = []
        """The tasks' file changes, each with the position of the task's item."""

    def attach(self, position: int, files: list[Any]) -> None:
        """Attach a task's file changes to the item at `position`."""
        self._files.append((position, files))

    def add(self, value: Any) -> None:
        """Add one value in its current state. If pickling raises an exception, nothing is added."""
        kind = type(value)
        if kind not in SCALARS or is_large(value):
            self.add_pickled(pickle_value(value, self._table))
            return
        self._pending_scalars.append(value)
        self.count += 1
        if kind is str or kind is bytes:
            self._pending_scalar_bytes += len(value)
            self.size += len(value)

    def add_records(self, values: Sequence[Any], size_max: int) -> int:
        """Add leading values that are quick to pickle, and return their number, which may be 0.

        The segment gets the same bytes as from `add`, and its size stays below `size_max`.
        """
        if self._pending_scalars or not SCALARS.isdisjoint(map(type, values)):
            return 0
        pickles: list[bytes] = []
        size = self.size
        for pickled in map(RecordPickler().dumps, values):
            if pickled is None or size + CHUNK.size + len(pickled) >= size_max:
                break
            size += CHUNK.size + len(pickled)
            pickles.append(pickled)
        self._rows += map(CHUNK.pack, map(len, pickles), repeat(0), repeat(0))
        self._parts += pickles
        self.size = size
        self.count += len(pickles)
        return len(pickles)

    def add_scalars(self, values: list[Any]) -> None:
        """Add a list of numbers. They are pickled with the scalars before and after them."""
        size = len(pickle.dumps(values, 5))
        self._pending_scalars += values
        self._pending_scalar_bytes += size
        self.size += size
        self.count += len(values)

    def flush(self) -> None:
        """Pickle the scalars that are waiting."""
        if self._pending_scalars:
            # `add_batch` counts these scalars again, with their exact size.
            self.count -= len(self._pending_scalars)
            self.size -= self._pending_scalar_bytes
            self._pending_scalar_bytes = 0
            scalars = self._pending_scalars
            self._pending_scalars = []
            self.add_batch(scalars)

    def add_batch(self, values: Sequence[Any]) -> None:
        """Add all values of a range or of a sequence of scalars, as a single pickle."""
        if self._pending_scalars:
            self.flush()
        # `relocatable` lets the loading process insert its own path for the job's folder.
        data = relocatable(pickle.dumps(values, 5))
        self._rows.append(CHUNK.pack(len(data), len(values), 0))
        self._parts.append(data)
        self.size += len(data) + CHUNK.size
        self.count += len(values)

    def add_pickled(self, item: bytes | Pickled) -> None:
        """Add an item that `pickle_value` or `pickle_call` has pickled with this writer's table.

        The item is plain bytes if it is small and needs no buffers, blobs or classes of the script.
        """
        if self._pending_scalars:
            self.flush()
        self.count += 1
        if type(item) is bytes:
            self._rows.append(CHUNK.pack(len(item), 0, 0))
            self._parts.append(item)
            self.size += len(item) + CHUNK.size
            return
        assert isinstance(item, Pickled)
        if item.classes:
            self._classes.update(dict.fromkeys(item.classes))
        # `item.length` is the size of the pickle alone, and `item.size` includes its buffers.
        self._rows.append(CHUNK.pack(item.length, 0, len(item.buffers)))
        self._parts += item.parts
        self._buffers += item.buffers
        self.size += item.size + CHUNK.size
        # `item.refs` names the blobs that the value needs. A `BlobRead` is such a name that also
        # says how the task will read the blob, and whether to fetch it before the task starts.
        for name in item.refs:
            if not isinstance(name, BlobRead) or name.prefetch:
                self._refs[str(name)] = None
            # `read[1]` is the number of bytes that the task will read.
            if isinstance(name, BlobRead) and name.read[1] >= READ_BYTES_MIN:
                self.reads.append((self.count - 1, *name.read))

    @property
    def refs(self) -> BlobNames:
        """The hex names of the blobs that must be fetched before the segment's tasks run."""
        return tuple(self._refs)

    def finish(self) -> tuple[list[Buffer], int]:
        """Return the segment as a list of consecutive parts, and its length in bytes.

        The length is a multiple of `ALIGNMENT`.
        """
        self.flush()
        classes = self._table.dump(self._classes) if self._classes else b""
        flags = self.flags | HAS_REFS if self._refs else self.flags
        if self._files:
            flags |= HAS_FILES
            self.add_pickled(pickle_value(self._files, ClassTable()))
        head = HEAD.pack(MAGIC, self.kind, flags, len(self._rows), len(self._buffers), len(classes))
        # `end` is the offset after everything placed so far. Each buffer follows at the next
        # aligned offset, and `tail` collects the buffers with their padding.
        end = (
            len(head)
            + CHUNK.size * len(self._rows)
            + BUFFER.size * len(self._buffers)
            + len(classes)
            + size_of(self._parts)
        )
        buffer_table: list[bytes] = []
        tail: list[Buffer] = []
        for view in self._buffers:
            padding = -end % ALIGNMENT
            buffer_table.append(BUFFER.pack(end + padding, view.nbytes))
            tail += (bytes(padding), view)
            end += padding + view.nbytes
        padding = -end % ALIGNMENT
        front = b"".join((head, *self._rows, *buffer_table, classes))
        # A small segment is joined into one part. A large segment stays in parts, to avoid a copy.
        if end < 4 * OUT_OF_BAND_BYTES:
            return [b"".join((front, *self._parts, *tail, bytes(padding)))], end + padding
        return [front, *self._parts, *tail, bytes(padding)], end + padding


def dump_segment(items: Iterable[Any], kind: int = ONE) -> tuple[list[Buffer], BlobNames]:
    """Return the parts of a segment that holds `items`, and the blobs that the items need."""
    writer = SegmentWriter(kind)
    for item in items:
        writer.add(item)
    return writer.finish()[0], writer.refs


# ---- reading segments ----


class Segment(NamedTuple):
    """The loaded items of a segment.

    `kind` says what each item is:

    - `ONE`: a single argument.
    - `MANY`: a tuple of arguments.
    - `CALL`: a pair of `args` and `kwargs`.

    `has_refs` is true if an item needs a blob.
    """

    kind: int
    items: Sequence[Any]
    has_refs: bool

    def bind(self, function: Function) -> Callable[[Any], Any]:
        """Return a callable that takes one item and calls `function` with the item's arguments.

        An argument may be a `Ref`, the handle of an object that `grid.put` has stored. The callable
        passes it unchanged. Use `grid.api.refs.bind` to pass the stored object instead.
        """
        if self.kind == ONE:
            return function
        if self.kind == MANY:
            return lambda item: function(*item)

        def call(item: Any) -> Any:
            # The item is (args, kwargs), and `kwargs` may be None.
            if item[1]:
                return function(*item[0], **item[1])
            return function(*item[0])

        return call


def read_tables(
    view: memoryview,
) -> tuple[int, int, _Rows, list[memoryview], int, int]:
    """Parse a segment's header and tables. Raise SegmentError if they are invalid.

    Return the kind, the flags, the rows of the chunk table, the out-of-band buffers, and the offset
    and length of the pickled classes. The chunk table has one row for each pickle of items.
    """
    try:
        magic, kind, flags, chunk_count, buffer_count, classes_length = HEAD.unpack_from(view)
        if magic != MAGIC:
            raise SegmentError(
                f"these bytes are not a batch of arguments or results: they begin with {magic!r}. "
                "This is damaged data or a bug in peergrid: report it if it happens again"
            )
        buffer_table_start = HEAD.size + CHUNK.size * chunk_count
        classes_start = buffer_table_start + BUFFER.size * buffer_count
        rows = list(CHUNK.iter_unpack(view[HEAD.size : buffer_table_start]))
        out_of_band = (
            [
                view[offset : offset + length]
                for offset, length in BUFFER.iter_unpack(view[buffer_table_start:classes_start])
            ]
            if buffer_count
            else []
        )
    except struct.error as error:
        raise SegmentError(
            f"these {len(view)} bytes are not a batch of arguments or results: {error}. "
            "This is damaged data or a bug in peergrid: report it if it happens again"
        ) from error
    return kind, flags, rows, out_of_band, classes_start, classes_length


def chunks_of(
    data: Buffer,
) -> tuple[int, memoryview, list[tuple[memoryview, int, list[memoryview]]]]:
    """Split a segment without loading it. Raise SegmentError if it is invalid.

    Return its kind, the pickle of its classes, and each chunk's pickle, number of scalars (0 for a
    single item) and buffers.
    """
    view = memoryview(data)
    kind, _, rows, out_of_band, classes_start, classes_length = read_tables(view)
    offset = classes_start + classes_length
    first_buffer = 0
    chunks = []
    for length, scalar_count, buffer_count in rows:
        chunks.append(
            (
                view[offset : offset + length],
                scalar_count,
                out_of_band[first_buffer : first_buffer + buffer_count],
            )
        )
        offset += length
        first_buffer += buffer_count
    return kind, view[classes_start : classes_start + classes_length], chunks


def load_segment(
    data: Buffer | mmap.mmap, lo: int = 0, hi: int | None = None, is_result: bool = False
) -> Segment:
    """Load the items from index `lo` up to, but not including, `hi`.

    Raise SegmentError if the bytes are not a segment. Errors from unpickling propagate, as
    `unloadable.explain` describes. `is_result` only affects their wording and type.
    """
    view = memoryview(data)
    kind, flags, rows, out_of_band, start, classes_length = read_tables(view)
    if flags & HAS_FILES:
        # The last chunk holds file changes instead of an item.
        rows.pop()
    # The chunks look their classes up in `loading.classes`. Unpickling an item may load another
    # segment, so the previous value is restored afterwards.
    outer_classes = loading.classes
    if classes_length:
        loading.classes = pickle.loads(view[start : start + classes_length])
        start += classes_length
    try:
        # A single chunk of scalars is already the sequence of items. `rows[0][1]` is their number.
        if len(rows) == 1 and rows[0][1]:
            items: Sequence[Any] = pickle.loads(view[start:], buffers=out_of_band)
            return Segment(
                kind,
                items if lo == 0 and hi in (None, len(items)) else items[lo:hi],
                bool(flags & HAS_REFS),
            )
        # More large segments are likely to follow, and reusing freed memory for their items is
        # faster than getting it from the kernel again.
        if len(rows) > 1 and len(view) > 2 * OUT_OF_BAND_BYTES:
            keep_freed_memory(2 * GATHERED_BYTES_MAX)
        # A `STORED` segment holds an object from `grid.put`, so errors don't call it a result.
        items = _load_chunks(view, start, rows, out_of_band, lo, hi, is_result and kind != STORED)
        return Segment(kind, items, bool(flags & HAS_REFS))
    finally:
        loading.classes = outer_classes


def _load_chunks(
    view: memoryview,
    start: int,
    rows: _Rows,
    out_of_band: list[memoryview],
    lo: int,
    hi: int | None,
    is_result: bool,
) -> list[Any]:
    """Return the items [lo, hi), unpickling only the chunks that hold any of them.

    The first chunk begins at the byte offset `start`. In the loop, a chunk holds the items [index,
    end_index). Its `scalar_count` is 0 if it holds a single item instead of a list of scalars.
    """
    loads = pickle.loads
    # Records come by the thousand, and the loop below would take as long as unpickling them. It
    # still explains an error.
    if len(rows) >= RECORDS_MIN and not (out_of_band or any(map(itemgetter(1), rows))):
        ends = [*accumulate(map(itemgetter(0), rows), initial=start)]
        chunks = map(view.__getitem__, map(slice, ends[lo:hi], ends[lo + 1 :]))
        with contextlib.suppress(Exception):
            return [*map(loads, chunks)]
    items: list[Any] = []
    index = first_buffer = 0
    for length, scalar_count, buffer_count in rows:
        end_index = index + (scalar_count or 1)
        if end_index > lo and (hi is None or index < hi):
            chunk = view[start : start + length]
            try:
                value = (
                    loads(chunk, buffers=out_of_band[first_buffer : first_buffer + buffer_count])
                    if buffer_count
                    else loads(chunk)
                )
            except Exception as error:
                what, error_type = _RESULT_LOAD_ERROR if is_result else _ARGUMENT_LOAD_ERROR
                unloadable.explain(
                    error,
                    what,
                    chunk,
                    out_of_band[first_buffer : first_buffer + buffer_count],
                    error_type,
                )
                raise
            if not scalar_count:
                items.append(value)
            elif index < lo or (hi is not None and end_index > hi):
                items.extend(value[max(lo - index, 0) : None if hi is None else hi - index])
            else:
                # We avoid `+=`, which would perform an addition if `value` were a numpy array.
                items.extend(value)
        start += length
        first_buffer += buffer_count
        index = end_index
    return items


def map_file(path: str, private: bool = True) -> memoryview:
    """Map a file into memory.

    If `private` is true, the memory is writable, but writes never reach the file. Otherwise the
    memory is read-only.
    """
    with open_raw(path) as file:
        if not os.fstat(file.fileno()).st_size:
            return memoryview(b"")
        return memoryview(
            mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY if private else mmap.ACCESS_READ)
        )


# ---- results ----


class ResultWriter(SegmentWriter):
    """Collects the values that tasks returned into one segment."""

    _held_bytes = 0
    """The segment's size at the previous call of `hold`."""

    def pickles(self) -> list[Buffer]:
        """Return the pickles of the results so far, without their out-of-band buffers."""
        self.flush()
        return self._parts

    def hold(self) -> bool:
        """Return True if the segment should wait for another large result before it is sent.

        Sending a segment has a fixed cost, which several large results can share (see
        `GATHERED_BYTES_MAX`). Return False if the latest result is small, or if another of its size
        would not fit. A segment that waits copies its buffers, which the next task could change.
        """
        latest_bytes = self.size - self._held_bytes
        self._held_bytes = self.size
        if not OUT_OF_BAND_BYTES <= latest_bytes <= GATHERED_BYTES_MAX - self.size:
            return False
        keep_freed_memory(2 * GATHERED_BYTES_MAX)
        self._parts = list(map(bytes, self._parts))
        self._buffers = [
            view if type(view.obj) is bytes else memoryview(bytes(view)) for view in self._buffers
        ]
        return True

    def add(self, value: Any) -> None:
        """Add a task's result. Raise TypeError if it is a generator or coroutine. Errors from
        pickling propagate.
        """
        if isinstance(value, GENERATORS):
            what = (
                "generator"
                if isinstance(value, types.GeneratorType)
                else "coroutine or asynchronous generator"
            )
            raise TypeError(
                f"the task returned a {what}, which can't leave its process: return a list instead"
            )
        super().add(value)

    def add_or_separate(self, value: Any, size_min: int) -> ResultWriter | None:
        """Do the same as `add`, unless the value has at least `size_min` bytes. In that case,
        return a new writer that holds only this value.
        """
        if isinstance(value, GENERATORS) or (type(value) in SCALARS and not is_large(value)):
            self.add(value)
            return None
        item = pickle_value(value, self._table)
        if (item.size if isinstance(item, Pickled) else len(item)) < size_min:
            self.add_pickled(item)
            return None
        separate_writer = ResultWriter(table=self._table)
        separate_writer.add_pickled(item)
        return separate_writer


def dump_results(values: Iterable[Any]) -> list[Buffer]:
    """Return the parts of a segment that holds the results of consecutive tasks."""
    writer = ResultWriter()
    for value in values:
        writer.add(value)
    return writer.finish()[0]


def load_results(data: Buffer | mmap.mmap, lo: int = 0, hi: int | None = None) -> Sequence[Any]:
    """Load the results from index `lo` up to, but not including, `hi`."""
    return load_segment(data, lo, hi, is_result=True).items


def has_files(data: Buffer) -> bool:
    """Return True if a result segment carries file changes. `data` may be just its header."""
    # Byte 3 of the header holds the flags.
    return len(data) >= HEAD.size and bool(data[3] & HAS_FILES)


def files_in(data: Buffer | mmap.mmap) -> dict[int, list[Any]]:
    """Return the file changes in a result segment, by the position of their result."""
    view = memoryview(data)
    if not has_files(view[: HEAD.size]):
        return {}
    # Item 2 of `chunks_of` is the list of chunks, of which the file changes are the last.
    chunk, _, buffers = chunks_of(view)[2][-1]
    return dict(pickle.loads(chunk, buffers=buffers))


def dump_exception(error: BaseException | None, files: list[Any] | None = None) -> bytes:
    """Return a segment that holds a task's exception and the task's file changes, `files`.

    The pickled exception must fit into `EXCEPTION_BYTES_MAX`, and unpickling it must give an
    exception of the original type. If either check fails, up to two more attempts are made. They
    replace large or unpicklable attributes with substitutes. If those attempts fail too, the
    segment holds None instead of the exception. If there is neither a usable exception nor a file
    change, the result is b"".
    """
    # The pickler reads `limit.part_bytes`, and replaces any larger part of the exception. None
    # means that nothing is replaced.
    for part_bytes in (None, EXCEPTION_BYTES_MAX // 16, 0) if error is not None else ():
        limit.part_bytes = part_bytes
        try:
            data = _dump_failure(error, None)
            if len(data) <= EXCEPTION_BYTES_MAX and type(load_results(data)[0]) is type(error):
                # `relocatable` misses a secret that is quoted in a URL, or is part of some bytes.
                if (concealed := without_secrets(data)) != data:
                    return _dump_failure(_Concealed(concealed), files)
                return _dump_failure(error, files) if files else data
        except Exception:
            # A user's pickling methods may raise anything.
            continue
        finally:
            limit.part_bytes = None
    return _dump_failure(None, files) if files else b""


class _Concealed:
    """An exception's segment without the job's secrets. It is unpickled as the exception itself."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_concealed, (self._data,)


def _load_concealed(data: bytes) -> BaseException | None:
    """Load the exception of a `_Concealed`. Pickles call this function by name."""
    return load_exception(with_secrets(data))


def _dump_failure(error: BaseException | _Concealed | None, files: list[Any] | None) -> bytes:
    writer = ResultWriter()
    writer.add(error)
    if files:
        writer.attach(0, files)
    return b"".join(writer.finish()[0])


def load_exception(data: Buffer) -> BaseException | None:
    """Load the exception that `dump_exception` pickled. Return None if there is none, or if this
    process can't load it.
    """
    if not len(data):
        return None
    try:
        error = load_results(data)[0]
    except Exception:
        return None
    return error if isinstance(error, BaseException) else None
