"""Keeps a repeated metaclass or `__init_subclass__` from replacing what a caller has sent.

Such a hook in one of the user's modules has run when the script defined a subclass. It may have
added a class to its module, or an entry to a registry, and a worker has got those with the script's
other changes. But the hook runs again when the worker builds its copy of the subclass, which has no
attributes yet. What it makes then is a second class, derived from an empty one, and must not stay.
"""

from __future__ import annotations

import contextlib
import itertools
import sys
from operator import is_
from typing import Any, Final

from grid.api.pickling.module_origin import is_user_code

CONTAINERS_MAX: Final = 1_000
"""The number of objects in one variable that are protected, nearest first. It bounds the time that
a large table adds to the loading of a class.
"""


def sent_values_kept() -> contextlib.ExitStack:
    """Return a context that undoes all changes to the module variables that a caller has sent."""
    stack = contextlib.ExitStack()
    modules = getattr(sys.modules.get("grid.api.settings.modules"), "MODULES", None)
    if modules is None or modules.applied is None:
        return stack
    for owner, name in sorted(modules.applied.targets):
        if (snapshot := modules.snapshots.get(owner)) is not None:
            value = snapshot.read(name)
            stack.callback(snapshot.write, name, value)
            for container in _containers_in(value):
                stack.callback(_restore, container, _parts(container))
    return stack


def _containers_in(value: Any) -> list[Any]:
    """Return the lists, sets and dictionaries in a value, with those of the user's objects."""
    found: dict[int, Any] = {}
    queue = [value]
    for part in itertools.islice(queue, CONTAINERS_MAX):
        kind = type(part)
        if issubclass(kind, dict | list | set) and id(part) not in found:
            found[id(part)] = part
            queue += _parts(part)[:CONTAINERS_MAX]
        elif is_user_code(kind.__module__) and kind.__dictoffset__ and not isinstance(part, type):
            queue.append(vars(part))
    return [*found.values()]


def _parts(container: Any) -> list[Any]:
    """Return a container's items. For a dictionary, keys and values alternate."""
    is_mapping = isinstance(container, dict)
    return [*itertools.chain.from_iterable(container.items())] if is_mapping else [*container]


def _restore(container: Any, parts: list[Any]) -> None:
    present = _parts(container)
    if len(present) == len(parts) and all(map(is_, present, parts)):
        return
    container.clear()
    if isinstance(container, dict):
        for key, value in zip(parts[::2], parts[1::2], strict=True):
            container[key] = value
    elif isinstance(container, list):
        container.extend(parts)
    else:
        container.update(parts)
