"""Follows each job whose log has a replica on this peer, and runs the jobs that this peer leads.

Every submitted job has a Raft log that records its calls, results, output and outcome.
`grid.replication` maintains the replicas of that log, and calls the methods of `HostedJobs` when a
local replica changes. A job with a replica here is *hosted*. It goes through these steps:

1. `found` creates the log on the submitting peer, and each replica's peer calls `enlisted`. While
   the job waits, it may be *dormant*: its replica is closed until it is needed (`slept`, `wake`).
2. When this peer is elected, `took_over` starts a *run*, which executes the job's script and
   schedules its tasks. `stepped_down` abandons the run.
3. `applied` gets each committed event. It writes output to the job's files, and pins the blobs that
   the event refers to, so that they are not evicted. A replica that has fallen behind gets a
   snapshot instead (`restored`), which has only the start of the output. The rest is a *gap*, which
   `_fill` fetches from other replicas.
4. `_ended` records the outcome. When the replica is removed, `gone` moves the job to the archive.

Any peer, with or without a replica, also gets each job's *announcement*, a gossiped message with
its leader and state (`heard`). It may keep copies of blobs for that leader (`keep`, `release`).

Unlike plain Raft, a job survives the loss of a majority of its replicas. The survivors continue in
a *branch*, which is a separate history of the job. The original history is the branch named "", and
a variable named `history` holds a branch's name. A new branch may yet be discarded, so its output
is withheld from the user until the branch is *confirmed*. The output files always belong to one
branch, and are truncated when the replica switches to another.

An outcome can therefore be overruled. Suppose that A is cut off from B and C, continues in a branch
of its own, and fails there. This is a *minority failure*, and `Outcome.alone_in` names its branch.
When the network heals, A hears that the job has gone on with B and C. `_compare_outcome` then
discards A's failure, or replaces it with their outcome if they have finished.

These rules hold:

- A job's output and outcome come from its committed log, on the leader as on every other replica.
  The leader only proposes them.
- A job has at most one run on this peer. A new run waits until the previous run has cleaned up.
- A run that has lost its leadership takes no further action and sends no further messages.
"""

from __future__ import annotations

import errno
import logging
import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import InitVar, dataclass, field
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import trio

from dht.core.backoff import Backoff
from dht.core.identity import PeerId, short_id
from dht.supervision import Nursery, contained
from grid.ipc.control_client import ControlError
from grid.peer.archive import keeping
from grid.peer.archive.archive import REMOVED, pins_of
from grid.peer.jobs.held_files import HeldFiles
from grid.peer.jobs.queries import HOLDERS_ASKED
from grid.peer.takeover import in_place, input_copies
from grid.platform.memory import release_freed_memory
from grid.protocol import codec, features, limits
from grid.protocol.branches import outlives
from grid.protocol.codec import CodecError
from grid.protocol.errors import RefusedError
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
from grid.protocol.lifecycle import BEGUN, Event
from grid.protocol.limits import FREE_BYTES_MIN
from grid.protocol.messages import Discard, Have, Keep, Release, Survey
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
from grid.replication.state.job_state import OUTPUT_KEPT_BYTES
from grid.replication.stop_reason import StopReason
from grid.scheduler.summary import unpack_outcome, unpack_shown
from grid.storage.blobs.blob import BlobId
from grid.storage.copies import KEEP_BLOBS_MAX, owner_of
from grid.storage.needed import Needed
from grid.worker.in_place.marker import Marker
from grid.worker.sandbox.shares import Share
from grid.worker.stealing.helper import Term

if TYPE_CHECKING:
    from grid.peer.job_registry import HostedJob, JobRegistry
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
    from grid.storage.job_output import JobOutput
    from grid.worker.stealing.helper import Helper

