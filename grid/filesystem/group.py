"""This peer's part in the catalogue's group: founding, joining, going on without a majority,
merging.

Rules:
- a peer keeps at most one replica;
- the catalogue is founded at the first write, by the lowest of the peers that answer, and only if
  none of them has ever heard of one;
- survivors of a lost majority begin a provisional branch: a history of its own, from the longest
  log;
- where two histories meet, each replica of the worse one stops, has its whole log merged into the
  better one, and only then deletes its journal. So nothing that was acknowledged is lost.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from dht.core.identity import PeerId
from dht.supervision import Overseer
from grid.filesystem import keepers, witnesses
from grid.filesystem.catalogue import CONFLICTS, Catalogue
from grid.filesystem.events import Confirmed, Event, Merge, Operation, Outcome
from grid.filesystem.messages import VOTERS, Commit, Enlist, Seen, Standing, Status, masked
from grid.filesystem.peers import NoAnswer, Peers
from grid.filesystem.replica import CatalogueReplica, open_journal
from grid.protocol.branches import Branch
from grid.protocol.job import SignedSpec
from grid.protocol.messages import Mail
from grid.replication import aside, membership, placement, survey
from grid.replication.journal.journal import (
    Journal,
    JournalDamaged,
    JournalTooNew,
    ReplicaInfo,
    destroy,
)
from grid.replication.raft import effects as fx
from grid.replication.raft.limits import SNAPSHOT_CHUNK_BYTES
from grid.replication.raft.log import founding
from grid.replication.raft.messages import NodeId, config_of
from grid.replication.raft_loop import Post
from grid.replication.replica import boot_time_s
from grid.storage.blobs.blob import blob_id
from grid.storage.blobs.disk import Disk

CATALOGUE: Final = b"files"
"""Stands in mail and in the journal where a job's id would."""
LOOK_S: Final = 2.0
"""Between a leader's surveys."""
CHANGING_S: Final = 0.05
"""The same while members change."""
ALONE_S: Final = 15.0
"""Awake and without a leader, before a branch: elections, restarts and a laptop's network take
less.
"""
SILENT_S: Final = 10.0
"""A peer that merely restarts is back by then."""
log = logging.getLogger(__name__)


