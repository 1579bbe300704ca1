"""Detects that an object in this process has been changed in place.

`grid.api.ref_cache` reuses a loaded object for several tasks, and must notice if a task modifies
it. The cache notices by comparing fingerprints. A fingerprint is a checksum of the object's pickle,
so it covers exactly the state that would be sent to another process, including the state of
extension types. A fingerprint also depends on memory addresses, so it can only be compared with an
earlier fingerprint of the same object.
"""

from __future__ import annotations

import ctypes
import pickle
import types
import zlib
from typing import Any, Final

import cloudpickle

GROWTH_MAX: Final = 8
"""The limit on the size of a value's new pickle, as a multiple of the original pickle's size. The
original is the pickle from which the value was loaded. Pickling is abandoned above this limit.

`_PlainDataPickler` doesn't remember the objects that it has written, so it writes a shared object
once for each reference to it. Without a limit, its output could grow exponentially.
"""


def fingerprint(value: Any, stored: memoryview) -> int | None:
    """Return a checksum of `value`, or None if the value can't be pickled within the size limit.

    `stored` is the read-only memory from which the value was loaded. An array that still points
    into this memory can't have changed. Only the array's position and size enter the checksum, so
    its data is never read.
    """
    for kind in (_PlainDataPickler, ObjectPickler):
        checksum = _Checksum(stored)
        try:
            kind(checksum, 5, buffer_callback=checksum.add_buffer).dump(value)
        except Exception:
            # A class's own pickling methods may raise anything.
            continue
        return checksum.value
    return None


class _Checksum:
    """A file that keeps only the checksum of what is written to it."""

    def __init__(self, stored: memoryview) -> None:
        self.value = 0
        self._stored = stored
        self._bytes_left = GROWTH_MAX * stored.nbytes

    def write(self, data: Any) -> None:
        self.value = zlib.crc32(data, self.value)
        self._bytes_left -= memoryview(data).nbytes
        if self._bytes_left < 0:
            raise OverflowError("the pickle is much larger than the one that was stored")

    def add_buffer(self, buffer: pickle.PickleBuffer) -> None:
        view = buffer.raw()
        offset = _address(view) - _address(self._stored) if view.readonly else -1
        is_stored = 0 <= offset < self._stored.nbytes
        self.write(b"%d+%d" % (offset, view.nbytes) if is_stored else view)


class _PlainDataPickler(pickle.Pickler):
    """A pickler that accepts only built-in containers and scalars.

    It keeps no memo (pickle's table of objects already written), which makes it several times
    faster.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.fast = True

    def reducer_override(self, obj: Any) -> Any:
        raise pickle.PicklingError(f"{type(obj).__name__} is not plain data")


class ObjectPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that accepts any object.

    Classes and the globals of functions don't count as part of an object's state. A class is
    therefore written as its address, and a function as its address and its closure.
    """

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, types.FunctionType):
            # A function may refer to itself through its closure, so we pickle the function as a
            # list that contains the closure. Pickle enters a list in its memo before it pickles the
            # list's items. When it meets the function again, it finds that entry instead of
            # recursing endlessly.
            return list, (), None, iter([id(obj), obj.__closure__])
        if isinstance(obj, type) and obj is not list:
            return id, (id(obj),)
        return NotImplemented


def _address(view: memoryview) -> int:
    """Return the address of a view's first byte.

    This uses Python's C API because the `from_buffer` method of ctypes rejects a read-only view.
    """
    # This array is large enough for a Py_buffer struct, whose first field is the address.
    buffer = (ctypes.c_void_p * 16)()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(view), buffer, 0)
    address: int = buffer[0] or 0
    ctypes.pythonapi.PyBuffer_Release(buffer)
    return address
