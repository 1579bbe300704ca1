"""Gives each original a number by which another process finds its own version of that object.

An original is an object that an import has left in a module (see `watched_values.py`). Its
*address* is a hash of the path that led to it from its variable at that time. The path consists of
attribute names and keys, as in `OPTIONS["db"].pool`.

A position can't be a step of such a path. A set has no order, and a list that was made from a set
has another one in each process. An item of those is identified by its *summary*, a hash of the
numbers and strings in it and in its direct children. Equal items are counted in their order.

An import may also give each process other contents, such as a time or a random number. The
*signature* of a value is a hash of all that its import has put into it. If two processes have the
same signature, the same changes give them the same result.
"""

from __future__ import annotations

import marshal
from _blake2 import blake2b
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cached_property
from typing import Any, Final, TypeAlias

from grid.api.call_types import SCALARS, SENTINEL
from grid.api.pickling import paths
from grid.api.settings import contents
from grid.api.settings.module_snapshot import ModuleSnapshot
from grid.api.settings.values.object_graph import (
    CONSTANT,
    DEFINITION,
    IMMUTABLE,
    OPAQUE,
    PLAIN,
    ROLES,
    Node,
)
from grid.api.settings.values.watched_values import Target, WatchedValue

Address: TypeAlias = tuple[Target, int]
"""The variable through which an original was first found, and the hash of its path from there."""
AMBIGUOUS: Final = -1
"""The signature of a value with a set whose members can't be told apart. It matches no other."""
PATHS_MAX: Final = 20_000
"""A value with more objects is *bulk*. Finding each one's path would take over half a second."""
COMPARED_BYTES_MAX: Final = 4 << 20
"""`constants_in` leaves out larger values, whose signatures would take each worker a second."""
_PRINTABLE: Final = frozenset({"datetime", "decimal", "fractions", "re", "uuid"})
"""The modules whose constants are described by their `repr`."""


def _hash(*parts: Any) -> int:
    # Later versions of the format depend on which objects are shared or interned.
    return int.from_bytes(blake2b(marshal.dumps(parts, 2), digest_size=8).digest())


def describe(part: Any) -> Any:
    """Return a scalar or a tuple that is equal in all processes for an equal object without a node.

    For a node, describe only its class.
    """
    kind = type(part)
    if kind is str:
        # The job's folder differs among machines.
        return getattr(paths.portable(part), "text", part)
    if kind in SCALARS:
        return part
    if kind is Node:
        return part.kind.__qualname__
    if kind is tuple:
        return tuple(map(describe, part))
    if issubclass(kind, Enum):
        return part._name_
    if kind.__module__.startswith("pathlib"):
        return describe(str(part))
    return repr(part) if kind.__module__ in _PRINTABLE or kind is SENTINEL else kind.__qualname__


def _is_set(node: Node) -> bool:
    return contents.native_base(node.kind) in (set, frozenset)


@contents.cached_by_class
def _cached_properties(kind: Any) -> set[str]:
    members = [member for base in kind.__mro__ for member in vars(base).items()]
    return {name for name, member in members if isinstance(member, cached_property)}


def _without_caches(node: Node) -> contents.Contents:
    """Return a node's contents without the numbers and strings that cached properties have stored.

    Those depend on which modules have used the object so far.
    """
    caches = _cached_properties(node.kind)
    if not caches or node.role is not PLAIN:
        return node.contents
    sections = contents.split(node.kind, node.contents)
    attributes = {
        name: part
        for name, part in sections.attributes.items()
        if name not in caches or type(part) is Node
    }
    return contents.join(sections._replace(attributes=attributes))


def combine(node: Node, stand_in: Callable[[Any], Any]) -> int:
    """Return a hash of a node's contents, given a function that describes each part.

    The order of a set's members and of a mapping's keys doesn't count. Strings hash differently in
    each process, and mappings are often made from sets.
    """
    state = _without_caches(node)
    parts = tuple(map(stand_in, state))
    if _is_set(node):
        return sum(map(_hash, parts))
    if node.is_mapping():
        end = len(parts) - len(node.items())
        return _hash(parts[:end]) + sum(map(_hash, contents.pairs(parts[end:])))
    return _hash(parts)


def _own_summary(node: Node) -> int:
    """Return a hash of an object's class and constants."""
    if not hasattr(node, "summary"):
        state: Any = combine(node, describe)
        if node.role is DEFINITION:
            state = getattr(node.get(), "__qualname__", "")
        elif node.role is OPAQUE:
            state = node.checksum.crc
        node.summary = _hash(node.kind.__qualname__, str(state))
    return node.summary


def _child_summary(part: Any) -> Any:
    return _own_summary(part) if type(part) is Node else describe(part)


def _summary(part: Any) -> Any:
    if type(part) is not Node:
        return describe(part)
    if not part.has_nodes:
        return _own_summary(part)
    return _own_summary(part), combine(part, _child_summary)


