"""A real peer of 871222d takes no part in a job of shell commands, and accepts none."""

import pytest

from tests.e2e.grids import Grid, runs
from tests.program import until
from tests.upgrade.releases import SECOND, Machine

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.full]


def test_871222d_runs_no_commands(tmp_path, release):
    python = release(SECOND)
    with Grid(tmp_path) as grid:
        new, old = Machine(grid, "new", None), Machine(grid, "old", python)
        new.start()
        old.start(new.invite)
        until(lambda: len(new.status()["peers"]) == 2, "both see each other")
        done = new("submit", "--array", "1-20", "sh", "-c", "sleep 0.1; echo {}")
        runs(done, "".join(f"{number}\n" for number in range(1, 21)))
        assert "20 tasks on 1 machine" in done.err
        assert "old can't run the job, which needs the feature 'commands'" in done.err

        # The package is upgraded, but the old peer still runs.
        old.python = None
        assert "Restart the peer" in old("submit", "--", "true").error
