"""Helps to warn when a task changes a library's object, and the script expects to see the change.

A task works on a copy of the script's objects, so its changes to them are lost. Suppose that tasks
call `study.add_trial(t)` on an Optuna study, and the script then runs `print(study.best_value)`.
In a plain loop that would work, but on the grid the script's study has no trials.

`lost_updates.py` is the general check for this. For a library's object, it would be wrong to warn
of every change. For example, tasks often fit a shared model to their own data, and the script then
fits it again. We therefore compare only what the script goes on to read:

1. In the script's process, `plan` finds the library objects that tasks can reach, and records how
   the rest of the script reads them. The result, a `GuardPlan`, is sent with the function.
2. In a worker, `view_of` turns the plan into a `View`, which lists the aspects of one object that
   matter. `visible_changes.py` compares those before and after a task.

A *way* is a label for one kind of read, and a *member* is an attribute or a method. These are the
main ways (`ways.py` has all):

    The script runs         Ways of the variable x      Ways of the member m
    x.m                     MEMBER                      ATTRIBUTE
    y = x.m()               MEMBER, METHOD              CALLED
    x.m(1)                  MEMBER, METHOD              CALLED, COMMAND, WITH_ARGUMENTS
    print(x)                TEXT
    len(x)                  LENGTH
    vars(x)                 WHOLE
    x(1)                    APPLIED
    grid.submit(f, x)       SENT

In the example, the plan has `MEMBER` for `study` and `ATTRIBUTE` for `best_value`, so a worker
compares only `study.best_value`. The check knows no particular library, and can be mistaken. It
therefore only warns, and compares less of an object if it is unsure what the script reads.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from grid.api.analysis.kinds import is_from_library, parts_of
from grid.api.analysis.ways import (
    APPLIED,
    ATTRIBUTE,
    CALLED,
    COMMAND,
    ITEMS,
    LENGTH,
    MEMBER,
    METHOD,
    SENT,
    TEXT,
    VALUE,
    WHOLE,
    WITH_ARGUMENTS,
)
from grid.api.errors import type_name

if TYPE_CHECKING:
    from grid.api.analysis.liveness import Later
    from grid.api.analysis.visible_changes import View

NAME: Final = "library objects"
"""The key of the `GuardPlan` in the process state."""
_OVERWRITING: Final = ("clear", "fit", "load", "reset", "set")
"""By convention, a method whose name starts with one of these replaces its object's state."""

_Ways: TypeAlias = dict[str, list[str]]
"""The ways in which the script uses each name."""


class GuardPlan(NamedTuple):
    """The objects that a worker watches. It is sent as a plain tuple."""

    variables: _Ways
    """The ways (see `ways.py`) in which the script reads each variable that tasks can reach."""
    arguments: _Ways
    """The ways in which the script reads the tasks' arguments, by the name of their class."""
    members: _Ways
    """The ways in which the script uses each attribute or method, of whichever object."""


def objects_in(value: Any, attributes: bool = True, libraries: bool = False) -> list[Any]:
    """Return the library objects in `value`, which may be one itself, or a container of some.

    With `attributes`, the search enters the script's own objects, and with `libraries` those of
    libraries.
    """
    return [part for part in parts_of(value, attributes, libraries) if is_from_library(type(part))]  # type: ignore[arg-type]


