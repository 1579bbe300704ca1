"""Delivers results to a restarted script in the order in which the earlier run got them.

A script that takes results as they finish may choose its next call depending on which result came
first. The script is restarted if its machine dies. It can then repeat its calls only if it gets the
results in the original order. The job's log therefore gives each such result a *turn*, which is its
position in the order of delivery (`grid.replication.state.job_state`).

- A result waits until every lower turn has been delivered or struck off (marked as not coming). The
  wait normally ends, because a deterministic script makes all the earlier calls again, and lost
  results are computed again.
- A result without a turn is new. It waits until every recorded turn has been delivered or struck
  off.
- The turns of tasks that the script cancels are struck off.
- If the script makes different calls than before, some turns never arrive. `replayer.py`, which
  manages the restarted run, calls `give_up` when results are waiting but nothing is running or
  making progress. From then on, results are delivered without waiting.
- The same can happen if two threads make equal calls in the opposite order. Each call then gets the
  other's turn, and a thread may wait behind the turn of its own next call.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from typing import Generic, NamedTuple, TypeVar

from grid.ipc.ranges import Range, RangeSet
from grid.replication.state.range_table import RangeTable

T = TypeVar("T")


class Offer(NamedTuple, Generic[T]):
    """The result of tasks [lo, hi) of a stage."""

    stage: int
    lo: int
    hi: int
    item: T


class Order(Generic[T]):
    """Holds results back until it is their turn.

    A task is identified by the number of its stage and its index in that stage. Both numbers refer
    to the current run of the script.

    The state has three parts: the turns that are still expected, the turn of each task (given by
    `place` when the script repeats that call), and the results that are held back. A held result is
    released when no expected turn is lower than its own. For example:

        order = Order(turns)         # the turns 0 and 1
        order.place(3, 0, 1, 1)      # task 0 of stage 3 came second in the earlier run
        order.place(3, 1, 2, 0)      # and task 1 came first
        order.offer(3, 0, 1, a)      # returns nothing, because turn 0 is still expected
        order.offer(3, 1, 2, b)      # returns the offers of b and a
    """

    def __init__(self, turns: RangeSet, more: Iterable[Range] = ()) -> None:
        """Expect the turns in `turns`, and the sorted ranges of turns in `more`.

        `more` comes from the job's compacted history, and may be too long to keep in memory. It is
        therefore read only as far as delivery has got (see `_stop_expecting`).
        """
        self._expected = turns
        """The turns that are neither delivered nor struck off, except for `_unread_ranges`."""
        self._unread_ranges = iter(more)
        self._last_read_start = -1
        """The start of the latest range that was read from `_unread_ranges`."""
        # This removes nothing, but reads the first range of `more`.
        self._stop_expecting(0, 0)
        self._turn_tables: dict[int, RangeTable] = {}
        """The turns that `place` has given to tasks, by stage."""
        self._waiting: list[tuple[int, int, Offer[T]]] = []
        """A heap of (turn, serial number, offer). The serial number breaks ties."""
        self._without_turn: list[Offer[T]] = []
        """The offers without a turn, which wait until no turn is expected."""
        self._last_serial = 0
        """The serial number of the latest entry in `_waiting`."""

    @property
    def over(self) -> bool:
        """True if no turn is left, so that results are delivered without waiting."""
        return not self._expected

    @property
    def held(self) -> int:
        """The number of offers that are being held back."""
        return len(self._waiting) + len(self._without_turn)

    @property
    def next_turn(self) -> int:
        """The lowest turn that is still expected, or -1 if there is none."""
        return next(iter(self._expected))[0] if self._expected else -1

    def place(self, stage: int, lo: int, hi: int, turn: int) -> None:
        """Give tasks [lo, hi) consecutive turns from `turn` on, replacing any that they had."""
        table = self._turn_tables.setdefault(stage, RangeTable())
        table.cut(lo, hi)
        # A `RangeTable` stores seven integers for each range, of which only the first is used here.
        # It holds `turn - task`, which stays right for each task if the range is later cut.
        table.put(lo, hi, (turn - lo, 0, 0, 0, 0, 0, 0), None)

    def expect(self, lo: int, hi: int) -> None:
        """Add the turns [lo, hi). No higher turn may have been delivered yet.

        The turns of old calls to actors are in blobs that are read on demand. For each blob, the
        caller first adds only its lowest turn. That holds back all later results until the blob has
        been read, and the caller adds its other turns.
        """
        self._expected.add(lo, hi)

    def cuts(self, stage: int, lo: int, hi: int) -> list[tuple[int, int, int]]:
        """Split [lo, hi) into parts with consecutive turns, which must be offered separately.

        Each part is returned as (lo, hi, turn). For a part whose tasks have no recorded turn,
        `turn` is -1.
        """
        table = self._turn_tables.get(stage)
        parts = []
        for row in table.between(lo, hi) if table is not None else ():
            if lo < row.lo:
                parts.append((lo, row.lo, -1))
            parts.append((row.lo, row.hi, row.columns[0] + row.lo))
            lo = row.hi
        if lo < hi:
            parts.append((lo, hi, -1))
        return parts

    def offer(self, stage: int, lo: int, hi: int, item: T) -> list[Offer[T]]:
        """Take the result of tasks [lo, hi). Return the deliverable results, in order."""
        offer = Offer(stage, lo, hi, item)
        if not self._expected:
            return [offer]
        # The caller has split its result with `cuts`, so the first part is the only one.
        _, _, turn = self.cuts(stage, lo, hi)[0]
        if turn < 0:
            self._without_turn.append(offer)
            return []
        self._last_serial += 1
        heappush(self._waiting, (turn, self._last_serial, offer))
        return self.ready()

    def strike(self, stage: int, lo: int, hi: int) -> list[Offer[T]]:
        """Strike off the turns of tasks [lo, hi), and return the results that this releases."""
        self._remove_turns_of(stage, lo, hi)
        return self.ready()

    def strike_turns(self, turns: list[Range]) -> None:
        """Strike off turns that will never be given to a task. Call `ready` afterwards."""
        for lo, hi in turns:
            self._stop_expecting(lo, hi)

    def give_up(self) -> list[Offer[T]]:
        """Abandon the recorded order, and return all results that were held back."""
        self._expected.clear()
        self._unread_ranges = iter(())
        return self.ready()

    def ready(self) -> list[Offer[T]]:
        """Remove and return the results that may be delivered, in order."""
        out: list[Offer[T]] = []
        while self._waiting and (not self._expected or self._waiting[0][0] <= self.next_turn):
            _, _, offer = heappop(self._waiting)
            self._remove_turns_of(offer.stage, offer.lo, offer.hi)
            self._forget(offer.stage, offer.lo, offer.hi)
            out.append(offer)
        if not self._expected:
            # The recorded order is used up, so the new results may follow.
            out += self._without_turn
            self._without_turn = []
            self._turn_tables = {}
        return out

    def _remove_turns_of(self, stage: int, lo: int, hi: int) -> None:
        """Stop expecting the turns of tasks [lo, hi)."""
        for part_lo, part_hi, turn in self.cuts(stage, lo, hi):
            if turn >= 0:
                self._stop_expecting(turn, turn + part_hi - part_lo)

    def _stop_expecting(self, lo: int, hi: int) -> None:
        """Stop expecting the turns [lo, hi).

        First move ranges from `_unread_ranges` to `_expected`, up to one that starts at `hi` or
        later. While any range is unread, `_expected` thus has a turn that is lower than all unread
        ones, and no result can overtake those.
        """
        while self._last_read_start < hi and (turns := next(self._unread_ranges, None)) is not None:
            self._expected.add(*turns)
            self._last_read_start = turns[0]
        self._expected.remove(lo, hi)

    def _forget(self, stage: int, lo: int, hi: int) -> None:
        """Forget the turns of delivered tasks, so that memory doesn't grow during a long replay."""
        if (table := self._turn_tables.get(stage)) is not None:
            table.cut(lo, hi)
            if next(iter(table), None) is None:
                del self._turn_tables[stage]
