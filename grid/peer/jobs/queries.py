"""Asks whoever leads or keeps a job, and goes on asking when that peer goes away.

A question goes to this peer itself if it leads the job or has its outcome, else to the leader that
was announced last.

- A leader that can't be reached, or has stopped leading, is not an error yet: the question is put
  again when a newer one is announced.
- Meanwhile, and for a job that has ended, replicas may answer, this peer's own first. What they say
  is committed.
- A peer that isn't known here as a replica is asked nothing before it has proved that it is or was
  one.
- A job is called removed only after every machine that may still keep it has been asked.
- After GIVE_UP_S without an answer there is an error. Polls of a job that has a replica here never
  give up.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from dht.core.identity import BadSignature, PeerId
from dht.core.membership import ANY_TIME, MembershipError, verify_chain
from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import REMOVED
from grid.peer.jobs.job_answers import REMOVED_HINT, JobAnswers, Reply, removed_error
from grid.protocol import answers, codec, limits
from grid.protocol.errors import RefusedError
from grid.protocol.gossip import announcements
from grid.protocol.gossip.job_board import Entry
from grid.protocol.job import FINAL, JobId, SignedSpec, open_spec
from grid.protocol.lineage import Lineage, prove
from grid.protocol.messages import Answer, Ask, JobsWanted, decode, encode
from grid.transport.errors import RemoteError, TransportError

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh

RECOVERY_S: Final = 6.0
"""After this time, replicas that have lost their majority go on without it."""
GIVE_UP_S: Final = limits.JOB_FORGET_S + RECOVERY_S
"""By then a living leader would have been heard of, and a new one elected."""
RETRY_S: Final = 1.0
"""Between attempts while nothing new is announced."""
RETRY_LEADER_S: Final = 5.0
"""Before a leader that could not be reached is asked again: connecting takes time."""
HOLDERS_ASKED: Final = 8
"""Peers asked at once for a job whose leader does not answer; jobs rarely have more replicas."""
HOLDER_POLL_S: Final = 2.0
"""A long poll at a replica is this short: a new leader may answer the next."""
STARTED_S: Final = 5.0
"""For a peer that has just started to hear of the jobs that others know."""
ELSEWHERE: Final = frozenset(
    {
        "not-leader",
        "unknown-job",
        "unknown_job",
        "not-here",
        "fenced",
        "leader-unreachable",
        "internal",
        "busy",
        "shutting-down",
    }
    | {REMOVED}
)
"""Codes of errors after which another peer may have the answer."""


@dataclass
class JobQueries:
    """Questions about any job."""

    local: JobAnswers
    mesh: Mesh
    grid: bytes
    announced: trio.lowlevel.ParkingLot = field(
        default_factory=trio.lowlevel.ParkingLot, init=False
    )
    """Wakes those who wait for an announcement of a job."""
    _began_s: float = field(default_factory=trio.current_time, init=False)

    def __post_init__(self) -> None:
        self.local.jobs.board.listeners.append(self._heard)

    def _heard(self, job: JobId) -> None:
        self.announced.unpark_all()

    async def ask(self, job: JobId, method: str, params: dict[str, Any]) -> Reply:
        """Return the answer of whoever leads or keeps the job, now or soon. Raises ControlError."""
        return await _Question(self, job, method, params).put()

    async def request(self, peer: PeerId, job: JobId, method: str, params: dict[str, Any]) -> Reply:
        """Return the answer of one of the job's replicas. Raises ControlError, also if the peer is
        none.
        """
        if peer not in self.replicas(job) and not await self._proves(peer, job):
            raise _unknown(job)
        return await self.request_unproved(peer, job, method, params)

    async def _proves(self, peer: PeerId, job: JobId) -> bool:
        try:
            _, credentials = await self.request_unproved(peer, job, "credentials", {})
            signed, lineage = codec.decode(credentials, tuple[SignedSpec, Lineage])
            named, spec = open_spec(
                signed, partial(verify_chain, self.grid, now_s=ANY_TIME), self.grid
            )
            prove(lineage, job, spec, peer)
        except ControlError as error:
            # its proof went with the job, and its word only chooses an error
            if error.code == REMOVED:
                raise
            return False
        except (codec.CodecError, RefusedError, BadSignature, MembershipError):
            return False
        return named == job

    async def request_unproved(
        self, peer: PeerId, job: JobId, method: str, params: dict[str, Any]
    ) -> Reply:
        """Return the answer of any member, replica or not. Raises ControlError."""
        wait_s = float(params.get("wait_s", 0.0)) + limits.CONTROL_TIMEOUT_S
        question = encode(Ask(method, json.dumps({**params, "job": job.hex()}).encode()))
        name = self.local.jobs.names([peer])
        try:
            answer = decode(await self.mesh.request(peer, question, wait_s))
            if isinstance(answer, Answer):
                return answers.read(method, answer.result), answer.body
        except RemoteError as error:
            message, _, hint = str(error).partition("\n")
            raise ControlError(error.code, message, hint) from None
        except (TransportError, codec.CodecError, trio.TooSlowError) as error:
            raise ControlError("leader-unreachable", f"{name} can't be reached: {error}") from None
        raise ControlError("leader-unreachable", f"{name} gave no answer")

    def holders(self, job: JobId) -> list[PeerId]:
        """Return the other peers that may have something of a job, the likeliest first."""
        return list(dict.fromkeys((*self.replicas(job), *self.mesh.connected())))

    def replicas(self, job: JobId) -> list[PeerId]:
        """Return the other peers that are known to keep a job's log, or to have kept it."""
        jobs = self.local.jobs
        entry, hosted = jobs.board.get(job), jobs.hosted.get(job)
        voters = hosted.replica.voters if hosted is not None and hosted.replica is not None else ()
        found = dict.fromkeys((*voters, *(entry.holders if entry is not None else ())))
        return [PeerId(peer) for peer in found if peer != jobs.me]

    def just_started(self) -> bool:
        """Return whether this peer may not have heard yet of jobs that others know."""
        return trio.current_time() - self._began_s < STARTED_S


