"""Tests how a restarted script's pipes reach the log: the waits, the notice and checkpoints."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from grid.ipc.errors import FRESH_LINE
from grid.scheduler.output.driver_output import FETCH_STALLED_S, HOLD_S, DriverOutput
from grid.storage.job_output import JobOutput

NOTICE = b"[notice]\n"
SECRET = "qwertyuiop"


class Run:
    """A run of a script whose earlier runs have printed `stdout` and `stderr`."""

    lost = False

    def __init__(self, folder: Path, stdout: bytes = b"", stderr: bytes = b"") -> None:
        self.shown = JobOutput(folder)
        self.shown.write_at(1, 0, stdout)
        self.shown.write_at(2, 0, stderr)
        self.state: Any = SimpleNamespace(
            output_length={1: len(stdout), 2: len(stderr)}, told={}, provisional=None
        )
        self.added = {1: b"", 2: b""}
        self.errors: list[OSError] = []
        recorder: Any = self
        self.written = DriverOutput(recorder, self.state, self.shown, self.errors.append, [SECRET])

    async def output(self, fd: int, data: bytes) -> None:
        self.added[fd] += data

    def tell(self, key: str, text: str) -> None:
        self.added[2] += NOTICE

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[trio.CancelScope]:
        pipes = [os.pipe(), os.pipe()]
        self.ends = {fd: write for fd, (_, write) in enumerate(pipes, start=1)}
        self.written.open([read for read, _ in pipes])
        async with trio.open_nursery() as nursery:
            for fd in self.ends:
                nursery.start_soon(self.written.copy, fd)
            try:
                yield nursery.cancel_scope
            finally:
                for end in self.ends.values():
                    os.close(end)
        await self.written.conclude()

    async def write(self, fd: int, data: bytes) -> None:
        os.write(self.ends[fd], data)
        await wait_all_tasks_blocked()


@pytest.mark.parametrize("earlier", [b"", b"50%\ngrid: a\n"], ids=["first run", "replay"])
async def test_notice_of_the_script_begins_a_line(tmp_path: Path, earlier: bytes) -> None:
    run = Run(tmp_path, stderr=earlier)
    async with run.running():
        await run.write(2, b"50%")
        await run.write(2, FRESH_LINE + b"grid: a\n" + FRESH_LINE + b"grid: b\n")
    assert earlier + run.added[2] == b"50%\ngrid: a\ngrid: b\n"


@pytest.mark.parametrize("fd", [1, 2])
@pytest.mark.parametrize("new", [b"b\n", b"a\n"], ids=["fewer lines", "ends early"])
async def test_difference_in_either_stream_is_told_once(
    tmp_path: Path, fd: int, new: bytes
) -> None:
    run = Run(tmp_path, b"a\nb\n", b"a\nb\n")
    async with run.running():
        await run.write(fd, new)
        await run.write(3 - fd, b"a\nb\n")
    assert run.added == {1: b"", 2: NOTICE}


async def test_notice_does_not_split_a_line(tmp_path: Path) -> None:
    run = Run(tmp_path, b"a\n")
    async with run.running():
        await run.write(2, b"half ")
        await run.write(1, b"b\n")
        await run.write(2, b"a line\n")
        assert run.added == {1: b"b\n", 2: b"half a line\n" + NOTICE}


async def test_progress_bar_shows_although_its_line_never_ends(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    run = Run(tmp_path, b"a\nb\n")
    async with run.running():
        for _ in range(4):
            await run.write(1, b"\r5 %")
            await trio.sleep(0.3 * HOLD_S)
        assert run.added[1] == b"\r5 %" * 4


async def test_cancellation_loses_neither_a_held_line_nor_the_pipe(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    run = Run(tmp_path, b"a\nb\n")
    async with run.running() as scope:
        await run.write(1, b"x")
        os.write(run.ends[1], b"y\nb\nz")
        scope.cancel()
    assert run.added[1] == b"xy\nz"


async def test_script_waits_for_earlier_output_that_is_being_fetched(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    run = Run(tmp_path)
    run.state.output_length[1], run.shown.filling = 6, b""
    run.shown.stdout.expect(6)

    async def fetch() -> None:
        for at in (0, 2, 4):
            await trio.sleep(0.9 * FETCH_STALLED_S)
            run.shown.write_at(1, at, b"a\n")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fetch)
        await run.written.prepare()
        async with run.running():
            await run.write(1, b"a\n" * 4)
    assert run.added == {1: b"a\n", 2: b""}


async def test_output_that_nobody_has_is_shown_again(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    run = Run(tmp_path, b"a\n")
    run.state.output_length[1], run.shown.filling = 4, b""
    run.shown.stdout.expect(4)
    await run.written.prepare()
    async with run.running():
        await run.write(1, b"a\nb\n")
    assert (run.added[1].split(), run.added[2]) == ([b"b"], NOTICE)


async def test_unreadable_disk_doubles_nothing(tmp_path: Path) -> None:
    run = Run(tmp_path, b"a\n")
    run.shown.stdout.path.unlink()
    async with run.running():
        await run.write(1, b"a\n")
    assert run.errors
    assert run.added == {1: b"", 2: b""}


@pytest.mark.parametrize("first", [b"", b"x\n"], ids=["same", "different"])
async def test_checkpoints_wait_only_while_stderr_is_repeated(tmp_path: Path, first: bytes) -> None:
    run = Run(tmp_path, stderr=b"a\nb\nwarning\n")
    behind = []
    async with run.running():
        for data in (first + b"a\n", b"b\n", b""):
            os.write(run.ends[2], data)
            await run.written.drain()
            behind.append(run.written.behind)
    assert behind == [True, True, False]


async def test_nothing_is_recorded_after_output_that_found_no_room(tmp_path: Path) -> None:
    class Cramped(Run):
        async def output(self, fd: int, data: bytes) -> None:
            if data == b"lost\n":
                raise OSError(errno.ENOSPC, "No space left on device")
            await super().output(fd, data)

    run = Cramped(tmp_path)
    async with run.running():
        for line in b"first\n", b"lost\n", b"last\n":
            await run.write(1, line)
    assert (run.added[1], len(run.errors)) == (b"first\n", 1)


@pytest.mark.parametrize("shown", [0, 4, 5, 8, 13])
async def test_replay_continues_masked_stderr_where_it_ended(tmp_path: Path, shown: int) -> None:
    whole = b"key ***\nnext\nqwe"
    run = Run(tmp_path, stderr=whole[:shown])
    async with run.running():
        await run.write(2, b"key qwert")
        await run.write(1, SECRET.encode())
        await run.write(2, b"yuiop\nnext\nqwe")
    assert run.added == {1: SECRET.encode(), 2: whole[shown:]}


async def test_last_output_is_kept_if_the_log_is_slow_when_the_script_ends(tmp_path: Path) -> None:
    class Slow(Run):
        async def output(self, fd: int, data: bytes) -> None:
            await super().output(fd, data)
            if data == b"first\n":
                await trio.sleep_forever()

    run = Slow(tmp_path)
    async with run.running() as scope:
        await run.write(1, b"first\n")
        await run.write(1, b"last\n")
        scope.cancel()
    assert run.added[1] == b"first\nlast\n"


async def test_flood_of_output_arrives_whole_and_in_order(tmp_path: Path) -> None:
    data = b"".join(b"line %d\n" % number for number in range(300_000))
    run = Run(tmp_path)
    async with run.running(), trio.lowlevel.FdStream(os.dup(run.ends[1])) as pipe:
        await pipe.send_all(data)
    assert run.added[1] == data
