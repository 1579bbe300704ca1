"""The small, deterministic scripts that simulated jobs run.

A program is a coroutine that uses the `Script` interface. The same coroutine runs on the simulated
grid and, through `serial`, without a grid. Both runs must print the same bytes and write the same
files.

A task's value and duration depend only on its function and its argument. Only the programs
"arrivals" and "pipeline" print in the order in which unordered results arrive. In "tickets", an
actor decides which task gets which value.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Protocol

FAILS_EVERY = 37
"""One in this many tasks of the function "odd" raises an exception."""
WRITES_EVERY = 7
"""One in this many tasks of the function "scan" writes a large file."""
BULK_BYTES = 500_000
"""The size of the integer that the functions "bulk", "frame" and "export" return."""
EVEN = ("nap", "once", "frame", "export")
"""The functions whose tasks all take the same time."""
IMPURE = ("once", "export")
"""The functions that are mapped with `pure=False`."""
ROUND_TASKS = 6
"""The number of tasks in each map of the program "rounds"."""
FILE_BYTES = 1_200_000
"""The size of the file that a task of the function "pass" stores. The task that reads the file
skips its first `PART_OFFSET` bytes.
"""
PART_OFFSET = 1000
ROUND = 1000
"""The task with the argument n + ROUND reads the file that the task with the argument n stored."""
CHILDREN = 4
"""The number of subtasks that a task of the function "nest" or "delegate" starts."""
DRAWS = 3
"""The number of tickets that a task of the function "draw" gets from the actor."""


@dataclass(frozen=True)
class Function:
    """A simulated task function. `name` selects its behaviour, and `mean_s` is its mean
    duration.
    """

    name: str
    mean_s: float

    def dump(self) -> bytes:
        """Serialize the function, in place of a pickle."""
        return json.dumps(["sim", self.name, self.mean_s]).encode()

    @classmethod
    def load(cls, data: bytes) -> Function:
        _, name, mean_s = json.loads(data)
        return cls(name, mean_s)

    def _hash(self, argument: int, what: str) -> int:
        return int.from_bytes(
            hashlib.blake2b(f"{what}/{self.name}/{argument}".encode(), digest_size=6).digest(),
            "big",
        )

    def seconds(self, argument: int) -> float:
        """Return a task's duration, which is exponentially distributed up to five times the
        mean. Each task of an `EVEN` function takes exactly the mean.
        """
        if self.name in EVEN:
            return self.mean_s
        chance = (self._hash(argument, "time") + 1) / (1 << 48)
        return min(-math.log(chance), 5.0) * self.mean_s

    def fails(self, argument: int) -> bool:
        """Return whether the task with this argument raises an exception."""
        return self.name == "odd" and argument % FAILS_EVERY == 5

    def children(self, argument: int) -> list[int]:
        """Return the arguments of the task's subtasks."""
        return [argument * 31 + n for n in range(CHILDREN)] if self.name == "nest" else []

    @property
    def child(self) -> Function:
        """The function that subtasks run."""
        return Function("mix", self.mean_s / 2)

    def stored(self, argument: int) -> bytes:
        """Return the data that a task of the function "store" stores, and a task of "load"
        reads.
        """
        return f"stored by task {argument}\n".encode() * 100

    def value(self, argument: int) -> int:
        """Return the result of a task that has no subtasks."""
        if self.name in ("bulk", "frame", "export"):
            return int.from_bytes(
                hashlib.shake_128(str(argument).encode()).digest(BULK_BYTES), "big"
            )
        return self._hash(argument, "value") % 1_000_003


