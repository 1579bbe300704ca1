"""Says which jobs wait in the admission queue, and what a job's log records about its wait.

A batch job, or a detached script with a `Placement`, waits until a machine reserves resources for
it (see `grid.peer.queue`). The log records why it waits and how much of its `--timeout` it has
used, so that both survive a change of leader.

The record is a note (a key and a value in the log).

For example, a job with `--timeout 60s` is queued for an hour, and then waits 20 s without any
machine that fits it. Only the second wait counts, so 40 s remain when the job is admitted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import AnyStr, Final, TypeAlias

from grid.ipc.shares import for_owner, unshared
from grid.protocol import codec
from grid.protocol.job import JobSpec, Placement, first_leader
from grid.protocol.lifecycle import Event, Phase
from grid.protocol.messages import Offer
from grid.protocol.resources import Resources

NOTE: Final = "queue"
"""The key of the note that holds a `QueueNote`."""
DEPENDENCIES_NOTE: Final = "after"
"""The key of the note that a leader writes once the jobs of `--after` have ended."""
INSISTED_NOTE: Final = "insisted"
"""The key of the note which says that `grid start` has taken the job out of the queue."""
RETURNED_NOTE: Final = "returned"
"""The key of the note which says that the job has failed once for lack of a shared folder."""
STARTED_NOTE: Final = "started"
"""The key of the note that holds the Unix time at which the job first left the queue to run."""
EVENTS: Final = {
    Phase.QUEUED: Event.NO_ROOM,
    Phase.AWAITING_MACHINE: Event.NO_MACHINE_FITS,
    Phase.STARTING: Event.ADMITTED,
}
"""The phases that the queue decides on, and the event that leads to each."""
Notes: TypeAlias = Mapping[str, bytes]


class QueueNote(codec.Struct, frozen=True):
    """The queue's latest decision about a job."""

    phase: Phase | None = None
    since_s: codec.Time = 0.0
    """The Unix time of the decision."""
    counted_s: codec.Time = 0.0
    """The part of `--timeout` that had been used up by then."""
    machine: bytes = b""
    """The machine with the job's reservation. While the job waits, it is the submitter if no other
    machine fits the job, and otherwise b"".
    """

    def elapsed_s(self, now_s: float) -> float:
        """Return the time that counts towards `--timeout`. Time behind other jobs does not."""
        if self.phase in (None, Phase.QUEUED):
            return self.counted_s
        return self.counted_s + max(0.0, now_s - self.since_s)


class StartedNote(codec.Struct, frozen=True):
    """The value of `STARTED_NOTE`."""

    started_s: codec.Time


def read_note(notes: Notes) -> QueueNote:
    """Return the queue's note among those of a log. It has no phase if there is none."""
    return codec.decode_note(notes, NOTE, QueueNote) or QueueNote()


def started_s(notes: Notes) -> float | None:
    """Return the time in `STARTED_NOTE`, or None if a log has no such note."""
    note = codec.decode_note(notes, STARTED_NOTE, StartedNote)
    return note.started_s if note else None


def needs_of(spec: JobSpec) -> Resources:
    """Return the resources of one of the job's tasks."""
    options = spec.options
    return Resources(max(1, options.cpus), options.memory_bytes, spec.gpus, frozenset(options.tags))


def meets(peer: bytes, offer: Offer, placement: Placement, owner: bytes) -> bool:
    """Return True if a machine is the one that `placement` names, or else has all it asks for."""
    if placement.on:
        return peer == placement.on
    has_tags = all(tag in offer.tags for tag in placement.tags)
    return has_tags and not unshared(placement.shares, for_owner(offer.shares, owner))


def missing_shares(spec: JobSpec, offer: Offer) -> list[str]:
    """Return the paths of the submitter's shared folders that a machine doesn't show to a job."""
    wanted = spec.placement.shares if spec.placement else ()
    return unshared(wanted, for_owner(offer.shares, spec.owner))


def reserved_for(spec: JobSpec) -> Resources:
    """Return the resources that the job reserves: those of one task, or these without the core."""
    needs = needs_of(spec)
    return needs._replace(cpus=0) if spec.is_coreless else needs


def rank_of(spec: JobSpec) -> tuple[int, float]:
    """Return the job's sort key among its owner's jobs. It is the same on every peer."""
    return -spec.priority, spec.created_s


def places(queued: Iterable[tuple[tuple[int, float], AnyStr, AnyStr]]) -> dict[AnyStr, int]:
    """Return each job's place among the queued jobs of its owner, counted from 1.

    Each item of `queued` is (`rank_of(spec)`, owner, job id). The ids may be bytes or hex.
    """
    counts: Counter[AnyStr] = Counter()
    place_by_job = {}
    for _, owner, job in sorted(queued):
        counts[owner] += 1
        place_by_job[job] = counts[owner]
    return place_by_job


def noted_event(spec: JobSpec, notes: Notes) -> Event:
    """Return the latest life-cycle event in the notes of a job that is not known to be running."""
    if (phase := read_note(notes).phase) in EVENTS:
        return EVENTS[phase]
    if spec.after and DEPENDENCIES_NOTE not in notes:
        return Event.DEPENDENCY_PENDING
    return Event.DEPENDENCIES_ENDED


def was_left_to_others(spec: JobSpec, notes: Notes, me: bytes) -> bool:
    """Return True if `me` has submitted this waiting job, and another machine may start it.

    The job may then have run while `me` was offline (see `grid.replication.returning`). Call this
    only for a job whose log has no tasks.
    """
    waits = spec.queues or noted_event(spec, notes) is Event.DEPENDENCY_PENDING
    return waits and first_leader(spec) == me and read_note(notes).machine != me
