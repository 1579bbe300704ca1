"""Detects in-place changes to the large values of the job's own modules, as in `lib.TABLE[0] = 7`.

A snapshot keeps a pickle of a module's small values, and compares it at every call. This file
keeps a checksum of each other value: the large ones, and those that the standard pickler refuses,
such as `defaultdict(lambda: 0)`.

Python doesn't report a change in place, so each check reads the whole value. That would make
`for row in lib.ROWS: grid.submit(f, row)` take quadratic time, although no task needs `ROWS`. But
the names in a function's code don't prove that it never reaches a value: it may use `getattr`, or
call a method of its argument. The rules are therefore:

1. Every value is checked at every call, until it has been found unchanged a number of times in a
   row. The larger the value, the smaller that number.
2. From then on, it is checked only for the functions whose code names it, or calls code that does.
3. A value above `VALUE_BYTES_MAX` is never checked.

The user is told once if a check is skipped, and once if checks keep slowing the script down. The
rules count bytes and not seconds, so that a replay of the script makes the same decisions.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import copyreg
import pickle
import types
import zlib
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from grid.api.errors import tell
from grid.api.pickling.module_origin import is_user_code

VALUE_BYTES_MAX: Final = 256 << 20
"""The largest value that is checked. Some libraries copy their data in order to pickle it, so a
check of a large model could exhaust the memory.
"""
UNCHANGED_BYTES_MAX: Final = 64 << 20
UNCHANGED_CHECKS_MIN: Final = 8
"""Rule 1 ends when the checks since a value's last change have reached both of these limits."""
_CONTAINERS: Final = (dict, list, set, tuple, types.SimpleNamespace)
_DEFINITIONS: Final = (type, types.FunctionType, types.ModuleType)


class Checksum(NamedTuple):
    """The CRC and the size of a value's pickle. Both are 0 if the value can't be read at all."""

    crc: int
    size: int
    is_complete: bool
    """False if a part of the value was left out, such as a lock."""
    definitions: int = 0
    """A hash of the addresses of its classes and functions. They are no part of `crc`, so that
    another process with an equal value usually gets the same CRC.
    """


class TrackedValue:
    """A value, with its checksum at the latest check. `label` is its dotted name, for messages."""

    def __init__(self, label: str, value: Any) -> None:
        self.value = value
        self.checksum = checksum_of(value)
        self.names: set[str] = set()
        """The names under which modules and their classes hold the value."""
        self._label = label
        self._unchanged_checks = 0
        self._notes: set[str] = set()
        """The notes that the user has seen, out of the two in `check`."""

    def check(self, cheap_bytes: float, used_names: Callable[[], set[str]]) -> None:
        """Update `checksum`, unless the rules above skip this check.

        A value of at most `cheap_bytes` is exempt from rule 2. `used_names` returns the names in
        the code of the function that is being called.
        """
        size = self.checksum.size
        checks_max = max(UNCHANGED_CHECKS_MIN, UNCHANGED_BYTES_MAX // max(size, 1))
        is_costly = size > cheap_bytes and self._unchanged_checks >= checks_max
        if size > VALUE_BYTES_MAX or (is_costly and self.names.isdisjoint(used_names())):
            self._tell_once(
                "is too large to check at every call, so tasks may miss changes that the script "
                "makes to it in place. If it makes any, assign a new value instead"
            )
            return
        if is_costly:
            self._tell_once(
                "is large, and is read at every call to detect changes. If that is too slow, use "
                "one grid.map, or return the value from a function with @functools.cache"
            )
        checksum = checksum_of(self.value)
        self._unchanged_checks = self._unchanged_checks + 1 if checksum == self.checksum else 0
        self.checksum = checksum

    def _tell_once(self, note: str) -> None:
        if note not in self._notes:
            self._notes.add(note)
            tell(f"{self._label} {note}")


def checksum_of(value: Any) -> Checksum:
    """Return a checksum that stays the same, in this process, until `value` is changed.

    A container or an object of the user's may have parts that can't be pickled, and the rest of it
    is still read. A library's object with such a part, such as a connection, is not read at all,
    because each process is meant to have its own.
    """
    kind = type(value)
    out = _CrcFile()
    pickler = _Pickler(out, 5, buffer_callback=lambda buffer: out.write(buffer.raw()))
    try:
        pickler.may_skip_parts = issubclass(kind, _CONTAINERS) or is_user_code(kind.__module__)
        pickler.dump(value)
    # The user's own pickling methods may raise anything.
    except Exception:
        return Checksum(0, out.size if out.size > VALUE_BYTES_MAX else 0, is_complete=False)
    return Checksum(out.crc, out.size, pickler.is_complete, pickler.definitions)


class _CrcFile:
    """A file that keeps only a checksum. It raises OverflowError beyond `VALUE_BYTES_MAX`."""

    crc = size = 0

    def write(self, data: Any) -> None:
        self.size += len(data)
        if self.size > VALUE_BYTES_MAX:
            raise OverflowError(f"the pickle has over {VALUE_BYTES_MAX} bytes")
        self.crc = zlib.crc32(data, self.crc)


class _Pickler(pickle.Pickler):
    """Writes a pickle that is never loaded, so a call of `id` can stand for any object."""

    may_skip_parts = False
    is_complete = True
    definitions = 0

    def reducer_override(self, part: Any) -> Any:
        kind = type(part)
        # The data of such a `numpy.memmap` is in its file, which each worker maps for itself.
        if kind.__name__ == "memmap" and part.mode in ("r", "r+", "w+"):
            return self._skip(kind)
        # pandas pickles a column of dates or categories with a cache, which reading it fills.
        if str(kind.__module__).startswith("pandas") and hasattr(kind, "_ndarray"):
            return id, (part._ndarray, part.dtype)
        if issubclass(kind, _DEFINITIONS):
            self.definitions = hash((self.definitions, id(part)))
            return id, ()
        if not self.may_skip_parts or kind in copyreg.dispatch_table:
            return NotImplemented
        try:
            return part.__reduce_ex__(5)
        except Exception:
            return self._skip(kind)

    def _skip(self, kind: type) -> Any:
        self.is_complete = False
        return id, (kind,)
