"""Decides when a machine with spare capacity asks for tasks, and which machine it asks.

`Helper`, the part of this peer that runs other machines' tasks, reports events to a `StealPolicy`.
It calls `next` to learn which request to send. The policy follows these rules:

- Each job has at most one request in flight for its current leader.
- Requests go to the job's leader. A leader with no tasks left may answer with hints, which name
  other peers that may have some. Those peers are asked before the leader is asked again.
- A leader with many helpers also tells the peer not to ask again before a given time. Until then,
  or until the leader has tasks again, the peer asks a few random neighbours whenever it would have
  asked the leader.
- When no peer has tasks, the policy backs off exponentially, with jitter. The backoff ends early if
  the leader announces work, or if a peer sends a wake-up to say that it has tasks again.
- A peer that is ready for a job's tasks spends that pause at the leader, in a *standing request*.
  The leader answers it as soon as it has tasks, so a call needs no wake-up and no further request.
- Jobs take turns. The policy first asks for the job that has gone longest without providing tasks.

The policy does no I/O and never blocks. Time and randomness are passed in, so it is deterministic.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field

from dht.core.backoff import Backoff
from dht.core.identity import PeerId
from grid.protocol import limits
from grid.protocol.job import JobId

STANDING_MAX = 8
"""The most standing requests at a time. A connection serves only a few dozen requests at once."""


@dataclass(slots=True)
class _Source:
    """The state of the search for one job's tasks."""

    leader: PeerId
    epoch: int
    hints: list[PeerId] = field(default_factory=list)
    """The peers to ask, in order, before the leader is asked again."""
    not_before_s: float = 0.0
    """The earliest time for the next request."""
    away_until_s: float = 0.0
    """Until this time, neighbours are asked in place of the leader."""
    backoff: Backoff = field(
        default_factory=lambda: Backoff(limits.STEAL_BACKOFF_S, limits.STEAL_BACKOFF_S_MAX)
    )
    asking: bool = False
    """True while a request is in flight."""
    is_standing: bool = False
    """True while that request is a standing one."""
    asked_leader: bool = False
    """True if the latest request went to the leader."""
    again: bool = False
    """True if the backoff was reset, for example by a wake-up, while the current request was in
    flight. If that request is refused, the refusal may already be outdated, so the next request is
    sent at once.
    """
    served_s: float = -1.0
    """The time at which a request was last answered with tasks."""
    must_greet: bool = False
    """True if the leader must get a request even if this machine has no slot to fill."""


@dataclass(frozen=True, slots=True)
class Ask:
    """A decision to ask the peer `victim` for enough tasks of `job` to fill `slots` slots. A slot
    is a unit of capacity, by default one core. `victim` may hold the request for `wait_s`.
    """

    job: JobId
    victim: PeerId
    slots: int
    wait_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Wait:
    """A decision to send nothing before `until_s`, or before the next event if that is infinite."""

    until_s: float


