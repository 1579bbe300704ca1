"""Tells the user if a task changes something that the script or a later task would have seen.

A task is a function call that runs in a worker process, on a copy of the script's data. A statement
such as `results.append(x)`, `done += 1` or `table[i] = x` in a task changes only that copy, so the
script would continue with stale data. We can't forbid all such changes, because many are harmless:
a task may fill a cache, load a model once or reuse a buffer. A change is reported only if
someone could notice that it was lost.

The report is an error only if the loss is certain: a variable of plain data has changed, and the
script goes straight on to print it, or to count or iterate over items that were added. Every other
finding can be mistaken, so it is a warning and the job goes on.

For example, this script would print an empty list, so its call of `grid.map` ends with an error:

    results = []
    def work(x):
        results.append(x)
    list(grid.map(work, range(10)))
    print(results)

The check has two halves, and this module is the first:

1. In the script's process, `watched` finds the values that the function can change (see `uses.py`),
   and the parts of them that the script may read after the call (see `liveness.py`). Reads inside
   the task's own functions don't count. Usually nothing qualifies, and nothing more is done.
2. In the worker, `guard.py` takes snapshots of those parts and compares them after tasks.

A read is described by a *path*: the steps into a value, followed by the way in which the end is
used (see `ways.py`). `print(results)` reads `results` by the path `(TEXT,)`, and
`len(data["rows"])` reads `data` by `("[rows", LENGTH)`. The path decides which changes matter: a
length reveals a new row, but not an edited one. A read is *sure* if the script goes straight on to
make it, and only a sure read can lead to an error.

Two analyses supply the facts. A `Uses` lists the variables that the task's function can reach. A
`Later` lists the reads that the script may make after the call. We watch what is in both.

Many objects of libraries update internal state when they are only read, so their contents can't be
compared. `library_updates.py` watches those, and the state that `hidden_state.py` finds.

Two kinds of objects get special treatment:

- Advancing one of the script's iterators in a task always gets a warning. Each worker has its
  own copy, so several tasks would receive the same items.
- Random number generators in variables are reseeded for each task, because all copies would produce
  the same numbers. The new seed depends on the generator's original state. A script that seeds its
  generator therefore gets the same numbers in every run.
"""

from __future__ import annotations

import functools
import gc
import itertools
import os
import types
from collections.abc import Callable, Iterable, Iterator, Sized
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from grid.api.analysis import hidden_state, library_updates
from grid.api.analysis.bytecode import mentioned
from grid.api.analysis.kinds import (
    COMPARED_MODULES,
    ITEMS_MAX,
    flattened,
    is_cache,
    is_compared_by_content,
    is_from_pandas,
    is_iterator,
    is_random_generator,
    parts_of,
    sort_of,
)
from grid.api.analysis.snapshots import DEFINED, parts_at
from grid.api.analysis.stored import container_base, is_computed, items_of
from grid.api.analysis.unknown import warning_on_failure
from grid.api.analysis.uses import ARGUMENT, Uses, plain, uses_of
from grid.api.analysis.ways import (
    ANY,
    ATTRIBUTE,
    CALLS,
    ITEMS,
    LENGTH,
    STORED,
    TEXT,
    VALUE,
    WHOLE,
    Path,
)
from grid.api.cache_names import is_cache_name
from grid.api.call_types import FROZENDICT, SENTINEL, Args
from grid.api.errors import tell
from grid.api.pickling import own_variables
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.lazy_imports import LazyImport, describe, submodules
from grid.api.pickling.module_origin import is_user_code
from grid.api.settings.modules import MODULES

if TYPE_CHECKING:
    from grid.api.analysis.liveness import Later

