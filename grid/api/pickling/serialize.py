"""Segments: the pickled arguments or results of a short run of tasks.

- Objects are frozen when they are added: a task or generator may reuse them afterwards.
- Large buffers are aligned to ALIGNMENT bytes, so that a mapped segment is used in place.
- A segment's bytes depend on its items alone. Classes of `__main__` travel once per segment, and
  items name them by their content, so an item's digest doesn't involve the pickled classes.

`grid.ipc.segment_format` describes the bytes.
"""

from __future__ import annotations

import mmap
import os
import pickle
import struct
import types
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.classes import loading
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.exceptions import limit
from grid.api.pickling.paths import relocatable
from grid.api.pickling.values import (
    OUT_OF_BAND_BYTES,
    BlobRead,
    Pickled,
    is_large,
    nbytes,
    pickle_value,
)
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
)
from grid.ipc.wire import Buffer, Read

EXCEPTION_BYTES_MAX = 1 << 20
"""Of a larger exception only the text reaches the caller, since it travels in a frame."""
READ_BYTES_MIN = 64 << 10
"""Where less of a blob is read, that has no say in where the task runs."""

GENERATORS = (types.GeneratorType, types.AsyncGeneratorType, types.CoroutineType)


class SegmentError(ValueError):
    """The bytes are no segment."""


# ---- writing segments ----------------------------------------------------------------------------


class SegmentWriter:
    """Gathers values into one segment. `table`: their classes, which several segments may share."""

    flags = 0
    """Further ones for the head: see `grid.ipc.verification`."""

    def __init__(self, kind: int = ONE, table: ClassTable | None = None) -> None:
        self.kind = kind
        self.count = 0
        self.size = 0
        """Bytes gathered so far, but for scalars not flushed yet."""
        self.reads: list[Read] = []
        """Of blobs, by the position of the value that names them."""
        self._table = ClassTable() if table is None else table
        self._run: list[Any] = []
        self._run_size = 0
        self._rows: list[bytes] = []
        self._parts: list[Buffer] = []
        self._buffers: list[memoryview] = []
        self._refs: dict[str, None] = {}
        self._classes: dict[bytes, None] = {}
        self._files: list[tuple[int, list[Any]]] = []

    def attach(self, position: int, files: list[Any]) -> None:
        """Have the value at this position bring these changes of files along."""
        self._files.append((position, files))

    def add(self, value: Any) -> None:
        """Add one value, frozen as it is now. If pickling raises, nothing is added."""
        if type(value) in SCALARS and not is_large(value):
            self._run.append(value)
            self.count += 1
            if type(value) is str or type(value) is bytes:
                self._run_size += len(value)
                self.size += len(value)
            return
        large = is_large(value) or (
            self.kind == MANY and type(value) is tuple and any(map(is_large, value))
        )
        self.add_pickled(pickle_value(value, self._table, large))

    def add_scalars(self, values: list[Any]) -> None:
        """Add numbers. They make one chunk with the scalars beside them."""
        size = len(pickle.dumps(values, 5))
        self._run += values
        self._run_size += size
        self.size += size
        self.count += len(values)

    def flush(self) -> None:
        """Pickle the scalars gathered."""
        if self._run:
            self.count -= len(self._run)
            self.size -= self._run_size
            self._run_size = 0
            run, self._run = self._run, []
            self.add_batch(run)

    def add_batch(self, values: Sequence[Any]) -> None:
        """Add the values of a range, or of a sequence of scalars that nobody will change."""
        if self._run:
            self.flush()
        data = relocatable(pickle.dumps(values, 5))
        self._rows.append(CHUNK.pack(len(data), len(values), 0))
        self._parts.append(data)
        self.size += len(data) + CHUNK.size
        self.count += len(values)

    def add_pickled(self, item: bytes | Pickled) -> None:
        """Add what `pickle_value` or `pickle_call` returned for this writer's class table."""
        if self._run:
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
        self._rows.append(CHUNK.pack(item.length, 0, len(item.buffers)))
        self._parts += item.parts
        self._buffers += item.buffers
        self.size += item.size + CHUNK.size
        for name in item.refs:
            if not isinstance(name, BlobRead) or name.prefetch:
                self._refs[str(name)] = None
            if isinstance(name, BlobRead) and name.read[1] >= READ_BYTES_MIN:
                self.reads.append((self.count - 1, *name.read))

    @property
    def refs(self) -> tuple[str, ...]:
        """Hex names of the blobs its tasks will read."""
        return tuple(self._refs)

    def finish(self) -> tuple[list[Buffer], int]:
        """Return the segment's parts and its length in bytes, a multiple of ALIGNMENT."""
        self.flush()
        classes = self._table.dump(self._classes) if self._classes else b""
        flags = self.flags | HAS_REFS if self._refs else self.flags
        if self._files:
            flags |= HAS_FILES
            self.add_pickled(pickle_value(self._files, ClassTable()))
        head = HEAD.pack(MAGIC, self.kind, flags, len(self._rows), len(self._buffers), len(classes))
        end = (
            len(head)
            + CHUNK.size * len(self._rows)
            + BUFFER.size * len(self._buffers)
            + len(classes)
        )
        end += sum(map(nbytes, self._parts))
        table: list[bytes] = []
        tail: list[Buffer] = []
        for view in self._buffers:
            padding = -end % ALIGNMENT
            table.append(BUFFER.pack(end + padding, view.nbytes))
            tail += (bytes(padding), view)
            end += padding + view.nbytes
        padding = -end % ALIGNMENT
        front = b"".join((head, *self._rows, *table, classes))
        if end < 4 * OUT_OF_BAND_BYTES:
            return [b"".join((front, *self._parts, *tail, bytes(padding)))], end + padding
        return [front, *self._parts, *tail, bytes(padding)], end + padding


