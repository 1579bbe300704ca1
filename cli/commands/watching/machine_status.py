"""Implements `grid status MACHINE`, which shows everything that is known about one machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from cli.display.console import console
from cli.display.machine import machine_lines
from cli.display.text import Lines, listed, short, wrap_lines
from cli.ui.readers import GridReader, GridView
from grid.ipc.answers.machines import Machine
from grid.ipc.control_client import Client, ControlError

MEASURE_S, MEASURE_S_PER_MACHINE, MEASURE_S_MAX = 1.0, 0.2, 6.0
"""A load is the average between two requests, and the peer repeats them less often in a large grid.
The command waits this long for the second one.
"""


def machine_view(client: Client, text: str) -> Callable[[int], tuple[list[Any], Lines]] | None:
    """Return a function that describes the machine with this name or id, or None without one."""
    reader = GridReader()
    first_snapshot = reader.snapshot(client)
    matching_ids = [
        each.id
        for each in sorted(first_snapshot.status.peers, key=lambda each: each.state == "gone")
        if text in (each.name, each.name.partition(".")[0], each.id, short(each.id))
    ]
    if not matching_ids:
        return None
    if others := [*map(short, matching_ids[1:])]:
        console.warn(f"{text} is also the name of {listed(others)}. See: grid status {others[0]}")
    wait_for_loads(first_snapshot)
    disk: dict[str, int] = {}
    # The machine may not answer.
    with suppress(ControlError):
        disk = client.call("disk", machine=matching_ids[0])
    return partial(_describe, client, reader, matching_ids[0], disk)


def wait_for_loads(first: GridView) -> None:
    """Wait until another snapshot can end the measurements that the `first` one has begun."""
    time.sleep(min(MEASURE_S + MEASURE_S_PER_MACHINE * len(first.status.peers), MEASURE_S_MAX))


def _describe(
    client: Client, reader: GridReader, id_: str, disk: dict[str, int], width: int
) -> tuple[list[Any], Lines]:
    status, loads, _ = reader.snapshot(client)
    # A machine that is slow to answer may be missing from one list.
    absent = Machine(id=id_, name="the machine", state="silent")
    machine = next((each for each in status.peers if each.id == id_), absent)
    load = loads.get(id_)
    lines = machine_lines(machine, status.jobs, load, disk)
    if width:
        lines = wrap_lines(lines, width - 1)
    return [machine, {"load": load, "disk": disk or None}], lines
