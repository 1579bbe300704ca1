"""Decides which result counts when the runs of a task differ, in a job with `--verify`.

A difference does not prove a lie, because the task may not be deterministic. So the `Validator`
first has the task *probed*: the task runs again while the worker watches whether it reads the
clock, random numbers and the like. The validator then passes all runs to `decide`, as votes. Votes
are counted by owner (the person to whom a machine belongs), and the *quorum* is the number of
owners that must agree.

- If the job's leader can run the task, it is the *tie-breaker*, and only its result can be chosen.
  The leader runs the script, so it has to be trusted anyway. With a tie-breaker, colluding peers
  cannot outvote or frame an honest peer, however many they are.
- A peer has lied only if all of the following hold. A quorum of owners agrees on another result.
  That result was produced both by an ordinary run and by a probe. None of the agreeing probes saw
  the task read anything that varies. And the difference is not of a kind that honest machines
  produce.
- If a task fails on one machine and succeeds on another, neither machine is considered to have
  lied.

For example, the quorum is 2, and the leader, A and B have different owners. A returns the number 5,
and B returns 6. The probes of the leader and of A both give 5, and read nothing that varies. The
result is 5, and B has lied. Had one of those probes read the clock, B would be innocent.

This module does no I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from dht.core.identity import PeerId
from grid.ipc.verification import READS
from grid.scheduler.verify.differences import DRIFT

# Each cause completes a message such as "results of FUNCTION differ between machines and can't be
# verified: CAUSE".
FAILS: Final = "it fails on some machines, or in different ways"
UNSTEADY: Final = "each run gives a different result"
SETTINGS: Final = (
    "it reads its machine's own files, time zone or environment, or changes a global variable"
)
DOUBTS: Final = ("", DRIFT, SETTINGS)
"""The inconclusive causes of a difference. With these, a peer may or may not have lied.

The empty string means that no cause was found. `DRIFT` means that only floating-point numbers
differ, possibly through rounding errors. `DRIFT` and `SETTINGS` apply to so many tasks that
accepting them as excuses would let most lies pass. If a result differs for one of these two causes,
its peer is not quarantined (barred from getting tasks). But the job stops trusting
the peer. If the job has already used unchecked results from that peer, the job fails.
"""


@dataclass(slots=True, eq=False)
class Vote:
    """One run of a task, which counts as a vote for the hash of its result."""

    peer: PeerId
    owner: bytes
    """The person to whom `peer` is taken to belong. All votes with the same owner count as one."""
    hash: bytes
    item: Any = None
    """The result itself. This module never looks at it."""
    failed: bool = False
    probed: bool = False
    """True if the worker watched the run for causes of varying results."""
    reads: int = 0
    """A bit mask of flags from `READS`. Each flag stands for a source of varying results, such as
    the clock. A flag is set if the task read that source during a probe.
    """
    local: bool = False
    """True if a probe saw the task read its machine's own files or settings."""


class Basis(enum.StrEnum):
    """The grounds on which a result is accepted or rejected."""

    AGREED = "checked"
    """A quorum of owners agrees on the result."""
    TRUSTED = "trusted"
    """The result comes from a trusted peer, and was not selected for a random check."""
    OWN = "own"
    """The task can't be checked, and it ran on the leader or on a machine of the job's owner."""
    VARIES = "varying"
    """The machines don't agree, so one result is used without being verified."""
    CONTRADICTED = "contradicted"
    """A quorum agrees against the leader. No result counts, and the job fails."""


class Decision(NamedTuple):
    """The decision on one task."""

    basis: Basis
    witnesses: Sequence[Vote]
    """The votes for the result that counts. The first vote supplies the result."""
    dissent: Sequence[tuple[Vote, str]] = ()
    """The votes for other results. Each comes with an innocent explanation for the difference, or
    with "" if none was found.
    """
    proven: bool = False
    """True if the evidence for the chosen result is conclusive. A dissenting vote then counts as a
    lie, unless it has an innocent explanation.
    """


def count_owners(votes: Iterable[Vote]) -> int:
    """Return the number of different owners among the votes."""
    return len({vote.owner for vote in votes})


