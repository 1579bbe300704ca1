"""Lets each worker keep its own value of a global variable that a set-up has assigned.

A set-up is a function passed to `grid.setup`. It runs in the script and in each worker, and often
leaves something in a global, such as a model or a connection. A task's function is pickled with the
globals that it uses, so the script's value would replace the worker's, or could not be sent at all.
The pickle therefore holds only the name of such a variable, and loads as the receiver's own value.

This lasts until the script assigns the variable or changes its value in place. From then on it is
an ordinary global, whose value is sent.

A set-up exists to change the state of modules. If it uses a global that is also a module's
attribute, as after `from library import registry`, it must get the worker's object and not a copy.
Its own pickle therefore imports such a global (see `importing`), which then counts as assigned.
"""

from __future__ import annotations

import contextlib
import importlib
import pickle
import sys
import threading
import types
import zlib
from collections.abc import Iterator
from typing import Any, Final

from cloudpickle import cloudpickle

from grid.api.call_types import DICTS, FROZENDICT, Reduced
from grid.api.errors import GridError
from grid.api.pickling.fingerprint import ANY_OBJECT, dump
from grid.api.pickling.module_origin import is_user_code

Variable = tuple[str, str]
"""The name of a module, and the name of one of its globals."""

DEPTH_MAX: Final = 4
"""The depth to which `checksum` looks into a value that can't be pickled as a whole."""

values: dict[Variable, Any] = {}
"""The value that this process's set-ups have left in each variable."""
_checksums: dict[Variable, object] = {}
"""The checksum of each value in `values` that has not been seen to change."""


_COPIED: Final = (int, float, complex, str, bytes, tuple, frozenset, FROZENDICT, type(None))
"""Immutable types. A copy of such a value is as good as the module's own object."""
_BY_NAME: Final = (type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType)
"""Types whose values pickle already writes as imports, if they belong to an importable module."""


class _Thread(threading.local):
    imported: list[Variable] | None = None
    """The variables that were pickled as imports, while this thread is in `importing`."""


_thread = _Thread()


class _Name:
    """A stand-in that unpickles as this process's value of a variable."""

    def __init__(self, module: str, name: str, is_imported: bool = False) -> None:
        self._arguments = module, name, is_imported

    def __reduce__(self) -> Reduced:
        return own_value, (*self._arguments,)


def own_value(module: str, name: str, is_imported: bool) -> Any:
    """Return this process's value of a variable. Pickles call this function by name."""
    if is_imported:
        return getattr(importlib.import_module(module), name)
    if (module, name) not in values:
        raise GridError(
            f"a function passed to grid.setup assigned {name} in the script, but not in this "
            f"worker: assign {name} in every process, or outside that function"
        )
    return values[module, name]


def add(variable: Variable, value: Any) -> None:
    """Record that a set-up has left `value` in the variable."""
    values[variable], _checksums[variable] = value, checksum(value)


def is_own(module: Any, name: str, value: Any) -> bool:
    """Return True if `value`, the value of this variable, is still as a set-up has left it."""
    variable = module, name
    if variable not in _checksums or values[variable] is not value:
        return False
    if checksum(value) != _checksums.get(variable):
        _checksums.pop(variable, None)
    return variable in _checksums


def to_send(module: Any, name: str, value: Any) -> Any:
    """Return the object to pickle for a global variable: its value, or else its name."""
    if values and is_own(module, name, value):
        return _Name(module, name)
    if _thread.imported is not None and (owner := _owning_module(module, name, value)):
        _thread.imported.append((module, name))
        return _Name(owner, name, is_imported=True)
    return value


@contextlib.contextmanager
def importing() -> Iterator[list[Variable]]:
    """Pickle the globals that belong to other modules as imports, and collect them in a list."""
    _thread.imported = []
    try:
        yield _thread.imported
    finally:
        _thread.imported = None


def _owning_module(module: Any, name: str, value: Any) -> str:
    """Return the name of another module that has this mutable value under the same name, or ""."""
    if issubclass(type(value), _COPIED + _BY_NAME):
        return ""
    excluded_modules = {
        module,
        "__main__",
        "__mp_main__",
        *cloudpickle.list_registry_pickle_by_value(),
    }
    owners = [
        owner
        for owner, other in list(sys.modules.items())
        if type(other) is types.ModuleType
        and vars(other).get(name) is value
        and owner not in excluded_modules
    ]
    # Several modules may have the same object. The shortest name makes the choice repeatable.
    return min(owners, key=lambda owner: (len(owner), owner), default="")


def release() -> None:
    """Drop the references to the script's objects, so that they can be freed when it ends."""
    values.clear()
    _checksums.clear()


class _CrcFile:
    """A file that keeps only the checksum of what is written to it."""

    value = size = 0

    def write(self, data: Any) -> None:
        raw = data.raw() if isinstance(data, pickle.PickleBuffer) else data
        self.value = zlib.crc32(raw, self.value)
        self.size += len(raw)


def checksum(value: Any, depth: int = DEPTH_MAX) -> object:
    """Return something that is equal at two times if `value` has not changed in between.

    If the value can't be pickled, the parts of containers and of the user's own objects are
    compared. A library's object, such as a connection, then counts as unchanged.
    """
    out = _CrcFile()
    try:
        # Pickle the value into the checksum. `ANY_OBJECT` writes classes and functions as their
        # addresses, and the second `write` gets the large buffers.
        dump(value, ANY_OBJECT, out.write, out.write)
        return out.value, out.size
    # A user's pickling methods may raise anything.
    except Exception:
        pass
    parts: Any = ()
    if depth and isinstance(value, DICTS):
        parts = [*value, *value.values()]
    elif depth and isinstance(value, list | tuple):
        parts = value
    elif depth and (type(value) is types.SimpleNamespace or is_user_code(type(value).__module__)):
        parts = list(getattr(value, "__dict__", {}).values())
    return id(value), [checksum(part, depth - 1) for part in parts]
