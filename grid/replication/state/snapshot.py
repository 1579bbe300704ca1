"""Encodes a job's state as a snapshot, and decodes it again.

A job's state is built from the events in its replicated log (see `job_state.py`). A snapshot
replaces the older events, so that the log stays short and a new copy of the log can catch up
quickly. The snapshot of a job with a million tasks takes a few MB.

Equal states give equal bytes, whatever the layout of their tables in memory. A snapshot may come
from another machine, so decoding checks it and raises CodecError if it describes an impossible
state. This module does no I/O.

Each stage has two main tables: `Segments` for its tasks' arguments, and `Results`. A row covers a
range of tasks [lo, hi) with seven integers, and has its data either inline or in a blob:

    Segments   first task, count, size, blob, offset, two halves of the digest
    Results    first task, blob, offset, size, peer, elapsed_us, turn - lo

`blob` and `peer` are indexes into the job's lists of names, and `blob` is `NOWHERE` for a row
without one. A *turn* is a result's place in the order in which the script received results.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from grid import msgpack
from grid.ipc.ranges import RangeSet
from grid.protocol import codec, limits
from grid.protocol.codec import CodecError
from grid.protocol.traits import NeedNames
from grid.replication.state.actors import ActorTable
from grid.replication.state.events import (
    Checkpointed,
    FilesAnswered,
    StageOpened,
    TaskBlobs,
    TaskFailed,
)
from grid.replication.state.history import SealedWork
from grid.replication.state.job_state import FDS, Dropped, JobState, Provisional
from grid.replication.state.range_table import Columns
from grid.replication.state.records import (
    NO_TURN,
    NOWHERE,
    NUMBER_MAX,
    PEER,
    NamedBlob,
    Names,
    Results,
    Segments,
    StageRecord,
)

VERSION: Final = 3
VERSION_WITH_NEEDS: Final = 4
"""The version of a snapshot whose `needs` are not empty. Stored snapshots have both numbers, and
every release checks that the number fits the field.
"""

_Row: TypeAlias = tuple[int, int, Columns, bytes | None]
"""A `range_table.Row`: the tasks [lo, hi), the table's integer columns, and any inline bytes."""


class _Stage(msgspec.Struct, array_like=True, frozen=True):
    """A `StageRecord`, which documents the fields. Those that follow from others are left out."""

    opened: StageOpened
    total: int | None
    cancelled: bool
    cancelled_ranges: tuple[int, ...]
    segments: tuple[_Row, ...]
    results: tuple[_Row, ...]
    failures: tuple[TaskFailed, ...]
    lost: tuple[_Row, ...]
    """The rows of `Results` whose data was lost."""
    left_segments: tuple[_Row, ...]
    left_results: tuple[_Row, ...]
    """These two hold the remains of segments that a rerun of the script has replaced in part."""
    blobs: TaskBlobs = ()


class _Snapshot(msgspec.Struct, array_like=True, frozen=True):
    """A `JobState`, which documents the fields. They are encoded by position, so new ones go last.

    The stages' rows refer to `blobs` and `peers` by index. `actors` and `history` are an encoded
    `ActorTable` and `SealedWork`, or b"" if the job has none.
    """

    version: int
    next_stage: int
    next_turn: int
    lengths: tuple[int, ...]
    """The bytes written to stdout and to stderr so far. `output` has the part that is kept."""
    outcome: bytes | None
    told: tuple[tuple[str, int, int], ...]
    """The key of each notice that the grid has written to stderr, and its range of bytes there."""
    blobs: tuple[NamedBlob, ...]
    peers: tuple[bytes, ...]
    stages: tuple[_Stage, ...]
    output: tuple[bytes, ...] = ()
    provisional: Provisional | None = None
    checkpoints: tuple[Checkpointed, ...] = ()
    dropped: Dropped = msgspec.field(default_factory=Dropped)
    answers: tuple[FilesAnswered, ...] = ()
    notes: dict[str, bytes] = {}
    needs: NeedNames = ()
    actors: bytes = b""
    history: bytes = b""


class _Renumbering:
    """Assigns new numbers to blobs and peers, in the order of their first use.

    This makes the snapshot independent of the old numbering, and omits the unused entries.
    """

    def __init__(self) -> None:
        self.blobs: dict[int, int] = {NOWHERE: NOWHERE}
        self.peers: dict[int, int] = {}

    def rows(self, table: Results | Segments | None) -> tuple[_Row, ...]:
        """Return the rows of `table` with the new numbers for blobs and peers."""
        if table is None:
            return ()
        new_rows = []
        for lo, hi, columns, payload in table:
            numbers = list(columns)
            # The entry for `NOWHERE` is no blob, so it doesn't count towards the next number.
            numbers[table.BLOB] = self.blobs.setdefault(numbers[table.BLOB], len(self.blobs) - 1)
            if isinstance(table, Results):
                numbers[PEER] = self.peers.setdefault(numbers[PEER], len(self.peers))
            new_rows.append((lo, hi, tuple(numbers), payload))
        return tuple(new_rows)  # type: ignore[arg-type]


