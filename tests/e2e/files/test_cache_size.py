"""The owner of a machine limits its jobs' caches with `grid set --cache-size`."""

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Done, Grid, Peer, runs, until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(probe().why), reason="it needs a sandbox")]

DOWNLOADS_2_MIB = """
import os, pathlib
data = pathlib.Path.home() / ".cache/data"
print("has" if data.exists() else "downloads")
data.write_bytes(os.urandom(2 << 20))
"""


def download(peer: Peer) -> Done:
    """Run the script as a command, which goes to the only machine that works."""
    return peer("submit", "--cache", "--", "python", peer.script(DOWNLOADS_2_MIB))


def test_a_lower_limit_evicts_the_cache_that_was_used_longest_ago(grid: Grid) -> None:
    station = grid.found()
    colleague = grid.join(station, "--no-work")
    caches = station.home / "caches"
    runs(download(colleague), "downloads\n")
    (oldest,) = caches.iterdir()
    runs(download(station), "downloads\n")
    assert len(list(caches.iterdir())) == 2

    done = station("set", "--cache-size", "3M")
    assert done.status == 0, done.err
    runs(download(station), "has\n")
    until(lambda: not oldest.exists(), "the colleague's cache is evicted")
    runs(download(station), "has\n")
    runs(download(colleague), "downloads\n")
