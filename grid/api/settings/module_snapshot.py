"""Takes a snapshot of a module or a class, and finds out later what has changed in it.

A name that was rebound is detected by comparing identities. Mutable data is pickled and compared
with its earlier pickle, or with a checksum if it is large (see `tracked_values.py`).

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import copyreg
import pickle
import sys
import types
from _weakref import ref
from collections.abc import Callable, Container
from operator import is_
from typing import Any, Final

from grid.api.call_types import SCALARS
from grid.api.pickling.module_origin import is_library_function
from grid.api.settings.contents import Path, children, parts_of
from grid.api.settings.tracked_values import Checksum, TrackedValue, checksum_of

# A `LazyImport` is the placeholder that `lazy import` binds. `peek` returns the object behind it,
# if that is already loaded.
if sys.version_info >= (3, 15):
    from grid.api.pickling.lazy_imports import LazyImport as LazyImport
    from grid.api.pickling.lazy_imports import peek as peek
else:
    LazyImport: Any = None

    def peek(value: Any) -> Any:
        return value


QUICK_BYTES_MAX = 16 << 10
"""Values that pickle to at most this size are always checked. A check takes about 50 µs."""
SENDING_BYTES_MAX = 4 << 20
"""Values of at most this size are always checked when a function is sent, as for a map. Repeated
submits of one function normally send it only once. A check takes about 30 ms.
"""
_CONSTANT = SCALARS | {types.FunctionType, types.BuiltinFunctionType, LazyImport}
_CONSTANTS_OF = frozenset(
    {"datetime", "decimal", "fractions", "functools", "logging", "pathlib", "re", "typing", "uuid"}
)
"""The modules whose objects are immutable or are pickled by name, and so need no comparison.
`logging.LoggerAdapter` is the exception.
"""
Target = tuple[str, str]
"""An owner and the name of one of its attributes. The owner is "module" or "module:Class"."""
Changes = dict[Target, Any]
"""The new values of attributes."""
MISSING: Final = type("_Missing", (), {"__module__": "grid.api.settings.modules"})
"""The value that represents a deleted name. It is a class, so that it is pickled by name."""


class Snapshot:
    """A snapshot of the attributes of a module or of one of its classes."""

    __slots__ = (
        "bases",
        "checksums",
        "data",
        "holder",
        "parts",
        "pickled",
        "pickles",
        "settings",
        "tracked",
        "values",
    )

    def __init__(self, holder: Any, all_tracked: dict[int, TrackedValue]) -> None:
        """Take the snapshot, and add its large values to `all_tracked` (`Modules.tracked`)."""
        self.holder = holder
        """The live module or class."""
        if isinstance(holder, type):
            # Pickling an instance caches `__slotnames__` on its class. Trigger that before the
            # snapshot, so that it doesn't look like a change.
            copyreg._slotnames(holder)  # type: ignore[attr-defined]
        self.values = dict(vars(holder))
        self.bases = {"__bases__": holder.__bases__} if isinstance(holder, type) else {}
        """A class's bases, which `vars` omits. A reload may leave a caller with old ones."""
        self.data: list[Any] = []
        """The small mutable values, which are pickled together in `pickled`."""
        self.tracked: dict[TrackedValue, Checksum] = {}
        """The other mutable values, each with the checksum that it had at this snapshot."""
        self.checksums: dict[str, Checksum] = {}
        """The checksums of the values in both `data` and `tracked`, by name."""
        self.parts: dict[tuple[str, Path], list[Callable[[], Any]]] = {}
        """After `find_parts`, a reference to each object in those values, by name and path. The
        path has the keys and attributes that lead from the value to the object. A worker may append
        further objects that stand for the same one (see `applied_changes.py`).
        """
        self.settings: dict[str, dict[Any, Any]] = {}
        """After `find_parts`, the result of `settings_in` for each of the small values."""
        self.pickles: dict[str, bytes] = {}
        """After `find_parts`, a pickle of each value in `data`, by name."""
        for name, value in self.values.items():
            if name[:2] == "__" or is_constant(value):
                continue
            tracked = all_tracked.get(id(value)) or TrackedValue(f"{holder.__name__}.{name}", value)
            # `size` is that of the value's pickle, or 0 if the value can't be read, and is then not
            # watched. `is_complete` is false if a part, such as a lock, had to be left out.
            checksum = tracked.checksum
            if checksum.is_complete and checksum.size <= QUICK_BYTES_MAX and dump(value):
                self.data.append(value)
            elif checksum.size:
                tracked.names.add(name)
                all_tracked[id(value)] = tracked
                self.tracked[tracked] = checksum
            if checksum.size:
                self.checksums[name] = checksum
        self.pickled = dump(self.data)

    def find_parts(self) -> None:
        """Fill in `parts`, `settings` and `pickles`. Only the snapshot of an import needs them."""
        for name, checksum in self.checksums.items():
            if checksum.size <= QUICK_BYTES_MAX:
                self.settings[name] = settings_in(self.values[name])
                if pickled := dump(self.values[name]):
                    self.pickles[name] = pickled
            for path, part in parts_of(self.values[name], is_constant).items():
                self.parts[name, path] = [reference_to(part)]

    def original(self, name: str) -> Any:
        """Return the object that an attribute held at the snapshot, or `MISSING`."""
        return self.bases.get(name) or self.values.get(name, MISSING)

    def read(self, name: str) -> Any:
        """Return the object that an attribute holds now, or `MISSING`."""
        return self.holder.__bases__ if name in self.bases else vars(self.holder).get(name, MISSING)

    def write(self, name: str, value: Any) -> None:
        """Assign an attribute, or delete it if `value` is `MISSING`."""
        if value is self.read(name):
            return
        if value is MISSING:
            delattr(self.holder, name)
        else:
            setattr(self.holder, name, value)

    def matches(self, name: str, value: Any) -> bool:
        """Return True if `value` has the contents that a mutable attribute had at the snapshot."""
        return checksum_of(value) == self.checksums.get(name)

    def is_mutated(self, name: str) -> bool:
        """Return True if a value has changed in place.

        A value in `tracked` is not pickled again. Its last check by `Modules.check_tracked` counts.
        """
        value = self.values[name]
        if any(tracked.value is value for tracked in self.tracked):
            return id(value) in mutated_ids(self.tracked)
        return not self.matches(name, value)

    def is_unchanged(self) -> bool:
        """Return True if the module or class still matches the snapshot."""
        values = vars(self.holder)
        return (
            len(values) == len(self.values)
            and all(map(is_, values.values(), self.values.values()))
            and (not self.data or dump(self.data) == self.pickled)
            and not (self.tracked and mutated_ids(self.tracked))
        )

    def differences(self) -> dict[str, Any]:
        """Return the attributes that were added, rebound, mutated or deleted since the snapshot.

        The small mutable values are compared together, so if one has changed, all of them are
        returned.
        """
        mutated = set() if dump(self.data) == self.pickled else set(map(id, self.data))
        return self.rebound(mutated | mutated_ids(self.tracked))

    def rebound(self, mutated: Container[int] = ()) -> dict[str, Any]:
        """Return the attributes that were added, rebound or deleted, or whose ids are `mutated`.

        Submodules are left out, because importing a submodule adds it to its package. The first
        use of a lazy import is no change either.
        """
        attributes = dict(vars(self.holder))
        # Each import asks this of all modules and classes, and nearly all of them are unchanged.
        is_same = all(map(is_, attributes.values(), self.values.values()))
        if is_same and not mutated and list(attributes) == list(self.values):
            return {}
        new_values = dict.fromkeys(
            [name for name in self.values if name not in attributes], MISSING
        )
        for name, value in attributes.items():
            old = self.values.get(name, MISSING)
            is_rebound = old is not value and peek(old) is not peek(value)
            if (
                (is_rebound or id(value) in mutated)
                and name[:2] != "__"
                and sys.modules.get(f"{self.holder.__name__}.{name}", MISSING) is not value
            ):
                new_values[name] = value
        return new_values