NAME: Final = "watched"
"""The key of the main entry that `watched` adds to the process state, a dictionary of the caller's
settings that is sent to workers with each function. The entry is a pair: the names of the watched
variables, and those of the random generators to reseed.
"""
DOUBTFUL: Final = "watched for a warning"
"""The key of another pair: the watched names whose change is only a warning, and the marks that
identify objects with hidden state, such as a tensor's gradient (see `hidden_state.py`).

This entry and the next three don't affect which results `--reuse` takes from an earlier job.
"""
PATHS: Final = "watched parts"
"""The key of the entry with the access paths to watch (see `access_paths.py`). It has four parts:

1. The paths that the script may read, by variable.
2. The paths that it is sure to read, by variable.
3. The paths that it may read of the tasks' arguments, by the name of their type (`sort_of`).
4. The names of the attributes that it reads of any object (see `snapshots.View`).
"""
LOADED: Final = "watched modules"
"""The key of the entry with the job's own modules that the script has imported. A worker must
follow lazy imports into these to find the same variables.
"""
LAZY_READS: Final = "watched once imported"
"""The key of the entry for a function that may load a module which the script hasn't loaded yet.

We can't inspect such a module here, so the entry has the name and the path of each read that the
script may make of any attribute or lazy import.
"""
SETTING: Final = "GRID_CHECK_CHANGES"
"""The environment variable that turns the checks off if it is "0"."""
DEPTH_MAX: Final = 3
"""If the script reads a collection as a whole, it is searched for watched objects to this depth."""
SOURCES_MAX: Final = 100
"""The search for the collection behind an iterator inspects at most this many objects."""
_CONSTANT: Final[tuple[type, ...]] = (
    *SCALARS,
    range,
    types.BuiltinFunctionType,
    partial,
    SENTINEL,
    *DEFINED,
)
"""The types whose values are never watched for changes in place. `DEFINED` stands for classes,
modules, functions and methods.
"""

_Reads: TypeAlias = dict[str, list[Path]]
"""The access paths by which the script reads each variable, or each sort of argument."""


def watched(
    function: Any,
    given: Args = (),
    may_refuse: bool = True,
    expects_copies: bool = False,
    uses: Uses | None = None,
) -> dict[str, Any]:
    """Return the instructions that tell a worker what to watch during calls of `function`.

    The result holds entries for the process state that is sent with the function (see
    `grid.api.session.process_state`). The constants from `NAME` to `LAZY_READS` are their keys. It
    is empty if there is nothing to watch. If generators will be reseeded, a notice is printed once
    for each function name.

    `given` holds the iterables from which the function's arguments will come. Unless `may_refuse`
    is true, no change is an error. If `expects_copies` is true, tasks may change their arguments.
    `uses` is `uses_of(function)`, if the caller has that already.
    """
    uses = uses or uses_of(function)
    with warning_on_failure():
        entries = _plan_checks(function, given, may_refuse, expects_copies, uses)
        # `LazyImport` is None before Python 3.15, which introduces lazy imports.
        return entries | {LOADED: sorted(MODULES.names())} if entries and LazyImport else entries
    # We get here only if the analysis failed. Generators must be reseeded all the same.
    return {NAME: ((), _generator_names(uses))}


def _generator_names(uses: Uses) -> tuple[str, ...]:
    # `uses.variables` has a getter for each global, closure variable and attribute that tasks can
    # reach. An attribute's key begins with a dot.
    return tuple(
        sorted(name for name, get in uses.variables.items() if is_random_generator(type(get())))
    )


