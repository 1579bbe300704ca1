"""Seals a job's state and reads it back, without a leader or a blob store."""

from __future__ import annotations

import tempfile
from pathlib import Path

from blake3 import blake3

from grid.ipc.ranges import RangeSet
from grid.replication.state.events import Sealed
from grid.replication.state.history import MERGED_VOLUMES
from grid.scheduler.history import fragments
from grid.scheduler.replay.record import JobRecord
from grid.scheduler.replay.sealed_record import SealedRecord


def seal(job_state, volumes, settled=None, opened=None):
    """Seal everything, except for the tasks that `settled` leaves out of the stages it names."""
    opened = RangeSet([(0, job_state.next_stage)]) if opened is None else opened
    draft, sealed = fragments.Draft(job_state, opened, settled or {}), job_state.sealed_work
    older = sealed.volumes[-MERGED_VOLUMES:] if sealed.unmerged == MERGED_VOLUMES else []
    data = fragments.encode(draft.fragments, [volumes[each.blob] for each in older])
    blob = blake3(data).digest()
    volumes[blob] = data
    job_state.apply(Sealed(blob, len(data), (*draft.parts,), (*draft.finished,), bool(older)))
    return draft


def read(job_state, volumes):
    """Return the record that a new leader would replay."""
    if not job_state.sealed_work.volumes:
        return JobRecord(job_state)
    with tempfile.TemporaryDirectory() as folder:
        record = SealedRecord(job_state, Path(folder) / "index")
    for volume in reversed(job_state.sealed_work.volumes):
        record.add(volume, volumes[volume.blob])
    return record
