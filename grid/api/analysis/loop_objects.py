"""Detects whether a variable has changed since a loop began, for `loop_state.py`.

The problem. A long loop saves its state with `grid.checkpoint`. If it restarts from there, it loses
every change that was not in the saved state, such as the items that it has appended to a list
`losses`. Each checkpoint must therefore check the loop's other variables for changes. A deep copy
won't do for that. A variable may lead to a huge data set, to objects that the restart does restore,
or to objects that don't matter, such as a logger.

The approach. `Walker` splits a value into its *parts*: the value itself, and the objects that it
leads to through items, attributes and closures. `Watch` summarizes each part when the loop begins,
and compares the summaries at each checkpoint. The summary depends on the part's type:

    plain data (`is_plain`)          a checksum of its direct contents. This covers containers,
                                     and the script's own objects and functions.
    arrays, tensors, pandas' data    a checksum of the items
    random generators                the generator's state
    library objects (`is_library`)   only the identity, since they may change inside when they are
                                     merely read. `Original` compares what a user could see.
    services, such as loggers        nothing, except for the position in an input file

For example, suppose that `run` is `{"losses": [], "model": model, "log": logger}`, and the restart
restores `model`. The watched parts are the dictionary, the list and the logger. Training the model
changes none of their summaries, but `run["losses"].append(0.3)` changes that of the list.

A loop often reads a data set that is far larger than its state. The summary of a large array or
container therefore covers only a sample. The first checkpoint also compares all of it, and later
ones do so within a time budget.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import io
import itertools
import math
import pickle
import sys
import types
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

from grid.api.analysis import kinds
from grid.api.analysis.budget import Budget
from grid.api.analysis.snapshots import snapshot
from grid.api.analysis.stored import attributes_of
from grid.api.analysis.uses import is_own
from grid.api.analysis.visible_changes import Original, View
from grid.api.call_types import DICTS
from grid.api.module_lookup import if_imported
from grid.api.pickling.cloudpickle_private import get_cell_contents
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.lazy_imports import LazyImport
from grid.api.pickling.module_origin import is_user_code

LARGE_ITEMS: Final = 1000
"""An array or container with more items than this is large, and is usually only sampled."""
SAMPLE_ITEMS: Final = 20
"""The number of items that are sampled at the start of a large container."""
PARTS_MAX: Final = 20_000
"""A walk enters no further part once it has found this many. Those parts count as large."""
LIBRARY_OBJECTS_MAX: Final = 20
"""The number of library objects in one variable of which a copy is kept for comparisons."""
CHUNK_ITEMS: Final = 1 << 20
"""The number of an array's items that are compared at a time, because that copies them."""
CONTAINERS: Final = (*DICTS, list, tuple, set, frozenset, deque)
_CONSTANTS: Final = (type, types.ModuleType, types.CodeType, types.FrameType, str, bytes)
"""The types into which a walk never looks."""

_Walked: TypeAlias = list[tuple[Any, list[Any] | None]]
"""The parts of a value, each with its contents, or with None if the walk didn't enter it."""


def is_array(kind: type) -> bool:
    """Return True for the classes of NumPy's arrays and PyTorch's tensors."""
    return hasattr(kind, "__array_finalize__") or hasattr(kind, "untyped_storage")


@functools.lru_cache(1024)
def is_library(kind: Any) -> bool:
    """Return True for a library's class that keeps state, such as a PyTorch model or an optimizer.

    Classes that have a summary of their own don't count (see the table above).
    """
    is_special = is_array(kind) or _is_random_generator(kind) or kind in (io.StringIO, io.BytesIO)
    return kinds.is_from_library(kind) and not (is_special or kinds.is_service(kind))


