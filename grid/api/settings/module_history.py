"""Records what a worker must know about a caller's modules, besides the new values of their names.

The caller is the process that sends tasks, and `modules.py` finds the names that it has changed.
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
import pickle
import sys
import types
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.bounded_buffer import BoundedBuffer
from grid.api.call_types import SCALARS
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import contents
from grid.api.settings.module_snapshot import (
    MISSING,
    QUICK_BYTES_MAX,
    Changes,
    Snapshot,
    Target,
    is_constant,
)

Address: TypeAlias = tuple[Target, contents.Path]
"""The place of an object: a name in a module or class, and a path within that name's value."""
Origins: TypeAlias = dict[Address, tuple[Address, bool]]
"""Maps the present address of an object among the changes to two things: the address that it had
after an import, and whether the value of the name in that address has changed in place since.

After `config.DB = config.OPTIONS["db"]`, for example, the address `(("config", "DB"), ())` maps to
`((("config", "OPTIONS"), ("db",)), False)`.
"""
Imports: TypeAlias = dict[str, Changes]
"""For each module, the changes that had been made to the other modules when it was imported.

`Changes` maps a `Target`, which is (module or class, attribute name), to the attribute's new value,
as in `{("config", "RATE"): 3}`. While a worker imports a module, it temporarily undoes the changes
that are not in that module's entry, so that the import sees what it saw in the caller.
"""
LATEST: Final = ...
"""A value in `Imports` that tells the worker to use the name's value at the time of the call.

It replaces the value at the time of the import in four cases:

- The value was changed in place, or may have been, and we have no copy of its contents.
- The value is not `_is_plain`, so it is too large or unsafe to send.
- An import made the change, and we don't know at which point (see `ImportLog`).
- A copy of the value would be the wrong object in the worker (see `ImportLog.imports`).
"""
UNOBSERVED: Final = NotImplemented
"""A value in `Imports` for an object that the script may have changed before `import grid`.

`modules.py` passes it to `ImportLog.imports` for mutable values of modules that were imported
before grid. The worker compares the CRC of its own freshly imported object with the first one that
the caller took (`History.crcs`). If they match, the script had not changed the object yet, and the
worker removes the name from the entry. Otherwise it treats the name as `LATEST`.
"""

READ_BYTES_MAX: Final = 16 << 20
"""All of a process's imports together read this much of its modules' values, in about 0.1 s. A
value that is not read counts as changed before the import.
"""


class History(NamedTuple):
    """The record that goes with a caller's changes."""

    origins: Origins
    imports: Imports
    early: Changes
    """The small objects that the script changed before an import. Unpickling all changes may cause
    that import, as when a module has registered a class, so a worker applies these first.
    """
    crcs: dict[Target, int]
    """The CRC that each name's value had after its import, for origins and `UNOBSERVED` names."""
    numbers: Changes
    """The numbers that the imports gave to the modules' names, as to `STEP` above.

    `imports` can't always tell whether a change came before an import, and then says that it did. A
    worker compares its own numbers with these, and warns if they differ.
    """


SentHistory: TypeAlias = tuple[bytes, dict[Target, int], Changes]
"""A `History` as it is sent: (pickle of `origins`, `imports` and `early`; `crcs`; `numbers`).

The pickle enters the keys of `--reuse`. `crcs` and `numbers` stay outside it, because they may
depend on the job's folder or the time. Within the pickle, `origins` is a pickle of its own, so that
a worker can cache it.
"""


