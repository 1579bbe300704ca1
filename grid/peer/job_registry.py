"""All jobs that this peer knows: led here, hosted (with a replica of their log), archived, or only
heard of.

A job's folder has its signed spec before the job is announced, and its outcome before anyone is
told. A job that was driven by a process of this machine and has no outcome after a restart has
failed. A job with a journal goes on.
"""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Callable, Iterable
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec
import trio

from dht.core.identity import PeerId
from grid.peer.archive import folders
from grid.peer.archive.archive import Archive, damaged
from grid.peer.archive.folders import ALONE, END, FETCHED, HISTORY, JOURNALS, LINEAGE, ArchivedJob
from grid.protocol import answers, codec, limits
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.job import FAILED, FINAL, PENDING, RUNNING, JobId, JobSpec, Outcome, SignedSpec
from grid.protocol.lineage import Lineage
from grid.protocol.messages import Announcement
from grid.scheduler.job_run import JobRun
from grid.scheduler.summary import describe, peers_of, stages_of, summary
from grid.storage.disk import write_file
from grid.storage.job_output import JobOutput

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.replication.state.events import TaskFailed
    from grid.replication.state.records import StageRecord

RECENT_JOBS: Final = 200
"""The newest ended jobs are on the board and in every list. Older ones are listed on request."""
ERRORS_KEPT_MAX: Final = 100
"""Failed tasks of an ended job whose errors are kept."""
ERROR_CHARS_MAX: Final = 4_096
"""Of a traceback the end says most."""
log = logging.getLogger(__name__)


class HostedJob:
    """A job whose log has a replica here, or is about to have one."""

    def __init__(self, job: JobId, spec: JobSpec, folder: Path, me: PeerId) -> None:
        self.job = job
        self.spec = spec
        self.folder = folder
        self.output = JobOutput(folder)
        self.replica: Replica | None = None
        self.history = folders.read(folder / HISTORY, optional=True)
        """The branch whose output the files have."""
        self.shown: dict[str, Any] | None = None
        """How its leader described it at its end, as the log has it."""
        self._me = me

    def enter(self, branch: bytes, same: tuple[int, int]) -> None:
        """Go over to another branch's output. same: how much of stdout and stderr both have."""
        self.output.filling = None
        for fd, length in enumerate(same, start=1):
            self.output.log(fd).shorten(length)
        self.history = branch
        # after a restart the output would be fetched from others
        with contextlib.suppress(OSError):
            write_file(self.folder / HISTORY, branch)

    @property
    def state(self) -> str:
        """The job's state as its log shows it: it is running once it has done something."""
        log = self.replica.job_state if self.replica is not None else None
        begun = log is not None and bool(log.stages or any(log.output_length.values()))
        return RUNNING if self.output.state == PENDING and begun else self.output.state

    def describe(self) -> dict[str, Any]:
        """Return the object of `grid show --json`, as the log has it."""
        known: dict[str, Any] = {"epoch": 0, "replicas": [self._me.hex()]}
        if self.replica is not None:
            known = {
                "epoch": self.replica.term,
                "leader": self.replica.leader.hex() if self.replica.leader is not None else "",
                "replicas": [peer.hex() for peer in self.replica.voters],
                "branch": self.replica.branch.name.hex(),
                "needs": self.replica.job_state.needs,
                "stages": stages_of(self.replica.job_state),
                "peers": peers_of(self.replica.job_state),
            }
        return describe(
            self.job, self.spec, self.state, self.output.outcome, known | (self.shown or {})
        )


KnownJob: TypeAlias = JobRun | ArchivedJob | HostedJob


