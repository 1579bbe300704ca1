"""Pickles a single argument or result of a task. `serialize.py` combines these pickles into batches
called segments.

- The standard C pickler is tried first because it is the fastest. cloudpickle is used only if the C
  pickler fails, or if the value refers to a module that a worker can't import. That is `__main__`,
  or one that was given to `cloudpickle.register_pickle_by_value`.
- The bytes of a value never depend on the values that were pickled before it.
- A buffer of at least `OUT_OF_BAND_BYTES`, such as the data of a numpy array, is kept outside the
  pickle to avoid copies. A writable buffer is still writable after loading, provided that it is
  loaded from writable memory.

A value may refer to blobs. This module collects their hashes during pickling, so that the blobs can
be fetched before the task starts.
"""

from __future__ import annotations

import io
import pickle
import sys
import threading
import types
import weakref
from functools import partial
from typing import Any

from grid.api.call_types import Args, BlobNames, Kwargs
from grid.api.pickling.arrays import Arrays
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.cloudpickle_private import (
    PICKLE_BY_VALUE_MODULES,
    should_pickle_by_reference,
)
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.exceptions import limit
from grid.api.pickling.module_origin import is_own_module
from grid.api.pickling.paths import needs_rewriting, reduce_path, relocatable
from grid.api.pickling.pickler import CloudPickler
from grid.api.pickling.reducers import reduce_constant
from grid.api.pickling.unsendable import note_argument
from grid.ipc.frames import Buffer, size_of

OUT_OF_BAND_BYTES = 64 << 10
"""The size from which a buffer is kept outside the pickle. A smaller buffer is cheaper to copy."""
_LARGE_TYPES = frozenset({str, bytes, bytearray})
# Protocol 5 writes these bytes as the module name of anything that the script itself defines.
_MAIN = b"\x8c\x08__main__"
_FRAME_BYTES = 64 << 10
"""The size at which the pickler ends a frame and writes it."""
_IDLE_AFTER_BYTES_MAX = 1 << 10
"""A pickler is used again only after a pickle of at most this size. Its table of the objects that
it has seen never shrinks, and clearing a large one would slow down every later value.
"""
_PICKLING_ERRORS = (
    pickle.PicklingError,
    TypeError,
    AttributeError,
    ImportError,
    RecursionError,
    NotImplementedError,
)


class _State(threading.local):
    """Collects the blob names that `note_ref` receives while this thread pickles one value."""

    def __init__(self) -> None:
        self.refs: list[str] = []
        self.in_call = False


_state = _State()
holders: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""The live objects in this process that refer to a stored blob, keyed by their `id`. When the
script saves a checkpoint, the blobs of these objects are kept, because the script may still use
them.
"""


class FutureBuffer(bytes):
    """An empty buffer that stands for the value of `future`. See `placeholders.py`."""

    future: Any


def is_in_call() -> bool:
    """Return True if this thread is pickling the arguments of a submitted call."""
    return _state.in_call


def note_ref(name: str) -> None:
    """Record that the value being pickled needs the blob with this hexadecimal name.

    Objects that refer to a blob call this while they are pickled.
    """
    _state.refs.append(name)


class BlobRead(str):
    """The hexadecimal name of a blob, with details of how a task will read the blob."""

    read: tuple[str, int, bool, tuple[str, ...]]
    """The tuple `(name, size, whole, holders)`, with the meanings that `note_read` gives them.
    These values are later sent in a `wire.Read` message.
    """
    prefetch: bool
    """True if the blob must be on the worker's machine before the task starts."""


def note_read(
    name: str, size: int, whole: bool = True, holders: tuple[str, ...] = (), prefetch: bool = True
) -> None:
    """Record that the value being pickled will read `size` bytes of the blob called `name`.

    `whole` says whether those bytes are the entire blob, and `holders` lists the ids of machines
    that have the blob. If `prefetch` is true, the blob is fetched before the task starts.
    """
    blob_read = BlobRead(name)
    blob_read.read = (name, size, whole, holders)
    blob_read.prefetch = prefetch
    note_ref(blob_read)


class Pickled:
    """A pickled value for which a single bytes object is not enough.

    `parts` are the consecutive pieces of the pickle, and `buffers` are its out-of-band buffers.
    `refs` names the blobs that the value needs, and `classes` holds the keys of its classes in the
    `ClassTable`. `length` is the size of the pickle, and `size` also counts the buffers.

    The parts and buffers of a large value may share memory with the original object. Write them out
    or call `freeze` before the object can change.
    """

    __slots__ = ("buffers", "classes", "length", "parts", "refs", "size")

    def __init__(
        self,
        parts: list[Buffer],
        buffers: list[memoryview],
        refs: BlobNames,
        classes: tuple[bytes, ...] = (),
    ) -> None:
        self.parts = parts
        self.buffers = buffers
        self.refs = refs
        self.classes = classes
        self.length = size_of(parts)
        self.size = self.length + size_of(buffers)

    def freeze(self) -> None:
        """Copy the parts and buffers that may share memory with the original object."""
        self.parts = [part if type(part) is bytes else bytes(part) for part in self.parts]
        copies: list[memoryview] = []
        for view in self.buffers:
            if not view.nbytes:
                copies.append(view)
            elif view.readonly:
                copies.append(memoryview(bytes(view)))
            else:
                copies.append(memoryview(bytearray(view)))
        self.buffers = copies


