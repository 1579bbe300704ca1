"""Holds a peer's results back until the checks around them have passed.

A liar is caught some results after it has begun to lie. What is still held then can be done again;
what the script has seen can't. So a result waits for the checks of all that came before it or with
it, and for a short while also for those of the next ones. No I/O.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from dht.core.identity import PeerId
from grid.scheduler.verify.ruling import Ruling, Vote

LAG_RESULTS: Final = 128
"""Later results that one waits for. Under a quorum, a peer that spoils every other one is caught in
time in all but 1 of 4,000 cases."""
LAG_S: Final = 3.0
"""It waits no longer for them: a user watches, and a takeover loses what is held."""


@dataclass(slots=True)
class Ballot:
    """The runs of one task. asked: who owes one; the latest is `checker`, until `deadline_s`."""

    task: int
    author: PeerId
    votes: list[Vote]
    disputants: Sequence[PeerId] = ()
    asked: list[PeerId] = field(default_factory=list)
    checker: PeerId | None = None
    deadline_s: float = -math.inf
    held: bool = False
    """It is in an `Escrow`."""
    ruling: Ruling | None = None
    """It needs no more runs, and is only held."""


class Escrow:
    """One peer's results in one stage, in the order in which they came. `count`: how many have
    come.
    """

    def __init__(self) -> None:
        self.count = 0
        self._unchecked: deque[Ballot] = deque()
        # each with the end of its batch, and of its wait
        self._held: deque[tuple[Ballot, int, float]] = deque()

    def add(self, batch: Sequence[Ballot], now_s: float) -> None:
        """Take results that have come together."""
        self.count += len(batch)
        self._unchecked += batch
        for ballot in batch:
            ballot.held = True
            self._held.append((ballot, self.count, now_s + LAG_S))

    def release(self, lag: int, now_s: float, disputed: bool) -> Iterator[Ballot]:
        """Yield those that have waited enough. lag: for so many later results; 0 if no more are to
        be expected. disputed: the peer may be about to be caught.
        """
        while self._unchecked and (self._unchecked[0].ruling or not self._unchecked[0].held):
            self._unchecked.popleft()
        checked = self.count - len(self._unchecked)
        while self._held:
            ballot, batch_end, until_s = self._held[0]
            wanted = self.count - len(self._held) + 1 + lag if lag else self.count
            if checked < batch_end or (now_s < until_s and (disputed or checked < wanted)):
                return
            self._held.popleft()
            if ballot.held:
                ballot.held = False
                yield ballot
