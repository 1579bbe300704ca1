"""The events in a job's replicated log, which record its tasks, results, output and outcome.

The job's leader appends these events to the log, and every machine with a copy applies them to a
`JobState`. If the leader dies, its successor runs the script again and answers the script's calls
from the log. That is called a replay.

A stage's tasks are numbered from 0, and events refer to ranges of these numbers so that they stay
small. A segment holds the pickled arguments or results of consecutive tasks. Large data is not in
the log itself, but in a blob.

A `map` typically logs `StageOpened`, then `SegmentsCut` to *declare* its tasks by their arguments,
then `StageClosed`, and a `RangeDone` for each batch of results. Further events record the script's
output and the job's end. Two kinds of event shrink the state again. A checkpoint drops the stages
that a replay will skip, and compaction (`Sealed`) moves finished work into a blob, a *volume*.

The events from `ActorCreated` on record the calls to actors (see `actors.py`). Such a call has a
*number* among those that its actor has received, and a *position* among those that its caller has
made. Its arguments and its answer are each a `Parcel`: a pickle with the blobs that it needs.

Events are stored on disk and exchanged between releases. Their fields are encoded by position, so a
new field must go at the end and have a default.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

import msgspec

from grid import msgpack
from grid.ipc.ranges import Range, StageRange
from grid.ipc.wire import Parcel
from grid.protocol import codec
from grid.protocol.codec import SizedBlob
from grid.protocol.job import Stored
from grid.protocol.signed import StageOptions
from grid.protocol.traits import NeedNames
from grid.storage.stored_blobs import Task

DIGEST_BYTES: Final = 16
"""The length of a segment's hash. Half of a BLAKE3 hash tells the segments of one job apart."""


Where: TypeAlias = bytes | Stored | None
"""The location of some data: inline bytes, a part of a blob, or None if the data is not kept."""

Notes: TypeAlias = Mapping[str, bytes]
"""The data of the latest `Noted` event for each key."""


class Event(msgspec.Struct, array_like=True, frozen=True):
    """The base class of all events."""


class StageOpened(Event, tag=1, frozen=True):
    """A new stage was created."""

    stage: int
    function: bytes
    """An identifier of the function that stays the same in a replay, usually its BLAKE3 hash."""
    function_size: int
    name: str
    ordered: bool
    options: StageOptions
    parent: Task | None = None
    """The stage and index of the task that created this stage, or None if the script did."""
    submitted: bool = False
    """True if the tasks were submitted one by one, and False if they come from a `map`."""
    key: bytes = b""
    """The digests by which a later job recognises the stage (see `grid.api.reuse.keys`). A stage
    that was stored without them counts as changed.
    """


class SegmentsCut(Event, tag=2, frozen=True):
    """New tasks were added to a stage in one or more segments. Their numbers start at `first`.

    A replayed script may create different tasks than it did before, under the same numbers. An
    earlier segment whose task numbers overlap the new ones is therefore invalidated, together with
    its results.
    """

    stage: int
    first: int
    pieces: tuple[tuple[int, int, bytes], ...]
    """The number of tasks, the size in bytes and the hash of each segment."""
    arguments: Where = None
    """The bytes of all these segments, concatenated."""


class StageClosed(Event, tag=3, frozen=True):
    """The stage has `total` tasks, and no more will be added."""

    stage: int
    total: int


TaskBlobs: TypeAlias = tuple[tuple[int, tuple[Stored, ...]], ...]
"""Pairs of a task and the blobs that it has stored."""


class RangeDone(Event, tag=4, frozen=True):
    """The tasks [lo, hi) were completed by `peer`.

    `result` is a segment whose first value belongs to task `first`, so the values of these tasks
    are at the positions [lo - first, hi - first). `first` can be negative if a replay has moved the
    tasks to lower numbers.
    """

    stage: int
    lo: int
    hi: int
    first: int
    result: Where
    peer: bytes
    elapsed_us: int = 0
    turn: int = -1
    """The *turn* of task `lo`, which is its rank in the order in which the script receives results.
    The other tasks of the range take the following turns. A replay sets this field in order to
    reuse a turn from the earlier run. The default, -1, means the next free turn.
    """
    blobs: TaskBlobs = ()
    """The blobs that these tasks stored. The tasks' results may refer to them. Each entry pairs a
    task's offset from `lo` with that task's blobs.
    """


class TaskFailed(Event, tag=5, frozen=True):
    """Task `index` has failed and will not be retried. Its caller receives this error."""

    stage: int
    index: int
    kind: str
    type_name: str
    message: str
    traceback: str
    exception: bytes
    peer: bytes = b""
    turn: int = -1
    """The failure's turn in the order of delivery, as in `RangeDone.turn`."""
    files: tuple[Stored, ...] = ()
    """The large files that the task has written, to which `exception` refers.

    A large exception is itself stored in a blob. That blob is then the last entry, and the only one
    without `is_file`, and `exception` is empty.
    """


