"""Defines the note in a job's log that names the latest record of a resumable program.

The job's leader writes it (`grid.scheduler.program_checkpoints`), and the leader of a later job
reads it too (`grid.peer.steps.unfinished`). The record itself is a `grid.ipc.progress.Progress`.
"""

from __future__ import annotations

from grid.protocol import codec
from grid.protocol.job import BlobRef


class Saved(codec.Struct, frozen=True):
    """The note about one program."""

    stage: int
    position: int
    """The command's position in the job, which is the number of its task."""
    attempt: int = -1
    writer: bytes = b""
    """The machine of the latest attempt."""
    record: BlobRef | None = None
    holders: tuple[bytes, ...] = ()
    """The machines on which a new leader looks for the blobs, besides the job's replicas."""
