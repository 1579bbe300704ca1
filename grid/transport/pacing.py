"""Limits the rate of incoming handshakes, so that a flood of connections cannot use up the CPU.

Handshakes over the limit wait in a queue instead of being refused. If they were refused, an
attacker that retried in a loop would use up the whole allowance. A joining machine at the
attacker's address would never get through, because we can't tell the two apart before a handshake
is done.

A source is an IPv4 address or an IPv6 /64 prefix. Sources are served in turn, and the connections
from one source are served in order of arrival. If a handshake proves membership of the grid, it is
not counted against the limit.
"""

from __future__ import annotations

from collections import Counter
from weakref import WeakValueDictionary

import trio

from dht.core.rates import Buckets
from grid.transport.limits import HANDSHAKES_OF_ALL, HANDSHAKES_OF_SOURCE


class Pacing:
    """The queue of handshakes at one listening socket."""

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._source_limits = Buckets(*HANDSHAKES_OF_SOURCE)
        self._all = Buckets(*HANDSHAKES_OF_ALL)
        """The token bucket that all sources share. Its only key is None."""
        self._source_queues: WeakValueDictionary[str, trio.StrictFIFOLock] = WeakValueDictionary()
        self._shared_queue = trio.StrictFIFOLock()
        """The queue for `_all`. Only each source's oldest handshake is in it, so sources alternate.
        """

    async def turn(self, source: str) -> None:
        """Wait until `source` may start a handshake."""
        now_s = trio.current_time()
        queue = self._source_queues.setdefault(source, trio.StrictFIFOLock())
        # Queue if others are waiting, so as not to overtake them, or if either bucket is empty.
        if (
            queue.locked()
            or self._shared_queue.locked()
            or self._source_limits.wait_s(source, now_s)
            or self._all.wait_s(None, now_s)
        ):
            self._counters["handshakes_delayed"] += 1
            async with queue:
                await trio.sleep(self._source_limits.wait_s(source, trio.current_time()))
                async with self._shared_queue:
                    await trio.sleep(self._all.wait_s(None, trio.current_time()))
        self._take(source, 1)

    def refund(self, source: str) -> None:
        """Stop counting a handshake against the limit, because `source` has proven its
        membership.
        """
        self._take(source, -1)

    def _take(self, source: str, tokens: int) -> None:
        self._source_limits.take(source, trio.current_time(), tokens)
        self._all.take(None, trio.current_time(), tokens)
