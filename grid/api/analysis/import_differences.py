"""Warns of two ways in which a task's module may differ from the script's, unseen by any diff.

- Each process imports the module by itself, and so draws its own time or random split.
- A worker's `functools.cache` keeps its results when the script changes their inputs.

Neither is repaired. A device or a host name rightly differs, and a cache may hold a model that took
minutes to load. A function is therefore sent with a `Summary` of the variables and the caches that
its code names, and the worker holds its own modules against that.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable
from operator import attrgetter
from typing import Any, Final, TypeAlias

from grid.api.pickling import paths
from grid.api.settings import addresses, contents
from grid.api.settings.module_snapshot import Change
from grid.api.settings.modules import MODULES
from grid.api.settings.object_graph import DEFINITION, OPAQUE, ROLES, Node, is_constant
from grid.api.settings.reach import Reach
from grid.api.settings.watched_values import Target, WatchedValue, label_of, module_of

SUMMARY: Final = "module summary"
"""The key of the entry in the process state. It is no part of a function's identity."""
FUNCTIONS_MAX: Final = 256
"""The number of functions whose variables and caches are remembered."""
DRAWN_PARTS_MAX: Final = 1_000
"""A hash covers this many objects of a value, and this many parts of each."""
Summary: TypeAlias = tuple[dict[Target, int], dict[Target, tuple[Any, ...]]]
"""The hash of each variable's imported value, and the state of each cached function's inputs."""

_uses: dict[object, tuple[dict[Target, int], dict[Target, list[Target]]]] = {}
"""In a caller, each function's variables with their hashes, and its caches with their inputs."""
_expected: Summary = {}, {}
"""In a worker, the part of the running function's summary that is not compared yet."""
_inputs_of_caches: dict[Target, tuple[Any, ...]] = {}


def summarize(key: object, *reaches: Reach) -> Summary | None:
    """Return the summary for a call. Calls with the same `key` are taken to use the same code."""
    key = key, MODULES.imported.record_count
    if key not in _uses:
        if len(_uses) >= FUNCTIONS_MAX:
            _uses.clear()
        named = [target for reach in reaches for target in reach.variables()]
        inputs = {
            (cache.__module__, cache.__qualname__): Reach([cache.__wrapped__]).variables()
            for reach in reaches
            for cache in reach.caches
        }
        # The modules from before `grid` may have been changed, and have a warning of their own.
        unobserved = MODULES.imported.unobserved()
        observed = [target for target in named if module_of(target[0]) not in unobserved]
        _uses[key] = _imported_hashes(observed), inputs
    hashes, inputs = _uses[key]
    changes = MODULES.imported.changes
    unchanged = {target: number for target, number in hashes.items() if target not in changes}
    states = {
        cache: tuple((target, _state_of(changes[target])) for target in used if target in changes)
        for cache, used in inputs.items()
    }
    return (unchanged, states) if unchanged or states else None


def _state_of(change: Change) -> tuple[int, int]:
    bound = addresses.hash_of_constant(change.bound) if is_constant(change.bound) else 0
    return bound, hash((id(change.version), id(change.bound_state)))


def expect(summary: Summary | None) -> None:
    """In a worker, compare the modules with a function's summary, now or when they are imported."""
    global _expected
    hashes, caches = summary or ({}, {})
    _expected = dict(hashes), caches
    if summary:
        MODULES.after_import = _compare
        _compare()


def _compare() -> None:
    hashes, caches = _expected
    for target, number in _imported_hashes(hashes).items():
        snapshot = MODULES.snapshots[target[0]]
        # A function for `grid.setup` may have assigned the variable.
        is_imported = snapshot.read(target[1]) is snapshot.original(target[1])
        if number != hashes.pop(target) and is_imported and not MODULES.is_applied(target):
            MODULES.warn(
                f"{label_of(target)} has another value in tasks than in the script, because each "
                "process imports its module again. If tasks need the script's value, pass it as "
                "an argument"
            )
    for target in [target for target in caches if target[0] in MODULES.snapshots]:
        earlier, _inputs_of_caches[target] = _inputs_of_caches.get(target, ()), caches[target]
        # A cache that is hidden in a closure or a property can't be found by its name.
        with contextlib.suppress(AttributeError):
            cache = attrgetter(target[1])(sys.modules[target[0]])
            if earlier != caches[target] and cache.cache_info().currsize:
                MODULES.warn(
                    f"tasks may get results that {label_of(target)} has cached before the script "
                    "changed its inputs, because each worker keeps its own cache. Pass those "
                    "inputs as arguments, or call its cache_clear in a function for grid.setup"
                )


def _describe(part: Any) -> Any:
    """Like `addresses.describe`, but also find the job's folder within a string, such as a URL."""
    if type(part) is tuple:
        return tuple(map(_describe, part))
    return paths.with_tokens(part) if type(part) is str else addresses.describe(part)


def _drawn_part(part: Any) -> Any:
    """Return a stand-in for a part of a value, which shows whether an import has drawn it.

    Of the libraries' objects, only arrays and tables count. The pickles of others vary by process
    for no reason that a program could see, or because they are random generators.
    """
    if type(part) is not Node:
        return _describe(part)
    if part.role is DEFINITION:
        return 0
    if part.role is OPAQUE:
        is_data = contents.is_buffer(part.get()) or part.kind.__module__.startswith("pandas")
        return part.checksum.crc if is_data else 0
    if len(part.contents) <= DRAWN_PARTS_MAX:
        return addresses.combine(part, _describe)
    first = part.contents[:DRAWN_PARTS_MAX] if part.kind in (list, tuple) else ()
    return len(part.contents), tuple(map(_describe, first))


def _imported_hash(value: WatchedValue) -> int:
    nodes = value.baseline.nodes
    # The first node stands for the variable, and the second is its object.
    nodes = nodes if len(nodes) <= DRAWN_PARTS_MAX else nodes[:2]
    total = 0
    for node in nodes:
        if node.role is OPAQUE:
            continue
        if len(node.contents) <= DRAWN_PARTS_MAX:
            total += addresses.combine(node, _drawn_part)
        elif node.kind in (list, tuple):
            total += addresses.hash_of_constant(
                tuple(map(_drawn_part, node.contents[:DRAWN_PARTS_MAX]))
            )
    return total % (1 << 64)


def _imported_hashes(targets: Iterable[Target]) -> dict[Target, int]:
    """Return a hash of what the import gave each variable. Of a large value, it covers a sample."""
    hashes = {}
    for owner, name in targets:
        snapshot = MODULES.snapshots.get(owner)
        if snapshot is not None and name in snapshot.watched:
            hashes[owner, name] = _imported_hash(snapshot.watched[name])
        elif snapshot is not None and ROLES[type(snapshot.original(name))] is not DEFINITION:
            hashes[owner, name] = addresses.hash_of_constant(_describe(snapshot.original(name)))
    return hashes
