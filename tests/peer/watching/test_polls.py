"""Tests the requests with which an open page polls the peer."""

import pytest
import trio
from msgspec.structs import replace

from grid.ipc.answers.jobs import Held
from grid.packing.submission import arguments_text
from grid.peer.members.inventory import held_by_job
from grid.peer.watching import polls
from grid.peer.watching.load import LoadMeter
from grid.peer.watching.polls import length_of
from grid.platform.resources import Counters
from grid.protocol.occupancy import Holder, Load
from grid.storage.job_output import CHUNK_BYTES_MAX
from grid.transport.meter import Traffic
from simulations.scenario import Size
from tests.simulations.queues.story import COMMAND, SCRIPT, tell
from tests.simulations.test_takeover import JOB, play


@pytest.mark.slow
@pytest.mark.parametrize("length", [0, 1, CHUNK_BYTES_MAX, 3 * CHUNK_BYTES_MAX + 1, 10**9])
@pytest.mark.parametrize("guess", [0, 1, CHUNK_BYTES_MAX, 10**9 - 5, 10**9, 10**10])
async def test_the_end_of_any_output_is_found_in_a_few_reads(length, guess):
    reads = []

    async def read(at):
        reads.append(at)
        return bytes(min(max(length - at, 0), CHUNK_BYTES_MAX))

    assert await length_of(read, guess) == length
    assert len(reads) <= (1 if 0 <= length - guess < 10 else 40)


async def test_a_load_is_the_average_since_the_last_measurement(autojump_clock):
    counters = iter([Counters(100, 90, 1, 8), Counters(104, 91, 2, 8), Counters(108, 95, 3, 8)])
    traffic = iter([Traffic(2_000, 10), Traffic(2_000, 410)])
    meter = LoadMeter(counters.__next__, traffic.__next__)
    await trio.sleep(2)
    assert meter.read() == meter.read() == Load(0.75, 2, 8, 1_000, 5)
    await trio.sleep(2)
    assert meter.read() == Load(0.0, 3, 8, 0, 200)


async def test_no_load_is_an_average_over_a_long_silence(autojump_clock):
    counters = [Counters(), Counters(9_000, 9_000, own_s=1), Counters(9_004, 9_001, 2, 8, 2, 77)]
    meter = LoadMeter(iter(counters).__next__, Traffic)
    await trio.sleep(3_600)
    assert meter.read() is meter.read() is None
    await trio.sleep(1)
    assert meter.read() == Load(0.75, 2, 8, 0, 0, grid_cpu=0.25, disk_free=77)


def test_a_job_holds_the_sum_of_what_its_machines_report():
    holders = [
        Holder(b"ada", b"\1", slots=2, memory_bytes=100, gpus=0.5),
        Holder(b"ada", b"\1", slots=4, memory_bytes=200, gpus=1),
        Holder(b"ada", b"\2", queued=7),
    ]
    assert held_by_job(holders) == {"01": Held(6, 1.5, 300)}


def test_long_arguments_keep_both_ends():
    text = arguments_text(["a\udcff", *map(str, range(10_000))], {})
    assert (text[:8], text[-9:], len(text)) == (r"$'a\xff'", "9998 9999", 243)


@pytest.mark.slow
def test_lists_explain_a_sleeping_queue_and_pulses_take_turns(monkeypatch):
    monkeypatch.setattr(polls, "JOBS_MAX", 1)

    async def plot(world, *hosts):
        await world.submit()
        await trio.sleep(40)
        ids = [world.by_number[number].id for number in range(14)]
        term = world.held(hosts[0], 12).closed_replica.term
        for host in hosts:
            for listed in (await host.ask("jobs", {}), (await host.ask("status", {}))["jobs"]):
                rows = sorted(listed, key=lambda row: ids.index(row["id"]))
                assert [row.get("place") for row in rows] == [None, *range(1, 13), None]
                assert [(row["wait_reason"], row["is_stuck"]) for row in rows[12:]] == [
                    ("waits for 1 core", False),
                    ("no machine with 1 GPU can run it", True),
                ]
            for turn in (0, 1):
                pulse = await host.ask("pulse", {"unfinished": ids[turn:] + ids[:turn]})
                held = pulse["jobs"][0].pop("held", None)
                assert held == (None if turn else {"slots": 1, "gpus": 0, "memory_bytes": 0})
                assert pulse["jobs"] == [rows[turn]]
        assert world.held(hosts[0], 12).closed_replica.term == term

    jobs = [SCRIPT, *[COMMAND] * 12, replace(COMMAND, gpus=1)]
    tell(plot, [Size(0), Size(1), Size(0), Size(0)], jobs, drains=False)


@pytest.mark.slow
def test_another_machines_job_is_followed_until_the_client_has_seen_its_end():
    async def plot(story, laptop, desk):
        await story.detach(strict=True, script_on="here")
        await trio.sleep(6)
        pulse = await desk.ask("pulse", {})
        (row,) = pulse["jobs"]
        assert (row["state"], row["total"], row["machines"][0]) == ("running", JOB.tasks, "h0")
        assert [load["sent_bytes_per_s"] > 0 for load in pulse["loads"].values()] == [True, True]
        await story.finishes(desk)
        await trio.sleep(5)
        for client in ({"unfinished": [row["id"]]}, {"newest_s": row["submitted_s"] - 1}):
            (last,) = (await desk.ask("pulse", client))["jobs"]
            assert (last["state"], last["done"]) == ("finished", JOB.tasks)
        assert (await desk.ask("pulse", {"newest_s": row["submitted_s"]}))["jobs"] == []
        tail = await desk.ask("tail", {"job": row["id"], "stream": "stdout", "start": 0, "size": 5})
        whole = (laptop.home / "jobs" / row["id"] / "stdout").read_bytes()
        assert tail == {"offset": len(whole) - 5, "data": whole[-5:], "end": len(whole)}

    play(plot, 2)
