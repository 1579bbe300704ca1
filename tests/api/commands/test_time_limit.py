"""Stops commands at their time limits, without peers.

Each script runs below a process that stands in for the worker. That process reads its clock from
the file `clock`, so the script itself decides when its time is up.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S

pytestmark = pytest.mark.slow

WORKER = """
import json, os, sys, tempfile, time, types
from grid.api.commands import process
from grid.api.commands.slurm import runs as slurm
from grid.api.commands.slurm.srun import step

start = [0]
clock = lambda: start.pop() if start else os.path.getsize("clock")
process.time = types.SimpleNamespace(monotonic=clock, sleep=time.sleep)
process.LIVE_AFTER_S = 1e9
setup = types.SimpleNamespace(is_resumable=False, grace_s=30)
process.current = lambda: types.SimpleNamespace(stop_order=None, setup=setup)
script, notice = json.loads(sys.argv[1])
own = tempfile.mkdtemp(dir=".")
env = slurm.install_tools(os.path.abspath(own))
ended = process.execute(
    ["bash", "-c", script], os.devnull, 100, notice=notice and process.Notice(*notice),
    steps=lambda: step.groups(own), env=env,
)
print(json.dumps([ended.status, ended.out.decode().split()]))
"""
HELPERS = """
await() { until [ -e "$1" ]; do sleep 0.01; done; }
pass() { printf "%$1s" >> clock; }
export -f await pass
"""


def run(folder: Path, script: str, notice: list | None = None, worker: str = WORKER) -> list:
    """Return the status and the printed words of a script whose limit is 100 s."""
    (folder / "clock").touch()
    argv = [sys.executable, "-c", worker, json.dumps([HELPERS + script, notice])]
    out = subprocess.check_output(argv, cwd=folder, start_new_session=True, timeout=PATIENCE_S)
    return json.loads(out)


def test_step_gets_sigterm_once_and_a_trap_cannot_make_it_a_success(tmp_path: Path):
    script = """
        srun bash -c 'trap "echo term; touch got" TERM; pass 100; await end; echo saved' &
        trap 'await got; kill $!; sleep 0.1; touch end; wait; exit 0' TERM
        wait"""
    assert run(tmp_path, script) == [124, ["term", "saved"]]


def test_program_in_another_group_saves_after_its_shell_has_ended(tmp_path: Path):
    script = """set -m; export shell=$$
        bash -c 'save() { while kill -0 $shell; do sleep 0.01; done; touch state; exit; }
            trap save TERM; pass 100; await never' > /dev/null 2>&1 &
        wait"""
    assert run(tmp_path, script) == [124, []]
    assert (tmp_path / "state").exists()


def test_script_that_outlasts_sigterm_is_killed(tmp_path: Path):
    assert run(tmp_path, "trap 'pass 30' TERM; pass 100; await never") == [124, []]


@pytest.mark.parametrize(("is_for_script", "told"), [(True, "script"), (False, "step")])
def test_notice_reaches_either_the_script_or_its_steps(tmp_path: Path, is_for_script, told):
    script = """trap 'echo script; touch end' USR1
        srun bash -c 'trap "echo step; touch end" USR1; pass 40; await end' &
        await end; wait"""
    assert run(tmp_path, script, ["USR1", 60, is_for_script]) == [124, [told]]


def test_notice_that_reaches_nobody_leaves_the_status(tmp_path: Path):
    assert run(tmp_path, "pass 40; sleep 0.2", ["USR1", 60, False]) == [0, []]


def test_polling_for_the_exit_of_a_long_command_begins_with_a_short_pause(tmp_path: Path):
    polling = """
process.processes.wait_for_exit = lambda pid, timeout_s: False
process.time.sleep = lambda pause_s: print(pause_s, file=open("pauses", "a"), flush=True)
ended = """
    script = "pass 50; exec >&- 2>&-; await pauses"
    assert run(tmp_path, script, worker=WORKER.replace("ended = ", polling)) == [0, []]
    assert float((tmp_path / "pauses").read_text().split()[0]) < 0.001
