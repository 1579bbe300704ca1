"""Searches for another machine that can take a job over.

A job's leader searches if it can't start the job. `grid submit -d` leaves a job running in the
background. The user may then switch off the submitting machine, so that command also searches
before it returns. A search repeatedly asks other peers to prepare the job (see
`grid.peer.takeover.readiness`) until one is ready.

A *voter* is a voting member of the job's Raft group. Only a voter can become the leader, so the
voters are asked first. If none of them can run the job, the other connected peers (the *outsiders*)
are asked too. An outsider that is ready is then recruited as a voter.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Reason
from grid.peer.asking import for_each, try_request
from grid.peer.takeover.readiness import PREPARING, READY, REASON_CHARS_MAX
from grid.protocol.messages import Prepare, Prepared
from grid.replication.placement import MayRun
from grid.scheduler.waiting import gist, names_or_count

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.replication.replica import Replica
    from grid.transport.mesh import Mesh

PAUSE_S_MIN: Final = 0.02
PAUSE_S_MAX: Final = 1.0
"""The pause between two rounds of questions is a quarter of the search's age, within these bounds.
Early rounds are frequent because a job without packages is prepared in a tenth of a second, and the
user of `grid submit -d` is waiting.
"""
ANSWER_S: Final = 2.0
"""The time that a peer has to answer. It can be short, because the peer answers at once and
prepares the job in the background.
"""
SILENT_S: Final = 10.0
"""If a connected peer doesn't answer, we assume for this long that it is preparing the job. The
peer may be busy, or may not have heard of the job yet.
"""
VOTERS_FIRST_S: Final = 10.0
"""The time at the start of a search during which only voters are asked. Outsiders are asked sooner
if no voter is still preparing the job.
"""
OUTSIDERS_MAX: Final = 8
"""The number of outsiders that are asked in one round. The limit keeps a large grid from installing
a job's packages everywhere at once.
"""
RECRUIT_S: Final = 15.0
"""If a ready outsider has not become a voter in this time, the next ready outsider is tried."""
WIDEN_S: Final = 30.0
"""If a search has run out of peers, it connects to more members of the grid at this interval."""
REASONS_MAX: Final = 5
"""The user is shown at most this many different reasons why machines can't start a job."""


@dataclass(frozen=True)
class Candidates:
    """The parts of this peer that a search uses: its jobs, connections and access rules."""

    jobs: JobRegistry
    mesh: Mesh
    may_run: MayRun
    """A function that returns True if a peer is connected, and its role and policy allow a job."""
    connect_widely: Callable[[], Awaitable[None]]
    """A function that connects to further members of the grid."""


