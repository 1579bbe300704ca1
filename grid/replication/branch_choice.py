"""Which of several branches of a job goes on at this peer, and who may end a replica here.

Rules: one that is led gives way to no other before an announcement says that it lost; the leader of
the branch that won is asked first, because an announcement may outlive its author, and the replica
here may be the last copy.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

import msgspec
import trio

from dht.core.identity import PeerId
from grid.protocol.branches import Branch, Standing, precedes, wins
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, first_leader
from grid.protocol.messages import Survey, Surveyed
from grid.replication.client import ReplicaClient
from grid.replication.recovery import SURVEY_TIMEOUT_S, Knowledge, standing
from grid.replication.replica import Replica
from grid.replication.survey import RECOVERY_S

ORPHANED_S: Final = RECOVERY_S - 1.0
"""Without a leader. Who opens a branch has waited RECOVERY_S, but may have missed the last
heartbeats.
"""


class BranchChoice:
    """One peer's."""

    def __init__(
        self, me: PeerId, client: ReplicaClient, knowledge: Knowledge, clock: Callable[[], float]
    ) -> None:
        self._me = me
        self._client = client
        self._knowledge = knowledge
        self._clock = clock
        self._in_doubt: set[Replica] = set()

    def may_end(self, peer: PeerId, replica: Replica) -> bool:
        """Return whether a peer may end a living replica here: its leader may, and its other
        members once no leader has been heard for long.
        """
        if peer == replica.leader or self._is_announced(peer, replica.job, replica.branch):
            return True
        return replica.knows(peer) and (
            replica.empty or peer == first_leader(replica.spec) or self._is_orphaned(replica)
        )

    def may_write(self, peer: PeerId, replica: Replica) -> bool:
        """Return whether a peer's mail is taken. Without a leader anybody's is who knows the
        replica's incarnation: it may be a member of which this log has not heard yet.
        """
        return (
            peer in replica.members
            or not replica.loop.hears_leader()
            or self.may_end(peer, replica)
        )

    def _is_announced(self, peer: PeerId, job: JobId, branch: Branch) -> bool:
        known = self._knowledge.standing(job)
        return known is not None and known[1] == peer and known[0][0].name == branch.name

    def _is_orphaned(self, replica: Replica) -> bool:
        return not replica.loop.was_led or self._clock() - replica.loop.heard_s >= ORPHANED_S

    def check_first_enlist(self, peer: PeerId, job: JobId) -> None:
        """Raise RefusedError if a peer may not have this one hold a job of which it has nothing
        yet.
        """
        known = self._knowledge.standing(job)
        if known is not None and known[1] != peer and known[2] < RECOVERY_S:
            raise RefusedError("another peer leads the job")

    def check_enlist(self, peer: PeerId, branch: Branch, replica: Replica) -> None:
        """Raise RefusedError if a peer's request to hold a replica may not end the one that is
        here.
        """
        if replica.empty:
            return
        if replica.branch.name == branch.name:
            if replica.leads() or not self.may_end(peer, replica):
                raise RefusedError("only its leader may replace the replica here")
        elif replica.loop.hears_leader():
            raise RefusedError("this peer hears the leader of another branch of the job")
        elif not (
            self._is_announced(peer, replica.job, branch)
            or (replica.knows(peer) and self._is_orphaned(replica))
        ):
            raise RefusedError(
                "only a member may open a branch, and only when the job has lost its leader"
            )
        elif branch.lacks(replica.branch.name, *replica.final_end):
            raise RefusedError("the branch lacks entries that are final here")
        elif (
            replica.branch.name not in branch.ancestors
            and self._clock() - replica.loop.heard_s < RECOVERY_S
        ):
            raise RefusedError("another branch of the job is here and may get a leader soon")

    def settle(self, replica: Replica, held: Iterable[Replica]) -> None:
        """A replica has a state now: the other branches of its job that are held here end, or it
        does.
        """
        for other in held:
            if other is replica or other.fate:
                continue
            if other.empty and replica.branch.name in other.branch.ancestors:
                continue  # a branch that may yet begin
            (other if other.empty or _goes_on(replica, other) else replica).stop("superseded")

    def beats(self, news: Standing, replica: Replica) -> bool:
        """Return whether the branch that `news` speaks of has won over this replica's."""
        branch, _, _, final = news
        if branch.name == replica.branch.name or replica.empty:
            return False
        if replica.branch.name in branch.ancestors and not final and replica.loop.hears_leader():
            return False  # it has its majority: the branch will hear so
        if branch.lacks(replica.branch.name, *replica.final_end) and not final:
            return False  # what is missing there may have been shown
        return wins(news, standing(replica, self._knowledge))

    async def is_overtaken(self, replica: Replica) -> bool:
        """Return whether others went on with the job while this history had no leader, and have
        shown what came of it.
        """
        found: list[Surveyed] = []

        async def ask(peer: PeerId) -> None:
            answer = await self._client.survey(
                peer, Survey(replica.job, replica.branch.name), SURVEY_TIMEOUT_S
            )
            if answer is not None and answer.overtaken:
                found.append(answer)

        async with trio.open_nursery() as nursery:
            for peer in replica.members:
                if peer != self._me:
                    nursery.start_soon(ask, peer)
        return bool(found)

    async def give_way(self, replica: Replica, news: Standing) -> None:
        """End the replica if the branch that won is alive."""
        known = self._knowledge.standing(replica.job)
        if (
            replica in self._in_doubt
            or known is None
            or known[0][0].name != news[0].name
            or known[1] == self._me
        ):
            return
        self._in_doubt.add(replica)
        try:
            answer = await self._client.survey(
                known[1], Survey(replica.job, news[0].name), SURVEY_TIMEOUT_S
            )
            alive = answer is not None and (
                answer.final if news[3] else answer.led and answer.incarnation != 0
            )
            if alive and self.beats(news, replica):
                replica.stop("superseded")
        finally:
            self._in_doubt.discard(replica)


