"""Records what a worker must know about a caller's modules, besides the new values of their names.

The new values alone are ambiguous in two ways. Suppose that `model.py` has these lines:

    from config import OPTIONS
    STEP = 2 * OPTIONS["rate"]
    def train(options=OPTIONS): ...

1. If the script has assigned `config.OPTIONS["rate"] = 3`, the default of `train` has changed too.
   If it has assigned `config.OPTIONS = {"rate": 3}`, it has not. The *origins* therefore say which
   of the objects that are sent have existed since an import, and where they were at that time.
2. `STEP` depends on whether the script imported `model` before or after that assignment. The
   *imports* therefore say which changes had been made when each module was imported.

`applied_changes.py` uses both. Workers of releases before 0.12.0 ignore them.
"""

from __future__ import annotations

import functools
import sys
import types
from typing import Any, Final, TypeAlias

from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import contents
from grid.api.settings.module_snapshot import (
    MISSING,
    QUICK_BYTES_MAX,
    SCALARS,
    Changes,
    Snapshot,
    Target,
    is_constant,
)

Address: TypeAlias = tuple[Target, contents.Path]
"""The place of an object: a name in a module or class, and a path within that name's value."""
Origins: TypeAlias = dict[Address, Address]
"""For the address of an object among the changes, the address that it had after an import."""
Imports: TypeAlias = dict[str, Changes]
"""For each module, the changes that had been made to the other modules when it was imported."""
LATEST: Final = ...
"""A value in `Imports` that stands for the name's value at the time of the call."""


class ImportLog:
    """Finds the `Imports` of this process.

    Comparing all modules after each import would take quadratic time. So they are compared only
    after an outermost import, and the result holds for all imports that were nested in it.
    """

    def __init__(self) -> None:
        self._imports: Imports = {}
        self._latest: Changes = {}

    def add(self, modules: list[str], snapshots: dict[str, Snapshot]) -> None:
        """Record the present changes for the `modules` that an outermost import has loaded."""
        changes: Changes = {}
        for owner, snapshot in snapshots.items():
            rebound = snapshot.rebound()
            for name, value in rebound.items():
                changes[owner, name] = value if _is_plain(value) else LATEST
            for name in snapshot.checksums:
                # A value that has changed may also have grown, so it is not read again.
                if name not in rebound and (
                    self._latest.get((owner, name)) is LATEST or snapshot.is_mutated(name)
                ):
                    changes[owner, name] = LATEST
        # Equal results share one object, which is pickled only once. `==` would take 1 for True.
        if _identities(changes) != _identities(self._latest):
            self._latest = changes
        self._imports |= dict.fromkeys(modules, self._latest)

    def to_send(self, changes: Changes, undated: Changes, own: Changes) -> Imports:
        """Return the `Imports` that go with the present `changes`.

        The `undated` changes count as made before all imports. `own` holds the values that
        `grid.setup` has left, for which each worker has its own.
        """
        sent_by_id: dict[int, Changes] = {}
        imports = dict(self._imports)
        for earlier in imports.values():
            if id(earlier) in sent_by_id:
                continue
            sent = sent_by_id[id(earlier)] = undated | earlier
            for target, value in sent.items():
                # A container that is still in use must remain one object in the worker.
                is_in_use = not is_constant(value) and changes.get(target) is value
                if is_in_use or own.get(target, LATEST) is value or not _is_plain(value):
                    sent[target] = LATEST
        return {module: sent_by_id[id(earlier)] for module, earlier in imports.items()}


def _identities(changes: Changes) -> dict[Target, int]:
    return {target: id(value) for target, value in changes.items()}


def _is_plain(value: Any, depth: int = 2) -> bool:
    """Return True if `value` is small, and if unpickling it imports none of the user's modules."""
    kind = type(value)
    if kind not in SCALARS and kind not in (dict, list, tuple):
        return value is MISSING or str(kind.__module__).startswith("pathlib")
    if sys.getsizeof(value) > QUICK_BYTES_MAX:
        return False
    if kind in SCALARS:
        return True
    parts = [*value, *value.values()] if kind is dict else value
    return depth > 0 and all(_is_plain(part, depth - 1) for part in parts)


def origins_of(changes: Changes, snapshots: dict[str, Snapshot], spared_ids: set[int]) -> Origins:
    """Return the origins of the objects in `changes`.

    Objects that a worker must not overwrite get no origin, and neither do their parts. These are
    the ones in `spared_ids`, and those that belong to a library, such as `sys.path`.
    """
    mutable = {target: value for target, value in changes.items() if not is_constant(value)}
    # An object that several modules hold belongs to the first one, which the others have imported.
    addresses: dict[int, Address] = {}
    for owner, snapshot in snapshots.items() if mutable else ():
        for (name, path), references in snapshot.parts.items():
            addresses.setdefault(id(references[0]()), ((owner, name), path))
    skipped_ids = spared_ids | _held_by_libraries(frozenset(addresses))

    def is_skipped(part: Any) -> bool:
        return id(part) in skipped_ids or is_constant(part)

    return {
        (target, path): addresses[id(part)]
        for target, value in mutable.items()
        for path, part in contents.parts_of(value, is_skipped).items()
        if id(part) in addresses
    }


@functools.lru_cache(2)
def _held_by_libraries(ids: frozenset[int]) -> set[int]:
    """Return those of the `ids` whose objects are globals of modules other than the user's."""
    held_ids: set[int] = set()
    for module in list(sys.modules.values()) if ids else ():
        if type(module) is types.ModuleType:
            found_ids = ids.intersection(map(id, vars(module).values()))
            if found_ids and not is_user_code(module.__name__):
                held_ids |= found_ids
    return held_ids
