"""Runs the actors' workers: gives them their calls, and takes their answers and snapshots.

An actor is a stateful object that lives in one worker process. This code runs on the job's leader,
through which all calls pass. Each actor has a stage with one endless task, which the leader itself
opens. The scheduler thus chooses the actor's machine, and restarts the actor after a crash, as it
does for any task. The task announces itself with `wire.ActorServe`. It then gets the actor's
*snapshot* (its pickled state) and all calls since, followed by the new calls as they arrive.

An actor's calls are numbered from 0, and its record (`Actor`) divides them like this:

    [0, start)       are covered by the snapshot
    [start, base)    have been compacted: moved from memory into blobs called volumes
    [base, end)      are in memory, and those before `answered` have an answer

A new worker *rebuilds* the actor: it loads the snapshot, and repeats the calls from `start`. A
`_Host` tracks that worker's progress in `sent` and `done`. For example, with start = 100,
base = 500, answered = 520 and end = 530, a new worker gets the calls [100, 500) from volumes and
[500, 530) from memory. Its answers to the calls before 520 are repeats, and are not recorded again.

Flow control: a worker may send only as many bytes of answers as it has *credit* for. It gets no
calls and no new credit while the leader is *backlogged* with earlier answers (see `record.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from blake3 import blake3

from grid.ipc import wire
from grid.ipc.ranges import TaskRange
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.replication.state.actors import Actor, Received, size_of
from grid.replication.state.events import (
    ActorAnswered,
    ActorCreated,
    ActorDied,
    ActorEvent,
    ActorSaved,
)
from grid.scheduler.actors.callers import ACTOR_PATH, Link, Waits
from grid.scheduler.actors.record import DROPPED, ActorRecord, check_size
from grid.scheduler.ledger import Table
from grid.scheduler.tasks.dispatcher import Dispatcher, Function, Item, StageOwner

if TYPE_CHECKING:
    from grid.scheduler.ledger import StageState
    from grid.scheduler.replay.replayer import Replayer

T = TypeVar("T")

AHEAD_MAX: Final = 2048
"""The number of calls that an actor's worker gets before it has answered the first of them. It
gets more once half are answered, so that the messages stay large.
"""
CREDIT_BYTES: Final = 1 << 20
"""The bytes of answers that a worker may send while the record is backlogged. Without this limit,
the answers to `AHEAD_MAX` calls could take hundreds of MB on the leader.
"""
FAILURE_CHARS_MAX: Final = 4 << 10
"""The limit on each part of an actor's final failure, which is repeated in every later answer."""


class Service(Protocol):
    """The part of `service.Actors` that the hosts use."""

    record: ActorRecord
    replayer: Replayer | None
    waits: Waits

    # Records an event, passes on its calls or answers, and calls `Hosts.feed` for its actor.
    # `parcels` are the pickled values in the event.
    def publish(self, event: ActorEvent, parcels: Sequence[wire.Parcel]) -> None: ...

    # Ends a worker that has been replaced.
    def dismiss(self, link: Link) -> None: ...

    # Fails the whole job.
    def fail(self, why: str) -> None: ...


@dataclass(slots=True, eq=False)
class _Host:
    """The task of one actor, and how far its current worker has got."""

    actor: bytes
    stage: StageState
    link: Link | None = None
    """The connection to the actor's worker, or None while it has none. `link.serves` points back:
    it is the actor's id, or b"" once that process is not the actor's worker any more.
    """
    sent: int = 0
    """The worker has got all calls before this number."""
    done: int = 0
    """The worker has answered all calls before this number. `done <= sent`."""
    owed_bytes: int = 0
    """The bytes of answers for which the worker has not got new credit yet."""
    save_at: int = 0
    """While `Hosts.save` waits for a snapshot, the number of calls that it must cover. Otherwise 0.
    """
    was_asked_to_save: bool = False
    """True once the current worker has been asked for that snapshot."""
    compacted_calls: dict[int, Received] | None = field(default_factory=dict)
    """During a rebuild, the calls of the volume that was read last, by number. It is None while the
    next volume is being read.
    """