def settings_in(value: Any) -> dict[Any, Any]:
    """Return the numbers and strings among a value's items and attributes, except for 0 and "".

    Those two are how counters and lazily computed values usually begin.
    """
    return {key: part for key, part in children(value) if type(part) in (int, float, str) and part}


def module_of(owner: str) -> str:
    """Return the name of the module to which the owner in a `Target` belongs."""
    return owner.partition(":")[0]


def reference_to(value: Any) -> Callable[[], Any]:
    """Return a function that returns `value`. Where possible, it doesn't keep the value alive."""
    return ref(value) if type(value).__weakrefoffset__ else lambda: value


def mutated_ids(old_checksums: dict[TrackedValue, Checksum]) -> set[int]:
    """Return the ids of the values in which `Modules.check_tracked` has since found a change."""
    return {id(tracked.value) for tracked, old in old_checksums.items() if tracked.checksum != old}


def is_constant(value: Any) -> bool:
    """Return True for a value that is immutable, or that is pickled by name."""
    kind = type(value)
    return (
        kind in _CONSTANT
        or (kind.__module__ in _CONSTANTS_OF and kind.__name__ != "LoggerAdapter")
        or issubclass(kind, (type, types.ModuleType))
        or is_library_function(value)
    )


def dump(value: Any) -> bytes:
    """Return a pickle of `value` for comparisons in this process, or b"" if pickling fails."""
    try:
        return pickle.dumps(value, 5)
    # The value may be a connection or a lock, or the user's own methods may raise anything.
    except Exception:
        return b""
