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

from typing import Final, NamedTuple, TypeAlias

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


class _Item(NamedTuple):
    pickled: bytes
    buffers: list[memoryview]
    """The out-of-band buffers of the pickle."""


def split(data: bytes) -> list[Keys]:
    """Return the keys of each item in a segment of submitted calls. Raises NotItemsError."""
    items, flags, classes = _read(data)
    return [_keys(item, flags, classes) for item in items]


def part(data: bytes, lo: int, hi: int) -> bytes:
    """Return a segment with only the submitted calls [lo, hi) of `data`. Raises NotItemsError."""
    items, flags, classes = _read(data)
    return _write(items[lo:hi], flags, classes)


def _read(data: bytes) -> tuple[list[_Item], int, bytes]:
    """Return the items, the flags and the table of classes of a segment."""
    if kind_of(data) != CALL:
        raise NotItemsError(f"the segment has kind {kind_of(data)}, but calls have kind {CALL}")
    view = memoryview(data)
    _, _, flags, chunk_count, buffer_count, classes_length = HEAD.unpack_from(view)
    buffer_table_start = HEAD.size + CHUNK.size * chunk_count
    classes_start = buffer_table_start + BUFFER.size * buffer_count
    position = classes_start + classes_length
    if position > len(view):
        raise NotItemsError(
            f"the segment's tables end at byte {position}, but it has {len(view)} bytes"
        )
    classes = bytes(view[classes_start:position])
    buffer_views: list[memoryview] = []
    for offset, length in BUFFER.iter_unpack(view[buffer_table_start:classes_start]):
        if offset + length > len(view):
            raise NotItemsError(
                f"a buffer ends at byte {offset + length}, but the segment has {len(view)} bytes"
            )
        buffer_views.append(view[offset : offset + length])
    if sum(map(len, buffer_views)) > len(view):
        raise NotItemsError(f"the segment's {buffer_count} buffers overlap")
    items: list[_Item] = []
    next_buffer = 0
    # Each chunk is one pickle. A nonzero `count` means that it packs several scalars together.
    for length, count, item_buffer_count in CHUNK.iter_unpack(view[HEAD.size : buffer_table_start]):
        if (
            count
            or position + length > len(view)
            or next_buffer + item_buffer_count > len(buffer_views)
        ):
            raise NotItemsError(f"the pickle at byte {position} has several items or is truncated")
        items.append(
            _Item(
                data[position : position + length],
                buffer_views[next_buffer : next_buffer + item_buffer_count],
            )
        )
        position += length
        next_buffer += item_buffer_count
    if next_buffer != len(buffer_views):
        raise NotItemsError(f"the items use only {next_buffer} of {len(buffer_views)} buffers")
    return items, flags, classes


def _keys(item: _Item, flags: int, classes: bytes) -> Keys:
    table = classes if _CLASS_AT in item.pickled else b""
    plain = digest(_write([item], 0, table))
    return (plain, digest(_write([item], HAS_REFS, table))) if flags & HAS_REFS else (plain,)


def _write(items: list[_Item], flags: int, classes: bytes) -> bytes:
    """Return the segment that `SegmentWriter.finish` would write for these items."""
    buffer_views: list[memoryview] = []
    tables = bytearray()
    body = bytearray(classes)
    for pickled, buffers in items:
        tables += CHUNK.pack(len(pickled), 0, len(buffers))
        body += pickled
        buffer_views += buffers
    body_start = HEAD.size + len(tables) + BUFFER.size * len(buffer_views)
    for view in buffer_views:
        body += bytes(-(body_start + len(body)) % ALIGNMENT)
        tables += BUFFER.pack(body_start + len(body), view.nbytes)
        body += view
    body += bytes(-(body_start + len(body)) % ALIGNMENT)
    return (
        HEAD.pack(MAGIC, CALL, flags, len(items), len(buffer_views), len(classes)) + tables + body
    )
