"""Describes to a worker how the caller's modules looked at the time of each import.

`module_history.py` records those moments. A variable that has stayed the same since then is simply
*shown* with its present value. One that was changed only later is not shown. For one that had
another value, we rebuild that value from the record, and send it as a diff of its own.

If that is impossible, or if the time of a change is unknown, the present value is shown and the
view is *doubtful*. The worker then compares what the import has computed with the caller's values,
and warns if they differ.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from typing import Any, Final

from grid.api.call_types import FROZENDICT
from grid.api.settings import contents
from grid.api.settings.module_history import ImportLog, LoggedImport, Moment, is_unknown
from grid.api.settings.module_snapshot import NOT_REBOUND, Change, Changes, ModuleSnapshot
from grid.api.settings.sending.addresses import Address
from grid.api.settings.sending.change_groups import by_new_objects, lenders_to
from grid.api.settings.sending.diffs import Edit, Writer, is_raw
from grid.api.settings.sending.update_format import Diff, Import, View
from grid.api.settings.sending.updates import edit_of, shared_address
from grid.api.settings.values.object_graph import DEFINITION, GONE, Graph, Node
from grid.api.settings.values.watched_values import Target, module_of

PAST_DIFFS_MAX: Final = 64
PAST_BYTES_MAX: Final = 1 << 20
"""The limits for all diffs of earlier values, which are sent with every function."""


class PastViews:
    """Makes the views of one process. Its `snapshots` and its `log` stay up to date."""

    def __init__(self, snapshots: dict[str, ModuleSnapshot], log: ImportLog) -> None:
        self._snapshots = snapshots
        self._log = log
        self._diffs: dict[tuple[int, ...], Diff | None] = {}
        """The earlier values by the ids of their `Change`s, or None if they can't be sent."""
        self._set_up: Container[Target] = ()
        self._diff_count = 0
        self._bytes = 0

    def imports(
        self, present: Changes, undated: Container[Target], set_up: Container[Target]
    ) -> dict[str, Import]:
        """Return the value of `History.imports`.

        The `undated` changes count as made before all imports. The `set_up` variables have values
        of which each worker has its own, so their earlier values are not sent.
        """
        self._set_up = set_up
        always = [target for target in present if target in undated]
        views: dict[tuple[int, int], View] = {}

        def view_of(moment: Moment, position: int) -> View:
            key = id(moment), 0 if moment.compared is None else position
            if key not in views:
                views[key] = self._view(moment, position, present, always)
            return views[key]

        imports: dict[str, Import] = {}
        for logged in list(self._log.imports.values()):
            before = after = view_of(logged.before, logged.position)
            suspects = self._suspects(logged)
            if suspects is not None:
                # We don't know at which point the import made its own changes.
                after = view_of(logged.after, logged.position + len(logged.modules))
                doubtful = *before.doubtful, *after.doubtful, *self._made_by(logged)
                after = after._replace(doubtful=doubtful)
            entry = Import(logged.modules[-1], before, after, suspects or ())
            imports |= dict.fromkeys(logged.modules, entry)
        return imports

    def _made_by(self, logged: LoggedImport) -> list[Target]:
        """Return the variables that an import has changed."""
        return [
            target
            for target, change in logged.after.changes.items()
            if not change.is_same(logged.before.changes.get(target))
        ]

    def _suspects(self, logged: LoggedImport) -> tuple[str, ...] | None:
        """Return the value of `Import.suspects`, or None if the import needs no second view."""
        inner = logged.modules[:-1]
        if not inner:
            return None
        positions = self._log.positions
        changed = [positions[module_of(owner)] for owner, _ in self._made_by(logged)]
        if not changed:
            return None if logged.after.compared is None else ()
        # A module can't have changed one that was imported after it.
        return tuple(module for module in inner if positions[module] > min(changed))

    def _view(self, moment: Moment, position: int, present: Changes, always: list[Target]) -> View:
        """Return the view of a moment at which `position` modules had been imported."""
        is_complete = moment.compared is None and not moment.unread
        doubtful = [
            target
            for target in (() if is_complete else present)
            if is_unknown(moment, target) and self._log.positions[module_of(target[0])] < position
        ]
        shown = dict.fromkeys(always)
        past = []
        dated = {
            target: change
            for target, change in moment.changes.items()
            if target not in shown and target not in self._set_up
        }
        shown |= dict.fromkeys(target for target in moment.changes if target not in dated)
        for earlier in by_new_objects(dated):
            is_present = all(each.is_same(present.get(target)) for target, each in earlier.items())
            if is_present:
                shown |= dict.fromkeys(earlier)
                # The present diff may rely on the very module whose import needs these values.
                if not any(
                    value.is_received for each in earlier.values() for value in lenders_to(each)
                ):
                    continue
            key = position, *map(id, earlier.values())
            if key not in self._diffs:
                self._diffs[key] = self._pickle(earlier, position)
            if diff := self._diffs[key]:
                past.append(diff)
            elif not is_present:
                doubtful += earlier
        return View((*shown, *doubtful), tuple(past), tuple(doubtful))

    def _pickle(self, changes: Changes, position: int) -> Diff | None:
        """Return the diff for earlier changes, or None if they can't be sent."""
        if self._diff_count >= PAST_DIFFS_MAX or self._bytes >= PAST_BYTES_MAX:
            return None

        def address_of(part: Any) -> Address | None:
            address = shared_address(part)
            existed = address and self._log.positions[module_of(address[0][0])] < position
            return address if existed else None

        writer = Writer(address_of, self._snapshots)
        rebuilt = _Rebuilt(address_of)
        values = {}
        edits = []
        try:
            for target, change in changes.items():
                if change.bound is not NOT_REBOUND:
                    values[target] = rebuilt.bound(change)
                edits += rebuilt.edits(change)
            data = writer.diff(values, edits)
        # Pickling runs the user's own methods, which may raise anything.
        except Exception:
            return None
        self._diff_count += 1
        self._bytes += len(data)
        addresses = [*writer.addresses.values(), *(edit.address for edit in edits)]
        needed = dict.fromkeys(target for target, _ in addresses)
        return Diff(tuple(changes), data, tuple(needed)) if self._bytes <= PAST_BYTES_MAX else None


