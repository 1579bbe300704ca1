"""Kills a job's leader after some of the job's files have been written.

In the end every file must exist, and must contain each appended piece exactly once.
"""

from __future__ import annotations

import os
import random

import pytest

from tests.e2e.grids import Grid, until
from tests.e2e.survival.jobs import NOTE, ask, grow, submit

pytestmark = pytest.mark.slow

SCRIPT = (
    NOTE
    + """
from pathlib import Path

def work(i):
    note("+", i)
    with open("log.txt", "a") as file:
        print(i, file=file)
    Path(f"own/{i}.txt").write_text(Path("base.txt").read_text() + str(i))
    if i == 25 and not os.path.exists(os.environ["GATE"] + ".died"):
        open(os.environ["GATE"] + ".died", "w").close()
        os._exit(1)
    note("-", i)

os.mkdir("own")
Path("base.txt").write_text("made by ")
list(grid.options(retries=2).map(work, range(20)))
print("half", flush=True)
gate()
list(grid.options(retries=2).map(work, range(20, 40)))
print(open("log.txt").read().split() == [str(i) for i in range(40)], len(os.listdir("own")))
"""
)


@pytest.mark.clocks("failures")
def test_files_outlive_leader_and_worker(grid: Grid) -> None:
    peers = grow(grid, 3)
    job = submit(peers[0], peers, SCRIPT)
    until(lambda: "half" in job.stdout(), "half of the tasks are done")
    job.kill(job.leader())
    job.gate.open()
    stays = job.witnesses[0]
    assert (
        until(lambda: ask(stays, "wait", job=job.id, timeout_s=None), "the job ends")["exit_code"]
        == 0
    ), job.output()
    assert job.stdout() == "half\nTrue 40\n"
    done = stays("result", job.id, "-o", "all")
    assert done.status == 0, done.err
    folder = stays.folder / "all"
    assert (folder / "log.txt").read_text().split() == [str(i) for i in range(40)]
    assert {path.name: path.read_text() for path in (folder / "own").iterdir()} == {
        f"{i}.txt": f"made by {i}" for i in range(40)
    }


SCANS = (
    NOTE
    + """
from pathlib import Path

def work(path):
    gate()
    Path("out", path.name).write_bytes(path.read_bytes()[-1_500_000:])

os.mkdir("out")
list(grid.map(work, sorted(Path("scans").iterdir())))
"""
)


@pytest.mark.clocks("failures")
def test_spread_inputs_outlive_the_submitter_and_any_other_machine(grid: Grid) -> None:
    laptop, *others = peers = grow(grid, 4)
    scans = {f"{i}.bin": os.urandom(6_000_000) for i in range(12)}
    (laptop.folder / "scans").mkdir()
    for name, data in scans.items():
        (laptop.folder / "scans" / name).write_bytes(data)
    job = submit(laptop, peers, SCANS, "--file", "scans", "--alone-after", "1s")
    job.kill(laptop)
    job.kill(random.choice(others))
    job.gate.open()
    stays = job.witnesses[0]
    ended = until(lambda: ask(stays, "wait", job=job.id, timeout_s=None), "the job ends")
    assert ended["exit_code"] == 0, job.output()
    done = stays("result", job.id, "-o", "all")
    assert done.status == 0, done.err
    for name, data in scans.items():
        assert (stays.folder / "all" / "out" / name).read_bytes() == data[-1_500_000:]
