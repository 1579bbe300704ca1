"""The identity of a class that travels by value, since no other process can import it.

Such a class is the same class everywhere in the job. It keeps the identity under which it was first
sent, derived from the job, its module, its qualified name and how many of that name came before.
So objects come back to the driver as instances of the driver's own class, which no pickle changes.
"""

from __future__ import annotations

import copyreg
import hashlib
import pickle
import threading
import weakref
from collections.abc import Mapping
from typing import Any

from cloudpickle import cloudpickle

from grid.api.pickling import main_module

_namespace = ""
_occurrences: dict[str, int] = {}
_names_lock = threading.Lock()
_own: weakref.WeakSet[Any] = weakref.WeakSet()
"""Classes that were made in this process: no pickle changes them."""
_contents: weakref.WeakKeyDictionary[type, bytes] = weakref.WeakKeyDictionary()
"""Of classes that were loaded: the key of the state that they have now."""


def set_namespace(namespace: str) -> None:
    """Derive the identities of classes first pickled from now on from `namespace`: the job, or in a
    worker the task.

    The same script pickling the same classes in the same order gets the same identities (the
    driver's replay does).
    """
    global _namespace
    with _names_lock:
        if namespace != _namespace:
            _namespace = namespace
            _occurrences.clear()


def identify(thing: Any) -> str:
    """Return the identity of a class or type variable that travels by value. It may be new."""
    with _names_lock:
        with cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
            known: str | None = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS.get(thing)
            if known is None and _namespace:
                name = f"{thing.__module__}\0{getattr(thing, '__qualname__', thing.__name__)}"
                occurrence = _occurrences.get(name, 0)
                _occurrences[name] = occurrence + 1
                seen = f"{_namespace}\0{name}\0{occurrence}".encode("utf-8", "surrogatepass")
                known = hashlib.blake2b(seen, digest_size=16).hexdigest()
                cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS[thing] = known
                cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID[known] = thing
                _own.add(thing)
        return known or str(cloudpickle._get_or_create_tracker_id(thing))


# ---- called by pickles ---------------------------------------------------------------------------


class _Loading(threading.local):
    """What the functions below use in this thread."""

    classes: Mapping[bytes, tuple[str, bytes]] = {}
    """Identity and pickle of the classes in the segment that is being loaded, by key."""
    states: dict[type, list[Any]] | None = None
    """Set while two pickles are compared: the states that they bring along for each class."""


loading = _Loading()


def class_at(key: bytes) -> type:
    """Return a class of the segment that is being loaded."""
    known = main_module.loaded_classes.get(key)
    if known is not None and _contents.get(known) == key and loading.states is None:
        name: str = known.__qualname__
        main_module.define_class(name if known.__module__ == "__main__" else "", known)
        return known
    identity, data = loading.classes[key]
    own = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(identity)
    if own is not None and own in _own and loading.states is None:
        return own  # type: ignore[no-any-return]
    class_: type = pickle.loads(data)
    main_module.loaded_classes[key] = class_
    _contents[class_] = key
    return class_


def find_class(identity: str, make: Any, arguments: tuple[Any, ...], name: str = "") -> Any:
    """Return the class of this identity, else an empty one. `name`: its name in `__main__`."""
    known = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(identity)
    found = make(*arguments) if known is None else known
    main_module.define_class(name, found, known is not None)
    return found


def find_definition(identity: str, make: Any, arguments: tuple[Any, ...]) -> Any:
    """Return the type parameter or NewType of this identity."""
    known = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(identity)
    return (
        cloudpickle._lookup_class_or_track(identity, make(*arguments)) if known is None else known
    )


def settle_class(class_: type, state: Any) -> None:
    """Give a loaded class its state, also if this process knew the class already."""
    if loading.states is not None:
        loading.states.setdefault(class_, []).append(state)
    if class_ not in _own and not main_module.keeps(class_):
        _contents.pop(class_, None)
        cloudpickle._class_setstate(class_, state)
        if "reduce" in state[1]:
            copyreg.pickle(class_, state[1]["reduce"])
        members: Any = class_
        for name, attributes in state[1].get("members", {}).items():  # made without their __init__
            members[name].__dict__.update(attributes)
