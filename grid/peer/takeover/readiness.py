"""Finds out whether this machine can start a job, by trying to start it.

A job's leader asks for this check before it hands the job over to another machine. `grid submit -d`
also asks for the check before it tells users that they can switch off their own machine. A fixed
list of conditions would not be enough, because too much can go wrong. The job's Python may be
missing, the package index may be unreachable, the disk may be full, and the sandbox or a worker may
fail to start.

A *trial* therefore does everything that a leader does before running the script. The trial opens a
workspace (a folder with the job's Python and packages), but fetches no more input files than a
helper would. It then starts one worker process, and closes everything again. The installed packages
stay in the cache, so this machine can later take over the job quickly.

A trial runs only on request. After a failure, the answer stays "unable" until a later trial
succeeds. Each failure doubles the pause between trials, up to `RETRY_S_MAX`. The pause keeps a
waiting job from installing packages nonstop. Its limit lets the job continue soon after the cause
is fixed.

A workflow tool or a loop submits hundreds of jobs that need the same things, and a trial costs as
much as such a job. One successful trial therefore counts for all jobs like it for `TRIAL_VALID_S`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Final, cast

import trio

from dht.core.backoff import Backoff
from dht.core.bounded import BoundedTable
from dht.core.callbacks import ListPeers
from dht.core.identity import PeerId, short_id
from dht.supervision import Nursery
from grid.ipc.attempts import SCRIPT, Cause, may_repeat
from grid.peer.job_registry import JobRegistry
from grid.peer.wiring import Wiring
from grid.protocol import limits
from grid.protocol.env_encryption import decrypt_env
from grid.protocol.errors import PeerError, RefusedError, cause_of
from grid.protocol.gossip.job_board import Entry
from grid.protocol.job import JobId, JobSpec, first_leader
from grid.protocol.messages import Prepare, Prepared
from grid.scheduler.job_run import reason_for
from grid.storage.disk_health import has_room, require_room
from grid.storage.job_blobs import JobData
from grid.worker.scheduler_link import SchedulerLink
from grid.worker.workspace import Services
from grid.worker.workspace_builder import open_workspace

RETRY_S_MIN: Final = 10.0
"""The pause after the first failed trial. It is long enough for a brief network outage to end."""
RETRY_S_MAX: Final = 300.0
"""The longest pause between trials. It bounds how long a job waits after a machine is repaired."""
TRIAL_VALID_S: Final = 60.0
"""The time for which a successful trial stands for those of similar jobs."""
REASON_CHARS_MAX: Final = 1_000
"""The reason for a failure is cut to this length. That is enough for the few lines of an error from
uv, the package installer.
"""

PREPARING: Final = Prepared("preparing")
READY: Final = Prepared("ready")
log = logging.getLogger(__name__)


def unable(reason: str, cause: Cause = Cause.ERROR) -> Prepared:
    """Return the answer of a machine that can't start a job for this reason."""
    return Prepared("unable", reason[:REASON_CHARS_MAX], cause)


@dataclass
class _StartAttempts:
    """The state of this machine's attempts to start one job."""

    answer: Prepared = PREPARING
    backoff: Backoff = field(default_factory=lambda: Backoff(RETRY_S_MIN, RETRY_S_MAX))
    retry_at_s: float = -math.inf
    trial: trio.CancelScope | None = None
    """The scope of the trial that is running, if there is one."""
    interruptions: int = 0
    """The number of times that the job's script had to stop because of this machine."""


def trial_key(spec: JobSpec) -> Hashable:
    """Return a value that is equal for jobs whose trials test the same things."""
    software = spec.python, spec.lock, spec.wheels, spec.needs, spec.platforms
    # The `argv` of a batch job lists the programs of its commands.
    program = spec.argv if spec.is_batch else (spec.code, spec.inputs)
    sandbox = spec.options.network, spec.options.tags, spec.in_place, spec.linked
    return spec.submitter, software, program, sandbox


def _cancel_trial(job: JobId, record: _StartAttempts) -> None:
    if record.trial is not None:
        record.trial.cancel()