class _Rebuilt:
    """Rebuilds objects as their nodes have recorded them. Its methods raise TypeError if an object
    has changed since, and can't be rebuilt.
    """

    def __init__(self, address_of: Callable[[Any], Address | None]) -> None:
        self._address_of = address_of
        self._objects: dict[Node, Any] = {}

    def bound(self, change: Change) -> Any:
        """Return the object that a name was rebound to."""
        if type(change.bound_state) is not Graph:
            return change.bound
        return self._contents(change.bound_state.nodes[0])[0]

    def edits(self, change: Change) -> list[Edit]:
        """Return the edits for a value's changed originals, each after its children."""
        if change.version is None:
            return []
        changed, graph = change.version
        recorded = graph.nodes[: len(changed)]
        self._objects |= {node: node.get() for node in recorded}
        edits = []
        for node in reversed(recorded):
            if (part := node.get()) is not GONE and is_raw(node.kind):
                edits.append(edit_of(part)._replace(contents=self._contents(node)))
            elif part is not GONE:
                edits.append(edit_of(_unchanged(node)))
        return edits

    def _contents(self, node: Node) -> contents.Contents:
        return tuple(self._object(part) if type(part) is Node else part for part in node.contents)

    def _object(self, node: Node) -> Any:
        if node in self._objects:
            return self._objects[node]
        if node.role is DEFINITION or hasattr(node, "value") or self._address_of(node.get()):
            return _alive(node)
        if node.kind in (tuple, frozenset):
            return node.kind(self._contents(node))
        if node.kind is FROZENDICT:
            return node.kind(contents.pairs(self._contents(node)))
        # Nothing may notice that this copy exists.
        if not is_raw(node.kind) or hasattr(node.kind, "__del__"):
            return _unchanged(node)
        copy = self._objects[node] = contents.native_base(node.kind).__new__(node.kind)
        contents.write(copy, self._contents(node))
        return copy


def _alive(node: Node) -> Any:
    if (part := node.get()) is GONE:
        raise TypeError(f"the {node.kind.__name__} has been freed")
    return part


def _unchanged(node: Node) -> Any:
    if node.is_watched() and not node.is_current():
        raise TypeError(f"the {node.kind.__name__} has changed")
    return _alive(node)
