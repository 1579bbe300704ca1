"""What the peer writes to a cgroup v2. A plain folder stands for it: few test machines delegate one."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from grid.worker.processes import kernel


def test_delegated_cgroup_gets_one_below_it_for_each_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "listxattr", lambda _: ["user.delegate"])
    (tmp_path / "cgroup.controllers").write_text("io memory pids\n")
    (tmp_path / "cgroup.procs").write_text(f"1\n{os.getpid()}\n")
    assert kernel.take_cgroup(tmp_path) is None  # it is a terminal's, say
    (tmp_path / "cgroup.procs").write_text(f"{os.getpid()}\n")
    assert kernel.take_cgroup(tmp_path) == tmp_path
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+memory +pids"
    (tmp_path / "job-earlier").mkdir()
    kernel.Cgroup(tmp_path, 1000, 50).add([7])
    (job,) = tmp_path.glob("job-*")
    written = {file.name: file.read_text() for file in job.iterdir()}
    assert written == {"memory.max": "1000", "memory.swap.max": "0", "pids.max": "50", "cgroup.procs": "7"}
