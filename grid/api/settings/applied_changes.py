"""Applies a caller's changes to the job's own modules in a worker, and undoes them again.

The caller is the process that has sent the task, which is usually the script. Its changes are the
new values of names in modules and classes, such as `{("config", "OPTIONS"): {"rate": 3}}`. A
*target* is such a pair of an owner and a name. `modules.py` finds the changes.

Assigning each new value to its name is not enough. If the script has changed `config.OPTIONS` in
place, the worker's *original* of that dictionary may also be a default argument, be held by a
closure or by a library, or have a name in another module. So the original takes the contents of the
unpickled *copy*, and takes the copy's place among the changes. The same goes for the objects inside
it. `module_history.py` gives each copy its *origin*: the place where the import put its original.

A copy is *pinned* if something refers to it that we can't rewrite, such as a tuple or a bound
method. Using the original in some places and the copy in others would turn one object into two. A
pinned copy therefore stays in use, and the original only gets the same contents.

A worker imports a module when a task first needs it, which may be after the changes were applied.
The module's top level must see what it saw in the script. For the time of its import, we therefore
undo the changes that the script made later.

A module's small values are sent together, so most of them are as the import left them. Pairing all
their parts at each switch of functions would be slow. The copy of such a value is set aside as
a *backup*, if the original is equal to it. It is paired only if the original changes.
"""

from __future__ import annotations

import contextlib
import gc
import sys
import weakref
from _thread import get_ident
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from grid.api.cache_names import is_cache_name
from grid.api.call_types import SCALARS
from grid.api.pickling.lazy_imports import LazyImport
from grid.api.settings import contents, script_aliases
from grid.api.settings.module_history import LATEST, UNOBSERVED, Address, History, ImportLog
from grid.api.settings.module_snapshot import (
    Changes,
    Snapshot,
    Target,
    dump,
    is_constant,
    module_of,
    reference_to,
)

_UNSAVED: Final = object()
"""The value of `_Edit.saved` while there is no state to return to."""
_TABLES: Final = frozenset({dict, list, set, tuple})


class _Edit:
    """One change that can be undone: to the value of a name, or to the contents of an object.

    `subject` is that name or object, and `target` is the name to which it belongs. `access` has the
    functions `read` and `write` for it: it is a `Snapshot` for a name, and the module `contents`
    for an object. `old` is the state before the change.
    """

    def __init__(self, target: Target, subject: Any, access: Any, old: Any) -> None:
        self.target = target
        self.subject = subject
        self.read = partial(access.read, subject)
        self.write = partial(access.write, subject)
        self.old = old
        self.saved: Any = _UNSAVED
        """During an import, the state to return to. It includes what tasks have changed."""


class _Copy(NamedTuple):
    """An unpickled object, and its entry in `History.origins`."""

    value: Any
    origin: Address
    """A pair (target, path): a name, and the keys and attributes that lead from its value to the
    object. The path is () for the value itself.
    """
    is_changed: bool
    """True if the caller has changed anything within the value of the origin's name."""


