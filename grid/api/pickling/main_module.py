"""`__main__` in a task: a module that has what the script defined, though no worker runs the
script.

Much code looks names up in `sys.modules["__main__"]`: pickle, multiprocessing, typing, `eval`. So a
worker has such a module for each function that it was sent. Rules:

- its `__dict__` is the globals of the script's functions;
- what the function did not bring along (`Script.rest`) is loaded when a name is missing, so tasks
  that never ask for it pay nothing;
- each function has its own module, with its own copy of the script's classes, and so sees the
  script as it was when the function was sent;
- the `__main__` of a process that runs a script itself is never changed.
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
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from typing import Any

from cloudpickle import cloudpickle

from grid.api.pickling import paths
from grid.api.pickling.reducers import constant_name, is_bare

_dict_of: Callable[[types.ModuleType], dict[str, Any]] = vars(types.ModuleType)["__dict__"].__get__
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
    "all functions, without theirs",
    "data, which names them",
)
"""What of `__main__` a pickle is about."""


class Rest(typing.NamedTuple):
    """What else `__main__` had than what a function brings along. Each part loads by itself."""

    imported: dict[str, tuple[str, str]]
    """Of other modules: module and attribute ("": the module itself), by name."""
    submodules: tuple[str, ...]
    """Imported somewhere as parts of packages."""
    values: dict[str, bytes]
    """Pickled: data that the script's functions use."""
    definitions: bytes
    """Pickled: its functions, classes and the like, by name."""
    missing: dict[str, str]
    """Why what else there was stayed at home, by name."""


class Script:
    """The `__main__` that a function expects. `rest`: a pickled Rest; `code`: a digest."""

    def __init__(
        self, attributes: dict[str, Any], names: tuple[str, ...], rest: bytes, code: bytes
    ) -> None:
        self.attributes = attributes
        """`__file__` and its kin."""
        self.names = names
        """Of the definitions in `rest`."""
        self.rest = rest
        self.code = code
        self.module: TaskMain | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_script, (self.attributes, self.names, self.rest, self.code)


_last_rest = b""


def _load_script(
    attributes: dict[str, Any], names: tuple[str, ...], rest: bytes, code: bytes
) -> Script:
    global _last_rest
    if rest != _last_rest:
        _last_rest = rest
    # the functions of a script have one rest, mostly: it is kept once
    return Script(attributes, names, _last_rest, code)


class TaskMain(types.ModuleType):
    """A worker's `__main__` while one function runs."""

    __slots__ = (
        "asked",
        "classes",
        "definitions",
        "loaded_classes",
        "loading",
        "missing",
        "named",
        "script",
    )

    def __init__(self, script: Script) -> None:
        super().__init__("__main__")
        self.script: Script = script
        self.named: dict[str, Any] = {}
        """The script's own things that arrived, by name."""
        self.classes: Any = weakref.WeakValueDictionary()
        """cloudpickle's, while this module is the one."""
        self.loaded_classes: weakref.WeakValueDictionary[bytes, type] = (
            weakref.WeakValueDictionary()
        )
        self.asked = False
        """Whether a loaded function looks names up by their text, so that all must be there."""
        self.loading: set[int] | None = None
        """While the rest is loaded: addresses of what was here before, which stays as it is."""
        self.missing: dict[str, str] | None = None
        """Once the rest is loaded: why there is nothing under a name."""
        self.definitions = b""
        """While the rest is loaded: the pickle of the script's functions and classes."""
        attributes = dict(script.attributes)
        spec = attributes.pop("__spec__", None)
        _dict_of(self).update(
            attributes, __spec__=spec and ModuleSpec(spec, None, origin=attributes.get("__file__"))
        )

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        """All the script's names: who asks for the whole dictionary looks for some of them."""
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
        raise AttributeError(
            f"module '__main__' has no attribute {name!r} in this task{why and ': '}{why}"
        )

    def complete(self) -> None:
        """Load what is not here yet."""
        if self.missing is not None or not self.script.rest:
            return
        rest = Rest(*pickle.loads(self.script.rest))
        self.missing = rest.missing
        self.loading = set()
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
        except Exception as error:  # of a module that is not here, or of the script's own code
            self.missing = dict.fromkeys(self.script.names, f"it can't be loaded here: {error}")
        finally:
            self.loading = None

    def _define(self) -> None:
        """Load the script's functions and classes, if its data has not needed them before."""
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
                self.missing[name] = f"it can't be loaded here: {error}"


def _imported(module: str, attribute: str) -> Any:
    found = importlib.import_module(module)
    return getattr(found, attribute) if attribute else found


def current() -> TaskMain | None:
    """This process's `__main__` if it is a task's."""
    module = sys.modules.get("__main__")
    return module if type(module) is TaskMain else None


def namespace() -> dict[str, Any]:
    """The globals of this process's `__main__`, as they are."""
    module = sys.modules.get("__main__")
    return _dict_of(module) if isinstance(module, types.ModuleType) else {}


