"""The table of all jobs that this peer knows, and the code that writes their folders on disk.

The peer has one `JobRegistry`, which the rest of the peer uses to find jobs. A job is known in one
or more of these four ways:

- It is *led* here: this peer runs its script and hands out its tasks (`JobRegistry.led`).
- It is *hosted* here: this peer stores a replica of the job's log, which is the Raft-replicated
  record of the job's calls, results and output (`JobRegistry.hosted`).
- It is *archived* here: it has ended, and this peer keeps its results (`JobRegistry.archived`).
- It is on the *board*, which holds the latest announcement from each job's leader
  (`JobRegistry.board`).

A job's signed spec (its description) is written to its folder before the job is announced, and its
outcome is written before the end is reported.

After a restart, a job with a journal (its log on disk) continues. A `grid.connect()` job has no
journal. Its script runs in the user's own process, which the peer could not start again. If such a
job has no outcome after a restart, it is recorded as failed.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec
import trio
from msgspec.structs import replace

from dht.core.callbacks import NamesOf
from dht.core.identity import PeerId, short_id
from grid.ipc.answers.jobs import Conflict, Description, JobRow
from grid.ipc.phrases import series
from grid.peer.archive import folders
from grid.peer.archive.archive import KEEP_S, Archive, damaged
from grid.peer.archive.folders import ALONE, END, FETCHED, HISTORY, JOURNALS, LINEAGE, ArchivedJob
from grid.peer.owners import Owners
from grid.protocol import answers, codec, limits, queueing
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.job import (
    FAILED,
    FINAL,
    PENDING,
    RUNNING,
    JobId,
    JobSpec,
    Outcome,
    SignedSpec,
    Step,
)
from grid.protocol.lifecycle import WAITING, Event, Life, Phase, Role
from grid.protocol.lineage import Lineage
from grid.scheduler.job_run import JobRun
from grid.scheduler.summary import describe, logged_progress, summary
from grid.storage.disk import write_file
from grid.storage.job_output import JobOutput

if TYPE_CHECKING:
    from grid.replication.dormant import Dormant
    from grid.replication.replica import Replica
    from grid.replication.state.events import TaskFailed

RECENT_JOBS: Final = 200
"""The number of ended jobs that are put on the board at startup and appear in every list of jobs.
The most recently submitted jobs are chosen. Older jobs are listed only on request.
"""
ERRORS_KEPT_MAX: Final = 100
"""The tracebacks of at most this many failed tasks are kept after a job has ended."""
ERROR_CHARS_MAX: Final = 4_096
"""A stored traceback is cut to this many characters. Its end is kept, since it names the error."""
DEPENDENCIES_SHOWN_MAX: Final = 8
"""A description names at most this many of the jobs for which a job still waits."""
log = logging.getLogger(__name__)


class HostedJob:
    """A job whose log has a replica on this peer, or is about to have one.

    The replica of a waiting job may be *dormant*: it is closed and exists only on disk, so that a
    long queue needs no heartbeats. `replica` is then None, and `dormant` summarizes it.
    """

    def __init__(
        self, job: JobId, signed: SignedSpec, spec: JobSpec, registry: JobRegistry
    ) -> None:
        folder = registry.folder / job.hex()
        self.job = job
        self.signed = signed
        self.spec = spec
        self.folder = folder
        self.output = JobOutput(folder)
        """The job's stdout and stderr, and also its outcome and life cycle. `output.advance(event)`
        applies an event to the life cycle, which may change the phase and this peer's role.
        """
        self.replica: Replica | None = None
        self.dormant: Dormant | None = None
        """The record of the replica while that is closed."""
        self.waits_for = list(reversed(spec.after))
        """The dependencies that no leader on this peer has seen end, the latest first."""
        self._row: JobRow | None = None
        self.history = folders.read(folder / HISTORY, optional=True)
        """The name of the branch that wrote the contents of this job's stdout and stderr files.

        A branch is a separate history of the job. If a majority of the replicas is lost, the
        survivors begin a new branch. The original history has the empty name.
        """
        self.shown: Description | None = None
        """The leader's final description of the job, or None if the job has not ended."""
        self._registry = registry

    def attach(self, replica: Replica | None, dormant: Dormant | None) -> None:
        """Record that the job's replica is open, or that it is dormant."""
        self.replica = replica
        self.dormant = dormant
        self._row = None
        self.output.advance(Event.OPENED if dormant is None else Event.CLOSED)
        if dormant is not None:
            self.follow()
            # A dormant job is in a waiting phase, which `follow` normally finds in the log. Release
            # 0.11.0 doesn't record the phase there. It closes only the replicas of queued jobs, so
            # we apply `NO_ROOM`, the event that makes a job queued.
            if self.life.phase not in WAITING:
                self.output.advance(Event.NO_ROOM)

    @property
    def life(self) -> Life:
        """The job's phase (such as queued or running), and this peer's role (such as leader)."""
        return self.output.life

    @property
    def notes(self) -> queueing.Notes:
        """The key-value records in the job's log, such as its state in the queue.

        On the leader, these are only the committed ones.
        """
        if self.replica is None:
            return self.dormant.notes if self.dormant is not None else {}
        return self.replica.job_state.notes if self.replica.leads() else self.replica.latest_notes()

    def follow(self) -> None:
        """Take the job's phase from its log and its announcement, unless this peer leads it."""
        if self.life.role is Role.LEADER:
            return
        is_running = False
        if self.replica is not None:
            job_state = self.replica.job_state
            board_entry = self._registry.board.get(self.job)
            is_announced = board_entry is not None and board_entry.announcement.state == RUNNING
            # Output shows that the script runs, unless the job goes through the queue. Such a job
            # may be waiting again, with the output of an earlier start.
            has_output = any(job_state.output_length.values()) and not queueing.queues(self.spec)
            # `next_stage` is positive once the script has opened a stage.
            is_running = is_announced or has_output or job_state.next_stage > 0
        # `noted_event` returns the latest life-cycle event that the notes show.
        event = Event.SCRIPT_STARTED if is_running else queueing.noted_event(self.spec, self.notes)
        self.output.advance(event)

    def pending_dependencies(self) -> list[Step]:
        """Return the first few jobs of `--after` for which this one still waits."""
        dependencies = self.waits_for if self.life.phase is Phase.AWAITING_DEPENDENCIES else []
        pending = (
            dependency
            for dependency in dependencies
            if not self._registry.has_ended(JobId(dependency.job))
        )
        return list(islice(pending, DEPENDENCIES_SHOWN_MAX))

    @property
    def dormant_row(self) -> JobRow | None:
        """The job's row of `grid jobs` if the job is dormant, and otherwise None.

        The row is cached, because thousands of jobs may be queued.
        """
        if self.dormant is None:
            return None
        # A dependency can end without a change of phase, so a row that names one is rebuilt.
        if self._row is None or self._row.phase != self.life.phase or self._row.waits_for:
            row = summary(self.describe())
            self._row = row if answers.valid_row(row) else None
        return self._row

    def enter(self, branch: bytes, common_lengths: tuple[int, int]) -> None:
        """Switch the output files to another branch of the job.

        The output of the two branches has a common prefix. `common_lengths` gives its length in
        bytes for stdout and for stderr. The files are truncated to those lengths.
        """
        # `filling` names the branch whose missing output is being fetched from other peers.
        self.output.filling = None
        for fd, length in enumerate(common_lengths, start=1):
            self.output.log(fd).shorten(length)
        self.history = branch
        # If this write fails, the output is fetched from other peers again after a restart.
        with contextlib.suppress(OSError):
            write_file(self.folder / HISTORY, branch)

    @property
    def state(self) -> str:
        """The job's state, as announcements and JSON have it."""
        return self.output.state

    def describe(self) -> Description:
        """Return the job's description, built from its log."""
        # A description's `epoch` is the Raft term.
        description = Description(epoch=0, replicas=[self._registry.me.hex()])
        if (replica := self.replica) is not None:
            description = logged_progress(replica.job_state)
            description.epoch, description.leader = replica.term, (replica.leader or b"").hex()
            description.replicas = [peer.hex() for peer in replica.voters]
            description.branch, description.needs = (
                replica.branch.name.hex(),
                list(replica.job_state.needs),
            )
        elif (dormant := self.dormant) is not None:
            description.epoch, description.leader = dormant.term, (dormant.leader or b"").hex()
            description.replicas = [peer.hex() for peer in dormant.members]
        description.phase = self.life.phase.value
        description.waits_for = [dependency.label for dependency in self.pending_dependencies()]
        if (final_description := self.shown) is not None:
            description = replace(
                final_description,
                needs=final_description.needs or description.needs,
                branch=final_description.branch or description.branch,
            )
        return describe(self.job, self.spec, self.state, self.output.outcome, description)


