"""Keeps the messages of nested calls in order while their data is downloaded.

A task can itself start tasks, which is called a nested call. Only the job's leader schedules tasks.
A task on another peer therefore exchanges frames (the messages of `grid.ipc.wire`) with the leader.
Each frame is wrapped in a `Relay` message. A token, which is a number chosen by the task's peer,
identifies the process that runs the task.

A long frame body is not sent in the message. The message names a blob, which the receiver must
download before it can deliver the frame. The code that receives a peer's messages must never wait
for a download. `Relays` therefore queues that frame and all later frames of the same task, and
downloads the blob in the background. Frames of other tasks are not delayed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

import trio

from dht.core.identity import PeerId
from grid.protocol.messages import Relay

if TYPE_CHECKING:
    from grid.storage.job_blobs import JobData

WAITING_MAX: Final = 1_024
"""The maximum number of frames of one task that are allowed to queue behind a download. A message
carries a body of at most 64 KiB, so the bodies in a full queue take at most 64 MiB.
"""

_Child: TypeAlias = tuple[PeerId, int]
"""The peer that a forwarded frame came from, and the frame's token."""


class Relays:
    """The queues of one job's incoming frames on this peer. `run` downloads their blobs."""

    def __init__(
        self,
        data: JobData,
        deliver: Callable[[PeerId, Relay, Path | None], None],
        fail: Callable[[PeerId, int, str], None],
    ) -> None:
        """Create empty queues.

        `deliver` is called with the sending peer, the message, and the path of the downloaded body
        if there is one. If a frame is lost, its task cannot continue, and `fail` is called with the
        peer, the task's token and a reason.
        """
        self._data = data
        self._deliver = deliver
        self._fail = fail
        self._waiting: dict[_Child, deque[Relay]] = {}
        """The queued frames of each task. A task has an entry only while its frames are delayed."""
        self._new_queues: list[tuple[_Child, deque[Relay]]] = []
        """The new queues for which `run` has not started a download yet."""
        self._wake = trio.lowlevel.ParkingLot()

    def take(self, peer: PeerId, message: Relay) -> None:
        """Deliver a frame at once if possible, and queue it otherwise. An error from an immediate
        delivery is raised to the caller.
        """
        key = (peer, message.token)
        queue = self._waiting.get(key)
        if queue is None:
            if not message.blob:
                self._deliver(peer, message, None)
                return
            queue = self._waiting[key] = deque()
            self._new_queues.append((key, queue))
            self._wake.unpark_all()
        if len(queue) < WAITING_MAX:
            queue.append(message)
        else:
            self._lose(key, f"over {WAITING_MAX} of the task's messages are waiting for a download")

    def forget(self, peer: PeerId, token: int) -> None:
        """Drop the queued frames of a task that has ended."""
        self._waiting.pop((peer, token), None)

    def lose(self, peer: PeerId) -> list[int]:
        """Drop the queued frames from a peer that has disconnected. Return the tokens of the tasks
        that had queued frames.
        """
        tokens = [key[1] for key in self._waiting if key[0] == peer]
        for token in tokens:
            self.forget(peer, token)
        return tokens

    async def run(self) -> None:
        """Download the blobs of queued frames and deliver the frames in order, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                while self._new_queues:
                    nursery.start_soon(self._drain, *self._new_queues.pop())
                await self._wake.park()

    async def _drain(self, key: _Child, waiting: deque[Relay]) -> None:
        """Deliver one task's frames in order. Stop if its queue is dropped during a download."""
        while waiting and self._waiting.get(key) is waiting:
            message = waiting[0]
            path = None
            try:
                if message.blob:
                    path = await self._data.path(message.blob, message.size, [key[0]])
                if self._waiting.get(key) is waiting:
                    waiting.popleft()
                    self._deliver(key[0], message, path)
            # A bad frame must fail only its own task, and not the other tasks or the peer.
            except Exception as error:
                self._lose(key, str(error))
        if self._waiting.get(key) is waiting:
            del self._waiting[key]

    def _lose(self, key: _Child, why: str) -> None:
        self._waiting.pop(key, None)
        self._fail(*key, why)
