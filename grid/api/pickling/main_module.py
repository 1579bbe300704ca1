"""Gives a worker a `__main__` module that holds the definitions of the user's script.

A worker receives pickled functions and never runs the script. But pickle, multiprocessing, typing
and `eval` all look up names in `sys.modules["__main__"]`. The worker therefore builds a substitute
module, a `TaskMain`, from a snapshot of the script's globals. `definitions.py` takes that snapshot
in the script's process.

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
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec
from typing import Any, TypeAlias

from cloudpickle import cloudpickle

from grid.api.call_types import Args, Function, Reduced
from grid.api.pickling import paths
from grid.api.pickling.reducers import ImportName, constant_name, is_bare

Namespace: TypeAlias = dict[str, Any]
"""Variables or attributes, by name."""
Missing: TypeAlias = dict[str, str]
"""The reason why each global is unavailable in a task, by the global's name."""

_dict_of: Callable[[types.ModuleType], Namespace] = vars(types.ModuleType)["__dict__"].__get__
_REDUCE: Any = object.__reduce__
_NAMED = (
    types.FunctionType,
    type(functools.lru_cache(len)),
    typing.NewType,
    typing.TypeVar,
    typing.ParamSpec,
    typing.TypeVarTuple,
    getattr(typing, "TypeAliasType", typing.TypeVar),  # Python 3.12
)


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
"""The classes that set-ups have used in this worker, by identifier. See `share_classes`."""


