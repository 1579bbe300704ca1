"""Settles a task whose results differ. It has run again since, probed for honest causes.

Rules:
- where the leader can run the task, only its result is ever chosen: it is trusted with the script
  anyway, and so no number of colluders can outvote or frame an honest peer;
- a peer has lied only if a quorum agrees on another result, one of them twice, none of them saw the
  task read what varies, and the difference is none that honest machines have;
- a task that fails on one machine and not on another is nobody's lie. No I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from dht.core.identity import PeerId
from grid.ipc.verification import READS
from grid.scheduler.verify.differences import DRIFT

FAILS: Final = "it fails on some machines, or in different ways"
UNSTEADY: Final = "each run gives another result"
SETTINGS: Final = (
    "it reads its machine's own files, time zone or environment, or changes a global variable"
)
DOUBTS: Final = ("", DRIFT, SETTINGS)
"""No cause, and those that so many tasks have that they would excuse most lies. They spare a peer
the quarantine, but it loses its trust, and the job must not have relied on it.
"""


@dataclass(slots=True, eq=False)
class Vote:
    """One run of a task. owner: whom its peer counts as. reads: flags of `READS`. item: the
    caller's.
    """

    peer: PeerId
    owner: bytes
    hash: bytes
    item: Any = None
    failed: bool = False
    probed: bool = False
    reads: int = 0
    local: bool = False
    """It has read its machine's files or settings."""


class Basis(enum.StrEnum):
    """Why a result counts, or that none does."""

    AGREED = "checked"
    TRUSTED = "trusted"
    OWN = "own"
    """It can't be compared, and ran on the leader or a machine of the job's owner."""
    VARIES = "varying"
    CONTRADICTED = "contradicted"
    """A quorum agrees against the leader: none counts."""


class Ruling(NamedTuple):
    """witnesses: runs with the result that counts. dissent: the others, each with its honest cause
    or "". proven: dissent without a cause is a lie.
    """

    basis: Basis
    witnesses: Sequence[Vote]
    dissent: Sequence[tuple[Vote, str]] = ()
    proven: bool = False


def count_owners(votes: Iterable[Vote]) -> int:
    """Return how many owners these runs stand for."""
    return len({vote.owner for vote in votes})


def rule(
    votes: Sequence[Vote],
    quorum: int,
    referee: PeerId | None,
    final: bool,
    explain: Callable[[Vote, Vote], str],
) -> Ruling | None:
    """Return the ruling, or None if it takes another run.

    votes: the most trusted first. referee: the leader, if it can run the task. final: nobody else
    can be asked. explain: returns the honest cause why the second result isn't the first, or "".
    """
    probes = sorted((vote for vote in votes if vote.probed), key=lambda vote: vote.peer != referee)
    if not probes or referee not in (None, probes[0].peer):
        return None
    steady = [
        vote
        for vote in probes
        if all(each.hash == vote.hash or each.failed for each in votes if each.peer == vote.peer)
    ]

    def side(vote: Vote) -> list[Vote]:
        return [each for each in steady if each.hash == vote.hash]

    best = probes[0] if referee else max(probes, key=lambda vote: count_owners(side(vote)))
    witnesses = side(best)
    support = count_owners(witnesses)
    against = max(
        (count_owners(side(vote)) for vote in probes if vote.hash != best.hash), default=0
    )

    def cause(vote: Vote) -> str:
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
    if count_owners(probes) > quorum and max(support, against) <= 1:
        return Ruling(
            Basis.VARIES,
            [best],
            [(vote, UNSTEADY if why in DOUBTS else why) for vote, why in dissent],
        )
    if referee and (final or all(why not in DOUBTS for _, why in dissent)):
        contradicted = against >= quorum and not all(why for _, why in dissent)
        return Ruling(Basis.CONTRADICTED if contradicted else Basis.VARIES, [best], dissent)
    # Without a referee, `best` may be a liar's: its word alone doesn't show that the task varies.
    varying = (vote for vote in probes if vote.reads or vote not in steady)
    close = (explain(vote, best) not in DOUBTS for vote, _ in dissent)
    if final and (best.failed or count_owners(varying) >= quorum or all(close)):
        return Ruling(Basis.VARIES, [best], dissent)
    return None
