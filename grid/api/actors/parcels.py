"""Packs the arguments, answers and snapshots of actors into `wire.Parcel`s, and unpacks them.

A parcel is a pickled value with the list of the blobs that it needs. Parcels are recorded in the
job's replicated log, so they should be small. The data has one of three forms:

- A small value of built-in types is a bare pickle.
- Any other value is a *segment* with one item. That is the format of tasks' arguments and results,
  which also holds classes and the buffers of arrays.
- A large segment is stored as a blob. The data is then the marker `STORED`, and the parcel's first
  blob holds the segment.

A call also has a *digest*, a short hash of its actor, method and arguments. A task that is retried,
or a script that is restarted, must repeat its earlier calls to actors. The leader checks that by
comparing digests, so a repeated call should get the same digest as the first time.
"""

from __future__ import annotations

import hashlib
import os
import pickle
import types
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from typing import Any, Final

from grid.api import refs
from grid.api.call_types import Args, Kwargs
from grid.api.channel import requests
from grid.api.pickling import placeholders, serialize
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.paths import relocatable
from grid.api.pickling.values import BlobRead, Pickled, pickle_call, pickle_value
from grid.api.stages.outcomes import Failure
from grid.ipc import segment_format, wire

STORED: Final = wire.STORED_PARCEL
ARGUMENT_BYTES_MAX: Final = 16 << 10
"""Larger arguments and snapshots are stored as blobs, instead of in the job's log. The actor's next
snapshot frees them, so they don't pile up as answers do.
"""
ANSWER_BYTES_MAX: Final = 128 << 10
"""Answers up to this size go into the log. That is cheap, because the leader later moves old calls
and their answers to disk in bulk. A larger answer gets a blob of its own, which the peers must
track until the script's next checkpoint. The limit is no higher because one event of the log must
hold an answer of this size and as much printed text.
"""
DIGEST_BYTES: Final = 4
"""The length of a call's digest. Two different calls get the same one with a chance of one in four
billion. A longer digest would be costly: this one already takes half of a small call's record.
"""
_plain_picklers: Final[list[tuple[pickle.Pickler, list[bytes]]]] = []
"""The idle picklers of `_without_identities`, each with its output. There is at most one for each
thread. Making a pickler takes longer than pickling a small call.
"""


class DependencyError(Exception):
    """A future among a call's arguments has failed with `error`, or was cancelled."""

    def __init__(self, error: BaseException) -> None:
        self.error = error


def pack(value: Any, inline_bytes_max: int) -> wire.Parcel:
    """Return a parcel with `value`. Errors from pickling propagate."""
    table = ClassTable()
    return _wrap(pickle_value(value, table), table, inline_bytes_max)


def pack_call(actor: bytes, method: str, args: Args, kwargs: Kwargs) -> tuple[bytes, wire.Parcel]:
    """Return the digest of a call, and a parcel that `unpack_call` reads.

    This waits for the futures among the arguments, and raises DependencyError if one fails.
    Blocking the caller keeps its later calls from overtaking this one.
    """
    table = ClassTable()
    # The method's name travels as the last positional argument.
    args = (*args, method)
    item = pickle_call(args, kwargs, table)
    digest = hashlib.blake2b(actor, digest_size=DIGEST_BYTES)
    # A `Pickled` has buffers, classes, blobs or futures besides its pickle. Other items are bytes.
    if isinstance(item, Pickled):
        if futures := placeholders.futures_in(item):
            item = _with_results(item, futures)
        for part in (*item.parts, *item.buffers):
            digest.update(part)
    # `saw_instances` is true if pickling has met anything other than built-in data.
    elif len(item) > ARGUMENT_BYTES_MAX or table.saw_instances:
        digest.update(item)
    else:
        # The call is small, and holds only built-in data. It is pickled a second time, in a form
        # that depends only on its values.
        digest.update(_without_identities((args, kwargs)) or item)
    return digest.digest(), _wrap(item, table, ARGUMENT_BYTES_MAX)


def scalar_digest(actor: bytes, args: Args) -> bytes:
    """Return the same digest as `pack_call` for a small call, about twice as fast.

    `args` ends with the method's name. Return b"" unless all arguments are scalars.
    """
    if not SCALARS.issuperset(map(type, args)):
        return b""
    data = actor + _without_identities((args, {}))
    return hashlib.blake2b(data, digest_size=DIGEST_BYTES).digest()


def _with_results(item: Pickled, futures: list[Future[Any]]) -> Pickled:
    """Wait for `futures`, and return `item` with their values in place of their placeholders."""
    segments: list[bytes] = []
    blob_names: list[str] = []
    for future in futures:
        try:
            error = future.exception()
        except CancelledError as cancelled:
            error = cancelled
        if error is not None:
            raise DependencyError(error)
        value = future.result()
        segments.append(placeholders.segment_of(value))
        if isinstance(value, refs.Ref):
            blob_names += pickle_value(value, ClassTable()).refs  # type: ignore[union-attr]
    return placeholders.filled(item, segments, tuple(blob_names))