class JobRegistry:
    """The jobs, and their folders."""

    def __init__(
        self,
        folder: Path,
        me: PeerId,
        board: JobBoard,
        unpin: Callable[[str], None],
        pin: Callable[[str, Any], None] = lambda owner, blob: None,
    ) -> None:
        """`pin` and `unpin` keep and give up the files of ended jobs in the blob store."""
        self.folder = folder
        self.me = me
        self.board = board
        self.led: dict[JobId, JobRun] = {}
        self.hosted: dict[JobId, HostedJob] = {}
        self.archived = Archive(folder, me, pin, unpin)
        self.closed = trio.lowlevel.ParkingLot()
        """Wakes those who wait for `is_open` to turn false."""
        self.why_leaderless: Callable[[JobId], str] = lambda job: ""
        """Returns why a hosted job has no leader, for people; "": nothing special."""
        self.names: Callable[[Iterable[PeerId]], str] = lambda peers: " and ".join(
            peer.hex()[:8] for peer in peers
        )
        """Returns the names of machines for people."""

    # ---- keeping ----

    def load(self) -> None:
        """Read the folders of earlier runs."""
        self.archived.load(self._settle)
        for job in reversed(self.archived.newest(RECENT_JOBS)):
            with contextlib.suppress(OSError, codec.CodecError):
                folder = f"{self.folder}/{job.hex()}"
                end = codec.decode(folders.read(f"{folder}/{END}"), Announcement)
                self.board.hear(job, folders.read_spec(folder)[1], end, trio.current_time())

    def _settle(self, folder: Path) -> bool:
        """Deal with a folder that lacks a spec or an outcome. Return whether its job has ended
        now.
        """
        try:
            job = folders.read_spec(str(folder))[0] if (folder / "spec").exists() else None
            if any(folder.glob(JOURNALS)):
                return False  # its replica goes on, and has the spec, too
            if folders.has_ended(folder) or (
                job is None and folders.read(folder / "stdout", optional=True)
            ):
                raise codec.CodecError(f"its {'spec' if job is None else 'outcome'} is missing")
        except (OSError, codec.CodecError) as error:
            damaged(folder, error)
            return False
        try:
            if job is not None and (folder / ALONE).exists():
                why = "the peer that led the job stopped before it ended"
                self.save_outcome(job, Outcome(FAILED, None, why, code="leader-stopped"))
                return True
            _forget_records(folder)  # it was never accepted, or others hold it
        except OSError as error:
            log.warning("the folder of job %s can't be written now: %s", folder.name[:8], error)
        return False

    def begin(self, job: JobId, run: JobRun, signed: SignedSpec) -> None:
        """Take up a job that lives on this peer alone, once its spec is on disk. Raises OSError."""
        write_file(run.folder / ALONE, b"")
        write_file(run.folder / "spec", codec.encode(signed))
        self.led[job] = run

    def host(
        self, job: JobId, signed: SignedSpec, spec: JobSpec, lineage: Lineage = ()
    ) -> HostedJob:
        """Return the job as hosted here, from now on if it was not yet."""
        hosted = self.hosted.get(job)
        if hosted is None:
            folder = self.folder / job.hex()
            try:
                folder.mkdir(parents=True, exist_ok=True)
                if not (folder / "spec").exists():
                    write_file(folder / "spec", codec.encode(signed))
                if lineage:
                    write_file(folder / LINEAGE, codec.encode(lineage))
            except OSError as error:  # the log's own record has it, too
                log.warning("the folder of %s can't be written: %s", spec.name, error)
            hosted = self.hosted[job] = HostedJob(job, spec, folder, self.me)
        return hosted

    def release(self, job: JobId, keep: bool = False) -> None:
        """Forget a job whose log is not kept here any more. keep: leave its files in place."""
        hosted = self.hosted.pop(job, None)
        if hosted is not None and job not in self.archived and not keep:
            _forget_records(hosted.folder)
        self.archived.refresh(job)  # its journal is gone
        self.closed.unpark_all()

    def save_outcome(self, job: JobId, outcome: Outcome) -> None:
        """Write how a job ended to its folder. Raises OSError."""
        write_file(self.folder / job.hex() / "outcome", codec.encode(outcome))

    def archive(self, job: JobId, spec: JobSpec, outcome: Outcome, shown: dict[str, Any]) -> None:
        """Keep how a job ended, and how it was described then."""
        run, hosted = self.led.pop(job, None), self.hosted.get(job)
        self.closed.unpark_all()
        known = self.archived.get(job)
        if known is not None and shown.get("leader") != self.me.hex():  # who led it knows more
            return
        shown = {
            **shown,
            "leader": shown.get("leader") or self.me.hex(),
            "errors": self._errors(job),
        }
        folder = self.folder / job.hex()
        folder.mkdir(parents=True, exist_ok=True)
        try:
            if not (folder / "outcome").exists():
                self.save_outcome(job, outcome)
            write_file(folder / "shown.json", json.dumps(shown).encode())
        except OSError as error:  # then `grid show` has less to say after a restart
            log.warning("the folder of %s can't be written: %s", spec.name, error)
        source = run or hosted or known
        self._write_end(job)
        self.archived.add(
            ArchivedJob(
                job, spec, outcome, folder, shown, source.output if source is not None else None
            )
        )

    def keep_end(self, job: JobId) -> None:
        """Keep the announcement of a job's end, to compare it with others after a restart."""
        if self._write_end(job):
            self.archived.refresh(job)

    def _write_end(self, job: JobId) -> bool:
        entry, folder = self.board.get(job), self.folder / job.hex()
        if (
            entry is None
            or entry.announcement.state not in FINAL
            or not (folder / "outcome").exists()
        ):
            return False
        end = codec.encode(entry.announcement)
        if end == folders.read(folder / END, optional=True):
            return False
        with contextlib.suppress(OSError):
            write_file(folder / END, end)
        return True

    def replace(self, job: JobId, outcome: Outcome, shown: dict[str, Any]) -> ArchivedJob:
        """Put another branch's outcome in the place of the one that is kept. Raises OSError."""
        old = self.archived[job]
        self.save_outcome(job, outcome)
        folder = self.folder / job.hex()
        write_file(folder / "shown.json", json.dumps(shown).encode())
        new = ArchivedJob(job, old.spec, outcome, folder, shown, JobOutput(folder, clear=True))
        self.archived.add(new)
        return new

    def ended(self, run: JobRun) -> None:
        """Move a final job that was led here to the archive."""
        assert run.output.outcome is not None
        self.archive(run.job, run.spec, run.output.outcome, run.describe())

    # ---- finding ----

    def running(self, job: JobId) -> JobRun | None:
        """Return the run that this peer leads; None for one that was abandoned."""
        run = self.led.get(job)
        return (
            run if run is not None and not (run.abandoned and run.output.outcome is None) else None
        )

    def is_open(self, job: JobId) -> bool:
        """Return whether a run or a replica here may still write to the job's folder."""
        return job in self.led or job in self.hosted

    def get(self, job: JobId) -> KnownJob | None:
        """Return what this peer knows best of a job that it leads or keeps."""
        return self.running(job) or self.archived.get(job) or self.hosted.get(job)

    def describe(self, job: JobId) -> dict[str, Any]:
        """Return the object of `grid show`; {} for a job that this peer neither leads nor keeps."""
        source, entry = self.get(job), self.board.get(job)
        if source is None:
            return {}
        found = source.describe()
        if source.output.outcome is not None:
            found["kept_until_s"] = self.archived.kept_until_s(job, source.output.outcome.ended_s)
        if entry is not None and entry.conflict is not None:
            found["conflicts"] = [
                {"branch": each.branch.hex(), "state": each.state, "leader": each.leader.hex()}
                for each in entry.conflicts
            ]
        return found

    def credentials(self, job: JobId) -> bytes:
        """Return the encoded pair of a job's SignedSpec and this peer's Lineage."""
        folder = self.folder / job.hex()
        parts = (folders.read(folder / name, optional=True) for name in ("spec", LINEAGE))
        return codec.encode([msgspec.Raw(part or codec.encode(())) for part in parts])

    def error_of(self, job: JobId, stage: int, index: int) -> str:
        """Return the traceback of a task that failed; "" if it didn't, or if that isn't known."""
        if (ended := self.archived.get(job)) is not None:
            return ended.errors.get(f"{stage}:{index}", "")
        failure = next(
            (each.failures.get(index) for number, each in self._stages(job) if number == stage),
            None,
        )
        return _text_of(failure) if failure is not None else ""

    def _errors(self, job: JobId) -> dict[str, str]:
        """Return what to keep of a job's errors after its end."""
        if (ended := self.archived.get(job)) is not None:
            return ended.errors
        failures = (
            failure for _, stage in self._stages(job) for failure in stage.failures.values()
        )
        return {
            f"{each.stage}:{each.index}": _text_of(each)
            for each in islice(failures, ERRORS_KEPT_MAX)
        }

    def _stages(self, job: JobId) -> Iterable[tuple[int, StageRecord]]:
        hosted = self.hosted.get(job)
        return (
            hosted.replica.job_state.stages.items()
            if hosted is not None and hosted.replica is not None
            else ()
        )

    def known(self, also: Iterable[JobId] = ()) -> dict[JobId, dict[str, Any]]:
        """Return the lines of `grid jobs`, the newest first.

        Of the archive, which may be very long, only the recent jobs and those in `also` are listed.
        """
        table: dict[JobId, dict[str, Any]] = {}
        for job, entry in self.board.entries():
            told = entry.announcement
            holders = max(told.proof.voters, entry.spec.replicas, key=len)
            heard = {
                "epoch": told.epoch,
                "leader": entry.leader.hex(),
                "replicas": [peer.hex() for peer in holders],
            }
            table[job] = summary(describe(job, entry.spec, told.state, None, heard))
            table[job]["reachable"] = (
                not entry.live or trio.current_time() - entry.heard_s <= limits.JOB_FORGET_S
            )
        table |= self.archived.rows(
            dict.fromkeys((*table, *self.archived.newest(RECENT_JOBS), *also))
        )
        for job in dict.fromkeys((*self.hosted, *self.led)):
            source = self.get(job)
            if source is None:
                continue
            row = summary(source.describe())
            if source.output.outcome is not None:
                row["kept_until_s"] = self.archived.kept_until_s(job, source.output.outcome.ended_s)
            if not row["leader"] and row["state"] not in FINAL and job in table:
                row.update(leader=table[job]["leader"], epoch=table[job]["epoch"], reachable=False)
            table[job] = row
        for job, row in table.items():
            known = self.board.get(job)
            row["conflict"] = known is not None and known.conflict is not None
        # they are made of other peers' words
        sound = [(job, row) for job, row in table.items() if answers.is_row(row)]
        return dict(sorted(sound, key=lambda item: -item[1]["submitted_s"]))

    def counted(self, job: JobId) -> tuple[int, int]:
        """Return how many tasks of a job are done, and of how many; zeros if unknown."""
        # the log knows more than a leader that has just begun
        known = self.hosted.get(job) or self.get(job)
        stages = known.describe()["stages"] if known is not None else ()
        return sum(stage["done"] for stage in stages), sum(stage["total"] for stage in stages)

    def stranded(self) -> tuple[list[JobRun], list[JobRun]]:
        """Return the runs kept on this machine alone, and those driven by a process of it."""
        runs = [
            run for run in self.led.values() if run.output.outcome is None and not run.abandoned
        ]
        alone = [
            run
            for run in runs
            if run.replica is not None and all(peer == self.me for peer in run.replica.voters)
        ]
        return alone, [run for run in runs if run.replica is None]


def _text_of(failure: TaskFailed) -> str:
    return (failure.traceback or failure.message)[-ERROR_CHARS_MAX:]


def _forget_records(folder: Path) -> None:
    """Remove this peer's copy of the spec and output of a job that has not ended here.

    The folder of an ended job is left alone: if it is not in the archive, it could not be read.
    """
    if folders.has_ended(folder):
        return
    for name in ("spec", "stdout", "stderr", HISTORY, LINEAGE, FETCHED):
        (folder / name).unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        folder.rmdir()
