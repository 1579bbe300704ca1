"""Passes calls from the script and from tasks to the actors' workers, and the answers back.

Each actor has a stage with one endless task, which the leader itself owns. The task is placed and
started again like any other. It announces itself with `wire.ActorServe`, and then gets the actor's
snapshot and all calls since, followed by the new calls as they arrive.

Every change is an event. It is applied to the leader's own `ActorTable` and given to the recorder
before control returns to the event loop. Whatever a process does with an answer therefore enters
the log after that answer. All methods but `save` are synchronous, and none does I/O itself.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec
from blake3 import blake3

from grid.ipc import wire
from grid.ipc.ranges import TaskRange
from grid.protocol import codec, limits
from grid.protocol.errors import RefusedError
from grid.replication.state.actors import SCRIPT, ActorTable, Key, size_of
from grid.replication.state.events import (
    ActorAnswered,
    ActorCalled,
    ActorCreated,
    ActorDied,
    ActorEvent,
    ActorSaved,
    Origin,
)
from grid.scheduler.actors.callers import Waits, origin_of, step
from grid.scheduler.tasks.dispatcher import Dispatcher, Function, Item

if TYPE_CHECKING:
    from grid.protocol.signed import StageOptions
    from grid.scheduler.ledger import StageState
    from grid.scheduler.replay.replayer import Replayer

T = TypeVar("T")

ACTORS_MAX: Final = 1_000
"""The most actors of one job. Each has a process of its own until the job ends."""
TABLE_BYTES_MAX: Final = 40 << 20
"""The limit on a job's table of calls. The table is a part of each snapshot of the job's log, and
a snapshot is at most 64 MiB.
"""
EVENT_BYTES_MAX: Final = 512 << 10
"""The limit on one event, which must fit into an entry of the log."""
AHEAD_MAX: Final = 512
"""The number of calls that an actor's worker gets before it has answered the first of them."""
FAILURE_CHARS_MAX: Final = 4 << 10
"""The limit on each part of an actor's final failure, which is repeated in every later answer."""
GIVEN_BACK: Final = "given back"
"""A worker that is ended for this reason doesn't run its task again, and isn't blamed."""


@dataclass(slots=True, eq=False)
class Link:
    """The leader's connection to one process. `end` kills the process, if it is a worker."""

    post: Callable[[wire.ToChild, bytes], None]
    end: Callable[[str], None] = lambda why: None
    caller: wire.Caller | None = None
    """The latest caller in this process, whose origin is `origin`."""
    origin: Origin = SCRIPT
    wanted: set[int] = field(default_factory=set)
    """The positions of the caller's calls that have no answer yet."""
    is_superseded: bool = False
    """True if a later attempt at the caller's task has made calls."""
    serves: _Host | None = None


@dataclass(slots=True, eq=False)
class _Host:
    """The task of one actor, and how far its current worker has got."""

    actor: bytes
    stage: StageState
    link: Link | None = None
    sent: int = 0
    done: int = 0
    save_at: int = 0
    """The number of calls that the script's checkpoint wants in a snapshot, or 0."""
    was_asked_to_save: bool = False