def encode_state(job_state: JobState, provisional: Provisional | None = None) -> bytes:
    """Return the snapshot of `job_state`.

    When most copies of the log are unreachable, the peers with the remaining copies start a
    separate history of the job from a snapshot. To make such a snapshot, pass `provisional`, which
    describes the start of the new history. If given, `provisional` is encoded in place of
    `job_state.provisional`.
    """
    renumbering = _Renumbering()
    stages = tuple(
        _stage(job_state.stages[index], renumbering) for index in sorted(job_state.stages)
    )
    names = job_state.names
    del renumbering.blobs[NOWHERE]
    fields = msgspec.structs.astuple(
        _Snapshot(
            VERSION_WITH_NEEDS if job_state.needs else VERSION,
            job_state.next_stage,
            job_state.next_turn,
            tuple(job_state.output_length[fd] for fd in FDS),
            job_state.outcome,
            tuple((key, *span) for key, span in sorted(job_state.told.items())),
            tuple(names.blobs[number] for number in renumbering.blobs),
            tuple(names.peers[number] for number in renumbering.peers),
            stages,
            tuple(bytes(job_state.output[fd]) for fd in FDS),
            provisional or job_state.provisional,
            tuple(job_state.checkpoints.values()),
            job_state.dropped,
            tuple(job_state.answers),
            job_state.notes,
            job_state.needs,
            job_state.actors.pack() if job_state.actors.actors else b"",
            _encode_history(job_state.compacted_history),
        )
    )
    # The fields from `needs` on are left out while they are empty, so that one state has the same
    # bytes in every release.
    while len(fields) > _Snapshot.__struct_fields__.index("needs") and not fields[-1]:
        fields = fields[:-1]
    return codec.encode(fields)


def _encode_history(history: SealedWork) -> bytes:
    # The canonical encoder can't sort integer keys. Their order is the same on all replicas anyway.
    return msgpack.Encoder().encode(history) if history != SealedWork() else b""


def _stage(stage: StageRecord, renumbering: _Renumbering) -> _Stage:
    return _Stage(
        stage.opened,
        stage.total,
        stage.cancelled,
        stage.cancelled_ranges.to_compact(),
        renumbering.rows(stage.segments),
        renumbering.rows(stage.results),
        tuple(stage.failures[index] for index in sorted(stage.failures)),
        renumbering.rows(stage.lost),
        renumbering.rows(stage.left_segments),
        renumbering.rows(stage.left_results),
        tuple(sorted(stage.blobs.items())),
    )


# ---- decoding ----


def decode_state(data: bytes) -> JobState:
    """Return the state in a snapshot that `encode_state` produced. Raises CodecError."""
    snapshot = codec.decode(data, _Snapshot)
    try:
        return _restore(snapshot, JobState())
    except (ValueError, OverflowError, IndexError) as error:
        raise CodecError(f"the snapshot does not describe a valid job state: {error}") from None


def _restore(snapshot: _Snapshot, job_state: JobState) -> JobState:
    version = VERSION_WITH_NEEDS if snapshot.needs else VERSION
    if (
        snapshot.version != version
        or len(snapshot.lengths) != len(FDS)
        or min(snapshot.lengths) < 0
    ):
        raise ValueError(
            f"expected version {version} and two valid output lengths, "
            f"found version {snapshot.version} and {snapshot.lengths[:3]}"
        )
    names = job_state.names
    names.blobs += snapshot.blobs
    names.peers += snapshot.peers
    # Rebuild the lookup from a name to its index.
    names.index()
    job_state.next_stage, job_state.next_turn = snapshot.next_stage, snapshot.next_turn
    job_state.output_length = dict(zip(FDS, snapshot.lengths, strict=True))
    job_state.outcome, job_state.provisional = snapshot.outcome, snapshot.provisional
    job_state.told = {key: (lo, hi) for key, lo, hi in snapshot.told}
    for fd, length, kept in zip(FDS, snapshot.lengths, snapshot.output, strict=False):
        if len(kept) > length:
            raise CodecError(f"stream {fd} holds {len(kept)} bytes, but only {length} were written")
        job_state.output[fd] = bytearray(kept)
    job_state.checkpoints = {checkpoint.loop: checkpoint for checkpoint in snapshot.checkpoints}
    # `tallies` counts the tasks that each peer has completed. It starts with those of the stages
    # that have left the state (`dropped`), and `_restore_stage` adds the others.
    job_state.dropped, job_state.tallies = snapshot.dropped, dict(snapshot.dropped.tallies)
    job_state.answers += snapshot.answers
    job_state.notes, job_state.needs = snapshot.notes, snapshot.needs
    if snapshot.actors:
        job_state.actors = ActorTable.unpack(snapshot.actors)
    job_state.compacted_history = history = (
        codec.decode(snapshot.history, SealedWork) if snapshot.history else SealedWork()
    )
    # A volume is a blob with old stages that have left the state. `unmerged` counts the latest
    # volumes, which may still be merged into one.
    if not 0 <= history.unmerged <= len(history.volumes):
        raise ValueError(f"{history.unmerged} of {len(history.volumes)} volumes can't be unmerged")
    last = -1
    for encoded in snapshot.stages:
        if not last < encoded.opened.stage < snapshot.next_stage:
            raise ValueError(
                f"stage {encoded.opened.stage} is out of order: its number must be above {last} "
                f"and below {snapshot.next_stage}"
            )
        last = encoded.opened.stage
        _restore_stage(job_state, names, encoded)
    return job_state


