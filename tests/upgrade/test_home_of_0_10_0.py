"""Tests that a home from release 0.10.0 opens with nothing lost, a waiting step included."""

import pytest

from tests.e2e.grids import Grid
from tests.upgrade import old_homes
from tests.upgrade.releases import V0_10_0

pytestmark = pytest.mark.slow


def test_waiting_step_starts_with_the_files_of_a_finished_and_a_running_job(tmp_path):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        old = old_homes.unpack(V0_10_0, peer.home)
        old_homes.check_whole(peer.start(), old)
