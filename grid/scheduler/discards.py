"""What the leader does with blobs that the script has freed with `grid.discard`."""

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
    """Have all copies deleted, except of the job's inputs, and return of which blobs.

    The log is told, so that a replay doesn't take them for lost and run their tasks again.
    """
    holders = copies.discard(freed) if copies is not None else {blob: [] for blob in freed}
    if helpers is not None:
        helpers.discard(holders)
    stored = tuple((*task, blob) for blob in holders for task in freed[blob])
    if stored and recorder is not None:
        recorder.again(Discarded(stored))
    return list(holders)
