"""Tracks the optional protocol features that each job needs, as far as this peer knows them.

The machines of a grid may run different releases, so a job that uses a new feature must stay off
machines that lack it. Features that are known at submission are listed in the job's signed
description (`JobSpec.needs`). That description cannot change, so this table records the needs that
arise later. A leader of this release adds the minimum version to an older job, and the few features
whose use other machines must know of. A leader of an earlier release adds each feature at its first
use. A peer learns of such a need from its copy of the job's log, or from the peer that gives it
tasks. A need is never withdrawn.

The table is looked up by a job's description rather than its id. This suits
`grid.peer.policy.access`, which is given the description when it decides whether a peer may run a
job. That module excludes a peer that lacks a needed feature. Such a peer doesn't store the job's
log, lead the job or run its tasks. The exceptions are `features.HISTORY` and
`Trait.FILE_FINGERPRINTS`: a peer that lacks them may still run tasks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from dht.core.bounded import BoundedTable
from grid.protocol import features
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobSpec
from grid.protocol.traits import Trait

JOBS_MAX: Final = 4_096
"""The maximum number of jobs in the table. The least recently used job is evicted first. Jobs that
this peer works on are looked up constantly, so they stay.
"""


class NeedTable:
    """The needs of the jobs that this peer knows. `own` holds this peer's features."""

    def __init__(self, own: Collection[str] = features.SUPPORTED) -> None:
        self.own = own
        self._needs = BoundedTable[tuple[bytes, bytes], tuple[str, ...]](JOBS_MAX)

    def of(self, spec: JobSpec) -> tuple[str, ...]:
        """Return all the features that a job is known to need."""
        key = spec.submitter, spec.nonce
        return self._needs.renew(key, self._needs[key]) if key in self._needs else spec.needs

    def of_helpers(self, spec: JobSpec) -> tuple[str, ...]:
        """Return the features that a peer needs to run the job's tasks, without keeping its log."""
        return tuple(
            name
            for name in self.of(spec)
            if name not in (features.HISTORY, Trait.FILE_FINGERPRINTS)
        )

    def add(self, spec: JobSpec, names: Iterable[str]) -> None:
        """Record that a job needs these features. Raises RefusedError if they become too many."""
        old_needs = self.of(spec)
        needs = tuple(dict.fromkeys((*old_needs, *names)))
        if len(needs) > features.NEEDS_MAX:
            raise RefusedError(
                f"a job may need at most {features.NEEDS_MAX} features, not {len(needs)}"
            )
        if needs != old_needs:
            self._needs[spec.submitter, spec.nonce] = needs

    def missing(self, spec: JobSpec, offered: Collection[str]) -> tuple[str, ...]:
        """Return the job's needs that are missing from `offered`, a peer's features."""
        return tuple(name for name in self.of(spec) if name not in offered)


def in_words(names: Iterable[str]) -> str:
    """Return a phrase such as "the feature 'actors'" or "the features 'actors', 'priorities'"."""
    quoted = [repr(name) for name in names]
    noun = "features" if len(quoted) > 1 else "feature"
    return f"the {noun} {', '.join(quoted)}"
