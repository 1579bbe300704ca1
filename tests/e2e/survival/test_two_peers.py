"""Tests a grid of two peers in which one peer dies.

The survivor continues alone, unless the job was submitted with --strict. Each peer leads one job
(runs its script) and runs tasks for the other peer's job. A death therefore costs one job its
leader, and the other job a worker machine.
"""

from __future__ import annotations

import pytest

from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import (
    PART,
    Watched,
    ask,
    become_idle,
    can_come_back,
    grow,
    printed,
    same,
    steady,
    submit,
)

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

COUNT = 2 * PART
OUT = printed(COUNT)


def under_way(peers: list[Peer], *options: str) -> list[Watched]:
    """Start one job on each peer, and return the jobs once they are partly done."""
    can_come_back(peers)
    jobs = [submit(peer, peers, steady(COUNT), *options) for peer in peers]
    for job in jobs:
        job.goes_on()
    become_idle(peers)
    return jobs


def test_one_of_two_dies(grid: Grid) -> None:
    dies, stays = peers = grow(grid, 2)
    jobs = under_way(peers, "--alone-after", "1s")
    jobs[1].lose()
    jobs[0].kill(dies)
    ended = [job.ends(OUT, COUNT) for job in jobs]
    # Each job was handed to the machine that did not submit it, so the second has lost its leader.
    assert ended[1]["recovered"]
    for job, shown in zip(jobs, ended, strict=True):
        assert shown["leader"] == stays.id
        job.spares_finished_work()
    dies.start()
    for job, shown in zip(jobs, ended, strict=True):
        until(lambda shown=shown: same(dies, shown), "the one that returns learns the outcome")  # type: ignore[misc]
        assert job.stdout(dies) == OUT


def test_outcome_that_was_told_outlives_who_told_it(grid: Grid) -> None:
    dies, stays = peers = grow(grid, 2)
    job = submit(dies, peers, steady(20), "--alone-after", "1s")
    job.gate.open()
    assert ask(dies, "wait", job=job.id, timeout_s=None)["exit_code"] == 0
    # Kill the peer at once, before it has reported to the survivor that both have stored the
    # outcome.
    dies.kill()
    assert job.ends(printed(20), 20)["leader"]
    assert job.stdout(stays) == printed(20)


def test_strict_jobs_wait_for_the_other(grid: Grid) -> None:
    dies, stays = peers = grow(grid, 2)
    jobs = under_way(peers, "--strict")
    jobs[1].lose()
    jobs[0].kill(dies)
    for job in jobs:

        def told(job: Watched = job) -> str:
            reasons = (ask(stays, "explain", job=job.id) or {"reasons": []})["reasons"]
            return next((reason["text"] for reason in reasons if "majority" in reason["text"]), "")

        assert "strict" in until(told, "explain says what the job waits for")
        assert told() in stays("explain", job.id).out
        assert stays.show(job.id)["state"] == "running"
    dies.start()
    for job in jobs:
        assert not job.ends(OUT, COUNT)["recovered"]
        job.spares_finished_work()
