"""Preserves the identity of a class that is pickled by value. Such a pickle holds the class's code.

A worker can't import a class that the user's script defines, so it builds a copy from the pickle.
When a task returns an instance, the script expects `isinstance(result, Point)` to hold for its
original class. Each such class therefore gets an identifier when it is first pickled. The
identifier is the same in every process of the job. Loading a pickle reuses the class that already
has the identifier.

cloudpickle has the same mechanism, and we use its lookup tables. However, cloudpickle's identifiers
are random. Each of ours is a hash of the job, the class's module, its qualified name, and the
number of earlier classes with that name. A restarted script therefore produces the same pickles as
its first run. A class that a function makes during a module's import exists in every process that
imports the module, so its place there serves as its identifier.

A pickle builds a class in two steps. `find_class` looks it up or creates it empty, and
`settle_class` then sets its attributes. Loading a pickle never modifies a class in the process that
defined the class.
"""

from __future__ import annotations

import contextlib
import copyreg
import hashlib
import importlib
import pickle
import sys
import threading
import types
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from grid.api.call_types import Args
from grid.api.pickling import foreign, main_module
from grid.api.pickling.cloudpickle_private import (
    CLASS_TRACKER_BY_CLASS,
    CLASS_TRACKER_LOCK,
    class_setstate,
    class_tracker_by_id,
    extract_code_globals,
    get_or_create_tracker_id,
    lookup_class_or_track,
    make_skeleton_class,
)
from grid.api.pickling.module_origin import MADE_BY_IMPORTS, is_own_module

_naming: tuple[tuple[object, ...], dict[str, int]] = (("",), {})
"""The parts of the current namespace, and the number of classes with each module and name that have
got an identifier in it. The pair is replaced as a whole, so `set_namespace` needs no lock.
"""
_own: weakref.WeakSet[Any] = weakref.WeakSet()
"""The classes that were defined in this process. Loading a pickle never modifies them."""
_contents: weakref.WeakKeyDictionary[type, bytes] = weakref.WeakKeyDictionary()
"""Maps each loaded class to the key (a hash) of the pickle that last set its attributes."""
after_creation: list[Callable[[], None]] = []
"""The functions that are called whenever a pickle has created an empty class."""


def set_namespace(*parts: object) -> None:
    """Set the name from which the identifiers of new classes are derived.

    The script's process passes the job's id, and a worker passes a name for the current task. Two
    runs that pickle the same classes in the same order then assign the same identifiers. If the
    script is restarted after a failure, the grid can thus match its calls with those of the earlier
    run, and reuse their results.
    """
    global _naming
    if parts != _naming[0]:
        _naming = parts, {}


def identify(thing: Any) -> str:
    """Return the identifier of a class or type variable that is pickled by value. Assign one if it
    has none yet.
    """
    if thing not in CLASS_TRACKER_BY_CLASS:
        for key in [key for key, class_ in list(MADE_BY_IMPORTS.items()) if class_ is thing]:
            _adopt(key)
    with CLASS_TRACKER_LOCK:
        identifier: str | None = CLASS_TRACKER_BY_CLASS.get(thing)
        if identifier is None and (identifier := new_identifier(thing)):
            CLASS_TRACKER_BY_CLASS[thing] = identifier
            class_tracker_by_id()[identifier] = thing
            _own.add(thing)
    return identifier or str(get_or_create_tracker_id(thing))


def new_identifier(thing: Any) -> str:
    """Return the next identifier for an object's module and name, or "" without a namespace.

    The caller must hold `CLASS_TRACKER_LOCK`.
    """
    parts, occurrences = _naming
    if not (namespace := "/".join(map(str, parts))):
        return ""
    name = f"{thing.__module__}\0{getattr(thing, '__qualname__', thing.__name__)}"
    occurrence = occurrences.get(name, 0)
    occurrences[name] = occurrence + 1
    hash_input = f"{namespace}\0{name}\0{occurrence}".encode("utf-8", "surrogatepass")
    return hashlib.blake2b(hash_input, digest_size=16).hexdigest()


def _adopt(identifier: str) -> None:
    """If an import makes the class with this identifier, have pickles use this process's own."""
    module, colon, _ = identifier.partition(":")
    if colon and module not in sys.modules:
        # The pickle has a copy of the class, which serves if the import fails.
        with contextlib.suppress(Exception):
            importlib.import_module(module)
    if (class_ := MADE_BY_IMPORTS.get(identifier)) is not None:
        with CLASS_TRACKER_LOCK:
            CLASS_TRACKER_BY_CLASS[class_] = identifier
            class_tracker_by_id()[identifier] = class_
            _own.add(class_)


# ---- called by pickles ----


class _Loading(threading.local):
    """The per-thread context for the functions below. A pickle calls them while it is being
    loaded.
    """

    classes: Mapping[bytes, tuple[str, bytes]] = {}
    """The classes in the segment (a batch of pickled values) that is being loaded. This maps the
    key (a hash) of each class to its identifier and pickle.
    """
    states: dict[type, list[Any]] | None = None
    """The class states that the current pickle contains, by class. They are collected only while
    `compare.py` loads a pickle. At other times this is None.
    """


loading = _Loading()