class AppliedChanges:
    """The changes of one caller. `snapshots` and `log` are this worker's, and stay up to date."""

    def __init__(self, snapshots: dict[str, Snapshot], history: History, log: ImportLog) -> None:
        self.changes: Changes = {}
        self.history = history
        """The caller's record of its imports.

        `origins` maps the address of an object in `changes` to the pair (origin, is_changed) of a
        `_Copy`. `crcs` has the checksum that each origin's name had after the caller's import.
        `imports` has, for each module, the changes that had been made when the caller imported it.
        There, `LATEST` stands for the name's present value.
        """
        self.names: dict[Target, _Edit] = {}
        """The edits of the names in the modules that are imported so far."""
        self._objects: list[_Edit] = []
        """The edits of the originals' contents, in the order in which they were made."""
        self._snapshots = snapshots
        """The state in which this worker's import left each module and class, by owner. An owner is
        missing until it is imported. `original(name)` gives a name's object as of that import, and
        `read(name)` its present one.
        """
        self._log = log
        """This worker's own imports. `by_imports` maps each name that an import has changed to the
        imported module.
        """
        self._copies: dict[Address, _Copy] = {}
        """The copies that are waiting for the import of their originals' modules, by origin."""
        self._backups: Changes = {}
        """The backups, and the copies that may become backups once their modules are imported."""
        self._holders: dict[int, Any] = {}
        """The objects in `changes`, by id. Each may refer to a copy."""
        self._unchanged: dict[int, tuple[Address, bool]] = {}
        """Maps the id of each original that the caller has not changed to its origin, and to
        whether it is empty in the caller.
        """
        self._agreed: set[Target] = set()
        """The names for which `_imports_agree`."""
        self._pinned_ids: set[int] = set()
        """The ids of the pinned copies."""
        self._in_use: dict[int, _Copy] = {}
        """The copies that no original has replaced, by the ids of their values."""
        self._may_have_spread = False
        """True if a module was imported since, and may refer to one of the copies in `_in_use`."""
        self._shown: Changes | None = None
        """During an import, the module's entry in `history.imports`. Otherwise it is None."""
        self._thread = get_ident()

    def begin(self, changes: Changes, singletons: dict[int, tuple[Any, contents.Contents]]) -> None:
        """Apply freshly unpickled changes to the modules that are imported already.

        Unpickling an object whose class defines `__new__` may return the original itself, and
        overwrite it. `singletons` has each such original, by id, with its contents from before.
        """
        self.changes = changes
        # A value may become a backup if it is its own origin, and the caller has not changed it.
        self._backups = {
            target: changes[target]
            for target in changes
            if self.history.origins.get((target, ())) == ((target, ()), False)
            and _is_separate_table(changes, target)
        }
        self._pinned_ids = _pinned_ids(changes, changes.keys() - self._backups.keys())
        self._copies = self._find_copies(
            {target: value for target, value in changes.items() if target not in self._backups}
        )
        for copy in self._copies.values():
            if copy.is_changed and id(copy.value) in singletons:
                original, old = singletons[id(copy.value)]
                self._objects.append(_Edit(copy.origin[0], original, contents, old))
        self._apply(None)

    def _find_copies(self, changes: Changes) -> dict[Address, _Copy]:
        """Add the objects in `changes` to `_holders`, and return those that have an origin."""
        copies = {}
        # Many modules may have imported one value, whose parts have the same origins for them all.
        for target in {id(value): target for target, value in changes.items()}.values():
            for path, part in contents.parts_of(changes[target], is_constant).items():
                self._holders[id(part)] = part
                if entry := self.history.origins.get((target, path)):
                    copies[entry[0]] = _Copy(part, *entry)
        return copies

    def _take_backups(self, targets: list[Target]) -> list[_Copy]:
        """Remove these targets' backups, and return the copies in them."""
        backups = {target: self._backups.pop(target) for target in targets}
        # Only `changes` can refer to a backup itself, but a tuple may pin one of its parts.
        self._pinned_ids |= _pinned_ids(backups, targets) - set(map(id, backups.values()))
        return list(self._find_copies(backups).values())

    def _is_as_imported(self, target: Target) -> bool:
        """Return True if a name's original has the contents that the caller's import gave it."""
        owner, name = target
        snapshot = self._snapshots[owner]
        # The original must be unchanged since our import, which must have agreed with the caller's.
        is_intact = dump(snapshot.original(name)) == snapshot.pickles.get(name)
        return is_intact and snapshot.checksums[name].crc == self.history.crcs[target]

    def _pair_backups(self) -> None:
        """Add edits for the originals that have changed since their backups were set aside."""
        changed = [
            target
            for target in self._backups
            if target in self.names and not self._is_as_imported(target)
        ]
        for copy, original in self._pair(self._take_backups(changed)):
            edit = _Edit(copy.origin[0], original, contents, contents.read(copy.value))
            # The present import has made the change, so `_show` must discard it.
            if self._shown is not None:
                edit.saved = edit.old
            self._objects.append(edit)
            self._holders[id(original)] = original

    def add(self, module: str) -> None:
        """Apply the changes to a module whose import has just ended."""
        self._may_have_spread |= bool(self._in_use)
        self._apply(module)

    def _apply(self, module: str | None) -> None:
        """Update the originals in one imported module or in all, and assign the changed names."""

        def is_due(target: Target) -> bool:
            return target[0] in self._snapshots and (not module or module_of(target[0]) == module)

        # A name that had another value only during an import needs an edit too, so that `_show` can
        # give it that value. Many modules share one entry of `imports`, which is read once.
        targets = dict(self.changes)
        for at_import in {id(each): each for each in self.history.imports.values()}.values():
            for target in [each for each in at_import if at_import[each] is UNOBSERVED]:
                if is_due(target):
                    self._date(target, at_import)
            targets |= {target: None for target in at_import if at_import[target] is not LATEST}
        due_targets = list(filter(is_due, targets))
        due_origins = [origin for origin in self._copies if is_due(origin[0])]
        if due_targets or due_origins:
            # If an import is under way, return to the present state while the edits are made.
            with self._showing(None):
                self._update_originals(list(map(self._copies.pop, due_origins)))
                # That may have changed a part of a backup's original, so these are compared last.
                differing = []
                for target in filter(self._backups.__contains__, due_targets):
                    if self._is_as_imported(target):
                        self.changes[target] = self._snapshots[target[0]].original(target[1])
                    else:
                        differing.append(target)
                self._update_originals(self._take_backups(differing))
                for target in due_targets:
                    self._bind(target)

    def _date(self, target: Target, at_import: Changes) -> None:
        """Decide whether the script changed an `UNOBSERVED` value before it imported `grid`."""
        checksum = self._snapshots[target[0]].checksums.get(target[1])
        if checksum is not None and checksum.crc == self.history.crcs.get(target):
            del at_import[target]
        else:
            at_import[target] = LATEST

    def check_numbers(self, module: str) -> str:
        """Return a warning if a change may have given a module other numbers than the caller's."""
        latest = [
            target
            for target, value in self.history.imports.get(module, {}).items()
            if value is LATEST and target in self.names and module_of(target[0]) != module
        ]
        for name, value in self._snapshots[module].values.items() if latest else ():
            expected = self.history.numbers.get((module, name))
            # Unlike `==`, this takes two NaNs for equal.
            if expected is not None and repr(expected) != repr(value):
                return (
                    f"{module}.{name} is {expected} in the script, but tasks have another value. "
                    "They import that module again, and may see a later change to "
                    f"{'.'.join(latest[0])} there. If that matters, compute {name} in a function"
                )
        return ""

    def _references(self, copy: _Copy) -> list[Callable[[], Any]]:
        """Return the references to the objects that this worker's import put at a copy's origin."""
        (owner, name), path = copy.origin
        # Calling a reference gives its object, or None if there is none. The first is the original,
        # and any others are copies that `undo` has added.
        return self._snapshots[owner].parts.get((name, path), [lambda: None])

    def _imports_agree(self, copy: _Copy) -> bool:
        """Return True if the import gave the caller and this worker equal values at an origin."""
        (owner, name), path = copy.origin
        snapshot = self._snapshots[owner]
        if name not in snapshot.checksums:
            return False
        if snapshot.checksums[name].crc == self.history.crcs[owner, name]:
            return True
        # The CRCs differ if the value holds the job's folder, but the copy has this worker's path.
        return not (path or copy.is_changed) and snapshot.matches(name, copy.value)

    def _may_pair(self, copy: _Copy) -> bool:
        """Return False if updating the object at the copy's origin could do harm.

        An import can give each process another value, as in `SAMPLE = random.sample(ROWS, 20)`.
        Updating the items of that list would corrupt `ROWS`. If the values differ, we therefore
        rely only on names and keys, and only if there is a change to deliver.
        """
        target, path = copy.origin
        # A class with its own `__getstate__` may leave parts out of the copy, such as a lock.
        kind: Any = type(copy.value)
        if not copy.is_changed and kind.__getstate__ is not object.__getstate__:
            return False
        if target in self._agreed:
            return True
        # An integer in the path is usually a position in a list.
        return copy.is_changed and int not in map(type, path)

    def _is_spared(self, original: Any) -> bool:
        """Return True if a table that the caller has not changed may keep what tasks have stored.

        A module's small values are sent together, whether changed or not. They are normally all
        reset, because the script may have cleared a table that depends on its changes. But in two
        cases nobody would fill the table again:

        - It was filled by a module that only tasks import, as when a plugin registers itself.
        - It is empty in the caller, and a task has assigned one of the module's names. That may be
          a flag which says that the table is loaded.
        """
        if id(original) not in self._unchanged:
            return False
        origin, is_empty = self._unchanged[id(original)]
        target, _ = origin
        if (module := self._log.by_imports.get(target)) and module not in self.history.imports:
            return True
        # A table whose name marks it as a cache is expected to fill itself again. `rebound` gives
        # the module's names that were assigned since its import.
        may_be_loaded = is_empty and not is_cache_name(str(origin))
        return may_be_loaded and bool(self._snapshots[target[0]].rebound())

    def _update_originals(self, copies: list[_Copy]) -> None:
        """Give the originals the contents of their copies, and put them in the copies' places."""
        for copy, original in self._pair(copies):
            if self._is_spared(original):
                continue
            self._objects.append(_Edit(copy.origin[0], original, contents, contents.read(original)))
            contents.write(original, contents.read(copy.value))
            self._holders[id(original)] = original

    def _pair(self, copies: list[_Copy]) -> list[tuple[_Copy, Any]]:
        """Put the originals in their copies' places, and return each copy with each original."""
        if not copies:
            return []
        # 1. Find the originals.
        replacements: dict[int, Any] = {}
        pairs = []
        self._agreed.update(copy.origin[0] for copy in copies if self._imports_agree(copy))
        for copy in copies:
            # `fits` is true if the original can take the copy's contents. An object that is pickled
            # by name is its own copy, and so is among the holders.
            originals = [
                original
                for reference in self._references(copy)
                if contents.fits(original := reference(), copy.value)
                and id(original) not in self._holders
                and self._may_pair(copy)
            ]
            if originals and id(copy.value) not in self._pinned_ids:
                replacements[id(copy.value)] = originals[0]
            else:
                self._in_use[id(copy.value)] = copy
            pairs += [(copy, original) for original in originals]
        for copy, original in pairs:
            if not copy.is_changed:
                self._unchanged[id(original)] = copy.origin, contents.is_empty(copy.value)
        # 2. Redirect all references to the copies.
        for holder in self._holders.values() if replacements else ():
            if contents.is_updatable(holder):
                contents.substitute(holder, replacements)
        # The script's own globals and its functions' defaults may refer to copies too.
        script_aliases.substitute(replacements)
        for target, value in self.changes.items():
            self.changes[target] = replacements.get(id(value), value)
        for edit in self.names.values():
            if id(edit.read()) in replacements:
                edit.write(replacements[id(edit.read())])
        # 3. Let the replaced copies be freed.
        for copy_id in replacements:
            del self._holders[copy_id]
        return pairs

    def _bind(self, target: Target) -> None:
        """Assign the caller's value to a name."""
        owner, name = target
        snapshot = self._snapshots[owner]
        old = snapshot.original(name)
        new = self.changes.get(target, snapshot.read(name))
        # The module has just imported a copy from another module. Undoing the changes must leave
        # both modules with the original.
        if new is old and id(new) in self._in_use:
            source, path = self._in_use[id(new)].origin
            if not path and source in self.names:
                old = snapshot.values[name] = self.names[source].old
        # After `lazy from a import b`, a task may get the copy of `b` before `a` is imported. It is
        # then too late to put the original in the copy's place.
        if type(old) is LazyImport:
            self._pinned_ids.add(id(new))
        self.names[target] = _Edit(target, name, snapshot, old)
        snapshot.write(name, new)

    def importing(self, module: str) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the modules are as they were when the caller imported one."""
        # A task's reload must see the present. So must an import in one of a task's own threads,
        # because the other threads go on using the modules.
        if (
            module in self._snapshots
            or module not in self.history.imports
            or get_ident() != self._thread
        ):
            return contextlib.nullcontext()
        return self._showing(self.history.imports[module])

    @contextlib.contextmanager
    def _showing(self, at_import: Changes | None) -> Iterator[None]:
        outer = self._shown
        self._show(at_import)
        try:
            yield
        finally:
            self._show(outer)

    def _show(self, at_import: Changes | None) -> None:
        """Leave only the `at_import` changes applied, or for None return to the present state.

        Returning discards what the import did to the changed values. The caller has run the same
        import, so its values already include that effect, which must not count twice.
        """
        if at_import is self._shown:
            return
        self._pair_backups()
        self._shown = at_import
        # First save the present state of each edit, unless an outer import has done so. Then write
        # the state to show, latest edit first.
        edits = [*self._objects, *self.names.values()]
        for edit in edits if at_import is not None else ():
            # An array may be very large, so it is copied only if it must be undone.
            is_skipped = contents.is_array(edit.subject) and edit.target in (at_import or ())
            if edit.saved is _UNSAVED and not is_skipped:
                edit.saved = edit.read()
        for edit in reversed(edits):
            if edit.saved is _UNSAVED:
                continue
            if at_import is None:
                edit.write(edit.saved)
                edit.saved = _UNSAVED
            else:
                edit.write(self._state_at(at_import, edit))

    def _state_at(self, at_import: Changes, edit: _Edit) -> Any:
        """Return the state of an edit's subject if only the `at_import` changes are applied."""
        is_edit_of_object = edit is not self.names.get(edit.target)
        if is_edit_of_object:
            return edit.saved if edit.target in at_import else edit.old
        # If a copy stays in use, a module that imports its name must get it, and not the original.
        copy = self._in_use.get(id(edit.saved))
        if copy is not None and self._references(copy)[0]() is edit.old:
            return edit.saved
        value = at_import.get(edit.target, edit.old)
        return edit.saved if value is LATEST else value

    def commit(self, targets: tuple[Target, ...]) -> None:
        """Never undo the contents of these names' values, on which `grid.setup` has built."""
        self._pair_backups()
        self._objects = [edit for edit in self._objects if edit.target not in targets]
        self._in_use = {
            key: copy for key, copy in self._in_use.items() if copy.origin[0] not in targets
        }

    def updated_ids(self) -> set[int]:
        """Return the ids of the objects whose contents have come from the caller."""
        return {*self._holders, *(id(self.changes[target]) for target in self._backups)}

    def undo(self, wants_contents: bool = False) -> list[tuple[Any, contents.Contents]]:
        """Restore the names and the originals.

        If `wants_contents`, return the updated originals other than arrays, each with the contents
        that the tasks have left in it.
        """
        self._pair_backups()
        edits = self._objects if wants_contents else []
        left_by_tasks = [
            (edit.subject, edit.read()) for edit in edits if not contents.is_array(edit.subject)
        ]
        for edit in reversed((*self._objects, *self.names.values())):
            if not self._is_spared(edit.subject):
                edit.write(edit.old)
        self._objects = []
        self.names = {}
        # A module that was imported meanwhile may hold a copy, as a default for example. From now
        # on, that copy is updated together with its original.
        for copy in self._in_use.values() if self._may_have_spread else ():
            references = self._references(copy)
            original = references[0]()
            if original is not copy.value and contents.fits(copy.value, original):
                references.append(reference_to(copy.value))
                if self._may_pair(copy):
                    contents.write(copy.value, contents.read(original))
        return left_by_tasks


