"""Makes a call right, or fails it, where its modules would differ from the script's.

Changes to the modules normally reach workers as diffs. This file covers what no diff does, and only
for the variables and the caches that a call's code can reach:

- Each process imports a module by itself, and so draws its own time or random split. The script's
  value is sent if the source shows the draw (see `drawn_values.py`). If any other value differs in
  a worker, the call fails, unless that value describes the machine.
- A worker clears a `functools.cache` when the script has cleared its own. If the script changes a
  number or a string behind a cache and doesn't clear it, the call fails.
- A change that can't be pickled or loaded fails the call, unless its code can make that change
  itself, as when it opens a connection at the first use.

A function is sent with a `Summary`, and the worker holds its own modules against that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from grid.api.analysis import drawn_values, recorded_draws
from grid.api.errors import warn
from grid.api.folders import outside_writes
from grid.api.pickling import paths
from grid.api.settings import contents
from grid.api.settings.advice import use_setup
from grid.api.settings.module_snapshot import Change
from grid.api.settings.modules import MODULES
from grid.api.settings.reach import Reach
from grid.api.settings.sending import addresses
from grid.api.settings.values.object_graph import DEFINITION, OPAQUE, ROLES, Node
from grid.api.settings.values.watched_values import Target, WatchedValue, label_of

SUMMARY: Final = "module summary 2"
"""The key of the entry in the process state. It is no part of a function's identity."""
FUNCTIONS_MAX: Final = 256
"""The number of functions whose variables and caches are remembered."""
DRAWN_PARTS_MAX: Final = 1_000
"""A hash covers this many objects of a value, and this many parts of each."""


class Summary(NamedTuple):
    """The facts about the modules that a function's tasks rely on. It is sent as a plain tuple."""

    hashes: dict[Target, int]
    """The hash of each unchanged variable's imported value."""
    needed: list[Target]
    """The variables that the code uses, and can't assign itself."""
    clears: dict[Target, int]
    """The number of times that the caller has cleared each cache."""


class _Use(NamedTuple):
    """The variables and the caches of the modules that a call's code can reach."""

    hashes: dict[Target, int]
    needed: list[Target]
    drawn: tuple[Target, ...]
    inputs: dict[Target, list[Target]]
    """The variables behind each cache."""


_uses: dict[object, _Use] = {}
_inputs_of_caches: dict[Target, tuple[int, dict[Target, Change]]] = {}
"""In a caller, the clears of each cache and the changes to its inputs, at its latest call."""
_expected = Summary({}, [], {})
"""In a worker, the part of the running function's summary that is not compared yet."""
_failure = ""
_clears: dict[Target, int] = {}
"""In a worker, the caller's number of clears when each cache was last used."""

# ---- the caller ----


def use_of(key: object, function: Reach, arguments: Reach, strict: Reach) -> _Use:
    """Return what a call uses. Calls with the same `key` are taken to use the same code."""
    key = key, MODULES.imported.record_count
    if key not in _uses:
        if len(_uses) >= FUNCTIONS_MAX:
            _uses.clear()
        indirect = _used_by_later_imports(strict)
        hashes = _imported_hashes([*arguments.variables(), *indirect])
        used = [*strict.variables(), *indirect]
        needed = [target for target in used if not strict.may_change(target[1])]
        inputs = {}
        for cache in *function.caches, *arguments.caches:
            reach = Reach([cache.__wrapped__], is_strict=True)
            read = [target for target in reach.variables() if not reach.may_change(target[1])]
            is_cleared_by_tasks = arguments.names("cache_clear")
            inputs[cache.__module__, cache.__qualname__] = [] if is_cleared_by_tasks else read
        _uses[key] = _Use(hashes, needed, tuple(filter(_must_be_sent, hashes)), inputs)
        if recorded_draws.current is not None:
            recorded_draws.current.record(_uses[key].drawn)
    return _uses[key]


def _used_by_later_imports(call: Reach) -> list[Target]:
    """Return the variables that a call uses through modules which only its tasks import."""
    inputs = [each for later in call.later_imports() for each in drawn_values.inputs_of(*later)]
    values = [MODULES.snapshots[owner].read(name) for owner, name in inputs]
    reach = Reach(values, is_strict=True)
    return [target for target in (*inputs, *reach.variables()) if not reach.may_change(target[1])]


def _must_be_sent(target: Target) -> bool:
    """Return True for a drawn value, unless it holds a generator or another library's object."""
    snapshot = MODULES.snapshots[target[0]]
    value = snapshot.watched.get(target[1])
    if value is None and callable(snapshot.original(target[1])):
        return False
    if value and not all(_is_data(node) for node in value.baseline.nodes if node.role is OPAQUE):
        return False
    is_variable = target[1] in snapshot.values
    return is_variable and drawn_values.is_drawn(target) and not drawn_values.is_own(target)


