"""Follows each job whose log has a replica on this peer.

Every submitted job has a Raft log that records its calls, results, output and outcome.
`grid.replication` maintains the replicas of that log, and calls the methods of `HostedJobs` when a
local replica changes. A job with a replica here is *hosted*. It goes through these steps:

1. `found` creates the log on the submitting peer, and each replica's peer calls `opened`. While
   the job waits, it may be *dormant*: its replica is closed until it is needed (`slept`, `wake`).
2. When this peer is elected, `took_over` starts a *run* (`leading.py`), which executes the job's
   script and schedules its tasks. `stepped_down` abandons the run.
3. `applied` gets each committed event. It writes output to the job's files, and pins the blobs that
   the event refers to, so that they are not evicted. A replica that has fallen behind gets a
   snapshot instead (`restored`), and then fetches the rest of the output (`output_gaps.py`).
4. `_ended` records the outcome. When the replica is removed, `gone` moves the job to the archive.

Any peer, with or without a replica, also gets each job's *announcement*, a gossiped message with
its leader and state (`heard`). It may keep copies of blobs for that leader (`copy_requests.py`).

Unlike plain Raft, a job survives the loss of a majority of its replicas. The survivors continue in
a *branch*, which is a separate history of the job. The original history is the branch named "", and
a variable named `history` holds a branch's name. A new branch may yet be discarded, so its output
is withheld from the user until the branch is *confirmed*. The output files always belong to one
branch, and are truncated when the replica switches to another. Even an outcome can be overruled
(`rival_outcomes.py`).

A job's output and outcome come from its committed log, on the leader as on every other replica. The
leader only proposes them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import InitVar, dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId, short_id
from dht.supervision import Nursery, contained
from grid.ipc.control_client import ControlError
from grid.peer.archive import keeping
from grid.peer.archive.archive import REMOVED, pins_of
from grid.peer.jobs.copy_requests import CopyRequests
from grid.peer.jobs.held_files import HeldFiles
from grid.peer.jobs.leading import Leading
from grid.peer.jobs.output_gaps import OutputGaps, warn_unwritten
from grid.peer.jobs.rival_outcomes import RivalOutcomes
from grid.peer.takeover import input_copies
from grid.platform.memory import release_freed_memory
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.protocol.job import (
    FINAL,
    BlobRef,
    JobId,
    JobSpec,
    Outcome,
    SignedSpec,
    Stored,
    first_leader,
    job_id,
)
from grid.protocol.lifecycle import BEGUN
from grid.protocol.messages import Keep, Release
from grid.protocol.traits import Trait
from grid.replication.state.events import (
    NEW_VOLUME,
    Checkpointed,
    Confirmed,
    Ended,
    JobEvent,
    Noted,
    Output,
    RangeDone,
    SegmentsCut,
    StageClosed,
    StageOpened,
    Told,
)
from grid.replication.stop_reason import StopReason
from grid.scheduler.summary import unpack_outcome, unpack_shown
from grid.storage.blobs.blob import BlobId
from grid.storage.copies import owner_of
from grid.worker.in_place.marker import Marker
from grid.worker.sandbox.shares import Share

if TYPE_CHECKING:
    from grid.peer.hosted_job import HostedJob
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.led_jobs import LedJobs
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.wiring import Wiring
    from grid.protocol.branches import Position, Standing
    from grid.protocol.gossip.job_board import Entry
    from grid.replication.dormant import Dormant
    from grid.replication.journal.journal import ReplicaInfo
    from grid.replication.replica import Replica
    from grid.replication.replicas import ReplicaManager
    from grid.storage.blobs.store import BlobStore
    from grid.storage.copies import CopyHolder
    from grid.worker.stealing.helper import Helper

WAKE_S: Final = 1.0
"""The time that a question waits for a woken job's leader. Elections take some milliseconds."""
log = logging.getLogger(__name__)