def class_at(key: bytes) -> type:
    """Return the class that has this key in the segment being loaded. Unpickle it only if
    necessary.

    An identifier stands for a class, and a key for one version of its attributes. If the script
    assigns `Point.scale = 2`, the identifier stays and the key changes. Loading either version
    updates the same class object, so a cached class is valid only if `_contents` still has its key.
    """
    # While `loading.states` collects states for a comparison, the class is always unpickled.
    cached_class = main_module.loaded_classes.get(key)
    if cached_class is not None and _contents.get(cached_class) == key and loading.states is None:
        # Like `find_class`, bind a class of the script to its name in the worker's `__main__`.
        name: str = cached_class.__qualname__
        main_module.define_class(
            name if cached_class.__module__ == "__main__" else "", cached_class
        )
        return cached_class
    identifier, data = loading.classes[key]
    local_class = class_tracker_by_id().get(identifier)
    if local_class is not None and local_class in _own and loading.states is None:
        return local_class  # type: ignore[no-any-return]
    class_: type = pickle.loads(data)
    main_module.loaded_classes[key] = class_
    _contents[class_] = key
    return class_


def find_class(identity: str, make: Any, arguments: Args, name: str = "") -> Any:
    """Return the class with this identifier. If there is none, create an empty class with
    `make(*arguments)`.

    `name` is the class's name in the `__main__` module, or "" if it has none there.
    """
    _adopt(identity)
    existing = class_tracker_by_id().get(identity)
    class_ = _create(make, arguments) if existing is None else existing
    for function in after_creation if existing is None else ():
        function()
    # Bind the name in a worker's `__main__`. The last argument lets `must_keep_state` protect a
    # class that existed before this pickle.
    main_module.define_class(name, class_, existing is not None)
    return class_


def _create(make: Any, arguments: Args) -> Any:
    """Create an empty class, without repeating the script's hooks for new classes.

    The hooks are `__init_subclass__` and the constructor of a metaclass. They ran when the script
    defined the class, and their effects on the script's objects are in the pickle. Here they would
    see a class without attributes or keywords, and would enter it into a registry a second time.
    """
    if make is not make_skeleton_class:
        return make(*arguments)
    metaclass, _, bases = arguments[:3]
    hook_lookups = [(base.__mro__, "__init_subclass__") for base in types.resolve_bases(bases)]
    hook_lookups += [(metaclass.__mro__, "__new__"), (metaclass.__mro__, "__init__")]
    hooks = [
        (owner, name, vars(owner)[name])
        for owners, name in hook_lookups
        for owner in owners
        if name in vars(owner)
    ]
    done = [each for each in hooks if _is_done_already(each[0], each[2])]
    imported = [each for each in hooks if is_own_module(each[0].__module__)]
    if not imported:
        return _create_without(done, arguments)
    from grid.api.pickling.class_hooks import sent_values_kept

    # A hook in one of the user's modules must run, since it may affect a library or a closure.
    with sent_values_kept():
        try:
            return _create_without(done, arguments)
        # The hook needs the class's attributes or keywords.
        except Exception:
            return _create_without(done + imported, arguments)


def _create_without(hooks: list[tuple[type, str, Any]], arguments: Args) -> Any:
    """Create an empty class, and skip these hooks, each of which is (its owner, name, value)."""
    # Python can't be told to skip the hooks, so they are deleted while the class is created.
    with contextlib.ExitStack() as restore:
        for owner, name, hook in hooks:
            if name in vars(owner):
                type.__delattr__(owner, name)
                restore.callback(type.__setattr__, owner, name, hook)
        return make_skeleton_class(*arguments)


def _is_done_already(owner: type, hook: Any) -> bool:
    """Return whether `hook` belongs to a copied class, and can affect only copied objects.

    A hook that uses anything imported must run again, because it may register the class there.
    """
    function = getattr(hook, "__func__", hook)
    is_copy = owner in CLASS_TRACKER_BY_CLASS and owner not in _own
    if not is_copy or not isinstance(function, types.FunctionType):
        return False
    used_globals = map(function.__globals__.get, extract_code_globals(function.__code__))
    return not any(
        isinstance(value, types.ModuleType)
        or (callable(value) and getattr(value, "__module__", None) != function.__module__)
        for value in used_globals
    )


def find_definition(identity: str, make: Any, arguments: Args) -> Any:
    """Return the type parameter or NewType with this identifier. If there is none, create it with
    `make(*arguments)`.
    """
    existing = class_tracker_by_id().get(identity)
    return lookup_class_or_track(identity, make(*arguments)) if existing is None else existing


def settle_class(class_: type, state: Any) -> None:
    """Set the attributes of a class from its pickled state, even if the class was loaded before.

    A class is left unchanged if this process defined it. It is also left unchanged if `state`
    merely repeats a state that was loaded earlier. Such a repeat occurs when a worker loads the
    script's global variables in two parts, and both parts contain the class (see
    `main_module.must_keep_state`).
    """
    # `state` is (attributes, extras). `CloudPickler._reduce_class` writes the extras, of which
    # "reduce" is the class's reducer in `copyreg`, and "members" is for an enum.
    if loading.states is not None:
        loading.states.setdefault(class_, []).append(state)
    if class_ not in _own and not main_module.must_keep_state(class_):
        _contents.pop(class_, None)
        attributes, extras = state
        # `NAMELESS_TYPES` has the metaclasses of ctypes, whose `_fields_` can be set only once.
        if isinstance(class_, tuple(foreign.NAMELESS_TYPES)) and "_fields_" in vars(class_):
            attributes = {name: part for name, part in attributes.items() if name != "_fields_"}
        class_setstate(class_, (attributes, extras))
        if "reduce" in extras:
            copyreg.pickle(class_, extras["reduce"])
        members: Any = class_
        # The members of an enum were created without calling their `__init__`, so their attributes
        # must be restored here.
        for name, member_attributes in extras.get("members", {}).items():
            members[name].__dict__.update(member_attributes)
