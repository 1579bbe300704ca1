"""Lists the public types of the standard library whose instances may be picklable.

Run as a script, it prints one line for each type, with all of the type's public names. It imports
every public module, so it needs a process of its own, and it imports nothing of this project.

It makes no instances, because constructors open files and connections. It therefore leaves out
only the types that pickle refuses for certain. It also leaves out those that need no entry in
`exclusions.py`, because their base class already gives the reason (`is_excluded_by_base`).
"""

from __future__ import annotations

import enum
import importlib
import inspect
import pkgutil
import sys
import warnings
from collections.abc import Iterator
from types import ModuleType

NOT_IMPORTED = {"antigravity", "this", "idlelib", "turtledemo", "test", "tests", "lib2to3"}
"""These modules are programs or test suites. Some open a window when they are imported."""
NOT_IMPORTED |= {"tkinter", "turtle", "curses"}
"""Their types need a display or a terminal."""
NOT_IMPORTED |= {"encodings", "distutils"}
"""The first has the classes of `codecs` again for each encoding. Setuptools replaces the second."""
PICKLE_METHODS = "__reduce__", "__reduce_ex__", "__getstate__", "__getnewargs__"
IMMUTABLE_TYPE_FLAG = 1 << 8
"""`Py_TPFLAGS_IMMUTABLETYPE`, which only types written in C have."""


def modules(name: str) -> Iterator[ModuleType]:
    """Yield a public module and its public submodules, as far as this Python has them."""
    last = name.rpartition(".")[2]
    if last.startswith("_") or last in NOT_IMPORTED:
        return
    try:
        module = importlib.import_module(name)
    except Exception:  # A module for another system may fail in any way.
        return
    yield module
    for child in pkgutil.iter_modules(getattr(module, "__path__", [])):
        yield from modules(f"{name}.{child.name}")


def public_types(module: ModuleType) -> Iterator[tuple[str, type]]:
    """Yield the types in a module's `__all__`, or else those that it defines, with their names."""
    exported = getattr(module, "__all__", None)
    for name in dir(module) if exported is None else exported:
        value = getattr(module, name, None)
        if name.startswith("_") or not isinstance(value, type):
            continue
        home = value.__module__
        if exported or home.startswith(("_", module.__name__)):
            yield f"{module.__name__}.{name}", value


def is_refused_by_pickle(cls: type) -> bool:
    """Return True if the instances have state in C, and no method that would pickle it."""
    if issubclass(cls, (list, dict)):
        return False
    if any(name in vars(base) for base in cls.__mro__[:-1] for name in PICKLE_METHODS):
        return False
    return any(
        base.__flags__ & IMMUTABLE_TYPE_FLAG and base.__basicsize__ > object.__basicsize__
        for base in cls.__mro__
    )


def is_excluded_by_base(cls: type) -> bool:
    """Return True for exceptions, metaclasses, abstract classes and the immutable subclasses."""
    immutable = enum.Enum, tuple, str, bytes, int, float, frozenset
    return issubclass(cls, (BaseException, type, *immutable)) or inspect.isabstract(cls)


def main() -> None:
    warnings.simplefilter("ignore")
    names: dict[type, list[str]] = {}
    for top in sorted(sys.stdlib_module_names):
        for module in modules(top):
            for name, cls in public_types(module):
                names.setdefault(cls, []).append(name)
    for cls, aliases in names.items():
        if not is_refused_by_pickle(cls) and not is_excluded_by_base(cls):
            print(*aliases)


if __name__ == "__main__":
    main()