class Actors:
    """The actors of one job. It is also the `StageOwner` of their stages."""

    def __init__(self, scheduler: Dispatcher) -> None:
        self.replayer: Replayer | None = None
        self.table = ActorTable()
        self.exist = False
        """True if the job has actors, or may have had some under an earlier leader."""
        self.fail_job: Callable[[str], None] = lambda why: None
        self.hold: Callable[[bytes], bool] = lambda blob: True
        """A function that keeps `grid.discard` from deleting a blob, unless that is too late."""
        self.free: Callable[[list[bytes]], None] = lambda blobs: None
        """A function that deletes blobs once the events so far are committed."""
        self.script: Link | None = None
        self.stages: dict[int, bytes] = {}
        """The actor of each stage that runs one."""
        self._scheduler = scheduler
        self._hosts: dict[bytes, _Host] = {}
        self._links: dict[bytes, list[Link]] = {}
        """The processes in which each caller runs."""
        self._waits = Waits()
        self._has_failed = False

    def restore(self, table: ActorTable) -> None:
        """Take over the actors of earlier leaders. `replayer` must be set by then."""
        self.exist, self.table = True, ActorTable.unpack(table.pack())
        for blob, _ in self.table.blobs():
            self.hold(blob)
        for identity, actor in self.table.actors.items():
            if actor.failure is None:
                self._start(actor.created, actor.created.stage)
            for call in actor.unanswered:
                if call.owner:
                    self._waits.add(call.owner, identity, 1)

    # ---- callers ----

    def create(
        self, link: Link, message: wire.ActorCreate, function: Function, options: StageOptions
    ) -> None:
        """Make an actor, unless an earlier attempt of the caller has. Reply with its identity."""
        if not self._admit(link, message.caller, message.position):
            return
        identity = step(link.origin.identity, "actor", message.position)
        known, error = self.table.actors.get(identity), ""
        if known is not None:
            if known.created.digest != message.digest:
                self._differs(link, message.position, function.name)
                return
        elif len(self.stages) >= ACTORS_MAX:
            error = f"a job can have at most {ACTORS_MAX} actors: use fewer, for longer"
        elif not isinstance(function.body, bytes):
            raise RefusedError(f"the class {function.name} is too large to be sent in a message")
        else:
            self.exist = True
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
            _check_size(created)
            self._start(created, None)
            self._record(created, message.blobs)
        link.post(wire.Reply(message.id, error, identity.hex()), b"")

    def call(self, link: Link, message: wire.ActorCalls) -> None:
        """Take consecutive calls of one caller. Calls that are known get their earlier answers."""
        if not self._admit(link, message.caller, message.first):
            return
        actor = self.table.actors.get(message.actor)
        if actor is None:
            self._fail("an actor of another job was called: make it in this job, with grid.actor")
            return
        origin, first = link.origin, message.first
        caller = self.table.callers.get(origin.identity)
        answered: list[int] = []
        for digest, _ in message.calls if caller is not None else ():
            if caller is None or (made := caller.calls.get(first)) is None:
                break
            if made.digest != digest:
                self._differs(link, first, actor.created.name)
                return
            if made.answer is not None:
                answered.append(first)
            first += 1
        link.wanted.update(range(message.first, message.first + len(message.calls)))
        self._release(link, answered)
        if calls := message.calls[first - message.first :]:
            refusal = self._cycle(origin.owner, message.actor) if origin.owner else None
            event = ActorCalled(message.actor, origin, first, calls, refusal)
            _check_size(event)
            if origin.owner and refusal is None and actor.failure is None:
                self._waits.add(origin.owner, message.actor, len(calls))
            self._record(event, [blob for _, arguments in calls for blob in arguments.blobs])

    def _admit(self, link: Link, caller: wire.Caller, position: int) -> bool:
        """Return whether to listen to this attempt of a caller. If not, its worker is ended."""
        ledger = self._scheduler.ledger
        if (link is self.script) != (caller[0] < 0):
            raise RefusedError("an actor was called outside the script and its tasks")
        if link is not self.script:
            host = self._hosts.get(self.stages.get(caller[0], b""))
            if (
                caller[1] in ledger.stage(caller[0]).settled
                or (host is not None and host.link is not link)
                or (link.is_superseded and link.caller == caller and position > 0)
            ):
                self._dismiss(link)
                return False
        if link.caller != caller or link.is_superseded:
            self._leave(link)
            link.caller, link.origin = caller, origin_of(ledger, self.stages, caller)
            link.is_superseded = False
            for other in list(self._links.get(link.origin.identity, ())):
                if other.caller == caller:
                    other.is_superseded = True
                    (self._dismiss if other.wanted else self._leave)(other)
            self._links.setdefault(link.origin.identity, []).append(link)
            self._mark_impure(caller[0])
        return True

    def _mark_impure(self, index: int) -> None:
        """Keep the tasks of this stage, and of those above it, from being run twice on purpose."""
        while index >= 0:
            stage = self._scheduler.ledger.stage(index)
            if stage.options.pure:
                stage.options = msgspec.structs.replace(stage.options, pure=False)
            index = stage.parent[0] if stage.parent is not None else -1

    def _cycle(self, owner: bytes, actor: bytes) -> wire.Parcel | None:
        """Return the error for a call from `owner` to `actor`, if it could never be answered."""
        path = self._waits.path(actor, owner)
        if not path:
            return None
        names = " -> ".join(self.table.actors[each].created.name for each in (owner, *path))
        text = (
            f"the calls {names[:FAILURE_CHARS_MAX]} form a cycle: an actor runs one method at a "
            "time, and a method ends only when its own calls have ended. Let the script or a task "
            "make one of these calls"
        )
        return wire.Parcel(b"", (), ("failed", "", text, ""))

    def _differs(self, link: Link, position: int, name: str) -> None:
        who = "the script"
        if link.caller is not None and link is not self.script:
            who = f"task {link.caller[1]} of {self._scheduler.ledger.stage(link.caller[0]).name}"
        self._fail(
            f"{who} ran again, and its call number {position + 1} to an actor ({name}) differs "
            "from the one that has already taken effect. Code that calls actors must make the same "
            "calls in every run: keep clocks, unseeded randomness and racing threads out of them"
        )

    def _release(self, link: Link, positions: list[int]) -> None:
        """Send answers. A replayed script gets them in their recorded order among its results."""
        replayer = self.replayer
        if link is not self.script or replayer is None or not replayer.keeps_order:
            self._send(link, positions)
            return
        for position in positions:
            for offer in replayer.in_order(wire.ACTOR_CALLS, position, position + 1, Item()):
                self._scheduler.deliver(*offer)

    def deliver(self, index: int, lo: int, hi: int, item: Item) -> None:
        """Send the script the answers that a replay has held back until their turn."""
        if self.script is not None:
            self._send(self.script, range(lo, hi))

    def _send(self, link: Link, positions: Iterable[int]) -> None:
        caller, answers = self.table.callers.get(link.origin.identity), []
        for position in positions:
            link.wanted.discard(position)
            if caller is not None and (answer := caller.calls[position].answer) is not None:
                answers.append((position, answer))
        known = next(reversed(caller.calls), -1) + 1 if caller is not None else 0
        for part in _frames(answers, lambda each: size_of(each[1])):
            link.post(wire.ActorAnswers(part, known), b"")

    def _leave(self, link: Link) -> None:
        links = self._links.get(link.origin.identity, [])
        if link in links:
            links.remove(link)
            if not links:
                del self._links[link.origin.identity]
        link.wanted.clear()

    def _dismiss(self, link: Link) -> None:
        self.close(link)
        link.end(GIVEN_BACK)

    def close(self, link: Link) -> None:
        """Forget a process that is gone. Its calls still take effect."""
        self._leave(link)
        if link.serves is not None:
            link.serves.link, link.serves = None, None
        if link is self.script:
            self.script = None
            # The tasks end without an event, because the job's next leader may need the actors.
            for host in list(self._hosts.values()):
                self._scheduler.recorded(host.stage, 0, 1, 0, b"", self._scheduler.me)

    # ---- the actors' workers ----

    def _start(self, created: ActorCreated, index: int | None) -> None:
        """Queue an actor's task. `index` is its stage if an earlier leader has opened one."""
        scheduler, digest = self._scheduler, blake3(created.function).digest()
        function = Function(digest, digest, created.function, created.name)
        name = wire.ACTOR_PREFIX + created.name
        stage = scheduler.open_stage(self, function, name, True, created.options, None, index, True)
        self.stages[stage.index] = created.actor
        self._hosts[created.actor] = _Host(created.actor, stage)

        def declare(
            stage: StageState, lo: int, table: list[tuple[int, int, bytes]], data: bytes | None
        ) -> list[TaskRange]:
            if index is not None and self.replayer is not None:
                return self.replayer.declare(stage, lo, table, data)
            scheduler.recorder.segments(stage.index, lo, table, data)
            # The task goes to the front of the queue, because the other tasks may wait for it.
            scheduler.run_again(TaskRange(stage.index, 0, 1))
            return []

        data = created.arguments
        scheduler.add_page(stage, 0, [(1, len(data), ())], data, [blake3(data).digest()], declare)
        scheduler.close_stage(stage, 1, recorded=index is not None)

    def serve(self, link: Link, message: wire.ActorServe) -> None:
        """Make a process the actor's worker, in place of any other, and begin to rebuild it."""
        host = self._hosts.get(self.stages.get(message.caller[0], b""))
        if host is None:
            self._dismiss(link)
            return
        if host.link is not None and host.link is not link:
            self._dismiss(host.link)
        actor = self.table.actors[host.actor]
        host.link, link.serves, host.was_asked_to_save = link, host, False
        host.sent = host.done = actor.base
        link.post(wire.ActorStart(actor.base, actor.snapshot), b"")
        self._feed(host)

    def _feed(self, host: _Host) -> None:
        """Send the worker its next calls, each with its recorded answer if it has one."""
        actor, link = self.table.actors[host.actor], host.link
        if link is None:
            return
        end = min(actor.end, host.done + AHEAD_MAX)
        calls = actor.calls[host.sent - actor.base : end - actor.base]
        host.sent = end
        work = [(call.arguments, call.answer) for call in calls]
        for part in _frames(work, lambda each: size_of(each[0]) + size_of(each[1])):
            link.post(wire.ActorWork(part), b"")
        if 0 < host.save_at <= end and not host.was_asked_to_save:
            host.was_asked_to_save = True
            link.post(wire.ActorWork((), save=True), b"")

    def report(
        self, link: Link, message: wire.ActorDone | wire.ActorSnapshot | wire.ActorDiverged
    ) -> None:
        """Take a message from an actor's worker, unless that worker has been replaced."""
        host = link.serves
        if host is None:
            return
        if isinstance(message, wire.ActorDiverged):
            self._fail(message.why[: limits.TEXT_MAX])
        elif isinstance(message, wire.ActorDone):
            self._done(host, message.answers)
        else:
            actor = self.table.actors[host.actor]
            if message.snapshot is not None and host.done > actor.base:
                calls = actor.calls[: host.done - actor.base]
                replaced = [actor.snapshot, *(call.arguments for call in calls)]
                event = ActorSaved(host.actor, host.done, message.snapshot)
                _check_size(event)
                self._record(event, message.snapshot.blobs)
                self._free(replaced)
            if host.done >= host.save_at:
                host.save_at = 0
                self._scheduler.changed()

    def _done(self, host: _Host, answers: tuple[wire.Parcel, ...]) -> None:
        actor = self.table.actors[host.actor]
        if host.done + len(answers) > host.sent:
            raise RefusedError(f"an actor has answered {len(answers)} calls that it did not get")
        new = answers[actor.answered - host.done :]
        event = ActorAnswered(host.actor, actor.answered, new)
        _check_size(event)
        host.done += len(answers)
        if not new:
            self._feed(host)
            return
        at = actor.answered - actor.base
        calls = actor.calls[at : at + len(new)]
        for call in calls:
            if call.owner:
                self._waits.add(call.owner, host.actor, -1)
        # Only deaths without progress in between count against the limit on a task's deaths.
        host.stage.lost.clear()
        self._record(event, [blob for answer in new for blob in answer.blobs])
        if actor.created.stateless:
            self._free(call.arguments for call in calls)

    def _free(self, parcels: Iterable[wire.Parcel | None]) -> None:
        """Have the blobs deleted that hold these parcels, which the table has dropped."""
        stored = [each for each in parcels if each is not None and each.data == wire.STORED_PARCEL]
        if blobs := [blob for each in stored for blob, _ in each.blobs[:1]]:
            self.free(blobs)

    def settle(self, stage: StageState, lo: int, hi: int, item: Item) -> None:
        """Note that an actor's task has ended. If it has failed, so do all unanswered calls."""
        host = self._hosts.pop(self.stages[stage.index])
        if host.link is not None:
            host.link.serves = None
        if (failed := item.failure) is None:
            return
        for call in self.table.actors[host.actor].unanswered:
            if call.owner:
                self._waits.add(call.owner, host.actor, -1)
        text = f"the {stage.name} has failed: {failed.message[:FAILURE_CHARS_MAX]}"
        error = failed.kind, failed.type_name[:256], text, failed.traceback[-FAILURE_CHARS_MAX:]
        exception = item.exception if len(item.exception) <= FAILURE_CHARS_MAX else b""
        self._record(ActorDied(host.actor, wire.Parcel(exception, (), error)), ())

    async def save(self) -> None:
        """Wait until every actor that can be pickled has a snapshot that covers its calls."""
        for host in list(self._hosts.values()):
            actor = self.table.actors[host.actor]
            if actor.calls and not actor.created.stateless:
                host.save_at, host.was_asked_to_save = actor.end, False
                self._feed(host)
        while any(host.save_at for host in self._hosts.values()):
            await self._scheduler.progress.park()

    def sweep(self) -> None:
        """Have waiting callers give up their slots if an actor may need one to answer them.

        A caller otherwise keeps its slot. If it didn't, each call would start another worker.
        """
        if any(host.link is None for host in self._hosts.values()) or (
            self._hosts and any(map(self._works_for_actor, self._scheduler.ledger.live))
        ):
            for link in [link for links in self._links.values() for link in links]:
                if link.wanted and link is not self.script:
                    link.post(wire.ActorStalled(), b"")

    def _works_for_actor(self, stage: StageState) -> bool:
        if not stage.unsettled:
            return False
        ledger = self._scheduler.ledger
        while stage.parent is not None and stage.parent[0] in ledger:
            stage = ledger.stage(stage.parent[0])
            if stage.index in self.stages:
                return True
        return False

    @property
    def running(self) -> int:
        """The number of actors whose tasks are not settled."""
        return len(self._hosts)

    @property
    def is_busy(self) -> bool:
        """True if some call has no answer yet."""
        return any(actor.answered < actor.end for actor in self.table.actors.values())

    # ---- events ----

    def _record(self, event: ActorEvent, blobs: Iterable[tuple[bytes, int]]) -> None:
        """Apply and log an event, and pass on the calls or answers in it."""
        answered = self.table.apply(event)
        self._scheduler.recorder.actor(
            event, {blob: size for blob, size in blobs if self.hold(blob)}
        )
        if (host := self._hosts.get(event.actor)) is not None:
            self._feed(host)
        self._tell(answered)
        if self.table.size > TABLE_BYTES_MAX:
            self._fail(
                f"the record of the actors' calls has grown beyond {TABLE_BYTES_MAX >> 20} MiB: "
                "call grid.checkpoint in the script's loop, which drops the earlier calls, and "
                "make sure that the actors can be pickled"
            )

    def _tell(self, answered: list[Key]) -> None:
        for identity, keys in itertools.groupby(answered, lambda key: key[0]):
            positions = [position for _, position in keys]
            for link in list(self._links.get(identity, ())):
                self._release(link, [each for each in positions if each in link.wanted])

    def _fail(self, why: str) -> None:
        if not self._has_failed:
            self._has_failed = True
            if self.script is not None:
                self.script.post(wire.Broken(why), b"")
            self.fail_job(why)

    # ---- the rest of `StageOwner` ----

    def number(self, index: int) -> int:
        return -1

    def compare(
        self, number: int, index: int, first: int, count: int, old: bytes, new: bytes
    ) -> bool:
        return False

    def relax(self) -> None:
        pass

    def owes(self, index: int) -> bool:
        return False

    def remove(self, index: int) -> None:
        del self.stages[index]


def _check_size(event: ActorEvent) -> None:
    if (size := len(codec.encode(event))) > EVENT_BYTES_MAX:
        raise RefusedError(
            f"a message about an actor has {size} bytes, of {EVENT_BYTES_MAX} allowed"
        )


def _frames(items: list[T], size: Callable[[T], int]) -> Iterator[tuple[T, ...]]:
    """Split `items` into parts that each fit into a message."""
    start = total = 0
    for at, item in enumerate(items, 1):
        total += size(item) + wire.ACTOR_ITEM_BYTES
        if total >= wire.ACTOR_FRAME_BYTES or at == len(items):
            yield tuple(items[start:at])
            start, total = at, 0
