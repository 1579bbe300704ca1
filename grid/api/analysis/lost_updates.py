"""Tells the user if a task changes something that the script or a later task would have seen.

A task is a function call that runs in a worker process, on a copy of the script's data. A statement
such as `results.append(x)`, `done += 1` or `table[i] = x` in a task changes only that copy, so the
script would continue with stale data. We can't forbid all such changes, because many are harmless:
a task may fill a cache, load a model once or reuse a buffer. A change is reported only if
someone could notice that it was lost.

The report is an error if the loss is certain: plain data has changed, and the script is sure to
read it. Every other finding can be mistaken, so it is a warning and the job goes on.

The check has two halves:

1. In the script's process, `watched` finds the variables that the function can change (see
   `uses.py`). It keeps those that the script may read after the call (see `liveness.py`). Reads
   inside the task's own functions don't count. Usually no variable qualifies, and nothing more is
   done.
2. In the worker, `Guard` takes snapshots of those variables and compares them after tasks. Each
   variable has its own budget of about a twentieth of the worker's time. A large variable therefore
   can't crowd out the checks of a small one.

Many objects of libraries update internal state when they are only read, so their contents can't be
compared. `library_updates.py` watches those, and the state that `hidden_state.py` finds.

Two kinds of objects get special treatment:

- Advancing one of the script's iterators in a task is always an error. Each worker has its own
  copy, so several tasks would receive the same items.
- Random number generators in variables are reseeded for each task, because all copies would produce
  the same numbers. The new seed depends on the generator's original state. A script that seeds its
  generator therefore gets the same numbers in every run.
"""

from __future__ import annotations

import functools
import gc
import hashlib
import io
import itertools
import pickle
import sys
import time
import types
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from grid.api.analysis import frames, hidden_state, library_updates
from grid.api.analysis.bytecode import mentioned
from grid.api.analysis.kinds import (
    COMPARED_MODULES,
    is_compared_by_content,
    is_from_pandas,
    is_random_generator,
    parts_of,
)
from grid.api.analysis.uses import ARGUMENT, OBJECT, Uses, is_own, plain, uses_of
from grid.api.errors import GridError
from grid.api.folders import outside_writes
from grid.api.pickling.definitions import SCALARS, same_objects
from grid.api.pickling.fingerprint import Policy, by_address, dump
from grid.api.pickling.unsendable import SHARING_ADVICE

if TYPE_CHECKING:
    from grid.api.analysis.liveness import Later

NAME: Final = "watched"
"""The key of the entry that `watched` adds to the process state. The process state holds the
caller's settings, and is sent to workers with each function.
"""
DOUBTFUL: Final = "watched for a warning"
"""The key of the entry with the names whose change is only a warning, and with the marks of
`hidden_state.py`. Earlier releases ignore it, and it is not part of the keys of `--reuse`.
"""
PRIVATE: Final = "private"
"""A special entry in the list of watched names. It means that the private attributes of arguments,
such as `_size`, must be compared too. They are normally skipped because most are caches.
"""
SOURCES_MAX: Final = 100
"""The search for the collection behind an iterator inspects at most this many objects."""
PAUSE_FACTOR: Final = 20
"""The pause after a comparison, as a multiple of the time that the comparison took."""
CHEAP_NS: Final = 100_000
"""The duration below which a comparison counts as cheap. A cheap comparison always runs after the
last task of a bundle (the tasks that a worker receives at once).
"""
CHEAP_BYTES: Final = 1024
"""A comparison of a snapshot up to this size counts as cheap whatever its measured duration,
because a busy machine can inflate every measurement.
"""
_DEFINED: Final = (type, types.ModuleType, types.FunctionType, types.MethodType)
_CONSTANT: Final[tuple[type, ...]] = (
    *SCALARS,
    range,
    types.BuiltinFunctionType,
    partial,
    *_DEFINED,
)


# ---- what the calling process may still read ----


