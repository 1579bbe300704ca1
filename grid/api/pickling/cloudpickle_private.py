"""Adapts the private names of cloudpickle. No other source file may use one.

cloudpickle's public interface only dumps and loads, and we need more. Any minor version may change
the names below, so `pyproject.toml` allows only tested ones. Check this list before you allow
another. The names keep cloudpickle's spelling, so that their source is easy to find.

Our analyses must see the same parts of a function as cloudpickle sends:

    extract_code_globals        Only the globals that it lists are sent with a function.
    get_cell_contents           It reads a closure's cell, and gives a marker for an empty one.
    find_imported_submodules    A function's pickle must import the submodules that it finds.

Our choice between pickling by name and by value must agree with cloudpickle's:

    should_pickle_by_reference  It decides that for a function, class or module.
    lookup_module_and_qualname  It decides whether any other object can be imported by a name.
    PICKLE_BY_VALUE_MODULES     It names the modules given to `register_pickle_by_value`.
    BUILTIN_TYPE_NAMES          These types can't be imported, but must not be copied either.

`pickler.py` starts from cloudpickle's reductions, and corrects what varies between machines:

    code_reduce                 It knows the fields of a code object on each version of Python.
    cell_reduce                 It handles empty cells too.
    module_reduce               cloudpickle doesn't apply it to subclasses of ModuleType.
    dynamic_class_reduce        It takes a class apart.
    function_getnewargs         It lets a module's functions share their globals within a pickle.

Pickles call these functions when they are loaded. We write such calls, and `classes.py` and
`main_module.py` make them on a pickle's behalf, so that existing definitions are reused:

    make_function               It creates a function without its state, which may refer back to it.
    function_setstate           It fills in that state, which must have `SUBMODULES_KEY`.
    make_skeleton_class         It creates a class without its attributes.
    make_skeleton_enum          It does that for an enum, and takes other arguments.
    class_setstate              It fills in a class's attributes.

cloudpickle gives each copied class a random identifier. `classes.py` enters its own identifiers
into the same two tables, so that a restarted script produces the same pickles:

    CLASS_TRACKER_BY_CLASS      cloudpickle reads it when it writes a class.
    class_tracker_by_id         cloudpickle reads it when it loads a class.
    CLASS_TRACKER_LOCK          It guards both tables.
    get_or_create_tracker_id    It assigns a random identifier where we have none.
    lookup_class_or_track       It enters a loaded class into both tables.

cloudpickle's functions are aliased and not wrapped. A pickle names a function by the module that
defines it, so a wrapper would change the pickles by which a replay recognizes stored calls.
"""

# The imports are what this module exports.
# ruff: noqa: F401
# mypy: implicit-reexport

from __future__ import annotations

from typing import Any

from cloudpickle import cloudpickle

from cloudpickle.cloudpickle import (  # isort: skip
    _BUILTIN_TYPE_NAMES as BUILTIN_TYPE_NAMES,
    _DYNAMIC_CLASS_TRACKER_BY_CLASS as CLASS_TRACKER_BY_CLASS,
    _DYNAMIC_CLASS_TRACKER_LOCK as CLASS_TRACKER_LOCK,
    _PICKLE_BY_VALUE_MODULES as PICKLE_BY_VALUE_MODULES,
    _cell_reduce as cell_reduce,
    _class_setstate as class_setstate,
    _code_reduce as code_reduce,
    _dynamic_class_reduce as dynamic_class_reduce,
    _extract_code_globals as extract_code_globals,
    _find_imported_submodules as find_imported_submodules,
    _function_setstate as function_setstate,
    _get_cell_contents as get_cell_contents,
    _get_or_create_tracker_id as get_or_create_tracker_id,
    _lookup_class_or_track as lookup_class_or_track,
    _lookup_module_and_qualname as lookup_module_and_qualname,
    _make_function as make_function,
    _make_skeleton_class as make_skeleton_class,
    _make_skeleton_enum as make_skeleton_enum,
    _module_reduce as module_reduce,
    _should_pickle_by_reference as should_pickle_by_reference,
)

function_getnewargs = cloudpickle.Pickler._function_getnewargs

SUBMODULES_KEY = "_cloudpickle_submodules"

# `reuse/outline.py` and `unloadable.py` inspect pickles, and recognize these calls by their names.
MAKE_FUNCTION_NAME = "_make_function"
FUNCTION_SETSTATE_NAME = "_function_setstate"
BUILTIN_TYPE_NAME = "_builtin_type"
SUBIMPORT_NAME = "subimport"


def class_tracker_by_id() -> Any:
    """Return the table that maps identifiers to classes. Don't keep it, as it may be replaced."""
    return cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID


def set_class_tracker_by_id(table: Any) -> None:
    """Replace that table. Each `__main__` that a worker builds has classes of its own."""
    cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID = table
