"""Makes tasks see the prototypes of the ctypes functions that the job's own modules hold.

A prototype is a function's `restype`, `argtypes` and `errcheck`. Suppose that a module `native`
loads a library, and the script sets `native.lib.half.restype = c_double`. A worker imports `native`
afresh. Without the prototype it would read the result as an int, and silently return a wrong
number. `modules.py` can't see the change, because no name of the module was rebound.

A library or function is identified by its place: a module's name, and the steps that lead from the
module through attributes and items to the object. Places are searched for when a module's import
ends, and again after the process has loaded another library. The prototypes at the end of the
import are the baseline, and only differences from it are sent. A worker applies them as soon as it
has imported the module, and undoes them before it serves another caller.

Libraries that the script itself holds are pickled with its functions (see
`grid.api.pickling.foreign`).

This file is loaded during the import of the user's modules, so it doesn't import ctypes.
"""

from __future__ import annotations

import contextlib
import functools
import io
import pickle
import sys
import types
from collections.abc import Iterator
from operator import attrgetter
from typing import Any, Final, TypeAlias

from grid.api.call_types import DICTS

PARTS: Final = ("restype", "argtypes", "errcheck")
"""The attributes that make up a function's prototype."""
SEARCHED_MAX: Final = 5_000
"""The number of a module's objects that are searched, nearest first. That takes about 5 ms."""
ITEMS_MAX: Final = 500
"""A list or dictionary with more items is taken for data, and is not searched."""

Step = tuple[str, Any]
"""One of ("attribute", name), ("item", key) and ("call", None)."""
Place = tuple[str, tuple[Step, ...]]
Changes = dict[Place, dict[str, Any]]
"""The parts of each function's prototype that differ from the baseline."""

_prototype: Final = attrgetter(*PARTS)
_CACHE: Final = type(functools.cache(len))
_LEAVES: Final = frozenset({int, float, str, bytes, bool, type(None), types.FunctionType})

_Held: TypeAlias = dict[Place, Any]
"""The libraries and foreign functions that a module holds, by their place in it."""


def _loaded() -> list[type]:
    """Return a value that changes whenever a library is loaded.

    ctypes makes a subclass of `CFuncPtr` for each library, so the list of subclasses serves.
    """
    base = getattr(sys.modules.get("_ctypes"), "CFuncPtr", None)
    return base.__subclasses__() if base else []


def _has_libraries() -> bool:
    """Return True if a library was loaded, other than the one for Python's own API."""
    return sum(kind.__name__ == "_FuncPtr" for kind in _loaded()) > 1


def _is_a(value: Any, name: str) -> bool:
    """Return True if `value` is an instance of this class of ctypes. No user code runs."""
    return issubclass(type(value), getattr(sys.modules.get("ctypes"), name, ()))


def _members(value: Any, module: str) -> Iterator[tuple[Step, Any]]:
    """Yield the objects that `value` holds, each with the step that leads to it."""
    kind = type(value)
    if kind in (list, tuple, *DICTS):
        if len(value) <= ITEMS_MAX:
            items = list(value.items()) if kind in DICTS else enumerate(value)
            yield from ((("item", key), part) for key, part in items if type(key) in (str, int))
    elif kind is _CACHE:
        # A cached function without parameters is a common way to load a library only once.
        code = getattr(value.__wrapped__, "__code__", None)
        if code and not code.co_argcount and value.cache_info().currsize:
            import gc

            # The cache has no API for its contents, so ask the garbage collector for the dictionary
            # inside it. A worker gets the library by calling the function.
            referents = gc.get_referents(value)
            referents += [
                part
                for referent in referents
                if type(referent) is dict
                for part in referent.values()
            ]
            yield from ((("call", None), part) for part in referents if _is_a(part, "CDLL"))
    elif issubclass(kind, type):
        if value.__module__ == module:
            yield from ((("attribute", name), part) for name, part in list(vars(value).items()))
    elif not issubclass(kind, types.ModuleType):
        with contextlib.suppress(AttributeError, TypeError):
            attributes = object.__getattribute__(value, "__dict__")
            yield from ((("attribute", name), part) for name, part in list(attributes.items()))
        for base in kind.__mro__ if hasattr(kind, "__slots__") else ():
            for name, slot in vars(base).items():
                if type(slot) is types.MemberDescriptorType:
                    with contextlib.suppress(AttributeError):
                        yield ("attribute", name), slot.__get__(value)


def _search(module: types.ModuleType) -> _Held:
    """Return the libraries and the foreign functions that `module` holds, by place."""
    ctypes_objects: _Held = {}
    # The search is slow in a large package, and needless while there is no library to be found.
    if not _has_libraries() and vars(module).keys().isdisjoint({"ctypes", "pythonapi"}):
        return ctypes_objects
    queue: list[tuple[tuple[Step, ...], Any]] = [
        ((("attribute", name),), value)
        for name, value in list(vars(module).items())
        if name[:2] != "__" and type(value) not in _LEAVES
    ]
    visited_ids = set()
    # This is a breadth-first search, and the queue grows during the loop.
    for steps, value in queue:
        if id(value) in visited_ids:
            continue
        visited_ids.add(id(value))
        if _is_a(value, "CDLL") or _is_a(value, "_CFuncPtr"):
            ctypes_objects[module.__name__, steps] = value
        elif len(queue) < SEARCHED_MAX:
            members = _members(value, module.__name__)
            queue += [((*steps, step), part) for step, part in members if type(part) not in _LEAVES]
    return ctypes_objects


def _functions(held: _Held) -> Iterator[tuple[Place, Any]]:
    """Yield the functions in a result of `_search`, and those that its libraries have looked up."""
    for (module, steps), value in held.items():
        if not _is_a(value, "CDLL"):
            yield (module, steps), value
            continue
        for name, part in list(vars(value).items()):
            if _is_a(part, "_CFuncPtr"):
                yield (module, (*steps, ("attribute", name))), part