@dataclass
class HostedJobs:
    """Connects this peer's replicas of job logs to the jobs' files, blobs and runs."""

    jobs: JobRegistry
    led: LedJobs
    queries: JobQueries
    helper: Helper
    store: BlobStore
    copy_holder: CopyHolder
    nursery: Nursery
    new_manager: InitVar[Callable[[HostedJobs], ReplicaManager]]
    """A function that creates `replicas`, the manager that calls this object's hooks."""

    def __post_init__(self, new_manager: Callable[[HostedJobs], ReplicaManager]) -> None:
        jobs, queries, nursery = self.jobs, self.queries, self.nursery
        self.held_files = HeldFiles(jobs, queries, self.copy_holder, nursery)
        self.replicas = replicas = new_manager(self)
        self.leading = Leading(jobs, self.led, self.helper)
        self.gaps = OutputGaps(jobs, queries, replicas, self.store, nursery)
        self.copy_requests = CopyRequests(
            jobs, replicas, self.copy_holder, self.helper, self.led.outgoing, nursery
        )
        self._rivals = RivalOutcomes(jobs, queries, replicas, self.copy_holder, self.gaps, nursery)

    def declare(self, wiring: Wiring) -> None:
        """Register for leaders' requests about copies, changes of policy, and archived jobs."""
        wiring.message(Keep, self.copy_requests.keep)
        wiring.message(Release, self.copy_requests.release)
        wiring.on_policy.append(self._reconsider_helping)
        # Another branch's end may have been announced just before this one was archived.
        self.jobs.on_archived.append(self._rivals.compare)

    def _reconsider_helping(self) -> None:
        """Let the helper judge each job again, after a change of whose jobs this peer runs."""
        for job, entry in self.jobs.announcements():
            self.helper.heard(job, entry)

    # ---- new jobs ----

    async def found(
        self, spec: JobSpec, signed: SignedSpec, blobs: Sequence[BlobRef], pins: str, key: bytes
    ) -> JobId:
        """Create the log of a job that was submitted here, and return the job's id.

        When this returns, a majority of the replicas has the log on disk, and a first leader has
        been chosen. `blobs` are all the files that the job needs. The caller has pinned them under
        the name `pins`, and this method pins them under the job's name instead. `key` decrypts the
        job's environment variables.

        If this raises PeerError or OSError, or is cancelled, nothing of the job is kept.
        """
        job = job_id(signed.payload)
        candidates = [PeerId(peer) for peer in spec.replicas]
        marker = self._marker(job, spec)
        try:
            if marker is not None:
                await marker.create(has_records=Trait.RECORDS in spec.needs)
            for ref in blobs:
                self.store.pin(owner_of(job), ref.id)  # type: ignore[arg-type]
            hosted = self.jobs.host(job, signed, spec)
            replica = await self.replicas.found(
                signed, candidates, blobs=input_copies.listed(spec, blobs), key=key
            )
        except BaseException:
            self.jobs.release(job)
            self.store.unpin(owner_of(job))
            if marker is not None:
                self.nursery.start_soon(marker.remove)
            raise
        finally:
            self.store.unpin(pins)
        await self.leading.begun(hosted, replica)
        return job

    def _marker(self, job: JobId, spec: JobSpec) -> Marker | None:
        """Return the marker of a job with `--in-place`, or None for any other job.

        Such a job works directly in the user's folder, and the marker is the grid's hidden
        subfolder there. A peer normally accesses it only within a folder of `grid set --share`. The
        submitting peer is exempt from that rule if the job also has a replica on another machine.
        """
        if spec.in_place and first_leader(spec) == self.jobs.me and len(spec.replicas) > 1:
            return Marker(job, spec.in_place, [Share(f"{spec.in_place.path}:rw")])
        return self.led.services.marker(job, spec)

    def copies(self, job: JobId) -> list[PeerId]:
        """Return the other peers that store a replica of a running job's log."""
        hosted = self.jobs.hosted_job(job)
        replica = self.replicas.get(job)
        if replica is None or (hosted is not None and hosted.life.outcome is not None):
            return []
        return [peer for peer in replica.voters if peer != self.jobs.me]

    # ---- hooks that `grid.replication` calls ----

    def opened(self, replica: Replica) -> None:
        """Start hosting the job of a replica that was just created or loaded from disk."""
        self._host(replica.info, replica.spec).attach(replica, None)

    def closing(self, replica: Replica) -> None:
        """Record that a waiting job's replica is closing, and will miss further events."""
        if hosted := self.jobs.hosted_job(replica.job):
            hosted.closing()

    def slept(self, record: Dormant) -> None:
        """Host a job whose replica is closed until it is needed."""
        spec = codec.decode(record.info.signed.payload, JobSpec)
        self._host(record.info, spec).attach(None, record)

    def _host(self, info: ReplicaInfo, spec: JobSpec) -> HostedJob:
        for blob, _ in info.blobs:
            self._pin_if_stored(JobId(info.job), blob)
        return self.jobs.host(JobId(info.job), info.signed, spec, info.lineage)

    def unreadable(self, job: JobId) -> None:
        """Stop hosting a dormant job whose journal can't be opened. Its other replicas go on."""
        self.jobs.release(job, keeps_files=True)

    async def wake(self, job: JobId) -> None:
        """Wake a dormant job, and wait briefly until a leader has announced itself."""
        await self.replicas.wake(job)
        with trio.move_on_after(WAKE_S):
            while (replica := self.replicas.get(job)) is not None:
                entry = self.jobs.announced(job)
                # An announcement with a lower epoch dates from before the job slept.
                if entry is not None and entry.announcement.epoch >= replica.planned_term:
                    return
                await self.queries.announced.park()

    def applied(self, replica: Replica, event: JobEvent) -> None:
        """Apply a committed event of the job's log to the job's output, blobs or outcome."""
        if _is_routine(event):
            return
        hosted = self.jobs.hosted_job(replica.job)
        if hosted is None or hosted.history != replica.branch.name:
            return
        # A note (a key-value record in the log) may change the job's phase, and any event may
        # show that the job has begun.
        if type(event) is Noted or hosted.life.phase not in BEGUN:
            hosted.follow()
        match event:
            case RangeDone(result=where) | SegmentsCut(arguments=where):
                if isinstance(where, Stored):
                    self._pin_if_stored(replica.job, where.blob)
                for _, blobs in event.blobs if isinstance(event, RangeDone) else ():
                    for stored in blobs:
                        self._pin_if_stored(replica.job, stored.blob, stored.is_file)
            case Output(at=at, data=data) | Told(at=at, data=data):
                # The grid's own remarks go to stderr.
                fd = event.fd if isinstance(event, Output) else 2
                try:
                    self.gaps.write(hosted.output, fd, at, data)
                except OSError as error:
                    warn_unwritten(replica.spec, error)
                    # The unwritten bytes become a gap, which is filled when the disk works again.
                    hosted.output.log(fd).expect(at + len(data))
                    self.gaps.begin_filling(hosted.job, hosted.output, hosted.history)
                    if run := self.jobs.run_of(replica.job):
                        run.disk_failed(error)
            case Checkpointed(blobs=checkpoint_blobs):
                for blob, _ in checkpoint_blobs:
                    self._pin_if_stored(replica.job, blob)
            # A volume is a blob into which finished work was compacted out of the job's state.
            case _ if isinstance(event, NEW_VOLUME):
                self._pin_if_stored(replica.job, event.blob)
            case Confirmed():
                hosted.output.hold(held_from=None)
            case Ended(outcome, description):
                hosted.shown = unpack_shown(description)
                self._ended(hosted, replica, unpack_outcome(outcome), replica.branch.name)

    def _pin_if_stored(self, job: JobId, blob: bytes, is_file: bool = False) -> None:
        """Pin a blob that the job's log refers to, if this peer stores it."""
        if (size := self.store.size(BlobId(blob))) is not None:
            self.store.pin(owner_of(job), BlobId(blob))
            if is_file:
                # A job's files don't count against the store's quota.
                self.store.exempt(BlobId(blob), size)

    def compacting(self, replica: Replica) -> None:
        """Sync the output files, because a snapshot is about to replace the log's output events."""
        # Large entries fragment the heap. Without this, a long job would slowly grow the peer.
        release_freed_memory()
        hosted = self.jobs.hosted_job(replica.job)
        if hosted is not None:
            try:
                hosted.output.sync()
            # The error is only logged. If a power cut later loses the unsynced output, this peer
            # fetches it from other replicas.
            except OSError as error:
                warn_unwritten(replica.spec, error)

    def restored(self, replica: Replica) -> None:
        """Bring the job's files up to date after its replica has loaded a snapshot.

        The snapshot may replace events that this peer has never applied, and it may belong to
        another branch.
        """
        hosted = self.jobs.hosted_job(replica.job)
        # Once this peer has an outcome, a snapshot from another branch doesn't change it.
        if hosted is None or hosted.life.outcome is not None:
            return
        output = hosted.output
        provisional = replica.job_state.provisional
        if hosted.history != replica.branch.name:
            # An unconfirmed (provisional) branch records how much output it shares with its parent.
            # If our files are the parent's, they keep that much. Otherwise they are emptied.
            is_child_branch = (
                provisional is not None and hosted.history == replica.branch.ancestors[-1]
            )
            hosted.enter(
                replica.branch.name,
                provisional.lengths if provisional is not None and is_child_branch else (0, 0),
            )
        # An unconfirmed branch may yet be discarded, so users don't see its own output for now.
        output.hold(provisional.lengths if provisional is not None else None)
        hosted.follow()
        self.gaps.restore(replica, output)
        self.gaps.begin_filling(hosted.job, hosted.output, hosted.history)
        for stored in replica.job_state.blobs():
            self._pin_if_stored(replica.job, stored.blob, stored.is_file)
        if replica.job_state.outcome is not None:
            self._ended(
                hosted, replica, unpack_outcome(replica.job_state.outcome), replica.branch.name
            )

    def _ended(self, hosted: HostedJob, replica: Replica, outcome: Outcome, history: bytes) -> None:
        """Record the job's outcome from the branch `history`, unless the job already has one."""
        output = hosted.output
        if hosted.life.outcome is not None:
            return
        if hosted.history != history:
            # Our output is another branch's. Empty both files, so that they are fetched anew.
            hosted.enter(history, (0, 0))
        # Output can be missing because the disk was full for a while, so try again to write it.
        elif output.has_gaps:
            self.gaps.restore(replica, output)
        for fd, length in ((1, outcome.stdout_bytes), (2, outcome.stderr_bytes)):
            # This peer may have missed the last output while it was unreachable. Record the final
            # length, so that the missing part is fetched.
            output.log(fd).expect(length)
        self.gaps.begin_filling(hosted.job, hosted.output, hosted.history)
        try:
            output.sync()
            self.jobs.folders.save_outcome(replica.job, outcome)
        except OSError as error:
            log.warning(
                "the outcome of %s can't be written to disk: %s. See: grid doctor",
                replica.spec.name,
                error,
            )
        for file in outcome.files:
            # These pins outlast those of the running job.
            self.store.pin(pins_of(replica.job), file.blob.id)  # type: ignore[arg-type]
        self.held_files.ended(replica.job, outcome, replica.needs.of(replica.spec))
        hosted.life.finish(outcome)
        # Mark the announcement as ended, and clean up the user's folder. After a minority
        # failure we do neither, because the job may still be running elsewhere.
        if not outcome.is_minority_failure:
            self.jobs.board.close(replica.job)
            if marker := self._marker(replica.job, replica.spec):
                self.nursery.start_soon(marker.remove)
        self.helper.over(replica.job)
        if run := self.jobs.run_of(replica.job):
            run.conclusion.committed.set()
            run.announce()

    def took_over(self, replica: Replica, term: int) -> None:
        """Start a run of the job, because this peer has become the leader of its log."""
        self.nursery.start_soon(self.leading.lead, replica, term)

    def stepped_down(self, replica: Replica, why: str) -> None:
        """Abandon the job's run, because this peer has lost the leadership of its log."""
        run = self.jobs.run_of(replica.job)
        if run is not None and run.replica is replica:
            log.debug(
                "job %s: leadership of epoch %d ended: %s", short_id(replica.job), run.epoch, why
            )
            run.abandon()

    def changed(self, replica: Replica) -> None:
        """Announce the job again after a change in its replicas or in their support for the leader.

        An announcement includes the replicas' signed endorsements of the leader, so it must be
        renewed when the endorsements change.
        """
        run = self.jobs.run_of(replica.job)
        if run is not None and run.replica is replica:
            run.copies.set_replicas(replica.voters)
            # A new replica could not continue the job without its code and its small inputs.
            run.copies.entrust_to_replicas(dict(replica.info.blobs))
            run.announce()

    def gone(self, replica: Replica) -> None:
        """Handle the removal of a replica from this peer.

        This peer may also have a replica of another branch of the job. If it does and the job is
        still running, switch to that replica. Otherwise stop hosting the job, and archive the job
        if it has ended.
        """
        hosted = self.jobs.hosted_job(replica.job)
        if hosted is None or hosted.replica is not replica:
            return
        other = self.replicas.get(replica.job)
        if other is not None and other is not replica and hosted.life.outcome is None:
            hosted.replica = other
            # A replica that has applied nothing yet calls `restored` when it loads its snapshot.
            if other.applied_index:
                self.restored(other)
            return
        outcome = hosted.life.outcome
        # Release the job's blobs except its output files and what `--reuse` needs. The latter is
        # extracted from this replica's log, so the outcome must be of the same branch.
        kept_blobs = [file.blob.id for file in outcome.files] if outcome is not None else []
        if outcome is not None and hosted.history == replica.branch.name:
            with contained(f"keeping the results of job {short_id(replica.job)}"):
                kept_blobs += keeping.keep(replica, hosted.folder, self.led.identity, self.store)
        # With `final`, later requests to keep copies for the job are refused.
        self.copy_holder.release(replica.job, kept_blobs, final=outcome is not None)
        if outcome is not None and not self.jobs.is_archived(replica.job):
            self.jobs.archive(replica.job, replica.spec, outcome, hosted.describe())
        # Stop hosting the job. If the replica stopped on an error, its spec and output stay.
        self.jobs.release(
            replica.job, keeps_files=replica.stop_reason in (StopReason.FAILED, StopReason.BROKEN)
        )

    # ---- announcements and outcomes from other peers ----

    def heard(self, job: JobId, entry: Entry) -> None:
        """Pass a job's verified announcement to the parts of this peer that depend on it."""
        announcement = entry.announcement
        if (hosted := self.jobs.hosted_job(job)) and hosted.replica is not None:
            hosted.follow()
        # A machine that has missed a job's removal may run the job until it learns of that.
        if not (entry.live and self.jobs.was_removed(job)):
            self.helper.heard(job, entry)
        # Save a signed end, and check whether the announcement overrules our archived outcome.
        if announcement.state in FINAL:
            self.jobs.keep_end(job)
        self._rivals.compare(job)
        if entry.live and not self.is_final(job):
            # Accept copies again, in case the job had seemed to end with a minority failure.
            self.copy_holder.reopen(job)
        if not entry.live and not self.jobs.hosts(job):
            # Without a replica, only the announcement tells us of the end. `heard_end` must pin the
            # copies before they are released, because some may be output files.
            self.held_files.heard_end(job, entry)
            self.copy_holder.release(job)
        if entry.live and entry.leader != self.jobs.me:
            self.copy_requests.greet_leader(job, entry.leader)
        self.replicas.heard(job, entry.standing)

    def standing(self, job: JobId) -> tuple[Standing, PeerId, float] | None:
        """Describe the highest-ranking announcement of a job, or return None if there is none.

        The result is the announcement's rank, the leader that it names, and its age in seconds. The
        rank consists of the fields that `grid.protocol.branches.wins` compares.
        """
        entry = self.jobs.announced(job)
        if entry is None:
            return None
        return entry.standing, entry.leader, trio.current_time() - entry.heard_s

    def is_final(self, job: JobId, position: Position | None = None) -> bool:
        """Return whether this peer has the job's outcome, or had it before removing the job.

        If `position` is given, a minority failure counts only if its history includes that
        position.
        """
        job_record = self.jobs.archived_job(job) or self.jobs.hosted_job(job)
        if job_record is None or job_record.life.outcome is None:
            return self.jobs.was_removed(job)
        return position is None or _counts_at(job_record.life.outcome, position)

    async def learn_outcome(self, replica: Replica, peers: Sequence[PeerId]) -> bool:
        """Fetch the job's outcome from one of `peers` and record it. Return True on success.

        Also return True if the job has been removed from those peers, provided that its leader has
        signed its end. A peer's word alone must not delete what may be the only replica.
        """
        hosted = self.jobs.hosted_job(replica.job)
        is_removed = False
        for peer in peers if hosted is not None else ():
            try:
                # A peer that has removed the job says so only to a question meant for a replica.
                params = {"replica": True}
                description, data = await self.queries.request(peer, replica.job, "outcome", params)
                outcome = codec.decode(data, Outcome)
            except (ControlError, CodecError) as error:
                log.debug(
                    "the outcome of job %s can't be fetched from peer %s: %s",
                    short_id(replica.job),
                    short_id(peer),
                    error,
                )
                is_removed |= isinstance(error, ControlError) and error.code == REMOVED
                continue
            assert hosted is not None
            if _counts_at(outcome, replica.position):
                hosted.shown = description
                self._ended(hosted, replica, outcome, bytes.fromhex(description.branch or ""))
                return True
        entry = self.jobs.announced(replica.job)
        return is_removed and entry is not None and not entry.live


def _counts_at(outcome: Outcome, position: Position) -> bool:
    """Return True unless `outcome` is a minority failure whose history lacks this position."""
    return outcome.alone_in is None or outcome.alone_in.has(*position)


def _is_routine(event: JobEvent) -> bool:
    """Return True for the events of ordinary calls that name no blob, which are nearly all."""
    if type(event) is RangeDone:
        return not event.blobs and type(event.result) is not Stored
    if type(event) is SegmentsCut:
        return type(event.arguments) is not Stored
    # The first stage shows that the job has begun.
    return type(event) is StageClosed or (type(event) is StageOpened and event.stage > 0)
