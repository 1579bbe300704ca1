"""What a function or class of the script refers to, and whether any of that has changed since it
was sent.

A function travels once per stage, with the globals, closure, defaults and classes that it uses.
Later calls must not run with old ones. Rules:

- rebound names are noticed by identity, in the function and in all functions and classes it refers
  to;
- data that can change in place is pickled again and compared. For large data this takes time at
  every submit, and a warning says what to do instead;
- it costs a microsecond if only functions, modules and constants are referred to.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
import types
from collections.abc import Iterator
from itertools import repeat
from operator import is_
from typing import Any

from cloudpickle import cloudpickle

from grid.api.analysis import purity
from grid.api.errors import warn
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.pickler import CloudPickler, cloud_dumps
from grid.api.settings.modules import MODULES

COMPARED_BYTES_WARN = 100 << 20
"""Of captured data, pickled again only to see whether it changed: worth a word."""
CHUNK_BYTES = 256 << 10
"""Compared at once: a copy that stays in the processor's cache costs next to nothing."""
_CONSTANT: tuple[type, ...] = (
    *SCALARS,
    types.ModuleType,
    types.BuiltinFunctionType,
    range,
    type(...),
)
_DEFINITIONS = (type, types.FunctionType)
_WRAPPERS = (
    classmethod,
    staticmethod,
    property,
    types.MemberDescriptorType,
    types.GetSetDescriptorType,
)
_MISSING = object()
_NOTHING = repeat(_MISSING)


class _Pickler(pickle.Pickler):
    """For comparisons within this process: functions and classes are pickled as their addresses."""

    def reducer_override(self, obj: Any) -> Any:
        """Part of pickle's protocol."""
        return (id, (id(obj),)) if isinstance(obj, (type, types.FunctionType)) else NotImplemented


