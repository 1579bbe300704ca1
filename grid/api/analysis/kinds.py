"""Classifies the objects that a task can change by the way in which a change is detected.

A task works on a copy of the script's data, so its changes are lost, and the user should be told.
No single comparison suits all objects. A library's object may fill a cache when it is only read,
for example, so a difference in its contents proves nothing.

- Plain data, pandas frames and the script's own objects are compared by content (see
  `lost_updates.py`).
- Objects of libraries are compared by what their users can see (see `library_updates.py`).
- Random number generators in variables are reseeded. `hidden_state.py` watches all others.
- Loggers, progress bars and caches may lose their changes without changing a program's result.
"""

from __future__ import annotations

import functools
import gc
import io
import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from types import MethodWrapperType, SimpleNamespace
from typing import Any, Final

from grid.api.analysis.stored import items_of
from grid.api.analysis.uses import is_own
from grid.api.cache_names import is_cache_name
from grid.api.call_types import DICTS
from grid.api.errors import type_name
from grid.api.module_lookup import top_package
from grid.api.pickling.definitions import SCALARS

ITEMS_MAX: Final = 20
"""`parts_of` looks at this many items of each collection."""
SEARCHED_MAX: Final = 200
"""`parts_of` looks at about this many objects in one value."""
LIBRARY_SEARCHED_MAX: Final = 1000
"""This limit applies once the search has entered a library's object, whose state is nested more
deeply.
"""
COMPARED_MODULES: Final = (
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
"""Objects from these modules are compared by content. These objects change only when a program
stores something in them.
"""
_STATELESS_BASES: Final = ("abc", "collections.abc", "typing")
_SERVICE_PACKAGES: Final = frozenset(
    {"logging", "loguru", "mlflow", "structlog", "tensorboardX", "wandb"}
    | {"alive_progress", "progressbar", "rich", "tqdm"}
    | {"_thread", "asyncio", "concurrent", "multiprocessing", "queue", "threading"}
    | {"_io", "_socket", "mmap", "sqlite3", "tempfile"}
    | {"cachetools", "weakref"}
)
"""The objects of these packages report progress, or stand for something outside the process."""


def parts_of(value: Any, attributes: bool = True, libraries: bool = False) -> list[Any]:
    """Return `value` and the first objects inside it, breadth first and without scalars.

    The search looks behind built-in iterators without advancing them. If `attributes` is true, it
    enters the script's own objects, and if `libraries` is true, those of libraries.
    """
    parts_by_id = {}
    pending = [value]
    limit = SEARCHED_MAX
    for part in pending:
        kind: Any = type(part)
        if kind in SCALARS or id(part) in parts_by_id:
            continue
        parts_by_id[id(part)] = part
        children: Iterable[Any] = ()
        # `__dictoffset__` is 0 unless the instances of a class have a `__dict__`.
        if is_from_library(kind):
            if libraries and kind.__dictoffset__ and not is_service(kind):
                limit = LIBRARY_SEARCHED_MAX
                pending += vars(part).values() if len(pending) < limit else ()
        elif issubclass(kind, (*DICTS, tuple)) or kind in (list, deque):
            children = items_of(part)
        elif kind.__module__ in ("builtins", "itertools") and hasattr(kind, "__next__"):
            children = gc.get_referents(part)
        elif attributes and kind.__dictoffset__ and (kind is SimpleNamespace or is_own(kind)):
            children = vars(part).values()
        if len(pending) < limit:
            pending += itertools.islice(children, ITEMS_MAX)
    return list(parts_by_id.values())


def is_compared_by_content(kind: type) -> bool:
    return kind.__module__ in COMPARED_MODULES or kind in (io.StringIO, io.BytesIO) or is_own(kind)


def is_from_pandas(kind: type) -> bool:
    """Return True for the classes of pandas that are compared by their arrays, such as a frame."""
    # From version 3 on, the public classes name the package itself as their module.
    return str(kind.__module__).startswith("pandas.") or (
        kind.__module__ == "pandas" and hasattr(kind, "iloc")
    )


def is_random_generator(kind: type) -> bool:
    """Return True if `kind` is a class of random number generators from `random` or numpy."""
    bases = {(top_package(base.__module__), base.__name__) for base in kind.__mro__}
    return not bases.isdisjoint(
        {("random", "Random"), ("numpy", "Generator"), ("numpy", "RandomState")}
    )


@functools.lru_cache(1024)
def is_from_library(kind: Any) -> bool:
    """Return True if a library's code keeps state in the instances of `kind`.

    That includes the script's subclasses of a library's class, such as a PyTorch model. It excludes
    immutable values such as paths and dates, which we recognize by their hash and equality.
    """
    is_value = kind.__hash__ and kind.__eq__ is not object.__eq__
    if (
        (is_value and not hasattr(kind, "__setitem__"))
        or issubclass(kind, type | functools.partial)
        or is_random_generator(kind)
        or top_package(kind.__module__) in ("grid", "pandas")
    ):
        return False
    return any(
        not is_compared_by_content(base) and base.__module__ not in _STATELESS_BASES
        for base in kind.__mro__
    )


@functools.lru_cache(1024)
def is_service(kind: Any) -> bool:
    """Return True for the classes of loggers, progress bars, caches, files and locks."""
    return not issubclass(kind, io.StringIO | io.BytesIO) and any(
        top_package(base.__module__) in _SERVICE_PACKAGES
        or base.__name__.endswith(("Cache", "Logger", "ProgressBar", "SummaryWriter"))
        for base in kind.__mro__
    )


def is_cache(name: str, value: object) -> bool:
    """Return True for a mapping that is named as a cache. A counter of its hits is no cache."""
    return is_cache_name(name) and issubclass(type(value), Mapping)


def is_iterator(value: Any) -> bool:
    """Return True for a built-in iterator, or a method of one such as `count().__next__`."""
    kind = type(value.__self__ if type(value) is MethodWrapperType else value)
    return kind.__module__ in ("builtins", "itertools") and hasattr(kind, "__next__")


def flattened(value: Any) -> Iterator[Any]:
    """Yield a value and, if it is a tuple, all of its items recursively."""
    yield value
    if issubclass(type(value), tuple):
        for part in items_of(value):
            yield from flattened(part)


def sort_of(value: Any) -> str:
    """Return an argument's category: its type's name, or "records" for a list of user objects.

    Object ids differ between processes, so the script names the arguments to watch by category.
    """
    holds_records = type(value) is list and value and is_own(type(value[0]))
    return "records" if holds_records else type_name(type(value))
