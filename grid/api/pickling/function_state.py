"""Builds the state with which a function is pickled, including the globals that go with it.

A function's code names most of the globals that it needs. It can reach others through `eval`, a
string annotation or a formula, and this module provides for those too. The worker restores the
state with `main_module.settle_function`.
"""

from __future__ import annotations

import re
import types
from typing import Any

from grid.api.pickling import lazy_imports, paths
from grid.api.pickling.cloudpickle_private import (
    SUBMODULES_KEY,
    extract_code_globals,
    find_imported_submodules,
    get_cell_contents,
)
from grid.api.pickling.main_module import (
    LOOKUPS,
    NEEDS_ALL_GLOBALS,
    SUBCLASSES,
    Namespace,
    mentioned,
    nested,
)

_WORD = r"[^\W\d]\w*"


def annotations_of(thing: Any) -> Namespace | None:
    """Return the annotations of a function or class, or None if computing them fails.

    Since Python 3.14, annotations are computed on first access, by the function `__annotate__`.
    They are returned as strings if they use a lazy import, which pickling must not carry out (see
    `lazy_imports.py`).
    """
    annotate = getattr(thing, "__annotate__", None)
    if type(annotate) is types.FunctionType:
        named_globals = map(annotate.__globals__.get, annotate.__code__.co_names)
        if lazy_imports.LazyImport in map(type, named_globals):
            import annotationlib  # type: ignore[import-not-found]

            # Even when asked for strings, annotationlib runs the function, which would trigger the
            # import. It therefore gets a copy without globals.
            copy = types.FunctionType(annotate.__code__, {}, closure=annotate.__closure__)
            return dict(annotationlib.call_annotate_function(copy, annotationlib.Format.STRING))
    try:
        return thing.__annotations__  # type: ignore[no-any-return]
    # Any expression is a valid annotation until it is evaluated, even one with an undefined name.
    except Exception:
        return None


def annotations_entry(thing: Any) -> Namespace:
    """Return the attribute that gives a copy of a function or class its annotations."""
    if (annotations := annotations_of(thing)) is None:
        return {"__annotate__": thing.__annotate__}
    return {"__annotations__": annotations}


def evaluate(annotate: Any) -> Namespace | None:
    """Return the annotations that an `__annotate__` function computes, as `annotations_of` does."""
    # `annotations_of` needs an object that owns the function. An empty module will do, because
    # Python computes a module's `__annotations__` from whatever `__annotate__` it is given.
    holder: Any = types.ModuleType("annotated")
    holder.__annotate__ = annotate
    return annotations_of(holder)


def make_annotate(annotations: Namespace) -> Any:
    """Return an `__annotate__` function. Pickles call this function by name."""
    import annotationlib

    def annotate(wanted: int) -> Any:
        is_text = wanted == annotationlib.Format.STRING
        return annotationlib.annotations_to_string(annotations) if is_text else annotations

    return annotate


def state_of(function: types.FunctionType, used: Namespace) -> tuple[Namespace, Namespace]:
    """Return a function's state in the format of cloudpickle's `function_setstate`.

    `used` holds the globals to send with the function. The state is a pair: the function's
    `__dict__`, and its *slots*, which are its special attributes and those globals.
    """
    cells = function.__closure__ or ()
    captured = [*used.values(), *map(get_cell_contents, cells)]
    # Code that uses `concurrent.futures` has only `concurrent` as a global, so the pickle must
    # import the submodule too. Sorting makes the bytes independent of the order of imports.
    submodules = find_imported_submodules(function.__code__, captured) if used else []
    submodules.sort(key=lambda module: str(module.__name__))
    # `LazyImport` is None before Python 3.15, which introduced lazy imports.
    if lazy_imports.LazyImport:
        names = mentioned([function.__code__])
        submodules += lazy_imports.submodules(map(function.__globals__.get, names), names)
    slots = {
        # Pickle writes a back reference when it meets the same string object twice. Copying the
        # names makes the bytes independent of which strings happen to be shared.
        "__name__": "".join(function.__name__),
        "__qualname__": "".join(function.__qualname__),
        **annotations_entry(function),
        "__kwdefaults__": function.__kwdefaults__,
        "__defaults__": function.__defaults__ and tuple(map(paths.portable, function.__defaults__)),
        "__module__": function.__module__,
        "__doc__": function.__doc__,
        "__closure__": function.__closure__,
        SUBMODULES_KEY: submodules,
        "__globals__": {name: paths.portable(value) for name, value in used.items()},
    }
    if getattr(function, "__type_params__", ()):  # Python 3.12
        slots["__type_params__"] = function.__type_params__  # type: ignore[attr-defined]
    return {"".join(name): value for name, value in vars(function).items()}, slots


def add_looked_up(function: types.FunctionType, slots: Namespace) -> None:
    """Prepare a function's pickled state, `slots`, so that the function can look up globals at run
    time.

    The marker `NEEDS_ALL_GLOBALS` makes the worker load all of the script's globals before the
    call. It is set if the function uses one of the `LOOKUPS`, such as `eval`. It is also set if the
    function, or a global function that it names, mentions `__subclasses__`.

    The globals that string annotations name, and the modules that formulas name, are added too.
    """
    sent_globals = slots["__globals__"]
    # A helper that lists subclasses is often imported, and so gets no marker of its own.
    helpers = [value for value in sent_globals.values() if type(value) is types.FunctionType]
    if not LOOKUPS.isdisjoint(extract_code_globals(function.__code__)) or any(
        SUBCLASSES in code.co_names
        for value in (function, *helpers)
        for code in nested(value.__code__)
    ):
        slots[NEEDS_ALL_GLOBALS.decode()] = True
    add_named_in_text(function, slots.get("__annotations__") or {}, sent_globals)


def add_named_in_text(
    function: types.FunctionType, annotations: Namespace, used: Namespace
) -> None:
    """Add the globals that string annotations and formulas name to `used`."""
    values = function.__globals__
    for text in annotations.values():
        if isinstance(text, str):
            for name in re.findall(_WORD, text):
                if name in values:
                    used.setdefault(name, values[name])
    for text in function.__code__.co_consts:
        # statsmodels evaluates a formula such as "y ~ np.log(x)" in its caller's globals.
        if isinstance(text, str) and "~" in text:
            for name in re.findall(rf"\b({_WORD})\.\w+\(", text):
                if isinstance(values.get(name), (types.ModuleType, lazy_imports.LazyImport or ())):
                    used.setdefault(name, values[name])
