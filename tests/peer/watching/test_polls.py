"""Tests the requests with which an open page polls the peer."""

import pytest
import trio

from grid.peer.watching.load import LoadMeter
from grid.peer.watching.polls import length_of
from grid.platform.resources import Counters
from grid.protocol.occupancy import Load
from grid.storage.job_output import CHUNK_BYTES_MAX
from grid.transport.meter import Traffic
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
        assert tail == {"offset": len(whole) - 5, "data": whole[-5:]}

    play(plot, 2)
