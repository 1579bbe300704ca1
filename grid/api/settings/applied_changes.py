"""Applies a caller's changes to the job's own modules in a worker, and undoes them again.

The caller is the process that has sent the task, which is usually the script. Its changes come as
updates, each with diffs and a copy (see `updates.py`). The rules are:

- A diff is applied once one of its variables' modules is imported, so a task never pays or fails
  for a module that it doesn't import.
- If the diff doesn't suit this worker's modules, the update's copy is used (see `copies.py`).
- If neither can be loaded, the variables stay as they were imported. A call that uses one fails.
- A module's top level must see what it saw in the caller. For the time of its import, the other
  modules are therefore switched to the caller's *view* of that time (see `past_views.py`).
  Switching back discards what the import did to the changed values. The caller has run the same
  import, so its values already include that effect, which must not count twice.
"""

from __future__ import annotations

import contextlib
import importlib
from _thread import get_ident
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, TypeAlias

from grid.api.cache_names import is_cache_name
from grid.api.settings import contents, copies
from grid.api.settings.advice import use_setup
from grid.api.settings.contents import Contents, Kept
from grid.api.settings.module_history import ImportLog
from grid.api.settings.module_snapshot import ModuleSnapshot
from grid.api.settings.sending import addresses, diffs, hashed_keys
from grid.api.settings.sending.addresses import Address
from grid.api.settings.sending.change_groups import value_named
from grid.api.settings.sending.diffs import Values
from grid.api.settings.sending.update_format import Diff, History, Import, Update, View
from grid.api.settings.values.object_graph import GONE, OPAQUE, PLAIN, Node
from grid.api.settings.values.watched_values import Target, WatchedValue, label_of, module_of

COPIED_VALUES_MAX: Final = 200
"""If a copy has more variables, a worker tries the diff first even if its import gave other values.
Such a group comes from a large library, whose objects differ in cached hashes and the like, and
copying all of them would take seconds.
"""
NAMED_MAX: Final = 5
"""A warning names at most this many variables."""


class _Edit:
    """One change that can be undone: to the value of a name, or to the contents of an object.

    `subject` is that name or object. `access` has the functions `read` and `write` for it: it is a
    `ModuleSnapshot` for a name, and the module `contents` for an object. `target` is the variable
    to which it belongs.
    """

    def __init__(
        self, source: _Source, target: Target, subject: Any, access: Any, old: Any, new: Any
    ) -> None:
        self.source = source
        self.target = target
        self.subject = subject
        self.is_name = access is not contents
        self.read = partial(access.read, subject)
        self._write = partial(access.write, subject)
        self.old = old
        self.new = new
        self.is_active = False

    def apply(self, state: Any) -> None:
        self.is_active = True
        self._write(state)

    def revert(self) -> None:
        self.is_active = False
        self._write(self.old)


class _Source:
    """A diff of an update, or of a view if `view` is given, with the progress of applying it."""

    def __init__(self, diff: Diff, update: Update, view: View | None = None) -> None:
        self.diff = diff
        self.update = update
        self.view = view
        self.changed = set(diff.changed)
        """The variables whose edits are shown one by one. Any other is shown if one of these is."""
        self.is_begun = False
        self.has_failed = False
        """True if loading it has failed during an import. It is tried again after all imports."""
        self.is_undated = False
        """True if the caller may have made some of these changes before it imported `grid`."""


_Attempt: TypeAlias = Callable[[_Source], None]


