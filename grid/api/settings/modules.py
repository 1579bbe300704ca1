"""Makes tasks see the script's changes to its own modules, such as `config.rate = 3`.

A worker imports a module from its file, so it would miss any change that the script made after the
import. This module records the state of each module when its import ends. A caller (the process
that starts tasks) sends the differences from that state with its functions, and a worker applies
them. See `grid.api.session.process_state`. The rules are:

- Only the job's own modules are covered, which are those beside the script or on PYTHONPATH.
  `attributes.py` covers installed modules. Compiled modules count too (see `compiled.py`).
- An object that the caller has changed in place is changed in place in the worker too, so that all
  references to it see the change (see `updates.py` and `applied_changes.py`).
- A package is recorded as a whole, when its own import ends. A worker can't import one of its
  modules without running all of that import, so what its modules do to each other needs no sending.
- The changes apply to the version of the module that the caller runs (see `sources.py`).
- If a task imports a module later, the changes are applied at that import.
- A worker undoes one caller's changes before it runs the tasks of another caller.

For example, `config.py` says `rate = 1`, and the script assigns `config.rate = 3`:

1. In each process, `import_hook.py` calls `Modules.note`, which snapshots `config`.
2. In the script, `Modules.capture` compares, and makes an update that binds `rate` to 3.
3. In a worker, `Modules.enter` assigns the 3. To undo that, it takes the 1 from its own snapshot.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import pickle
import sys
import types
from collections import Counter
from collections.abc import Callable, Mapping
from operator import is_
from typing import TYPE_CHECKING, Any, Final

from grid.api.call_types import SCALARS
from grid.api.settings import compiled, contents
from grid.api.settings.checksums import are_equal
from grid.api.settings.module_history import ImportLog
from grid.api.settings.module_snapshot import (
    MISSING,
    NOT_REBOUND,
    Change,
    Changes,
    LazyImport,
    Snapshot,
    are_same,
    peek,
    take_snapshots,
)
from grid.api.settings.object_graph import ORIGINALS, is_constant, original
from grid.api.settings.prototypes import PROTOTYPES
from grid.api.settings.sources import SOURCES, is_outdated
from grid.api.settings.unsent_changes import UnsentChanges
from grid.api.settings.watched_values import AssignedValue, Target, WatchedValue, module_of

if TYPE_CHECKING:
    from grid.api.settings.applied_changes import AppliedChanges
    from grid.api.settings.diffs import Values
    from grid.api.settings.past_views import PastViews
    from grid.api.settings.update_format import Import, Update
    from grid.api.settings.updates import Updates

IMPORTS: Final = "module imports"
"""The key of the entry in the process state that holds the pickle of a `History`."""
HISTORY: Final = "module history"
"""The key of the entry for workers of 0.12.0. See `legacy_history.py`."""
_Missing = MISSING
"""Pickles refer to that class by this name, and other releases must be able to load them."""


class _Capture:
    """The result of `Modules.capture`."""

    def __init__(self, changes: Changes, context: object) -> None:
        self.changes = changes
        self.context = context
        """Everything else that the result depends on."""
        self.all_changes = changes
        """These changes, and those that no comparison finds."""
        self.undated: set[Target] = set()
        """The variables for which we can't tell which imports came before their changes."""
        self.updates: list[Update] = []
        self.state: bytes | None = None
        self.is_reusable = True
        self.history: dict[str, Any] | None = None