class Group:
    """replica: the one here, if any. lock: held while it is replaced."""

    def __init__(
        self,
        folder: Path,
        peers: Peers,
        post: Post,
        disk: Disk,
        rng: random.Random,
        entropy: Callable[[int], bytes],
        overseer: Overseer,
    ) -> None:
        self.replica: CatalogueReplica | None = None
        self.lock = trio.Lock()
        self.home = folder.parent.parent  # The folder is HOME/files/GRID.
        self._folder = folder
        self._peers = peers
        self._post = post
        self._disk = disk
        self._rng = rng
        self._entropy = entropy
        self._overseer = overseer
        self._alone_s = 0.0
        self._unread = False
        """There may be a journal that could not be opened yet. Nothing must replace it."""
        self._wake = trio.Event()

    def event(self, operation: Operation) -> Event:
        """Return the operation with an id."""
        return Event(self._rng.randbytes(12), operation)

    def wake(self) -> None:
        """Look at the other peers now."""
        self._wake.set()

    def hear(self, standing: Standing) -> None:
        """A leader has told of its history."""
        if (
            self.replica is not None
            and self.replica.history != standing.history
            and standing.rank < self.replica.standing.rank
        ):
            self.wake()

    def mail(self, peer: PeerId, mail: Mail) -> None:
        """Take a consensus message. Raises CodecError."""
        replica = self.replica
        if replica is not None and (mail.branch, mail.to) == (
            replica.history,
            replica.raft.node.incarnation,
        ):
            replica.loop.mail(NodeId(peer, mail.sender), mail.data)

    def up(self) -> None:
        """A connection stands: the peer may be a new voter, or of another history."""
        if self.replica is not None:
            self.replica.complete = False
            self.replica.united &= not self.replica.state.awaited
            self.wake()

    def down(self, peer: PeerId) -> None:
        """The connection to a peer broke."""
        if (
            self.replica is not None
            and (leader := self.replica.raft.leader) is not None
            and leader.peer == peer
        ):
            self.replica.loop.push(fx.Disconnected(leader))

    # ---- the replica here ----

    async def load(self) -> None:
        """Start the replica on the disk. Of two, the later one holds all of the earlier, unless it
        is empty.
        """
        self.replica, self._unread = None, True
        for place in reversed(self._places()):
            try:
                journal = await open_journal(place, self._disk)
            except JournalDamaged as error:
                kept = aside.move(
                    self.home, place, f"this copy of the names in grid:// can't be read ({error})"
                )
                log.warning(
                    "this machine's copy of the names in grid:// is set aside in %s: %s",
                    kept,
                    error,
                )
                continue
            except (OSError, JournalTooNew) as error:
                log.warning(
                    "this machine's copy of the names in grid:// can't be opened now: %s", error
                )
                aside.report(
                    self.home, place, f"this copy of the names in grid:// can't be opened ({error})"
                )
                return
            aside.withdraw(self.home, place)
            if (
                self.replica is None
                and journal.durable.last_index
                and journal.info.node.peer == self._peers.me
            ):
                self._start(journal)
            else:
                await journal.close()
                await destroy(place, self._disk)
        self._unread = False

    async def found(self, anyway: bool) -> bool:
        """Begin an empty catalogue, unless there is one or a lower peer is to. Return whether there
        is a replica here.
        """
        async with self.lock:
            statuses = await self._peers.survey()
            exists = any(
                status.standing or (status.knows_files and not anyway)
                for status in statuses.values()
            )
            if not (exists or self._unread) and min(statuses) == self._peers.me:
                await self._create(Catalogue())
            return self.replica is not None

    async def enlist(self, history: bytes, term: int) -> NodeId | None:
        """Return this peer's name in a history's group; None while it keeps another one."""
        # perhaps to merge, which waits for the leader that asks
        if self._unread or self.lock.locked():
            return None
        async with self.lock:
            replica = self.replica or await self._create(None, history)
            if replica.history != history:
                return None
            # it would not follow. Until it begins anew, the group lacks a voter
            if replica.raft.term > term:
                if not await self._is_replaced(replica):
                    return None
                await self._drop(replica)
                replica = await self._create(None, history)
            self._alone_s = 0.0
            return replica.raft.node

    async def _is_replaced(self, replica: CatalogueReplica) -> bool:
        """Return whether its history has a leader that has removed it, and lacks nothing that it
        may have promised.
        """
        best = witnesses.best_leader(
            witnesses.believed(await self._peers.survey(), self._peers.may_submit)
        )
        mine = replica.standing
        if best is None or best.history != mine.history or mine.leader is not None:
            return False
        return mine.node not in best.members and best.end >= mine.end

    async def _create(self, state: Catalogue | None, history: bytes = b"") -> CatalogueReplica:
        """Start a replica in place of any other: an empty one, or the only voter of a new
        history.
        """
        node, earlier = (
            NodeId(self._peers.me, int.from_bytes(self._entropy(8)) >> 2),
            self._places(),
        )
        history = history or int(time.time()).to_bytes(5) + self._rng.randbytes(5)
        place = self._folder / f"raft-{int(earlier[-1].name[5:]) + 1 if earlier else 0:09}"
        journal = await Journal.create(
            place,
            ReplicaInfo(CATALOGUE, Branch(history), node, SignedSpec(b"", b"", ())),
            self._disk,
        )
        if state is not None:
            await journal.write(
                [
                    fx.Persist(
                        fx.Point.PERSIST_FOUNDING, founding(config_of([node]), node, state.encode())
                    )
                ]
            )
        replica = self._start(journal)
        for place in earlier:
            await destroy(place, self._disk)
        return replica

    def _start(self, journal: Journal) -> CatalogueReplica:
        self.replica, self._alone_s = CatalogueReplica(journal, self._post, self._rng), 0.0
        self._overseer.start_soon(self.replica.run)
        return self.replica

    def _places(self) -> list[Path]:
        return sorted(self._folder.glob("raft-*"))

    async def _drop(self, replica: CatalogueReplica) -> None:
        await replica.stop()
        for place in self._places():
            await destroy(place, self._disk)
        self.replica = None

    # ---- upkeep ----

    async def run(self) -> None:
        """Look after the replica here, until cancelled."""
        while True:
            changing = (
                self.replica is not None and self.replica.leads() and not self.replica.complete
            )
            began_s = trio.current_time()  # stands still while the machine sleeps
            with trio.move_on_after(CHANGING_S if changing else LOOK_S):
                await self._wake.wait()
            woken, self._wake = self._wake.is_set(), trio.Event()
            if (replica := self.replica) is None:
                if self._unread:
                    await trio.sleep(ALONE_S)
                    await self.load()
                continue
            waited_s = min(LOOK_S, trio.current_time() - began_s)
            self._alone_s = 0.0 if replica.loop.hears_leader() else self._alone_s + waited_s
            if woken or self._alone_s or replica.leads():
                await self._look(replica)

    async def _look(self, replica: CatalogueReplica) -> None:
        statuses = await self._peers.survey(replica.standing if replica.leads() else None)
        mine = replica.standing
        standings = witnesses.believed(statuses, self._peers.may_submit)
        best, doubted = (
            witnesses.best_leader(standings),
            all(each.node != mine.node for each in standings),
        )
        async with self.lock:
            if replica is not self.replica:
                return
            if replica.closed.is_set():
                await self.load()
            elif (
                best is not None
                and best.history != mine.history
                and (doubted or best.rank < mine.rank)
            ):
                await self._merge(replica, PeerId(best.node.peer))
            elif min(self._alone_s, boot_time_s() - replica.loop.heard_s) >= ALONE_S:
                if not mine.end[1] or (best is not None and mine.node not in best.members):
                    await self._drop(replica)
                elif _is_to_branch(replica, standings):
                    await self._branch(replica)
        if replica.leads():
            replica.united = all(
                each.standing.history == mine.history for each in statuses.values() if each.standing
            )
            replica.complete = await _repair_members(replica, self._peers, statuses)
            await self._confirm(replica, statuses)

    async def _branch(self, replica: CatalogueReplica) -> None:
        log.warning(
            "most of the machines that keep the names in grid:// are away: the others go on without them"
        )
        await replica.stop()
        state = replica.latest()
        state.awaited = state.awaited or tuple(
            PeerId(node.peer) for node in replica.raft.log.config.voters
        )
        await self._create(state)

    async def _confirm(self, replica: CatalogueReplica, statuses: dict[PeerId, Status]) -> None:
        if replica.state.awaited and keepers.are_back(
            replica.state.awaited, replica.history, statuses
        ):
            replica.complete = False  # so all peers hear of this group before a file is changed
            with suppress(NoAnswer):
                await replica.commit(self.event(Confirmed()))

    async def _merge(self, replica: CatalogueReplica, leader: PeerId) -> None:
        await replica.stop()
        state = replica.latest()
        seen = Seen(dots=tuple(state.clock.items()))
        with suppress(NoAnswer):
            if await self._peers.ask(leader, seen, bool) or await self._send(state, leader, seen):
                await self._drop(replica)
                return
        await self.load()

    async def _send(self, state: Catalogue, leader: PeerId, seen: Seen) -> bool:
        """Return whether another history has all files of this one in the end. Raises NoAnswer."""
        data = Catalogue(state.files, state.contents, state.clock).encode()
        digest = blob_id(data)
        for at in range(0, len(data), SNAPSHOT_CHUNK_BYTES):
            piece = Merge(digest, at, len(data), data[at : at + SNAPSHOT_CHUNK_BYTES])
            outcome = await self._peers.ask(leader, Commit(self.event(piece)), Outcome)
            if outcome.errno:
                await trio.sleep(self._rng.random() * ALONE_S)  # another one merges: let it finish
                break
            if outcome.path == CONFLICTS:
                return True
        return bool(await self._peers.ask(leader, seen, bool))