class _Tally:
    """The probes of one task, counted for and against the best result."""

    def __init__(self, votes: Sequence[Vote], probes: list[Vote], has_tie_breaker: bool) -> None:
        """If there is a tie-breaker, its probe must come first in `probes`."""
        self.steady = [probe for probe in probes if _is_steady(probe, votes)]
        """The probes that count, because their peers have not contradicted themselves."""
        self.best = probes[0] if has_tie_breaker else max(probes, key=self._owners_for)
        """The only probe whose result may be chosen."""
        self.support = self._owners_for(self.best)
        """The number of owners that agree on the best result."""
        rivals = (probe for probe in probes if probe.hash != self.best.hash)
        self.opposition = max(map(self._owners_for, rivals), default=0)
        """The largest number of owners that agree on another result."""

    def agreeing(self, vote: Vote) -> list[Vote]:
        """Return the steady probes that have the same result as `vote`."""
        return [probe for probe in self.steady if probe.hash == vote.hash]

    def _owners_for(self, vote: Vote) -> int:
        return count_owners(self.agreeing(vote))

    def cause(self, vote: Vote, explain: Callable[[Vote, Vote], str]) -> str:
        """Return an innocent explanation of why `vote` differs from the best result, or ""."""
        best = self.best
        if best.failed or vote.failed:
            return FAILS
        # Only the reads of the probes for the best result count. A liar could claim any read.
        for flag, text in READS.items():
            if any(probe.reads & flag for probe in (best, *self.agreeing(best))):
                return text
        why = explain(best, vote)
        if why not in DOUBTS:
            return why
        # The results' contents give no sure explanation, so look at how the best probe ran.
        if best not in self.steady:
            return UNSTEADY
        return SETTINGS if best.local else why


def _is_steady(probe: Vote, votes: Sequence[Vote]) -> bool:
    """Return True if the probe's peer has never returned a different result for this task."""
    return all(vote.hash == probe.hash or vote.failed for vote in votes if vote.peer == probe.peer)


def decide(
    votes: Sequence[Vote],
    quorum: int,
    tie_breaker: PeerId | None,
    final: bool,
    explain: Callable[[Vote, Vote], str],
) -> Decision | None:
    """Return the decision on a disputed task, or None if another run is needed.

    `votes` lists the most trusted peers first. `tie_breaker` is the leader if it can run the task,
    and None otherwise. `final` is True if there is no other peer to ask. `explain` returns an
    innocent explanation for the difference between two results, or "".
    """
    has_tie_breaker = tie_breaker is not None
    probes = [vote for vote in votes if vote.probed]
    # Move the tie-breaker's probe to the front. The others keep their order of trust.
    probes.sort(key=lambda vote: vote.peer != tie_breaker)

    # 1. Wait until the tie-breaker, if any, and a quorum of owners have probed the task.
    if not probes or (has_tie_breaker and probes[0].peer != tie_breaker):
        return None
    must_break_tie = has_tie_breaker and final
    if count_owners(probes) < quorum and not must_break_tie:
        return None
    tally = _Tally(votes, probes, has_tie_breaker)
    best = tally.best
    dissent = [(vote, tally.cause(vote, explain)) for vote in votes if vote.hash != best.hash]

    # 2. Accept a result on which a quorum agrees. Without a tie-breaker, colluding peers could form
    # that quorum, so the result needs a wide margin for as long as more peers can be asked.
    has_quorum = tally.support >= quorum and best in tally.steady
    required_margin = 1 if final else quorum
    has_margin = tally.support - tally.opposition >= required_margin
    if has_quorum and (has_tie_breaker or has_margin):
        # Probes alone prove no lie. A run that was not watched must have given this result too.
        ordinary_run_agrees = any(vote.hash == best.hash and not vote.probed for vote in votes)
        return Decision(Basis.AGREED, tally.agreeing(best), dissent, proven=ordinary_run_agrees)

    # 3. The task is nondeterministic if more owners than a quorum have probed it, and no two agree.
    if count_owners(probes) > quorum and max(tally.support, tally.opposition) <= 1:
        dissent = [(vote, UNSTEADY if why in DOUBTS else why) for vote, why in dissent]
        return Decision(Basis.VARIES, [best], dissent)

    # 4. Use the tie-breaker's result unverified, unless a quorum contradicts it for no known cause.
    all_are_innocent = all(why not in DOUBTS for _, why in dissent)
    if must_break_tie or (has_tie_breaker and all_are_innocent):
        is_contradicted = tally.opposition >= quorum and any(not why for _, why in dissent)
        return Decision(Basis.CONTRADICTED if is_contradicted else Basis.VARIES, [best], dissent)

    # 5. As a last resort, use the best result unverified: if it is a failure, if the task varies,
    # or if all other results differ from it innocently. It may come from a liar, who could claim
    # that the task varies, so that claim counts only if a quorum makes it.
    varying = (probe for probe in probes if probe.reads or probe not in tally.steady)
    quorum_saw_variation = count_owners(varying) >= quorum
    differs_innocently = (explain(vote, best) not in DOUBTS for vote, _ in dissent)
    if final and (best.failed or quorum_saw_variation or all(differs_innocently)):
        return Decision(Basis.VARIES, [best], dissent)
    return None