def is_large(value: Any) -> bool:
    return type(value) in _LARGE_TYPES and len(value) >= OUT_OF_BAND_BYTES


class _PlainPickler(pickle.Pickler):
    """The standard pickler, except that it rejects exceptions and `object()` sentinels.

    The standard pickler would lose an exception's traceback and a sentinel's identity, so such
    values are left to `CloudPickler`. So are the classes and functions of a module that is
    registered to be pickled by value, of which it would write only the names.
    """

    def __init__(self) -> None:
        self.parts: list[Any] = []
        """The pieces of the pickle. Collecting them in a list avoids copying large bytes."""
        self.buffers: list[memoryview] = []
        self.arrays: Arrays | None = None
        """This stays None as long as the value has held only built-in data."""
        sink = types.SimpleNamespace(write=self.parts.append)
        super().__init__(sink, 5, buffer_callback=partial(_keep_in_band, self.buffers))

    def reducer_override(self, obj: Any) -> Any:
        if self.arrays is None:
            self.arrays = Arrays()
            _state.refs.clear()
        # Named tuples come by the thousand, as records and as tasks' effects, and need no help.
        if isinstance(obj, tuple) and len(obj):
            return NotImplemented
        if isinstance(obj, BaseException) or type(obj) is object:
            raise pickle.PicklingError(f"a {type(obj).__name__} needs CloudPickler")
        if (
            PICKLE_BY_VALUE_MODULES
            and issubclass(type(obj), (type, types.FunctionType))
            and not should_pickle_by_reference(obj)
            # `grid.connect` registers the user's own modules, whose source workers get. A stored
            # instance must keep naming its class, so that it follows a reload of the module.
            and not is_own_module(obj.__module__)
        ):
            raise pickle.PicklingError(f"{obj.__qualname__} needs CloudPickler")
        if type(obj) is type:
            return NotImplemented
        # Each returns None unless `obj` is its special case: a `Path`, a tensor or an array that
        # shares memory, or a library's sentinel. `NotImplemented` selects the normal pickling.
        return reduce_path(obj) or self.arrays.reduce(obj) or reduce_constant(obj) or NotImplemented


_idle_picklers: list[_PlainPickler] = []
"""Creating a pickler takes longer than pickling a small record, so picklers are reused. The list
holds at most as many as were ever in use at once, in threads or in nested calls.
"""


def _keep_in_band(buffers: list[memoryview], buffer: pickle.PickleBuffer) -> bool:
    """Return True if a buffer belongs into the pickle. Otherwise add it to `buffers`."""
    view = buffer.raw()
    if view.nbytes < OUT_OF_BAND_BYTES and type(view.obj) is not FutureBuffer:
        return True
    buffers.append(view)
    return False


def pickle_value(value: Any, table: ClassTable, joined: Arrays | None = None) -> bytes | Pickled:
    """Pickle one value. If it uses classes that the script defines, add them to `table`.

    The result is plain bytes in the common case of a small value without buffers, blobs or such
    classes. Otherwise it is a `Pickled`.

    `_PlainPickler` is tried first. If it fails or names `__main__`, `CloudPickler` takes over,
    which includes the script's code. The values of a stage tend to be alike, so we start with
    `CloudPickler` if the previous value needed it.

    Only the recursive call passes `joined`. Arrays that share memory are discovered while they are
    pickled (see `arrays.py`). If `table.joins_arrays` asks to preserve the sharing, the value is
    pickled again, and `joined` holds what the first pass has found.

    Errors from pickling propagate. They may be a TypeError, a PicklingError, or anything that the
    object's own methods raise.
    """
    if table.prefers_cloudpickle:
        item, is_needed = _pickle_by_value(value, table, joined)
        # If this value didn't need it, we must try the plain pickler too. Otherwise the bytes would
        # depend on the previous value.
        if is_needed:
            return item
        table.prefers_cloudpickle = False
    try:
        pickler = _idle_picklers.pop()
    except IndexError:
        pickler = _PlainPickler()
    if joined:
        pickler.arrays = joined
        _state.refs.clear()
    try:
        pickler.dump(value)
    except _PICKLING_ERRORS:
        pass
    else:
        parts, buffers, arrays = pickler.parts, pickler.buffers, pickler.arrays
        refs: BlobNames = ()
        if arrays:
            table.saw_instances = True
            refs = tuple(_state.refs)
            # `join` returns True if some of the arrays overlap, which takes a second pass.
            if table.joins_arrays and not joined and arrays.join():
                return pickle_value(value, table, arrays)
        # A large pickle stays in parts, unless one names `__main__` or has a string for
        # `relocatable`. `map` passes each part together with the one before it.
        if len(parts) > 1 and not any(map(_needs_attention, [b"", *parts], parts)):
            return Pickled(parts, buffers, refs)
        data = b"".join(parts)
        if not arrays or _MAIN not in data:
            # Take the job's folder and secrets out of the strings. The loader inserts its own.
            if needs_rewriting(data):
                data = relocatable(data)
            if buffers or refs:
                return Pickled([data], buffers, refs)
            if len(data) <= _IDLE_AFTER_BYTES_MAX:
                parts.clear()
                pickler.clear_memo()
                pickler.arrays = None
                _idle_picklers.append(pickler)
            return data
    item, table.prefers_cloudpickle = _pickle_by_value(value, table, joined)
    return item


