"""Collects the global names of the user's script, so that a worker can rebuild its `__main__`
module.

A pickled function includes the globals that its code refers to. Some code also looks up other
globals at run time, for example through `eval` or `pickle.loads`. For such code, each function is
sent with a snapshot of the script's remaining globals. This module takes the snapshot in the
script's process, and `main_module.py` loads it in the worker.

The snapshot holds three kinds of globals. Definitions are the functions, classes and similar named
objects that the script defines. Imports are recorded by name only. All other globals are data.

For example, a script has `import math`, `RATE = 2`, `rows = [1, 2]`, and a function `f` that uses
`RATE`. The snapshot holds the definition `f`, the import `math`, and the data `RATE`. It leaves out
`rows`, which no function mentions.

- The snapshot is reused until a global is rebound, or until a data global or a class is modified in
  place.
- Data is included only if it is small and a function of the script mentions its name. If any
  function uses a built-in such as `eval` or `globals`, all small data is included.
- A global that can't be pickled is left out. That causes an error only if a task asks for it.
"""

from __future__ import annotations

import hashlib
import pickle
import sys
import types
from collections.abc import Iterable, Iterator
from operator import is_
from typing import Any

from grid.api.bounded_buffer import BoundedBuffer
from grid.api.call_types import SCALARS as SCALARS
from grid.api.errors import warn
from grid.api.pickling import main_module, paths
from grid.api.pickling.cloudpickle_private import get_cell_contents
from grid.api.pickling.lazy_imports import LazyImport
from grid.api.pickling.main_module import Missing, Namespace, Rest, Script
from grid.api.pickling.main_module import mentioned as mentioned
from grid.api.pickling.main_module import nested as nested
from grid.api.pickling.pickler import CloudPickler, cloud_dumps
from grid.api.pickling.reducers import ImportName

VALUE_BYTES_MAX = 16 << 10
"""The size limit for the pickle of one data global in the snapshot."""
DEFINITIONS_BYTES_MAX = 1 << 20
"""The size limit for the pickle of all definitions together. If that pickle is too large, each
definition is measured separately. A definition is then left out if it exceeds an eighth of the
limit.
"""
CODE_TYPES = (type, types.ModuleType, types.FunctionType)
"""The types of the objects that hold code rather than data."""
_ATTRIBUTES = ("__name__", "__package__", "__file__", "__doc__")