KnownJob: TypeAlias = JobRun | ArchivedJob | HostedJob


def _short_ids(peers: Iterable[PeerId]) -> str:
    return series(short_id(peer) for peer in peers)


class JobRegistry:
    """The jobs that this peer leads, hosts, has archived or has heard of."""

    def __init__(
        self,
        folder: Path,
        me: PeerId,
        board: JobBoard,
        unpin: Callable[[str], None],
        pin: Callable[[str, Any], None] = lambda owner, blob: None,
        names: NamesOf = _short_ids,
        keep_s: float = KEEP_S,
        owners: Owners | None = None,
    ) -> None:
        """Create an empty registry for the job folders below `folder`.

        The archive calls `pin` to protect an ended job's files from eviction by the blob store, and
        `unpin` to release them. It keeps each job for `keep_s`.
        """
        self.folder = folder
        self.me = me
        self.board = board
        self.led: dict[JobId, JobRun] = {}
        self.hosted: dict[JobId, HostedJob] = {}
        self.archived = Archive(folder, me, pin, unpin, keep_s)
        self.ended_here: Counter[str] = Counter()
        """The number of jobs that have ended while this peer led them, by their final state."""
        self.closed = trio.lowlevel.ParkingLot()
        """Coroutines wait here for `is_open` to become false for some job."""
        self.on_archived: list[Callable[[JobId], object]] = []
        self.names = names
        """A function that formats the names of some machines for a message to the user."""
        self.owners = owners or Owners()

    # ---- recording jobs ----

    def load(self) -> None:
        """Read the job folders at startup, and put the recently ended jobs on the board."""
        self.archived.load(self._recover_folder)
        for job in reversed(self.archived.newest(RECENT_JOBS)):
            with contextlib.suppress(OSError, codec.CodecError):
                folder = f"{self.folder}/{job.hex()}"
                end = folders.decode_end(folders.read(f"{folder}/{END}"))
                self.board.hear(job, folders.read_spec(folder)[1], end, trio.current_time())

    def _recover_folder(self, folder: Path) -> bool:
        """Handle a job folder that lacks its spec or its outcome at startup.

        - A folder with a journal is left unchanged, because the job's replica will resume the job.
        - A damaged folder is reported.
        - An interrupted `grid.connect()` job is given a failed outcome.
        - Any other folder is stale and is cleared.

        Return True if the job was given an outcome.
        """
        try:
            job = folders.read_spec(str(folder))[0] if (folder / "spec").exists() else None
            if any(folder.glob(JOURNALS)):
                # The replica will resume the job, and its journal also contains the spec.
                return False
            # An ended job must have both files, and output is never written before the spec.
            if folders.has_ended(folder) or (
                job is None and folders.read(folder / "stdout", optional=True)
            ):
                raise codec.CodecError(
                    f"the job's {'spec' if job is None else 'outcome'} is missing"
                )
        except (OSError, codec.CodecError) as error:
            damaged(folder, error)
            return False
        try:
            # The empty file `ALONE` marks a `grid.connect()` job.
            if job is not None and (folder / ALONE).exists():
                why = (
                    "the peer that led the job stopped before the job ended. A job of "
                    "grid.connect() can't be resumed: run your program again"
                )
                self.save_outcome(job, Outcome(FAILED, None, why, code="leader-stopped"))
                return True
            # The job was never accepted, or only other peers store it.
            _forget_records(folder)
        except OSError as error:
            log.warning(
                "the folder of job %s can't be written: %s. To check the disk: grid doctor",
                folder.name[:8],
                error,
            )
        return False

    def begin(self, job: JobId, run: JobRun, signed: SignedSpec) -> None:
        """Register a `grid.connect()` job, which has no replicas and runs only on this peer.

        Raises OSError if its spec can't be written. The job is not registered in that case.
        """
        write_file(run.folder / ALONE, b"")
        write_file(run.folder / "spec", codec.encode(signed))
        self.led[job] = run

    def host(
        self, job: JobId, signed: SignedSpec, spec: JobSpec, lineage: Lineage = ()
    ) -> HostedJob:
        """Return the record of a hosted job, creating it and its folder on the first call.

        `lineage` is the chain of signatures that proves that this peer was made a replica.
        """
        hosted = self.hosted.get(job)
        if hosted is None:
            folder = self.folder / job.hex()
            try:
                folder.mkdir(parents=True, exist_ok=True)
                if not (folder / "spec").exists():
                    write_file(folder / "spec", codec.encode(signed))
                if lineage:
                    write_file(folder / LINEAGE, codec.encode(lineage))
            # The error is only logged. The job can continue, because its journal also contains the
            # spec and the lineage.
            except OSError as error:
                log.warning(
                    "the folder of %s can't be written: %s. "
                    "The job continues. To check the disk: grid doctor",
                    spec.name,
                    error,
                )
            hosted = self.hosted[job] = HostedJob(job, signed, spec, self)
        return hosted

    def release(self, job: JobId, keep: bool = False) -> None:
        """Stop hosting a job whose replica has been removed from this peer.

        The job's spec and output are deleted, unless the job has ended here or `keep` is true.
        """
        hosted = self.hosted.pop(job, None)
        if hosted is not None and job not in self.archived and not keep:
            _forget_records(hosted.folder)
        # The archive's index records the size and a fingerprint of each job's folder. Both are out
        # of date, because removing the replica has deleted its journal from the folder.
        self.archived.refresh(job)
        self.closed.unpark_all()

    def save_outcome(self, job: JobId, outcome: Outcome) -> None:
        """Write a job's outcome to its folder. Raises OSError."""
        write_file(self.folder / job.hex() / "outcome", codec.encode(outcome))

    def archive(self, job: JobId, spec: JobSpec, outcome: Outcome, shown: Description) -> None:
        """Move an ended job to the archive. `shown` is its final description for `grid show`."""
        run = self.led.pop(job, None)
        hosted = self.hosted.get(job)
        self.closed.unpark_all()
        archived_job = self.archived.get(job)
        # If the job is already archived, its description is replaced only if this peer led the job,
        # because the leader's description is more complete.
        if archived_job is not None and shown.leader != self.me.hex():
            return
        shown = replace(shown, leader=shown.leader or self.me.hex(), errors=self.errors(job))
        folder = self.folder / job.hex()
        folder.mkdir(parents=True, exist_ok=True)
        try:
            if not (folder / "outcome").exists():
                self.save_outcome(job, outcome)
            write_file(folder / "shown.json", answers.write(shown))
        # The job is archived anyway, but `grid show` will know less about it after a restart.
        except OSError as error:
            log.warning(
                "the folder of %s can't be written: %s. "
                "After a restart, this peer may know less about the job. See: grid doctor",
                spec.name,
                error,
            )
        # Pass the existing `JobOutput` on, because the tasks' prints exist only in its memory.
        known_job = run or hosted or archived_job
        self._write_end(job)
        self.archived.add(
            ArchivedJob(
                job,
                spec,
                outcome,
                folder,
                shown,
                known_job.output if known_job is not None else None,
            )
        )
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
        if self._write_end(job):
            self.archived.refresh(job)

    def _write_end(self, job: JobId) -> bool:
        """Save an ended job's final announcement. Return True if it differs from the saved one."""
        board_entry = self.board.get(job)
        folder = self.folder / job.hex()
        if (
            board_entry is None
            or board_entry.announcement.state not in FINAL
            or not (folder / "outcome").exists()
        ):
            return False
        end = codec.encode(board_entry.announcement)
        if end == folders.read(folder / END, optional=True):
            return False
        with contextlib.suppress(OSError):
            write_file(folder / END, end)
        return True

    def replace(self, job: JobId, outcome: Outcome, shown: Description) -> ArchivedJob:
        """Replace an archived job's outcome with that of another branch, and clear its output.

        Raises OSError.
        """
        old = self.archived[job]
        self.save_outcome(job, outcome)
        folder = self.folder / job.hex()
        write_file(folder / "shown.json", answers.write(shown))
        new = ArchivedJob(job, old.spec, outcome, folder, shown, JobOutput(folder, clear=True))
        self.archived.add(new)
        return new

    def ended(self, run: JobRun, shown: Description | None = None) -> None:
        """Archive a job that was led here and has its outcome. `shown` is as for `archive`."""
        assert run.output.outcome is not None
        self.ended_here[run.output.outcome.state] += 1
        self.archive(run.job, run.spec, run.output.outcome, shown or run.describe())

    # ---- looking jobs up ----

    def running(self, job: JobId) -> JobRun | None:
        """Return the job's run (this peer's execution of the job as its leader), or None.

        Also return None if this peer stopped being the leader before the job ended.
        """
        # A run is `abandoned` once another peer leads the job.
        run = self.led.get(job)
        return (
            run if run is not None and not (run.abandoned and run.output.outcome is None) else None
        )

    def is_open(self, job: JobId) -> bool:
        """Return whether a run or a replica here may still write to the job's folder."""
        return job in self.led or job in self.hosted

    def has_ended(self, job: JobId) -> bool:
        """Return True if this peer knows that a job has ended, or has been removed."""
        hosted = self.hosted.get(job)
        board_entry = self.board.get(job)
        # An entry on the board is `live` unless the job is known to have ended.
        if (hosted and hosted.life.phase is Phase.ENDED) or (board_entry and not board_entry.live):
            return True
        return job in self.archived or self.archived.was_removed(job)

    def count_ahead(self, hosted: HostedJob) -> int:
        """Return the number of queued jobs of the same owner that come before this one."""
        rank = queueing.rank_of(hosted.spec)
        owner = hosted.spec.owner
        queued = (each.spec for each in self.hosted.values() if each.life.phase is Phase.QUEUED)
        return sum(spec.owner == owner and queueing.rank_of(spec) < rank for spec in queued)

    def awaited(self) -> dict[bytes, dict[JobId, JobSpec]]:
        """Map each dependency of a job that has yet to start to the jobs that wait for it."""
        pending = {
            job: hosted.spec for job, hosted in self.hosted.items() if hosted.state == PENDING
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
        return self.running(job) or self.archived.get(job) or self.hosted.get(job)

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
        if known_job.output.outcome is not None:
            description.kept_until_s = self.archived.kept_until_s(
                job, known_job.output.outcome.ended_s
            )
        # A conflict is the outcome of another branch, which contradicts the accepted outcome.
        if board_entry is not None and board_entry.conflict is not None:
            description.conflicts = [
                Conflict(each.branch.hex(), each.state, each.leader.hex())
                for each in board_entry.conflicts
            ]
        return description

    def credentials(self, job: JobId) -> bytes:
        """Return the proof that this peer stores, or once stored, a replica of the job's log.

        The proof is the encoded pair of the job's `SignedSpec` and this peer's `Lineage`.
        """
        folder = self.folder / job.hex()
        parts = (folders.read(folder / name, optional=True) for name in ("spec", LINEAGE))
        return codec.encode([msgspec.Raw(part or codec.encode(())) for part in parts])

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
        hosted = self.hosted.get(job)
        return hosted.replica.job_state.failures() if hosted and hosted.replica else ()

    def known(self, also: Iterable[JobId] = ()) -> dict[JobId, JobRow]:
        """Return the rows of `grid jobs` by job id, newest first.

        The archive may be very large, so only its recent jobs and those in `also` are included.
        """
        announced_jobs = dict(self.board.entries())
        recent = self.archived.newest(RECENT_JOBS)
        return self.rows(dict.fromkeys((*announced_jobs, *recent, *also, *self.hosted, *self.led)))

    def rows(self, jobs: Collection[JobId]) -> dict[JobId, JobRow]:
        """Return the rows of those of `jobs` that this peer knows, by job id, newest first.

        A dormant job has a cached row. For any other job, a run or replica here takes precedence
        over the archive, and the archive over the job's announcement.
        """
        table: dict[JobId, JobRow] = {}
        hosted_jobs = filter(None, map(self.hosted.get, jobs))
        dormant_rows = {
            hosted_job.job: row for hosted_job in hosted_jobs if (row := hosted_job.dormant_row)
        }
        jobs = [job for job in jobs if job not in dormant_rows]
        # Each of three passes overwrites the rows of the one before: announcements, the archive,
        # and then runs and replicas.
        for job in jobs:
            if (entry := self.board.get(job)) is None:
                continue
            announcement = entry.announcement
            # `proof.voters` are the replicas at the leader's election, but the job's first leader
            # has no such proof. `spec.replicas` are those that were first chosen. Show the longer
            # list.
            replicas = max(announcement.proof.voters, entry.spec.replicas, key=len)
            description = Description(
                epoch=announcement.epoch,
                leader=entry.leader.hex(),
                replicas=[peer.hex() for peer in replicas],
            )
            table[job] = summary(describe(job, entry.spec, announcement.state, None, description))
            table[job].reachable = (
                not entry.live or trio.current_time() - entry.heard_s <= limits.JOB_FORGET_S
            )
        table |= self.archived.rows(jobs)
        for job in filter(self.is_open, jobs):
            if (known_job := self.get(job)) is None:
                continue
            row = summary(known_job.describe())
            if known_job.output.outcome is not None:
                row.kept_until_s = self.archived.kept_until_s(job, known_job.output.outcome.ended_s)
            # The replica here knows no leader, so show the announced one as unreachable.
            if not row.leader and row.state not in FINAL and job in table:
                row = replace(
                    row, leader=table[job].leader, epoch=table[job].epoch, reachable=False
                )
            table[job] = row
        for job, row in table.items():
            board_entry = self.board.get(job)
            row.conflict = board_entry is not None and board_entry.conflict is not None
        # The rows contain values from other peers, so malformed rows are dropped.
        valid_rows = [(job, row) for job, row in table.items() if answers.valid_row(row)]
        valid_rows += dormant_rows.items()
        return dict(sorted(valid_rows, key=lambda item: -item[1].submitted_s))

    def counted(self, job: JobId) -> tuple[int, int]:
        """Return a job's numbers of finished tasks and of all tasks, or (0, 0) if unknown."""
        # We prefer the replica's record to the leader's run. Just after this peer has taken over
        # the job, the replica's log knows of more tasks than the new run does.
        known_job = self.hosted.get(job) or self.get(job)
        stages = known_job.describe().stages if known_job is not None else ()
        return sum(stage.done for stage in stages), sum(stage.total for stage in stages)

    def stranded(self, connected: Collection[PeerId] = ()) -> tuple[list[KnownJob], list[JobRun]]:
        """Return the running jobs that no other machine could continue.

        The result is two lists. The jobs in the first list have their only replica on this peer.
        The second list has the `grid.connect()` jobs. Their scripts run in the user's own processes
        on this machine. `connected` has the peers to which this peer is connected.
        """
        runs = [
            run for run in self.led.values() if run.output.outcome is None and not run.abandoned
        ]
        sole_replica_jobs: list[KnownJob] = [
            run
            for run in runs
            if run.replica is not None and all(peer == self.me for peer in run.replica.voters)
        ]
        # The other members of a dormant group may all have left the grid since it closed.
        sole_replica_jobs += [
            hosted
            for hosted in self.hosted.values()
            if hosted.dormant and not any(peer in connected for peer in hosted.dormant.members)
        ]
        return sole_replica_jobs, [run for run in runs if run.replica is None]


def _text_of(failure: TaskFailed) -> str:
    return (failure.traceback or failure.message)[-ERROR_CHARS_MAX:]


def _forget_records(folder: Path) -> None:
    """Delete this peer's copy of a job's spec and output, unless the folder shows that the job
    ended.

    This function is called for jobs that are not in the archive. If such a job has ended, the
    archive must have failed to read its folder. The folder may be the only copy of the job's
    results, so it is left alone.
    """
    if folders.has_ended(folder):
        return
    for name in ("spec", "stdout", "stderr", HISTORY, LINEAGE, FETCHED, folders.TRACE):
        (folder / name).unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        folder.rmdir()
