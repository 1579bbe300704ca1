"""Turns a caller's changes to its modules into updates, which a worker can apply one by one.

The problem. A worker has imported the same modules, so it has its own version of each *original*,
which is an object that an import left in a module. Anything may refer to those: other variables, a
closure, a default argument, the keys of a table. If a changed value arrived as a copy, its objects
would no longer be those of the other values.

The approach. A change is sent as a *diff*, with the new contents of each changed original and the
new values of rebound names. It refers to originals by their addresses, so the worker uses its own
and no object is duplicated. Unchanged objects don't travel, and need not even be picklable.

For example, `roads.py` has `CITIES` and a `TOLL` whose keys are pairs of those cities. After
`TOLL[paris, rome] = 3`, the diff has the new items of `TOLL`, with the address of each city.

A diff is only right for a worker whose import gave the same values. An import may compute a time or
a random number, though, and a worker may lack some of the modules. So an update also has a *copy*
of the variables, with those that share objects with them, and says which original each object in
it stands for.

Variables that share no objects are pickled separately (see `change_groups.py`), so one that can't
be sent or loaded doesn't affect the others.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import types
from typing import Any, Final, TypeAlias

from grid.api.cache_names import is_cache_name
from grid.api.errors import warn
from grid.api.module_lookup import top_package
from grid.api.pickling import own_variables
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings import contents
from grid.api.settings.advice import use_setup
from grid.api.settings.module_snapshot import (
    NOT_REBOUND,
    Change,
    Changes,
    ModuleSnapshot,
    are_same,
    graphs_of,
)
from grid.api.settings.sending import change_groups, hashed_keys
from grid.api.settings.sending.addresses import Address, address_of
from grid.api.settings.sending.change_groups import Group, is_in_place, lenders_to
from grid.api.settings.sending.diffs import Edit, Values, Writer, is_raw
from grid.api.settings.sending.update_format import Diff, Update
from grid.api.settings.values.object_graph import GONE, ORIGINALS, PLAIN, Node, original
from grid.api.settings.values.watched_values import Target, WatchedValue, label_of

DOUBLED_BYTES_MAX: Final = 256 << 10
"""Beside a copy above this size, the diffs are left out if they would merely repeat most of it."""
Unsent: TypeAlias = dict[Target, tuple[list[str], str]]
"""Maps a variable whose change can't be sent to the changed keys and attributes, and a message."""


@functools.lru_cache(1)
def _held_by_libraries(_modules: int, _originals: int) -> set[int]:
    """Return the ids of the originals that are also globals of libraries, such as `sys.path`.

    A worker must not overwrite its own. The arguments only tell when to search again.
    """
    held_ids: set[int] = set()
    for module in list(sys.modules.values()):
        if type(module) is types.ModuleType and not is_user_code(module.__name__):
            held_ids |= ORIGINALS.keys() & map(id, list(vars(module).values()))
    return {key for key in held_ids if ORIGINALS[key].kind.__module__ == "builtins"}


def shared_address(part: Any) -> Address | None:
    """Return the address of an original that stands for the same object in a worker, or None."""
    node = original(part)
    if node is None or id(part) in _held_by_libraries(len(sys.modules), len(ORIGINALS)):
        return None
    return address_of(node)


def kept_of(part: Any) -> contents.Kept:
    """Return the parts of an original that a worker keeps if its class doesn't pickle them."""
    node = ORIGINALS[id(part)]
    if node.role is not PLAIN or is_raw(type(part)) or node.kind is not type(part):
        return ()
    return contents.unchanged_keys(part, node.recorded())


