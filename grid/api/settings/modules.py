"""Makes tasks see the script's changes to its own modules, such as `config.rate = 3`.

A worker imports a module from its file, so it would miss any change that the script made after the
import. This module records the state of each module when its import ends. A caller (the process
that starts tasks) sends the differences from that state with its functions, and a worker applies
them. See `grid.api.session.process_state`. The rules are:

- Only the job's own modules are covered, which are those beside the script or on PYTHONPATH.
  `attributes.py` covers installed modules. Compiled modules count too (see `compiled.py`).
- A name that was rebound is detected by comparing identities. Mutable data is pickled and compared
  with its earlier pickle, or with a checksum if it is large (see `tracked_values.py`).
- The changes apply to the version of the module that the caller runs (see `sources.py`).
- If a task imports a module later, the changes are applied at that import.
- A worker undoes one caller's changes before it runs the tasks of another caller.

For example, `config.py` says `rate = 1`, and the script assigns `config.rate = 3`:

1. In each process, the import hook of `watch` calls `Modules.note`, which snapshots `config`.
2. In the script, `Modules.capture` compares, and pickles `{("config", "rate"): 3}`.
3. In a worker, `Modules.enter` assigns the 3. To undo that, it takes the 1 from its own snapshot.

`import grid` loads this file in order to observe imports, so every script loads whatever this file
imports. Its top-level imports must therefore be fast and must have no side effects on the script.
"""

from __future__ import annotations

import builtins
import copyreg
import pickle
import sys
import types
from collections.abc import Callable, Iterator
from importlib.machinery import SourceFileLoader
from operator import is_
from typing import TYPE_CHECKING, Any, Final

from grid.api import patches
from grid.api.pickling.module_origin import is_own
from grid.api.settings import compiled
from grid.api.settings.prototypes import PROTOTYPES
from grid.api.settings.sources import SOURCES, is_outdated, on_cell_end

if TYPE_CHECKING:
    from grid.api.settings.tracked_values import Checksum, TrackedValue

# Every `import grid` loads this module, so it does without what older Pythons don't need.
# A `LazyImport` is the placeholder that `lazy import` binds. `peek` returns the object behind it,
# if that is already loaded.
if sys.version_info >= (3, 15):
    from grid.api.pickling.lazy_imports import LazyImport, peek
else:
    LazyImport: Any = None

    def peek(value: Any) -> Any:
        return value


QUICK_BYTES_MAX = 16 << 10
"""Values that pickle to at most this size are always checked. A check takes about 50 µs."""
SENDING_BYTES_MAX = 4 << 20
"""Values of at most this size are always checked when a function is sent, as for a map. Repeated
submits of one function normally send it only once. A check takes about 30 ms.
"""
_CONSTANT = frozenset(
    {
        int,
        float,
        complex,
        str,
        bytes,
        bool,
        type(None),
        types.FunctionType,
        types.BuiltinFunctionType,
        LazyImport,
    }
)
_CONSTANTS_OF = frozenset(
    {"datetime", "decimal", "fractions", "functools", "logging", "pathlib", "re", "typing", "uuid"}
)
"""The modules whose objects are immutable or are pickled by name, and so need no comparison."""
Changes = dict[tuple[str, str], Any]
"""The new values, by (owner, attribute name). The owner is a module's name or "module:Class"."""


class _Missing:
    """The value that represents a deleted name. Don't rename this class. Pickles refer to it by
    name, and other releases must be able to load them.
    """