class TaskMain(types.ModuleType):
    """The module that is a worker's `__main__` while the tasks of one function run."""

    __slots__ = (
        "classes",
        "definitions",
        "loaded_classes",
        "loading",
        "missing",
        "named",
        "needs_all_names",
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
        self.needs_all_names = False
        """True if a loaded function uses a built-in such as `eval`. Such lookups bypass
        `__getattr__`, so all globals must be loaded before the function runs.
        """
        self.loading: set[int] | None = None
        """The ids of the objects that existed before the remaining globals (the `Rest`) began to
        load. These objects must keep their state. The attribute is None except during that loading.
        """
        self.missing: Missing | None = None
        """The reason why a global is unavailable, by name. It is None until the rest is loaded."""
        self.definitions = b""
        """The pickle of the script's functions and classes, while it is waiting to be loaded."""
        attributes = dict(script.attributes)
        spec = attributes.pop("__spec__", None)
        _dict_of(self).update(
            attributes, __spec__=spec and ModuleSpec(spec, None, origin=attributes.get("__file__"))
        )

    @property
    def __dict__(self) -> Namespace:  # type: ignore[override]
        """Return all of the script's globals. The caller may look for any name, so the rest is
        loaded first.
        """
        self.complete()
        return _dict_of(self)

    def __getattr__(self, name: str) -> Any:
        if name[:2] != "__":
            self.complete()
            self._define()
        values = _dict_of(self)
        if name in values:
            return values[name]
        why = (self.missing or {}).get(name, "")
        message = f"module '__main__' has no attribute {name!r} in this task"
        raise AttributeError(f"{message}: {why}" if why else message)

    def complete(self) -> None:
        """Load the rest of the script's globals, once. Failures are recorded in `missing` instead
        of being raised.
        """
        if self.missing is not None or not self.script.rest:
            return
        rest = Rest(*pickle.loads(self.script.rest))
        self.missing = rest.missing
        outer, self.loading = self.loading, set()
        self.definitions = rest.definitions
        try:
            for name in rest.submodules:
                with contextlib.suppress(Exception):
                    importlib.import_module(name)
            for name, (module, attribute) in rest.imported.items():
                self._add(name, functools.partial(_imported, module, attribute))
            for name, data in rest.values.items():
                self._add(name, functools.partial(pickle.loads, data))
            self._define()
        except Exception as error:
            # Loading fails if a module is missing on this machine, or if the script's own code
            # raises an exception.
            self.missing = dict.fromkeys(
                self.script.names, f"it can't be loaded in this worker: {error}"
            )
        finally:
            self.loading = outer

    def _define(self) -> None:
        """Load the script's functions and classes, unless they are loaded already.

        `complete` calls this method after it has loaded the global variables. But a variable may
        refer to one of the functions or classes. Unpickling that variable calls this method
        earlier, through `__getattr__`.
        """
        data, self.definitions = self.definitions, b""
        if data:
            for name, value in pickle.loads(data).items():
                _dict_of(self).setdefault(name, value)

    def _add(self, name: str, load: Callable[[], Any]) -> None:
        assert self.missing is not None
        values = _dict_of(self)
        if name not in values:
            try:
                values[name] = load()
            except Exception as error:
                self.missing[name] = f"it can't be loaded in this worker: {error}"


def _imported(module: str, attribute: str) -> Any:
    found = importlib.import_module(module)
    return getattr(found, attribute) if attribute else found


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
    cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID = script.module.classes
    loaded_classes = script.module.loaded_classes


@contextlib.contextmanager
def after_initializer() -> Iterator[None]:
    """Let the functions and classes that an initializer may have changed keep their state while the
    block loads further copies of them.
    """
    module = current()
    if module is None or INITIALIZED not in _dict_of(module):
        yield
        return
    module.loading = set()
    try:
        yield
    finally:
        module.loading = None


def import_submodules() -> None:
    """Import the submodules that the script's functions use, of packages that are loaded already.

    A function's pickle imports only those that its own code names, and not those of a class or
    function inside it. An import hook, for example, is often a class inside a set-up.
    """
    if (module := current()) is not None and module.script.rest:
        for name in Rest(*pickle.loads(module.script.rest)).submodules:
            if name.partition(".")[0] in sys.modules:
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
    if kind in _NAMED:
        name = getattr(thing, "__qualname__", None) or thing.__name__
        return name if thing.__module__ == "__main__" and values.get(name) is thing else ""
    if getattr(thing, "__dict__", None) or (kind is not object and kind.__module__ != "__main__"):
        return ""
    if kind.__reduce__ is not _REDUCE:
        try:
            own = thing.__reduce__()
        except Exception:
            # A user's `__reduce__` may raise anything.
            return ""
        return own if isinstance(own, str) and values.get(own) is thing else ""
    if not is_bare(thing) or constant_name(thing):
        return ""
    return next((name for name, value in values.items() if value is thing), "")


# ---- called by pickles ----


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
    if module.loading is not None and name in module.named:
        module.loading.add(id(module.named[name]))
        return module.named[name]
    made = make(*arguments)
    module.named[name] = _dict_of(module)[name] = made
    return made


def define_class(name: str, class_: type, known: bool = True) -> None:
    """Bind a class to `name` in a worker's `__main__`, unless the name is empty or dotted.

    `known` is True if the class existed before the current pickle began to load. The `Rest` holds a
    copy of the class. `keeps` stops that copy from overwriting the state of a known class.
    """
    module = current()
    if module is not None:
        if known and module.loading is not None:
            module.loading.add(id(class_))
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
            f"{error.name} was not sent with the task's function: {module.missing[error.name]}"
        )


def keeps(thing: Any) -> bool:
    """Return True if the `Rest` is being loaded and `thing` existed before that began.

    The `Rest` contains a second copy of such an object. The copy's state must not overwrite the
    state that tasks are already using.
    """
    module = current()
    return module is not None and module.loading is not None and id(thing) in module.loading


def annotations_of(thing: Any) -> Namespace:
    """Return the annotations of a function or class.

    Python 3.14 allows undefined names in annotations. In that case, return the annotations as
    strings.
    """
    try:
        return thing.__annotations__  # type: ignore[no-any-return]
    except NameError:
        import annotationlib  # type: ignore[import-not-found]

        return annotationlib.get_annotations(thing, format=annotationlib.Format.STRING)  # type: ignore[no-any-return]


