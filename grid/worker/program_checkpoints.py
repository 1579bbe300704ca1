"""Carries the checkpoints of resumable programs between their workers and the job's leader.

Such a checkpoint is a `grid.ipc.progress.Progress`, which names further blobs. Its worker saves
from a thread of its own, so unlike a Python task it waits for the leader's answer. It therefore
knows which blobs are kept, and doesn't exit before its last checkpoint has arrived.

- The blobs are on this machine's disk before the leader hears of them.
- An attempt that another has replaced is killed, and its task is not queued here again.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from grid.ipc import progress, wire
from grid.protocol.errors import BlobLostError, PeerError, in_one_line
from grid.protocol.messages import TaskCheckpoint, TaskResume
from grid.storage.blobs.blob import BLOB_ERRORS, BlobId
from grid.storage.job_blobs import Task
from grid.storage.payload import Spool
from grid.worker.checkpoints import AGAIN_S, FETCHES_MAX, CheckpointCourier
from grid.worker.worker_handle import WorkerHandle

ANSWER_S: Final = 30.0
"""A request fails if no leader has answered it after this long."""


@dataclass
class _Attempt:
    task: Task
    number: int = 0
    blobs: dict[bytes, None] = field(default_factory=dict)
    """The blobs that the worker has stored, and that are in no checkpoint of the leader yet."""
    request: trio.CancelScope = field(default_factory=trio.CancelScope)
    """The scope of the worker's latest request. It makes one at a time."""


class ProgramCourier(CheckpointCourier):
    """Takes the place of its base class in a job with `--resumable`."""

    def __init__(self, spool: Spool, nursery: trio.Nursery) -> None:
        super().__init__(spool, nursery)
        # The leader recognizes a repeated request by its id, also after this peer has restarted.
        self.ids = itertools.count(time.time_ns())
        self._attempts: dict[WorkerHandle, _Attempt] = {}

    def resume(self, worker: WorkerHandle, message: wire.ResumeTask) -> None:
        """Begin an attempt. The reply has its number, and a file with the program's record."""
        self._attempts[worker] = _Attempt((message.stage, message.index))
        self._start(worker, message.id, self._begin)

    def save(self, worker: WorkerHandle, message: wire.SaveTask, data: bytes) -> None:
        """Store a piece, and reply with its name. Or save the record, and reply with the number of
        bytes of its newest snapshot that lack a second copy.
        """
        if worker not in self._attempts:
            worker.end("broke the protocol")
        elif message.is_piece:
            self._start(worker, message.id, partial(self._store_piece, message.path))
        else:
            self._start(worker, message.id, partial(self._save, worker, message.path))

    def finished(self, worker: WorkerHandle, stage: int, lo: int, hi: int) -> None:
        """Forget the worker's attempt, whose program has its result."""
        if (attempt := self._attempts.pop(worker, None)) is not None:
            self.stranded.pop(attempt.task, None)

    def stop(self, worker: WorkerHandle, then: Callable[[], None], task: Task | None) -> None:
        """End the worker's attempt, whose request must not displace the next one. Call `then`."""
        if (attempt := self._attempts.pop(worker, None)) is not None:
            attempt.request.cancel()
        then()

    def _start(
        self,
        worker: WorkerHandle,
        id_: int,
        serve: Callable[[_Attempt, int], Awaitable[wire.Reply]],
    ) -> None:
        attempt = self._attempts[worker]
        attempt.request.cancel()
        scope = attempt.request = trio.CancelScope()

        async def reply() -> None:
            with scope:
                try:
                    worker.post(await serve(attempt, id_))
                except (PeerError, OSError, trio.TooSlowError, *BLOB_ERRORS) as error:
                    worker.post(wire.Reply(id_, in_one_line(error)))

        self._nursery.start_soon(reply)

    async def _begin(self, attempt: _Attempt, id_: int) -> wire.Reply:
        with trio.fail_after(ANSWER_S):
            saved = await self._ask(TaskResume(self._data.job, 0, *attempt.task))
        attempt.number = saved.count
        reply = partial(wire.Reply, id_, text=str(saved.count))
        if not saved.blob:
            return reply(warning=saved.warning)
        for _ in range(FETCHES_MAX):
            try:
                path = await self._data.path(saved.blob, saved.size)
                return reply(path=self._spool.link(str(path)))
            except (BlobLostError, OSError):
                await trio.sleep(AGAIN_S)
        return reply(warning="no machine that has its snapshots can be reached")

    async def _store_piece(self, path: str, attempt: _Attempt, id_: int) -> wire.Reply:
        blob = await self._data.take_piece(path)
        attempt.blobs[blob] = None
        return wire.Reply(id_, text=blob.hex())

    async def _save(
        self, worker: WorkerHandle, path: str, attempt: _Attempt, id_: int
    ) -> wire.Reply:
        data = self._data
        self.stranded[attempt.task] = None
        blob = await data.take(path)
        attempt.blobs[blob] = None
        size = data.store.size(BlobId(blob)) or 0
        needed = {blob, *progress.decode(await data.store.read(BlobId(blob), 0, size)).blobs()}
        for each in filter(needed.__contains__, attempt.blobs):
            await data.store.secure(BlobId(each), data.owner)
        offer = TaskCheckpoint(data.job, 0, *attempt.task, b"", attempt.number, blob, size)
        with trio.fail_after(ANSWER_S):
            answer = await self._ask(offer)
        if answer.count != attempt.number:
            worker.end("given back")
        if answer.blob != blob:
            return wire.Reply(id_, answer.warning or "another attempt has replaced this one")
        # From now on, the leader decides when to delete the blobs that it has taken.
        data.delete(each for each in attempt.blobs if each not in needed)
        attempt.blobs.clear()
        if not answer.size:
            self.stranded.pop(attempt.task, None)
        return wire.Reply(id_, text=str(answer.size), warning=answer.warning)