class Updates:
    """Makes the updates of one process.

    `snapshots` are its own, by owner. The `touched` originals are sent even if they are unchanged
    (see `ImportLog.touched`). Both stay up to date.
    """

    def __init__(
        self, snapshots: dict[str, ModuleSnapshot], touched: dict[Target, dict[Node, None]]
    ) -> None:
        self._snapshots = snapshots
        self._touched = touched
        self._cache: dict[tuple[Target, ...], tuple[Group, Update]] = {}
        """The latest updates that stay valid while their groups are the same, by their variables.
        """
        self._suspected: dict[Target, None] = {}
        """The variables whose imported values are sent only because they are unobserved."""
        self.are_cached = True
        """True if all of the latest updates are among those."""
        self.unsent: Unsent = {}
        """The variables that the latest updates leave out, although the job's code changed them."""
        self.set_up: Values = {}
        """The changed variables whose values `grid.setup` has made, so that each worker has its
        own. Each has the stand-in that is sent for it.
        """

    def forget(self) -> None:
        """Reuse no earlier update, because an import may have turned its objects into originals."""
        self._cache = {}

    def make(self, changes: Changes, unobserved: list[str]) -> list[Update]:
        """Return the updates for `changes`, and warn about those that can't be sent.

        The `unobserved` modules may have changed before their snapshots. Their plain values are
        sent too, for a worker whose import gives other ones.
        """
        self.set_up, self.unsent = {}, {}
        updates = []
        for target in changes if own_variables.values else ():
            value = self._snapshots[target[0]].read(target[1])
            if (stand_in := own_variables.to_send(*target, value)) is not value:
                self.set_up[target] = stand_in
                data = self._writer().copy({target: stand_in}, [], kept_of)
                updates.append(Update((Diff((target,), data),), data))
        neighbours = change_groups.small_neighbours(self._snapshots, changes)
        to_send = dict.fromkeys(neighbours, Change()) | changes
        suspected = change_groups.plain_values(self._snapshots, unobserved) if unobserved else ()
        self._suspected = {
            target: None
            for target in suspected
            if target not in to_send or not is_in_place(to_send[target])
        }
        to_send = dict.fromkeys(self._suspected, Change()) | to_send
        earlier, self._cache = self._cache, {}
        for group in self._divide(to_send, set(self.set_up)):
            known_group, update = earlier.get(_key_of(group), (None, None))
            if update and known_group and _is_same(group, known_group):
                self._cache[_key_of(group)] = group, update
                updates.append(update)
            else:
                updates += self._pickle_what_can_be(group, set(self.set_up))
        self.are_cached = len(self._cache) == len(updates)
        return updates

    def _divide(self, changes: Changes, excluded: set[Target]) -> list[Group]:
        others = {target: change for target, change in changes.items() if target not in excluded}
        return change_groups.divide(self._snapshots, others, self._suspected, excluded)

    def _writer(self) -> Writer:
        return Writer(shared_address, self._snapshots)

    def _pickle_what_can_be(self, group: Group, excluded: set[Target]) -> list[Update]:
        """Return a group's update, or the updates for those of its changes that can be pickled."""
        writer = self._writer()
        # The user's own pickling methods may raise anything.
        with contextlib.suppress(Exception):
            update = self._pickle(writer, group)
            if not writer.has_code:
                self._cache[_key_of(group)] = group, update
            return [update]
        changes = {target: change for diff in group.diffs for target, change in diff.items()}
        errors = {}
        for target, change in changes.items():
            values = [value for value in group.values if value.target == target]
            try:
                self._pickle(writer, Group([{target: change}], values, is_whole=False))
            except Exception as error:
                errors[target] = str(error)
        errors = errors or dict.fromkeys(changes, "it shares objects with a value that can't")
        for target, reason in errors.items():
            self._warn_unsent(target, changes[target], reason)
        excluded = excluded | errors.keys()
        parts = self._divide(changes, excluded)
        return [update for part in parts for update in self._pickle_what_can_be(part, excluded)]

    def _pickle(self, writer: Writer, group: Group) -> Update:
        """Return a group's update. Raise pickling's error if a change has neither diff nor copy."""
        names = {
            (owner, name): value.root
            for value in group.values
            for owner, name in value.names
            if self._snapshots[owner].read(name) is value.root
        }
        edited = [part for changes in group.diffs for part in self._edited(changes)]
        # A closure or the script may still hold an object that was removed from a value.
        small = [value for value in group.values if value.version and value.is_small()]
        removed = [node.get() for value in small for node in value.baseline.watched]
        others = [value.root for value in group.values if value.target in self._suspected]
        others += [*edited, *(part for part in removed if part is not GONE)]
        for changes in group.diffs:
            names |= _rebound(changes)
        copy = copy_error = None
        try:
            copy = writer.copy(names, others, kept_of, _shared_in(group), _only_value(group))
        except Exception as error:
            copy_error = error
        diffs = [self._empty_diff(changes) for changes in group.diffs]
        copied = tuple(value.target for value in group.values)
        if copy is not None and len(diffs) == 1 and not (writer.origins or edited):
            return Update((diffs[0]._replace(data=copy),), copy, copied)
        if copy is not None and _would_repeat(group, writer, copy):
            return Update(tuple(diffs), copy, copied, group.is_whole)
        for position, changes in enumerate(group.diffs):
            try:
                diffs[position] = self._fill(diffs[position], changes, writer)
            # The copy serves if an original can't be updated in place, or if a class's own pickling
            # leaves out the part that can't be pickled.
            except Exception as error:
                if copy_error is not None:
                    raise copy_error from error
        return Update(tuple(diffs), copy, copied, group.is_whole)

    def _edited(self, changes: Changes) -> list[Any]:
        """Return the originals whose contents must be sent, each after its children."""
        nodes: dict[Node, None] = {}
        for target, change in changes.items():
            nodes |= dict.fromkeys(change.version.changed if change.version else ())
            nodes |= self._touched.get(target, {})
        nodes = dict.fromkeys(hashed_keys.tables_beside(list(nodes))) | nodes
        parts = [node.get() for node in reversed(nodes)]
        return [part for part in parts if part is not GONE and original(part)]

    def _empty_diff(self, changes: Changes) -> Diff:
        changed = [
            target
            for target, change in changes.items()
            if not change.is_same(Change()) or target in self._touched
        ]
        values = [
            target
            for target, change in changes.items()
            if is_in_place(change) or target in self._suspected
        ]
        reset = [target for target in values if target not in self._suspected]
        lenders = [value.target for change in changes.values() for value in lenders_to(change)]
        return Diff(
            tuple(changed),
            None,
            tuple(dict.fromkeys(values + lenders)),
            tuple(values),
            tuple(reset),
        )

    def _fill(self, diff: Diff, changes: Changes, writer: Writer) -> Diff:
        """Return a diff with its data. This raises whatever pickling raises."""
        edits = [edit_of(part) for part in self._edited(changes)]
        data = writer.diff(_rebound(changes), edits)
        needed = dict.fromkeys([*diff.values, *(target for target, _ in writer.addresses.values())])
        return diff._replace(data=data, needed=tuple(needed))

    def _warn_unsent(self, target: Target, change: Change, reason: str) -> None:
        snapshot = self._snapshots[target[0]]
        if change.bound is NOT_REBOUND and (
            change.version is None or _is_bookkeeping(target, snapshot.original(target[1]))
        ):
            return
        loss = f"tasks see {label_of(target)} as it was when its module was imported"
        text = f"{loss}, because its new value can't be sent: {reason}. " + use_setup(
            "If tasks need it, set it"
        )
        warn(text, about=loss)
        # A library may change its own objects in ordinary use, and would do so in a worker too.
        edited = change.version.graph.nodes[: len(change.version.changed)] if change.version else []
        is_by_job = change.bound is not NOT_REBOUND or any(node.role is PLAIN for node in edited)
        if is_by_job and not is_cache_name(target[1]):
            keys = [part for node in edited for part in node.contents if type(part) is str]
            self.unsent[target] = keys, text


