"""Manages this peer's replica of the catalogue, which lists the grid's shared files.

Users name these files with URLs that start with `grid://`. The catalogue is a replicated log. Up to
five peers each hold one replica of it, and form a Raft group. Nobody configures its members,
and it must stay writable even if it loses its majority. Every peer therefore has one `Group`
object, which founds, joins, branches and merges such groups as described below. On the leader, it
also adds and removes members.

`Group` bases its decisions on *surveys*, in which it asks all reachable peers for their status. If
a peer has a replica, its status includes a *standing* (`Standing`), which has these fields:

    history   the name of the replica's log; all replicas of one Raft group have the same
    node      the replica's id in that group, and `members` the ids of the whole group
    leader    the leader that the replica hears, or None
    end       the (term, index) of the log's last entry
    rank      a sort key; of two histories, the one with the lower rank wins

`run` is the loop of surveys, and `_survey_and_act` makes the decisions.

Founding: the catalogue is created when the first file is written. Three rules avoid a second one:

- The writer must reach enough of the grid to know that there is none yet (see `client.py`).
- The writer asks the reachable peer with the lowest id, which creates the catalogue only if no
  reachable peer has heard of one.
- A peer that is asked by one founder tells all others that the grid has files. Suppose that A and C
  reach only B, and that each has a lower id than B. Only the one that asks B first goes ahead.

Leading: every writer needs a connection to the leader. A leader that can't reach a running member
therefore resigns in favour of a voter with more connections, which is B in the example.

Branching: Raft stops when most replicas are unreachable, but users still need their files. After
`ALONE_S` without a leader, the survivor with the most up-to-date log therefore founds a new group
from its copy. This is called a branch, and it starts a new history. A branch is provisional until
most of the old group's voters answer again (see `last_replicas.py`).

Merging: when two histories meet, one with a leader wins, then one that is not provisional, and then
the older one. Each replica of the losing history stops and sends its files to the winner. It
deletes its own log only after the winner has merged them. The invariant is that no acknowledged
change is lost.

For example, a laptop leaves the office with one of three replicas. It opens a branch and writes a
file. Back in the office, its survey finds the original history, which wins. The laptop
sends its catalogue to the original history's leader and deletes its branch. That leader can then
add the laptop as a member again.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from dht.core.callbacks import Entropy
from dht.core.identity import PeerId
from dht.supervision import Supervisor
from grid.filesystem import last_replicas, leader_claims
from grid.filesystem.catalogue import CONFLICTS, Catalogue
from grid.filesystem.events import Confirmed, Event, Merge, Operation, Outcome
from grid.filesystem.messages import (
    VOTERS,
    Commit,
    Enlist,
    Seen,
    Standing,
    Statuses,
    masked,
    peers_of,
)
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
"""The name that identifies the catalogue in Raft messages and on disk, in place of a job's id."""
SURVEY_INTERVAL_S: Final = 2.0
"""The interval between the leader's surveys."""
CHANGING_S: Final = 0.05
"""The shorter interval between the leader's surveys while it is changing the group's members."""
ALONE_S: Final = 15.0
"""A branch is opened after this long without a leader. Time while the machine is suspended doesn't
count. An election, a peer's restart and a laptop's reconnection all take less time.
"""
SILENT_S: Final = 10.0
"""A member that has not answered for this long may be removed from the group. A peer that merely
restarts is back sooner.
"""
FOUNDING_S: Final = 8.0
"""The time for which a peer holds back other founders. It covers the first founder's survey, which
may wait for a dead peer. It is shorter than the time for which a writer waits for a catalogue.
"""
log = logging.getLogger(__name__)