class _Snapshot:
    """A snapshot of the script's globals, with the means to tell when it is out of date.

    The result is `script`, which is sent to workers. Taking a snapshot is slow, so the other
    attributes let `Definitions` check cheaply whether this one still holds:

        change              detected by      from
        `x = 2`, `del x`    same_bindings    count, _bindings
        `items.append(1)`   unchanged        _mutable_data, _data_pickles
        `Point.scale = 2`   unchanged        _class_attributes

    `previous` is the last snapshot, whose work on the definitions is reused if they are the same.
    """

    def __init__(self, script_globals: Namespace, previous: _Snapshot | None) -> None:
        # 1. Find the definitions. If they are unchanged, their analysis and pickle are reused.
        self.count = len(script_globals)
        self.definitions = {
            name: value for name, value in script_globals.items() if _is_definition(name, value)
        }
        self._class_attributes = [
            (value, _attributes_of(value))
            for value in self.definitions.values()
            if isinstance(value, type)
        ]
        """Each class with its current attribute values, to detect later assignments to them."""
        matching_snapshot = (
            previous if previous is not None and previous.same_definitions(self) else None
        )
        self._mentioned_names: set[str]
        """The names that the code of the definitions mentions."""
        if matching_snapshot is None:
            codes = (code for value in self.definitions.values() for code in _codes(value, 0))
            self._mentioned_names = mentioned(codes)
        else:
            self._mentioned_names = matching_snapshot._mentioned_names
        # 2. Divide the other globals into imports and data.
        imported, self.data = self._imports_and_data(script_globals)
        self._bindings = {**self.definitions, **self.data}
        """The globals whose rebinding makes this snapshot out of date."""
        # 3. Pickle each data global. `missing` collects the reason for each global that is left
        # out. A value that failed in the last snapshot is not tried again until it is rebound.
        missing: Missing = {
            name: reason
            for name, reason in (previous._omitted_data if previous else {}).items()
            if previous and self.data.get(name) is previous.data[name]
        }
        self._data_pickles = _dump_values(
            {name: value for name, value in self.data.items() if name not in missing}, missing
        )
        self._omitted_data: Missing = dict(missing)
        """The reason for each data global that was too large or could not be pickled."""
        # 4. Keep what `unchanged` needs to detect changes in place, such as `items.append(1)`.
        self._mutable_data = {
            name: self.data[name]
            for name in self._data_pickles
            if type(self.data[name]) not in SCALARS
        }
        # `name_of` returns the global name by which a pickle can refer to an object, or "".
        named_definitions = [
            each for each in self.definitions.values() if main_module.name_of(each)
        ]
        self._memo = {id(each): (index, each) for index, each in enumerate(named_definitions)}
        """A pre-filled memo (pickle's table of objects already written) for `_fingerprint`."""
        self._confirmed_fingerprint: object = None
        """The last result of `_fingerprint` for which the data matched `_data_pickles`."""
        # 5. Pickle the definitions. `code_hash` is a hash of their code objects.
        self._pickled_definitions: tuple[bytes, Missing, bytes] = (
            matching_snapshot._pickled_definitions
            if matching_snapshot
            else _dump_definitions(self.definitions)
        )
        definitions_pickle, omitted_definitions, code_hash = self._pickled_definitions
        missing.update(omitted_definitions)
        if main_module.SUBCLASSES in self._mentioned_names:
            _warn_of_omitted_classes(omitted_definitions, script_globals)
        # 6. Assemble the `Script`. `Rest` holds the globals that a worker loads only on demand.
        submodules = _submodules(imported.values(), self._mentioned_names)
        rest = Rest(imported, submodules, self._data_pickles, definitions_pickle, missing)
        # `names` lists the definitions that a task's pickled arguments may refer to by name,
        # instead of including them. One that uses a missing global would not work, and is left out.
        unusable_names = _users_of(missing, self.definitions)
        names = tuple(name for name in self.definitions if name not in unusable_names)
        script = Script(_describe(script_globals), names, pickle.dumps(tuple(rest), 5), code_hash)
        # Callers compare scripts by identity, so keep the old object if nothing has changed.
        old = previous.script if previous else script
        self.script: Script = old if (old.names, old.rest) == (names, script.rest) else script

    def _imports_and_data(
        self, script_globals: Namespace
    ) -> tuple[dict[str, ImportName], Namespace]:
        """Return the globals that are no definitions. Data that no code can reach is dropped."""
        mentioned_names = self._mentioned_names
        # Code that uses `eval`, `globals` or the like (`LOOKUPS`) or `__subclasses__` may reach
        # globals without naming them, so all data is kept.
        looks_names_up = not mentioned_names.isdisjoint(
            {*main_module.LOOKUPS, main_module.SUBCLASSES}
        )
        other_globals = {
            name: value
            for name, value in script_globals.items()
            if name[:2] != "__" and name not in self.definitions
        }
        imported = {
            name: import_name
            for name, value in other_globals.items()
            if (import_name := _import_name(name, value))
        }
        # A `LazyImport` is Python's placeholder for a lazy import that has not run yet.
        data = {
            name: value
            for name, value in other_globals.items()
            if name not in imported
            and (looks_names_up or name in mentioned_names or type(value) is LazyImport)
        }
        return imported, data

    def same_definitions(self, other: _Snapshot) -> bool:
        """Return True if both snapshots have the same definitions, and their classes have the same
        attributes.
        """
        return (
            list(self.definitions) == list(other.definitions)
            and all(map(is_, self.definitions.values(), other.definitions.values()))
            # Each item of `_class_attributes` is (class, its attribute values).
            and all(
                same_objects(mine[1], theirs[1])
                for mine, theirs in zip(
                    self._class_attributes, other._class_attributes, strict=True
                )
            )
        )

    def same_bindings(self, script_globals: Namespace) -> bool:
        """Return True if the number of globals is unchanged, and no definition or data global of
        the snapshot has been rebound.
        """
        return len(script_globals) == self.count and all(
            map(is_, map(script_globals.get, self._bindings), self._bindings.values())
        )

    def _fingerprint(self) -> object:
        """Return a value that differs from the last one if the mutable data has changed.

        It is a pickle, or 0 if there is no such data. After an error, it equals no other value.

        This runs for every map, so it must be fast. It pickles all data at once, and `_memo` turns
        each definition into a back reference, which saves the search for its name.
        """
        max_bytes = 2 * VALUE_BYTES_MAX * len(self._mutable_data)
        try:
            return max_bytes and dump(self._mutable_data, max_bytes, main_module.DATA, self._memo)
        except Exception:
            return object()

    def unchanged(self) -> bool:
        """Return True if neither the pickled data nor a class has been changed in place."""
        # There are two checks. The fast one compares the fingerprint with the last confirmed one.
        # If they differ, or there is none yet, the slow one pickles each global again and compares
        # it with the snapshot. If that finds no change, the new fingerprint is confirmed.
        if (fingerprint := self._fingerprint()) != self._confirmed_fingerprint:
            if _dump_values(self._mutable_data, {}) != {
                name: self._data_pickles[name] for name in self._mutable_data
            }:
                return False
            self._confirmed_fingerprint = fingerprint
        return all(
            same_objects(_attributes_of(class_), attributes)
            for class_, attributes in self._class_attributes
        )


