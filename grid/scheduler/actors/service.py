"""Takes the calls of the script and of tasks to actors, and sends them the answers.

An actor is a stateful object in a worker process. A call to it must take effect exactly once,
although its caller may run again: a task is retried, or a new leader reruns the script. All calls
therefore pass through the job's leader, which records them with their answers in the job's log.

A caller that runs again must repeat all its earlier calls, and gets their recorded answers.
Anything else fails the job. For example, a task calls `counter.add(1)`, gets 5, and loses its
machine. Its retry makes the same call and gets 5 again, without reaching the actor. A retry that
called `counter.add(2)`, or that ended without any call, would fail the job.

A caller is the script, a task, or one call of an actor's method. Each execution of a caller is an
*attempt*. Four types describe a caller:

- `wire.Caller` names it in messages, as the tuple (stage, task, call). `call` is the number of the
  call that an actor is running, and -1 for an ordinary task. The script is (-1, -1, -1).
- `Origin` names it in all attempts, whose stage numbers may differ. Its `path` (the steps from the
  script or an actor to the caller) is the key in volumes. In memory, the key is its `identity`.
- `Caller`, without `wire.`, is its record: its calls by *position*, their index among its calls.
- `Link` is the connection to the process in which it is running.

Recent records are in memory, in the `ActorTable`. Old ones are *compacted*, which means moved into
blobs called *volumes*. Only a caller whose record may be in a volume has to wait for a read.

A call takes this path:

1. `call` adds it to `link.queued`, and `_drain` finds out whether the caller has made it before.
2. `_record_new_calls` records a new call, which `Hosts` sends to the actor's worker.
   `_answer_from_record` instead compares a known call with its record in `link.page`, the recorded
   calls that are loaded at present. Both add the call's position to `link.wanted`, which maps each
   open call to its answer, or to None while there is none.
3. `publish` stores the actor's answer in `link.wanted`.
4. `_release` decides when the caller may have the answer, and `_send` sends and removes it.

`_count_calls` counts the calls of each attempt. When the attempt ends, `may_complete` or
`check_script` compares that count with the record.

Every change is an event. It is applied to the table and passed to the log before control returns to
the event loop. Whatever a process does with an answer therefore enters the log after that answer.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from grid.ipc import wire
from grid.ipc.ranges import Range
from grid.protocol.errors import RefusedError
from grid.replication.state.actors import SCRIPT, TASK_BYTES, ActorTable, Caller, size_of
from grid.replication.state.events import (
    ActorCalled,
    ActorCreated,
    ActorEvent,
    ActorsArchived,
    ActorsTrimmed,
    Origin,
)
from grid.scheduler.actors.callers import GIVEN_BACK, Link, Waits, origin_of, stage_origin, step
from grid.scheduler.actors.hosts import FAILURE_CHARS_MAX, Hosts, frames
from grid.scheduler.actors.record import ActorRecord, check_size
from grid.scheduler.actors.script_replay import ScriptReplay
from grid.scheduler.actors.volumes import HEADER, OpenWork
from grid.scheduler.tasks.dispatcher import Dispatcher, Function, Item
from grid.storage.stored_blobs import Task

if TYPE_CHECKING:
    from grid.protocol.signed import StageOptions
    from grid.scheduler.ledger import StageState
    from grid.scheduler.replay.replayer import Replayer

ACTORS_MAX: Final = 1_000
"""The most actors of one job. Each has a process of its own until the job ends."""
UNSENT_MAX: Final = 64
UNSENT_AGAIN_S: Final = 0.02
"""No further answers are made or read from volumes while more than `UNSENT_MAX` messages wait for a
caller's peer, which may have a slow connection. Its queue is looked at again at this interval.
"""
SAME_CALLS: Final = (
    "Code that calls actors must make the same calls in every run, and in every retry: keep "
    "clocks, unseeded randomness and racing threads out of them"
)


class Actors:
    """The actors of one job, as its leader sees them.

    `record` keeps the table and the volumes, `hosts` talks to the actors' workers, and this class
    talks to the callers. `waits` tracks which actors wait for which, in order to detect deadlocks.
    """

    def __init__(self, scheduler: Dispatcher) -> None:
        self.replayer: Replayer | None = None
        """Set if this leader is rerunning the script after an earlier leader (a *replay*)."""
        self.exist = False
        """True if the job has actors, or may have had some under an earlier leader."""
        self.fail_job: Callable[[str], None] = lambda why: None
        """A function that ends the job. `ActorKeeping` assigns it if the job has a `JobRun`."""
        self.unsent: Callable[[bytes], int] = lambda peer: 0
        """A function that returns the number of messages that are queued for a peer.

        `RemoteCalls` assigns it when the job's helpers are connected to the scheduler.
        """
        self.script: Link | None = None
        """The link to the script's process."""
        self.script_replay: ScriptReplay | None = None
        """In a replay, this sends the script its recorded answers in batches, before it asks."""
        self._scheduler = scheduler
        self._links: dict[bytes, list[Link]] = {}
        """The processes in which each caller runs, by the caller's identity."""
        self._has_failed = False
        self._queued_at_last_sweep: dict[int, int] = {}
        """The number of tasks that waited for a slot at the last `sweep`, by stage. Only the stages
        that run an actor, or that an actor has opened, are included.
        """
        self._is_starved = False
        """True if an actor's queued tasks have got no slot between the last two sweeps."""
        self.waits = Waits()
        self.record = ActorRecord(
            scheduler,
            lambda: OpenWork(scheduler.ledger, self.hosts.stages, self._links),
            self._wait_for_delivery,
        )
        self.hosts = Hosts(scheduler, self)
        self.record.caught_up = self.hosts.feed

    @property
    def table(self) -> ActorTable:
        """The calls and answers so far, including those that are not committed yet."""
        return self.record.table

    @property
    def is_busy(self) -> bool:
        """True if some call has no answer yet."""
        return self.record.volume_store.is_busy or any(
            actor.answered < actor.end for actor in self.table.actors.values()
        )

    def restore(self, table: ActorTable, skipped: list[Range]) -> None:
        """Take over the actors of earlier leaders. `replayer` must be set by then.

        `skipped` has the positions of the script's calls that its checkpoints replace.
        """
        self.exist = True
        self.record.restore(table)
        if self.replayer is not None:
            order = self.replayer.order
            volume_store = self.record.volume_store
            self.script_replay = ScriptReplay(order, volume_store, self.table.volumes, skipped)
        for identity, actor in self.table.actors.items():
            if actor.failure is None:
                self.hosts.start(actor.created, actor.created.stage)
            # Rebuild `waits`. A call's `owner` is the actor on whose behalf it was made, if any.
            for call in actor.unanswered:
                if call.owner:
                    self.waits.add(call.owner, identity, 1)

    def opened(self, stage: StageState) -> None:
        """Keep a stage's tasks from being run twice on purpose, if the job has actors.

        An actor's handle can reach a task in many ways, so any task of such a job may call one.
        Marking the stage as impure rules out speculative copies and the checks of `--verify`.
        """
        if self.exist:
            stage.options = msgspec.structs.replace(stage.options, pure=False)

    def seed_of(self, parent: Task, place: tuple[int, int]) -> int:
        """Return `StageOptions.seed` for the stage that the task `parent` opens in `place`.

        A stage's random seed normally comes from its index, but a task that runs again opens its
        stages under new indices. Their tasks must still make the same calls, so the seed is a hash
        (`step`) of the parent's identity instead.

        `place` tells the parent's stages apart, and is the same in every attempt. `place[0]` is the
        number of the method call if the parent runs an actor, and otherwise -1. `place[1]` is the
        number of stages that this task or method call has opened before.
        """
        opener = origin_of(self._scheduler.ledger, self.hosts.stages, (*parent, place[0]))
        # The high bit keeps the seed from being 0, which means "use the stage's index".
        return 1 << 62 | int.from_bytes(step(opener.identity, place[1])[:7])

    # ---- calls ----

    def create(
        self, link: Link, message: wire.ActorCreate, function: Function, options: StageOptions
    ) -> None:
        """Make an actor, unless an earlier attempt of the caller has. Reply with its identity."""
        if not self._admit(link, message.caller, message.position):
            return
        # Creating an actor takes a position, as a call does. The actor's identity is a hash of the
        # caller and that position, so a rerun finds the same actor.
        self._count_calls(link.origin.identity, link.peer, message.caller[0], message.position + 1)
        identity = step(link.origin.identity, "actor", message.position)
        existing_actor = self.table.actors.get(identity)
        error = ""
        if existing_actor is not None:
            if existing_actor.created.digest != message.digest:
                self._fail_different_call(message.caller, message.position, function.name)
                return
        elif len(self.hosts.stages) >= ACTORS_MAX:
            error = f"a job can have at most {ACTORS_MAX} actors: reuse the existing ones"
        elif not isinstance(function.body, bytes):
            raise RefusedError(f"the class {function.name} is too large to be sent in a message")
        else:
            self.exist = True
            for stage in self._scheduler.ledger.live:
                self.opened(stage)
            created = ActorCreated(
                identity,
                self._scheduler.ledger.next_stage,
                function.name,
                function.body,
                message.arguments,
                message.blobs,
                msgspec.structs.replace(options, pure=False, task_timeout_s=0.0),
                message.stateless,
                message.digest,
            )
            check_size(created)
            # None opens a new stage, whose only task runs the actor.
            self.hosts.start(created, None)
            # A `Parcel` is a pickled value. This one only names the blobs that the actor needs.
            self.publish(created, [wire.Parcel(b"", message.blobs)])
        link.post(wire.Reply(message.id, error, identity.hex()), b"")

    def call(self, link: Link, message: wire.ActorCalls) -> None:
        """Take consecutive calls of one caller. Calls that are known get their earlier answers."""
        link.queued.append(message)
        # If earlier messages are queued, a volume is being read, and `_drain` follows that read.
        if len(link.queued) == 1:
            self._drain(link)

    def _drain(self, link: Link) -> None:
        """Handle the queued calls, up to the first whose record must be read from a volume."""
        while link.queued and self._admit(link, link.queued[0].caller, link.queued[0].first):
            message = link.queued[0]
            origin = link.origin
            caller_record = self.table.callers.get(origin.identity)
            repeated = []
            # 1. The caller's record has been deleted, so its calls can't be answered again.
            if caller_record is None and self.table.was_trimmed(origin.identity):
                self._fail_dropped_answer(message)
                return
            # 2. The caller may have finished an earlier attempt, and moved to a volume. `may_have`
            # returns the volumes that may hold a (path, position). `HEADER` is the pseudo-position
            # under which a volume lists such a caller.
            if caller_record is None and self.record.volume_store.may_have((origin.path, HEADER)):
                self._drain_after(link, partial(self._reload_caller, origin))
                return
            # 3. The caller has made these calls before if they lie below the `end` of its record.
            # Look for them in the loaded page, then in the table, then in the volumes. `repeated`
            # gets the positions that are found, and stays empty if the calls are new.
            if caller_record is not None and message.first < caller_record.end:
                if message.first not in link.page:
                    link.page = caller_record.page(message.first)
                    link.recorded = caller_record
                if message.first not in link.page:
                    self._drain_after(link, partial(self._load_page, link, message))
                    return
                positions = range(message.first, message.first + len(message.calls))
                repeated = list(itertools.takewhile(link.page.__contains__, positions))
            link.queued.popleft()
            # 4. If only the first calls are in the loaded page, the rest go back into the queue.
            if 0 < (count := len(repeated)) < len(message.calls):
                rest = {"first": message.first + count, "calls": message.calls[count:]}
                link.queued.appendleft(msgspec.structs.replace(message, **rest))
                message = msgspec.structs.replace(message, calls=message.calls[:count])
            if message.actor not in self.table.actors:
                self.fail(
                    "an actor of another job was called: make it in this job, with grid.actor"
                )
                return
            # 5. Handle the calls. `spare` is the range of positions whose answers the caller has
            # read. A job without a log never reruns its script, so the record may drop the script's
            # answers in that range. `adopt` makes the record responsible for the blobs that hold
            # large arguments, instead of the calling task.
            link.spare = message.spare
            self.record.adopt(message.caller[:2], (arguments for _, arguments in message.calls))
            (self._answer_from_record if repeated else self._record_new_calls)(link, message)

    def _record_new_calls(self, link: Link, message: wire.ActorCalls) -> None:
        """Add new calls to their actor's list."""
        origin = link.origin
        end = message.first + len(message.calls)
        # `origin.owner` is the actor on whose behalf the calls are made, if any. It then waits for
        # the called actor, and `waits` tracks that in order to detect deadlocks.
        refusal = self._cycle_error(origin.owner, message.actor) if origin.owner else None
        event = ActorCalled(message.actor, origin, message.first, message.calls, refusal)
        if origin.owner and refusal is None and self.table.actors[message.actor].failure is None:
            # `publish` checks this too, but would raise only after the wait has been counted.
            check_size(event)
            self.waits.add(origin.owner, message.actor, len(message.calls))
        link.wanted.update(dict.fromkeys(range(message.first, end)))
        self.publish(event, [arguments for _, arguments in message.calls])
        self._count_calls(origin.identity, link.peer, message.caller[0], end)

    def _answer_from_record(self, link: Link, message: wire.ActorCalls) -> None:
        """Answer calls that are all in `link.page`. Fail the job if one differs from its record."""
        answered = []
        end = message.first + len(message.calls)
        for position, (digest, arguments) in enumerate(message.calls, message.first):
            recorded_call = link.page[position]
            if recorded_call.digest != digest:
                self._fail_different_call(
                    message.caller, position, self.table.actors[message.actor].created.name
                )
                return
            # `script_replay` sends a replayed script its answers before it asks. The script still
            # reports each such call, but with empty arguments. That call needs no second answer, so
            # it gets the placeholder `ANSWERED_AHEAD`, which `_send` removes without sending it.
            link.wanted[position] = recorded_call.answer if arguments.data else wire.ANSWERED_AHEAD
            if recorded_call.answer is not None:
                answered.append(position)
        # The actor doesn't get these calls again, so the new copies of the arguments are unneeded.
        self.record.free(arguments for _, arguments in message.calls)
        self._count_calls(link.origin.identity, link.peer, message.caller[0], end)
        self._release(link, answered)
        if link is self.script and self.script_replay is not None:
            self.script_replay.send_ahead(link, end)

    # ---- reading volumes ----

    def _drain_after(self, link: Link, read: Callable[[], Awaitable[object]]) -> None:
        """Run `read` in the background, and then continue with the link's queued calls."""

        async def resume() -> None:
            await self._wait_for_delivery()
            await read()
            try:
                if not self._has_failed:
                    self._drain(link)
            except RefusedError as error:
                self.close(link)
                is_script = link.caller == (-1, -1, -1)
                (self.fail if is_script else link.end)(str(error))

        self.record.volume_store.later(resume)

    async def _reload_caller(self, origin: Origin) -> Caller:
        """Put a caller that may have finished before into the table, with its number of calls."""
        end = 0
        for blob in self.record.volume_store.may_have((origin.path, HEADER)):
            if stored_caller := (await self.record.volume_store.read(blob)).callers.get(
                origin.path
            ):
                end = max(end, stored_caller.end)
        # An `ActorCalled` with no calls, `()`, only enters the caller into the table, as having
        # made `end` calls. No actor receives anything, so the event may name any actor.
        self.publish(ActorCalled(next(iter(self.table.actors)), origin, end, ()), ())
        # The caller may be missing even now. An actor is rebuilt from its *snapshot* (its pickled
        # state) by repeating the method calls since. A method call from before the snapshot is
        # never repeated, so the table drops its record at once. An empty record stands in for it.
        return self.table.callers.get(origin.identity) or Caller(origin, {})

    async def _load_page(self, link: Link, message: wire.ActorCalls) -> None:
        """Set `link.page` to the compacted calls that include the first of `message`."""
        path = link.origin.path
        position = message.first
        for blob in self.record.volume_store.may_have((path, position)):
            stored_caller = (await self.record.volume_store.read(blob)).callers.get(path)
            if stored_caller is not None and position in (page := stored_caller.page(position)):
                if link is self.script and self.script_replay is not None:
                    # The volume also says in which order the script once got these answers.
                    await self.script_replay.place(blob, stored_caller)
                # The process may have moved on to another caller during the read.
                if link.origin.path == path:
                    link.page = page
                    link.recorded = stored_caller
                return
        if link.queued:
            self._fail_dropped_answer(message)

    def _fail_dropped_answer(self, message: wire.ActorCalls) -> None:
        """Fail the job, because a repeated call has no recorded answer."""
        self.fail(
            f"{self._name(message.caller)} ran again, but the answer to its call number "
            f"{message.first + 1} to an actor was dropped, as earlier releases do when they lack "
            "room. Submit the job again"
        )

    # ---- callers ----

    def _admit(self, link: Link, caller: wire.Caller, position: int) -> bool:
        """Return whether to listen to this attempt of a caller. If not, its worker is ended.

        `position` is that of the attempt's next call. Admitting a new attempt supersedes the others
        of the same task.
        """
        ledger = self._scheduler.ledger
        stage, task, _ = caller
        if (link is self.script) != (stage < 0):
            raise RefusedError("an actor was called outside the script and its tasks")
        # A task's attempt is refused in three cases, one for each line of the condition:
        # 1. The task already has an outcome.
        # 2. The process is an actor's worker that has been replaced. `link.serves` is the actor
        #    that the process runs, and `hosts.stages` has the actor that its stage should run. Both
        #    give b"" for an ordinary task.
        # 3. A later attempt has taken over, and this process continues the old one. A call at
        #    position 0 would instead begin a new attempt, which is admitted.
        if link is not self.script and (
            task in ledger.stage(stage).settled
            or link.serves != self.hosts.stages.get(stage, b"")
            or (link.is_superseded and link.caller == caller and position > 0)
        ):
            self.dismiss(link)
            return False
        # A new attempt begins in this process, and supersedes the task's attempts elsewhere. Those
        # that wait for an answer are ended at once. The others are refused at their next call.
        if link.caller != caller or link.is_superseded:
            self._detach(link)
            link.caller, link.origin = caller, origin_of(ledger, self.hosts.stages, caller)
            link.is_superseded = False
            link.spare = (0, 0)
            for other in list(self._links.get(link.origin.identity, ())):
                if other.caller == caller:
                    other.is_superseded = True
                    (self.dismiss if other.wanted or other.queued else self._detach)(other)
            self._links.setdefault(link.origin.identity, []).append(link)
        return True

    def _cycle_error(self, owner: bytes, actor: bytes) -> wire.Parcel | None:
        """Return the error for a call from `owner` to `actor`, if it could never be answered."""
        path = self.waits.path(actor, owner)
        if not path:
            return None
        names = " -> ".join(self.table.actors[identity].created.name for identity in (owner, *path))
        text = (
            f"the calls {names[:FAILURE_CHARS_MAX]} form a cycle: an actor runs one method at a "
            "time, and a method ends only when its own calls have ended. Let the script or a task "
            "make one of these calls"
        )
        # The answer has no value and no blobs, only an error: (kind, type, message, traceback).
        return wire.Parcel(b"", (), ("failed", "", text, ""))

    # ---- reruns that make other calls ----

    def _name(self, caller: wire.Caller) -> str:
        stage, task, _ = caller
        if stage < 0:
            return "the script"
        ledger = self._scheduler.ledger
        name = ledger.stage(stage).name if stage in ledger else f"stage {stage}"
        return f"task {task} of {name}"

    def _fail_different_call(self, caller: wire.Caller, position: int, name: str) -> None:
        self.fail(
            f"{self._name(caller)} ran again, and its call number {position + 1} to an actor "
            f"({name}) differs from the one that has already taken effect, in its method or its "
            f"arguments. {SAME_CALLS}"
        )

    def _count_calls(self, identity: bytes, peer: bytes, stage_index: int, end: int) -> None:
        """Note that the caller's attempt on `peer` in this stage has made `end` calls so far."""
        if (caller_record := self.table.callers.get(identity)) is not None:
            # `reached` maps (peer, stage) to that attempt's number of calls. It is None if empty.
            call_counts = caller_record.reached = caller_record.reached or {}
            call_counts[peer, stage_index] = max(end, call_counts.get((peer, stage_index), 0))

    def _visit_callers(
        self, stage_index: int, lo: int, hi: int, visit: Callable[[int, Caller], object]
    ) -> None:
        """Call `visit` with each unsettled task of [lo, hi) that has ever called an actor.

        A task that has to be looked up in a volume is visited later.
        """
        ledger = self._scheduler.ledger
        volume_store = self.record.volume_store
        if not (
            self.table.actors
            and stage_index in ledger
            and (stage := ledger.stage(stage_index)).has(lo, hi)
        ):
            return

        async def visit_compacted(task: int, origin: Origin) -> None:
            visit(task, await self._reload_caller(origin))

        # A task's identity and path are those of its stage, followed by the task's number.
        stage_prefix = stage_origin(ledger, self.hosts.stages, stage)
        for task in itertools.chain.from_iterable(
            itertools.starmap(range, stage.settled.gaps(lo, hi))
        ):
            task_suffix = task.to_bytes(TASK_BYTES)
            if (
                caller_record := self.table.callers.get(stage_prefix.identity + task_suffix)
            ) is not None:
                visit(task, caller_record)
            elif volume_store.may_have((stage_prefix.path + task_suffix, HEADER)):
                origin = origin_of(ledger, self.hosts.stages, (stage_index, task, -1))
                volume_store.later(partial(visit_compacted, task, origin))

    def resumed(self, peer: bytes, stage_index: int, task: int) -> None:
        """Note that a task starts from its checkpoint, and so needn't repeat all its calls."""

        def reach_end(_: int, caller: Caller) -> None:
            self._count_calls(caller.origin.identity, peer, stage_index, caller.end)

        self._visit_callers(stage_index, task, task + 1, reach_end)

    def failed(self, peer: bytes, stage_index: int, task: int) -> None:
        """Note that a task's attempt on `peer` has failed. The next must repeat its calls."""
        self._visit_callers(
            stage_index,
            task,
            task + 1,
            lambda _, caller: _pop_call_count(caller, peer, stage_index),
        )

    def may_complete(self, peer: bytes, stage_index: int, lo: int, hi: int) -> bool:
        """Check that the attempts at tasks [lo, hi) on `peer` have made all their recorded calls.

        If not, fail the job. Return False if the job has failed. A task whose record is still in a
        volume is checked in the background, so it may fail the job after this has returned True.
        """

        def check(task: int, caller: Caller) -> None:
            if why := self._missing_calls_error(caller, peer, (stage_index, task, -1)):
                self.fail(why)

        self._visit_callers(stage_index, lo, hi, check)
        return not self._has_failed

    def check_script(self) -> str:
        """Return the job's error if the script has ended without repeating its calls, or ""."""
        caller_record = self.table.callers.get(SCRIPT.identity)
        return (
            self._missing_calls_error(caller_record, self._scheduler.me, (-1, -1, -1))
            if caller_record
            else ""
        )

    def _missing_calls_error(self, caller: Caller, peer: bytes, who: wire.Caller) -> str:
        """Return the job's error if an attempt made fewer calls than are recorded, or ""."""
        if (call_count := _pop_call_count(caller, peer, who[0])) >= caller.end:
            return ""
        return (
            f"{self._name(who)} ran again, and ended after {call_count} of the {caller.end} calls "
            f"to actors that have already taken effect. {SAME_CALLS}"
        )

    def fail(self, why: str) -> None:
        """Fail the job. Only the first reason counts."""
        if not self._has_failed:
            self._has_failed = True
            if self.script is not None:
                self.script.post(wire.Broken(why), b"")
            self.fail_job(why)

    # ---- answers ----

    def publish(self, event: ActorEvent, parcels: Sequence[wire.Parcel]) -> None:
        """Record an event with these `parcels`, and pass on the calls or answers in it."""
        assert not isinstance(event, ActorsTrimmed | ActorsArchived), (
            "only the record tidies itself"
        )
        answered = self.record.add(event, parcels)
        self.hosts.feed(event.actor)
        # Each item of `answered` is (caller's identity, position, answer).
        for identity, group in itertools.groupby(answered, lambda each: each[0]):
            answers = list(group)
            for link in list(self._links.get(identity, ())):
                awaited_answers = {
                    position: answer for _, position, answer in answers if position in link.wanted
                }
                link.wanted.update(awaited_answers)
                self._release(link, list(awaited_answers))
        self.record.tidy()

    def _release(self, link: Link, positions: list[int]) -> None:
        """Send answers. A replayed script gets them in their recorded order among its results."""
        replayer = self.replayer
        # While an actor can't get a slot, make the task wait and give up its own (see `sweep`).
        if self._is_starved and link is not self.script:
            link.held += positions
            link.post(wire.ActorStalled(), b"")
            return
        # Only a replayed script has an order to follow, and only until that order is used up.
        if link is not self.script or replayer is None or replayer.order.over:
            self._send(link, positions)
            return
        # The replayer takes ranges, as if the calls were tasks of the pseudo-stage `ACTOR_CALLS`.
        # Grouping by position minus list index splits [4, 5, 9] into [4, 5] and [9]. The answers
        # stay in `link.wanted` until the scheduler calls `deliver`, so the `Item` is empty.
        for _, group in itertools.groupby(enumerate(positions), lambda pair: pair[1] - pair[0]):
            adjacent = list(group)
            (_, first), (_, last) = adjacent[0], adjacent[-1]
            for offer in replayer.in_order(wire.ACTOR_CALLS, first, last + 1, Item()):
                self._scheduler.deliver(*offer)

    def deliver(self, lo: int, hi: int) -> None:
        """Send the script the answers that a replay has held back until their turn."""
        if self.script is not None:
            self._send(self.script, range(lo, hi))

    def _send(self, link: Link, positions: Iterable[int]) -> None:
        answers = [
            (position, answer)
            for position in positions
            if (answer := link.wanted.pop(position, None)) and answer is not wire.ANSWERED_AHEAD
        ]
        for part in frames(answers, lambda each: size_of(each[1])):
            link.post(wire.ActorAnswers(part), b"")

    async def _wait_for_delivery(self) -> None:
        """Wait until the callers' peers have taken most of the messages that were sent to them."""
        while any(  # noqa: ASYNC110
            self.unsent(link.peer) > UNSENT_MAX for link in self._all_links()
        ):
            await trio.sleep(UNSENT_AGAIN_S)

    # ---- processes ----

    def _all_links(self) -> list[Link]:
        return [link for links in self._links.values() for link in links]

    def sweep(self) -> None:
        """Free slots for the actors if they need any. Call this periodically.

        An actor needs a slot to start, and so do the tasks that it submits. Callers may hold all
        the slots, and `stall` frees only those of callers that are waiting for an answer. A task
        that polls a running actor is answered at once, so it could keep its slot forever.

        We assume that this is happening if the actors have queued tasks, and their numbers haven't
        changed since the last sweep. `_release` then holds the answers to tasks back until the next
        sweep. Those tasks now have to wait, so `ActorStalled` makes them give up their slots.
        """
        previously_queued = self._queued_at_last_sweep
        self._queued_at_last_sweep = self.hosts.queued()
        self._is_starved = (
            bool(previously_queued) and previously_queued == self._queued_at_last_sweep
        )
        for link in [link for link in self._all_links() if link.held]:
            held = link.held
            link.held = []
            self._send(link, held)
        self.stall()

    def stall(self) -> None:
        """Have waiting callers give up their slots if an actor may need one to answer them.

        A caller otherwise keeps its slot. If it didn't, each call would start another worker.
        """
        if self.hosts.need_slots():
            for link in self._all_links():
                if link.wanted and link is not self.script:
                    link.post(wire.ActorStalled(), b"")

    def _detach(self, link: Link) -> None:
        """Detach a process from its current caller, and drop the answers that it awaits."""
        links = self._links.get(link.origin.identity, [])
        if link in links:
            links.remove(link)
            if not links:
                del self._links[link.origin.identity]
        link.wanted.clear()
        link.held.clear()
        link.page = {}
        link.recorded = None

    def dismiss(self, link: Link) -> None:
        """End a worker whose attempt has been replaced."""
        self.close(link)
        link.end(GIVEN_BACK)

    def close(self, link: Link) -> None:
        """Forget a process that is gone. Its calls still take effect."""
        self._detach(link)
        link.queued.clear()
        self.hosts.close(link)
        if link is self.script:
            self.script = None
            self.hosts.stop()


def _pop_call_count(caller: Caller, peer: bytes, stage_index: int) -> int:
    """Return the number of calls of the caller's attempt on `peer`, and forget that attempt."""
    call_count = caller.reached.pop((peer, stage_index), 0) if caller.reached else 0
    caller.reached = caller.reached or None
    return call_count
