"""Finds out whether this machine can start a job, by trying it.

No list of conditions could answer that question. The job's Python may be missing, the package index
may be out of reach, the disk may be full, and the sandbox or a worker may refuse to start. A trial
therefore does all that a leader does before it runs the script: it opens a workspace with the job's
Python, packages and input files, starts one worker, and closes everything again. The installed
packages stay in the cache, so a later takeover is quick.

A trial runs only when somebody asks. After a failure the answer stays "unable" until a later trial
succeeds, and the pause between trials doubles. A job that waits for days thus causes few
installations, and still goes on by itself when the cause has gone.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, cast

import trio

from dht.core.identity import PeerId
from dht.supervision import Nursery
from grid.peer.job_registry import JobRegistry
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.messages import Prepare, Prepared
from grid.protocol.sealing import unseal
from grid.scheduler.job_run import reason_for
from grid.storage.job_blobs import JobData
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.workspace import Services, open_workspace

RETRY_S_MIN: Final = 10.0
"""The pause after the first failure. A network that was only briefly gone is back by then."""
RETRY_S_MAX: Final = 300.0
"""The longest pause, and so the longest that a job still waits after its machine was repaired."""
REASON_CHARS_MAX: Final = 1_000
"""A reason is cut to this length, which holds the few lines with which uv explains a failure."""

PREPARING: Final = Prepared("preparing")
READY: Final = Prepared("ready")
log = logging.getLogger(__name__)


def unable(reason: str) -> Prepared:
    """Return the answer of a machine that can't start a job for this reason."""
    return Prepared("unable", reason[:REASON_CHARS_MAX])


@dataclass
class _Record:
    """The result of this machine's attempts at one job."""

    answer: Prepared = PREPARING
    pause_s: float = 0.0
    retry_at_s: float = -math.inf
    trial: trio.CancelScope | None = None
    """The scope of the trial that is running, if there is one."""
    interruptions: int = 0
    """The number of times that this machine gave up the job after its script had started."""


@dataclass
class Readiness:
    """This machine's ability to start each of the jobs that it was asked about."""

    services: Services
    jobs: JobRegistry
    nursery: Nursery
    is_leaving: Callable[[], bool]
    _records: dict[JobId, _Record] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        self.jobs.board.listeners.append(self._forget_if_over)

    def answer(self, peer: PeerId, request: Prepare) -> Prepared:
        """Answer another peer. Raises RefusedError unless it leads the job or has submitted it."""
        job = JobId(request.job)
        entry = self.jobs.board.get(job)
        if entry is None or not entry.live or peer not in (entry.leader, first_leader(entry.spec)):
            raise RefusedError(
                "only the leader or the submitter of a running job may have it prepared"
            )
        unseal(entry.spec, request.key)  # A wrong key is the sender's fault, not this machine's.
        return self.check(job, entry.spec, request.key)

    def check(self, job: JobId, spec: JobSpec, key: bytes) -> Prepared:
        """Return what is known so far, and begin a trial in the background if one is due."""
        if refusal := self.services.refusal(spec):
            return unable(refusal.reason)
        if self.is_leaving():
            return unable("it is leaving the grid")
        record = self._record(job)
        if (
            record.answer != READY
            and record.trial is None
            and trio.current_time() >= record.retry_at_s
        ):
            record.trial = trio.CancelScope()
            self.nursery.start_soon(self._try, job, spec, key, record, record.trial)
        return record.answer

    def is_in_doubt(self, job: JobId) -> bool:
        """Return True if the last attempt to start the job here failed, or its first trial is
        running.
        """
        return job in self._records and self._records[job].answer != READY

    def failed(self, job: JobId, reason: str) -> None:
        """Record that the job could not be started here, and put off the next trial."""
        log.warning("job %s can't start here: %s", job.hex()[:8], reason)
        record = self._record(job)
        record.answer = unable(reason)
        # A success doesn't shorten the pause. Otherwise a fault that only the real start meets
        # would send the job back and forth between two machines at full speed.
        record.pause_s = min(max(2 * record.pause_s, RETRY_S_MIN), RETRY_S_MAX)
        record.retry_at_s = trio.current_time() + record.pause_s

    def count_interruption(self, job: JobId) -> int:
        """Record that the running script had to be given up here. Return how often that
        happened.
        """
        record = self._record(job)
        record.interruptions += 1
        return record.interruptions

    def _record(self, job: JobId) -> _Record:
        if job not in self._records and len(self._records) >= limits.JOBS_KNOWN_MAX:
            self._forget(next(iter(self._records)))
        return self._records.setdefault(job, _Record())

    def _forget_if_over(self, job: JobId) -> None:
        entry = self.jobs.board.get(job)
        if job in self._records and (entry is None or not entry.live):
            self._forget(job)

    def _forget(self, job: JobId) -> None:
        if trial := self._records.pop(job).trial:
            trial.cancel()

    async def _try(
        self, job: JobId, spec: JobSpec, key: bytes, record: _Record, scope: trio.CancelScope
    ) -> None:
        try:
            with scope:
                await self._start_a_worker(job, spec, key)
                record.answer = READY
        except Exception as error:
            self.failed(job, reason_for(job, error))
        finally:
            record.trial = None

    async def _start_a_worker(self, job: JobId, spec: JobSpec, key: bytes) -> None:
        services = self.services

        async def holders(blob: bytes) -> list[PeerId]:
            entry = self.jobs.board.get(job)
            known: Sequence[PeerId] = (
                entry.holders[: limits.HOLDERS_MAX] if entry is not None else ()
            )
            return [peer for peer in known if peer != services.me]

        data = JobData(job, services.store, services.fetcher, holders)
        # This peer may be helping with the job meanwhile. Closing the trial must not release the
        # blobs of that other workspace.
        data.owner = f"trial:{job.hex()}"
        no_scheduler = cast(SchedulerLink, None)  # No task is queued, so nothing is reported.
        async with trio.open_nursery() as nursery:
            async with open_workspace(
                job, spec, services, no_scheduler, data, 0, nursery, leads=True, key=key
            ) as workspace:
                await workspace.processes.start_worker()
            nursery.cancel_scope.cancel()
