"""Tests `grid pause`, `--hours` and `--until` with real peers."""

from __future__ import annotations

import json

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, runs
from tests.program import until

pytestmark = pytest.mark.slow


JOB = (
    GATE
    + """
import subprocess, grid

def task(number):
    child = subprocess.Popen(["sleep", "987654"])
    gate()
    child.kill()
    return grid.context().attempt

print(sorted(grid.options(pure=False).map(task, range(4))))
"""
)


def sleepers(peer):
    return [pid for pid in peer.processes() if "987654" in pid.arguments]


def test_pause_ends_impure_tasks_and_their_programs_without_counting_a_failure(grid: Grid):
    leader = grid.found()
    helper = grid.join(leader)
    gate = Gate(grid.root / "gate")
    job = leader.detached(JOB, *gate.options)
    until(lambda: gate.seen(leader.id, helper.id), "both machines run a task")
    until(lambda: sleepers(leader) and sleepers(helper), "both tasks have started a program")
    programs = [*sleepers(leader), *sleepers(helper)]
    assert len(programs) == 2
    for peer in (leader, helper):
        assert peer("pause", "--json").json["rests_because"] == "paused"
    until(lambda: not any(pid.lives for pid in programs), "the tasks' programs end")
    gate.open()
    until(lambda: "paused" in leader("explain", job).out, "explain names the pause")
    assert helper("resume").status == 0
    runs(leader("wait", job), "")
    runs(leader("logs", job), "[0, 0, 1, 1]\n")
    runs(leader.job("import grid; print(grid.slots())"), "1\n")


@pytest.mark.clocks("failures")
def test_borrowed_machine_hands_over_the_only_copy_of_a_file_on_sigterm(grid: Grid):
    borrowed = grid.home().start("--until", "1h", "--hours", "19:00-07:00")
    assert borrowed("put", borrowed.script("kept\n", "a.txt"), "grid://a.txt").status == 0
    staying = grid.join(borrowed)
    until(lambda: len(borrowed.status()["peers"]) == 2, "the machines see each other")
    borrowed.stop()
    assert borrowed.process.poll() == 0
    runs(staying("cat", "grid://a.txt"), "kept\n")
    saved = json.loads((borrowed.home / "settings.json").read_text())
    assert saved["hours"] == "19:00-07:00"
    assert "until_s" not in saved


@pytest.mark.parametrize("words", [("--hours", "25:00"), ("--until", "2020-01-01T00:00:00")])
def test_wrong_time_is_one_line_and_starts_nothing(grid: Grid, words):
    peer = grid.home()
    done = peer("join", "--listen", "127.0.0.1:0", *words)
    assert (done.status, done.err) == (2, f"{done.error}\n")
    assert words[1] in done.error
    assert not peer.home.exists()


@pytest.mark.clocks("failures")
def test_join_and_status_say_when_a_borrowed_machine_leaves(grid: Grid):
    peer = grid.home()
    words = "--until", "2050-01-31T17:30", "--memory", "8", "--tag", "a,b", "--tag", "c"
    try:
        done = peer("join", "-d", "--listen", "127.0.0.1:0", "--no-discovery", *words)
        assert done.status == 0, done.err
        assert "in the background until 2050-01-31 17:30" in done.err
        assert "warning: --memory 8 is 8 B" in done.err
        status = peer("status").out
        assert "leaves by 2050-01-31 17:30" in status
        assert '"a,b",c' in status
    finally:
        peer("leave")
