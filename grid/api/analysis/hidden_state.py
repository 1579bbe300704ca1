"""Finds the state that a task can change although no variable of the script shows the change.

A task works on copies of the script's objects, so its changes to them are lost. We warn if someone
could have observed such a change. Usually that means that the script reads the variable later (see
`lost_updates.py`). Three kinds of state are observed in another way:

- The position of a random number generator is observed by whoever draws from it next. That may be
  another task, which then gets the same numbers.
- The gradient of a tensor is left out of its pickle. It is observed through an optimiser.
- The contents of an array in shared memory or in a mapped file are observed through that file.

Each kind is recognized by its interface, at any depth of a task's variables and arguments. The
script's process sends a *mark* for each such object whose change would be observed. A worker
watches the copies that have these marks. A generator's mark is a checksum of its state, so a task
that gets a generator of its own is not mistaken for one that shares a generator.

For example, in `grid.map(simulate, [rng] * 8)` all items hold one generator, so its mark is sent. A
worker finds a generator with that checksum in its task's argument, and warns if the task draws from
it. With `rng.spawn(8)`, no generator is shared, and no mark is sent.
"""

from __future__ import annotations

import functools
import gc
import itertools
import json
import mmap
import types
import zlib
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from grid.api.analysis.kinds import ITEMS_MAX, is_from_library, parts_of
from grid.api.analysis.stored import items_of
from grid.api.analysis.ways import CALLED, LENGTH, METHOD, SENT, STORED
from grid.api.call_types import DICTS, Args

if TYPE_CHECKING:
    from grid.api.analysis.liveness import Later

SEEDING: Final = frozenset({"seed", "manual_seed", "setstate", "set_state"})
"""The methods that replace a generator's state, so that its earlier state doesn't matter."""


class Kind(NamedTuple):
    """A kind of hidden state."""

    mark: Callable[[Any], Any]
    """A function whose result is equal for an object and for its unchanged copy in a worker."""
    state: Callable[[Any], Any]
    """A function whose result changes when the object's hidden state does."""
    warning: str
    """The text that follows the function's name. The variable's name is put in place of `{}`."""

    def watch(self, thing: Any) -> Callable[[], bool]:
        """Return a function that tells whether the state of `thing` has changed since now."""
        before = self.state(thing)
        return lambda: self.state(thing) != before


_Holders: TypeAlias = list[tuple[Kind, Any]]
"""Objects with hidden state, each with the kind of that state."""


def _generator_checksum(generator: Any) -> int | None:
    """Return a checksum of a random generator's state, or None if that can't be read."""
    source = getattr(generator, "bit_generator", generator)
    try:
        read = getattr(source, "get_state", None) or getattr(source, "getstate", None)
        state = read() if read else source.state
        return zlib.crc32(json.dumps(state, default=lambda array: array.tolist()).encode())
    except Exception:
        # Some generators have no state, such as `random.SystemRandom`.
        return None


GENERATOR: Final = Kind(
    _generator_checksum,
    _generator_checksum,
    "draws from a copy of the random generator in {}, so other tasks or the script get the same "
    "numbers again. Give each task its own generator or seed, as with rng.spawn(n) in numpy",
)
GRADIENT: Final = Kind(
    lambda tensor: f"gradient of {type(tensor).__name__}",
    lambda tensor: (id(tensor.grad), getattr(tensor.grad, "_version", 0)),
    "computes gradients for a copy of {}, so the script's optimiser doesn't get them. Return the "
    "gradients from the function, and assign them to .grad in the script",
)
MAPPED: Final = Kind(
    lambda array: f"{type(array).__name__} {array.dtype}",
    lambda array: zlib.crc32(array.ravel("K").view("u1")) if not array.dtype.hasobject else None,
    "writes to a copy of the memory-mapped array in {}, so its file doesn't change. Return the "
    "values from the function, and write them in the script",
)


def sure_mark(array: Any) -> str:
    """Return a mark for an array that writes through, which an ordinary array hardly ever shares.

    A view of shared memory is a plain `ndarray`, so its shape must tell it from the others.
    """
    return f"{MAPPED.mark(array)} {'file' if hasattr(array, 'filename') else array.shape}"


