"""Describes the use of each GPU, for `grid top` and `grid status MACHINE`.

As for the processors, "owner" stands for everything on the machine that is not the grid's.
"""

from __future__ import annotations

from collections.abc import Sequence

from cli.display.text import Cells, clean
from grid.ipc.answers.machines import Gpu, Machine
from grid.ipc.phrases import format_size


def device_cells(machines: Sequence[Machine]) -> list[Cells]:
    """Return a row of cells for each GPU whose use is known."""
    return [
        {
            "gpu": clean(f"{machine.name}:{gpu.id}"),
            "model": clean(gpu.name),
            "memory": format_size(gpu.memory_bytes),
            "grid": _part(gpu.grid_utilization, gpu.grid_bytes),
            "owner": _part(gpu.owner_utilization, gpu.owner_bytes),
            "note": (clean(gpu.withheld_because.removeprefix("is ")), "yellow"),
        }
        for machine in machines
        for gpu in machine.gpus or ()
        if machine.state != "gone" and (gpu.grid_bytes is not None or gpu.withheld_because)
    ]


def device_facts(machine: Machine) -> dict[str, str]:
    """Return a description of each of a machine's GPUs whose use is known, by its title."""
    return {f"gpu {gpu.id} ": _description(gpu) for gpu in machine.gpus or ()}


def _description(gpu: Gpu) -> str:
    parts = []
    if gpu.grid_bytes is not None:
        grid = _part(gpu.grid_utilization, gpu.grid_bytes)
        owner = _part(gpu.owner_utilization, gpu.owner_bytes)
        parts.append(f"grid {grid}, owner {owner}, of {format_size(gpu.memory_bytes)}")
    if gpu.withheld_because:
        parts.append(f"it {gpu.withheld_because}")
    return "; ".join(parts)


def _part(utilization: float | None, size: int | None) -> str:
    """Return one party's use of a GPU, as in "93% 11.2 GiB"."""
    words = [] if utilization is None else [f"{utilization:.0%}"]
    return " ".join(words if size is None else [*words, format_size(size)])
