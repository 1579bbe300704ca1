"""What a replica does when it hears no leader: it asks the others, and opens a branch if a majority
is gone.

Rules: `grid.replication.survey` decides. After the machine was suspended or the process stopped,
waiting begins anew. A strict job waits for its majority, and `waiting` says for whom.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, Protocol

import trio

from dht.core.identity import PeerId
from grid.protocol import codec
from grid.protocol.branches import Branch, Standing
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId
from grid.protocol.messages import Survey, Surveyed
from grid.replication.raft.messages import NodeId
from grid.replication.state.snapshot import encode_state
from grid.replication.survey import NEWS_SLACK, RECOVERY_S, Step, Verdict, judge

if TYPE_CHECKING:
    from grid.replication.replica import Replica

LOOK_S: Final = 0.5
"""Between two checks of how long the leader has been silent."""
SLEPT_S: Final = 2.0
"""A check that comes late by more than this means that the machine was suspended, and that its
connections may be dead."""
RESTART_S: Final = 15.0
"""No branch is opened sooner after a start: after a power cut the other machines come back, too."""
SURVEY_TIMEOUT_S: Final = 2.0
"""For the answers of the others."""
SURVEY_S: Final = 1.0
"""Between surveys."""
EMPTY_S: Final = 45.0
"""A replica that nothing ever reached is forgotten: its group was never founded, or goes on without
it."""
STEADY_S: Final = 60.0
"""After a gap, a replica denies no branch for so long: those who went on meanwhile are yet to be
heard.
"""
log = logging.getLogger(__name__)


class Knowledge(Protocol):
    """What the peer has heard of jobs from others."""

    def standing(self, job: JobId) -> tuple[Standing, PeerId, float] | None:
        """Return a job's best announcement, its leader, and the announcement's age in seconds."""

    def is_final(self, job: JobId) -> bool:
        """Return whether the job's outcome is kept here.

        Having heard that the job is over is not enough: the peer that said so may be gone.
        """

    async def learn_outcome(self, replica: Replica, peers: Sequence[PeerId]) -> bool:
        """Fetch the outcome from a peer that keeps it. Return False if none of these has it."""


class QuorumRecovery:
    """Looks after one replica that hears no leader."""

    def __init__(
        self,
        replica: Replica,
        clock: Callable[[], float],
        ask: Callable[[PeerId, Survey, float], Awaitable[Surveyed | None]],
        open_branch: Callable[
            [Replica, Branch, bytes, tuple[bytes, ...], list[PeerId]], Awaitable[None]
        ],
        knowledge: Knowledge,
        found: bool,
    ) -> None:
        """open_branch: takes the replica, the new branch, its state, the payloads that follow the
        state, and the survivors. found: the replica was on the disk already.
        """
        self.waiting = ""
        """What a job without a leader waits for, for people."""
        self.missed_news = found
        """Others may have gone on without this replica's group: it had no leader for a while, or
        this machine slept.
        """
        self._replica = replica
        self._clock = clock
        self._ask = ask
        self._open = open_branch
        self._knowledge = knowledge
        self._awake_s = self._looked_s = clock()
        self._gap_s = clock() if found else -math.inf
        self._open_after_s = clock() + (RESTART_S if found else 0.0)

    @property
    def steady(self) -> bool:
        """Whether the job goes on here, and has lately had no gap in which a branch was due."""
        replica, now_s = self._replica, self._clock()
        goes_on = not replica.empty and replica.job_state.outcome is None
        return goes_on and not self._in_gap(now_s) and now_s - self._gap_s > STEADY_S

    def _in_gap(self, now_s: float) -> bool:
        return now_s - min(self._replica.loop.heard_s, self._looked_s) >= RECOVERY_S

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(LOOK_S)
            now_s = self._clock()
            if now_s - self._looked_s > LOOK_S + SLEPT_S:
                self._awake_s = now_s
                self.missed_news = True
            if self._in_gap(now_s):
                self._gap_s = now_s
            await self._look(now_s)
            self._looked_s = self._clock()

    async def _look(self, now_s: float) -> None:
        replica = self._replica
        silent_s = now_s - max(replica.loop.heard_s, self._awake_s)
        if replica.empty:
            if silent_s > EMPTY_S:
                replica.stop("empty")
        elif (
            silent_s < RECOVERY_S
            or replica.job_state.outcome is not None
            or replica.loop.hears_leader()
        ):
            self.waiting = ""
            if replica.leader != replica.node.peer and replica.loop.hears_leader():
                self.missed_news = False
        elif self._knowledge.is_final(replica.job) or await self._learn_from_news():
            replica.stop("final")
        else:
            self.missed_news = True
            await self._survey()

    async def _learn_from_news(self) -> bool:
        """If the job is announced as over, get the outcome from its last leader, which may be no
        member known here.
        """
        known = self._knowledge.standing(self._replica.job)
        return (
            known is not None
            and known[0][3]
            and await self._knowledge.learn_outcome(self._replica, [known[1]])
        )

    async def _survey(self) -> None:
        replica = self._replica
        others = [node for node in replica.raft.log.config.members if node != replica.node]
        answers: dict[NodeId, Surveyed] = {}

        async def ask(node: NodeId) -> None:
            survey = Survey(replica.job, replica.branch.name, *replica.final_end, node.incarnation)
            answer = await self._ask(PeerId(node.peer), survey, SURVEY_TIMEOUT_S)
            if answer is not None:
                answers[node] = answer

        async with trio.open_nursery() as nursery:
            for node in others:
                nursery.start_soon(ask, node)
        if replica.loop.hears_leader() or replica.closed.is_set():
            return
        if any(answer.overtaken for answer in answers.values()):
            replica.stop("superseded")
            return
        raft_log = replica.raft.log
        end = raft_log.last_term, raft_log.last_index
        verdict = judge(replica.node, end, raft_log.config, answers, replica.spec.options.strict)
        self.waiting = _what_for(replica, verdict)
        log.debug(
            "job %s: no leader: %s; %s", replica.job.hex()[:8], verdict.step.value, self.waiting
        )
        if verdict.step is Step.FINAL:
            keepers = [PeerId(node.peer) for node, answer in answers.items() if answer.final]
            if await self._knowledge.learn_outcome(replica, keepers):
                replica.stop("final")
            else:
                await trio.sleep(SURVEY_S)
        elif (
            verdict.step is Step.OPEN
            and self._clock() >= self._open_after_s
            and not self._led_elsewhere()
        ):
            await self._branch(
                [PeerId(node.peer) for node, answer in answers.items() if answer.incarnation]
            )
        else:
            await trio.sleep(SURVEY_S)

    def _led_elsewhere(self) -> bool:
        """Return whether somebody who leads the job was heard of lately: this member was replaced,
        or is cut off.
        """
        replica = self._replica
        known = self._knowledge.standing(replica.job)
        lacks = known is not None and known[0][0].lacks(replica.branch.name, *replica.final_end)
        return known is not None and known[2] < RECOVERY_S and not lacks

    async def _branch(self, survivors: list[PeerId]) -> None:
        replica = self._replica
        raft_log = replica.raft.log
        provisional = replica.job_state.branched(
            tuple(node.peer for node in raft_log.config.voters)
        )
        state, payloads = encode_state(replica.job_state, provisional), replica.uncommitted()
        epoch, version = base(replica, self._knowledge)
        try:
            branch = replica.standing_branch.child(
                raft_log.last_term,
                raft_log.last_index,
                codec.encode((state, payloads)),
                replica.node.peer,
                epoch,
                version + NEWS_SLACK,
            )
        except RefusedError as error:
            self.waiting = str(error)
            await trio.sleep(SURVEY_S)
            return
        log.warning(
            "job %s: a majority of its replicas is gone; it continues from this machine's (entry %d of epoch %d)",
            replica.job.hex()[:8],
            raft_log.last_index,
            raft_log.last_term,
        )
        await self._open(replica, branch, state, payloads, survivors)


def base(replica: Replica, knowledge: Knowledge) -> tuple[int, int]:
    """Return the latest (epoch, version) of this replica's branch that is known here."""
    known = knowledge.standing(replica.job)
    mine = replica.loop.led_term, 0
    if known is not None and known[0][0].name == replica.branch.name:
        return max(mine, known[0][1:3])
    return mine


def standing(replica: Replica, knowledge: Knowledge) -> Standing:
    """Return how the replica's branch stands, as far as is known here."""
    return replica.standing_branch, *base(replica, knowledge), replica.job_state.outcome is not None


def _what_for(replica: Replica, verdict: Verdict) -> str:
    """Return one line for people."""
    voters = replica.raft.log.config.voters
    names = ", ".join(sorted(node.peer.hex()[:8] for node in verdict.missing))
    match verdict.step:
        case Step.STRICT:
            what = "a strict job waits for a majority of them"
        case Step.FOLLOW:
            what = f"peer {verdict.opener.peer.hex()[:8]} has the newest copy and is to go on"
        case Step.OPEN:
            what = "it goes on from the copy here"
        case _:
            return "a new leader is being elected"
    return f"{len(verdict.missing)} of {len(voters)} replicas can't be reached ({names}): {what}"
