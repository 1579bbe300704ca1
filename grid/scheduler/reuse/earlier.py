"""Extracts from an ended job's state what a later job can reuse. This module does no I/O.

`grid submit --reuse` answers a new job's unchanged calls with an earlier job's results. For that it
needs an index of the earlier stages with their arguments and results, which `extract` builds. The
input is the `JobState` that the job's log has produced, and `book.py` defines the index's types.

Only the stages that the script itself opened are listed. A task that made calls of its own is
reused as a whole, so it inherits from those calls their blobs, their `pure=False`, and their access
to data outside the job.

For example, the script maps `f` as stage 0, and its task 3 maps `g` as stage 1. The index lists
only stage 0. If `g` could use the network, all results of stage 0 are marked as if they could. If
`g` has stored a blob, that blob is listed under task 3.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator

from grid.ipc import exposure_flags
from grid.ipc.progress import notes_in
from grid.ipc.reuse import book
from grid.protocol import codec
from grid.protocol.job import Stored
from grid.protocol.signed import StageOptions
from grid.protocol.traits import Trait
from grid.replication.state import exposure
from grid.replication.state.events import Where
from grid.replication.state.history import Volume
from grid.replication.state.job_state import JobState
from grid.replication.state.records import StageRecord
from grid.scheduler.history.fragments import Fragment, newest_first
from grid.scheduler.replay.entries import covered

COMPACTED_STAGES_MAX = 50_000
COMPACTED_BYTES_MAX = 128 << 20
"""A long job *compacts* its history: it moves finished work from its state into blobs called
volumes. These limit how much of that is read back for reuse. The remaining tasks run again.
"""
NAMESPACE = "class namespace"
"""A *note* is a key and a value in a job's log. A job that has reused another has a note with this
key. It holds the string from which the ids of the script's classes are derived, which is otherwise
the job's own id. A later job must use the same string to load the results.
"""
REUSED = "reused job"
"""The key of the note with the id of the job that this job has itself reused."""


def extract(job: bytes, state: JobState, epochs: Iterable[int]) -> book.Earlier:
    """Return the reusable part of a job. `epochs` are the Raft terms that had a leader."""
    # A result's flags say what its task could reach outside the job, such as the network. Leaders
    # log them as notes, and `flags_of(peer, stage)` reads them. If one of the leaders was of a
    # release that logs none, nothing is known, and every result is marked `UNREPORTED`.
    job_flags = 0 if exposure.is_complete(state.notes, epochs) else exposure_flags.UNREPORTED
    flags_of = functools.cache(functools.partial(exposure.flags_of, state.notes))
    # For each stage, this lists the stages that its tasks opened, as (task, entry).
    children_by_parent: dict[int, list[tuple[int, book.Stage]]] = {}
    script_stages = []
    # A stage has a higher index than its parent's stage, so the reverse order visits it first.
    for index, record in sorted(state.stages.items(), reverse=True):
        child_stages = children_by_parent.pop(index, [])
        inherited_flags = job_flags
        for row in (row for _, child in child_stages for row in child.results):
            inherited_flags |= row.outside
        results = tuple(
            book.Results(
                lo,
                hi,
                first,
                _data(result),
                peer,
                elapsed_us,
                flags_of(peer, index) | inherited_flags,
            )
            for lo, hi, first, result, peer, elapsed_us, _ in record.results.all()
        )
        stage = _stage(record, results, child_stages)
        # `parent` is the (stage, task) that opened this stage, or None if the script did.
        if record.parent is not None:
            children_by_parent.setdefault(record.parent[0], []).append((record.parent[1], stage))
        else:
            script_stages.append(stage)
    return book.Earlier(
        state.notes.get(NAMESPACE, job.hex().encode()).decode(errors="replace"),
        tuple(reversed(script_stages)),
        Trait.ACTORS in state.needs,
        state.notes.get(REUSED, b""),
        programs=notes_in(state.notes),
    )


def restore_history(state: JobState, volumes: Iterable[tuple[Volume, bytes]]) -> None:
    """Put compacted history back into an ended job's state, so that `extract` finds it.

    `volumes` must be oldest first. The new job holds all reusable work in memory, so no further
    volume is read once `COMPACTED_STAGES_MAX` or `COMPACTED_BYTES_MAX` is reached. Raises
    ValueError if a volume is damaged.
    """
    fragments: list[Fragment] = []
    stages: set[int] = set()
    size = 0
    for volume, data in volumes:
        volume_fragments = list(newest_first(volume, data))
        fragments += reversed(volume_fragments)
        stages.update(fragment.opened.stage for fragment in volume_fragments)
        size += len(codec.encode(volume_fragments))
        if len(stages) >= COMPACTED_STAGES_MAX or size >= COMPACTED_BYTES_MAX:
            break
    # A fragment holds consecutive tasks of one stage. The newest record of a task wins, so go from
    # new to old, and add only the tasks that the stage's record doesn't cover yet.
    for fragment in reversed(fragments):
        state.apply(fragment.opened)
        if (record := state.stages.get(fragment.opened.stage)) is not None:
            fragment.without(covered(record)).add_to(record)


def _stage(
    record: StageRecord,
    results: tuple[book.Results, ...],
    child_stages: list[tuple[int, book.Stage]],
) -> book.Stage:
    """Return a stage's entry. `child_stages` are those that its tasks opened, as (task, entry)."""
    blobs = [(task, _part(blob)) for task, stored in record.blobs.items() for blob in stored]
    blobs += [(task, part) for task, child in child_stages for _, part in child.blobs]
    nested = [(task, child.name) for task, child in child_stages]
    nested += [(task, name) for task, child in child_stages for _, name in child.nested]
    options = record.opened.options
    # Failures are never reused, but a task may have caught the failure of a call that it made. A
    # nested stage with failures therefore counts as impure, so that its parent runs again.
    is_pure = options.pure and not (record.parent and record.failures)
    return book.Stage(
        record.index,
        record.name,
        record.ordered,
        record.opened.submitted,
        record.opened.key,
        resources_of(options),
        is_pure and all(child.pure for _, child in child_stages),
        tuple(
            book.Arguments(piece.first, piece.count, piece.digest, _data(piece.arguments))
            for piece in record.segments.all()
        ),
        results,
        tuple(sorted(blobs, key=lambda pair: pair[0])),
        tuple(sorted(nested)),
    )


def resources_of(options: StageOptions) -> bytes:
    """Encode the options that tasks can notice. Two jobs' stages are compared by this value."""
    return codec.encode((options.cpus, float(options.gpus), options.tags))


def parts_of(earlier: book.Earlier) -> Iterator[book.Part]:
    """Yield the parts of blobs that a later job may need."""
    for stage in earlier.stages:
        rows: list[book.Arguments | book.Results] = [*stage.arguments, *stage.results]
        yield from (row.data for row in rows if isinstance(row.data, book.Part))
        yield from (part for _, part in stage.blobs if part.size)


def _part(stored: Stored) -> book.Part:
    return book.Part(stored.blob, stored.blob_size, stored.offset, stored.size, stored.is_file)


def _data(where: Where) -> book.Data:
    """Convert a location in a blob to the index's type. Inline bytes and None stay as they are."""
    return _part(where) if isinstance(where, Stored) else where
