"""The jobs whose log has a replica on this peer. It leads those whose log it leads.

- A job's output and outcome are what its log says, on every replica alike. The leader only proposes
  them.
- A job has one run at a time here: the next begins when the last has cleaned up.
- A run whose leader has lost the log does and says nothing any more.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import trio

from dht.core.identity import PeerId
from dht.supervision import Nursery, contained
from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import pins_of
from grid.peer.jobs.queries import HOLDERS_ASKED
from grid.peer.takeover.detach_wait import until_copied
from grid.protocol import codec, limits
from grid.protocol.codec import CodecError
from grid.protocol.errors import RefusedError
from grid.protocol.job import (
    FINAL,
    RUNNING,
    BlobRef,
    JobId,
    JobSpec,
    Outcome,
    SignedSpec,
    Stored,
    job_id,
)
from grid.protocol.messages import Discard, Keep, Release
from grid.replication.aside import BROKEN, FAILED
from grid.replication.state.events import (
    Checkpointed,
    Confirmed,
    Ended,
    JobEvent,
    Output,
    RangeDone,
    SegmentsCut,
    Told,
)
from grid.scheduler.summary import unpack_outcome, unpack_shown
from grid.storage.copies import owner_of
from grid.storage.needed import Needed

if TYPE_CHECKING:
    from grid.peer.job_registry import HostedJob, JobRegistry
    from grid.peer.jobs.led_jobs import LedJobs
    from grid.peer.jobs.queries import JobQueries
    from grid.protocol.branches import Standing
    from grid.protocol.gossip.job_board import Entry
    from grid.replication.replica import Replica
    from grid.replication.replicas import ReplicaManager
    from grid.storage.blobs.store import BlobStore
    from grid.storage.copies import CopyHolder
    from grid.storage.job_output import JobOutput
    from grid.worker.stealing.helper import Helper

FILL_AGAIN_S: Final = 1.0
FILLS_MAX: Final = 10_000
"""Pieces of missing output that are asked for; a gigabyte takes about 4,000."""
log = logging.getLogger(__name__)


@dataclass
class HostedJobs:
    """The hosted jobs. `grid.replication` calls the hooks."""

    jobs: JobRegistry
    led: LedJobs
    queries: JobQueries
    helper: Helper
    store: BlobStore
    copy_holder: CopyHolder
    nursery: Nursery
    replicas: ReplicaManager = field(init=False)
    """Set by whoever builds both: it calls the hooks here."""
    run_changed: trio.lowlevel.ParkingLot = field(
        default_factory=trio.lowlevel.ParkingLot, init=False
    )
    """Wakes those who wait for a run to begin or end."""
    _replacing: set[JobId] = field(default_factory=set, init=False)
    _leading: WeakValueDictionary[JobId, trio.Lock] = field(
        default_factory=WeakValueDictionary, init=False
    )
    """Held while a job runs here. It outlives `HostedJob`: the replica may be replaced
    meanwhile.
    """

    # ---- jobs that begin ----

    async def found(
        self, spec: JobSpec, signed: SignedSpec, blobs: Sequence[BlobRef], pins: str, key: bytes
    ) -> JobId:
        """Accept a job submitted here. It is led, and its log on a majority's disks, when this
        returns.

        pins: the owner of `blobs`, all that the job needs, in the store. The job owns them
        afterwards. Raises GridError, OSError: then nothing of it is kept.
        """
        job = job_id(signed.payload)
        candidates = [PeerId(peer) for peer in spec.replicas]
        try:
            for ref in blobs:
                self.store.pin(owner_of(job), ref.id)  # type: ignore[arg-type]
            held = self.jobs.host(job, signed, spec)
            replica = await self.replicas.found(
                spec, signed, candidates, blobs=[(ref.id, ref.size) for ref in blobs], key=key
            )
        except BaseException:
            self.jobs.release(job)
            self.store.unpin(owner_of(job))
            raise
        finally:
            self.store.unpin(pins)
        while replica.leads() and job not in self.jobs.led and held.output.outcome is None:
            # nothing rings when another member comes to lead
            with trio.move_on_after(limits.HEARTBEAT_S):
                await self.run_changed.park()
        return job

    async def durable(self, job: JobId, tell: Callable[[int], Awaitable[None]]) -> str:
        """Wait until a majority of the replicas has all files, or the job is over. Returns a
        warning, or "".

        tell: called now and then with how many bytes are to be copied yet.
        """
        held, run = self.jobs.hosted.get(job), self.jobs.led.get(job)
        if held is None or held.output.outcome is not None:
            return ""
        if run is None or run.replica is None:
            return "another machine runs the job already: leave this one on for some seconds, until its files are copied"
        replica = run.replica
        if len(replica.voters) == 1:
            return "leave this machine on: no other one keeps a copy of the job"
        copied = run.copies is None or await until_copied(replica, run.copies, held.output, tell)
        if held.output.outcome is not None:
            return ""
        if not copied:
            return (
                "leave this machine on: the job's files have not been copied to enough others yet"
            )
        if len(replica.voters) == 2 and replica.spec.options.strict:
            return "with --strict and one copy the job waits while either machine is off"
        return ""

    def copies(self, job: JobId) -> list[PeerId]:
        """Return the other peers that keep the job's log, while it runs."""
        held, replica = self.jobs.hosted.get(job), self.replicas.get(job)
        if replica is None or (held is not None and held.output.outcome is not None):
            return []
        return [peer for peer in replica.voters if peer != self.jobs.me]

    async def given_up(self) -> None:
        """Return when no job is led here that others could lead."""
        while any(
            run.replica is not None and len(run.replica.voters) > 1
            for run in self.jobs.led.values()
        ):
            await self.run_changed.park()

    # ---- the log's hooks ----

    def enlisted(self, replica: Replica) -> None:
        """A replica is here: founded by this peer, at another's request, or found on the disk."""
        held = self.jobs.host(replica.job, replica.info.signed, replica.spec, replica.info.lineage)
        held.replica = replica
        for blob, _ in replica.info.blobs:
            self._keep(replica.job, blob)

    def applied(self, replica: Replica, event: JobEvent) -> None:
        """Act on an event of the log that is final."""
        held = self.jobs.hosted.get(replica.job)
        if held is None or held.history != replica.branch.name:
            return
        if isinstance(event, RangeDone | SegmentsCut):  # nearly all of them are
            where = event.result if isinstance(event, RangeDone) else event.arguments
            if isinstance(where, Stored):
                self._keep(replica.job, where.blob)
            for _, blobs in event.blobs if isinstance(event, RangeDone) else ():
                for stored in blobs:
                    self._keep(replica.job, stored.blob)
            return
        match event:
            case Output(at=at, data=data) | Told(at=at, data=data):
                fd = event.fd if isinstance(event, Output) else 2
                try:
                    held.output.write_at(fd, at, data)
                except OSError as error:
                    log.warning("the output of %s can't be kept here: %s", replica.spec.name, error)
                    held.output.log(fd).expect(at + len(data))
                    if run := self.jobs.led.get(replica.job):
                        run.disk_failed(error)
            case Checkpointed(blobs=named):
                for blob, _ in named:
                    self._keep(replica.job, blob)
            case Confirmed():
                held.output.hold(None)
            case Ended(outcome, shown):
                held.shown = unpack_shown(shown)
                self._ended(held, replica, unpack_outcome(outcome), replica.branch.name)

    def _keep(self, job: JobId, blob: bytes) -> None:
        """Pin a blob that the log names, if it is here."""
        if self.store.has(blob):  # type: ignore[arg-type]
            self.store.pin(owner_of(job), blob)  # type: ignore[arg-type]

    def compacting(self, replica: Replica) -> None:
        """Sync the output: a snapshot is about to replace the events that it came from."""
        held = self.jobs.hosted.get(replica.job)
        if held is not None:
            try:
                held.output.sync()
            # after a power cut, output that is missing here comes from others
            except OSError as error:
                log.warning("the output of %s can't be kept here: %s", replica.spec.name, error)

    def restored(self, replica: Replica) -> None:
        """Catch up with a snapshot, which may have replaced events that this peer has not seen."""
        held = self.jobs.hosted.get(replica.job)
        # what is final here stays, whatever another branch has
        if held is None or held.output.outcome is not None:
            return
        output, provisional = held.output, replica.job_state.provisional
        if held.history != replica.branch.name:
            same = provisional is not None and held.history == replica.branch.ancestors[-1]
            held.enter(
                replica.branch.name,
                provisional.lengths if provisional is not None and same else (0, 0),
            )
        output.hold(provisional.lengths if provisional is not None else None)
        self._restore_output(replica, output)
        self._begin_filling(held.job, held.output, held.history)
        for stored in replica.job_state.blobs():
            self._keep(replica.job, stored.blob)
        if replica.job_state.outcome is not None:
            self._ended(
                held, replica, unpack_outcome(replica.job_state.outcome), replica.branch.name
            )

    def _restore_output(self, replica: Replica, output: JobOutput) -> None:
        """Write the part of the output that the log's state has."""
        try:
            for fd, length in replica.job_state.output_length.items():
                kept = bytes(replica.job_state.output[fd])
                if kept:
                    output.write_at(fd, 0, kept)
                output.log(fd).expect(length)
        except OSError as error:
            log.warning("the output of %s can't be kept here: %s", replica.spec.name, error)

    def _begin_filling(self, job: JobId, output: JobOutput, history: bytes) -> None:
        """Fetch output that is missing here. history: the branch that it belongs to."""
        if (output.stdout.missing() or output.stderr.missing()) and output.filling != history:
            output.filling = history
            self.nursery.start_soon(self._fill, job, output, history)

    async def _fill(self, job: JobId, output: JobOutput, history: bytes) -> None:
        try:
            for _ in range(FILLS_MAX):
                if output.filling != history:  # the files have another branch's output now
                    return
                for fd, name in ((1, "stdout"), (2, "stderr")):
                    for lo, _ in output.log(fd).missing()[:1]:
                        if not await self._fill_from(job, output, history, fd, name, lo):
                            await trio.sleep(FILL_AGAIN_S)
                if not (output.stdout.missing() or output.stderr.missing()):
                    return
        except OSError as error:
            log.warning("the output of job %s can't be kept here: %s", job.hex()[:8], error)
        finally:
            if output.filling == history:
                output.filling = None

    async def _fill_from(
        self, job: JobId, output: JobOutput, history: bytes, fd: int, name: str, at: int
    ) -> bool:
        """Fetch one piece from whichever replica has it; return whether one has."""
        params = {
            "stdout": -1,
            "stderr": -1,
            "print": -1,
            "seen": -1,
            "replica": True,
            "held": True,
            name: at,
        }
        for peer in self.queries.holders(job)[:HOLDERS_ASKED]:
            with suppress(ControlError):
                answer, body = await self.queries.request(peer, job, "poll", params)
                if output.filling != history:
                    return False
                if body and answer.get("history", "") == history.hex():
                    output.write_at(fd, at, body)
                    return True
        return False

    def _ended(self, held: HostedJob, replica: Replica, outcome: Outcome, history: bytes) -> None:
        """history: the branch that the outcome belongs to."""
        output = held.output
        if output.outcome is not None:
            return
        if held.history != history:
            held.enter(history, (0, 0))
        elif output.stdout.missing() or output.stderr.missing():  # the disk was full for a while
            self._restore_output(replica, output)
        for fd, length in ((1, outcome.stdout_bytes), (2, outcome.stderr_bytes)):
            output.log(fd).expect(length)  # this peer was away when the rest was written
        self._begin_filling(held.job, held.output, held.history)
        try:
            output.sync()
            self.jobs.save_outcome(replica.job, outcome)
        except OSError as error:
            log.warning("the outcome of %s can't be kept here: %s", replica.spec.name, error)
        for file in outcome.files:
            self.store.pin(pins_of(replica.job), file.blob.id)  # type: ignore[arg-type]
        output.finish(outcome)
        self.jobs.board.close(replica.job)
        self.helper.over(replica.job)
        if run := self.jobs.led.get(replica.job):
            run.ended.set()
            run.announce()

    def took_over(self, replica: Replica, term: int) -> None:
        """Lead the job, as this peer now leads its log."""
        self.nursery.start_soon(self._lead, replica, term)

    def stepped_down(self, replica: Replica, why: str) -> None:
        """Stop leading the job, as another peer leads its log."""
        run = self.jobs.led.get(replica.job)
        if run is not None and run.replica is replica:
            log.debug(
                "job %s: leadership of epoch %d ended: %s", replica.job.hex()[:8], run.epoch, why
            )
            run.abandon()

    def changed(self, replica: Replica) -> None:
        """Announce that other peers keep the log, or endorse its leader."""
        run = self.jobs.led.get(replica.job)
        if run is not None and run.replica is replica:
            if run.copies is not None:
                run.copies.set_replicas(replica.voters)
            run.announce()

    def gone(self, replica: Replica) -> None:
        """Forget or archive a job whose replica was removed; another branch's may be left."""
        held = self.jobs.hosted.get(replica.job)
        if held is None or held.replica is not replica:
            return
        other = self.replicas.get(replica.job)
        if other is not None and other is not replica and held.output.outcome is None:
            held.replica = other
            self.restored(other)
            return
        outcome = held.output.outcome
        files = [file.blob.id for file in outcome.files] if outcome is not None else ()
        self.copy_holder.release(replica.job, files, final=outcome is not None)
        if outcome is not None and replica.job not in self.jobs.archived:
            self.jobs.archive(replica.job, replica.spec, outcome, held.describe())
        self.jobs.release(replica.job, keep=replica.fate in (FAILED, BROKEN))

    # ---- other peers ----

    def keep(self, peer: PeerId, message: Keep | Discard) -> None:
        """Keep copies of blobs, or no longer, as a job's leader asks. Raises RefusedError."""
        replica, entry = (
            self.replicas.get(JobId(message.job)),
            self.jobs.board.get(JobId(message.job)),
        )
        if peer not in (
            replica.leader if replica is not None else None,
            entry.leader if entry is not None else None,
        ):
            raise RefusedError("only a job's leader may say what is to be kept")
        if isinstance(message, Discard):
            self.copy_holder.discard(JobId(message.job), message.blobs)
        else:
            self.nursery.start_soon(self.copy_holder.answer_keep, peer, message)

    def release(self, peer: PeerId, message: Release) -> None:
        """Delete what a job needs no more, unless the log here still names it. Raises
        RefusedError.
        """
        job = JobId(message.job)
        replica, helped = self.replicas.get(job), self.helper.jobs.get(job)
        known = replica or self.jobs.board.get(job)
        if known is None or known.leader != peer:
            raise RefusedError("only a job's leader may say what is to be deleted")
        named = [stored.blob for stored in replica.job_state.blobs()] if replica is not None else []
        self.copy_holder.trim(job, Needed(named, message.needed))
        if helped is not None and helped.remote is not None and helped.ready.is_set():
            helped.remote.handle(peer, message)

    def release_unknown(self) -> None:
        """Release the copies kept for jobs that nobody has spoken of for long."""
        for job in self.copy_holder.jobs():
            if self.jobs.board.get(job) is None and self.replicas.get(job) is None:
                self.copy_holder.release(job, final=False)

    def heard(self, job: JobId, entry: Entry) -> None:
        """Take in a verified announcement of a job that another peer leads."""
        announcement = entry.announcement
        self.helper.heard(job, entry)
        if announcement.state in FINAL:
            self.jobs.keep_end(job)
            if job in self.jobs.archived and job not in self._replacing:
                self._replacing.add(job)
                self.nursery.start_soon(self._compare_outcome, job)
        if not entry.live and job not in self.jobs.hosted:
            self.copy_holder.release(job)
        self.replicas.heard(
            job, (announcement.branch, announcement.epoch, announcement.version, not entry.live)
        )

    async def _compare_outcome(self, job: JobId) -> None:
        """Where both sides of a cut have finished the job, put the outcome that counts in the place
        of this branch's.
        """
        try:
            while (mine := self.jobs.describe(job).get("branch", "")) and (
                entry := self.jobs.board.get(job)
            ):
                history = entry.announcement.branch.name
                if history.hex() == mine or not await self._replace_outcome(job, history):
                    return
        finally:
            self._replacing.discard(job)

    async def _replace_outcome(self, job: JobId, history: bytes) -> bool:
        for peer in self.queries.holders(job)[:HOLDERS_ASKED]:
            with suppress(ControlError, CodecError, OSError):
                shown, data = await self.queries.request(peer, job, "outcome", {})
                if (
                    shown.get("branch", "") == history.hex()
                    and (old := self.jobs.archived.get(job)) is not None
                ):
                    old.output.filling = None
                    known = self.jobs.replace(job, codec.decode(data, Outcome), shown)
                    self._begin_filling(job, known.output, history)
                    return True
        return False

    def standing(self, job: JobId) -> tuple[Standing, PeerId, float] | None:
        """Return what was announced of a job last, its leader, and how many seconds ago that was."""
        entry = self.jobs.board.get(job)
        if entry is None:
            return None
        announcement = entry.announcement
        age_s = trio.current_time() - entry.heard_s
        return (
            (announcement.branch, announcement.epoch, announcement.version, not entry.live),
            entry.leader,
            age_s,
        )

    def is_final(self, job: JobId) -> bool:
        """See `grid.replication.recovery.Knowledge`."""
        held = self.jobs.hosted.get(job)
        archived = job in self.jobs.archived or self.jobs.archived.was_removed(job)
        return archived or (held is not None and held.output.outcome is not None)

    async def learn_outcome(self, replica: Replica, peers: Sequence[PeerId]) -> bool:
        """See `grid.replication.recovery.Knowledge`."""
        held = self.jobs.hosted.get(replica.job)
        for peer in peers if held is not None else ():
            try:
                shown, data = await self.queries.request(peer, replica.job, "outcome", {})
                outcome = codec.decode(data, Outcome)
            except (ControlError, CodecError) as error:
                log.debug(
                    "job %s: no outcome from %s: %s", replica.job.hex()[:8], peer.hex()[:8], error
                )
                continue
            assert held is not None
            held.shown = shown
            self._ended(held, replica, outcome, bytes.fromhex(shown.get("branch", "")))
            return True
        return False

    # ---- leading ----

    async def _lead(self, replica: Replica, term: int) -> None:
        held = self.jobs.hosted.get(replica.job)
        if held is None:
            return
        async with self._leading.setdefault(replica.job, trio.Lock()):
            if replica.leads() and replica.term == term:
                if replica.job_state.outcome is None:
                    with contained(f"leading job {replica.job.hex()[:8]}") as faults:
                        await self._lead_now(held, replica, term)
                    if faults:  # not even its end could be told: another member may do better
                        replica.stop(FAILED)
                else:  # the leader before may have told nobody
                    self.led.announce_state(replica.info.signed, term, held.output.state, replica)

    async def _lead_now(self, held: HostedJob, replica: Replica, term: int) -> None:
        job = replica.job
        offers = await self.helper.hand_over(job)
        run = self.jobs.led[job] = self.led.new_run(replica, term, held.output)
        run.early.extend((self.jobs.me, message) for message in offers)
        announced = self.jobs.board.get(job)
        if RUNNING in (held.state, announced and announced.announcement.state):
            run.output.state = RUNNING  # it began under an earlier leader
        run.announce()
        self.run_changed.unpark_all()
        try:
            async with trio.open_nursery() as nursery:
                assert run.copies is not None
                nursery.start_soon(run.copies.run)
                for blob, size in replica.info.blobs:
                    run.copies.add(blob, size, vital=True)
                run.copies.recorded(replica.job_state.blobs())
                await run.run()
                nursery.cancel_scope.cancel()
        finally:
            self.jobs.led.pop(job, None)
            self.run_changed.unpark_all()
            if run.output.outcome is not None:
                self.jobs.archive(
                    job, replica.spec, run.output.outcome, held.shown or run.describe()
                )
            self.helper.resume(job)
