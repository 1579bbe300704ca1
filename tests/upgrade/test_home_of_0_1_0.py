"""Tests that a peer's data folder from release 0.1.0 opens with nothing lost."""

import pytest

from tests.e2e.grids import Grid
from tests.upgrade import old_homes
from tests.upgrade.releases import V0_1_0


@pytest.mark.smoke
def test_identity_jobs_and_files_survive_and_the_running_job_finishes(tmp_path):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        old = old_homes.unpack(V0_1_0, peer.home)
        old_homes.check_whole(peer.start(), old)
