"""Lets a restarted script pass through a long series of small maps without waiting for the peer.

The problem: In a replay, a map's results come from the job's record. For a small map, the round
trip to the peer nevertheless costs most of what the map had cost originally.

The approach: The script prefetches results. The peer matches a map with the earliest unused
recorded stage that has the same function and the same first segment of arguments. The script
therefore asks for a *preview* of the next unused stages of a function, with their arguments and
results. If its next map has exactly the arguments of the first one, it takes those results, and
tells the peer without waiting for an answer.

The invariant: A map gets the same results as it would have got from the peer. That holds while the
peer uses no stage of the function on its own, so a preview is dropped before any map of the
function is sent as usual.
"""

from __future__ import annotations

import base64
import threading
from collections import deque
from typing import TYPE_CHECKING, Final

from grid import msgpack
from grid.ipc import wire

if TYPE_CHECKING:
    from grid.api.session.function_table import Lease
    from grid.api.session.session import Session

STAGES_MAX: Final = 64
"""The largest preview. The first has one stage, and each that is used up doubles the next."""
PAUSE_MAX: Final = 256
"""After a useless preview, some maps are sent as usual. That number doubles up to this limit."""

_decoder = msgpack.Decoder[list[wire.Previewed]](list[wire.Previewed])


class Preview:
    """The next recorded maps of the functions with one name."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        """Hold this from a call of `take` until the map's first page is sent, if it needs one."""
        self._stages: deque[wire.Previewed] = deque()
        self._lease: Lease | None = None
        """The function that `_stages` call."""
        self._size = self._pause = 1
        """The numbers of stages in the next preview, and of maps in the next pause."""
        self._paused = 0
        """The number of maps that are still to be sent as usual in the current pause."""

    def take(
        self, session: Session, stage: int, lease: Lease, arguments: bytes | None
    ) -> wire.Previewed | None:
        """Return the recorded map that `stage` repeats, or None if the peer must look for it.

        `arguments` is the map's only segment, or None if the map isn't that small. Raises GridError
        if the session has failed.
        """
        if lease is not self._lease or arguments is None:
            self._drop()
        if arguments is None or self._paused:
            self._paused = max(0, self._paused - 1)
            return None
        if not self._stages:
            reply = session.requests.ask(lambda id_: wire.Preview(id_, stage, self._size))
            self._stages = deque(_decoder.decode(base64.b64decode(reply.text)))
            self._lease = lease
            self._size = min(2 * len(self._stages), STAGES_MAX) or 1
        if not self._stages or self._stages[0].arguments != arguments:
            self._drop()
            self._paused, self._pause = self._pause, min(2 * self._pause, PAUSE_MAX)
            return None
        recorded_map = self._stages.popleft()
        self._pause = 1
        session.send(wire.Repeated(stage, lease.number, recorded_map.index))
        return recorded_map

    def _drop(self) -> None:
        if self._stages:
            self._stages.clear()
            self._size = 1
