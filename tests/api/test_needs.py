"""Tests that `need` returns in real processes: in scripts and tasks, with and without workers."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

SCRIPT = """
import grid
from grid.api.needs import need

def task(number):
    need("prepare")
    return number * 2

need("needs")
need("needs")
print(list(grid.map(task, range(3))))
"""


@pytest.mark.real
@pytest.mark.parametrize("in_process", ["0", "1"])
def test_without_other_machines_a_need_is_met_at_once(tmp_path, in_process):
    (tmp_path / "job.py").write_text(SCRIPT)
    env = os.environ | {"GRID_IN_PROCESS": in_process}
    done = subprocess.run(
        [sys.executable, "job.py"],
        cwd=tmp_path,
        env=env,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert (done.returncode, done.stdout) == (0, "[0, 2, 4]\n"), done.stderr
