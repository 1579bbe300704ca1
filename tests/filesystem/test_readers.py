"""Tests the file objects that libraries get when they open a grid:// file through fsspec."""

from __future__ import annotations

import io
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType

import pytest

import grid
from grid.api.remote_files import fs
from grid.ipc.control_client import NoPeer


def test_each_thread_has_its_own_position_once_duckdb_is_imported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """DuckDB's threads share a file without a lock. An empty module stands in for DuckDB."""
    from grid.data.filesystem import GridFileSystem

    monkeypatch.setitem(sys.modules, "duckdb", ModuleType("duckdb"))
    monkeypatch.setattr(fs, "stat", fs.Info)
    monkeypatch.setattr(fs.Info, "open", lambda _: io.BufferedReader(io.BytesIO(b"0123456789")))
    with GridFileSystem().open("x") as file, ThreadPoolExecutor(1) as other:
        file.seek(2)
        other.submit(file.seek, 6).result()
        assert file.read(2) == b"23"
        assert other.submit(file.read, 2).result() == b"67"
        assert file.read() == b"89"


def test_without_a_grid_the_error_says_how_to_get_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GRID_HOME", str(tmp_path))
    with pytest.raises(NoPeer, match="grid join"):
        fs.stat("x")


@pytest.mark.parametrize("how", ["files", "ls", "find"])
def test_a_script_is_told_once_that_its_listing_may_lack_files(
    monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    from grid.data.filesystem import GridFileSystem

    monkeypatch.setattr("grid.api.errors._warned_about", set())
    monkeypatch.setattr(
        "grid.api.remote_files.fs_link.ask", lambda *_: ([("d/a", 1, "0" * 64)], "", True)
    )
    listing = grid.files if how == "files" else getattr(GridFileSystem(), how)
    with pytest.warns(UserWarning, match="are unreachable") as told:
        assert len(listing("grid://d")) == len(listing("grid://d")) == 1
    assert len(told) == 1
