"""Decides which history of a job survives on this peer when the job's log has diverged.

The problem: a job's log is replicated by a Raft group. When the group loses its majority, the
survivors open a branch, which is a new group that starts from a copy of the log (see
`recovery.py`). After a network partition heals or old machines return, the job can therefore have
several histories. Raft cannot choose between them, because each is a separate group. The wrong
choice could delete the last copy of the job, or contradict output that a user has seen.

The approach: each leader regularly sends announcements to the whole grid.
`grid.protocol.branches.wins` ranks two histories by their announcements, and every peer gets the
same ranking. `ReplicaManager` consults this module before it stops or replaces a replica (this
peer's copy of one history). The module adds these safeguards to the ranking:

- If a replica still hears from its leader, its group evidently has a majority. Such a replica
  refuses to join another branch. It also does not yield (stop and make way) to a branch that was
  forked from its history.
- Another branch may lack entries of a replica that may have been committed (see
  `recovery.may_lack`). The replica neither joins such a branch nor yields to it, because a user may
  have seen those entries' output.
- A replica without a leader does not yield to an unconfirmed branch, which is one that still holds
  its output back from users. It keeps its log until that branch is confirmed, or has sent this peer
  a copy of its own log.
- An announcement can outlive its sender. Before a replica yields, it therefore asks the leader of
  the winning history whether that history still exists.

An announcement may say that the job has already ended in a branch. The first three safeguards then
don't keep a replica from yielding to that branch. The ranking alone decides. A failure in a
minority partition (see `minority.py`) is the exception, and this module stops no replica for it. A
replica without a leader accepts such a failure as the job's outcome only if it has no entries that
the failed history lacks (see `recovery.py`).

The invariant: if this peer has two replicas of one job, one of them is stopped as soon as both have
data.

For example, peer C is cut off from peers A and B, and opens a branch. A and B still have a
majority, and continue. When the network heals, C receives an announcement from A. The announcement
is newer than the start of C's branch. A could not have gone on leading without a majority, so A's
group has kept its majority. A's history therefore wins. C checks that A still leads, and then
deletes its own branch.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

import msgspec

from dht.core.callbacks import Clock
from dht.core.identity import PeerId
from grid.protocol.branches import MINORITY_FAILURE, Branch, Standing, precedes, wins
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, first_leader
from grid.protocol.messages import Survey, Surveyed
from grid.replication.client import ReplicaClient
from grid.replication.former import Former
from grid.replication.recovery import SURVEY_TIMEOUT_S, Knowledge, may_lack, may_lack_log, standing
from grid.replication.replica import Replica
from grid.replication.stop_reason import StopReason
from grid.replication.survey import RECOVERY_S

ORPHANED_S: Final = RECOVERY_S - 1.0
"""A replica lets another member open a branch only after this much time without a leader.

