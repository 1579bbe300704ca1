"""Deletes, on all peers, the blobs that a script has freed with `grid.discard`.

Several peers may have copies of such a blob. This module runs on the job's leader.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from grid.replication.state.events import Discarded

if TYPE_CHECKING:
    from grid.scheduler.helpers.helpers import Helpers
    from grid.scheduler.recorder import EventRecorder
    from grid.storage.copies import CopyManager
    from grid.storage.stored_blobs import Task


def discard_everywhere(
    copies: CopyManager | None,
    helpers: Helpers | None,
    recorder: EventRecorder | None,
    freed: Mapping[bytes, Sequence[Task]],
) -> list[bytes]:
    """Tell all peers to delete their copies of the `freed` blobs, and return the affected blobs.

    `freed` maps each blob to the tasks that stored it. The job's input files are never deleted.

    Each deletion is recorded in the job's replicated log. Without that record, a new leader would
    assume that the blobs were lost. It would then rerun the tasks that stored them.
    """
    holders = copies.discard(freed) if copies is not None else {blob: [] for blob in freed}
    if helpers is not None:
        helpers.discard(holders)
    stored = tuple((*task, blob) for blob in holders for task in freed[blob])
    if stored and recorder is not None:
        recorder.again(Discarded(stored))
    return list(holders)
