"""Simulates the child processes of a peer, in virtual time.

A worker runs tasks, and a driver runs a test program in place of a user's script.
"""

from __future__ import annotations

import contextlib
import json
import pickle
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import aclosing
from pathlib import Path
from typing import Any, NoReturn

import trio
from blake3 import blake3

from grid.api.pickling import serialize
from grid.ipc import segment_format, wire
from grid.ipc.attempts import Cause
from grid.ipc.verification import PROBED
from grid.protocol.traits import Trait
from grid.worker import result_hashes
from simulations.doubles import dependents, long_tasks
from simulations.doubles.actors import Drawing
from simulations.doubles.processes import SimChild
from simulations.doubles.session import (
    IllegalInstructionError,
    Session,
    SimStage,
    TaskFailedError,
    segment,
)
from simulations.doubles.sources import here
from simulations.programs import (
    FILE_BYTES,
    IMPURE,
    PART_OFFSET,
    PROGRAMS,
    ROUND,
    WRITES_EVERY,
    Function,
    Node,
    file_of,
    input_of,
    value_of,
)

FLUSH_S = 0.01
"""Like a real worker, a simulated worker reports its results once they are this old."""
SEGMENT_ITEMS = 8
"""The number of a map's items in one segment (a block of pickled arguments). It is small, so that
even small jobs have many segments.
"""
PAGE_SEGMENTS = 4
BURST_MAX = 5
"""The most submitted calls in one page, the message in which a driver sends calls to the peer."""
NO_NETWORK = "the network can't be reached"
"""The error of a task on a host that `fails_tasks`. No program catches it."""


class UncaughtError(Exception):
    """Ends a simulated script with status 1."""


# ---- workers ----

Spoil = Callable[[wire.Setup, int, int], int]
"""Takes a task's number and value, and returns the value that its worker reports."""


