"""Tests `grid status MACHINE`."""

from contextlib import closing

import pytest

from cli.display.machine import machine_lines
from grid.ipc.answers.machines import Machine
from grid.ipc.answers.watching import MachineLoad

pytestmark = pytest.mark.slow


def test_name_means_a_machine_until_a_job_has_it(grid):
    first = grid.found()
    second = grid.join(first, "--name", "ws2", "--tag", "ssd")
    with closing(first.begin("status", "ws2", "-w")) as watching:
        watching.lines_until("stdout", "traffic")
    text = second("status", "ws2").out
    assert text.startswith(f"ws2 ({second.id[:8]}) is alive\n")
    assert "tags     ssd\n" in text
    found = second("status", second.id[:8], "--json").json
    assert (found["name"], found["load"]["memory_total"] > 0) == ("ws2", True)
    assert "no job 'ws3'" in first("status", "ws3").err
    job = first.detached("pass", "--name", "ws2")
    assert first("status", "ws2", "--json").json["id"] == job


def test_only_known_figures_are_shown():
    def shown(load):
        machine = Machine("ab" * 32, "ws2", state="alive", idle_because="is\x1b[2J paused")
        return {
            title.strip(): text for (title, _), (text, _) in machine_lines(machine, [], load)[1:]
        }

    assert shown(None) == {"note": "is paused"}
    assert shown(MachineLoad(0.5, 1, 2, 3, 4)).keys() == {"note", "load", "memory", "traffic"}
    full = shown(MachineLoad(0.5, 1, 2, 3, 4, 0.0, 0, {"cd" * 32: 2}))
    assert (full["load"], full["disk"]) == ("50% in all, 0% from the grid", "0 B free")
    assert full["runs"] == "cdcdcdcd on 2 slots"
