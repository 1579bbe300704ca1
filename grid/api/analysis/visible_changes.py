"""Decides whether the users of a library's object could see that it has changed.

The main use is to warn of lost updates. A task works on a copy of the script's objects. If it
changes one, as in `graph.add_edge(1, 2)`, the script never sees that change.

The object's state can't decide whether that has happened, because many objects fill caches when
they are only read. A graph keeps both its edges and its cached views in private dictionaries, for
example. We therefore ask the object itself, in two steps:

1. `Original` pickles the object before and after a task. Usually the bytes are the same.
2. If they differ, it unpickles both versions, and compares them through their public interface:
   equality, length, items, attributes and properties. A cache makes no difference there, because
   the old version computes the same value.

The old version is unpickled twice, and a difference counts only if these two copies agree. That
rules out addresses, clocks and the contents of a database that all copies share.

Step 2 runs code that the task never asked for. Unpickling a figure makes it the current one, and a
property may print or take minutes. The step therefore runs in a forked process with a time limit.
Whatever fails in either step counts as no change.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import os
import pickle
import signal
import types
import warnings
from collections import ChainMap, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from copyreg import dispatch_table
from typing import Any, Final, NamedTuple, TypeAlias

from grid.api.analysis.kinds import is_random_generator
from grid.api.cache_names import is_cache_name
from grid.api.call_types import SENTINEL
from grid.api.folders import observer
from grid.api.pickling import reducers
from grid.api.pickling.definitions import CODE_TYPES
from grid.api.pickling.fingerprint import Policy, by_address, dump
from grid.api.settings import threads

PICKLE_BYTES_MAX: Final = 1 << 20
"""An object with a larger pickle is not watched, because that would delay tasks noticeably."""
BULK_BYTES: Final = 128 << 10
BULK_DISCOUNT: Final = 32
"""Arrays and strings of at least `BULK_BYTES` are much faster to pickle than small objects. Their
size is divided by this number before it counts towards `PICKLE_BYTES_MAX`.
"""
PARTS_MAX: Final = 2000
"""A comparison looks at no more than this many attributes and items."""
ITEMS_MAX: Final = 100
"""A comparison looks at no more than this many items of one collection, unless `==` applies."""
COMPARISON_S_MAX: Final = 5
"""The process that compares two versions is ended after this many seconds."""
_CHANGED: Final = 3
"""The exit status with which that process reports a visible change."""
_REDUCERS: Final = ChainMap(reducers.TABLE, dispatch_table)
_ABSENT: Final = object()
_METHODS: Final = (types.MethodType, types.BuiltinFunctionType, *CODE_TYPES)

_Versions: TypeAlias = tuple[Any, Any, Any]
"""The same part of the old object, of the new object and of a second copy of the old one."""


class View(NamedTuple):
    """The aspects of an object that the script will look at."""

    attributes: frozenset[str] = frozenset()
    """The attributes and properties that it reads by name."""
    text: bool = False
    """The result of `str`."""
    lengths: bool = False
    """The lengths of the object and of its properties."""
    values: bool = False
    """The items and all public attributes that the object had from the start."""
    additions: bool = False
    """The public attributes that it has gained, such as the coefficients of a fitted model."""


class _Unpickler(pickle.Unpickler):
    """Loads a pickle of `Original`, turning the addresses of code back into the same objects."""

    code: dict[int, Any]

    def find_class(self, module: str, name: str) -> Any:
        # `by_address` pickles a function or class as the call `id(address)`.
        is_address = (module, name) == ("builtins", "id")
        return self.code.__getitem__ if is_address else super().find_class(module, name)


class Original:
    """Remembers an object's present state, in order to compare the object with it later.

    The parts of the object that are in `opaque` are compared only by identity.
    """

    def __init__(self, thing: Any, view: View, opaque: Iterable[Any] = ()) -> None:
        self.thing = thing
        self._view = view
        self._code_by_address: dict[int, Any] = {}
        self._opaque = {id(part): part for part in opaque}
        self._old = self._dump(PICKLE_BYTES_MAX)
        self._last_equivalent = self._old
        """The latest state that was found to look like the original."""

    def changed(self) -> bool:
        """Return True if the object looks different in the view that the script has of it."""
        # `_old` is b"" if the object couldn't be pickled. It then never counts as changed.
        new = self._old and self._dump(2 * PICKLE_BYTES_MAX)
        if not new or new == self._last_equivalent:
            return False
        states = self._old, new, self._old
        if _ask_forked_process(
            lambda: _looks_different(tuple(map(self._load, states)), self._view)
        ):
            return True
        self._last_equivalent = new
        return False

    def _dump(self, room: int) -> bytes:
        """Return the object's pickle, or b"" if it needs more than `room` or can't be made."""
        parts = []

        def write(data: Any) -> None:
            nonlocal room
            size = memoryview(data).nbytes
            room -= size if size < BULK_BYTES else size // BULK_DISCOUNT
            if room < 0:
                raise OverflowError(f"the pickle is too large by {-room} bytes")
            parts.append(data.raw() if type(data) is pickle.PickleBuffer else data)

        try:
            dump(
                self.thing,
                # `is_loaded` gives the opaque parts persistent ids, which `_load` resolves.
                Policy(self._reduce, _REDUCERS, is_loaded=True),
                write,
                opaque=self._opaque.values(),
            )
        except Exception:
            # An object that holds an open file ends here too, such as a progress bar. Its purpose
            # is its effect on that file, which is not lost.
            return b""
        return b"".join(parts)

    def _reduce(self, obj: Any) -> Any:
        """Write the addresses of functions and classes, and keep them for `_load`."""
        if not issubclass(type(obj), CODE_TYPES) and type(obj) not in (object, SENTINEL):
            return NotImplemented
        self._code_by_address[id(obj)] = obj
        return by_address(obj)

    def _load(self, data: bytes) -> Any:
        unpickler = _Unpickler(io.BytesIO(data))
        unpickler.code = self._code_by_address
        unpickler.persistent_load = self._opaque.__getitem__  # type: ignore[method-assign]
        return unpickler.load()


def _ask_forked_process(question: Callable[[], bool]) -> bool:
    """Return the result of `question` in a forked process, or False if that gives no answer."""
    try:
        # `own_child` keeps the fork from counting as a program that the task has started.
        with warnings.catch_warnings(action="ignore"), observer.own_child():
            child = os.fork()
            if child == 0:
                _answer(question)
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == _CHANGED
    except OSError:
        return False


def _answer(question: Callable[[], bool]) -> None:
    """Run `question` silently in the forked process, and exit with the answer as the status."""
    status = 0
    try:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(COMPARISON_S_MAX)
        for stream in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
        # The thread pools of numerical libraries don't survive a fork.
        with threads.overridden(1):
            status = _CHANGED if question() else 0
    finally:
        os._exit(status)


def _looks_different(versions: _Versions, view: View) -> bool:
    """Return True if the new version differs from the old one in an aspect that `view` lists."""
    old, new, _ = versions
    if _equal(old, new):
        return False
    if view.text and _reliably_differ(_read_each(str, versions)):
        return True
    if view.lengths:
        public_names = (name for name in dir(type(old)) if _is_public(name))
        for part in (versions, *(_attribute(versions, name) for name in public_names)):
            if not hasattr(type(part[0]), "shape") and _has_other_length(part):
                return True
    read_attributes = [_attribute(versions, name) for name in sorted(view.attributes)]
    # The script may read an attribute that only the new version has.
    if any(part[0] is _ABSENT and _reliably_differ(part) for part in read_attributes):
        return True
    # The search is breadth-first, because properties such as a transpose nest without end.
    pending = deque([*read_attributes, versions] if view.values else read_attributes)
    for _ in range(PARTS_MAX):
        if not pending:
            break
        old, new, old_copy = part = pending.popleft()
        if _equal(old, new) or is_random_generator(type(old)):
            continue
        # If the two old copies are equal, `==` is meaningful here, so the difference is real.
        if _equal(old, old_copy) or _has_other_length(part):
            return True
        # Single characters of two random strings can agree by chance.
        if len(pending) < PARTS_MAX and not isinstance(old, str | bytes):
            pending += _parts(part, view.additions)
    return False


def _parts(versions: _Versions, additions: bool) -> Iterator[_Versions]:
    """Yield the items and the public attributes of an object."""
    old_object, new_object, _ = versions
    with contextlib.suppress(Exception):
        if hasattr(type(old_object), "__len__"):
            items = (part.values() if isinstance(part, Mapping) else part for part in versions)
            yield from itertools.islice(zip(*items, strict=False), ITEMS_MAX)
    for name in filter(_is_public, dir(new_object)):
        old, new, _ = part = _attribute(versions, name)
        # Flags record modes and progress, and None is the usual initial value of a lazy attribute.
        is_bookkeeping = old is None or type(new) is bool or isinstance(new, _METHODS)
        if not is_bookkeeping and (additions or old is not _ABSENT):
            yield part


def _is_public(name: str) -> bool:
    return not name.startswith("_") and not is_cache_name(name)


def _attribute(versions: _Versions, name: str) -> _Versions:
    return _read_each(lambda part: getattr(part, name), versions)


def _read_each(read: Callable[[Any], Any], versions: _Versions) -> _Versions:
    """Apply `read` to each version. The result is `_ABSENT` where that fails.

    The new version is read between the two old copies. If another process changes shared data
    meanwhile, the copies therefore disagree.
    """
    values = [_ABSENT] * 3
    for index, version in enumerate(versions):
        with contextlib.suppress(Exception):
            values[index] = read(version)
    return values[0], values[1], values[2]


def _has_other_length(versions: _Versions) -> bool:
    lengths = _read_each(len, versions)
    return _ABSENT not in lengths and _reliably_differ(lengths)


def _reliably_differ(versions: _Versions) -> bool:
    """Return True if the new version differs from the old one, and the two old copies agree."""
    old, new, old_copy = versions
    return not _equal(old, new) and _equal(old, old_copy)


def _equal(one: Any, other: Any) -> bool:
    """Return True if two objects say that they are equal. Arrays must be equal in every place."""
    try:
        # Unlike `==`, `!=` gives a sparse result for sparse matrices.
        unequal = one is not other and one != other
        return not (unequal if isinstance(unequal, bool) else unequal.sum())
    except Exception:
        return False