def _plan_checks(
    function: Any, given: Args, may_refuse: bool, expects_copies: bool, uses: Uses
) -> dict[str, Any]:
    """Build the entries for `watched`, which turns a failure of this analysis into a warning.

    1. Return early if tasks get nothing that they could change.
    2. Find the random generators. They are reseeded even if `SETTING` turns the checks off.
    3. Plan the checks that only warn: those of hidden state and of library objects.
    4. Find the plain data that the script may read later, and the reads that are sure.
    """
    # Step 1. `uses.values` has the getters of `uses.variables`, and also getters for the other
    # objects that a call gets: the user's instances, defaults, and the arguments of a partial.
    values = {
        name: value
        for name, get in uses.values.items()
        if not issubclass(type(value := get()), _CONSTANT)
    }
    argument_parts = parts_of(given)
    # Most calls have only constants, and inputs that hold only scalars. `parts_of` omits scalars,
    # so `argument_parts` then has nothing but the containers of the inputs.
    container_ids = {
        id(source) for source in (given, *given) if type(source) in (list, range, tuple)
    }
    may_import = LazyImport and _may_import(uses)
    # `uses.bound` has the names that tasks assign: `done += 1` is lost although a number is
    # immutable. `uses.scalars` names the defaults and partial arguments that hold only scalars.
    has_variables = may_import or uses.bound or not uses.scalars.issuperset(values)
    if not has_variables and container_ids.issuperset(map(id, argument_parts)):
        return {}
    # Step 2. `plain` turns a key of `uses.variables` into the name that the user wrote.
    reseeded_names = _generator_names(uses)
    function_name = getattr(function, "__qualname__", "")
    # A generator deep inside a large package is reseeded too, but the user needn't hear of it.
    _tell_of_reseeding(function_name, set(reseeded_names) - uses.incidental)
    if os.environ.get(SETTING) == "0":
        return {NAME: ((), reseeded_names)} if reseeded_names else {}
    # Finding the script's later reads means parsing its source, so that is done only on demand.
    later_reads = functools.cache(partial(_find_later_reads, uses))
    reseeded_ids = {id(uses.variables[name]()) for name in reseeded_names}
    # Step 3. Marks identify objects with hidden state to the worker: tensors with gradients, arrays
    # that write through to a file, and generators that are not reseeded. The lambda supplies the
    # function's own name and all names in `uses.codes`, the user's code that tasks may run.
    marks = hidden_state.marks(
        [value for name, value in values.items() if name not in uses.incidental],
        given,
        argument_parts,
        reseeded_ids,
        lambda: {function_name.rpartition(".")[2]} | mentioned(uses.codes),
        later_reads,
    )
    entries = library_updates.plan(values, argument_parts, later_reads)
    if may_import:
        entries[LAZY_READS] = _lazy_reads(later_reads())
    # Step 4.
    variable_reads, argument_reads = _paths_read_later(
        uses, () if expects_copies else given, later_reads
    )
    # The pseudo-variable `ARGUMENT` stands for all of a task's arguments.
    watched_names = (*variable_reads, ARGUMENT) if argument_reads else tuple(variable_reads)
    sure_paths = (
        _sure_reads(uses, variable_reads, later_reads()) if variable_reads and may_refuse else {}
    )
    if watched_names:
        # `names` says, for each name, how the script uses it. `ATTRIBUTE` means a read of `x.name`.
        read_attributes = [name for name, ways in later_reads().names.items() if ATTRIBUTE in ways]
        entries[PATHS] = (
            variable_reads,
            sure_paths,
            argument_reads,
            sorted(itertools.filterfalse(is_cache_name, read_attributes)),
        )
    if watched_names or marks:
        entries[DOUBTFUL] = tuple(name for name in watched_names if name not in sure_paths), marks
    return {NAME: (watched_names, reseeded_names), **entries} if reseeded_names or entries else {}


def _tell_of_reseeding(function_name: str, announced_names: set[str]) -> None:
    if announced_names and function_name not in _notified:
        _notified.add(function_name)
        generator_names = ", ".join(sorted(set(map(plain, announced_names))))
        tell(
            f"{function_name} draws from {generator_names}, which is reseeded for each task, "
            "so the random numbers differ from those of a plain loop. "
            "If they must match, give each call its own seed and generator"
        )


_notified: set[str] = set()
"""The names of the functions for which the notice about random numbers has been printed."""


def _find_later_reads(uses: Uses) -> Later:
    # The import is delayed because `liveness` imports `ast`, which is slow.
    from grid.api.analysis.liveness import Later

    return Later(uses.codes)


def _may_import(uses: Uses) -> bool:
    """Return True if the calls name a pending lazy import, or a submodule that may be one."""
    values = [get() for get in uses.values.values()]
    user_modules = [
        each for each in values if type(each) is types.ModuleType and is_user_code(each.__name__)
    ]
    return LazyImport in map(type, values) or bool(
        user_modules and submodules(user_modules, mentioned(uses.codes))
    )


def _lazy_reads(later: Later) -> tuple[tuple[str, Path], ...]:
    """Return the entry `LAZY_READS`, as (name, path) pairs."""
    # `later.paths` has the reads by name, and `later.roots` has them by present value. A name with
    # a leading dot is an attribute, which might belong to a module not yet loaded.
    reads = {
        (name, path) for name, paths in later.paths.items() if name[0] == "." for path in paths
    }
    for value, paths in later.roots:
        if type(value) is LazyImport:
            # For a lazy import of `package.table`, the name is "table".
            name = describe(value)[0].rpartition(".")[2]
            reads.update((name, path) for path in paths)
    return tuple(sorted(reads, key=repr))