@functools.lru_cache(1024)
def is_plain(kind: Any) -> bool:
    """Return True for a class of plain data, such as `list` or one of the script's own classes.

    Its instances are compared by everything that they hold.
    """
    is_special = (
        is_array(kind) or _is_random_generator(kind) or is_library(kind) or kinds.is_service(kind)
    )
    # `is_compared_by_content` accepts common data types, such as `dict`, and the user's classes.
    has_content = kinds.is_compared_by_content(kind) or kind is functools.partial
    return has_content and not (is_special or issubclass(kind, _CONSTANTS))


def _is_random_generator(kind: type) -> bool:
    """Return True for the classes of random number generators."""
    is_of_torch = kind is if_imported("torch", "Generator")
    return is_of_torch or kinds.is_random_generator(kind)


def is_own_function(part: Any) -> bool:
    """Return True if `part` is a function that is defined in the user's own code."""
    # A library's decorator copies `__module__` to its wrapper, so we ask the globals instead.
    return type(part) is types.FunctionType and is_user_code(part.__globals__.get("__name__"))


class Walker:
    """Finds the parts of objects. It leaves out caches and the attributes in `skipped`.

    `code` is that of the function which contains the loop. If a closure shares a variable of that
    function, the variable doesn't count as a part of the closure.
    """

    def __init__(self, code: types.CodeType) -> None:
        self.skipped: set[tuple[int, str]] = set()
        """The variables and attributes to leave out, as (`id` of the owner, name)."""
        self._code = code

    def walk(self, value: Any, enters: Callable[[Any], bool]) -> _Walked:
        """Return the parts of `value`, breadth first, each with its `_contents`.

        The walk looks into a part only if `enters` accepts it, and `PARTS_MAX` is not reached. Any
        other part is listed with None. Numbers and short strings are contents, but not parts.
        """
        parts: _Walked = []
        pending = [value]
        seen_ids = {id(value)}
        for part in pending:
            contents = self._contents(part) if enters(part) and len(seen_ids) < PARTS_MAX else None
            parts.append((part, contents))
            for child in contents or ():
                if id(child) not in seen_ids and not _is_small_scalar(child):
                    seen_ids.add(id(child))
                    pending.append(child)
        return parts

    def parts(self, value: Any, enters: Callable[[Any], bool] = lambda _: True) -> list[Any]:
        """Return the parts that `walk` finds, without their contents."""
        return [part for part, _ in self.walk(value, enters)]

    def _contents(self, part: Any) -> list[Any]:
        """Return the objects that `part` holds directly. A large container gives a sample.

        The list is flat, and includes lengths and names so that its checksum covers them:
        `{"a": x}` gives `[1, "a", x]`, and an object with the attribute `a` gives `["a", x]`.
        """
        kind: Any = type(part)
        if not (is_plain(kind) or is_library(kind)):
            return []
        members = (
            self._function_members(part) if kind is types.FunctionType else attributes_of(part)
        )
        contents = gc.get_referents(part) if _hides_contents(kind) else _items(part)
        for name, value in members.items():
            is_cached = isinstance(getattr(kind, name, None), functools.cached_property)
            if not (is_cached or kinds.is_cache(name, value) or (id(part), name) in self.skipped):
                contents += name, value
        return contents

    def _function_members(self, function: types.FunctionType) -> dict[str, Any]:
        """Return a function's closure variables, defaults and attributes, but not its globals."""
        if not is_own_function(function):
            # A library's function matters only as a decorator's wrapper around the user's own.
            return {"__wrapped__": vars(function).get("__wrapped__")}
        code = function.__code__
        # The defaults belong to the last parameters, so they are paired from the end.
        parameters = reversed(code.co_varnames[: code.co_argcount])
        defaults = dict(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
        closure = {
            name: get_cell_contents(cell)
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True)
            if not shares(self._code, code, name)
        }
        return closure | defaults | (function.__kwdefaults__ or {}) | vars(function)


def shares(outer: types.CodeType, inner: types.CodeType, name: str) -> bool:
    """Return True if the closure variable `name` of `inner` is a variable of `outer`."""
    return any(
        part is inner or shares(part, inner, name)
        for part in outer.co_consts
        if isinstance(part, types.CodeType) and name in part.co_freevars
    )


