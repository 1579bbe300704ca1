"""Makes what a caller sends about its modules: the state with its updates, and their history.

`imported_modules.py` finds most changes by comparison. This file adds those that no comparison
finds, and keeps its results for as long as the modules stay the same.
"""

from __future__ import annotations

import pickle
import types
from typing import Final

from grid.api.module_lookup import if_imported, top_package
from grid.api.settings.applied_changes import AppliedChanges
from grid.api.settings.assignments import assigned
from grid.api.settings.imported_modules import ImportedModules
from grid.api.settings.module_snapshot import (
    MISSING,
    NOT_REBOUND,
    Change,
    Changes,
    LazyImport,
    ModuleSnapshot,
    are_same,
    peek,
)
from grid.api.settings.sending import addresses
from grid.api.settings.sending.change_groups import value_at
from grid.api.settings.sending.diffs import Values
from grid.api.settings.sending.past_views import PastViews
from grid.api.settings.sending.update_format import History, Import, Update, dump_state
from grid.api.settings.sending.updates import Unsent, Updates
from grid.api.settings.sources import SOURCES, is_outdated
from grid.api.settings.values.checksums import are_equal
from grid.api.settings.values.object_graph import is_constant
from grid.api.settings.values.watched_values import AssignedValue, Target, module_of

MODULES_WITH_INSTANCES_MAX: Final = 200
"""With more modules, workers don't compare the instances that their imports make. In a large
library, those differ in many harmless ways, such as cached hashes.
"""


class _Capture:
    """The result of `ModuleCapture.capture`."""

    def __init__(self, changes: Changes, context: object) -> None:
        self.changes = changes
        self.context = context
        """Everything else that the result depends on."""
        self.all_changes = changes
        """These changes, and those that no comparison finds."""
        self.undated: set[Target] = set()
        """The variables for which we can't tell which imports came before their changes."""
        self.updates: list[Update] = []
        self.unsent: Unsent = {}
        self.state: bytes | None = None
        self.is_cached = True
        self.history: bytes | None = None


