"""What a call may use of the script: functions, and the variables and attributes around them."""

from __future__ import annotations

import functools
import itertools
import types
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from cloudpickle import cloudpickle

from grid.api.pickling.definitions import nested
from grid.api.pickling.module_origin import is_user_code

OBJECT: Final = "its object"
"""Stands among the variables for the list of `results.append`, and the like."""
_RUN_UNNAMED: Final = ("__init__", "__post_init__", "__call__")
"""Methods that a call of a class or an object runs."""

Variables: TypeAlias = dict[str, Callable[[], Any]]


class Uses(NamedTuple):
    """What a call may use of the script."""

    codes: list[types.CodeType]
    """Of the functions that it may run."""
    variables: Variables
    """Those that these use from around them. An attribute is called `.name`, that of a second
    object `.name'`. What a module has may be read either way.
    """
    bound: set[str]
    """Names of variables and attributes that they bind anew."""
    owners: list[Any]
    """The script's own objects, classes and functions, which have the attributes."""


def uses_of(function: Any) -> Uses:
    """Return what calls of this function may use."""
    codes: list[types.CodeType] = []
    found: Variables = {}
    bound: set[str] = set()
    owners: list[Any] = []
    modules: list[types.ModuleType] = []
    left, seen = [function], {0}

    def add(names: tuple[str, ...], get: Callable[[], Any]) -> None:
        left.append(value := get())
        if (
            isinstance(value, types.ModuleType)
            and is_user_code(value.__name__)
            and value not in modules
        ):
            modules.append(value)
        if isinstance(value, types.FunctionType) or not is_own(
            value if isinstance(value, type) else type(value)
        ):
            for name in names:
                found.setdefault(name, get)
        elif id(value) not in seen:
            seen.add(id(value))
            left.extend(_definition(value, name) for name in _RUN_UNNAMED)
            own(value)

    def own(owner: Any) -> None:
        owners.append(owner)
        for attribute in getattr(owner, "__dict__", ()):
            if attribute[:2] != "__":
                name = f".{attribute}"
                while name in found:
                    name += "'"
                found[name] = partial(vars(owner).get, attribute)

    while left:
        function = left.pop()
        while isinstance(function, partial):
            function = function.func
        if isinstance(function, types.MethodType):
            add((), partial(getattr, function, "__self__"))
            function = function.__func__
        elif isinstance(function, types.BuiltinFunctionType) and not isinstance(
            function.__self__, types.ModuleType | None
        ):
            found.setdefault(OBJECT, partial(getattr, function, "__self__"))
        if (
            not isinstance(function, types.FunctionType)
            or id(function) in seen
            or not is_own(function)
        ):
            continue
        seen.add(id(function))
        codes.append(function.__code__)
        own(function)
        for name, cell in zip(
            function.__code__.co_freevars, function.__closure__ or (), strict=True
        ):
            add((name,), partial(cloudpickle._get_cell_contents, cell))
        for code in nested(function.__code__):
            # also of modules that are found here
            for values in itertools.chain([function.__globals__], map(vars, modules)):
                for name in code.co_names:
                    if name in values:
                        add(
                            (name,) if values.get("__name__") == "__main__" else (name, f".{name}"),
                            partial(values.get, name),
                        )
            left += [_definition(owner, name) for name in code.co_names for owner in owners]
            bound.update(_bound_by(code))
    return Uses(codes, found, bound, owners)


def _definition(owner: Any, name: str) -> Any:
    """Return the function that an object's or class's attribute of this name runs, if it does."""
    for kind in (owner if isinstance(owner, type) else type(owner)).__mro__:
        if name in vars(kind):
            found = vars(kind)[name]
            if isinstance(found, property):
                return found.fget
            return found.__func__ if isinstance(found, classmethod | staticmethod) else found
    return None


def is_own(thing: Any) -> bool:
    """Whether a function or class is the script's, or one of its own modules'."""
    name = getattr(thing, "__module__", None)
    return isinstance(name, str) and is_user_code(name)


@functools.lru_cache(256)
def _bound_by(code: types.CodeType) -> tuple[str, ...]:
    """Variables from around it, and attributes, that a function binds anew."""
    import dis

    return tuple(
        step.argval
        for step in dis.get_instructions(code)
        if step.opname in ("STORE_GLOBAL", "STORE_ATTR")
        or (step.opname == "STORE_DEREF" and step.argval in code.co_freevars)
    )


def plain(name: str) -> str:
    """Of `Uses.variables`: as in the script."""
    return name.strip(".'")