def _hides_contents(kind: Any) -> bool:
    """Return True for a built-in object that holds more than attributes and items, as a method, a
    partial or an iterator does.
    """
    # `__dictoffset__` is 0 unless instances have a `__dict__`. These three have one, but keep their
    # real contents elsewhere.
    has_attributes = kind.__dictoffset__ and kind not in (
        functools.partial,
        io.StringIO,
        io.BytesIO,
    )
    # `is_own` is true for a class that is defined in the user's own code.
    return is_plain(kind) and not (has_attributes or is_own(kind) or issubclass(kind, CONTAINERS))


def _items(part: Any) -> list[Any]:
    """Return the length and the items of a container, without running a subclass's code."""
    base: Any = next((base for base in CONTAINERS if issubclass(type(part), base)), None)
    if base is None:
        return []
    items = (
        itertools.chain.from_iterable(base.items(part)) if base in DICTS else base.__iter__(part)
    )
    count = base.__len__(part)
    return [count, *itertools.islice(items, SAMPLE_ITEMS if count > LARGE_ITEMS else None)]


def _is_small_scalar(value: Any) -> bool:
    return type(value) in SCALARS and not (type(value) in (str, bytes) and len(value) > LARGE_ITEMS)


def memory_of(part: Any) -> tuple[int, bool]:
    """Return a number that identifies an array's memory, and whether `part` covers all of it.

    An array `a` gives `(id(a), True)`, and its view `a[:2]` gives `(id(a), False)`. Any object that
    is not an array gives its own `id` and True.
    """
    if is_array(type(part)):
        # A sparse tensor has no storage, and an empty one has no address.
        with contextlib.suppress(Exception):
            if _is_tensor(part):
                storage = part.untyped_storage()
                return storage.data_ptr() or id(part), storage.nbytes() == part.nbytes
            if is_array(type(part.base)):
                return id(part.base), part.base.nbytes == part.nbytes
    return id(part), True


def _is_tensor(part: Any) -> bool:
    return hasattr(type(part), "untyped_storage")


def keys_of(parts: Iterable[Any]) -> set[int]:
    """Return identity keys for these objects, which `is_among` tests.

    A key is normally the object's `id`. An array that covers all of its underlying memory gets the
    key of that memory, so that its views, such as `weights[0]`, match too.
    """
    keys = set()
    for part in parts:
        key, covers_all_memory = memory_of(part)
        keys.add(key if covers_all_memory else id(part))
    return keys


def is_among(part: Any, keys: set[int]) -> bool:
    """Return True if `part` is one of the objects given to `keys_of`, or is a view of one."""
    return id(part) in keys or memory_of(part)[0] in keys


