"""Computes a key for each submitted call in a segment, without unpickling anything.

A *segment* holds the pickled arguments of consecutive calls, which are its *items*. If the machine
that runs a script dies, the script runs again elsewhere, and its calls are matched with those of
the first run. The second run may group the same calls into different segments. To match the calls
anyway, an item's *key* is defined as the digest (hash) of a segment that holds only that item.

Two properties are stored once for a whole segment, so they must be attributed to the individual
items:

- A flag says whether any item refers to blobs. It doesn't say which item. If the flag is set, each
  item therefore gets two keys, one with the flag and one without it.
- A table holds the classes that any item uses. It becomes part of the key only for items that refer
  to the table.

`grid.ipc.segment_format` defines the layout of a segment. This module does no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, TypeAlias

from blake3 import blake3

from grid.ipc.segment_format import ALIGNMENT, BUFFER, CALL, CHUNK, HAS_REFS, HEAD, MAGIC
from grid.replication.state.events import DIGEST_BYTES

Keys: TypeAlias = tuple[bytes, ...]
"""The keys of one item. Equal items have at least one key in common."""
_CLASS_AT: Final = b"class_at"
"""These bytes appear in every pickle that refers to its segment's table of classes
(`grid.api.pickling.classes`).
"""


class NotItemsError(ValueError):
    """The bytes are not a valid segment, or its items can't be separated without unpickling."""


def kind_of(data: bytes) -> int:
    """Return the segment's kind, or -1 if the bytes are not a segment.

    The kind says whether each item is one argument (`ONE`), a tuple of arguments (`MANY`), or a
    pair of `args` and `kwargs` (`CALL`).
    """
    return data[len(MAGIC)] if len(data) >= HEAD.size and data.startswith(MAGIC) else -1


def digest(data: bytes) -> bytes:
    """Return the shortened hash by which the job's log identifies a segment."""
    return blake3(data).digest(DIGEST_BYTES)


def split(data: bytes) -> list[Keys]:
    """Return the keys of each item in a segment of submitted calls. Raises NotItemsError."""
    if kind_of(data) != CALL:
        raise NotItemsError(f"the segment has kind {kind_of(data)}, but calls have kind {CALL}")
    try:
        return list(_split(memoryview(data)))
    except struct.error as error:
        raise NotItemsError(f"the segment is truncated after {len(data)} bytes") from error


def _split(view: memoryview) -> Iterator[Keys]:
    _, _, flags, chunks, buffers, classes_length = HEAD.unpack_from(view)
    tables = HEAD.size + CHUNK.size * chunks
    start = tables + BUFFER.size * buffers
    at = start + classes_length
    if at > len(view):
        raise NotItemsError(f"the segment's tables end at byte {at}, but it has {len(view)} bytes")
    classes = bytes(view[start:at])
    areas: list[memoryview] = []
    for offset, length in BUFFER.iter_unpack(view[tables:start]):
        if offset + length > len(view):
            raise NotItemsError(
                f"a buffer ends at byte {offset + length}, but the segment has {len(view)} bytes"
            )
        areas.append(view[offset : offset + length])
    area = 0
    for length, count, own in CHUNK.iter_unpack(view[HEAD.size : tables]):
        if count or at + length > len(view) or area + own > len(areas):
            raise NotItemsError(f"the pickle at byte {at} has several items or is truncated")
        item = bytes(view[at : at + length])
        yield _keys(item, areas[area : area + own], flags, classes)
        at += length
        area += own
    if area != len(areas):
        raise NotItemsError(f"the items use only {area} of {len(areas)} buffers")


def _keys(item: bytes, areas: list[memoryview], flags: int, classes: bytes) -> Keys:
    table = classes if _CLASS_AT in item else b""
    if flags & HAS_REFS:
        return _digest_alone(item, areas, 0, table), _digest_alone(item, areas, HAS_REFS, table)
    return (_digest_alone(item, areas, 0, table),)


def _digest_alone(item: bytes, areas: list[memoryview], flags: int, classes: bytes) -> bytes:
    """Return the digest of the segment that `SegmentWriter.finish` would write for this item alone.

    `areas` holds the item's out-of-band pickle buffers.
    """
    end = HEAD.size + CHUNK.size + BUFFER.size * len(areas) + len(classes) + len(item)
    head = HEAD.pack(MAGIC, CALL, flags, 1, len(areas), len(classes)) + CHUNK.pack(
        len(item), 0, len(areas)
    )
    if not areas:
        return digest(b"".join((head, classes, item, bytes(-end % ALIGNMENT))))
    table: list[bytes] = []
    tail: list[bytes | memoryview] = []
    for view in areas:
        padding = -end % ALIGNMENT
        table.append(BUFFER.pack(end + padding, view.nbytes))
        tail += (bytes(padding), view)
        end += padding + view.nbytes
    hasher = blake3(b"".join((head, *table, classes, item)))
    for part in tail:
        hasher.update(part)
    hasher.update(bytes(-end % ALIGNMENT))
    return hasher.digest(DIGEST_BYTES)