class _Imported:
    """A snapshot of the attributes of a module or of one of its classes."""

    __slots__ = ("bases", "data", "holder", "pickled", "tracked", "values")

    def __init__(self, holder: Any, all_tracked: dict[int, TrackedValue]) -> None:
        """Take the snapshot, and add its large values to `all_tracked` (`Modules.tracked`)."""
        self.holder = holder
        """The live module or class."""
        if isinstance(holder, type):
            # Pickling an instance caches `__slotnames__` on its class. Trigger that before the
            # snapshot, so that it doesn't look like a change.
            copyreg._slotnames(holder)  # type: ignore[attr-defined]
        self.values = dict(vars(holder))
        self.bases = {"__bases__": holder.__bases__} if isinstance(holder, type) else {}
        """A class's bases, which `vars` omits. A caller may replace them (see `_left_behind`)."""
        self.data: list[Any] = []
        """The small mutable values, which are pickled together in `pickled`."""
        self.tracked: dict[TrackedValue, Checksum] = {}
        """The other mutable values, each with the checksum that it had at this snapshot."""
        for name, value in self.values.items():
            if name[:2] == "__" or is_constant(value):
                continue
            # `import grid` loads this module, and must stay light.
            from grid.api.settings.tracked_values import TrackedValue

            tracked = all_tracked.get(id(value)) or TrackedValue(f"{holder.__name__}.{name}", value)
            checksum = tracked.checksum
            if checksum.is_complete and checksum.size <= QUICK_BYTES_MAX and _dump(value):
                self.data.append(value)
            elif checksum.size:
                tracked.names.add(name)
                all_tracked[id(value)] = tracked
                self.tracked[tracked] = checksum
        self.pickled = _dump(self.data)

    def is_unchanged(self) -> bool:
        """Return True if the module or class still matches the snapshot."""
        values = vars(self.holder)
        return (
            len(values) == len(self.values)
            and all(map(is_, values.values(), self.values.values()))
            and (not self.data or _dump(self.data) == self.pickled)
            and not (self.tracked and mutated_ids(self.tracked))
        )

    def differences(self) -> dict[str, Any]:
        """Return the attributes that were added, rebound, mutated or deleted since the snapshot.

        The small mutable values are compared together, so if one has changed, all of them are
        returned. Submodules are left out, because importing a submodule adds it to its package.
        The first use of a lazy import is no change either.
        """
        attributes = vars(self.holder)
        mutated = set() if _dump(self.data) == self.pickled else set(map(id, self.data))
        mutated.update(mutated_ids(self.tracked))
        new_values = dict.fromkeys(
            [name for name in self.values if name not in attributes], _Missing
        )
        for name, value in attributes.items():
            old = self.values.get(name, _Missing)
            is_rebound = old is not value and peek(old) is not peek(value)
            if (
                (is_rebound or id(value) in mutated)
                and name[:2] != "__"
                and sys.modules.get(f"{self.holder.__name__}.{name}", _Missing) is not value
            ):
                new_values[name] = value
        return new_values


def mutated_ids(old_checksums: dict[TrackedValue, Checksum]) -> set[int]:
    """Return the ids of the values in which `Modules.check_tracked` has since found a change."""
    return {id(tracked.value) for tracked, old in old_checksums.items() if tracked.checksum != old}


def is_constant(value: Any) -> bool:
    """Return True for a value that is immutable, or that is pickled by name."""
    kind = type(value)
    return (
        kind in _CONSTANT
        or kind.__module__ in _CONSTANTS_OF
        or isinstance(value, (type, types.ModuleType))
    )


def _dump(value: Any) -> bytes:
    """Return a pickle of `value` for comparisons in this process, or b"" if pickling fails."""
    try:
        return pickle.dumps(value, 5)
    # The value may be a connection or a lock, or the user's own methods may raise anything.
    except Exception:
        return b""