The member that opens the branch waits slightly longer (`RECOVERY_S`). That member may have missed
the leader's last heartbeats, and so started its wait earlier than this replica. Without the margin,
it would ask too early and be refused.
"""


@dataclass(eq=False)
class BranchChoice:
    """The rules by which this peer keeps, replaces or stops its replicas of a job.

    The methods answer three questions:

    - May another peer act on a replica here? See `may_write` and `may_end`.
    - May it *enlist* this peer, which means ask it to create a replica? See `check_first_enlist`
      and `check_enlist`. The new replica is `empty` until the leader has sent it the log.
    - Must a replica stop for a better history? `beats` decides that for an announced history, and
      `give_way` then checks and stops it. `settle` decides between two replicas on this peer.

    `knowledge.standing(job)` describes the job's best announcement as (standing, leader, age in
    seconds). A `Standing` is (branch, epoch, version, whether the job has ended), and is what
    `wins` ranks. The original history is a `Branch` too, with an empty name. A branch `is_shown` if
    it is or may be confirmed, so that users may have seen its output.

    A *survey* asks another peer about its replica of one history. A replica is *orphaned* if it has
    heard no leader for `ORPHANED_S`.
    """

    me: PeerId
    client: ReplicaClient
    knowledge: Knowledge
    clock: Clock

    def __post_init__(self) -> None:
        self._in_doubt: set[Replica] = set()
        """The replicas for which `give_way` is waiting for the winner's answer."""

    def may_end(self, peer: PeerId, replica: Replica) -> bool:
        """Return whether `peer` is allowed to stop or replace `replica`.

        The group's leader is always allowed to. A current or former member of the group is allowed
        to in three cases:

        - That member was the job's first leader.
        - The replica has not received any data yet.
        - The replica has lost its leader.
        """
        if peer == replica.leader or self._is_announced(peer, replica.job, replica.branch):
            return True
        # `knows` is true for the peer that has enlisted the replica, and for the group's members
        # since the last snapshot.
        return replica.knows(peer) and (
            replica.empty or peer == first_leader(replica.spec) or self._is_orphaned(replica)
        )

    def may_write(self, peer: PeerId, replica: Replica) -> bool:
        """Return whether Raft messages from `peer` are delivered to `replica`.

        A replica without a leader accepts messages from any peer, because the sender may be a new
        member that the replica's log does not list yet. The sender must still know the replica's
        incarnation, a random number that is disclosed only to the group.
        """
        return (
            peer in replica.members
            or not replica.loop.hears_leader()
            or self.may_end(peer, replica)
        )

    def _is_announced(self, peer: PeerId, job: JobId, branch: Branch) -> bool:
        """Return True if the job's best announcement names `peer` as the leader of `branch`."""
        if (announcement := self.knowledge.standing(job)) is None:
            return False
        (announced_branch, *_), leader, _ = announcement
        return leader == peer and announced_branch.name == branch.name

    def _is_orphaned(self, replica: Replica) -> bool:
        """Return True if the replica has heard no leader yet, or none for `ORPHANED_S`."""
        # `loop` runs the replica's Raft member. `heard_s` is the time at which that last heard from
        # a leader, or was the leader.
        return not replica.loop.was_led or self.clock() - replica.loop.heard_s >= ORPHANED_S

    def check_first_enlist(
        self, peer: PeerId, job: JobId, branch: Branch, former: Former | None
    ) -> None:
        """Check `peer`'s request to create a replica here, when this peer has no data for the job
        yet.

        Raises RefusedError if a peer other than `peer` has recently announced that it leads the
        job. The same happens if `branch` is not confirmed, and may lack entries of the replica that
        this peer has had before. `former` holds that deleted replica's branch and the end of its
        log, if there was one (see `former.py`).
        """
        is_confirmed = False
        if (announcement := self.knowledge.standing(job)) is not None:
            (announced_branch, *_), leader, age_s = announcement
            if leader != peer and age_s < RECOVERY_S:
                raise RefusedError("another peer leads the job")
            is_confirmed = announced_branch.name == branch.name and announced_branch.is_shown
        if former is not None and not is_confirmed and may_lack_log(branch, *former):
            raise RefusedError("the branch lacks entries that this peer may have helped to commit")

    def check_enlist(self, peer: PeerId, branch: Branch, replica: Replica) -> None:
        """Check `peer`'s request to replace `replica` with a replica of `branch`.

        Raises RefusedError if `replica` must stay. An empty replica has nothing to lose. Within the
        same branch, `may_end` decides. A move to another branch requires all of these:

        1. The replica hears no leader.
        2. `peer` is the branch's announced leader, or a member of the replica's orphaned group.
        3. The branch has all entries of the replica that may have been committed.
        4. The branch descends from the replica's history, or that history has had the whole of
           `RECOVERY_S` to find a leader.
        """
        if replica.empty:
            return
        if replica.branch.name == branch.name:
            if replica.has_lease() or not self.may_end(peer, replica):
                raise RefusedError(
                    "this peer already has a replica, and only its leader may replace it"
                )
        elif replica.loop.hears_leader():
            raise RefusedError("this peer is following the leader of another branch of the job")
        elif not (
            self._is_announced(peer, replica.job, branch)
            or (replica.knows(peer) and self._is_orphaned(replica))
        ):
            raise RefusedError(
                "only a member may open a branch, and only when the job has lost its leader"
            )
        elif may_lack(branch, replica):
            raise RefusedError("the branch lacks entries that may have been committed")
        elif (
            replica.branch.name not in branch.ancestors
            and self.clock() - replica.loop.heard_s < RECOVERY_S
        ):
            raise RefusedError(
                "this peer holds another branch of the job, which may get a leader soon"
            )

    def settle(self, replica: Replica, held: Iterable[Replica]) -> None:
        """Compare `replica` with each other replica in `held`, and stop the loser of each
        comparison. Call this when `replica` has just received its data. `held` are this peer's
        replicas of the same job.
        """
        for other in held:
            if other is replica or other.stop_reason:
                continue
            if other.empty and replica.branch.name in other.branch.ancestors:
                # `other` is a new branch of `replica`'s history. It may be about to receive its
                # data, so it is not stopped yet.
                continue
            loser = other if other.empty or _is_preferred(replica, other) else replica
            loser.stop(StopReason.SUPERSEDED)

    def beats(self, announced: Standing, replica: Replica) -> bool:
        """Return whether the `announced` history wins over the replica's history."""
        branch, _, _, has_ended = announced
        # `has_ended` has three values: False, True and `MINORITY_FAILURE`.
        if branch.name == replica.branch.name or replica.empty or has_ended == MINORITY_FAILURE:
            return False
        if replica.loop.hears_leader():
            # If the branch was forked from this history, the group still has its majority. The
            # branch will learn this from the announcements of the group's leader, and will yield.
            must_stay = replica.branch.name in branch.ancestors
        else:
            # An unconfirmed branch may be lost before it has enlisted this peer. Had the replica
            # yielded, this peer would be left without any log. It would then help to confirm any
            # other branch, even one that lacks entries whose output users have seen.
            must_stay = not branch.is_shown
        if not has_ended and (must_stay or may_lack(branch, replica)):
            return False
        # `standing` describes the replica's own history in the form of an announcement.
        return wins(announced, standing(replica, self.knowledge))

    async def is_overtaken(self, replica: Replica) -> bool:
        """Ask the other members whether a confirmed branch has replaced the replica's history.

        A branch starts out provisional, and holds back its output until it is confirmed (made
        permanent). After that, users see the branch's output, so the old history must not resume.
        """
        survey = Survey(replica.job, replica.branch.name)
        surveys = {node: survey for node in replica.raft.log.config.members if node.peer != self.me}
        answers = await self.client.survey_all(surveys, SURVEY_TIMEOUT_S)
        return any(answer.overtaken for answer in answers.values())

    async def give_way(self, replica: Replica, announced: Standing) -> None:
        """Stop `replica` if the announced winner still leads the job, or its outcome is stored."""
        announcement = self.knowledge.standing(replica.job)
        if replica in self._in_doubt or announcement is None:
            return
        winner, _, _, has_ended = announced
        (best_branch, *_), leader, _ = announcement
        # A better announcement may have arrived since `announced`, or this peer may be its leader.
        if best_branch.name != winner.name or leader == self.me:
            return
        self._in_doubt.add(replica)
        try:
            answer = await self.client.survey(
                leader, Survey(replica.job, winner.name), SURVEY_TIMEOUT_S
            )
            # If the job was announced as ended, the winner must confirm the end (`final`).
            # Otherwise it must have a leader (`led`) and a usable replica (an incarnation other
            # than 0).
            winner_exists = answer is not None and (
                answer.final if has_ended else answer.led and answer.incarnation != 0
            )
            # The leader of an ended job may be gone. It is then proof too if any connected peer
            # knows that the job has ended (`holders`).
            if has_ended and not winner_exists:
                winner_exists = bool(await self.client.holders(replica, SURVEY_TIMEOUT_S))
            # Compare again, because the replica may have found a leader during the requests.
            if winner_exists and self.beats(announced, replica):
                replica.stop(StopReason.SUPERSEDED)
        finally:
            self._in_doubt.discard(replica)