def _follow(value: Any, steps: tuple[Step, ...]) -> Any:
    """Return the object to which `steps` lead, or None if this process has nothing there."""
    try:
        for kind, key in steps:
            if kind == "attribute":
                value = getattr(value, key)
            elif kind == "item":
                value = value[key]
            else:
                value = value()
    except (AttributeError, LookupError, OSError, TypeError):
        return None
    return value


def _set(function: Any, parts: dict[str, Any]) -> None:
    for name, part in parts.items():
        if name == "errcheck" and part is None:
            del function.errcheck
        else:
            setattr(function, name, part)


def _needs_generated_class(value: Any, module: types.ModuleType) -> bool:
    """Return True if `value` refers to a class in `module` that can't be pickled by name."""
    from grid.api.pickling.pickler import CloudPickler

    pickler = CloudPickler(io.BytesIO())
    with contextlib.suppress(Exception):
        pickler.dump(value)
    global_ids = set(map(id, vars(module).values()))
    return any(
        isinstance(part, type) and part.__module__ == module.__name__ and id(part) in global_ids
        for part in pickler.by_value
    )


class Prototypes:
    """Tracks the prototypes. It implements `grid.api.session.process_state.Aspect`."""

    name = "prototypes"

    def __init__(self) -> None:
        self._modules: dict[str, types.ModuleType] = {}
        self._held: dict[str, _Held] = {}
        """The result of `_search` for each module in which it found something."""
        self._searched: list[type] = []
        """The result of `_loaded` when all modules were last searched."""
        self._baseline: dict[Place, tuple[Any, ...]] = {}
        self._last: tuple[bytes | None, list[Any]] = None, []
        """The last result of `capture`, and the result of `_read` at that time."""
        self._entered: Changes = {}
        """In a worker, the changes that the current caller has sent."""
        self._replaced: dict[int, tuple[Any, dict[str, Any]]] = {}
        """Each function that a worker has changed, by id, with the parts that it had before."""

    def note(self, module: types.ModuleType, is_fresh: bool) -> None:
        """Watch one of the job's modules. In a worker, apply the current caller's changes.

        `is_fresh` is False if the script may have changed the module since its import. The baseline
        is then that of a newly loaded library.
        """
        self._modules[module.__name__] = module
        self._held.pop(module.__name__, None)
        if ctypes_objects := _search(module):
            self._held[module.__name__] = ctypes_objects
            if is_fresh:
                self._baseline.update(
                    (place, _prototype(function)) for place, function in _functions(ctypes_objects)
                )
        # All changes are applied, because this module may have set prototypes in another one.
        self._apply()

    def release(self) -> None:
        """Drop all references to the script's objects, so that they can be freed when it ends."""
        self._modules = {}
        self._held = {}
        self._baseline = {}
        self._last = (None, [])

    # ---- the caller ----

    def _read(self) -> list[tuple[Place, Any, tuple[Any, ...]]]:
        """Return the place, the default `restype` and the prototype of every watched function."""
        if self._modules and (libraries := _loaded()) != self._searched:
            by_module = {name: _search(module) for name, module in list(self._modules.items())}
            self._held = {name: held for name, held in by_module.items() if held}
            self._searched = libraries
        if not self._held:
            return []
        return [
            (place, getattr(function, "_restype_", None), _prototype(function))
            for held in list(self._held.values())
            for place, function in _functions(held)
        ]

    def capture(self) -> bytes | None:
        """Return a pickle of the differences from the baseline, or None if there are none."""
        from grid.api.pickling.pickler import can_send, cloud_dumps

        reading = self._read()
        changes: Changes = {}
        for place, default_restype, prototype in reading:
            # A function that we didn't see at the import is compared with the defaults of ctypes.
            baseline = self._baseline.get(place, (default_restype, None, None))
            for name, part, baseline_part in zip(PARTS, prototype, baseline, strict=True):
                # Without a baseline, we can't tell whether the script or the module has set the
                # part. If it needs a class that the module has generated, leave it to the worker's
                # module. We could send only a copy of that class, and ctypes would then reject
                # instances of the worker's original.
                if part is baseline_part or (
                    place not in self._baseline
                    and _needs_generated_class(part, self._modules[place[0]])
                ):
                    continue
                dotted_name = ".".join([place[0], *(str(key) for _, key in place[1] if key), name])
                if can_send(
                    part, f"tasks don't see the value assigned to {dotted_name}, because it"
                ):
                    changes.setdefault(place, {})[name] = part
        state = cloud_dumps(changes) if changes else None
        self._last = state, reading
        return state

    def changed(self, state: bytes | None) -> bool:
        """Return True if the prototypes no longer match `state`, a result of `capture`."""
        return self._last != (state, self._read()) and self.capture() != state

    # ---- the worker ----

    def enter(self, state: bytes | None) -> None:
        """Undo the previous caller's changes, and apply those in `state`, a result of `capture`."""
        for function, parts in self._replaced.values():
            _set(function, parts)
        # Unpickling may import a module, and `note` must not apply the previous changes then.
        self._replaced = {}
        self._entered = {}
        if state is not None:
            self._entered = pickle.loads(state)
            self._apply()

    def _apply(self) -> None:
        for (module, steps), parts in self._entered.items():
            function = _follow(self._modules[module], steps) if module in self._modules else None
            if _is_a(function, "_CFuncPtr"):
                _, original_parts = self._replaced.setdefault(id(function), (function, {}))
                for name in parts:
                    original_parts.setdefault(name, getattr(function, name))
                _set(function, parts)


PROTOTYPES = Prototypes()
