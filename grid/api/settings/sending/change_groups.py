"""Divides the changes to a job's modules into the groups that must be pickled together.

An object keeps its identity only within one pickle. A diff refers to originals by their addresses,
so two changes need one diff only if they share a *new* object. A copy duplicates the originals too,
so it also includes the unchanged values that share any of them. See `updates.py` for these terms.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterable, Iterator
from typing import Final, NamedTuple

from grid.api.settings import contents
from grid.api.settings.module_snapshot import (
    NOT_REBOUND,
    Change,
    Changes,
    ModuleSnapshot,
    graphs_of,
)
from grid.api.settings.sending import hashed_keys
from grid.api.settings.values.object_graph import DEFINITION, GONE, OPAQUE, PLAIN, original
from grid.api.settings.values.watched_values import (
    QUICK_BYTES_MAX,
    Target,
    WatchedValue,
    module_of,
)

UNCHANGED_BYTES_MAX: Final = 4 << 20
"""A copy includes an unchanged value that shares objects with it only up to this size."""
UNOBSERVED_VALUES_MAX: Final = 256
UNOBSERVED_BYTES_MAX: Final = 1 << 20
"""The limits for the values that are sent only because their changes may have gone unnoticed."""
_HIDDEN_OBJECTS: Final = "hidden objects"
"""This stands for the insides of all objects that we can't look into. Any two of those may share
parts, as a model and its optimizer do.
"""


class Group(NamedTuple):
    """The variables of one copy."""

    diffs: list[Changes]
    """The changes, divided into those of each diff."""
    values: list[WatchedValue]
    """The changed values, and the unchanged ones that share objects with the group."""
    is_whole: bool
    """False if a large value shares objects with the group, and was left out."""


class _Partition:
    """A union-find structure."""

    def __init__(self) -> None:
        self._parents: dict[Hashable, Hashable] = {}

    def find(self, element: Hashable) -> Hashable:
        while (parent := self._parents.setdefault(element, element)) != element:
            grandparent = self._parents[element] = self._parents[parent]
            element = grandparent
        return element

    def join(self, element: Hashable, other: Hashable) -> None:
        self._parents[self.find(element)] = self.find(other)


def value_at(snapshots: dict[str, ModuleSnapshot], target: Target) -> WatchedValue | None:
    """Return the value that was first found through a variable, if there is one."""
    value = value_named(snapshots, target)
    return value if value is not None and value.target == target else None


def value_named(snapshots: dict[str, ModuleSnapshot], target: Target) -> WatchedValue | None:
    """Return the value that the import gave a variable, even if another variable had it first.

    Which variable comes first depends on the order of imports, which may differ in a worker.
    """
    snapshot = snapshots.get(target[0])
    return snapshot.watched.get(target[1]) if snapshot else None


def is_in_place(change: Change) -> bool:
    """Return False if a variable's only change is that it was rebound."""
    return change.version is not None or change.bound is NOT_REBOUND


def small_neighbours(snapshots: dict[str, ModuleSnapshot], changes: Changes) -> Iterator[Target]:
    """Yield the small values of each module or class in which one has changed in place.

    A worker resets those too. The script may have cleared a table that depends on its change. That
    is no change to the script's empty table, but it is one to a table that tasks have filled.
    """
    changed = [value_at(snapshots, target) for target, change in changes.items() if change.version]
    for owner in {value.target[0]: None for value in changed if value and value.is_small()}:
        for value in snapshots[owner].own:
            if _is_within(value, QUICK_BYTES_MAX) and value.is_complete():
                yield value.target


def plain_values(snapshots: dict[str, ModuleSnapshot], modules: list[str]) -> Iterator[Target]:
    """Yield the first values of these modules that hold no library's object, within the limits."""
    wanted = set(modules)
    chosen = [each for owner, each in list(snapshots.items()) if module_of(owner) in wanted]
    values = [value for snapshot in chosen for value in snapshot.own]
    bytes_left = UNOBSERVED_BYTES_MAX
    for value in values[:UNOBSERVED_VALUES_MAX]:
        size = _size_of(value, bytes_left)
        # A part that can't be read, such as a lock, doesn't count.
        opaque = [node for node in value.baseline.watched if node.role is OPAQUE]
        if size <= bytes_left and not any(node.checksum.is_complete for node in opaque):
            bytes_left -= size
            yield value.target


def _is_within(value: WatchedValue, bytes_max: int) -> bool:
    return _size_of(value, bytes_max) <= bytes_max


