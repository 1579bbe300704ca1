"""What a job's replicated log carries: events about ranges of tasks, the driver's output, and the
outcome.

One log entry holds a batch of events in their order (`encode`, `decode`). Rules: an event is small,
speaks of ranges, and stays true once it is committed. Large data is named by its hash (`Stored`).
The order of fields is the wire format: fields are only added at the end, with a default. No I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

import msgspec

from grid import msgpack
from grid.protocol import codec, features
from grid.protocol.job import Stored
from grid.protocol.signed import StageOptions

DIGEST_BYTES: Final = 16
"""Of a segment's BLAKE3: enough to tell the segments of one job apart, at half the size."""


Where: TypeAlias = bytes | Stored | None
"""Bytes in the log itself, bytes elsewhere, or bytes that nobody keeps."""


class Event(msgspec.Struct, array_like=True, frozen=True):
    """The base of all events."""


class StageOpened(Event, tag=1, frozen=True):
    """Stage `stage` exists. parent: the task (stage, index) that made it; None for the driver."""

    stage: int
    function: bytes  # its name in any epoch, mostly its BLAKE3
    function_size: int
    name: str
    ordered: bool
    options: StageOptions
    parent: tuple[int, int] | None = None
    submitted: bool = False  # one call at a time: it is no map


class SegmentsCut(Event, tag=2, frozen=True):
    """Tasks from `first` on are declared. pieces: (count, size in bytes, digest) of each segment.

    arguments: the segments' bytes, joined. Whatever was recorded of earlier segments that these
    overlap is void, their results too: a replayed script declared something else.
    """

    stage: int
    first: int
    pieces: tuple[tuple[int, int, bytes], ...]
    arguments: Where = None


class StageClosed(Event, tag=3, frozen=True):
    """No task follows in this stage."""

    stage: int
    total: int


class RangeDone(Event, tag=4, frozen=True):
    """Tasks [lo, hi) are done on `peer`; their values are [lo - first, hi - first) of one result
    segment.

    turn: the place of task `lo` in the order of delivery when an earlier record is repeated; the
    others follow it. -1: its turn is now. `first` is negative where a repeated range lies further
    to the front than before. blobs: whole ones that tasks stored, and their values may name, by
    `task - lo`.
    """

    stage: int
    lo: int
    hi: int
    first: int
    result: Where
    peer: bytes
    elapsed_us: int = 0
    turn: int = -1
    blobs: tuple[tuple[int, tuple[Stored, ...]], ...] = ()


class TaskFailed(Event, tag=5, frozen=True):
    """Task `index` failed for good. Its caller gets this error."""

    stage: int
    index: int
    kind: str
    type_name: str
    message: str
    traceback: str
    exception: bytes
    peer: bytes = b""
    turn: int = -1


class RangeCancelled(Event, tag=6, frozen=True):
    """Tasks [lo, hi) are no longer wanted. hi = -1: all from lo on, and those declared later."""

    stage: int
    lo: int
    hi: int


class Redo(Event, tag=7, frozen=True):
    """No copy of these results is left: the tasks run again."""

    stage: int
    lo: int
    hi: int


class Discarded(Event, tag=25, frozen=True):
    """The script has discarded what tasks stored: (stage, task, blob). Their results still count.

    The record keeps such a blob with a `size` of 0: none of its bytes are needed.
    """

    blobs: tuple[tuple[int, int, bytes], ...]


class Output(Event, tag=8, frozen=True):
    """The driver wrote `data` to its stdout (1) or stderr (2), from byte `at` of that stream on.

    It is shown once this event is committed.
    """

    fd: int
    at: int
    data: bytes


class Ended(Event, tag=9, frozen=True):
    """The outcome, a packed `grid.protocol.job.Outcome`. The first one in the log counts.

    shown: what its leader says of the job (stages, peers) for `grid show`, as JSON.
    """

    outcome: bytes
    shown: bytes = b""


class Told(Event, tag=10, frozen=True):
    """The grid wrote `data` into the driver's stderr, at byte `at`: once for each `key`, which may
    mean that a replay differed.
    """

    key: str
    at: int = 0
    data: bytes = b""


class Confirmed(Event, tag=11, frozen=True):
    """A branch has met the others, or they are gone: all of its output may be shown."""


class Checkpointed(Event, tag=20, frozen=True):
    """The script's `loop`-th loop has this state, in place of all stages that it has made.

    stages: ranges of those that stay, with their descendants. lengths: of stdout and stderr by now.
    blobs: name and size of each that the state needs.
    """

    loop: int
    stages: tuple[tuple[int, int], ...]
    lengths: tuple[int, int]
    state: bytes
    blobs: tuple[tuple[bytes, int], ...] = ()


class FilesAnswered(Event, tag=26, frozen=True):
    """The script listed or changed these paths of grid://, after its `loop`-th resume (-1: before
    any).

    request: its digest. answer: compressed with zlib.
    """

    loop: int
    request: bytes
    paths: tuple[str, ...]
    change: bool
    answer: bytes


class Noted(Event, tag=30, frozen=True):
    """What a leader leaves for later ones under a key, in place of what was there."""

    key: str
    data: bytes


class Needed(Event, tag=31, frozen=True):
    """The job needs these features, and all members of its group have them.

    This is an event of its own and not a note, so that a release which knows nothing of needs gives
    up its replica here instead of reading on.
    """

    needs: features.Names


JobEvent: TypeAlias = (
    StageOpened
    | SegmentsCut
    | StageClosed
    | RangeDone
    | TaskFailed
    | RangeCancelled
    | Redo
    | Output
    | Ended
    | Told
    | Confirmed
    | Checkpointed
    | Discarded
    | FilesAnswered
    | Noted
    | Needed
)

_decoder: msgpack.Decoder[tuple[JobEvent, ...]] = msgpack.Decoder(tuple[JobEvent, ...])


def encode(events: Sequence[JobEvent]) -> bytes:
    """Return one entry's payload."""
    return codec.encode(tuple(events))


def decode(payload: bytes) -> tuple[JobEvent, ...]:
    """Return an entry's events. Raises CodecError."""
    try:
        return _decoder.decode(payload)
    except ValueError as error:
        raise codec.CodecError(f"not a batch of events: {error}") from None