loaded_classes: weakref.WeakValueDictionary[bytes, type] = weakref.WeakValueDictionary()
"""Classes that came with segments, by their keys. Each task's `__main__` has its own."""


def enter(script: Script) -> None:
    """Make the `__main__` that a function expects this process's."""
    global loaded_classes
    if script.module is None:
        script.module = TaskMain(script)
    sys.modules["__main__"] = script.module
    if "__mp_main__" in sys.modules:  # multiprocessing's other name of it
        sys.modules["__mp_main__"] = script.module
    cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID = script.module.classes
    loaded_classes = script.module.loaded_classes


def name_of(thing: Any) -> str:
    """Return the name in `__main__` of a function, sentinel or the like; "" if it has none."""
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
        except Exception:  # whatever it raises
            return ""
        return own if isinstance(own, str) and values.get(own) is thing else ""
    if not is_bare(thing) or constant_name(thing):
        return ""
    return next((name for name, value in values.items() if value is thing), "")


# ---- called by pickles ---------------------------------------------------------------------------


class Globals:
    """Stands in a pickle for the globals of the script's functions. `base`: how they begin."""

    def __init__(self, base: dict[str, Any]) -> None:
        self._base = base

    def __reduce__(self) -> tuple[Any, ...]:
        return _globals, (self._base,)


def _globals(base: dict[str, Any]) -> dict[str, Any]:
    module = current()
    return base if module is None else _dict_of(module)


def named(name: str) -> Any:
    """What `__main__` has under this name."""
    return getattr(sys.modules["__main__"], name)


def define(name: str, make: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Make one of the script's own things, and let a task's `__main__` have it under its name."""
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
    """Let a task's `__main__` have a class under its name. `known`: it was here before."""
    module = current()
    if module is not None:
        if known and module.loading is not None:
            module.loading.add(id(class_))
        if name and "." not in name:
            _dict_of(module)[name] = class_


def explain(error: BaseException) -> None:
    """Add to a NameError why the script's name is not there, if that is known."""
    module = current()
    if (
        module is not None
        and isinstance(error, NameError)
        and module.missing
        and error.name in module.missing
    ):
        error.add_note(
            f"{error.name} was not sent with the function that is called: {module.missing[error.name]}"
        )


def keeps(thing: Any) -> bool:
    """Whether a thing was here before the rest is loaded, which brings it again."""
    module = current()
    return module is not None and module.loading is not None and id(thing) in module.loading


def annotations_of(thing: Any) -> dict[str, Any]:
    """Return the annotations; as text if a name in them is undefined, which Python 3.14 allows."""
    try:
        return thing.__annotations__  # type: ignore[no-any-return]
    except NameError:
        import annotationlib  # type: ignore[import-not-found]

        return annotationlib.get_annotations(thing, format=annotationlib.Format.STRING)  # type: ignore[no-any-return]


def state_of(
    function: types.FunctionType, used: dict[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return what cloudpickle's `_function_setstate` takes. `used`: the globals that are sent."""
    cells = function.__closure__ or ()
    captured = [*used.values(), *map(cloudpickle._get_cell_contents, cells)]
    submodules = cloudpickle._find_imported_submodules(function.__code__, captured) if used else []
    slots = {
        "__name__": "".join(function.__name__),  # never the same object as a name in its code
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
"""In the pickle of a function that does: all names have to be there before it runs."""
LOOKUPS = frozenset({"dir", "eval", "exec", "globals", "locals", "vars"})
"""Builtins with which a function finds names that its code doesn't tell."""
_WORD = r"[^\W\d]\w*"


def add_looked_up(function: types.FunctionType, slots: dict[str, Any]) -> None:
    """Add to a function's pickled state what it finds without naming it in its code."""
    values, used = function.__globals__, slots["__globals__"]
    if not LOOKUPS.isdisjoint(cloudpickle._extract_code_globals(function.__code__)):
        slots[ASKS.decode()] = True
    for text in (slots.get("__annotations__") or {}).values():
        if isinstance(text, str):
            for name in re.findall(_WORD, text):
                if name in values:
                    used.setdefault(name, values[name])
    for text in function.__code__.co_consts:
        # statsmodels evaluates "y ~ np.log(x)" in its caller's globals
        if isinstance(text, str) and "~" in text:
            for name in re.findall(rf"\b({_WORD})\.\w+\(", text):
                if isinstance(values.get(name), types.ModuleType):
                    used.setdefault(name, values[name])


def answer() -> None:
    """Once a function is loaded: have all names there if it looks some up by their text."""
    module = current()
    if module is not None and module.asked:
        module.complete()


def settle_function(
    function: types.FunctionType, state: tuple[dict[str, Any], dict[str, Any]]
) -> None:
    """Fill a function that was loaded."""
    asks = state[1].pop(ASKS.decode(), False)
    if keeps(function):
        return
    module = current()
    if asks and module is not None:
        module.asked = True
    cloudpickle._function_setstate(function, state)