def file_of(argument: int) -> bytes:
    """Return the content of the file that a task of the function "pass" or "scan" stores."""
    return hashlib.shake_128(str(argument).encode()).digest(FILE_BYTES // 400) * 400


def input_of(argument: int) -> bytes:
    """Return the input file that a task of the function "scan" reads. Some have several chunks."""
    size = FILE_BYTES if argument % 9 == 0 else FILE_BYTES // 20
    return hashlib.shake_128(f"input {argument}".encode()).digest(size)


def value_of(function: Function, argument: int) -> int | None:
    """Return a task's result in a serial run, or None if the task raises."""
    if function.fails(argument):
        return None
    children = function.children(argument)
    if children:
        return sum(function.child.value(child) for child in children)
    return function.value(argument)


@dataclass(frozen=True)
class Node:
    """A call in a graph of calls. It depends on the calls whose positions are in `after`."""

    function: Function
    base: int
    after: tuple[int, ...] = ()

    def argument(self, values: list[int | None]) -> int | None:
        """Return the call's argument, given its dependencies' values, or None if one has failed."""
        return None if None in values else self.base + sum(value or 0 for value in values)


class Script(Protocol):
    """The operations that a program can use."""

    tasks: int
    mean_s: float

    def map(
        self, function: Function, arguments: Iterable[int], ordered: bool = True
    ) -> AsyncGenerator[int | None, None]:
        """Yield the tasks' results, in order or as they arrive, with None for a task that raised.

        The map starts when the first result is requested.
        """

    async def submit_all(self, function: Function, bursts: list[list[int]]) -> list[int | None]:
        """Submit calls one by one, with one thread per burst. Return the results in burst order."""

    async def desk(self) -> int:
        """Make an actor that hands out tickets (see `doubles/actors.py`), and return its id."""

    def tickets(self, desk: int, function: Function, count: int) -> AsyncIterator[int]:
        """Yield the tickets of `count` tasks as they arrive, and draw one more for each."""

    def graph(self, nodes: list[Node]) -> AsyncIterator[tuple[int, int | None]]:
        """Submit calls with futures as arguments. Yield each call's position and its result as it
        ends, with None if the call or one of its dependencies has failed.
        """

    def discard(self, arguments: Iterable[int]) -> None:
        """Discard the files that the tasks of "pass" with these arguments have stored."""

    def say(self, text: str, fd: int = 1) -> None:
        """Print a line."""

    def leave(self, name: str, data: bytes) -> None:
        """Write a file to the working folder."""

    async def receive(self, name: str, argument: int) -> None:
        """Put the large file that a task of "scan" has written into the working folder."""

    async def think(self, seconds: float) -> None:
        """Spend time in the script itself."""

    async def resume(self, state: list[int]) -> list[int]:
        """Simulate `grid.resume`."""

    async def checkpoint(self, state: list[int], stored: Iterable[int] = ()) -> None:
        """Simulate `grid.checkpoint`. The state includes the blobs of the "store" tasks in
        `stored`.
        """


async def sums(script: Script) -> None:
    """A map, read in order, with a line now and then."""
    total = 0
    at = 0
    async for value in script.map(Function("mix", script.mean_s), range(script.tasks)):
        total += value or 0
        at += 1
        if at % max(1, script.tasks // 8) == 0:
            script.say(f"{at} done, sum {total}")
    script.say(f"total {total}")


async def naps(script: Script) -> None:
    """A map of tasks that all take the same time."""
    values = script.map(Function("nap", script.mean_s), range(script.tasks))
    script.say(f"total {sum([value or 0 async for value in values])}")


async def loop(script: Script) -> None:
    """Twenty maps like that of `naps`, one after another."""
    for _ in range(20):
        await naps(script)


async def once(script: Script) -> None:
    """Like `naps`, but with `pure=False`, so that no late task gets a second copy."""
    values = script.map(Function("once", script.mean_s), range(script.tasks))
    script.say(f"total {sum([value or 0 async for value in values])}")


async def alone(script: Script) -> None:
    """A script that makes no calls."""
    script.say("begun")
    await script.think(script.mean_s)
    script.say("done")


async def bulk(script: Script, name: str = "bulk") -> None:
    """A map with large results."""
    total = 0
    async for value in script.map(Function(name, script.mean_s), range(script.tasks)):
        total = (total + (value or 0)) % 1_000_003
    script.say(f"total {total}")


async def chain(script: Script) -> None:
    """An unordered map that feeds a second one."""
    first = Function("mix", script.mean_s)
    found = sorted(
        [value or 0 async for value in script.map(first, range(script.tasks // 2), ordered=False)]
    )
    script.say(f"first {len(found)}, sum {sum(found)}")
    second = Function("fold", script.mean_s)
    total = 0
    async for value in script.map(second, found[: script.tasks - script.tasks // 2], ordered=False):
        total += value or 0
    script.say(f"second {total}")


async def arrivals(script: Script) -> None:
    """Print an unordered map's results as they arrive, so that two runs soon differ."""
    async for value in script.map(
        Function("mix", script.mean_s), range(script.tasks), ordered=False
    ):
        script.say(f"{value}")


async def eager(script: Script) -> None:
    """An unordered map: it uses each value as soon as the grid lets it."""
    values = script.map(Function("mix", script.mean_s), range(script.tasks), ordered=False)
    script.say(f"sum {sum([value or 0 async for value in values])}")


async def threads(script: Script) -> None:
    """Calls submitted one by one from two threads."""
    function = Function("call", script.mean_s)
    half = script.tasks // 2
    values = await script.submit_all(function, [list(range(half)), list(range(half, script.tasks))])
    script.say(f"sum {sum(value or 0 for value in values)}")


async def pipeline(script: Script) -> None:
    """Run interleaved chains of dependent calls, in which some calls join two chains and some fail.
    Print the results as they arrive, so that a replay must keep their order.
    """
    width, nodes = 8, []
    for number in range(script.tasks):
        after = [number - width]
        if number % 5 == 0:
            after.append(number - width - 1)
        function = Function("odd" if number % 3 == 0 else "call", script.mean_s)
        nodes.append(Node(function, number * 10**7, tuple(each for each in after if each >= 0)))
    failed = 0
    async for number, value in script.graph(nodes):
        if value is None:
            failed += 1
        else:
            script.say(f"{number}: {value}")
    script.say(f"{failed} failed")


async def nested(script: Script) -> None:
    """Tasks that call map."""
    total = 0
    async for value in script.map(
        Function("nest", script.mean_s), range(max(1, script.tasks // (CHILDREN + 1)))
    ):
        total += value or 0
    script.say(f"nested {total}")


async def shuffle(script: Script) -> None:
    """Run three rounds of tasks. Each task reads part of a file from the previous round, and stores
    a new file.
    """
    before = range(0)
    for first in range(0, 3 * ROUND, ROUND):
        arguments = range(first, first + script.tasks // 3)
        total = sum(
            [value or 0 async for value in script.map(Function("pass", script.mean_s), arguments)]
        )
        script.discard(before)
        script.say(f"round {first // ROUND}: {total}")
        before = arguments


async def files(script: Script) -> None:
    """Run a map in which each task reads one input file, and some tasks write a large file."""
    at = 0
    async for value in script.map(Function("scan", script.mean_s), range(script.tasks)):
        script.leave(f"{at}.txt", f"{value}\n".encode())
        if at % WRITES_EVERY == 0:
            await script.receive(f"{at}.out", at)
        at += 1
    script.say(f"{at} scanned")


async def refs(script: Script) -> None:
    """Run a map that stores data and then a map that reads it, with a pause after each."""
    for name in ("store", "load"):
        total = 0
        async for value in script.map(Function(name, script.mean_s), range(script.tasks // 2)):
            total += value or 0
        script.say(f"{name} {total}")
        await script.think(2.0)


async def mixed(script: Script) -> None:
    """Combine several maps, pauses in the script, failing tasks, stderr and an output file."""
    total = 0
    for stage in range(3):
        function = Function("odd", script.mean_s)
        base = stage * script.tasks
        async for value in script.map(
            function, range(base, base + max(1, script.tasks // 3)), ordered=stage != 1
        ):
            total += 1 if value is None else value
        script.say(f"stage {stage}: {total}")
        script.say(f"warning {stage}", fd=2)
        await script.think(0.2)
    script.leave("report.txt", f"{total}\n".encode())
    script.say("done")


async def rounds(script: Script) -> None:
    """Run two loops with checkpoints, each preceded by other calls. Each iteration reads the data
    that the previous iteration stored.
    """

    async def add(name: str, arguments: range, ordered: bool = True) -> int:
        return sum(
            [
                value or 0
                async for value in script.map(Function(name, script.mean_s), arguments, ordered)
            ]
        )

    def batch(number: int) -> range:
        return range(number * ROUND_TASKS, (number + 1) * ROUND_TASKS)

    count = max(1, script.tasks // (6 * ROUND_TASKS))
    for begin in (0, count + 1):
        script.say(f"before {await add('store', batch(begin), ordered=False)}")
        first, total = await script.resume([begin, 0])
        for number in range(first, begin + count):
            total += await add("load", batch(number), ordered=False)
            script.say(f"round {number}: {total}")
            total += await add("nest", range(number, number + 1)) + await add(
                "store", batch(number + 1)
            )
            script.say(f"stored {number}: {total}", fd=1 + number % 2)
            await script.checkpoint([number + 1, total], batch(number + 1))
        script.say(f"after {total + await add('load', batch(begin + count))}")


async def long(script: Script) -> None:
    """A map of tasks that save checkpoints. Each argument occurs twice."""
    arguments = [task // 2 for task in range(script.tasks)]
    async for value in script.map(Function("long", script.mean_s), arguments):
        script.say(f"{value}")


async def tickets(script: Script) -> None:
    """Print an actor's tickets as they arrive, before, in and after a loop with checkpoints."""
    desk = await script.desk()

    async def show(name: str, count: int) -> None:
        async for ticket in script.tickets(desk, Function(name, script.mean_s), max(1, count)):
            script.say(f"{ticket}")

    await show("draw", script.tasks // 6)
    (first,) = await script.resume([0])
    for number in range(first, 3):
        await show("draw", script.tasks // 6)
        await show("delegate", script.tasks // (12 * CHILDREN))
        await script.checkpoint([number + 1])
    await show("draw", script.tasks // 12)


async def optimiser(script: Script) -> None:
    """Make a long log without checkpoints: many small maps, futures and calls to an actor.

    Each round's arguments depend on all earlier results, so a replay that supplies one wrong result
    changes every later line. The first map is read only at the end, so it stays open throughout.
    """
    desk, best = await script.desk(), 0
    async with aclosing(script.map(Function("fold", script.mean_s), range(3))) as early:
        first = await anext(early)
        for number in range(script.tasks // 2):
            values: list[int | None]
            if number % 10 == 9:
                values = [
                    each async for each in script.tickets(desk, Function("draw", script.mean_s), 1)
                ]
            elif number % 3 == 2:
                values = await script.submit_all(
                    Function("call", script.mean_s), [[best], [best + 1]]
                )
            else:
                function = Function("nest" if number % 25 == 0 else "odd", script.mean_s)
                values = [
                    each async for each in script.map(function, (best, best + 1), number % 2 == 0)
                ]
            best = (best + sum(value or 0 for value in values)) % 1_000_003
            if number % 5 == 0:
                script.say(f"round {number}: {best}")
        script.say(f"best {best}, early {[first] + [each async for each in early]}")


PROGRAMS: dict[str, Callable[[Script], Awaitable[None]]] = {
    "sums": sums,
    "naps": naps,
    "once": once,
    "alone": alone,
    "bulk": bulk,
    "frames": partial(bulk, name="frame"),
    "exports": partial(bulk, name="export"),
    "loop": loop,
    "chain": chain,
    "arrivals": arrivals,
    "eager": eager,
    "threads": threads,
    "pipeline": pipeline,
    "shuffle": shuffle,
    "files": files,
    "nested": nested,
    "refs": refs,
    "mixed": mixed,
    "rounds": rounds,
    "long": long,
    "tickets": tickets,
    "optimiser": optimiser,
}


@dataclass
class Expected:
    """The expected output of a run. With `any_order`, the lines of stdout may be in any order."""

    stdout: bytes = b""
    stderr: bytes = b""
    files: tuple[tuple[str, bytes], ...] = ()
    any_order: bool = False

    def printed(self, stdout: bytes | None) -> bool:
        """Return whether `stdout` is the complete expected output."""
        if self.any_order and stdout is not None:
            return sorted(stdout.splitlines()) == sorted(self.stdout.splitlines())
        return stdout == self.stdout


class Serial:
    """A script that runs its tasks itself, one after the other, in no time."""

    def __init__(self, tasks: int, mean_s: float) -> None:
        self.tasks = tasks
        self.mean_s = mean_s
        self.shown = {1: b"", 2: b""}
        self.files: dict[str, bytes] = {}
        self._tickets = itertools.count()

    async def map(
        self, function: Function, arguments: Iterable[int], ordered: bool = True
    ) -> AsyncGenerator[int | None, None]:
        for argument in arguments:
            yield value_of(function, argument)

    async def submit_all(self, function: Function, bursts: list[list[int]]) -> list[int | None]:
        return [value_of(function, argument) for burst in bursts for argument in burst]

    async def desk(self) -> int:
        return 0

    async def tickets(self, desk: int, function: Function, count: int) -> AsyncIterator[int]:
        for _ in range(count * (1 + DRAWS * (CHILDREN if function.name == "delegate" else 1))):
            yield next(self._tickets)

    async def graph(self, nodes: list[Node]) -> AsyncIterator[tuple[int, int | None]]:
        values: list[int | None] = []
        for number, node in enumerate(nodes):
            argument = node.argument([values[each] for each in node.after])
            values.append(None if argument is None else value_of(node.function, argument))
            yield number, values[-1]

    def discard(self, arguments: Iterable[int]) -> None:
        return

    def say(self, text: str, fd: int = 1) -> None:
        self.shown[fd] += f"{text}\n".encode()

    def leave(self, name: str, data: bytes) -> None:
        self.files[name] = data

    async def receive(self, name: str, argument: int) -> None:
        self.files[name] = file_of(argument)

    async def think(self, seconds: float) -> None:
        return

    async def resume(self, state: list[int]) -> list[int]:
        return state

    async def checkpoint(self, state: list[int], stored: Iterable[int] = ()) -> None:
        return


def serial(program: str, tasks: int, mean_s: float) -> Expected:
    """Run a program without a grid, and return its output and files."""
    script = Serial(tasks, mean_s)
    run = PROGRAMS[program](script)
    try:
        run.send(None)  # type: ignore[attr-defined]  # it awaits nothing that waits
    except StopIteration:
        return Expected(
            script.shown[1],
            script.shown[2],
            tuple(sorted(script.files.items())),
            program in ("arrivals", "pipeline", "tickets"),
        )
    raise AssertionError(f"the program {program} waits for something in its serial run")