class RangeCancelled(Event, tag=6, frozen=True):
    """The tasks [lo, hi) were cancelled.

    If `hi` is -1, task `lo` and all later tasks are cancelled, including those not yet added.
    """

    stage: int
    lo: int
    hi: int


class Redo(Event, tag=7, frozen=True):
    """Every copy of the results of the tasks [lo, hi) was lost, so these tasks must run again."""

    stage: int
    lo: int
    hi: int
    with_failures: bool = False
    """True if the tasks among them that have failed run again too."""


class Discarded(Event, tag=25, frozen=True):
    """The script has discarded blobs that tasks stored. Each item is (stage, task, blob hash).

    The tasks still count as done. The job's state keeps the entry for each such blob, but sets its
    `size` to 0 to show that its bytes are not needed.
    """

    blobs: tuple[tuple[int, int, bytes], ...]


class Output(Event, tag=8, frozen=True):
    """The script wrote `data` at offset `at` of its stdout (`fd` 1) or stderr (`fd` 2).

    Users see the output only after this event is committed.
    """

    fd: int
    at: int
    data: bytes


class Ended(Event, tag=9, frozen=True):
    """The job has ended. If the log has several of these events, the first one counts."""

    outcome: bytes
    """An encoded `grid.protocol.job.Outcome`, compressed with zlib."""
    shown: bytes = b""
    """The leader's summary of the job's stages and peers for `grid show`, as compressed JSON."""


class Told(Event, tag=10, frozen=True):
    """The grid inserted a notice of its own at offset `at` of the script's stderr.

    `key` identifies the notice, so that later leaders do not repeat it. An example is the warning
    that a replay differed from the first run.
    """

    key: str
    at: int = 0
    data: bytes = b""


class Confirmed(Event, tag=11, frozen=True):
    """This history of the job is confirmed as the valid one, so all of its output may be shown.

    If most machines with the log are lost, the survivors continue the job. They hold back its
    output, because the missing machines might be running the job too. The survivors' leader logs
    this event when enough of the missing machines have joined the survivors. It also does so when
    it has waited long enough for them.
    """


class Checkpointed(Event, tag=20, frozen=True):
    """The script has saved its `state`, so a replay can start here and skip the earlier stages."""

    loop: int
    """The number of the loop that saved the state. A script calls `grid.resume` before each loop
    that saves its state, and these calls are numbered from 0.
    """
    stages: tuple[Range, ...]
    """The ranges of the stages that are kept. If a task of a kept stage has created further stages,
    those are kept too. All other stages are dropped.
    """
    lengths: tuple[int, int]
    """The lengths of stdout and stderr at the checkpoint."""
    state: bytes
    blobs: tuple[SizedBlob, ...] = ()
    """The hash and size of each blob that `state` needs."""
    calls: Range = (0, 0)
    """The positions [lo, hi) of the script's calls to actors that a replay will skip."""
    files: int = 0
    """This many of the first `blobs` are tasks' large files (see `Stored.is_file`)."""

    def stored(self) -> list[Stored]:
        """Return the locations of the blobs that `state` needs."""
        return [
            Stored(blob, size, 0, size, (), index < self.files)
            for index, (blob, size) in enumerate(self.blobs)
        ]


class FilesAnswered(Event, tag=26, frozen=True):
    """The script listed or changed `paths` in the shared file system `grid://`, and got `answer`.

    The answer is logged so that a replay gets the same one.
    """

    loop: int
    """The number of the script's latest `grid.resume` loop, or -1 before the first one."""
    request: bytes
    """The hash of the request."""
    paths: tuple[str, ...]
    change: bool
    """True if the request changed the paths, and False if it only listed them."""
    answer: bytes
    """The answer, compressed with zlib."""


class Restarted(Event, tag=45, frozen=True):
    """All calls and checkpoints so far are void, so the script's next run is no replay.

    The job's output stays. Only the log of a job with `--in-place` may contain this event.
    """


class Noted(Event, tag=30, frozen=True):
    """The leader stored `data` under `key` for later leaders, replacing any earlier value."""

    key: str
    data: bytes


class Needed(Event, tag=31, frozen=True):
    """The job has gained these needs: traits, or a later release. See `grid.protocol.job_needs`."""

    needs: NeedNames


class Sealed(Event, tag=42, frozen=True):
    """Finished work was compacted from the state into a volume (see `grid.scheduler.history`)."""

    blob: bytes
    size: int
    parts: tuple[StageRange, ...]
    """The tasks that move out of stages which stay in the state, as (stage, lo, hi). Each range
    consists of whole segments.
    """
    finished: tuple[int, ...]
    """The stages that leave the state altogether."""
    is_merged: bool = False
    """True if this volume also contains the latest few volumes, and replaces them. The job's state
    knows how many those are (`unmerged` in `history.py`).
    """


class Unsealed(Event, tag=43, frozen=True):
    """Compacted tasks are about to be declared again, so their compacted outcomes stop counting."""

    tallies: tuple[tuple[bytes, int], ...]
    """The number of those tasks that each peer had completed."""
    failed: int
    """The number of those tasks that had failed."""


