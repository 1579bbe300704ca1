"""Applies the copy in an update, if a worker can't use the diff (see `updates.py`).

Assigning the copy's values to their names is not enough. The worker's original of a dictionary may
also be a default argument, be held by a closure, or be a key in another table. So each object in
the copy is *paired* with the worker's original at the same address, if there is one.

The original must then take that object's contents and its place everywhere, also inside tuples,
keys and libraries' objects. A diff does exactly that. We therefore make a diff from the copy, in
which the paired objects count as originals, and load it.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Container
from typing import Any, NamedTuple

from grid.api.call_types import SCALARS, SENTINEL
from grid.api.settings import contents
from grid.api.settings.contents import Kept
from grid.api.settings.module_snapshot import ModuleSnapshot
from grid.api.settings.sending import diffs
from grid.api.settings.sending.addresses import Address
from grid.api.settings.sending.diffs import Edit, Origin, Values, Writer
from grid.api.settings.values.object_graph import DEFINITION, OPAQUE, Node, checksum_of
from grid.api.settings.values.watched_values import Target


class Copy(NamedTuple):
    """An unpickled copy."""

    values: Values
    origins: list[Origin]
    snapshots: dict[str, ModuleSnapshot]
    unpickler: object = None
    """This holds all new objects, of which a weak container may be the only other holder."""

    def targets(self) -> list[Target]:
        """Return the variables to which the copy's originals belong."""
        return [target for _, (target, _), _ in self.origins]


def load(data: bytes, snapshots: dict[str, ModuleSnapshot]) -> Copy:
    """Unpickle a copy. This raises whatever unpickling raises."""
    unpickler = pickle.Unpickler(io.BytesIO(data))
    values, _, origins = unpickler.load()
    return Copy(values, origins, snapshots, unpickler)


def _is_equal(node: Node, part: Any) -> bool:
    """Return True if an opaque original is as good as its copy."""
    own, _ = checksum_of(node.get())
    other, children = checksum_of(part)
    return not children and type(part) is node.kind and own[:2] == other[:2]


def replaces_originals(copy: Copy, node_at: Callable[[Address], Node | None]) -> bool:
    """Return True if an original has changed in a way that can't be repeated in place."""
    return any(
        node.role is OPAQUE and not (contents.fits(node.get(), part) or _is_equal(node, part))
        for part, address, _ in copy.origins
        if (node := node_at(address))
    )


def merge(
    copy: Copy,
    writable: Container[Target],
    node_at: Callable[[Address], Node | None],
    edit: Callable[[Address, Any, Kept | None], None],
    keep: Callable[[object], None],
) -> Values:
    """Update the originals of the `writable` variables through `edit`, as `diffs.load_diff` does.

    Return the new values of the names.
    """
    keep(copy.unpickler)
    paired: dict[int, Address] = {}
    edits = []
    for part, address, kept in reversed(copy.origins):
        node = node_at(address)
        if node is None:
            continue
        if node.role is DEFINITION:
            if node.get().__qualname__ == part.__qualname__:
                paired[id(part)] = address
        elif node.kind is SENTINEL is type(part) or (node.role is OPAQUE and _is_equal(node, part)):
            paired[id(part)] = address
        elif contents.fits(node.get(), part):
            paired[id(part)] = address
            edits += [Edit(address, part, kept)] if address[0] in writable else []
        elif address[0] not in writable and type(part) is node.kind:
            paired[id(part)] = address
    if not paired:
        return copy.values
    # A large table often has no references to redirect, and then needs no second pickle.
    nested = []
    for each in edits:
        is_raw = diffs.is_raw(type(each.source))
        state = contents.read(each.source) if is_raw else ()
        if contents.is_buffer(each.source) and not checksum_of(each.source)[1]:
            edit(each.address, each.source, ())
        elif is_raw and SCALARS.issuperset(map(type, state)):
            edit(each.address, state, None)
        else:
            nested.append(each)
    writer = Writer(lambda part: paired.get(id(part)), copy.snapshots)
    data = writer.diff(copy.values, nested)
    return diffs.load_diff(data, lambda address: node_at(address).get(), edit, keep)  # type: ignore[union-attr]
