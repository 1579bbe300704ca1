"""Tasks that have not begun never wait for a slow one, even if it holds the interpreter's lock."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import Grid

pytestmark = pytest.mark.slow

SCRIPT = """
import ctypes, os, grid

def work(number, marks):
    if number == 700:
        # PyDLL keeps the lock, and the read ends only when the pipe is written to.
        ctypes.PyDLL(None).read(os.open(f"{marks}/pipe", os.O_RDWR), ctypes.create_string_buffer(1), 1)
    os.mkdir(f"{marks}/{number}")  # This fails if a task runs twice.
    return number

def release(marks):
    import time
    while len(os.listdir(marks)) < 2000:
        time.sleep(0.02)
    with open(f"{marks}/pipe", "w") as pipe:
        pipe.write("!")

if __name__ == "__main__":
    import threading
    marks = os.environ["MARKS"]
    threading.Thread(target=release, args=[marks], daemon=True).start()
    print(list(grid.options(pure=False).map(work, range(2000), [marks] * 2000)) == list(range(2000)))
"""
"""The slow task ends only after all 1,999 others have run, so the script hangs if one waits."""


@pytest.fixture
def marks(tmp_path: Path) -> Path:
    (folder := tmp_path / "marks").mkdir()
    os.mkfifo(folder / "pipe")
    return folder


def test_another_machine_runs_the_tasks_behind_a_slow_one(grid: Grid, marks: Path) -> None:
    grid.options += ["--share", f"{marks}:rw"]
    peer = grid.found()
    grid.join(peer)
    done = peer.job(SCRIPT, "--env", f"MARKS={marks}")
    assert (done.status, done.out) == (0, "True\n"), done.err


def test_another_worker_runs_the_tasks_behind_a_slow_one(tmp_path: Path, marks: Path) -> None:
    (tmp_path / "job.py").write_text(SCRIPT)
    environment = os.environ | {"MARKS": str(marks), "GRID_SLOTS": "2"}
    printed = subprocess.check_output(
        [sys.executable, "job.py"], cwd=tmp_path, env=environment, text=True, timeout=PATIENCE_S
    )
    assert printed == "True\n"