class Captures:
    """What a callable or class refers to now. The callable itself is not kept alive."""

    def __init__(self, thing: Any) -> None:
        pickler = CloudPickler(io.BytesIO())
        pickler.dump(thing)
        self._bound: dict[int, tuple[Any, dict[str, Any]]] = {}
        """Globals, attributes of functions and classes: where, and what was there by name."""
        self._cells: list[tuple[types.CellType, Any]] = []
        self._attributes: list[tuple[Any, int]] = []
        """Of functions and classes, and how many: more may be added."""
        data: dict[int, tuple[str, Any]] = {}
        for part in pickler.by_value:
            for name, value in self._watch(part):
                if _is_mutable(value):
                    data.setdefault(
                        id(value),
                        (f"{part.__qualname__.replace('<locals>.', '')} -> {name}", value),
                    )
        self._namespaces = [noted for noted in self._bound.values() if noted[1]]
        self._functions = [
            (part, _parts(part))
            for part in pickler.by_value
            if part is not thing and not isinstance(part, type)
        ]
        self._own = _parts(thing) if isinstance(thing, types.FunctionType) else None
        self.closed = purity.is_closed(thing, pickler.by_value)
        """Whether calls with plain arguments see nothing of the script but what was captured."""
        self._data = list(data.values())
        """What can change in place, and the way to it."""
        self._look_inside = not isinstance(thing, _DEFINITIONS)
        self._before = [bytes(part) for part in self._dump(thing)]
        self._compared = 0

    def _watch(self, part: Any) -> Iterator[tuple[str, Any]]:
        """Note what a function or class refers to, and return it by name."""
        if isinstance(part, type):
            copyreg._slotnames(part)  # type: ignore[attr-defined]  # pickle would note them in the class later
        else:
            for name in cloudpickle._extract_code_globals(part.__code__):
                value = part.__globals__.get(name, _MISSING)
                self._note(part.__globals__)[name] = value
                yield f"global {name!r}", value
                if isinstance(value, types.ModuleType):
                    for attribute, large in MODULES.large_in(value).items():
                        if attribute in part.__code__.co_names:
                            yield f"{name}.{attribute}", large
            pythons_own = part.__globals__.get("__name__") in sys.stdlib_module_names
            for name, cell in zip(part.__code__.co_freevars, part.__closure__ or (), strict=True):
                value = cloudpickle._get_cell_contents(cell)
                self._cells.append((cell, value))
                if not pythons_own:  # as dataclasses' notes of what is being printed
                    yield f"variable {name!r}", value
            yield "defaults", part.__defaults__
            yield "defaults", part.__kwdefaults__
        attributes = vars(part)
        self._attributes.append((attributes, len(attributes)))
        self._note(attributes).update(attributes)
        for name, value in attributes.items():
            # Python's own notes are not changed in place
            if name[:2] != "__" and name != "_abc_impl":
                yield f"attribute {name!r}", value

    def _note(self, namespace: Any) -> dict[str, Any]:
        return self._bound.setdefault(id(namespace), (namespace, {}))[1]

    def changed(self, thing: Any) -> bool:
        """Whether the same callable or class would be pickled differently now."""
        for namespace, values in self._namespaces:
            if not all(map(is_, map(namespace.get, values, _NOTHING), values.values())):
                return True
        for attributes, count in self._attributes:
            if len(attributes) != count:
                return True
        if self._own is not None and _replaced(thing, self._own):
            return True
        for function, parts in self._functions:
            if _replaced(function, parts):
                return True
        for cell, value in self._cells:
            if cloudpickle._get_cell_contents(cell) is not value:
                return True
        return (self._look_inside or self._data != []) and self._data_changed(thing)

    def _data_changed(self, thing: Any) -> bool:
        try:
            now = self._dump(thing)
        except Exception:  # it could be pickled before; sending it anew names the part that can't
            return True
        if len(now) != len(self._before) or not all(map(_same_bytes, now, self._before)):
            return True
        self._compared += sum(map(len, self._before))
        if self._compared > COMPARED_BYTES_WARN:
            self._compared = -sys.maxsize  # once is enough
            self._warn()
        return False

    def _warn(self) -> None:
        sizes = [
            (sum(memoryview(part).nbytes for part in dump_data(value)), way)
            for way, value in self._data
        ]
        size, way = max(sizes, default=(0, "the callable"))
        warn(
            f"{way} has {size / 1e6:.0f} MB, which are compared at each submit, for they may have changed: "
            "pass it through grid.put(...) and give the function the Ref as an argument, or use grid.map, which takes it once",
        )

    def _dump(self, thing: Any) -> list[Any]:
        data = [value for _, value in self._data]
        if self._look_inside:
            data.append(thing)
        return dump_data(data) if data else []


def dump_data(value: Any) -> list[Any]:
    """Pickle data for a look at it: the pickle, and buffers that are still its own memory."""
    buffers: list[pickle.PickleBuffer] = []
    out = io.BytesIO()
    try:
        _Pickler(out, 5, buffer_callback=buffers.append).dump(value)
    except Exception:  # what only cloudpickle can do
        return [cloud_dumps(value)]
    return [out.getvalue(), *(buffer.raw() for buffer in buffers)]


def _same_bytes(now: bytes | memoryview, before: bytes) -> bool:
    if isinstance(now, bytes):
        return now == before
    return len(now) == len(before) and all(
        now[at : at + CHUNK_BYTES].tobytes() == before[at : at + CHUNK_BYTES]
        for at in range(0, len(before), CHUNK_BYTES)
    )


def _parts(function: types.FunctionType) -> tuple[Any, Any, Any]:
    """What can be replaced in a function."""
    return function.__code__, function.__defaults__, function.__kwdefaults__


def _replaced(function: types.FunctionType, parts: tuple[Any, Any, Any]) -> bool:
    code, defaults, named = parts
    return (
        function.__code__ is not code
        or function.__defaults__ is not defaults
        or function.__kwdefaults__ is not named
    )


def _is_mutable(value: Any) -> bool:
    if type(value) in (tuple, frozenset):
        return any(map(_is_mutable, value))
    return value is not _MISSING and not isinstance(value, (*_CONSTANT, *_DEFINITIONS, *_WRAPPERS))
