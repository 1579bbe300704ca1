"""A simulated version of `grid.api.session.session`, a job process's connection to the peer.

It sends the same messages as the real session, but uses no threads. Both the process that runs a
script and a task that calls `map` use it. It opens stages, sends their arguments in segments
(pickled batches), and reads the results with flow control.

The real session divides submitted calls into segments according to their timing, so the simulation
divides them with a random generator. The items of a `map` don't depend on timing, and are divided
in the same way in every run.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from grid.api.pickling import serialize
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.values import pickle_call
from grid.ipc import segment_format, wire

if TYPE_CHECKING:
    from simulations.doubles.processes import SimChild

CREDIT_BYTES = 4 << 10
"""The number of result bytes that are read before they are reported to the peer for flow control.
It is small so that flow control is exercised even in small jobs.
"""


class TaskFailedError(Exception):
    """The error that a script gets when it reads the result of a failed task."""


class IllegalInstructionError(TaskFailedError):
    """A simulated command has died of SIGILL."""


class SimStage:
    """A group of tasks with one function, and the results that have arrived for them."""

    def __init__(self, session: Session, number: int, ordered: bool) -> None:
        self.session = session
        self.number = number
        self.ordered = ordered
        self.sent = 0
        self.total: int | None = None
        self.held = False
        self.settled = 0
        self._arrived: list[tuple[int, Any]] = []
        self._by_index: dict[int, Any] = {}
        self._news = trio.Event()
        self._credit = 0

    def wake(self) -> None:
        self._news.set()
        self._news = trio.Event()

    # ---- sending ----

    def page(
        self,
        segments: Sequence[tuple[bytes, int]],
        final: bool = False,
        reads: tuple[wire.Read, ...] = (),
    ) -> None:
        """Send `segments` in one message. Each is a pair of its bytes and its number of items."""
        counts = tuple(count for _, count in segments)
        lengths = tuple(len(data) for data, _ in segments)
        first = self.sent
        self.sent += sum(counts)
        if final:
            self.total = self.sent
        self.session.child.say(
            wire.Page(self.number, first, counts, lengths, final=final, reads=reads),
            b"".join(data for data, _ in segments),
        )

    def close(self) -> None:
        """Tell the peer that the stage has no further tasks."""
        self.total = self.sent
        self.session.child.say(wire.Page(self.number, self.total, (), (), final=True))
        self.wake()

    # ---- what arrives ----

    def on_result(self, lo: int, hi: int, data: bytes, skip: int) -> None:
        values = serialize.load_results(data, skip, skip + hi - lo)
        assert len(values) == hi - lo, f"{len(values)} values for the {hi - lo} tasks from {lo} on"
        for index, value in enumerate(values, lo):
            self._settle(index, value)
        self._credit += len(data)
        if self._credit >= CREDIT_BYTES:
            self.session.child.say(wire.Consumed(self.number, self._credit))
            self._credit = 0

    def on_failure(self, message: wire.Failure) -> None:
        self._settle(message.index, TaskFailedError(f"{message.kind}: {message.message}"))

    def on_cancelled(self, lo: int, hi: int) -> None:
        for index in range(lo, hi):
            self._settle(index, TaskFailedError("cancelled"))

    def _settle(self, index: int, value: Any) -> None:
        assert index not in self._by_index, (
            f"task {index} of stage {self.number} was reported twice"
        )
        self._by_index[index] = value
        self._arrived.append((index, value))
        self.settled += 1
        self.wake()

    async def values(self) -> AsyncGenerator[Any, None]:
        """Yield (index, value) for each task. A failed task's value is a TaskFailedError.

        An ordered stage yields by index, and any other stage yields in the order of arrival.
        """
        at = 0
        while self.total is None or at < self.total:
            if self.ordered and at in self._by_index:
                yield at, self._by_index[at]
                at += 1
            elif not self.ordered and at < len(self._arrived):
                yield self._arrived[at]
                at += 1
            else:
                await self._news.wait()
            await self.session.child.gate()

    async def one(self, index: int) -> Any:
        """Wait for the task `index`, and return its value."""
        while index not in self._by_index:
            await self._news.wait()
        await self.session.child.gate()
        return self._by_index[index]

    async def over(self) -> None:
        """Wait until every task has finished, failed or been cancelled."""
        while self.total is None or self.settled < self.total:
            await self._news.wait()


class Session:
    """The stages and requests of one simulated process."""

    def __init__(self, child: SimChild) -> None:
        self.child = child
        self.stages: dict[int, SimStage] = {}
        self.skipped = 0
        """The number of stages that a resumed script has not opened again."""
        self.functions: dict[bytes, int] = {}
        self.on_other: Callable[[Any], None] = lambda message: None
        """The handler of all other messages. `actors.py`, built on the session, assigns it."""
        self.text = ""
        """The text of the latest reply."""
        self._replies: list[wire.Reply | None] = []
        self._news = trio.Event()

    def take(self, message: Any, body: bytes) -> bool:
        """Handle a message from the peer. Return False if it is not meant for a session."""
        match message:
            case wire.Result(number, lo, hi, path):
                data = Path(path).read_bytes() if path else body
                if path:
                    Path(path).unlink(missing_ok=True)
                self.stages[number].on_result(lo, hi, data, message.skip)
            case wire.Failure(number):
                self.stages[number].on_failure(message)
            case wire.Cancelled(number, lo, hi):
                self.stages[number].on_cancelled(lo, hi)
            case wire.Compare():
                self.child.say(wire.Same(message.id, _same(message, body)))
            case wire.Throttle(number, hold):
                self.stages[number].held = hold
                self.stages[number].wake()
            case wire.Reply(number):
                self._replies[number] = message
                self._news.set()
            case _:
                self.on_other(message)
                return False
        return True

    async def ask(self, make: Callable[[int], wire.FromChild], body: bytes = b"") -> str:
        """Send the request that `make` builds from a request number, and wait for the reply.

        Return the path in the reply, which may be empty. Raises TaskFailedError if the reply is an
        error.
        """
        number = len(self._replies)
        self._replies.append(None)
        self.child.say(make(number), body)
        while (reply := self._replies[number]) is None:
            self._news = trio.Event()
            await self._news.wait()
        await self.child.gate()
        if reply.error:
            raise TaskFailedError(reply.error)
        self.text = reply.text
        return reply.path

    def open(
        self,
        function: bytes,
        name: str,
        ordered: bool,
        options: wire.Options | None = None,
        place: tuple[int, int] | None = None,
    ) -> SimStage:
        """Open and return a new stage that has no tasks yet."""
        child = self.child
        fn = self.functions.get(function)
        if fn is None:
            fn = self.functions[function] = len(self.stages)
            child.say(wire.Define(fn, name), function)
        number = self.skipped + len(self.stages)
        stage = self.stages[number] = SimStage(self, number, ordered)
        parent_stage, parent_index, _ = child.task
        child.say(
            wire.Stage(
                number,
                fn,
                name,
                ordered,
                options or wire.Options(),
                parent_stage,
                parent_index,
                place=place,
            )
        )
        return stage

    async def finish(self) -> None:
        """Wait for all stages, as at a script's end."""
        for stage in list(self.stages.values()):
            await stage.over()


def _same(question: wire.Compare, body: bytes) -> tuple[tuple[int, int], ...]:
    """Return the ranges of tasks whose arguments are equal in the two segments in `body`."""
    old = serialize.load_segment(body[: question.old_bytes]).items
    new = serialize.load_segment(body[question.old_bytes :]).items
    return tuple(
        (question.first + at, question.first + at + 1)
        for at in range(question.count)
        if old[at] == new[at]
    )


def segment(items: Sequence[Any], kind: int = segment_format.ONE) -> tuple[bytes, int]:
    """Pickle `items` as the real API does. Return the segment and the number of items."""
    writer = serialize.SegmentWriter(kind)
    for item in items:
        if kind == segment_format.CALL:
            writer.add_pickled(pickle_call((item,), None, ClassTable()))
        else:
            writer.add(item)
    parts, _ = writer.finish()
    return b"".join(bytes(part) for part in parts), len(items)
