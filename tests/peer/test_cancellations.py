"""Tests that a peer repeats the cancellation of every job of a long queue."""

import pytest
import trio

from grid.ipc.answers.jobs import Cancelled
from grid.peer.jobs import cancellations
from grid.peer.jobs.cancellations import Cancellations
from grid.protocol import codec
from tests.doubles.material import LEADER

JOBS = {number.to_bytes(32): number % 3 == 0 for number in range(700)}
"""The ids of jobs, and whether each is cancelled with `--force`."""


class Queries:
    def __init__(self):
        self.repeated = {}

    async def ask(self, job, method, params):
        return Cancelled("cancelled"), b""

    async def ask_peer(self, leader, job, method, params):
        self.repeated[job] = params["force"]


async def repeated_after_restart(path):
    queries = Queries()
    async with trio.open_nursery() as nursery:
        restarted = Cancellations(path, queries, nursery)
        for job in (*JOBS, b"not cancelled"):
            restarted.heard_running(job, LEADER.id)
    return queries.repeated


@pytest.mark.slow
@pytest.mark.parametrize("restart_every", [100, 257, 700])
def test_hundreds_of_cancellations_are_repeated_after_restarts(tmp_path, restart_every):
    path = tmp_path / "jobs.cancelled"
    for number, (job, force) in enumerate(JOBS.items()):
        if number % restart_every == 0:
            peer = Cancellations(path, Queries(), None)
        trio.run(peer.cancel, job, force)
        assert path.stat().st_size < 40 * cancellations.LATEST_MAX
    assert trio.run(repeated_after_restart, path) == JOBS


def test_the_cancellations_of_an_earlier_release_are_kept(tmp_path):
    path, jobs = tmp_path / "jobs.cancelled", list(JOBS.items())[:257]
    path.write_bytes(codec.encode(jobs[:-1]))
    trio.run(Cancellations(path, Queries(), None).cancel, *jobs[-1])
    assert trio.run(repeated_after_restart, path) == dict(jobs)


def test_unreadable_list_is_set_aside_and_not_overwritten(tmp_path):
    path = tmp_path / "jobs.cancelled"
    path.write_bytes(b"torn")
    trio.run(Cancellations(path, Queries(), None).cancel, *next(iter(JOBS.items())))
    assert (tmp_path / "aside" / path.name).read_bytes() == b"torn"