def watched(function: Any, given: tuple[Any, ...] = ()) -> dict[str, Any]:
    """Return the names that a worker must watch during calls of `function`.

    The result is an entry for the process state that is sent with the function (see
    `grid.api.session.process_state`), or an empty dictionary if there is nothing to watch. The
    entry holds two tuples of names. The first lists the variables that tasks must not change. The
    second lists the random number generators to reseed. A notice about the reseeding is printed
    once for each function name. Further entries list what is watched only for a warning.

    `given` holds the iterables from which the function's arguments will come.
    """
    uses = uses_of(function)
    values = {
        name: value
        for name, get in uses.values.items()
        if not isinstance(value := get(), _CONSTANT)
    }
    passed = parts_of(given)
    # Most calls have only constants, and inputs that hold only scalars.
    inputs = {id(source) for source in (given, *given) if type(source) in (list, range, tuple)}
    if not values and not uses.bound and inputs.issuperset(map(id, passed)):
        return {}
    later = _Reads(uses)
    iterators = {name for name, get in uses.variables.items() if _is_iterator(get())}
    possible = _read_later(uses, given, later)
    certain = _read_later(uses, given, later.certain, True) if possible else ()
    names = tuple(sorted(iterators | possible))
    generators = tuple(
        sorted(name for name, get in uses.variables.items() if is_random_generator(type(get())))
    )
    name = getattr(function, "__qualname__", "")
    if generators and name not in _notified:
        _notified.add(name)
        drawn = ", ".join(sorted(set(map(plain, generators))))
        print(
            f"grid: {name} draws from {drawn}, which is reseeded for each task, "
            "so the random numbers differ from those of a plain loop",
            file=sys.stderr,
        )
    reseeded = {id(uses.variables[name]()) for name in generators}
    marks = hidden_state.marks(
        values.values(),
        given,
        passed,
        reseeded,
        lambda: {name.rpartition(".")[2]} | mentioned(uses.codes),
        later,
    )
    more = library_updates.plan(values, passed, later)
    doubtful = (possible | _aliased(uses, later)) - iterators.union(certain)
    if doubtful or marks:
        more[DOUBTFUL] = tuple(sorted(doubtful)), marks
    if names and "pandas" in sys.modules:
        more[frames.NAME] = frames.named_columns(later())
    return {NAME: (names, generators), **more} if names or generators or more else {}


_notified: set[str] = set()
"""The names of the functions for which the notice about random numbers has been printed."""


class _Reads:
    """Looks up the script's later reads when it is first called, because most calls need none."""

    def __init__(self, uses: Uses) -> None:
        self._uses = uses
        self._possible: Later | None = None

    def __call__(self) -> Later:
        if self._possible is None:
            # The import is delayed because `liveness` imports `ast`, which is slow.
            from grid.api.analysis import liveness

            self._list = liveness.read_later(
                {(code.co_filename, code.co_firstlineno, code.co_name) for code in self._uses.codes}
            )
            self._possible = self._list(False)
        return self._possible

    def certain(self) -> Later:
        """Return only the certain reads. The possible ones must have been looked up."""
        return self._list(True)


