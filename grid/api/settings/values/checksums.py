"""Summarizes the state of a library's object, such as an array or a data frame, by its pickle.

Only the library knows which of an object's attributes are state and which are caches, and an object
that is written in C shows its state in no other way. `object_graph.py` reads all other objects
directly.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import copyreg
import pickle
import types
import weakref
import zlib
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from grid.api.call_types import SENTINEL
from grid.api.settings import contents

VALUE_BYTES_MAX: Final = 256 << 20
"""The largest value that is checked. Some libraries copy their data in order to pickle it, so a
check of a large model could exhaust the memory.
"""
BUFFER_BYTES_MAX: Final = 4 << 30
"""Arrays are read without a copy, so an object may have this much of them, which takes seconds."""
BUFFER_SHARE: Final = 8
"""Those count for at most this fraction of `VALUE_BYTES_MAX`, so that a value can hold several."""
_DEFINITIONS: Final = (type, types.FunctionType, types.ModuleType)
_WEAK_MAPPINGS: Final = weakref.WeakKeyDictionary, weakref.WeakValueDictionary
WEAK_KINDS: Final = *_WEAK_MAPPINGS, weakref.WeakSet, weakref.ref


class Checksum(NamedTuple):
    """The CRC and the size of an object's pickle. Both are 0 if the object can't be read at all."""

    crc: int
    size: int
    is_complete: bool
    """False if a part of the object was left out, such as a lock."""
    definitions: int = 0
    """A hash of the addresses of its classes and functions. They are no part of `crc`, so that
    another process with an equal object usually gets the same CRC.
    """


def checksum_of(
    value: Any, may_skip_parts: bool, is_separate: Callable[[type], bool]
) -> tuple[Checksum, list[Any]]:
    """Return a checksum that stays the same, in this process, until `value` is changed.

    Instances of the classes for which `is_separate` is true are not read, but are returned with the
    checksum. If a part can't be pickled, the rest is read only if `may_skip_parts`.
    """
    out = _CrcFile()
    pickler = _Pickler(out, 5, buffer_callback=out.write_buffer)
    pickler.may_skip_parts = may_skip_parts
    pickler.is_separate = is_separate
    pickler.separate = []
    pickler.is_weak = issubclass(type(value), WEAK_KINDS)
    try:
        pickler.dump(value)
    # An object's own pickling methods may raise anything.
    except Exception:
        return Checksum(0, out.size if out.size > VALUE_BYTES_MAX else 0, is_complete=False), []
    return Checksum(out.crc, out.size, pickler.is_complete, pickler.definitions), pickler.separate


def are_equal(one: Any, other: Any) -> bool:
    """Return True if two objects have the same pickle, as far as they can be read."""
    first, _ = checksum_of(one, may_skip_parts=True, is_separate=lambda _: False)
    second, _ = checksum_of(other, may_skip_parts=True, is_separate=lambda _: False)
    return (first.crc, first.size) == (second.crc, second.size)


class _CrcFile:
    """A file that keeps only a checksum. It raises OverflowError beyond `VALUE_BYTES_MAX`."""

    crc = size = _buffer_bytes = 0

    def write(self, data: Any) -> None:
        self.size += len(data)
        if self.size > VALUE_BYTES_MAX:
            raise OverflowError(f"the pickle has over {VALUE_BYTES_MAX} bytes")
        self.crc = zlib.crc32(data, self.crc)

    def write_buffer(self, buffer: pickle.PickleBuffer) -> None:
        data = buffer.raw()
        self._buffer_bytes += len(data)
        counted_max = VALUE_BYTES_MAX // BUFFER_SHARE
        if counted_max < self._buffer_bytes <= BUFFER_BYTES_MAX:
            self.size = max(self.size, counted_max)
            self.crc = zlib.crc32(data, self.crc)
        else:
            self.write(data)


class _Pickler(pickle.Pickler):
    """Writes a pickle that is never loaded, so a call of `id` can stand for any object."""

    may_skip_parts: bool
    is_separate: Callable[[type], bool]
    separate: list[Any]
    is_weak: bool
    is_complete = True
    definitions = 0

    def reducer_override(self, part: Any) -> Any:
        kind = type(part)
        if issubclass(kind, _DEFINITIONS):
            self.definitions = hash((self.definitions, id(part)))
            return id, ()
        if part is id:
            return NotImplemented
        if kind is SENTINEL:
            return id, (repr(part),)
        if self.is_separate(kind):
            self.separate.append(part)
            return id, ()
        # The data of such a `numpy.memmap` is in its file, which each worker maps for itself.
        if kind.__name__ == "memmap" and part.mode in ("r", "r+", "w+"):
            return self._skip(kind)
        # pandas pickles a column of dates or categories with a cache, which reading it fills.
        if str(kind.__module__).startswith("pandas") and hasattr(kind, "_ndarray"):
            return id, (part._ndarray, part.dtype)
        # A weak reference can't be pickled, but a container of them is sent with its contents.
        # Within a library's object, weak references lead to that library's own bookkeeping.
        if self.is_weak and issubclass(kind, WEAK_KINDS):
            if issubclass(kind, _WEAK_MAPPINGS):
                return id, (), contents.read(dict(part.items()))
            return id, (), (part(),) if callable(part) else tuple(part)
        # Pickle would call `items` or `__iter__`, which may load data on demand.
        if contents.is_plain_class(kind) and not contents.has_own_pickling(kind):
            return id, (), contents.read(part)
        if not self.may_skip_parts or kind in copyreg.dispatch_table:
            return NotImplemented
        try:
            return part.__reduce_ex__(5)
        except Exception:
            return self._skip(kind)

    def _skip(self, kind: type) -> Any:
        self.is_complete = False
        return id, (kind,)
