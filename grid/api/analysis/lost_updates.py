"""Raises an error if a task changes data of the script that the script reads later.

`results.append(x)`, `done += 1` or `table[i] = x` in a task change only the copy in the worker.
Often nobody minds: it is a cache, a model loaded once, a buffer. Rules:

- the calling process reads its source to find what it may still read after the call, outside the
  tasks' own functions. Mostly that is nothing, and nothing more is done;
- a worker compares only that before and after tasks, and spends at most a twentieth of its time on
  each part of it, so that large data doesn't hide changes of small data;
- objects of libraries are not looked into, since many keep notes for themselves;
- an iterator that tasks advance is always an error: each process has a copy, so all would get the
  same items;
- generators of random numbers are seeded for each task, since copies would all give the same
  numbers. The seed depends on the generator's state: a script that seeds it gets the same numbers
  each time.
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
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sized
from functools import partial
from typing import Any, Final

from grid.api.analysis.uses import OBJECT, Uses, is_own, plain, uses_of
from grid.api.errors import GridError
from grid.api.pickling.definitions import SCALARS, same_objects

NAME: Final = "watched"
"""Of what `watched` returns, among the states around a function."""
ARGUMENT: Final = "its argument"
"""Stands among the names for what a function is called with."""
PRIVATE: Final = "private"
"""Stands among them if the script also reads attributes like `_size`, which mostly are caches."""
SOURCES_MAX: Final = 100
"""Objects looked at to find what an iterator takes its items from."""
SHARE: Final = 20
"""A look is followed by so many times its duration without one."""
CHEAP_NS: Final = 100_000
"""A look that takes less is worth it after each bundle's last task."""
_DEFINED: Final = (type, types.ModuleType, types.FunctionType, types.MethodType)
_CONSTANT: Final[tuple[type, ...]] = (
    *SCALARS,
    range,
    types.BuiltinFunctionType,
    partial,
    *_DEFINED,
)
_LOOKED_INTO: Final = (
    "argparse",
    "array",
    "builtins",
    "collections",
    "configparser",
    "itertools",
    "numpy",
    "types",
    "xml.etree.ElementTree",
    "_codecs",
)
"""Modules whose objects hold what is put there and nothing else."""


# ---- what the calling process may still read -----------------------------------------------------


def watched(
    function: Any, given: Iterable[Any] = ()
) -> dict[str, tuple[tuple[str, ...], tuple[str, ...]]]:
    """Return what a worker has to watch in calls of this function, as a state around it (see
    `grid.api.session.process_state`).

    That is by name what calls can change and the running script may read after them, and the
    generators of random numbers that calls may draw from. `given`: collections of what the function
    will be called with.
    """
    uses = uses_of(function)
    iterators = {name for name, get in uses.variables.items() if _is_iterator(get())}
    names = tuple(sorted(iterators | _read_later(uses, given)))
    generators = tuple(sorted(name for name, get in uses.variables.items() if _is_generator(get())))
    name = getattr(function, "__qualname__", "")
    if generators and name not in _told:
        _told.add(name)
        drawn = ", ".join(sorted(set(map(plain, generators))))
        print(
            f"grid: {name} draws from {drawn}: each task has random numbers of its own, not those of a loop",
            file=sys.stderr,
        )
    return {NAME: (names, generators)} if names or generators else {}


_told: set[str] = set()


def _read_later(uses: Uses, given: Iterable[Any]) -> set[str]:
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
    # what it is a view of
    items += [item.base for item in items if type(item).__module__ == "numpy"]
    items = list(filter(_is_mutable, items))
    if not names and not items:
        return set()
    from grid.api.analysis import liveness  # ast takes a while to import

    read, values = liveness.read_later(
        {(code.co_filename, code.co_firstlineno, code.co_name) for code in uses.codes}
    )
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
        if looks_inside and ARGUMENT not in found and _holds(value, items):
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


def _is_iterator(value: Any) -> bool:
    # `itertools.count().__next__`
    kind = type(value.__self__ if isinstance(value, types.MethodWrapperType) else value)
    return kind.__module__ in ("builtins", "itertools") and hasattr(kind, "__next__")


