"""Detects that an object in this process has been changed in place.

Every such check pickles the object twice with `dump`, and compares the results. A pickle covers
exactly the state that would be sent to another process, including the state of extension types.
The checks differ only in their `Policy`, which says what is written for each object. These pickles
hold memory addresses, so they never leave the process.

`fingerprint` is the check with which `grid.api.ref_cache` notices that a task has modified a
reused object. A fingerprint is a checksum of such a pickle.
"""

from __future__ import annotations

import pickle
import types
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import cloudpickle

from grid.api.call_types import SENTINEL

GROWTH_MAX: Final = 8
"""The limit on the size of a value's new pickle, as a multiple of the original pickle's size. The
original is the pickle from which the value was loaded. Pickling is abandoned above this limit.

`_PLAIN_DATA` doesn't remember the objects that it has written, so it writes a shared object
once for each reference to it. Without a limit, its output could grow exponentially.
"""


class Policy(NamedTuple):
    """The rules by which one check pickles objects."""

    reduce: Callable[[Any], Any]
    """A pickler's `reducer_override`. It is not asked about built-in containers and scalars."""
    table: Mapping[type, Any] | None = None
    """A pickler's `dispatch_table`, if the standard one is not enough."""
    has_memo: bool = True
    """A pickler without a memo (its table of objects already written) is several times faster."""
    is_loaded: bool = False
    """True if the pickle may be loaded again. Opaque objects then get persistent ids."""


class _Pickler(pickle.Pickler):
    """A pickler that, unlike its base class, accepts new attributes."""


def dump(
    value: Any,
    policy: Policy,
    write: Callable[[Any], object],
    add_buffer: Callable[[pickle.PickleBuffer], object] | None = None,
    opaque: Iterable[Any] = (),
) -> None:
    """Pickle `value` for a comparison. This raises whatever the value's pickling methods raise.

    `add_buffer` gets the contents of arrays, which otherwise go to `write` too. For an object in
    `opaque`, only a reference is written.
    """
    pickler: Any = _Pickler(types.SimpleNamespace(write=write), 5, buffer_callback=add_buffer)
    pickler.reducer_override, pickler.fast = policy.reduce, not policy.has_memo
    if policy.table is not None:
        pickler.dispatch_table = policy.table
    if opaque and policy.is_loaded:
        ids = set(map(id, opaque))
        pickler.persistent_id = lambda part: id(part) if id(part) in ids else None
    elif opaque:
        # The memo is much faster than a persistent id, which costs a call for each scalar.
        pickler.memo = {id(part): (number, part) for number, part in enumerate(opaque)}
    pickler.dump(value)


def by_address(obj: Any) -> Any:
    """Return the reduction that stands for an object's identity, and leaves out its contents."""
    return id, (id(obj),)


def fingerprint(value: Any, stored: memoryview) -> int | None:
    """Return a checksum of `value`, or None if the value can't be pickled within the size limit.

    `stored` is the read-only memory from which the value was loaded. An array that still points
    into this memory can't have changed. Only the array's position and size enter the checksum, so
    its data is never read.
    """
    for policy in (_PLAIN_DATA, ANY_OBJECT):
        checksum = _Checksum(stored)
        try:
            dump(value, policy, checksum.write, checksum.add_buffer)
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


def _refuse(obj: Any) -> Any:
    raise pickle.PicklingError(f"{type(obj).__name__} is not plain data")


def _without_code(obj: Any) -> Any:
    if isinstance(obj, types.FunctionType):
        # A function may refer to itself through its closure, so we pickle the function as a list
        # that contains the closure. Pickle enters a list in its memo before it pickles the list's
        # items. When it meets the function again, it finds that entry instead of recursing
        # endlessly.
        return list, (), None, iter([id(obj), obj.__closure__])
    has_no_state = type(obj) is SENTINEL or (isinstance(obj, type) and obj is not list)
    return by_address(obj) if has_no_state else NotImplemented


_PLAIN_DATA: Final = Policy(_refuse, has_memo=False)
"""This policy accepts only built-in containers and scalars."""
ANY_OBJECT: Final = Policy(_without_code, cloudpickle.Pickler.dispatch_table)
"""This policy accepts any object. Classes and the globals of functions don't count as part of an
object's state, so a class is written as its address, and a function as its address and its closure.
"""


def _address(view: memoryview) -> int:
    """Return the address of a view's first byte.

    This uses Python's C API because the `from_buffer` method of ctypes rejects a read-only view.
    """
    # The import is delayed, because a script should not have to load ctypes.
    import ctypes

    # This array is large enough for a Py_buffer struct, whose first field is the address.
    buffer = (ctypes.c_void_p * 16)()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(view), buffer, 0)
    address: int = buffer[0] or 0
    ctypes.pythonapi.PyBuffer_Release(buffer)
    return address
