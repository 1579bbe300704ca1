"""What a task's `__main__` is made of: names of the script that its functions don't use directly.

A function takes with it what it uses. The rest is there for code that looks names up (see
`main_module.py`). Rules:

- it is pickled once, and again only when a name was bound to another object;
- of data, only what the script's functions use is sent, and only if it is small;
- what can't be pickled is missing in the task, which is an error only if the task asks for it.
"""

from __future__ import annotations

import hashlib
import io
import pickle
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from operator import is_
from typing import Any

from cloudpickle import cloudpickle

from grid.api.pickling import main_module, paths
from grid.api.pickling.main_module import Rest, Script
from grid.api.pickling.pickler import CloudPickler, cloud_dumps

VALUE_BYTES_MAX = 16 << 10
"""Of one global that a task might ask for."""
DEFINITIONS_BYTES_MAX = 1 << 20
"""Of all functions and classes together; of a single one an eighth, should they be more."""
SCALARS = frozenset({int, float, complex, str, bytes, bool, type(None)})
"""Types whose values can't change and name no class."""
_ATTRIBUTES = ("__name__", "__package__", "__file__", "__doc__")


class _Captured:
    """The script's names at one time, and what travels of them."""

    def __init__(self, values: Mapping[str, Any], before: _Captured | None) -> None:
        self.count = len(values)
        self.definitions = {
            name: value for name, value in values.items() if _is_definition(name, value)
        }
        self._classes = [
            (value, _attributes_of(value))
            for value in self.definitions.values()
            if isinstance(value, type)
        ]
        known = before if before is not None and before.defines(self) else None
        self._used: set[str] = (
            _names_in(code for value in self.definitions.values() for code in _codes(value, 0))
            if known is None
            else known._used
        )
        used = self._used
        asks = not main_module.LOOKUPS.isdisjoint(used)
        others = {
            name: value
            for name, value in values.items()
            if name[:2] != "__" and name not in self.definitions
        }
        imported = {
            name: found for name, value in others.items() if (found := _import_name(name, value))
        }
        self.data = {
            name: value
            for name, value in others.items()
            if name not in imported and (asks or name in used)
        }
        self._watched = {**self.definitions, **self.data}
        missing: dict[str, str] = {}
        if before is not None:  # what was too large is not tried again and again
            missing.update(
                {
                    name: why
                    for name, why in before._left.items()
                    if self.data.get(name) is before.data[name]
                }
            )
        self._pickled = _dump_values(
            {name: value for name, value in self.data.items() if name not in missing}, missing
        )
        self._left: dict[str, str] = dict(missing)
        self._dumped: tuple[bytes, dict[str, str], bytes] = (
            known._dumped if known else _dump_definitions(self.definitions)
        )
        definitions, refused, code = self._dumped
        missing.update(refused)
        rest = Rest(
            imported, _submodules(imported.values(), used), self._pickled, definitions, missing
        )
        lacking = _users_of(missing, self.definitions)
        names = tuple(name for name in self.definitions if name not in lacking)
        script = Script(_describe(values), names, pickle.dumps(tuple(rest), 5), code)
        same = before is not None and (before.script.names, before.script.rest) == (
            names,
            script.rest,
        )
        self.script: Script = before.script if before is not None and same else script

    def defines(self, other: _Captured) -> bool:
        """Whether both have the same functions and classes, with the same attributes."""
        return (
            list(self.definitions) == list(other.definitions)
            and all(map(is_, self.definitions.values(), other.definitions.values()))
            and all(
                same_objects(mine[1], theirs[1])
                for mine, theirs in zip(self._classes, other._classes, strict=True)
            )
        )

    def holds(self, values: Mapping[str, Any]) -> bool:
        """Whether all that travelled is bound to the same objects still."""
        return len(values) == self.count and all(
            map(is_, map(values.get, self._watched), self._watched.values())
        )

    def unchanged(self) -> bool:
        """Whether what travelled and can change in place has not: data and classes."""
        data = {
            name: self.data[name] for name in self._pickled if type(self.data[name]) not in SCALARS
        }
        return _dump_values(data, {}) == {name: self._pickled[name] for name in data} and all(
            same_objects(_attributes_of(class_), before) for class_, before in self._classes
        )


class Definitions:
    """The aspect `main` of what is around a function."""

    name = "main"

    def __init__(self) -> None:
        self._last: _Captured | None = None

    def capture(self) -> Script:
        """Return what makes a task's `__main__` like ours; the same object until it changes."""
        module = main_module.current()
        if module is not None:
            return module.script
        values = main_module.namespace()
        last = self._last
        if last is None or not last.holds(values) or not last.unchanged():
            last = self._last = _Captured(dict(values), last)
        return last.script

    def changed(self, state: Script | None) -> bool:
        """Whether something that travelled was bound to another object since."""
        last = self._last
        if last is not None and last.script is state and last.holds(main_module.namespace()):
            return False
        return self.capture() is not state

    def release(self) -> None:
        """The script has ended: let go of its globals."""
        self._last = None

    def enter(self, state: Script | None) -> None:
        """Make the `__main__` that came with a function this worker's."""
        main_module.enter(state or Script({}, (), b"", b""))


DEFINITIONS = Definitions()


def _is_definition(name: str, value: Any) -> bool:
    if isinstance(value, types.FunctionType | type):
        return value.__module__ == "__main__"
    return name[:2] != "__" and bool(main_module.name_of(value))


