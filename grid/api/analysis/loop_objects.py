"""Compares a variable of a loop with its first value, for `loop_state.py`.

A variable may lead to objects that a restart restores, or that don't matter, such as a logger.
`Walker` therefore splits its value into parts. `Watch` gives the remaining parts to the detectors
that also check tasks: `lost_updates.snapshot` for plain data and the script's own objects, and
`visible_changes.Original` for the objects of libraries.

A loop often reads a data set that is far larger than its state. Each checkpoint compares only a
sample of a large array or container. The first checkpoint also compares all of it, and later ones
do so within a time budget.
"""

from __future__ import annotations

import array
import contextlib
import copyreg
import enum
import functools
import gc
import io
import itertools
import math
import os
import pickle
import sys
import time
import types
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

from cloudpickle import cloudpickle

from grid.api.analysis import kinds
from grid.api.analysis.bookkeeping import is_named_as_service, is_service
from grid.api.analysis.lost_updates import PAUSE_FACTOR, snapshot
from grid.api.analysis.uses import is_own
from grid.api.analysis.visible_changes import Original, View
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.module_origin import is_user_code

LARGE_ITEMS: Final = 1000
"""An array or container with more items than this is large, and is usually only sampled."""
SAMPLE_ITEMS: Final = 10
"""The number of items that are sampled at each end of a large container."""
PARTS_MAX: Final = 20_000
"""A walk enters no further part once it has found this many. Those parts count as large."""
LIBRARY_OBJECTS_MAX: Final = 20
"""The number of library objects in one variable of which a copy is kept for comparisons."""
CHUNK_ITEMS: Final = 1 << 20
"""The number of an array's items that are compared at a time, because that may copy them."""
CHEAP_S: Final = 0.001
"""A comparison that takes less processor time than this is made at every checkpoint."""
ALLOWANCE_S: Final = 0.1
"""The processor time that a costlier comparison may use in all before its budget applies."""
CONTAINERS: Final = (dict, list, tuple, set, frozenset, deque)
_DEFINITIONS: Final = (type, types.ModuleType, types.CodeType, types.FrameType)


class Sort(enum.Enum):
    """The way in which a part is compared."""

    PLAIN = "by the scalars that it holds, and by its further parts"
    BUFFER = "as a whole, as a pandas frame or a bytearray is"
    ARRAY = "by its memory, as a NumPy array or a PyTorch tensor is"
    GENERATOR = "by the state of its random numbers"
    LIBRARY = "by what its users can see"
    CONSTANT = "by its hash"
    SERVICE = "not at all, apart from the position in a file that is only read"


def sort_of(part: object) -> Sort:
    return _sort_of_class(type(part))  # type: ignore[arg-type]


@functools.lru_cache(1024)
def _sort_of_class(kind: Any) -> Sort:
    bases = {f"{str(base.__module__).partition('.')[0]}.{base.__name__}" for base in kind.__mro__}
    if is_service(kind) or "numpy.memmap" in bases:
        return Sort.SERVICE
    if bases & {"numpy.ndarray", "torch.Tensor"}:
        return Sort.ARRAY
    if kinds.is_random_generator(kind) or "torch.Generator" in bases:
        return Sort.GENERATOR
    if kind in (bytearray, array.array) or (kinds.is_from_pandas(kind) and hasattr(kind, "iloc")):
        return Sort.BUFFER
    if kinds.is_from_library(kind) and kind not in (io.StringIO, io.BytesIO):
        return Sort.LIBRARY
    is_plain = kinds.is_compared_by_content(kind) or issubclass(kind, functools.partial)
    if issubclass(kind, (*_DEFINITIONS, str, bytes, enum.Enum)) or not is_plain:
        return Sort.CONSTANT
    return Sort.PLAIN


def is_own_function(part: Any) -> bool:
    # A library's decorator copies `__module__` to its wrapper, so we ask the globals instead.
    return type(part) is types.FunctionType and is_user_code(part.__globals__.get("__name__"))


def attributes_of(part: Any) -> dict[str, Any]:
    """Return an object's stored attributes, without running any of its code."""
    found: dict[str, Any] = {}
    for name in ("__dict__", *copyreg._slotnames(type(part))):  # type: ignore[attr-defined]
        with contextlib.suppress(AttributeError, TypeError):
            value = object.__getattribute__(part, name)
            found.update(value if name == "__dict__" else {name: value})
    return found


