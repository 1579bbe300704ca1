"""Converts to and from the record that release 0.12.0 sends with the changes to modules.

That release sends only a copy of the changed values, and the entry "module history". The entry is
(a pickle of (a pickle of `origins`, `imports`, early changes), CRCs, `numbers`):

- `origins` maps the place of an object in the copy to (the place of its original, whether that
  variable has changed). A place is (variable, path), and `x["a"][0].b` has the path
  `("a", 0, ("b",))`.
- `imports` has the changes that had been made when each module was imported. Their values are the
  values of that time, or one of the markers `...` and `NotImplemented` for the present value.
- `numbers` has the numbers that the imports gave to the modules' names.

Earlier releases send no such entry, and ignore it.
"""

from __future__ import annotations

import pickle
from typing import Any, TypeAlias

from grid.api.call_types import SCALARS
from grid.api.pickling.pickler import cloud_dumps
from grid.api.settings import addresses, contents
from grid.api.settings.change_groups import value_at
from grid.api.settings.copies import Copy, Loader
from grid.api.settings.diffs import Origin, Values
from grid.api.settings.module_history import ImportLog
from grid.api.settings.module_snapshot import ModuleSnapshot
from grid.api.settings.object_graph import IMMUTABLE, PLAIN, ROLES, Node
from grid.api.settings.sources import SOURCES
from grid.api.settings.update_format import Diff, History, Import, Update, View
from grid.api.settings.watched_values import Target

Entry: TypeAlias = tuple[bytes, dict[Target, int], Values]
_Path: TypeAlias = tuple[Any, ...]


def dump(
    updates: list[Update], history: History, snapshots: dict[str, ModuleSnapshot], log: ImportLog
) -> Entry:
    """Return the entry with which a worker of 0.12.0 updates the variables' own objects in place,
    and imports each module with the numbers and strings of its time.
    """
    copied = [target for update in updates if update.copy for target in update.copied]
    values = [value for target in copied if (value := value_at(snapshots, target))]
    origins = {
        ((owner, name), ()): ((value.target, ()), True)
        for value in values
        for owner, name in value.names
        if snapshots[owner].read(name) is value.root
    }
    imports: dict[str, Values] = {}
    for logged in list(log.imports.values()):
        view = history.imports[logged.modules[-1]].after
        past = [target for diff in view.past for target in diff.changed]
        changes: Values = dict.fromkeys([*view.shown, *past], ...)
        for target, change in logged.before.changes.items():
            if type(change.bound) in SCALARS and change.is_same(logged.after.changes.get(target)):
                changes[target] = change.bound
        imports |= dict.fromkeys(logged.modules, changes)
    record: Any = pickle.dumps(origins, 5), imports, {}
    return cloud_dumps(record), dict.fromkeys(copied, 0), {}


def load(state: bytes | None, entry: Entry | None) -> tuple[list[Update], History, Loader]:
    """Convert an earlier release's entries. Loading the copy also runs its reloaded modules."""
    pickled_origins, imports, early = pickle.loads(entry[0]) if entry else (None, {}, {})
    places = pickle.loads(pickled_origins) if pickled_origins else {}
    views = {id(changes): _view(changes) for changes in imports.values()}
    entries = {key: Import("", view, view) for key, view in views.items()}
    numbers: dict[str, dict[Target, int]] = {}
    for target, number in entry[2].items() if entry else ():
        numbers.setdefault(target[0], {})[target] = addresses.hash_of_constant(number)
    history = History(
        {module: entries[id(changes)] for module, changes in imports.items()},
        {},
        numbers,
    )

    def load_copy(data: bytes, snapshots: dict[str, ModuleSnapshot]) -> Copy:
        values, sources = pickle.loads(data)
        SOURCES.run(SOURCES.sent or sources)
        return Copy(values, _origins(values, places, snapshots), snapshots)

    # The first diff is due at once. Each other applies the copy again at a module's import.
    later = dict.fromkeys(target for (target, _), _ in places.values())
    diffs = [Diff((), None), *(Diff((target,), None) for target in later)]
    # The modules that loading the copy imports or runs again must see the early changes.
    updates = [
        Update((_constant_diff(*each),)) for each in early.items() if type(each[1]) in SCALARS
    ]
    return [*updates, Update(tuple(diffs), state)] if state else [], history, load_copy


def _constant_diff(target: Target, value: Any) -> Diff:
    return Diff((target,), pickle.dumps(({target: value},), 5))


def _view(changes: Values) -> View:
    is_present = {
        target: value is ... or value is NotImplemented for target, value in changes.items()
    }
    shown = tuple(target for target in changes if is_present[target])
    past = [
        _constant_diff(target, value) for target, value in changes.items() if not is_present[target]
    ]
    return View(shown, tuple(past), shown)


def _origins(
    values: Values, places: dict[Any, Any], snapshots: dict[str, ModuleSnapshot]
) -> list[Origin]:
    origins: dict[int, Origin] = {}
    for (target, path), ((origin_target, origin_path), _) in places.items():
        value = value_at(snapshots, origin_target)
        if value is None or target not in values:
            continue
        part = _follow(values[target], path)
        node = _follow(value.baseline.nodes[0].contents[0], origin_path)
        if type(node) is Node and node.role is not IMMUTABLE and node.value is value:
            is_plain = node.role is PLAIN and contents.has_own_pickling(node.kind)
            kept = tuple(contents.split(node.kind, node.contents).attributes) if is_plain else ()
            origins[id(part)] = part, addresses.address_of(node), kept
    return list(origins.values())


def _follow(part: Any, path: _Path) -> Any:
    """Return the object or the node to which a path leads, or None."""
    for step in path:
        is_node = type(part) is Node
        kind: Any = part.kind if is_node else type(part)
        attributes: dict[str, Any] = {}
        if issubclass(kind, tuple):
            items = part.contents if is_node else tuple(part)
        elif ROLES[kind] is PLAIN:
            flat = part.contents if is_node else contents.read(part)
            _, attributes, slots, items = contents.split(kind, flat)
            attributes |= dict(zip(contents.slot_names(kind), slots, strict=True))
        else:
            return None
        if type(step) is tuple:
            part = attributes.get(step[0])
        elif contents.native_base(kind) in contents.MAPPINGS:
            part = next(
                (
                    item
                    for key, item in contents.pairs(items)
                    if type(key) in (str, int) and key == step
                ),
                None,
            )
        else:
            part = items[step] if step < len(items) else None
    return part