def _is_to_branch(replica: CatalogueReplica, standings: list[Standing]) -> bool:
    """Return whether no leader can be elected, and this replica has the longest log of those that
    answer.
    """
    ours = [each for each in standings if each.history == replica.history]
    if not ours:
        return False
    verdict = survey.decide(
        masked(replica.raft.node),
        [masked(node) for node in replica.raft.log.config.voters],
        {each.node: each.end for each in ours},
        has_leader=any(each.leader for each in ours),
        break_tie=max,
    )
    return verdict.step is survey.Step.OPEN


async def _repair_members(
    replica: CatalogueReplica, peers: Peers, statuses: dict[PeerId, Status]
) -> bool:
    """Make the next change of members, if one is due. Return True if the group is complete.

    A group is complete when it has `VOTERS` voters, or when no further peer is willing to join.
    """
    raft, config = replica.raft, replica.raft.log.config
    if not (membership.is_settled(raft) and replica.leads()):
        return False
    started = {
        peer: placement.started_s(hello.info, float("inf"))
        for peer, status in statuses.items()
        if not status.leaving and (hello := peers.mesh.hello(peer)) is not None
    }
    spare = placement.newcomers(started, (PeerId(node.peer) for node in config.members))
    lost = _member_to_remove(replica, statuses, bool(spare))
    if changed := membership.next_config(raft, VOTERS, lost):
        replica.loop.push(fx.Change(changed))
    if changed or config.learners:
        return False
    for peer in spare if membership.has_vacancy(config, VOTERS) else ():
        with suppress(NoAnswer):
            newcomer = await peers.ask(peer, Enlist(replica.history, raft.term), NodeId | None)
            if newcomer is not None and newcomer.peer == peer:
                if raft.log.config == config:
                    replica.loop.push(fx.Change(membership.with_learner(config, newcomer)))
                return False
    if statuses[peers.me].leaving and len(config.voters) > 1:
        replica.loop.push(fx.Resign())
    return True


def _member_to_remove(
    replica: CatalogueReplica, statuses: dict[PeerId, Status], has_spare: bool
) -> NodeId | None:
    """Return a member whose peer is leaving the grid, or a silent member that the group can spare.

    A silent voter may come back with its log intact. It is therefore removed only if its peer
    answers although its replica does not, if a spare peer can replace it, or if at least three
    voters remain.
    """
    config = replica.raft.log.config
    can_spare_any = has_spare or len(config.voters) > 3
    for node, progress in replica.raft.progress.items():
        status = statuses.get(PeerId(node.peer))
        if status is not None and status.leaving:
            return node
        is_silent = boot_time_s() - progress.contact_s > SILENT_S
        if is_silent and (can_spare_any or status is not None or node in config.learners):
            return node
    return None