def edit_of(part: Any) -> Edit:
    """Return the edit for a changed original. Raise TypeError if a worker couldn't apply it."""
    address = shared_address(part)
    if address is None or not contents.is_updatable(part):
        raise TypeError(f"a {type(part).__name__} can't be updated in place")
    return Edit(address, part, kept_of(part))


def _rebound(changes: Changes) -> Values:
    return {
        target: change.bound
        for target, change in changes.items()
        if change.bound is not NOT_REBOUND
    }


def _shared_in(group: Group) -> set[Node]:
    """Return the originals that a group's changes or several values refer to."""
    values = [each for value in group.values for each in (value, *value.borrowers)]
    graphs = [value.baseline for value in values]
    graphs += [graph for diff in group.diffs for each in diff.values() for graph in graphs_of(each)]
    changed = {node for value in group.values if value.version for node in value.version.changed}
    # A changed table refers to all its own rows, which doesn't make those shared.
    owners = {node.value for node in changed}
    borrowed = {node for graph in graphs for node in graph.borrowed if node.value not in owners}
    return changed | borrowed | {node for value in values for node in value.baseline.borrowed}


def _only_value(group: Group) -> WatchedValue | None:
    """Return the group's value, if it has one that was changed in place and leads to no other."""
    if len(group.values) != 1 or len(_key_of(group)) != 1 or _rebound(group.diffs[0]):
        return None
    value = group.values[0]
    return value if {*value.lenders()} <= {value} else None


def _key_of(group: Group) -> tuple[Target, ...]:
    return tuple(target for changes in group.diffs for target in changes)


def _is_same(group: Group, other: Group) -> bool:
    """Return True if two groups with the same variables have the same state."""
    return (group.values, len(group.diffs)) == (other.values, len(other.diffs)) and all(
        map(are_same, group.diffs, other.diffs)
    )


def _would_repeat(group: Group, writer: Writer, copy: bytes) -> bool:
    """Return True if the diffs would be about as large as a large copy that is as good.

    Only the user's own objects make a copy fail where a diff would not.
    """
    if len(copy) <= DOUBLED_BYTES_MAX:
        return False
    if any(is_user_code(type(part).__module__) for part, _, _ in writer.origins):
        return False
    changes = [change for diff in group.diffs for change in diff.values()]
    changed_bytes = sum(graph.size for change in changes for graph in graphs_of(change))
    return 2 * changed_bytes >= sum(value.baseline.size for value in group.values)


def _is_bookkeeping(target: Target, value: Any) -> bool:
    """Return True for an object that a library keeps in a private attribute of one of the user's
    classes, such as SQLAlchemy's `_sa_class_manager`. It changes in ordinary use.
    """
    owner, name = target
    module = type(value).__module__
    is_standard = top_package(module) in sys.stdlib_module_names
    return ":" in owner and name[0] == "_" and not (is_standard or is_user_code(module))
