"""Tests which files a process's copy of the job's folder reports as changed."""

import os
from pathlib import Path

import pytest

from grid.api.folders.local_copy import LocalCopy


@pytest.mark.parametrize("worker", [True, False])
def test_replaced_file_is_changed_even_with_its_old_inode_size_and_time(
    tmp_path: Path, worker: bool
) -> None:
    (tmp_path / "snapshot").mkdir()
    (tmp_path / "snapshot/table.csv").write_text("old")
    copy = LocalCopy(str(tmp_path / "copy"), str(tmp_path / "snapshot"), worker)
    if not copy.watch.active:
        pytest.skip("there is no inotify")
    table, other = tmp_path / "copy/table.csv", tmp_path / "other"
    status = table.stat()
    # A file that leaves and returns has its old inode on every file system, as a new one may.
    table.rename(other)
    other.write_text("new")
    os.utime(other, ns=(status.st_atime_ns, status.st_mtime_ns))
    other.rename(table)
    copy.poll()
    assert copy.changed(copy.since_call, copy.first) == {"table.csv": copy.first["table.csv"]}