class Modules:
    """Tracks the job's own modules. It implements `grid.api.session.process_state.Aspect`."""

    name = "modules"

    def __init__(self) -> None:
        self.on_own_import: Any = None
        """An optional callback, which is called once one of the job's own modules is ready."""
        self.warn: Callable[[str], None] = lambda text: None
        """A callback by which a worker has the script print a warning."""
        self.changes_compiled = False
        """True once `capture` has found a change in a compiled module."""
        self.overwritten: Counter[Target] = Counter()
        """The number of times that `enter` has given each name a caller's value."""
        self._importing: list[str] = []
        """The job's own modules whose imports are under way."""
        self.applied: AppliedChanges | None = None
        """The changes that a worker's current caller has made to its modules."""
        self._entered: object = None
        """The pair (state, `SOURCES.sent`) that `applied` came from. `SOURCES.sent` is the source
        code of modules that the current caller has sent apart from the state.
        """
        self._pool: object = None
        """The `pool` of the last call of `enter`."""
        self._latest_pool: object = None
        """The last `pool` of `enter` that was not None."""
        self.forget()

    def forget(self) -> None:
        """Start again without any modules."""
        self.snapshots: dict[str, Snapshot] = {}
        """The snapshot taken at each import, by owner: a module's name or "module:Class"."""
        self._by_module: dict[str, list[Snapshot]] = {}
        self._unrecorded: list[tuple[types.ModuleType, dict[str, Any]]] = []
        """The modules whose package is still being imported, each with its globals at its end."""
        self._fresh: set[str] = set()
        """The modules whose snapshots were taken last."""
        self._early: dict[str, None] = {}
        """The modules that were imported before `grid`. Their snapshots may include changes."""
        self._has_acted = False
        """True if the script has run other statements than imports before it imported `grid`."""
        self._received: list[Target] = []
        """The variables of functions for which `_is_received` was true."""
        self._orphans: list[WatchedValue] = []
        """The values from before a module's reload, to which other modules still refer."""
        self._set_by_package: dict[Target, Any] = {}
        """The numbers and strings that a package has assigned to its modules' names. They may come
        from a clock or a file that a worker lacks, so they are sent like the script's changes.
        """
        self.large: list[WatchedValue] = []
        """The large values at the last `survey`, which doesn't read them."""
        self.unsent = UnsentChanges()
        """Warns about the changes that `capture` can't send, such as those to closures."""
        self._log = ImportLog(self.unsent)
        self._updates: Updates | None = None
        self._views: PastViews | None = None
        self._last = _Capture({}, None)
        self._snapshot_count = 0
        self.changes_in_place = False
        """True once `capture` has found an object that workers must update in place."""

    # ---- imports ----

    def begin_import(self, name: str) -> Callable[[], None]:
        """Prepare the import of one of the job's own modules, and return a function that ends it.

        In between, a worker's other modules are as they were when the caller made this import. This
        is not a context manager, because `contextlib` would modify the import's exceptions.
        """
        stack = contextlib.ExitStack()
        if self.applied is not None:
            stack.enter_context(self.applied.importing(name))
        if not self._importing:
            self._log.begin()
        self._importing.append(name)
        stack.callback(self._end_import, name)
        return stack.close

    def _end_import(self, name: str) -> None:
        self._importing.remove(name)
        # If a package's import has failed, the modules that it has loaded remain.
        if not self._is_inside_package(name):
            self._record_modules()
        if not self._importing:
            self._log.end(self._fresh)

    def _is_inside_package(self, name: str) -> bool:
        return any(name.startswith(f"{package}.") for package in self._importing)

    def note(
        self, module: types.ModuleType, is_fresh: bool = True, source: bytes | None = None
    ) -> None:
        """Take a snapshot of one of the job's own modules that was just imported or reloaded.

        In a worker, also apply the current caller's changes to the module. `is_fresh` is False if
        the import ended some time ago. `source` is the code that ran in place of the module's file.
        """
        name = module.__name__
        old_snapshot = self.snapshots.get(name)
        is_reloaded = old_snapshot is not None and old_snapshot.holder is module
        # Reloading doesn't reset a compiled module, so its first snapshot remains the baseline.
        if is_reloaded and compiled.is_compiled(module):
            return
        # `SOURCES` remembers each module's code, and the names that it had before this reload.
        earlier_names = [*SOURCES.versions[name].values] if name in SOURCES.versions else []
        SOURCES.note(module, source)
        if not is_fresh:
            self._early[name] = None
            self._has_acted = _has_script_acted()
        self._unrecorded.append((module, dict(vars(module))))
        if is_reloaded or not self._is_inside_package(name):
            self._record_modules()
        if old_snapshot is not None and is_reloaded and source is None:
            # A worker still has the names that the reload has dropped.
            self.snapshots[name].add_dropped([*old_snapshot.values, *earlier_names])
        # No `begin_import` has come before such a module.
        if not self._importing:
            self._log.end(self._fresh, is_observed=False)
        # This records the `restype` and `argtypes` of the module's ctypes functions.
        PROTOTYPES.note(module, is_fresh)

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
        self._snapshot_count += 1
        if self._updates is not None:
            self._updates.forget()
        if self.applied is not None:
            # The changes may import a module that uses this one through its package, and Python
            # sets that attribute only after we return.
            package, _, child = module.__name__.rpartition(".")
            if package in sys.modules and sys.modules.get(module.__name__) is module:
                vars(sys.modules[package]).setdefault(child, module)
            self.applied.add([module.__name__ for module, _ in ended])
        if self.on_own_import is not None:
            self.on_own_import()

    def _record(self, module: types.ModuleType, values_at_end: dict[str, Any]) -> None:
        name = module.__name__
        for snapshot in self._by_module.get(name, ()):
            snapshot.discard()
            del self.snapshots[snapshot.owner]
            self._orphans += snapshot.own
        self._orphans = [value for value in self._orphans if value.names or value.borrowers]
        snapshots = self._by_module[name] = take_snapshots(module)
        self.snapshots |= {snapshot.owner: snapshot for snapshot in snapshots}
        self.unsent.add(name, snapshots, self._is_received)
        self._log.add(name, snapshots)
        is_same = all(map(is_, snapshots[0].values.values(), values_at_end.values()))
        if is_same and len(snapshots[0].values) == len(values_at_end):
            return
        self._set_by_package |= {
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
        if self.applied is not None:
            return target in self.applied.history.received
        if not self._importing or not (
            self._log.has_made(value) or self._is_assigned(target, value)
        ):
            return False
        self._received.append(target)
        return True

    def _is_assigned(self, target: Target, value: Any) -> bool:
        """Return True if a module's import has assigned `value` to a module that it refers to."""
        module = self.snapshots[target[0]]
        used = [self.snapshots.get(each.__name__) for each in module.modules]
        rebound = [part for snapshot in used if snapshot for part in snapshot.rebound().values()]
        return id(value) in map(id, rebound) and original(value) is None

    def release(self) -> None:
        """Drop all references to the script's objects, so that they can be freed when it ends."""
        for value in self.large:
            if value.was_skipped:
                value.check()
        self.forget()
        ORIGINALS.clear()
        SOURCES.release()

    def is_in_use(self) -> bool:
        """Return True if this process has imported one of the job's modules, or has got changes."""
        return bool(self.snapshots or self._unrecorded or self.applied)

    def names(self) -> list[str]:
        """Return the names of the job's own modules whose import has ended."""
        return list(self._by_module)

    # ---- the caller ----

    def survey(self) -> Changes:
        """Return the changes to the modules. For a large value, its last check counts."""
        self._record_modules()
        changes: Changes = {}
        large: list[WatchedValue] = []
        known = set(self.large)

        def add_large(value: WatchedValue) -> None:
            large.append(value)
            if value not in known:
                value.check()

        for snapshot in list(self.snapshots.values()):
            snapshot.add_changes(changes, add_large)
        for value in self._orphans:
            if value.is_small():
                value.refresh()
            else:
                add_large(value)
        self.large = large
        return changes

    def assigned(self) -> list[AssignedValue]:
        """Return the mutable values that were assigned to the modules' names after their imports."""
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

    def _context(self) -> object:
        orphans = [value.state() for value in self._orphans]
        return self._snapshot_count, self._log.count, dict(SOURCES.reloaded), self.applied, orphans

    def covers(self, module: str, name: str) -> bool:
        """Return True if all of the script's changes to this value are found and can be sent."""
        snapshot = self.snapshots.get(module)
        value = snapshot.watched.get(name) if snapshot and module not in self._early else None
        return value is not None and value.root is snapshot.read(name) and value.is_complete()  # type: ignore[union-attr]

    def capture(self) -> bytes | None:
        """Return the state with all changes to the job's modules, or None if there are no changes.

        Call `check_all` or `reach.check_large_values` first, because this doesn't read the large
        values.
        """
        changes = self.survey()
        last = self._last
        is_same = last.context == self._context() and are_same(changes, last.changes)
        if not (is_same and last.is_reusable):
            self._last = self._capture(changes)
            if is_same and self._last.state == last.state:
                self._last.history = last.history
        return self._last.state

    def _capture(self, changes: Changes) -> _Capture:
        capture = _Capture(changes, self._context())
        undated = self._assigned_early() | _left_behind(self.snapshots)
        for value in self._orphans:
            for holder in value.borrowers if value.version else ():
                undated |= dict.fromkeys(holder.names, holder.root)
        capture.undated = undated.keys() - changes.keys()
        capture.all_changes = changes = self._unnoticed(undated) | changes
        # A worker may have resolved `lazy from a import b` already, so it needs the new `b` too.
        if changes and LazyImport:
            changes |= self._lazily_imported(changes)
        # A task passes on its caller's changes to the modules that this worker has not imported.
        updates = self.applied.unapplied() if self.applied else []
        if not (changes or updates or SOURCES.reloaded or self._unobserved()):
            return capture
        from grid.api.settings.update_format import dump_state
        from grid.api.settings.updates import Updates

        self._updates = self._updates or Updates(self.snapshots, self._log.touched)
        capture.updates = [*updates, *self._updates.make(changes, self._unobserved())]
        capture.is_reusable = self._updates.are_reusable and not SOURCES.reloaded
        self.changes_in_place |= any(change.version for change in changes.values())
        self.changes_compiled |= any(
            compiled.is_compiled(sys.modules.get(module_of(owner))) for owner, _ in changes
        )
        # Workers of earlier releases look for the source code of reloaded modules here.
        if capture.updates or SOURCES.reloaded:
            capture.state = dump_state(capture.updates, dict(SOURCES.reloaded))
        return capture

    def _unnoticed(self, undated: Values) -> Changes:
        """Return what must be sent although it doesn't differ from the snapshots."""
        changes = {}
        for target, value in (self._set_by_package | undated).items():
            snapshot = self.snapshots.get(target[0])
            if (snapshot is not None and snapshot.read(target[1]) is value) or target in undated:
                graph = None if is_constant(value) else AssignedValue(target, value).baseline
                changes[target] = Change(value, graph)
        for (owner, name), nodes in self._log.touched.items():
            if snapshot := self.snapshots.get(owner):
                is_edited = nodes and name in snapshot.watched
                changes.setdefault(
                    (owner, name), Change(NOT_REBOUND if is_edited else snapshot.read(name))
                )
        return changes

    def _unobserved(self) -> list[str]:
        """Return the modules that the script or a later import may have changed before `grid`."""
        if self._has_acted or not self._early:
            return list(self._early)
        last_package = next(reversed(self._early)).partition(".")[0]
        return [module for module in self._early if module.partition(".")[0] != last_package]

    def _lazily_imported(self, changes: Changes) -> Changes:
        """Return the lazy imports of the names that were rebound."""
        by_id = {id(change.bound): change._replace(version=None) for change in changes.values()}
        return {
            (owner, name): by_id[id(peek(value))]
            for owner, snapshot in list(self.snapshots.items())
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
        if not self._early:
            return {}
        from grid.api.settings.assignments import assigned

        constants: Values = {}
        for target in assigned():
            name, _, key = f"{target.imported}.{target.rest}".rpartition(".")
            values = self.snapshots[name].values if name in self._early else {}
            if key in values and is_constant(values[key]):
                constants[name, key] = values[key]
        return constants

    def spare_bytes(self) -> int:
        """Return the size of the copies in the last `capture` that workers normally don't load."""
        return sum(
            len(update.copy or b"")
            for update in self._last.updates
            if all(diff.data not in (None, update.copy) for diff in update.diffs)
        )

    def history(self) -> dict[str, Any]:
        """Return the entries `IMPORTS` and `HISTORY` of the process state, for the last `capture`.

        They are no part of a function's identity, because a replay may import some modules at other
        times.
        """
        capture = self._last
        if capture.history is None:
            is_needed = capture.state is not None or self._log.has_changes or self._unobserved()
            capture.history = self._history(capture) if is_needed else {}
        return capture.history

    def _history(self, capture: _Capture) -> dict[str, Any]:
        from grid.api.settings import addresses, legacy_history
        from grid.api.settings.change_groups import value_at
        from grid.api.settings.past_views import PastViews
        from grid.api.settings.update_format import History

        self._views = self._views or PastViews(self.snapshots, self._log)
        set_up = self._updates.set_up if self._updates else {}
        imports = self._views.imports(capture.all_changes, capture.undated, set_up)
        diffs = [diff for update in capture.updates for diff in update.diffs]
        sent = {target for diff in diffs for target in (*diff.changed, *diff.values)}
        # The objects of a package that is too large to compare differ in too many harmless ways.
        is_data_only = not self._log.is_complete
        constants = {
            module: addresses.constants_in(
                self.snapshots, self._unchanged_in(module, sent), is_data_only
            )
            for module in self._doubtful_modules(capture, imports)
        }
        targets = [target for update in capture.updates for target in update.copied]
        targets += [target for diff in diffs for target in diff.needed]
        values = [value for target in targets if (value := value_at(self.snapshots, target))]
        signatures = {value.target: addresses.signature_of(value) for value in values}
        history = History(
            imports,
            signatures,
            constants,
            tuple(self._early),
            tuple(self._unobserved()),
            tuple(self._received),
        )
        legacy = legacy_history.dump(capture.updates, history, self.snapshots, self._log)
        # A task that makes calls of its own passes on its caller's history too.
        if self.applied is not None:
            received = self.applied.history
            history = History(
                imports | received.imports,
                received.signatures | signatures,
                constants | received.constants,
                *received[3:],
            )
        return {IMPORTS: pickle.dumps(history, 5), HISTORY: legacy}

    def _doubtful_modules(self, capture: _Capture, imports: dict[str, Import]) -> list[str]:
        """Return the modules whose imports may compute other values in a worker."""
        # A worker may have to show the present value of an early module's variable to any import.
        edited = [module_of(owner) for (owner, _), each in capture.changes.items() if each.version]
        packages = {module.partition(".")[0] for module in edited if module in self._early}
        unobserved = self._unobserved()
        return [
            module
            for module, entry in imports.items()
            if entry.after.doubtful or packages - {module.partition(".")[0]} or unobserved
        ]

    def _unchanged_in(self, module: str, sent: set[Target]) -> list[Target]:
        """Return the variables of a module and its classes that a worker gets from its import."""
        return [
            (snapshot.owner, name)
            for snapshot in self._by_module[module]
            for name in snapshot.values
            if name[:2] != "__" and (snapshot.owner, name) not in sent
        ]

    def changed(self, state: bytes | None) -> bool:
        """Return True if the modules no longer match `state`, an earlier result of `capture`.

        A change to a large value counts only once a check has found it.
        """
        if not self.is_in_use():
            return state is not None
        changes = self.survey()
        self.unsent.report(is_quick=True)
        last = self._last
        if last.context != self._context() or not are_same(changes, last.changes):
            last = self._last = self._capture(changes)
        return last.state != state

    # ---- the worker ----

    def leave_for(self, state: bytes | None) -> None:
        """Undo the previous caller's changes ahead of `enter`, unless `state` is the same.

        `attributes.py` may assign to the same objects, and undoing afterwards would erase that.
        """
        if self.applied is not None and self._entered != (state, SOURCES.sent):
            self.applied.undo()
            self.applied = self._entered = None

    def enter(
        self,
        state: bytes | None,
        entries: Mapping[str, Any] = types.MappingProxyType({}),
        pool: object = None,
        has_initializer: bool = False,
    ) -> None:
        """Undo the previous caller's changes, and apply those in `state`, a result of `capture`.

        `entries` includes the caller's result of `history`. `pool` identifies the process pool or
        executor to which the next function belongs, if any. `has_initializer` is True if that pool
        has one.
        """
        is_same_state = self._entered == (state, SOURCES.sent)
        # Resetting the values between a pool's functions would make its initializer run again.
        if is_same_state and has_initializer and pool == self._pool:
            return
        # Undoing also removes the keys and attributes that tasks have added to the caller's values.
        # Code that runs only once, such as a lazy import, would not add them again. They are
        # therefore put back below, unless the caller has changed something, or has started a new
        # pool.
        is_repeated = is_same_state and pool in (None, self._latest_pool)
        left_by_tasks = []
        if self.applied is not None:
            left_by_tasks = self.applied.contents_left_by_tasks() if is_repeated else []
            self.applied.undo()
        self.applied = self._entered = None
        self._pool = pool
        self._latest_pool = pool or self._latest_pool
        if state is None and HISTORY not in entries:
            SOURCES.run(SOURCES.sent)
            return
        make_applied, sources = self._receive(state, entries)
        # A module that runs again must see the changes to the others, as it did in the caller. But
        # those may refer to classes that only its new code defines, so they are then applied anew.
        if sources is not None and (SOURCES.sent or sources) != SOURCES.given:
            self.applied = make_applied()
            with self.applied.tentatively():
                SOURCES.run(SOURCES.sent or sources)
        self.applied = make_applied()
        self.applied.begin()
        for value, earlier_contents in left_by_tasks:
            contents.add_missing(value, earlier_contents)
        self._entered = state, SOURCES.sent

    def _receive(
        self, state: bytes | None, entries: Mapping[str, Any]
    ) -> tuple[Callable[[], AppliedChanges], dict[str, bytes] | None]:
        """Return a function that makes the `AppliedChanges` for a state, and the code of the
        caller's reloaded modules. That is None if only loading the changes will reveal it.
        """
        from grid.api.settings import copies, legacy_history, update_format
        from grid.api.settings.applied_changes import AppliedChanges

        load_copy: copies.Loader = copies.load
        sources: dict[str, bytes] | None
        if IMPORTS in entries:
            history = _load_history(entries[IMPORTS])
            updates, sources = (update_format.load_state(state) if state else None) or ([], {})
        else:
            updates, history, load_copy = legacy_history.load(state, entries.get(HISTORY))
            sources = {} if SOURCES.sent or state is None else None
        worker = self.snapshots, self._log, self.warn, self.overwritten
        return functools.partial(AppliedChanges, updates, history, *worker, load_copy), sources

    def commit(self, targets: tuple[Target, ...]) -> None:
        """Keep the next `enter` from undoing what a set-up has stored in these names' values."""
        self._last = _Capture({}, None)
        if self.applied is not None:
            self.applied.commit(targets)

    def is_applied(self, target: Target) -> bool:
        """Return True if a variable has the caller's value, which the next `enter` will undo."""
        return self.applied is not None and target in self.applied.targets


_load_history = functools.lru_cache(2)(pickle.loads)
"""A history may be large, and usually stays the same while the script changes values."""


def _has_script_acted() -> bool:
    """Return True if the script has run anything but imports and definitions since an import."""
    from grid.api.settings.assignments import has_acted_before

    frame: Any = sys._getframe()
    line = 0
    while frame is not None:
        if frame.f_globals.get("__name__") == "__main__":
            line = frame.f_lineno
        frame = frame.f_back
    return has_acted_before(line)


def _left_behind(imported: dict[str, Snapshot]) -> Values:
    """Return the imported names and the base classes that date from before a module's reload.

    Suppose that module `b` has run `from a import f`, and the caller then reloads `a`. The caller's
    `b.f` is still the old function, but a worker that imports `b` gets the new one. The old value
    is therefore sent as a change to `b`. The same goes for a class whose base is defined in `a`.

    Nothing is sent if the two values are equal, or if `%autoreload` has given the old function or
    class the new code.
    """
    old_values: Values = {}
    # In the example, `borrowed` maps ("b", "f") to the module `a` and the name "f".
    for (name, key), (module, original) in list(SOURCES.borrowed.items()):
        old = vars(SOURCES.versions[name].module).get(key, MISSING)
        new = vars(module).get(original, old)
        has_code = isinstance(old, (type, types.FunctionType))
        if old is not new and (is_outdated(old, new) if has_code else not are_equal(old, new)):
            old_values[name, key] = old
    for owner, snapshot in list(imported.items()) if SOURCES.reloaded else ():
        for base in snapshot.bases.get("__bases__", ()):
            new = getattr(sys.modules.get(base.__module__), base.__name__, base)
            if base.__module__ in SOURCES.reloaded and new is not base and is_outdated(base, new):
                old_values[owner, "__bases__"] = snapshot.holder.__bases__
    return old_values


MODULES = Modules()
SOURCES.on_run = MODULES.note