class Search:
    """A search for a machine that can take one job over.

    The caller runs a loop in which it calls `ask`, inspects the answers, and calls `pause`.
    """

    def __init__(self, candidates: Candidates, replica: Replica) -> None:
        self.answers: dict[PeerId, Prepared | None] = {}
        """The latest answer of each peer that was asked, or None if it is silent."""
        self._candidates = candidates
        self._replica = replica
        self._began_s = trio.current_time()
        self._widened_s = -math.inf
        self._asked_s: dict[PeerId, float] = {}
        """The time of the last question to each peer. `answers` and `_heard_s` have its keys."""
        self._heard_s: dict[PeerId, float] = {}
        """The time of each peer's last answer, or else of the first question to it."""

    @property
    def ready_voters(self) -> list[PeerId]:
        """The other voters that have shown that they can run the job."""
        return [peer for peer in self._ready() if peer in self._replica.voters]

    @property
    def is_exhausted(self) -> bool:
        """True if every eligible peer has been asked, and none is ready or still preparing."""
        return all(
            self.answers.get(peer, PREPARING) not in (PREPARING, READY) for peer in self._eligible()
        )

    async def ask(self) -> None:
        """Ask one round of peers. If only outsiders are ready, recruit one of them as a voter."""
        eligible = self._eligible()
        for peer in [peer for peer in self._asked_s if peer not in eligible]:
            del self._asked_s[peer], self._heard_s[peer], self.answers[peer]
        voters = [peer for peer in eligible if peer in self._replica.voters]
        outsiders = [peer for peer in eligible if peer not in voters]
        is_voter_preparing = any(self.answers.get(peer, PREPARING) == PREPARING for peer in voters)
        if self._age_s < VOTERS_FIRST_S and is_voter_preparing:
            outsiders = []
        outsiders.sort(key=self._outsider_order)
        await for_each(self._ask, [*voters, *outsiders[:OUTSIDERS_MAX]])
        if self._replica.has_lease() and (ready := self._ready()) and not self.ready_voters:
            # The replica adds `recruit` to its group. The ready peers take turns, `RECRUIT_S` each.
            self._replica.recruit = ready[int(self._age_s / RECRUIT_S) % len(ready)]

    def stop_recruiting(self) -> None:
        """Withdraw the request to add a ready outsider to the job's group."""
        self._replica.recruit = None

    async def pause(self) -> None:
        """Wait until the next round is due."""
        await trio.sleep(min(max(self._age_s / 4, PAUSE_S_MIN), PAUSE_S_MAX))

    async def widen(self) -> None:
        """Connect to more members of the grid, unless that was done recently."""
        if self._may_recruit and trio.current_time() >= self._widened_s + WIDEN_S:
            await self._candidates.connect_widely()
            self._widened_s = trio.current_time()

    def explain(self, own: Prepared | None = None) -> list[Reason]:
        """Return entries for `grid explain` about the machines that are not ready.

        Such a machine is still preparing the job, or can't start it.

        `own` is this machine's own answer, if it should be included.
        """
        jobs = self._candidates.jobs
        # The first answer of each kind stands for the others.
        by_kind: dict[tuple[str, str], tuple[Prepared, list[PeerId]]] = {}
        for peer, answer in {jobs.me: own, **self.answers}.items():
            if answer is not None and answer != READY:
                _, peers = by_kind.setdefault((answer.state, gist(answer.reason)), (answer, []))
                peers.append(peer)
        reasons = []
        for answer, peers in list(by_kind.values())[:REASONS_MAX]:
            machines = names_or_count(peers, jobs.names)
            cause = " ".join(answer.reason[:REASON_CHARS_MAX].split())
            if answer.state == "unable":
                reasons.append(Reason("cannot-start", f"{machines} can't start the job: {cause}"))
            else:
                text = f"the job's Python and packages are being prepared on {machines}"
                reasons.append(Reason("preparing", text))
        return reasons

    @property
    def _age_s(self) -> float:
        return trio.current_time() - self._began_s

    @property
    def _may_recruit(self) -> bool:
        # `--replicas 1` promises that no other machine ever runs the script, so it forbids
        # recruiting.
        return self._replica.spec.options.replicas > 1

    def _ready(self) -> list[PeerId]:
        return sorted(peer for peer, answer in self.answers.items() if answer == READY)

    def _eligible(self) -> list[PeerId]:
        candidates = self._candidates
        replica = self._replica
        peers = [
            peer
            for peer in candidates.mesh.connected()
            if self._may_recruit or peer in replica.voters
        ]
        return sorted(peer for peer in peers if candidates.may_run(peer, replica.spec))

    def _outsider_order(self, peer: PeerId) -> tuple[bool, float, bool]:
        """Return the sort key that decides which outsiders are asked in a round.

        Peers that are preparing or ready come first, and then those that were asked longest ago.
        Ties favour the peers that have run tasks of the job.
        """
        is_busy = self.answers.get(peer) in (PREPARING, READY)
        return (
            not is_busy,
            self._asked_s.get(peer, -math.inf),
            peer not in self._replica.job_state.tallies,
        )

    async def _ask(self, peer: PeerId) -> None:
        self._asked_s[peer] = trio.current_time()
        self._heard_s.setdefault(peer, trio.current_time())
        self.answers.setdefault(peer, PREPARING)
        request = Prepare(self._replica.job, self._replica.key)
        answer = await try_request(self._candidates.mesh, peer, request, ANSWER_S, Prepared)
        if answer is not None:
            self._heard_s[peer], self.answers[peer] = trio.current_time(), answer
        else:
            self.answers[peer] = (
                PREPARING if trio.current_time() < self._heard_s[peer] + SILENT_S else None
            )