class Modules:
    """Tracks the job's own modules. It implements `grid.api.session.process_state.Aspect`."""

    name = "modules"

    def __init__(self) -> None:
        self.on_import: Any = None
        """An optional callback, which is called with each module after its import or reload."""
        self.on_own_import: Any = None
        """An optional callback, which is called once one of the job's own modules is ready."""
        self.changes_compiled = False
        """True once `capture` has found a change in a compiled module."""
        self.tracked: dict[int, TrackedValue] = {}
        """The values that are compared by checksum, by id. All snapshots share these objects, so
        that taking a snapshot doesn't read a large value again.
        """
        self._imported: dict[str, _Imported] = {}
        """The snapshot taken at each import, by owner: a module's name or "module:Class"."""
        self._early: set[str] = set()
        """The modules that were imported before `grid`. Their snapshots may include changes."""
        self._last: tuple[bytes | None, list[_Imported]] = None, []
        """The last result of `capture`, and snapshots of the modules at that time."""
        self._entered: Changes = {}
        """The changes that a worker's current caller has made to its modules."""

    def note(
        self, module: types.ModuleType, is_fresh: bool = True, source: bytes | None = None
    ) -> None:
        """Take a snapshot of a module that was just imported or reloaded, if it is the job's own.

        In a worker, also apply the current caller's changes to the module. `is_fresh` is False if
        the import ended some time ago. `source` is the code that ran in place of the module's file.
        """
        name = module.__name__
        if self.on_import is not None:
            self.on_import(module)
        if source is None and not is_own(getattr(module, "__file__", None)):
            return
        old_snapshot = self._imported.get(name)
        is_reloaded = old_snapshot is not None and old_snapshot.holder is module
        # Reloading doesn't reset a compiled module, so its first snapshot remains the baseline.
        if is_reloaded and compiled.is_compiled(module):
            return
        earlier_names = [*SOURCES.versions[name].values] if name in SOURCES.versions else []
        SOURCES.note(module, source)
        snapshot = self._imported[name] = _Imported(module, self.tracked)
        for key, value in snapshot.values.items():
            if isinstance(value, type) and value.__module__ == name:
                self._imported[f"{name}:{key}"] = _Imported(value, self.tracked)
        if old_snapshot is not None and is_reloaded and source is None:
            # A worker still has the names that the reload has dropped. Keeping them in the
            # snapshot, with the dummy value None, makes `differences` report them as deleted.
            snapshot.values = (
                dict.fromkeys([*old_snapshot.values, *earlier_names]) | snapshot.values
            )
        if not is_fresh:
            self._early.add(name)
        self._apply(
            {
                target: value
                for target, value in self._entered.items()
                if target[0].partition(":")[0] == name
            }
        )
        PROTOTYPES.note(module, is_fresh)
        if self.on_own_import is not None:
            self.on_own_import()

    def release(self) -> None:
        """Drop all references to the script's objects, so that they can be freed when it ends."""
        self._imported, self._early, self._last = {}, set(), (None, [])
        self.tracked = {}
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

    def capture(self) -> bytes | None:
        """Return a pickle of all changes to the job's modules, or None if there are no changes.

        Call `check_tracked` first, because this doesn't read the large values.
        """
        changes = self._assigned_early() | _left_behind(self._imported)
        # `_imported` must remain the baseline. These further snapshots describe the present, so
        # that `changed` can quickly tell whether this capture is still valid.
        current_snapshots = []
        for name, snapshot in list(self._imported.items()):
            if snapshot.is_unchanged():
                current_snapshots.append(snapshot)
            else:
                current_snapshots.append(_Imported(snapshot.holder, self.tracked))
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
            compiled.is_compiled(sys.modules.get(owner.partition(":")[0])) for owner, _ in changes
        )
        # Workers of earlier releases look for the source code of reloaded modules here.
        state = self._pickle(changes, dict(SOURCES.reloaded))
        self._last = state, current_snapshots
        return state

    def _assigned_early(self) -> Changes:
        """Return the constants that the script may have assigned before it imported `grid`.

        Such an assignment is already part of the snapshot, so no comparison reveals it. We look
        for assignments in the script's source code instead, and send their targets' values.
        """
        if not self._early:
            return {}
        from grid.api.settings.attributes import assigned

        constants: Changes = {}
        for target in assigned():
            name, _, key = f"{target.imported}.{target.rest}".rpartition(".")
            values = self._imported[name].values if name in self._early else {}
            if key in values and is_constant(values[key]):
                constants[name, key] = values[key]
        return constants

    def _pickle(self, changes: Changes, sources: dict[str, bytes]) -> bytes | None:
        """Pickle the changes and the sources, leaving out with a warning what can't be pickled."""
        if not changes and not sources:
            return None
        from grid.api.pickling.own_variables import to_send
        from grid.api.pickling.pickler import can_send, cloud_dumps

        # `to_send` replaces a value that `grid.setup` has made with a reference to its variable, so
        # that each worker keeps its own.
        changes = {target: to_send(*target, value) for target, value in changes.items()}
        try:
            return cloud_dumps((changes, sources))
        except Exception:
            # `can_send` completes this sentence with "can't be sent" and the error.
            warning = (
                "tasks see {}.{} as it was when its module was imported, because its new value"
            )
            sendable = {
                target: value
                for target, value in changes.items()
                if can_send(value, warning.format(*target).replace(":", "."))
            }
            return cloud_dumps((sendable, sources)) if sendable or sources else None

    def changed(self, state: bytes | None) -> bool:
        """Return True if the modules no longer match `state`, an earlier result of `capture`.

        A change to a large value counts only once `check_tracked` has found it.
        """
        last_state, snapshots = self._last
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

    def enter(self, state: bytes | None) -> None:
        """Undo the previous caller's changes, and apply those in `state`, a result of `capture`."""
        for name, key in self._entered:
            if (snapshot := self._imported.get(name)) is not None:
                original = snapshot.bases.get(key) or snapshot.values.get(key, _Missing)
                self._apply({(name, key): original})
        self._entered = {}
        # Update the modules' code before unpickling, because the changes may refer to classes that
        # only the new code defines. If the caller has sent no sources separately, they are inside
        # `state`, and only the second `run` can apply them. Otherwise that call does nothing.
        if SOURCES.sent:
            SOURCES.run(SOURCES.sent)
        changes, reloaded = pickle.loads(state) if state is not None else ({}, {})
        SOURCES.run(SOURCES.sent or reloaded)
        self._entered = changes
        self._apply(changes)

    def review(self) -> Iterator[tuple[bool, list[Any]]]:
        """Yield for each module and class whether tasks have changed it, and those of its values
        that can't be compared. The caller's own changes don't count, since `enter` undoes them.
        """
        for owner, snapshot in list(self._imported.items()):
            compared_ids = set(map(id, snapshot.data))
            for tracked, checksum in snapshot.tracked.items():
                if checksum.is_complete and QUICK_BYTES_MAX < checksum.size <= SENDING_BYTES_MAX:
                    tracked.check(SENDING_BYTES_MAX, set)
                    compared_ids.add(id(tracked.value))
            has_changed = any((owner, name) not in self._entered for name in snapshot.differences())
            values = (value for name, value in snapshot.values.items() if name[:2] != "__")
            yield has_changed, [value for value in values if id(value) not in compared_ids]

    def _apply(self, changes: Changes) -> None:
        for (name, key), value in changes.items():
            if name in self._imported:
                holder = self._imported[name].holder
                if value is not _Missing:
                    setattr(holder, key, value)
                elif key in vars(holder):
                    delattr(holder, key)


