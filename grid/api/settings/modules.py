"""Makes tasks see the script's changes to its own modules, such as `config.rate = 3`.

A worker imports a module from its file, so it would miss any change that the script made after the
import. This module records the state of each module when its import ends. A caller (the process
that starts tasks) sends the differences from that state with its functions, and a worker applies
them. See `grid.api.session.process_state`. The rules are:

- Only the job's own modules are covered, which are those beside the script or on PYTHONPATH.
  `attributes.py` covers installed modules. Compiled modules count too (see `compiled.py`).
- An object that the caller has changed in place is changed in place in the worker too, so that all
  references to it see the change (see `module_history.py` and `applied_changes.py`).
- The changes apply to the version of the module that the caller runs (see `sources.py`).
- If a task imports a module later, the changes are applied at that import.
- A worker undoes one caller's changes before it runs the tasks of another caller.

For example, `config.py` says `rate = 1`, and the script assigns `config.rate = 3`:

1. In each process, `import_hook.py` calls `Modules.note`, which snapshots `config`.
2. In the script, `Modules.capture` compares, and pickles `{("config", "rate"): 3}`.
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
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import compiled, contents
from grid.api.settings.module_history import UNOBSERVED, History, ImportLog, SentHistory, origins_of
from grid.api.settings.module_snapshot import (
    MISSING,
    QUICK_BYTES_MAX,
    SENDING_BYTES_MAX,
    Changes,
    LazyImport,
    Snapshot,
    Target,
    dump,
    is_constant,
    module_of,
    peek,
    settings_in,
)
from grid.api.settings.prototypes import PROTOTYPES
from grid.api.settings.sources import SOURCES, is_outdated
from grid.api.settings.tracked_values import TrackedValue, checksum_of
from grid.api.settings.unsent_changes import UnsentChanges

if TYPE_CHECKING:
    from grid.api.settings.applied_changes import AppliedChanges

ALIASES: Final = "module aliases"
"""The key of the entry in the process state that holds the result of `script_aliases.find`."""
HISTORY: Final = "module history"
"""The key of the entry in the process state that `module_history.py` describes."""
_Missing = MISSING
"""Pickles refer to that class by this name, and other releases must be able to load them."""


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
        self.changes_in_place = False
        """True once `history` has found an object that workers must update in place."""
        self.tracked: dict[int, TrackedValue] = {}
        """The values that are compared by checksum, by id. All snapshots share these objects, so
        that taking a snapshot doesn't read a large value again.
        """
        self._imported: dict[str, Snapshot] = {}
        """The snapshot taken at each import, by owner: a module's name or "module:Class"."""
        self._early: set[str] = set()
        """The modules that were imported before `grid`. Their snapshots may include changes."""
        self._last: tuple[bytes | None, list[Snapshot]] = None, []
        """The last result of `capture`, and snapshots of the modules at that time."""
        self._captured: tuple[Changes, Changes] = {}, {}
        """All changes in the last result of `capture`, and those whose time is unknown."""
        self.unsent = UnsentChanges()
        """Warns about the changes that `capture` can't send, such as those to closures."""
        self._log = ImportLog()
        """Records which changes had been made before each import."""
        self._importing: list[str] = []
        """The job's own modules whose imports are under way."""
        self._unlogged: list[str] = []
        """The modules that the first of those imports has loaded so far, for `_log`."""
        self._applied: AppliedChanges | None = None
        """The changes that a worker's current caller has made to its modules."""
        self.overwritten: Counter[Target] = Counter()
        """The number of times that `enter` has given each name a caller's value."""
        self._singletons: dict[int, tuple[Any, contents.Contents]] = {}
        """The modules' objects whose classes define `__new__`, by id. Unpickling may return such an
        object itself and overwrite it, so each comes with its contents from before that.
        """
        self._load_origins = functools.lru_cache(2)(pickle.loads)
        """The origins may be many, and usually stay the same while the script changes values."""
        self._entered: object = None
        """The pair (state, `SOURCES.sent`) that `_applied` came from. `SOURCES.sent` is the source
        code of modules that the current caller has sent apart from the state.
        """
        self._pool: object = None
        """The `pool` of the last call of `enter`."""
        self._latest_pool: object = None
        """The last `pool` of `enter` that was not None."""

    def begin_import(self, name: str) -> Callable[[], None]:
        """Prepare the import of one of the job's own modules, and return a function that ends it.

        In between, a worker's other modules are as they were when the caller made this import. This
        is not a context manager, because `contextlib` would modify the import's exceptions.
        """
        stack = contextlib.ExitStack()
        if self._applied is not None:
            stack.enter_context(self._applied.importing(name))
        if not self._importing:
            self._log.begin(dict(self._imported))
            stack.enter_context(self.unsent.repeated_by_workers())
        self._importing.append(name)
        stack.callback(self._importing.remove, name)
        return stack.close

    def note(
        self, module: types.ModuleType, is_fresh: bool = True, source: bytes | None = None
    ) -> None:
        """Take a snapshot of one of the job's own modules that was just imported or reloaded.

        In a worker, also apply the current caller's changes to the module. `is_fresh` is False if
        the import ended some time ago. `source` is the code that ran in place of the module's file.
        """
        name = module.__name__
        old_snapshot = self._imported.get(name)
        is_reloaded = old_snapshot is not None and old_snapshot.holder is module
        # Reloading doesn't reset a compiled module, so its first snapshot remains the baseline.
        if is_reloaded and compiled.is_compiled(module):
            return
        # `SOURCES` remembers each module's code, and the names that it had before this reload.
        earlier_names = [*SOURCES.versions[name].values] if name in SOURCES.versions else []
        SOURCES.note(module, source)
        snapshots = self._take_snapshots(module)
        snapshot = snapshots[name]
        self._unlogged.append(name)
        # When the outermost import ends, `_log` compares the other modules with their snapshots, to
        # find what that import has changed in them. If the import is not fresh, those snapshots are
        # from after it, so there is nothing to compare.
        if self._importing in ([], [name]):
            others = {
                owner: other
                for owner, other in (list(self._imported.items()) if is_fresh else ())
                if owner not in snapshots
            }
            self._log.end(self._unlogged, others)
            self._unlogged = []
        self._imported.update(snapshots)
        self.unsent.add(name, list(snapshots.values()))
        if old_snapshot is not None and is_reloaded and source is None:
            # A worker still has the names that the reload has dropped. Keeping them in the
            # snapshot, with the dummy value None, makes `differences` report them as deleted.
            snapshot.values = (
                dict.fromkeys([*old_snapshot.values, *earlier_names]) | snapshot.values
            )
        if not is_fresh:
            self._early.add(name)
        if self._applied is not None:
            self._applied.add(name)
            if not is_reloaded and (warning := self._applied.check_numbers(name)):
                self.warn(warning)
        # This records the `restype` and `argtypes` of the module's ctypes functions.
        PROTOTYPES.note(module, is_fresh)
        if self.on_own_import is not None:
            self.on_own_import()

    def _take_snapshots(self, module: types.ModuleType) -> dict[str, Snapshot]:
        """Return snapshots of a module and of the classes that it defines, by owner.

        An *owner* is a name such as "config" or "config:Model", and its *holder* is the module or
        class itself. A `Target` is the pair (owner, attribute's name).
        """
        snapshots = {}
        pending: list[tuple[str, Any]] = [(module.__name__, module)]
        for owner, holder in pending:
            snapshot = snapshots[owner] = Snapshot(holder, self.tracked)
            # The parts are the objects inside the values. Each has a list of references, of which
            # the first returns the original object.
            snapshot.find_parts()
            self._save_singletons(references[0]() for references in snapshot.parts.values())
            for key, value in snapshot.values.items():
                if not issubclass(type(value), type) or value.__module__ != module.__name__:
                    continue
                # A class may refer to any other class, but only a nested one belongs to it.
                if holder is module or value.__qualname__ == f"{holder.__qualname__}.{key}":
                    pending.append((f"{owner}:{key}", value))
        return snapshots

    def _save_singletons(self, values: Iterable[Any]) -> None:
        for value in values:
            if type(type(value).__new__) is types.FunctionType and contents.is_updatable(value):
                self._singletons[id(value)] = value, contents.read(value)

    def release(self) -> None:
        """Drop all references to the script's objects, so that they can be freed when it ends."""
        self._imported, self._early, self._last = {}, set(), (None, [])
        self.tracked, self._singletons = {}, {}
        self._captured = {}, {}
        self.unsent = UnsentChanges()
        SOURCES.release()

    def names(self) -> list[str]:
        """Return the names of the job's own modules whose import has ended."""
        return [name for name in list(self._imported) if ":" not in name]

    def check_tracked(
        self, cheap_bytes: float = float("inf"), used_names: Callable[[], set[str]] = set
    ) -> None:
        """Look for in-place changes to large values. `TrackedValue.check` has the arguments."""
        for tracked in list(self.tracked.values()):
            tracked.check(cheap_bytes, used_names)

    # ---- the caller ----

    def details(self, used_ids: set[int] | None) -> dict[str, Any]:
        """Return the entries `HISTORY` and `ALIASES` of the process state, for the last `capture`.
        Also warn about unsent changes.

        `used_ids` is for `script_aliases.find`. The entries are no part of a function's identity,
        because a replay may import some modules at other times.
        """
        if not self._imported and self._applied is None:
            return {}
        from grid.api.settings import script_aliases

        modules = {name: self._imported[name] for name in self.names()}
        entries = {HISTORY: self.history(), ALIASES: script_aliases.find(modules, used_ids)}
        self.unsent.report(is_quick=False)
        return {key: entry for key, entry in entries.items() if entry}

    def covers(self, module: str, name: str) -> bool:
        """Return True if all of the script's changes to this value are found and can be sent."""
        snapshot = self._imported.get(module)
        if snapshot is None or module in self._early:
            return False
        # `data` holds the small mutable values that can be pickled.
        return id(snapshot.read(name)) in map(id, snapshot.data)

    def capture(self) -> bytes | None:
        """Return a pickle of all changes to the job's modules, or None if there are no changes.

        Call `check_tracked` first, because this doesn't read the large values.
        """
        # These changes are *undated*: we can't tell which imports came before them.
        undated = self._assigned_early() | _left_behind(self._imported)
        # A task passes on its caller's changes to the modules that this worker has not imported.
        received = self._applied.changes if self._applied else {}
        changes = undated | {
            target: value for target, value in received.items() if target[0] not in self._imported
        }
        # `_imported` must remain the baseline. These further snapshots describe the present, so
        # that `changed` can quickly tell whether this capture is still valid.
        current_snapshots = []
        for name, snapshot in list(self._imported.items()):
            if snapshot.is_unchanged():
                current_snapshots.append(snapshot)
            else:
                current_snapshots.append(Snapshot(snapshot.holder, self.tracked))
                changes.update(
                    {(name, key): value for key, value in snapshot.differences().items()}
                )
        # Forget the values that only the previous capture's snapshots held.
        if self.tracked:
            self.tracked = {
                id(tracked.value): tracked
                for snapshot in [*current_snapshots, *self._imported.values()]
                for tracked in snapshot.tracked
            }
        # A worker may have resolved `lazy from a import b` already, so it needs the new `b` too.
        sent_ids = set(map(id, changes.values()))
        for name, snapshot in list(self._imported.items()) if sent_ids and LazyImport else ():
            for key, value in snapshot.values.items():
                if type(value) is LazyImport and id(resolved_value := peek(value)) in sent_ids:
                    changes.setdefault((name, key), resolved_value)
        self.changes_compiled |= any(
            compiled.is_compiled(sys.modules.get(module_of(owner))) for owner, _ in changes
        )
        # Workers of earlier releases look for the source code of reloaded modules here.
        state = self._pickle(changes, dict(SOURCES.reloaded))
        self._captured = changes, undated
        self._last = state, current_snapshots
        return state

    def history(self) -> SentHistory | None:
        """Return the entry `HISTORY` for the last `capture`, or None if workers don't need it."""
        changes, undated = self._captured
        from grid.api.pickling import own_variables
        from grid.api.pickling.pickler import cloud_dumps

        # A *set-up* is a function passed to `grid.setup`. Each worker runs it, and so has its own
        # version of the values that it has left.
        set_up_values = {
            target: value
            for target, value in changes.items()
            if own_variables.is_own(*target, value)
        }
        # The script may have changed such an object before `import grid`, where we can't see it.
        unobserved = {
            target: UNOBSERVED
            for target, value in changes.items()
            if module_of(target[0]) in self._early and not is_constant(value)
        }
        imports = self._log.imports(changes, unobserved | undated, set_up_values)
        if not changes and not any(imports.values()):
            return None
        # An object's *origin* is the place that it had after an import. A worker updates its own
        # object from that place, so those that it must not overwrite get no origin. They are the
        # values of its set-ups, and the undated ones: where the caller has an object from before a
        # reload, the worker has the new one. Each value of `origins` is ((target, path within its
        # value), whether that target has changed in place).
        spared_ids = set(map(id, (undated | set_up_values).values()))
        origins = origins_of(changes, dict(self._imported), spared_ids)
        crcs = {
            (owner, name): self._imported[owner].checksums[name].crc
            for ((owner, name), _), _ in origins.values()
        }
        # After `lib.T[0] = 5; lib.T = []`, a default argument may be all that holds the old list.
        # `unsent.covered` has the ids of such values, which needed no warning while a module's name
        # led to them. The edit to the old list is not sent, so `uncover` reports it.
        for owner, name in (changes.keys() - set_up_values.keys()) if self.unsent.covered else ():
            snapshot = self._imported.get(owner)
            if snapshot and name in snapshot.checksums and (owner, name) not in crcs:
                old = snapshot.values[name]
                is_held = id(old) in self.unsent.covered
                if (
                    is_held
                    and id(old) not in map(id, changes.values())
                    and snapshot.is_mutated(name)
                ):
                    self.unsent.uncover(old)
        for owner, name in unobserved:
            if owner in self._imported and name in self._imported[owner].checksums:
                crcs[owner, name] = self._imported[owner].checksums[name].crc
        numbers = {
            (module, name): value
            for module, earlier_changes in imports.items()
            if earlier_changes and module in self._imported
            for name, value in self._imported[module].values.items()
            if type(value) in (int, float) and (module, name) not in changes
        }
        self.changes_in_place |= any(is_changed for _, is_changed in origins.values())
        # A task that makes calls of its own passes on its caller's history too.
        if self._applied is not None:
            crcs = self._applied.history.crcs | crcs
            imports |= self._applied.history.imports
            for address, origin in self._applied.history.origins.items():
                if address[0][0] not in self._imported:
                    origins.setdefault(address, origin)
        early = self._log.early(changes, set_up_values)
        return cloud_dumps((cloud_dumps(origins), imports, early)), crcs, numbers

    def _assigned_early(self) -> Changes:
        """Return the constants that the script may have assigned before it imported `grid`.

        Such an assignment is already part of the snapshot, so no comparison reveals it. We look
        for assignments in the script's source code instead, and send their targets' values.
        """
        if not self._early:
            return {}
        from grid.api.settings.assignments import assigned

        constants: Changes = {}
        for target in assigned():
            name, _, key = f"{target.imported}.{target.rest}".rpartition(".")
            values = self._imported[name].values if name in self._early else {}
            if key in values and is_constant(values[key]):
                constants[name, key] = values[key]
        return constants

    def _pickle(self, changes: Changes, sources: dict[str, bytes]) -> bytes | None:
        """Pickle the changes and the sources, removing from `changes` what can't be pickled."""
        if not changes and not sources:
            return None
        from grid.api.pickling.own_variables import to_send
        from grid.api.pickling.pickler import can_send, cloud_dumps

        # `to_send` replaces a value that `grid.setup` has made with a reference to its variable, so
        # that each worker keeps its own.
        to_pickle = {target: to_send(*target, value) for target, value in changes.items()}
        try:
            return cloud_dumps((to_pickle, sources))
        except Exception:
            # `can_send` completes this sentence with "can't be sent" and the error.
            warning = (
                "tasks see {}.{} as it was when its module was imported, because its new value"
            )
            for target, value in list(to_pickle.items()):
                loss = warning.format(*target).replace(":", ".")
                if self._is_bookkeeping(target, value) or not can_send(value, loss):
                    del changes[target], to_pickle[target]
            return cloud_dumps((to_pickle, sources)) if to_pickle or sources else None

    def _is_bookkeeping(self, target: Target, value: Any) -> bool:
        """Return True for an unpicklable object that a library keeps in a private attribute of one
        of the user's classes, such as SQLAlchemy's `_sa_class_manager`. It changes in ordinary use.
        """
        owner, name = target
        snapshot = self._imported.get(owner)
        if (
            ":" not in owner
            or name[0] != "_"
            or not snapshot
            or value is not snapshot.original(name)
        ):
            return False
        module = type(value).__module__
        is_standard = module.partition(".")[0] in sys.stdlib_module_names
        return not (is_standard or is_user_code(module) or dump(value))

    def changed(self, state: bytes | None) -> bool:
        """Return True if the modules no longer match `state`, an earlier result of `capture`.

        A change to a large value counts only once `check_tracked` has found it.
        """
        last_state, snapshots = self._last
        if snapshots:
            self.unsent.report(is_quick=True)
        # If `state` is the latest capture and no module was added since, its snapshots can prove
        # that nothing has changed. Otherwise we must capture again.
        if last_state == state and len(snapshots) == len(self._imported):
            for snapshot in snapshots:
                if not snapshot.is_unchanged():
                    break
            else:
                return False
        return self.capture() != state

    # ---- the worker ----

    def leave_for(self, state: bytes | None) -> None:
        """Undo the previous caller's changes ahead of `enter`, unless `state` is the same.

        `attributes.py` may assign to the same objects, and undoing afterwards would erase that.
        """
        if self._applied is not None and self._entered != (state, SOURCES.sent):
            self._applied.undo()
            self._applied = self._entered = None

    def enter(
        self,
        state: bytes | None,
        history: SentHistory | None = None,
        pool: object = None,
        has_initializer: bool = False,
    ) -> None:
        """Undo the previous caller's changes, and apply those in `state`, a result of `capture`.

        `history` is the caller's entry `HISTORY`. `pool` identifies the process pool or executor to
        which the next function belongs, if any. `has_initializer` is True if that pool has one.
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
        contents_left_by_tasks = (
            self._applied.undo(wants_contents=is_repeated) if self._applied else []
        )
        self._applied = self._entered = None
        self._pool = pool
        self._latest_pool = pool or self._latest_pool
        # Update the modules' code before unpickling, because the changes may refer to classes that
        # only the new code defines. If the caller has sent no sources separately, they are inside
        # `state`, and only the second `run` can apply them. Otherwise that call does nothing.
        if SOURCES.sent or state is None:
            SOURCES.run(SOURCES.sent)
        if state is None and history is None:
            return
        from grid.api.settings.applied_changes import AppliedChanges

        self._save_singletons([value for value, _ in self._singletons.values()])
        record = History({}, {}, {}, {}, {})
        if history is not None:
            origins, imports, before_imports = pickle.loads(history[0])
            record = History(self._load_origins(origins), imports, before_imports, *history[1:])
        # Unpickling the changes may import modules, which must find the values that they found in
        # the caller. `record.early` has the changes that the script made before an import (it is
        # unrelated to `_early`). They apply while we unpickle, and then give way to all changes.
        self._applied = AppliedChanges(self._imported, record, self._log)
        self._applied.begin(record.early, {})
        changes, reloaded = pickle.loads(state) if state else ({}, {})
        SOURCES.run(SOURCES.sent or reloaded)
        self._applied.undo()
        self._applied = AppliedChanges(self._imported, record, self._log)
        self._applied.begin(changes, self._singletons)
        for value, earlier_contents in contents_left_by_tasks:
            contents.add_missing(value, earlier_contents)
        self._entered = state, SOURCES.sent
        self.overwritten.update(changes.keys())

    def small_checksums(self) -> dict[Target, object]:
        """Return the present checksums of the values that were small after their import."""
        return {
            (owner, name): checksum_of(snapshot.read(name))
            for owner, snapshot in list(self._imported.items())
            for name, checksum in snapshot.checksums.items()
            if checksum.size <= QUICK_BYTES_MAX
        }

    def counterpart(self, target: Target, copy: Any) -> Any:
        """Return this worker's value of a name, if it can stand for `copy`, the caller's value.

        Return `MISSING` if the import gave this worker other contents, such as another timestamp.
        """
        snapshot = self._imported.get(target[0])
        if snapshot and (self._is_applied(target) or snapshot.matches(target[1], copy)):
            return snapshot.read(target[1])
        return MISSING

    def commit(self, targets: tuple[Target, ...]) -> None:
        """Keep the next `enter` from undoing what a set-up has stored in these names' values."""
        if self._applied is not None:
            self._applied.commit(targets)

    def _is_applied(self, target: Target) -> bool:
        applied = self._applied
        return applied is not None and target in applied.names and target in applied.changes

    def is_changed_by_tasks(self, target: Target) -> bool:
        """Return True if a name's value has changed in a way that `enter` won't undo."""
        snapshot = self._imported[target[0]]
        return not (
            self._is_applied(target) or snapshot.matches(target[1], snapshot.read(target[1]))
        )

    def left_by_tasks(self) -> dict[Target, Any]:
        """Return the modules' objects in which this worker's tasks have overwritten a setting.

        A setting is a number or a string among an object's items or attributes (`settings_in`).
        Objects that the caller or a set-up has changed are left out.
        """
        from grid.api.pickling import own_variables

        explained_ids = set(map(id, own_variables.values.values()))
        if self._applied is not None:
            explained_ids |= self._applied.updated_ids()
        left = {}
        for owner, snapshot in list(self._imported.items()):
            for name, settings in snapshot.settings.items():
                value = snapshot.values[name]
                if id(value) in explained_ids or value is not snapshot.read(name):
                    continue
                # Only the first module that holds an object has seen it as its import made it.
                explained_ids.add(id(value))
                if settings and not settings.items() <= settings_in(value).items():
                    left[owner, name] = value
        return left

    def review(self) -> Iterator[tuple[bool, list[Any]]]:
        """Yield a pair for each module and class: whether tasks have changed it, and a list of its
        values that can't be compared. `pristine.py` examines those.

        The caller's own changes don't count, since `enter` undoes them.
        """
        for owner, snapshot in list(self._imported.items()):
            compared_ids = set(map(id, snapshot.data))
            for tracked, checksum in snapshot.tracked.items():
                if checksum.is_complete and QUICK_BYTES_MAX < checksum.size <= SENDING_BYTES_MAX:
                    tracked.check(SENDING_BYTES_MAX, set)
                    compared_ids.add(id(tracked.value))
            has_changed = not all(
                self._is_applied((owner, name)) for name in snapshot.differences()
            )
            values = (value for name, value in snapshot.values.items() if name[:2] != "__")
            yield has_changed, [value for value in values if id(value) not in compared_ids]


