"""Decides which releases may work on a job, and tracks the traits that the job gains as it runs.

**A job runs only on machines with at least the release that submitted it or last led it.** A leader
can therefore use every message, event and pickle of its own release without asking anybody.

A job's *needs* are a list of names: its traits (`grid.protocol.traits`), and one name for its
release, such as "release-0.15.0". A job of 0.14.0 or earlier has no such name, and may have others,
which are ignored.

The submitter writes the needs into the job's signed spec. That can't change, so a leader logs later
ones in the event `Needed`, and sends them with each grant of tasks. `NeedTable` combines the three
sources. A need is never withdrawn.

A machine with a later release than the job's keeps the job's log. It runs the job's tasks where
`can_help_older_leader` allows that. It leads the job only if no older machine can (see
`grid.peer.queue.older_hosts`), because the older machines must then leave the job (see
`grid.peer.takeover.older_replicas`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import grid
from dht.core.bounded import BoundedTable
from grid.ipc.release import order
from grid.protocol.job import JobKind, JobSpec, kind_of
from grid.protocol.traits import Trait, traits_in

RELEASE_PREFIX: Final = "release-"
"""Among a job's needs, this precedes the release that the job requires."""
JOBS_MAX: Final = 4_096
"""The maximum number of jobs in the table. The least recently used job is evicted first. Jobs that
this peer works on are looked up constantly, so they stay.
"""


def release_in(needs: Iterable[str]) -> str:
    """Return the latest release that these needs name, or "" if they name none."""
    named = (name.removeprefix(RELEASE_PREFIX) for name in needs if name.startswith(RELEASE_PREFIX))
    return max(named, key=order, default="")


def suffices(release: str, needs: Iterable[str]) -> bool:
    """Return True if a machine of `release` may work on a job with these needs."""
    return order(release) >= order(release_in(needs))


def can_help_older_leader(spec: JobSpec) -> bool:
    """Return True if a leader of the previous release reads this release's results rightly.

    The stages of a query must all be planned and run by one release. A shell's server exchanges
    files with its user's command, which has the job's release.
    """
    return kind_of(spec) is not JobKind.QUERY and Trait.SHELLS not in spec.needs


class NeedTable:
    """The needs of the jobs that this peer knows. `own_release` is this peer's release."""

    def __init__(self) -> None:
        self.own_release = grid.__version__
        self._needs = BoundedTable[tuple[bytes, bytes], tuple[str, ...]](JOBS_MAX)

    @property
    def own_name(self) -> str:
        """The need that keeps a job off the releases before this peer's."""
        return RELEASE_PREFIX + self.own_release

    def of(self, spec: JobSpec) -> tuple[str, ...]:
        """Return all that a job is known to need."""
        key = spec.submitter, spec.nonce
        if key in self._needs:
            self._needs.move_to_end(key)
        return self._needs.get(key, spec.needs)

    def add(self, spec: JobSpec, names: Iterable[str]) -> None:
        """Record further needs. Only traits and one release are kept, which bounds their number."""
        names = *self.of(spec), *names
        needs: tuple[str, ...] = tuple(traits_in(names))
        if release := release_in(names):
            needs = *needs, RELEASE_PREFIX + release
        self._needs[spec.submitter, spec.nonce] = needs

    def admits(self, release: str, spec: JobSpec) -> bool:
        """Return True if a machine of `release` may work on the job."""
        return suffices(release, self.of(spec))

    def is_older(self, release: str) -> bool:
        """Return True if `release` is before this peer's. So is "", the release of an old job."""
        return order(release) < order(self.own_release)