def _left_behind(imported: dict[str, _Imported]) -> Changes:
    """Return the imported names and the base classes that date from before a module's reload.

    Suppose that module `b` has run `from a import f`, and the caller then reloads `a`. The caller's
    `b.f` is still the old function, but a worker that imports `b` gets the new one. The old value
    is therefore sent as a change to `b`. The same goes for a class whose base is defined in `a`.

    Nothing is sent if the two values are equal, or if `%autoreload` has given the old function or
    class the new code.
    """
    old_values: Changes = {}
    for (name, key), (module, original) in list(SOURCES.borrowed.items()):
        old = vars(SOURCES.versions[name].module).get(key, _Missing)
        new = vars(module).get(original, old)
        has_code = isinstance(old, (type, types.FunctionType))
        if old is not new and (is_outdated(old, new) if has_code else _dump(old) != _dump(new)):
            old_values[name, key] = old
    for owner, snapshot in list(imported.items()) if SOURCES.reloaded else ():
        for base in snapshot.bases.get("__bases__", ()):
            new = getattr(sys.modules.get(base.__module__), base.__name__, base)
            if base.__module__ in SOURCES.reloaded and new is not base and is_outdated(base, new):
                old_values[owner, "__bases__"] = snapshot.holder.__bases__
    return old_values


