"""Frames between a job's leader and tasks on other peers, handed on in order.

A frame with a long body brings its blob's name, and the blob is fetched first. Meanwhile the later
frames of that task wait here, and nothing else does: whoever handles a peer's messages never waits
for data.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.protocol.messages import Relay

if TYPE_CHECKING:
    from grid.storage.job_blobs import JobData

WAITING_MAX: Final = 1_024
"""Frames of one task behind a blob that is fetched: 64 MiB at most."""


class Relays:
    """Those of one job on one peer. `run` fetches what they need."""

    def __init__(
        self,
        data: JobData,
        hand_on: Callable[[PeerId, Relay, Path | None], None],
        fail: Callable[[PeerId, int, str], None],
    ) -> None:
        """hand_on: takes each frame, with the file that has its body, if that is a blob's.

        fail: told of a peer, its task's token, and why that task can't go on: a frame is lost.
        """
        self._data = data
        self._hand_on = hand_on
        self._fail = fail
        self._waiting: dict[tuple[PeerId, int], deque[Relay]] = {}
        self._begun: list[tuple[tuple[PeerId, int], deque[Relay]]] = []
        """Those whose first blob nobody fetches yet."""
        self._wake = trio.lowlevel.ParkingLot()

    def take(self, peer: PeerId, message: Relay) -> None:
        """Hand a frame on now, or when its turn has come. Raises what handing on does."""
        key = (peer, message.token)
        waiting = self._waiting.get(key)
        if waiting is None:
            if not message.blob:
                self._hand_on(peer, message, None)
                return
            waiting = self._waiting[key] = deque()
            self._begun.append((key, waiting))
            self._wake.unpark_all()
        if len(waiting) < WAITING_MAX:
            waiting.append(message)
        else:
            self._lose(key, "it sent more than its peer could take in")

    def forget(self, peer: PeerId, token: int) -> None:
        """The task is gone: what waits isn't handed on."""
        self._waiting.pop((peer, token), None)

    def lose(self, peer: PeerId) -> list[int]:
        """A peer is gone, and its tasks with it. Return the tokens of those that had frames
        here.
        """
        tokens = [key[1] for key in self._waiting if key[0] == peer]
        for token in tokens:
            self.forget(peer, token)
        return tokens

    async def run(self) -> None:
        """Fetch what frames need, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                while self._begun:
                    nursery.start_soon(self._drain, *self._begun.pop())
                await self._wake.park()

    async def _drain(self, key: tuple[PeerId, int], waiting: deque[Relay]) -> None:
        while waiting and self._waiting.get(key) is waiting:
            message, path = waiting[0], None
            try:
                if message.blob:
                    path = await self._data.path(message.blob, message.size, [key[0]])
                if self._waiting.get(key) is waiting:
                    waiting.popleft()
                    self._hand_on(key[0], message, path)
            # whatever is wrong with one task's frame costs that task alone
            except Exception as error:
                self._lose(key, str(error))
        if self._waiting.get(key) is waiting:
            del self._waiting[key]

    def _lose(self, key: tuple[PeerId, int], why: str) -> None:
        self._waiting.pop(key, None)
        self._fail(*key, why)
