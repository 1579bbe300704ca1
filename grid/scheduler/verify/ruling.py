"""Decides which result counts when the runs of a task differ, in a job with `--verify`.

A difference does not prove a lie, because the task may not be deterministic. So the `Validator`
first has the task *probed*: the task runs again while the worker watches whether it reads the
clock, random numbers and the like. The validator then passes all runs to `rule`, as votes. Votes
are counted by owner (the person to whom a machine belongs), and the *quorum* is the number of
owners that must agree.

- If the job's leader can run the task, it is the *referee*, and only its result can be chosen. The
  leader runs the script, so it has to be trusted anyway. With a referee, colluding peers cannot
  outvote or frame an honest peer, however many they are.
- A peer has lied only if all of the following hold. A quorum of owners agrees on another result.
  That result was produced both by an ordinary run and by a probe. None of the agreeing probes saw
  the task read anything that varies. And the difference is not of a kind that honest machines
  produce.
- If a task fails on one machine and succeeds on another, neither machine is considered to have
  lied.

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


class Ruling(NamedTuple):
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


def rule(
    votes: Sequence[Vote],
    quorum: int,
    referee: PeerId | None,
    final: bool,
    explain: Callable[[Vote, Vote], str],
) -> Ruling | None:
    """Return the ruling on a disputed task, or None if another run is needed.

    `votes` lists the most trusted peers first. `referee` is the leader if it can run the task, and
    None otherwise. `final` is True if there is no other peer to ask. `explain` returns an innocent
    explanation for the difference between two results, or "".
    """
    probes = sorted((vote for vote in votes if vote.probed), key=lambda vote: vote.peer != referee)
    if not probes or referee not in (None, probes[0].peer):
        return None
    # A probe is steady if its peer has never returned a different result for this task.
    steady = [
        vote
        for vote in probes
        if all(each.hash == vote.hash or each.failed for each in votes if each.peer == vote.peer)
    ]

    def side(vote: Vote) -> list[Vote]:
        """Return the steady probes that agree with `vote`."""
        return [each for each in steady if each.hash == vote.hash]

    best = probes[0] if referee else max(probes, key=lambda vote: count_owners(side(vote)))
    witnesses = side(best)
    support = count_owners(witnesses)
    against = max(
        (count_owners(side(vote)) for vote in probes if vote.hash != best.hash), default=0
    )

    def cause(vote: Vote) -> str:
        """Return an innocent explanation for the difference between `vote` and the best result, or
        "".
        """
        if best.failed or vote.failed:
            return FAILS
        seen = (
            text
            for flag, text in READS.items()
            if any(each.reads & flag for each in (best, *witnesses))
        )
        why = next(seen, "") or explain(best, vote)
        if why in DOUBTS and best not in steady:
            return UNSTEADY
        return SETTINGS if why in DOUBTS and best.local else why

    if count_owners(probes) < quorum and not (final and referee):
        return None
    dissent = [(vote, cause(vote)) for vote in votes if vote.hash != best.hash]
    if (
        support >= quorum
        and best in steady
        and (referee or support - against >= (1 if final else quorum))
    ):
        repeated = any(vote.hash == best.hash and not vote.probed for vote in votes)
        return Ruling(Basis.AGREED, witnesses, dissent, repeated)
    # More owners than the quorum have probed the task, and no two of them agree. The task is
    # therefore taken to be nondeterministic.
    if count_owners(probes) > quorum and max(support, against) <= 1:
        return Ruling(
            Basis.VARIES,
            [best],
            [(vote, UNSTEADY if why in DOUBTS else why) for vote, why in dissent],
        )
    if referee and (final or all(why not in DOUBTS for _, why in dissent)):
        contradicted = against >= quorum and not all(why for _, why in dissent)
        return Ruling(Basis.CONTRADICTED if contradicted else Basis.VARIES, [best], dissent)
    # Without a referee, `best` may come from a liar. To get its result accepted, the liar could
    # claim that the task varies. One peer's claim is therefore not enough.
    varying = (vote for vote in probes if vote.reads or vote not in steady)
    close = (explain(vote, best) not in DOUBTS for vote, _ in dissent)
    if final and (best.failed or count_owners(varying) >= quorum or all(close)):
        return Ruling(Basis.VARIES, [best], dissent)
    return None
