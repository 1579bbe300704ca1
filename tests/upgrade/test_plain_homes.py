"""Tests that the homes that have only the three jobs of every home open with nothing lost."""

import pytest

from tests.e2e.grids import Grid
from tests.upgrade import old_homes
from tests.upgrade.releases import V0_1_0, V0_8_0, V0_11_0


@pytest.mark.parametrize(
    "version",
    [
        pytest.param(V0_1_0, marks=pytest.mark.smoke),
        pytest.param(V0_8_0, marks=pytest.mark.slow),
        pytest.param(V0_11_0, marks=pytest.mark.slow),
    ],
)
def test_identity_jobs_and_files_survive_and_the_running_job_finishes(tmp_path, version):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        old = old_homes.unpack(version, peer.home)
        old_homes.check_whole(peer.start(), old)
