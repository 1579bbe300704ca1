"""Finds a peer that can answer a question about a job, and retries when peers fail.

A user may run `grid show`, `grid logs` or `grid cancel` on any machine, but only some peers have
the job. These are its leader and the peers that store a replica of its log. The leader can also
change at any moment. `JobQueries.ask` hides all this from the commands. It tries these places in
order:

1. This peer, if it leads the job or has the job's outcome.
2. The leader named in the job's latest announcement, a status message that spreads between peers.
3. This peer's own replica.
4. The other known replicas.
5. Other connected peers, which may have become replicas without an announcement. Those that have
   only heard of the job's end pass that announcement on, which names the replicas.

Replicas report only what is committed to the log, so their answers are safe to use, even
while the job has no leader or after the job has ended. A replica can't cancel a job, but it passes
that request on to its next leader. If no place answers, the search starts again at the next
announcement or after `RETRY_S`.

- A peer that is not known to be a replica must first prove that it is or was one.
- A job is reported as removed only after every machine that may still keep it has been asked.
- After `GIVE_UP_S` without an answer, the question fails. The exception is a poll (a request that
  waits for new output) for a job of which this peer has a replica. That replica keeps answering
  polls.

An `entry` is a job's latest announcement. A *live* job has not ended.

A question is a `method`, such as "show", "poll" or "files", with its `params`. A `Reply` is a pair
of the result and a body of raw bytes.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from dht.core.identity import BadSignature, PeerId, short_id
from dht.core.membership import ANY_TIME, MembershipError, verify_chain
from dht.ticks import next_tick_s
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import REMOVED
from grid.peer.jobs.job_answers import (
    ANNOUNCED,
    REMOVED_HINT,
    JobAnswers,
    QueryParams,
    Reply,
    removed_error,
)
from grid.protocol import answers, codec, limits
from grid.protocol.errors import RefusedError
from grid.protocol.gossip import announcements
from grid.protocol.gossip.job_board import Entry
from grid.protocol.job import FAILED, FINAL, JobId, JobSpec, SignedSpec, open_spec
from grid.protocol.lineage import Lineage, prove
from grid.protocol.messages import Answer, Ask, JobsWanted, decode, encode
from grid.replication.survey import RECOVERY_S
from grid.transport.errors import PeerUnreachable, RemoteError, TransportError

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh

GIVE_UP_S: Final = limits.JOB_FORGET_S + RECOVERY_S
"""The time after which a question fails. It is long enough to hear from a live leader, or for the
replicas to elect a new one.
"""
RETRY_S: Final = 1.0
"""The pause between two attempts if no new announcement arrives."""
RETRY_LEADER_S: Final = 5.0
"""The pause before an unreachable leader is asked again. Connecting is slow, so it is long."""
HOLDERS_ASKED: Final = 8
"""The number of peers asked at once if the leader doesn't answer. Few jobs have more replicas."""
OTHERS_ASKED: Final = 64
"""The number of further peers that are asked then. An ended job may have moved to any machine."""
HOLDER_POLL_S: Final = 2.0
"""The longest time that a poll waits at another peer's replica. It is short, so that polling soon
moves to the new leader once there is one.
"""
STARTED_S: Final = 5.0
"""The time that a newly started peer needs to learn of the other peers' jobs."""
HAS_ENDED: Final = "has_ended"
"""A parameter that says that the asker has seen the job's end. The answering peer ignores it."""
TRY_ELSEWHERE: Final = frozenset(
    {
        "not-leader",
        "unknown-job",
        "not-here",
        "fenced",
        "leader-unreachable",
        "internal",
        "busy",
        "shutting-down",
        REMOVED,
    }
)
"""If a peer fails with one of these error codes, another peer may still have the answer.

The search tells these apart:

- "unknown-job": the peer has no record of the job.
- "removed": it had the job, and has deleted it.
- "not-here": it has the job, but lacks the requested output.
- "not-leader": it has a replica, but the question needs the leader.
- "leader-unreachable": it gave no valid answer. Despite the name, it need not be the leader.
"""


