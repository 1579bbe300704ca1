"""Tests that peers find each other again after their addresses have changed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.e2e.cables import Cables
from tests.e2e.grids import Grid, until
from tests.e2e.survival.jobs import can_come_back, see_each_other

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

ANYWHERE = "0.0.0.0:4743"


@pytest.mark.parametrize("multicast", [True, False])
def test_all_have_new_addresses_after_a_power_cut(
    cables: Cables, tmp_path: Path, multicast: bool
) -> None:
    with Grid(tmp_path) as grid:
        peers = [cables.plug(grid.home(), 0, listen=ANYWHERE)]
        peers += [cables.plug(grid.home(), i, peers[0].invite, listen=ANYWHERE) for i in (1, 2)]
        see_each_other(peers)
        can_come_back(peers)
        for peer in peers:
            peer.kill()
        cables.number("10.143.8", multicast=multicast)
        for i, peer in enumerate(peers):
            cables.plug(peer, i, listen=ANYWHERE)
        see_each_other(peers)
        assert not any("Traceback" in peer.log.read_text() for peer in peers)


def test_copies_of_one_machine_find_each_other(cables: Cables, tmp_path: Path) -> None:
    """Two clones of a machine detect each other, even if no third peer is there to notice them."""
    with Grid(tmp_path) as grid:
        original, copy = cables.plug(grid.home(), 0, listen=ANYWHERE), grid.home()
        original.stop()
        ignored = shutil.ignore_patterns("control*")
        shutil.copytree(original.home, copy.home, symlinks=True, ignore=ignored)
        for i, peer in enumerate((original, copy)):
            cables.plug(peer, i, listen=ANYWHERE)
        until(lambda: not copy.running, "the younger one stops")
        assert "grid join --new-identity" in copy("status").err
        found = until(lambda: original.status()["peers"][0].get("copy"), "the older one knows")
        assert found == f"{cables.address(1)}:4743"
        cables.plug(copy, 1, "--new-identity", listen=ANYWHERE)
        see_each_other([original, copy])
