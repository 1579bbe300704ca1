"""Implements `grid status MACHINE`, which shows everything that is known about one machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from cli.display.console import console
from cli.display.machine import machine_lines
from cli.display.text import Lines, listed, short, wrap_line
from cli.options import job_rows
from grid.ipc.answers.machines import Machine
from grid.ipc.answers.watching import MachineLoad, Pulse
from grid.ipc.control_client import Client, ControlError, typed

MEASURE_S, MEASURE_S_PER_MACHINE, MEASURE_S_MAX = 1.0, 0.2, 6.0
"""A load is the average between two requests, and the peer repeats them less often in a large grid.
The command waits this long for the second one.
"""


def machine_view(client: Client, text: str) -> Callable[[int], tuple[list[Any], Lines]] | None:
    """Return a function that describes the machine with this name or id, or None without one."""
    machines = [typed(Machine, row) for row in client.call("status")["peers"]]
    named = [
        each.id
        for each in sorted(machines, key=lambda each: each.state == "gone")
        if text in (each.name, each.name.partition(".")[0], each.id, short(each.id))
    ]
    if not named:
        return None
    if others := [*map(short, named[1:])]:
        console.warn(f"{text} is also the name of {listed(others)}. See: grid status {others[0]}")
    measure_loads(client, len(machines))
    return partial(_describe, client, named[0])


def measure_loads(client: Client, machines: int) -> None:
    """Begin a measurement on each machine, and wait until the next request can end it."""
    _load(client, "")
    time.sleep(min(MEASURE_S + MEASURE_S_PER_MACHINE * machines, MEASURE_S_MAX))


def _describe(client: Client, id_: str, width: int) -> tuple[list[Any], Lines]:
    answer, load = client.call("status"), _load(client, id_)
    # A machine that is slow to answer may be missing from one list.
    absent = {"id": id_, "name": "the machine", "state": "silent"}
    row = next((row for row in answer["peers"] if row["id"] == id_), absent)
    lines = machine_lines(typed(Machine, row), job_rows(answer["jobs"]), load)
    if width:
        lines = [part for line in lines for part in wrap_line(line, width - 1)]
    return [row, {"load": load}], lines


def _load(client: Client, id_: str) -> MachineLoad | None:
    try:
        return client.ask(Pulse, "pulse").loads.get(id_)
    except ControlError as error:
        if error.code != "unknown-method":
            raise
        return None