def _is_generator(value: Any) -> bool:
    kinds = {(kind.__module__.partition(".")[0], kind.__name__) for kind in type(value).__mro__}
    return not kinds.isdisjoint(
        {("random", "Random"), ("numpy", "Generator"), ("numpy", "RandomState")}
    )


def _number(generator: Any) -> int:
    """64 bits that are the same for generators that would give the same."""
    return int.from_bytes(
        hashlib.blake2b(pickle.dumps(generator, 5), digest_size=8).digest(), "big"
    )


def seed(generator: Any, number: int) -> None:
    """Have a generator begin anew."""
    if hasattr(generator, "bit_generator"):
        generator.bit_generator.state = type(generator.bit_generator)(number).state
    else:
        generator.seed(
            number if isinstance(generator, sys.modules["random"].Random) else number & 0xFFFFFFFF
        )


def _sources(given: Iterable[Any]) -> Iterator[Any]:
    """The builtin collections that items come from: also through `enumerate`, `zip` or a
    generator.
    """
    left = list(given)
    for thing in left:
        if isinstance(thing, dict | list | tuple) or (
            isinstance(thing, Sized) and type(thing).__module__ in _LOOKED_INTO
        ):
            yield thing
            if type(thing) is tuple:  # so `zip` keeps its iterators
                left += [part for part in thing[:SOURCES_MAX] if isinstance(part, Iterator)]
        elif (
            isinstance(thing, Iterable)
            and not isinstance(thing, _DEFINED)
            and len(left) < SOURCES_MAX
        ):
            left += gc.get_referents(thing)[:SOURCES_MAX]


def _first(collection: Any) -> Any:
    """An item of a collection, or a value of a dictionary."""
    return next(iter(collection.values() if isinstance(collection, dict) else collection), None)


def _is_mutable(value: Any) -> bool:
    """Whether a look at this could tell that it was changed (see `_Pickler`)."""
    if type(value) is tuple:
        return any(map(_is_mutable, value))
    kind = type(value)
    if isinstance(value, _CONSTANT) or getattr(value, "shape", None) == ():
        return False
    return kind.__module__.startswith("pandas.") or _is_looked_into(kind)


def _is_looked_into(kind: type) -> bool:
    return kind.__module__ in _LOOKED_INTO or kind in (io.StringIO, io.BytesIO) or is_own(kind)