def _read_later(
    uses: Uses, given: Iterable[Any], later: Callable[[], Later], certain: bool = False
) -> set[str]:
    """Return the names of the variables that tasks must not change. A variable qualifies if tasks
    can change it and the script may read it afterwards. If `certain` is true, frames are left out.

    The result may also include the special names `ARGUMENT`, `PRIVATE` and `uses.OBJECT`, which are
    not names of variables. `uses.OBJECT` stands for the object of a built-in method, such as the
    list in `results.append`.
    """
    names = {
        name
        for name, get in uses.variables.items()
        if plain(name) in uses.bound or _is_mutable(get())
    }
    items = [
        part
        for source in _sources(given)
        if _is_mutable(first := _first(source))
        for part in (source, *_flat(first))
    ]
    # Changing a numpy view also changes the array that it is based on.
    items += [item.base for item in items if type(item).__module__ == "numpy"]
    items = list(filter(_is_mutable, items))
    if not names and not items:
        return set()
    from grid.api.analysis import liveness

    read, values = later()
    scratch = {
        id(value)
        for value, ways in values
        if "pandas" in sys.modules
        and (frames.is_scratch(value, ways) or (certain and is_from_pandas(type(value))))
    }
    names = {name for name in names if id(uses.variables[name]()) not in scratch}
    items = [item for item in items if id(item) not in scratch]
    closed = {name for code in uses.codes for name in code.co_freevars}
    found = set()
    for name in names:
        if name[0] == ".":
            is_read = liveness.ATTRIBUTE in read.get(plain(name), ())
        else:
            is_read = bool(read.get(name, set()) - {liveness.ATTRIBUTE, liveness.CALLED}) or (
                name in closed and f"{name}@" in read
            )
        if is_read:
            found.add(name)
    for value, ways in values:
        looks_inside = ways - (
            {liveness.LENGTH, liveness.ITEMS} if isinstance(value, dict) else {liveness.LENGTH}
        )
        # Tasks commonly add a scratch column to a frame that a loop passes to each of them.
        if is_from_pandas(type(value)):
            looks_inside -= {liveness.SENT}
        if items and looks_inside and ARGUMENT not in found and _holds(value, items):
            found.add(ARGUMENT)
        if OBJECT in names and _holds(value, [uses.variables[OBJECT]()]):
            found.add(OBJECT)
        for owner in (
            uses.owners
            if ways & {liveness.WHOLE, liveness.TEXT} and _holds(value, uses.owners)
            else ()
        ):
            if (liveness.WHOLE in ways or hasattr(owner, "__dataclass_fields__")) and _holds(
                value, [owner]
            ):
                found |= {name for name in names if name[0] == "." and plain(name) in vars(owner)}
    private = {
        "__dict__",
        *(name for item in items for name in getattr(item, "__dict__", ()) if name[0] == "_"),
    }
    looks = (
        liveness.WHOLE in ways or (name in private and liveness.ATTRIBUTE in ways)
        for name, ways in read.items()
    )
    if ARGUMENT in found and any(looks):
        found.add(PRIVATE)
    return found


def _aliased(uses: Uses, later: Callable[[], Later]) -> set[str]:
    """Return the mutable variables that the script may read under any name."""
    mutable = {name: id(get()) for name, get in uses.variables.items() if _is_mutable(get())}
    ids = set(mutable.values())
    read = {
        id(value)
        for value, ways in (later().values if ids else ())
        if id(value) in ids and ways and not frames.is_scratch(value, ways)
    }
    return {name for name, address in mutable.items() if address in read}


def _is_iterator(value: Any) -> bool:
    # A bound method such as `itertools.count().__next__` counts as its iterator.
    kind = type(value.__self__ if isinstance(value, types.MethodWrapperType) else value)
    return kind.__module__ in ("builtins", "itertools") and hasattr(kind, "__next__")


def _state_hash(generator: Any) -> int:
    """Return a 64-bit hash of a random number generator's state."""
    return int.from_bytes(
        hashlib.blake2b(pickle.dumps(generator, 5), digest_size=8).digest(), "big"
    )


def seed(generator: Any, number: int) -> None:
    """Reseed a random number generator from `random` or numpy with `number`."""
    if hasattr(generator, "bit_generator"):
        generator.bit_generator.state = type(generator.bit_generator)(number).state
    else:
        generator.seed(
            number if isinstance(generator, sys.modules["random"].Random) else number & 0xFFFFFFFF
        )


def _sources(given: Iterable[Any]) -> Iterator[Any]:
    """Yield the collections that the iterables in `given` take their items from.

    This also finds collections behind wrappers such as `enumerate`, `zip` and generators, without
    advancing them.
    """
    left = list(given)
    for thing in left:
        if isinstance(thing, dict | list | tuple) or (
            isinstance(thing, Sized) and type(thing).__module__ in COMPARED_MODULES
        ):
            yield thing
            # `zip` keeps its iterators in a tuple.
            if type(thing) is tuple:
                left += [part for part in thing[:SOURCES_MAX] if isinstance(part, Iterator)]
        elif (
            isinstance(thing, Iterable)
            and not isinstance(thing, _DEFINED)
            and len(left) < SOURCES_MAX
        ):
            left += gc.get_referents(thing)[:SOURCES_MAX]


