"""Tests that a machine with only POSIX facilities can do everything that a peer normally does.

It must run scripts, submit and follow jobs, run tasks and keep replicas. Each scenario runs with
Linux's facilities really removed from every process. The environment variable that forces the
fallbacks leads to the same code, so it runs only the scenarios that show that it reaches every
process.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from grid.platform import features
from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import NO_PACKAGES, Done, Grid, Peer, runs, tree, until
from tests.program import ROOT, shell

pytestmark = pytest.mark.slow

WAYS = {
    "removed": {"PYTHONPATH": f"{Path(__file__).with_name('bare')}:{ROOT}", features.VARIABLE: ""},
    "forced": {features.VARIABLE: "1"},
}

ORDINARY = """
import os, subprocess
import grid

def uses_linux():
    from grid.platform import features, memory
    return features.HAS_PROC or memory.has_memfd() or bool(features.optional(os, "sched_getaffinity"))

def task(number):
    subprocess.run(["echo", "task", str(number)], check=True)
    with open(f"part{number}.txt", "w") as file:
        file.write(open("input.txt").read() * number)
    return uses_linux()

print(list(grid.map(task, [1, 2])), uses_linux())
print(open("part2.txt").read())
print(list(grid.map(len, [bytes(20 << 20)])))
print(type(grid.submit(os._exit, 3).exception()).__name__)
grid.output("result.txt").write_text("done")
"""
PRINTED = "task 1\ntask 2\n[False, False] False\nabab\n[20971520]\nWorkerDied\n"


both_ways = pytest.mark.parametrize("way", ["removed", "forced"])


@pytest.fixture
def way():
    """The key in `WAYS` of a test that is not marked `both_ways`."""
    return "removed"


@pytest.fixture
def posix(way, tmp_path, monkeypatch):
    """Provide an empty grid of POSIX-only machines, whose paths are too long for a Unix socket."""
    environment = Peer.environment
    monkeypatch.setattr(
        Peer, "environment", lambda peer, **more: environment(peer, **more) | WAYS[way]
    )
    (root := tmp_path / ("deep" * 25)).mkdir()
    with Grid(root) as grid:
        yield grid
        assert not [
            log
            for peer in grid.peers
            if peer.log.exists() and "Traceback" in (log := peer.log.read_text())
        ]


def machine(grid: Grid) -> Peer:
    peer = grid.home()
    peer.trusts_all = True
    (peer.folder / "input.txt").write_text("ab")
    return peer


@both_ways
def test_script_runs_on_the_embedded_grid(posix):
    peer = machine(posix)
    command = [sys.executable, peer.script(ORDINARY)]
    done = subprocess.run(
        command,
        env=peer.environment(),
        cwd=peer.folder,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    runs(Done(done.returncode, done.stdout, done.stderr), PRINTED)


@both_ways
def test_doctor_and_a_submitted_script(posix):
    peer = machine(posix).start("--cores", "1")
    checks = {check["name"]: check for check in peer("doctor", "--json").json["checks"]}
    assert checks["sandbox"]["ok"] is None
    assert "POSIX fallbacks" in checks["platform"]["text"]
    runs(peer.job(ORDINARY), PRINTED)
    assert [path.read_text() for path in peer.folder.rglob("result.txt")] == ["done"]


def test_tasks_that_each_read_and_rewrite_a_file_lose_no_update_silently(posix):
    script = """
import pathlib, grid
path = pathlib.Path("input.txt")
list(grid.map(lambda letter: path.write_text(letter + path.read_text()), "xy"))
"""
    done = machine(posix).start().job(script)
    assert done.status == 1
    assert "changed 'input.txt' in place" in done.err


def test_process_with_linuxs_facilities_sends_large_arguments_to_such_a_peer(posix):
    peer = machine(posix).start()
    script = (
        NO_PACKAGES
        + "import grid\nwith grid.connect():\n    print(list(grid.map(len, [bytes(20 << 20)])))"
    )
    command, environment = [sys.executable, peer.script(script)], shell(GRID_HOME=str(peer.home))
    done = subprocess.run(
        command,
        env=environment,
        cwd=peer.folder,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    runs(Done(done.returncode, done.stdout, done.stderr), "[20971520]\n")


@pytest.mark.clocks("failures")
def test_others_work_for_a_job_and_finish_it_when_its_leader_dies(posix, tmp_path):
    first = machine(posix).start()
    others = [machine(posix).start(first.invite) for _ in range(2)]
    for peer in posix.peers:
        until(lambda peer=peer: len(peer.status()["peers"]) == 3, "three peers see each other")
    gate = Gate(tmp_path / "gate")
    script = GATE + "import grid\nprint(sum(grid.map(lambda number: gate() or number, range(30))))"
    job = first.detached(script, *gate.options)
    follower = others[0].begin("logs", "-f", job)
    until(lambda: gate.seen(*(peer.id for peer in posix.peers)), "every peer runs a task")
    first.kill()
    gate.open()
    runs(follower.finish(), "435\n")
    until(lambda: others[1].show(job)["leader"] != first.id, "the third peer knows the new leader")


@pytest.mark.clocks("failures")
def test_workers_end_when_their_fork_server_is_killed(posix, tmp_path):
    peer, gate = machine(posix).start(), Gate(tmp_path / "gate")
    note = tmp_path / "note"
    task = f"lambda: (pathlib.Path({str(note)!r}).write_text(f'{{os.getppid()}}'), gate())"
    peer.detached(f"{GATE}import grid, os, pathlib\ngrid.submit({task}).result()", *gate.options)
    until(lambda: gate.seen(peer.id), "the task runs")
    fork_server = int(note.read_text())
    processes = tree(fork_server)
    posix.orphans += processes
    assert len(processes) >= 3  # with the driver and the worker
    os.kill(fork_server, signal.SIGKILL)
    until(lambda: not any(process.lives for process in processes), "its children end")
