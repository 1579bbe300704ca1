"""Detects changes in place to the values of the job's own modules, as in `lib.TABLE[0] = 7`.

When a module's import ends, each of its mutable values becomes a `WatchedValue`. The objects within
those values are the *originals*, because a worker that imports the module has them too. An object
that several values share belongs to the first of them, and the others *borrow* it.

A check reads the whole value. That would make `for row in lib.ROWS: grid.submit(f, row)` take
quadratic time, although no task needs `ROWS`. The rules for a large value are therefore:

1. It is checked at each call that can reach it (see `reach.py`).
2. It is not checked at a call that can't, and that uses no library either.
3. A library may call code that we don't know of. At a call that uses one, the value is checked
   until it has been found unchanged a number of times in a row. If it changes after that, the user
   is told at the next check, or at the script's end.
4. A value above `VALUE_BYTES_MAX` is never checked, and the user is told.

The rules count bytes and not seconds, so that a replay of the script makes the same decisions.

This file is loaded during the import of the user's modules, so its own imports must be light.
"""

from __future__ import annotations

import time
from typing import Any, Final, NamedTuple

from grid.api.call_types import SENTINEL
from grid.api.errors import tell
from grid.api.settings.values import checksums
from grid.api.settings.values.object_graph import (
    DEFINITION,
    IMMUTABLE,
    OPAQUE,
    ORIGINALS,
    Graph,
    Node,
)

QUICK_BYTES_MAX: Final = 16 << 10
"""A value of at most this size is *small*, and is checked at every call."""
UNCHANGED_BYTES_MAX: Final = 64 << 20
UNCHANGED_CHECKS_MIN: Final = 8
"""Rule 3 ends when the checks since a value's last change have reached both of these limits."""
COSTLY_SHARE: Final = 0.1
"""The user is told once if the checks of one value take more than this share of the time."""
COSTLY_CHECKS_MIN: Final = 8
COSTLY_BYTES_MIN: Final = 16 << 20
"""Fewer checks than these, or checks that have read less in all, are not worth that note."""
_STARTED: Final = time.perf_counter()

Target = tuple[str, str]
"""An owner and the name of one of its attributes. The owner is "module" or "module:Class"."""


def module_of(owner: str) -> str:
    """Return the name of the module to which the owner in a `Target` belongs."""
    return owner.partition(":")[0]


def label_of(target: Target) -> str:
    """Return the dotted name of a variable, for messages."""
    return ".".join(target).replace(":", ".")


class Version(NamedTuple):
    """The way in which a value differed from its import at one time."""

    changed: list[Node]
    """The originals that had other contents."""
    graph: Graph
    """Those contents, in the first nodes, and then the new objects that they led to."""


