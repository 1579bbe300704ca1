"""Moves old calls to actors out of a job's replicated state, into immutable blobs called *volumes*.

A call to an actor must take effect once, even if its *caller* (the script, a task, or an actor's
method) runs again after a failure. The job's `ActorTable` therefore records each call twice:

- under its caller, by its *position* (0 for that caller's first call), so that a rerun gets the
  recorded answer;
- in its actor's *list* of the calls since the actor's last snapshot, from which a lost actor is
  rebuilt.

The table is in memory and in each snapshot of the log, so it must stay small. `Draft` chooses the
answered calls that move to the next volume. This module does no I/O.

The problem. At the first call of every task, the leader must find out whether that task has run
before. It nearly never has, and the check must take neither a read of a volume nor memory for each
finished task.

The approach. A call's key is (its caller's path, its position). A *path* says where a task comes
from: task 7 of the script's stage 2 has the path (2, 7), and task 5 of the first stage that this
task opens has (2, 7, 0, 5). For each volume, the table keeps only a few ranges of keys, its
*spans*. A key outside all spans is certainly new. A span ends wherever new callers can still
appear, which is at the unfinished tasks that `OpenWork` knows. For example:

    callers in the volume                      span
    all tasks of the finished stages 0 to 999  from (0, 0) to the last task of stage 999
    tasks 0 to 99 of the running stage 1000    from (1000, 0) to (1000, 99)
    tasks 500 to 599 of that stage             from (1000, 500) to (1000, 599)

Task (1000, 100) lies in no span, so its first call needs no read. A span that is too wide costs a
needless read, but never gives a wrong answer.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from grid import msgpack
from grid.ipc.ranges import RangeSet
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.replication.state.actors import (
    SCRIPT,
    TASK_BYTES,
    ActorTable,
    Caller,
    Received,
    received_bytes,
)
from grid.replication.state.events import ActorsArchived, Origin, VolumeKey
from grid.scheduler.actors.callers import ACTOR_PATH, Link, stage_origin

if TYPE_CHECKING:
    from grid.scheduler.ledger import Ledger, StageState

VOLUME_BYTES: Final = 2 << 20
"""A volume is begun when the table has grown by this much. Each snapshot of the log contains the
table, and a rerun reads a volume whole.
"""
ROWS_MAX: Final = 8_000
LISTED_BYTES_MAX: Final = 384 << 10
"""An event in the job's log lists the callers that move to a volume. These limits on their number
and on the list's size keep the event within one entry of the log.
"""
ROW_BYTES: Final = 36
"""The size of one caller's row in an event, at most. A span takes this and two paths."""
RANGES_MAX: Final = 8
"""The most ranges of answered calls that a volume takes from one unfinished caller. For example,
if of the calls 0 to 9 only call 4 has no answer yet, the ranges are [0, 4) and [5, 10).
"""
HEADER: Final = -1
"""A position before all real ones, at which the span of a finished caller begins. Looking up the
key (path, `HEADER`) thus finds the volume that has the caller's record, with its number of calls.
"""


class Contents(msgspec.Struct, array_like=True, gc=False):
    """One volume."""

    callers: dict[bytes, Caller]
    """The callers by path, each with only the calls that this volume holds."""
    lists: dict[bytes, dict[int, Received]]
    """Parts of the actors' lists, by the actor's identity and the call's number."""


decoder: Final[msgpack.Decoder[Contents]] = msgpack.Decoder(Contents)


