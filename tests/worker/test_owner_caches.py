"""Tests the eviction of the caches of jobs with `--cache`."""

import os
from types import SimpleNamespace

from grid.worker.owner_caches import OwnerCaches

MIB = 1 << 20


async def test_the_oldest_unused_caches_go_and_no_link_is_followed(tmp_path):
    (outside := tmp_path / "outside").mkdir()
    (outside / "large").write_bytes(os.urandom(8 * MIB))
    caches = OwnerCaches(tmp_path / "caches", SimpleNamespace(start_soon=id), 5 * MIB)
    paths = [caches.path_of(bytes([number])) for number in range(4)]
    for age, path in enumerate(paths):
        with caches.using(path):
            (path / "locked").mkdir()
            (path / "locked/model").write_bytes(os.urandom(2 * MIB))
            (path / "locked").chmod(0)
            (path / "link").symlink_to(outside)
        os.utime(path, (age, age))
    with caches.using(paths[0]):
        await caches.evict()
    assert sorted((tmp_path / "caches").iterdir()) == [paths[0], paths[3]]
    assert (outside / "large").stat().st_size == 8 * MIB
