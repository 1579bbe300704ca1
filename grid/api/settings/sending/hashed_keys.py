"""Finds the originals whose change may alter the hash of a key.

A set or a dictionary files each key under the hash that it had when it was inserted. If the script
renames an object that is hashed by its name and then adds it to a set, a worker must also rename it
first. No order of the changes is right for all programs, because a key may itself hold a table. So
whenever such an original changes, the tables that may hold its key are sent too, and the worker
makes all changes twice. The second time, each key has its final hash.
"""

from __future__ import annotations

import functools
from typing import Any

from grid.api.settings import contents
from grid.api.settings.values.object_graph import DEFINITION, ORIGINALS, PLAIN, Node


def is_in_key(node: Node) -> bool:
    """Return True for an original with a hash of its own making, or one that such a one holds."""
    return node in _key_parts(len(ORIGINALS))


@functools.lru_cache(1)
def _key_parts(_originals: int) -> set[Node]:
    """The argument only tells when to search again."""
    pending = [
        node for node in list(ORIGINALS.values()) if node.role is PLAIN and _has_own_hash(node.kind)
    ]
    found = set(pending)
    for node in pending:
        new = {child for child in node.children() if child.role is not DEFINITION} - found
        found |= new
        pending += new
    return found


def _has_own_hash(kind: Any) -> bool:
    return kind.__hash__ not in (None, object.__hash__)


def tables_beside(changed: list[Node]) -> list[Node]:
    """Return the originals that may have one of these changed ones in a key."""
    values = {node.value: None for node in changed if is_in_key(node)}
    holders = {holder: None for value in values for holder in (value, *value.borrowers)}
    return [node for holder in holders for node in holder.baseline.watched if keys_of(node)]


def keys_of(node: Node) -> list[Node]:
    """Return the nodes among the members of a set, or among the keys of a mapping."""
    base = contents.native_base(node.kind)
    keys = node.contents if node.has_nodes and base in (set, frozenset) else ()
    if node.has_nodes and node.is_mapping():
        keys = node.items()[::2]
    return [key for key in keys if type(key) is Node]