def _first(collection: Any) -> Any:
    """Return the first item of a collection or the first value of a dictionary. Return None if it
    is empty.
    """
    return next(iter(collection.values() if isinstance(collection, dict) else collection), None)


def _is_mutable(value: Any) -> bool:
    """Return True if `value` can change in a way that `snapshot` would detect."""
    if type(value) is tuple:
        return any(map(_is_mutable, value))
    kind = type(value)
    # The class is asked first, because a proxy's `__getattr__` may raise anything.
    is_scalar = hasattr(kind, "shape") and getattr(value, "shape", None) == ()
    if is_scalar or isinstance(value, _CONSTANT):
        return False
    return is_from_pandas(kind) or is_compared_by_content(kind)


def _holds(value: Any, things: Iterable[Any], depth: int = 2) -> bool:
    """Return True if `value` is one of `things` or contains one of them.

    All direct items of `value` are checked. To bound the cost, the search descends only into the
    first 20 items of each container, and at most `depth` times.
    """
    ids = set(map(id, things))
    parts = (
        value.values()
        if isinstance(value, dict)
        else value
        if isinstance(value, list | tuple | deque)
        else ()
    )
    if id(value) in ids or not ids.isdisjoint(map(id, parts)):
        return True
    return depth > 0 and any(
        _holds(part, things, depth - 1)
        for part in itertools.islice(parts, 20)
        if type(part) not in SCALARS
    )


# ---- in a worker ----


class _Variable:
    """A variable that tasks must not change. Each variable has its own time budget for
    comparisons.
    """

    def __init__(self, name: str, get: Callable[[], Any], columns: frames.Columns) -> None:
        self.name = name
        self._columns = columns
        self._get = get
        self.iterator = value if _is_iterator(value := get()) else None
        self.due = 0
        """The time at which the next comparison is due, on the clock of `time.perf_counter_ns`."""
        start = time.perf_counter_ns()
        self.before = snapshot(value, columns)
        self._cost = time.perf_counter_ns() - start
        """The duration of the fastest snapshot so far, in nanoseconds. We use the minimum because
        an interruption can inflate any single measurement.
        """
        self._is_small = _is_small(self.before)
        self.now = self.before
        """The latest snapshot."""

    def changed(self, last: bool) -> bool:
        """Return True if the variable has changed. Return False without comparing if no comparison
        is due.

        `last` is true after the last task of a bundle. In that case a cheap comparison (see
        `CHEAP_NS` and `CHEAP_BYTES`) runs even if it is not due.
        """
        start = time.perf_counter_ns()
        if start < self.due and not (last and (self._is_small or self._cost < CHEAP_NS)):
            return False
        value = self._get()
        self.now = snapshot(value, self._columns)
        end = time.perf_counter_ns()
        self._cost = min(self._cost, end - start)
        self.due = end + PAUSE_FACTOR * self._cost
        # A task is allowed to replace the script's iterator with a new one of its own.
        return self.now != self.before and (self.iterator is None or value is self.iterator)


