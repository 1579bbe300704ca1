"""Tests that a home from release 0.12.0 opens with nothing lost, queued scripts included."""

import pytest

from tests.e2e.grids import Grid
from tests.e2e.lab.labs import dormant
from tests.upgrade import old_homes
from tests.upgrade.releases import V0_12_0

pytestmark = pytest.mark.slow


def test_queued_scripts_run_with_their_arguments_variables_and_modules(tmp_path):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        old = old_homes.unpack(V0_12_0, peer.home)
        assert old.queued[-1] in dormant(peer)
        old_homes.check_whole(peer.start(), old)
