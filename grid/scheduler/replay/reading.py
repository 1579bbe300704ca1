"""Reads what earlier leaders have recorded, before a new leader starts the job's script.

The new leader *replays* the script: it runs it again, and answers its calls with the results in the
job's log. Recent results are in the job's state in memory. A long job has moved older ones into
blobs called *volumes*, which are fetched and indexed here.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import short_hash
from grid.ipc.attempts import Cause
from grid.replication.state.job_state import JobState
from grid.scheduler.history.volumes import read_volume
from grid.scheduler.replay import changed_files
from grid.scheduler.replay.matching import RecordMatcher
from grid.scheduler.replay.record import JobRecord

if TYPE_CHECKING:
    from grid.storage.copies import CopyManager

FETCH_RETRIES_MAX: Final = 10
FETCH_AGAIN_S: Final = 1.0
"""A volume that no machine offers is requested again after `FETCH_AGAIN_S`. All volumes together
get `FETCH_RETRIES_MAX` such retries, so that many lost volumes don't delay the replay for long.
"""
log = logging.getLogger(__name__)


class Recorded:
    """The record of earlier leaders, copied and indexed for one replay."""

    def __init__(self, job_state: JobState, record: JobRecord | None = None) -> None:
        self.matcher = RecordMatcher(job_state, record)
        self.first_mixed = changed_files.first_mixed(job_state)
        self.needs_discarded = any(
            key.startswith(Cause.DISCARDED_DATA_NEEDED) for key in list(job_state.told)
        )
        """True if an earlier run needed a blob that the script had already discarded. This replay
        must then compute discarded blobs again.
        """


async def read_record(job_state: JobState, copies: CopyManager, folder: Path) -> Recorded | None:
    """Return what earlier leaders have recorded, or None if there is nothing to replay.

    A long record is indexed in a temporary file in `folder`. Raises OSError.

    The work takes time in proportion to the record. A leader that blocked its event loop for so
    long would be replaced, and each successor would fail in the same way, so it is done in threads.
    They may safely read the state's stages, because only the calls of this leader's script change
    them, and the script has not started yet. If this peer loses the leadership meanwhile, this call
    is cancelled before the next leader's events are applied.
    """
    if not (job_state.stages or job_state.has_retired or job_state.compacted_history.volumes):
        return None
    record = None
    if job_state.compacted_history.volumes:
        record = await _index(job_state, copies, folder / "history-index")
    return await trio.to_thread.run_sync(Recorded, job_state, record, abandon_on_cancel=True)


async def _index(job_state: JobState, copies: CopyManager, path: Path) -> JobRecord:
    """Fetch and index the volumes, newest first. Those that are lost or damaged are skipped."""
    # Most peers never need SQLite.
    from grid.scheduler.replay.compacted_record import CompactedRecord

    record = await trio.to_thread.run_sync(CompactedRecord, job_state, path, abandon_on_cancel=True)
    retries = 0
    for volume in reversed(job_state.compacted_history.volumes):
        while (data := await read_volume(copies, volume)) is None and retries < FETCH_RETRIES_MAX:
            retries += 1
            await trio.sleep(FETCH_AGAIN_S)
        try:
            await trio.to_thread.run_sync(record.add, volume, data or b"", abandon_on_cancel=True)
        except ValueError as error:
            why = "no machine offers it" if data is None else error
            log.warning(
                "the tasks in volume %s will run again: %s. No action is needed",
                short_hash(volume.blob),
                why,
            )
    copies.recorded(record.blobs.values())
    return record