class AppliedChanges:
    """The changes of one caller. `snapshots` and `log` are this worker's, and stay up to date.

    `report` gets a message and the variables that differ from the caller's. `overwritten` counts
    how often each variable has got a caller's value.
    """

    def __init__(
        self,
        updates: list[Update],
        history: History,
        snapshots: dict[str, ModuleSnapshot],
        log: ImportLog,
        report: Callable[[str, Iterable[Target]], None],
        overwritten: Counter[Target],
    ) -> None:
        self.updates = updates
        self.history = history
        self._snapshots = snapshots
        self._log = log
        self._report = report
        self._overwritten = overwritten
        self._sources = [_Source(diff, update) for update in updates for diff in update.diffs]
        self._changed = {target for source in self._sources for target in source.diff.changed}
        self._waiting: dict[str, list[_Source]] = {}
        """The sources that become due when a module is imported."""
        self._due: dict[_Source, None] = {}
        """The sources whose modules are imported, and that are not applied yet."""
        self._undated: list[_Source] = []
        self._missed: list[Target] = []
        """The variables whose earlier values could not be loaded for some import."""
        self._unbound: dict[str, list[tuple[_Source, Target, Any]]] = {}
        """The loaded values of names in each module that is not imported yet."""
        self._copied: set[int] = set()
        """The ids of the updates whose names have copies, because some originals were lacking."""
        self._lacking: dict[str, list[_Source]] = {}
        """The sources whose copies stand in for the objects of each module that is not imported."""
        self._edits: list[_Edit] = []
        self._changes_keys = False
        self._copies_alive: list[Any] = []
        """The copies whose contents originals have taken. A finalizer could close those."""
        self._reset: dict[WatchedValue, None] = {}
        """The values in which `undo` also undoes the changes of tasks."""
        self.targets: set[Target] = set()
        """The variables that have the caller's values, and that `undo` will restore."""
        self._import: Import | None = None
        self._view: View | None = None
        """The caller's import and its view while this worker repeats that import, or else None."""
        self._shown: set[Target] = set()
        self._import_depth = 0
        self._thread = get_ident()

    def begin(self) -> None:
        """Apply the changes to the modules that are imported already."""
        self._settle(self._sources)

    @contextlib.contextmanager
    def tentatively(self) -> Iterator[None]:
        """Apply those changes that can be loaded already, for the time of a block."""
        self._import_depth += 1
        try:
            self.begin()
            yield
        finally:
            self.undo()

    def add(self, modules: list[str]) -> None:
        """Apply the changes to modules whose imports have just ended."""
        for module in modules:
            for source in self._lacking.pop(module, ()):
                if self._view is not None and not self._shown.issuperset(source.diff.changed):
                    self._start_again(source.update)
            for source, target, value in self._unbound.pop(module, ()):
                self._bind(source, {target: value})
            self._check_constants(module)
        self._settle([source for module in modules for source in self._waiting.pop(module, ())])

    def _start_again(self, update: Update) -> None:
        """Replace an update's copy, because a module has just got other objects than the copy's.

        The copy stood in for that module's objects. Its diffs can now refer to the real ones.
        """
        for source in self._withdraw(update):
            if source.is_begun:
                source.is_begun = False
                self._due[source] = None
                self.targets -= set(source.diff.changed)

    def _withdraw(self, update: Update) -> list[_Source]:
        """Undo and forget all that was applied of an update, and return its sources."""
        sources = [source for source in self._sources if source.update is update]
        self._discard(sources)
        self._copied.discard(id(update))
        for waiting in self._unbound.values():
            waiting[:] = [entry for entry in waiting if entry[0] not in sources]
        return sources

    # ---- loading ----

    def _is_imported(self, target: Target) -> bool:
        return module_of(target[0]) in self._snapshots

    def _settle(self, sources: Iterable[_Source] = ()) -> None:
        """Add those of the `sources` that have become due, and load all that are due and shown."""
        for source in sources:
            targets = *source.diff.changed, *source.diff.values
            if targets and not any(map(self._is_imported, targets)):
                for module in {module_of(owner): None for owner, _ in targets}:
                    self._waiting.setdefault(module, []).append(source)
            elif not source.is_begun:
                is_early = any(module_of(owner) in self.history.early for owner, _ in targets)
                source.is_undated = is_early and not self._agrees(source.diff.values)
                if source.is_undated:
                    self._undated.append(source)
                    self._changed |= {
                        each for each in source.diff.values if not self._agrees([each])
                    }
                self._due[source] = None
        # Loading a source may import modules, and so call this method again.
        for source in list(self._due):
            must_wait = source.is_begun or (source.has_failed and self._import_depth > 0)
            if not must_wait and self._is_shown(source) and self._load(source):
                self._due.pop(source, None)

    def _load(self, source: _Source) -> bool:
        """Apply a source. Return False if that must be tried again after the present import."""
        source.is_begun = True
        for value in self._values(source.diff.values):
            value.hold()
        # A pickle may fail only because it needs a class of the module that is being imported.
        may_retry = self._import_depth > 0 and source.view is None
        errors = []
        for attempt in self._attempts(source):
            try:
                attempt(source)
            # Unpickling runs the user's own code, which may raise anything.
            except Exception as error:
                errors.append(f"{type(error).__name__}: {error}")
                self._discard([source])
                # A diff that doesn't suit this worker is the last resort, so it waits for a retry.
                if may_retry and not self._agrees(source.diff.needed):
                    break
            else:
                self._finish(source)
                return True
        if may_retry:
            source.is_begun, source.has_failed = False, True
            return False
        if source.view is not None:
            # The import may well not use these values, which `_check_constants` finds out.
            self._missed += source.diff.changed
        elif source.changed:
            # Any of these may give a wrong result, so none is left out.
            names = ", ".join(map(label_of, source.diff.changed))
            self._report(
                f"tasks see {names} as imported, because the script's "
                f"changes can't be loaded in a worker ({errors[0]}). "
                + use_setup("If tasks need them, make them"),
                source.diff.changed,
            )
        return True

    def _discard(self, sources: list[_Source]) -> None:
        """Undo and forget the edits of these sources."""
        for edit in reversed(self._edits):
            if edit.source in sources and edit.is_active:
                edit.revert()
        self._edits = [edit for edit in self._edits if edit.source not in sources]

    def _attempts(self, source: _Source) -> Iterator[_Attempt]:
        """Yield the ways in which a source can be applied, the best one first."""
        diff = source.diff
        has_diff, has_copy = diff.data is not None, source.update.copy is not None
        missing = [target for target in diff.needed if not self._is_imported(target)]
        if has_diff and not any(self._may_be_unneeded(target, diff) for target in missing):
            # The attempt that needs such a module reports its error.
            with contextlib.suppress(Exception):
                self._import_needed(source)
        is_exact = len(source.update.copied) > COPIED_VALUES_MAX or self._is_exact(diff)
        if has_diff and is_exact:
            yield self._apply_diff
        if has_copy:
            yield self._apply_copy
        if source.is_undated:
            self._warn_of_early_changes(diff.values)
        if has_diff and not is_exact:
            yield self._apply_unsuited_diff

    def _apply_unsuited_diff(self, source: _Source) -> None:
        self._apply_diff(source)
        differing = [target for target in source.diff.needed if not self._agrees([target])]
        if differing and source.changed and source.view is None and not source.is_undated:
            self._report(
                f"tasks may see another {_names(source.diff.changed)} than the script, because "
                f"a worker's import gives {_names(differing)} other contents, and no copy can "
                f"take its place. {use_setup('If that matters, assign it')}",
                self._plain(differing),
            )

    def _is_exact(self, diff: Diff) -> bool:
        """Return True if a diff will give this worker the caller's values."""
        return (
            all(map(self._is_imported, diff.needed))
            and self._agrees(diff.needed)
            and all(map(_is_restorable, self._values(diff.reset)))
        )

    def _may_be_unneeded(self, target: Target, diff: Diff) -> bool:
        """Return True if a diff relies on a module that tasks may never need.

        A module that has made an object is imported for it, as it would be for a class. But the
        module may also have received the object from the script, as by `from config import ARGS`.
        """
        entry = self.history.imports.get(module_of(target[0]))
        if target in diff.values or entry is None:
            return True
        past = [each for earlier in entry.before.past for each in earlier.changed]
        return not {*entry.before.shown, *past}.isdisjoint(diff.changed)

    def _values(self, targets: Iterable[Target]) -> list[WatchedValue]:
        return [value for target in targets if (value := value_named(self._snapshots, target))]

    def _agrees(self, targets: Iterable[Target]) -> bool:
        """Return True if the import gave this worker the caller's values for these variables."""
        return all(
            (value := value_named(self._snapshots, target)) is not None
            and addresses.agrees(value, self.history.signatures.get(target))
            for target in targets
            if self._is_imported(target)
        )

    def _import_needed(self, source: _Source) -> None:
        for target in source.diff.needed:
            if not self._is_imported(target):
                importlib.import_module(module_of(target[0]))

    def _node_at(self, address: Address) -> Node | None:
        target, number = address
        value = value_named(self._snapshots, target)
        node = addresses.nodes_by_address(value).get(number) if value else None
        return node if node is not None and node.get() is not GONE else None

    def _original_at(self, address: Address) -> Any:
        if (node := self._node_at(address)) is None:
            raise LookupError(f"the import gave this worker another {label_of(address[0])}")
        return node.get()

    def _apply_diff(self, source: _Source) -> None:
        self._import_needed(source)
        data = source.diff.data or b""
        edit = partial(self._edit, source)
        self._bind(
            source, diffs.load_diff(data, self._original_at, edit, self._copies_alive.append)
        )

    def _apply_copy(self, source: _Source) -> None:
        update = source.update
        copy = copies.load(update.copy or b"", self._snapshots)
        # Loading the copy may have imported the modules that the diff was lacking.
        needed = source.diff.needed
        if source.diff.data is not None and needed and self._is_exact(source.diff):
            with contextlib.suppress(Exception):
                self._apply_diff(source)
                return
        others = [each for each in self._sources if each.update is update and each is not source]
        # An object without an original here remains a copy. That is harmless only if its module is
        # not imported yet, and no change refers to it. That module then keeps its own object.
        absent = {id(part): at[0] for part, at, _ in copy.origins if not self._node_at(at)}
        unpaired = [each for each in absent.values() if self._is_imported(each) or each in needed]
        # Such a module would also pick up an outdated original that the copy replaces.
        if absent and copies.replaces_originals(copy, self._node_at):
            unpaired = [*absent.values()]
        # The variables of an earlier diff are right already, and tasks may be using them.
        done = {
            target
            for each in others
            if each.is_begun and (not unpaired or self._agrees(each.diff.values))
            for target in (*each.diff.changed, *each.diff.values)
        }
        # The objects of two copies must not be mixed, so this one replaces an earlier one.
        if id(update) in self._copied:
            self._withdraw(update)
            done = set()
        writable = {*(update.copied or copy.targets())} - done
        values = {
            target: value
            for target, value in copy.values.items()
            if target not in done and (unpaired or id(value) not in absent)
        }
        edit = partial(self._edit, source)
        keep = self._copies_alive.append
        values = copies.merge(copy._replace(values=values), writable, self._node_at, edit, keep)
        source.changed |= {target for each in others for target in each.diff.changed}
        # An update that overwrites no originals only binds names.
        if not update.copied:
            source.changed |= values.keys()
            self._changed |= values.keys()
        self._bind(source, values)
        self._record([*writable, *values])
        for each in others:
            targets = *each.diff.changed, *each.diff.needed
            if not each.is_begun and all(map(self._is_imported, targets)):
                each.is_begun = True
                self._finish(each)
        if unpaired:
            self._copied.add(id(update))
        for module in {module_of(each[0]) for each in unpaired if not self._is_imported(each)}:
            self._lacking.setdefault(module, []).append(source)
        if unpaired and not update.is_whole:
            subject = _names(source.diff.changed or source.diff.values)
            self._report(
                f"in tasks, the objects in {subject} may be copies of those in {_names(unpaired)}, "
                "since a worker's import gives it other objects than the script has. If tasks "
                "compare them by identity, use names or numbers as keys",
                (),
            )

    def _edit(self, source: _Source, address: Address, state: Any, kept: Kept | None) -> None:
        """Give an original new contents, or those of a copy if `kept` is not None."""
        original = self._original_at(address)
        node = self._node_at(address)
        assert node is not None
        if self._is_spared(node):
            return
        node.value.hold()
        # Unpickling a singleton may have overwritten the original already.
        old = node.recorded() if _has_record(node) else contents.read(original)
        if kept is not None and not contents.fits(original, state):
            raise TypeError(
                f"the {type(state).__name__} in {label_of(address[0])} has another form"
            )
        self._changes_keys |= hashed_keys.is_in_key(node)
        new = state if kept is None else contents.read_keeping(state, old, kept)
        self._add_edit(_Edit(source, address[0], original, contents, old, new))
        if kept is not None:
            self._copies_alive.append(state)

    def _bind(self, source: _Source, values: Values) -> None:
        """Assign the caller's values to names, or keep them until their modules are imported."""
        for target, value in values.items():
            owner, name = target
            if (snapshot := self._snapshots.get(owner)) is not None:
                self._add_edit(
                    _Edit(source, target, name, snapshot, snapshot.original(name), value)
                )
                self.targets.add(target)
            elif not self._is_imported(target):
                self._unbound.setdefault(module_of(owner), []).append((source, target, value))

    def _add_edit(self, edit: _Edit) -> None:
        self._edits.append(edit)
        if self._is_shown(edit.source, edit):
            edit.apply(edit.new)

    def _finish(self, source: _Source) -> None:
        """Undo the changes of tasks that the source's edits have not overwritten."""
        if source.view is None:
            values = self._values(source.diff.reset)
            self._reset |= dict.fromkeys(values)
            self._undo_tasks(values)
            self._record([*source.diff.changed, *source.diff.reset])

    def _record(self, targets: list[Target]) -> None:
        self.targets.update(targets)
        self._overwritten.update(set(targets))

    def _undo_tasks(self, values: Iterable[WatchedValue]) -> None:
        """Give the originals in these values their imported contents, unless an edit is active."""
        edited_ids = None
        for value in values:
            value.refresh()
            for node in value.version.changed if value.version else ():
                if edited_ids is None:
                    edited_ids = {id(edit.subject) for edit in self._edits if edit.is_active}
                part = node.get()
                if id(part) not in edited_ids and _has_record(node) and not self._is_spared(node):
                    contents.write(part, node.recorded())

    def _is_spared(self, node: Node) -> bool:
        """Return True if a table that the caller has not changed may keep what tasks have stored.

        The small values beside a changed one are normally reset too. But in two cases nobody would
        fill such a table again:

        - It was filled by a module that only tasks import, as when a plugin registers itself.
        - It is empty in the caller, and a task has assigned one of the module's names. That may be
          a flag which says that the table is loaded.
        """
        target = node.value.target
        if target in self._changed or node.role is not PLAIN or not self.history.signatures:
            return False
        if (module := self._log.by_imports.get(target)) and module not in self.history.imports:
            return True
        _, attributes, _, items = contents.split(node.kind, node.contents)
        # A table whose name marks it as a cache is expected to fill itself again.
        may_be_loaded = not (attributes or items or is_cache_name(label_of(target)))
        rebound = self._snapshots[target[0]].rebound()
        return may_be_loaded and any((target[0], name) not in self.targets for name in rebound)

    # ---- imports ----

    def _is_shown(self, source: _Source, edit: _Edit | None = None) -> bool:
        """Return True if the present view includes this edit of a source, or any of its edits."""
        if source.view is not None or self._view is None:
            return source.view is self._view
        if edit and edit.target in source.changed and (edit.is_name or not source.is_undated):
            return edit.target in self._shown
        if source.is_undated:
            # A change that went unnoticed may have come after the import of an early module.
            is_early = self._import is not None and self._import.module in self.history.early
            is_noticed = edit.target in source.diff.reset if edit else bool(source.diff.reset)
            return is_noticed or not is_early
        if not (source.changed or source.diff.values):
            return True
        return not self._shown.isdisjoint(source.changed)

    @contextlib.contextmanager
    def importing(self, module: str) -> Iterator[None]:
        """Give the block, which imports `module`, the view that the caller's import had."""
        # A task's reload must see the present. So must an import in one of a task's own threads,
        # because the other threads go on using the modules.
        entry = self.history.imports.get(module)
        is_present = module in self._snapshots or get_ident() != self._thread
        has_view = entry is not None and entry is not self._import and not is_present
        # The module is in `sys.modules` already, and empty, while its view is being loaded.
        self._import_depth += 1
        try:
            with self._showing(entry, module) if entry and has_view else contextlib.nullcontext():
                yield
        finally:
            self._import_depth -= 1
            self._settle()

    @contextlib.contextmanager
    def _showing(self, entry: Import, module: str) -> Iterator[None]:
        # If the import begins as it did in the caller, it makes the later changes itself.
        is_repeated = module == entry.module and self._snapshots.keys().isdisjoint(entry.suspects)
        view = self._choose(entry.before if is_repeated else entry.after)
        outer = self._import, self._view
        saved = {edit: edit.read() for edit in self._edits if edit.is_active}
        self._switch(entry, view, {})
        past = [_Source(diff, Update((diff,)), view) for diff in view.past]
        try:
            self._settle(past)
            yield
        finally:
            self._switch(*outer, saved)
            for source in past:
                source.is_begun = True
                self._due.pop(source, None)
            self._discard(past)
            # An import that was shown the present value has made its own change a second time.
            for source in self._sources:
                for target in source.changed.intersection(view.doubtful):
                    if self._log.by_imports.get(target) == entry.module:
                        self._start_again(source.update)

    def _choose(self, view: View) -> View:
        """Return a view in which no variable is both shown and has an earlier value."""
        shown = set(view.shown)
        loaded = shown & self.targets
        past = [diff for diff in view.past if not loaded.issuperset(diff.changed)]
        shown -= {target for diff in past for target in diff.changed}
        return View(tuple(shown), tuple(past), view.doubtful)

    def _switch(self, entry: Import | None, view: View | None, saved: dict[_Edit, Any]) -> None:
        """Apply only the edits of a view, or of the present for None. Some have `saved` states."""
        self._revert()
        self._import, self._view = entry, view
        self._shown = set(view.shown if view else ())
        for edit in self._twice_for_keys(self._edits):
            if self._is_shown(edit.source, edit):
                edit.apply(saved.get(edit, edit.new))

    def _twice_for_keys(self, edits: list[_Edit]) -> list[_Edit]:
        """Return the edits, twice in a row if the first round may change hashes."""
        return edits + edits if self._changes_keys else edits

    def _revert(self) -> None:
        active = [edit for edit in reversed(self._edits) if edit.is_active]
        for edit in self._twice_for_keys(active):
            edit.revert()

    def _check_constants(self, module: str) -> None:
        """Warn if a doubtful view has given a module other values than it has in the caller."""
        undated = [target for each in self._undated for target in each.diff.changed]
        doubtful = (*self._view.doubtful, *undated, *self._missed) if self._view else ()
        causes = [target for target in doubtful if module_of(target[0]) != module]
        is_early = module in self.history.unobserved
        expected = self.history.constants.get(module, {}) if causes or is_early else {}
        own = addresses.constants_in(self._snapshots, expected)
        differing = [target for target in own if own[target] != expected[target]]
        if differing and is_early:
            self._warn_of_early_changes(differing)
        elif differing:
            self._report(
                f"{_names(differing)} has one value in the script, but tasks have another "
                "value. They import that module again, and may see a later change to "
                f"{_names(causes)} there. If that matters, compute the value in a function",
                self._plain(differing),
            )

    def _warn_of_early_changes(self, targets: Iterable[Target]) -> None:
        self._report(
            f"{_names(targets)} has one value in the script, but tasks have another value. They "
            "miss the changes that the script makes before it imports grid. If it makes any, "
            "import grid first",
            self._plain(targets),
        )

    def _plain(self, targets: Iterable[Target]) -> list[Target]:
        """Leave out the values with libraries' objects, whose pickles may differ for no reason."""
        return [
            target
            for target in targets
            if not any(
                node.role is OPAQUE
                for value in self._values([target])
                for node in value.baseline.nodes
            )
        ]

    # ---- undoing ----

    def unapplied(self) -> list[Update]:
        """Return the updates with changes to modules that this worker has not imported."""
        return [
            update
            for update in self.updates
            if not all(
                self._is_imported(target) for diff in update.diffs for target in diff.changed
            )
        ]

    def commit(self, targets: tuple[Target, ...]) -> None:
        """Never undo the contents of these variables' values, on which `grid.setup` has built."""
        snapshots = [(self._snapshots.get(owner), name) for owner, name in targets]
        values = [snapshot.watched.get(name) for snapshot, name in snapshots if snapshot]
        committed = {value.target for value in values if value}
        self._edits = [edit for edit in self._edits if edit.is_name or edit.target not in committed]
        self._reset = {value: None for value in self._reset if value.target not in committed}

    def contents_left_by_tasks(self) -> list[tuple[Any, Contents]]:
        """Return the changed originals that `undo` would reset, each with its present contents."""
        left = []
        for value in self._reset:
            value.refresh()
            nodes = value.version.changed if value.version else []
            parts = [node.get() for node in nodes if node.role is PLAIN]
            left += [(part, contents.read(part)) for part in parts if part is not GONE]
        return left

    def undo(self) -> None:
        """Restore the names and the originals."""
        self._revert()
        self._edits = []
        self._undo_tasks(self._reset)


def _has_record(node: Node) -> bool:
    """Return True if an original can be given its imported contents again."""
    return node.role is PLAIN and not any(part.get() is GONE for part in (node, *node.children()))


def _is_restorable(value: WatchedValue) -> bool:
    value.refresh()
    return all(map(_has_record, value.version.changed if value.version else ()))


def _names(targets: Iterable[Target]) -> str:
    labels = list(dict.fromkeys(map(label_of, targets)))
    others = f" and {len(labels) - NAMED_MAX} more" if len(labels) > NAMED_MAX else ""
    return ", ".join(labels[:NAMED_MAX]) + others
