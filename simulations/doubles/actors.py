"""Simulates an actor and its callers, with the messages of `grid.api.actors`.

The actor is a desk that hands out numbered tickets, and each call draws the next one. If every call
takes effect once, and no caller keeps an answer that the desk has forgotten, a job's tickets are
exactly 0, 1, 2 and so on. A caller passes its last ticket with its next call, so the leader would
also notice a rerun that got another answer.
"""

from __future__ import annotations

from collections import deque
from contextlib import aclosing
from pathlib import Path
from typing import Any, NoReturn

import trio
from blake3 import blake3

from grid.ipc import wire
from simulations.doubles.session import Session, TaskFailedError, segment
from simulations.programs import CHILDREN, DRAWS, Function

DESK = Function("desk", 0.001)
STORED_EVERY = 7
"""One in this many calls and snapshots is stored as a blob."""
SAVE_EVERY = 25
"""The number of calls between two snapshots of the desk."""


class Drawing:
    """The calls that one simulated process makes to the desk, or the desk itself."""

    def __init__(self, session: Session) -> None:
        self.calls = 0
        """The number of calls that the running script or task has made."""
        self._session = session
        self._child = session.child
        self._answers: dict[int, wire.Parcel] = {}
        self._ahead: dict[int, tuple[bytes, wire.Parcel]] = {}
        self._inbox: deque[Any] = deque()
        self._news = trio.Event()
        self._is_stalled = False
        session.on_other = self._take

    def _take(self, message: Any) -> None:
        if isinstance(message, wire.ActorAnswers):
            self._answers.update(message.answers)
        elif isinstance(message, wire.ActorAhead):
            self._ahead.update(enumerate(message.calls, message.first))
        elif isinstance(message, wire.ActorStalled):
            self._is_stalled = True
            self._child.say(wire.Waiting(blocked=True))
        elif isinstance(message, wire.ActorStart | wire.ActorWork):
            self._inbox.append(message)
        self._news.set()

    async def _wait(self) -> None:
        self._news = trio.Event()
        await self._news.wait()
        await self._child.gate()

    @property
    def _caller(self) -> wire.Caller:
        return *self._child.task[:2], -1

    async def _pack(self, number: int) -> wire.Parcel:
        data = str(number).encode()
        if number % STORED_EVERY:
            return wire.Parcel(data)
        data += f" {self._child.rng.getrandbits(64)}".encode()
        await self._session.ask(wire.Put, data)
        return wire.Parcel(wire.STORED_PARCEL, ((blake3(data).digest(), len(data)),))

    async def _unpack(self, parcel: wire.Parcel) -> int:
        for blob, size in parcel.blobs:
            path = await self._session.ask(lambda at: wire.Fetch(at, blob.hex(), size))  # noqa: B023
            return int(Path(path).read_bytes().split()[0])  # noqa: ASYNC240
        return int(parcel.data)

    # ---- callers ----

    async def create(self) -> int:
        """Make a desk, and return its identity."""
        session, position = self._session, self.calls
        self.calls += 1
        await session.ask(lambda at: wire.Need(at, "actors"))
        self._child.say(wire.Define(-1, DESK.name), DESK.dump())
        options, arguments = wire.Options(), segment([0])[0]
        await session.ask(
            lambda at: wire.ActorCreate(
                at,
                self._caller,
                position,
                -1,
                options,
                stateless=False,
                digest=b"",
                arguments=arguments,
                blobs=(),
            )
        )
        return int(session.text, 16)

    async def draw(self, desk: int, last: int) -> int:
        """Return the desk's next ticket. `last` is any number that a rerun would pass too."""
        position, call = self.calls, (str(last).encode(), await self._pack(last))
        self.calls += 1
        digest, recorded = self._ahead.pop(position, (None, wire.ANSWERED_AHEAD))
        if digest == call[0] and not call[1].blobs:
            self._answers[position], call = recorded, (digest, wire.ANSWERED_AHEAD)
        self._child.say(wire.ActorCalls(self._caller, desk.to_bytes(12), position, (call,)))
        while position not in self._answers:
            await self._wait()
        if self._is_stalled:
            self._is_stalled = False
            self._child.say(wire.Waiting(blocked=False))
        answer = self._answers.pop(position)
        if answer.error:
            raise TaskFailedError(answer.error[2])
        return int(answer.data)

    async def task(self, function: Function, argument: int) -> Any:
        """Run a task of the function "desk", "draw" or "delegate", and return its tickets.

        The argument of the last two is the desk's identity times 1,000, plus the task's number.
        """
        self.calls = 0
        if function == DESK:
            await self._serve()
        if function.name == "delegate":
            return await self._delegate(Function("draw", function.mean_s), argument)
        tickets = [argument % 1000]
        for number in range(DRAWS):
            # The task ends right after an answer, so its result may well outlive that answer.
            await self._child.work(function.seconds(argument + number) / DRAWS)
            tickets.append(await self.draw(argument // 1000, tickets[-1]))
        return tickets[1:]

    async def _delegate(self, function: Function, argument: int) -> list[int]:
        """Run two equal maps, whose tasks draw tickets. This task never calls the desk itself."""
        tickets: list[int] = []
        self._child.say(wire.Waiting(blocked=True))
        for position in range(2):
            stage = self._session.open(
                function.dump(), function.name, ordered=True, place=(-1, position)
            )
            stage.page([segment([argument] * (CHILDREN // 2))], final=True)
            async with aclosing(stage.values()) as values:
                async for _, value in values:
                    if isinstance(value, TaskFailedError):
                        raise value
                    tickets += value
        self._child.say(wire.Waiting(blocked=False))
        return tickets

    # ---- the desk ----

    async def _next(self) -> Any:
        while not self._inbox:
            await self._wait()
        return self._inbox.popleft()

    async def _serve(self) -> NoReturn:
        child = self._child
        child.say(wire.ActorServe(self._caller))
        while not isinstance(start := await self._next(), wire.ActorStart):
            pass
        child.say(wire.Waiting(blocked=True))
        ticket = await self._unpack(start.snapshot) if start.snapshot is not None else 0
        while True:
            work: wire.ActorWork = await self._next()
            for arguments, recorded in work.calls:
                await self._unpack(arguments)
                await child.work(DESK.mean_s)
                answer = wire.Parcel(str(ticket).encode())
                if recorded not in (None, answer):
                    child.say(wire.ActorFailed(f"the desk gave {answer}, not {recorded}"))
                child.say(wire.ActorDone((answer,)))
                ticket += 1
                if ticket % SAVE_EVERY == 0:
                    child.say(wire.ActorSnapshot(await self._pack(ticket)))
            if work.save:
                child.say(wire.ActorSnapshot(await self._pack(ticket)))