class _Worker:
    def __init__(self, child: SimChild, setup: wire.Setup, spoil: Spoil) -> None:
        self.setup = setup
        self.spoil = spoil
        self.spool = setup.spool
        self.child = child
        self.session = Session(child)
        self.drawing = Drawing(self.session)
        self.functions: dict[int, Function] = {}
        self.runs: deque[tuple[wire.Run, bytes]] = deque()
        self.news = trio.Event()

    def take(self, message: Any, body: bytes) -> None:
        """Handle one message from the peer."""
        match message:
            case wire.Function(fn):
                self.functions[fn] = Function.load(body)
            case wire.Forget(fn):
                del self.functions[fn]
            case wire.Run():
                self.runs.append((message, body))
                self.news.set()
            case wire.Stop():
                self.child.terminate()
            case wire.Revoke(bundle):
                for entry in self.runs:
                    if entry[0].bundle == bundle:
                        self.runs.remove(entry)
                        self.child.say(wire.Returned(bundle))
                        break
            case _:
                self.session.take(message, body)

    async def serve(self) -> NoReturn:
        while True:
            if self.runs:
                await self._run(*self.runs.popleft())
            else:
                self.news = trio.Event()
                await self.news.wait()

    async def _run(self, run: wire.Run, body: bytes) -> None:
        child = self.child
        kept, last = child.recalled
        if kept != run.bundle <= last:
            child.say(wire.Returned(run.bundle))
            return
        child.begun = run.bundle
        data = _read(run.path) if run.path else body
        loaded = serialize.load_segment(data)
        items = loaded.items[run.lo - run.first : run.hi - run.first]
        assert len(items) == run.hi - run.lo, "the batch has the wrong number of arguments"
        function = self.functions[run.fn]
        done: list[Any] = []
        lo, since_s, spent_s = run.lo, trio.current_time(), 0.0
        for index, item in enumerate(items, run.lo):
            if index > run.lo and run.bundle <= child.recalled[1]:
                if done:
                    child.say(
                        wire.Done(run.bundle, lo, index, int(spent_s * 1e6), final=False),
                        self._pack(run, done),
                    )
                child.say(wire.Returned(run.bundle, index))
                break
            argument = item[0][0] if loaded.kind == segment_format.CALL else item
            child.task = (run.stage, index, run.attempt)
            child.cell = (index, int(trio.current_time() * 1e9))
            began_s = trio.current_time()
            if function.name == "long":
                child.say(wire.Slow(run.bundle, index, "", 0, has_ended=False))
            try:
                value = await self._task(function, argument)
            except (TaskFailedError, OSError) as error:
                if done:
                    child.say(
                        wire.Done(run.bundle, lo, index, int(spent_s * 1e6), final=False),
                        self._pack(run, done),
                    )
                    done, spent_s = [], 0.0
                final = index + 1 == run.hi
                elapsed_us = int((trio.current_time() - began_s) * 1e6)
                is_sigill = isinstance(error, IllegalInstructionError)
                cause = Cause.ILLEGAL_INSTRUCTION if is_sigill else Cause.ERROR
                texts = "raised", "ValueError", str(error), ""
                child.say(wire.Failed(run.bundle, index, *texts, elapsed_us, final, cause=cause))
                lo, since_s = index + 1, trio.current_time()
                continue
            done.append(self.spoil(self.setup, index, value))
            spent_s += trio.current_time() - began_s
            if trio.current_time() - since_s >= FLUSH_S or index + 1 == run.hi:
                child.say(
                    wire.Done(run.bundle, lo, index + 1, int(spent_s * 1e6), index + 1 == run.hi),
                    self._pack(run, done),
                )
                done, lo, since_s, spent_s = [], index + 1, trio.current_time(), 0.0
        child.cell = (-1, 0)

    def _pack(self, run: wire.Run, values: list[Any]) -> bytes:
        if self.setup.verify:
            return result_hashes.join(
                [pickle.dumps(value, 5) for value in values], PROBED if run.probe else 0
            )
        return b"".join(bytes(part) for part in serialize.dump_results(values))

    async def _task(self, function: Function, argument: int) -> int:
        child = self.child
        if function.name in ("desk", "draw", "delegate"):
            return await self.drawing.task(function, argument)  # type: ignore[no-any-return]
        if function.name == "long":
            await long_tasks.run(self.session, self.setup, function, argument)
        else:
            await child.work(function.seconds(argument))
        if getattr(here.get(), "fails_tasks", False):
            raise TaskFailedError(NO_NETWORK)
        if function.fails(argument):
            raise TaskFailedError(f"argument {argument} is odd")
        data = function.stored(argument)
        if function.name == "store":
            await self.session.ask(wire.Put, data)
        elif function.name == "load":
            path = await self.session.ask(
                lambda number: wire.Fetch(number, blake3(data).hexdigest(), len(data))
            )
            assert _read(path) == data
        elif function.name == "scan":
            await self._scan(argument)
        elif function.name == "pass":
            if argument >= ROUND:
                await self._read_part(argument - ROUND)
            await self.session.ask(wire.Put, file_of(argument))
        children = function.children(argument)
        if not children:
            return function.value(argument)
        stage = self.session.open(function.child.dump(), function.child.name, ordered=True)
        stage.page([segment(children)], final=True)
        child.say(wire.Waiting(blocked=True))
        total = 0
        async with aclosing(stage.values()) as values:
            async for _, value in values:
                if isinstance(value, TaskFailedError):
                    raise value
                total += value
        child.say(wire.Waiting(blocked=False))
        return total

    async def _scan(self, argument: int) -> None:
        ask = self.session.ask
        path = await ask(lambda number: wire.OpenInput(number, f"{argument}.bin"))
        assert _read(path) == input_of(argument)
        if argument % WRITES_EVERY == 0:
            written = f"{self.spool}/file-{self.child.rng.getrandbits(64)}"
            await trio.Path(written).write_bytes(file_of(argument))
            await ask(lambda number: wire.Need(number, Trait.OUTPUTS))
            await ask(lambda number: wire.Put(number, written, file_of=self.child.task[1]))

    async def _read_part(self, argument: int) -> None:
        into = f"{self.spool}/part-{self.child.rng.getrandbits(64)}"
        part = PART_OFFSET, FILE_BYTES - PART_OFFSET
        path = await self.session.ask(
            lambda number: wire.Fetch(number, _blob_of(argument), FILE_BYTES, (), *part, into)
        )
        try:
            assert _read(path) == file_of(argument)[PART_OFFSET if path == into else 0 :]
        except FileNotFoundError:  # another copy of this task has finished
            raise TaskFailedError("the file was discarded") from None