class Guard:
    """Runs in a worker, and detects changes to data that the script reads later.

    `states` holds the entries that `watched` returned in the script's process.
    """

    def __init__(self, function: Any, states: Mapping[str, Any]) -> None:
        names, generators = states[NAME]
        doubtful, marks = states.get(DOUBTFUL, ((), []))
        self._certain = set(names) - set(doubtful)
        names = sorted({*names, *doubtful})
        uses = uses_of(function)
        variables = uses.variables
        self._name = getattr(function, "__name__", type(function).__name__)
        self._library = None
        if marks or library_updates.NAME in states:
            plan = library_updates.Plan(*states.get(library_updates.NAME, ({}, {}, {})))
            self._library = library_updates.Watcher(uses, self._name, plan, marks, self._warn)
        self._compares_arguments = ARGUMENT in names
        self._private = PRIVATE in (self._certain if ARGUMENT in self._certain else names)
        self._columns = partial(frames.Columns, states.get(frames.NAME))
        self._watched = [
            _Variable(name, variables[name], self._columns()) for name in names if name in variables
        ]
        self._generators = [
            (variables[name], _state_hash(variables[name]()))
            for name in generators
            if name in variables
        ]
        self._argument_due = self._due = 0
        """Two deadlines on the clock of `time.perf_counter_ns`. The first is for the next full
        comparison of an argument, and the second is for the next comparison of a variable.
        """

    def seeding(
        self, call: Callable[[Any], Any], seed_of: Callable[[int], int]
    ) -> Callable[[Any], Any]:
        """Wrap `call` so that the script's random number generators are reseeded before each task.

        `seed_of` takes the hash of a generator's original state and returns the seed for the
        current task.
        """

        def seeded(item: Any) -> Any:
            for get, number in self._generators:
                seed(get(), seed_of(number))
            return call(item)

        return seeded if self._generators else call

    def around(self, call: Callable[[Any], Any], count: int) -> Callable[[Any], Any]:
        """Wrap `call` for a bundle of `count` tasks. The wrapper raises GridError or warns if it
        finds that a task has changed a watched value.
        """
        if self._library is not None:
            call = self._library.around(call)
        if self._compares_arguments:
            call = self._comparing(call)
        if not self._watched:
            return call
        clock, left = time.perf_counter_ns, itertools.count(count - 1, -1)

        def guarded(item: Any) -> Any:
            value = call(item)
            last = next(left) <= 0
            if last or clock() >= self._due:
                for variable in self._watched:
                    if variable.changed(last):
                        self._report(
                            variable.name,
                            variable.before,
                            variable.now,
                            variable.iterator is not None,
                        )
                self._due = min(variable.due for variable in self._watched)
            return value

        return guarded

    def _comparing(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Wrap `call` so that it reports a task that changes its arguments.

        The direct contents of the arguments are compared for every task. Deeper contents are
        compared only when the time budget allows. A task may change an argument if it also returns
        that argument, because the script then receives the change.
        """
        clock = time.perf_counter_ns

        def compared(item: Any) -> Any:
            start = clock()
            is_deep = start >= self._argument_due
            look = partial(snapshot, columns=self._columns()) if is_deep else _parts
            before: Any = look(_contents(item, self._private))
            called = clock()
            value = call(item)
            returned = clock()
            after: Any = look(_contents(item, self._private))
            if is_deep:
                end = clock()
                self._argument_due = end + PAUSE_FACTOR * (called - start + end - returned)
            elif same_objects(before, after):
                return value
            else:
                before, after = snapshot(before), snapshot(after)
            if before != after and not _shares(value, item):
                self._report(ARGUMENT, before, after)
            return value

        return compared

    def _warn(self, name: str, form: str) -> None:
        outside_writes.current.warn(f"{self._name} {form.format(_quoted(name))}")

    def _report(self, name: str, before: Snapshot, after: Snapshot, advanced: bool = False) -> None:
        """Raise GridError for a change of the variable `name` if its loss is certain, or else warn.

        `advanced` is true if the variable is an iterator.
        """
        if name not in self._certain or before.plain == after.plain:
            return self._warn(name, library_updates.CHANGED)
        what = _quoted(name)
        if advanced:
            raise GridError(
                f"{self._name} takes items from {what}, but each process has its own copy of it, "
                "so several tasks would get the same items: pass the items to the tasks, "
                f"as in grid.map({self._name}, items, {plain(name)}), "
                "or create a new iterator in each task"
            )
        raise GridError(
            f"{self._name} changes {what}, which the script reads later. "
            "The function runs in a separate process, so the script would not see the change: "
            f"return the new value from the function, and store it in the script. {SHARING_ADVICE}"
        )


def _quoted(name: str) -> str:
    return plain(name) if plain(name) in (ARGUMENT, OBJECT) else repr(plain(name))


def _contents(item: Any, private: bool) -> list[Any]:
    """Return the values that are compared to detect a change in `item`, a task's arguments.

    Tuples are flattened. An instance of a user's class is replaced with a dictionary of its
    attributes. That dictionary leaves out cached properties, and includes private attributes only
    if `private` is true.
    """
    if type(item) is dict or type(item) is list:
        return [item]
    found = []
    for part in _flat(item):
        kind: Any = type(part)
        caches = _caches_of(kind)
        if caches is not None and hasattr(part, "__dict__"):
            part = {
                name: value
                for name, value in vars(part).items()
                if name not in caches and (private or name[0] != "_")
            }
        if not isinstance(part, tuple):
            found.append(part)
    return found


@functools.lru_cache(256)
def _caches_of(kind: type) -> set[str] | None:
    """Return the names of the cached properties of a user's class. Return None for a library's
    class or a subclass of a built-in collection.
    """
    if not is_own(kind) or issubclass(kind, (dict, list, set, deque)):
        return None
    return {
        name
        for base in kind.__mro__
        for name, value in vars(base).items()
        if isinstance(value, functools.cached_property)
    }


def _parts(contents: list[Any]) -> list[Any]:
    """Return the direct items of the collections in `contents`.

    This is cheap enough to do for every task, because it takes far less time than unpickling the
    task's arguments.
    """
    found: list[Any] = []
    for part in contents:
        if isinstance(part, dict):
            found += [*part, *part.values()]
        elif isinstance(part, list | set | deque):
            found += part
    return found


def _shares(value: Any, item: Any) -> bool:
    """Return True if a task's result, `value`, includes one of its mutable arguments. The script
    then receives the change.
    """
    found, given = ([part for part in _flat(thing) if _is_mutable(part)] for thing in (value, item))
    return any(one is other for one in found for other in given)


def _flat(value: Any) -> Iterator[Any]:
    """Yield a value and, if it is a tuple, all of its items recursively."""
    yield value
    if isinstance(value, tuple):
        for part in value:
            yield from _flat(part)


class Snapshot(NamedTuple):
    """The contents of a value, which can be compared with a later snapshot of the same value."""

    plain: tuple[Any, ...] | int
    """The pickle of everything but the frames, and the checksums of its arrays. For a value that
    can't be pickled this is its address, so we can only detect that it was replaced.
    """
    frames: tuple[Any, ...] | int | None
    """The same for the pandas objects in the value. Tasks commonly tidy their copy of a frame in
    place, without affecting the script's results, so a change here is never a certain loss.
    The same goes for the empty entries that a `defaultdict` gets when a missing key is looked up.
    """


def snapshot(
    value: Any, columns: frames.Columns | None = None, opaque: Iterable[Any] = ()
) -> Snapshot:
    """Return a snapshot of a value. Of functions, classes, most library objects and the objects in
    `opaque`, it holds only the address.
    """
    tables: list[Any] = []
    opaque = list(opaque)

    def reduce(obj: Any) -> Any:
        kind = type(obj)
        if kind is defaultdict and (empty := obj.default_factory) in (dict, float, int, list, set):
            tables.append(len(obj))
            items = (item for item in obj.items() if type(item[1]) is not empty or item[1])
            return dict, (), None, None, items
        if not isinstance(obj, _DEFINED) and is_compared_by_content(kind):
            return NotImplemented
        if is_from_pandas(kind) and hasattr(obj, "to_numpy"):
            tables.append((columns or frames.Columns(None)).data(obj))
            return tuple, ()
        return by_address(obj)

    def contents(part: Any) -> tuple[Any, ...] | int:
        buffers: list[pickle.PickleBuffer] = []
        out = io.BytesIO()
        try:
            dump(part, Policy(reduce), out.write, buffers.append, opaque)
            return out.getvalue(), *(zlib.crc32(buffer.raw()) for buffer in buffers)
        except Exception:
            return id(value)

    return Snapshot(contents(value), contents(tables) if tables else None)


def _is_small(taken: Snapshot) -> bool:
    """Return True if a snapshot is a short pickle. A checksum may hide a large array."""
    match taken:
        case ((bytes(pickled),), None):
            return len(pickled) <= CHEAP_BYTES
    return False