def dump_segment(items: Iterable[Any], kind: int = ONE) -> tuple[list[Buffer], tuple[str, ...]]:
    """Return the parts of a segment with these items, and the names of the blobs it refers to."""
    writer = SegmentWriter(kind)
    for item in items:
        writer.add(item)
    return writer.finish()[0], writer.refs


# ---- reading segments ----------------------------------------------------------------------------


class Segment(NamedTuple):
    """Items of one kind (ONE, MANY or CALL)."""

    kind: int
    items: Sequence[Any]
    has_refs: bool

    def bind(self, function: Callable[..., Any]) -> Callable[[Any], Any]:
        """Return a callable that takes one item. Refs stay Refs (see `grid.api.refs.bind`)."""
        if self.kind == ONE:
            return function
        if self.kind == MANY:
            return lambda item: function(*item)
        return lambda item: function(*item[0], **item[1]) if item[1] else function(*item[0])


def _read_tables(
    view: memoryview,
) -> tuple[int, int, list[tuple[int, int, int]], list[memoryview], int, int]:
    """Return kind, flags, CHUNKs, buffers, where the classes' pickle begins, and its length."""
    try:
        magic, kind, flags, chunks, buffers, classes_length = HEAD.unpack_from(view)
        if magic != MAGIC:
            raise SegmentError("these bytes are no segment")
        tables = HEAD.size + CHUNK.size * chunks
        start = tables + BUFFER.size * buffers
        rows = list(CHUNK.iter_unpack(view[HEAD.size : tables]))
        areas = (
            [
                view[offset : offset + length]
                for offset, length in BUFFER.iter_unpack(view[tables:start])
            ]
            if buffers
            else []
        )
    except struct.error as error:
        raise SegmentError("these bytes are no segment") from error
    return kind, flags, rows, areas, start, classes_length


def load_segment(data: Buffer | mmap.mmap, lo: int = 0, hi: int | None = None) -> Segment:
    """Load items [lo, hi) of a segment. Raises SegmentError, or what unpickling raised."""
    view = memoryview(data)
    kind, flags, rows, areas, start, classes_length = _read_tables(view)
    if flags & HAS_FILES:
        rows.pop()
    before = loading.classes
    if classes_length:
        loading.classes = pickle.loads(view[start : start + classes_length])
        start += classes_length
    try:
        if len(rows) == 1 and rows[0][1]:
            items: Sequence[Any] = pickle.loads(view[start:], buffers=areas)
            return Segment(
                kind,
                items if lo == 0 and hi in (None, len(items)) else items[lo:hi],
                bool(flags & HAS_REFS),
            )
        return Segment(kind, _load_chunks(view, start, rows, areas, lo, hi), bool(flags & HAS_REFS))
    finally:
        loading.classes = before


