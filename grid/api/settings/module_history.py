"""Records which changes a process had made to its modules at the time of each import.

Suppose that `model.py` says `STEP = 2 * config.OPTIONS["rate"]`. Then `STEP` depends on whether the
script imported `model` before or after it changed the rate. While a worker imports `model`, it must
therefore show the other modules as the script had them at that time (see `past_views.py`).

We compare the modules before and after each *outermost* import, which is one that no other of the
job's modules has caused. Comparing all modules each time would take quadratic time, so the
comparisons have an allowance. It is enough for most projects, and each import adds a little to it.
Once it is spent, the modules near the top of their packages are compared first, since settings and
registries usually live there. The time of any other change is then unknown.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from grid.api.settings.module_snapshot import Changes, ModuleSnapshot, are_same, graphs_of
from grid.api.settings.unsent_changes import UnsentChanges
from grid.api.settings.values.object_graph import Node, original
from grid.api.settings.values.watched_values import Target, WatchedValue, module_of

SMALL_BYTES_MAX: Final = 4 << 20
LARGE_BYTES_MAX: Final = 16 << 20
"""The allowances for all imports of a process, for small and for large values. Each takes about
0.1 s.
"""
BYTES_PER_COMPARISON: Final = 8 << 10
"""Each comparison adds this much to the allowance for small values."""
SKIPPED_MAX: Final = 4
"""A comparison ends after this many modules that were too large for the remaining allowance."""


class Moment(NamedTuple):
    """The result of one comparison."""

    changes: Changes
    unread: frozenset[Target] = frozenset()
    """The large values that were not compared."""
    compared: frozenset[str] | None = None
    """The modules that were compared, or None if all were."""


class LoggedImport(NamedTuple):
    """An outermost import."""

    modules: list[str]
    """The modules that it has loaded, in the order in which they ended. The outermost is last."""
    before: Moment
    after: Moment
    position: int
    """The number of modules that had been imported before."""


class ImportLog:
    """The imports of this process."""

    def __init__(self, unsent: UnsentChanges) -> None:
        self.imports: dict[str, LoggedImport] = {}
        """The latest import or reload of each outermost module, in their order."""
        self.count = 0
        """The number of all imports and reloads."""
        self.positions: dict[str, int] = {}
        """The number of modules that had been imported before each one."""
        self.by_imports: dict[Target, str] = {}
        """The variables that an import has changed, each with that import's outermost module."""
        self.touched: dict[Target, dict[Node, None]] = {}
        """The same variables, with their changed originals. A worker repeats such a change when it
        imports the module, so they must be sent even if the script has undone it.
        """
        self.has_changes = False
        """True if any comparison has found a change."""
        self._unsent = unsent
        self._by_depth: list[dict[str, list[ModuleSnapshot]]] = []
        """The snapshots of each module, for each number of dots in the modules' names."""
        self._costs: dict[str, int] = {}
        self._latest = Moment({})
        self._before = self._latest
        self._position = 0
        self._new_ids: set[int] | None = None
        self._loaded: list[str] = []
        """The modules of the import that is under way."""
        self._small_bytes_left = SMALL_BYTES_MAX
        self._large_bytes_left = LARGE_BYTES_MAX

    def add(self, module: str, snapshots: list[ModuleSnapshot]) -> None:
        """Record a module whose import or reload has ended."""
        depth = module.count(".")
        self._by_depth += [{} for _ in range(len(self._by_depth), depth + 1)]
        self._by_depth[depth][module] = snapshots
        self._costs.pop(module, None)
        self.positions.setdefault(module, len(self.positions))
        self._loaded.append(module)

    def has_made(self, part: Any) -> bool:
        """Return True for a new object that was put into a module before the present import."""
        if self._new_ids is None:
            graphs = [graph for each in self._before.changes.values() for graph in graphs_of(each)]
            self._new_ids = {id(node.get()) for graph in graphs for node in graph.watched}
        return id(part) in self._new_ids and original(part) is None

    def _mark_received(self, loaded: list[str]) -> None:
        """Mark the values of new modules that hold an object which the script has made."""
        for change in self._before.changes.values():
            for node in [node for graph in graphs_of(change) for node in graph.watched]:
                owned = original(node.get())
                if owned is not None and module_of(owned.value.target[0]) in loaded:
                    owned.value.is_received = True
                    # Later imports need a view of their own, which refers to the new original.
                    self._latest = Moment({}, compared=frozenset())

    def begin(self) -> None:
        """Record the script's changes, because an outermost import is about to begin."""
        self._before = self._compare(is_by_script=True, fresh=set())
        self._new_ids = None

    def end(self, fresh: set[str], is_observed: bool = True) -> None:
        """Record an outermost import. The snapshots of the `fresh` modules were only just taken.

        Without `is_observed`, the import ended before we could watch it.
        """
        loaded, self._loaded = self._loaded, []
        if not loaded:
            return
        before = after = Moment({})
        if is_observed:
            self._mark_received(loaded)
            before, after = self._before, self._compare(is_by_script=False, fresh=fresh)
        position, self._position = self._position, len(self.positions)
        self.imports.pop(loaded[-1], None)
        self.imports[loaded[-1]] = LoggedImport(loaded, before, after, position)
        self.count += 1
        for target, change in after.changes.items() if after is not before else ():
            is_new_module = module_of(target[0]) in loaded
            if not change.is_same(before.changes.get(target)) and (
                is_new_module or not is_unknown(before, target)
            ):
                self.by_imports[target] = loaded[-1]
                changed = change.version.changed if change.version else ()
                self.touched.setdefault(target, {}).update(dict.fromkeys(changed))

    def _compare(self, is_by_script: bool, fresh: set[str]) -> Moment:
        changes: Changes = {}
        unread = set()

        def read_large(value: WatchedValue) -> None:
            if value.size <= self._large_bytes_left:
                self._large_bytes_left -= value.size
                value.refresh()
            else:
                unread.add(value.target)

        compared = set(fresh)
        for module, snapshots in self._affordable(fresh):
            compared.add(module)
            for snapshot in snapshots:
                snapshot.add_changes(changes, read_large)
            self._unsent.compare(module, is_by_script)
        # Keeping a large new value would keep its memory from being freed.
        unread |= {target for target, change in changes.items() if change.is_large()}
        changes = {target: change for target, change in changes.items() if target not in unread}
        self.has_changes |= bool(changes)
        is_complete = len(compared) == len(self.positions)
        moment = Moment(changes, frozenset(unread), None if is_complete else frozenset(compared))
        # Imports that share a moment also share the view that is sent for it.
        if moment[1:] != self._latest[1:] or not are_same(changes, self._latest.changes):
            self._latest = moment
        return self._latest

    def _affordable(self, fresh: set[str]) -> Iterator[tuple[str, list[ModuleSnapshot]]]:
        """Yield the modules that the allowance covers, each with its snapshots."""
        self._small_bytes_left += BYTES_PER_COMPARISON
        skipped = 0
        for modules in self._by_depth:
            # Another thread may import a module meanwhile, but copying all would be quadratic.
            try:
                for module, snapshots in modules.items():
                    if module in fresh:
                        continue
                    if module not in self._costs:
                        self._costs[module] = self._cost(module, snapshots)
                    if self._costs[module] <= self._small_bytes_left:
                        yield module, snapshots
                        self._costs[module] = self._cost(module, snapshots)
                        self._small_bytes_left -= self._costs[module]
                    elif (skipped := skipped + 1) == SKIPPED_MAX:
                        return
            except RuntimeError:
                return

    def _cost(self, module: str, snapshots: list[ModuleSnapshot]) -> int:
        return sum(snapshot.cost() for snapshot in snapshots) + self._unsent.cost(module)


def is_unknown(moment: Moment, target: Target) -> bool:
    """Return True if a comparison has left out a variable, or came before its module's import."""
    is_compared = moment.compared is None or module_of(target[0]) in moment.compared
    return target in moment.unread or not is_compared