def _warn_of_omitted_classes(omitted: Missing, script_globals: Namespace) -> None:
    """Warn of the classes that are silently absent from `__subclasses__()` in a task.

    A task that asks for an omitted definition by name gets an error instead.
    """
    for name, reason in omitted.items():
        # Warn only of a class that derives from another class than `object`.
        if getattr(script_globals[name], "__base__", object) is not object:
            loss = f"in tasks, __subclasses__() lacks the class {name}"
            warn(
                f"{loss}, which can't be sent: {reason}. "
                "If tasks need that class, define it in a module that the script imports",
                about=loss,
            )


class Definitions:
    """Captures the `__main__` module in the script's process, and installs it in a worker.

    Each function is sent with some state of the calling process, and `__main__` is part of that
    state. See `grid.api.session.process_state` for the interface.
    """

    name = "main"

    def __init__(self) -> None:
        self._last: _Snapshot | None = None

    def capture(self) -> Script:
        """Return a snapshot of this process's `__main__`. The same object is returned until the
        globals change.

        Inside a task, return the snapshot that the task itself received.
        """
        # `current` returns the rebuilt `__main__` in a worker, and None in the script's process.
        module = main_module.current()
        if module is not None:
            return module.script
        script_globals = main_module.namespace()
        snapshot = self._last
        if (
            snapshot is None
            or not snapshot.same_bindings(script_globals)
            or not snapshot.unchanged()
        ):
            snapshot = self._last = _Snapshot(dict(script_globals), snapshot)
        return snapshot.script

    def changed(self, state: Script | None) -> bool:
        """Return True if the snapshot `state` is out of date.

        To stay fast, this check usually ignores objects that were modified in place. It looks for
        such modifications only if a global was added, removed or rebound, or if `state` is not the
        latest snapshot.
        """
        snapshot = self._last
        if (
            snapshot is not None
            and snapshot.script is state
            and snapshot.same_bindings(main_module.namespace())
        ):
            return False
        return self.capture() is not state

    def release(self) -> None:
        """Drop the references to the script's globals. Call this when the script has ended."""
        self._last = None

    def enter(self, state: Script | None) -> None:
        """Install the snapshot `state` as this worker's `__main__`. None installs an empty
        module.
        """
        main_module.enter(state or Script({}, (), b"", b""))


DEFINITIONS = Definitions()


def _is_definition(name: str, value: Any) -> bool:
    """Return True for the script's own functions, classes, type variables and sentinels."""
    if isinstance(value, types.FunctionType | type):
        return value.__module__ == "__main__"
    return name[:2] != "__" and bool(main_module.name_of(value))


def _attributes_of(class_: type) -> list[Any]:
    """Return the attribute values of a class.

    `__slotnames__` is left out, because the module `copyreg` adds it when the first instance is
    pickled. The class would then seem to have changed.
    """
    return [part for name, part in vars(class_).items() if name != "__slotnames__"]


def same_objects(one: list[Any], other: list[Any]) -> bool:
    """Return True if both lists hold the identical objects in the same order."""
    return len(one) == len(other) and all(map(is_, one, other))


def _import_name(name: str, value: Any) -> ImportName | None:
    """Return the module and attribute from which another process can import `value`, or None.

    The attribute is "" if the value is itself a module.
    """
    if isinstance(value, types.ModuleType):
        return (value.__name__, "") if value.__name__ in sys.modules else None
    try:
        defining_module, defined_name = (
            getattr(value, "__module__", None),
            getattr(value, "__name__", None),
        )
    # A proxy's `__getattr__` may raise anything.
    except Exception:
        defining_module = defined_name = None
    # A function or class knows its module and name. For an instance such as `os.environ`, try the
    # module of its class and the name that the script uses.
    for module_name in (defining_module, type(value).__module__):
        module = sys.modules.get(module_name) if isinstance(module_name, str) else None
        if module is not None and module_name != "__main__":
            for attribute in (defined_name, name):
                if isinstance(attribute, str) and getattr(module, attribute, module) is value:
                    return module_name, attribute  # type: ignore[return-value]
    return None


