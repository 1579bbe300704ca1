"""Pickles and inspects Python 3.15's lazy imports, without carrying them out.

`lazy import heavy` binds a placeholder, which Python replaces when code first uses the name. Code
that reads a module's dictionary, as ours does, sees the placeholder. We must not resolve it, since
the import may be slow, have side effects, or work only on the workers. A placeholder is therefore
pickled as its import statement, and the receiver runs that to get a placeholder of its own.

Placeholders have no attributes. Only the garbage collector shows what they hold:

    lazy import a.b          (builtins, "a.b")
    lazy import a.b as c     ((builtins, "a.b"), "b")
    lazy from a import b     ((builtins, "a", ("b",)), "b")
"""

from __future__ import annotations

import gc
import importlib
import sys
import types
from collections.abc import Container, Iterable
from typing import Any

from grid.api.module_lookup import top_package
from grid.api.pickling.newer_modules import is_newer

LazyImport: Any = getattr(types, "LazyImportType", None)
"""The type of the placeholders, or None before Python 3.15."""


class Statement(str):
    """An import statement, which unpickles as the placeholder that it binds."""

    def __reduce__(self) -> Any:
        # In the form of code, the import is visible to `--reuse` like any other.
        return declare, (compile(f"lazy {self}", "<lazy import>", "exec"),)


def declare(code: types.CodeType) -> Any:
    """Run an import statement, and return what it binds. Pickles call this function by name."""
    namespace: Any = {}
    exec(code, namespace)
    return namespace.popitem()[1]


def describe(placeholder: Any) -> tuple[str, Statement]:
    """Return the dotted name of the object that a placeholder stands for, and its statement."""
    name = repr(placeholder).split("'")[1]
    source = gc.get_referents(placeholder)[0]
    if type(source) is not LazyImport:
        return top_package(name), Statement(f"import {name}")
    if tuple in map(type, gc.get_referents(source)):
        return name, Statement("from {} import {}".format(*name.rsplit(".", 1)))
    return name, Statement(f"import {name} as _")


def peek(value: Any, modules: Container[str] = sys.modules) -> Any:
    """Return the object that a placeholder stands for, if it is in one of `modules` or is one.

    Otherwise return `value`. With the default of `modules`, no code runs.
    """
    if type(value) is not LazyImport:
        return value
    name, _ = describe(value)
    parent, _, attribute = name.rpartition(".")
    if parent in modules:
        target = vars(importlib.import_module(parent)).get(attribute, value)
        if target is not value:
            return peek(target, modules)
    return importlib.import_module(name) if name in modules else value


def submodules(values: Iterable[Any], names: set[str]) -> list[Statement]:
    """Return the imports of the submodules that code with these `names` may reach from `values`.

    After `lazy import a.b, a.c`, the global `a` doesn't show that `a.b` may be used.

    Only the last part of a module's name is compared, so some of these imports are needless. They
    must stay, because they are part of a function's pickle. Other bytes would make it another
    function after an upgrade, and its tasks would not find their checkpoints.
    """
    prefixes = tuple(
        f"{describe(value)[0] if type(value) is LazyImport else value.__name__}."
        for value in values
        if type(value) in (LazyImport, types.ModuleType)
    )
    if not prefixes:
        return []
    # A name moves from one collection to the other when it is imported.
    module_names = {*sys.lazy_modules, *sys.modules}  # type: ignore[attr-defined]
    return sorted(
        Statement(f"import {name}")
        for name in module_names
        if name.startswith(prefixes) and name.rpartition(".")[2] in names and not is_newer(name)
    )