def _restore_stage(job_state: JobState, names: Names, encoded: _Stage) -> None:
    stage = StageRecord(names, encoded.opened)
    stage.total, stage.cancelled = encoded.total, encoded.cancelled
    stage.cancelled_ranges = RangeSet.from_compact(encoded.cancelled_ranges)
    _fill(stage.segments, encoded.segments)
    # `declared` and `failed` are not encoded. The declared tasks are those that have arguments.
    for row in stage.segments:
        stage.declared.add(row.lo, row.hi)
    _fill(stage.results, encoded.results)
    stage.failures = {failure.index: failure for failure in encoded.failures}
    stage.failed = RangeSet((index, index + 1) for index in stage.failures)
    if encoded.lost:
        stage.lost = Results(names)
        _fill(stage.lost, encoded.lost)
    if encoded.left_segments or encoded.left_results:
        stage.left_segments, stage.left_results = Segments(names), Results(names)
        _fill(stage.left_segments, encoded.left_segments)
        _fill(stage.left_results, encoded.left_results)
    stage.blobs = dict(encoded.blobs)
    _check(stage)
    # A snapshot omits two totals, so add this stage to them: the completed tasks by peer, and the
    # bytes that are stored inline, which are the stage's `weight`.
    for row in stage.results:
        peer = names.peers[row.columns[PEER]]
        job_state.tallies[peer] = job_state.tallies.get(peer, 0) + row.hi - row.lo
    job_state.inline_bytes += stage.weight
    job_state.stages[stage.index] = stage


def _check(stage: StageRecord) -> None:
    """Raise ValueError if the stage's outcomes or its total are impossible."""
    settled = [*stage.cancelled_ranges, *((row.lo, row.hi) for row in stage.results), *stage.failed]
    covered = RangeSet(settled)
    # A set counts overlapping ranges once, so a smaller count means that a task has ended twice.
    if covered.count != sum(hi - lo for lo, hi in settled) or not all(
        stage.declared.covers(lo, hi) for lo, hi in covered
    ):
        raise ValueError(f"stage {stage.index} has tasks that ended twice or were never declared")
    if stage.total is not None and not 0 <= stage.total <= limits.TASKS_MAX:
        raise ValueError(f"stage {stage.index} has an impossible total of {stage.total} tasks")


def _fill(table: Results | Segments, rows: tuple[_Row, ...]) -> None:
    """Add `rows` to an empty table. Raises ValueError. The table's class lists the columns."""
    previous_hi = 0
    for lo, hi, columns, payload in rows:
        blob = columns[table.BLOB]
        # The last two columns are exempt from the bounds, because in `Segments` they hold a digest.
        if not previous_hi <= lo < hi <= limits.TASKS_MAX or not all(
            -NUMBER_MAX <= number <= NUMBER_MAX for number in columns[:5]
        ):
            raise ValueError(
                f"row [{lo}, {hi}) after task {previous_hi} is out of order or out of bounds"
            )
        if not NOWHERE <= blob < len(table.names.blobs) or (
            payload is not None and blob != NOWHERE
        ):
            raise ValueError(
                f"row [{lo}, {hi}) refers to blob index {blob}, but either the row also has inline "
                f"data or the index is outside the blob table of {len(table.names.blobs)} entries"
            )
        if isinstance(table, Results):
            if not 0 <= columns[PEER] < len(table.names.peers):
                raise ValueError(
                    f"row [{lo}, {hi}) refers to peer index {columns[PEER]}, "
                    f"but the peer table has {len(table.names.peers)} entries"
                )
            # The last column is the row's turn (its place in the order of results) minus `lo`.
            if columns[-1] != NO_TURN and not 0 <= columns[-1] + lo <= NUMBER_MAX:
                raise ValueError(
                    f"row [{lo}, {hi}) has an impossible position in the order of results: "
                    f"{columns[-1] + lo}"
                )
        else:
            first, count, size = columns[:3]
            if not (first <= lo and hi <= first + count and size >= 0):
                raise ValueError(
                    f"row [{lo}, {hi}) does not fit its segment "
                    f"(first, count, size) = {columns[:3]}"
                )
        table.put(lo, hi, columns, payload)
        previous_hi = hi