def _without_identities(value: Any) -> bytes:
    """Return a pickle that depends only on the values in `value`, or b"" if it contains itself.

    An ordinary pickle of `(a, b)` differs if the equal strings `a` and `b` are one object or two. A
    script that resumes from a checkpoint has the same values as before, but in other objects, so
    its digests would change.
    """
    # A pickler leaves the pool while it is in use, and doesn't return after an error.
    try:
        pickler, parts = _plain_picklers.pop()
    except IndexError:
        parts = []
        pickler = pickle.Pickler(types.SimpleNamespace(write=parts.append), 5)
        pickler.fast = True  # This turns off the memo, which refers back to identical objects.
    try:
        pickler.dump(value)
    except (ValueError, RecursionError):  # The value contains itself.
        return b""
    data = b"".join(parts)
    parts.clear()
    _plain_picklers.append((pickler, parts))
    # Take the job's folder and its secrets out of the strings. The folder differs between runs.
    return relocatable(data)


def _wrap(item: bytes | Pickled, table: ClassTable, inline_bytes_max: int) -> wire.Parcel:
    """Put a pickled value into the first of the three forms that suits it."""
    if isinstance(item, bytes) and len(item) <= inline_bytes_max:
        return wire.Parcel(item)
    # `segment_format.STORED` is the kind of segment that `grid.put` uses, not our marker `STORED`.
    writer = serialize.SegmentWriter(segment_format.STORED, table)
    writer.add_pickled(item)
    parts, size = writer.finish()
    # Collect the blobs that the value reads in full, such as those of `grid.put`, with their sizes.
    # `item.refs` has the blobs' hashes in hex. A `BlobRead` is such a string with details.
    blobs = {}
    for name in item.refs if isinstance(item, Pickled) else ():
        if isinstance(name, BlobRead):
            _, blob_size, is_read_whole, _ = name.read
            if is_read_whole:
                blobs[bytes.fromhex(name)] = blob_size
    if size <= inline_bytes_max:
        return wire.Parcel(b"".join(parts), tuple(blobs.items()))
    return stored(parts, size, blobs)


def stored(parts: list[wire.Buffer], size: int, blobs: dict[bytes, int]) -> wire.Parcel:
    """Store a segment that refers to `blobs`, and return a parcel that names it."""
    # Blobs are named by their hash, and the leader deletes this one when the parcel is obsolete.
    # Random bytes at the end keep an equal parcel from sharing the blob, and so from losing it.
    parts = [*parts, os.urandom(16)]
    size += 16
    name = requests.current().put(parts, size)
    return wire.Parcel(STORED, ((bytes.fromhex(name), size), *blobs.items()))


def stored_bytes(parcel: wire.Parcel) -> int:
    """Return the size of the blob that holds a parcel, or 0 if it has none."""
    return parcel.blobs[0][1] if parcel.data == STORED else 0


def fetch(parcel: wire.Parcel) -> wire.Buffer:
    """Return a parcel's pickle or segment. Raises GridError if its blob is lost."""
    if parcel.data != STORED:
        return parcel.data
    blob, size = parcel.blobs[0]
    return serialize.map_file(requests.current().fetch(blob.hex(), size))


def load(data: wire.Buffer) -> Any:
    """Return the value in the bytes that `fetch` returned. Errors from unpickling propagate."""
    # A bare pickle begins with this opcode, and a segment doesn't.
    if data[:1] == pickle.PROTO:
        return pickle.loads(data)
    # Arrays use the segment's memory, so it must be writable, as the mapping of a blob is.
    return serialize.load_results(bytearray(data) if isinstance(data, bytes) else data)[0]


def error_of(parcel: wire.Parcel) -> BaseException | None:
    """Return the exception in an answer that has `error` set."""
    # An actor's error is loaded like a task's. The zeros stand in for the stage and the task.
    kind, type_name, message, traceback = parcel.error
    failure = wire.Failure(0, 0, kind, type_name, message, traceback)
    return Failure(failure, bytes(fetch(parcel))).load(0)[1]


def unpack_call(parcel: wire.Parcel) -> Callable[[], tuple[str, list[Any], Kwargs]]:
    """Fetch a call, and return a function that unpickles its method's name and its arguments.

    The steps are separate because their errors differ. A failed fetch is this machine's fault, and
    fails the actor's task. A failure to unpickle becomes the call's answer. A `Ref` is replaced
    with a copy of its object, which the actor may keep and change.
    """
    data = fetch(parcel)
    for blob, size in parcel.blobs:
        requests.current().fetch(blob.hex(), size)

    def unpickle() -> tuple[str, list[Any], Kwargs]:
        (*args, method), kwargs = load(data)
        if parcel.blobs:
            args = [refs.resolve(value, copy=True) for value in args]
            kwargs = {key: refs.resolve(value, copy=True) for key, value in (kwargs or {}).items()}
        return method, args, kwargs or {}

    return unpickle
