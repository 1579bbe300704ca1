"""Logs the events about actors, and keeps their record within bounds of memory and disk.

The problem. An answer is needed for as long as its caller may run again, and a job may make
millions of calls, or move terabytes through them. Most callers never run again.

The approach. The table has a budget for its own bytes, and one for the blobs of large arguments and
answers. Whenever it has grown by a step, the leader drops what is least likely to be needed:

1. The answers of tasks whose results are in the log, oldest first. Such a task runs again only if
   all copies of its result are lost, or if a replay can't match its arguments with the log's.
2. Only if a budget is still exceeded: the answers of finished nested tasks, and then the older
   answers of the heaviest running callers, or the calls of an actor that can't be pickled.

The invariant. The table always knows that a call was made. A rerun or rebuild that needs something
which was dropped therefore fails the job, and never repeats a call's effect.

The actors also get no new calls while the log lags behind. Their callers then wait too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc.ranges import RangeSet
from grid.ipc.wire import Parcel
from grid.protocol import codec
from grid.protocol.errors import NotLeadingError, RefusedError
from grid.replication.state import actors
from grid.replication.state.actors import RECORD_BYTES, TASK_BYTES, ActorTable, Key, own_blobs
from grid.replication.state.events import ActorEvent, ActorSaved, ActorsTrimmed

if TYPE_CHECKING:
    from grid.scheduler.actors.callers import Link
    from grid.scheduler.tasks.dispatcher import Dispatcher

TABLE_BYTES: Final = 20 << 20
"""The budget of the table itself. It is a part of each snapshot of the log, which has 32 MiB."""
TABLE_BYTES_MAX: Final = 28 << 20
"""The job fails if the table can't be trimmed to this size."""
STORED_BYTES: Final = 4 << 30
STORE_SHARE: Final = 0.25
"""The budget for blobs is `STORED_BYTES`, or this share of the job's room if that is less."""
CROWDED_SHARE: Final = 0.75
FINISHED_SHARE: Final = 0.5
"""Once the record takes `CROWDED_SHARE` of a budget, finished tasks keep only this share."""
STEP_SHARE: Final = 0.125
"""The share of a budget by which the record grows between two trims, and by which the log may lag.
"""
EVENT_BYTES_MAX: Final = 512 << 10
"""The limit on one event, which must fit into an entry of the log."""
TRIMMED_MAX: Final = 8_000
"""The most callers that one event drops, so that it stays below `EVENT_BYTES_MAX`."""
DROPPED: Final = Parcel(b"dropped")
"""The snapshot of an actor that can't be pickled, once its calls have been dropped."""