def surveyed(held: Collection[Replica], asked: Survey, final: bool, steady: bool) -> Surveyed:
    """Return what a peer answers about one history of a job. held: its replicas of that job. final:
    it keeps the outcome. steady: see `QuorumRecovery.steady`.
    """
    branch = asked.branch
    replica = next((each for each in held if each.branch.name == branch), None)
    of_branch = [
        each
        for each in held
        if branch in (each.branch.name, *each.branch.ancestors) and each.loop.hears_leader()
    ]
    confirmed = [
        each
        for each in of_branch
        if each is not replica and not each.empty and each.job_state.provisional is None
    ]
    about = Surveyed(
        0,
        led=any(not each.branch.lacks(branch, asked.term, asked.index) for each in of_branch),
        final=final or any(each.job_state.outcome is not None for each in held),
        overtaken=bool(confirmed),
    )
    if replica is None or replica.stuck:  # one whose disk takes nothing can neither vote nor store
        return about
    raft = replica.raft
    return msgspec.structs.replace(
        about,
        incarnation=asked.incarnation if asked.incarnation == replica.node.incarnation else 1,
        leader=replica.leader or b"",
        steady=steady,
        term=raft.term,
        last_term=raft.log.last_term,
        last_index=raft.log.last_index,
    )


def _goes_on(one: Replica, other: Replica) -> bool:
    """Return whether `one` stays, of two branches that have a state here.

    It is the one that is led; else, of a branch and its ancestor, the ancestor if both are led and
    the branch if neither is; of unrelated branches the one that precedes.
    """
    led = one.loop.hears_leader()
    if led != other.loop.hears_leader():
        return led
    if other.branch.name in one.branch.ancestors:
        return not led
    if one.branch.name in other.branch.ancestors:
        return led
    return precedes(one.standing_branch, other.standing_branch)