class WatchedValue:
    """The value of a variable, with all objects that were first found through it."""

    version: Version | None = None
    """The result of the latest check, or None if that found no difference."""
    is_received = False
    """True if it holds an object that the script had put into another module. A worker that doesn't
    import this value's module has only a copy of that object.
    """
    signature: int | None = None
    nodes_by_address: dict[int, Node] | None = None
    is_bulk: bool | None = None
    """`addresses.py` sets these three when they are first needed."""
    was_skipped = False
    """True if rule 3 has skipped a check since the latest one."""
    _enters_functions = False
    _held: list[Any] | None = None
    _checks = _unchanged_checks = 0
    _seconds = 0.0
    _notes: tuple[str, ...] = ()

    def __init__(self, target: Target, root: Any) -> None:
        self.target = target
        self.root = root
        self.baseline = Graph([(root,)], root, self._enters_functions)
        """The objects as they were when this value was made. The first node is that of a tuple
        which stands for the variable.
        """
        self.names = [target]
        """All variables to which an import has given this very value."""
        self.borrowers: list[WatchedValue] = []

    def register(self) -> None:
        """Make the value's objects originals."""
        for node in self.baseline.nodes:
            node.value = self
            # Nothing can tell a tuple from its copy, and unrelated values often share one.
            if node.role is not IMMUTABLE or node.kind is SENTINEL:
                ORIGINALS[id(node.get())] = node
        for lender in lenders_of(self.baseline) if self.baseline.borrowed else ():
            lender.borrowers.append(self)

    def unregister(self) -> None:
        """Make the value's objects ordinary ones again, because their module has been reloaded."""
        for node in self.baseline.nodes:
            if ORIGINALS.get(key := id(node.get())) is node:
                del ORIGINALS[key]
        for lender in lenders_of(self.baseline):
            lender.borrowers.remove(self)

    def hold(self) -> None:
        """In a worker, keep the originals alive, so that a change to them can be undone."""
        self._held = self._held or [node.get() for node in self.baseline.nodes]

    def state(self) -> object:
        """Return an object that stays the same until a refresh finds a change."""
        return self.version.graph if self.version else self.baseline

    @property
    def size(self) -> int:
        return self.baseline.size + (self.version.graph.size if self.version else 0)

    def is_small(self) -> bool:
        return (self.size if self.version else self.baseline.size) <= QUICK_BYTES_MAX

    def is_complete(self) -> bool:
        """Return True if a check finds any change, since no part of the value is unreadable."""
        opaque = [node for node in self.baseline.nodes if node.role is OPAQUE]
        is_readable = all(node.checksum.is_complete for node in opaque)
        return is_readable and self.size <= checksums.VALUE_BYTES_MAX

    def graphs(self) -> list[Graph]:
        return [self.baseline, self.version.graph] if self.version else [self.baseline]

    def lenders(self) -> list[WatchedValue]:
        """Return the values whose objects this one refers to, or did at first."""
        return [lender for graph in self.graphs() for lender in lenders_of(graph)]

    def code(self) -> list[Any]:
        """Return the functions, classes and other objects in this value that can lead to code."""
        return [part for graph in self.graphs() for part in graph.code.values()]

    def refresh(self) -> None:
        """Bring `version` up to date. It remains the same object if nothing has changed."""
        changed = self.baseline.changed()
        if not changed:
            self.version = None
            return
        if (
            self.version
            and {*changed} <= {*self.version.changed}
            and self.version.graph.is_current()
        ):
            return
        objects = [node.get() for node in changed]
        self.version = Version(changed, Graph(objects, self.root, enters_functions=True))

    def check(self, is_reached: bool = True, may_be_reached: bool = True) -> None:
        """Refresh a large value for a call, unless the rules above skip this check."""
        checks_max = max(UNCHANGED_CHECKS_MIN, UNCHANGED_BYTES_MAX // self.size)
        if not (is_reached or may_be_reached):
            return
        if self.size > checksums.VALUE_BYTES_MAX:
            self._tell_once(
                "is too large to check at every call, so tasks may miss changes that the script "
                "makes to it in place. If it makes any, assign a new value instead"
            )
        elif is_reached or self._unchanged_checks < checks_max:
            self._check_now()
        else:
            self.was_skipped = True

    def _check_now(self) -> None:
        old_state = self.state()
        start = time.perf_counter()
        self.refresh()
        end = time.perf_counter()
        has_changed = self.state() is not old_state
        if has_changed and self.was_skipped:
            self._tell_once(
                "has changed, and is too large to check at calls that don't name it. If a library "
                "has made those tasks use it, they may have missed the change: name it in the "
                "task's function, or assign a new value instead"
            )
        self.was_skipped = False
        self._unchanged_checks = 0 if has_changed else self._unchanged_checks + 1
        self._checks += 1
        self._seconds += end - start
        if (
            self._checks >= COSTLY_CHECKS_MIN
            and self._checks * self.size >= COSTLY_BYTES_MIN
            and self._seconds > COSTLY_SHARE * (end - _STARTED)
        ):
            self._tell_once(
                "is large, and is read at every call to detect changes, which takes over a tenth "
                "of the script's time. To avoid that, use one grid.map, or return the value from a "
                "function with @functools.cache"
            )

    def _tell_once(self, note: str) -> None:
        if note not in self._notes:
            self._notes += (note,)
            tell(f"{label_of(self.target)} {note}")


class AssignedValue(WatchedValue):
    """A value that was assigned to a variable after the import. Workers have no version of it, so
    it is sent whole, and `baseline` always has its latest state.
    """

    _enters_functions = True

    def refresh(self) -> None:
        if not self.baseline.is_current():
            self.baseline = Graph([(self.root,)], self.root, self._enters_functions)


def lenders_of(graph: Graph) -> dict[WatchedValue, None]:
    """Return the values to which the borrowed objects of a graph belong.

    Functions and classes don't count, since they would connect nearly all values.
    """
    return {node.value: None for node in graph.borrowed if node.role is not DEFINITION}