@dataclass
class JobQueries:
    """Asks questions about any job in the grid, on behalf of this peer."""

    local: JobAnswers
    """The object that answers a question from this peer's own data."""
    mesh: Mesh
    grid: bytes
    """The grid's id, against which a submitter's certificates are verified."""
    announced: trio.lowlevel.ParkingLot = field(
        default_factory=trio.lowlevel.ParkingLot, init=False
    )
    """Coroutines wait here for the next announcement of any job."""
    _began_s: float = field(default_factory=trio.current_time, init=False)

    def __post_init__(self) -> None:
        self.local.jobs.board.listeners.append(self._on_announcement)

    def _on_announcement(self, job: JobId) -> None:
        self.announced.unpark_all()

    async def ask(self, job: JobId, method: str, params: QueryParams) -> Reply:
        """Return the answer of a peer that leads or keeps the job, waiting for one if necessary.

        Raises ControlError if the question is refused, or if no peer answers in time.
        """
        return await _Search(self, job, method, params).run()

    async def show(self, job: JobId) -> Description:
        """Return a job's description. Raises ControlError, as `ask` does."""
        description: Description = (await self.ask(job, "show", {}))[0]
        description.owner_label = self.local.jobs.owners.label(
            description.owner, description.owner_name
        )
        return description

    async def request(self, peer: PeerId, job: JobId, method: str, params: QueryParams) -> Reply:
        """Ask one peer, and return its answer.

        Raises ControlError if the request fails, or if the peer can't prove that it is or was a
        replica of the job.
        """
        if peer not in self.replicas(job) and not await self._proves_to_be_replica(peer, job):
            raise _unknown_job_error(job)
        return await self.request_unproved(peer, job, method, params)

    def open_old_spec(self, signed: SignedSpec) -> tuple[JobId, JobSpec]:
        """Do what `open_spec` does, but accept a submitter whose membership has ended since."""
        return open_spec(signed, partial(verify_chain, self.grid, now_s=ANY_TIME), self.grid)

    async def _proves_to_be_replica(self, peer: PeerId, job: JobId) -> bool:
        """Return whether the peer presents valid signatures that made it a replica of the job."""
        try:
            _, credentials = await self.request_unproved(peer, job, "credentials", {})
            # A lineage is a chain of signatures, in which each replica admits the next one.
            signed, lineage = codec.decode(credentials, tuple[SignedSpec, Lineage])
            proven_job, spec = self.open_old_spec(signed)
            prove(lineage, job, spec, peer)
        except ControlError as error:
            # A peer that has removed the job has deleted its proof too, so its "removed" error is
            # accepted without proof. That is harmless, since it only affects which error the user
            # sees.
            if error.code == REMOVED:
                raise
            # The peer has no replica, but has passed on an announcement that names the replicas.
            if error.code == ANNOUNCED:
                await self._wait_until_announced(job)
            return False
        except (codec.CodecError, RefusedError, BadSignature, MembershipError):
            return False
        return proven_job == job

    async def _wait_until_announced(self, job: JobId) -> None:
        """Wait a little for an announcement, which this peer may have to confirm with others."""
        with trio.move_on_after(HOLDER_POLL_S):
            while self.local.jobs.announced(job) is None:
                await self.announced.park()

    async def request_unproved(
        self, peer: PeerId, job: JobId, method: str, params: QueryParams
    ) -> Reply:
        """Ask one peer without checking that it is a replica. Raises ControlError."""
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
            why = error.why if isinstance(error, PeerUnreachable) else error
            raise ControlError("leader-unreachable", f"{name} can't be reached: {why}") from None
        raise ControlError("leader-unreachable", f"{name} gave no answer")

    async def ask_peer(self, peer: PeerId, job: JobId, method: str, params: QueryParams) -> Reply:
        """Ask as `request_unproved` does, except that `peer` may also be this peer."""
        if peer == self.local.jobs.me:
            return await self.local.answer(job, method, params, peer)
        return await self.request_unproved(peer, job, method, params)

    def holders(self, job: JobId) -> list[PeerId]:
        """Return the other peers that may have a job's data: `replicas`, then all connected."""
        return list(dict.fromkeys((*self.replicas(job), *self.mesh.connected())))

    def replicas(self, job: JobId) -> list[PeerId]:
        """Return the other peers that are known to keep a job's log, or to have kept it."""
        jobs = self.local.jobs
        entry = jobs.announced(job)
        hosted = jobs.hosted_job(job)
        voters = hosted.replica.voters if hosted is not None and hosted.replica is not None else ()
        # Unlike the method `holders`, `entry.holders` has only the job's announced leader and
        # voters, and those that it began with.
        holders = entry.holders if entry is not None else ()
        return [peer for peer in dict.fromkeys((*voters, *holders)) if peer != jobs.me]

    def just_started(self) -> bool:
        """Return whether this peer started so recently that it might not know of all jobs yet."""
        return trio.current_time() - self._began_s < STARTED_S


