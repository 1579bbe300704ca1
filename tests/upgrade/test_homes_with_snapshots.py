"""Tests that the homes from 0.13.0 on open with nothing lost, programs' snapshots included."""

import pytest

from tests.e2e.grids import Grid, runs
from tests.upgrade import old_homes
from tests.upgrade.jobs.training import Training
from tests.upgrade.releases import COMMITS, V0_13_0, is_at_least

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", [each for each in COMMITS if is_at_least(each, V0_13_0)])
def test_retries_of_resumable_jobs_continue_from_their_last_complete_saves(tmp_path, version):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        old = old_homes.unpack(version, peer.home)
        old_homes.check_whole(peer.start(), old)

        training = Training(tmp_path / "control")
        training.order("end")
        runs(training.retry(peer, old.stopped), "ends at step 2\n")
        assert training.events == ["found step 2"]
        runs(training.retry(peer, old.torn), "ends at step 1\n")
        assert "found a torn save" in training.events
        assert "Traceback" not in peer.log.read_text()
