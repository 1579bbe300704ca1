"""Connects a job's dispatcher to its workers, and serves tasks that make grid calls themselves.

A `Scheduler` exists on the job's leader. It inherits the tracking of tasks from `Dispatcher`, and
adds three things:

- It implements `SchedulerLink`, through which this machine's workers report results, failures and
  printed text. Reports from helpers (the other peers that run the job's tasks) arrive through
  `grid.scheduler.helpers.helpers`.
- It serves tasks that make grid calls of their own. Each such task's process gets a `Producer`,
  which handles the frames (messages) that the process sends.
- It removes finished stages, so that a job's memory and the cost of a call don't grow with the
  number of earlier calls. The latest ones are kept for display, but without their functions. A
  checkpoint *retires* the stages that led to it, and these are removed as soon as they are unused.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import trio

from dht.core.identity import PeerId
from dht.ticks import next_tick
from grid.ipc import wire
from grid.ipc.ranges import Range, RangeSet, TaskRange
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.job import JobId, Stored
from grid.protocol.signed import StageOptions
from grid.scheduler.actors.service import Actors
from grid.scheduler.producer import Post, Producer, post_body
from grid.scheduler.tasks.dispatcher import Dispatcher, HelperHooks, Item, PeerTally
from grid.scheduler.tasks.result_gate import ResultGate
from grid.storage import payload as payloads
from grid.storage.payload import Payload, Spool
from grid.worker.worker_handle import WorkerHandle

if TYPE_CHECKING:
    from grid.protocol.grant_chain import Leadership
    from grid.replication.state.job_state import JobState
    from grid.scheduler.recorder import Recorder
    from grid.scheduler.replay.replayer import Replayer
    from grid.scheduler.tasks.own_work import OwnWork

KEPT_US_MIN = 100_000
"""`OwnWork` keeps the results of commands, and those that took this long. Others are cheap."""


class Scheduler(Dispatcher):
    """The scheduler of one job."""

    def __init__(
        self,
        job: JobId,
        me: PeerId,
        defaults: StageOptions,
        spool: Spool,
        printed: Callable[[PeerId, int, int, int, bytes], None],
        worked: Callable[[], None] = lambda: None,
        next_stage: int = 0,
    ) -> None:
        """Create the scheduler on the peer `me`.

        `printed` is called with a task's output, as (peer, stage, task, file descriptor, bytes).
        `worked` is called when there are queued tasks that other peers could take. `next_stage` is
        the first stage index that no earlier leader has used.
        """
        super().__init__(job, me, defaults, spool, worked, next_stage)
        self.gate: ResultGate = ResultGate(self)
        """The filter that all results and failures pass through. With `--verify`, it holds results
        back until they are checked.
        """
        self.actors = Actors(self)
        self.replayer: Replayer | None = None
        self._replay_holds: Callable[[], list[TaskRange]] = lambda: []
        """A function that lists the unfinished tasks held back by the replayer.

        The replayer answers a restarted script's calls from the job's log. Tasks can still be held
        back after `self.replayer` is cleared, so `start_replay` stores this function separately.
        """
        self.exposure: Callable[[], int] = lambda: 0
        """A function that returns what this machine's tasks could reach (`JobData.exposure`).

        `JobRun` assigns it once the workspace, which needs this scheduler, is open.
        """
        self.own_work: OwnWork | None = None
        """`JobRun` assigns this if the job has a log, and so may get another leader."""
        self._printed = printed
        self._children: dict[WorkerHandle | tuple[PeerId, int], Producer] = {}
        """The producer of each task that makes calls. See `relay_from` for the keys."""

    def connect(self, hooks: HelperHooks, gate: ResultGate) -> None:
        """Connect the job's helpers and its gate. Call this before the script creates any task."""
        self.hooks = hooks
        self.gate = gate

    def record_to(self, recorder: Recorder, job_state: JobState, leaders: list[Leadership]) -> None:
        """Start writing events to the job's log through `recorder`.

        `job_state` has the numbers of done and failed tasks in the stages that checkpoints have
        removed, and this method restores those numbers. `leaders` lists the job's earlier leaders,
        whose assignments of tasks to helpers remain valid.
        """
        self.recorder = recorder
        self.granted.leaders = leaders
        self.reruns.inherit(job_state.notes)
        dropped = job_state.dropped
        self.ledger.dropped = dropped.first, dropped.done, dropped.failed
        self.ledger.has_retired = job_state.has_retired
        self.tallies |= {PeerId(peer): PeerTally(done) for peer, done in dropped.tallies}

    def start_replay(self, replayer: Replayer) -> None:
        """Begin a replay. Where possible, it answers the script's calls with the results that an
        earlier leader has logged.
        """
        self.replayer = self.actors.replayer = replayer
        self._replay_holds = replayer.held
        # Compacted tasks are counted when the replay reaches them.
        compacted = replayer.record.compacted_counts
        (first, done, failed) = self.ledger.dropped
        first = first if self.ledger.has_retired else -1
        self.ledger.dropped = first, done - compacted.done, failed - compacted.failed
        for peer, count in compacted.tallies:
            self.tallies[PeerId(peer)].done -= count

    def in_transit(self) -> list[TaskRange]:
        """Return the unfinished tasks that no queue or worker has, but that must not count as lost.

        These are the tasks that `Dispatcher.in_transit` returns, plus those that a replay or the
        gate holds back.
        """
        reused = self.reuser.held() if self.reuser is not None else []
        return [*self._replay_holds(), *reused, *super().in_transit(), *self.gate.held()]

    def sweep(self, now_s: float) -> list[TaskRange]:
        """Do the periodic housekeeping, and return the lost tasks that were queued again."""
        if self.replayer is not None:
            self.replayer.sweep()
        if self.ledger.finished:
            self._remove_finished()
        self.actors.sweep()
        return super().sweep(now_s)

    def deliver(self, index: int, lo: int, hi: int, item: Item) -> None:
        """Deliver an outcome, or an actor's answer, that a replay has held back until its turn."""
        if index == wire.ACTOR_CALLS:
            self.actors.deliver(lo, hi)
        elif index in self.ledger:
            super().deliver(index, lo, hi, item)
        elif item.body is not None:
            # The script has cancelled the stage, which was then removed.
            payloads.release(item.body)

    def complete(
        self,
        peer: PeerId,
        index: int,
        function: bytes,
        lo: int,
        hi: int,
        first: int,
        body: Payload,
        elapsed_us: int = 0,
        stored: Stored | None = None,
    ) -> int:
        """Settle tasks with their results, unless a rerun has left out calls to actors."""
        if self.actors.exist and not self.actors.may_complete(peer, index, lo, hi):
            payloads.release(body)
            return 0
        return super().complete(peer, index, function, lo, hi, first, body, elapsed_us, stored)

    def fail(
        self, peer: PeerId, index: int, function: bytes, failure: wire.Failed, exception: bytes
    ) -> None:
        """Take a task's failure. A retry must repeat the task's calls to actors."""
        self.actors.failed(peer, index, failure.index)
        super().fail(peer, index, function, failure, exception)

    @property
    def is_idle(self) -> bool:
        """True if no task and no call to an actor is unfinished."""
        return self.unsettled == len(self.actors.hosts) and not self.actors.is_busy

    def awaited_stages(self) -> set[int]:
        """Return the script's unfinished stages, except those of actors, which last to the end."""
        return {
            stage.index
            for stage in self.ledger.live
            if stage.parent is None and not stage.name.startswith(wire.ACTOR_PREFIX)
        }

    def retire(self, kept: RangeSet, calls: Range = (0, 0)) -> None:
        """End any replay, and mark all stages except `kept` as obsolete, as well as the script's
        `calls` to actors. Call this when the script saves a checkpoint.
        """
        if self.replayer is not None:
            self.replayer.stop()
            self.replayer = self.actors.replayer = None
        self.ledger.has_retired = True
        for gap in kept.gaps(0, self.ledger.next_stage):
            self.ledger.opened.remove(*gap)
        self.actors.table.checkpointed(kept, calls)
        self.hooks.retired()

    def is_dropped(self, stage: int) -> bool:
        """Return True if the stage is gone, and a replay will not open it again either."""
        recorded = self.replayer is not None and self.replayer.knows(stage)
        return super().is_dropped(stage) and (stage in self.ledger.opened or not recorded)

    def _remove_finished(self) -> None:
        """Remove the finished stages that are retired or old, unless they are still in use."""
        ledger = self.ledger
        stages_in_use = {work.stage for work in self.in_transit()}
        # A nested call is identified by the chain of its parents. A parent can be finished while a
        # duplicate run of it still makes calls.
        for stage in ledger.live:
            while stage.parent is not None and stage.parent[0] in ledger:
                stage = ledger.stage(stage.parent[0])
                stages_in_use.add(stage.index)
        unused_stages = [stage for stage in ledger.finished if stage.index not in stages_in_use]
        # Stages with failures have their own allowance, so that successes don't displace them.
        succeeded: list[int] = []
        failed: list[int] = []
        for stage in unused_stages:
            # A retired stage is not in `ledger.opened`, so it is never kept for display.
            if stage.index in ledger.opened:
                group = failed if stage.failed > 0 else succeeded
                group.append(stage.index)
        kept_for_display = {
            *succeeded[-limits.FINISHED_STAGES_KEPT :],
            *failed[-limits.FINISHED_STAGES_KEPT :],
        }
        removable = [
            stage.index
            for stage in unused_stages
            if stage.index not in kept_for_display
            and not self._owners[stage.index].owes(stage.index)
        ]
        for index in self.runner.remove(
            removable, finished=[stage.index for stage in unused_stages]
        ):
            if self.replayer is not None:
                self.replayer.forget(ledger.stage(index))
            self._owners.pop(index).remove(index)
            ledger.remove(index)
        if removable:
            self.granted.forget(self.is_dropped)

    async def watch(self) -> None:
        """Call `sweep` every `limits.HEARTBEAT_S` seconds until cancelled.

        A job that has a `Helpers` object does not need this, because that object calls `sweep`.
        """
        while True:
            await next_tick(limits.HEARTBEAT_S)
            self.sweep(trio.current_time())

    # ---- tasks on this peer ----

    def began(self) -> None:
        """Take note of the tasks that are running on this machine."""
        self.reruns.running(self.runner.running())

    @property
    def results_outlast_term(self) -> bool:
        """False if results and checkpoints may rest on answers of actors that the log lacks."""
        return not self.actors.exist

    def check_call(self, stage: int, task: int, name: bytes) -> None:
        """Do what `check_segment` does, but accept a call that a replay has merely regrouped."""
        try:
            self.check_segment(stage, task, name)
        except RefusedError:
            replayer = self.replayer
            if not (
                replayer and stage in self.ledger and replayer.has_same_call(stage, task, name)
            ):
                raise

    def result(self, stage: int, lo: int, hi: int, body: Payload, elapsed_us: int) -> None:
        """Take the results of tasks [lo, hi) from a worker on this machine."""
        self.recorder.exposed(self.me, stage, self.exposure())
        if (elapsed_us >= KEPT_US_MIN or self.runner.runs_commands) and self.own_work:
            self.own_work.keep(stage, lo, hi, body, elapsed_us)
        self.gate.own_result(stage, lo, hi, body, elapsed_us)

    def failure(self, stage: int, failure: wire.Failed, exception: bytes) -> None:
        """Take a task's failure from a worker on this machine."""
        self.gate.failure(self.me, stage, self.ledger.stage(stage).function, failure, exception)

    def printed(self, message: wire.Print, data: bytes) -> None:
        """Take a task's output from a worker on this machine."""
        self.print_from(self.me, message.stage, message.index, message.fd, data)

    def print_from(self, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
        """Take the output that task `index` of `stage` wrote on `peer`."""
        # These are no real file descriptors. They mark a machine's notices about its limits, which
        # go to the script's stderr once each.
        if wire.FEWER_TASKS_FD <= fd <= wire.WAITING_TASKS_FD and self.recorder.keeps:
            text = data[: limits.TEXT_MAX].decode(errors="replace").removeprefix("grid: ")
            self.recorder.tell(f"memory {fd} {peer.hex()}", "".join(filter(str.isprintable, text)))
        elif not self.gate.intercepts_print(data):
            self._printed(peer, stage, index, fd, data)

    def relay(self, worker: WorkerHandle, message: wire.Message, body: Payload) -> None:
        """Serve a frame from a local task that makes calls. An invalid frame ends its worker."""
        post = partial(post_body, self.spool, worker.post)
        if (task := wire.calling_task(message)) is not None and task[0] in self.ledger:
            # The gate must learn that this stage's tasks make calls. We ignore the gate's answer,
            # because the gate always allows such calls on the leader.
            self.gate.admit_call(self.me, task[0])
        try:
            self.relay_from(worker, post, message, body, worker.end)
        except (RefusedError, ValueError) as error:
            worker.end(str(error))

    # ---- tasks that make calls, on any peer ----

    def relay_from(
        self,
        key: WorkerHandle | tuple[PeerId, int],
        post: Post,
        message: wire.Message,
        body: Payload,
        end: Callable[[str], None] = lambda why: None,
    ) -> None:
        """Serve a frame from a task that makes calls. Raises RefusedError if the frame is invalid.

        `key` identifies the task's process. It is either a local worker, or another peer together
        with that peer's token for the worker. `post` sends answers to the process, and `end` kills
        it.
        """
        producer = self._children.get(key)
        if producer is None:
            producer = self._children[key] = Producer(
                self, post, nested=True, replayer=self.replayer, actors=self.actors, end=end
            )
            if isinstance(key, tuple):
                producer.link.peer = key[0]
        producer.handle(message, body)
        if producer.link.serves and isinstance(message, wire.Page):
            self.actors.stall()

    def relay_closed(self, worker: WorkerHandle | tuple[PeerId, int]) -> None:
        """Cancel the calls of a task whose process is gone. `worker` is a key of `relay_from`."""
        producer = self._children.pop(worker, None)
        if producer is not None:
            producer.close()

    def close_children(self, peer: PeerId) -> list[int]:
        """Cancel the calls of all tasks on a peer that is gone.

        Return the tokens of the workers that ran those tasks. A token is the number by which `peer`
        identifies one of its workers.
        """
        tokens = [key[1] for key in self._children if isinstance(key, tuple) and key[0] == peer]
        for token in tokens:
            self.relay_closed((peer, token))
        return tokens
