"""Compacts a job's state and reads it back, without a leader or a blob store."""

from __future__ import annotations

import tempfile
from pathlib import Path

from blake3 import blake3

from grid.ipc.ranges import RangeSet
from grid.replication.state.events import Sealed
from grid.replication.state.history import MERGED_VOLUMES
from grid.scheduler.history import fragments
from grid.scheduler.replay.compacted_record import CompactedRecord
from grid.scheduler.replay.record import JobRecord


def compact(job_state, volumes, settled=None, opened=None):
    """Compact everything, except for the tasks that `settled` leaves out of the stages it names."""
    opened = RangeSet([(0, job_state.next_stage)]) if opened is None else opened
    draft, compacted = (
        fragments.Draft(job_state, opened, settled or {}),
        job_state.compacted_history,
    )
    older = compacted.volumes[-MERGED_VOLUMES:] if compacted.unmerged == MERGED_VOLUMES else []
    data = fragments.encode(draft.fragments, [volumes[each.blob] for each in older])
    blob = blake3(data).digest()
    volumes[blob] = data
    job_state.apply(Sealed(blob, len(data), (*draft.parts,), (*draft.finished,), bool(older)))
    return draft


def read(job_state, volumes):
    """Return the record that a new leader would replay."""
    if not job_state.compacted_history.volumes:
        return JobRecord(job_state)
    with tempfile.TemporaryDirectory() as folder:
        record = CompactedRecord(job_state, Path(folder) / "index")
    for volume in reversed(job_state.compacted_history.volumes):
        record.add(volume, volumes[volume.blob])
    return record