MODULES = Modules()
SOURCES.on_run = MODULES.note

OWN_BUILTINS: Final = dict(vars(builtins))
"""The builtins of the grid's own modules, which no patch and no script changes."""
_USED: Final = ("hashlib", "json", "pickle", "platform", "subprocess", "time")
"""The grid needs these modules, but scripts often replace functions in them. An example is
`time.time = lambda: 0`.
"""


def watch(imported: Callable[[types.ModuleType], None]) -> None:
    """Patch the import system to call `MODULES.note` and `imported` after each module's import.

    Both are also called for the modules that are already loaded. The patch also copies the builtins
    and the modules in `_USED`. The grid's own modules use these private copies, so a script's
    monkeypatching doesn't affect the grid.
    """
    execute = SourceFileLoader.exec_module
    copies: dict[str, types.ModuleType] = {}

    def ended(module: types.ModuleType, is_fresh: bool = True, source: bytes | None = None) -> None:
        if module.__name__ in _USED:
            copy = copies[module.__name__] = types.ModuleType(module.__name__)
            vars(copy).update(vars(module))
        MODULES.note(module, is_fresh, source)
        imported(module)

    def exec_module(self: SourceFileLoader, module: types.ModuleType) -> None:
        is_grid_module = module.__name__.startswith(
            ("grid.api.", "grid.ipc.", "grid.platform.", "grid.worker.")
        )
        if is_grid_module:
            vars(module)["__builtins__"] = OWN_BUILTINS
        if (source := SOURCES.source_for(module)) is None:
            execute(self, module)
        else:
            SOURCES.execute(module, source)
        if is_grid_module:
            # Rebind a global such as `time` in the grid's module to the private copy.
            vars(module).update(
                {name: copy for name, copy in copies.items() if name in vars(module)}
            )
        ended(module, source=source)

    # Python omits the import system's frames from tracebacks. Giving our function the import
    # system's file name hides its frame too.
    exec_module.__code__ = exec_module.__code__.replace(
        co_filename="<frozen importlib._bootstrap_external>"
    )
    patches.replace("importlib.machinery.SourceFileLoader.exec_module", lambda _: exec_module)
    compiled.watch(ended)
    for module in list(sys.modules.values()):
        if isinstance(module, types.ModuleType) and module.__name__ != "__main__":
            spec: Any = getattr(module, "__spec__", None)
            if getattr(spec, "_initializing", False) and is_own(spec.origin):
                _after_import(module, ended)
            else:
                ended(module, is_fresh=False)
    on_cell_end(SOURCES.refresh)


def _after_import(module: types.ModuleType, ended: Callable[[types.ModuleType], None]) -> None:
    """Call `ended` at the end of an import that began too early for `watch` to see it.

    This is the import of a module that itself imports `grid`. The import system marks its end only
    by clearing `_initializing` on the module's spec. To intercept that assignment, the spec
    temporarily becomes an instance of a subclass with its own `__setattr__`.
    """
    kind: Any = type(module.__spec__)

    def set_attribute(spec: Any, name: str, value: Any) -> None:
        kind.__setattr__(spec, name, value)
        if name == "_initializing":
            spec.__class__ = kind
            # A module whose import has failed is no longer listed.
            if spec.name in sys.modules:
                ended(module)

    module.__spec__.__class__ = type(kind.__name__, (kind,), {"__setattr__": set_attribute})
