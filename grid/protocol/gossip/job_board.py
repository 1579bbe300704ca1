"""A peer's table of the grid's jobs, with the latest announcement of each.

The peer that leads a job regularly announces the job's state, and peers forward announcements to
each other. The table is used to find the jobs that have work, and to find out which peers can
answer questions about a job. The caller must verify an announcement before it is stored here.

After a network partition, a job may have several histories, called branches, each with its own
leader. `branches.wins` decides whether an announcement replaces the stored one.

A job that has ended stays in the table, so that users can ask for its outcome.

- A stored outcome is replaced only by the outcome of a branch that wins against it. The outcomes of
  losing branches are remembered as *conflicts*, because users may have seen them.
- The exception is a *minority failure* (the message `LoneFailure`), which was reached without most
  of the job's replicas. It also gives way to a branch that is still running.
- A new branch hides its output from users until it is confirmed. `branch.is_shown` is false during
  that time, and the branch's outcome then counts as no conflict.

When the table is full, the job that has been silent longest is evicted, but running jobs last.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from dht.core.identity import PeerId
from dht.core.membership import Chain
from grid.protocol import limits
from grid.protocol.branches import MINORITY_FAILURE, Standing, wins
from grid.protocol.job import FINAL, PENDING, JobId, JobSpec, first_leader
from grid.protocol.job_needs import NeedTable
from grid.protocol.messages import Announcement, LoneFailure

CONFLICTS_MAX: Final = 4
"""The maximum number of conflicting outcomes that are remembered for one job. Conflicts are rare.
Each requires a network partition that separates some of the job's machines from the majority.
"""
ENDS_TOLD_MAX: Final = 64
"""A newly connected peer is told about at most this many jobs that ended on a branch other than
their original history. That peer may have seen such a job end differently.
"""
VOTERS_KNOWN_MAX: Final = 64
"""The maximum number of peers that are remembered as storing one job's log. This is twice the
largest number of peers that can store the log at one time.
"""


def standing(announcement: Announcement) -> Standing:
    """Return the parts of an announcement that `branches.wins` compares.

    The last part says whether the job has ended: False, True or `MINORITY_FAILURE`.
    """
    return (
        announcement.branch,
        announcement.epoch,
        announcement.version,
        MINORITY_FAILURE if isinstance(announcement, LoneFailure) else announcement.state in FINAL,
    )


@dataclass(frozen=True, slots=True)
class Conflict:
    """The outcome of a job on a branch that lost against the branch that users see."""

    branch: bytes
    state: str
    leader: PeerId


@dataclass(slots=True)
class Entry:
    """Everything that the table knows about one job."""

    spec: JobSpec
    announcement: Announcement
    heard_s: float
    """The time at which the stored announcement arrived."""
    voters: tuple[bytes, ...] = ()
    """The peers that store the job's log, as listed in the accepted announcements. The most
    recently listed peers come first.
    """
    conflicts: tuple[Conflict, ...] = ()
    over: bool = False
    """True if a peer that stores the outcome has reported that the job ended. The flag is needed
    because the job might have no leader left that could announce the end.
    """
    chain: Chain = ()
    """The submitter's certificate chain, taken from the first announcement. Only the first
    announcement's chain is verified, so later announcements don't replace it.
    """
    helpers: set[PeerId] = field(default_factory=set)
    """The peers that have proved to this peer that they were given tasks of the job."""

    def __post_init__(self) -> None:
        self.chain = self.announcement.spec.chain

    @property
    def leader(self) -> PeerId:
        """The job's leader according to the latest announcement."""
        return PeerId(self.announcement.leader)

    @property
    def live(self) -> bool:
        """True unless the job is known to have ended."""
        return not self.over and self.announcement.state not in FINAL

    @property
    def standing(self) -> Standing:
        """The rank of the announcement. The job counts as ended unless it is `live`."""
        branch, epoch, version, final = standing(self.announcement)
        return branch, epoch, version, final or self.over

    @property
    def conflict(self) -> Conflict | None:
        """An outcome that contradicts the job's accepted outcome, or None."""
        # An unconfirmed branch can only have taken over another branch's outcome.
        has_own_outcome = not self.live and self.announcement.branch.is_shown
        return self.conflicts[0] if has_own_outcome and self.conflicts else None

    @property
    def holders(self) -> tuple[PeerId, ...]:
        """The peers that most likely store the job's log, in this order: the current leader, the
        peers in `voters`, the job's first leader, and the peers originally chosen to store the log.
        """
        first = (first_leader(self.spec), *self.spec.replicas)
        return tuple(
            PeerId(peer) for peer in dict.fromkeys((self.announcement.leader, *self.voters, *first))
        )


