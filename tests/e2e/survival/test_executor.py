"""Tests that an executor which has sent calls ahead is replayed in the order that was shown."""

from __future__ import annotations

import pytest

from tests.e2e.gates import GATE
from tests.e2e.grids import Grid, until
from tests.e2e.survival.jobs import grow, submit

pytestmark = pytest.mark.slow

SCRIPT = (
    GATE
    + """
import concurrent.futures, grid, grid.api.executor

grid.api.executor.QUICK_S = 1  # Calls then count as quick on a busy machine too.

def step(i):
    if i >= 300:
        gate()
    return i

order = []
with grid.Executor(4) as pool:
    for future in concurrent.futures.as_completed([pool.submit(step, i) for i in range(400)]):
        order.append(future.result())
        if len(order) == 250:
            print(order, flush=True)
print(order[:250])
print(sorted(order) == list(range(400)))
"""
)


@pytest.mark.clocks("failures")
def test_the_leader_is_killed_while_calls_are_sent_ahead(grid: Grid) -> None:
    peers = grow(grid, 3, slots=2)
    job = submit(peers[0], peers, SCRIPT)
    until(lambda: job.stdout().endswith("\n"), "the order of the first calls is shown")
    shown = job.stdout()
    job.kill(job.leader())
    job.gate.open()
    done = job.witnesses[0]("result", job.id)
    assert (done.status, done.out) == (0, f"{shown}{shown}True\n"), (done, job.logs())
