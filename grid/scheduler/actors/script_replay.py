"""Serves a replayed script its recorded answers in their earlier order, and in batches.

After a change of leader, the script runs again and repeats its calls to actors. Each answer has a
*turn*, which is its position among all results that the script received (see
`grid.scheduler.replay.order`). An `Order` holds each result back until its turn. Recent answers are
in memory, and older ones are in blobs called *volumes*. At the start of a replay, the order knows
the turns of the recent answers, but only the lowest turn of each volume. It learns the others when
the script reaches the volume.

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
        """The `first_turn` of each volume whose other turns the order doesn't know yet."""

    async def prepare(self) -> None:
        """Have the order expect each volume. Call this before the script starts."""
        for blob, (turn, position) in list(self._first_turns.items()):
            if position not in self._skipped:
                self._order.expect(turn, turn + 1)
            elif script := (await self._volume_store.read(blob)).callers.get(SCRIPT.path):
                # The volume's lowest turn will never come, so it can't stand in for the others.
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
        """Register ranges (lo, hi, turn of lo) with the order, except for skipped calls."""
        for first, end, turn in turns:
            for lo, hi in self._skipped.gaps(first, end):
                self._order.place(wire.ACTOR_CALLS, lo, hi, turn + lo - first)
                self._order.expect(turn + lo - first, turn + hi - first)

    def send_ahead(self, link: Link, first: int) -> None:
        """Send the script its next answers, as far as their turns come next too.

        The script has reported all calls before position `first`.
        """
        start = max(first, link.ahead)
        # Send nothing if the script still waits for an answer, repeats no recorded calls, or has
        # enough answers left.
        if link.wanted or link.recorded is None or start - first >= AHEAD_CALLS_MIN:
            return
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
