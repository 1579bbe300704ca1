"""In a job with `--verify`, holds a peer's results back until the peer has passed spot checks.

A result is checked by running its task again on another machine. Once a peer has earned trust, only
a sample of its results is checked. A lying peer may therefore send several results before it is
caught. A result that is still held at that point can be computed again. A result that the script
has seen can't be taken back. Each result therefore waits for the checks of its own batch and of the
peer's earlier results. For a short time, it also waits for the checks of the results that the peer
sends next.

The `Validator` keeps one escrow for each peer and stage. This module does no I/O.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from dht.core.identity import PeerId
from grid.scheduler.verify.decision import Decision, Vote

LAG_RESULTS: Final = 128
"""A result waits for the checks of this many later results. For example, `--verify quorum:N` checks
1 in 8 results of a trusted peer. If the peer falsifies every second result, each result exposes it
with a probability of 1/16. The chance that 128 results all fail to expose it is about 1 in 4,000.
"""
LAG_S: Final = 3.0
"""A result waits at most this long for later results. The wait is short because a user may be
watching the job. Also, held results are lost if another peer has to take the job over.
"""


@dataclass(slots=True)
class Ballot:
    """The runs of one task, which count as votes on its result."""

    task: int
    author: PeerId
    """The peer that ran the task first."""
    votes: list[Vote]
    disputants: Sequence[PeerId] = ()
    """The peers that had voted when a difference first appeared. It is empty while all agree."""
    asked: list[PeerId] = field(default_factory=list)
    """The peers that were asked to run the task and have not answered yet."""
    checker: PeerId | None = None
    """The peer that was last asked to run the task. If it hasn't answered by `deadline_s`, another
    peer is asked.
    """
    deadline_s: float = -math.inf
    held: bool = False
    """True while the ballot is in an `Escrow`."""
    decision: Decision | None = None
    """The verdict on the task, or None while the task needs more runs. A ballot that has a verdict
    may still have to wait in the escrow.
    """


class Escrow:
    """The held results of one peer in one stage, in the order of their arrival."""

    def __init__(self) -> None:
        self.count = 0
        """The number of results that have ever been added."""
        self._unchecked: deque[Ballot] = deque()
        self._held: deque[tuple[Ballot, int, float]] = deque()
        """Each held ballot, with the value of `count` after its batch was added, and the time at
        which it stops waiting for later results.
        """

    def add(self, batch: Sequence[Ballot], now_s: float) -> None:
        """Hold a batch of results that arrived together."""
        self.count += len(batch)
        self._unchecked += batch
        for ballot in batch:
            ballot.held = True
            self._held.append((ballot, self.count, now_s + LAG_S))

    def release(self, lag: int, now_s: float, disputed: bool) -> Iterator[Ballot]:
        """Yield the ballots that have waited long enough, in order.

        `lag` is the number of later results to wait for, or 0 if no more results are expected.
        `disputed` is True if the peer and another peer disagree on some result. The peer may then
        be about to be caught, so its results wait for the full `LAG_S`.
        """
        while self._unchecked and (self._unchecked[0].decision or not self._unchecked[0].held):
            self._unchecked.popleft()
        # The first `checked_count` results, in order of arrival, need no further check.
        checked_count = self.count - len(self._unchecked)
        while self._held:
            ballot, batch_end, until_s = self._held[0]
            # This is the ballot's own position plus `lag`, or all results if `lag` is 0.
            required_count = self.count - len(self._held) + 1 + lag if lag else self.count
            # The checks up to the end of the ballot's batch are awaited without a time limit. Later
            # checks and disputes are awaited only until `until_s`.
            if checked_count < batch_end or (
                now_s < until_s and (disputed or checked_count < required_count)
            ):
                return
            self._held.popleft()
            if ballot.held:
                ballot.held = False
                yield ballot
