"""The table of all jobs that this peer knows.

The peer has one `JobRegistry`, which the rest of the peer uses to find jobs. A job is known in one
or more of these four ways:

- It is *led* here: this peer runs its script and hands out its tasks.
- It is *hosted* here: this peer stores a replica of the job's log, which is the Raft-replicated
  record of the job's calls, results and output.
- It is *archived* here: it has ended, and this peer keeps its results.
- It is *announced*: this peer has the latest announcement from the job's leader.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import trio
from msgspec.structs import replace

from dht.core.callbacks import NamesOf
from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Conflict, Description
from grid.ipc.wire import CHECK_STAGE
from grid.peer.archive import folders
from grid.peer.archive.archive import Archive
from grid.peer.archive.folders import END, ArchivedJob
from grid.peer.hosted_job import HostedJob
from grid.peer.job_folders import JobFolders, forget_records
from grid.peer.owners import Owners
from grid.protocol import codec, queueing
from grid.protocol.gossip.job_board import Entry, JobBoard
from grid.protocol.job import (
    PENDING,
    JobId,
    JobSpec,
    Outcome,
    SignedSpec,
)
from grid.protocol.lifecycle import Phase
from grid.protocol.lineage import Lineage
from grid.scheduler.job_life import JobLife
from grid.scheduler.job_run import JobRun

if TYPE_CHECKING:
    from grid.replication.state.events import TaskFailed

RECENT_JOBS: Final = 200
"""The number of ended jobs that are put on the board at startup and appear in every list of jobs.
The most recently submitted jobs are chosen. Older jobs are listed only on request.
"""
ERRORS_KEPT_MAX: Final = 100
"""The tracebacks of at most this many failed tasks are kept after a job has ended."""
ERROR_CHARS_MAX: Final = 4_096
"""A stored traceback is cut to this many characters. Its end is kept, since it names the error."""
KnownJob: TypeAlias = JobRun | ArchivedJob | HostedJob


class JobRegistry:
    """The jobs that this peer leads, hosts, has archived or has heard of."""

    def __init__(
        self,
        folder: Path,
        me: PeerId,
        board: JobBoard,
        archive: Archive,
        names: NamesOf,
        owners: Owners,
    ) -> None:
        """Create an empty registry for the job folders below `folder`."""
        self.folders = JobFolders(folder)
        self.me = me
        self.board = board
        self.needs = board.needs
        """The release and the traits of each job, and this peer's release."""
        self._led: dict[JobId, JobRun] = {}
        self._hosted: dict[JobId, HostedJob] = {}
        self.archived = archive
        self.ended_here: Counter[str] = Counter()
        """The number of jobs that have ended while this peer led them, by their final state."""
        self.closed = trio.lowlevel.ParkingLot()
        """Coroutines wait here for `is_open` to become false for some job."""
        self.on_archived: list[Callable[[JobId], object]] = []
        self.names = names
        """A function that formats the names of some machines for a message to the user."""
        self.owners = owners

    # ---- recording jobs ----

    def load(self) -> None:
        """Read the job folders at startup, and put the recently ended jobs on the board."""
        self.archived.load(self.folders.recover)
        for job in reversed(self.archived.newest(RECENT_JOBS)):
            with contextlib.suppress(OSError, codec.CodecError):
                folder = str(self.folders.of(job))
                end = folders.decode_end(folders.read(f"{folder}/{END}"))
                self.board.hear(job, folders.read_spec(folder)[1], end, trio.current_time())

    def begin(self, job: JobId, run: JobRun, signed: SignedSpec) -> None:
        """Register a `grid.connect()` job, which has no replicas and runs only on this peer.

        Raises OSError if its spec can't be written. The job is not registered in that case.
        """
        self.folders.create_unreplicated(job, signed)
        self._led[job] = run

    def add_run(self, run: JobRun) -> None:
        """Register the run of a hosted job."""
        self._led[run.job] = run

    def remove_run(self, job: JobId) -> None:
        """Forget a job's run, which is over."""
        self._led.pop(job, None)

    def host(
        self, job: JobId, signed: SignedSpec, spec: JobSpec, lineage: Lineage = ()
    ) -> HostedJob:
        """Return the record of a hosted job, creating it and its folder on the first call.

        `lineage` is the chain of signatures that proves that this peer was made a replica.
        """
        hosted = self._hosted.get(job)
        if hosted is None:
            self.folders.create(job, signed, spec.name, lineage)
            hosted = self._hosted[job] = HostedJob(
                job, signed, spec, self.folders.of(job), self.me, self.board, self.has_ended
            )
        return hosted

    def release(self, job: JobId, keeps_files: bool = False) -> None:
        """Stop hosting a job whose replica has been removed from this peer.

        The job's spec and output are deleted, unless the job has ended here or `keeps_files` is
        true.
        """
        hosted = self._hosted.pop(job, None)
        if hosted is not None and job not in self.archived and not keeps_files:
            forget_records(hosted.folder)
        # The archive's index records the size and a fingerprint of each job's folder. Both are out
        # of date, because removing the replica has deleted its journal from the folder.
        self.archived.refresh(job)
        self.closed.unpark_all()

    def archive(self, job: JobId, spec: JobSpec, outcome: Outcome, shown: Description) -> None:
        """Move an ended job to the archive. `shown` is its final description for `grid show`."""
        run = self._led.pop(job, None)
        hosted = self._hosted.get(job)
        self.closed.unpark_all()
        archived_job = self.archived.get(job)
        # If the job is already archived, its description is replaced only if this peer led the job,
        # because the leader's description is more complete.
        if archived_job is not None and shown.leader != self.me.hex():
            return
        shown = replace(shown, leader=shown.leader or self.me.hex(), errors=self.errors(job))
        self.folders.save_results(job, spec.name, outcome, shown)
        self.folders.save_end(job, self.board.get(job))
        # Pass the existing `JobLife` on, because the tasks' prints exist only in its memory.
        known_job = run or hosted or archived_job
        life = known_job.life if known_job is not None else None
        self.archived.add(ArchivedJob(job, spec, outcome, self.folders.of(job), shown, life))
        for listener in self.on_archived:
            listener(job)

    def adopt(
        self,
        job: JobId,
        signed: SignedSpec,
        spec: JobSpec,
        outcome: Outcome,
        shown: Description,
        since_s: float | None = None,
    ) -> None:
        """Archive an ended job of which this peer has no replica, without the script's output.

        `since_s` is the Unix time at which its retention period began, if that is known.
        """
        # The job is hosted for a moment only, because that creates its folder and writes its spec.
        folder = self.host(job, signed, spec).folder
        try:
            if since_s is not None:
                folders.kept_since(str(folder), max(0.0, since_s))
            self.archive(job, spec, outcome, shown)
        finally:
            self.release(job)

    def keep_end(self, job: JobId) -> None:
        """Save the announcement of a job's end.

        Another branch (a separate history of the job) may have ended differently. This peer detects
        such a conflict by comparing the announcement with those of other peers. Saving the
        announcement makes that possible even after a restart.
        """
        if self.folders.save_end(job, self.board.get(job)):
            self.archived.refresh(job)

    def replace(self, job: JobId, outcome: Outcome, shown: Description) -> ArchivedJob:
        """Replace an archived job's outcome with that of another branch, and clear its output.

        Raises OSError.
        """
        old = self.archived[job]
        self.folders.save_outcome(job, outcome)
        self.folders.save_description(job, shown)
        folder = self.folders.of(job)
        new = ArchivedJob(job, old.spec, outcome, folder, shown, JobLife(folder, clear=True))
        self.archived.add(new)
        return new

    def ended(self, run: JobRun, shown: Description | None = None) -> None:
        """Archive a job that was led here and has its outcome. `shown` is as for `archive`."""
        assert run.life.outcome is not None
        self.ended_here[run.life.outcome.state] += 1
        self.archive(run.job, run.spec, run.life.outcome, shown or run.describe())

    # ---- looking jobs up ----

    def run_of(self, job: JobId) -> JobRun | None:
        """Return the job's run here, even if that is abandoned and only cleaning up."""
        return self._led.get(job)

    def runs(self) -> list[JobRun]:
        """Return the runs of all jobs that are led here."""
        return list(self._led.values())

    def has_run(self, job: JobId) -> bool:
        """Return True if the job has a run here. One from `grid.connect` has a run and no role."""
        return job in self._led

    def has_calls(self, job: JobId) -> bool:
        """Return True if the job's replica is open here, and its log has tasks."""
        hosted = self.hosted_job(job)
        return bool(hosted and hosted.replica and hosted.replica.job_state.has_calls)

    def hosted_job(self, job: JobId) -> HostedJob | None:
        """Return the record of a job that has a replica here."""
        return self._hosted.get(job)

    def hosted_jobs(self) -> Collection[HostedJob]:
        """Return a view of all jobs that have a replica here."""
        return self._hosted.values()

    def hosts(self, job: JobId) -> bool:
        """Return True if the job has a replica here, open or dormant."""
        return job in self._hosted

    def open_jobs(self) -> list[JobId]:
        """Return the jobs that are hosted or led here. A job may be listed twice."""
        return [*self._hosted, *self._led]

    def archived_job(self, job: JobId) -> ArchivedJob | None:
        """Return an ended job whose results this peer keeps."""
        return self.archived.get(job)

    def is_archived(self, job: JobId) -> bool:
        """Return True if this peer keeps the job's results."""
        return job in self.archived

    def was_removed(self, job: JobId) -> bool:
        """Return True if the job has expired, or was evicted or forgotten, on this peer."""
        return self.archived.was_removed(job)

    def announced(self, job: JobId) -> Entry | None:
        """Return the job's highest-ranking announcement."""
        return self.board.get(job)

    def announcements(self) -> list[tuple[JobId, Entry]]:
        """Return each announced job with its highest-ranking announcement."""
        return self.board.entries()

    def running(self, job: JobId) -> JobRun | None:
        """Return the job's run (this peer's execution of the job as its leader), or None.

        Also return None if this peer stopped being the leader before the job ended.
        """
        run = self._led.get(job)
        return run if run is not None and not (run.abandoned and run.life.outcome is None) else None

    def is_open(self, job: JobId) -> bool:
        """Return whether a run or a replica here may still write to the job's folder."""
        return job in self._led or job in self._hosted

    def has_ended(self, job: JobId) -> bool:
        """Return True if this peer knows that a job has ended, or has been removed."""
        hosted = self._hosted.get(job)
        board_entry = self.board.get(job)
        if (hosted and hosted.life.phase is Phase.ENDED) or (board_entry and not board_entry.live):
            return True
        return job in self.archived or self.archived.was_removed(job)

    def count_ahead(self, hosted: HostedJob) -> int:
        """Return the number of queued jobs of the same owner that come before this one."""
        rank = queueing.rank_of(hosted.spec)
        owner = hosted.spec.owner
        queued = (each.spec for each in self._hosted.values() if each.life.phase is Phase.QUEUED)
        return sum(spec.owner == owner and queueing.rank_of(spec) < rank for spec in queued)

    def awaited(self) -> dict[bytes, dict[JobId, JobSpec]]:
        """Map each dependency of a job that has yet to start to the jobs that wait for it."""
        pending = {
            job: hosted.spec for job, hosted in self._hosted.items() if hosted.life.state == PENDING
        }
        for job, board_entry in self.board.entries():
            if board_entry.announcement.state == PENDING:
                pending[job] = board_entry.spec
        dependents: dict[bytes, dict[JobId, JobSpec]] = {}
        for job, spec in pending.items():
            for dependency in spec.after:
                dependents.setdefault(dependency.job, {})[job] = spec
        return dependents

    def get(self, job: JobId) -> KnownJob | None:
        """Return the most informative record of a job that is led, archived or hosted here."""
        return self.running(job) or self.archived.get(job) or self._hosted.get(job)

    def owner_of(self, job: JobId) -> bytes | None:
        """Return the owner of a job that this peer has, had or has heard of, and otherwise None."""
        if (archive_entry := self.archived.entry_of(job)) is not None:
            return archive_entry.owner
        record = self.get(job) or self.board.get(job)
        return None if record is None else record.spec.owner

    def describe(self, job: JobId) -> Description:
        """Return a job's description, which is empty if `get` doesn't find the job."""
        known_job = self.get(job)
        board_entry = self.board.get(job)
        if known_job is None:
            return Description()
        description = known_job.describe()
        if known_job.life.outcome is not None:
            description.kept_until_s = self.archived.kept_until_s(
                job, known_job.life.outcome.ended_s
            )
            description.is_fetched = self.archived.is_fetched(job)
            awaits_download = description.files > 0 and not description.is_fetched
            description.kept_until_fetched = self.archived.spares(awaits_download)
        # A conflict is the outcome of another branch, which contradicts the accepted outcome.
        if board_entry is not None and board_entry.conflict is not None:
            description.conflicts = [
                Conflict(each.branch.hex(), each.state, each.leader.hex())
                for each in board_entry.conflicts
            ]
        return description

    def error_of(self, job: JobId, stage: int, index: int) -> str:
        """Return the traceback of a failed task, or "" if no failure of that task is known."""
        if (ended := self.archived.get(job)) is not None:
            return ended.errors.get(f"{stage}:{index}", "")
        failures = (
            each for each in self._failures(job) if (each.stage, each.index) == (stage, index)
        )
        return next(map(_text_of, failures), "")

    def errors(self, job: JobId) -> dict[str, str]:
        """Return the tracebacks of a job's first failed tasks, keyed by "stage:index"."""
        if (ended := self.archived.get(job)) is not None:
            return ended.errors
        return {
            f"{each.stage}:{each.index}": _text_of(each)
            for each in islice(self._failures(job), ERRORS_KEPT_MAX)
        }

    def _failures(self, job: JobId) -> Iterable[TaskFailed]:
        hosted = self._hosted.get(job)
        if hosted is None or hosted.replica is None:
            return ()
        state = hosted.replica.job_state
        checks = {index for index, stage in state.stages.items() if stage.name == CHECK_STAGE}
        return (each for each in state.failures() if each.stage not in checks)

    def counted(self, job: JobId) -> tuple[int, int]:
        """Return a job's numbers of finished tasks and of all tasks, or (0, 0) if unknown."""
        # We prefer the replica's record to the leader's run. Just after this peer has taken over
        # the job, the replica's log knows of more tasks than the new run does.
        known_job = self._hosted.get(job) or self.get(job)
        stages = known_job.describe().stages if known_job is not None else ()
        return sum(stage.done for stage in stages), sum(stage.total for stage in stages)

    def stranded(self, connected: Collection[PeerId] = ()) -> tuple[list[KnownJob], list[JobRun]]:
        """Return the running jobs that no other machine could continue.

        The result is two lists. The jobs in the first list have their only replica on this peer.
        The second list has the `grid.connect()` jobs. Their scripts run in the user's own processes
        on this machine. `connected` has the peers to which this peer is connected.
        """
        runs = [run for run in self._led.values() if run.life.outcome is None and not run.abandoned]
        sole_replica_jobs: list[KnownJob] = [
            run
            for run in runs
            if run.replica is not None and all(peer == self.me for peer in run.replica.voters)
        ]
        # The other members of a dormant group may all have left the grid since it closed.
        sole_replica_jobs += [
            hosted
            for hosted in self._hosted.values()
            if hosted.closed_replica
            and not any(peer in connected for peer in hosted.closed_replica.members)
        ]
        return sole_replica_jobs, [run for run in runs if run.replica is None]


def _text_of(failure: TaskFailed) -> str:
    return (failure.traceback or failure.message)[-ERROR_CHARS_MAX:]
