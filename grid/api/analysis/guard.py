"""Detects, in a worker, that a task has changed its copy of data that the script reads later.

For example, a task calls `results.append(x)`, and the script then prints `results`. The script
would never see that change. The script's process has analysed its own source, and sends with each
function the variables to watch and how it reads them (`lost_updates.watched`). This module takes a
baseline of those values and compares with it later. There are five kinds of check:

    what has changed                                       compared by           outcome
    plain data that the script is sure to read             `snapshots.py`        error
    plain data that it may read                            `snapshots.py`        warning
    a library's object, such as a model                    `visible_changes.py`  warning
    a random generator or a gradient                       `hidden_state.py`     warning
    a mapped array                                         `hidden_state.py`     error

`Guard` also reseeds the script's random generators for each task (see `seeding`), because all their
copies would otherwise give the same numbers.

`Guard` remembers the watched variables when it gets a function, and compares them after the first
and the last task of each bundle (the tasks that a worker receives together). It compares a task's
arguments before and after that task. The arguments and each variable have a `Budget` of their own,
so that a large value can't crowd out the checks of a small one.

A *path* says which part of a value the script reads, such as only its length (see
`access_paths.py`). A `View` compares just those parts. A `Budget` limits the time spent on checks.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import pickle
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.analysis import hidden_state, library_updates, lost_updates
from grid.api.analysis.budget import Budget
from grid.api.analysis.bytecode import mentioned
from grid.api.analysis.kinds import (
    flattened,
    is_cache,
    is_iterator,
    is_random_generator,
    parts_of,
    sort_of,
)
from grid.api.analysis.snapshots import View
from grid.api.analysis.unknown import warning_on_failure
from grid.api.analysis.uses import ARGUMENT, OBJECT, plain, uses_of
from grid.api.errors import GridError, type_name
from grid.api.folders import outside_writes
from grid.api.pickling.functions import States
from grid.api.pickling.lazy_imports import LazyImport
from grid.api.pickling.unsendable import SHARING_ADVICE
from grid.api.settings.modules import MODULES

_LOST: Final = (
    "changes {}, which the script reads later. The function runs in a separate process, so the "
    "script would not see the change: return the new value from the function, and store it in the "
    f"script. {SHARING_ADVICE}"
)
_MAY_BE_LOST: Final = (
    "changes {}, which the script may read later. The function runs in a separate process, so the "
    "script would not see the change: return the new value from the function, or share the object "
    "with grid.actor"
)
_ADVANCED: Final = (
    "takes items from {}, but each process has its own copy of it, so several tasks get the same "
    "items: pass the items to the tasks, or create a new iterator in each task"
)
_TURN_OFF: Final = f"To turn this check off, set {lost_updates.SETTING}=0"

_Task: TypeAlias = Callable[[Any], Any]
"""A function that runs one task, given its item."""


class _Check(NamedTuple):
    """The comparison of one object with its earlier state."""

    changed: Callable[[], bool]
    finding: str = _MAY_BE_LOST
    """The text that follows the function's name. The variable's name is put in place of `{}`."""
    thing: Any = ...
    """If the task returns this object, the script receives the change, which is then not lost.
    The default, `...`, stands for no object.
    """
    fails_job: bool = False
    """True if a change is a lost write to a file or to shared memory."""


@functools.lru_cache(1024)
def _budget_of(name: str | None, *codes: Any) -> Budget:
    """Return the budget of a variable, or for None that of the arguments.

    `codes` are the function's code objects, and only serve as the cache's key. A loop may send the
    same code again and again with other data, and all those calls thus share one budget.
    """
    # Arguments are checked for every task, so even cheap checks count against their budget.
    return Budget() if name else Budget(cheap_s=0)


class Guard:
    """Checks the tasks of one function.

    `states` is the dictionary of settings that the script's process has sent with the function.
    """

    def __init__(self, function: Any, states: States) -> None:
        self.reset(function, states)

    def reset(self, function: Any, states: States) -> None:
        """Build the checks, with the variables' present values as the baseline.

        Wrappers that `around` has already returned use the new baseline too. A change in a part
        that the script is sure to read is an error. If the read is only possible, or the change
        is in a library's object, a generator or a gradient, it is a warning.
        """
        # 1. Unpack the script's instructions. They are plain tuples under several keys.
        #
        #   generators               the variables with random generators to reseed
        #   _marks                   values, such as checksums, that identify watched hidden state
        #   possible_paths           the parts that the script may read, by variable
        #   sure_paths               the parts that it is sure to read, by variable
        #   argument_paths           the parts of the tasks' arguments that it may read, by type
        #   read_attributes          the names of the attributes that it reads of any object
        _, generators = states[lost_updates.NAME]
        _, self._marks = states.get(lost_updates.DOUBTFUL, ((), []))
        possible_paths, sure_paths, argument_paths, read_attributes = states.get(
            lost_updates.PATHS, ({}, {}, {}, ())
        )
        # The objects of libraries have no paths, but only *ways* of being read, such as by length
        # or as text (see `ways.py`). The plan lists those by variable (`variables`), by the class
        # of an argument (`arguments`), and by the name of an attribute or method (`members`).
        self._library_plan = library_updates.GuardPlan(
            *states.get(library_updates.NAME, ({}, {}, {}))
        )
        self._name = getattr(function, "__name__", type(function).__name__)
        self._function = function
        self._script_modules = states.get(lost_updates.LOADED, ())
        """The job's own modules that the script has imported."""
        # The script's possible reads from modules that it has not imported yet, and the modules of
        # that sort that are watched so far (see `_watch_lazy_modules`).
        self._lazy_reads = states.get(lost_updates.LAZY_READS, ())
        self._lazy_modules: list[str] = []
        # 2. Find this worker's copies of the variables. `uses` has a getter for each, so that a
        # check also notices when a task binds the name to another object. `uses.variables` covers
        # globals, closure variables and attributes. `uses.values` adds the other objects that a
        # call gets, such as defaults and the object of a bound method.
        uses = uses_of(function, self._script_modules)
        self._codes = uses.codes
        self._mentioned_names = {self._name} | mentioned(uses.codes)
        """The function's name, and all names that its code mentions."""
        self._has_warned_of_loss = False
        """True once the warning `_MAY_BE_LOST` has been given, for any variable or argument."""
        self._argument_views = {
            name: View(paths, read_attributes) for name, paths in argument_paths.items()
        }
        """The view through which an argument is compared, by its type's name (see `sort_of`)."""
        # A generator that is still a pending lazy import has no state to read. And if this worker's
        # modules differ from the script's, a name may lead to another object here.
        self._generators = [
            (uses.variables[name], _state_hash(uses.variables[name]()))
            for name in generators
            if name in uses.variables and is_random_generator(type(uses.variables[name]()))
        ]
        """The getter of each random number generator, and the hash of its original state."""
        self._checks_by_variable: dict[str, list[_Check]] = {}
        """The checks of each watched variable, by its name."""
        # 3. Give each variable up to four kinds of checks: of its hidden state, of the parts that
        # the script is sure to read, of those that it may read, and of the library objects in it.
        # Only the second kind raises an error. A failure of the analysis itself is a warning.
        for name, get_value in uses.values.items():
            with warning_on_failure():
                checks = list(self._hidden_state_checks(get_value()))
                # `is_plain` leaves out pandas objects and the length of a defaultdict. Tasks often
                # change those harmlessly, so they must not cause an error.
                if name in sure_paths:
                    view = View(sure_paths[name], ())
                    checks.append(_Check(view.watch(get_value, is_plain=True), _LOST))
                if name in possible_paths:
                    view = View(possible_paths[name], read_attributes)
                    checks.append(_variable_check(get_value, view))
                if ways := self._library_plan.variables.get(name):
                    # Search containers, but not the attributes of the script's own objects.
                    for thing in library_updates.objects_in(get_value(), attributes=False):
                        checks += self._library_object_checks(thing, ways)
                if checks and type(get_value()) is not LazyImport:
                    self._checks_by_variable[name] = checks
        self._watch_lazy_modules()

    def _watch_lazy_modules(self) -> None:
        """Watch the globals of the modules that this worker has loaded, but the script has not.

        A module that the script imports lazily may first be loaded by a task. The script's process
        can't look into it, and sends only the names that it may read. They are matched here.

        Each further import renews the baseline. The script would run that import too, so what it
        changes is not lost, as when a plugin registers itself.
        """
        if not self._lazy_reads:
            return
        modules = [name for name in MODULES.names() if name not in self._script_modules]
        if modules == self._lazy_modules:
            return
        from grid.api.analysis.liveness import reads_through

        self._lazy_modules = modules
        with warning_on_failure():
            # The script's reads may name functions in the tasks' source files, so add what those
            # functions read. `reads` maps each name to its paths.
            reads = reads_through(self._lazy_reads, uses_of(self._function).codes)
            read_names = sorted(set(map(plain, reads)))
            for module, name in itertools.product(modules, read_names):
                module_globals = getattr(sys.modules.get(module), "__dict__", {})
                value = module_globals.get(name)
                if (
                    name in module_globals
                    and type(value) is not LazyImport
                    and not is_cache(name, value)
                ):
                    # A module's global may be read as `name` or as `module.name`.
                    paths = {*reads.get(name, ()), *reads.get(f".{name}", ())}
                    # `distinct` keeps only the paths that read something of the value.
                    view = View(lost_updates.distinct(value, paths), read_names)
                    get = functools.partial(module_globals.get, name)
                    self._checks_by_variable[f"{module}.{name}"] = [_variable_check(get, view)]

    def seeding(self, call: _Task, seed_of: Callable[[int], int]) -> _Task:
        """Wrap `call` so that the script's random number generators are reseeded before each task.

        `seed_of` takes the hash of a generator's original state and returns the seed for the
        current task.
        """

        def seeded(item: Any) -> Any:
            for get, state_hash in self._generators:
                _reseed(get(), seed_of(state_hash))
            return call(item)

        return seeded if self._generators else call

    def around(self, call: _Task, count: int) -> _Task:
        """Wrap `call` for a bundle of `count` tasks. The wrapper raises GridError or warns if it
        finds that a task has changed a watched value.
        """
        if self._argument_views or self._library_plan.arguments or self._marks:
            call = functools.partial(
                self._run_checking_arguments, call, _budget_of(None, *self._codes)
            )
        if self._lazy_reads:
            self._watch_lazy_modules()
            # Run it again whenever a task has imported one of the job's own modules.
            MODULES.on_own_import = self._watch_lazy_modules
        positions = itertools.count()

        def guarded(item: Any) -> Any:
            # Variables are compared only after the bundle's first and last task.
            is_checked = next(positions) in (0, count - 1)
            value = call(item)
            if is_checked:
                for name, checks in list(self._checks_by_variable.items()):
                    if (budget := _budget_of(name, *self._codes)).is_due():
                        self._compare(name, checks, value, budget)
            return value

        return guarded if self._checks_by_variable or self._lazy_reads else call

    def _run_checking_arguments(self, call: _Task, budget: Budget, item: Any) -> Any:
        """Run one task, and report a change of its arguments."""
        if not budget.is_due():
            return call(item)
        checks = []
        with budget.charged(), warning_on_failure():
            checks = list(self._argument_checks(item))
        value = call(item)
        self._compare(ARGUMENT, checks, value, budget)
        return value

    def _argument_checks(self, item: Any) -> Iterator[_Check]:
        """Yield the checks of one task's arguments, with their present state as the baseline."""
        yield from self._hidden_state_checks(item)
        # A submitted call's item ends with a dictionary of its keyword arguments.
        if type(item) is tuple and item and issubclass(type(item[-1]), dict):
            item = *item, *dict.values(item[-1])
        for part in flattened(item):
            if view := self._argument_views.get(sort_of(part)):
                yield _Check(view.watch(lambda part=part: part), thing=part)  # type: ignore[misc]
        # With `libraries`, the search also enters library objects. One may hold another that the
        # script reads, as an Optuna trial holds its study.
        for thing in library_updates.objects_in(item, libraries=bool(self._library_plan.arguments)):
            yield from self._library_object_checks(
                thing, self._library_plan.arguments.get(type_name(type(thing)), [])
            )

    def _hidden_state_checks(self, value: Any) -> Iterator[_Check]:
        """Yield checks of the generators, gradients and mapped arrays in `value`.

        Only those are checked that the script's process has marked (see `hidden_state.py`).
        """
        for kind, part in hidden_state.holders_in(value) if self._marks else ():
            # An object has the same mark in the script as its unchanged copy has here.
            if kind.mark(part) in self._marks:
                is_sure = (
                    kind is hidden_state.MAPPED and hidden_state.sure_mark(part) in self._marks
                )
                yield _Check(kind.watch(part), kind.warning, fails_job=is_sure)

    def _library_object_checks(self, thing: Any, ways: list[str]) -> Iterator[_Check]:
        """Yield a check of a library's object, if reading it in `ways` could reveal a change."""
        from grid.api.analysis.visible_changes import Original

        view = library_updates.view_of(
            thing, ways, self._library_plan.members, self._mentioned_names
        )
        # An empty view means that none of the script's reads could reveal a change.
        if any(view):
            yield _Check(Original(thing, view).changed, thing=thing)

    def _compare(self, name: str, checks: list[_Check], result: Any, budget: Budget) -> None:
        """Make the checks of a variable after a task has returned `result`, and report each change.

        Once the function has had the warning `_MAY_BE_LOST`, checks with that finding are skipped.
        """
        failed_checks = []
        with budget.charged(), warning_on_failure():
            # A change to an object that is part of the result does reach the script.
            returned = set(map(id, parts_of(result, libraries=bool(self._library_plan.arguments))))
            failed_checks = [
                check
                for check in checks
                if not (self._has_warned_of_loss and check.finding is _MAY_BE_LOST)
                if id(check.thing) not in returned and check.changed()
            ]
        # `plain` gives the name as the script spells it. `ARGUMENT` and `OBJECT` are descriptions
        # and not names, so they get no quotes.
        shown = plain(name) if plain(name) in (ARGUMENT, OBJECT) else repr(plain(name))
        for _, finding, _, fails_job in failed_checks:
            text = f"{self._name} {finding.format(shown)}. {_TURN_OFF}"
            if finding is _LOST:
                raise GridError(text)
            if fails_job:
                outside_writes.current.fail(text)
            # This sends the warning to the script, which prints it.
            outside_writes.current.warn(text)
            self._has_warned_of_loss |= finding is _MAY_BE_LOST


def _variable_check(get: Callable[[], Any], view: View) -> _Check:
    """Return a check that warns if the value of `get()` changes in the parts that `view` covers."""
    changed = view.watch(get)
    original = get()
    if is_iterator(original):
        # A task is allowed to replace the script's iterator with a new one of its own.
        return _Check(lambda: get() is original and changed(), _ADVANCED)
    return _Check(changed)


def _state_hash(generator: Any) -> int:
    return int.from_bytes(hashlib.blake2b(pickle.dumps(generator, 5), digest_size=8).digest())


def _reseed(generator: Any, seed: int) -> None:
    """Reseed a random number generator from `random` or numpy with `seed`."""
    if hasattr(generator, "bit_generator"):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:
        # numpy's RandomState takes only 32 bits.
        generator.seed(seed if hasattr(generator, "getstate") else seed & 0xFFFFFFFF)