class _JobStatus(NamedTuple):
    """This peer's knowledge of where a job is, which decides whom to ask."""

    is_here: bool
    """True if this peer leads the job or has its outcome."""
    leadership: tuple[Any, ...]
    """The announced leader and its term of office, or () if none is known."""
    may_be_live: bool
    """False only if the job is announced here, and is known to have ended."""
    has_outcome: bool
    """This and `may_be_live` are only compared, so that the job's end starts a new round."""


class _Search:
    """The search for a peer that answers one call of `JobQueries.ask`.

    The search goes in rounds, each of which tries the places in the module's docstring. A round
    starts over whenever the `_JobStatus` changes, because another place may then be the right one.
    """

    def __init__(self, queries: JobQueries, job: JobId, method: str, params: QueryParams) -> None:
        self._queries = queries
        self._jobs = queries.local.jobs
        self._job = job
        self._method = method
        self._params = params
        self._poll_until_s = trio.current_time() + min(
            float(params.get("wait_s", 0.0)), limits.POLL_S_MAX
        )
        """The time at which a poll stops waiting for new output."""
        self._failed_at_s: dict[tuple[Any, ...], float] = {}
        """The time at which each leader last failed to answer, by `_JobStatus.leadership`."""
        self._error = _unknown_job_error(job)
        """The most informative error so far."""

    @property
    def _entry(self) -> Entry | None:
        """The job's latest announcement and related facts, or None. Any wait may change it."""
        return self._jobs.announced(self._job)

    async def run(self) -> Reply:
        """Ask until there is an answer. Raises ControlError."""
        first_failure_s: float | None = None
        while True:
            old_status = self._status()
            answer = await self._ask_each_place()
            if answer is not None:
                return answer
            if self._status() != old_status:
                continue
            now_s = trio.current_time()
            first_failure_s = now_s if first_failure_s is None else first_failure_s
            self._raise_if_hopeless(now_s - first_failure_s)
            await self._wait_for_announcement()

    def _raise_if_hopeless(self, waited_s: float) -> None:
        """Raise ControlError if waiting any longer is unlikely to produce an answer.

        `waited_s` is the time since the first round failed. The first case that applies decides:

        1. A task's printed text is lost: fail at once.
        2. The job was removed, and has no replica here: fail at once.
        3. This peer has a replica: wait up to `GIVE_UP_S` for an election.
        4. The job was never announced here: fail, unless this peer has only just started.
        5. The job has ended: fail at once, because no new leader will appear.
        6. The job is live on other machines: wait up to `GIVE_UP_S` for one to answer.
        """
        entry = self._entry
        hosted = self._jobs.hosted_job(self._job)
        if self._is_task_log_lost():
            raise self._error
        if hosted is None and (removed := self._error_if_removed(entry)) is not None:
            # A peer that has just started may not be connected yet to the peers that keep the job.
            if entry is not None or not self._queries.just_started():
                raise removed
        elif hosted is not None:
            if waited_s > GIVE_UP_S:
                why = (
                    self._queries.local.why_leaderless(self._job)
                    or "the machines that store the job can't elect a leader at the moment"
                )
                raise ControlError(
                    "no-leader", f"no machine runs {hosted.spec.name}: {why}", "see: grid explain"
                )
        elif entry is None:
            if not self._queries.just_started():
                raise self._error
        elif not entry.live and self._error.code == "not-here":
            text = (
                f"the stored output of {entry.spec.name} is incomplete on all machines that can "
                "be reached"
            )
            hint = (
                f"start the machines under 'copies on' in grid show {short_id(self._job)}, or "
                "submit the job again"
            )
            raise ControlError("leader-unreachable", text, hint)
        elif not entry.live or waited_s > GIVE_UP_S:
            leader = self._jobs.names([entry.leader])
            role = "runs" if entry.live else "ran"
            text = (
                f"neither {leader}, which {role} {entry.spec.name}, nor another machine that "
                "stores the job can be reached"
            )
            hint = "try again when one of these machines is back online"
            raise ControlError("leader-unreachable", f"{text} ({self._error.message})", hint)

    def _error_if_removed(self, entry: Entry | None) -> ControlError | None:
        """Return the "removed" error if the job seems to have been removed, else None."""
        if self._jobs.was_removed(self._job):
            return removed_error(self._queries.local.rows, self._job)
        if recently_live(entry):
            return None
        if self._error.code == REMOVED:
            return self._error
        if entry is not None and not entry.live and self._error.code == "unknown-job":
            # Every peer that was asked says that it doesn't know the job. We conclude that the job
            # was removed, even without a record of the removal. Such records are not kept forever.
            text = (
                f"job {short_id(self._job)} ({entry.spec.name}) has ended and was removed: no "
                "machine keeps it"
            )
            return ControlError(REMOVED, text, REMOVED_HINT)
        return None

    # ---- places to ask ----

    def _status(self) -> _JobStatus:
        entry = self._entry
        hosted = self._jobs.hosted_job(self._job)
        has_outcome = self._jobs.is_archived(self._job) or (
            hosted is not None and hosted.life.outcome is not None
        )
        # `running` returns None unless this peer leads the job.
        is_here = has_outcome or self._jobs.running(self._job) is not None
        return _JobStatus(is_here, _leadership(entry), entry is None or entry.live, has_outcome)

    async def _ask_each_place(self) -> Reply | None:
        """Ask each place in turn. Stop at the first answer, or when `_status` changes."""
        old_status = self._status()
        places = (
            self._ask_here,
            self._ask_leader,
            self._ask_own_replica,
            self._ask_replicas,
            self._ask_unannounced,
        )
        for place in places:
            answer = await place()
            if answer is not None or self._status() != old_status:
                return answer
        return None

    async def _ask_here(self) -> Reply | None:
        """Ask this peer if it leads the job, or keeps its outcome."""
        return await self._answer_here(self._current_params()) if self._status().is_here else None

    async def _ask_leader(self) -> Reply | None:
        """Ask the announced leader, unless it has failed to answer within `RETRY_LEADER_S`."""
        entry = self._entry
        if entry is None or entry.leader == self._jobs.me:
            return None
        leader = entry.leader
        leadership = _leadership(entry)
        # The default lies far enough in the past that a leader without a failure is asked.
        last_failure_s = self._failed_at_s.get(leadership, -RETRY_LEADER_S)
        if trio.current_time() - last_failure_s < RETRY_LEADER_S:
            return None
        old_status = self._status()
        answer = await self._attempt(
            lambda: self._queries.request(leader, self._job, self._method, self._current_params())
        )
        # An attempt that was cancelled by a change of status doesn't count against the leader.
        if answer is None and self._status() == old_status:
            self._failed_at_s[leadership] = trio.current_time()
            if self._error.code == "not-leader":
                # The peer that we asked has stopped leading and knows its successor. Ask the former
                # leader for its job announcements, which name the new leader.
                with suppress(TransportError):
                    await self._queries.mesh.send(leader, encode(JobsWanted()))
        return answer

    async def _ask_own_replica(self) -> Reply | None:
        if not self._jobs.hosts(self._job):
            return None
        answer = await self._answer_here(self._current_params(RETRY_S))
        return answer if answer is not None and self._is_useful(answer) else None

    async def _ask_replicas(self) -> Reply | None:
        return await self._ask_concurrently(self._queries.replicas(self._job)[:HOLDERS_ASKED])

    async def _ask_unannounced(self) -> Reply | None:
        """Ask the connected peers that are not known replicas, unless the job was recently live."""
        entry = self._entry
        known_replicas = self._queries.replicas(self._job)
        if recently_live(entry):
            return None
        others = [peer for peer in self._queries.holders(self._job) if peer not in known_replicas]
        return await self._ask_concurrently(others[:OTHERS_ASKED])

    async def _ask_concurrently(self, peers: list[PeerId]) -> Reply | None:
        """Ask `peers` concurrently, and return the first useful answer.

        A *refusal* is an error whose code is not in `TRY_ELSEWHERE`. The first refusal is raised if
        no peer gives a useful answer. With neither, the result is None.
        """
        # If this peer has a replica, new output will arrive there, and `_ask_own_replica` waits for
        # it. Other peers are polled only for output that this replica lacks.
        waits_here = (
            self._method == "poll"
            and self._jobs.hosts(self._job)
            and self._error.code != "not-here"
        )
        if waits_here or not peers:
            return None
        params = self._current_params(HOLDER_POLL_S)

        async def ask_all() -> Reply | None:
            useful_answers: list[Reply] = []
            refusals: list[ControlError] = []
            async with trio.open_nursery() as nursery:

                async def ask(peer: PeerId) -> None:
                    try:
                        answer = await self._queries.request(peer, self._job, self._method, params)
                    except ControlError as error:
                        self._remember_error(error)
                        if error.code in TRY_ELSEWHERE:
                            return
                        # One peer's refusal must not hide another's answer, so the others get a
                        # little more time.
                        refusals.append(error)
                        nursery.cancel_scope.deadline = (
                            trio.current_time() + HOLDER_POLL_S + RETRY_S
                        )
                        return
                    else:
                        if not self._is_useful(answer):
                            return
                        useful_answers.append(answer)
                    nursery.cancel_scope.cancel()

                for peer in peers:
                    nursery.start_soon(ask, peer)
            if refusals and not useful_answers:
                raise refusals[0]
            return useful_answers[0] if useful_answers else None

        return await self._attempt(ask_all)

    # ---- one attempt ----

    async def _attempt(self, ask: Callable[[], Awaitable[Reply | None]]) -> Reply | None:
        """Call `ask`, and cancel it if `_status` changes.

        Return its answer, or None if another place should be tried. A ControlError is raised only
        if its code is not in `TRY_ELSEWHERE`.
        """
        old_status = self._status()
        answer: Reply | None = None
        error: ControlError | None = None
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                while self._status() == old_status:
                    await self._wait_for_announcement()
                nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            try:
                answer = await ask()
            except ControlError as caught:
                error = caught
            nursery.cancel_scope.cancel()
        if error is not None:
            self._remember_error(error)
            if error.code not in TRY_ELSEWHERE:
                raise error
        return answer

    async def _answer_here(self, params: QueryParams) -> Reply | None:
        answer = self._queries.local.answer
        return await self._attempt(lambda: answer(self._job, self._method, params, self._jobs.me))

    async def _wait_for_announcement(self) -> None:
        """Wait for the next announcement of any job, for at most `RETRY_S`."""
        with trio.move_on_at(next_tick_s(RETRY_S)):
            await self._queries.announced.park()

    def _remember_error(self, error: ControlError) -> None:
        """Remember the most informative error so far, which is raised if no peer answers.

        A new error replaces the previous one, with three exceptions:

        - "removed" yields only to "not-here", which shows that some peer still has the job.
        - "unknown-job" replaces no other code, because any uninvolved peer answers that.
        - The error that a task's printed text is lost is final.
        """
        if self._error.code == REMOVED and error.code != "not-here":
            return
        says_less = error.code == "unknown-job" and self._error.code != "unknown-job"
        if not self._is_task_log_lost() and not says_less:
            self._error = error

    def _is_task_log_lost(self) -> bool:
        """Return whether a replica has answered that a task's printed text is lost.

        Only the job's leader stores that text, so no other replica needs to be asked.
        """
        return self._method == "task_log" and self._error.code == "not-here"

    def _current_params(self, replica_wait_s: float | None = None) -> QueryParams:
        """Return the question's parameters, with "wait_s" reduced to the time that is left.

        If `replica_wait_s` is given, the parameters allow a replica to answer in place of the
        leader, and "wait_s" is at most `replica_wait_s`.
        """
        params = dict(self._params)
        if "wait_s" in params:
            params["wait_s"] = max(0.0, self._poll_until_s - trio.current_time())
        if replica_wait_s is not None:
            params |= {"replica": True, "wait_s": min(params.get("wait_s", 0.0), replica_wait_s)}
        return params

    def _is_useful(self, answer: Reply) -> bool:
        """Return whether a replica's answer should be passed to the caller.

        An empty answer to a poll is passed on only if the job has ended or the poll's time is up.
        """
        # A replica that has missed the job's end answers with no files and an empty body, whereas a
        # real list has the body b"end" or b"more".
        if self._method == "files" and self._params.get(HAS_ENDED):
            return bool(answer[1])
        if self._method != "poll":
            return True
        entry = self._entry
        poll, output = answer
        if entry is not None and poll.state == FAILED and recently_live(entry):
            # After a partition, a job may have several histories, called branches. One that was cut
            # off from the majority may have failed for that reason alone. While the job is live, a
            # failure therefore counts only if its branch (`poll.history`) is the announced one.
            return bool(poll.history == entry.announcement.branch.name.hex())
        return bool(output) or poll.state in FINAL or trio.current_time() >= self._poll_until_s


def _unknown_job_error(job: JobId) -> ControlError:
    return ControlError(
        "unknown-job", f"no job {short_id(job, 12)} is known here", "list jobs with: grid jobs"
    )


def recently_live(entry: Entry | None) -> bool:
    """Return True if the job has not ended, and its leader has announced it recently."""
    if entry is None or not entry.live:
        return False
    return trio.current_time() - entry.heard_s < limits.JOB_FORGET_S


def _leadership(entry: Entry | None) -> tuple[Any, ...]:
    return () if entry is None else announcements.leadership(entry.announcement)
