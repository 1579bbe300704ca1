"""Tests that exhausted limits neither invent a warning about files nor swallow one."""

import os

from grid.api.folders.effects import Notice
from grid.api.folders.outside_writes import FOLDERS_MAX, Outside
from grid.api.folders.watcher import Watch
from grid.platform.notifications import CREATE, WALK_MARKERS, Notifications


def test_other_warnings_do_not_hide_that_files_stay_on_a_machine(capsys):
    outside = Outside()
    for number in range(FOLDERS_MAX):
        outside.warn(f"warning {number}")
    outside._add(Notice("/data", "attic"))
    assert "what tasks wrote to /data stays on attic" in capsys.readouterr().err


def test_no_listing_counts_if_the_peers_walks_cannot_be_seen(tmp_path, monkeypatch):
    watch = Notifications.watch
    monkeypatch.setattr(
        Notifications,
        "watch",
        lambda self, path, kinds: None if path.endswith(WALK_MARKERS) else watch(self, path, kinds),
    )
    (root := tmp_path / "job").mkdir()
    watcher = Watch(str(root), CREATE)
    watcher.follow([""])
    watcher.follow_listings()
    os.listdir(root)
    watcher.take()
    assert (watcher.listings.found, watcher.active) == (set(), False)
