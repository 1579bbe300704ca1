"""Tests a script in which each task depends on the previous result, and results are not repeatable.

Output that was shown must stay valid whichever peer dies. The job's log must therefore never record
a consequence of a result without the result itself.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.gates import GATE
from tests.e2e.grids import Grid, until
from tests.e2e.survival.jobs import Watched, can_come_back, grow, revive, submit

pytestmark = pytest.mark.slow

DEATHS = 3
SCRIPT = """
import os
import grid

def draw(i):
    return os.urandom(8).hex()

last = ""
for i in range({count}):
    if i % {part} == 0:
        gate(i // {part} + 1)
    last = grid.submit(draw, i).result()
    print(i, last, flush=True)
gate({count} // {part} + 1)
print("last", last)
"""


@pytest.mark.parametrize("count", [600, pytest.param(6_000, marks=pytest.mark.full)])
@pytest.mark.clocks("failures")
def test_leaders_of_a_serial_script_die_and_nothing_shown_changes(
    tmp_path: Path, count: int
) -> None:
    """Each leader dies early in a part of the loop. A gate ends the part, so the job can't end."""
    part = count // DEATHS
    with Grid(tmp_path) as grid:
        peers = grow(grid, 3)
        can_come_back(peers)
        job = submit(peers[0], peers, GATE + SCRIPT.format(count=count, part=part))
        shown = ""
        for death in range(DEATHS):
            # The previous leader comes back, so that a majority outlives each death.
            revive(peers)
            until(lambda: len(job.shown()["replicas"]) == 3, "all peers keep the job's log")
            leader = job.leader()
            job.gate.open(death + 1)
            wanted = death * part + part // 4
            until(lambda wanted=wanted: lines(job) >= wanted, f"{wanted} lines")  # type: ignore[misc]
            before = job.stdout()
            assert before.startswith(shown)
            shown = before
            job.kill(leader)
        job.gate.open()
        done = job.witnesses[0]("result", job.id)
        assert done.status == 0, (done.err, job.logs())
        assert done.out.startswith(shown)
        drawn = [line.split() for line in done.out.splitlines()]
        assert [word for word, _ in drawn] == [*map(str, range(count)), "last"]
        assert drawn[-1][1] == drawn[-2][1]
        assert "grid: " not in job.output()[1]  # no run of the script differed from the one before
        assert job.shown()["epoch"] > DEATHS


def lines(job: Watched) -> int:
    """Return the number of lines that have been shown so far."""
    return job.stdout().count("\n")
