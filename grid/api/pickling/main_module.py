"""Gives a worker a `__main__` module that holds the definitions of the user's script.

A worker receives pickled functions and never runs the script. But pickle, multiprocessing, typing
and `eval` all look up names in `sys.modules["__main__"]`. The worker therefore builds a substitute
module, a `TaskMain`, from a snapshot of the script's globals. `definitions.py` takes that snapshot
in the script's process, and `function_state.py` chooses what is sent with each function.

- The module's `__dict__` serves as the globals of the script's functions.
- At first the module holds only the function to be called and the globals that the function uses.
  The remaining globals (the "rest") are loaded when a name is not found. A task that needs none of
  them never loads them.
- Each function that is sent has its own module, with its own copy of the script's classes. A task
  therefore sees the script as it was when the task's function was sent.
- Only workers get a substitute. In the process that runs the script, `__main__` is never changed.

For example, suppose that a task calls `pickle.loads` on data that names `__main__.Point`, a class
that the task's code never mentions. The lookup reaches `TaskMain.__getattr__`, which loads the rest
and returns the class.

The rest contains *all* of the script's definitions, including those that came with the function.
Loading it must neither duplicate nor reset those, because tasks may already have changed them. A
pickle builds a function or class in two steps, and both are intercepted:

1. Creation goes through `define`, or through `classes.find_class` and `define_class`. If the object
   exists already, it is reused, and its id is added to `TaskMain.existing_ids`.
2. Its state is set by `settle_function` or `classes.settle_class`. These skip each object in
   `existing_ids` (see `must_keep_state`).
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import pickle
import re
import sys
import types
import typing
import weakref
from collections.abc import Callable, Iterable, Iterator
from importlib.machinery import ModuleSpec
from typing import Any, TypeAlias

from grid.api.call_types import SENTINEL, Args, Function, Reduced
from grid.api.module_lookup import top_package
from grid.api.pickling.cloudpickle_private import function_setstate, set_class_tracker_by_id
from grid.api.pickling.reducers import CACHE, ImportName, constant_name, is_bare

Namespace: TypeAlias = dict[str, Any]
"""Variables or attributes, by name."""
Missing: TypeAlias = dict[str, str]
"""The reason why each global is unavailable in a task, by the global's name."""

_dict_of: Callable[[types.ModuleType], Namespace] = vars(types.ModuleType)["__dict__"].__get__
"""Returns a module's dictionary directly, whereas `TaskMain.__dict__` would load the rest."""
_DEFAULT_REDUCE: Any = object.__reduce__
_NAMED_TYPES = (
    types.FunctionType,
    CACHE,
    SENTINEL,
    typing.NewType,
    typing.TypeVar,
    typing.ParamSpec,
    typing.TypeVarTuple,
    getattr(typing, "TypeAliasType", typing.TypeVar),  # Python 3.12
)
"""The types whose objects carry their own name. `CACHE` is that of a function with `lru_cache`."""


CALLED, DEFINITIONS, DATA = (
    "a called function, with its globals",
    "all functions and classes, without their globals",
    "a global variable, which refers to functions and classes by name",
)
"""The three parts of `__main__` that a pickler can be writing:

- `CALLED` is a task's function, with the globals that it uses.
- `DEFINITIONS` is all of the script's functions and classes, without their globals.
- `DATA` is a global variable, whose pickle refers to functions and classes by name only.
"""
INITIALIZED = "__grid_initialized__"
"""A key in the globals with which an executor's initializer has run. A class that arrives later
with an argument must not replace the values in those globals.
"""
NEEDS_ALL_GLOBALS = b"_looks_names_up"
"""A marker in the pickle of a function that uses one of the `LOOKUPS` or `SUBCLASSES`. All globals
must be loaded before such a function runs.
"""
LOOKUPS = frozenset({"dir", "eval", "exec", "globals", "locals", "vars"})
"""The built-ins through which a function can reach globals that its code doesn't name."""
SUBCLASSES = "__subclasses__"
"""The method through which a function can reach classes that its code doesn't name."""


class Rest(typing.NamedTuple):
    """The script's globals that are loaded only on demand. Each part can be loaded separately."""

    imported: dict[str, ImportName]
    """The module and attribute that each imported name refers to. The attribute is "" if the name
    refers to the module itself.
    """
    submodules: tuple[str, ...]
    """The submodules that must be imported, because the script's functions access them as
    attributes of their package.
    """
    values: dict[str, bytes]
    """The pickle of each global variable that the script's functions use, by name."""
    definitions: bytes
    """The pickle of a dictionary of the script's functions, classes and similar named objects."""
    missing: Missing
    """The globals that could not be sent. Each key is a global's name, and its value is the
    reason.
    """


