"""The replicas of jobs' logs on this peer: how each is founded, joined, run, found again, and
ended.

Rules:
- a replica is on the disk before anybody is told of it, and is found there when the peer starts;
- at most one branch of a job goes on here (`grid.replication.branch_choice`);
- a replica that ended for good (`Replica.fate` says why) comes back only under a new
  incarnation. It leaves no files, unless they are unreadable (`grid.replication.aside`);
- a peer is judged by the identity of its session. Only its leader may replace or dismiss a replica
  whose group works.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from dht.core.identity import Identity, PeerId
from dht.supervision import Overseer
from grid.protocol import codec, sealing
from grid.protocol.branches import Branch, Standing, endorse
from grid.protocol.codec import CodecError
from grid.protocol.errors import GridError, RefusedError
from grid.protocol.gossip.needs import NeedTable, in_words
from grid.protocol.job import JobId, JobSpec, SignedSpec, job_id
from grid.protocol.lineage import prove
from grid.protocol.messages import (
    Dismissed,
    Endorse,
    Endorsed,
    Enlist,
    Enlisted,
    Mail,
    Message,
    Survey,
    Surveyed,
)
from grid.replication import aside, membership, placement
from grid.replication.branch_choice import BranchChoice, surveyed
from grid.replication.client import Links, ReplicaClient, collect_endorsements
from grid.replication.journal.journal import (
    FaultHook,
    Journal,
    JournalDamaged,
    JournalTooNew,
    ReplicaInfo,
    no_fault,
)
from grid.replication.raft.log import InvariantError
from grid.replication.raft.messages import NodeId, config_of
from grid.replication.recovery import SURVEY_TIMEOUT_S, Knowledge, QuorumRecovery
from grid.replication.repair import GroupRepair
from grid.replication.replica import Founding, Hooks, Replica, boot_time_s
from grid.replication.state import events
from grid.replication.store import ReplicaStore

if TYPE_CHECKING:
    from grid.storage.blobs.disk import Disk

FOUND_S: Final = 6.0
"""For a majority to have the founding on disk. Then it is tried once more, and at last alone. No
longer than RECOVERY_S, or a member would open a branch of a group that is about to be given up."""
REPLICAS_HELD_MAX: Final = 512
"""On one peer: each costs a file and some memory."""
LOAD_RETRY_S: Final = 5.0
"""Before a replica whose journal could not be read (a full disk) is looked at again."""
KEPT_FATES: Final = frozenset({"", aside.FAILED})
"""The journal stays where it is: this peer stops, or the replica failed by a fault of its own."""
UNTOLD_FATES: Final = frozenset({"", "abandoned"})
"""The peer is not told of these ends: it stops, or it founded the group and gave it up."""
GIVEN_UP_MAX: Final = 64
"""Foundings that are remembered because no majority took part. A member that could not be told soon
writes to this peer."""
log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Environment:
    """The disk, clocks and randomness that replicas use. Tests and simulations replace them."""

    disk: Disk
    rng: random.Random
    entropy: Callable[[int], bytes]
    """Returns the given number of unpredictable bytes."""
    wall: Callable[[], float]
    """Returns the Unix time."""
    clock: Callable[[], float] = boot_time_s
    """Returns a monotonic time that keeps running while the machine is suspended."""
    at: FaultHook = no_fault
    """Is called at each step of a journal's write, so that a simulation can crash there."""


@dataclass(frozen=True, kw_only=True)
class Admission:
    """The checks that decide which jobs this peer accepts and which peers may be in their groups."""

    check: Callable[[SignedSpec], tuple[JobId, JobSpec]]
    """Verifies a job's signed description, and returns the job's id and the description."""
    has_left: Callable[[PeerId], bool]
    """Returns whether a peer has announced that it is leaving the grid."""
    runs: Callable[[PeerId, JobSpec], bool] = lambda peer, spec: True
    """Returns whether a peer is allowed to run a job."""
    revoked: Callable[[], Iterable[bytes]] = tuple
    """Returns the peers whose membership of the grid was revoked."""
    needs: NeedTable | None = None
    """The table of the features that each job requires of its peers."""


