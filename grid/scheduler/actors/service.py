"""Takes the calls of the script and of tasks to actors, and sends them the answers.

A caller that runs again is recognised by its identity (`callers.py`). It must then repeat all its
earlier calls, and gets their recorded answers. Anything else fails the job.

Every change is an event. It is applied to the leader's own `ActorTable` and given to the recorder
before control returns to the event loop. Whatever a process does with an answer therefore enters
the log after that answer. All methods are synchronous, and none does I/O itself.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from grid.ipc import wire
from grid.ipc.ranges import RangeSet
from grid.protocol.errors import RefusedError
from grid.replication.state.actors import SCRIPT, TASK_BYTES, ActorTable, Caller, size_of
from grid.replication.state.events import ActorCalled, ActorCreated, ActorEvent, ActorsTrimmed
from grid.scheduler.actors.callers import GIVEN_BACK, Link, Waits, origin_of, stage_origin, step
from grid.scheduler.actors.hosts import FAILURE_CHARS_MAX, Hosts, frames
from grid.scheduler.actors.record import TABLE_BYTES_MAX, Record, check_size
from grid.scheduler.tasks.dispatcher import Dispatcher, Function, Item

if TYPE_CHECKING:
    from grid.protocol.signed import StageOptions
    from grid.scheduler.ledger import StageState
    from grid.scheduler.replay.replayer import Replayer

ACTORS_MAX: Final = 1_000
"""The most actors of one job. Each has a process of its own until the job ends."""
SAME_CALLS: Final = (
    "Code that calls actors must make the same calls in every run, and in every retry: keep "
    "clocks, unseeded randomness and racing threads out of them"
)


class Actors:
    """The actors of one job."""

    def __init__(self, scheduler: Dispatcher) -> None:
        self.replayer: Replayer | None = None
        self.exist = False
        """True if the job has actors, or may have had some under an earlier leader."""
        self.fail_job: Callable[[str], None] = lambda why: None
        self.script: Link | None = None
        self._scheduler = scheduler
        self._links: dict[bytes, list[Link]] = {}
        """The processes in which each caller runs."""
        self._has_failed = False
        self._queued: dict[int, int] = {}
        self._is_starved = False
        """True if an actor's queued tasks have got no slot between the last two sweeps."""
        self.waits = Waits()
        self.record = Record(scheduler, self._links)
        self.hosts = Hosts(scheduler, self)
        self.record.caught_up = self.hosts.feed

    @property
    def table(self) -> ActorTable:
        """The calls and answers so far, including those that are not committed yet."""
        return self.record.table

    @property
    def is_busy(self) -> bool:
        """True if some call has no answer yet."""
        return any(actor.answered < actor.end for actor in self.table.actors.values())

    def restore(self, table: ActorTable) -> None:
        """Take over the actors of earlier leaders. `replayer` must be set by then."""
        self.exist = True
        self.record.restore(table)
        for identity, actor in self.table.actors.items():
            if actor.failure is None:
                self.hosts.start(actor.created, actor.created.stage)
            for call in actor.unanswered:
                if call.owner:
                    self.waits.add(call.owner, identity, 1)

    def opened(self, stage: StageState) -> None:
        """Keep a stage's tasks from being run twice on purpose, if the job has actors.

        A handle can reach a task in many ways, so any task of such a job may be about to call.
        """
        if self.exist:
            stage.options = msgspec.structs.replace(stage.options, pure=False)

    def seed_of(self, parent: tuple[int, int], place: tuple[int, int]) -> int:
        """Return `StageOptions.seed` for the stage that the task `parent` opens in `place`."""
        above = origin_of(self._scheduler.ledger, self.hosts.stages, (*parent, place[0]))
        return 1 << 62 | int.from_bytes(step(above.identity, place[1])[:7])

    # ---- calls ----

    def create(
        self, link: Link, message: wire.ActorCreate, function: Function, options: StageOptions
    ) -> None:
        """Make an actor, unless an earlier attempt of the caller has. Reply with its identity."""
        if not self._admit(link, message.caller, message.position):
            return
        self._reach(link.origin.identity, link.peer, message.caller[0], message.position + 1)
        identity = step(link.origin.identity, "actor", message.position)
        known, error = self.table.actors.get(identity), ""
        if known is not None:
            if known.created.digest != message.digest:
                self._differs(message.caller, message.position, function.name)
                return
        elif len(self.hosts.stages) >= ACTORS_MAX:
            error = f"a job can have at most {ACTORS_MAX} actors: use fewer, for longer"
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
            self.hosts.start(created, None)
            self.publish(created, [wire.Parcel(b"", message.blobs)])
        link.post(wire.Reply(message.id, error, identity.hex()), b"")

    def call(self, link: Link, message: wire.ActorCalls) -> None:
        """Take consecutive calls of one caller. Calls that are known get their earlier answers."""
        if not self._admit(link, message.caller, message.first):
            return
        actor = self.table.actors.get(message.actor)
        if actor is None:
            self.fail("an actor of another job was called: make it in this job, with grid.actor")
            return
        origin, end = link.origin, message.first + len(message.calls)
        repeated = self._repeated(link, message, actor.created.name)
        if repeated is None:
            return
        parcels = [arguments for _, arguments in message.calls]
        self.record.adopt(message.caller[:2], parcels)
        self.record.free(parcels[: len(repeated)])
        link.spare = message.spare
        link.wanted.update(range(message.first, end))
        self._release(link, [at for at, made in enumerate(repeated, message.first) if made])
        if calls := message.calls[len(repeated) :]:
            refusal = self._cycle(origin.owner, message.actor) if origin.owner else None
            event = ActorCalled(message.actor, origin, end - len(calls), calls, refusal)
            if origin.owner and refusal is None and actor.failure is None:
                check_size(event)
                self.waits.add(origin.owner, message.actor, len(calls))
            self.publish(event, parcels[len(repeated) :])
        self._reach(origin.identity, link.peer, message.caller[0], end)

    def _repeated(self, link: Link, message: wire.ActorCalls, name: str) -> list[bool] | None:
        """Return, for each of the first calls that was made before, whether it has an answer.

        If one of them differs from the record or is missing there, fail the job and return None.
        """
        caller, found = self.table.callers.get(link.origin.identity), []
        if caller is None and not self.table.was_trimmed(link.origin.identity):
            return []
        for position, (digest, _) in enumerate(message.calls, message.first):
            if caller is not None and position >= caller.end:
                break
            if caller is None or (made := caller.get(position)) is None:
                self.fail(
                    f"{self._name(message.caller)} ran again, but the answer to its call number "
                    f"{position + 1} to an actor ({name}) was dropped, because the job has had "
                    "more answers than it can keep. Call grid.checkpoint in long loops of calls"
                )
                return None
            if made.digest != digest:
                self._differs(message.caller, position, name)
                return None
            found.append(made.answer is not None)
        return found

    def _admit(self, link: Link, caller: wire.Caller, position: int) -> bool:
        """Return whether to listen to this attempt of a caller. If not, its worker is ended."""
        ledger = self._scheduler.ledger
        if (link is self.script) != (caller[0] < 0):
            raise RefusedError("an actor was called outside the script and its tasks")
        if link is not self.script and (
            caller[1] in ledger.stage(caller[0]).settled
            or link.serves != self.hosts.stages.get(caller[0], b"")
            or (link.is_superseded and link.caller == caller and position > 0)
        ):
            self.dismiss(link)
            return False
        if link.caller != caller or link.is_superseded:
            self._leave(link)
            link.caller, link.origin = caller, origin_of(ledger, self.hosts.stages, caller)
            link.is_superseded, link.spare = False, (0, 0)
            for other in list(self._links.get(link.origin.identity, ())):
                if other.caller == caller:
                    other.is_superseded = True
                    (self.dismiss if other.wanted else self._leave)(other)
            self._links.setdefault(link.origin.identity, []).append(link)
        return True

    def _cycle(self, owner: bytes, actor: bytes) -> wire.Parcel | None:
        """Return the error for a call from `owner` to `actor`, if it could never be answered."""
        path = self.waits.path(actor, owner)
        if not path:
            return None
        names = " -> ".join(self.table.actors[each].created.name for each in (owner, *path))
        text = (
            f"the calls {names[:FAILURE_CHARS_MAX]} form a cycle: an actor runs one method at a "
            "time, and a method ends only when its own calls have ended. Let the script or a task "
            "make one of these calls"
        )
        return wire.Parcel(b"", (), ("failed", "", text, ""))

    # ---- reruns that make other calls ----

    def _name(self, caller: wire.Caller) -> str:
        if caller[0] < 0:
            return "the script"
        return f"task {caller[1]} of {self._scheduler.ledger.stage(caller[0]).name}"

    def _differs(self, caller: wire.Caller, position: int, name: str) -> None:
        self.fail(
            f"{self._name(caller)} ran again, and its call number {position + 1} to an actor "
            f"({name}) differs from the one that has already taken effect, in its method or its "
            f"arguments. {SAME_CALLS}"
        )

    def _reach(self, identity: bytes, peer: bytes, index: int, end: int) -> None:
        """Note that the caller's run on `peer` in stage `index` has made the calls below `end`."""
        if (caller := self.table.callers.get(identity)) is not None:
            reached = caller.reached = caller.reached or {}
            reached[peer, index] = max(end, reached.get((peer, index), 0))

    def _tasks(self, index: int, lo: int, hi: int) -> Iterable[tuple[int, Caller]]:
        """Yield the unsettled tasks of [lo, hi) that have made calls in any run."""
        ledger, callers = self._scheduler.ledger, self.table.callers
        if callers and index in ledger and (stage := ledger.stage(index)).has(lo, hi):
            identity = stage_origin(ledger, self.hosts.stages, stage).identity
            for task in range(lo, hi):
                caller = callers.get(identity + task.to_bytes(TASK_BYTES))
                if caller is not None and task not in stage.settled:
                    yield task, caller

    def resumed(self, peer: bytes, index: int, task: int) -> None:
        """Note that a task starts from its checkpoint, and so needn't repeat all its calls."""
        for _, caller in self._tasks(index, task, task + 1):
            self._reach(caller.origin.identity, peer, index, caller.end)

    def failed(self, peer: bytes, index: int, task: int) -> None:
        """Note that a task's run on `peer` has failed, so that the next must repeat its calls."""
        for _, caller in self._tasks(index, task, task + 1):
            _take_reached(caller, peer, index)

    def may_complete(self, peer: bytes, index: int, lo: int, hi: int) -> bool:
        """Return whether the tasks' runs on `peer` made all their calls. If not, fail the job."""
        for task, caller in self._tasks(index, lo, hi):
            if why := self._shortfall(caller, peer, (index, task, -1)):
                self.fail(why)
                return False
        return True

    def check_script(self) -> str:
        """Return the job's error if the script has ended without repeating its calls, or ""."""
        caller = self.table.callers.get(SCRIPT.identity)
        return self._shortfall(caller, self._scheduler.me, (-1, -1, -1)) if caller else ""

    def _shortfall(self, caller: Caller, peer: bytes, who: wire.Caller) -> str:
        if (reached := _take_reached(caller, peer, who[0])) >= caller.end:
            return ""
        return (
            f"{self._name(who)} ran again, and ended after {reached} of the {caller.end} calls to "
            f"actors that have already taken effect. {SAME_CALLS}"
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
        assert not isinstance(event, ActorsTrimmed), "only the record trims itself"
        answered = self.record.add(event, parcels)
        self.hosts.feed(event.actor)
        for identity, keys in itertools.groupby(answered, lambda key: key[0]):
            positions = [position for _, position in keys]
            for link in list(self._links.get(identity, ())):
                self._release(link, [each for each in positions if each in link.wanted])
        if not self.record.trim():
            self.fail(
                f"the calls to actors that may still be needed take over {TABLE_BYTES_MAX >> 20} "
                "MiB: call grid.checkpoint in the script's loop, which drops the earlier calls"
            )

    def _release(self, link: Link, positions: list[int]) -> None:
        """Send answers. A replayed script gets them in their recorded order among its results."""
        replayer = self.replayer
        if self._is_starved and link is not self.script:
            link.held += positions
            link.post(wire.ActorStalled(), b"")
            return
        if link is not self.script or replayer is None or not replayer.keeps_order:
            self._send(link, positions)
            return
        for lo, hi in RangeSet((position, position + 1) for position in positions):
            for offer in replayer.in_order(wire.ACTOR_CALLS, lo, hi, Item()):
                self._scheduler.deliver(*offer)

    def deliver(self, lo: int, hi: int) -> None:
        """Send the script the answers that a replay has held back until their turn."""
        if self.script is not None:
            self._send(self.script, range(lo, hi))

    def _send(self, link: Link, positions: Iterable[int]) -> None:
        caller, answers = self.table.callers.get(link.origin.identity), []
        for position in positions:
            link.wanted.discard(position)
            if caller is not None and (made := caller.get(position)) and made.answer is not None:
                answers.append((position, made.answer))
        for part in frames(answers, lambda each: size_of(each[1])):
            link.post(wire.ActorAnswers(part), b"")

    # ---- processes ----

    def sweep(self) -> None:
        """Free slots for the actors if they need any. Call this periodically.

        Tasks that poll an actor hardly ever wait, so they could keep another actor from starting
        forever. While that seems to be so, their answers are held back until the next sweep.
        """
        before, self._queued = self._queued, self.hosts.queued()
        self._is_starved = bool(before) and before == self._queued
        for link in [link for links in self._links.values() for link in links if link.held]:
            held, link.held = link.held, []
            self._send(link, held)
        self.stall()

    def stall(self) -> None:
        """Have waiting callers give up their slots if an actor may need one to answer them.

        A caller otherwise keeps its slot. If it didn't, each call would start another worker.
        """
        if self.hosts.need_slots():
            for link in [link for links in self._links.values() for link in links]:
                if link.wanted and link is not self.script:
                    link.post(wire.ActorStalled(), b"")

    def _leave(self, link: Link) -> None:
        links = self._links.get(link.origin.identity, [])
        if link in links:
            links.remove(link)
            if not links:
                del self._links[link.origin.identity]
        link.wanted.clear()
        link.held.clear()

    def dismiss(self, link: Link) -> None:
        """End a worker whose attempt has been replaced."""
        self.close(link)
        link.end(GIVEN_BACK)

    def close(self, link: Link) -> None:
        """Forget a process that is gone. Its calls still take effect."""
        self._leave(link)
        self.hosts.close(link)
        if link is self.script:
            self.script = None
            self.hosts.stop()


def _take_reached(caller: Caller, peer: bytes, index: int) -> int:
    """Return how far the caller's run on `peer` has got, and forget that run."""
    reached = caller.reached.pop((peer, index), 0) if caller.reached else 0
    caller.reached = caller.reached or None
    return reached