def plan(
    values: dict[str, Any],
    parts: list[Any],
    read_later: Callable[[], Later],
) -> dict[str, Any]:
    """Return `{NAME: the fields of a GuardPlan}`, or {} if there is no object to watch.

    `values` has the variables that the tasks can reach, by name. `parts` has the objects in the
    tasks' arguments. `read_later` returns what the script may read after the call (see
    `liveness.py`). Its `names` has the ways by name, and its `values` has (object, ways) pairs.
    """
    # 1. Find the library objects that tasks can reach. Without any, we need not parse the script.
    objects_by_variable = {
        name: objects
        for name, value in values.items()
        if (objects := objects_in(value, attributes=False))
    }
    argument_objects = [part for part in parts if is_from_library(type(part))]  # type: ignore[arg-type]
    if not objects_by_variable and not argument_objects:
        return {}
    ways_by_name = read_later().names

    def ways_of_objects_in(value: Any, ways: set[str]) -> set[str]:
        """Convert the ways in which `value` is read to those of the library objects in it."""
        kind: Any = type(value)
        if is_from_library(kind):
            # Passing the object to further tasks is not a read by the script.
            return ways - {SENT}
        # `value` is a container, and `ways` doesn't tell what happens to its items. Unless the
        # script only counts it or sends it to more tasks, it may use any of their members.
        return {MEMBER, METHOD} if ways - {SENT, LENGTH} else set()

    # 2. Collect the script's reads by the `id` of each object, because the script and the tasks may
    # know one object under different names.
    ways_by_object: dict[int, set[str]] = {}
    for value, ways in read_later().values:
        for thing in objects_in(value, attributes=False):
            ways_by_object.setdefault(id(thing), set()).update(ways_of_objects_in(value, ways))
    # 3. Build the three fields of `GuardPlan`. A variable is watched if the script reads either its
    # name or one of its objects.
    variables = {}
    arguments = _Ways()
    for name, its_objects in objects_by_variable.items():
        # `values` lists a second object of the same name as `x'`, but `ways_by_name` knows only
        # `x`. That key also has the ways of all members called `x`, which are `ATTRIBUTE` and
        # `CALLED`. They say nothing about the variable, so they are left out.
        ways = ways_by_name.get(name.rstrip("'"), set()) - {ATTRIBUTE, CALLED}
        ways = ways_of_objects_in(values[name], ways)
        if ways := ways.union(*(ways_by_object.get(id(thing), ()) for thing in its_objects)):
            variables[name] = sorted(ways)
    # An argument may hold another object that the script reads, as a trial holds its study. Only
    # the first argument object is searched for those.
    for thing in (*argument_objects, *objects_in(argument_objects[:1], libraries=True)):
        if ways := ways_by_object.get(id(thing), set()):
            name = type_name(type(thing))
            arguments[name] = sorted(ways.union(arguments.get(name, ())))
    # The key `x` tells whether a member is read or called. The key `.x` adds the details, such as
    # `COMMAND` and `WITH_ARGUMENTS`.
    members = {
        name: sorted(ways | ways_by_name.get(f".{name}", set()))
        for name, ways in sorted(ways_by_name.items())
        if ways & {ATTRIBUTE, CALLED}
    }
    return {NAME: (variables, arguments, members)} if variables or arguments else {}


def view_of(thing: Any, ways: list[str], members: _Ways, named: set[str]) -> View:
    """Return the aspects of a library's object that are to be compared after a task.

    - Nothing is compared if the script later overwrites the object's state, as `model.fit()` does.
    - Only lengths are compared if the script repeats the task's method calls.
    - Otherwise the view has what the script reads, such as the attribute in `print(model.coef_)`.

    `ways` and `members` come from the `GuardPlan`, and `named` holds the names in the task's code.
    """
    from grid.api.analysis.visible_changes import View

    def used(way: str) -> set[str]:
        """Return the names of the members that the script may use in this way on `thing`."""
        # `members` doesn't record whose members they are. They count for `thing` only if the script
        # uses any of its members, or calls any of its methods.
        needed = MEMBER if way == ATTRIBUTE else METHOD
        return {name for name in members if way in members[name] and needed in ways}

    # These are the methods of `thing` that the script may call later.
    script_methods = used(CALLED).intersection(object.__dir__(thing))
    # A command is a method that is called as a statement, for its effect.
    commands = script_methods & used(COMMAND)
    task_methods = {name for name in named if callable(getattr(type(thing), name, None))}
    if any(name.startswith(_OVERWRITING) for name in script_methods):
        return View()
    # The script repeats what the task does. That restores a fitted model or a lazy attribute, but
    # not the items that tasks have added.
    if task_methods & commands or (task_methods and task_methods <= script_methods):
        return View(lengths=True)
    # `vars(x)`, `x(1)` or a method may read any attribute, so their `values` are compared. The
    # attributes that the task has added count too, unless only methods without arguments are used.
    is_whole = not {WHOLE, APPLIED}.isdisjoint(ways)
    return View(
        attributes=frozenset(used(ATTRIBUTE)),
        text=TEXT in ways,
        lengths=not {VALUE, LENGTH, ITEMS}.isdisjoint(ways),
        values=is_whole or bool(script_methods),
        additions=is_whole or bool(script_methods & used(WITH_ARGUMENTS)),
    )
