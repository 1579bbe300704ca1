"""Applies a caller's changes to the job's own modules in a worker, and undoes them again.

Assigning each new value to its name is not enough. If the script has changed `config.OPTIONS` in
place, the worker's *original* of that dictionary may also be a default argument, be held by a
closure or by a library, or have a name in another module. So the original takes the contents of the
unpickled *copy*, and takes the copy's place among the changes. The same goes for the objects inside
it. `module_history.py` tells us which copy stands for which original.

A copy is *pinned* if something refers to it that we can't rewrite, such as a tuple or a bound
method. Using the original in some places and the copy in others would turn one object into two. A
pinned copy therefore stays in use, and the original only gets the same contents.

A worker imports a module when a task first needs it, which may be after the changes were applied.
The module's top level must see what it saw in the script. For the time of its import, we therefore
undo the changes that the script made later.
"""

from __future__ import annotations

import contextlib
import sys
import weakref
from _thread import get_ident
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from grid.api.settings import contents
from grid.api.settings.module_history import LATEST, Address, Imports, Origins
from grid.api.settings.module_snapshot import (
    Changes,
    Snapshot,
    Target,
    is_constant,
    module_of,
    reference_to,
)


class _Edit:
    """One change that can be undone: to the value of a name, or to the contents of an object."""

    def __init__(
        self, target: Target, read: Callable[[], Any], write: Callable[[Any], None], old: Any
    ) -> None:
        self.target = target
        self.read = read
        self.write = write
        self.old = old
        self.new: Any = None
        """During an import, the state to return to. A task may have changed the caller's."""