class Hosts(StageOwner):
    """The tasks of one job's actors.

    As the `StageOwner` of their stages, it gets the scheduler's calls of `settle` and `remove`.
    """

    def __init__(self, scheduler: Dispatcher, actors: Service) -> None:
        self.stages: dict[int, bytes] = {}
        """The actor of each stage that runs one."""
        self._scheduler = scheduler
        self._actors = actors
        self._record = actors.record
        self._hosts: dict[bytes, _Host] = {}
        """The host of each actor whose task has not ended, by the actor's id."""

    def _actor_of(self, host: _Host) -> Actor:
        return self._record.table.actors[host.actor]

    def __len__(self) -> int:
        return len(self._hosts)

    def start(self, created: ActorCreated, index: int | None) -> None:
        """Queue an actor's task. `index` is its stage if an earlier leader has opened one."""
        scheduler = self._scheduler
        digest = blake3(created.function).digest()
        # The pickle's hash also serves as the id that stays the same in every run of the script.
        function = Function(digest, digest, created.function, created.name)
        name = wire.ACTOR_PREFIX + created.name
        stage = scheduler.open_stage(
            self,
            function,
            name,
            ordered=True,
            options=created.options,
            parent=None,
            index=index,
            submitted=True,
        )
        self.stages[stage.index] = created.actor
        self._hosts[created.actor] = _Host(created.actor, stage)

        def declare(
            stage: StageState, lo: int, table: Table, data: bytes | None
        ) -> list[TaskRange]:
            """Log the new task, or look it up in an earlier leader's log. Return what is left to
            queue.
            """
            if index is not None and self._actors.replayer is not None:
                return self._actors.replayer.declare(stage, lo, table, data)
            scheduler.recorder.segments(stage.index, lo, table, data)
            # The task goes to the front of the queue, because the other tasks may wait for it.
            scheduler.run_again(TaskRange(stage.index, 0, 1))
            return []

        # Add the stage's only task, whose arguments are the constructor's. `add_page` takes a list
        # of (task count, size, blobs referred to), and calls `declare` above.
        data = created.arguments
        scheduler.add_page(stage, 0, [(1, len(data), ())], data, [blake3(data).digest()], declare)
        scheduler.close_stage(stage, 1, recorded=index is not None)

    def serve(self, link: Link, message: wire.ActorServe) -> None:
        """Make a process the actor's worker, in place of any other, and begin to rebuild it."""
        # `caller[0]` is the stage of the task that has announced itself.
        host = self._hosts.get(self.stages.get(message.caller[0], b""))
        if host is None:
            self._actors.dismiss(link)
            return
        if host.link is not None and host.link is not link:
            self._actors.dismiss(host.link)
        actor = self._actor_of(host)
        host.link, link.serves, host.was_asked_to_save = link, host.actor, False
        host.sent, host.done, host.owed_bytes = actor.start, actor.start, 0
        # An earlier release logged this marker when it dropped calls that a rebuild would need.
        if actor.snapshot == DROPPED:
            self._fail_rebuild(host)
            return
        link.post(wire.ActorStart(actor.start, actor.snapshot, CREDIT_BYTES), b"")
        self._feed(host)

    def close(self, link: Link) -> None:
        """Forget a process that is gone, if it is an actor's worker."""
        if (host := self._hosts.get(link.serves)) is not None:
            host.link = None
            link.serves = b""

    def stop(self) -> None:
        """End the actors' tasks, by giving each an empty result.

        Nothing is logged, because the next leader may need the actors.
        """
        for host in list(self._hosts.values()):
            # `recorded` settles the tasks [0, 1) as if the log had their result already.
            self._scheduler.recorded(host.stage, 0, 1, 0, b"", self._scheduler.me)

    def feed(self, actor: bytes | None = None) -> None:
        """Send new calls to the worker of `actor`, or to all workers."""
        for identity in list(self._hosts) if actor is None else (actor,):
            if (host := self._hosts.get(identity)) is not None:
                self._feed(host)

    def _feed(self, host: _Host) -> None:
        """Send the worker its next calls, each with its recorded answer if it has one."""
        actor = self._actor_of(host)
        link = host.link
        if link is None or self._record.is_backlogged:
            return
        # Credit and calls are both topped up only when half is used, which saves messages.
        if host.owed_bytes >= CREDIT_BYTES / 2:
            link.post(wire.ActorWork((), credit=host.owed_bytes), b"")
            host.owed_bytes = 0
        if host.sent - host.done > AHEAD_MAX / 2:
            return
        end = min(actor.end, host.done + AHEAD_MAX)
        if host.sent >= actor.base:
            # The next calls are in memory, so the compacted ones are not needed any more.
            calls = actor.calls[host.sent - actor.base : end - actor.base]
            if host.compacted_calls:
                host.compacted_calls = {}
        elif host.compacted_calls is not None and host.sent in host.compacted_calls:
            # The next calls are in the volume that was read last.
            calls = [
                host.compacted_calls[number]
                for number in range(host.sent, end)
                if number in host.compacted_calls
            ]
        else:
            # The next volume must be read. Its calls may be large, so that waits until the worker
            # has answered those of the previous volume.
            if host.compacted_calls is not None and host.done == host.sent:
                host.compacted_calls = None
                self._record.volume_store.later(partial(self._read_volume, host, host.sent))
            return
        host.sent = end = host.sent + len(calls)
        work = [(call.arguments, call.answer) for call in calls]
        for part in frames(work, lambda each: size_of(each[0]) + size_of(each[1])):
            link.post(wire.ActorWork(part), b"")
        # Ask for the snapshot once the worker has all the calls that it must cover.
        if 0 < host.save_at <= end and not host.was_asked_to_save:
            host.was_asked_to_save = True
            link.post(wire.ActorWork((), save=True), b"")

    async def _read_volume(self, host: _Host, number: int) -> None:
        """Read the compacted calls that include call `number`, and continue the rebuild."""
        volume_store = self._record.volume_store
        calls = dict[int, Received]()
        # Volumes are indexed by ranges of (path, call number), so `may_have` can name volumes that
        # lack the call. In a volume, `lists[actor]` has that actor's calls by number.
        for blob in volume_store.may_have((ACTOR_PATH + host.actor, number)):
            if number in (
                volume_calls := (await volume_store.read(blob)).lists.get(host.actor, {})
            ):
                calls = volume_calls
        host.compacted_calls = calls
        # Missing calls are fatal only if a worker still waits for call `number`.
        if calls or host.link is None or host.sent != number:
            self._feed(host)
        else:
            self._fail_rebuild(host)

    def _fail_rebuild(self, host: _Host) -> None:
        name = self._actor_of(host).created.name
        self._actors.fail(
            f"the actor {name} has lost its worker, and can't be rebuilt: it can't be pickled, and "
            "there was no room to keep its calls. Give it __getstate__ and __setstate__, or use "
            "grid.options(stateless=True)"
        )

    def report(
        self, link: Link, message: wire.ActorDone | wire.ActorSnapshot | wire.ActorFailed
    ) -> None:
        """Take a message from an actor's worker, unless that worker has been replaced."""
        host = self._hosts.get(link.serves)
        if host is None:
            return
        if isinstance(message, wire.ActorFailed):
            self._actors.fail(message.why[: limits.TEXT_MAX])
        elif isinstance(message, wire.ActorDone):
            self._on_answers(host, message.answers)
        else:
            self._on_snapshot(host, message.snapshot)

    def _on_snapshot(self, host: _Host, snapshot: wire.Parcel | None) -> None:
        """Record a snapshot if it is newer than the last, and free what it replaces.

        The snapshot is the actor's state after `host.done` calls. It is None if the worker has none
        to give, and `save` then stops waiting for one.
        """
        actor = self._actor_of(host)
        # The snapshot's blobs now belong to the record, and not to the actor's task (task 0).
        # Deleting them later thus doesn't count as a loss for which the task must run again.
        self._record.adopt((host.stage.index, 0), [snapshot])
        # A snapshot is ignored if it is no newer, or if the worker is still repeating old calls
        # from volumes.
        if snapshot is not None and host.done >= actor.base and host.done > actor.start:
            calls = actor.calls[: host.done - actor.base]
            replaced = [actor.snapshot, *(call.arguments for call in calls)]
            self._actors.publish(ActorSaved(host.actor, host.done, snapshot), [snapshot])
            self._record.free(replaced)
        # The worker has covered the calls that `save` waits for, so wake that method.
        if host.done >= host.save_at:
            host.save_at = 0
            self._scheduler.changed()

    def _on_answers(self, host: _Host, answers: tuple[wire.Parcel, ...]) -> None:
        """Record a worker's answers, except those that a rebuild has only repeated."""
        actor = self._actor_of(host)
        if host.done + len(answers) > host.sent:
            raise RefusedError(f"an actor has answered {len(answers)} calls that it did not get")
        # `answers` begins at call `host.done`, and the record has all answers before `answered`.
        new_answers = answers[actor.answered - host.done :]
        check_size(new_answers)
        self._record.adopt((host.stage.index, 0), new_answers)
        host.done += len(answers)
        host.owed_bytes += sum(len(answer.data) + len(answer.printed) for answer in answers)
        if not new_answers:
            self._feed(host)
            return
        offset = actor.answered - actor.base
        calls = actor.calls[offset : offset + len(new_answers)]
        self._end_waits(host, calls)
        # `lost` counts the deaths of the task's workers, which have a limit. The actor has made
        # progress, so the count starts again.
        host.stage.lost.clear()
        self._actors.publish(ActorAnswered(host.actor, actor.answered, new_answers), new_answers)
        if actor.created.stateless:
            # No rebuild repeats a stateless actor's calls, so their arguments can go.
            self._record.free(call.arguments for call in calls)

    def _end_waits(self, host: _Host, calls: list[Received]) -> None:
        """Remove these calls from the wait-for graph, which detects deadlocks between actors.

        `call.owner` is the actor whose method has made the call, if any.
        """
        for call in calls:
            if call.owner:
                self._actors.waits.add(call.owner, host.actor, -1)

    def settle(self, stage: StageState, lo: int, hi: int, item: Item) -> None:
        """Note that an actor's task has ended. If it has failed, so do all unanswered calls."""
        host = self._hosts.pop(self.stages[stage.index])
        if host.link is not None:
            host.link.serves = b""
        if (failed := item.failure) is None:
            return
        self._end_waits(host, self._actor_of(host).unanswered)
        text = f"the {stage.name} has failed: {failed.message[:FAILURE_CHARS_MAX]}"
        error = failed.kind, failed.type_name[:256], text, failed.traceback[-FAILURE_CHARS_MAX:]
        exception = item.exception if len(item.exception) <= FAILURE_CHARS_MAX else b""
        self._actors.publish(ActorDied(host.actor, wire.Parcel(exception, (), error)), ())

    async def save(self) -> None:
        """Wait until every actor that can be pickled has a snapshot that covers its calls.

        A checkpoint of the script needs this.
        """
        for host in list(self._hosts.values()):
            actor = self._actor_of(host)
            if actor.start < actor.end and not actor.created.stateless:
                host.save_at = actor.end
                host.was_asked_to_save = False
                self._feed(host)
        while any(host.save_at for host in self._hosts.values()):
            await self._scheduler.progress.park()

    def need_slots(self) -> bool:
        """Return whether an actor may be waiting for a slot, for itself or for its own tasks."""
        return any(host.link is None for host in self._hosts.values()) or (
            bool(self._hosts) and any(map(self._works_for_actor, self._scheduler.ledger.live))
        )

    def queued(self) -> dict[int, int]:
        """Return the number of queued tasks of each stage that runs an actor or works for one."""
        queue = self._scheduler.runner.queue
        return {
            index: queue.count(index)
            for index in (queue.stages() if self._hosts else ())
            if index in self.stages or self._works_for_actor(self._scheduler.ledger.stage(index))
        }

    def _works_for_actor(self, stage: StageState) -> bool:
        """Return whether the stage is unfinished, and descends from an actor's task."""
        if not stage.unsettled:
            return False
        ledger = self._scheduler.ledger
        while stage.parent is not None and stage.parent[0] in ledger:
            stage = ledger.stage(stage.parent[0])
            if stage.index in self.stages:
                return True
        return False

    def remove(self, index: int) -> None:
        """Forget the stage with this index."""
        del self.stages[index]


def frames(items: list[T], size: Callable[[T], int]) -> Iterator[tuple[T, ...]]:
    """Split `items` into parts that each fit into a message."""
    start = part_bytes = 0
    for end, item in enumerate(items, 1):
        part_bytes += size(item) + wire.ACTOR_ITEM_BYTES
        if part_bytes >= wire.ACTOR_FRAME_BYTES or end == len(items):
            yield tuple(items[start:end])
            start = end
            part_bytes = 0