def summarize(
    use: _Use, strict: Reach, is_direct: bool, refuse: Callable[[str], None]
) -> tuple[Any, ...]:
    """Return the summary for a call, or fail the call if it needs a change that can't be sent.

    `is_direct` is False for a pool, whose processes would begin with the script's caches.
    """
    for target, (names, text) in MODULES.unsent().items():
        if target in use.needed and not strict.may_change(*names):
            refuse(text)
    for text in MODULES.imported.unsent.needed_by(strict):
        refuse(text)
    changes = MODULES.imported.changes
    caches = MODULES.imported.unsent.caches
    clears = {cache: caches[cache].clears for cache in use.inputs if cache in caches}
    for cache, count in clears.items():
        inputs = {target: changes.get(target, Change()) for target in use.inputs[cache]}
        earlier_count, earlier = _inputs_of_caches.get(cache, (count, {}))
        if count == earlier_count and (is_direct or not caches[cache].is_empty()):
            _check_inputs(cache, earlier, inputs, refuse)
        _inputs_of_caches[cache] = count, inputs
    unchanged = {target: number for target, number in use.hashes.items() if target not in changes}
    return unchanged, use.needed, clears


def _check_inputs(
    cache: Target,
    old: dict[Target, Change],
    new: dict[Target, Change],
    refuse: Callable[[str], None],
) -> None:
    """Report the changes to a cache's inputs, which the workers that have filled it would miss."""
    for target in [
        target for target in new if not new[target].is_same(old.get(target, new[target]))
    ]:
        text = (
            f"tasks would get results that {label_of(cache)} has cached before the script changed "
            f"{label_of(target)}, in some workers only. After that change, call "
            f"{label_of(cache)}.cache_clear()"
        )
        # The function may not read the part of an object that has changed.
        if new[target].version or new[target].bound_state:
            warn(text, about=text)
        elif _describe(new[target].bound) != _describe(old[target].bound):
            refuse(text)


# ---- the worker ----


def expect(summary: tuple[Any, ...] | None) -> None:
    """Take note of the next function's summary, before its changes to the modules are applied."""
    global _expected, _failure
    hashes, needed, clears = summary or ({}, [], {})
    _expected, _failure = Summary(dict(hashes), needed, clears), ""
    # A set-up may import a module before those changes are applied.
    MODULES.after_import = lambda: None


def report(text: str, targets: Iterable[Target] = ()) -> None:
    """Fail the call if it needs one of these variables, which differ here. Otherwise only warn."""
    global _failure
    # A function's default, such as `read.table`, is needed with that function.
    variables = {(owner, name.partition(".")[0]) for owner, name in targets}
    if variables.isdisjoint(_expected.needed):
        outside_writes.current.warn(text)
    else:
        _failure = _failure or text
        outside_writes.current.fail_later(text)


def raise_failure() -> None:
    """Raise GridError if the function's tasks would get other values than the script has."""
    if _failure:
        outside_writes.current.fail(_failure)


def compare() -> None:
    """Compare the modules that are imported so far with the summary, and clear outdated caches."""
    MODULES.after_import = compare
    for target, number in _imported_hashes(_expected.hashes).items():
        snapshot = MODULES.snapshots[target[0]]
        # A function for `grid.setup` may have assigned the variable.
        is_imported = snapshot.read(target[1]) is snapshot.original(target[1])
        if (
            number != _expected.hashes.pop(target)
            and is_imported
            and not MODULES.is_applied(target)
        ):
            _report_difference(target)
    caches = MODULES.imported.unsent.caches
    for cache, count in _expected.clears.items():
        if cache in caches and _clears.get(cache, 0) != count:
            _clears[cache] = count
            caches[cache].clear()


def _report_difference(target: Target) -> None:
    is_own = drawn_values.is_own(target)
    if is_own and not drawn_values.is_drawn(target):
        return
    advice = "Pass it as an argument, or compute it in the script and assign it to the module"
    if MODULES.applied and target[0].partition(":")[0] in MODULES.applied.history.unobserved:
        advice = "If the script changes it, import grid first. Otherwise pass it as an argument"
    report(
        f"{label_of(target)} has another value in tasks than in the script, because each process "
        f"imports its module again. {advice}. "
        + use_setup("If each worker should have its own, assign it"),
        [] if is_own else [target],
    )


# ---- hashes ----


def _is_data(node: Node) -> bool:
    """Return True if a library's object is an array or a table."""
    return contents.is_buffer(node.get()) or node.kind.__module__.startswith("pandas")


def _describe(part: Any) -> Any:
    """Like `addresses.describe`, but also find the job's folder within a string, such as a URL."""
    if type(part) is tuple:
        return tuple(map(_describe, part))
    described = addresses.describe(part)
    return paths.with_tokens(described) if type(described) is str else described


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
        return part.checksum.crc if _is_data(part) else 0
    if len(part.contents) <= DRAWN_PARTS_MAX:
        return addresses.combine(part, _describe)
    first = part.contents[:DRAWN_PARTS_MAX] if part.kind in (list, tuple) else ()
    return len(part.contents), tuple(map(_describe, first))


def _imported_hash(value: WatchedValue) -> int:
    # Which value owns a shared object depends on the order of imports, so all objects count.
    nodes = value.baseline.nodes[:1]
    seen = set(nodes)
    for node in nodes:
        if len(nodes) > DRAWN_PARTS_MAX:
            # The first node stands for the variable, and the second is its object.
            nodes = nodes[:2]
            break
        children = [child for child in dict.fromkeys(node.children()) if child not in seen]
        seen.update(children)
        nodes += [child for child in children if child.role is not DEFINITION]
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
