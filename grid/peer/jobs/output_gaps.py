"""Writes this peer's copy of a job's stdout and stderr, and fetches the parts that it has missed.

A replica that has fallen behind gets a snapshot, which has only the start of the output. The rest
is a *gap*, and so is output that could not be written while the disk was full. `history` is the
name of the branch of the job's log to which the files belong (see `hosted_jobs.py`).
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from dht.supervision import Nursery
from grid.ipc.control_client import ControlError
from grid.peer.jobs.queries import HOLDERS_ASKED
from grid.protocol.job import (
    JobId,
    JobSpec,
)
from grid.protocol.limits import FREE_BYTES_MIN
from grid.replication.state.job_state import OUTPUT_KEPT_BYTES

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.queries import JobQueries
    from grid.replication.replica import Replica
    from grid.replication.replicas import ReplicaManager
    from grid.storage.blobs.store import BlobStore
    from grid.storage.job_output import JobOutput

FILL_AGAIN_S: Final = 1.0
"""The pause after a failed attempt to fill a gap in a job's output."""
FILLS_MAX: Final = 10_000
"""The maximum number of requests for a job's missing output. One request returns at most 256 KiB,
so a gigabyte takes about 4,000 requests.
"""
log = logging.getLogger(__name__)


def warn_unwritten(spec: JobSpec, error: OSError) -> None:
    """Log that a job's output can't be written."""
    log.warning("the output of %s can't be written to disk: %s. See: grid doctor", spec.name, error)


@dataclass(frozen=True)
class OutputGaps:
    """Completes the output of this peer's jobs."""

    jobs: JobRegistry
    queries: JobQueries
    replicas: ReplicaManager
    store: BlobStore
    nursery: Nursery

    def write(self, output: JobOutput, fd: int, at: int, data: bytes) -> None:
        """Write this replica's copy of some output. Raises OSError.

        Large output must not fill the disk, or this machine could take no further job. A leader
        stops its script when only `FREE_BYTES_MIN` is left, but must still store the output that it
        has logged by then. Writes are therefore refused only at a quarter of that amount. The first
        `OUTPUT_KEPT_BYTES` of a stream are exempt.
        """
        reserve = FREE_BYTES_MIN // 4
        if at + len(data) > OUTPUT_KEPT_BYTES and self.store.leave_free(reserve) < reserve:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        output.write_at(fd, at, data)

    def restore(self, replica: Replica, output: JobOutput) -> None:
        """Write the output that the replica's state contains, and mark the rest as missing."""
        try:
            for fd, length in replica.job_state.output_length.items():
                logged_output = bytes(replica.job_state.output[fd])
                if logged_output:
                    output.write_at(fd, 0, logged_output)
                output.log(fd).expect(length)
        except OSError as error:
            warn_unwritten(replica.spec, error)

    def begin_filling(self, job: JobId, output: JobOutput, history: bytes, *first: PeerId) -> None:
        """Start fetching the missing output of the branch `history`, unless that is in progress.

        The peers in `first` are asked before the job's replicas.
        """
        if output.has_gaps and output.filling != history:
            output.filling = history
            self.nursery.start_soon(self._fill, job, output, history, first)

    async def _fill(
        self, job: JobId, output: JobOutput, history: bytes, first: Sequence[PeerId]
    ) -> None:
        """Fill the gaps in a job's stdout and stderr, from the local log or from other peers.

        Each round works on the first gap of each stream, and pauses only after a failure.
        `output.filling` names the branch that is being fetched. Other code calls the fetch off by
        changing it, for example when the files switch to another branch.
        """
        # The replica's state has the start of each stream, even if the disk was full. That may be
        # the only copy, so this variable keeps it after the job has ended and the replica is gone.
        logged_output: Mapping[int, bytearray] = {}
        try:
            for _ in range(FILLS_MAX):
                if output.filling != history:
                    return
                replica = self.replicas.get(job)
                if replica is not None and replica.branch.name == history:
                    logged_output = replica.job_state.output
                # `continue` means that a gap has shrunk. Anything else reaches the pause.
                for fd in (1, 2):
                    for gap_start, _ in output.log(fd).missing()[:1]:
                        # The disk may be full for a while, so a failed write is repeated too.
                        with suppress(OSError):
                            if gap_data := logged_output.get(fd, b"")[gap_start:]:
                                output.write_at(fd, gap_start, bytes(gap_data))
                                continue
                            if await self._fetch_gap(job, output, history, fd, gap_start, first):
                                continue
                        await trio.sleep(FILL_AGAIN_S)
                if not output.has_gaps:
                    self.jobs.archived.refresh(job)
                    return
        finally:
            if output.filling == history:
                output.filling = None

    async def _fetch_gap(
        self,
        job: JobId,
        output: JobOutput,
        history: bytes,
        fd: int,
        at: int,
        first: Sequence[PeerId],
    ) -> bool:
        """Fetch the output at offset `at` from any replica that has it. Return True on success."""
        # "poll" is the request with which a user follows a job. Each number is a position to read
        # from, and -1 asks for nothing. The last entry overrides the one for the wanted stream.
        # "held" includes the output that is withheld because its branch is unconfirmed.
        params = {
            "stdout": -1,
            "stderr": -1,
            "print": -1,
            "seen": -1,
            "replica": True,
            "held": True,
            "stdout" if fd == 1 else "stderr": at,
        }
        for peer in (*first, *self.queries.holders(job)[:HOLDERS_ASKED]):
            with suppress(ControlError):
                answer, body = await self.queries.request(peer, job, "poll", params)
                if output.filling != history:
                    return False
                if body and (answer.history or "") == history.hex():
                    self.write(output, fd, at, body)
                    output.place_notices(answer.notices or ())
                    return True
        return False