class RecordPickler(pickle.Pickler):
    """Pickles *records*, which are small values that hold only built-in data.

    A record gets the same bytes as from `pickle_value`, in less than half the time. None of the
    user's code runs.
    """

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        super().__init__(types.SimpleNamespace(write=self._parts.append), 5)

    def reducer_override(self, obj: Any) -> Any:
        raise pickle.PicklingError(f"a {type(obj).__name__} needs _PlainPickler")

    def dumps(self, value: Any) -> bytes | None:
        """Return a record's pickle. For any other value, return None, and become unusable."""
        try:
            self.dump(value)
        # `pickle_value` meets the same error, if it is one, and reports it.
        except Exception:
            return None
        self.clear_memo()
        data = self._parts.pop()
        # Only a large pickle has several parts.
        is_small = len(data) <= _IDLE_AFTER_BYTES_MAX and not self._parts
        return data if is_small and not needs_rewriting(data) else None


def _needs_attention(previous: Any, part: Any) -> bool:
    """Return True if a part of a pickle refers to `__main__` or has a string to be rewritten.

    The content of large bytes or a large bytearray can do neither, and searching it would take
    longer than sending it. The pickler writes such content as a part of its own. The part
    `previous` then ends with an opcode and the content's length. A full frame could end so by
    chance, but it has at least 64 KiB.
    """
    size = len(part).to_bytes(8, "little")
    headers = pickle.BINBYTES + size[:4], pickle.BINBYTES8 + size, pickle.BYTEARRAY8 + size
    is_content = len(previous) < _FRAME_BYTES and previous.endswith(headers)
    return not is_content and (_MAIN in part or needs_rewriting(part))


def _pickle_by_value(value: Any, table: ClassTable, joined: Arrays | None) -> tuple[Pickled, bool]:
    """Pickle a value with `CloudPickler`, which can include the code of functions and classes.

    Also return whether the value has such a class, or a function of the script.
    """
    out = io.BytesIO()
    buffers: list[memoryview] = []
    _state.refs.clear()
    pickler = CloudPickler(out, partial(_keep_in_band, buffers), table)
    pickler.arrays = joined or pickler.arrays
    try:
        pickler.dump(value)
    except Exception:
        # Give up if the value holds no exception object, or if a size limit was already set.
        if not pickler.exceptions or limit.part_bytes is not None:
            raise
        # The value contains an exception, and one of the exception's attributes may be unpicklable.
        # Setting any size limit makes the pickler replace such attributes with substitutes, so try
        # again with a limit.
        limit.part_bytes = sys.maxsize
        try:
            return _pickle_by_value(value, table, joined)
        finally:
            limit.part_bytes = None
    if table.joins_arrays and not joined and pickler.arrays.join():
        return _pickle_by_value(value, table, pickler.arrays)
    item = Pickled([relocatable(out.getvalue())], buffers, tuple(_state.refs), tuple(pickler.used))
    return item, bool(pickler.used) or pickler.has_script_function


def pickle_call(args: Args, kwargs: Kwargs | None, table: ClassTable) -> bytes | Pickled:
    """Pickle the arguments of one submitted call as the pair `(args, kwargs or None)`.

    This is the format of an item in a segment of kind `segment_format.CALL`.
    """
    for value in args:
        if type(value) not in SCALARS or (
            type(value) in _LARGE_TYPES and len(value) >= OUT_OF_BAND_BYTES
        ):
            break
    else:
        # Small scalars need none of the checks in `pickle_value`.
        if not kwargs:
            return relocatable(pickle.dumps((args, None), 5))
    _state.in_call = True
    try:
        return pickle_value((args, kwargs or None), table)
    except Exception as error:
        numbered = {f"args[{index}]": value for index, value in enumerate(args)}
        note_argument(error, numbered | (kwargs or {}))
        raise
    finally:
        _state.in_call = False