class Script:
    """A snapshot of the script's `__main__` module, which is sent with a function.

    `rest` is a pickled `Rest`, and `code` is a hash of the code of the script's definitions.
    """

    def __init__(
        self, attributes: Namespace, names: tuple[str, ...], rest: bytes, code: bytes
    ) -> None:
        self.attributes = attributes
        """The module's own attributes, such as `__file__` and `__doc__`."""
        self.names = names
        """The names of the definitions in `rest` that don't depend on a missing global."""
        self.rest = rest
        self.code = code
        self.module: TaskMain | None = None
        """The module that a worker has built from this snapshot. It is not sent."""

    def __reduce__(self) -> Reduced:
        return _load_script, (self.attributes, self.names, self.rest, self.code)


_last_rest = b""


def _load_script(attributes: Namespace, names: tuple[str, ...], rest: bytes, code: bytes) -> Script:
    global _last_rest
    if rest != _last_rest:
        _last_rest = rest
    # Functions from the same script usually arrive with identical `rest` bytes. We keep only one
    # copy of those bytes.
    return Script(attributes, names, _last_rest, code)


_shared_classes: dict[str, type] = {}
"""The classes that `grid.setup` has used in this worker, by identifier. See `share_classes`."""


class TaskMain(types.ModuleType):
    """The module that is a worker's `__main__` while the tasks of one function run."""

    __slots__ = (
        "classes",
        "definitions",
        "existing_ids",
        "loaded_classes",
        "missing",
        "named",
        "needs_all_globals",
        "script",
    )

    def __init__(self, script: Script) -> None:
        super().__init__("__main__")
        self.script: Script = script
        self.named: Namespace = {}
        """The script's functions and other named objects that `define` has created, by name."""
        self.classes: Any = weakref.WeakValueDictionary(_shared_classes)
        """The table that maps identifiers to classes. cloudpickle uses it while this module is
        `__main__`.
        """
        self.loaded_classes: weakref.WeakValueDictionary[bytes, type] = (
            weakref.WeakValueDictionary()
        )
        """The value of the global `loaded_classes` while this module is `__main__`."""
        self.needs_all_globals = False
        """True if a loaded function uses a built-in such as `eval`. Such lookups bypass
        `__getattr__`, so all globals must be loaded before the function runs.
        """
        self.existing_ids: set[int] | None = None
        """The ids of the objects that existed before the remaining globals (the `Rest`) began to
        load. These objects must keep their state. The attribute is None except during that loading
        and within `after_initializer`.
        """
        self.missing: Missing | None = None
        """The reason why a global is unavailable, by name. It is None until the rest is loaded."""
        self.definitions = b""
        """The pickle of the script's functions and classes, while it is waiting to be loaded."""
        attributes = dict(script.attributes)
        # After `python -m`, the script has a `__spec__`, of which only the name is sent.
        spec = attributes.pop("__spec__", None)
        _dict_of(self).update(
            attributes, __spec__=spec and ModuleSpec(spec, None, origin=attributes.get("__file__"))
        )

    @property
    def __dict__(self) -> Namespace:  # type: ignore[override]
        """Return all of the script's globals. The caller may look for any name, so the rest is
        loaded first.
        """
        self.load_rest()
        return _dict_of(self)

    def __getattr__(self, name: str) -> Any:
        # A probe for a special name, such as `__path__`, loads nothing. `load_rest` returns at once
        # if it is already running. It may then be unpickling a value that needs a definition, which
        # is why `_load_definitions` is called too.
        if name[:2] != "__":
            self.load_rest()
            self._load_definitions()
        values = _dict_of(self)
        if name in values:
            return values[name]
        why = (self.missing or {}).get(name, "")
        message = f"module '__main__' has no attribute {name!r} in this task"
        raise AttributeError(f"{message}: {why}" if why else message)

    def load_rest(self) -> None:
        """Load the rest of the script's globals, once. Failures are recorded in `missing` instead
        of being raised.
        """
        if self.missing is not None or not self.script.rest:
            return
        rest = Rest(*pickle.loads(self.script.rest))
        # Set `missing` first, so that a lookup during the loading doesn't start it again.
        self.missing = rest.missing
        outer_ids = self.existing_ids
        self.existing_ids = set()
        self.definitions = rest.definitions
        try:
            for name in rest.submodules:
                with contextlib.suppress(Exception):
                    importlib.import_module(name)
            for name, (module, attribute) in rest.imported.items():
                self._load_global(name, functools.partial(_imported, module, attribute))
            for name, data in rest.values.items():
                self._load_global(name, functools.partial(pickle.loads, data))
            self._load_definitions()
        except Exception as error:
            # Loading fails if a module is missing on this machine, or if the script's own code
            # raises an exception.
            self.missing = dict.fromkeys(
                self.script.names, f"it can't be loaded in this worker: {error}"
            )
        finally:
            self.existing_ids = outer_ids

    def _load_definitions(self) -> None:
        """Load the script's functions and classes, unless they are loaded already.

        `load_rest` calls this method after it has loaded the global variables. But a variable may
        refer to one of the functions or classes. Unpickling that variable calls this method
        earlier, through `__getattr__`.
        """
        data = self.definitions
        self.definitions = b""
        if data:
            for name, value in pickle.loads(data).items():
                _dict_of(self).setdefault(name, value)

    def _load_global(self, name: str, load: Callable[[], Any]) -> None:
        """Bind `name` to the result of `load` unless it is bound. Note a failure in `missing`."""
        assert self.missing is not None
        values = _dict_of(self)
        if name not in values:
            try:
                values[name] = load()
            except Exception as error:
                self.missing[name] = f"it can't be loaded in this worker: {error}"


