"""The features that jobs need, as far as this peer knows them.

A job needs a feature from its spec on (`JobSpec.needs`), or from the moment when its script first
uses it. A spec is signed and can't change, so needs of the second kind are kept in this table. A
peer learns of them from its replica of the job's log, from the script that it runs, and from
whoever grants it tasks. Needs only ever grow.

The table is keyed by the spec and not by the job's id, because all the code that asks whether a
peer may run a job asks with the spec. One check (`grid.peer.policy.access`) therefore keeps a peer
that lacks a feature from being a replica, a successor or a helper. No I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from grid.protocol import features
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobSpec

JOBS_MAX: Final = 4_096
"""The needs of this many jobs are remembered. The job that nobody has asked about for longest is
forgotten first, and a job that is replicated or helped here is asked about all the time."""


class NeedTable:
    """The needs of the jobs that this peer knows. `own` holds this peer's features."""

    def __init__(self, own: Collection[str] = features.SUPPORTED) -> None:
        self.own = own
        self._needs: dict[tuple[bytes, bytes], tuple[str, ...]] = {}

    def of(self, spec: JobSpec) -> tuple[str, ...]:
        """Return all the features that a job is known to need."""
        key = spec.submitter, spec.nonce
        needs = self._needs.pop(key, None)
        if needs is None:
            return spec.needs
        self._needs[key] = needs
        return needs

    def add(self, spec: JobSpec, names: Iterable[str]) -> None:
        """Record that a job needs these features. Raises RefusedError if they become too many."""
        known = self.of(spec)
        needs = tuple(dict.fromkeys((*known, *names)))
        if len(needs) > features.NEEDS_MAX:
            raise RefusedError(f"a job may need {features.NEEDS_MAX} features, not {len(needs)}")
        if needs != known:
            self._needs[spec.submitter, spec.nonce] = needs
            if len(self._needs) > JOBS_MAX:
                del self._needs[next(iter(self._needs))]

    def missing(self, spec: JobSpec, offered: Collection[str]) -> tuple[str, ...]:
        """Return the job's needs that a peer with the features `offered` lacks."""
        return tuple(name for name in self.of(spec) if name not in offered)


def in_words(names: Iterable[str]) -> str:
    """Return a phrase such as "the feature 'actors'" or "the features 'actors', 'priorities'"."""
    quoted = [repr(name) for name in names]
    return f"the feature{'s' * (len(quoted) > 1)} {', '.join(quoted)}"
