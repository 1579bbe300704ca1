"""A job whose tasks make checkpoints runs in a grid that has a peer of 871222d."""

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, runs
from tests.examples.harness import INSTALL_S
from tests.program import until
from tests.upgrade.releases import SECOND, Machine

SCRIPT = f"""{GATE}
import grid

def count(start):
    gate()
    for step in range(grid.resume(start), 5):
        grid.checkpoint(step + 1)
    return start

print(*grid.map(count, range(4)))
"""


@pytest.mark.real
@pytest.mark.long
@pytest.mark.full
def test_task_that_starts_on_a_peer_of_871222d_runs_elsewhere(tmp_path, release):
    python = release(SECOND)
    with Grid(tmp_path) as peers:
        new, old = Machine(peers, "new", None), Machine(peers, "old", python)
        new.start()
        old.start(new.invite)
        gate = Gate(tmp_path / "gate")
        job = new.detached(SCRIPT, *gate.options)
        until(lambda: gate.seen(old.id, new.id), "both peers run a task")
        gate.open()
        runs(new("result", job, within_s=INSTALL_S), "0 1 2 3\n")