def _steps(node: Node) -> Iterator[tuple[Any, Node]]:
    """Yield each child of a node, with the step that leads to it. Steps may repeat."""
    items = node.contents
    if node.role is PLAIN:
        kind, attributes, slots, items = contents.split(node.kind, node.contents)
        for name, part in [(None, kind), *attributes.items(), *enumerate(slots)]:
            if type(part) is Node:
                yield ("attribute", describe(name)), part
    if node.is_mapping():
        for key, part in contents.pairs(items):
            if type(part) is Node:
                yield ("value", _summary(key)), part
        items = items[::2]
    children = [part for part in items if type(part) is Node]
    for part in children:
        yield ("item", _summary(part) if len(children) > 1 else None), part


def is_bulk(value: WatchedValue) -> bool:
    """Return True if a value has too many objects for paths, and they have a definite order."""
    nodes = value.baseline.nodes
    if value.is_bulk is None:
        value.is_bulk = len(nodes) > PATHS_MAX and not any(
            node.has_nodes and _is_set(node) for node in nodes
        )
    return value.is_bulk


def _number_in_order(value: WatchedValue) -> dict[int, Node]:
    """Do the work of `nodes_by_address` and `signature_of` for a bulk value.

    An address is the object's position plus the signature, so it is found only in an equal value.
    """
    nodes = value.baseline.nodes
    positions = {node: position for position, node in enumerate(nodes)}
    hasher = blake2b(digest_size=8)
    for node in nodes:
        state: Any = node.contents
        if node.role in (DEFINITION, OPAQUE) or node.kind in (set, frozenset):
            state = _own_summary(node)
        elif not SCALARS.issuperset(map(type, state)):
            state = [
                part if type(part) in SCALARS else _position_of(part, positions) for part in state
            ]
        hasher.update(marshal.dumps(state, 2))
    value.signature = int.from_bytes(hasher.digest())
    for position, node in enumerate(nodes):
        node.address = position if position < 2 else value.signature + position
    value.nodes_by_address = {node.address: node for node in nodes}
    return value.nodes_by_address


def _position_of(part: Any, positions: dict[Node, int]) -> Any:
    if type(part) is Node and part.role is not DEFINITION and part in positions:
        return [positions[part]]
    return [_child_summary(part)]


def nodes_by_address(value: WatchedValue) -> dict[int, Node]:
    """Return the nodes of a value, by the second parts of their addresses."""
    if value.nodes_by_address is not None:
        return value.nodes_by_address
    if is_bulk(value):
        return _number_in_order(value)
    variable, *others = value.baseline.nodes
    unaddressed = set(others[1:])
    # The variable's own object is identified by the variable's name alone.
    for number, node in enumerate([variable, *others[:1]]):
        node.address = number
    # Sets come last, because a member may also lie on a path that tells more about it.
    pending = deque(node for node in others[:1] if node.has_nodes)
    postponed: deque[Node] = deque()
    while pending or postponed:
        node = (pending or postponed).popleft()
        counts: Counter[int] = Counter()
        for step, child in _steps(node):
            if child in unaddressed:
                unaddressed.remove(child)
                step_hash = _hash(step)
                counts[step_hash] += 1
                if counts[step_hash] > 1 and _is_set(node):
                    value.signature = AMBIGUOUS
                child.address = _hash(node.address, step_hash, counts[step_hash])
                if child.has_nodes:
                    (postponed if _is_set(child) else pending).append(child)
    value.nodes_by_address = {node.address: node for node in value.baseline.nodes}
    return value.nodes_by_address


def address_of(node: Node) -> Address:
    """Return the address of an original."""
    nodes_by_address(node.value)
    return node.value.target, node.address


def _identity(part: Any) -> Any:
    if type(part) is Node and part.role is not DEFINITION:
        return address_of(part)
    return _child_summary(part)


def signature_of(value: WatchedValue) -> int:
    """Return a hash of the contents that the import gave a value, and of the objects it shares."""
    nodes = nodes_by_address(value).values()
    if value.signature is None:
        hashes = [
            _hash(node.address, _own_summary(node), node.has_nodes and combine(node, _identity))
            for node in nodes
            if node.role is not DEFINITION
        ]
        value.signature = sum(hashes) % (1 << 64)
    return value.signature


def agrees(value: WatchedValue, signature: int | None) -> bool:
    """Return True if this process's import gave a value the same contents as another process's."""
    return signature != AMBIGUOUS and signature == signature_of(value)


def hash_of_constant(constant: Any) -> int:
    return _hash(describe(constant))


def constants_in(
    snapshots: dict[str, ModuleSnapshot], targets: Iterable[Target], is_data_only: bool = False
) -> dict[Target, int]:
    """Return a hash of the value that the import gave each variable, if it can be compared.

    With `is_data_only`, values that hold any instances of classes are left out.
    """
    hashes = {}
    for owner, name in targets:
        if (snapshot := snapshots.get(owner)) is None:
            continue
        value = snapshot.watched.get(name)
        part = snapshot.original(name)
        if value is None and ROLES[type(part)] in (CONSTANT, IMMUTABLE):
            hashes[owner, name] = hash_of_constant(part)
        elif value is not None and value.target == (owner, name):
            is_skipped = is_data_only and (value.baseline.code or value.baseline.borrowed)
            if value.size <= COMPARED_BYTES_MAX and not is_skipped:
                hashes[owner, name] = signature_of(value)
    return hashes