class Watch:
    """Remembers a variable's value at the start of a loop, and tells whether it has changed.

    `restored_keys` identifies the objects that a restart restores (see `keys_of`). Their changes
    are not lost, so they are not compared.

    `changed` makes up to three comparisons, each with a time budget of its own:

    1. `_sample_summaries` summarizes each part, but reads only a sample of a large one.
    2. `Original` compares each library object through its public interface.
    3. `_full_checksums` reads the large parts whole, and those that the walk didn't look into
       because it had reached `PARTS_MAX`.

    It keeps no `grid.Ref` or `grid.File` of plain data alive, because their stored data could then
    never be freed during the loop.
    """

    def __init__(self, value: Any, walker: Walker, restored_keys: set[int]) -> None:
        self.is_lazy = type(value) is LazyImport
        """True if the variable is a pending lazy import, whose first state we can't know."""
        self._walker = walker
        parts = walker.parts(value, lambda part: not is_among(part, restored_keys))
        self._restored = {id(part): part for part in parts if is_among(part, restored_keys)}
        """The parts that a restart restores, by `id`. Holding them keeps those ids valid."""
        # Comparisons walk the value again and match its parts by their order. That fails inside a
        # library's object, which may replace its caches at any time, so they walk only the *outer*
        # parts, up to and including such objects. The generators and arrays further in are found
        # once, here, and read through these references from then on.
        outer_parts = {id(part): part for part in walker.parts(value, self._may_enter)}
        self._inner_parts = [
            part
            for part in parts
            if id(part) not in outer_parts and _is_compared_inside_library(part)
        ]
        """The random generators, tensors and large arrays inside the objects of libraries."""
        libraries = [part for part in outer_parts.values() if is_library(type(part))]  # type: ignore[arg-type]
        # An `Original` is a copy of a library object, for later comparison. It doesn't look into
        # the `opaque` objects, and ignores an object whose pickle is too large. With `_inner_parts`
        # left out, a model's weights don't count towards that limit.
        opaque = [*self._restored.values(), *self._inner_parts]
        # The `View` selects the object's items and public attributes, including any new ones.
        originals = [
            Original(part, View(values=True, additions=True), opaque)
            for part in libraries[:LIBRARY_OBJECTS_MAX]
            if id(part) not in self._restored
        ]
        first_summaries = self._sample_summaries(value)
        first_checksums = self._full_checksums(value)
        self._comparisons = [
            _Budgeted(lambda value: self._sample_summaries(value) != first_summaries),
            _Budgeted(lambda value: any(original.changed() for original in originals)),
        ]
        if first_checksums:
            self._comparisons.append(
                _Budgeted(lambda value: self._full_checksums(value) != first_checksums)
            )

    def changed(self, value: Any) -> bool:
        """Return True if `value`, the variable's present value, differs from its first one."""
        return any(comparison.differs(value) for comparison in self._comparisons)

    def _may_enter(self, part: Any) -> bool:
        """Return False where the outer parts end: at restored objects and library objects."""
        return id(part) not in self._restored and not is_library(type(part))  # type: ignore[arg-type]

    def _walk(self, value: Any) -> _Walked:
        """Return the parts to compare: the present outer parts of `value`, and `_inner_parts`."""
        parts = self._walker.walk(value, self._may_enter) + [
            (part, []) for part in self._inner_parts
        ]
        return [(part, contents) for part, contents in parts if id(part) not in self._restored]

    def _sample_summaries(self, value: Any) -> list[Any]:
        """Return a summary of each part, for which large parts are only sampled."""
        return [_summary(part, contents or []) for part, contents in self._walk(value)]

    def _full_checksums(self, value: Any) -> list[Any]:
        """Return a checksum of each part that `_sample_summaries` doesn't read in full."""
        return [
            _array_checksum(part, whole=True)
            if is_array(type(part))
            else _checksum(part, self._restored.values())
            for part, contents in self._walk(value)
            # Plain data without contents was not entered, because the walk reached `PARTS_MAX`.
            if _is_large(part) or (contents is None and is_plain(type(part)))  # type: ignore[arg-type]
        ]


class _Budgeted:
    """A comparison that repeats its last answer while it has used up its share of the time."""

    def __init__(self, compare: Callable[[Any], bool]) -> None:
        self._compare = compare
        self._answer = False
        self._budget = Budget()

    def differs(self, value: Any) -> bool:
        if self._budget.is_due():
            with self._budget.charged():
                self._answer = self._compare(value)
        return self._answer


def _is_compared_inside_library(part: Any) -> bool:
    """Return True for the parts that belong in `Watch._inner_parts`."""
    kind = type(part)
    return _is_random_generator(kind) or _is_tensor(part) or (is_array(kind) and _is_large(part))


def _is_pandas_data(kind: type) -> bool:
    """Return True for the classes of pandas' data frames and series."""
    return kinds.is_from_pandas(kind) and hasattr(kind, "iloc")