def surveyed(held: Collection[Replica], asked: Survey, final: bool, steady: bool) -> Surveyed:
    """Return this peer's answer to a survey. A survey asks about this peer's replica of one history
    of a job.

    `held` are this peer's replicas of the job, and `final` is true if this peer has stored the
    job's outcome. `steady` is true if the replica has had a leader without a long break (see
    `QuorumRecovery.steady`).

    This peer may have moved on to a descendant of the branch in question. Three fields therefore
    have an answer even if it has no replica of the branch itself:

    - `led`: this peer hears a leader of the branch, or of a descendant that has the asker's entry
      (`asked.term`, `asked.index`). The asker then has no reason to open a branch.
    - `final`: the job has ended.
    - `overtaken`: this peer hears the leader of a confirmed descendant, so the asker must stop.

    The other fields describe the replica of the branch itself.
    """
    branch = asked.branch
    replica = next((candidate for candidate in held if candidate.branch.name == branch), None)
    # These are the replicas of the branch itself, and of its descendants that are still running.
    replicas_with_leader = [
        candidate
        for candidate in held
        if branch in (candidate.branch.name, *candidate.branch.ancestors)
        and candidate.loop.hears_leader()
        and (candidate is replica or candidate.job_state.outcome is None)
    ]
    # In `job_state`, `outcome` is None until the job ends, and `provisional` is None unless the
    # branch is unconfirmed.
    answer = Surveyed(
        0,  # This incarnation means "no usable replica".
        led=any(
            not candidate.branch.lacks(branch, asked.term, asked.index)
            for candidate in replicas_with_leader
        ),
        final=final or (replica is not None and replica.job_state.outcome is not None),
        overtaken=any(
            candidate is not replica
            and not candidate.empty
            and candidate.job_state.provisional is None
            for candidate in replicas_with_leader
        ),
    )
    if replica is None:
        return answer
    # A `stuck` replica cannot write to its disk. It can neither vote nor store entries, so it
    # counts as missing. It still reports `final_end`, its last entry that may have been committed,
    # because users may have seen the output up to there.
    if replica.stuck:
        term, index = replica.final_end
        return msgspec.structs.replace(answer, stuck=True, last_term=term, last_index=index)
    raft = replica.raft
    return msgspec.structs.replace(
        answer,
        # The replica's incarnation is secret, so it is returned only if the survey already named
        # it. Otherwise the answer is 1, which means "a different incarnation".
        incarnation=asked.incarnation if asked.incarnation == replica.node.incarnation else 1,
        leader=replica.leader or b"",
        steady=steady,
        term=raft.term,
        last_term=raft.log.last_term,
        last_index=raft.log.last_index,
    )


def _is_preferred(one: Replica, other: Replica) -> bool:
    """Return whether `one` is kept rather than `other`, when both replicas have data on this peer.

    1. If only one of them hears from a leader, that replica is kept.
    2. Otherwise, suppose that one is a branch of the other. If both hear from a leader, the
       original history is kept, because it still has its majority. If neither does, the branch is
       kept, because it continues the original.
    3. Otherwise the ranking in `grid.protocol.branches.precedes` decides.
    """
    has_leader = one.loop.hears_leader()
    if has_leader != other.loop.hears_leader():
        return has_leader
    if other.branch.name in one.branch.ancestors:
        return not has_leader
    if one.branch.name in other.branch.ancestors:
        return has_leader
    # `standing_branch` is the branch as other peers see it, with an up-to-date `is_shown`.
    return precedes(one.standing_branch, other.standing_branch)