def _imported(module: str, attribute: str) -> Any:
    loaded_module = importlib.import_module(module)
    return getattr(loaded_module, attribute) if attribute else loaded_module


def current() -> TaskMain | None:
    """Return this process's `__main__` if it is a `TaskMain`, and None otherwise."""
    module = sys.modules.get("__main__")
    return module if type(module) is TaskMain else None


def namespace() -> Namespace:
    """Return the globals of this process's `__main__`, without loading the rest."""
    module = sys.modules.get("__main__")
    return _dict_of(module) if isinstance(module, types.ModuleType) else {}


loaded_classes: weakref.WeakValueDictionary[bytes, type] = weakref.WeakValueDictionary()
"""The classes that were unpickled as part of tasks' arguments or results, by their key in
`class_table.ClassTable`. Each `TaskMain` has its own dictionary of these classes, so `enter`
rebinds this variable.
"""


def enter(script: Script) -> None:
    """Install the module for `script` as this process's `__main__`. Create the module on first
    use.
    """
    global loaded_classes
    if script.module is None:
        script.module = TaskMain(script)
    sys.modules["__main__"] = script.module
    # multiprocessing keeps an alias of `__main__` under this name.
    if "__mp_main__" in sys.modules:
        sys.modules["__mp_main__"] = script.module
    set_class_tracker_by_id(script.module.classes)
    loaded_classes = script.module.loaded_classes


@contextlib.contextmanager
def after_initializer() -> Iterator[None]:
    """Keep the `with` block's unpickling from resetting the script's functions and classes.

    An executor's initializer may have changed them, and later pickles hold copies with the original
    state. Setting `existing_ids` protects them in the same way as while the rest is loading.
    """
    module = current()
    if module is None or INITIALIZED not in _dict_of(module):
        yield
        return
    module.existing_ids = set()
    try:
        yield
    finally:
        module.existing_ids = None


def import_submodules() -> None:
    """Import the submodules that the script's functions use, of packages that are loaded already.

    A function's pickle imports only those that its own code names, and not those of a class or
    function inside it. An import hook, for example, is often a class inside a set-up.
    """
    if (module := current()) is not None and module.script.rest:
        for name in Rest(*pickle.loads(module.script.rest)).submodules:
            if top_package(name) in sys.modules:
                with contextlib.suppress(Exception):
                    importlib.import_module(name)


def share_classes() -> None:
    """Make later functions use the current `__main__`'s copies of the script's classes.

    A set-up (see `grid.setup`) may have registered these classes with a library, which would not
    recognize another copy.
    """
    if (module := current()) is not None:
        _shared_classes.update(module.classes)


def name_of(thing: Any) -> str:
    """Return the global name under which `__main__` defines `thing`, or "" if there is none.

    Only objects whose identity matters have such a name: functions, type variables and similar
    typing objects, sentinels, and objects that pickle themselves by name.
    """
    kind: Any = type(thing)
    values = namespace()
    if kind in _NAMED_TYPES:
        name = getattr(thing, "__qualname__", None) or thing.__name__
        return name if thing.__module__ == "__main__" and values.get(name) is thing else ""
    # A sentinel has no attributes, and is a plain `object()` or of one of the script's classes.
    if getattr(thing, "__dict__", None) or (kind is not object and kind.__module__ != "__main__"):
        return ""
    # An object pickles itself by name if its `__reduce__` returns a string.
    if kind.__reduce__ is not _DEFAULT_REDUCE:
        try:
            reduction = thing.__reduce__()
        except Exception:
            # A user's `__reduce__` may raise anything.
            return ""
        return reduction if isinstance(reduction, str) and values.get(reduction) is thing else ""
    # Rule out an object with state outside `__dict__` (it is not bare), and a sentinel that the
    # script has only imported (it has a `constant_name` in another module).
    if not is_bare(thing) or constant_name(thing):
        return ""
    return next((name for name, value in values.items() if value is thing), "")


