"""Makes tasks see the script's changes to its own modules, such as `config.rate = 3`.

A worker imports a module from its file, so it would miss any change that the script made after the
import. This module records the state of each module when its import ends. A caller (the process
that starts tasks) sends the differences from that state with its functions, and a worker applies
them. See `grid.api.session.process_state`. The rules are:

- Only the job's own modules are covered, which are those beside the script or on PYTHONPATH.
  `attributes.py` covers installed modules. Compiled modules count too (see `compiled.py`).
- An object that the caller has changed in place is changed in place in the worker too, so that all
  references to it see the change (see `updates.py` and `applied_changes.py`).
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
import pickle
import sys
import types
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from grid.api.settings import compiled, contents
from grid.api.settings.imported_modules import ImportedModules
from grid.api.settings.module_snapshot import (
    MISSING,
    ModuleSnapshot,
)
from grid.api.settings.prototypes import PROTOTYPES
from grid.api.settings.sources import SOURCES
from grid.api.settings.values.object_graph import ORIGINALS
from grid.api.settings.values.watched_values import Target

if TYPE_CHECKING:
    from grid.api.settings.applied_changes import AppliedChanges
    from grid.api.settings.module_capture import ModuleCapture
    from grid.api.settings.sending.updates import Unsent

CAPTURES_MAX: Final = 16
"""The number of different sets of drawn values for which the pickles are kept."""
IMPORTS: Final = "module imports"
"""The key of the entry in the process state that holds the pickle of a `History`."""
_Missing = MISSING
"""Stored pickles refer to that class by this name."""


class Modules:
    """Tracks the job's own modules. It implements `grid.api.session.process_state.Aspect`."""

    name = "modules"

    def __init__(self) -> None:
        self.on_own_import: Any = None
        """An optional callback, which is called once one of the job's own modules is ready."""
        self.after_import: Callable[[], None] = lambda: None
        """A callback for the end of an import, when its modules have got the caller's changes."""
        self.report: Callable[[str, Iterable[Target]], None] = lambda text, targets: None
        """A callback by which a worker reports that some variables differ from the caller's."""
        self.overwritten: Counter[Target] = Counter()
        """The number of times that `enter` has given each name a caller's value."""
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
        self.imported = ImportedModules(self._on_recorded, self._received_by_caller)
        self._capture: ModuleCapture | None = None
        """The one that has made the last capture."""
        self._capture_with = functools.lru_cache(CAPTURES_MAX)(self._new_capture)

    @property
    def snapshots(self) -> dict[str, ModuleSnapshot]:
        return self.imported.snapshots

    # ---- imports ----

    def begin_import(self, name: str) -> Callable[[], None]:
        """Prepare the import of one of the job's own modules, and return a function that ends it.

        In between, a worker's other modules are as they were when the caller made this import. This
        is not a context manager, because `contextlib` would modify the import's exceptions.
        """
        stack = contextlib.ExitStack()
        if not self.imported.importing:
            stack.callback(self.after_import)
        if self.applied is not None:
            stack.enter_context(self.applied.importing(name))
        self.imported.begin_import(name)
        stack.callback(self.imported.end_import, name)
        return stack.close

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
        dropped = None
        if old_snapshot is not None and is_reloaded:
            dropped = [*old_snapshot.values, *earlier_names] if source is None else []
        self.imported.add(module, is_fresh, dropped)
        # This records the `restype` and `argtypes` of the module's ctypes functions.
        PROTOTYPES.note(module, is_fresh)

    def _on_recorded(self, modules: list[types.ModuleType]) -> None:
        if self.applied is not None:
            # The changes may import a module that uses this one through its package, and Python
            # sets that attribute only after we return.
            module = modules[-1]
            package, _, child = module.__name__.rpartition(".")
            if package in sys.modules and sys.modules.get(module.__name__) is module:
                vars(sys.modules[package]).setdefault(child, module)
            self.applied.add([each.__name__ for each in modules])
        if self.on_own_import is not None:
            self.on_own_import()

    def _received_by_caller(self) -> tuple[Target, ...] | None:
        return None if self.applied is None else self.applied.history.received

    def release(self) -> None:
        """Drop all references to the script's objects, so that they can be freed when it ends."""
        for value in self.imported.large:
            if value.was_skipped:
                value.check()
        self.imported = ImportedModules(self._on_recorded, self._received_by_caller)
        self._capture = None
        self._capture_with.cache_clear()
        ORIGINALS.clear()
        SOURCES.release()

    def is_in_use(self) -> bool:
        """Return True if this process has imported one of the job's modules, or has got changes."""
        return not self.imported.is_empty() or self.applied is not None

    def names(self) -> list[str]:
        """Return the names of the job's own modules whose import has ended."""
        return list(self.imported.by_module)

    # ---- the caller ----

    def check_all(self) -> None:
        """Look for changes to all large values."""
        self.imported.check_all()

    def covers(self, module: str, name: str) -> bool:
        """Return True if all of the script's changes to this value are found and can be sent."""
        snapshot = self.snapshots.get(module)
        if snapshot is None or module in self.imported.early:
            return False
        value = snapshot.watched.get(name)
        return value is not None and value.root is snapshot.read(name) and value.is_complete()

    def capture(self, is_quick: bool = False, drawn: tuple[Target, ...] = ()) -> bytes | None:
        """Return the state with all changes to the job's modules, or None if there are no changes.

        Call `check_all` or `reach.check_large_values` first, because this doesn't read the large
        values. `ModuleCapture.capture` explains `is_quick`. The `drawn` values count as changed.
        """
        if not self.is_in_use():
            return None
        changes = self.imported.survey()
        self._capture = self._capture_with(drawn)
        return self._capture.capture(changes, self.applied, is_quick)

    def _new_capture(self, drawn: tuple[Target, ...]) -> ModuleCapture:
        # Its imports are not light.
        from grid.api.settings.module_capture import ModuleCapture

        return ModuleCapture(self.imported, drawn)

    def unsent(self) -> Unsent:
        """Return the changes that the last `capture` has left out."""
        return self._capture.unsent() if self._capture else {}

    def history(self) -> dict[str, Any]:
        """Return the entry `IMPORTS` of the process state, for the last `capture`.

        It is no part of a function's identity, because a replay may import some modules at other
        times.
        """
        history = self._capture.history() if self._capture else None
        return {IMPORTS: history} if history else {}

    def changed(self, state: bytes | None) -> bool:
        """Return True if the modules no longer match `state`, an earlier result of `capture`.

        A change to a large value counts only once a check has found it.
        """
        if not self.is_in_use():
            return state is not None
        has_changed = self.capture(is_quick=True) != state
        return self.imported.unsent.report(is_quick=True) or has_changed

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
        if state is None and IMPORTS not in entries:
            SOURCES.run(SOURCES.sent)
            return
        from grid.api.settings.applied_changes import AppliedChanges
        from grid.api.settings.sending.update_format import load_state

        updates, sources = load_state(state)
        history = _load_history(entries[IMPORTS])
        worker = self.snapshots, self.imported.log, self.report, self.overwritten
        make_applied = functools.partial(AppliedChanges, updates, history, *worker)
        # A module that runs again must see the changes to the others, as it did in the caller. But
        # those may refer to classes that only its new code defines, so they are then applied anew.
        if (SOURCES.sent or sources) != SOURCES.given:
            self.applied = make_applied()
            with self.applied.tentatively():
                SOURCES.run(SOURCES.sent or sources)
        self.applied = make_applied()
        self.applied.begin()
        for value, earlier_contents in left_by_tasks:
            contents.add_missing(value, earlier_contents)
        self._entered = state, SOURCES.sent

    def commit(self, targets: tuple[Target, ...]) -> None:
        """Keep the next `enter` from undoing what a set-up has stored in these names' values."""
        self._capture_with.cache_clear()
        if self.applied is not None:
            self.applied.commit(targets)

    def is_applied(self, target: Target) -> bool:
        """Return True if a variable has the caller's value, which the next `enter` will undo."""
        return self.applied is not None and target in self.applied.targets


@functools.lru_cache(2)
def _load_history(data: bytes) -> Any:
    """Unpickle a history. It may be large, and usually stays while the script changes values."""
    return pickle.loads(data)


MODULES = Modules()
SOURCES.on_run = MODULES.note
