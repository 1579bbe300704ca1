"""Tests that a real peer keeps the damaged files in its data folder, and reports them."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.grids import Grid

pytestmark = pytest.mark.slow


def test_damaged_files_are_kept_and_reported(grid: Grid) -> None:
    peer = grid.found()
    assert peer("jobs", "--json").json["unreadable"] == []
    peer.stop()
    names = ["settings.json", "trusted.json", "invites", "machines", "contacts", "quarantine"]
    damaged = [
        *(peer.home / name for name in names),
        peer.home / "jobs" / ("ab" * 32) / "raft-root" / "log",
    ]
    for path in damaged:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"\xc1" + path.name.encode())
    peer.start().stop()
    peer.start()
    paths = [Path(item["path"]) for item in peer("jobs", "--json").json["unreadable"]]
    kept = [path if path.is_file() else path / "raft-root" / "log" for path in paths]
    assert sorted(path.read_bytes() for path in kept) == sorted(
        b"\xc1" + path.name.encode() for path in damaged
    )
    assert str(paths[0]) in peer("jobs").err
    report = peer("doctor").out
    assert all(str(path) in report for path in paths)

    peer.stop()
    (peer.home / "roster").write_bytes(b"\xc1")
    done = peer("doctor")
    assert done.status == 1
    assert f"{peer.home / 'roster'} is damaged" in done.out