# ---- Loading. Pickles name `_globals`, `named`, `define` and `settle_function`. ----


class Globals:
    """A sentinel in a pickle that stands for the globals of the script's functions.

    In a worker it loads as the dictionary of the current `TaskMain`. Elsewhere it loads as `base`,
    which holds only attributes such as `__name__`.
    """

    def __init__(self, base: Namespace) -> None:
        self._base = base

    def __reduce__(self) -> Reduced:
        return _globals, (self._base,)


def _globals(base: Namespace) -> Namespace:
    module = current()
    return base if module is None else _dict_of(module)


def named(name: str) -> Any:
    """Return the attribute of `__main__` with this name."""
    return getattr(sys.modules["__main__"], name)


def define(name: str, make: Function, arguments: Args) -> Any:
    """Create one of the script's named objects with `make(*arguments)`. In a worker, also bind it
    to `name` in `__main__`.

    While the rest is loading, an object that already exists under the name is reused.
    """
    module = current()
    if module is None:
        return make(*arguments)
    if module.existing_ids is not None and name in module.named:
        module.existing_ids.add(id(module.named[name]))
        return module.named[name]
    definition = make(*arguments)
    module.named[name] = _dict_of(module)[name] = definition
    return definition


def define_class(name: str, class_: type, known: bool = True) -> None:
    """Bind a class to `name` in a worker's `__main__`, unless the name is empty or dotted.

    `known` is True if the class existed before the current pickle began to load. The `Rest` holds a
    copy of the class. `must_keep_state` stops that copy from overwriting a known class's state.
    """
    module = current()
    if module is not None:
        if known and module.existing_ids is not None:
            module.existing_ids.add(id(class_))
        if name and "." not in name:
            _dict_of(module)[name] = class_


def explain(error: BaseException) -> None:
    """If `error` is a NameError for a global that was not sent, add a note with the reason, if
    known.
    """
    module = current()
    if (
        module is not None
        and isinstance(error, NameError)
        and module.missing
        and error.name in module.missing
    ):
        error.add_note(
            f"{error.name} was not sent with the task's function: {module.missing[error.name]}. "
            "Pass it as an argument, or create it in the task"
        )


def must_keep_state(thing: Any) -> bool:
    """Return True if `thing` existed before the `Rest` or an `after_initializer` block began.

    The pickle that is loading contains a second copy of such an object. The copy's state must not
    overwrite the state that tasks are already using.
    """
    module = current()
    return (
        module is not None and module.existing_ids is not None and id(thing) in module.existing_ids
    )


def nested(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield a code object and the code of all functions and classes that are nested in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from nested(constant)


def mentioned(codes: Iterable[types.CodeType]) -> set[str]:
    """Return the globals, attributes and modules that the code and its nested code name.

    Telling the globals apart from the attributes would make this a thousand times slower.
    """
    return {name for code in codes for part in nested(code) for name in part.co_names}


def prepare_subclasses(pickled: memoryview) -> None:
    """Create all of the script's classes first, if the function in `pickled` may list subclasses.

    Python lists subclasses in the order of their creation, which must be the script's order. An
    imported class would list every copy of a subclass, so later functions reuse these copies.
    """
    if (module := current()) is not None and re.search(SUBCLASSES.encode(), pickled):
        module.load_rest()
        share_classes()


def complete_if_needed() -> None:
    """Load the rest of the globals if a loaded function uses one of the `LOOKUPS`. Call this after
    unpickling a task's function.
    """
    module = current()
    if module is not None and module.needs_all_globals:
        module.load_rest()


def settle_function(function: types.FunctionType, state: tuple[Namespace, Namespace]) -> None:
    """Restore the state of an unpickled function, unless `must_keep_state` protects it."""
    # The state is the function's `__dict__` and its `slots`, which hold its special attributes and
    # the globals that were sent with it (see `function_state.state_of`).
    _, slots = state
    needs_all_globals = slots.pop(NEEDS_ALL_GLOBALS.decode(), False)
    if must_keep_state(function):
        return
    module = current()
    if needs_all_globals and module is not None:
        module.needs_all_globals = True
    # Setting the state writes the sent globals into the module. That must not undo what an
    # executor's initializer has assigned, so only new names are kept.
    if INITIALIZED in (values := function.__globals__):
        sent_globals = slots["__globals__"]
        slots["__globals__"] = {
            name: sent_globals[name] for name in sent_globals if name not in values
        }
    function_setstate(function, state)