class OpenWork:
    """The callers that are running or have yet to run, at one moment.

    A path is stored as bytes, with `TASK_BYTES` for each number. Without its last number, a task's
    path is its stage's path. A caller also has an *identity*, which is a short name derived from
    its path (see `callers.py`). A task is *settled* once it is done, has failed or is cancelled.
    """

    def __init__(
        self, ledger: Ledger, actors: Mapping[int, bytes], links: Mapping[bytes, Sequence[Link]]
    ) -> None:
        """Take the unfinished stages from `ledger`, the leader's account of the job's tasks.

        `actors` has each actor's identity, by the index of the stage that runs the actor. `links`
        has the processes that are running each caller, by the caller's identity.
        """
        self._links = links
        self._stages: dict[bytes, StageState] = {}
        """The stages that are not complete, by path."""
        for stage in ledger.live:
            # A stage whose parent has been removed is about to be cancelled.
            with contextlib.suppress(RefusedError):
                self._stages[stage_origin(ledger, actors, stage).path] = stage

    def has(self, origin: Origin) -> bool:
        """Return whether a caller may still make calls.

        That holds for the script, for a caller that a process is running, and for unsettled tasks.
        """
        stage = self._stages.get(origin.path[:-TASK_BYTES])
        return (
            origin.identity == SCRIPT.identity
            or origin.identity in self._links
            or (
                stage is not None and int.from_bytes(origin.path[-TASK_BYTES:]) not in stage.settled
            )
        )

    def spare(self, table: ActorTable) -> tuple[tuple[bytes, int, int], ...]:
        """Return the answers that can be dropped if the job has no log, as with `grid.connect`.

        Its script runs only once, and so needs no answer that it has read. The script's own tasks
        need none once they have finished. Each item is (a caller's identity, lo, hi), and stands
        for the positions [lo, hi).
        """
        # A link's `spare` is the range of positions whose answers its process has read.
        read_by_script = [
            (SCRIPT.identity, *link.spare) for link in self._links.get(SCRIPT.identity, ())
        ]
        # A path of two numbers, a stage and a task, belongs to one of the script's own tasks.
        finished = [
            (identity, 0, caller.end)
            for identity, caller in table.callers.items()
            if len(caller.origin.path) == 2 * TASK_BYTES and not self.has(caller.origin)
        ]
        return (*read_by_script, *finished[:ROWS_MAX])

    def group(self, path: bytes) -> tuple[bytes, int]:
        """Return a value that two finished callers share only if no open work lies between them.

        It names the innermost open stage on the path, and that stage's next unsettled task.

        Callers with the same value share a span. If only tasks 0 to 99 and 500 to 599 of a stage
        are settled, the former get (the stage's path, 100), and the latter (the stage's path, 600).
        """
        # Outside open stages, callers are grouped by the actor at which their path starts, if any.
        # Such a path begins with `ACTOR_PATH` and the actor's identity, which is two numbers long.
        key = path[: len(ACTOR_PATH) + 2 * TASK_BYTES] if path.startswith(ACTOR_PATH) else b"", 0
        # Try each prefix of the path as a stage's path. The last match is the innermost stage.
        for end in range(TASK_BYTES, len(path), TASK_BYTES):
            if (stage := self._stages.get(path[:end])) is not None:
                task = int.from_bytes(path[end : end + TASK_BYTES])
                # `gaps` has the ranges of unsettled tasks from `task` on.
                gaps = stage.settled.gaps(task, limits.TASKS_MAX + 1)
                next_unsettled = gaps[0][0] if gaps else task
                key = path[:end], next_unsettled
        return key