@dataclass
class Readiness:
    """Runs trials, and remembers for each job whether this machine can start it."""

    services: Services
    jobs: JobRegistry
    nursery: Nursery
    is_leaving: Callable[[], bool]
    connected: ListPeers
    withheld: Callable[[JobId, Entry], Prepared | None]
    """A function that answers in place of a trial, if the job must stay on the older machines."""

    def __post_init__(self) -> None:
        self._records = BoundedTable[JobId, _StartAttempts](limits.JOBS_KNOWN_MAX, _cancel_trial)
        self._valid_until_s = BoundedTable[Hashable, float](limits.JOBS_KNOWN_MAX)
        self.jobs.board.listeners.append(self._forget_if_over)

    def declare(self, wiring: Wiring) -> None:
        """Answer the leaders' requests to prepare a job."""
        wiring.request(Prepare, self.answer)

    def answer(self, peer: PeerId, request: Prepare) -> Prepared:
        """Answer another peer's request to prepare a job.

        Raises RefusedError unless that peer leads the job or has submitted it.
        """
        job = JobId(request.job)
        entry = self.jobs.announced(job)
        if entry is None or not entry.live or peer not in (entry.leader, first_leader(entry.spec)):
            raise RefusedError(
                "only a running job's leader or submitter may ask a peer to prepare the job"
            )
        # Check the job's encryption key before the trial. A wrong key is the sender's fault, and
        # must not make this machine count as unable to start the job.
        decrypt_env(entry.spec, request.key)
        # A trial would install the packages of a shell that this machine could only ever end.
        if self.services.only_leads(entry.spec) and not self.services.has_calls(job):
            return unable("it has --no-work")
        return self.withheld(job, entry) or self.check(job, entry.spec, request.key)

    def check(self, job: JobId, spec: JobSpec, key: bytes) -> Prepared:
        """Return whether this machine is ready for the job, unable to start it, or still preparing.

        If a trial is due, start it in the background. `key` decrypts the job's environment
        variables.
        """
        if refusal := self.services.refusal(spec):
            return unable(refusal.reason)
        if self.is_leaving():
            return unable("the machine is leaving the grid")
        has_valid_trial = trio.current_time() < self._valid_until_s.get(trial_key(spec), -math.inf)
        # A similar job's trial counts only if this job has no trial or failure of its own.
        if has_valid_trial and job not in self._records and has_room(self.services.store):
            return READY
        record = self._records.setdefault(job, _StartAttempts())
        if (
            record.answer != READY
            and record.trial is None
            and trio.current_time() >= record.retry_at_s
        ):
            record.trial = trio.CancelScope()
            self.nursery.start_soon(self._run_trial, job, spec, key, record, record.trial)
        return record.answer

    def is_in_doubt(self, job: JobId) -> bool:
        """Return True if the job's last start here failed, or its first trial is unfinished."""
        return job in self._records and self._records[job].answer != READY

    def failed(self, job: JobId, error: Exception) -> str:
        """Record that the job could not be started here, and postpone the next trial.

        Return the reason for the user.
        """
        reason, inner = reason_for(job, error), cause_of(error)
        log.warning(
            "job %s can't start here: %s. For the job's state, type: grid explain %s",
            short_id(job),
            reason,
            short_id(job),
        )
        self._valid_until_s.clear()
        record = self._records.setdefault(job, _StartAttempts())
        record.answer = unable(reason, inner.cause if isinstance(inner, PeerError) else Cause.ERROR)
        # A successful trial doesn't reset the pause. A fault may occur only in a real start, and
        # not in a trial. Two machines with that fault would each pass the trial, fail to start the
        # job, and hand it to the other. The growing pause slows that cycle down.
        record.retry_at_s = trio.current_time() + record.backoff.take()
        return reason

    def interrupted(self, job: JobId) -> None:
        """Count a failure that stopped the job's running script. Call this after `failed`."""
        record = self._records[job]
        record.interruptions += 1
        if self.has_given_up(job):
            record.retry_at_s = math.inf

    def has_given_up(self, job: JobId) -> bool:
        """Return True if the job was interrupted here so often that it gets no further trial."""
        times = self._records[job].interruptions if job in self._records else 0
        return not may_repeat(SCRIPT, Cause.MACHINE_FAILED, times)

    def _forget_if_over(self, job: JobId) -> None:
        entry = self.jobs.announced(job)
        if job in self._records and (entry is None or not entry.live):
            _cancel_trial(job, self._records.pop(job))

    async def _run_trial(
        self, job: JobId, spec: JobSpec, key: bytes, record: _StartAttempts, scope: trio.CancelScope
    ) -> None:
        try:
            with scope:
                await self._start_a_worker(job, spec, key)
                record.answer = READY
                self._valid_until_s.renew(trial_key(spec), trio.current_time() + TRIAL_VALID_S)
        except Exception as error:
            self.failed(job, error)
        finally:
            record.trial = None

    async def _start_a_worker(self, job: JobId, spec: JobSpec, key: bytes) -> None:
        services = self.services
        require_room(services.store)

        async def holders(blob: bytes) -> list[PeerId]:
            entry = self.jobs.announced(job)
            listed_holders: Sequence[PeerId] = (
                entry.holders[: limits.HOLDERS_MAX] if entry is not None else ()
            )
            # A pack is a blob with input files. Large inputs are spread over all machines, so any
            # connected peer may have a pack. Other blobs are sought only on `entry.holders`, the
            # peers that store the job's log.
            is_pack = data.inputs is not None and blob in data.inputs.manifest.packs
            others = self.connected() if is_pack else ()
            return [
                peer for peer in dict.fromkeys([*listed_holders, *others]) if peer != services.me
            ]

        data = JobData(job, services.store, services.fetcher, holders, services.count_slots)
        # This peer might be running tasks of the job in another workspace. Files are pinned
        # (protected from eviction) under an owner's name, and are released by that name. The trial
        # uses a name of its own, so that closing its workspace doesn't release the other
        # workspace's files.
        data.owner = f"trial:{job.hex()}"
        no_scheduler = cast(SchedulerLink, None)  # No task is queued, so nothing is reported.
        async with trio.open_nursery() as nursery:
            # The 0 takes the place of the leader's term, and marks the workspace as a trial's.
            async with open_workspace(
                job, spec, services, no_scheduler, data, 0, nursery, key=key
            ) as workspace:
                await workspace.processes.start_worker()
            nursery.cancel_scope.cancel()