class Origin(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Says who calls an actor: the script, a task, or one call of an actor's method.

    This is not an event, but a part of `ActorCalled`. `root`, `owner` and `call` tell for how long
    the caller may run again, and so for how long its answers must be kept.
    """

    identity: bytes
    """A name that is the same in every run of the caller. The script's is empty."""
    root: int = -1
    """The script's stage whose task is the caller, or has led to it by nested calls. Or else -1."""
    owner: bytes = b""
    call: int = -1
    """If the caller is a method or descends from one, `owner` is that method's actor, and `call` is
    the number of the method's call, or -1 for the constructor.
    """
    stage: int = -1
    """If the caller is a task, the stage in which it made its first call."""
    path: bytes = b""
    """The caller's key in a volume (see `grid.scheduler.actors.callers`). The script's is empty.
    A task that was stored without it is never compacted.
    """


class ActorCreated(Event, tag=36, frozen=True):
    """An actor was made. It runs as one long task, which is the only task of `stage`.

    The event has all that a later leader needs to start the task, whether or not the code that made
    the actor runs again. See `wire.ActorCreate` for the other fields.
    """

    actor: bytes
    stage: int
    name: str
    function: bytes
    arguments: bytes
    blobs: tuple[SizedBlob, ...]
    options: StageOptions
    stateless: bool
    digest: bytes


class ActorCalled(Event, tag=37, frozen=True):
    """A caller has made further calls to an actor, whose positions begin at `first`.

    Each item of `calls` is (digest, arguments). The digest is a hash of the actor, the method and
    the arguments. The calls are queued for the actor in this order, unless `refusal` is set. In
    that case the actor never gets them, and `refusal` is their answer.
    """

    actor: bytes
    origin: Origin
    first: int
    calls: tuple[tuple[bytes, Parcel], ...]
    refusal: Parcel | None = None


class ActorAnswered(Event, tag=38, frozen=True):
    """An actor has answered consecutive calls, whose numbers begin at `first`."""

    actor: bytes
    first: int
    answers: tuple[Parcel, ...]


class ActorSaved(Event, tag=39, frozen=True):
    """A snapshot of an actor replaces its first `count` calls."""

    actor: bytes
    count: int
    snapshot: Parcel


class ActorDied(Event, tag=40, frozen=True):
    """An actor has failed for good. `failure` answers its unanswered calls and all later ones."""

    actor: bytes
    failure: Parcel


class ActorsTrimmed(Event, tag=41, frozen=True):
    """The leader has dropped recorded answers, because there is no room for them."""

    tasks: tuple[tuple[bytes, int, tuple[Range, ...]], ...]
    """The finished tasks, as a stage's identity, its `Origin.root` and ranges of its tasks. Only
    logs from 0.8.0 list any.
    """
    calls: tuple[tuple[bytes, int, int], ...]
    """The identities of callers, each with a range [lo, hi) of its positions."""


VolumeKey: TypeAlias = tuple[bytes, int]
"""A caller's `Origin.path` and a position among its calls."""


class ActorsArchived(Event, tag=44, frozen=True):
    """Answered calls have moved from the actors' table into a blob, which is called a volume."""

    blob: bytes
    size: int
    spans: tuple[tuple[VolumeKey, VolumeKey], ...]
    """Ranges [lo, hi) that together contain the `VolumeKey` of each call in the volume."""
    first_turn: tuple[int, int] | None
    """The lowest turn (see `RangeDone.turn`) among the answers to the script that are in the
    volume, and the position of that call.
    """
    finished: tuple[bytes, ...]
    """The identities of the callers that leave the table altogether."""
    calls: tuple[tuple[bytes, int, int], ...]
    """The identities of other callers, each with a range [lo, hi) of its positions."""
    lists: tuple[tuple[bytes, int], ...]
    """Pairs of an actor and a call's number. The actor's earlier calls move to the volume."""


ActorEvent: TypeAlias = (
    ActorCreated
    | ActorCalled
    | ActorAnswered
    | ActorSaved
    | ActorDied
    | ActorsTrimmed
    | ActorsArchived
)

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
    | Sealed
    | Unsealed
    | Restarted
    | ActorEvent
)

PROGRESS: Final = (RangeDone, TaskFailed, Output, Checkpointed, ActorAnswered)
"""The events which show that a job advances."""
NEW_VOLUME: Final = (Sealed, ActorsArchived)
"""The events that name a new volume in their field `blob`."""

_decoder: msgpack.Decoder[tuple[JobEvent, ...]] = msgpack.Decoder(tuple[JobEvent, ...])


def encode(events: Sequence[JobEvent]) -> bytes:
    """Encode `events` as the payload of one log entry."""
    return codec.encode(tuple(events))


def decode(payload: bytes) -> tuple[JobEvent, ...]:
    """Return the events in the payload of a log entry. Raises CodecError."""
    try:
        return _decoder.decode(payload)
    except ValueError as error:
        raise codec.CodecError(f"not a batch of events: {error}") from None
