"""Keeps a snapshot of each of the job's own modules, and finds the changes to all of them.

A package is recorded as a whole, when its own import ends. A worker can't import one of its modules
without running all of that import, so what those modules do to each other needs no sending.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import gc
import sys
import types
from collections.abc import Callable, Container
from operator import is_
from typing import Any

from grid.api.call_types import SCALARS
from grid.api.module_lookup import frame_module, top_package
from grid.api.settings.module_history import ImportLog
from grid.api.settings.module_snapshot import (
    MISSING,
    Changes,
    ModuleSnapshot,
    take_snapshots,
)
from grid.api.settings.unsent_changes import UnsentChanges
from grid.api.settings.values.object_graph import original
from grid.api.settings.values.watched_values import AssignedValue, Target, WatchedValue


class ImportedModules:
    """The modules of this process.

    `on_recorded` is called with the modules whose snapshots were just taken. `received_by_caller`
    returns `received` of a worker's caller, or None in the script.
    """

    def __init__(
        self,
        on_recorded: Callable[[list[types.ModuleType]], None],
        received_by_caller: Callable[[], Container[Target] | None],
    ) -> None:
        self._on_recorded = on_recorded
        self._received_by_caller = received_by_caller
        self.importing: list[str] = []
        """The modules whose imports are under way."""
        self.snapshots: dict[str, ModuleSnapshot] = {}
        """The snapshot taken at each import, by owner: a module's name or "module:Class"."""
        self.by_module: dict[str, list[ModuleSnapshot]] = {}
        self._unrecorded: list[tuple[types.ModuleType, dict[str, Any]]] = []
        """The modules whose package is still being imported, each with its globals at its end."""
        self._fresh: set[str] = set()
        """The modules whose snapshots were taken last."""
        self.early: dict[str, None] = {}
        """The modules that were imported before `grid`. Their snapshots may include changes."""
        self._has_acted = False
        """True if the script has run other statements than imports before it imported `grid`."""
        self.received: list[Target] = []
        """The variables of functions for which `_is_received` was true."""
        self.orphans: list[WatchedValue] = []
        """The values from before a module's reload, to which other modules still refer."""
        self.set_by_package: dict[Target, Any] = {}
        """The numbers and strings that a package has assigned to its modules' names. They may come
        from a clock or a file that a worker lacks, so they are sent like the script's changes.
        """
        self.large: list[WatchedValue] = []
        """The large values at the last `survey`, which doesn't read them."""
        self.changes: Changes = {}
        """The result of the last `survey`."""
        self.unsent = UnsentChanges()
        """Warns about the changes that `capture` can't send, such as those to closures."""
        self.log = ImportLog(self.unsent)
        self.record_count = 0
        """A number that grows whenever snapshots are taken."""

    def begin_import(self, name: str) -> None:
        if not self.importing:
            self.log.begin()
        self.importing.append(name)

    def end_import(self, name: str) -> None:
        self.importing.remove(name)
        # If a package's import has failed, the modules that it has loaded remain.
        if not self._is_inside_package(name):
            self._record_modules()
        if not self.importing:
            self.log.end(self._fresh)

    def _is_inside_package(self, name: str) -> bool:
        return any(name.startswith(f"{package}.") for package in self.importing)

    def add(self, module: types.ModuleType, is_fresh: bool, dropped: list[str] | None) -> None:
        """Record a module that has just run, or that ran some time ago if `is_fresh` is False.

        For a reload, `dropped` has the names that the module may have lost, and that a worker has.
        """
        name = module.__name__
        if not is_fresh:
            self.early[name] = None
            self._has_acted = _has_script_acted()
        self._unrecorded.append((module, dict(vars(module))))
        if dropped is not None or not self._is_inside_package(name):
            self._record_modules()
        if dropped:
            self.snapshots[name].add_dropped(dropped)
        # No `begin_import` has come before such a module.
        if not self.importing:
            self.log.end(self._fresh, is_observed=False)

    def _record_modules(self) -> None:
        """Take the snapshots of the modules whose imports have ended."""
        ended, self._unrecorded = self._unrecorded, []
        if not ended:
            return
        # Recording a large package allocates so much that the garbage collector would run many
        # times, in vain.
        was_collecting = gc.isenabled()
        gc.disable()
        try:
            for module, values_at_end in ended:
                self._record(module, values_at_end)
        finally:
            if was_collecting:
                gc.enable()
        self._fresh = {module.__name__ for module, _ in ended}
        self.record_count += 1
        self._on_recorded([module for module, _ in ended])

    def _record(self, module: types.ModuleType, values_at_end: dict[str, Any]) -> None:
        name = module.__name__
        for snapshot in self.by_module.get(name, ()):
            snapshot.discard()
            del self.snapshots[snapshot.owner]
            self.orphans += snapshot.own
            self.set_by_package = {
                key: part for key, part in self.set_by_package.items() if key[0] != name
            }
        self.orphans = [value for value in self.orphans if value.names or value.borrowers]
        snapshots = self.by_module[name] = take_snapshots(module)
        self.snapshots |= {snapshot.owner: snapshot for snapshot in snapshots}
        self.unsent.add(name, snapshots, self._is_received)
        self.log.add(name, snapshots)
        is_same = all(map(is_, snapshots[0].values.values(), values_at_end.values()))
        if is_same and len(snapshots[0].values) == len(values_at_end):
            return
        self.set_by_package |= {
            (name, key): value
            for key, value in snapshots[0].values.items()
            if value is not values_at_end.get(key, MISSING)
            and type(value) in SCALARS
            and key[:2] != "__"
        }

    def _is_received(self, target: Target, value: Any) -> bool:
        """Return True if a function's variable holds an object that the script has made.

        That variable then counts as one of the module's, so that changes to the object reach it.
        """
        if (received := self._received_by_caller()) is not None:
            return target in received
        is_new = self.log.has_made(value) or self._is_assigned(target, value)
        if not (is_new and self.importing):
            return False
        self.received.append(target)
        return True

    def _is_assigned(self, target: Target, value: Any) -> bool:
        """Return True if a module's import has assigned `value` to a module that it refers to."""
        module = self.snapshots[target[0]]
        used = [self.snapshots.get(each.__name__) for each in module.modules]
        rebound = [part for snapshot in used if snapshot for part in snapshot.rebound().values()]
        return id(value) in map(id, rebound) and original(value) is None

    def is_empty(self) -> bool:
        return not (self.snapshots or self._unrecorded)

    def unobserved(self) -> list[str]:
        """Return the modules that the script or a later import may have changed before `grid`."""
        if self._has_acted or not self.early:
            return list(self.early)
        last_package = top_package(next(reversed(self.early)))
        return [module for module in self.early if top_package(module) != last_package]

    def survey(self) -> Changes:
        """Return the changes to the modules. For a large value, its last check counts."""
        self._record_modules()
        changes: Changes = {}
        large: list[WatchedValue] = []
        known = set(self.large)

        def add_large(value: WatchedValue) -> None:
            large.append(value)
            # No call has had the chance to check a value that was small or absent until now.
            if value not in known:
                value.check()

        for snapshot in list(self.snapshots.values()):
            snapshot.add_changes(changes, add_large)
        for value in self.orphans:
            if value.is_small():
                value.refresh()
            else:
                add_large(value)
        self.large, self.changes = large, changes
        return changes

    def assigned(self) -> list[AssignedValue]:
        """Return the mutable values that were assigned to names after their modules' imports."""
        values: list[AssignedValue] = []
        for snapshot in list(self.snapshots.values()):
            if snapshot.rebound():
                values += snapshot.assigned.values()
        return values

    def check_all(self) -> None:
        """Look for changes to all large values."""
        for value in self.large:
            value.check()
        self.survey()


def _has_script_acted() -> bool:
    """Return True if the script has run anything but imports and definitions since an import."""
    from grid.api.settings.assignments import has_acted_before

    frame: Any = sys._getframe()
    line = 0
    while frame is not None:
        if frame_module(frame) == "__main__":
            line = frame.f_lineno
        frame = frame.f_back
    return has_acted_before(line)
