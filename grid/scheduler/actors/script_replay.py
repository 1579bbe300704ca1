"""Serves a replayed script its recorded answers in their earlier order, and in batches.

After a change of leader, the script runs again and repeats its calls to actors.

- An *answer* is an actor's reply to a call. A *result* is either an answer or a task's outcome.
- *Positions* number the script's calls to actors, in the order in which it made them.
- *Turns* number the results, in the order in which the script received them.

If the script got an answer, a task's outcome and another answer, for example, the calls at
positions 0 and 1 have the turns 0 and 2.

An `Order` (`grid.scheduler.replay.order`) holds each result back until its turn. Recent answers are
in memory, and the order knows their turns from the start. Older ones are in blobs called *volumes*,
which are read when the script reaches them. Until then, the order expects only a volume's lowest
turn. That is enough to hold back all later results.

A script that waits for every answer would need a round trip for each, and its replay would take
almost as long as its first run. Answers whose turns come next are therefore sent ahead of their
calls. They count as delivered only when the script reports the calls, so no later result can
overtake them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import trio

from grid.ipc import wire
from grid.ipc.ranges import Range, RangeSet
from grid.replication.state.actors import SCRIPT, Caller, Volume, size_of

if TYPE_CHECKING:
    from grid.scheduler.actors.callers import Link
    from grid.scheduler.actors.volume_store import VolumeStore
    from grid.scheduler.replay.order import Order

AHEAD_BYTES_MAX: Final = 256 << 10
"""The size at which a batch of answers that are sent ahead is closed."""
AHEAD_CALLS_MIN: Final = 1024
"""The next batch is sent when the script has fewer answers left, so that it never runs out."""


class ScriptReplay:
    """The script's recorded answers during one replay."""

    def __init__(
        self,
        order: Order[Any],
        volume_store: VolumeStore,
        volumes: Mapping[bytes, Volume],
        skipped: list[Range],
    ) -> None:
        """`skipped` has the positions of the calls that the script's checkpoints replace."""
        self._order = order
        self._volume_store = volume_store
        self._skipped = RangeSet(each for each in skipped if 0 <= each[0] < each[1])
        self._first_turns = {
            blob: each.first_turn for blob, each in volumes.items() if each.first_turn
        }
        """A pair (lowest turn, position of the call with that turn) for each volume whose other
        turns the order doesn't know yet.
        """

    async def prepare(self) -> None:
        """Have the order expect each volume. Call this before the script starts."""
        for blob, (turn, position) in list(self._first_turns.items()):
            if position not in self._skipped:
                self._order.expect(turn, turn + 1)
            elif script := (await self._volume_store.read(blob)).callers.get(SCRIPT.path):
                # The script will skip the call with the lowest turn, so the order would wait for
                # that turn in vain. Give it the volume's remaining turns right away instead.
                del self._first_turns[blob]
                self._add(await _turns(script))

    async def place(self, blob: bytes, script: Caller) -> None:
        """Give the order the turns of the script's calls in a volume that it has reached."""
        if self._first_turns.pop(blob, None) is not None:
            turns = await _turns(script)
            # The order must not be revived once it has been abandoned.
            if not self._order.over:
                self._add(turns)

    def _add(self, turns: list[tuple[int, int, int]]) -> None:
        """Register calls with the order, except for the skipped ones.

        An entry (first, end, turn) gives the positions [first, end) consecutive turns from `turn`.
        """
        for first, end, turn in turns:
            for lo, hi in self._skipped.gaps(first, end):
                # `place` tells the order which turns these calls have, as if they were tasks of a
                # stage `ACTOR_CALLS`. `expect` makes later results wait for those turns.
                self._order.place(wire.ACTOR_CALLS, lo, hi, turn + lo - first)
                self._order.expect(turn + lo - first, turn + hi - first)

    def send_ahead(self, link: Link, first: int) -> None:
        """Send the script its next answers, as far as their turns come next too.

        `link` is the leader's connection to the script. The script has reported all calls before
        position `first`, and already holds the answers from there up to position `link.ahead`.
        """
        start = max(first, link.ahead)
        # Send nothing if the script still waits for an answer, repeats no recorded calls, or has
        # enough answers left.
        if link.wanted or link.recorded is None or start - first >= AHEAD_CALLS_MIN:
            return
        # Recorded calls are decompressed one group, or *page*, at a time. `link.page` has the
        # current page's calls by position. When moving to the next page, keep the old calls from
        # `first` on: their answers were sent ahead, but the script has yet to report them.
        if start not in link.page and start in (next_page := link.recorded.page(start)):
            link.page = {
                position: call for position, call in link.page.items() if position >= first
            } | next_page
        calls: list[tuple[bytes, wire.Parcel]] = []
        turn = self._order.next_turn
        size = 0
        while size < AHEAD_BYTES_MAX and (call := link.page.get(position := start + len(calls))):
            # Stop at an unanswered call, or where another result must come first. `turn` is -1 if
            # the order expects nothing more.
            if call.answer is None or (turn >= 0 and call.turn != turn + position - first):
                break
            calls.append((call.digest, call.answer))
            size += wire.ACTOR_ITEM_BYTES + size_of(call.answer)
        if calls:
            link.ahead = start + len(calls)
            link.post(wire.ActorAhead(start, tuple(calls)), b"")


async def _turns(script: Caller) -> list[tuple[int, int, int]]:
    """Return `script.turns()`, which has to decompress up to 200,000 calls."""
    return await trio.to_thread.run_sync(lambda: list(script.turns()))
