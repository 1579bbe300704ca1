"""What a peer knows of the grid's jobs from its neighbours' announcements.

Rules: an announcement replaces what is known of a job only if it wins over it (`branches.wins`),
and is then passed on once. A finished job stays known, so that its outcome can be asked for; only
another outcome that wins replaces its outcome, and those that lost are remembered as conflicts. The
table is bounded: ended jobs go first, then those longest unheard of. The caller has verified spec
and announcement.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from dht.core.identity import PeerId
from dht.core.membership import Chain
from grid.protocol import limits
from grid.protocol.branches import Standing, wins
from grid.protocol.gossip.needs import NeedTable
from grid.protocol.job import FINAL, JobId, JobSpec, first_leader
from grid.protocol.messages import Announcement

CONFLICTS_MAX: Final = 4
"""Outcomes of other branches remembered per job; each cost a majority lost and found again."""
ENDS_TOLD_MAX: Final = 64
"""Ends of branches that a neighbour is told when it connects."""
VOTERS_KNOWN_MAX: Final = 64
"""Peers remembered as replicas of one job: two groups of the largest size."""


def standing(announcement: Announcement) -> Standing:
    """Return what decides which of two announcements wins."""
    return (
        announcement.branch,
        announcement.epoch,
        announcement.version,
        announcement.state in FINAL,
    )


@dataclass(frozen=True, slots=True)
class Conflict:
    """An outcome of another branch than the one that is shown."""

    branch: bytes
    state: str
    leader: PeerId


@dataclass(slots=True)
class Entry:
    """One known job. `voters`: its accepted replicas, the latest first."""

    spec: JobSpec
    announcement: Announcement
    heard_s: float
    voters: tuple[bytes, ...] = ()
    conflicts: tuple[Conflict, ...] = ()
    over: bool = False
    """A peer that has the outcome said so; nobody may be left to sign an announcement of it."""
    chain: Chain = ()
    """The submitter's, as verified with the first announcement. That of later ones is not."""
    helpers: set[PeerId] = field(default_factory=set)
    """Members that have shown that they were granted tasks."""

    def __post_init__(self) -> None:
        self.chain = self.announcement.spec.chain

    @property
    def leader(self) -> PeerId:
        """Who led it when last heard of."""
        return PeerId(self.announcement.leader)

    @property
    def live(self) -> bool:
        """Not known to be over."""
        return not self.over and self.announcement.state not in FINAL

    @property
    def conflict(self) -> Conflict | None:
        """An outcome that contradicts the one shown; None while there is none."""
        return None if self.live or not self.conflicts else self.conflicts[0]

    @property
    def holders(self) -> tuple[PeerId, ...]:
        """Peers that most likely hold the job: its leader, its replicas, the latest known first."""
        first = (first_leader(self.spec), *self.spec.replicas)
        return tuple(
            PeerId(peer) for peer in dict.fromkeys((self.announcement.leader, *self.voters, *first))
        )


class JobBoard:
    """The job table. `listeners` are called after each change with the job's id."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[JobId], None]] = []
        self.needs = NeedTable()
        self._entries: dict[JobId, Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, job: JobId) -> Entry | None:
        """None for a job never heard of."""
        return self._entries.get(job)

    def entries(self) -> list[tuple[JobId, Entry]]:
        """All known jobs."""
        return list(self._entries.items())

    def spec(self, job: JobId) -> JobSpec | None:
        """The verified spec of a known job: spares verifying it again with each announcement."""
        entry = self._entries.get(job)
        return entry.spec if entry else None

    def is_newer(self, job: JobId, announcement: Announcement) -> bool:
        """Would `hear` take it?"""
        known = self._entries.get(job)
        if known is None:
            return True
        if not known.live and announcement.state not in FINAL:
            return False
        return wins(standing(announcement), standing(known.announcement))

    def is_conflict(self, job: JobId, announcement: Announcement) -> bool:
        """Is it an outcome of another branch than the known one, and not known yet?"""
        known = self._entries.get(job)
        if (
            known is None
            or announcement.state not in FINAL
            or announcement.branch.name == known.announcement.branch.name
        ):
            return False
        return all(conflict.branch != announcement.branch.name for conflict in known.conflicts)

    def hear(self, job: JobId, spec: JobSpec, announcement: Announcement, now_s: float) -> bool:
        """Return whether it is new: then pass it on.

        Only new ones show that the leader lives: others may repeat what a dead one said.
        """
        known = self._entries.get(job)
        if known is None:
            fresh = self._add(
                job, Entry(spec, announcement, now_s, announcement.proof.voters[:VOTERS_KNOWN_MAX])
            )
        elif self.is_newer(job, announcement):
            fresh = True
            self._replace(job, known, announcement, now_s)
        else:
            fresh = self.is_conflict(job, announcement)
            if fresh:
                _remember(known, announcement)
        if fresh:
            for listener in self.listeners:
                listener(job)
        return fresh

    def _add(self, job: JobId, entry: Entry) -> bool:
        self._entries[job] = entry
        while len(self._entries) > limits.JOBS_KNOWN_MAX:
            oldest = min(
                self._entries, key=lambda j: (self._entries[j].live, self._entries[j].heard_s)
            )
            del self._entries[oldest]
        return job in self._entries

    def _replace(self, job: JobId, known: Entry, announcement: Announcement, now_s: float) -> None:
        if not known.live and announcement.branch.name != known.announcement.branch.name:
            _remember(known, known.announcement)
        known.conflicts = tuple(
            each for each in known.conflicts if each.branch != announcement.branch.name
        )
        known.voters = tuple(dict.fromkeys((*announcement.proof.voters, *known.voters)))[
            :VOTERS_KNOWN_MAX
        ]
        known.announcement, known.heard_s, known.over = announcement, now_s, False

    def close(self, job: JobId) -> None:
        """The job is over, whatever its last announcement says, until there is a newer one."""
        known = self._entries.get(job)
        if known is not None:
            known.over = True

    def ended_branches(self) -> list[Announcement]:
        """Return how jobs ended that had lost a majority of their replicas, the latest ones."""
        ends = [
            entry.announcement
            for entry in self._entries.values()
            if entry.announcement.state in FINAL
        ]
        return [end for end in ends if end.branch.name][-ENDS_TOLD_MAX:]

    def live(self, now_s: float) -> list[tuple[JobId, Entry]]:
        """Jobs that may have work: not over, heard of lately."""
        return [
            (job, entry)
            for job, entry in self._entries.items()
            if entry.live and now_s - entry.heard_s <= limits.JOB_FORGET_S
        ]


def _remember(entry: Entry, outcome: Announcement) -> None:
    conflict = Conflict(outcome.branch.name, outcome.state, PeerId(outcome.leader))
    entry.conflicts = (
        *(each for each in entry.conflicts if each.branch != conflict.branch),
        conflict,
    )[:CONFLICTS_MAX]