@functools.lru_cache(1024)
def _kind_of(cls: Any) -> Kind | None:
    """Return the kind of hidden state that the attributes of a class suggest, if any."""

    def has(*names: str) -> bool:
        return any(hasattr(cls, name) for name in names)

    if has("bit_generator") or (has("state", "get_state", "getstate") and has("spawn", *SEEDING)):
        return GENERATOR
    if has("grad") and has("requires_grad"):
        return GRADIENT
    return MAPPED if has("__array_interface__") and has("base") and has("dtype") else None


def holders_in(value: Any, libraries: bool = True) -> _Holders:
    """Return the objects in `value` that may have hidden state, each with its kind.

    The search enters containers and the script's own objects. With `libraries`, it also enters the
    objects of libraries.
    """
    return _holders(parts_of(value, libraries=libraries))


def _holders(parts: list[Any]) -> _Holders:
    return [(kind, part) for part in parts if (kind := _kind_of(type(part)))]  # type: ignore[arg-type]


def _writes_through(array: Any) -> bool:
    """Return True if a write to an array reaches a file or another process."""
    # Follow the chain of views down to the object that owns the memory.
    base = array
    while (
        next_base := getattr(base, "obj" if type(base) is memoryview else "base", None)
    ) is not None:
        base = next_base
    # A mapping reveals its mode only in its text.
    return type(base) is mmap.mmap and any(mode in repr(base) for mode in ("WRITE", "DEFAULT"))


def marks(
    held: Iterable[Any],
    given: Args,
    passed: list[Any],
    reseeded: set[int],
    named: Callable[[], set[str]],
    read_later: Callable[[], Later],
) -> list[Any]:
    """Return the marks of the objects whose hidden state someone would observe after a task.

    - `held` has the values of the function's variables, which every task gets.
    - `given` has the iterables from which the tasks' arguments come.
    - `passed` is `parts_of(given)`: the objects inside those, without entering libraries' objects.
    - `reseeded` has the ids of the generators that get a new seed for each task anyway.
    - `named` returns the names in the task's code.

    An array that writes through to a file always counts as observed. A gradient counts if the
    script may use it later. A generator counts if several tasks share it, or if the script may draw
    from it or send it again. `read_later` returns the script's later reads (see `liveness.py`).
    """
    # 1. Collect the objects with hidden state that reach the tasks, as (kind, object).
    in_variables = [
        (kind, part)
        for value in held
        for kind, part in holders_in(value)
        if id(part) not in reseeded
    ]
    # An iterator such as `itertools.repeat(rng)` gives every task the same object.
    in_repeated_items = [
        pair for part in passed for value in _repeated_objects(part) for pair in holders_in(value)
    ]
    # The arguments are searched again only if `passed` has stopped at a library's object.
    has_library = any(map(is_from_library, map(type, passed)))
    in_arguments = holders_in(given) if has_library else _holders(passed)
    candidates = [
        (kind, part)
        for kind, part in in_variables + in_repeated_items + in_arguments
        if kind is not MAPPED or _writes_through(part)
    ]
    if not candidates:
        return []
    # 2. Select those that are observed, by the rule for each kind.
    observed_ids = {id(part) for kind, part in candidates if kind is MAPPED}
    if any(kind is GRADIENT for kind, _ in candidates):
        observed_ids |= _observed_gradients(candidates, read_later())
    if any(kind is GENERATOR for kind, _ in candidates):
        # Generators can be shared only if there are several tasks. We assume that there are, unless
        # every input is a list of at most one item.
        if any(type(source) is not list or len(source) > 1 for source in given):
            observed_ids |= _generator_ids(
                in_variables + in_repeated_items
            ) | _generators_in_several_items(passed, given)
        observed_ids |= _observed_generators(named(), read_later())
        if not SEEDING.isdisjoint(named()):
            # The task mentions a method such as `seed`, so we assume that it seeds its generators
            # itself. Those inside a library's object are out of its reach, and stay watched.
            observed_ids -= _generator_ids(holders_in((*held, given), libraries=False))
    observed = {kind.mark(part) for kind, part in candidates if id(part) in observed_ids}
    observed.update(sure_mark(part) for kind, part in candidates if kind is MAPPED)
    return sorted(observed, key=str)


