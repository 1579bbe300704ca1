"""Tests that downloads go on from the record of transfers in the homes from 0.15.0 on."""

import pytest

from tests.e2e.grids import Grid
from tests.upgrade import old_homes, transferred
from tests.upgrade.releases import COMMITS, V0_15_0, is_at_least

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", [each for each in COMMITS if is_at_least(each, V0_15_0)])
def test_downloads_know_what_the_release_has_sent_and_fetched(tmp_path, version):
    with Grid(tmp_path) as grid, transferred.project(transferred.LEFT):
        peer = grid.home()
        old = old_homes.unpack(version, peer.home)
        peer.start()
        peer.folder = transferred.PROJECT
        edits = {"model.txt": "tuned at home\n", "config.txt": "third\n"}
        transferred.write(edits)

        for job in old.fetched, old.unfetched:
            done = peer("result", job, "--output", ".")
            assert done.status == 0, done.err
        done = peer("result", old.shell, "--output", ".")

        files = transferred.read()
        (removed,) = (name for name in files if name.endswith("previous/stale.txt"))
        assert files == edits | {
            "history.csv": "run\n1\n2\n",
            "notes.txt": "final\n",
            "plot.txt": "drawn\n",
            removed: "stale\n",
        }, done.err