class Group:
    """This peer's part in the Raft group that stores the catalogue.

    After each survey, a leader sets two flags on its replica, for which requests wait:

    - `complete`: the group needs no further change of members. Writes wait for it.
    - `united`: no reachable peer holds another history. Reads on a provisional branch wait for it.

    `replica.state.awaited` lists the old group's voters while the history is a provisional branch,
    and is empty otherwise.
    """

    def __init__(
        self,
        folder: Path,
        peers: Peers,
        post: Post,
        disk: Disk,
        rng: random.Random,
        entropy: Entropy,
        supervisor: Supervisor,
    ) -> None:
        self.replica: CatalogueReplica | None = None
        """The replica on this peer, if there is one."""
        self.lock = trio.Lock()
        """The lock that is held while `replica` is being replaced or merged."""
        self.home = folder.parent.parent  # The folder is HOME/files/GRID.
        self._folder = folder
        self._peers = peers
        self._post = post
        self._disk = disk
        self._rng = rng
        self._entropy = entropy
        self._supervisor = supervisor
        self._leaderless_s = 0.0
        """The time for which the local replica has had no leader."""
        self._has_unopened_log = False
        """True if a log on disk could not be opened yet. No new replica may overwrite that log."""
        self._founder: tuple[PeerId, float] | None = None
        """The peer that is about to create the catalogue, and the time until which it may."""
        self._wake = trio.Event()
        """Set to start the next survey early."""

    def event(self, operation: Operation) -> Event:
        """Wrap `operation` in an event with a random id, by which a retry is recognised."""
        return Event(self._rng.randbytes(12), operation)

    def wake(self) -> None:
        """Trigger a survey without waiting for the regular interval."""
        self._wake.set()

    def hear(self, standing: Standing) -> None:
        """Handle a leader's description of its history.

        Start a survey if that history differs from the local replica's history and would win a
        merge with it. The history with the lower `rank` wins.
        """
        if (
            self.replica is not None
            and self.replica.history != standing.history
            and standing.rank < self.replica.standing.rank
        ):
            self.wake()

    def expects_other_founder(self, peer: PeerId, *, founding: bool) -> bool:
        """Return whether a peer other than `peer` is about to create the catalogue. If none is, and
        `peer` says that it is `founding`, it becomes the expected founder.
        """
        now_s = trio.current_time()
        if self._founder is not None and self._founder[0] != peer and now_s < self._founder[1]:
            return True
        if founding:
            self._founder = peer, now_s + FOUNDING_S
        return False

    def mail(self, peer: PeerId, mail: Mail) -> None:
        """Pass a Raft message to the local replica, if that is its addressee. Raises CodecError."""
        replica = self.replica
        # `mail.branch` is the name of a history. `mail.to` and `mail.sender` are incarnations, the
        # random numbers that tell the successive replicas on one peer apart.
        if replica is not None and (mail.branch, mail.to) == (
            replica.history,
            replica.raft.node.incarnation,
        ):
            replica.loop.mail(NodeId(peer, mail.sender), mail.data)

    def up(self) -> None:
        """Handle a new connection by starting a survey.

        The connected peer may be able to join the group, or may hold another history.
        """
        if self.replica is not None:
            # Make writes wait for that survey, and on a provisional branch reads too.
            self.replica.complete = False
            self.replica.united &= not self.replica.state.awaited
            self.wake()

    def down(self, peer: PeerId) -> None:
        """Handle a broken connection. If `peer` was the leader, start an early election."""
        if (
            self.replica is not None
            and (leader := self.replica.raft.leader) is not None
            and leader.peer == peer
        ):
            self.replica.loop.push(fx.Disconnected(leader))

    # ---- the replica here ----

    async def load(self) -> None:
        """Start the replica that is stored on disk, if there is one.

        A crash can leave two logs behind. Unless the newer log is empty, it includes everything in
        the older log. The newest log that has entries is therefore used, and the others are
        deleted.
        """
        self.replica = None
        # The flag stays set if we return early, and `run` then calls this method again.
        self._has_unopened_log = True
        for log_folder in reversed(self._log_folders()):
            try:
                journal = await open_journal(log_folder, self._disk)
            except JournalDamaged as error:
                moved_to = aside.move(
                    self.home,
                    log_folder,
                    f"this copy of the grid:// catalogue can't be read ({error})",
                )
                log.warning(
                    "this machine's copy of the grid:// catalogue was set aside in %s: %s. "
                    "To check that the other machines have the files, type: grid fsck",
                    moved_to,
                    error,
                )
                continue
            except (OSError, JournalTooNew) as error:
                log.warning(
                    "this machine's copy of the grid:// catalogue can't be opened now: %s. "
                    "The peer keeps trying. If this repeats, type: grid doctor",
                    error,
                )
                aside.report(
                    self.home,
                    log_folder,
                    f"this copy of the grid:// catalogue can't be opened ({error})",
                )
                return
            # The log has opened, so withdraw any earlier report to the user that it could not.
            aside.withdraw(self.home, log_folder)
            # Use the first log that has entries and was written under this peer's present id.
            if (
                self.replica is None
                and journal.durable.last_index
                and journal.info.node.peer == self._peers.me
            ):
                self._start(journal)
            else:
                await journal.close()
                await destroy(log_folder, self._disk)
        self._has_unopened_log = False

    async def found(self, anyway: bool) -> bool:
        """Create an empty catalogue if the grid has none. Return whether this peer has a replica.

        Nothing is created if a reachable peer has a replica. Unless `anyway` is set, nothing is
        created if a peer remembers an earlier catalogue or expects another founder.
        """
        async with self.lock:
            statuses = await self._peers.survey(founding=True)
            # `knows_files` is true if the peer remembers a catalogue or expects another founder.
            exists = any(
                status.standing or (status.knows_files and not anyway)
                for status in statuses.values()
            )
            if not (exists or self._has_unopened_log):
                await self._create(Catalogue())
            return self.replica is not None

    async def enlist(self, history: bytes, term: int) -> NodeId | None:
        """Join `history` at the request of its leader, whose Raft term is `term`.

        Returns this peer's member id in the group, or None if it cannot join at present, for
        example because it holds another history.
        """
        # Waiting for the lock could deadlock. The task that holds the lock may be merging, and a
        # merge waits for the same leader that sent this request.
        if self._has_unopened_log or self.lock.locked():
            return None
        async with self.lock:
            # A peer without a replica starts an empty one, which the leader then fills.
            replica = self.replica or await self._create(None, history)
            if replica.history != history:
                return None
            # A replica with a higher term would ignore this leader. The replica can join only by
            # starting again with an empty log. That is safe only if the group has already removed
            # the old replica.
            if replica.raft.term > term:
                if not await self._is_replaced(replica):
                    return None
                await self._drop(replica)
                replica = await self._create(None, history)
            self._leaderless_s = 0.0
            return replica.raft.node

    async def _is_replaced(self, replica: CatalogueReplica) -> bool:
        """Return whether the replica can be deleted without the loss of an acknowledged entry.

        Two conditions must hold. The group's leader has removed the replica from the group, and the
        leader's log is at least as up to date as the replica's.
        """
        leader_standing = leader_claims.best_leader(
            leader_claims.believed(await self._peers.survey(), self._peers.may_submit)
        )
        our_standing = replica.standing
        if (
            leader_standing is None
            or leader_standing.history != our_standing.history
            or our_standing.leader is not None
        ):
            return False
        return (
            our_standing.node not in leader_standing.members
            and leader_standing.end >= our_standing.end
        )

    async def _create(self, state: Catalogue | None, history: bytes = b"") -> CatalogueReplica:
        """Start a new replica, and delete any earlier one.

        If `state` is given, the replica is the only voter of a new history that begins with that
        state. Otherwise the replica joins `history` with an empty log.
        """
        # A random incarnation number tells this replica from earlier ones on the same peer.
        node = NodeId(self._peers.me, int.from_bytes(self._entropy(8)) >> 2)
        old_folders = self._log_folders()
        # A history's name starts with its creation time, so that older histories sort first and win
        # a merge.
        history = history or int(time.time()).to_bytes(5) + self._rng.randbytes(5)
        # The new log gets the next number after "raft-". The old logs are deleted only at the end,
        # so that a crash in between leaves one for `load`.
        log_folder = (
            self._folder / f"raft-{int(old_folders[-1].name[5:]) + 1 if old_folders else 0:09}"
        )
        # Journals are designed for jobs. The catalogue has no job spec, so it gives an empty one.
        journal = await Journal.create(
            log_folder,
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
        for log_folder in old_folders:
            await destroy(log_folder, self._disk)
        return replica

    def _start(self, journal: Journal) -> CatalogueReplica:
        self.replica = CatalogueReplica(journal, self._post, self._rng)
        self._leaderless_s = 0.0
        self._supervisor.start_soon(self.replica.run)
        return self.replica

    def _log_folders(self) -> list[Path]:
        """Return the folders of this peer's Raft logs, oldest first."""
        return sorted(self._folder.glob("raft-*"))

    async def _drop(self, replica: CatalogueReplica) -> None:
        await replica.stop()
        for log_folder in self._log_folders():
            await destroy(log_folder, self._disk)
        self.replica = None

    # ---- upkeep ----

    async def run(self) -> None:
        """Survey the other peers whenever necessary and act on the answers, until cancelled."""
        while True:
            is_changing_members = (
                self.replica is not None and self.replica.has_lease() and not self.replica.complete
            )
            # Trio's clock stops while the machine is suspended, so a suspend does not count as time
            # without a leader.
            began_s = trio.current_time()
            with trio.move_on_after(CHANGING_S if is_changing_members else SURVEY_INTERVAL_S):
                await self._wake.wait()
            woken = self._wake.is_set()
            self._wake = trio.Event()
            if (replica := self.replica) is None:
                if self._has_unopened_log:
                    await trio.sleep(ALONE_S)
                    await self.load()
                continue
            waited_s = min(SURVEY_INTERVAL_S, trio.current_time() - began_s)
            self._leaderless_s = (
                0.0 if replica.loop.hears_leader() else self._leaderless_s + waited_s
            )
            # A follower that hears its leader surveys only when woken.
            if woken or self._leaderless_s or replica.has_lease():
                await self._survey_and_act(replica)

    async def _survey_and_act(self, replica: CatalogueReplica) -> None:
        """Run one survey, and act on the first of these cases that applies:

        1. The replica was replaced during the survey: do nothing.
        2. The replica has stopped: load it again from disk.
        3. Another history has a credible leader, and either outranks ours or our own leader is not
           credible: merge into that history.
        4. There has been no leader for `ALONE_S`: delete the replica if it is useless, or open a
           branch if it is the best survivor of a group that has lost its majority.

        A leader then adds or removes members, and confirms a provisional branch once enough of the
        old voters answer. If it can't reach some running member (`cut_off`), it may resign.
        """
        # A leader sends its standing with the survey, from which the others learn who leads.
        statuses = await self._peers.survey(replica.standing if replica.has_lease() else None)
        our_standing = replica.standing
        standings = leader_claims.believed(statuses, self._peers.may_submit)
        # A peer can falsely claim to lead. A leader is *credible* only if enough peers support it
        # (see `leader_claims.py`). `standings` omits all other leaders and their followers, so the
        # local replica is missing from it if its own leader is not credible.
        leader_standing = leader_claims.best_leader(standings)
        is_our_leader_doubted = all(each.node != our_standing.node for each in standings)
        async with self.lock:
            if replica is not self.replica:
                return
            if replica.closed.is_set():
                await self.load()
            elif (
                leader_standing is not None
                and leader_standing.history != our_standing.history
                and (is_our_leader_doubted or leader_standing.rank < our_standing.rank)
            ):
                await self._merge(replica, PeerId(leader_standing.node.peer))
            # Both measures must agree. `_leaderless_s` leaves out suspends, but is only sampled
            # before each survey. `heard_s` is exact, but its clock runs on during a suspend.
            elif min(self._leaderless_s, boot_time_s() - replica.loop.heard_s) >= ALONE_S:
                # The replica is useless if its log is empty (`end[1]` is its last index), or if
                # the leader's group doesn't include it.
                if not our_standing.end[1] or (
                    leader_standing is not None and our_standing.node not in leader_standing.members
                ):
                    await self._drop(replica)
                elif _should_branch(replica, standings, self._peers.mesh.incompatible()):
                    await self._branch(replica)
        # The rest is the leader's upkeep.
        if replica.has_lease():
            replica.united = all(
                each.standing.history == our_standing.history
                for each in statuses.values()
                if each.standing
            )
            replica.complete = await _repair_members(replica, self._peers, statuses)
            await self._confirm(replica, statuses)
            if replica.complete and self._peers.cut_off():
                _resign_to_better_connected(replica, statuses, self._peers.me)

    async def _branch(self, replica: CatalogueReplica) -> None:
        """Replace the replica with the only voter of a new, provisional history."""
        log.warning(
            "most of the machines that store the grid:// catalogue are unreachable, "
            "so the remaining machines continue without them. "
            "Nothing needs to be done: the changes are merged when they return"
        )
        await replica.stop()
        # Without a leader we can't tell which entries were committed, so `latest` applies them all.
        state = replica.latest()
        # A branch of a provisional branch still waits for the voters of the original group.
        state.awaited = state.awaited or peers_of(replica.raft.log.config.voters)
        await self._create(state)

    async def _confirm(self, replica: CatalogueReplica, statuses: Statuses) -> None:
        """Make a provisional branch permanent if enough of the old voters answer."""
        if replica.state.awaited and last_replicas.are_back(
            replica.state.awaited, replica.history, statuses, self._peers.members.revoked()
        ):
            # All peers must learn the confirmed group's members before the next write, and they
            # learn them from the leader's survey. Writes wait until `complete` is true, and only a
            # survey sets it, so we clear it here.
            replica.complete = False
            with suppress(NoAnswer):
                await replica.commit(self.event(Confirmed()))

    async def _merge(self, replica: CatalogueReplica, leader: PeerId) -> None:
        """Merge the replica into the history of `leader`, and then delete the replica.

        If the merge fails, the replica is restarted.
        """
        await replica.stop()
        state = replica.latest()
        # Nothing need be sent if the leader has all our changes, perhaps from another replica.
        # `state.clock` is a version vector, and `Seen` asks whether the leader's vector covers it.
        seen_query = Seen(dots=tuple(state.clock.items()))
        with suppress(NoAnswer):
            if await self._peers.ask(leader, seen_query, bool) or await self._send(
                state, leader, seen_query
            ):
                await self._drop(replica)
                return
        await self.load()

    async def _send(self, state: Catalogue, leader: PeerId, seen: Seen) -> bool:
        """Send `state` to `leader` in chunks. Return whether the leader's history includes `state`.

        Raises NoAnswer if the leader stops answering.
        """
        # Send only the files and the version vector, and not the state that belongs to our own
        # history, such as `awaited`.
        data = Catalogue(
            state.files,
            state.contents,
            state.clock,
            blocks=state.blocks,
            has_packs=bool(state.blocks),
        ).encode()
        digest = blob_id(data)
        for offset in range(0, len(data), SNAPSHOT_CHUNK_BYTES):
            piece = Merge(digest, offset, len(data), data[offset : offset + SNAPSHOT_CHUNK_BYTES])
            outcome = await self._peers.ask(leader, Commit(self.event(piece)), Outcome)
            if outcome.errno:
                # Another replica is probably merging at the same time. Give it time to finish.
                await trio.sleep(self._rng.random() * ALONE_S)
                break
            # Our version vector claims entries of the leader's log that don't exist yet, so the
            # leader put our new files into `lost+found`. They are safe there, although the query
            # `seen` would fail.
            if outcome.path == CONFLICTS:
                return True
        return bool(await self._peers.ask(leader, seen, bool))


def _should_branch(
    replica: CatalogueReplica, standings: list[Standing], incompatible: Collection[PeerId]
) -> bool:
    """Return whether the group has lost its majority and `replica` should open the branch."""
    same_history = [each for each in standings if each.history == replica.history]
    if not same_history:
        return False
    # Standings show replica ids in a hashed form, so ours must be `masked` to compare with them.
    # The rule is the same as for a job's log: if the survivors have no leader and no majority, the
    # one with the most up-to-date log opens the branch.
    verdict = survey.decide(
        masked(replica.raft.node),
        [masked(node) for node in replica.raft.log.config.voters],
        {each.node: each.end for each in same_history},
        has_leader=any(each.leader for each in same_history),
        break_tie=max,
        incompatible=incompatible,
    )
    return verdict.step is survey.Step.OPEN


def _resign_to_better_connected(replica: CatalogueReplica, statuses: Statuses, me: PeerId) -> None:
    """Hand the leadership to the voter with the most connections, if that has more than `me`."""
    voters = peers_of(replica.raft.log.config.voters)
    counts = {peer: statuses[peer].connections for peer in voters if peer in statuses}
    best = max(counts, key=counts.__getitem__, default=me)
    if statuses[best].connections > statuses[me].connections and not statuses[best].leaving:
        replica.loop.push(fx.Resign((best,)))


async def _repair_members(replica: CatalogueReplica, peers: Peers, statuses: Statuses) -> bool:
    """Make the next change of members, if one is due. Return True if the group is complete.

    A group is complete when it has `VOTERS` voters, or when no further peer is willing to join.

    Raft allows one change at a time, so nothing happens until the last one is committed. The first
    of these steps that applies is then taken:

    1. Remove a member that is leaving or silent, or promote a learner that has caught up.
    2. Wait for a learner that is still catching up.
    3. Fill a vacancy by enlisting the best candidate as a learner.
    4. Resign if this peer is leaving, so that the next leader can remove it.
    """
    raft = replica.raft
    config = raft.log.config
    if not (membership.is_settled(raft) and replica.has_lease()):
        return False
    # Rank the peers that may join, by the description of themselves in their handshake (`hello`).
    ranks = {
        peer: placement.rank(hello.info, float("inf"))
        for peer, status in statuses.items()
        if not status.leaving and (hello := peers.mesh.hello(peer)) is not None
    }
    candidates = placement.newcomers(ranks, peers_of(config.members))
    node_to_remove = _member_to_remove(replica, statuses, bool(candidates))
    if new_config := membership.next_config(raft, VOTERS, node_to_remove):
        replica.loop.push(fx.Change(new_config))
    if new_config or config.learners:
        return False
    for peer in candidates if membership.has_vacancy(config, VOTERS) else ():
        with suppress(NoAnswer):
            newcomer = await peers.ask(peer, Enlist(replica.history, raft.term), NodeId | None)
            if newcomer is not None and newcomer.peer == peer:
                # The members may have changed during the request.
                if raft.log.config == config:
                    replica.loop.push(fx.Change(membership.with_learner(config, newcomer)))
                return False
    if statuses[peers.me].leaving and len(config.voters) > 1:
        replica.loop.push(fx.Resign())
    return True


def _member_to_remove(
    replica: CatalogueReplica, statuses: Statuses, has_spare: bool
) -> NodeId | None:
    """Return a member to remove from the group, or None.

    A member is removed if its peer is leaving the grid. A silent member is removed if the group can
    spare it.

    A silent voter may come back with its log intact. It is therefore removed only in these cases:

    - Its peer answers surveys, although its replica does not answer the leader.
    - Another peer is available to replace it (`has_spare`).
    - At least three voters would remain.
    """
    config = replica.raft.log.config
    can_spare_any = has_spare or len(config.voters) > 3
    # `progress` is the leader's record of a member, and `contact_s` the time of their last contact.
    for node, progress in replica.raft.progress.items():
        status = statuses.get(PeerId(node.peer))
        if status is not None and status.leaving:
            return node
        is_silent = boot_time_s() - progress.contact_s > SILENT_S
        if is_silent and (can_spare_any or status is not None or node in config.learners):
            return node
    return None
