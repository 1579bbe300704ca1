"""cloudpickle with what the grid adds, for functions and classes that only the script has.

The same value gives the same bytes in every process that runs the same script. So pickles hold no
path of this machine (see `paths.py`) and no random identity, and nothing in them is ordered by
address or by what was imported first.
"""

from __future__ import annotations

import copyreg
import io
import linecache
import os
import pathlib
import sys
import types
import typing
from collections import ChainMap
from collections.abc import Mapping
from typing import Any

from cloudpickle import cloudpickle

from grid.api.errors import warn
from grid.api.pickling import classes, exceptions, main_module, paths, reducers

_NAMELESS = frozenset(
    {
        types.CodeType,
        types.CellType,
        types.ModuleType,
        types.MethodType,
        paths.PortablePath,
        main_module.Globals,
    }
)
"""Much used in pickled functions, and never known by a name of its own."""
_BUILTIN = frozenset(
    {*cloudpickle._BUILTIN_TYPE_NAMES, type(None), type(...), type(NotImplemented)}
)
_HOOKS = frozenset({main_module.define, main_module.settle_function, cloudpickle._make_function})


def _place_values(values: dict[str, Any]) -> None:
    for name, value in values.items():
        if type(value) is str:
            values[name] = paths.portable(value)


def _portable(value: Any) -> Any:
    return (
        [paths.portable_file(entry) for entry in value]
        if type(value) is list
        else paths.portable_file(value)
    )


class _Source:
    """The name of a notebook's cell, whose text only `linecache` has. The text travels with it."""

    def __init__(self, name: str, lines: list[str]) -> None:
        self.name = name
        self.lines = lines

    def __reduce__(self) -> tuple[Any, ...]:
        return _add_source, (self.name, "".join(self.lines))


def _add_source(name: str, text: str) -> str:
    linecache.cache[name] = len(text), None, text.splitlines(keepends=True), name
    return name


_sources: dict[str, _Source] = {}


def _file_of(code: types.CodeType) -> Any:
    name = code.co_filename
    found = paths.portable_file(name)
    if found is not name or name not in linecache.cache or os.path.exists(name):
        return found
    lines = linecache.getlines(name)
    known = _sources.get(name)
    if known is None or known.lines is not lines:
        # the same one for each function in it: it is pickled once
        known = _sources[name] = _Source(name, lines)
    return known if lines else name


def _reduce_code(code: types.CodeType) -> Any:
    make, parts = cloudpickle._code_reduce(code)
    # One tuple that stands in two places here may be two where the code was loaded: as copies they
    # give the same bytes.
    copied = [(*part,) if type(part) is tuple else part for part in parts]
    copied[10] = _file_of(code)  # tracebacks and `inspect` read the source there
    return make, tuple(copied)


def _reduce_cell(cell: types.CellType) -> Any:
    reduced = cloudpickle._cell_reduce(cell)
    return reduced[0], tuple(map(paths.portable, reduced[1]))


def _reduce_type_parameter(parameter: Any) -> Any:
    made = reducers.reduce_type_parameter(parameter)
    return (
        (classes.find_definition, (classes.identify(parameter), *made))
        if made
        else parameter.__reduce__()
    )


def _reduce_path(path: Any) -> Any:
    text = str(path)
    found = paths.portable(text)
    return path.__reduce__() if found is text else (type(path), (found,))


class CloudPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """`table`: a ClassTable for classes that are sent by value; None: they are written in place."""

    dispatch_table = ChainMap(
        {
            types.CodeType: _reduce_code,
            types.CellType: _reduce_cell,
            typing.TypeVar: _reduce_type_parameter,
            typing.ParamSpec: _reduce_type_parameter,
            typing.TypeVarTuple: _reduce_type_parameter,
            typing.NewType: _reduce_type_parameter,
            pathlib.PosixPath: _reduce_path,
        },
        reducers.TABLE,
        *cloudpickle.Pickler.dispatch_table.maps,
    )

    def __init__(self, file: Any, buffer_callback: Any = None, table: Any = None) -> None:
        super().__init__(file, 5, buffer_callback)
        self._table = table
        self.used: dict[bytes, None] = {}
        """Keys of the classes that what was dumped refers to."""
        self.exceptions = False
        """Whether it held any."""
        self.part = main_module.CALLED
        """What of the script's `__main__` is pickled."""
        self._globals: main_module.Globals | None = None
        self.by_value: list[Any] = []
        """The functions and classes in it that no other process imports."""

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) in _NAMELESS:
            if (
                self._table is None
                and type(obj) is types.MethodType
                and isinstance(obj.__self__, type)
            ):
                return self._reduce_class_method(obj)
            return NotImplemented
        if isinstance(obj, BaseException):
            self.exceptions = True
            return exceptions.reduce_exception(obj, cloud_dumps)
        if isinstance(obj, types.ModuleType):  # of a class of its own, as mpmath is
            return cloudpickle._module_reduce(obj)
        if not isinstance(obj, type):
            if isinstance(obj, types.FunctionType) and (
                obj in _HOOKS or cloudpickle._should_pickle_by_reference(obj)
            ):
                return NotImplemented
            return self._reduce_named(obj)
        if obj in reducers.NAMELESS_TYPES:
            return type, (reducers.NAMELESS_TYPES[obj],)
        if obj in _BUILTIN or cloudpickle._should_pickle_by_reference(obj):
            return super().reducer_override(obj)
        identity = classes.identify(obj)
        name = obj.__qualname__
        if main_module.namespace().get(name) is not obj:
            name = ""
        if name and self.part is main_module.DATA:
            return main_module.named, (name,)
        if self._table is not None:
            key = self._table.key(obj)
            self.used[key] = None
            return classes.class_at, (key,)
        self.by_value.append(obj)
        make, arguments, state, _, _, _ = super().reducer_override(obj)
        # copyreg's note, made when the first instance is pickled
        state[0].pop("__slotnames__", None)
        _place_values(state[0])
        # cloudpickle takes them for something that Python makes again
        if sys.version_info >= (3, 14):
            state[0].pop("__annotations_cache__", None)
            state[0]["__annotations__"] = main_module.annotations_of(obj)
        if "." in obj.__qualname__:
            state[0]["__qualname__"] = "".join(obj.__qualname__)
        if obj in copyreg.dispatch_table:
            state[1]["reduce"] = copyreg.dispatch_table[obj]
        if make is cloudpickle._make_skeleton_enum:
            members: Mapping[str, Any] = obj.__members__
            arguments = (
                *arguments[:3],
                {name: member.value for name, member in members.items()},
                *arguments[4:],
            )
            state[1]["members"] = {name: vars(members[name]) for name in members}
            for name in members:
                state[0].pop(name, None)  # an alias
        elif "__slots__" in state[0] and typing.NamedTuple not in arguments[2]:
            arguments[3]["__slots__"] = state[0].pop("__slots__")
            for name in [
                name for name, part in state[0].items() if type(part) is types.MemberDescriptorType
            ]:
                del state[0][name]  # of slots with private names
        for name in [name for name, part in state[0].items() if type(part).__name__ == "CField"]:
            del state[0][name]  # ctypes makes them of `_fields_`
        registered = state[0].get("_abc_impl")
        if registered:
            registered.sort(key=lambda class_: (class_.__module__, class_.__qualname__))
        return (
            classes.find_class,
            (identity, make, arguments, name),
            state,
            None,
            None,
            classes.settle_class,
        )

    def _reduce_class_method(self, method: types.MethodType) -> Any:
        """Don't look the method up in its class when loading: the class may not have it yet."""
        by_name = cloudpickle._should_pickle_by_reference(method.__self__)
        return NotImplemented if by_name else (types.MethodType, (method.__func__, method.__self__))

    def _reduce_named(self, obj: Any) -> Any:
        """Reduce what `__main__` may have under a name; to that name if the receiver has it."""
        name = main_module.name_of(obj)
        if name and (
            self.part is main_module.DATA
            or (self._table is not None and self._table.at_home(name, obj))
        ):
            return main_module.named, (name,)
        if isinstance(obj, types.FunctionType):
            reduced = self._dynamic_function_reduce(obj)
        else:
            reduced = (
                reducers.reduce(obj, self.dispatch_table)
                if name
                else reducers.reduce_by_name(obj, _classes_in)
            )
        if not name or self._table is not None or not isinstance(reduced, tuple):
            return reduced or NotImplemented
        return main_module.define, (name, reduced[0], reduced[1]), *reduced[2:]

    def _dynamic_function_reduce(self, func: Any) -> Any:
        if reducers.is_dispatcher(func):
            return reducers.reduce_dispatcher(func)
        self.by_value.append(func)
        is_main = self._table is None and func.__globals__ is main_module.namespace()
        used: dict[str, Any] = {}
        if not is_main or self.part is not main_module.DEFINITIONS:
            values = func.__globals__
            used = {
                name: values[name]
                for name in cloudpickle._extract_code_globals(func.__code__)
                if name in values
            }
        state = main_module.state_of(func, used)
        code, base, *others = self._function_getnewargs(func)
        for name in ("__file__", "__path__"):
            if name in base:
                base[name] = _portable(base[name])
        if not is_main:
            return (
                cloudpickle._make_function,
                (code, base, *others),
                state,
                None,
                None,
                cloudpickle._function_setstate,
            )
        if self._globals is None:
            self._globals = main_module.Globals(base)
        if self.part is not main_module.DEFINITIONS:
            main_module.add_looked_up(func, state[1])
        return (
            cloudpickle._make_function,
            (code, self._globals, *others),
            state,
            None,
            None,
            main_module.settle_function,
        )


def _classes_in(value: Any) -> list[type]:
    """The classes that would travel by value with this."""
    pickler = CloudPickler(io.BytesIO())
    pickler.dump(value)
    return [part for part in pickler.by_value if isinstance(part, type)]


def can_send(value: Any, loss: str) -> bool:
    """Return whether a value can be pickled; else warn once. `loss` precedes "can't be sent"."""
    try:
        cloud_dumps(value)
    except Exception as error:  # of the user's own methods, too
        warn(f"{loss} can't be sent: {error}", about=loss)
        return False
    return True


def cloud_dumps(value: Any) -> bytes:
    """Pickle with cloudpickle and our identities."""
    out = io.BytesIO()
    CloudPickler(out).dump(value)
    return paths.relocatable(out.getvalue())