def _blob_of(argument: int) -> str:
    return blake3(file_of(argument)).hexdigest()


def _hint(function: Function, argument: int) -> tuple[str, int, bool, tuple[()]] | None:
    """Return a task's `wire.Read` without the task's number, or None if it reads no file."""
    if function.name == "scan":
        data = input_of(argument)
        return blake3(data).hexdigest(), len(data), True, ()
    if function.name == "pass" and argument >= ROUND:
        return _blob_of(argument - ROUND), FILE_BYTES - PART_OFFSET, False, ()
    return None


async def worker(
    child: SimChild, setup: wire.Setup, spoil: Spoil = lambda setup, task, value: value
) -> int:
    """A worker process."""
    this = _Worker(child, setup, spoil)
    child.take_in(this.take)
    return await this.serve()


# ---- the driver ----


class _Driver:
    """Implements the `Script` interface by sending the program's calls to the peer."""

    def __init__(
        self,
        child: SimChild,
        setup: wire.Setup,
        nursery: trio.Nursery,
        tasks: int,
        mean_s: float,
        got: Callable[[bool], None] | None,
    ) -> None:
        self.got = got
        self.tasks = tasks
        self.mean_s = mean_s
        self._nursery = nursery
        self._child = child
        self._folder = Path(setup.workdir)
        self.session = Session(child)
        self._drawing = Drawing(self.session)
        self._first_call = 0

    async def map(
        self, function: Function, arguments: Iterable[int], ordered: bool = True
    ) -> AsyncGenerator[int | None, None]:
        options = wire.Options(pure=False) if function.name in IMPURE else None
        stage = self.session.open(function.dump(), function.name, ordered, options)
        listed = list(arguments)
        self._nursery.start_soon(self._feed, stage, function, listed)
        async with contextlib.aclosing(stage.values()) as values:
            async for index, value in values:
                yield self._checked(stage, index, function, listed[index], value)

    def _checked(
        self, stage: SimStage, index: int, function: Function, argument: int, value: Any
    ) -> int | None:
        """Check that a result which the script receives is the right one for its task."""
        if isinstance(value, TaskFailedError) and NO_NETWORK in str(value):
            raise UncaughtError(NO_NETWORK)
        if isinstance(value, TaskFailedError) and "signal 4" in str(value):
            raise UncaughtError(str(value))
        found = None if isinstance(value, TaskFailedError) else value
        wanted = value_of(function, argument)
        if self.got is not None:
            self.got(found == wanted)
        elif found != wanted:
            why = AssertionError(
                f"{function.name}({argument}), task {index} of stage {stage.number}, is {wanted}, not {value!r}"
            )
            self._child.broken(why)
        return found

    async def _feed(self, stage: SimStage, function: Function, arguments: list[int]) -> None:
        segments = [
            segment(arguments[at : at + SEGMENT_ITEMS])
            for at in range(0, len(arguments), SEGMENT_ITEMS)
        ]
        for at in range(0, len(segments), PAGE_SEGMENTS):
            await self._child.work(0.002)
            reads = tuple(
                (task, *read)
                for task, argument in enumerate(
                    arguments[stage.sent : stage.sent + PAGE_SEGMENTS * SEGMENT_ITEMS], stage.sent
                )
                if (read := _hint(function, argument))
            )
            stage.page(
                segments[at : at + PAGE_SEGMENTS],
                final=at + PAGE_SEGMENTS >= len(segments),
                reads=reads,
            )
        if not segments:
            stage.close()

    async def submit_all(self, function: Function, bursts: list[list[int]]) -> list[int | None]:
        stage = self.session.open(function.dump(), function.name, ordered=False)
        where: dict[int, int] = {}

        async def thread(arguments: list[int]) -> None:
            rng = self._child.rng
            at = 0
            while at < len(arguments):
                await self._child.work(rng.random() * 0.01)
                burst = arguments[at : at + rng.randint(1, BURST_MAX)]
                for offset, argument in enumerate(burst):
                    where[argument] = stage.sent + offset
                stage.page([segment(burst, segment_format.CALL)])
                at += len(burst)

        async with trio.open_nursery() as nursery:
            for arguments in bursts:
                nursery.start_soon(thread, arguments)
        stage.close()
        return [
            self._checked(
                stage, where[argument], function, argument, await stage.one(where[argument])
            )
            for burst in bursts
            for argument in burst
        ]

    async def desk(self) -> int:
        return await self._drawing.create()

    async def tickets(self, desk: int, function: Function, count: int) -> AsyncIterator[int]:
        stage = self.session.open(function.dump(), function.name, ordered=False)
        self._nursery.start_soon(
            self._feed, stage, function, [*range(desk * 1000, desk * 1000 + count)]
        )
        async with aclosing(stage.values()) as values:
            async for _, drawn in values:
                if isinstance(drawn, TaskFailedError):
                    self._child.broken(
                        AssertionError(f"a task of {function.name} has failed: {drawn}")
                    )
                    return
                for ticket in (*drawn, await self._drawing.draw(desk, drawn[0])):
                    yield ticket

    def graph(self, nodes: list[Node]) -> AsyncIterator[tuple[int, int | None]]:
        return dependents.graph(self.session, self._nursery, nodes)

    def discard(self, arguments: Iterable[int]) -> None:
        self._child.say(wire.Discard(tuple(map(_blob_of, arguments))))

    def say(self, text: str, fd: int = 1) -> None:
        self._child.write(fd, f"{text}\n".encode())

    def leave(self, name: str, data: bytes) -> None:
        (self._folder / name).write_bytes(data)

    async def receive(self, name: str, argument: int) -> None:
        blob = _blob_of(argument)
        self.leave(name, _read(await self.session.ask(lambda n: wire.Fetch(n, blob, FILE_BYTES))))

    async def think(self, seconds: float) -> None:
        await self._child.work(seconds)

    async def resume(self, state: list[int]) -> list[int]:
        path = await self.session.ask(wire.Resume)
        self._first_call = self._drawing.calls
        if path:
            *state, stages, self._drawing.calls = json.loads(_read(path))
            self.session.skipped = stages - len(self.session.stages)
        return state

    async def checkpoint(self, state: list[int], stored: Iterable[int] = ()) -> None:
        blobs = tuple(blake3(Function("store", 0).stored(argument)).digest() for argument in stored)
        self.session.functions.clear()
        calls = self._first_call, self._drawing.calls
        saved = [*state, self.session.skipped + len(self.session.stages), calls[1]]
        await self.session.ask(
            lambda number: wire.Checkpoint(number, blobs, (), calls), json.dumps(saved).encode()
        )


async def driver(
    child: SimChild, setup: wire.Setup, got: Callable[[bool], None] | None = None
) -> int:
    """Run a driver process. Its script file holds the name and the size of a test program.

    `got` is called for each result, with True if the result is right. If `got` is None, a wrong
    result fails the simulation.
    """
    program, tasks, mean_s = json.loads(_read(setup.script))
    async with trio.open_nursery() as nursery:
        script = _Driver(child, setup, nursery, tasks, mean_s, got)

        def take(message: Any, body: bytes) -> None:
            if isinstance(message, wire.Stop):
                child.terminate()
            else:
                script.session.take(message, body)

        child.take_in(take)
        await child.work(0.02)
        status = 0
        try:
            await PROGRAMS[program](script)
        except* (UncaughtError, OSError) as errors:
            script.say(str(errors.exceptions[0]), fd=2)
            status = 1
        if status:
            nursery.cancel_scope.cancel()
        else:
            await script.session.finish()
    return status


def _read(path: str) -> bytes:
    return Path(path).read_bytes()


MAINS = {"worker": worker, "driver": driver}