class JobBoard:
    """The table of jobs.

    Each of `listeners` is called with a job's id when `hear` changes its entry. `needs` records the
    release and the traits of each job.
    """

    def __init__(self) -> None:
        self.listeners: list[Callable[[JobId], None]] = []
        self.needs = NeedTable()
        self._entries: dict[JobId, Entry] = {}
        """The entries, with the one that has been silent longest first."""

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, job: JobId) -> Entry | None:
        """Return a job's entry, or None if the job is unknown."""
        return self._entries.get(job)

    def entries(self) -> list[tuple[JobId, Entry]]:
        """Return the id and entry of every known job."""
        return list(self._entries.items())

    def spec(self, job: JobId) -> JobSpec | None:
        """Return a known job's verified description, which the caller need not verify again."""
        entry = self._entries.get(job)
        return entry.spec if entry else None

    def is_newer(self, job: JobId, announcement: Announcement) -> bool:
        """Return whether `announcement` would replace the job's stored announcement."""
        entry = self._entries.get(job)
        if entry is None:
            return True
        if entry.over and announcement.state not in FINAL:
            return False
        return wins(standing(announcement), standing(entry.announcement))

    def is_conflict(self, job: JobId, announcement: Announcement) -> bool:
        """Return whether `announcement` reports a new, conflicting outcome.

        An outcome conflicts if its branch differs from that of the stored announcement.
        """
        entry = self._entries.get(job)
        if (
            entry is None
            or announcement.state not in FINAL
            or not announcement.branch.is_shown
            or announcement.branch.name == entry.announcement.branch.name
        ):
            return False
        return all(conflict.branch != announcement.branch.name for conflict in entry.conflicts)

    def hear(self, job: JobId, spec: JobSpec, announcement: Announcement, now_s: float) -> bool:
        """Store a verified announcement. Return True if it is new, and so should be forwarded.

        A repeated announcement does not update `heard_s`. Any peer may repeat the last announcement
        of a dead leader, so only a newer one shows that the leader is alive.
        """
        entry = self._entries.get(job)
        if entry is None:
            is_new = self._add(
                job, Entry(spec, announcement, now_s, announcement.proof.voters[:VOTERS_KNOWN_MAX])
            )
        elif self.is_newer(job, announcement):
            is_new = True
            self._replace(entry, announcement, now_s)
            # Move the entry to the end, as the one that was heard last.
            self._entries[job] = self._entries.pop(job)
        else:
            is_new = self.is_conflict(job, announcement)
            if is_new:
                _record_conflict(entry, announcement)
        if is_new:
            for listener in self.listeners:
                listener(job)
        return is_new

    def _add(self, job: JobId, entry: Entry) -> bool:
        """Add an entry, and evict any surplus. Return False if the new one itself was evicted."""
        self._entries[job] = entry
        while len(self._entries) > limits.JOBS_KNOWN_MAX:
            # This peer drops the tasks of an evicted job, so queued jobs must not displace one that
            # is running.
            idle_jobs = (
                other_job
                for other_job, other_entry in self._entries.items()
                if other_entry.announcement.state == PENDING
                or not _may_have_work(other_entry, entry.heard_s)
            )
            del self._entries[next(idle_jobs, None) or next(iter(self._entries))]
        return job in self._entries

    def _replace(self, known: Entry, announcement: Announcement, now_s: float) -> None:
        old = known.announcement
        # Users may have seen the outcome that another branch now replaces.
        if not known.live and old.branch.is_shown and announcement.branch.name != old.branch.name:
            _record_conflict(known, old)
        known.conflicts = tuple(
            each for each in known.conflicts if each.branch != announcement.branch.name
        )
        voters = dict.fromkeys((*announcement.proof.voters, *known.voters))
        known.voters = tuple(voters)[:VOTERS_KNOWN_MAX]
        known.announcement = announcement
        known.heard_s = now_s
        known.over = False

    def close(self, job: JobId) -> None:
        """Mark a job as ended, whatever its announcement says, until a newer announcement
        arrives.
        """
        entry = self._entries.get(job)
        if entry is not None:
            entry.over = True

    def ended_branches(self) -> list[Announcement]:
        """Return the last announcements of recent jobs that ended on a branch other than their
        original history, or with a minority failure.
        """
        ends = [
            entry.announcement
            for entry in self._entries.values()
            if entry.announcement.state in FINAL
        ]
        # The original history is the branch with an empty name.
        disputable_ends = [end for end in ends if end.branch.name or isinstance(end, LoneFailure)]
        return disputable_ends[-ENDS_TOLD_MAX:]

    def live(self, now_s: float) -> list[tuple[JobId, Entry]]:
        """Return the jobs that may have work, because they are running and were announced
        recently.
        """
        return [
            (job, entry) for job, entry in self._entries.items() if _may_have_work(entry, now_s)
        ]


def _may_have_work(entry: Entry, now_s: float) -> bool:
    return entry.live and now_s - entry.heard_s <= limits.JOB_FORGET_S


def _record_conflict(entry: Entry, outcome: Announcement) -> None:
    conflict = Conflict(outcome.branch.name, outcome.state, PeerId(outcome.leader))
    entry.conflicts = (
        *(each for each in entry.conflicts if each.branch != conflict.branch),
        conflict,
    )[:CONFLICTS_MAX]
