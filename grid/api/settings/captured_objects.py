"""Keeps an object of a module from becoming two if a function of the script also captures it.

After `from roads import CITIES`, a function of the script is pickled with a copy of `CITIES`. If it
passes one of those cities to the module, the module's tables don't know that city. And if a task
changes the copy, the module's code goes on reading its own object.

So if a function both captures originals and reaches them through a module, it is pickled a second
time, as a diff that refers to the originals by their addresses. A worker prefers that form. Other
functions keep their copies, because a task's change to a module's object outlasts the function.

The same goes for a whole value that was assigned to a module after its import. A new part of a
value stays a copy, and so does every argument. If that can change a result, the user is told.
A call fails if it uses a table in which the original of such a copy is a key, or if it
captures the copy and compares objects.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from grid.api.call_types import FROZENDICT, Function
from grid.api.errors import warn
from grid.api.settings.contents import is_updatable
from grid.api.settings.modules import MODULES
from grid.api.settings.reach import Reach
from grid.api.settings.sending import addresses, diffs, hashed_keys
from grid.api.settings.sending.addresses import Address
from grid.api.settings.sending.change_groups import value_at, with_lenders
from grid.api.settings.sending.diffs import Writer
from grid.api.settings.sending.updates import shared_address
from grid.api.settings.values.checksums import WEAK_KINDS
from grid.api.settings.values.object_graph import GONE, PLAIN, ROLES, Node, original
from grid.api.settings.values.watched_values import Target, WatchedValue, label_of, module_of

LINKED: Final = "linked function"
"""The key of the entry in the process state that holds a `Linked`."""
Linked: TypeAlias = tuple[bytes, dict[Target, int]]
"""The second pickle of a function, and the signatures of the values that it refers to."""
_FUNCTION: Final = "", ""
_ASSIGNED: Final = -1
"""In an address, this number stands for the object that the caller has assigned to the variable."""


def link(function: Function, reach: Reach) -> Linked | None:
    """In the caller, return the entry `LINKED` for a function, or None if it needs none."""
    sent_ids = set(map(id, reach.sent))
    captured = {node.value: None for part in reach.sent if (node := original(part))}
    # If the function also holds a part of an assigned value, both remain parts of one copy.
    assigned = {
        id(value.root): value
        for value in MODULES.imported.assigned()
        if id(value.root) in sent_ids
        and not original(value.root)
        and not _is_taken_apart(value, sent_ids)
    }
    captured |= dict.fromkeys(assigned.values())
    reached = with_lenders(reach.values) if captured else {}
    # The copy of a weak container would lose the objects that only the module keeps alive.
    needs_all = reach.is_unbounded or any(issubclass(type(part), WEAK_KINDS) for part in reach.sent)
    linked = with_lenders(
        value
        for value in captured
        if needs_all or not reached.keys().isdisjoint(with_lenders([value]))
    )
    if not linked:
        return None

    replaced = set(filter(_has_replaced_part, linked))

    def address_of(part: Any) -> Address | None:
        if (node := original(part)) is not None:
            if node.value in replaced and not is_updatable(part):
                return None
            return shared_address(part) if node.value in linked else None
        value = assigned.get(id(part))
        return (value.target, _ASSIGNED) if value is not None and value in linked else None

    writer = Writer(address_of, MODULES.snapshots)
    try:
        data = writer.diff({_FUNCTION: function}, [])
    # The first pickle fails too, and explains why.
    except Exception:
        return None
    signatures: dict[Target, int] = {}
    for target, number in writer.addresses.values():
        value = value_at(MODULES.snapshots, target)
        if value is not None and number != _ASSIGNED:
            signatures[target] = addresses.signature_of(value)
        signatures.setdefault(target, addresses.AMBIGUOUS)
    return data, signatures


def _has_replaced_part(value: WatchedValue) -> bool:
    """Return True if a changed original can't be updated in place, so a worker's is outdated."""
    changed = value.version.changed if value.version else ()
    return not all(is_updatable(node.get()) for node in changed)


def _is_taken_apart(value: WatchedValue, sent_ids: set[int]) -> bool:
    parts = (node.get() for node in value.baseline.watched)
    return any(id(part) in sent_ids and part is not value.root for part in parts)


def load(linked: Linked) -> Function | None:
    """In a worker, load the second pickle of a function. Return None if the first must be used."""
    data, signatures = linked

    def object_at(address: Address) -> Any:
        (owner, name), number = address
        if number == _ASSIGNED:
            return MODULES.snapshots[owner].read(name)
        value = MODULES.snapshots[owner].watched[name]
        value.hold()
        nodes = addresses.nodes_by_address(value)
        if number not in nodes:
            MODULES.report(
                f"tasks get a copy of an object in {label_of((owner, name))} that their function "
                "holds, since a worker's import gives it other objects than the script has. If "
                "they compare it by identity, look it up inside the task",
                (),
            )
        return nodes[number].get()

    # The first pickle reports whatever is wrong with the function itself.
    try:
        for target, signature in signatures.items():
            importlib.import_module(module_of(target[0]))
            value = value_at(MODULES.snapshots, target)
            if not (MODULES.is_applied(target) or (value and addresses.agrees(value, signature))):
                return None
        function: Function = diffs.load_diff(data, object_at, NotImplemented)[_FUNCTION]
    except Exception:
        return None
    return function


def _is_compared_by_identity(kind: Any) -> bool:
    return ROLES[kind] is PLAIN and kind.__eq__ is object.__eq__


def _keys_in(value: WatchedValue) -> set[int]:
    """Return the ids of the objects in a value's keys and in the members of its sets."""
    nodes = [node for graph in value.graphs() for node in graph.nodes]
    pending: list[Any] = [key for node in nodes for key in hashed_keys.keys_of(node)]
    keys = set()
    for key in pending:
        if type(key) is Node and (issubclass(key.kind, tuple) or key.kind is FROZENDICT):
            pending += key.contents
        elif type(key) is Node and key.get() is not GONE:
            keys.add(id(key.get()))
    return keys


def check_copies(
    function: Reach, arguments: Reach, is_direct: bool, refuse: Callable[[str], None]
) -> None:
    """Report a call that gets the copy of an object that a module compares by identity.

    `is_direct` is False for a pool, whose arguments are copies in any case.
    """
    passed = {id(part): part for part in arguments.sent if _is_compared_by_identity(type(part))}
    captured = {
        id(part): part
        for part in function.sent
        if _is_compared_by_identity(type(part)) and not original(part)
    }
    for value in {**function.values, **arguments.values} if passed or captured else ():
        inside = {id(node.get()) for graph in value.graphs() for node in graph.nodes if captured}
        copied_ids = captured.keys() & inside - {id(value.root)}
        copied_ids |= passed.keys() & _keys_in(value) if passed else set()
        if copied_ids:
            kind = type((passed | captured)[min(copied_ids)]).__name__
            label = label_of(value.target)
            text = (
                f"tasks get a copy of a {kind} that is in {label}, and won't find the copy there, "
                f"because a {kind} is equal only to itself. Pass its key or position instead, or "
                "give its class __eq__ and __hash__"
            )
            is_compared = not copied_ids.isdisjoint(captured) and arguments.compares()
            if is_direct and (is_compared or copied_ids & _keys_in(value)):
                refuse(text)
            warn(text, about=f"copy in {label}")