def _paths_read_later(
    uses: Uses, given: Iterable[Any], later_reads: Callable[[], Later]
) -> tuple[_Reads, _Reads]:
    """Return the script's later reads of everything that tasks can change.

    The first dictionary has the paths by variable, as in `{"results": [(TEXT,)]}`. The second has
    those of the tasks' arguments, by the name of their type (`sort_of`).
    """
    # 1. Collect what tasks can change: variables that they assign or that are mutable, and their
    # arguments. The first item of each input stands for all of its items.
    values = {name: get() for name, get in uses.values.items()}
    values = {
        name: value
        for name, value in values.items()
        if plain(name) in uses.bound or _is_mutable(value)
    }
    sample_arguments = [
        part for source in _input_collections(given) for part in flattened(_first_item(source))
    ]
    sample_arguments = list(filter(_is_mutable, sample_arguments))
    if not values and not sample_arguments:
        return {}, {}
    # Changing a numpy view also changes the array that it is based on.
    bases = {id(item): item.base for item in sample_arguments if type(item).__module__ == "numpy"}
    changeable = [*values.values(), *sample_arguments, *bases.values()]
    # 2. Find the script's reads of those objects by identity, since it may use other names. `roots`
    # has the present value of each variable that the script reads, with the paths of those reads.
    paths_by_id: dict[int, set[Path]] = {
        id(each): set() for each in changeable if _is_mutable(each)
    }
    for value, paths in later_reads().roots:
        for path in paths:
            _follow_path(value, path, paths_by_id, DEPTH_MAX)
    # 3. For each variable, add the reads of its name.
    paths_by_name = later_reads().paths
    closure_names = {name for code in uses.codes for name in code.co_freevars}
    variable_reads = {}
    argument_reads = _Reads()
    for name, value in sorted(values.items()):
        # The two analyses spell names differently. `Uses` calls a second variable of the same name
        # "x'", and `Later` calls a function's local "x@". Reads of a local count only if the task's
        # code has a closure variable of that name, by which it could change the local.
        paths = paths_by_name.get(name.rstrip("'"), set()) | paths_by_id.get(id(value), set())
        paths |= paths_by_name.get(f"{name}@", set()) if name in closure_names else set()
        # Two kinds of value count only if they are read as a whole. One is a cache, where a lookup
        # doesn't mind a lost entry. The other is an entry outside `uses.variables`, such as one of
        # the user's objects, whose attributes are watched as variables of their own.
        if is_cache(name, value) or name not in uses.variables:
            paths = {path for path in paths if path[0] in (LENGTH, TEXT, WHOLE)}
        if not is_iterator(value):
            watched_paths = distinct(value, paths)
        else:
            # An iterator is watched even if the script never reads it, because tasks would repeat
            # each other's items. But one that `grid.setup` has created (`own_variables` has those
            # values) is meant to be separate in each process.
            watched_paths = (
                [] if id(value) in map(id, own_variables.values.values()) else [(VALUE,)]
            )
        if watched_paths:
            variable_reads[name] = watched_paths
    # 4. Merge the reads of the arguments by category, since an `id` means nothing to a worker.
    for item in sample_arguments:
        paths = paths_by_id[id(item)] | paths_by_id.get(id(bases.get(id(item))), set())
        category = sort_of(item)
        if watched_paths := distinct(item, paths.union(argument_reads.get(category, ()))):
            argument_reads[category] = watched_paths
    return variable_reads, argument_reads


