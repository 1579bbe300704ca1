"""Runs commands and tasks that really die of SIGILL, on a grid of real peers."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.grids import Grid
from tests.e2e.survival.jobs import grow

pytestmark = pytest.mark.slow

SCRIPT = """
import os, signal, sys
import grid

def solve(marker):
    if not os.path.exists(marker):
        os.mkdir(marker)
        os.kill(os.getpid(), signal.SIGILL)
    return "solved"

print(grid.submit(solve, sys.argv[1]).result())
"""
BAN = "gets no more of this job"


def test_only_a_success_after_sigill_bans_the_first_machine(grid: Grid, tmp_path: Path) -> None:
    peer, _ = grow(grid, 2)

    # The shell passes the signal on as its status. The trial's status and output are the job's.
    for status in (0, 1, 132):
        crash = f"mkdir {tmp_path}/{status} 2>/dev/null && sh -c 'kill -ILL $$' && :"
        script = f"[ -e {tmp_path}/{status} ] || {{ {crash}; exit; }}; echo trial; exit {status}"
        done = peer("submit", "--", "sh", "-c", script)
        assert (done.status, done.out) == (status, "trial\n"), done.err
        assert done.err.count("the command starts again") == 1
        assert (BAN in done.err) == (status == 0)

    (peer.folder / "job.py").write_text(SCRIPT)
    done = peer("submit", "job.py", str(tmp_path / "call"))
    assert (done.status, done.out) == (0, "solved\n"), done.err
    assert BAN in done.err


def test_command_without_another_machine_runs_once(grid: Grid, tmp_path: Path) -> None:
    (peer,) = grow(grid, 1)
    done = peer("submit", "--", "sh", "-c", f"echo run | tee -a {tmp_path}/runs; kill -ILL $$")
    assert (done.status, done.out) == (132, "run\n"), done.err
    assert (tmp_path / "runs").read_text() == "run\n"
