"""Single pickled values, of which segments are made (see `serialize.py`).

- The plain C pickler comes first, and cloudpickle only where that fails or refers to `__main__`.
- A value's bytes don't depend on what was pickled before it.
- Buffers of OUT_OF_BAND_BYTES or more lie outside the pickle. They are writable after loading if
  they were before, as far as the memory allows it.
"""

from __future__ import annotations

import io
import pickle
import sys
import threading
import types
import weakref
from collections.abc import Callable
from typing import Any

from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.exceptions import limit
from grid.api.pickling.paths import needs_rewriting, reduce_path, relocatable
from grid.api.pickling.pickler import CloudPickler
from grid.api.pickling.reducers import reduce_constant
from grid.ipc.wire import Buffer

OUT_OF_BAND_BYTES = 64 << 10
"""Below this a copy is cheaper than a buffer of its own."""
_LARGE_TYPES = frozenset({str, bytes, bytearray})
# how protocol 5 writes the module name of anything that belongs to the script itself
_MAIN = b"\x8c\x08__main__"
_ANY_GLOBAL = b"\x93"
"""Opcode without which nothing but plain data is in a pickle."""
_PICKLING_ERRORS = (
    pickle.PicklingError,
    TypeError,
    AttributeError,
    ImportError,
    RecursionError,
    NotImplementedError,
)


class _State(threading.local):
    """What the pickling hooks of this thread collect."""

    def __init__(self) -> None:
        self.refs: list[str] = []


_state = _State()
holders: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""This process's objects that name a stored blob, by `id`: a checkpoint deletes no blob of
theirs.
"""


def note_ref(name: str) -> None:
    """Called by objects as they are pickled: to load them takes the blob of this hex name."""
    _state.refs.append(name)


class BlobRead(str):
    """A blob's hex name for `note_ref` that also says how much is read of it: see `wire.Read`.

    prefetch: it has to be there before the task begins.
    """

    read: tuple[str, int, bool, tuple[str, ...]]
    prefetch: bool


def note_read(
    name: str, size: int, whole: bool = True, holders: tuple[str, ...] = (), prefetch: bool = True
) -> None:
    """As `note_ref`, for an object that stands for `size` bytes of the blob."""
    noted = BlobRead(name)
    noted.read, noted.prefetch = (name, size, whole, holders), prefetch
    note_ref(noted)


class Pickled:
    """One value, frozen: pickle parts, out-of-band buffers, names of the blobs it refers to.

    The parts and buffers of a large one may still be the caller's own memory until it is written or
    `freeze`d.
    """

    __slots__ = ("buffers", "classes", "length", "parts", "refs", "size")

    def __init__(
        self,
        parts: list[Buffer],
        buffers: list[memoryview],
        refs: tuple[str, ...],
        classes: tuple[bytes, ...] = (),
    ) -> None:
        self.parts = parts
        self.buffers = buffers
        self.refs = refs
        self.classes = classes
        self.length = sum(map(nbytes, parts))
        self.size = self.length + sum(view.nbytes for view in buffers)

    def freeze(self) -> None:
        """Copy what may still be the caller's memory."""
        self.parts = [part if type(part) is bytes else bytes(part) for part in self.parts]
        self.buffers = [
            memoryview((bytes if view.readonly else bytearray)(view)) for view in self.buffers
        ]


def nbytes(part: Buffer) -> int:
    return len(part) if type(part) is bytes else memoryview(part).nbytes


def is_large(value: Any) -> bool:
    return type(value) in _LARGE_TYPES and len(value) >= OUT_OF_BAND_BYTES


class _PlainPickler(pickle.Pickler):
    """Python's own, but it refuses exceptions and sentinels, of which it would lose something."""

    instances = False
    """Whether there was more than plain data."""

    def reducer_override(self, obj: Any) -> Any:
        """Part of pickle's protocol."""
        self.instances = True
        if isinstance(obj, BaseException) or type(obj) is object:
            raise pickle.PicklingError("cloud_pickler can do this")
        return reduce_path(obj) or reduce_constant(obj) or NotImplemented


def pickle_value(value: Any, table: ClassTable, large: bool = False) -> bytes | Pickled:
    """Pickle one value: to plain bytes where they say it all. `large`: it holds long strings, don't
    copy them.

    Raises what pickling raised: TypeError, PicklingError or whatever the object's own methods did.
    """
    buffers: list[memoryview] = []

    def keep_in(buffer: pickle.PickleBuffer) -> bool:
        view = buffer.raw()
        if view.nbytes < OUT_OF_BAND_BYTES:
            return True
        buffers.append(view)
        return False

    refs = _state.refs
    if refs:
        refs.clear()
    if table.wanted:
        item = _pickle_by_value(value, table, keep_in, buffers)
        if item.classes:
            return item
        # what the plain pickler can do, it does: the bytes don't depend on the value before
        table.wanted = False
        buffers.clear()
        refs.clear()
    try:
        if large:
            parts: list[Buffer] = []
            sink: Any = types.SimpleNamespace(write=parts.append)
            _PlainPickler(sink, 5, buffer_callback=keep_in).dump(value)
            if not any(_MAIN in part or needs_rewriting(part) for part in parts):
                return Pickled(parts, buffers, tuple(refs))
        else:
            data = b"" if table.instances else pickle.dumps(value, 5, buffer_callback=keep_in)
            if table.instances or _ANY_GLOBAL in data:
                table.instances = True
                buffers.clear()
                refs.clear()
                out = io.BytesIO()
                pickler = _PlainPickler(out, 5, buffer_callback=keep_in)
                pickler.dump(value)
                table.instances = pickler.instances  # the number 147, too, has the opcode's byte
                data = out.getvalue()
            if _MAIN not in data:
                data = relocatable(data)
                return Pickled([data], buffers, tuple(refs)) if buffers or refs else data
    except _PICKLING_ERRORS:
        pass
    buffers.clear()
    refs.clear()
    item = _pickle_by_value(value, table, keep_in, buffers)
    table.wanted = bool(item.classes)
    return item


def _pickle_by_value(
    value: Any,
    table: ClassTable,
    keep_in: Callable[[pickle.PickleBuffer], bool],
    buffers: list[memoryview],
) -> Pickled:
    out = io.BytesIO()
    pickler = CloudPickler(out, keep_in, table)
    try:
        pickler.dump(value)
    except Exception:
        if not pickler.exceptions or limit.part_bytes is not None:
            raise
        limit.part_bytes = sys.maxsize  # an exception holds what can't be sent
        try:
            buffers.clear()
            _state.refs.clear()
            return _pickle_by_value(value, table, keep_in, buffers)
        finally:
            limit.part_bytes = None
    return Pickled([relocatable(out.getvalue())], buffers, tuple(_state.refs), tuple(pickler.used))


def pickle_call(
    args: tuple[Any, ...], kwargs: dict[str, Any] | None, table: ClassTable
) -> bytes | Pickled:
    """Pickle the arguments of one submitted call: an item of kind CALL."""
    large, scalars = False, not kwargs
    for value in args:
        if type(value) not in SCALARS:
            scalars = False
        if type(value) in _LARGE_TYPES and len(value) >= OUT_OF_BAND_BYTES:
            large = True
    if scalars and not large:  # as `SegmentWriter.add_batch` does it
        return relocatable(pickle.dumps((args, None), 5))
    if kwargs and not large:
        large = any(map(is_large, kwargs.values()))
    return pickle_value((args, kwargs or None), table, large)