class Draft:
    """The calls that the next volume takes from `table`. The table may change afterwards.

    A finished caller moves whole (`_finished_callers`). An unfinished one stays in the table, and
    only ranges of its answered calls move (`_partial_calls`). `callers` has the data of both kinds.
    A volume holds either callers or actors' `lists`, and never both.

    The constructor chooses the calls, and `encode` packs them. Once the blob is stored, `event`
    returns the event that removes them from the table. `encode` must come first, because it also
    finds the lowest turn (place in the script's order of results), which the event includes.
    """

    def __init__(self, table: ActorTable, work: OpenWork) -> None:
        self.callers: dict[bytes, Caller] = {}
        self.lists: dict[bytes, dict[int, Received]] = {}
        self.is_full = False
        """True if some callers had to be left for another volume."""
        self._finished_callers: list[Caller] = []
        self._partial_calls: list[tuple[bytes, int, int]] = []
        """The calls taken from unfinished callers, as (identity, lo, hi)."""
        self._first_turn: tuple[int, int] | None = None
        """The lowest turn among the script's answers that move, and the position of that call."""
        self._spans: dict[object, tuple[VolumeKey, VolumeKey]] = {}
        """The volume's spans. Each actor's list has one, under the actor's identity, and so has
        each unfinished caller, under its origin. Finished callers share one per `OpenWork.group`.
        """
        self._event_bytes = 0
        """An estimate of the size of the event, not of the volume."""
        self._take_lists(table)
        for caller in table.callers.values():
            # Lists get a volume of their own, so that the actors' next snapshots free it.
            if self.lists or self._event_bytes > LISTED_BYTES_MAX or len(self.callers) >= ROWS_MAX:
                self.is_full = True
                break
            # A task that an earlier release has logged has no path, and so no key in a volume.
            if caller.origin.path or caller.origin.identity == SCRIPT.identity:
                self._take_caller(caller, work)

    def _take_lists(self, table: ActorTable) -> None:
        """Take the actors' lists if they are long. Snapshots usually keep them short."""
        # `actor.calls` begins with the call number `base`. Calls before `answered` have answers.
        lists = {
            identity: dict(enumerate(actor.calls[: actor.answered - actor.base], actor.base))
            for identity, actor in table.actors.items()
            if actor.base < actor.answered
        }
        calls = itertools.chain.from_iterable(
            actor_calls.values() for actor_calls in lists.values()
        )
        if sum(map(received_bytes, calls)) > VOLUME_BYTES:
            self.lists = lists
            for identity, actor_calls in lists.items():
                self._extend_span(
                    identity, ACTOR_PATH + identity, min(actor_calls), max(actor_calls) + 1
                )

    def _take_caller(self, caller: Caller, work: OpenWork) -> None:
        """Take a finished caller whole, or only the answered calls of an unfinished one."""
        origin = caller.origin
        answered = {
            position: call for position, call in caller.calls.items() if call.answer is not None
        }
        # `calls` has the caller's newer calls. `runs` has the older ones, all answered, in
        # compressed batches. `end` is the position after its last call.
        taken = Caller(origin, answered, caller.runs, caller.end)
        if len(answered) == len(caller.calls) and not work.has(origin):
            self._finished_callers.append(taken)
            self._extend_span(work.group(origin.path), origin.path, HEADER, caller.end)
        elif answered or caller.runs:
            # Take the first `RANGES_MAX` ranges between unanswered calls, and leave later calls in
            # the table.
            lo = caller.runs[0].lo if caller.runs else min(answered)
            unanswered = RangeSet(
                (position, position + 1) for position in caller.calls if position not in answered
            )
            ranges = unanswered.gaps(lo, caller.end)[:RANGES_MAX]
            _, hi = ranges[-1]
            taken.drop(hi, caller.end)
            self._partial_calls += [(origin.identity, *positions) for positions in ranges]
            # Each range takes a row of the event. `_extend_span` counts one of them.
            self._event_bytes += ROW_BYTES * (len(ranges) - 1)
            self._extend_span(origin, origin.path, lo, hi)
        else:
            return
        self.callers[origin.path] = taken

    def _extend_span(self, group: object, path: bytes, lo: int, hi: int) -> None:
        """Extend the span of `group` over the positions [lo, hi) of one path."""
        span = (path, lo), (path, hi)
        if (old_span := self._spans.get(group)) is None:
            self._event_bytes += ROW_BYTES + 2 * len(path)
        else:
            span = min(span[0], old_span[0]), max(span[1], old_span[1])
        self._spans[group] = span
        self._event_bytes += ROW_BYTES

    def encode(self) -> bytes:
        """Return the volume's bytes. Any thread may call this."""
        if (script := self.callers.get(SCRIPT.path)) is not None:
            self._first_turn = min(((turn, lo) for lo, _, turn in script.turns()), default=None)
        return msgpack.Encoder().encode(Contents(self.callers, self.lists))

    def event(self, blob: bytes, size: int, table: ActorTable, work: OpenWork) -> ActorsArchived:
        """Return the event for the encoded and stored volume, given the present table and work.

        A finished caller that has begun to run again in the meantime keeps its place in the table.
        """
        finished = []
        calls = list(self._partial_calls)
        for taken in self._finished_callers:
            current = table.callers.get(taken.origin.identity)
            if current is not None and current.end == taken.end and not work.has(taken.origin):
                finished.append(taken.origin.identity)
            else:
                calls.append((taken.origin.identity, 0, taken.end))
        lists = tuple(
            (identity, max(actor_calls) + 1) for identity, actor_calls in self.lists.items()
        )
        spans = tuple(self._spans.values())
        return ActorsArchived(
            blob, size, spans, self._first_turn, tuple(finished), tuple(calls), lists
        )
