"""A real peer of 871222d leaves a job when the script needs a feature that this release added."""

import sys

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, runs
from tests.program import until
from tests.upgrade.releases import SECOND, Machine

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.full]

SCRIPT = f"""{GATE}
import grid
from grid.api.needs import need

def before(number):
    gate(1)

def after(number):
    from grid.api.needs import need  # 871222d has no such module
    need("needs")
    return number

list(grid.map(before, range(12)))
need("prepare")
print(sum(grid.map(after, range(200))), flush=True)
gate(2)
"""


def test_871222d_keeps_and_helps_a_job_only_until_the_need(tmp_path, release):
    python = release(SECOND)
    with Grid(tmp_path) as grid:
        leader, old, new = (
            Machine(grid, "leader", None),
            Machine(grid, "old", python),
            Machine(grid, "new", None),
        )
        leader.start()
        old.start("--name", "dusty", leader.invite)
        new.start(leader.invite)
        until(lambda: len(leader.status()["peers"]) == 3, "the leader sees all three")
        gate = Gate(tmp_path / "gate")
        job = leader.detached(SCRIPT, *gate.options)
        until(
            lambda: gate.seen(old.id, new.id) and old.id in leader.show(job)["replicas"],
            "all keep and help the job",
        )
        assert leader.show(job)["needs"] == []

        gate.open(1)
        until(lambda: "19900" in old("logs", job).out, "the tasks after the need are done")
        shown = new.show(job)
        assert (shown["needs"], set(shown["replicas"])) == (
            ["needs", "prepare"],
            {leader.id, new.id},
        )
        assert "dusty can't run the job, which needs the features 'prepare', 'needs'" in " ".join(
            old("explain", job).out.split()
        )

        gate.open()
        assert old("wait", job).status == 0
        runs(old("logs", job), "19900\n")
        assert new.show(job)["needs"] == ["needs", "prepare"]
        assert all("Traceback" not in machine.log.read_text() for machine in (leader, old, new))

        connected = leader.script(
            SCRIPT.replace("import grid\nfrom", "import grid\ngrid.connect()\nfrom"), "connected.py"
        )
        assert leader._command([sys.executable, connected]).finish().out == "19900\n"