class ModuleCapture:
    """Captures the modules of one process. The `drawn` values are sent even if unchanged."""

    def __init__(self, modules: ImportedModules, drawn: tuple[Target, ...]) -> None:
        self._modules = modules
        self._drawn = drawn
        self._updates = Updates(modules.snapshots, modules.log.touched)
        self._views = PastViews(modules.snapshots, modules.log)
        self._last = _Capture({}, None)
        self._applied: AppliedChanges | None = None

    def capture(
        self, changes: Changes, applied: AppliedChanges | None, is_quick: bool
    ) -> bytes | None:
        """Return the state for `changes`, a result of `survey`, or None if workers need none.

        `applied` has the changes of this process's own caller. With `is_quick`, we don't look for
        changes in functions and classes that are pickled with their code.
        """
        self._applied = applied
        last = self._last
        is_same = last.context == self._context() and are_same(changes, last.changes)
        if is_same and (last.is_cached or is_quick):
            return last.state
        if last.context != self._context():
            self._updates.forget()
        self._last = self._capture(changes)
        if is_same and self._last.state == last.state:
            self._last.history = last.history
        return self._last.state

    def unsent(self) -> Unsent:
        """Return the changes that the last `capture` has left out."""
        return self._last.unsent

    def _context(self) -> object:
        modules = self._modules
        orphans = [value.state() for value in modules.orphans]
        return (
            modules.record_count,
            modules.log.count,
            dict(SOURCES.reloaded),
            self._applied,
            orphans,
        )

    def _capture(self, changes: Changes) -> _Capture:
        capture = _Capture(changes, self._context())
        undated = self._assigned_early() | _left_behind(self._modules.snapshots)
        for owner, name in self._drawn:
            if owner in self._modules.snapshots:
                undated[owner, name] = self._modules.snapshots[owner].original(name)
        for value in self._modules.orphans:
            for holder in value.borrowers if value.version else ():
                undated |= dict.fromkeys(holder.names, holder.root)
        capture.undated = undated.keys() - changes.keys()
        capture.all_changes = changes = self._unnoticed(undated) | changes
        # A worker may have resolved `lazy from a import b` already, so it needs the new `b` too.
        if changes and LazyImport:
            changes |= self._lazily_imported(changes)
        # A task passes on its caller's changes to the modules that this worker has not imported.
        updates = self._applied.unapplied() if self._applied else []
        if not (changes or updates or SOURCES.reloaded or self._modules.unobserved()):
            return capture
        capture.updates = [*updates, *self._updates.make(changes, self._modules.unobserved())]
        capture.unsent = self._updates.unsent
        capture.is_cached = self._updates.are_cached and not SOURCES.reloaded
        if capture.updates or SOURCES.reloaded:
            capture.state = dump_state(capture.updates, dict(SOURCES.reloaded))
        return capture

    def _unnoticed(self, undated: Values) -> Changes:
        """Return what must be sent although it doesn't differ from the snapshots."""
        changes = {target: Change(value) for target, value in self._modules.set_by_package.items()}
        for target, value in undated.items():
            graph = None if is_constant(value) else AssignedValue(target, value).baseline
            changes[target] = Change(value, graph)
        for (owner, name), nodes in self._modules.log.touched.items():
            if snapshot := self._modules.snapshots.get(owner):
                is_edited = nodes and name in snapshot.watched
                bound = NOT_REBOUND if is_edited else snapshot.read(name)
                changes.setdefault((owner, name), Change(bound))
        return changes

    def _lazily_imported(self, changes: Changes) -> Changes:
        """Return the lazy imports of the names that were rebound."""
        by_id = {id(change.bound): change._replace(version=None) for change in changes.values()}
        return {
            (owner, name): by_id[id(peek(value))]
            for owner, snapshot in list(self._modules.snapshots.items())
            for name, value in snapshot.values.items()
            if type(value) is LazyImport
            and id(peek(value)) in by_id
            and (owner, name) not in changes
        }

    def _assigned_early(self) -> Values:
        """Return the constants that the script may have assigned before it imported `grid`.

        Such an assignment is already part of the snapshot, so no comparison reveals it. We look
        for assignments in the script's source code instead, and send their targets' values.
        """
        if not self._modules.early:
            return {}
        constants: Values = {}
        for target in assigned():
            name, _, key = f"{target.imported}.{target.rest}".rpartition(".")
            values = self._modules.snapshots[name].values if name in self._modules.early else {}
            if key in values and is_constant(values[key]):
                constants[name, key] = values[key]
        return constants

    def history(self) -> bytes | None:
        """Return the pickle of the `History` for the last `capture`, if workers need it."""
        capture = self._last
        is_needed = (
            capture.state is not None or self._modules.log.has_changes or self._modules.unobserved()
        )
        if capture.history is None and is_needed:
            capture.history = self._history(capture)
        return capture.history

    def _history(self, capture: _Capture) -> bytes:
        imports = self._views.imports(capture.all_changes, capture.undated, self._updates.set_up)
        diffs = [diff for update in capture.updates for diff in update.diffs]
        sent = {target for diff in diffs for target in (*diff.changed, *diff.values)}
        is_data_only = len(self._modules.by_module) > MODULES_WITH_INSTANCES_MAX
        constants = {
            module: addresses.constants_in(
                self._modules.snapshots, self._unchanged_in(module, sent), is_data_only
            )
            for module in self._doubtful_modules(capture, imports)
        }
        targets = [target for update in capture.updates for target in update.copied]
        targets += [target for diff in diffs for target in diff.needed]
        values = [
            value for target in targets if (value := value_at(self._modules.snapshots, target))
        ]
        signatures = {value.target: addresses.signature_of(value) for value in values}
        history = History(
            imports,
            signatures,
            constants,
            tuple(self._modules.early),
            tuple(self._modules.unobserved()),
            tuple(self._modules.received),
        )
        # A task that makes calls of its own passes on its caller's history too.
        if self._applied is not None:
            callers = self._applied.history
            history = History(
                imports | callers.imports,
                callers.signatures | signatures,
                constants | callers.constants,
                callers.early,
                callers.unobserved,
                callers.received,
            )
        return pickle.dumps(history, 5)

    def _doubtful_modules(self, capture: _Capture, imports: dict[str, Import]) -> list[str]:
        """Return the modules whose imports may compute other values in a worker."""
        # A worker may have to show the present value of an early module's variable to any import.
        edited = [module_of(owner) for (owner, _), each in capture.changes.items() if each.version]
        packages = {top_package(module) for module in edited if module in self._modules.early}
        unobserved = self._modules.unobserved()
        return [
            module
            for module, entry in imports.items()
            if entry.after.doubtful
            or entry.after.past
            or packages - {top_package(module)}
            or unobserved
        ]

    def _unchanged_in(self, module: str, sent: set[Target]) -> list[Target]:
        """Return the variables of a module and its classes that a worker gets from its import."""
        return [
            (snapshot.owner, name)
            for snapshot in self._modules.by_module[module]
            for name in snapshot.values
            if name[:2] != "__" and (snapshot.owner, name) not in sent
        ]


def _left_behind(imported: dict[str, ModuleSnapshot]) -> Values:
    """Return the imported names and the base classes that date from before a module's reload.

    Suppose that module `b` has run `from a import f`, and the caller then reloads `a`. The caller's
    `b.f` is still the old function, but a worker that imports `b` gets the new one. The old value
    is therefore sent as a change to `b`. The same goes for a class whose base is defined in `a`.

    Nothing is sent if the two values are equal, or if `%autoreload` has given the old function or
    class the new code.
    """
    old_values: Values = {}
    # In the example, `borrowed` maps ("b", "f") to the module `a` and the name "f".
    for (name, key), (module, source_name) in list(SOURCES.borrowed.items()):
        old = vars(SOURCES.versions[name].module).get(key, MISSING)
        new = vars(module).get(source_name, old)
        has_code = isinstance(old, (type, types.FunctionType))
        if old is not new and (is_outdated(old, new) if has_code else not are_equal(old, new)):
            old_values[name, key] = old
    for owner, snapshot in list(imported.items()) if SOURCES.reloaded else ():
        for base in snapshot.bases.get("__bases__", ()):
            new = if_imported(base.__module__, base.__name__, base)
            if base.__module__ in SOURCES.reloaded and new is not base and is_outdated(base, new):
                old_values[owner, "__bases__"] = snapshot.holder.__bases__
    return old_values
