"""Tests that `grid set` changes what a machine offers while jobs run, and saves the change."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys

import pytest

from tests.e2e.gates import GATE, Gate
from tests.program import PROGRAM, until

pytestmark = pytest.mark.slow


HUNGRY = (
    GATE
    + """
import grid

def hungry():
    gate(2)
    return len(b"x" * (600 << 20)) >> 20

grid.submit(gate).result()
print(grid.submit(hungry).result())
"""
)


def test_values_are_checked_and_saved_without_a_peer(grid):
    machine = grid.home()
    assert "slots" in machine("set").out
    assert not machine.home.exists()
    saved = machine("set", "--json", "--slots", "3", "--memory", "1G", "--tag", "a", "--tag", "b")
    assert (saved.json["slots"], saved.json["running"]) == (3, False)
    for words in (
        ["--slots", "-1"],
        ["--memory", "x"],
        ["--gpus", "x"],
        ["--drop-tag", "c"],
        ["--hours", "9"],
        ["--reset", "colour"],
    ):
        done = machine("set", "--add-tag", "wrong", *words)
        assert (done.status, done.out) == (2, ""), done.error
    done = machine("set", "--slots", "0", "--add-tag", "c", "--drop-tag", "a", "--memory", "all")
    assert [line.split()[:3] for line in done.out.splitlines()[:3]] == [
        ["slots", "0", "(this"],
        ["memory", "all"],
        ["tags", "b", "c"],
    ]
    assert machine("set", "--json", "--tag", "").json["tags"] == []
    saved = machine("set", "--json", "--keep", "9d", "--no-relay", "--cores", "1", "--work").json
    assert (saved["slots"], saved["settings"]["keep"], saved["settings"]["relay"]) == (
        3,
        777600,
        False,
    )
    assert machine("set", "--json", "--reset", "cores").json["settings"]["cores"] is None
    assert machine("set", "--until", "2h").status == 3


def test_waiting_job_gets_slots_and_memory_without_a_restart(grid, tmp_path):
    gate = Gate(tmp_path / "gate")
    grid.options += ["--no-work", "--memory", "200M"]
    machine = grid.found()
    job = machine.detached(HUNGRY, "--tag", "big", *gate.options)
    assert machine("set", "--json", "--slots", "1", "--add-tag", "big").json["running"]
    until(lambda: gate.seen(machine.id), "the first task runs")
    assert machine("set", "--json", "--memory", "2G").json["busy"] == 1
    gate.open()
    assert machine("wait", job).status == 0
    assert machine("logs", job).out == "600\n"
    saved = json.loads((machine.home / "settings.json").read_text())
    assert (saved["no_work"], saved["memory_bytes"], saved["tags"]) == (False, 2 << 30, ["big"])

    header, row = machine("usage").out.splitlines()
    assert header.split()[:3] == ["OWNER", "CORE-HOURS", "GIVEN"]
    assert row.split()[1] == row.split()[2] != "0.00"
    assert "has no unit" in machine("usage", "--since", "30").error


def test_only_machine_restarts_with_new_settings_and_keeps_its_job(grid, tmp_path):
    gate = Gate(tmp_path / "gate")
    machine = grid.found()
    job = machine.detached(
        GATE + "import grid; grid.submit(gate).result(); print(1)", *gate.options
    )
    until(lambda: gate.seen(machine.id), "the task runs")
    assert machine("set", "--json", "--name", "ws1", "--cores", "1", "--until", "2h").json[
        "restarted"
    ]
    assert machine.status()["peers"][0]["name"] == "ws1"
    assert not machine("set", "--json", "--name", "ws1", "--slots", "2", "--relay").json[
        "restarted"
    ]

    # The peer's own port can't be tried beforehand, so here the peer fails and falls back.
    for address in (("127.0.0.1", 0), ("127.0.0.2", machine.address[1])):
        with socket.create_server(address) as taken:
            done = machine("set", "--slots", "3", "--listen", "{}:{}".format(*taken.getsockname()))
        assert "can't serve at" in done.error
        assert ("Restarting" in done.err) == ("earlier settings" in done.error) == bool(address[1])
    found = machine("set", "--json", "--reset", "cores").json
    assert (found["slots"], found["settings"]["listen"]) == (2, "127.0.0.1:0")
    assert found["until_s"]
    assert os.sched_getaffinity(machine.process.pid) == os.sched_getaffinity(0)

    gate.open()
    assert machine("wait", job).status == 0
    assert machine("logs", job).out == "1\n"

    session = "import grid, subprocess, sys; grid.connect(); grid.submit(int).result(); "
    session += f"sys.exit(subprocess.run({[*PROGRAM, 'set', '--name', 'ws2']!r}).returncode)"
    assert "--force" in machine._command([sys.executable, "-c", session]).finish().error


def test_commands_that_follow_a_job_outlast_a_restart(grid, tmp_path):
    gate = Gate(tmp_path / "gate")
    machine = grid.found()
    script = "import grid; print(0, flush=True); grid.submit(gate).result(); print(1)"
    job = machine.detached(GATE + script, *gate.options)
    followers = [machine.begin(*words, job) for words in (["logs", "-f"], ["result"])]
    for follower in followers:
        assert follower.lines_until("stdout", "0") == "0"
        # A follower's patience is limited, so it must not notice the restart before that has ended.
        follower.send_signal(signal.SIGSTOP)
    assert machine("set", "--json", "--name", "ws1").json["restarted"]
    gate.open()
    for follower in followers:
        follower.send_signal(signal.SIGCONT)
        assert (follower.wait(), follower.read("stdout")) == (0, "1\n")


def test_useless_memory_is_refused_and_excessive_memory_gets_a_warning(grid):
    machine = grid.home()
    done = machine("set", "--memory", "8")
    assert (done.status, done.err) == (2, f"{done.error}\n")
    assert "8G" in done.error
    assert not machine.home.exists()
    done = machine("set", "--memory", "999T", "--add-tag", "a,b", "--add-tag", "c")
    assert "warning: --memory 999T is more than" in done.err
    assert done.out.splitlines()[1].split() == ["tags", '"a,b"', "c"]