FILL_AGAIN_S: Final = 1.0
"""The pause after a failed attempt to fill a gap in a job's output."""
FILLS_MAX: Final = 10_000
"""The maximum number of requests for a job's missing output. One request returns at most 256 KiB,
so a gigabyte takes about 4,000 requests.
"""
REPLACEMENTS_MAX: Final = 100
REPLACE_PAUSE_S_MAX: Final = 30.0
"""Fetching a winning branch's outcome is tried `REPLACEMENTS_MAX` times, with pauses that double up
to this limit.
"""
WAKE_S: Final = 1.0
"""The time that a question waits for a woken job's leader. Elections take some milliseconds."""
EARLY_KEEPS_MAX: Final = 64
"""The number of requests for copies that may wait until their sender is known as the leader."""
EARLY_KEEP_S: Final = 10.0
"""Once such a request has waited this long, its sender's further ones for that job are declined."""
log = logging.getLogger(__name__)


@dataclass
class HostedJobs:
    """Connects this peer's replicas of job logs to the jobs' files, blobs and runs."""

    jobs: JobRegistry
    """The peer's tables by job id: `hosted` has the jobs with a replica here, `led` the runs,
    `archived` the ended jobs, and `board` each job's highest-ranking announcement.
    """
    led: LedJobs
    """The factory of runs, which also sends their messages. The runs are listed in `jobs.led`."""
    queries: JobQueries
    """The means to ask other peers about a job, for example for its output."""
    helper: Helper
    """The part of this peer that runs tasks for jobs that other peers lead."""
    store: BlobStore
    copy_holder: CopyHolder
    """The part of this peer that keeps copies of blobs at the request of jobs' leaders."""
    nursery: Nursery
    new_manager: InitVar[Callable[[HostedJobs], ReplicaManager]]
    """A function that creates `replicas`, the manager that calls this object's hooks."""
    run_changed: trio.lowlevel.ParkingLot = field(
        default_factory=trio.lowlevel.ParkingLot, init=False
    )
    """Coroutines wait here for any run to begin or end."""
    _early_keeps: deque[tuple[PeerId, Keep, float]] = field(
        default_factory=lambda: deque(maxlen=EARLY_KEEPS_MAX), init=False
    )
    """Requests for copies, as (sender, message, time), whose sender is not known to lead yet."""
    _comparing_outcomes: set[JobId] = field(default_factory=set, init=False)
    """The jobs for which `_compare_outcome` is running."""
    _run_locks: WeakValueDictionary[JobId, trio.Lock] = field(
        default_factory=WeakValueDictionary, init=False
    )
    """A lock for each job, which is held during a run. The lock is not stored in the job's
    `HostedJob` record. That record and the job's replica can be replaced while a run is still
    cleaning up.
    """

    def __post_init__(self, new_manager: Callable[[HostedJobs], ReplicaManager]) -> None:
        self.held_files = HeldFiles(self.jobs, self.queries, self.copy_holder, self.nursery)
        self.replicas = new_manager(self)

    def declare(self, wiring: Wiring) -> None:
        """Register for leaders' requests about copies, changes of policy, and archived jobs."""
        wiring.message(Keep, self.keep)
        wiring.message(Release, self.release)
        wiring.on_policy.append(self._reconsider_helping)
        # Another branch's end may have been announced just before this one was archived.
        self.jobs.on_archived.append(self._start_comparing_outcome)

    def _reconsider_helping(self) -> None:
        """Let the helper judge each job again, after a change of whose jobs this peer runs."""
        for job, entry in self.jobs.board.entries():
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
                await marker.create(has_records=features.RECORDS in spec.needs)
            for ref in blobs:
                # `owner_of` is the name under which the store keeps a running job's pins.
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
        # If this peer is the first leader, wait until `_lead_now` has registered the run.
        while replica.leads() and job not in self.jobs.led and hosted.output.outcome is None:
            # Nothing wakes this loop if another peer becomes the leader, so it checks periodically.
            with trio.move_on_after(limits.HEARTBEAT_S):
                await self.run_changed.park()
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
        hosted = self.jobs.hosted.get(job)
        replica = self.replicas.get(job)
        if replica is None or (hosted is not None and hosted.output.outcome is not None):
            return []
        return [peer for peer in replica.voters if peer != self.jobs.me]

    async def given_up(self) -> None:
        """Wait until this peer leads no job that also has a replica on another peer."""
        while any(
            run.replica is not None and len(run.replica.voters) > 1
            for run in self.jobs.led.values()
        ):
            await self.run_changed.park()

    # ---- hooks that `grid.replication` calls ----

    def enlisted(self, replica: Replica) -> None:
        """Start hosting the job of a replica that was just created or loaded from disk."""
        self._host(replica.info, replica.spec).attach(replica, None)

    def closing(self, replica: Replica) -> None:
        """Record that a waiting job's replica is closing, and will miss further events."""
        if hosted := self.jobs.hosted.get(replica.job):
            hosted.output.advance(Event.PUT_TO_SLEEP)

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
        # `keep` leaves the job's spec and output on disk.
        self.jobs.release(job, keep=True)

    async def wake(self, job: JobId) -> None:
        """Wake a dormant job, and wait briefly until a leader has announced itself."""
        await self.replicas.wake(job)
        with trio.move_on_after(WAKE_S):
            while (replica := self.replicas.get(job)) is not None:
                entry = self.jobs.board.get(job)
                # `planned_term` is the Raft term in which the job was woken, so a lower epoch is an
                # announcement from before it slept.
                if entry is not None and entry.announcement.epoch >= replica.planned_term:
                    return
                await self.queries.announced.park()

    def applied(self, replica: Replica, event: JobEvent) -> None:
        """Apply a committed event of the job's log to the job's output, blobs or outcome."""
        if _is_routine(event):
            return
        hosted = self.jobs.hosted.get(replica.job)
        if hosted is None or hosted.history != replica.branch.name:
            return
        # `follow` updates the job's phase, such as queued or running. A note (a key-value record in
        # the log) may change it, and any event may show that the job has begun.
        if type(event) is Noted or hosted.life.phase not in BEGUN:
            hosted.follow()
        match event:
            # The results or arguments of some tasks are in the event itself, or `Stored` in a blob.
            # `blobs` lists the further blobs that finished tasks have stored.
            case RangeDone(result=where) | SegmentsCut(arguments=where):
                if isinstance(where, Stored):
                    self._pin_if_stored(replica.job, where.blob)
                for _, blobs in event.blobs if isinstance(event, RangeDone) else ():
                    for stored in blobs:
                        self._pin_if_stored(replica.job, stored.blob, stored.is_file)
            case Output(at=at, data=data) | Told(at=at, data=data):
                # `Told` is a remark of the grid itself, which goes to stderr.
                fd = event.fd if isinstance(event, Output) else 2
                try:
                    self._write_output(hosted.output, fd, at, data)
                except OSError as error:
                    log.warning(
                        "the output of %s can't be written to disk: %s. See: grid doctor",
                        replica.spec.name,
                        error,
                    )
                    # `log(fd)` is the file of stdout or stderr, and `expect` tells it its true
                    # length. The unwritten bytes thus become a gap, which is filled when the disk
                    # works again.
                    hosted.output.log(fd).expect(at + len(data))
                    self.begin_filling(hosted.job, hosted.output, hosted.history)
                    if run := self.jobs.led.get(replica.job):
                        run.disk_failed(error)
            case Checkpointed(blobs=checkpoint_blobs):
                for blob, _ in checkpoint_blobs:
                    self._pin_if_stored(replica.job, blob)
            # A volume is a blob into which finished work was compacted out of the job's state.
            case _ if isinstance(event, NEW_VOLUME):
                self._pin_if_stored(replica.job, event.blob)
            case Confirmed():
                # `hold` sets the offsets from which output is withheld. None shows all of it.
                hosted.output.hold(None)
            case Ended(outcome, description):
                # `shown` is the leader's final description of the job.
                hosted.shown = unpack_shown(description)
                self._ended(hosted, replica, unpack_outcome(outcome), replica.branch.name)

    def _write_output(self, output: JobOutput, fd: int, at: int, data: bytes) -> None:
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
        hosted = self.jobs.hosted.get(replica.job)
        if hosted is not None:
            try:
                hosted.output.sync()
            # The error is only logged. If a power cut later loses the unsynced output, this peer
            # fetches it from other replicas.
            except OSError as error:
                log.warning(
                    "the output of %s can't be written to disk: %s. See: grid doctor",
                    replica.spec.name,
                    error,
                )

    def restored(self, replica: Replica) -> None:
        """Bring the job's files up to date after its replica has loaded a snapshot.

        The snapshot may replace events that this peer has never applied, and it may belong to
        another branch.
        """
        hosted = self.jobs.hosted.get(replica.job)
        # Once this peer has an outcome, a snapshot from another branch doesn't change it.
        if hosted is None or hosted.output.outcome is not None:
            return
        output = hosted.output
        provisional = replica.job_state.provisional
        if hosted.history != replica.branch.name:
            # `enter` switches to a branch, and truncates stdout and stderr to the given lengths. An
            # unconfirmed (provisional) branch records how much output it shares with its parent. If
            # our files are the parent's, they keep that much. Otherwise they are emptied.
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
        self._restore_output(replica, output)
        self.begin_filling(hosted.job, hosted.output, hosted.history)
        for stored in replica.job_state.blobs():
            self._pin_if_stored(replica.job, stored.blob, stored.is_file)
        if replica.job_state.outcome is not None:
            self._ended(
                hosted, replica, unpack_outcome(replica.job_state.outcome), replica.branch.name
            )

    def _restore_output(self, replica: Replica, output: JobOutput) -> None:
        """Write the output that the replica's state contains, and mark the rest as missing."""
        try:
            for fd, length in replica.job_state.output_length.items():
                logged_output = bytes(replica.job_state.output[fd])
                if logged_output:
                    output.write_at(fd, 0, logged_output)
                output.log(fd).expect(length)
        except OSError as error:
            log.warning(
                "the output of %s can't be written to disk: %s. See: grid doctor",
                replica.spec.name,
                error,
            )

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
                    self._write_output(output, fd, at, body)
                    return True
        return False

    def _ended(self, hosted: HostedJob, replica: Replica, outcome: Outcome, history: bytes) -> None:
        """Record the job's outcome from the branch `history`, unless the job already has one."""
        output = hosted.output
        if output.outcome is not None:
            return
        if hosted.history != history:
            # Our output is another branch's. Empty both files, so that they are fetched anew.
            hosted.enter(history, (0, 0))
        # Output can be missing because the disk was full for a while, so try again to write it.
        elif output.has_gaps:
            self._restore_output(replica, output)
        for fd, length in ((1, outcome.stdout_bytes), (2, outcome.stderr_bytes)):
            # This peer may have missed the last output while it was unreachable. Record the final
            # length, so that the missing part is fetched.
            output.log(fd).expect(length)
        self.begin_filling(hosted.job, hosted.output, hosted.history)
        try:
            output.sync()
            self.jobs.save_outcome(replica.job, outcome)
        except OSError as error:
            log.warning(
                "the outcome of %s can't be written to disk: %s. See: grid doctor",
                replica.spec.name,
                error,
            )
        for file in outcome.files:
            # `pins_of` is the name of an ended job's pins, which outlast those under `owner_of`.
            self.store.pin(pins_of(replica.job), file.blob.id)  # type: ignore[arg-type]
        # `held_files` pins this peer's part of the large output files, which are spread over peers.
        self.held_files.ended(replica.job, outcome, replica.needs.of(replica.spec))
        output.finish(outcome)
        # Mark the announcement as ended (`close`), and clean up the user's folder. After a minority
        # failure we do neither, because the job may still be running elsewhere.
        if outcome.alone_in is None:
            self.jobs.board.close(replica.job)
            if marker := self._marker(replica.job, replica.spec):
                self.nursery.start_soon(marker.remove)
        self.helper.over(replica.job)
        if run := self.jobs.led.get(replica.job):
            run.ended.set()
            run.announce()

    def took_over(self, replica: Replica, term: int) -> None:
        """Start a run of the job, because this peer has become the leader of its log."""
        self.nursery.start_soon(self._lead, replica, term)

    def stepped_down(self, replica: Replica, why: str) -> None:
        """Abandon the job's run, because this peer has lost the leadership of its log."""
        run = self.jobs.led.get(replica.job)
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
        run = self.jobs.led.get(replica.job)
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
        hosted = self.jobs.hosted.get(replica.job)
        if hosted is None or hosted.replica is not replica:
            return
        other = self.replicas.get(replica.job)
        if other is not None and other is not replica and hosted.output.outcome is None:
            hosted.replica = other
            # A replica that has applied nothing yet calls `restored` when it loads its snapshot.
            if other.applied_index:
                self.restored(other)
            return
        outcome = hosted.output.outcome
        # Release the job's blobs except its output files and what `--reuse` needs. The latter is
        # extracted from this replica's log, so the outcome must be of the same branch.
        kept_blobs = [file.blob.id for file in outcome.files] if outcome is not None else []
        if outcome is not None and hosted.history == replica.branch.name:
            with contained(f"keeping the results of job {short_id(replica.job)}"):
                kept_blobs += keeping.keep(replica, hosted.folder, self.led.identity, self.store)
        # With `final`, later requests to keep copies for the job are refused.
        self.copy_holder.release(replica.job, kept_blobs, final=outcome is not None)
        if outcome is not None and replica.job not in self.jobs.archived:
            self.jobs.archive(replica.job, replica.spec, outcome, hosted.describe())
        # Stop hosting the job. If the replica stopped on an error, its spec and output stay.
        self.jobs.release(
            replica.job, keep=replica.stop_reason in (StopReason.FAILED, StopReason.BROKEN)
        )

    # ---- messages from other peers ----

    def keep(self, peer: PeerId, message: Keep | Discard) -> None:
        """Store or discard copies of a job's blobs, as the message asks.

        Raises RefusedError unless the sender is the job's leader.
        """
        job = JobId(message.job)
        replica = self.replicas.get(job)
        entry = self.jobs.board.get(job)
        raft_leader = replica.leader if replica is not None else None
        announced_leader = entry.leader if entry is not None else None
        if peer not in (raft_leader, announced_leader):
            if isinstance(message, Keep) and len(message.blobs) <= KEEP_BLOBS_MAX:
                self._defer_or_decline(peer, message)
            raise RefusedError("only a job's leader may ask a peer to keep or discard its blobs")
        if isinstance(message, Discard):
            self.copy_holder.discard(job, message.blobs)
        # If the job was removed, its leader will drop it on learning that, and won't tell this peer
        # to release any new copies.
        elif not self.jobs.archived.was_removed(job):
            self.nursery.start_soon(self.copy_holder.answer_keep, peer, message)

    def _defer_or_decline(self, peer: PeerId, message: Keep) -> None:
        """Handle a request for copies from a peer that is not known to lead the job.

        The request may have overtaken the leader's announcement, which travels by gossip. It
        therefore waits in `_early_keeps`, until `_greet_leader` takes it up.

        The announcement may also never arrive. Peers keep only a job's highest-ranking one, and
        that may stem from another branch, whose machines have died since. The sender still needs an
        answer, because it waits for its copies before it ends the job. After `EARLY_KEEP_S`, its
        requests are therefore declined with a `Have` that lists all blobs as refused.
        """
        now_s = trio.current_time()
        if any(
            (sender, earlier.job) == (peer, message.job) and now_s - since_s > EARLY_KEEP_S
            for sender, earlier, since_s in self._early_keeps
        ):
            refused = tuple(blob for blob, _ in message.blobs)
            self.led.outgoing.post(peer, Have(message.job, (), refused))
        else:
            self._early_keeps.append((peer, message, now_s))

    def release(self, peer: PeerId, message: Release) -> None:
        """Release the blobs that a job no longer needs.

        A blob is kept if this peer's replica of the log still refers to it. Raises RefusedError
        unless the sender is the job's leader.
        """
        job = JobId(message.job)
        replica = self.replicas.get(job)
        helped_job = self.helper.jobs.get(job)
        leader_record = replica or self.jobs.board.get(job)
        if leader_record is None or leader_record.leader != peer:
            raise RefusedError("only a job's leader may ask a peer to release its blobs")
        referenced_blobs = (
            [stored.blob for stored in replica.job_state.blobs()] if replica is not None else []
        )
        self.copy_holder.trim(job, Needed(referenced_blobs, message.needed))
        # If this peer runs tasks for the job, their scheduler (`remote`) must learn of it too.
        if helped_job is not None and helped_job.remote is not None and helped_job.ready.is_set():
            helped_job.remote.handle(peer, message)

    def release_unknown(self) -> None:
        """Release the blobs of jobs for which this peer has no replica and no announcement."""
        for job in self.copy_holder.jobs():
            if self.jobs.board.get(job) is None and job not in self.jobs.hosted:
                self.copy_holder.release(job, final=False)

    def heard(self, job: JobId, entry: Entry) -> None:
        """Pass a job's verified announcement to the parts of this peer that depend on it.

        `entry.live` is True unless the job is known to have ended.
        """
        announcement = entry.announcement
        if (hosted := self.jobs.hosted.get(job)) and hosted.replica is not None:
            hosted.follow()
        # A machine that has missed a job's removal may run the job until it learns of that.
        if not (entry.live and self.jobs.archived.was_removed(job)):
            self.helper.heard(job, entry)
        # Save a signed end, and check whether the announcement overrules our archived outcome.
        if announcement.state in FINAL:
            self.jobs.keep_end(job)
        self._start_comparing_outcome(job)
        if entry.live and not self.is_final(job):
            # Accept copies again, in case the job had seemed to end with a minority failure.
            self.copy_holder.reopen(job)
        if not entry.live and job not in self.jobs.hosted:
            # Without a replica, only the announcement tells us of the end. `heard_end` must pin the
            # copies before they are released, because some may be output files.
            self.held_files.heard_end(job, entry)
            self.copy_holder.release(job)
        if entry.live and entry.leader != self.jobs.me:
            self._greet_leader(job, entry.leader)
        self.replicas.heard(job, entry.standing)

    def _greet_leader(self, job: JobId, leader: PeerId) -> None:
        """Answer the leader's early requests, and stay connected to it while keeping copies.

        A leader finds and counts only the copies of connected peers. In a large grid, nothing else
        may connect it to a holder that is not a replica.
        """
        for peer, message, since_s in list(self._early_keeps):
            if (peer, message.job) == (leader, job):
                self._early_keeps.remove((peer, message, since_s))
                self.keep(peer, message)
        if job not in self.jobs.hosted and job in self.copy_holder.jobs():
            # This message lists no blobs. It is sent only to open the connection.
            self.led.outgoing.post(leader, Have(job, ()))

    def _start_comparing_outcome(self, job: JobId) -> None:
        if job in self.jobs.archived and job not in self._comparing_outcomes:
            self._comparing_outcomes.add(job)
            self.nursery.start_soon(self._compare_outcome, job)

    async def _compare_outcome(self, job: JobId) -> None:
        """Give up the archived outcome if the job's announcement belongs to another branch.

        This happens when both sides of a network split have gone on with the job. `jobs.board`
        keeps the highest-ranking announcement of each job, and that announcement's branch wins
        once it is confirmed.
        """
        backoff = Backoff(FILL_AGAIN_S, REPLACE_PAUSE_S_MAX)
        try:
            for _ in range(REPLACEMENTS_MAX):
                archived_job = self.jobs.archived.get(job)
                entry = self.jobs.board.get(job)
                if archived_job is None or entry is None:
                    return
                branch = entry.announcement.branch
                # `shown` is the job's archived description, which names its branch in hex.
                archived_branch = archived_job.shown.branch or ""
                alone_in = archived_job.outcome.alone_in
                # Our outcome stands if it is from the announced branch, if it is a regular end of
                # the original history (named ""), or if the announced branch is unconfirmed.
                is_same_branch = branch.name.hex() == archived_branch
                is_regular_root_outcome = not archived_branch and alone_in is None
                if is_same_branch or is_regular_root_outcome or not branch.is_shown:
                    return
                if entry.live:
                    # A branch that is still running can overrule only a minority failure.
                    if alone_in is None or not outlives(entry.standing, alone_in):
                        return
                    if await self._withdraw_failure(job, entry):
                        return
                # Either the branch has ended, or its leader didn't confirm that it runs. We may
                # have missed the announcement of its end, so ask for the outcome in both cases.
                if not await self._replace_outcome(job, branch.name):
                    await trio.sleep(backoff.take())
        finally:
            self._comparing_outcomes.discard(job)

    async def _withdraw_failure(self, job: JobId, entry: Entry) -> bool:
        """Delete an archived minority failure, so that this peer can become a replica again.

        The announcement may be stale, so its leader is asked first. Return False if that peer
        doesn't answer, or knows of no leader on the branch. The job may then have ended.

        True means that the branch is running, even if the failure had to stay because its record is
        in use or has changed meanwhile. The leader's next announcement causes another attempt.
        """
        branch = entry.announcement.branch
        failed_job = self.jobs.archived.get(job)
        # The answer's `led` says whether that peer is in contact with a leader of the branch.
        leader_state = await self.replicas.survey(entry.leader, Survey(job, branch.name))
        is_unchanged = self.jobs.archived.get(job) is failed_job and not self.jobs.is_open(job)
        if leader_state is None or not leader_state.led:
            return False
        # `incarnation` is 0 if the announced leader has no usable replica.
        if leader_state.incarnation and is_unchanged:
            log.warning(
                "job %s has gone on elsewhere, so its failure here is discarded. "
                "No action is needed",
                short_id(job),
            )
            self.jobs.archived.delete(job)
            self.copy_holder.reopen(job)
        return True

    async def _replace_outcome(self, job: JobId, history: bytes) -> bool:
        """Fetch the outcome of the branch `history` and archive it. Return True on success."""
        for peer in self.queries.holders(job)[:HOLDERS_ASKED]:
            with suppress(ControlError, CodecError, OSError):
                description, data = await self.queries.request(peer, job, "outcome", {})
                new_outcome = codec.decode(data, Outcome)
                archived_job = self.jobs.archived.get(job)
                # A minority failure never replaces a regular outcome.
                if archived_job is None or (
                    new_outcome.alone_in is not None and archived_job.outcome.alone_in is None
                ):
                    continue
                if (description.branch or "") == history.hex():
                    archived_job.output.filling = None
                    self.begin_filling(
                        job, self.jobs.replace(job, new_outcome, description).output, history
                    )
                    return True
        return False

    def standing(self, job: JobId) -> tuple[Standing, PeerId, float] | None:
        """Describe the highest-ranking announcement of a job, or return None if there is none.

        The result is the announcement's rank, the leader that it names, and its age in seconds. The
        rank consists of the fields that `grid.protocol.branches.wins` compares.
        """
        entry = self.jobs.board.get(job)
        if entry is None:
            return None
        return entry.standing, entry.leader, trio.current_time() - entry.heard_s

    def is_final(self, job: JobId, position: Position | None = None) -> bool:
        """Return whether this peer has the job's outcome, or had it before removing the job.

        If `position` is given, a minority failure counts only if its history includes that
        position.
        """
        job_record = self.jobs.archived.get(job) or self.jobs.hosted.get(job)
        if job_record is None or job_record.output.outcome is None:
            return self.jobs.archived.was_removed(job)
        return position is None or _counts_at(job_record.output.outcome, position)

    async def learn_outcome(self, replica: Replica, peers: Sequence[PeerId]) -> bool:
        """Fetch the job's outcome from one of `peers` and record it. Return True on success.

        Also return True if the job has been removed from those peers, provided that its leader has
        signed its end. A peer's word alone must not delete what may be the only replica.
        """
        hosted = self.jobs.hosted.get(replica.job)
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
        entry = self.jobs.board.get(replica.job)
        return is_removed and entry is not None and not entry.live

    # ---- leading ----

    async def _lead(self, replica: Replica, term: int) -> None:
        """Run the job once its previous run has finished, if this peer still leads in `term`."""
        hosted = self.jobs.hosted.get(replica.job)
        if hosted is None:
            return
        async with self._run_locks.setdefault(replica.job, trio.Lock()):
            if replica.leads() and replica.term == term:
                if replica.job_state.outcome is None:
                    with contained(f"leading job {short_id(replica.job)}") as faults:
                        await self._lead_now(hosted, replica, term)
                    # A run normally records its errors as the job's outcome. An error that arrives
                    # here was not recorded. Stop this replica so that another peer takes over.
                    if faults:
                        replica.stop(StopReason.FAILED)
                # The job has ended. The previous leader may have died before announcing the end, so
                # announce it again.
                else:
                    self.led.announce_state(replica.info.signed, term, hosted.output, replica)

    async def _lead_now(self, hosted: HostedJob, replica: Replica, term: int) -> None:
        """Run the job until it ends or the leadership is lost, and archive it if it has ended.

        The caller holds the job's lock in `_run_locks`.
        """
        job = replica.job
        # 1. Stop helping the previous leader. Tasks that run here normally finish and report to the
        # new run. If no result may outlast a change of leader, they are stopped instead.
        if in_place.always_starts_afresh(replica.spec):
            for helped in self.helper.workspaces(job):
                helped.scope.cancel()
                await helped.closed.wait()
        await self.helper.hand_over(job, Term(self.jobs.me, replica.branch.name, term))
        # 2. Create and announce the run. `follow` reads the job's phase from the log, and must come
        # first because it does nothing on a leader.
        hosted.follow()
        hosted.output.advance(Event.ELECTED)
        run = self.jobs.led[job] = self.led.new_run(replica, term, hosted.output)
        # If the leadership was lost during step 1, `stepped_down` found no run to abandon.
        if not replica.leads() or replica.term != term:
            run.abandon()
        run.announce()
        self.run_changed.unpark_all()
        try:
            async with trio.open_nursery() as nursery:
                # 3. Run the job. `run.copies` keeps enough copies of its blobs on other machines.
                # It must first learn of the inputs, and of the blobs that earlier leaders logged.
                nursery.start_soon(run.copies.run)
                await nursery.start(input_copies.keep_inputs, replica, run.copies)
                run.copies.recorded(replica.job_state.blobs())
                # `spread` has two peers besides the submitter keep each file.
                for file in (each for each in replica.job_state.blobs() if each.is_file):
                    run.copies.spread(file.blob, file.size, map(PeerId, file.peers))
                await run.run()
                nursery.cancel_scope.cancel()
        finally:
            self.jobs.led.pop(job, None)
            hosted.output.advance(Event.DEPOSED)
            self.run_changed.unpark_all()
            if run.output.outcome is not None:
                self.jobs.ended(run, hosted.shown)
            self.helper.resume(job)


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