def _holds(value: Any, things: Iterable[Any], depth: int = 2) -> bool:
    """Whether a variable's value is one of these, or has one in it: further inside, only the first
    few parts are looked into.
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
        _holds(part, things, depth - 1) for part in itertools.islice(parts, 20)
    )


# ---- in a worker ---------------------------------------------------------------------------------


class _Variable:
    """One that tasks must not change, with a time budget of its own."""

    def __init__(self, name: str, get: Callable[[], Any]) -> None:
        self.name = name
        self._get = get
        self.iterator = value if _is_iterator(value := get()) else None
        self.due = 0
        """When the next look is worth its time, in nanoseconds."""
        start = time.perf_counter_ns()
        self._before = _picture(value)
        self._cost = time.perf_counter_ns() - start
        """Of a look: the least so far, since one may be interrupted."""

    def changed(self, last: bool) -> bool:
        """Look whether it has changed, if that is due or cheap enough after a bundle's last
        task.
        """
        start = time.perf_counter_ns()
        if start < self.due and not (last and self._cost < CHEAP_NS):
            return False
        value = self._get()
        now = _picture(value)
        end = time.perf_counter_ns()
        self._cost = min(self._cost, end - start)
        self.due = end + SHARE * self._cost
        # a task may begin one of its own
        return now != self._before and (self.iterator is None or value is self.iterator)


class Guard:
    """Notices that tasks change what their script reads later."""

    def __init__(self, function: Any, names: Iterable[str], generators: Iterable[str]) -> None:
        """`names` and `generators`: as `watched` returned them."""
        variables = uses_of(function).variables
        self._name = getattr(function, "__name__", type(function).__name__)
        self._compares_arguments = ARGUMENT in names
        self._private = PRIVATE in names
        self._watched = [_Variable(name, variables[name]) for name in names if name in variables]
        self._generators = [
            (variables[name], _number(variables[name]()))
            for name in generators
            if name in variables
        ]
        self._argument_due = self._due = 0
        """When the next look at an argument, and at a variable, is worth its time, in
        nanoseconds.
        """

    def seeding(
        self, call: Callable[[Any], Any], seed_of: Callable[[int], int]
    ) -> Callable[[Any], Any]:
        """Return a function that makes the call with generators of random numbers of the task's
        own.

        `seed_of` makes the task's seed of the script's.
        """

        def seeded(item: Any) -> Any:
            for get, number in self._generators:
                seed(get(), seed_of(number))
            return call(item)

        return seeded if self._generators else call

    def around(self, call: Callable[[Any], Any], count: int) -> Callable[[Any], Any]:
        """Wrap `call` for `count` items: it raises GridError if it changes what it must not."""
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
                        self._tell(variable.name, variable.iterator is not None)
                self._due = min(variable.due for variable in self._watched)
            return value

        return guarded

    def _comparing(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Wrap `call`: what is directly in an item is compared each time, what is deeper when that
        is due.
        """
        clock = time.perf_counter_ns

        def compared(item: Any) -> Any:
            start = clock()
            look = _picture if start >= self._argument_due else _parts
            before = look(_contents(item, self._private))
            called = clock()
            value = call(item)
            returned = clock()
            after = look(_contents(item, self._private))
            if look is _picture:
                end = clock()
                self._argument_due = end + SHARE * (called - start + end - returned)
                changed = before != after
            else:
                changed = not same_objects(before, after) and _picture(before) != _picture(after)
            if changed and not _shares(value, item):
                self._tell(ARGUMENT)
            return value

        return compared

    def _tell(self, name: str, advanced: bool = False) -> None:
        what = name if name in (ARGUMENT, OBJECT) else repr(plain(name))
        if advanced:
            raise GridError(
                f"{self._name} takes items from {what}, of which each process has a copy, so several tasks would get the same "
                f"ones: pass them to the tasks, as in grid.map({self._name}, items, {plain(name)}), or begin one in each task"
            )
        raise GridError(
            f"{self._name} changes {what}, which the script reads later. It works in a process of its own, "
            "so the script would not see the change: return what belongs there, and put it there in the script"
        )


def _contents(item: Any, private: bool) -> list[Any]:
    """A task's argument, or those in a tuple. Of the script's objects, the attributes but for
    caches.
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
    """The cached properties of a class of the script; None for others and for collections."""
    if not is_own(kind) or issubclass(kind, (dict, list, set, deque)):
        return None
    return {
        name
        for base in kind.__mro__
        for name, value in vars(base).items()
        if isinstance(value, functools.cached_property)
    }


def _parts(contents: list[Any]) -> list[Any]:
    """What is directly in a task's arguments. That takes far less time than unpickling it did."""
    found: list[Any] = []
    for part in contents:
        if isinstance(part, dict):
            found += [*part, *part.values()]
        elif isinstance(part, list | set | deque):
            found += part
    return found


def _shares(value: Any, item: Any) -> bool:
    """Whether a call returns what it was given, for its caller to go on with."""
    found, given = ([part for part in _flat(thing) if _is_mutable(part)] for thing in (value, item))
    return any(one is other for one in found for other in given)


def _flat(value: Any) -> Iterator[Any]:
    yield value
    if isinstance(value, tuple):
        for part in value:
            yield from _flat(part)


class _Pickler(pickle.Pickler):
    """For a look at data: objects of libraries are told apart by their address alone."""

    def reducer_override(self, obj: Any) -> Any:
        """Part of pickle's protocol."""
        kind = type(obj)
        if not isinstance(obj, _DEFINED) and _is_looked_into(kind):
            return NotImplemented
        if kind.__module__.startswith("pandas.") and hasattr(obj, "to_numpy"):
            parts = obj.items() if obj.ndim == 2 else [("", obj)]
            return tuple, ([(name, part.to_numpy()) for name, part in parts],)
        return id, (id(obj),)


def _picture(value: Any) -> Any:
    """Equal for what holds the same."""
    buffers: list[pickle.PickleBuffer] = []
    out = io.BytesIO()
    try:
        _Pickler(out, 5, buffer_callback=buffers.append).dump(value)
        return out.getvalue(), [zlib.crc32(buffer.raw()) for buffer in buffers]
    except Exception:  # it can't be pickled: only another object in its place can be told
        return id(value)
