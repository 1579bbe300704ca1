"""Detects that a task changes a library's object in a way that the script would have seen.

This extends `lost_updates.py` to objects such as a study, a model or a graph. It knows no library.

1. In the script's process, `plan` finds the library objects that tasks can reach and that the
   script may read later. It records how they are read, and which attributes and methods the rest of
   the script names.
2. In a worker, `Watcher` turns that into a view of each object, and `visible_changes.py` compares
   the object in that view.

This check can be mistaken, so it only warns, and weak evidence gives a narrow view. For example,
tasks often fit a shared model to their own data, and the script then fits it again. `_view` has the
rules. The watcher also compares the objects that are marked by `hidden_state.py`.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from grid.api.analysis import hidden_state
from grid.api.analysis.bytecode import mentioned
from grid.api.analysis.kinds import is_from_library, parts_of
from grid.api.analysis.uses import ARGUMENT, Uses, plain
from grid.api.errors import type_name

if TYPE_CHECKING:
    from grid.api.analysis.liveness import Later
    from grid.api.analysis.visible_changes import Original, View

NAME: Final = "library objects"
"""The key of the `Plan` in the process state. Earlier releases ignore it."""
CHANGED: Final = (
    "changes {}, which the script may read later. The function runs in a separate process, so the "
    "script would not see the change: return the new value from the function, or share the object "
    "with grid.actor"
)
"""The warning about a change that may be lost. It has the same form as `Kind.warning`."""
PAUSE_FACTOR: Final = 20
"""The pause after a check, as a multiple of the time that the check took."""
EAGER_CHECKS_MAX: Final = 5
"""A loop may send the same code again and again, with other data. Only this many of its versions
have their first task checked whatever that costs.
"""
_OVERWRITING: Final = ("clear", "fit", "load", "reset", "set")
"""By convention, a method whose name starts with one of these replaces its object's state."""


class Plan(NamedTuple):
    """The instructions for a `Watcher`. It is sent as a plain tuple, which any release can load."""

    variables: dict[str, list[str]]
    """The ways (see `liveness.py`) in which the script reads each key of `Uses.values`."""
    arguments: dict[str, list[str]]
    """The ways in which the script reads the tasks' arguments, by the name of their class."""
    members: dict[str, list[str]]
    """The ways in which the script uses each attribute or method, of whichever object."""


def objects_in(value: Any, attributes: bool = True) -> list[Any]:
    """Return the library objects among the `parts_of` a value."""
    return [part for part in parts_of(value, attributes) if is_from_library(type(part))]  # type: ignore[arg-type]


def plan(
    values: dict[str, Any],
    parts: list[Any],
    read_later: Callable[[], Later],
) -> dict[str, Any]:
    """Return the process state's entry for the objects to watch, if there are any.

    `values` holds the values of `Uses.values`, and `parts` the `parts_of` the tasks' arguments.
    """
    held = {name: found for name, value in values.items() if (found := objects_in(value, False))}
    passed = [part for part in parts if is_from_library(type(part))]  # type: ignore[arg-type]
    if not held and not passed:
        return {}
    from grid.api.analysis.liveness import ATTRIBUTE, CALLED, LENGTH, MEMBER, METHOD, SENT

    read, later_values = read_later()

    def of_objects(value: Any, ways: set[str]) -> set[str]:
        """Convert the ways in which `value` is read to those of the library objects in it."""
        kind: Any = type(value)
        if is_from_library(kind):
            return ways - {SENT}
        return {MEMBER, METHOD} if ways - {SENT, LENGTH} else set()

    by_object: dict[int, set[str]] = {}
    for value, ways in later_values:
        for thing in objects_in(value, False):
            by_object.setdefault(id(thing), set()).update(of_objects(value, ways))
    variables, arguments = {}, dict[str, list[str]]()
    for name, things in held.items():
        ways = read.get(name.rstrip("'"), set()) - {ATTRIBUTE, CALLED}
        ways = of_objects(values[name], ways)
        if ways := ways.union(*(by_object.get(id(thing), ()) for thing in things)):
            variables[name] = sorted(ways)
    for thing in passed:
        if ways := by_object.get(id(thing), set()):
            name = type_name(type(thing))
            arguments[name] = sorted(ways.union(arguments.get(name, ())))
    members = {
        name: sorted(ways | read.get(f".{name}", set()))
        for name, ways in sorted(read.items())
        if ways & {ATTRIBUTE, CALLED}
    }
    return {NAME: (variables, arguments, members)} if variables or arguments else {}