def _is_separate_table(changes: Changes, target: Target) -> bool:
    """Return True if a value has only built-in containers and scalars, and shares no container."""
    level = [changes[target]]
    while level:
        # The three references are those of the container's holder, of `level` and of the argument.
        if not _TABLES.issuperset(map(type, level)) or max(map(sys.getrefcount, level)) > 3:
            return False
        level = [part for part in gc.get_referents(*level) if type(part) not in SCALARS]
    return True


def _pinned_ids(changes: Changes, targets: Iterable[Target]) -> set[int]:
    """Return the ids of the objects in these targets' values to which we can't redirect all
    references.

    We count the references that the two `substitute` functions find, and compare that number with
    the object's reference count. No variable may refer to the objects meanwhile.
    """
    # Nothing refers to this list, so its count tells how many references the counting itself adds.
    parts: dict[int, Any] = {0: []}
    parts.update(
        (id(part), part)
        for value in {id(changes[target]): changes[target] for target in targets}.values()
        for part in contents.parts_of(value, is_constant).values()
    )
    rewritable_counts = Counter(map(id, changes.values()))
    # One of the script's functions may be among the changes, as in a registry of plugins.
    rewritable_counts.update(map(id, script_aliases.variables().values()))
    rewritable_counts.update(
        id(child)
        for holder in filter(contents.is_updatable, parts.values())
        for _, child in contents.children(holder)
    )
    counts = dict(zip(parts, map(sys.getrefcount, parts.values()), strict=True))
    return {
        key
        for key, part in parts.items()
        if counts[key] - counts[0] != rewritable_counts[key] or weakref.getweakrefcount(part)
    }