def _generator_ids(holders: _Holders) -> set[int]:
    return {id(part) for kind, part in holders if kind is GENERATOR}


def _repeated_objects(source: Any) -> list[Any]:
    """Return the objects that an iterator may put into many items, without advancing it."""
    if type(source) is itertools.repeat:
        return gc.get_referents(source)
    if type(source) is not types.GeneratorType or source.gi_frame is None:
        return []
    frame = source.gi_frame
    code = source.gi_code
    values = [*map(frame.f_globals.get, code.co_names), *map(frame.f_locals.get, code.co_freevars)]
    # Collections are left out: `(rngs[i] for i in ...)` gives each item another generator, whereas
    # `((rng, i) for i in ...)` gives them all the same.
    return [value for value in values if not issubclass(type(value), (list, tuple, *DICTS))]


def _generators_in_several_items(argument_parts: list[Any], inputs: Args) -> set[int]:
    """Return the ids of the generators that occur in more than one item of a map's input."""
    seen_ids: set[int] = set()
    shared_ids: set[int] = set()
    # An input is given directly, or is behind an iterator such as `zip`. The iterator of a list has
    # `__length_hint__`, and `gc.get_referents` reveals its list without advancing it.
    iterator_sources = (
        gc.get_referents(part) for part in argument_parts if hasattr(type(part), "__length_hint__")
    )
    for source in (*inputs, *itertools.chain(*iterator_sources)):
        seen_ids.clear()
        items = items_of(source) if issubclass(type(source), list | tuple) else ()
        for item in itertools.islice(items, ITEMS_MAX):
            ids_in_item = _generator_ids(holders_in(item))
            shared_ids |= seen_ids & ids_in_item
            seen_ids |= ids_in_item
    return shared_ids


def _observed_generators(task_names: set[str], later: Later) -> set[int]:
    """Return the ids of the generators that the script may draw from or send again.

    `task_names` are the names in the task's code. `later.values` pairs each value that the script
    reads later with the ways in which it does so: `METHOD` if it calls one of the value's methods,
    `SENT` if it passes the value to further tasks, and `LENGTH` for `len`. `later.names` tells
    which methods are called, but not on which object, so we assume any that has such a method.

    For example, a task calls `model.sample()`, and so does the script afterwards. The generators
    inside `model` are then observed.
    """
    script_calls = {name for name, ways in later.names.items() if CALLED in ways}
    observed_ids: set[int] = set()
    for value, ways in later.values:
        # If the script reseeds the value later, the task's draws don't matter.
        if METHOD in ways and any(hasattr(type(value), name) for name in script_calls & SEEDING):
            continue
        # An object draws for the script if the script calls a method that the task calls too.
        draws = METHOD in ways and any(
            hasattr(type(value), name) for name in script_calls & task_names
        )
        if SENT in ways or draws:
            observed_ids |= _generator_ids(holders_in(value))
        elif ways - {LENGTH}:
            # Any other read but `len` reaches the value and its items, but not its attributes.
            observed_ids |= _generator_ids(_holders(parts_of(value, attributes=False)))
    return observed_ids


def _observed_gradients(candidates: _Holders, later: Later) -> set[int]:
    """Return the ids of the tensors whose gradients the script uses without supplying them."""
    # A script that assigns `.grad` (`STORED`) or calls `backward` supplies the gradients itself.
    # `later.names` has the ways in which an attribute is used under ".grad", and also lists a read
    # of it under "grad".
    if STORED in later.names.get(".grad", ()) or "backward" in later.names:
        return set()
    # A script that reads `.grad` may see any tensor's gradient. Otherwise only an optimiser can.
    if "grad" not in later.names:
        # We take any library object whose methods the script calls for an optimiser, except a model
        # (which is callable) and a tensor, array or generator (which has a `Kind`).
        optimisers = [
            value
            for value, ways in later.values
            if METHOD in ways and not callable(value) and is_from_library(kind := type(value))  # type: ignore[arg-type]
            if _kind_of(kind) is None  # type: ignore[arg-type]
        ]
        candidates = holders_in(optimisers)
    return {id(part) for kind, part in candidates if kind is GRADIENT}