def _view(thing: Any, ways: list[str], members: dict[str, list[str]], named: set[str]) -> View:
    """Return the view that the script has of a library's object.

    `ways` and `members` come from the `Plan`, and `named` holds the names in the task's code.
    """
    from grid.api.analysis import liveness
    from grid.api.analysis.visible_changes import View

    def used(way: str) -> set[str]:
        needed = liveness.MEMBER if way == liveness.ATTRIBUTE else liveness.METHOD
        return {name for name in members if way in members[name] and needed in ways}

    called = used(liveness.CALLED).intersection(object.__dir__(thing))
    commands = called & used(liveness.COMMAND)
    by_task = {name for name in named if callable(getattr(type(thing), name, None))}
    if any(name.startswith(_OVERWRITING) for name in called):
        return View()
    # The script repeats what the task does. That restores a fitted model or a lazy attribute, but
    # not the items that tasks have added.
    if by_task & commands or (by_task and by_task <= called):
        return View(lengths=True)
    is_whole = not {liveness.WHOLE, liveness.APPLIED}.isdisjoint(ways)
    return View(
        attributes=frozenset(used(liveness.ATTRIBUTE)),
        text=liveness.TEXT in ways,
        lengths=not {liveness.VALUE, liveness.LENGTH, liveness.ITEMS}.isdisjoint(ways),
        values=is_whole or bool(called),
        additions=is_whole or bool(called & used(liveness.WITH_ARGUMENTS)),
    )


class _Budget:
    """The state of the checks that all versions of one function share in a worker."""

    versions = 0
    due = 0.0
    """The time of the next check, on the clock of `time.perf_counter`."""


@functools.lru_cache(256)
def _budget_of(*key: Any) -> _Budget:
    return _Budget()


class Watcher:
    """Runs in a worker, and checks the library objects of one function's tasks.

    The first task is checked, and later ones whenever the time budget allows. `warn` takes the name
    of a changed variable and the form of the warning.
    """

    def __init__(
        self, uses: Uses, name: str, sent: Plan, marks: list[Any], warn: Callable[[str, str], None]
    ) -> None:
        self._uses, self._plan, self._marks, self._warn = uses, sent, marks, warn
        self._named = {name} | mentioned(uses.codes)
        self._originals: list[tuple[str, Original | hidden_state.Hidden]] | None = None
        self._budget = _budget_of(name, repr(sent), bool(marks), *uses.codes)
        self._budget.versions += 1
        if self._budget.versions <= EAGER_CHECKS_MAX:
            self._budget.due = 0.0

    def around(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Wrap `call` so that it warns if a task has changed a watched object."""
        clock, budget = time.perf_counter, self._budget

        def watching(item: Any) -> Any:
            start = clock()
            if start < budget.due:
                return call(item)
            originals = self._remember(item)
            called = clock()
            value = call(item)
            returned = clock()
            self._report(originals, value)
            budget.due = start + PAUSE_FACTOR * (called - start + clock() - returned)
            return value

        return watching

    def _remember(self, item: Any) -> list[tuple[str, Original | hidden_state.Hidden]]:
        """Return the originals of the watched variables and of `item`, a task's arguments."""
        from grid.api.analysis.visible_changes import Original

        def remember(name: str, thing: Any, ways: list[str]) -> list[tuple[str, Original]]:
            view = _view(thing, ways, self._plan.members, self._named)
            return [(name, Original(thing, view))] if any(view) else []

        def hidden(name: str, value: Any) -> list[tuple[str, Any]]:
            holders = hidden_state.holders_in(value) if self._marks else ()
            return [
                (name, hidden_state.Hidden(kind, part))
                for kind, part in holders
                if kind.mark(part) in self._marks
            ]

        if self._originals is None:
            self._originals = []
            for name, read in self._uses.values.items():
                self._originals += hidden(plain(name), read())
            for name, ways in self._plan.variables.items():
                get = self._uses.values.get(name)
                for thing in objects_in(get(), False) if get else ():
                    self._originals += remember(plain(name), thing, ways)
        originals = self._originals + hidden(ARGUMENT, item)
        for thing in objects_in(item) if self._plan.arguments else ():
            originals += remember(
                ARGUMENT, thing, self._plan.arguments.get(type_name(type(thing)), [])
            )
        return originals

    def _report(
        self, originals: list[tuple[str, Original | hidden_state.Hidden]], result: Any
    ) -> None:
        """Warn of each changed object. A visible change of an object in `result` is not lost."""
        returned = set(map(id, objects_in(result)))
        for name, original in originals:
            if isinstance(original, hidden_state.Hidden):
                if original.changed():
                    self._warn(name, original.kind.warning)
            elif id(original.thing) not in returned and original.changed():
                self._warn(name, CHANGED)
                # Each further comparison would fork a process, only to give the same warning.
                self._originals = [
                    each for each in self._originals or () if each[1] is not original
                ]
