"""Carries the checkpoints of this machine's tasks to the job's leader, and fetches them back.

A long task calls `grid.resume` and then saves its state with `grid.checkpoint`. If the task fails
or its machine is lost, its next run continues from that state, on any machine.

A worker hands each checkpoint to its peer and continues at once. The peer stores the checkpoint as
a blob and offers it to the leader. `grid.scheduler.task_checkpoints` is the leader's side.

- One checkpoint of a task travels at a time. Of those that wait, only the newest is kept, so a task
  that saves in a tight loop costs no more disk or network than any other.
- A request is repeated until a leader answers it. The task therefore keeps running when the leader
  changes.
- A task's failure is reported only after its last checkpoint has arrived, so that the retry begins
  there.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgspec
import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.ranges import TaskRange
from grid.protocol.errors import BlobLostError, in_one_line
from grid.protocol.messages import TASK_REFS_MAX, TaskCheckpoint, TaskResume, TaskSaved
from grid.storage import payload as payloads
from grid.storage.blobs.blob import BlobId
from grid.storage.job_blobs import JobData, Task
from grid.storage.payload import FileSlice, Payload, Spool
from grid.worker.worker_handle import WorkerHandle

PAUSE_S: Final = 0.25
"""The pause before each checkpoint of a task is sent. It limits the log's growth, and a task that
ends sooner sends none.
"""
AGAIN_S: Final = 1.0
"""The interval at which an unanswered request, a refused offer or a failed download is repeated."""
FETCHES_MAX: Final = 10
"""The number of attempts to download a checkpoint, after which the task starts from nothing. After
a power cut, the machines that have the checkpoint may need some seconds to return.
"""
LAST_S: Final = 60.0
"""The longest time for which a task that has stopped is held back for its last checkpoint."""

Request = TaskResume | TaskCheckpoint


@dataclass(slots=True, eq=False)
class _Run:
    """One run of a task that has called `grid.resume`.

    It is in `CheckpointCourier._runs` while the task runs, and is cancelled if the task succeeds.
    If the task stops without a result, the run moves to `_stopped` until `_serve` has sent its last
    checkpoint, or `LAST_S` has passed.
    """

    task: Task
    """The task's (stage, index)."""
    call: bytes = b""
    """The leader's name for the task's function and arguments, or b"" if nothing can be saved."""
    count: int = 0
    """The number of checkpoints of this run and of the runs that it continues."""
    newest: tuple[Payload, tuple[bytes, ...]] | None = None
    """The checkpoint that waits to be sent, with the stored objects that it refers to."""
    warning: str = ""
    """The reason why checkpoints are not being saved, which the worker shows to the user."""
    is_discarded: bool = False
    """True after `discard`, in which case `then` is never called."""
    then: Callable[[], None] | None = None
    """The function to call after the last checkpoint. It is None while the task runs."""
    wake: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)
    """`_serve` waits here for a new checkpoint, or for the task to stop."""
    stopped: trio.Event = field(default_factory=trio.Event)
    """Set when the task has stopped without a result."""
    over: trio.Event = field(default_factory=trio.Event)
    """Set when the run will send no more checkpoints."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class CheckpointCourier:
    """Serves the checkpoints of one job's workers. Call `connect` before a worker asks for one."""

    _data: JobData
    _send: Callable[[Request], None]

    def __init__(self, spool: Spool, nursery: trio.Nursery) -> None:
        self._spool = spool
        self._nursery = nursery
        self._runs: dict[WorkerHandle, _Run] = {}
        self._stopped: dict[_Run, None] = {}
        """The runs whose task has stopped, and whose last checkpoint is still on its way."""
        self.stranded: dict[Task, None] = {}
        """The resumable programs whose newest snapshot only this machine has."""
        self.ids = itertools.count()
        """The ids of requests to the leader. A job's workspaces here share the counter."""
        self._answer_channels: dict[int, trio.MemorySendChannel[TaskSaved]] = {}

    def connect(self, data: JobData, send: Callable[[Request], None]) -> None:
        """Use `send` to reach the current leader, whose answers must be passed to `answer`."""
        self._data = data
        self._send = send

    def held(self) -> list[TaskRange]:
        """Return the tasks that have stopped, but must not run elsewhere yet."""
        return [TaskRange(*run.task, run.task[1] + 1) for run in self._stopped]

    # ---- workers ----

    def resume(self, worker: WorkerHandle, message: wire.ResumeTask) -> None:
        """Begin a run of the worker's task, and answer with the task's newest checkpoint."""
        self._forget(worker)
        run = self._runs[worker] = _Run((message.stage, message.index))
        self._nursery.start_soon(self._serve, worker, run, message.id)

    def save(self, worker: WorkerHandle, message: wire.SaveTask, data: bytes) -> None:
        """Take a checkpoint of the worker's task, in place of any that is still waiting."""
        # A large checkpoint comes as a file, which `adopt` takes over. It returns None if it can't.
        body = worker.adopt(self._spool, message.path) if message.path else bytes(data)
        run = self._runs.get(worker)
        if body is None or run is None:
            worker.end("broke the protocol")
            return
        if run.newest is not None:
            payloads.release(run.newest[0])
        # A valid reference is a blob's hash, which has 32 bytes.
        refs = tuple(ref for ref in message.refs[:TASK_REFS_MAX] if len(ref) == 32)
        run.newest = body, refs
        run.count += 1
        run.wake.unpark_all()
        worker.post(wire.Reply(message.id, warning=run.warning))

    def finished(self, worker: WorkerHandle, stage: int, lo: int, hi: int) -> None:
        """Drop the worker's checkpoint if its task is among [lo, hi), which have succeeded."""
        run = self._runs.get(worker)
        if run is not None and run.task[0] == stage and lo <= run.task[1] < hi:
            self._forget(worker)

    def stop(self, worker: WorkerHandle, then: Callable[[], None], task: Task | None) -> None:
        """Call `then` once the leader has the last checkpoint of a task that has no result.

        `task` is None for whichever task the worker was running.
        """
        run = self._runs.get(worker)
        if run is None or task not in (None, run.task):
            then()
            return
        del self._runs[worker]
        self._stopped[run] = None
        run.then = then
        run.scope.deadline = trio.current_time() + (LAST_S if run.call else 0.0)
        run.stopped.set()
        run.wake.unpark_all()

    def discard(self) -> None:
        """Drop the unsent checkpoints of stopped tasks, and of workers whose messages are ignored.

        Call this if the tasks' state may depend on answers that a new leader doesn't have.
        """
        for worker in [worker for worker in self._runs if worker.is_disowned]:
            self._forget(worker)
        for run in self._stopped:
            run.is_discarded = True
            run.scope.cancel()

    def _forget(self, worker: WorkerHandle) -> None:
        if (run := self._runs.pop(worker, None)) is not None:
            run.scope.cancel()

    # ---- the leader ----

    def answer(self, answer: TaskSaved) -> None:
        """Take the leader's answer to a request. A repeated or late answer is ignored."""
        if (asker := self._answer_channels.pop(answer.id, None)) is not None:
            asker.send_nowait(answer)

    async def _ask(self, request: Request) -> TaskSaved:
        """Give a request an id, and repeat it until a leader answers."""
        number = next(self.ids)
        self._answer_channels[number], answers = trio.open_memory_channel[TaskSaved](1)
        try:
            while True:
                self._send(msgspec.structs.replace(request, id=number))
                with trio.move_on_after(AGAIN_S):
                    return await answers.receive()
        finally:
            self._answer_channels.pop(number, None)

    async def _serve(self, worker: WorkerHandle, run: _Run, request: int) -> None:
        """Serve one run of a task, from its `grid.resume` to its end.

        Answer the worker's `request` with the saved checkpoint, and then send each new one to the
        leader. If the task stops without a result, call `run.then` after the last of them.
        """
        with run.scope:
            # An earlier run of the task on this machine may still be sending its last checkpoint.
            for earlier in [each for each in self._stopped if each.task == run.task]:
                if earlier is not run:
                    await earlier.over.wait()
            path = await self._fetch(run)
            # The text `SAVES` tells the worker that its checkpoints can be kept.
            saves = wire.SAVES if run.call else ""
            worker.post(wire.Reply(request, text=saves, path=path, warning=run.warning))
            while run.newest is not None or run.then is None:
                await (run.wake.park() if run.newest is None else self._send_newest(run))
        if run.newest is not None:
            payloads.release(run.newest[0])
        run.over.set()
        if run.then is not None:
            del self._stopped[run]
            if not run.is_discarded:
                run.then()

    async def _fetch(self, run: _Run) -> str:
        """Return a file with the task's newest checkpoint, or "" if there is none to be had.

        Each attempt asks the leader again, because a speculative copy of the task may have saved a
        newer checkpoint, which deletes the older one.
        """
        for _ in range(FETCHES_MAX):
            # The 0 is a placeholder for the request's id, which `_ask` fills in.
            saved = await self._ask(TaskResume(self._data.job, 0, *run.task))
            # A run that must start from nothing keeps the count, so that it may replace the
            # checkpoint that is lost.
            run.call, run.count, run.warning = saved.call, saved.count, saved.warning
            if not saved.blob:
                break
            with contextlib.suppress(BlobLostError, OSError):
                holders = [PeerId(peer) for peer in saved.holders]
                return self._spool.link(str(await self._data.path(saved.blob, saved.size, holders)))
            await trio.sleep(AGAIN_S)
        return ""

    async def _send_newest(self, run: _Run) -> None:
        """Store the waiting checkpoint as a blob, and offer it to the leader."""
        with trio.move_on_after(PAUSE_S):
            await run.stopped.wait()
        assert run.newest is not None, f"task {run.task} has no checkpoint to send"
        body, refs = run.newest
        count = run.count
        run.newest = None
        try:
            if isinstance(body, FileSlice):
                blob = await self._data.put(body.file.path, b"")
            else:
                blob = await self._data.put("", body)
        except (BlobLostError, OSError) as error:
            run.warning = (
                f"it can't be stored on the task's machine: {in_one_line(error)}. "
                "Check the free space on that machine's disk"
            )
            return
        finally:
            payloads.release(body)
        size = payloads.size_of(body)
        offer = TaskCheckpoint(self._data.job, 0, *run.task, run.call, count, blob, size, refs)
        # Once the leader has taken a blob, it decides when to delete it.
        if not await self._offer(run, offer):
            self._data.delete([blob])

    async def _offer(self, run: _Run, offer: TaskCheckpoint) -> bool:
        """Offer a checkpoint until the leader takes it, and return True. Return False if the leader
        can't keep it, or refuses it until the task has stopped or saved a newer one.

        A refusal may not last: a speculative copy's checkpoints are taken once the first run is
        lost.
        """
        # The answer names the leader's newest checkpoint of the task. Any other blob than ours
        # means a refusal.
        while (answer := await self._ask(offer)).blob != offer.blob:
            run.warning = answer.warning
            with trio.move_on_after(AGAIN_S):
                await run.stopped.wait()
            is_gone = not self._data.store.has(BlobId(offer.blob))
            if answer.warning or is_gone or run.newest is not None or run.then is not None:
                return False
        return True
