"""Kills the process of a job's script, as the kernel does when memory is short.

The script must then be restarted from the job's log.
"""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path

import pytest

from grid.platform.processes import inner_pid
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import grow

# A leader whose script is killed resigns, and the next election waits for its timeout.
pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

SCRIPT = (
    GATE
    + """
import os, sys
import grid

with open(os.environ["PIDS"], "a") as pids:
    pids.write(f"{os.readlink('/proc/self/ns/pid')} {os.getpid()} {os.getppid()}\\n")
print("one", list(grid.map(abs, range(-3, 0))), flush=True)
print("to stderr", file=sys.stderr, flush=True)
gate()
print("two", list(grid.map(abs, range(-9, -6))))
print("the end", file=sys.stderr)
"""
)
OUT = "one [3, 2, 1]\ntwo [9, 8, 7]\n"


def start_of(pids: Path, number: int) -> list[int]:
    """Wait until the script has started `number` times. Return its pid and its parent's pid."""

    def started() -> list[str]:
        lines = pids.read_text().splitlines() if pids.exists() else []
        return lines[number - 1 : number]

    namespace, *inner = until(started, f"start {number}")[0].split()
    outer = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.readlink(process / "ns" / "pid") == namespace:
                outer[inner_pid(int(process.name))] = int(process.name)
    return [outer[int(word)] for word in inner]


def shown(peer: Peer, job: str) -> str:
    return peer("logs", job).out


@pytest.mark.parametrize("victim", [0, 1], ids=["script", "fork-server"])
def test_script_starts_again_elsewhere(grid: Grid, tmp_path: Path, victim: int) -> None:
    three = grow(grid, 3)
    gate, pids = Gate(tmp_path / "gate"), tmp_path / "pids"
    job = three[0].detached(SCRIPT, *gate.options, "--env", f"PIDS={pids}")
    processes = start_of(pids, 1)
    until(lambda: "one" in shown(three[0], job), "its first line is on record")
    os.kill(processes[victim], signal.SIGKILL)
    start_of(pids, 2)
    gate.open()
    done = three[0]("result", job)
    assert (done.status, done.out) == (0, OUT)
    lines = three[0]("logs", job).err.splitlines()
    assert [line for line in lines if not line.startswith("grid: ")] == ["to stderr", "the end"]
    (told,) = [line for line in lines if line.startswith("grid: ")]
    assert f"SIGKILL on {three[0].home.name}" in told
    assert three[0].show(job)["leader"] != three[0].id


def test_script_that_is_killed_each_time_fails_with_the_reason(grid: Grid, tmp_path: Path) -> None:
    one = grid.found()
    gate, pids = Gate(tmp_path / "gate"), tmp_path / "pids"
    job = one.detached(SCRIPT, *gate.options, "--env", f"PIDS={pids}")
    for start in (1, 2, 3):
        os.kill(start_of(pids, start)[0], signal.SIGKILL)
    done = one("result", job)
    assert done.status == 128 + signal.SIGKILL
    assert "SIGKILL" in done.error
    assert "GiB of memory" in done.error
    assert "already been killed 2 times" in done.error