class StealPolicy:
    """The state of a peer's search for work."""

    def __init__(
        self,
        rng: random.Random,
        neighbours: Callable[[], list[PeerId]] = lambda: [],
        may_stand: Callable[[JobId], bool] = lambda job: False,
    ) -> None:
        """`may_stand(job)` says whether a request for the job's tasks may be a standing one."""
        self._rng = rng
        self._may_stand = may_stand
        self._neighbours = neighbours
        self._sources: dict[JobId, _Source] = {}

    def jobs(self) -> list[JobId]:
        """Return the jobs whose tasks this peer is looking for."""
        return list(self._sources)

    def job_known(
        self, job: JobId, leader: PeerId, epoch: int, work: bool, now_s: float, greet: bool = False
    ) -> None:
        """Record a running job's announcement. `work` means that its leader has tasks to give.

        With `greet`, each leader of the job gets at least one request, even if this machine has no
        free slot. A job with `--verify` fails unless its leader knows of machines that could check
        its results, so a busy machine must make itself known.

        The search starts afresh in each epoch (a leader's term of office), even if the same peer
        was elected again. The outcome of a request from an earlier epoch is never reported, so
        waiting for it would end the search for good.
        """
        source = self._sources.get(job)
        if source is None or (source.leader, source.epoch) != (leader, epoch):
            self._sources[job] = _Source(leader, epoch, not_before_s=now_s, must_greet=greet)
        elif work:
            self.on_wake_up(job, leader, now_s)

    def is_due(self, job: JobId, now_s: float) -> bool:
        """Return True if a request for the job's tasks may be sent now, or is about to be answered.

        A standing request doesn't count, because no slot should stay empty while it waits.
        """
        source = self._sources.get(job)
        if source is None or source.is_standing:
            return False
        return source.asking or source.not_before_s <= now_s

    def job_gone(self, job: JobId) -> None:
        """Stop asking for a job's tasks, because the job has ended or can't run here."""
        self._sources.pop(job, None)

    def on_wake_up(self, job: JobId, by: PeerId, now_s: float) -> None:
        """Record that the peer `by` has tasks again, so that it is asked without delay."""
        source = self._sources.get(job)
        if source is not None:
            if by == source.leader:
                source.away_until_s = now_s
            elif by not in source.hints:
                source.hints = [by, *source.hints][: limits.HINTS_MAX]
            self._reset_backoff(source, now_s)

    def paced(self, job: JobId, most_s: float) -> None:
        """Set the maximum backoff for `job` to `most_s`. The value comes from a refusal, in which a
        peer can say how long to pause between requests. The maximum is never set below the default
        maximum.

        Only the job's leader is allowed to change the maximum, so this does nothing if the refused
        request went to another peer.
        """
        source = self._sources.get(job)
        if source is not None and source.asked_leader:
            source.backoff.max_s = min(max(most_s, limits.STEAL_BACKOFF_S_MAX), limits.JOB_FORGET_S)

    def is_dry(self, job: JobId) -> bool:
        """Return True if so many requests in a row were refused that the pauses are long."""
        source = self._sources.get(job)
        return source is not None and source.backoff.pause_s >= limits.STEAL_BACKOFF_S_MAX

    def sent_away(self, job: JobId, for_s: float, now_s: float) -> None:
        """Record that a refusal asks this peer to turn to its neighbours for about `for_s`.

        Only the leader may ask that. Its refusal is outdated if it has sent a wake-up meanwhile.
        """
        source = self._sources.get(job)
        if for_s and source is not None and source.asked_leader and not source.again:
            source.away_until_s = now_s + min(for_s, limits.JOB_FORGET_S) * (
                0.5 + self._rng.random()
            )

    def granted(self, job: JobId, now_s: float) -> None:
        """Record that the current request was answered with tasks."""
        source = self._sources.get(job)
        if source is not None:
            source.asking = source.is_standing = source.must_greet = False
            source.served_s = now_s
            self._reset_backoff(source, now_s)

    def refused(
        self,
        job: JobId,
        hints: tuple[PeerId, ...],
        now_s: float,
        parked: bool = False,
        was_held: bool = False,
    ) -> None:
        """Record that the current request was answered without tasks, and schedule the next one.

        `hints` names other peers to try. `parked` means that the refusing peer will send a wake-up
        when it has tasks, so there is less need to poll it. `was_held` means that the request has
        already spent the pause.
        """
        source = self._sources.get(job)
        if source is None:
            return
        has_paused = was_held and source.is_standing
        source.asking = source.is_standing = False
        # A parked refusal shows that the leader has taken note of us. A leader that is still
        # starting the job refuses without parking, and must be greeted again.
        source.must_greet &= not parked
        # Only the leader's hints are followed, because other peers' hints could form a cycle.
        if source.asked_leader:
            named = [
                hint for hint in dict.fromkeys([*source.hints, *hints]) if hint != source.leader
            ]
            source.hints = named[: limits.HINTS_MAX]
        # Ask again at once if another peer remains to be tried, or the refusal may be outdated.
        if source.hints or source.again:
            source.again = False
            source.not_before_s = now_s
            return
        if parked:
            source.backoff.pause_s = max(source.backoff.pause_s, limits.STEAL_PARKED_S)
        # The jitter makes the pause 0.5 to 1.5 times the backoff.
        pause_s = source.backoff.take() * (0.5 + self._rng.random())
        source.not_before_s = now_s if has_paused else now_s + pause_s

    def next(self, now_s: float, wanted: Callable[[JobId], int]) -> Ask | Wait:
        """Return the next request to send, or the time to wait.

        `wanted(job)` returns the number of slots that a job could use on this machine now.
        """
        wake_s = math.inf
        for job, source in sorted(
            self._sources.items(), key=lambda item: (item[1].served_s, item[0])
        ):
            if source.asking:
                continue
            slots = wanted(job)
            if slots <= 0 and not source.must_greet:
                continue
            if source.not_before_s > now_s:
                wake_s = min(wake_s, source.not_before_s)
                continue
            # While the leader has sent us away, random neighbours take the place of its hints.
            if not source.hints and now_s < source.away_until_s:
                others = [peer for peer in self._neighbours() if peer != source.leader]
                source.hints = self._rng.sample(others, min(len(others), limits.HINTS_MAX))
            source.asking = True
            source.asked_leader = not source.hints
            victim = source.hints.pop(0) if source.hints else source.leader
            has_room = sum(each.is_standing for each in self._sources.values()) < STANDING_MAX
            source.is_standing = source.asked_leader and has_room and self._may_stand(job)
            wait_s = max(source.backoff.pause_s, limits.STEAL_PARKED_S)
            return Ask(job, victim, slots, wait_s if source.is_standing else 0.0)
        return Wait(wake_s)

    def _reset_backoff(self, source: _Source, now_s: float) -> None:
        source.again = source.asking
        source.backoff.reset()
        source.not_before_s = min(source.not_before_s, now_s)
