"""Splits and hashes task results, so that `--verify` can compare the results of different peers.

Workers return the pickled results of consecutive tasks together, in a segment. Two peers that run
the same tasks batch them differently, so their segments can't be compared directly. This module
splits a segment into one segment per task and hashes each of them. The module is used both by the
peer that ran the tasks and by the job's leader.

This module runs in the peer, which must not run a job's code. Unpickling can run code, so a
segment must be split without unpickling it. To make that possible under `--verify`, a worker writes
only two kinds of segment (see `child/separate.py`). The first kind holds a single result. The
second holds several *plain* results, which are small, self-contained pickles.

A hash covers every byte that is later used to load the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from blake3 import blake3

from grid.ipc.segment_format import ALIGNMENT, CHUNK, HEAD, MAGIC
from grid.ipc.verification import BATCH_TASKS_MAX, FLAGS_AT, PLAIN_BYTES_MAX, PROBE_FLAGS
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.evidence import HASH_BYTES
from grid.storage import payload as payloads
from grid.storage.payload import Payload

READ_BYTES: Final = 1 << 20


def split(body: Payload, count: int) -> list[Payload]:
    """Split a segment with `count` results into one segment per result.

    A segment with a single result is returned as it is. Any other segment must hold exactly `count`
    plain results, or RefusedError is raised.
    """
    if count == 1 and payloads.size_of(body) >= HEAD.size:
        return [body]
    pickles = plain(body)
    if not pickles or len(pickles) != count:
        raise RefusedError(f"the segment can't be split into {count} separate results")
    flags = flags_of(body)
    return [join([each], flags) for each in pickles]


def plain(body: Payload) -> list[bytes]:
    """Return the pickles in a segment of plain results, or an empty list for any other bytes."""
    if not isinstance(body, bytes) or not HEAD.size <= len(body) <= limits.RESULT_INLINE_BYTES:
        return []
    # `grid.ipc.segment_format` has the layout. Plain results use none of its extras: each chunk is
    # one pickle, without out-of-band buffers or pickled classes.
    magic, kind, flags, count, buffers, classes = HEAD.unpack_from(body)
    offset = HEAD.size + count * CHUNK.size
    if (
        magic != MAGIC
        or kind
        or flags & ~PROBE_FLAGS
        or buffers
        or classes
        or count > BATCH_TASKS_MAX
        or offset > len(body)
    ):
        return []
    pickles = []
    for length, values, buffers in CHUNK.iter_unpack(body[HEAD.size : offset]):
        # `values` is 0 for a single pickled value, and otherwise counts a chunk's scalars.
        if values or buffers or length > PLAIN_BYTES_MAX or offset + length > len(body):
            return []
        pickles.append(body[offset : offset + length])
        offset += length
    return pickles


def join(pickles: Sequence[bytes], flags: int = 0) -> bytes:
    """Build a segment of plain results, byte for byte as a worker would write it."""
    rows = [CHUNK.pack(len(each), 0, 0) for each in pickles]
    data = b"".join((HEAD.pack(MAGIC, 0, flags, len(pickles), 0, 0), *rows, *pickles))
    return data + bytes(-len(data) % ALIGNMENT)


def flags_of(body: Payload) -> int:
    """Return the flags in a segment's header."""
    return payloads.read_part(body, FLAGS_AT, 1)[0]


def hash_of(body: Payload) -> bytes:
    """Return the hash of one task's segment. Raises OSError if its file can't be read.

    The hash leaves out the header's `PROBE_FLAGS`. These flags record which varying inputs the task
    read, such as the clock, and are not part of the task's result.
    """
    head = bytearray(payloads.read_part(body, 0, HEAD.size))
    head[FLAGS_AT] &= ~PROBE_FLAGS
    hasher = blake3(bytes(head))
    for at in range(HEAD.size, payloads.size_of(body), READ_BYTES):
        hasher.update(payloads.read_part(body, at, READ_BYTES))
    return hasher.digest(HASH_BYTES)