def _is_large(part: Any) -> bool:
    kind: Any = type(part)
    if is_array(kind) or _is_pandas_data(kind):
        # A tensor of a lazy module has no shape yet.
        with contextlib.suppress(RuntimeError):
            return bool(math.prod(part.shape) > LARGE_ITEMS)
    return is_plain(kind) and issubclass(kind, CONTAINERS) and len(part) > LARGE_ITEMS


def _summary(part: Any, contents: list[Any]) -> Any:
    """Return a value that changes if `part` itself changes, but not if only its parts do."""
    kind: Any = type(part)
    # The classes of scripts and libraries may raise anything when they are hashed or pickled.
    with contextlib.suppress(Exception):
        if is_plain(kind):
            # Each child gets its own summary, so the checksums here don't look into it.
            children = {id(each): each for each in contents if not _is_small_scalar(each)}.values()
            # An iterator or a `StringIO` has a state beyond the objects that it holds.
            hidden_state = _hides_contents(kind) and _checksum(part, children)
            return (
                kind,
                _checksum(contents, children),
                hidden_state,
                # The text of a counter shows its next number.
                kind is itertools.count and repr(part),
            )
        if is_library(kind):
            # A library's iterator, such as that of a `DataLoader`, has its position in private
            # attributes, which `Original` doesn't compare. We include all integer attributes.
            position = attributes_of(part).values() if hasattr(kind, "__next__") else ()
            return id(part), [each for each in position if type(each) is int]
        if is_array(kind):
            return _array_checksum(part, whole=False)
        if _is_pandas_data(kind):
            # The items of a large one are left to `Watch._full_checksums`.
            return part.shape if _is_large(part) else _checksum(part)
        if _is_random_generator(kind):
            is_of_torch = hasattr(kind, "initial_seed")
            return bytes(part.get_state().tolist()) if is_of_torch else pickle.dumps(part)
        if kinds.is_service(kind):
            # A restart would read an input file from its beginning again.
            return issubclass(kind, io.IOBase) and not part.writable() and part.tell()
        return hash(part)
    return None


def _checksum(value: Any, opaque: Iterable[Any] = ()) -> int | None:
    """Hash a value, without looking into the objects in `opaque`. Return None if that fails."""
    value_snapshot = snapshot(value, opaque=opaque)
    # `plain` is a tuple if the value could be pickled, and otherwise only the value's address.
    return hash(value_snapshot) if isinstance(value_snapshot.plain, tuple) else None


def _array_checksum(part: Any, whole: bool) -> Any:
    """Return the checksums of an array or a tensor, or of about `LARGE_ITEMS` of its items."""
    try:
        count = math.prod(part.shape)
        chunks = (slice(at, at + CHUNK_ITEMS) for at in range(0, count, CHUNK_ITEMS))
        pieces = chunks if whole else [slice(0, None, 1 + count // LARGE_ITEMS)]
        if _is_tensor(part):
            # NumPy lacks some of PyTorch's types, and a tensor that it has seen can't be resized.
            flat, uint8 = part.detach().reshape(-1), sys.modules["torch"].uint8
            return [_checksum(flat[at].cpu().clone().view(uint8).numpy()) for at in pieces]
        # A read-only array may be a huge mapped file, as those from `grid.put` are. A `memmap` is
        # one too, and is saved as a file.
        if not part.flags.writeable or hasattr(part, "filename"):
            return memory_of(part)
        # Flatten the array without copying all of it. `reshape` can do that for C order, which a
        # Fortran array has once it is transposed. `flat` copies only the slices that we take.
        flat = sys.modules["numpy"].asarray(part.T if part.flags.f_contiguous else part)
        flat = flat.reshape(-1) if flat.flags.c_contiguous else flat.flat
        return part.shape, [_checksum(flat[at]) for at in pieces]
    except Exception:
        # The memory of some tensors can't be read. PyTorch counts changes in place in `_version`.
        return getattr(part, "_version", None)
