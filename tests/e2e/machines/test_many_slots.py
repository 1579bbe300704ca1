"""Machines with many slots, whose user has no privileges and Linux's default limits."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.e2e.grids import Done, Grid, runs, until
from tests.program import ROOT

pytestmark = pytest.mark.slow

MEET = """
import os, resource, sys, time, grid
def meet(number, folder=sys.argv[1], count=int(sys.argv[2])):
    "Return only when `count` tasks have begun."
    os.mkdir(f"{folder}/{number}")
    while len(os.listdir(folder)) < count:
        time.sleep(1)
    return resource.getrlimit(resource.RLIMIT_NOFILE)
"""


@pytest.fixture(autouse=True)
def ordinary_user(grid: Grid) -> None:
    grid.wrapper = [str(ROOT / "tests" / "ordinary-user")]
    tried = subprocess.run([*grid.wrapper, "true"], capture_output=True, text=True, check=False)
    if tried.returncode:
        pytest.skip(f"no user namespaces here: {tried.stderr.strip()}")
    (grid.root / "begun").mkdir()


def python(grid: Grid, text: str, *, slots: int, together: int, limits: str) -> Done:
    """Run `python job.py` with these limits on open files."""
    home = grid.home()
    command = [*grid.wrapper, "prlimit", f"--nofile={limits}", sys.executable]
    command += [home.script(MEET + text), str(grid.root / "begun"), str(together)]
    return home._command(command, GRID_SLOTS=str(slots)).finish()


def test_64_workers_read_a_large_input_and_leave_no_descriptors(grid: Grid, tmp_path: Path) -> None:
    script = """
def work(number):
    meet(number)
    with open("large.bin", "rb") as large, open("log.txt", "a") as log:
        print(large.read(4).decode(), number, file=log)
list(grid.map(work, range(64)))
print(open("log.txt").read(), end="")
"""
    peer = grid.found(slots=64)
    (peer.folder / "large.bin").write_text("head")
    os.truncate(peer.folder / "large.bin", 70_000_000)
    process = psutil.Process(peer.processes()[0].number)
    before = process.num_fds()
    done = peer.job(MEET + script, "--file", "large.bin", arguments=[str(tmp_path / "begun"), "64"])
    runs(done, "".join(f"head {number}\n" for number in range(64)))
    # The first job opens a few files that the peer keeps.
    until(lambda: process.num_fds() < before + 16, "the workers' descriptors are closed")


@pytest.mark.parametrize(
    ("slots", "soft"), [(16, 64), pytest.param(256, 1024, marks=pytest.mark.full)]
)
def test_plain_python_uses_all_slots_and_keeps_the_scripts_soft_limit(
    grid: Grid, slots: int, soft: int
) -> None:
    script = f"print({{*grid.map(meet, range({slots})), meet('script')}})"
    done = python(grid, script, slots=slots, together=slots, limits=f"{soft}:4096")
    runs(done, f"{{({soft}, 4096)}}\n")
    assert done.said == ""


def test_plain_python_uses_fewer_slots_under_a_low_hard_limit(grid: Grid) -> None:
    done = python(grid, "print({*grid.map(meet, range(64))})", slots=64, together=6, limits="80")
    runs(done, "{(80, 80)}\n")
    assert done.err.count("the limit of 80 open files allows only 6 of 64 slots") == 1


def test_too_many_waiting_tasks_end_in_an_error_that_names_the_limit(grid: Grid) -> None:
    script = """
def descend(depth):
    return depth and grid.submit(descend, depth - 1).result()
descend(12)
"""
    done = python(grid, script, slots=2, together=0, limits="64")
    assert done.status == 1
    assert "the limit of 64 open files allows no further worker: raise it with ulimit" in done.err


def test_peer_offers_fewer_slots_under_a_low_hard_limit(grid: Grid, tmp_path: Path) -> None:
    grid.wrapper += ["prlimit", "--nofile=100"]
    peer = grid.found(slots=64)
    assert peer.status()["peers"][0]["slots"]["total"] == 10
    assert peer("set", "--slots", "32").status == 0
    assert "allows only 10 of 32 slots" in peer.log.read_text()
    script = MEET + "print({*grid.map(meet, range(32))})"
    runs(peer.job(script, arguments=[str(tmp_path / "begun"), "10"]), "{(100, 100)}\n")
