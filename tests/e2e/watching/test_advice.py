"""`grid show` names a serial script after the leader was killed, and `grid tasks` works.

The script goes on until the test has seen it named. It thus outweighs all else in the end, however
slow the machine is.
"""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from cli.trace.reading import TraceReader
from grid.ipc.control_client import Client
from grid.protocol.reports import trace
from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import NO_PACKAGES, Grid, Peer, until

pytestmark = pytest.mark.slow

JOB = """
import os, time, grid
def work(i):
    {task}
{script}
"""
LOOK_PAUSE_S = 1.0
"""The pause before each `grid show`, which fetches and analyses the whole trace. A cause takes
seconds to be named, and stays named.
"""


def advice_after_a_kill(peers: list[Peer], code: str, task: str, script: str) -> Any:
    """Kill the first peer while it leads a job, and return the advice once it has this code."""
    leader, second, _ = peers
    until(lambda: all(len(peer.status()["peers"]) == 3 for peer in peers), "the peers meet")
    gate = Gate(leader.home.parent / "gate")
    job = leader.detached(GATE + JOB.format(task=task, script=script), *gate.options)

    until(lambda: any(stage["done"] for stage in second.show(job)["stages"]), "a task ends")
    leader.kill()

    def named() -> Any:
        time.sleep(LOOK_PAUSE_S)
        shown = second.show(job)
        has_leader = shown["leader"] not in ("", leader.id)
        return has_leader and (shown["advice"] or {}).get("code") == code and shown["advice"]

    return until(named, f"the advice is {code}")


@pytest.fixture
def peers(grid: Grid) -> list[Peer]:
    first = grid.found()
    return [first, grid.join(first), grid.join(first)]


@pytest.mark.clocks("failures")
def test_serial_script(peers: list[Peer]) -> None:
    advice_after_a_kill(peers, "serial_script", "pass", "list(grid.map(work, range(20))); gate()")
    # The third peer's copy of the trace may be older than the one that has just shown the cause.
    text = "advice: the script itself ran alone for "
    until(lambda: text in peers[2]("show").out, "show gives the advice")
    until(lambda: text in peers[2]("explain").out, "explain gives the advice")


@pytest.mark.smoke
def test_tasks_lists_running_and_failed_tasks(one: Peer, tmp_path: Path) -> None:
    gate = Gate(tmp_path / "gate")
    task = "gate() if i == 2 else 1 / (i * grid.context().attempt)"
    script = "for i in range(3): grid.options(retries=1).submit(work, i).exception()"
    job = one.detached(GATE + JOB.format(task=task, script=script), *gate.options)

    def listed(option: str) -> list[tuple[str, str]]:
        rows = one("tasks", job, option, "--json").json["tasks"]
        return [(row["function"] + row["arguments"], row["peer"]) for row in rows]

    try:
        until(lambda: listed("--running") == [("work(2)", one.id)], "the last task is listed")
    finally:
        gate.open()
    assert one("wait", job).status == 0
    until(lambda: listed("--failed") == [("work(0)", one.id)], "only the final failure is listed")
    assert "ZeroDivisionError: division by zero" in one("tasks", job, "--failed").out


def test_tasks_lists_a_command_that_failed_after_its_retries(one: Peer) -> None:
    words = ("--array", "0-2", "--retries", "1", "--", "sh", "-c", "exit $(( {} / 2 * 7 ))")
    assert one("submit", *words).status == 1
    (task,) = one("tasks", "--failed", "--json").json["tasks"]
    assert (task["index"], task["error"]) == (2, "exit status 7")
    assert "exit $(( 2 / 2 * 7 ))" in task["arguments"]
    assert "to see the commands' output: grid logs" in one("tasks", "--failed").err


def test_time_of_a_notebook_is_not_charged_to_the_script(one: Peer) -> None:
    text = "import grid\n" + NO_PACKAGES + "with grid.connect(): grid.submit(abs, 1).result()"
    command = [sys.executable, one.script(text, "notebook.py")]
    subprocess.run(command, cwd=one.folder, env=one.environment(), timeout=PATIENCE_S, check=True)
    with Client.open(one.home) as client:
        job = client.call("jobs")[0]["id"]
        # The peer may not have ended the job yet, and a running job's trace may lack its last task.
        assert one("wait", job).status == 0
        found = TraceReader(job).read(client)
    spans = [span for lane in found.lanes for span in lane.spans(trace.TASKS, trace.SCRIPT)]
    assert {span.kind for span in spans} == {trace.TASKS}