class AppliedChanges:
    """The changes of one caller. `snapshots` is the live table of the modules' snapshots."""

    def __init__(self, snapshots: dict[str, Snapshot], origins: Origins, imports: Imports) -> None:
        self.changes: Changes = {}
        self.origins = origins
        self.imports = imports
        self.names: dict[Target, _Edit] = {}
        """The edits of the names in the modules that are imported so far."""
        self._objects: list[_Edit] = []
        self._snapshots = snapshots
        self._copies: dict[Address, Any] = {}
        """The copies whose originals' modules are not imported yet, by their origins."""
        self._holders: dict[int, Any] = {}
        """The objects in `changes`, by id. Each may refer to a copy."""
        self._pinned_ids: set[int] = set()
        self._kept: dict[int, tuple[Address, Any]] = {}
        """The origin and the object of each copy that stays in use, by the copy's id."""
        self._has_imported = False
        self._shown: Changes | None = None
        """The entry of `imports` that is in force during an import."""
        self._thread = get_ident()

    def begin(self, changes: Changes) -> None:
        """Apply freshly unpickled changes to the modules that are imported already."""
        self.changes = changes
        self._pinned_ids = _pinned_ids(changes)
        for target, value in changes.items():
            for path, part in contents.parts_of(value, is_constant).items():
                self._holders[id(part)] = part
                if (target, path) in self.origins:
                    self._copies[self.origins[target, path]] = part
        self._apply(set(map(module_of, self._snapshots)))
        self._has_imported = False

    def add(self, module: str) -> None:
        """Apply the changes to a module whose import has just ended."""
        self._has_imported |= bool(self._kept)
        self._apply({module})

    def _apply(self, modules: set[str]) -> None:
        def is_due(target: Target) -> bool:
            return target[0] in self._snapshots and module_of(target[0]) in modules

        # A name that had another value only during an import needs an edit too.
        targets = dict(self.changes)
        for earlier in {id(each): each for each in self.imports.values()}.values():
            targets |= earlier
        due_targets = list(filter(is_due, targets))
        due_origins = [origin for origin in self._copies if is_due(origin[0])]
        if due_targets or due_origins:
            with self._showing(None):
                untouched_ids = self._update_originals(due_origins)
                for target in due_targets:
                    self._bind(target, untouched_ids)

    def _update_originals(self, origins: list[Address]) -> set[int]:
        """Give the originals the contents of their copies, and put them in the copies' places.

        Return the ids of the originals that needed no update.
        """
        # 1. Pair each copy with its original.
        replacements: dict[int, Any] = {}
        updates = []
        untouched_ids = set()
        for origin in origins:
            (owner, name), path = origin
            copy = self._copies.pop(origin)
            snapshot = self._snapshots[owner]
            # An object that is pickled by name, such as an enum's member, is its own copy.
            originals = [
                original
                for reference in snapshot.parts.get((name, path), ())
                if contents.fits(original := reference(), copy)
                and id(original) not in self._holders
            ]
            if not originals or id(copy) in self._pinned_ids:
                self._kept[id(copy)] = origin, copy
            else:
                replacements[id(copy)] = originals[0]
                # A module's small values are sent together, whether changed or not. Resetting
                # such a value could empty a table that an earlier task has loaded once.
                is_flat = all(is_constant(child) for _, child in contents.children(copy))
                if is_flat and not path and snapshot.matches(name, copy):
                    untouched_ids.add(id(originals[0]))
                    continue
            updates += [(origin[0], original, copy) for original in originals]
        # 2. Redirect all references to the copies.
        for holder in self._holders.values() if replacements else ():
            if contents.is_updatable(holder):
                contents.substitute(holder, replacements)
        for target, value in self.changes.items():
            self.changes[target] = replacements.get(id(value), value)
        for edit in self.names.values():
            if id(edit.read()) in replacements:
                edit.write(replacements[id(edit.read())])
        # 3. Move the contents, and let the replaced copies be freed.
        for target, original, copy in updates:
            read = partial(contents.read, original)
            self._objects.append(_Edit(target, read, partial(contents.write, original), read()))
            contents.write(original, contents.read(copy))
            self._holders[id(original)] = original
        for copy_id in replacements:
            del self._holders[copy_id]
        return untouched_ids

    def _bind(self, target: Target, untouched_ids: set[int]) -> None:
        """Assign the caller's value to a name."""
        owner, name = target
        snapshot = self._snapshots[owner]
        old = snapshot.original(name)
        new = self.changes.get(target, snapshot.read(name))
        if new is old and id(new) in untouched_ids:
            return
        # The module has just imported a copy from another module. Undoing the changes must leave
        # both modules with the original.
        if new is old and id(new) in self._kept:
            (source, path), _ = self._kept[id(new)]
            if not path and source in self.names:
                old = snapshot.values[name] = self.names[source].old
        write = partial(snapshot.write, name)
        self.names[target] = _Edit(target, partial(snapshot.read, name), write, old)
        write(new)

    def importing(self, module: str) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the modules are as they were when the caller imported one."""
        # A task's reload must see the present. So must an import in one of a task's own threads,
        # because the other threads go on using the modules.
        if module in self._snapshots or module not in self.imports or get_ident() != self._thread:
            return contextlib.nullcontext()
        return self._showing(self.imports[module])

    @contextlib.contextmanager
    def _showing(self, earlier: Changes | None) -> Iterator[None]:
        outer = self._shown
        self._show(earlier)
        try:
            yield
        finally:
            self._show(outer)

    def _show(self, earlier: Changes | None) -> None:
        """Leave only the `earlier` changes applied, or for None return to the present state.

        Returning discards what the import did to the changed values. The caller has run the same
        import, so its values already include that effect, which must not count twice.
        """
        if earlier is self._shown:
            return
        if self._shown is None:
            for edit in (*self._objects, *self.names.values()):
                edit.new = edit.read()
        for edit in reversed(self._objects):
            edit.write(edit.new if earlier is None or edit.target in earlier else edit.old)
        for target, edit in self.names.items():
            # A module that imports a name must get the copy, if that stays in use.
            is_kept = id(edit.new) in self._kept and self._original_of(edit.new) is edit.old
            value = LATEST if earlier is None or is_kept else earlier.get(target, edit.old)
            edit.write(edit.new if value is LATEST else value)
        self._shown = earlier

    def _references(self, copy: Any) -> list[Callable[[], Any]]:
        ((owner, name), path), _ = self._kept[id(copy)]
        return self._snapshots[owner].parts.get((name, path), [lambda: None])

    def _original_of(self, copy: Any) -> Any:
        return self._references(copy)[0]()

    def keep_contents(self, targets: tuple[Target, ...]) -> None:
        """Never undo the contents of these names' values, because a set-up has built on them."""
        self._objects = [edit for edit in self._objects if edit.target not in targets]
        self._kept = {key: kept for key, kept in self._kept.items() if kept[0][0] not in targets}

    def undo(self) -> None:
        """Restore the names and the originals."""
        for edit in reversed((*self._objects, *self.names.values())):
            edit.write(edit.old)
        self._objects = []
        self.names = {}
        # A module that was imported meanwhile may hold a pinned copy, as a default for example.
        # From now on, that copy is updated together with its original.
        for _, copy in self._kept.values() if self._has_imported else ():
            original = self._original_of(copy)
            if original is not copy and contents.fits(copy, original):
                contents.write(copy, contents.read(original))
                self._references(copy).append(reference_to(copy))


def _pinned_ids(changes: Changes) -> set[int]:
    """Return the ids of the objects in `changes` to which we can't redirect all references.

    We count the references that `contents.substitute` would find, and compare that number with the
    object's reference count. No variable may refer to the objects meanwhile.
    """
    # Nothing refers to this list, so its count tells how many references the counting itself adds.
    parts: dict[int, Any] = {0: []}
    parts.update(
        (id(part), part)
        for value in changes.values()
        for part in contents.parts_of(value, is_constant).values()
    )
    known = Counter(map(id, changes.values()))
    known.update(
        id(child)
        for holder in filter(contents.is_updatable, parts.values())
        for _, child in contents.children(holder)
    )
    counts = dict(zip(parts, map(sys.getrefcount, parts.values()), strict=True))
    return {
        key
        for key, part in parts.items()
        if counts[key] - counts[0] != known[key] or weakref.getweakrefcount(part)
    }