def _load_chunks(
    view: memoryview,
    start: int,
    rows: list[tuple[int, int, int]],
    areas: list[memoryview],
    lo: int,
    hi: int | None,
) -> list[Any]:
    loads = pickle.loads
    items: list[Any] = []
    index = area = 0
    for length, count, buffers in rows:
        after = index + (count or 1)
        if after > lo and (hi is None or index < hi):
            chunk = view[start : start + length]
            value = loads(chunk, buffers=areas[area : area + buffers]) if buffers else loads(chunk)
            if not count:
                items.append(value)
            elif index < lo or (hi is not None and after > hi):
                items.extend(value[max(lo - index, 0) : None if hi is None else hi - index])
            else:
                items.extend(value)  # not +=, which numpy would take for an addition
        start += length
        area += buffers
        index = after
    return items


def map_file(path: str, private: bool = True) -> memoryview:
    """Map a file. `private`: arrays in it may be written to, which never changes the file."""
    with open(path, "rb") as file:
        if not os.fstat(file.fileno()).st_size:
            return memoryview(b"")
        return memoryview(
            mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY if private else mmap.ACCESS_READ)
        )


# ---- results -------------------------------------------------------------------------------------


class ResultWriter(SegmentWriter):
    """Gathers the values that tasks returned, each frozen when it is added."""

    def add(self, value: Any) -> None:
        """Add a task's result. Raises TypeError for a generator, or what pickling raised."""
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


def dump_results(values: Iterable[Any]) -> list[Buffer]:
    """Pickle the results of consecutive tasks into one segment's parts."""
    writer = ResultWriter()
    for value in values:
        writer.add(value)
    return writer.finish()[0]


def load_results(data: Buffer | mmap.mmap, lo: int = 0, hi: int | None = None) -> Sequence[Any]:
    """Load the values [lo, hi) of a result segment."""
    return load_segment(data, lo, hi).items


def has_files(data: Buffer) -> bool:
    """Whether the result segment that begins like this brings changes of files along."""
    return len(data) >= HEAD.size and bool(data[3] & HAS_FILES)


def files_in(data: Buffer | mmap.mmap) -> dict[int, list[Any]]:
    """Return the changes of files in a result segment, by the position of their value."""
    view = memoryview(data)
    if not has_files(view[: HEAD.size]):
        return {}
    _, _, rows, areas, start, classes_length = _read_tables(view)
    start += classes_length + sum(row[0] for row in rows[:-1])
    length, _, count = rows[-1]
    return dict(pickle.loads(view[start : start + length], buffers=areas[len(areas) - count :]))


def dump_exception(error: BaseException | None, files: list[Any] | None = None) -> bytes:
    """Pickle an exception, with the changes of files that it brings along, or return b"" if neither
    would survive.

    What it holds that can't be sent, or is long, is left behind.
    """
    for part_bytes in (None, EXCEPTION_BYTES_MAX // 16, 0) if error is not None else ():
        limit.part_bytes = part_bytes
        try:
            data = _dump_failure(error, None)
            if len(data) <= EXCEPTION_BYTES_MAX and type(load_results(data)[0]) is type(error):
                return _dump_failure(error, files) if files else data
        except Exception:  # of the user's methods
            continue
        finally:
            limit.part_bytes = None
    return _dump_failure(None, files) if files else b""


def _dump_failure(error: BaseException | None, files: list[Any] | None) -> bytes:
    writer = ResultWriter()
    writer.add(error)
    if files:
        writer.attach(0, files)
    return b"".join(writer.finish()[0])


def load_exception(data: Buffer) -> BaseException | None:
    """Load what `dump_exception` returned; None if there is nothing or it can't be loaded here."""
    if not len(data):
        return None
    try:
        error = load_results(data)[0]
    except Exception:
        return None
    return error if isinstance(error, BaseException) else None