def _attributes_of(class_: type) -> list[Any]:
    """Without the note that copyreg leaves there when the first instance is pickled."""
    return [part for name, part in vars(class_).items() if name != "__slotnames__"]


def same_objects(one: list[Any], other: list[Any]) -> bool:
    return len(one) == len(other) and all(map(is_, one, other))


def _import_name(name: str, value: Any) -> tuple[str, str] | None:
    """Module and attribute under which another process imports what the script imported."""
    if isinstance(value, types.ModuleType):
        return (value.__name__, "") if value.__name__ in sys.modules else None
    for module_name in (getattr(value, "__module__", None), type(value).__module__):
        module = sys.modules.get(module_name) if isinstance(module_name, str) else None
        if module is not None and module_name != "__main__":
            for attribute in (getattr(value, "__name__", None), name):
                if isinstance(attribute, str) and getattr(module, attribute, None) is value:
                    return module_name, attribute  # type: ignore[return-value]
    return None


def _codes(value: Any, depth: int) -> Iterator[types.CodeType]:
    """The code of a definition and of what it is made of."""
    if depth > 4:
        return
    if isinstance(value, types.FunctionType):
        yield value.__code__
        for cell in value.__closure__ or ():
            yield from _codes(cloudpickle._get_cell_contents(cell), depth + 1)
    elif isinstance(value, type):
        if value.__module__ == "__main__":
            for part in vars(value).values():
                yield from _codes(part, depth + 1)
    else:
        for name in ("__func__", "__wrapped__", "func", "fget", "fset"):
            part = (
                getattr(value, name, None)
                if type(value).__module__ in ("builtins", "functools")
                else None
            )
            if part is not None:
                yield from _codes(part, depth + 1)


def nested(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield this code and that of the functions and classes in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from nested(constant)


def _names_in(codes: Iterable[types.CodeType]) -> set[str]:
    """Globals and attributes that code names: to tell them apart takes a thousand times as long."""
    return {name for code in codes for part in nested(code) for name in part.co_names}


def _submodules(packages: Iterable[tuple[str, str]], used: set[str]) -> tuple[str, ...]:
    """Parts of imported packages that functions reach as attributes, as `concurrent.futures`."""
    prefixes = tuple(f"{module}." for module, attribute in packages if not attribute)
    names = [name for name in sys.modules if name.startswith(prefixes)]
    return tuple(sorted(name for name in names if used.issuperset(name.split(".")[1:])))


def _users_of(missing: Iterable[str], definitions: Mapping[str, Any]) -> set[str]:
    """Return the missing names and those of all definitions that use them, directly or not."""
    found = set(missing)
    if found:
        used = {name: _names_in(_codes(value, 0)) for name, value in definitions.items()}
        while more := {
            name
            for name, names in used.items()
            if name not in found and not found.isdisjoint(names)
        }:
            found |= more
    return found


def _describe(values: Mapping[str, Any]) -> dict[str, Any]:
    found = {name: paths.portable_file(values[name]) for name in _ATTRIBUTES if name in values}
    spec = values.get("__spec__")
    return {**found, "__spec__": spec.name} if spec is not None else found


# ---- pickling ------------------------------------------------------------------------------------


class _Short(io.BytesIO):
    """Takes so many bytes, no more."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self._left = size

    def write(self, data: Any) -> int:
        """As BytesIO.write. Raises OverflowError."""
        self.count(len(data))
        return super().write(data)

    def count(self, size: int) -> None:
        """Take that many bytes away from what is left."""
        self._left -= size
        if self._left < 0:
            raise OverflowError("it is too large to be sent along unasked")


def _dump(value: Any, size: int, part: str) -> bytes:
    """Pickle a part of `__main__` to at most `size` bytes. Raises OverflowError, or what pickling
    raised.
    """
    out = _Short(size)

    def keep_in(buffer: pickle.PickleBuffer) -> bool:
        out.count(buffer.raw().nbytes)
        return True

    pickler = CloudPickler(out, keep_in)
    pickler.part = part
    pickler.dump(paths.portable(value))
    return paths.relocatable(out.getvalue())


def _dump_values(data: Mapping[str, Any], missing: dict[str, str]) -> dict[str, bytes]:
    found = {}
    for name, value in data.items():
        try:
            found[name] = _dump(value, VALUE_BYTES_MAX, main_module.DATA)
        except Exception as error:  # of the user's own methods, too
            missing[name] = str(error)
    return found


def _dump_definitions(definitions: dict[str, Any]) -> tuple[bytes, dict[str, str], bytes]:
    """Pickle the definitions together, so that they share what they shared.

    Return the pickle, why some are missing in it, and a digest of their code.
    """
    missing: dict[str, str] = {}
    codes = cloud_dumps([(name, list(_codes(value, 0))) for name, value in definitions.items()])
    digest = hashlib.blake2b(codes, digest_size=16).digest()
    for _ in range(2):
        try:
            return (
                _dump(definitions, DEFINITIONS_BYTES_MAX, main_module.DEFINITIONS),
                missing,
                digest,
            )
        except Exception:
            for name, value in definitions.items():
                try:
                    _dump(value, DEFINITIONS_BYTES_MAX // 8, main_module.DEFINITIONS)
                except Exception as error:
                    missing[name] = str(error)
            definitions = {
                name: value for name, value in definitions.items() if name not in missing
            }
    return pickle.dumps({}, 5), missing, digest
