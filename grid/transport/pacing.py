"""Handshakes of callers who have proven nothing yet take turns.

They wait instead of being refused: a joiner can't be told from a stranger at the same address, and
whoever calls in a loop would get every place that comes free. Sources take turns among each other,
callers of one source in the order in which they came. A member's handshake counts against nobody.
"""

from __future__ import annotations

from collections import Counter
from weakref import WeakValueDictionary

import trio

from dht.core.rates import Buckets
from grid.transport.limits import HANDSHAKES_OF_ALL, HANDSHAKES_OF_SOURCE


class Pacing:
    """The turns at one listening socket."""

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._sources = Buckets(*HANDSHAKES_OF_SOURCE)
        self._all = Buckets(*HANDSHAKES_OF_ALL)
        self._queues: WeakValueDictionary[str, trio.StrictFIFOLock] = WeakValueDictionary()
        self._heads = trio.StrictFIFOLock()

    async def turn(self, source: str) -> None:
        """Return when this source may have a handshake."""
        now_s = trio.current_time()
        queue = self._queues.setdefault(source, trio.StrictFIFOLock())
        if (
            queue.locked()
            or self._heads.locked()
            or self._sources.wait_s(source, now_s)
            or self._all.wait_s(None, now_s)
        ):
            self._counters["handshakes_delayed"] += 1
            async with queue:
                await trio.sleep(self._sources.wait_s(source, trio.current_time()))
                async with self._heads:
                    await trio.sleep(self._all.wait_s(None, trio.current_time()))
        self._take(source, 1)

    def refund(self, source: str) -> None:
        """The caller was a member."""
        self._take(source, -1)

    def _take(self, source: str, tokens: int) -> None:
        self._sources.take(source, trio.current_time(), tokens)
        self._all.take(None, trio.current_time(), tokens)