class ImportLog:
    """Finds the `Imports` of this process.

    Comparing all modules at each import would be slow. So they are compared only before and after
    an *outermost* import, which is one that no other of the job's modules has caused. All modules
    that it loads share one entry. We don't know when such an import made its own changes, so those
    are `LATEST`, and a worker doesn't undo them.
    """

    def __init__(self) -> None:
        self._imports: Imports = {}
        self._last_found: Changes = {}
        """The changed names that the last comparison has found. Each has its new value if that
        `_is_plain`, and otherwise `LATEST`.
        """
        self._entry: Changes = {}
        """The entry in `Imports` for the modules that are being imported. It has the names and
        values of `_last_found`, except that a name which an import has changed is `LATEST`.
        """
        self._by_script: set[Target] = set()
        """The names that the script itself has changed before some import."""
        self.by_imports: dict[Target, str] = {}
        """The names that an outermost import has changed, each with the module it has imported."""
        self._bytes_left = READ_BYTES_MAX

    def begin(self, snapshots: dict[str, Snapshot]) -> None:
        """Record the script's changes, because an outermost import is about to begin."""
        self._by_script.update(self._compare(snapshots, is_by_script=True))

    def end(self, modules: list[str], snapshots: dict[str, Snapshot]) -> None:
        """Record the `modules` that an outermost import has loaded.

        They are in the order in which their imports ended, so the outermost module is the last.
        """
        self.by_imports |= dict.fromkeys(self._compare(snapshots, is_by_script=False), modules[-1])
        self._imports |= dict.fromkeys(modules, self._entry)

    def _compare(self, snapshots: dict[str, Snapshot], is_by_script: bool) -> list[Target]:
        """Update `_entry`, and return the names that have changed since the last comparison."""
        found: Changes = {}
        # A snapshot records the attributes of one module or class, the `owner`. `checksums` covers
        # its mutable values. `rebound` returns the names that were added, assigned or deleted.
        for owner, snapshot in snapshots.items():
            for name in snapshot.checksums:
                if self._may_be_mutated(owner, name, snapshot):
                    found[owner, name] = LATEST
            for name, value in snapshot.rebound().items():
                found[owner, name] = value if _is_plain(value) else LATEST
        # A value may be None, so `self` is the default that stands for "not found last time".
        newly_changed = {
            target: value if is_by_script else LATEST
            for target, value in found.items()
            if self._last_found.get(target, self) is not value
        }
        # Modules with equal entries share one object, which is pickled only once.
        if newly_changed or len(found) != len(self._last_found):
            self._entry = {target: self._entry.get(target) for target in found} | newly_changed
        self._last_found = found
        return list(newly_changed)

    def _may_be_mutated(self, owner: str, name: str, snapshot: Snapshot) -> bool:
        """Return True if a value has changed in place, or if we can't afford to read it."""
        size = snapshot.checksums[name].size
        # A value that has changed may also have grown, so it is not read again. Large values must
        # leave some of the allowance for the small ones.
        reserve = READ_BYTES_MAX // 2 if size > QUICK_BYTES_MAX else 0
        if self._last_found.get((owner, name)) is LATEST or size + reserve > self._bytes_left:
            return True
        self._bytes_left -= size
        return not snapshot.matches(name, snapshot.values[name])

    def imports(self, changes: Changes, undated: Changes, own: Changes) -> Imports:
        """Return the `Imports` that go with the present `changes`.

        The times of the `undated` changes are unknown, so they count as made before all imports.
        `own` holds the values that `grid.setup` has left, for which each worker has its own.
        """
        sent_by_id: dict[int, Changes] = {}
        imports = dict(self._imports)
        for entry in {id(each): each for each in imports.values()}.values():
            sent = sent_by_id[id(entry)] = {}
            for target, value in (undated | entry).items():
                # A mutable value that the name still holds must remain one object in the worker.
                is_in_use = not is_constant(value) and changes.get(target) is value
                # Send the value that the name had at the import, unless it is not plain (no marker
                # is), a copy would split that one object, or the worker has its own from
                # `grid.setup`. In those cases, a marker refers the worker to the present value.
                # `LATEST` is the default of `own.get` only because no plain value is identical.
                if _is_plain(value) and not is_in_use and own.get(target, LATEST) is not value:
                    sent[target] = value
                elif target in changes:
                    sent[target] = UNOBSERVED if value is UNOBSERVED else LATEST
        return {module: sent_by_id[id(entry)] for module, entry in imports.items()}

    def early(self, changes: Changes, own: Changes) -> Changes:
        """Return the value of `History.early`."""
        return {
            target: value
            for target, value in changes.items()
            if target in self._by_script and target not in own and _is_small(value)
        }


def _is_small(value: Any) -> bool:
    """Return True if `value` can be pickled in `QUICK_BYTES_MAX`, without reading much more."""
    try:
        pickle.dump(value, BoundedBuffer(QUICK_BYTES_MAX), 5)
    # The user's own pickling methods may raise anything.
    except Exception:
        return False
    return True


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
        # `parts` has the objects within each name's value. They are held by weak reference where
        # possible, so as not to keep them alive, and a reference is called to get its object. The
        # first of the `references` is to the object that was at that path after the import.
        for (name, path), references in snapshot.parts.items():
            addresses.setdefault(id(references[0]()), ((owner, name), path))
    skipped_ids = spared_ids | _held_by_libraries(frozenset(addresses))

    def is_skipped(part: Any) -> bool:
        return id(part) in skipped_ids or is_constant(part)

    @functools.cache
    def is_mutated(owner: str, name: str) -> bool:
        return snapshots[owner].is_mutated(name)

    return {
        (target, path): (address, is_mutated(*address[0]))
        for target, value in mutable.items()
        for path, part in contents.parts_of(value, is_skipped).items()
        if (address := addresses.get(id(part)))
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