def _left_behind(imported: dict[str, Snapshot]) -> Changes:
    """Return the imported names and the base classes that date from before a module's reload.

    Suppose that module `b` has run `from a import f`, and the caller then reloads `a`. The caller's
    `b.f` is still the old function, but a worker that imports `b` gets the new one. The old value
    is therefore sent as a change to `b`. The same goes for a class whose base is defined in `a`.

    Nothing is sent if the two values are equal, or if `%autoreload` has given the old function or
    class the new code.
    """
    old_values: Changes = {}
    # In the example, `borrowed` maps ("b", "f") to the module `a` and the name "f".
    for (name, key), (module, original) in list(SOURCES.borrowed.items()):
        old = vars(SOURCES.versions[name].module).get(key, MISSING)
        new = vars(module).get(original, old)
        has_code = isinstance(old, (type, types.FunctionType))
        if old is not new and (is_outdated(old, new) if has_code else dump(old) != dump(new)):
            old_values[name, key] = old
    for owner, snapshot in list(imported.items()) if SOURCES.reloaded else ():
        for base in snapshot.bases.get("__bases__", ()):
            new = getattr(sys.modules.get(base.__module__), base.__name__, base)
            if base.__module__ in SOURCES.reloaded and new is not base and is_outdated(base, new):
                old_values[owner, "__bases__"] = snapshot.holder.__bases__
    return old_values


MODULES = Modules()
SOURCES.on_run = MODULES.note