class Walker:
    """Finds the parts of objects. It leaves out caches, timers and the entries in `skipped`.

    `is_shared` says whether a function's closure variable is a local variable of the loop.
    """

    def __init__(self, is_shared: Callable[[types.CodeType, str], bool]) -> None:
        self.skipped: set[tuple[int, str]] = set()
        """Attributes and string keys, each with the `id` of its owner."""
        self.bookkeeping: set[str] = set()
        """The names of the variables and attributes that are timers or caches."""
        self._is_shared = is_shared

    def is_bookkeeping(self, name: str) -> bool:
        return name in self.bookkeeping or is_named_as_service(name)

    def walk(
        self, value: Any, enters: Callable[[Any], bool] = lambda _: True
    ) -> list[tuple[Any, list[Any] | None]]:
        """Return `value` and its parts, each with its contents, or with None if not entered."""
        found: list[tuple[Any, list[Any] | None]] = []
        pending, seen = [value], {id(value)}
        for part in pending:
            contents = self._contents(part) if enters(part) and len(seen) < PARTS_MAX else None
            found.append((part, contents))
            for inner in contents or ():
                if id(inner) not in seen and not _is_small_scalar(inner):
                    seen.add(id(inner))
                    pending.append(inner)
        return found

    def parts(self, value: Any, enters: Callable[[Any], bool] = lambda _: True) -> list[Any]:
        return [part for part, _ in self.walk(value, enters)]

    def _contents(self, part: Any) -> list[Any]:
        """Return the objects that `part` holds directly. A large container gives a sample."""
        kind = type(part)
        if kind in SCALARS or sort_of(part) not in (Sort.PLAIN, Sort.LIBRARY):
            return []
        if kind is types.FunctionType:
            return self._captured(part)
        found = []
        if base := next((base for base in CONTAINERS if issubclass(kind, base)), None):
            found = self._items(part, base)
        elif sort_of(part) is Sort.PLAIN and not is_own(kind) and not _is_namespace(kind):
            # A method, a partial, an iterator or a generator has no attributes for what it holds.
            # The referents of an instance change when its `__dict__` is first read, so we read it.
            return [*attributes_of(part), *gc.get_referents(part)]
        for name, value in attributes_of(part).items() if kind not in CONTAINERS else ():
            is_cached = isinstance(getattr(kind, name, None), functools.cached_property)
            if not (is_cached or self.is_bookkeeping(name) or (id(part), name) in self.skipped):
                found += name, value
        return found

    def _items(self, container: Any, base: Any) -> list[Any]:
        items = dict.items(container) if base is dict else container
        if (count := base.__len__(container)) > LARGE_ITEMS:
            ends = iter(items), () if base in (set, frozenset) else reversed(items)
            items = [item for end in ends for item in itertools.islice(end, SAMPLE_ITEMS)]
        if base is not dict:
            return [count, *items]
        kept = [item for item in list(items) if (id(container), item[0]) not in self.skipped]
        return [count > LARGE_ITEMS and count, *itertools.chain(*kept)]

    def _captured(self, function: types.FunctionType) -> list[Any]:
        """Return a function's closure variables, defaults and attributes, but not its globals."""
        if not is_own_function(function):
            return [vars(function).get("__wrapped__")]
        code = function.__code__
        parameters = reversed(code.co_varnames[: code.co_argcount])
        captured = {
            name: cloudpickle._get_cell_contents(cell)
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True)
            if not self._is_shared(code, name)
        }
        captured.update(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
        captured |= (function.__kwdefaults__ or {}) | vars(function)
        return [value for name, value in captured.items() if not self.is_bookkeeping(name)]


def _is_namespace(kind: type) -> bool:
    return kind is types.SimpleNamespace or kind.__module__ == "argparse"


def _is_small_scalar(value: Any) -> bool:
    return type(value) in SCALARS and not (type(value) in (str, bytes) and len(value) > LARGE_ITEMS)


def _memory(part: Any) -> tuple[int, bool]:
    """Return a number that all views of an array share, and whether `part` shows all of it."""
    if sort_of(part) is Sort.ARRAY:
        # A sparse tensor has no storage, and an empty one has no address.
        with contextlib.suppress(Exception):
            if _is_tensor(part):
                storage = part.untyped_storage()
                return storage.data_ptr() or id(part), storage.nbytes() == part.nbytes
            if sort_of(part.base) is Sort.ARRAY:
                return _memory(part.base)[0], part.base.nbytes == part.nbytes
    return id(part), True


def _is_tensor(part: Any) -> bool:
    return hasattr(type(part), "untyped_storage")


def keys_of(parts: Iterable[Any]) -> set[int]:
    """Return the numbers by which `is_among` recognises these objects, and views of them."""
    return {key if whole else id(part) for part in parts for key, whole in [_memory(part)]}


def memory_of(part: Any) -> int:
    return _memory(part)[0]


def is_among(part: Any, keys: set[int]) -> bool:
    return id(part) in keys or memory_of(part) in keys


class Watch:
    """Remembers a variable's value, apart from the parts whose `keys_of` are in `restored`.

    It keeps no `grid.Ref` or `grid.File` of plain data alive, because their stored data could then
    never be freed during the loop.
    """

    def __init__(self, value: Any, walker: Walker, restored: set[int]) -> None:
        self._walker = walker
        parts = walker.parts(value, lambda part: not is_among(part, restored))
        self._restored = {id(part): part for part in parts if is_among(part, restored)}
        # A library's object may replace its caches at any time, so its parts can't be compared by
        # position. Its generators and arrays are compared in place, which also lifts the limit
        # that `Original` has on the object's size.
        outer = {id(part): part for part in walker.parts(value, self._enters)}
        self._inner = [
            part
            for part in parts
            if id(part) not in outer and id(part) not in self._restored and _holds_numbers(part)
        ]
        libraries = [part for part in outer.values() if sort_of(part) is Sort.LIBRARY]
        opaque = [*self._restored.values(), *self._inner]
        originals = [
            Original(part, View(values=True, additions=True), opaque)
            for part in libraries[:LIBRARY_OBJECTS_MAX]
            if id(part) not in self._restored
        ]
        sampled, whole = self._sampled(value), self._whole(value)
        self._comparisons = [
            _Budgeted(lambda value: self._sampled(value) != sampled),
            _Budgeted(lambda value: any(original.changed() for original in originals)),
            *([_Budgeted(lambda value: self._whole(value) != whole)] if whole else []),
        ]

    def changed(self, value: Any) -> bool:
        """Return True if `value`, the variable's present value, differs from its first one."""
        return any(comparison.differs(value) for comparison in self._comparisons)

    def _enters(self, part: Any) -> bool:
        return id(part) not in self._restored and sort_of(part) is not Sort.LIBRARY

    def _walk(self, value: Any) -> list[tuple[Any, list[Any] | None]]:
        found = self._walker.walk(value, self._enters) + [(part, []) for part in self._inner]
        return [(part, contents) for part, contents in found if id(part) not in self._restored]

    def _sampled(self, value: Any) -> list[Any]:
        """Return a summary of each part, for which large parts are only sampled."""
        return [_summary(part, contents or []) for part, contents in self._walk(value)]

    def _whole(self, value: Any) -> list[Any]:
        """Return a checksum of each part that `_sampled` doesn't read in full."""
        return [
            _array_checksum(part, whole=True)
            if sort_of(part) is Sort.ARRAY
            else _checksum(part, self._restored.values())
            for part, contents in self._walk(value)
            if _is_large(part) or (contents is None and sort_of(part) is Sort.PLAIN)
        ]


class _Budgeted:
    """A comparison that repeats its last answer while it has used up its share of the time."""

    def __init__(self, compare: Callable[[Any], bool]) -> None:
        self._compare = compare
        self._answer = False
        self._due_s = time.monotonic() - PAUSE_FACTOR * ALLOWANCE_S

    def differs(self, value: Any) -> bool:
        if time.monotonic() >= self._due_s:
            began_s = _processor_s()
            self._answer = self._compare(value)
            if (cost_s := _processor_s() - began_s) > CHEAP_S:
                self._due_s += PAUSE_FACTOR * cost_s
        return self._answer


def _processor_s() -> float:
    # `Original` compares in a child process.
    times = os.times()
    return time.thread_time() + times.children_user + times.children_system


def _holds_numbers(part: Any) -> bool:
    sort = sort_of(part)
    return sort is Sort.GENERATOR or (sort is Sort.ARRAY and (_is_tensor(part) or _is_large(part)))


def _is_large(part: Any) -> bool:
    if sort_of(part) in (Sort.ARRAY, Sort.BUFFER):
        # A tensor of a lazy module has no shape yet.
        with contextlib.suppress(RuntimeError):
            return bool(
                math.prod(part.shape if hasattr(part, "shape") else [len(part)]) > LARGE_ITEMS
            )
    is_plain = sort_of(part) is Sort.PLAIN
    return is_plain and issubclass(type(part), CONTAINERS) and len(part) > LARGE_ITEMS


def _summary(part: Any, contents: list[Any]) -> Any:
    """Return a value that changes if `part` itself changes, but not if only its parts do."""
    kind = type(part)
    # The classes of scripts and libraries may raise anything when they are hashed or pickled.
    with contextlib.suppress(Exception):
        match sort_of(part):
            case Sort.PLAIN:
                inner = {id(each): each for each in contents if not _is_small_scalar(each)}
                # An iterator or a `StringIO` has a state beyond the objects that it holds.
                has_more = not (issubclass(kind, CONTAINERS) or is_own(kind) or _is_namespace(kind))
                return (
                    kind,
                    _checksum(contents, inner.values()),
                    has_more and _checksum(part, inner.values()),
                    kind is types.GeneratorType and part.gi_frame.f_lasti,
                    kind is itertools.count and repr(part),
                )
            case Sort.SERVICE if issubclass(kind, io.IOBase) and not part.writable():
                return part.tell()
            case Sort.BUFFER:
                return len(part) if _is_large(part) else _checksum(part)
            case Sort.ARRAY:
                return _array_checksum(part, whole=False)
            case Sort.GENERATOR if kind.__module__.startswith("torch"):
                return bytes(part.get_state().tolist())
            case Sort.GENERATOR:
                return pickle.dumps(part)
            case Sort.LIBRARY:
                # An iterator, such as that of a `DataLoader`, keeps its position to itself.
                position = attributes_of(part).values() if hasattr(kind, "__next__") else ()
                return id(part), [each for each in position if type(each) is int]
            case Sort.CONSTANT:
                return hash(part)
    return None


def _checksum(value: Any, opaque: Iterable[Any] = ()) -> int | None:
    taken = snapshot(value, opaque=opaque)
    return hash((taken[0], *taken[1])) if isinstance(taken, tuple) else None


def _array_checksum(part: Any, whole: bool) -> Any:
    """Return the checksums of an array or a tensor, or of about `LARGE_ITEMS` of its items."""
    try:
        if _is_tensor(part):
            items = part.detach()
        elif part.flags.writeable:
            items = sys.modules["numpy"].asarray(part.T if part.flags.f_contiguous else part)
        else:
            # A read-only array may be a huge mapped file, as those from `grid.put` are.
            return memory_of(part)
        items, count = items if items.ndim else items[None], math.prod(items.shape)
        if whole:
            rows = max(1, CHUNK_ITEMS * len(items) // count)
            chunks = [items[at : at + rows] for at in range(0, len(items), rows)]
        else:
            per_axis = LARGE_ITEMS ** (1 / items.ndim) if count > LARGE_ITEMS else math.inf
            chunks = [items[tuple(slice(0, None, 1 + int(n / per_axis)) for n in items.shape)]]
        return part.shape, [_checksum(_as_numpy(chunk)) for chunk in chunks]
    except Exception:
        # The memory of some tensors can't be read, but all count their changes in place.
        return getattr(part, "_version", None)


def _as_numpy(chunk: Any) -> Any:
    if not _is_tensor(chunk):
        return chunk
    # NumPy lacks some of PyTorch's types, and a tensor that it has seen can't be resized any more.
    return chunk.cpu().reshape(-1).clone().view(sys.modules["torch"].uint8).numpy()
