"""Tests that a home from release 0.9.0 opens with nothing lost, volumes and large files too."""

import pytest

from grid.protocol.traits import Trait
from tests.e2e.grids import Grid
from tests.upgrade import old_homes
from tests.upgrade.releases import V0_9_0

pytestmark = pytest.mark.slow


def test_volumes_large_files_and_the_checkpoint_that_names_one_survive(tmp_path):
    with Grid(tmp_path) as grid:
        peer = grid.home()
        old = old_homes.unpack(V0_9_0, peer.home)
        old_homes.check_whole(peer.start(), old)
        assert Trait.OUTPUTS in peer.show(old.finished)["needs"]
        assert Trait.OUTPUTS in peer.show(old.running)["needs"]

        assert peer("result", "--output", ".", old.running).status == 0
        for name, content in old_homes.LARGE_FILES.items():
            assert (peer.folder / name).read_bytes() == content