def state_of(function: types.FunctionType, used: Namespace) -> tuple[Namespace, Namespace]:
    """Return a function's state in the format of cloudpickle's `_function_setstate`.

    `used` holds the globals to send with the function.
    """
    cells = function.__closure__ or ()
    captured = [*used.values(), *map(cloudpickle._get_cell_contents, cells)]
    submodules = cloudpickle._find_imported_submodules(function.__code__, captured) if used else []
    slots = {
        # Pickle writes a back reference when it meets the same string object twice. Copying the
        # names makes the bytes independent of which strings happen to be shared.
        "__name__": "".join(function.__name__),
        "__qualname__": "".join(function.__qualname__),
        "__annotations__": annotations_of(function),
        "__kwdefaults__": function.__kwdefaults__,
        "__defaults__": function.__defaults__ and tuple(map(paths.portable, function.__defaults__)),
        "__module__": function.__module__,
        "__doc__": function.__doc__,
        "__closure__": function.__closure__,
        "_cloudpickle_submodules": sorted(submodules, key=lambda module: str(module.__name__)),
        "__globals__": {name: paths.portable(value) for name, value in used.items()},
    }
    if getattr(function, "__type_params__", ()):  # Python 3.12
        slots["__type_params__"] = function.__type_params__  # type: ignore[attr-defined]
    return {"".join(name): value for name, value in vars(function).items()}, slots


ASKS = b"_looks_names_up"
"""A marker in the pickle of a function that uses one of the `LOOKUPS` or `SUBCLASSES`. All globals
must be loaded before such a function runs.
"""
LOOKUPS = frozenset({"dir", "eval", "exec", "globals", "locals", "vars"})
"""The built-ins through which a function can reach globals that its code doesn't name."""
SUBCLASSES = "__subclasses__"
"""The method through which a function can reach classes that its code doesn't name."""
_WORD = r"[^\W\d]\w*"


def nested(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield a code object and the code of all functions and classes that are nested in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from nested(constant)


def add_looked_up(function: types.FunctionType, slots: Namespace) -> None:
    """Prepare a function's pickled state, `slots`, so that the function can look up globals at run
    time.

    This sets the `ASKS` marker if necessary. It also adds the globals that are named in string
    annotations, and the modules that are named in formula strings.
    """
    used = slots["__globals__"]
    # A helper that lists subclasses is often imported, so its code is not in the pickle.
    helpers = [each for each in used.values() if type(each) is types.FunctionType]
    if not LOOKUPS.isdisjoint(cloudpickle._extract_code_globals(function.__code__)) or any(
        SUBCLASSES in code.co_names
        for each in (function, *helpers)
        for code in nested(each.__code__)
    ):
        slots[ASKS.decode()] = True
    add_named_in_text(function, slots.get("__annotations__") or {}, used)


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
                if isinstance(values.get(name), types.ModuleType):
                    used.setdefault(name, values[name])


def prepare_subclasses(pickled: memoryview) -> None:
    """Create all of the script's classes first, if the function in `pickled` may list subclasses.

    Python lists subclasses in the order of their creation, which must be the script's order. An
    imported class would list every copy of a subclass, so later functions reuse these copies.
    """
    if (module := current()) is not None and re.search(SUBCLASSES.encode(), pickled):
        module.complete()
        share_classes()


def complete_if_needed() -> None:
    """Load the rest of the globals if a loaded function uses one of the `LOOKUPS`. Call this after
    unpickling a task's function.
    """
    module = current()
    if module is not None and module.needs_all_names:
        module.complete()


def settle_function(function: types.FunctionType, state: tuple[Namespace, Namespace]) -> None:
    """Restore the state of an unpickled function, unless `keeps` protects the function."""
    looks_names_up = state[1].pop(ASKS.decode(), False)
    if keeps(function):
        return
    module = current()
    if looks_names_up and module is not None:
        module.needs_all_names = True
    if INITIALIZED in (values := function.__globals__):
        sent = state[1]["__globals__"]
        state[1]["__globals__"] = {name: sent[name] for name in sent if name not in values}
    cloudpickle._function_setstate(function, state)