def _size_of(value: WatchedValue, bytes_max: int) -> int:
    """Return a value's size with the contents of its strings. Counting stops beyond `bytes_max`."""
    size = value.size
    for node in value.baseline.nodes:
        if size > bytes_max:
            break
        size += sum(len(part) for part in node.contents if type(part) in (str, bytes))
    return size


def _sharers(value: WatchedValue) -> Iterator[tuple[WatchedValue, bool]]:
    """Yield the values that a copy of `value` should include, each with whether it must."""
    for lender in value.lenders():
        yield lender, False
    changed = value.version.changed if value.version else []
    # Such an object, like a generator of random numbers, is replaced in every value that holds it.
    replaced = {node for node in changed if not contents.is_updatable(node.get())}
    for borrower in value.borrowers:
        borrowed = [node for node in borrower.baseline.borrowed if node.value is value]
        # A worker always finds a variable's own object, so a value that holds only that is safe.
        is_safe = all(node.get() is value.root for node in borrowed) and not value.is_received
        if changed or not is_safe:
            yield borrower, not replaced.isdisjoint(borrowed)


def with_lenders(values: Iterable[WatchedValue]) -> dict[WatchedValue, None]:
    """Return these values, and those whose objects they hold, directly or not."""
    found = dict.fromkeys(values)
    pending = list(found)
    for value in pending:
        new = [lender for lender in value.lenders() if lender not in found]
        found |= dict.fromkeys(new)
        pending += new
    return found


def by_new_objects(changes: Changes) -> list[Changes]:
    """Divide changes into the groups that share no new objects."""
    partition = _Partition()
    for target, change in changes.items():
        nodes = [node for graph in graphs_of(change) for node in graph.nodes]
        for node in nodes:
            if node.role in (PLAIN, OPAQUE) and (part := node.get()) is not GONE:
                partition.join(id(part), target)
        if any(node.role is OPAQUE for node in nodes):
            partition.join(_HIDDEN_OBJECTS, target)
        borrowed = [node for graph in graphs_of(change) for node in graph.borrowed]
        changed = change.version.changed if change.version else []
        # A change to a key must travel with the tables that may hold it (see `hashed_keys.py`).
        keys = filter(hashed_keys.is_in_key, changed + borrowed)
        for value in with_lenders(node.value for node in keys):
            partition.join(value, target)
    groups: dict[Hashable, Changes] = {}
    for target, change in changes.items():
        groups.setdefault(partition.find(target), {})[target] = change
    return list(groups.values())


def lenders_to(change: Change) -> dict[WatchedValue, None]:
    """Return the values whose originals a change refers to.

    A new object counts too, if a later import has made it an original.
    """
    nodes = [node for graph in graphs_of(change) for node in (*graph.nodes, *graph.borrowed)]
    originals = [original(node.get()) for node in nodes if node.role is not DEFINITION]
    return {node.value: None for node in originals if node is not None}


def divide(
    snapshots: dict[str, ModuleSnapshot],
    changes: Changes,
    required: Container[Target],
    excluded: Container[Target],
) -> list[Group]:
    """Return the groups for `changes`.

    They include the imported values of the `required` variables, and never those of the `excluded`.
    """
    # 1. Find the values that the changes use. Each entry is (its user, the value, is it required).
    pending: list[tuple[Hashable, WatchedValue, bool]] = []
    for target, change in changes.items():
        if (is_in_place(change) or target in required) and (value := value_at(snapshots, target)):
            pending.append((target, value, True))
        pending += [(target, lender, False) for lender in lenders_to(change)]
    # 2. Join the changes and the values that share anything. `pending` grows during the loop.
    copies = _Partition()
    values: dict[WatchedValue, None] = {}
    left_out: list[tuple[Hashable, WatchedValue]] = []
    for holder, value, is_required in pending:
        if value.target in excluded or value_at(snapshots, value.target) is not value:
            continue
        if value not in values:
            if not (is_required or value.version or _is_within(value, UNCHANGED_BYTES_MAX)):
                left_out.append((holder, value))
                continue
            values[value] = None
            pending += [(value, *sharer) for sharer in _sharers(value)]
        copies.join(value, holder)
    diffs = by_new_objects(changes)
    for first, *others in diffs:
        for target in others:
            copies.join(target, first)
    # 3. Collect the members of each group.
    incomplete = {copies.find(holder) for holder, value in left_out if value not in values}
    groups: dict[Hashable, Group] = {}
    for diff_changes in diffs:
        root = copies.find(next(iter(diff_changes)))
        groups.setdefault(root, Group([], [], root not in incomplete)).diffs.append(diff_changes)
    for value in values:
        groups[copies.find(value)].values.append(value)
    return list(groups.values())
