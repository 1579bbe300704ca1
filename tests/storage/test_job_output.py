"""Tests that a client which follows a job's output gets each byte exactly once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from dht.core.identity import PeerId
from grid.protocol import limits
from grid.protocol.job import FINISHED, PENDING, Outcome
from grid.protocol.lifecycle import Event
from grid.scheduler.job_life import JobLife
from grid.storage.job_output import (
    CHUNK_BYTES_MAX,
    PRINT_ENTRY_BYTES,
    PROGRESS_S,
    STDOUT_COPIES_MAX,
    JobOutput,
    Prints,
)

P = PeerId(b"p" * 20)


@pytest.fixture
def life(tmp_path: Path) -> JobLife:
    made = JobLife(tmp_path)
    made.advance(Event.SCRIPT_STARTED)
    return made


class Follower:
    """Polls for output repeatedly, from the position that it has reached."""

    def __init__(self, life: JobLife) -> None:
        self.life = life
        self.at: dict[str, Any] = {"stdout": 0, "stderr": 0, "print": 0, "seen": -1}
        self.out = b""
        self.err = b""
        self.prints: list[bytes] = []
        self.final = False

    async def ask(self, wait_s: float = 0.0) -> dict[str, Any]:
        answer, body = await self.life.poll({**self.at, "wait_s": wait_s})
        (out_at, out_size), (err_at, err_size) = answer.stdout, answer.stderr
        assert (out_at, err_at) == (self.at["stdout"], self.at["stderr"])
        self.out += body[:out_size]
        self.err += body[out_size : out_size + err_size]
        place = out_size + err_size
        for *_, size in answer.prints:
            self.prints.append(body[place : place + size])
            place += size
        assert place == len(body)
        self.at = {
            "stdout": out_at + out_size,
            "stderr": err_at + err_size,
            "print": answer.print_next,
            "seen": answer.version,
        }
        self.final = answer.final
        return answer


async def test_follower_gets_every_byte_once(life: JobLife) -> None:
    follower = Follower(life)
    expected = {1: b"", 2: b""}
    for number in range(50):
        fd = 1 + number % 2
        data = bytes([number]) * 20_000
        life.output.write_at(fd, life.output.log(fd).length, data)
        expected[fd] += data
        if number % 5 == 0:
            life.output.prints.add(P, 0, number, 1, b"print %d" % number)
        if number % 7 == 0:
            answer = await follower.ask()
            assert sum(size for _, size in (answer.stdout, answer.stderr)) <= CHUNK_BYTES_MAX
    life.finish(Outcome(FINISHED, 0))
    while not follower.final:
        await follower.ask(1.0)
    assert (follower.out, follower.err) == (expected[1], expected[2])
    assert follower.prints == [b"print %d" % number for number in range(0, 50, 5)]


async def test_answer_is_final_only_with_the_last_byte(life: JobLife) -> None:
    follower = Follower(life)
    life.output.write_at(1, life.output.log(1).length, b"x" * (CHUNK_BYTES_MAX + 1))
    life.finish(Outcome(FINISHED, 3))
    answer = await follower.ask()
    assert answer.state == FINISHED
    assert answer.exit_code == 3
    assert not answer.final
    assert (await follower.ask()).final


async def test_prints_too_must_be_had_before_an_answer_is_final(life: JobLife) -> None:
    follower = Follower(life)
    for number in range(3):
        life.output.prints.add(P, 0, number, 1, b"x" * (CHUNK_BYTES_MAX // 2))
    life.finish(Outcome(FINISHED, 0))
    assert not (await follower.ask()).final
    assert (await follower.ask()).final
    assert len(follower.prints) == 3


async def test_what_is_not_wanted_is_not_waited_for(life: JobLife) -> None:
    life.output.write_at(1, life.output.log(1).length, b"x")
    life.finish(Outcome(FINISHED, 0))
    answer, body = await life.poll({})
    assert answer.final
    assert body == b""


async def test_output_ends_a_long_poll_at_once(
    life: JobLife, autojump_clock: trio.testing.MockClock
) -> None:
    follower = Follower(life)
    await follower.ask()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(follower.ask, 10.0)
        await trio.sleep(3.0)
        life.output.write_at(2, life.output.log(2).length, b"oh")
    assert trio.current_time() < 3.0 + 2 * PROGRESS_S
    assert follower.err == b"oh"


async def test_end_of_the_job_ends_a_long_poll(
    life: JobLife, autojump_clock: trio.testing.MockClock
) -> None:
    follower = Follower(life)
    await follower.ask()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(follower.ask, 10.0)
        await trio.sleep(3.0)
        life.finish(Outcome(FINISHED, 0))
    assert trio.current_time() < 3.0 + 2 * PROGRESS_S
    assert follower.final


async def test_progress_alone_ends_a_poll_after_a_moment(
    life: JobLife, autojump_clock: trio.testing.MockClock
) -> None:
    follower = Follower(life)
    await follower.ask()
    began_s = trio.current_time()
    life.output.changed()
    await follower.ask(10.0)
    assert PROGRESS_S <= trio.current_time() - began_s <= 3 * PROGRESS_S
    began_s = trio.current_time()
    await follower.ask(10.0)
    assert trio.current_time() - began_s == pytest.approx(10.0)


async def test_long_poll_is_bounded(life: JobLife, autojump_clock: trio.testing.MockClock) -> None:
    follower = Follower(life)
    await follower.ask()
    began_s = trio.current_time()
    await follower.ask(1e9)
    assert trio.current_time() - began_s == pytest.approx(limits.POLL_S_MAX)
    await follower.ask(-5.0)


async def test_position_beyond_the_end(life: JobLife) -> None:
    life.output.write_at(1, life.output.log(1).length, b"abc")
    answer, body = await life.poll({"stdout": 99, "print": 99})
    assert answer.stdout == (99, 0)
    assert body == b""


def test_job_that_begins_anew_has_no_old_output(tmp_path: Path) -> None:
    JobOutput(tmp_path).write_at(1, 0, b"old")
    assert JobOutput(tmp_path).stdout.length == 3
    fresh = JobLife(tmp_path, clear=True)
    assert fresh.output.stdout.length == 0
    assert fresh.state == PENDING


def test_outcome_is_written_once(tmp_path: Path) -> None:
    life = JobLife(tmp_path)
    life.finish(Outcome(FINISHED, 0))
    with pytest.raises(AssertionError):
        life.finish(Outcome(FINISHED, 1))


def test_ring_of_prints_is_bounded_and_keeps_its_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PRINT_BYTES_MAX", 10 * (PRINT_ENTRY_BYTES + 10))
    prints = Prints()
    for number in range(25):
        prints.add(P, 0, number, 1, b"%010d" % number)
    lines, after = prints.after(0, 1 << 20)
    assert [index for _, _, index, _, _ in lines] == list(range(15, 25))
    assert after == prints.next == 25
    lines, after = prints.after(20, 25)
    assert [index for _, _, index, _, _ in lines] == [20, 21]
    assert after == 22
    assert prints.after(25, 100) == ([], 25)
    assert prints.of_task(0, 24) == b"0000000024"
    assert prints.of_task(0, 3) == b""


def test_many_tiny_prints_are_bounded_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PRINT_BYTES_MAX", 10_000)
    prints = Prints()
    for number in range(5_000):
        prints.add(P, 0, number, 1, b".")
    assert len(prints.after(0, 1 << 20)[0]) < 10_000 // PRINT_ENTRY_BYTES


def test_print_larger_than_the_ring_or_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PRINT_BYTES_MAX", 100)
    prints = Prints()
    prints.add(P, 0, 0, 1, b"x" * 1000)
    assert prints.after(0, 10) == ([(P, 0, 0, 1, b"x" * 1000)], 1)


def test_notices_of_the_grid_keep_their_places_after_a_restart(tmp_path: Path) -> None:
    pieces = [(1, b"step 1\n"), (2, b"grid: resumed\n"), (1, b"step 2\n"), (2, b"Error\n")]
    output = JobOutput(tmp_path)
    for fd, data in pieces:
        output.write_at(fd, output.log(fd).length, data)
    shown, at = b"", {"stdout": 0, "stderr": 0}
    for _ in range(2):
        answer, body = JobOutput(tmp_path).answer(at, FINISHED)
        shown, at = shown + body, {"stdout": sum(answer.stdout), "stderr": sum(answer.stderr)}
    assert answer.final
    assert shown == b"".join(data for _, data in pieces)


def test_flood_of_stdout_copies_is_thinned_out_but_stderr_is_not() -> None:
    prints = Prints()
    count = 3 * STDOUT_COPIES_MAX
    for task in range(count):
        prints.add(P, 0, task, 1, b"out")
        prints.add(P, 0, task, 2, b"err")
    entries, following = prints.after(0, CHUNK_BYTES_MAX)
    assert following == 2 * count
    assert [each.task for each in entries if each.fd == 2] == [*range(count)]
    assert [each.task for each in entries if each.fd == 1] == [*range(count)][-STDOUT_COPIES_MAX:]