def _codes(value: Any, depth: int) -> Iterator[types.CodeType]:
    """Yield the code objects of a definition and of its methods. Wrapped functions and functions in
    closures are included.
    """
    # The limit ends cycles, such as a method whose closure holds its own class.
    if depth > 4:
        return
    if isinstance(value, types.FunctionType):
        yield value.__code__
        for cell in value.__closure__ or ():
            yield from _codes(get_cell_contents(cell), depth + 1)
    elif isinstance(value, type):
        if value.__module__ == "__main__":
            for part in vars(value).values():
                yield from _codes(part, depth + 1)
    else:
        # Unwrap static and class methods, caches, partials and properties. Other types are not
        # probed, because their `__getattr__` could run arbitrary code.
        for name in ("__func__", "__wrapped__", "func", "fget", "fset"):
            part = (
                getattr(value, name, None)
                if type(value).__module__ in ("builtins", "functools")
                else None
            )
            if part is not None:
                yield from _codes(part, depth + 1)


def _submodules(imports: Iterable[ImportName], mentioned_names: set[str]) -> tuple[str, ...]:
    """Return the loaded submodules that the script's functions may reach as attributes of a
    package.

    For example, `concurrent.futures` works in a worker only if the submodule is imported there too.
    """
    prefixes = tuple(f"{module}." for module, attribute in imports if not attribute)
    names = [name for name in sys.modules if name.startswith(prefixes)]
    return tuple(sorted(name for name in names if mentioned_names.issuperset(name.split(".")[1:])))


def _users_of(missing: Iterable[str], definitions: Namespace) -> set[str]:
    """Return the names in `missing`, plus the names of all definitions that use them directly or
    indirectly.
    """
    affected_names = set(missing)
    if affected_names:
        names_used_by = {name: mentioned(_codes(value, 0)) for name, value in definitions.items()}
        while new_users := {
            name
            for name, names in names_used_by.items()
            if name not in affected_names and not affected_names.isdisjoint(names)
        }:
            affected_names |= new_users
    return affected_names


def _describe(script_globals: Namespace) -> Namespace:
    """Return the module attributes of `__main__`, such as `__file__`, in a form that is valid on
    every machine.
    """
    attributes = {
        name: paths.portable_file(script_globals[name])
        for name in _ATTRIBUTES
        if name in script_globals
    }
    spec = script_globals.get("__spec__")
    return {**attributes, "__spec__": spec.name} if spec is not None else attributes


# ---- pickling ----


def dump(value: Any, max_bytes: int, part: str, memo: dict[int, Any] | None = None) -> bytes:
    """Pickle a value in at most `max_bytes` bytes.

    `part` says how the script's functions and classes are written: by name for `main_module.DATA`,
    and in full for `main_module.DEFINITIONS`. Raise OverflowError if the value is too large. Any
    error from pickling propagates. A pickle that is made with a `memo` can only be compared, and
    not loaded.
    """
    out = BoundedBuffer(max_bytes)

    def keep_in(buffer: pickle.PickleBuffer) -> bool:
        """Count a buffer against the size limit, and keep it inside the pickle."""
        out.count(buffer.raw().nbytes)
        return True

    pickler = CloudPickler(out, keep_in)
    pickler.part, pickler.memo = part, memo or {}
    # `portable` and `relocatable` take this machine's path of the job's folder out of the pickle.
    # The process that loads the pickle inserts its own.
    pickler.dump(paths.portable(value))
    return paths.relocatable(out.getvalue())


def _dump_values(data: Namespace, missing: Missing) -> dict[str, bytes]:
    """Pickle each data global separately. For each failure, add the name and the reason to
    `missing`.
    """
    pickles = {}
    for name, value in data.items():
        try:
            pickles[name] = dump(value, VALUE_BYTES_MAX, main_module.DATA)
        except Exception as error:
            # A user's pickling methods may raise anything.
            missing[name] = str(error)
    return pickles


def _dump_definitions(definitions: Namespace) -> tuple[bytes, Missing, bytes]:
    """Pickle all definitions together, so that objects which they share stay shared.

    Return the pickle, the reason for each definition that was left out, and a hash of the code of
    all definitions.
    """
    missing: Missing = {}
    codes = cloud_dumps([(name, list(_codes(value, 0))) for name, value in definitions.items()])
    code_hash = hashlib.blake2b(codes, digest_size=16).digest()
    # If the first attempt fails, drop the definitions that fail individually and try once more.
    for _ in range(2):
        try:
            return (
                dump(definitions, DEFINITIONS_BYTES_MAX, main_module.DEFINITIONS),
                missing,
                code_hash,
            )
        except Exception:
            for name, value in definitions.items():
                try:
                    dump(value, DEFINITIONS_BYTES_MAX // 8, main_module.DEFINITIONS)
                except Exception as error:
                    missing[name] = str(error)
            definitions = {
                name: value for name, value in definitions.items() if name not in missing
            }
    return pickle.dumps({}, 5), missing, code_hash