class ReplicaManager:
    """One peer's replicas. Requests and mail wait until `run` has read what is on the disk."""

    def __init__(
        self,
        folder: Path,
        identity: Identity,
        links: Links,
        hooks: Hooks,
        knowledge: Knowledge,
        environment: Environment,
        admission: Admission,
    ) -> None:
        self.me = identity.id
        self.changed = trio.lowlevel.ParkingLot()
        """Woken when a replica comes or goes."""
        self._store = ReplicaStore(folder, environment.disk, environment.at)
        self._identity = identity
        self._client = ReplicaClient(
            identity, links, environment.clock, environment.wall, admission.has_left, admission.runs
        )
        self._needs = admission.needs or NeedTable()
        self._admission = admission
        self._environment = environment
        self._hooks = hooks
        self._knowledge = knowledge
        self._clock = environment.clock
        self._held: dict[JobId, dict[bytes, Replica]] = {}
        self._branches = BranchChoice(self.me, self._client, knowledge, self._clock)
        self._recoveries: dict[Replica, QuorumRecovery] = {}
        self._busy: dict[JobId, trio.Lock] = {}
        # foundings: job, branch, own incarnation
        self._given_up: deque[tuple[bytes, bytes, int]] = deque(maxlen=GIVEN_UP_MAX)
        self._loaded = trio.Event()
        self._nursery: Overseer | None = None

    # ---- life
    # --------------------------------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the replicas found on the disk, and those that come, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = Overseer(nursery)
                for place in self._store.places():
                    await self._load(place)
                self._loaded.set()
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def _load(self, place: Path) -> None:
        """Start a replica found on the disk. The group of a damaged one will replace it."""
        try:
            await self._start(await self._store.open(place), loaded=True)
            aside.withdraw(self._store.folder.parent, place)
        except (JournalDamaged, JournalTooNew) as error:
            if self._store.holds_data(place):
                self._set_aside(place, str(error))
            else:
                await self._forget(place)
        except OSError as error:
            log.warning("%s can't be read now: %s", place, error)
            if self._store.holds_data(place):
                aside.report(
                    self._store.folder.parent, place, f"the job's journal can't be opened ({error})"
                )
            self._running.start_soon(self._load_later, place)

    def _set_aside(self, place: Path, reason: str) -> None:
        try:
            kept = self._store.set_aside(place, reason)
        except OSError as error:
            log.warning("%s can't be read (%s) or moved (%s)", place, reason, error)
            aside.report(self._store.folder.parent, place, reason)
        else:
            log.warning("%s is kept in %s, and its group will replace it: %s", place, kept, reason)

    async def _load_later(self, place: Path) -> None:
        await trio.sleep(LOAD_RETRY_S)
        if not any(
            self._store.place(job, branch) == place
            for job, held in self._held.items()
            for branch in held
        ):
            await self._load(place)

    async def _forget(self, place: Path) -> None:
        with trio.CancelScope(shield=True):
            try:
                await self._store.destroy(place)
            except OSError as error:
                log.warning("%s can't be removed: %s", place, error)

    @property
    def _running(self) -> Overseer:
        if self._nursery is None:
            raise RefusedError("this peer stops")
        return self._nursery

    async def _start(
        self,
        journal: Journal,
        found: Founding | None = None,
        enlister: PeerId | None = None,
        loaded: bool = False,
    ) -> Replica:
        """Run a replica. loaded: it was on the disk.

        Raises JournalDamaged if its journal contradicts itself, and OSError.
        """
        try:
            replica = Replica(
                journal,
                codec.decode(journal.info.signed.payload, JobSpec),
                self._hooks,
                self._client.mail,
                self._clock,
                random.Random(self._environment.rng.getrandbits(64)),
                collect=partial(self._running.start_soon, self._begin_leading),
                settled=lambda replica: self._branches.settle(replica, self._of(replica.job)),
                found=found,
                enlister=enlister,
                key=self._key(journal.info),
                needs=self._needs,
            )
        except (InvariantError, CodecError, RefusedError) as error:
            await journal.close()
            raise JournalDamaged(f"this replica's journal contradicts itself: {error}") from error
        self._held.setdefault(replica.job, {})[replica.branch.name] = replica
        try:
            self._hooks.enlisted(replica)
        except BaseException:
            self._remove(replica)
            with trio.CancelScope(shield=True):
                await journal.close()
            raise
        self._running.start_soon(self._run, replica, loaded)
        self.changed.unpark_all()
        return replica

    async def _run(self, replica: Replica, loaded: bool) -> None:
        """Run one replica, with what looks after it, to its end."""
        repair = GroupRepair(replica, self._clock, self._client, self._admission.revoked)
        recovery = QuorumRecovery(
            replica, self._clock, self._client.survey, self._open_branch, self._knowledge, loaded
        )
        self._recoveries[replica] = recovery
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(repair.run)
                nursery.start_soon(recovery.run)
                nursery.start_soon(self._client.keep_connected, replica)
                await replica.run()
                nursery.cancel_scope.cancel()
        except Exception:
            log.exception("job %s: this machine's replica failed", replica.job.hex()[:8])
            replica.fate = aside.FAILED
        finally:
            del self._recoveries[replica]
            await self._leave(replica)

    async def _begin_leading(self, replica: Replica, term: int) -> None:
        recovery = self._recoveries.get(replica)
        if recovery is not None and recovery.missed_news:
            if await self._branches.is_overtaken(replica):
                self._end_group(replica, "superseded")
                return
            recovery.missed_news = False
        await collect_endorsements(self._identity, self._client, replica, term)

    async def _leave(self, replica: Replica) -> None:
        """Clean up after a replica that has ended."""
        place = self._store.place(replica.job, replica.branch.name)
        unreadable = replica.fate == aside.BROKEN and self._store.holds_data(place)
        if replica.fate not in KEPT_FATES and not unreadable:
            log.debug("job %s: this peer holds it no more: %s", replica.job.hex()[:8], replica.fate)
            await self._forget(place)
        self._remove(replica)
        self._client.release(
            {*replica.members} - {peer for other in self.all() for peer in other.members}
        )
        if replica.fate not in UNTOLD_FATES:
            self._hooks.gone(replica)
        if replica.fate == aside.FAILED:
            aside.failed(self._store.folder / replica.job.hex())
        elif unreadable:
            self._set_aside(place, "the job's log holds records that this release can't apply")
        self.changed.unpark_all()

    def _remove(self, replica: Replica) -> None:
        held = self._held.get(replica.job, {})
        if held.get(replica.branch.name) is replica:
            del held[replica.branch.name]
        if not held:
            self._held.pop(replica.job, None)

    # ---- what is held
    # ------------------------------------------------------------------------------------------------

    def all(self) -> list[Replica]:
        """Return every replica here."""
        return [replica for held in self._held.values() for replica in held.values()]

    def _of(self, job: JobId) -> list[Replica]:
        """Return the job's replicas here, one for each branch."""
        return list(self._held.get(job, {}).values())

    def get(self, job: JobId) -> Replica | None:
        """Return the job's replica here: of several, the youngest of those that have a state."""
        held = self._held.get(job, {}).values()
        return max(
            held,
            key=lambda replica: (not replica.empty, len(replica.branch.ancestors)),
            default=None,
        )

    def waiting(self, job: JobId) -> str:
        """Return what a job without a leader waits for, for people; "" if it has one or is not held
        here.
        """
        replica = self.get(job)
        if replica is None:
            return ""
        if replica.stuck:
            return "this machine's disk is full or fails"
        recovery = self._recoveries.get(replica)
        return recovery.waiting if recovery is not None else ""

    def choose(self, spec: JobSpec) -> list[PeerId]:
        """Return the peers that are to hold a job submitted here: this one, then the oldest."""
        return placement.choose(self.me, self._client.candidates(spec), spec.options.replicas)

    # ---- founding
    # ----------------------------------------------------------------------------------------------------

    async def found(
        self,
        spec: JobSpec,
        signed: SignedSpec,
        candidates: Sequence[PeerId],
        *,
        blobs: Sequence[tuple[bytes, int]] = (),
        key: bytes = b"",
    ) -> Replica:
        """Found a job's group with this peer as its first leader.

        It is on a majority's disks when this returns; another peer may lead by then. candidates:
        peers asked to be the other members. Those that do not answer are taken in later. Raises
        GridError and OSError; then nothing is left of the group.
        """
        await self._loaded.wait()
        job = job_id(signed.payload)
        if job in self._held:
            raise RefusedError("this peer holds a replica of the job already")
        others = [peer for peer in candidates if peer != self.me]
        wrapped = sealing.wrap(key, job, self._identity)
        for asked in (others, others, []):
            replica = await self._found(
                ReplicaInfo(job, Branch(), self._new_node(), signed, tuple(blobs), wrapped), asked
            )
            if await self._stands(replica):
                return replica
        raise GridError(
            "the job's log can't be created", "see this peer's messages: its disk may be full"
        )

    async def _stands(self, replica: Replica) -> bool:
        """Return whether a majority has the founding on disk in time; if not, nothing is left of
        it.
        """
        begun = replica.raft.commit

        def stands() -> bool:
            return replica.leads() or replica.raft.commit > begun

        try:
            with trio.move_on_after(FOUND_S):
                while not stands() and not replica.closed.is_set():
                    await replica.progress.park()
            if stands() and not replica.closed.is_set():
                return True
        except trio.Cancelled:
            self._abandon(replica)
            raise
        self._abandon(replica)
        with trio.CancelScope(shield=True):
            while replica in self.all():
                await self.changed.park()
        return False

    def _abandon(self, replica: Replica) -> None:
        self._given_up.append((replica.job, replica.branch.name, replica.node.incarnation))
        self._end_group(replica, "abandoned")

    def _end_group(self, replica: Replica, fate: str) -> None:
        for node in replica.raft.log.config.members:
            if node != replica.node:
                self._client.dismiss(replica.job, replica.branch.name, node)
        replica.stop(fate)

    async def _found(
        self,
        info: ReplicaInfo,
        candidates: Sequence[PeerId],
        state: bytes = b"",
        payloads: tuple[bytes, ...] = (),
    ) -> Replica:
        """Enlist members, which begin empty and get everything from the log; then begin to lead."""
        enlist = Enlist(info.signed, info.branch, info.blobs, self._key(info), info.lineage)
        members = await self._client.gather(candidates, enlist)
        config = config_of(
            [info.node, *(NodeId(peer, incarnation) for peer, incarnation in members.items())]
        )
        journal = await self._store.create(info)
        return await self._start(journal, Founding(config, state, payloads))

    def _key(self, info: ReplicaInfo) -> bytes:
        return sealing.unwrap(info.wrapped_key, info.job, self._identity)

    def _new_node(self) -> NodeId:
        """Return this peer's name under an incarnation that no journal ever had."""
        return NodeId(self.me, int.from_bytes(self._environment.entropy(8), "big") >> 2)

    async def _open_branch(
        self,
        parent: Replica,
        branch: Branch,
        state: bytes,
        payloads: tuple[bytes, ...],
        survivors: list[PeerId],
    ) -> None:
        """Go on without the majority, with the peers that can be reached."""
        wanted = max(1, parent.spec.options.replicas)
        # The branch goes on with the entries that are not final here, and so with their needs.
        pending = (
            event
            for payload in payloads
            for event in events.decode(payload)
            if isinstance(event, events.Needed)
        )
        self._needs.add(parent.spec, (name for event in pending for name in event.needs))
        survivors = [
            peer
            for peer in survivors
            if not self._needs.missing(parent.spec, self._client.features_of(peer) or ())
        ]
        others = placement.newcomers(self._client.candidates(parent.spec), [self.me, *survivors])
        info = replace(parent.info, branch=branch, node=self._new_node())
        async with self._lock(parent.job):
            if parent.loop.hears_leader() or branch.name in self._held.get(parent.job, {}):
                return
            try:
                await self._found(info, [*survivors, *others][: wanted - 1], state, payloads)
            except OSError as error:
                log.warning(
                    "job %s can't continue on this machine: %s", parent.job.hex()[:8], error
                )

    def _lock(self, job: JobId) -> trio.Lock:
        """Return the job's lock: its replicas are made one at a time."""
        for idle in [
            each
            for each, lock in self._busy.items()
            if each not in self._held and not lock.locked()
        ]:
            del self._busy[idle]
        return self._busy.setdefault(job, trio.Lock())

    def _endorse(self, peer: PeerId, request: Endorse) -> Endorsed:
        replica = self._held.get(JobId(request.job), {}).get(request.branch)
        if (
            replica is None
            or replica.term != request.epoch
            or replica.leader != peer
            or self.me not in replica.voters
        ):
            raise RefusedError("this peer does not know the asker as the job's leader")
        return Endorsed(endorse(request.job, request.branch, request.epoch, peer, self._identity))

    # ---- messages
    # ----------------------------------------------------------------------------------------------------

    async def handle(self, peer: PeerId, message: Message) -> None:
        """Take a Mail or a Dismissed. Raises CodecError, RefusedError."""
        match message:
            case Mail():
                self._deliver(peer, message)
            case Dismissed(job=job, branch=branch, incarnation=incarnation):
                replica = self._held.get(JobId(job), {}).get(branch)
                if replica is not None and replica.node.incarnation == incarnation:
                    if self._branches.may_end(peer, replica):
                        replica.stop("dismissed")
                    # a leader that isn't known here as such says it again
                    elif not replica.knows(peer):
                        raise RefusedError("only members of its group may dismiss a replica")
            case _:
                raise RefusedError(f"{type(message).__name__} is no message to replicas")

    def _deliver(self, peer: PeerId, mail: Mail) -> None:
        sender = NodeId(peer, mail.sender)
        replica = self._held.get(JobId(mail.job), {}).get(mail.branch)
        if replica is None or replica.node.incarnation != mail.to:
            if (mail.job, mail.branch, mail.to) in self._given_up:
                self._client.dismiss(mail.job, mail.branch, sender)
            return
        is_member = sender in replica.raft.log.config.members
        if replica.leads() and not is_member and membership.is_settled(replica.raft):
            self._client.dismiss(mail.job, mail.branch, sender)
        elif self._branches.may_write(peer, replica):
            replica.loop.mail(sender, mail.data)

    async def request(self, peer: PeerId, message: Message) -> Message:
        """Answer an Enlist, Survey or Endorse. Raises GridError, BadSignature, CodecError."""
        await self._loaded.wait()
        match message:
            case Enlist():
                return await self._enlisted(peer, message)
            case Survey():
                return self._surveyed(message)
            case Endorse():
                return self._endorse(peer, message)
            case _:
                raise RefusedError(f"{type(message).__name__} is no request to replicas")

    async def survey(self, peer: PeerId, survey: Survey) -> Surveyed | None:
        """Return what a peer, which may be this one, has of a job; None if it doesn't say."""
        return (
            self._surveyed(survey)
            if peer == self.me
            else await self._client.survey(peer, survey, SURVEY_TIMEOUT_S)
        )

    def _surveyed(self, survey: Survey) -> Surveyed:
        job = JobId(survey.job)
        replica = self._held.get(job, {}).get(survey.branch)
        steady = replica in self._recoveries and self._recoveries[replica].steady
        return surveyed(self._of(job), survey, self._knowledge.is_final(job), steady)

    async def _enlisted(self, peer: PeerId, enlist: Enlist) -> Enlisted:
        """Hold an empty replica, which is on the disk when this answers."""
        job, spec = self._admission.check(enlist.spec)
        if job not in self._held and not self._client.runs(self.me, spec):
            raise RefusedError("this peer may not run the job")
        if missing := self._needs.missing(spec, self._needs.own):
            raise RefusedError(f"this peer lacks {in_words(missing)}")
        prove(enlist.lineage, job, spec, peer)
        lineage = prove(enlist.lineage, job, spec, self.me)
        sealing.unseal(spec, enlist.key)
        wrapped = sealing.wrap(enlist.key, job, self._identity)
        async with self._lock(job):
            if self._knowledge.is_final(job):
                raise RefusedError("the job is over")
            if len(self.all()) >= REPLICAS_HELD_MAX:
                raise RefusedError("this peer holds as many replicas as it can")
            if all(replica.empty for replica in self._of(job)):
                self._branches.check_first_enlist(peer, job)
            for replica in self._of(job):
                self._branches.check_enlist(peer, enlist.branch, replica)
                if replica.branch.name == enlist.branch.name or replica.empty:
                    replica.stop("replaced")
                    while replica in self.all():
                        await self.changed.park()
            info = ReplicaInfo(
                job, enlist.branch, self._new_node(), enlist.spec, enlist.blobs, wrapped, lineage
            )
            # the asker gets an answer, or there is nothing here
            with trio.CancelScope(shield=True):
                try:
                    await self._start(await self._store.create(info), enlister=peer)
                except OSError as error:
                    raise GridError(
                        f"this machine's disk can't take a replica: {error.strerror or error}"
                    ) from error
        return Enlisted(info.node.incarnation)

    # ---- what is heard
    # -----------------------------------------------------------------------------------------------

    def down(self, peer: PeerId) -> None:
        """The connection to a peer broke: if it leads, an election may be due."""
        for replica in self.all():
            replica.disconnected(peer)

    def heard(self, job: JobId, news: Standing) -> None:
        """Take a checked announcement of a job: another branch may have won over the one here."""
        for replica in self._of(job):
            if self._nursery is not None and self._branches.beats(news, replica):
                self._nursery.start_soon(self._branches.give_way, replica, news)

    def hand_over(self) -> None:
        """Let others lead what is led here."""
        for replica in self.all():
            replica.resign()
