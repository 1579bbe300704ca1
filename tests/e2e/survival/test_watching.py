"""Tests what a user sees while following a job whose leader (the peer that runs it) changes.

The user must see all of the job's output once and in order. A change of leader must be reported in
only a line or two.
"""

from __future__ import annotations

import re

import pytest

from tests.e2e.gates import Gate
from tests.e2e.grids import Done, Grid
from tests.e2e.survival.jobs import PART, Diary, Watched, grow, printed, steady, submit

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

COUNT = 4 * PART
OUT = printed(COUNT)
USUAL = re.compile(r"job [0-9a-f]{64}|not sent: .*")
"""Matches the lines that `grid submit` prints for every job."""
LINES_MAX = 3
"""The most extra lines on stderr. They say where the job moved, that it ended, and how to get its
output.
"""
AT = 10
SUM = sum(i * i for i in range(AT))
RESTARTS = "the job has had "
"""The start of the summary's line about restarts."""


def heard(done: Done) -> list[str]:
    """Return the lines on stderr that a job without incident would not have produced."""
    return [line for line in done.said.splitlines() if not USUAL.fullmatch(line)]


def quiet(done: Done, out: str) -> None:
    """Check that the command succeeded with the output `out`, and printed little else."""
    assert (done.status, done.out) == (0, out), done.err
    others = [line for line in heard(done) if not line.startswith(RESTARTS)]
    assert len(others) <= LINES_MAX, done.err


def test_members_follow_a_job_whose_leader_dies(grid: Grid) -> None:
    """Even a peer that joined after the first leader died shows the output from its first byte."""
    peers = grow(grid, 3)
    job = submit(peers[0], peers, steady(COUNT))
    following, waiting, fetching = (
        peers[2].begin(*words, job.id) for words in (("logs", "-f"), ("wait",), ("result",))
    )
    job.goes_on()
    following.lines_until("stdout", f"{AT} {SUM}")
    job.goes_on()
    before = job.stdout(peers[1])
    assert before
    job.kill(peers[0])
    job.leader()
    newcomer = grid.join(peers[1])
    late = newcomer.begin("logs", "-f", job.id), newcomer.begin("result", job.id)
    job.ends(OUT, COUNT)
    quiet(following.finish(), OUT.partition(f"{AT} {SUM}\n")[2])
    quiet(waiting.finish(), "")
    quiet(fetching.finish(), OUT)
    for watcher in late:
        done = watcher.finish()
        quiet(done, OUT)
        assert done.out.startswith(before)


def test_submit_goes_on_after_its_own_peer_slept_and_the_next_leader_died(grid: Grid) -> None:
    peers = grow(grid, 4)
    diary, gate = Diary(grid.root / "diary"), Gate(grid.root / "gate")
    attached = peers[0].begin(
        "submit", *diary.options, *gate.options, peers[0].script(steady(COUNT))
    )
    job = Watched(attached.lines_until("stderr", "job ").split()[1], peers, diary, gate)
    job.goes_on()
    with job.frozen(peers[0]):
        job.leader()
        job.goes_on()
    leader = job.leader()
    assert leader is not peers[0]
    job.goes_on()
    job.kill(leader)
    job.ends(OUT, COUNT)
    done = attached.finish()
    quiet(done, OUT)
    assert done.err.count(RESTARTS) == 1