class _Question:
    """One question until its answer."""

    def __init__(
        self, queries: JobQueries, job: JobId, method: str, params: dict[str, Any]
    ) -> None:
        self._queries, self._jobs = queries, queries.local.jobs
        self._job, self._method, self._params = job, method, params
        self._until_s = trio.current_time() + min(
            float(params.get("wait_s", 0.0)), limits.POLL_S_MAX
        )
        # leaderships that did not answer, and when
        self._unreached: dict[tuple[Any, ...], float] = {}
        self._error = _unknown(job)

    async def put(self) -> Reply:
        """Ask until there is an answer. Raises ControlError."""
        began_s: float | None = None
        while True:
            known = self._situation()
            answer = await self._ask_around()
            if answer is not None:
                return answer
            if self._situation() != known:
                continue
            now_s = trio.current_time()
            began_s = now_s if began_s is None else began_s
            self._check_patience(now_s - began_s)
            await self._news()

    def _check_patience(self, waited_s: float) -> None:
        """Raise ControlError when there is no hope for an answer any more."""
        entry, hosted = self._jobs.board.get(self._job), self._jobs.hosted.get(self._job)
        if self._prints_lost():
            raise self._error
        if hosted is None and (removed := self._removed(entry)) is not None:
            # else its holders may not be connected yet
            if entry is not None or not self._queries.just_started():
                raise removed
        elif hosted is not None:
            if waited_s > GIVE_UP_S:
                why = (
                    self._jobs.why_leaderless(self._job)
                    or "the machines that keep it can't choose one now"
                )
                raise ControlError(
                    "no-leader", f"no machine runs {hosted.spec.name}: {why}", "see: grid explain"
                )
        elif entry is None:
            if not self._queries.just_started():
                raise self._error
        elif not entry.live and self._error.code == "not-here":
            text = f"the stored output of {entry.spec.name} is incomplete on all machines that can be reached"
            hint = f"start the machines under 'copies on' in grid show {self._job.hex()[:8]}, or submit the job again"
            raise ControlError("leader-unreachable", text, hint)
        elif not entry.live or waited_s > GIVE_UP_S:
            leader, role = self._jobs.names([entry.leader]), "runs" if entry.live else "ran"
            text = f"neither {leader}, which {role} {entry.spec.name}, nor another machine that keeps it can be reached"
            hint = "if one of them comes back, so does the job: try again"
            raise ControlError("leader-unreachable", f"{text} ({self._error.message})", hint)

    def _removed(self, entry: Entry | None) -> ControlError | None:
        """Return the error for a job that nobody has served, if there is reason to call it
        removed.
        """
        if self._jobs.archived.was_removed(self._job):
            return removed_error(self._jobs.archived, self._job, self._jobs.names([self._jobs.me]))
        if _recently_live(entry):
            return None
        if self._error.code == REMOVED:
            return self._error
        if entry is not None and not entry.live and self._error.code == "unknown-job":
            # All its holders have answered. Older releases leave no tombstones, and ours don't last
            # forever.
            text = f"job {self._job.hex()[:8]} ({entry.spec.name}) has ended and was removed: no machine keeps it"
            return ControlError(REMOVED, text, REMOVED_HINT)
        return None

    # ---- places to ask ----

    def _situation(self) -> tuple[Any, ...]:
        """Return what changes when another place may have the answer."""
        entry, hosted = self._jobs.board.get(self._job), self._jobs.hosted.get(self._job)
        over = self._job in self._jobs.archived or (
            hosted is not None and hosted.output.outcome is not None
        )
        here = over or self._jobs.running(self._job) is not None
        return here, _leadership(entry), entry is None or entry.live, over

    async def _ask_around(self) -> Reply | None:
        """Ask each place once, until the situation changes."""
        known = self._situation()
        places = [self._here, self._leader]
        if self._method != "cancel":
            places += [self._own_replica, self._replicas, self._unannounced]
        for place in places:
            answer = await place()
            if answer is not None or self._situation() != known:
                return answer
        return None

    async def _here(self) -> Reply | None:
        """Ask this peer if it leads the job, or keeps its outcome."""
        return (
            await self._attempt(lambda: self._answer_here(self._now()))
            if self._situation()[0]
            else None
        )

    async def _leader(self) -> Reply | None:
        """Ask the leader that was announced."""
        entry = self._jobs.board.get(self._job)
        if entry is None or entry.leader == self._jobs.me:
            return None
        leader, leadership = entry.leader, _leadership(entry)
        if trio.current_time() - self._unreached.get(leadership, -RETRY_LEADER_S) < RETRY_LEADER_S:
            return None
        known = self._situation()
        answer = await self._attempt(
            lambda: self._queries.request(leader, self._job, self._method, self._now())
        )
        if answer is None and self._situation() == known:
            self._unreached[leadership] = trio.current_time()
            if self._error.code == "not-leader":
                with suppress(TransportError):  # it knows who leads instead
                    await self._queries.mesh.send(leader, encode(JobsWanted()))
        return answer

    async def _own_replica(self) -> Reply | None:
        if self._job not in self._jobs.hosted:
            return None
        answer = await self._attempt(lambda: self._answer_here(self._now(RETRY_S)))
        return answer if answer is not None and self._useful(answer) else None

    async def _replicas(self) -> Reply | None:
        return await self._holders(self._queries.replicas(self._job)[:HOLDERS_ASKED])

    async def _unannounced(self) -> Reply | None:
        """Ask peers that may have become replicas unannounced."""
        entry, known = self._jobs.board.get(self._job), self._queries.replicas(self._job)
        if _recently_live(entry):
            return None
        return await self._holders(
            [peer for peer in self._queries.holders(self._job) if peer not in known][:HOLDERS_ASKED]
        )

    async def _holders(self, holders: list[PeerId]) -> Reply | None:
        """Ask other peers that may have a replica or the outcome; return the first useful answer."""
        waits_here = (
            self._method == "poll"
            and self._job in self._jobs.hosted
            and self._error.code != "not-here"
        )
        if waits_here or not holders:
            return None
        params = self._now(HOLDER_POLL_S)

        async def ask_all() -> Reply | None:
            found: list[Reply] = []
            refused: list[ControlError] = []
            async with trio.open_nursery() as nursery:

                async def ask(peer: PeerId) -> None:
                    try:
                        answer = await self._queries.request(peer, self._job, self._method, params)
                    except ControlError as error:
                        self._note(error)
                        if error.code in ELSEWHERE:
                            return
                        refused.append(error)  # one peer's no doesn't beat another's answer
                        nursery.cancel_scope.deadline = (
                            trio.current_time() + HOLDER_POLL_S + RETRY_S
                        )
                        return
                    else:
                        if not self._useful(answer):
                            return
                        found.append(answer)
                    nursery.cancel_scope.cancel()

                for peer in holders:
                    nursery.start_soon(ask, peer)
            if refused and not found:
                raise refused[0]
            return found[0] if found else None

        return await self._attempt(ask_all)

    # ---- one attempt ----

    async def _attempt(self, ask: Callable[[], Awaitable[Reply | None]]) -> Reply | None:
        """Return the answer; None if another place may have a better one. Raises ControlError."""
        known = self._situation()
        answer: Reply | None = None
        error: ControlError | None = None
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                while self._situation() == known:
                    await self._news()
                nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            try:
                answer = await ask()
            except ControlError as caught:
                error = caught
            nursery.cancel_scope.cancel()
        if error is not None:
            self._note(error)
            if error.code not in ELSEWHERE:
                raise error
        return answer

    async def _answer_here(self, params: dict[str, Any]) -> Reply:
        return await self._queries.local.answer(self._job, self._method, params, self._jobs.me)

    async def _news(self) -> None:
        """Wait for an announcement, but not for long."""
        with trio.move_on_after(RETRY_S):
            await self._queries.announced.park()

    def _note(self, error: ControlError) -> None:
        """Keep the error that says most."""
        if self._error.code == REMOVED and error.code != "not-here":
            return
        if not self._prints_lost() and (
            error.code != "unknown-job" or self._error.code == "unknown-job"
        ):
            self._error = error

    def _prints_lost(self) -> bool:
        """Return whether a replica has said that only the leader of the ended job had what is
        wanted.
        """
        return self._method == "task_log" and self._error.code == "not-here"

    def _now(self, replica_wait_s: float | None = None) -> dict[str, Any]:
        """Return the parameters with the time left to wait; replica_wait_s: ask a replica."""
        params = dict(self._params)
        if "wait_s" in params:
            params["wait_s"] = max(0.0, self._until_s - trio.current_time())
        if replica_wait_s is not None:
            params |= {"replica": True, "wait_s": min(params.get("wait_s", 0.0), replica_wait_s)}
        return params

    def _useful(self, answer: Reply) -> bool:
        """Return whether a replica's answer is new, or there is no time left to wait for more."""
        if self._method != "poll":
            return True
        return (
            bool(answer[1]) or answer[0]["state"] in FINAL or trio.current_time() >= self._until_s
        )


def _unknown(job: JobId) -> ControlError:
    return ControlError(
        "unknown-job", f"no job {job.hex()[:12]} is known here", "list jobs with: grid jobs"
    )


def _recently_live(entry: Entry | None) -> bool:
    """Return True if the job has not ended, and its leader has announced it recently."""
    if entry is None or not entry.live:
        return False
    return trio.current_time() - entry.heard_s < limits.JOB_FORGET_S


def _leadership(entry: Entry | None) -> tuple[Any, ...]:
    return () if entry is None else announcements.leadership(entry.announcement)
