"""Connects a job's dispatcher to its workers, and serves tasks that make grid calls themselves.

A `Scheduler` exists on the job's leader. Its base class `Dispatcher` queues the tasks that the
script submits, and *settles* each of them once, as done, failed or cancelled. The inherited
`ledger` has the state of all stages, `runner` has this machine's workers, and `recorder` writes the
job's replicated log. This class adds four things:

- It takes results, failures and printed text from this machine's workers (`SchedulerLink`). Those
  of helpers, the other peers that run the job's tasks, arrive through `helpers/helpers.py`. A
  result from here travels: worker -> `result` -> `gate` -> `complete` -> the stage's opener.
- It serves tasks that make grid calls of their own. Each such task's process gets a `Producer`,
  which handles the frames (messages) that the process sends, as for the script.
- It ties in the job's actors and any *replay*. In a replay, a new leader runs the script again, and
  the `Replayer` answers its calls from the log.
- It removes finished stages, so that a job's memory and the cost of a call don't grow with the
  number of earlier calls.

A stage's *opener* is the script or the task that created it. The stage goes through three states:

1. *Live* (`ledger.live`): it has unsettled tasks, or may get more.
2. *Finished* (`ledger.finished`): all tasks are settled. The latest such stages stay for display.
3. *Removed*, also called *dropped*: only its task counts remain, as part of `ledger.dropped`.

`ledger.opened` has the indices of the stages that this run has opened, in any of these states. A
checkpoint of the script *retires* the stages that no later replay needs, by taking them out of that
set. A retired stage is not kept for display, but removed as soon as it is finished and unused.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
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
from grid.scheduler.ledger import RemovedStages
from grid.scheduler.producer import PROTOCOL_HINT, Producer, post_body
from grid.scheduler.tasks.dispatcher import Dispatcher, HelperHooks, Item, PeerTally, Post
from grid.scheduler.tasks.own_work import OwnWork
from grid.scheduler.tasks.result_gate import ResultGate
from grid.storage import payload as payloads
from grid.storage.payload import Payload, Spool
from grid.worker.worker_handle import WorkerHandle

if TYPE_CHECKING:
    from grid.protocol.grant_chain import Leadership
    from grid.replication.state.job_state import JobState
    from grid.scheduler.recorder import Recorder
    from grid.scheduler.replay.replayer import Replayer
    from grid.storage.job_blobs import JobData
    from grid.worker.workspace import Workspace

KEPT_US_MIN = 100_000
"""Results that took this many microseconds are kept in `Scheduler.own_work`, as are those of
commands. Faster tasks are cheap to repeat.
"""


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
        """A function that returns flags for what this machine's tasks could reach outside the job.

        The flags are logged with the results, so that a later job with `--reuse` can judge them.
        """
        self.own_work: OwnWork | None = None
        """The results of this machine's workers that the log has not committed yet. If another peer
        becomes the leader, they are sent to it. It is None if the job has no log.
        """
        self.notes: Mapping[str, bytes] = {}
        """The notes in the job's log, in which a leader leaves facts to its successors."""
        self._printed = printed
        self._children: dict[WorkerHandle | tuple[PeerId, int], Producer] = {}
        """The producer of each task that makes calls. See `relay_from` for the keys."""

    def connect(self, hooks: HelperHooks, gate: ResultGate) -> None:
        """Connect the job's helpers and its gate. Call this before the script creates any task."""
        self.hooks = hooks
        self.gate = gate

    def use(self, place: Workspace) -> None:
        """Run this machine's share of the tasks in a workspace, which was opened for this
        object.
        """
        self.runner = place.runner
        self.spool = place.spool
        self.exposure = lambda: place.data.current_exposure()

    def keep_own_work(self, data: JobData) -> OwnWork:
        """Begin to keep `own_work`, and return it. The caller must run it."""
        self.own_work = OwnWork(self, data)
        return self.own_work

    def record_to(self, recorder: Recorder, job_state: JobState, leaders: list[Leadership]) -> None:
        """Start writing events to the job's log through `recorder`.

        `job_state` has the numbers of done and failed tasks in the stages that checkpoints have
        removed, and this method restores those numbers. `leaders` lists the job's earlier leaders,
        whose assignments of tasks to helpers remain valid.
        """
        self.recorder = recorder
        self.granted.leaders = leaders
        self.notes = job_state.notes
        self.reruns.inherit(job_state.notes)
        dropped = job_state.dropped
        self.ledger.dropped = RemovedStages(dropped.first, dropped.done, dropped.failed)
        self.ledger.has_retired = job_state.has_retired
        self.tallies |= {PeerId(peer): PeerTally(done) for peer, done in dropped.tallies}

    def start_replay(self, replayer: Replayer) -> None:
        """Begin a replay. Where possible, it answers the script's calls with the results that an
        earlier leader has logged.
        """
        self.replayer = self.actors.replayer = replayer
        self._replay_holds = replayer.held
        # A long job moves old tasks from its log into blobs, which is called compaction.
        # `record_to` has counted those tasks in `ledger.dropped` and `tallies`. The replay counts
        # them again when it reaches them, so subtract them from both.
        compacted = replayer.record.compacted_counts
        (first_removed, done, failed) = self.ledger.dropped
        # The replay opens all stages again except retired ones. So if none was retired, there is no
        # first removed stage, which -1 stands for.
        first_removed = first_removed if self.ledger.has_retired else -1
        self.ledger.dropped = RemovedStages(
            first_removed, done - compacted.done, failed - compacted.failed
        )
        for peer, count in compacted.tallies:
            self.tallies[PeerId(peer)].done -= count

    def in_transit(self) -> list[TaskRange]:
        """Return the unfinished tasks that no queue or worker has, but that must not count as lost.

        These are the tasks that `Dispatcher.in_transit` returns, plus those that are held back by a
        replay, by the gate, or by `reuser`, which takes results from an earlier job (`--reuse`).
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
        """Deliver the outcome of tasks [lo, hi) of stage `index`, which a replay has held back.

        A replay delivers outcomes in the order of the earlier run. Actors' answers are part of that
        order, under the pseudo-stage `wire.ACTOR_CALLS`.
        """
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
        """Settle tasks [lo, hi) with their results, as `Dispatcher.complete` does.

        A task that runs again must repeat the calls to actors that its earlier run made, because
        those have taken effect. If it has left some out, the job fails and the results are dropped.

        `index` is the stage, and `function` identifies the function that was run. `body` has the
        results from task `first` on, and `stored` names a blob with the same bytes, if one exists.
        Return the number of newly settled tasks.
        """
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
        # Each live actor runs as one task, which stays unsettled.
        return self.unsettled == len(self.actors.hosts) and not self.actors.is_busy

    def awaited_stages(self) -> set[int]:
        """Return the script's unfinished stages, except those of actors, which last to the end."""
        return {
            stage.index
            for stage in self.ledger.live
            if stage.parent is None and not stage.name.startswith(wire.ACTOR_PREFIX)
        }

    def retire(self, kept: RangeSet, calls: Range = (0, 0)) -> None:
        """Retire all stages except `kept`, and end any replay. Call this at a checkpoint.

        `calls` is the range of the script's calls to actors that the checkpoint makes obsolete.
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
        # The base class takes any used index that is absent from the ledger for a removed stage.
        # But a `recorded` stage is also absent if the replay has yet to reach it. `ledger.opened`
        # tells the two apart, because a stage stays in that set when it is removed.
        return super().is_dropped(stage) and (stage in self.ledger.opened or not recorded)

    def _remove_finished(self) -> None:
        """Remove the finished stages that are retired or old, unless they are still in use."""
        ledger = self.ledger
        stages_in_use = {work.stage for work in self.in_transit()}
        # `ledger.live` has the unfinished stages. A stage's `parent` is the (stage, task) that
        # opened it, or None if the script did. A nested call is identified by the chain of its
        # parents, so they must stay. A parent can be finished while a duplicate run of it still
        # makes calls.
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
        # `_owners` maps each stage to the object that sends its outcomes to its opener, such as a
        # `Producer`. The stage must stay while that object `owes` the opener any of them.
        removable = [
            stage.index
            for stage in unused_stages
            if stage.index not in kept_for_display
            and not self._owners[stage.index].owes(stage.index)
        ]
        # The runner removes those of `removable` that have no tasks on this machine, and returns
        # them. `finished` also lists the stages that stay, such as those kept for display. They get
        # no more tasks, so the runner may free their pickled functions.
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
        """Note which tasks run here, so that a later leader counts them as attempts."""
        self.reruns.running(self.runner.running())
        self.hooks.began()

    @property
    def results_outlast_term(self) -> bool:
        """True if this machine's results and checkpoints stay valid under the next leader.

        They don't in a job with actors. A task may have used an answer that the log has not
        committed, and the next leader would not know that answer.
        """
        return not self.actors.exist

    def check_call(self, stage: int, task: int, name: bytes) -> None:
        """Raise RefusedError unless a task was run with the arguments that it has in this run.

        Arguments travel in batches called segments, and `name` identifies the one from which the
        task was run, possibly under an earlier leader. `check_segment` demands that very segment.
        But timing decides how calls are batched, so a replay may put the same call into a segment
        with another name. This method therefore also accepts the recorded segment `name` if the
        task's call in it equals the present one.
        """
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
        for piece in message.earlier:
            self.print_from(self.me, *piece)
        self.print_from(self.me, message.stage, message.index, message.fd, data)

    def print_from(self, peer: PeerId, stage: int, index: int, fd: int, data: bytes) -> None:
        """Take the output that task `index` of `stage` wrote on `peer`."""
        # The values of `fd` above 2 are no real file descriptors, but mark a machine's notices. If
        # the job has a log (`keeps`), `tell` adds the text to the script's stderr, once for each
        # key. For compatibility with older logs, each machine's keys begin with "memory".
        if fd in (*wire.MACHINE_NOTICES, wire.UNUSED_GPU_FD) and self.recorder.keeps:
            text = data[: limits.TEXT_MAX].decode(errors="replace").removeprefix("grid: ")
            key = f"memory {fd} {peer.hex()}" if fd in wire.MACHINE_NOTICES else wire.UNUSED_GPU_KEY
            self.recorder.tell(key, "".join(filter(str.isprintable, text)))
        elif fd == wire.WROTE_FILES_FD:
            self.hooks.wrote_files((stage, index))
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
            worker.end(f"{error}. {PROTOCOL_HINT}")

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
        if isinstance(message, wire.MayRetry):
            self.hooks.may_retry(key[0] if isinstance(key, tuple) else self.me, message, post)
            return
        producer = self._children.get(key)
        if producer is None:
            replayer = None if self.runner.is_shell else self.replayer
            producer = self._children[key] = Producer(
                self, post, nested=True, replayer=replayer, actors=self.actors, end=end
            )
            if isinstance(key, tuple):
                producer.link.peer = key[0]
        producer.handle(message, body)
        # `link.serves` is set if the process runs an actor, and a `Page` carries tasks' arguments.
        # So an actor has submitted tasks. They need slots, which the actor's waiting callers may be
        # holding, so `stall` asks those callers to give theirs up.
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