class Record:
    """The leader's own table of one job. `links` has the processes in which each caller runs."""

    def __init__(self, scheduler: Dispatcher, links: Mapping[bytes, Sequence[Link]]) -> None:
        self.table = ActorTable()
        self.hold: Callable[[bytes], bool] = lambda blob: True
        """A function that keeps `grid.discard` from deleting a blob, unless that is too late."""
        self.caught_up: Callable[[], None] = lambda: None
        self.unpicklable: dict[bytes, None] = {}
        self._scheduler = scheduler
        self._links = links
        self._nursery: trio.Nursery | None = None
        self._delete: Callable[[list[bytes]], Awaitable[None]] | None = None
        self._budgets = TABLE_BYTES, STORED_BYTES
        self._blobs: dict[bytes, int] = {}
        """The size of each blob that holds arguments or an answer, and has not been deleted."""
        self._steps = 0.0
        self._size = 0
        """`_steps` counts the growth since the last trim, when the table had the size `_size`."""
        self._lag_steps = 0.0
        """The size of the events that may not be committed yet."""
        self._is_flushing = False

    def begin(
        self,
        nursery: trio.Nursery,
        hold: Callable[[bytes], bool],
        delete: Callable[[list[bytes]], Awaitable[None]],
        quota_bytes: int,
    ) -> None:
        """Prepare for events. `delete` deletes blobs once the events so far are committed."""
        self._nursery, self.hold, self._delete = nursery, hold, delete
        self._budgets = TABLE_BYTES, max(1, min(STORED_BYTES, int(STORE_SHARE * quota_bytes)))

    def restore(self, table: ActorTable) -> None:
        """Continue the table of earlier leaders."""
        self.table = ActorTable.unpack(table.pack())
        for blob, _ in table.blobs():
            self.hold(blob)
        for actor in table.actors.values():
            for call in actor.calls:
                self._blobs.update(own_blobs((call.arguments, call.answer)))
        for caller in table.callers.values():
            if caller.weigh(0, caller.end)[1]:
                self._blobs.update(own_blobs(made.answer for _, made in caller.items()))

    def add(self, event: ActorEvent, parcels: Sequence[Parcel] = ()) -> list[Key]:
        """Apply and log an event with these `parcels`, and return the calls that it has answered.

        Raises RefusedError if the event is too large.
        """
        size, answered = check_size(event), self.table.apply(event)
        blobs = {blob: size for each in parcels for blob, size in each.blobs if self.hold(blob)}
        self._scheduler.recorder.actor(event, blobs)
        self._lag_steps += size / (STEP_SHARE * self._budgets[0])
        if blobs:
            steps = actors.stored_bytes(parcels) / (STEP_SHARE * self._budgets[1])
            self._lag_steps += steps
            if not isinstance(event, ActorSaved):
                self._steps += steps
                self._blobs.update(own_blobs(parcels))
        if self._lag_steps > 0.5 and not self._is_flushing and self._nursery is not None:
            self._is_flushing = True
            self._nursery.start_soon(self._flush)
        return answered

    def adopt(self, task: tuple[int, int], parcels: Iterable[Parcel | None]) -> None:
        """Take over the blobs of these parcels from the task that has stored them.

        A replay would otherwise run the finished task again, once the blobs have been deleted.
        """
        if blobs := own_blobs(parcels):
            self._scheduler.recorder.handed_over(task, dict(blobs))

    def free(self, parcels: Iterable[Parcel | None]) -> None:
        """Have the blobs deleted that hold these parcels, which the table has dropped."""
        self._free([blob for blob, _ in own_blobs(parcels)])

    def _free(self, blobs: list[bytes]) -> None:
        if blobs and self._nursery is not None and self._delete is not None:
            self._nursery.start_soon(self._delete, blobs)
        for blob in blobs:
            self._blobs.pop(blob, None)

    # ---- the log's lag ----

    @property
    def is_backlogged(self) -> bool:
        """True if the actors must get no calls until `caught_up` is called."""
        return self._lag_steps > 1

    async def _flush(self) -> None:
        with contextlib.suppress(NotLeadingError):
            while (steps := self._lag_steps) > 0.5:
                await self._scheduler.recorder.flushed()
                self._lag_steps -= steps
                self.caught_up()
            self._is_flushing = False

    # ---- trimming ----

    def trim(self) -> bool:
        """Trim the table if that is due. Return False if it remains too large."""
        self._size = min(self._size, self.table.size)
        if self._steps < 1 and self.table.size - self._size < STEP_SHARE * self._budgets[0]:
            return True
        self._free_unused()
        for share, are_nested in (CROWDED_SHARE, False), (1, True):
            if self._is_over(0, share) or self._is_over(1, share):
                self._drop_tasks(are_nested)
        for kind in 0, 1:
            spare = {name: links[0].spare for name, links in self._links.items() if len(links) == 1}
            while self._is_over(kind) and self._drop_heaviest(kind, spare):
                self._free_unused()
        self._steps, self._size = 0.0, self.table.size
        return self.table.size <= TABLE_BYTES_MAX

    def _is_over(self, kind: int, share: float = 1) -> bool:
        """Return whether the table (`kind` 0) or its blobs (1) exceed `share` of their budget."""
        used = sum(self._blobs.values()) if kind else self.table.size
        return used > share * self._budgets[kind]

    def _free_unused(self) -> None:
        used = dict(self.table.blobs()) if self._blobs else {}
        self._free([blob for blob in self._blobs if blob not in used])

    def _drop_tasks(self, are_nested: bool) -> None:
        """Drop the finished tasks, except the newest. Their parents may run if `are_nested`."""
        ledger, dropped = self._scheduler.ledger, []
        room, stored_room = (FINISHED_SHARE * budget for budget in self._budgets)
        for identity, caller in reversed(self.table.callers.items()):
            index, task = caller.origin.stage, int.from_bytes(identity[-TASK_BYTES:])
            while not are_nested and index in ledger and (parent := ledger.stage(index).parent):
                index, task = parent
            stage = ledger.stage(index) if index in ledger else None
            # A stage is also cancelled when the script dies, and its replay then needs the answers.
            if stage is not None and task in stage.settled and (are_nested or not stage.cancelled):
                size, stored = caller.weigh(0, caller.end)
                room, stored_room = room - size - 2 * RECORD_BYTES, stored_room - stored
                is_old = room < 0 or (stored > 0 and stored_room < 0)
                if is_old and not any(link.wanted for link in self._links.get(identity, ())):
                    dropped.append(caller.origin)
        # Even an empty event drops the calls of the methods that no rebuild will repeat.
        for at in range(0, max(1, len(dropped)), TRIMMED_MAX):
            stages: dict[tuple[bytes, int], RangeSet] = {}
            for origin in dropped[at : at + TRIMMED_MAX]:
                key = origin.identity[:-TASK_BYTES], origin.root
                task = int.from_bytes(origin.identity[-TASK_BYTES:])
                stages.setdefault(key, RangeSet()).add(task, task + 1)
            self.add(ActorsTrimmed(tuple((*key, tuple(each)) for key, each in stages.items()), ()))
        self._free_unused()

    def _drop_heaviest(self, kind: int, spare: dict[bytes, tuple[int, int]]) -> bool:
        """Drop the older half of the heaviest callers' `spare` calls, or else the calls of an
        unpicklable actor, if they weigh more. Return False if there is nothing to drop.
        """
        weights = {
            identity: caller.weigh(lo, hi)[kind]
            for identity, (lo, hi) in spare.items()
            if lo < hi and (caller := self.table.callers.get(identity)) is not None
        }
        heaviest = max(weights.values(), default=0)
        for identity in self.unpicklable:
            actor = self.table.actors[identity]
            calls = actor.calls[: actor.answered - actor.base]
            parcels = (each for call in calls for each in (call.arguments, call.answer))
            weight = (
                actors.stored_bytes(parcels) if kind else sum(map(actors.received_bytes, calls))
            )
            if weight and weight >= heaviest:
                self.add(ActorSaved(identity, actor.answered, DROPPED))
                return True
        halves: list[tuple[bytes, int, int]] = []
        for identity, weight in weights.items():
            if 2 * weight > heaviest and len(halves) < TRIMMED_MAX:
                lo, hi = spare[identity]
                spare[identity] = (lo + hi + 1) // 2, hi
                halves.append((identity, lo, spare[identity][0]))
        if halves:
            self.add(ActorsTrimmed((), tuple(halves)))
        return bool(halves)


def check_size(value: object) -> int:
    """Return the size of an event or a part of one. Raises RefusedError if it is too large."""
    if (size := len(codec.encode(value))) > EVENT_BYTES_MAX:
        raise RefusedError(
            f"a message about an actor has {size} bytes, of {EVENT_BYTES_MAX} allowed"
        )
    return size