def _follow_path(value: Any, path: Path, paths_by_id: dict[int, set[Path]], depth: int) -> None:
    """Follow a path through the script's objects. If it leads to a watched object, record the
    rest of the path there.

    `paths_by_id` has an entry for each watched object. For example, if tasks can change the list
    `data["rows"]`, following `("[rows", LENGTH)` from `data` records `(LENGTH,)` for it.

    To bound the cost, only the first items of a collection are searched in turn.
    """
    if id(value) in paths_by_id:
        paths_by_id[id(value)].add(path)
    # Take the first step. `parts_at` returns the objects that it leads to, or None if it can't.
    parts = parts_at(value, path[0]) if len(path) > 1 else None
    rest = path[1:]
    # The path ends here or can't be followed, so any item may be read, as in `print(data)`.
    # `ANY` is the step to all items. Replacing the value (`STORED`) or counting it (`LENGTH`) reads
    # no item. Only these guessed steps use up `depth`.
    if parts is None and depth and path[-1] != STORED and path[0] != LENGTH:
        parts = parts_at(value, ANY)
        rest = (VALUE,) if rest else path
        depth -= 1
    for index, part in enumerate(parts or ()):
        if id(part) in paths_by_id or (index < ITEMS_MAX and type(part) not in SCALARS):
            _follow_path(part, rest, paths_by_id, depth)


def distinct(value: Any, paths: set[Path]) -> list[Path]:
    """Return the paths that read something of `value`, sorted and without duplicates.

    Paths that only replace something (`STORED`), or that call `value` (`CALLS`), are left out.

    A path whose first step can't be followed becomes `(VALUE,)`, a read of the value itself.
    """
    read_paths = {
        path if len(path) == 1 or parts_at(value, path[0]) is not None else (VALUE,)
        for path in paths
        if path[-1] != STORED and path[0] not in CALLS
    }
    return sorted(read_paths, key=repr)


def _sure_reads(uses: Uses, variables: Iterable[str], later: Later) -> _Reads:
    """Return the variables whose change can be a certain loss, each with the path to compare.

    Printing a value reveals a change of its text. Counting it, or iterating over a list, is sure to
    reveal only a change of its length.
    """
    sure_paths: _Reads = {}
    for name, value, paths in later.sure:
        # The script's variable must hold the very object that the task reaches under this name.
        if name in variables and uses.values[name]() is value and not is_cache(name, value):
            # `WHOLE` is a read with all attributes, as in `vars(x)`, and `ITEMS` is an iteration.
            if paths & {(TEXT,), (WHOLE,)} and not is_iterator(value):
                sure_paths[name] = [(TEXT,)]
            elif any(
                path == (LENGTH,) or (path[0] == ITEMS and type(value) is list) for path in paths
            ):
                sure_paths[name] = [(LENGTH,)]
    return sure_paths


def _input_collections(given: Iterable[Any]) -> Iterator[Any]:
    """Yield the collections that the iterables in `given` take their items from.

    This also finds collections behind wrappers such as `enumerate`, `zip` and generators, without
    advancing them.
    """
    queue = list(given)
    for candidate in queue:
        kind = type(candidate)
        if issubclass(kind, dict | list | tuple) or (
            issubclass(kind, Sized) and kind.__module__ in COMPARED_MODULES
        ):
            yield candidate
            # `zip` keeps its iterators in a tuple.
            if type(candidate) is tuple:
                queue += [
                    part for part in candidate[:SOURCES_MAX] if issubclass(type(part), Iterator)
                ]
        elif (
            issubclass(kind, Iterable)
            and not issubclass(kind, DEFINED)
            and len(queue) < SOURCES_MAX
        ):
            # The garbage collector lists the objects that a wrapper holds without running it.
            queue += gc.get_referents(candidate)[:SOURCES_MAX]


def _first_item(collection: Any) -> Any:
    """Return the first item of a collection or the first value of a dictionary. Return None if it
    is empty.
    """
    kind: Any = type(collection)
    return next(iter(items_of(collection) if container_base(kind) else collection), None)


def _is_mutable(value: Any) -> bool:
    """Return True if `value` can change in a way that `snapshot` would detect."""
    if type(value) is tuple:
        return any(map(_is_mutable, value))
    if type(value) is FROZENDICT:
        return any(map(_is_mutable, value.values()))
    kind = type(value)
    # NumPy's scalars have the shape ().
    # The class is asked first, because a proxy's `__getattr__` may raise anything.
    has_shape = hasattr(kind, "shape") and not is_computed(kind, "shape")
    if (has_shape and getattr(value, "shape", None) == ()) or issubclass(kind, _CONSTANT):
        return False
    return is_from_pandas(kind) or is_compared_by_content(kind)
